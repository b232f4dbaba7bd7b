//! A guest leaves a host that alone has lost its storage, and nothing is killed otherwise.

use palisade_core::action::{EngineAction, ServiceHealth, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestReading, GuestReport, StorageFault, StorageFaultImpact};
use palisade_core::record::AlarmCode;
use palisade_proto::message::VoteGrant;
use palisade_proto::wire::{HEARTBEAT_VERSION, POWER_OFFS_VERSION};
use palisade_proto::{Time, WorkloadId};

use crate::common::{Bench, life};

const SERVICE: WorkloadId = WorkloadId(0);
const ERP: WorkloadId = WorkloadId(1);
const MAIL: WorkloadId = WorkloadId(2);

/// Host a of three runs a service and two guests, which b may run too.
struct Host {
    bench: Bench,
    b_refuses: Vec<WorkloadId>,
    b_speaks: u8,
}

impl Host {
    fn new() -> Self {
        let guest = |id, name| {
            format!(
                "[[workload]]\nid = {id}\nname = \"{name}\"\nhosts = [\"a\", \"b\"]\nlibvirt = {{ domain = \"{name}\" }}\n"
            )
        };
        let bench = Bench::new(3, &(guest(1, "erp") + &guest(2, "mail")), &[life(1, 1), life(2, 1)]);
        let mut host = Self { bench, b_refuses: Vec::new(), b_speaks: HEARTBEAT_VERSION };
        assert_eq!(host.live(3).len(), 3);
        [SERVICE, ERP, MAIL].into_iter().for_each(|id| host.report(id, WorkloadReport::Started));
        host
    }

    /// Returns the orders of this time.
    fn live(&mut self, seconds: u64) -> Vec<(WorkloadId, WorkloadAction)> {
        let (b, c, bench) = (life(1, 1), life(2, 1), &mut self.bench);
        for _ in 0..seconds * 10 {
            bench.wait(100);
            for from in [b, c] {
                let mut word = bench.word(from, bench.now * 1000, &[b, c]);
                (word.max_wire_version, word.refused_workloads) =
                    (self.b_speaks, self.b_refuses.iter().copied().collect());
                word.grants =
                    [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
                bench.hear(word);
            }
        }
        std::mem::take(&mut bench.acts)
    }

    fn report(&mut self, id: WorkloadId, report: WorkloadReport) {
        self.bench.engine.handle_workload_report(id, report, Time(self.bench.now));
        self.bench.drain();
    }

    fn reads(&mut self, id: WorkloadId, reading: GuestReading) {
        self.report(id, WorkloadReport::Guest(GuestReport::Reading(reading)));
    }

    fn has_rebooted(&self) -> bool {
        self.bench.done.iter().any(|(_, action)| matches!(action, EngineAction::Reboot { .. }))
    }

    fn alarms(&self) -> Vec<AlarmCode> {
        let status = self.bench.engine.status(Time(self.bench.now));
        let codes = status.active_alarms().map(|alarm| alarm.code);
        codes
            .filter(|code| {
                [AlarmCode::GuestStorageLost, AlarmCode::GuestCannotStart, AlarmCode::WorkloadFailed]
                    .contains(code)
            })
            .collect()
    }
}

fn lost(impact: StorageFaultImpact) -> GuestReading {
    let storage = StorageFault {
        name: "/srv/vm".to_owned(),
        reason: "it fails".to_owned(),
        impact,
        unprotected_guest: None,
    };
    GuestReading {
        start_obstacle: Some("it fails".to_owned()),
        storage_fault: Some(storage),
        ..GuestReading::default()
    }
}

#[test]
fn a_guest_whose_disk_fails_on_this_host_alone_is_killed_and_refused() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::IoFails));
    assert_eq!(host.live(19), []);
    assert_eq!(host.live(2), [(ERP, WorkloadAction::Kill)]);
    host.report(ERP, WorkloadReport::Stopped);
    assert_eq!(host.live(60), []);
    assert!(host.bench.last_heartbeat().refused_workloads.contains(ERP) && !host.has_rebooted());
}

