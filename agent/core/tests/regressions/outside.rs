//! Workloads that go on running without the agent (PROTOCOL, "Workloads" and counterexamples 60 and 61).

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::message::MemberPresence;
use palisade_proto::{Heartbeat, Incarnation, Time, WorkloadId};

use crate::common::{BEGIN, Bench, cluster_of, life, parsed, text};
use crate::orders_under_way::live;

const VM: WorkloadId = WorkloadId(1);
const GUEST: &str =
    "[[workload]]\nid = 1\nname = \"vm\"\nhosts = [\"a\", \"b\"]\nlibvirt = { domain = \"vm\" }\n";

fn others() -> [Incarnation; 2] {
    [life(1, 1), life(2, 1)]
}

fn report(bench: &mut Bench, report: WorkloadReport) {
    bench.engine.handle_workload_report(VM, report, Time(bench.now));
    bench.drain();
}

/// Host a of three, which runs the guest.
fn running() -> Bench {
    let mut bench = Bench::new(3, GUEST, &others());
    live(&mut bench, 2_500, &others(), DeviceReading::On, |_| ());
    assert!(bench.acts.contains(&(VM, WorkloadAction::Start)));
    report(&mut bench, WorkloadReport::Started);
    bench.report(WorkloadReport::Started);
    bench.acts.clear();
    bench
}

#[test]
pub(crate) fn ce60_a_removed_workload_stays_claimed_until_no_member_has_it() {
    for others_follow in [true, false] {
        let bench = running();
        let old = bench.cluster.digest();
        let saved = palisade_core::persisted::StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut bench = Bench::start(cluster_of(3, "", &[0]), saved, BEGIN + 3_000);
        let keeps_old = |word: &mut Heartbeat| word.config_digest = old;
        live(&mut bench, 3_000, &others(), DeviceReading::On, keeps_old);
        assert!(bench.last_heartbeat().busy_workloads.contains(VM));
        if others_follow {
            live(&mut bench, 500, &others(), DeviceReading::On, |_| ());
        }
        bench.engine.handle_leave("stopped", Time(bench.now));
        for _ in 0..10 {
            live(&mut bench, 200, &others(), DeviceReading::On, keeps_old);
            bench.report(WorkloadReport::Stopped);
        }
        let left = bench.last_heartbeat();
        assert_eq!(left.presence, MemberPresence::Left);
        assert_eq!(
            (left.busy_workloads.contains(VM), left.desired_workloads.stopped.contains(VM)),
            (!others_follow, !others_follow)
        );
    }
}

#[test]
fn ce60_what_a_host_leaves_behind_is_not_started() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, GUEST, &[b, c]);
    let says = |presence| {
        move |word: &mut Heartbeat| {
            if word.from == b {
                (word.presence, word.config_digest) = (presence, parsed(&text(3, "", &[0])).digest());
                word.busy_workloads.insert(VM);
            }
        }
    };
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, says(MemberPresence::Admitted));
    live(&mut bench, 100, &[b, c], DeviceReading::On, says(MemberPresence::Left));
    live(&mut bench, 5_000, &[c], DeviceReading::On, |_| ());
    assert!(bench.is_dead(b) && !bench.acts.contains(&(VM, WorkloadAction::Start)));
    assert!(bench.has_alarm("workload vm may still run on b"));
}

#[test]
pub(crate) fn ce61_a_guest_that_was_migrated_away_starts_nowhere_until_it_is_back() {
    let mut bench = running();
    let sees = |bench: &mut Bench, condition, seen| {
        report(bench, WorkloadReport::Guest(GuestReport::Condition(condition)));
        report(bench, WorkloadReport::StateObserved(seen));
    };
    sees(&mut bench, GuestCondition::MigratedAway, WorkloadRunState::Stopped);
    live(&mut bench, 10_000, &others(), DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().busy_workloads.contains(VM));
    live(&mut bench, 20_000, &others(), DeviceReading::On, |_| ());
    assert!(
        bench.last_heartbeat().desired_workloads.stopped.contains(VM)
            && bench.has_alarm("to a host outside the cluster")
    );
    sees(&mut bench, GuestCondition::Arrived, WorkloadRunState::Running);
    live(&mut bench, 1_000, &others(), DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().is_running(VM) && !bench.has_alarm("outside the cluster"));
    assert!(
        bench.acts.iter().all(|(id, act)| *id != VM || *act == WorkloadAction::PollState),
        "{:?}",
        bench.acts
    );
}

/// Otherwise this host goes on reporting the guest, and the other host kills the only copy as a second one.
#[test]
fn a_host_that_is_not_meant_for_a_guest_looks_when_another_host_reports_it() {
    let mut bench = Bench::new(3, &GUEST.replace("\"a\", ", ""), &others());
    live(&mut bench, 2_500, &others(), DeviceReading::On, |_| ());
    report(&mut bench, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::Arrived)));
    report(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Running));
    live(&mut bench, 500, &others(), DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().is_running(VM));
    bench.acts.clear();
    live(&mut bench, 500, &others(), DeviceReading::On, |word| {
        if word.from == others()[0] {
            word.busy_workloads.insert(VM);
        }
    });
    assert_eq!(bench.acts, [(VM, WorkloadAction::PollState)]);
}

/// libvirt is slow after a power failure, and its log ends with the last migration.
#[test]
fn a_migration_before_the_boot_does_not_keep_a_guest_stopped() {
    let mut bench = Bench::start_unseen(cluster_of(3, GUEST, &[]), StateFileContent::Absent, BEGIN);
    report(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Unknown("virsh is late".to_owned())));
    assert!(bench.acts.contains(&(VM, WorkloadAction::Kill)));
    report(&mut bench, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway)));
    report(&mut bench, WorkloadReport::Stopped);
    bench.wait(1_000);
    assert!(!bench.last_heartbeat().busy_workloads.contains(VM));
}

/// The host would wait for ever until the other one is no longer busy with the guest.
#[test]
fn a_host_leaves_although_a_person_has_just_migrated_its_guest() {
    let mut bench = Bench::new(3, &GUEST.replace("\"vm\" }", "\"vm\", migrate = true }"), &others());
    live(&mut bench, 2_500, &others(), DeviceReading::On, |_| ());
    report(&mut bench, WorkloadReport::Started);
    bench.engine.handle_leave("stopped", Time(bench.now));
    live(&mut bench, 500, &others(), DeviceReading::On, |word| {
        if word.from == others()[0] {
            word.busy_workloads.insert(VM);
        }
    });
    assert!(bench.acts.contains(&(VM, WorkloadAction::Kill)), "{:?}", bench.acts);
}

#[test]
fn ce61_a_stop_that_finds_the_guest_migrated_leaves_it_marked_unless_a_member_runs_it() {
    for is_found in [false, true] {
        let mut bench = running();
        bench.engine.handle_leave("stopped", Time(bench.now));
        bench.drain();
        report(&mut bench, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway)));
        report(&mut bench, WorkloadReport::Stopped);
        bench.report(WorkloadReport::Stopped);
        live(&mut bench, 5_000, &others(), DeviceReading::On, |_| ());
        live(&mut bench, 11_000, &others(), DeviceReading::On, |word| {
            if is_found && word.from == others()[0] {
                word.busy_workloads.insert(VM);
            }
        });
        let left = bench.last_heartbeat();
        assert_eq!(
            (left.presence, left.busy_workloads.contains(VM), left.desired_workloads.stopped.contains(VM)),
            (MemberPresence::Left, !is_found, !is_found)
        );
    }
}
