//! Tests workloads that keep running outside the control of the cluster.
//!
//! This happens when a running workload is removed from one host's configuration, or when a person migrates a
//! guest (a virtual machine) to an unknown host. No member may start such a workload a second time, so its
//! last host keeps reporting itself as *busy* with it.
//!
//! The engine under test runs on host a, and the test plays the other hosts. A prefix such as `ce60` gives
//! the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::guest::{GuestCondition, GuestReport};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::DeviceReading;
use palisade_proto::message::MemberPresence;
use palisade_proto::{Heartbeat, Time, WorkloadId};

use crate::common::{Bench, START_MS, cluster_with_workloads, config_text, parse_cluster, peers};
use crate::pending_power_offs::run_with_bmcs;

const VM: WorkloadId = WorkloadId(1);
const GUEST: &str =
    "[[workload]]\nid = 1\nname = \"vm\"\nhosts = [\"a\", \"b\"]\nlibvirt = { domain = \"vm\" }\n";

fn report_guest(bench: &mut Bench, report: WorkloadReport) {
    bench.engine.handle_workload_report(VM, report, Time(bench.now));
    bench.process_actions();
}

/// Returns a test bench in which host a runs a guest, in a cluster of three hosts.
fn with_running_guest() -> Bench {
    let mut bench = Bench::new(3, GUEST, &peers());
    run_with_bmcs(&mut bench, 2_500, &peers(), DeviceReading::On, |_| ());
    assert!(bench.workload_actions.contains(&(VM, WorkloadAction::Start)));
    report_guest(&mut bench, WorkloadReport::Started);
    bench.report(WorkloadReport::Started);
    bench.workload_actions.clear();
    bench
}

#[test]
pub(crate) fn ce60_a_host_stays_busy_with_a_removed_workload_until_all_members_have_removed_it() {
    for others_remove_it_too in [true, false] {
        let bench = with_running_guest();
        let old_digest = bench.cluster.digest();
        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut bench = Bench::start(cluster_with_workloads(3, "", &[0]), saved, START_MS + 3_000);
        let keep_old_config = |heartbeat: &mut Heartbeat| heartbeat.config_digest = old_digest;
        run_with_bmcs(&mut bench, 3_000, &peers(), DeviceReading::On, keep_old_config);
        assert!(bench.last_heartbeat().busy_workloads.contains(VM));
        if others_remove_it_too {
            run_with_bmcs(&mut bench, 500, &peers(), DeviceReading::On, |_| ());
        }
        bench.engine.handle_leave("stopped", Time(bench.now));
        for _ in 0..10 {
            run_with_bmcs(&mut bench, 200, &peers(), DeviceReading::On, keep_old_config);
            bench.report(WorkloadReport::Stopped);
        }
        let last_heartbeat = bench.last_heartbeat();
        assert_eq!(last_heartbeat.presence, MemberPresence::Left);
        assert_eq!(
            (
                last_heartbeat.busy_workloads.contains(VM),
                last_heartbeat.desired_workloads.stopped.contains(VM)
            ),
            (!others_remove_it_too, !others_remove_it_too)
        );
    }
}

#[test]
fn ce60_a_workload_that_a_leaving_host_has_left_running_is_not_started() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, GUEST, &[b, c]);
    let b_reports = |presence| {
        move |heartbeat: &mut Heartbeat| {
            if heartbeat.from == b {
                heartbeat.presence = presence;
                heartbeat.config_digest = parse_cluster(&config_text(3, "", &[0])).digest();
                heartbeat.busy_workloads.insert(VM);
            }
        }
    };
    run_with_bmcs(&mut bench, 2_500, &[b, c], DeviceReading::On, b_reports(MemberPresence::Admitted));
    run_with_bmcs(&mut bench, 100, &[b, c], DeviceReading::On, b_reports(MemberPresence::Left));
    run_with_bmcs(&mut bench, 5_000, &[c], DeviceReading::On, |_| ());
    assert!(bench.is_dead(b) && !bench.workload_actions.contains(&(VM, WorkloadAction::Start)));
    assert!(bench.has_alarm("workload vm may still run on b"));
}

#[test]
pub(crate) fn ce61_a_guest_that_was_migrated_out_of_the_cluster_is_not_started_again() {
    let mut bench = with_running_guest();
    let observe = |bench: &mut Bench, condition, state| {
        report_guest(bench, WorkloadReport::Guest(GuestReport::Condition(condition)));
        report_guest(bench, WorkloadReport::StateObserved(state));
    };
    observe(&mut bench, GuestCondition::MigratedAway, WorkloadRunState::Stopped);
    run_with_bmcs(&mut bench, 10_000, &peers(), DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().busy_workloads.contains(VM));
    run_with_bmcs(&mut bench, 20_000, &peers(), DeviceReading::On, |_| ());
    assert!(
        bench.last_heartbeat().desired_workloads.stopped.contains(VM)
            && bench.has_alarm("to a host outside the cluster")
    );
    observe(&mut bench, GuestCondition::Arrived, WorkloadRunState::Running);
    run_with_bmcs(&mut bench, 1_000, &peers(), DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().is_running(VM) && !bench.has_alarm("outside the cluster"));
    assert!(
        bench.workload_actions.iter().all(|(id, action)| *id != VM || *action == WorkloadAction::PollState),
        "{:?}",
        bench.workload_actions
    );
}

