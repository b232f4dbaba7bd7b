//! A workload that a host would start by itself is held back on that host, and no other workload is.

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::record::AlarmCode;
use palisade_core::status::{ClusterConcern, DepartureKind};
use palisade_proto::{HostId, WorkloadId};

use crate::cluster::World;
use crate::common::{Bench, life};

const CONTAINER: WorkloadId = WorkloadId(0);

fn restart_policy() -> WorkloadReport {
    WorkloadReport::AutostartReason(Some("the container has a restart policy".to_owned()))
}

#[test]
fn safe_9_only_the_workload_with_an_autostart_is_held_back() {
    let mut world = World::settled(3, 2);
    assert_eq!([world.runs_on(0), world.runs_on(1)], [Some(0); 2]);
    for host in 0..3 {
        world.report(host, CONTAINER, restart_policy());
    }
    world.run(1_000);
    assert_eq!(world.runs_on(0), Some(0), "a running workload is left alone");
    let status = world.status(1);
    assert_eq!(status.not_armed_reasons.len(), 1);
    let alarm = status.active_alarms().find(|alarm| alarm.code == AlarmCode::HostNotArmed).unwrap();
    assert_eq!(alarm.subject.workload.as_deref(), Some("w0"));

    world.crash(0);
    world.until(60_000, "the other workload fails over", |world| world.runs_on(1) == Some(1));
    world.run(1_000);
    assert_eq!(world.runs_on(0), None);
    world.report(2, CONTAINER, WorkloadReport::AutostartReason(None));
    world.until(5_000, "the repaired host starts the workload", |world| world.runs_on(0) == Some(2));
    assert!(world.status(2).not_armed_reasons.is_empty());
}

#[test]
fn safe_9_a_host_with_an_autostart_joins_but_is_not_safe_to_reboot() {
    let mut world = World::settled(3, 2);
    world.crash(2);
    world.until(60_000, "c is confirmed off", |world| world.status(0).hosts[2].is_out_of_cluster());
    world.boot(2);
    world.report(2, CONTAINER, restart_policy());
    world.until(60_000, "c joins", World::all_quorate);
    let reports = [0, 1, 2].map(|host| world.status(host));
    let host = [HostId::new(2).unwrap()];
    let prediction = world.ask(0, |engine, now| engine.forecast(&host, DepartureKind::Leave, &reports, now));
    assert!(
        prediction.concerns.iter().any(|concern| matches!(concern, ClusterConcern::CannotRejoin(_))),
        "{prediction:?}"
    );
}

/// A new process takes a running workload for its own, but the boot may have started this one beside the real one.
#[test]
fn safe_9_a_workload_that_may_have_started_by_itself_is_never_adopted() {
    let mut bench = Bench::new(3, "", &[life(1, 1), life(2, 1)]);
    bench.report(restart_policy());
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    assert_eq!(bench.acts, [(CONTAINER, WorkloadAction::Kill)]);
}
