//! What a host does after it has lost its quorum, and what the last member does to keep it (PROTOCOL, counterexamples 66, 76 and 77).

use palisade_core::action::{OrderRequest, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::{
    Duration, Incarnation, Time, WitnessAnswer, WitnessRequestKind, WitnessVerdict, WorkloadId,
};

use crate::common::{Bench, WATCHDOG, WITNESS, life, unadmitted_host};
use crate::orders_under_way::live;

const DELAY: &str = "[timing]\nfence_delay = \"10s\"\n";
const SWITCH_OF_A: &str = "[[device]]\nname = \"net-a\"\nkind = \"agent\"\nfences = \"a\"\nagent = \"fence_net\"\nproof = \"network_cut\"\nlevel = 2\n";

/// Host a, which runs the workload beside these members.
fn running(tables: &str, members: &[Incarnation]) -> Bench {
    let mut bench = Bench::new(u8::try_from(members.len() + 1).unwrap(), tables, members);
    live(&mut bench, 3_000, members, DeviceReading::On, |_| ());
    bench.report(WorkloadReport::Started);
    if tables.contains(WATCHDOG) {
        bench.engine.handle_watchdog_armed(Ok(()), Time(bench.now));
    }
    live(&mut bench, 500, members, DeviceReading::On, |_| ());
    assert_eq!(std::mem::take(&mut bench.acts), [(WorkloadId(0), WorkloadAction::Start)]);
    bench
}

fn has_killed(bench: &Bench) -> bool {
    bench.acts.contains(&(WorkloadId(0), WorkloadAction::Kill))
}

/// No host is heard, every BMC reads `off`, and the witness gives this answer.
pub(crate) fn live_with_witness(bench: &mut Bench, ms: u64, verdict: WitnessVerdict) {
    for _ in 0..ms / 50 {
        live(bench, 50, &[], DeviceReading::Off, |_| ());
        for ask in std::mem::take(&mut bench.asks) {
            let answer = WitnessAnswer {
                witness_start_id: [1; 8],
                seq: ask.seq,
                requester: bench.me(),
                request_seq: ask.seq,
                verdict,
            };
            bench.engine.handle_witness_answer(&answer, Time(bench.now));
            bench.drain();
        }
    }
}

#[test]
fn ce76_the_last_host_confirms_the_others_off_and_keeps_its_workload() {
    for members in [vec![life(1, 1)], vec![life(1, 1), life(2, 1)]] {
        let mut bench = running(DELAY, &members);
        live(&mut bench, 8_000, &[], DeviceReading::Off, |_| ());
        assert!(members.iter().all(|member| bench.is_dead(*member)));
        assert!(bench.engine.is_quorate(Time(bench.now)));
        assert_eq!(bench.offs().len(), members.len());
        assert!(bench.acts.is_empty() && bench.exits().is_empty() && bench.ons().is_empty());
        assert!(bench.saved.fence_times.is_empty(), "a host that was off uses no budget");
    }
}

/// SAFE-2
#[test]
pub(crate) fn ce76_nothing_is_ordered_while_one_silent_host_has_power() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = running(&format!("{DELAY}{WITNESS}"), &[b, c]);
    // This outlasts `cold_off_wait`.
    for _ in 0..700_000 / 200 {
        bench.wait(200);
        for order in std::mem::take(&mut bench.orders) {
            let reading = if order.host == b.host { DeviceReading::Off } else { DeviceReading::On };
            let is_reading = order.command == DeviceCommand::Read;
            bench.answer(
                &order,
                if is_reading { DeviceResponse::Reading(reading) } else { DeviceResponse::Acknowledged },
            );
        }
    }
    assert!(bench.offs().is_empty() && !bench.is_dead(b));
}

#[test]
fn a_witness_that_hears_a_running_cluster_forbids_the_confirmation() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = running(&format!("{DELAY}{WITNESS}"), &[b, c]);
    live_with_witness(&mut bench, 60_000, WitnessVerdict::ElectorateMayBeAlive);
    assert!(bench.offs().is_empty() && !bench.is_dead(b));
    live_with_witness(&mut bench, 5_000, WitnessVerdict::Granted);
    assert!(bench.is_dead(b) && bench.is_dead(c));
}

#[test]
pub(crate) fn ce76_a_host_that_may_have_been_isolated_joins_anew() {
    // One other host alone never had a quorum, so it cannot have isolated this one.
    for (members, ends) in [(vec![life(1, 1)], false), (vec![life(1, 1), life(2, 1)], true)] {
        let mut bench = running(&format!("{DELAY}{SWITCH_OF_A}"), &members);
        live(&mut bench, 8_000, &[], DeviceReading::Off, |_| ());
        assert_eq!((has_killed(&bench), bench.engine.is_quorate(Time(bench.now))), (ends, !ends));
    }
}

