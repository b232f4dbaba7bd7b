//! BMCs that need seconds to switch, or read `off` for a moment (PROTOCOL, "Power" and counterexamples 55 to 58).

use palisade_core::action::{ExitKind, WorkloadAction, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_core::status::HostState;
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{MemberPresence, PendingPowerOffs, VoteGrant};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{
    Heartbeat, HostId, Incarnation, Time, WitnessAnswer, WitnessRequestKind, WitnessVerdict, WorkloadId,
};

use crate::common::{BEGIN, Bench, WITNESS, cluster, life, unadmitted_host};

/// These members speak the present version, and say so much more. Each BMC accepts every order, and reads so.
pub(crate) fn live(
    bench: &mut Bench,
    ms: u64,
    members: &[Incarnation],
    reads: DeviceReading,
    says: impl Fn(&mut Heartbeat),
) {
    for _ in 0..ms / 50 {
        bench.wait(50);
        for from in members {
            let mut word = bench.word(*from, bench.now * 1000, members);
            word.max_wire_version = HEARTBEAT_VERSION;
            word.grants = [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
            says(&mut word);
            bench.hear(word);
        }
        for order in std::mem::take(&mut bench.orders) {
            bench.answer(
                &order,
                if order.command == DeviceCommand::Read {
                    DeviceResponse::Reading(reads)
                } else {
                    DeviceResponse::Acknowledged
                },
            );
        }
    }
}

/// Host a of three, whose BMC has accepted the order to power c off.
pub(crate) fn ordered_off() -> (Bench, Incarnation, Incarnation) {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
    live(&mut bench, 1_500, &[b], DeviceReading::On, |_| ());
    assert_eq!(bench.offs(), [2]);
    (bench, b, c)
}

#[test]
pub(crate) fn a_slow_bmc_gets_one_order_and_nobody_is_called() {
    let (mut bench, b, c) = ordered_off();
    live(&mut bench, 20_000, &[b], DeviceReading::On, |_| ());
    let status = bench.engine.status(Time(bench.now));
    assert!(!format!("{status:?}").contains("palisade confirm"), "{status:?}");
    live(&mut bench, 600, &[b], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(c) && bench.offs() == [2]);
}

#[test]
pub(crate) fn ce57_an_order_is_told_until_it_cannot_take_effect_any_more_also_by_a_restarted_agent() {
    let (bench, b, c) = ordered_off();
    let mut bench = Bench::start(
        bench.cluster.clone(),
        StateFileContent::Found(Box::new(bench.saved.clone())),
        bench.now + 50,
    );
    live(&mut bench, 1_000, &[b, c], DeviceReading::On, |_| ());
    assert!(bench.last_heartbeat().pending_power_offs.is_expected(c.host));
    assert_eq!(bench.engine.status(Time(bench.now)).host_named("c").unwrap().state, HostState::Fencing);
    live(&mut bench, 30_000, &[b, c], DeviceReading::On, |_| ());
    assert_eq!(bench.last_heartbeat().pending_power_offs, PendingPowerOffs::default());
}

#[test]
fn an_order_is_not_told_in_a_version_that_a_member_cannot_read() {
    let (mut bench, b, _) = ordered_off();
    live(&mut bench, 500, &[b], DeviceReading::On, |word| {
        word.max_wire_version = palisade_proto::wire::POWER_OFFS_VERSION - 1
    });
    assert_eq!(bench.last_heartbeat().pending_power_offs, PendingPowerOffs::default());
}

#[test]
pub(crate) fn ce57_a_host_that_is_told_kills_its_workloads_and_leaves() {
    let members = [life(1, 1), life(2, 1)];
    let mut bench = Bench::new(3, "", &members);
    live(&mut bench, 2_500, &members, DeviceReading::On, |_| ());
    bench.report(WorkloadReport::Started);
    let tells = |word: &mut Heartbeat| {
        word.pending_power_offs.expected_off_mask = u32::from(word.from.host.number() == 1)
    };
    live(&mut bench, 100, &members, DeviceReading::On, tells);
    assert_eq!(bench.acts.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));
    bench.report(WorkloadReport::Stopped);
    live(&mut bench, 5_000, &members, DeviceReading::On, tells);
    assert_eq!(
        (bench.last_heartbeat().presence, bench.exits()),
        (MemberPresence::Left, vec![]),
        "no new life while the order stands"
    );
    live(&mut bench, 2_000, &members, DeviceReading::On, |_| ());
    assert_eq!(bench.exits(), [ExitKind::NewIncarnation]);
}

#[test]
pub(crate) fn ce57_a_host_that_is_about_to_lose_its_power_is_not_admitted() {
    let (b, c) = (life(1, 1), life(2, 1));
    for expected in [0, 0b100] {
        let mut bench = Bench::new(3, "", &[b]);
        for _ in 0..300 {
            live(&mut bench, 50, &[b], DeviceReading::On, |word| {
                word.pending_power_offs.expected_off_mask = expected;
                word.recently_heard = word.recently_heard.iter().chain([c]).collect();
            });
            let mut word = unadmitted_host(&bench, c, None);
            (word.max_wire_version, word.recently_heard) =
                (HEARTBEAT_VERSION, [bench.me(), b, c].into_iter().collect());
            bench.hear(word);
        }
        assert_eq!(bench.engine.voters().contains(&c), expected == 0);
    }
}

/// Host a of two. The witness answers each question so, and b is silent.
fn alone(bench: &mut Bench, ms: u64, verdict: WitnessVerdict, reads: DeviceReading) {
    for _ in 0..ms / 50 {
        live(bench, 50, &[], reads, |_| ());
        for ask in std::mem::take(&mut bench.asks) {
            let verdict =
                if ask.kind == WitnessRequestKind::Beacon { WitnessVerdict::BeaconNoted } else { verdict };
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

/// While a had no quorum, b may have had one, and may have ordered a off.
#[test]
pub(crate) fn ce58_after_a_time_without_a_quorum_a_host_only_looks_until_an_order_would_have_come() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    live(&mut bench, 2_500, &[b], DeviceReading::On, |_| ());
    alone(&mut bench, 2_500, WitnessVerdict::ConflictingView, DeviceReading::On);
    alone(&mut bench, 5_000, WitnessVerdict::Granted, DeviceReading::On);
    // One wrong reading must not count as an off that needs no order.
    let looks = bench.looks(1);
    while bench.looks(1) == looks {
        alone(&mut bench, 50, WitnessVerdict::Granted, DeviceReading::Off);
    }
    alone(&mut bench, 20_000, WitnessVerdict::Granted, DeviceReading::On);
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.offs().is_empty());
    alone(&mut bench, 6_000, WitnessVerdict::Granted, DeviceReading::On);
    assert_eq!(bench.offs(), [1]);
}

fn booted() -> Bench {
    Bench::start(
        cluster(2, &format!("[timing]\ncold_off_wait = \"60s\"\n{WITNESS}")),
        StateFileContent::Absent,
        BEGIN,
    )
}

#[test]
pub(crate) fn ce56_a_cold_start_needs_two_readings_the_witness_and_an_order() {
    let mut bench = booted();
    alone(&mut bench, 5_000, WitnessVerdict::Granted, DeviceReading::On);
    let looks = bench.looks(1);
    while bench.looks(1) == looks {
        alone(&mut bench, 50, WitnessVerdict::Granted, DeviceReading::Off);
    }
    alone(&mut bench, 500, WitnessVerdict::Granted, DeviceReading::On);
    alone(&mut bench, 1_500, WitnessVerdict::ElectorateMayBeAlive, DeviceReading::On);
    alone(&mut bench, 40_000, WitnessVerdict::ElectorateMayBeAlive, DeviceReading::Off);
    assert!(!bench.engine.admitted() && bench.offs().is_empty());
    assert!(bench.has_alarm("the witness hears a running cluster"));
    alone(&mut bench, 4_000, WitnessVerdict::Granted, DeviceReading::Off);
    assert!(bench.engine.admitted() && bench.offs() == [1]);
    assert!(!bench.engine.voters().iter().any(|who| who.host == HostId::new(1).unwrap()));
}

#[test]
pub(crate) fn ce58_a_cold_start_holds_the_consent_for_a_while_before_it_powers_a_host_off() {
    let mut bench = booted();
    alone(&mut bench, 85_000, WitnessVerdict::Granted, DeviceReading::On);
    assert!(bench.offs().is_empty());
    alone(&mut bench, 10_000, WitnessVerdict::Granted, DeviceReading::On);
    assert_eq!(bench.offs(), [1]);
}

/// A BMC that restarts can take its host's network away for a moment, and read `off` meanwhile.
#[test]
fn ce55_a_host_that_reads_off_before_the_order_must_have_done_so_for_a_while() {
    for (before, is_dead) in [(DeviceReading::Off, true), (DeviceReading::On, false)] {
        let (b, c) = (life(1, 1), life(2, 1));
        let mut bench = Bench::new(3, "", &[b, c]);
        live(&mut bench, 2_500, &[b, c], DeviceReading::On, |_| ());
        live(&mut bench, 1_000, &[b], before, |word| {
            word.recently_heard = [word.electorate.iter().next().unwrap(), b, c].into_iter().collect();
            word.view = word.recently_heard.clone();
        });
        live(&mut bench, 350, &[b], DeviceReading::Off, |_| ());
        assert_eq!(bench.is_dead(c), is_dead);
        live(&mut bench, 500, &[b], DeviceReading::Off, |_| ());
        assert_eq!((bench.offs(), bench.is_dead(c)), (vec![2], true));
    }
}
