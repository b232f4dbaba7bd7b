//! Tests workloads with an *autostart*: a setting, such as a container's restart policy, that makes a host
//! start the workload without the agent.
//!
//! After a reboot, such a workload could run on two hosts at once. So the affected host refuses to start this
//! workload, but still runs all others.
//!
//! A test prefix such as `safe_9` refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::record::AlarmCode;
use palisade_core::status::{ClusterConcern, DepartureKind};
use palisade_proto::{HostId, WorkloadId};

use crate::common::{Bench, HOST_A, HOST_B, HOST_C, peers};
use crate::world::World;

const CONTAINER: WorkloadId = WorkloadId(0);

fn restart_policy() -> WorkloadReport {
    WorkloadReport::AutostartReason(Some("the container has a restart policy".to_owned()))
}

#[test]
fn safe_9_a_host_refuses_only_the_workload_with_an_autostart() {
    let mut world = World::settled(3, 2);
    assert_eq!([world.runs_on(0), world.runs_on(1)], [Some(0); 2]);
    for host in 0..3 {
        world.report(host, CONTAINER, restart_policy());
    }
    world.run(1_000);
    assert_eq!(world.runs_on(0), Some(0), "a running workload is left alone");
    let status = world.status(HOST_B);
    assert_eq!(status.not_armed_reasons.len(), 1);
    let alarm = status.active_alarms().find(|alarm| alarm.code == AlarmCode::HostNotArmed).unwrap();
    assert_eq!(alarm.subject.workload.as_deref(), Some("w0"));

    world.crash(HOST_A);
    world.run_until(60_000, "the other workload fails over", |world| world.runs_on(1) == Some(1));
    world.run(1_000);
    assert_eq!(world.runs_on(0), None);
    world.report(HOST_C, CONTAINER, WorkloadReport::AutostartReason(None));
    world.run_until(5_000, "the repaired host starts the workload", |world| world.runs_on(0) == Some(2));
    assert!(world.status(HOST_C).not_armed_reasons.is_empty());
}

#[test]
fn safe_9_a_host_with_an_autostart_joins_but_is_not_safe_to_reboot() {
    let mut world = World::settled(3, 2);
    world.crash(HOST_C);
    world.run_until(60_000, "c is confirmed off", |world| world.status(HOST_A).hosts[2].is_out_of_cluster());
    world.boot(HOST_C);
    world.report(HOST_C, CONTAINER, restart_policy());
    world.run_until(60_000, "c joins", World::all_quorate);
    let reports = [0, 1, 2].map(|id| world.status(id));
    let leaving_hosts = [HostId::new(2).unwrap()];
    let forecast = world
        .query(HOST_A, |engine, now| engine.forecast(&leaving_hosts, DepartureKind::Leave, &reports, now));
    assert!(
        forecast.concerns.iter().any(|concern| matches!(concern, ClusterConcern::CannotRejoin(_))),
        "{forecast:?}"
    );
}

/// A restarted agent normally takes over (adopts) a workload that it finds running. A workload with an
/// autostart is killed instead, because it may have been started at boot while it also runs on another host.
#[test]
fn safe_9_a_workload_that_may_have_started_by_itself_is_never_adopted() {
    let mut bench = Bench::new(3, "", &peers());
    bench.report(restart_policy());
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    assert_eq!(bench.workload_actions, [(CONTAINER, WorkloadAction::Kill)]);
}