#[test]
pub(crate) fn ce77_the_only_member_asks_for_the_vote_of_the_witness_and_does_not_need_it() {
    let mut bench = running(WITNESS, &[life(1, 1)]);
    live_with_witness(&mut bench, 8_000, WitnessVerdict::Granted);
    assert_eq!(bench.engine.voters().len(), 1);
    live(&mut bench, 1_000, &[], DeviceReading::Off, |_| ());
    assert!(
        bench.asks.iter().filter(|ask| matches!(ask.kind, WitnessRequestKind::QuorumVote { .. })).count()
            >= 4
    );
    live_with_witness(&mut bench, 10_000, WitnessVerdict::ConflictingView);
    assert!(bench.engine.is_quorate(Time(bench.now)) && !has_killed(&bench));
}

#[test]
pub(crate) fn ce66_grace_does_not_run_while_fencing_is_disarmed() {
    let members = [life(1, 1), life(2, 1)];
    let table = [
        (format!("{DELAY}{WATCHDOG}"), None),
        (format!("{DELAY}{WATCHDOG}{SWITCH_OF_A}"), Some(63)),
        (format!("{DELAY}{SWITCH_OF_A}"), Some(63)),
        (format!("on_quorum_loss = \"stop\"\n{DELAY}{WATCHDOG}"), Some(63)),
        (String::new(), Some(3)),
    ];
    for (tables, grace_secs) in table {
        let mut bench = running(&tables, &members);
        let disarm = OrderRequest::SetDisarm {
            disarm_for: Duration::secs(100),
            reason: "new switch".to_owned(),
            ordered_by: "root".to_owned(),
        };
        bench.engine.handle_request(disarm, Time(bench.now)).unwrap();
        live(&mut bench, 1_000, &members, DeviceReading::On, |_| ());
        live(&mut bench, 100_000, &[], DeviceReading::On, |_| ());
        assert!(!has_killed(&bench), "{tables}");

        // The next agent process knows of the `disarm` too.
        let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
        let mut bench = Bench::start_unseen(bench.cluster.clone(), saved, bench.now);
        live(&mut bench, grace_secs.unwrap_or(200) * 1_000 - 1_500, &[], DeviceReading::On, |_| ());
        assert!(!has_killed(&bench), "{tables}");
        live(&mut bench, 1_000, &[], DeviceReading::On, |_| ());
        assert_eq!(has_killed(&bench), grace_secs.is_some(), "{tables}");
    }
}

#[test]
fn hosts_that_were_off_stay_off_if_the_agent_restarts_before_the_proof() {
    let members = [life(1, 1), life(2, 1)];
    let mut bench = running(DELAY, &members);
    while bench.offs().is_empty() {
        live(&mut bench, 50, &[], DeviceReading::Off, |_| ());
    }
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(bench.cluster.clone(), saved, bench.now + 50);
    live(&mut bench, 70_000, &[], DeviceReading::Off, |_| ());
    assert!(members.iter().all(|member| bench.is_dead(*member)));
    assert_eq!(bench.ons(), [0; 0]);
}

#[test]
fn an_alarm_says_that_only_the_witness_is_awaited() {
    let mut bench = running(&format!("{DELAY}{WITNESS}"), &[life(1, 1), life(2, 1)]);
    live(&mut bench, 10_000, &[], DeviceReading::Off, |_| ());
    assert!(bench.has_alarm("the fence device of b reports `off`"));
    live(&mut bench, 20_000, &[], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(life(1, 1)) && !bench.has_alarm("the fence device of b reports `off`"));
}

/// I7: the BMC carries out the order only after the host has booted by itself.
#[test]
fn a_host_that_the_confirming_order_hits_late_is_powered_on() {
    let mut bench = running(DELAY, &[life(1, 1)]);
    while !bench.is_dead(life(1, 1)) {
        live(&mut bench, 50, &[], DeviceReading::Off, |_| ());
    }
    for _ in 0..10 {
        live(&mut bench, 100, &[], DeviceReading::On, |_| ());
        let heartbeat = unadmitted_host(&bench, life(1, 2), None);
        bench.hear(heartbeat);
    }
    live(&mut bench, 40_000, &[], DeviceReading::Off, |_| ());
    assert_eq!(bench.ons().first(), Some(&1));
}
