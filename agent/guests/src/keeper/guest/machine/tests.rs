//! Tests of the timing rules, and of the cases that the simulation does not cover.

use palisade_core::guest::{GuestReading, GuestStateLocation};

use super::schedule::AgentUpdates;
use super::*;
use crate::image_staleness::FileStamp;
use crate::keeper::cluster::ReportedLocation;

const HEALTHY: PollResult = PollResult { has_sync_failed: false, holds_claim: true, is_active: true };

/// Returns stamps that are equal exactly if the `versions` are.
pub(super) fn stamps(versions: impl IntoIterator<Item = u32>) -> FileSetStamp {
    versions.into_iter().map(|version| (u64::from(version), FileStamp::default())).collect()
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Runs the current task, and returns its steps. `answer` returns `None` for a step with nothing to report.
fn run_task(
    machine: &mut GuestMachine,
    now: Instant,
    answer: impl Fn(&KeeperStep) -> Option<StepOutcome>,
) -> Vec<KeeperStep> {
    let mut steps = Vec::new();
    while let Some(step) = machine.next_step() {
        machine.on_step_outcome(answer(&step).unwrap_or(StepOutcome::Done), now);
        steps.push(step);
    }
    steps
}

#[test]
fn save_is_deferred_for_a_limited_time_during_a_burst_of_starts() {
    // Times are seconds since the guest's own start.
    for (is_active, last_start, has_snapshots, elapsed, is_saved) in [
        (true, 0, false, 1, true),
        (false, 0, false, 1, false),
        (true, 1, false, 3, false),
        (true, 1, false, 4, true),
        (true, 1, true, 2, true),
        (true, 29, false, 29, false),
        (true, 29, false, 30, true),
    ] {
        let start = Instant::now();
        let mut machine = GuestMachine::new(start);
        machine.on_step_outcome(StepOutcome::StartRegistered { at: start, previous: None }, start);
        machine.on_step_outcome(StepOutcome::Activity { is_active }, start);
        let urgency =
            StepOutcome::SaveUrgency { last_start: Some(start + seconds(last_start)), has_snapshots };
        machine.on_step_outcome(urgency, start + seconds(elapsed));
        assert_eq!(
            machine.next_step() == Some(KeeperStep::SaveAll),
            is_saved,
            "{is_active} {last_start} {has_snapshots} {elapsed}"
        );
    }
}

#[test]
fn migration_is_refused_until_the_other_hosts_have_seen_a_grown_device() {
    let start = Instant::now();
    let mut machine = GuestMachine::new(start);
    for (elapsed, has_grown, last_step) in [
        (0, true, KeeperStep::RefuseMigrationAfterGrowth),
        (7, false, KeeperStep::RefuseMigrationAfterGrowth),
        (8, false, KeeperStep::PrepareMigration),
    ] {
        machine.begin_request(GuestStep::PrepareMigration, DefinitionSource::Libvirt, start);
        let steps = run_task(&mut machine, start + seconds(elapsed), |step| {
            if *step == KeeperStep::ReadState {
                Some(StepOutcome::Access(StateAccess::Claimed))
            } else if *step == KeeperStep::SaveDeviceSizes {
                Some(StepOutcome::DeviceSizesSaved { has_grown })
            } else {
                None
            }
        });
        assert_eq!(steps.last(), Some(&last_step), "{elapsed}");
    }
}

#[test]
fn request_writes_nothing_on_a_drbd_standby() {
    let now = Instant::now();
    for request in [GuestStep::SaveState, GuestStep::PrepareMigration] {
        let mut machine = GuestMachine::new(now);
        machine.begin_request(request, DefinitionSource::Libvirt, now);
        assert_eq!(machine.next_step(), Some(KeeperStep::ReadState));
        machine.on_step_outcome(StepOutcome::Access(StateAccess::ReadOnly), now);
        assert_eq!(machine.next_step(), None, "{request:?}");
    }
}

#[test]
fn only_a_file_based_guest_migrates_without_the_claim() {
    let now = Instant::now();
    for (source, severity) in [
        (DefinitionSource::Libvirt, FailureSeverity::Fatal),
        (DefinitionSource::XmlFile, FailureSeverity::Harmless),
    ] {
        let mut machine = GuestMachine::new(now);
        machine.begin_request(GuestStep::PrepareMigration, source, now);
        assert_eq!(machine.on_step_failure(&KeeperStep::ClaimRunning, now), severity);
        assert_eq!(machine.next_step(), None);
    }
}

#[test]
fn locked_disk_refuses_the_start_and_is_checked_every_second() {
    let now = Instant::now();
    let mut machine = GuestMachine::new(now);
    machine.begin_request(GuestStep::PrepareStart, DefinitionSource::Libvirt, now);
    assert_eq!(machine.next_step(), Some(KeeperStep::CheckDiskLocks));
    machine.on_step_outcome(StepOutcome::DiskLocked("locked".to_owned()), now);
    assert_eq!(run_task(&mut machine, now, |_| None), [KeeperStep::RefuseLockedStart("locked".to_owned())]);
    assert!(machine.schedule.awaits_lock());

    // With 41 guests, the normal interval of 5 s is tripled, except while a disk is locked.
    for (is_disk_locked_elsewhere, interval) in [(true, 1), (false, 15)] {
        machine.schedule.on_report(
            &GuestReading { is_disk_locked_elsewhere, ..GuestReading::default() },
            41,
            now,
        );
        assert_eq!(machine.next_poll(HEALTHY, None, now), now + seconds(interval));
    }
}

#[test]
fn sync_error_is_reported_only_if_it_repeats() {
    let now = Instant::now();
    let mut machine = GuestMachine::new(now);
    let is_reported = [true, false, true, true].map(|has_sync_failed| {
        machine.end_poll(PollResult { has_sync_failed, ..HEALTHY }, now, now).is_error_persistent
    });
    assert_eq!(is_reported, [false, false, false, true]);
}

#[test]
fn agent_is_notified_one_second_after_the_first_change() {
    let start = Instant::now();
    let mut machine = GuestMachine::new(start);
    machine.schedule.on_report(&GuestReading::default(), 1, start);
    for (millis, version, should_notify) in
        [(0, 1, false), (900, 2, false), (1000, 2, true), (3000, 2, false)]
    {
        let now = start + Duration::from_millis(millis);
        machine.schedule.begin_poll(stamps([version]), now);
        assert_eq!(
            machine.end_poll(HEALTHY, now, now),
            AgentUpdates { should_notify, ..AgentUpdates::default() },
            "{millis}"
        );
    }
}

#[test]
fn known_state_location_is_replaced_only_by_the_host_that_runs_the_guest() {
    let location = |folder: &str| GuestStateLocation {
        domain: "erp".to_owned(),
        folder: folder.to_owned(),
        series_id: String::new(),
    };
    for (recorded, is_from_running_host, runs_only_elsewhere, is_adopted) in [
        (None, false, false, true),
        (Some("/old"), true, true, true),
        (Some("/old"), false, true, false),
        (Some("/old"), true, false, false),
        (Some("/new"), true, true, false),
    ] {
        let reported = ReportedLocation { location: location("/new"), is_from_running_host };
        assert_eq!(
            should_adopt_location(recorded.map(location).as_ref(), &reported, runs_only_elsewhere),
            is_adopted,
            "{recorded:?} {is_from_running_host} {runs_only_elsewhere}"
        );
    }
}
