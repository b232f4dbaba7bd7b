//! Tests the last line of defence: what happens if a workload runs on two hosts despite all other rules.
//!
//! Both sides raise an alarm, and a fixed rule decides which of them kills the workload. The sides may be
//! members of one cluster, or two clusters. A *lineage* identifies a cluster by the event in which its first
//! hosts formed it (a cold start). The side that *gives way* kills its instance. A prefix such as `ce59`
//! gives the number of a counterexample in `witness/proto/COUNTEREXAMPLES.md`.

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{AlarmCode, Event};
use palisade_ladder::DeviceReading;
use palisade_proto::wire::{HEARTBEAT_VERSION, POWER_OFFS_VERSION};
use palisade_proto::{Heartbeat, Incarnation, WorkloadId};

use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, START_MS, incarnation, past_cold_start, peers, test_cluster,
};
use crate::pending_power_offs::run_with_bmcs;

const DB: WorkloadId = WorkloadId(0);

/// Returns a test bench in which `host` runs the workload, as a member of a cluster with `others`.
fn running_member(host: u8, others: &[Incarnation]) -> Bench {
    let start = |saved| {
        Bench::start_on_host(host, test_cluster(3, ""), StateFileContent::Found(Box::new(saved)), START_MS)
    };
    let electorate = others.iter().copied().chain([start(PersistedState::new(0)).me()]).collect();
    let cold_start_id = Some(past_cold_start(5));
    let mut bench = start(PersistedState {
        admitted: true,
        cold_start_id,
        electorate,
        claims: vec![DB],
        ..PersistedState::new(0)
    });
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    run_with_bmcs(&mut bench, 2_500, others, DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().is_running(DB));
    bench
}

pub(crate) fn report_workload_running(heartbeat: &mut Heartbeat) {
    heartbeat.busy_workloads.insert(DB);
}

/// Returns the number of split-brain alarms, and whether the workload was killed.
pub(crate) fn alarms_and_kill(bench: &Bench) -> (usize, bool) {
    let alarms = bench
        .count_events(|event| matches!(event, Event::Alarm(alarm) if alarm.code == Some(AlarmCode::SplitBrain) && alarm.message.contains("w0 has run on")));
    (alarms, bench.workload_actions.contains(&(DB, WorkloadAction::Kill)))
}

/// If both clusters have the same size, the cluster with the higher lineage gives way.
#[test]
fn ce59_the_smaller_of_two_clusters_kills_its_instance() {
    let [b, c] = peers();
    for (ours, theirs, epoch, wire_version, gives_way) in [
        (vec![c], vec![b], 1, HEARTBEAT_VERSION, false),
        (vec![], vec![b, c], 9, HEARTBEAT_VERSION, true),
        (vec![], vec![b], 1, HEARTBEAT_VERSION, true),
        (vec![], vec![b], 9, HEARTBEAT_VERSION, false),
        // The other cluster runs a release that does not know this rule, so this one has to give way.
        (vec![c], vec![b], 9, POWER_OFFS_VERSION - 1, true),
    ] {
        let mut bench = running_member(0, &ours);
        run_with_bmcs(&mut bench, 200, &[b], DeviceReading::On, |heartbeat| {
            heartbeat.lineage = Some(past_cold_start(epoch));
            heartbeat.max_wire_version = wire_version;
            heartbeat.quorate = true;
            heartbeat.view = theirs.iter().copied().collect();
            heartbeat.electorate = theirs.iter().copied().collect();
            report_workload_running(heartbeat);
        });
        assert_eq!(alarms_and_kill(&bench), (1, gives_way), "{ours:?} against {theirs:?} of {epoch}");
    }
}

#[test]
pub(crate) fn ce59_the_member_with_the_higher_id_kills_a_duplicate_workload() {
    for (host, other) in [(0, incarnation(HOST_B, 1)), (1, incarnation(HOST_A, 1))] {
        let members = [other, incarnation(HOST_C, 1)];
        let mut bench = running_member(host, &members);
        run_with_bmcs(&mut bench, 1_000, &members, DeviceReading::On, |heartbeat| {
            if heartbeat.from == other {
                report_workload_running(heartbeat);
            }
        });
        assert_eq!(alarms_and_kill(&bench), (1, host == 1));
    }
}

/// A host that resumes after a freeze first learns that it has been declared dead, and only later that its
/// workload runs elsewhere. The first of these messages must be enough to raise the alarm.
#[test]
pub(crate) fn ce73_a_host_that_is_declared_dead_while_it_runs_a_workload_reports_a_split_brain() {
    let members = peers();
    for (mut bench, alarms) in [(running_member(0, &members), 1), (Bench::new(3, "", &members), 0)] {
        let me = bench.me();
        run_with_bmcs(&mut bench, 500, &members, DeviceReading::On, |heartbeat| {
            heartbeat.dead = [me].into_iter().collect()
        });
        let raised = bench.count_events(
            |event| matches!(event, Event::Alarm(alarm) if alarm.code == Some(AlarmCode::SplitBrain)),
        );
        assert_eq!((raised, bench.engine.is_leaving()), (alarms, true));
    }
}

#[test]
pub(crate) fn ce73_a_side_without_a_quorum_gives_way_to_one_with_a_quorum() {
    let [b, c] = peers();
    let rival = |epoch, quorate| {
        move |heartbeat: &mut Heartbeat| {
            heartbeat.lineage = Some(past_cold_start(epoch));
            heartbeat.quorate = quorate;
            heartbeat.view = [b].into_iter().collect();
            heartbeat.electorate = [b].into_iter().collect();
            report_workload_running(heartbeat);
        }
    };
    let mut unquorate = running_member(0, &[c]);
    unquorate.advance(2_500);
    run_with_bmcs(&mut unquorate, 200, &[b], DeviceReading::On, rival(9, true));
    assert_eq!(alarms_and_kill(&unquorate), (1, true));
    let mut serving = running_member(0, &[]);
    run_with_bmcs(&mut serving, 200, &[b], DeviceReading::On, rival(1, false));
    assert_eq!(alarms_and_kill(&serving), (1, false));
}