/// The guest was migrated to host a, which is not listed in the guest's `hosts` setting, and then on to b.
/// Unless it checks the guest's state again, host a would keep reporting the guest, and b would kill the only
/// instance as a duplicate.
#[test]
fn a_host_rechecks_a_guest_that_a_peer_also_reports() {
    let mut bench = Bench::new(3, &GUEST.replace("\"a\", ", ""), &peers());
    run_with_bmcs(&mut bench, 2_500, &peers(), DeviceReading::On, |_| ());
    report_guest(&mut bench, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::Arrived)));
    report_guest(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Running));
    run_with_bmcs(&mut bench, 500, &peers(), DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().is_running(VM));
    bench.workload_actions.clear();
    run_with_bmcs(&mut bench, 500, &peers(), DeviceReading::On, |heartbeat| {
        if heartbeat.from == peers()[0] {
            heartbeat.busy_workloads.insert(VM);
        }
    });
    assert_eq!(bench.workload_actions, [(VM, WorkloadAction::PollState)]);
}

/// After a power failure, libvirt is slow to answer, and the last entry in its log is an old migration. That
/// entry must not be mistaken for a migration that has just happened.
#[test]
fn a_migration_before_the_boot_does_not_keep_a_guest_stopped() {
    let mut bench =
        Bench::start_unpolled(cluster_with_workloads(3, GUEST, &[]), StateFileContent::Absent, START_MS);
    report_guest(
        &mut bench,
        WorkloadReport::StateObserved(WorkloadRunState::Unknown("virsh is late".to_owned())),
    );
    assert!(bench.workload_actions.contains(&(VM, WorkloadAction::Kill)));
    report_guest(&mut bench, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway)));
    report_guest(&mut bench, WorkloadReport::Stopped);
    bench.advance(1_000);
    assert!(!bench.last_heartbeat().busy_workloads.contains(VM));
}

/// The leaving host finds that b already runs the guest, and kills its own instance. Otherwise it would wait
/// forever for b to become free for a migration.
#[test]
fn a_host_leaves_although_a_person_has_just_migrated_its_guest() {
    let mut bench = Bench::new(3, &GUEST.replace("\"vm\" }", "\"vm\", migrate = true }"), &peers());
    run_with_bmcs(&mut bench, 2_500, &peers(), DeviceReading::On, |_| ());
    report_guest(&mut bench, WorkloadReport::Started);
    bench.engine.handle_leave("stopped", Time(bench.now));
    run_with_bmcs(&mut bench, 500, &peers(), DeviceReading::On, |heartbeat| {
        if heartbeat.from == peers()[0] {
            heartbeat.busy_workloads.insert(VM);
        }
    });
    assert!(bench.workload_actions.contains(&(VM, WorkloadAction::Kill)), "{:?}", bench.workload_actions);
}

/// While the host stops the guest in order to leave, it finds that the guest has been migrated away. Unless a
/// member reports the guest, the host announces it as busy and stopped, so that no member starts it.
#[test]
fn ce61_a_leaving_host_stays_busy_with_a_guest_that_is_missing() {
    for runs_on_b in [false, true] {
        let mut bench = with_running_guest();
        bench.engine.handle_leave("stopped", Time(bench.now));
        bench.process_actions();
        report_guest(&mut bench, WorkloadReport::Guest(GuestReport::Condition(GuestCondition::MigratedAway)));
        report_guest(&mut bench, WorkloadReport::Stopped);
        bench.report(WorkloadReport::Stopped);
        run_with_bmcs(&mut bench, 5_000, &peers(), DeviceReading::On, |_| ());
        run_with_bmcs(&mut bench, 11_000, &peers(), DeviceReading::On, |heartbeat| {
            if runs_on_b && heartbeat.from == peers()[0] {
                heartbeat.busy_workloads.insert(VM);
            }
        });
        let last_heartbeat = bench.last_heartbeat();
        assert_eq!(
            (
                last_heartbeat.presence,
                last_heartbeat.busy_workloads.contains(VM),
                last_heartbeat.desired_workloads.stopped.contains(VM)
            ),
            (MemberPresence::Left, !runs_on_b, !runs_on_b)
        );
    }
}
