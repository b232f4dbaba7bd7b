//! The last line of defence (PROTOCOL, "Split brain" and counterexample 59).

use palisade_core::action::{WorkloadAction, WorkloadReport};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{AlarmCode, Event};
use palisade_ladder::DeviceReading;
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{ColdStartId, Heartbeat, Incarnation, WorkloadId};

use crate::common::{BEGIN, Bench, cluster, life};
use crate::orders_under_way::live;

const DB: WorkloadId = WorkloadId(0);

/// A member that runs the workload, beside these others.
fn running(host: u8, others: &[Incarnation]) -> Bench {
    let start =
        |saved| Bench::start_on(host, cluster(3, ""), StateFileContent::Found(Box::new(saved)), BEGIN);
    let electorate = others.iter().copied().chain([start(PersistedState::new(0)).me()]).collect();
    let found = Some(ColdStartId { decider: life(9, 9), epoch: 5 });
    let mut bench = start(PersistedState {
        admitted: true,
        cold_start_id: found,
        electorate,
        claims: vec![DB],
        ..PersistedState::new(0)
    });
    bench.report(WorkloadReport::StateObserved(palisade_core::action::WorkloadRunState::Running));
    live(&mut bench, 2_500, others, DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().is_running(DB));
    bench
}

pub(crate) fn runs_too(word: &mut Heartbeat) {
    word.busy_workloads.insert(DB);
}

pub(crate) fn outcome(bench: &Bench) -> (usize, bool) {
    let alarms = bench
        .recorded(|event| matches!(event, Event::Alarm(alarm) if alarm.code == Some(AlarmCode::SplitBrain) && alarm.message.contains("w0 has run on")));
    (alarms, bench.acts.contains(&(DB, WorkloadAction::Kill)))
}

#[test]
fn ce59_of_two_clusters_the_smaller_one_ends_and_of_equal_ones_the_higher_founding() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (ours, theirs, epoch, speaks, ends) in [
        (vec![c], vec![b], 1, HEARTBEAT_VERSION, false),
        (vec![], vec![b, c], 9, HEARTBEAT_VERSION, true),
        (vec![], vec![b], 1, HEARTBEAT_VERSION, true),
        (vec![], vec![b], 9, HEARTBEAT_VERSION, false),
        // It does not know the rule.
        (vec![c], vec![b], 9, palisade_proto::wire::POWER_OFFS_VERSION - 1, true),
    ] {
        let mut bench = running(0, &ours);
        live(&mut bench, 200, &[b], DeviceReading::On, |word| {
            (word.lineage, word.max_wire_version) =
                (Some(ColdStartId { decider: life(9, 9), epoch }), speaks);
            word.quorate = true;
            (word.view, word.electorate) =
                (theirs.iter().copied().collect(), theirs.iter().copied().collect());
            runs_too(word);
        });
        assert_eq!(outcome(&bench), (1, ends), "{ours:?} against {theirs:?} of {epoch}");
    }
}

#[test]
pub(crate) fn ce59_of_two_members_that_run_one_workload_the_higher_one_kills_it() {
    for (host, other) in [(0, life(1, 1)), (1, life(0, 1))] {
        let members = [other, life(2, 1)];
        let mut bench = running(host, &members);
        live(&mut bench, 1_000, &members, DeviceReading::On, |word| {
            if word.from == other {
                runs_too(word);
            }
        });
        assert_eq!(outcome(&bench), (1, host == 1));
    }
}

/// The first heartbeat that a thawed host reads is older than the start of its workload elsewhere.
#[test]
pub(crate) fn ce73_a_host_that_is_counted_as_dead_with_a_workload_raises_the_alarm() {
    let members = [life(1, 1), life(2, 1)];
    for (mut bench, alarms) in [(running(0, &members), 1), (Bench::new(3, "", &members), 0)] {
        let me = bench.me();
        live(&mut bench, 500, &members, DeviceReading::On, |word| word.dead = [me].into_iter().collect());
        let raised = bench.recorded(
            |event| matches!(event, Event::Alarm(alarm) if alarm.code == Some(AlarmCode::SplitBrain)),
        );
        assert_eq!((raised, bench.engine.is_leaving()), (alarms, true));
    }
}

#[test]
pub(crate) fn ce73_a_side_without_a_quorum_gives_way_to_one_that_serves() {
    let (b, c) = (life(1, 1), life(2, 1));
    let rival = |epoch, quorate| {
        move |word: &mut Heartbeat| {
            (word.lineage, word.quorate) = (Some(ColdStartId { decider: life(9, 9), epoch }), quorate);
            (word.view, word.electorate) = ([b].into_iter().collect(), [b].into_iter().collect());
            runs_too(word);
        }
    };
    let mut unquorate = running(0, &[c]);
    unquorate.wait(2_500);
    live(&mut unquorate, 200, &[b], DeviceReading::On, rival(9, true));
    assert_eq!(outcome(&unquorate), (1, true));
    let mut serving = running(0, &[]);
    live(&mut serving, 200, &[b], DeviceReading::On, rival(1, false));
    assert_eq!(outcome(&serving), (1, false));
}