#[test]
fn nothing_is_killed_for_a_storage_that_stalls_returns_or_is_lost_everywhere() {
    for (impact, b_refuses, b_speaks) in [
        (StorageFaultImpact::FileMissing, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::PreventsStart, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoStalled, vec![], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoFails, vec![ERP, MAIL], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoHangs, vec![ERP, MAIL], HEARTBEAT_VERSION),
        (StorageFaultImpact::IoFails, vec![], POWER_OFFS_VERSION),
    ] {
        let mut host = Host { b_refuses, b_speaks, ..Host::new() };
        [ERP, MAIL].into_iter().for_each(|id| host.reads(id, lost(impact)));
        assert_eq!(host.live(200), [], "{impact:?}");
        assert_eq!(host.alarms(), [AlarmCode::GuestStorageLost], "{impact:?}");
        // The other host finds the storage sooner.
        host.b_refuses.clear();
        assert_eq!(host.live(110), [], "{impact:?}");
        [ERP, MAIL].into_iter().for_each(|id| host.reads(id, GuestReading::default()));
        assert_eq!((host.live(60), host.alarms(), host.has_rebooted()), (vec![], vec![], false));
    }
}

#[test]
fn a_guest_without_its_storage_is_not_restarted_for_its_check() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::IoStalled));
    host.report(
        ERP,
        WorkloadReport::ServiceHealthChanged(ServiceHealth::Unresponsive {
            first_part_to_restart: 0,
            reason: "silent".to_owned(),
            has_answered: true,
        }),
    );
    assert_eq!(host.live(100), []);
    host.reads(ERP, GuestReading::default());
    assert_eq!(host.live(59), []);
    assert_eq!(host.live(2).len(), 1);
}

#[test]
fn the_missing_disk_of_one_guest_is_its_own_alarm() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::FileMissing));
    assert_eq!(host.alarms(), [AlarmCode::GuestCannotStart]);
}

#[test]
fn safe_1_a_host_whose_storage_hangs_gives_the_rest_away_and_reboots() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::IoHangs));
    assert_eq!(host.live(14), []);
    assert_eq!(host.live(2), [(SERVICE, WorkloadAction::Stop), (MAIL, WorkloadAction::Stop)]);
    host.report(SERVICE, WorkloadReport::Stopped);
    assert!(
        host.live(5).is_empty()
            && !host.has_rebooted()
            && host.bench.last_heartbeat().busy_workloads.contains(ERP)
    );
    host.report(MAIL, WorkloadReport::Stopped);
    assert!(host.has_rebooted());
}

#[test]
fn no_reboot_ends_what_no_other_host_would_run() {
    for (b_refuses, bystander, words) in [
        (vec![MAIL], None, "no other host can run mail"),
        (vec![], Some("lab".to_owned()), "the unprotected guest lab"),
    ] {
        let (mut host, mut reading) = (Host { b_refuses, ..Host::new() }, lost(StorageFaultImpact::IoHangs));
        reading.storage_fault.as_mut().unwrap().unprotected_guest = bystander;
        host.reads(ERP, reading);
        assert!(host.live(200).is_empty() && !host.has_rebooted() && host.bench.has_alarm(words), "{words}");
    }
}

#[test]
fn safe_1_a_killed_guest_that_leaves_writes_behind_stays_claimed_until_the_reboot() {
    let mut host = Host::new();
    host.reads(ERP, lost(StorageFaultImpact::IoFails));
    assert_eq!(host.live(21), [(ERP, WorkloadAction::Kill)]);
    host.reads(ERP, lost(StorageFaultImpact::PreventsStart));
    host.report(ERP, WorkloadReport::StopFailed("writes are left".to_owned()));
    assert_eq!(host.live(19), []);
    assert_eq!(host.live(2), [(SERVICE, WorkloadAction::Stop), (MAIL, WorkloadAction::Stop)]);
    [SERVICE, MAIL].into_iter().for_each(|id| host.report(id, WorkloadReport::Stopped));
    assert!(host.has_rebooted());
}

#[test]
fn a_lock_is_waited_for_without_a_failure() {
    let mut host = Host { b_refuses: vec![ERP], ..Host::new() };
    host.report(ERP, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    for _ in 0..4 {
        assert_eq!(host.live(1), [(ERP, WorkloadAction::Start)]);
        host.reads(
            ERP,
            GuestReading {
                start_obstacle: Some("locked".to_owned()),
                is_disk_locked_elsewhere: true,
                ..GuestReading::default()
            },
        );
        host.report(ERP, WorkloadReport::StartFailed("locked".to_owned()));
        assert_eq!((host.live(30), host.alarms()), (vec![], vec![AlarmCode::GuestCannotStart]));
        host.reads(ERP, GuestReading::default());
    }
}
