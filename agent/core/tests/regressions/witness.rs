//! Tests when a host asks the witness for its vote. The *witness* is the tie-breaker on a third machine.
//!
//! If a cluster splits into two equal halves, the witness votes for the half that asks first. So the less
//! healthy half waits for two heartbeat intervals before it asks. The engine under test runs on host a, and
//! the test plays the other hosts.

use palisade_core::action::EngineAction;
use palisade_core::record::Event;
use palisade_proto::message::HealthClass;
use palisade_proto::{Time, WitnessRequestKind};

use crate::common::{Bench, HOST_B, WITNESS, incarnation};

fn first_vote_request_after(bench: &Bench, start: u64) -> Option<u64> {
    let mut request_times = bench.actions.iter().filter_map(|(time, action)| match action {
        EngineAction::AskWitness(request)
            if matches!(request.kind, WitnessRequestKind::QuorumVote { .. }) =>
        {
            Some(*time)
        }
        _ => None,
    });
    request_times.find(|time| *time >= start)
}

fn view_changed_at(bench: &Bench) -> u64 {
    let mut changes = bench.actions.iter().filter_map(|(time, action)| match action {
        EngineAction::Record { event, .. } if matches!(**event, Event::View { .. }) => Some(*time),
        _ => None,
    });
    changes.next_back().expect("the view has changed at least once")
}

/// The vote request is not postponed until the next periodic heartbeat.
#[test]
fn a_degraded_host_asks_the_witness_after_exactly_two_heartbeat_intervals() {
    let b = incarnation(HOST_B, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    bench.run_with_peers(2_500, &[b]);
    bench.engine.handle_health(HealthClass::Degraded, Time(bench.now));
    bench.advance(1_020);
    let changed_at = view_changed_at(&bench);
    assert_eq!(bench.engine.view().len(), 1);

    // A change of health sends an extra heartbeat. The test uses this to shift the periodic heartbeats, so
    // that none of them is due when the two intervals end.
    bench.advance(changed_at + 130 - bench.now);
    bench.engine.handle_health(HealthClass::Failed, Time(bench.now));
    bench.process_actions();
    bench.advance(1_000);
    assert_eq!(first_vote_request_after(&bench, changed_at), Some(changed_at + 400));
}

/// A host that is unfit to run workloads announces its health as `Failed`. Both halves compare the announced
/// health, so they agree on which half has to wait.
#[test]
fn a_host_that_cannot_run_workloads_waits_before_it_asks_the_witness() {
    let b = incarnation(HOST_B, 1);
    for (unfit, wait_ms) in [(false, 0), (true, 400)] {
        let mut bench = Bench::new(2, WITNESS, &[b]);
        bench.run_with_peers(2_500, &[b]);
        if unfit {
            bench.engine.handle_must_not_be_armed(vec!["an enabled unit".to_owned()], Time(bench.now));
        }
        bench.advance(1_100);
        let changed_at = view_changed_at(&bench);
        assert_eq!(bench.last_heartbeat().health == HealthClass::Failed, unfit);
        bench.advance(1_000);
        assert_eq!(
            first_vote_request_after(&bench, changed_at),
            Some(changed_at + wait_ms),
            "unfit: {unfit}"
        );
    }
}
