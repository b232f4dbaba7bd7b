//! Power that a fence has cut: to whom it comes back, and who stays off.

use palisade_config::ProbeId;
use palisade_core::action::{OrderRequest, RequestRefusedError, WorkloadReport};
use palisade_core::health::{ProbeVerdict, UnhealthyProbe};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{self, Event, WithheldReason};
use palisade_ladder::{
    DeviceCommand, DeviceId, DeviceIdentity, DeviceReading, DeviceResponse, VerifiedFencePath,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::{Duration, Incarnation, Time};

use crate::budget::join;
use crate::common::{Bench, answer_readings, life};

/// I4: an off is under way when its victim speaks as a new life: that life loses its power to it. The fence is over then, and
/// the host that ordered the off gives the power back, also if that life has left meanwhile.
#[test]
fn power_that_a_fence_cut_in_vain_comes_back() {
    for presence in [MemberPresence::Joining, MemberPresence::Left] {
        let (b, c, reborn) = (life(1, 1), life(2, 1), life(2, 2));
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        let look = *bench.orders.last().unwrap();
        bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
        assert_eq!(bench.offs(), [2]);
        let mut word = bench.word(reborn, 5, &[]);
        word.presence = presence;
        bench.hear(word);
        bench.live(300, &[b]);
        assert!(bench.is_dead(c) && bench.engine.is_quorate(Time(bench.now)));
        // The off may lie in the BMC's queue: an on before it would be undone.
        let is_on = |bench: &Bench| bench.orders.iter().any(|order| order.command == DeviceCommand::On);
        assert!(!is_on(&bench));
        bench.live(31_000, &[b]);
        assert!(is_on(&bench));
        // It is read back, and tried again.
        let on = *bench.orders.iter().rfind(|order| order.command == DeviceCommand::On).unwrap();
        bench.answer(&on, DeviceResponse::Acknowledged);
        let read = *bench.orders.last().unwrap();
        assert_eq!(read.command, DeviceCommand::Read);
        bench.live(130_000, &[b]);
        assert!(bench.orders.iter().filter(|order| order.command == DeviceCommand::On).count() > 1);
    }
}

/// A host that an operator confirms dead stays off: somebody may be at the open machine.
#[test]
fn a_confirmation_switches_nothing_on() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    for response in [DeviceResponse::Reading(DeviceReading::On), DeviceResponse::Acknowledged] {
        let order = *bench.orders.last().unwrap();
        bench.answer(&order, response);
    }
    assert_eq!(bench.offs(), [2]);
    bench.confirm(2).unwrap();
    bench.live(1_000, &[b]);
    assert!(bench.is_dead(c) && bench.engine.is_quorate(Time(bench.now)));
    assert!(bench.orders.iter().all(|order| order.command != DeviceCommand::On));
}

/// What is given back is owed until it is done: a quorum that lapses in between changes nothing of that.
#[test]
fn power_that_is_owed_outlasts_a_lapse_of_the_quorum() {
    let (b, c, reborn) = (life(1, 1), life(2, 1), life(2, 2));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    let look = *bench.orders.last().unwrap();
    bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
    let mut word = bench.word(reborn, 5, &[]);
    word.presence = MemberPresence::Joining;
    bench.hear(word);
    bench.live(31_300, &[b]);
    let ons = |bench: &Bench| bench.orders.iter().filter(|order| order.command == DeviceCommand::On).count();
    let before = ons(&bench);
    assert!(before > 0);
    bench.wait(1_500);
    assert!(!bench.engine.is_quorate(Time(bench.now)));
    bench.live(60_000, &[b]);
    assert!(ons(&bench) > before);
}

/// "a confirmation switches nothing on": neither does anything that was owed to an earlier life of that host.
#[test]
fn a_confirmation_ends_what_was_owed() {
    let (b, c, reborn) = (life(1, 1), life(2, 1), life(2, 2));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    let look = *bench.orders.last().unwrap();
    bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
    // The off is never answered, and c comes back by itself: it is owed its power.
    join(&mut bench, b, reborn, 45_000);
    assert!(bench.engine.voters().contains(&reborn));
    bench.live(2_000, &[b]);
    let ons = |bench: &Bench| bench.orders.iter().filter(|order| order.command == DeviceCommand::On).count();
    let before = ons(&bench);
    bench.confirm(2).unwrap();
    bench.live(60_000, &[b]);
    assert!(bench.is_dead(reborn));
    assert_eq!(ons(&bench), before);
}

#[test]
fn power_that_is_being_given_back_outlasts_a_reload() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    for response in crate::common::fenced(DeviceReading::On) {
        let order = *bench.orders.last().unwrap();
        bench.answer(&order, response);
    }
    assert!(bench.is_dead(c));
    let told = bench.orders.len();
    let same = std::sync::Arc::clone(&bench.cluster);
    bench.engine.handle_reload(same, Time(bench.now)).unwrap();
    bench.drain();
    bench.live(30_000, &[b]);
    assert!(bench.orders[told..].iter().any(|order| order.command == DeviceCommand::On));
}

/// Answers the look, the off and the reading after it for this host, whichever order is the last of its.
fn proves_off(bench: &mut Bench, host: u8, looks: DeviceReading) {
    let last =
        |bench: &Bench| *bench.orders.iter().rfind(|order| order.host.number() == host).expect("an order");
    if looks == DeviceReading::Off {
        bench.answer(&last(bench), DeviceResponse::Reading(looks));
        bench.live(palisade_ladder::attempt::MAX_FALSE_OFF_DURATION.0, &[life(1, 1)]);
    }
    for response in crate::common::fenced(looks) {
        bench.answer(&last(bench), response);
    }
}

/// `after_off = "on"` gives back what a fence took, and nothing else: whoever reads off before any order was switched off by somebody,
/// who may have his hands in it.
#[test]
fn whoever_was_off_before_any_order_stays_off_until_an_operator_says_so() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (after_off, looks, ons, told) in [
        ("on", DeviceReading::On, vec![2], false),
        ("on", DeviceReading::Unknown, vec![2], false),
        ("on", DeviceReading::Off, vec![], true),
        ("off", DeviceReading::Off, vec![], false),
    ] {
        let mut bench = Bench::new(3, &format!("[fencing]\nafter_off = \"{after_off}\"\n"), &[b, c]);
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        proves_off(&mut bench, 2, looks);
        if looks == DeviceReading::Unknown {
            crate::orders_under_way::live(&mut bench, 600, &[b], DeviceReading::Off, |_| ());
        }
        assert!(bench.is_dead(c) && bench.offs() == [2]);
        bench.live(60_000, &[b]);
        let mut given = bench.ons();
        given.dedup();
        assert_eq!(given, ons, "{after_off} {looks:?}");
        let way_out = "`palisade unfence c`";
        assert_eq!(bench.has_alarm(way_out), told);
        let withheld = bench.recorded(|event| {
            matches!(event, Event::Withheld(record::Withheld { action: what, reason_text: why, reason: Some(WithheldReason::AlreadyOff), .. }) if what == "powering c on again" && why.contains(way_out))
        });
        assert_eq!(withheld, usize::from(told));
        if !told {
            continue;
        }
        let request =
            OrderRequest::Unfence { host: c.host, reason: "fans".to_owned(), ordered_by: "root".to_owned() };
        assert!(bench.engine.handle_request(request, Time(bench.now)).is_ok());
        bench.drain();
        assert_eq!(bench.ons(), [2]);
        for response in [DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::On)] {
            let order = *bench.orders.last().unwrap();
            bench.answer(&order, response);
        }
        assert!(!bench.has_alarm(way_out));
    }
}

/// I4: a coordinator that is lost between its off and the proof leaves a host that reads off, and is to come back all the same. The
/// coordinator itself was cut by nobody.
#[test]
fn power_that_a_lost_coordinator_may_have_cut_comes_back() {
    let (a, c, d, e) = (life(0, 1), life(2, 1), life(3, 1), life(4, 1));
    let cluster = crate::common::cluster(5, "[fencing]\nbudget = 4\n");
    let mut saved = palisade_core::persisted::PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) =
        (true, Some(palisade_proto::ColdStartId { decider: life(9, 9), epoch: 1 }));
    let begin = crate::common::BEGIN;
    let start = |saved: &palisade_core::persisted::PersistedState| {
        let saved = StateFileContent::Found(Box::new(saved.clone()));
        let mut bench = Bench::start_on(1, cluster.clone(), saved, begin);
        bench.report(WorkloadReport::StateObserved(palisade_core::action::WorkloadRunState::Stopped));
        bench
    };
    saved.electorate = vec![a, start(&saved).me(), c, d, e];
    let mut bench = start(&saved);
    bench.live(2_500, &[a, c, d, e]);
    // c is lost, and a coordinates; then a is.
    bench.live(1_500, &[a, d, e]);
    assert!(bench.orders.is_empty() && !bench.engine.view().contains(&c));
    bench.live(1_500, &[d, e]);
    assert!(bench.engine.is_coordinator(Time(bench.now)));
    answer_readings(&mut bench, DeviceReading::Off);
    crate::orders_under_way::live(&mut bench, 800, &[d, e], DeviceReading::Off, |_| ());
    assert!(bench.is_dead(a) && bench.is_dead(c));
    assert_eq!(bench.ons(), [2]);
    assert!(bench.has_alarm("`palisade unfence a`"));
}

/// A host that a UPS has shut down has left like any other. An operator can power it on, unless it is in maintenance.
#[test]
fn an_operator_powers_on_a_host_that_has_left() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    leaves(&mut bench, c);
    let unfence = |bench: &mut Bench| {
        let request =
            OrderRequest::Unfence { host: c.host, reason: "power".to_owned(), ordered_by: "root".to_owned() };
        let outcome = bench.engine.handle_request(request, Time(bench.now));
        bench.drain();
        outcome
    };
    bench.live(200, &[b]);
    assert_eq!(unfence(&mut bench), Err(RequestRefusedError::HostIsLeaving), "it still runs");
    bench.live(2_000, &[b]);
    assert!(bench.is_dead(c) && bench.ons().is_empty());
    unfence(&mut bench).unwrap();
    assert_eq!(bench.ons(), [2]);
    let is_on = |bench: &mut Bench| {
        for response in [DeviceResponse::Acknowledged, DeviceResponse::Reading(DeviceReading::On)] {
            let order = *bench.orders.last().unwrap();
            bench.answer(&order, response);
        }
    };
    is_on(&mut bench);
    // It was still shutting down.
    bench.live(60_000, &[b]);
    reads(&mut bench, DeviceReading::On);
    assert_eq!(bench.ons(), [2]);
    reads(&mut bench, DeviceReading::Off);
    assert_eq!(bench.ons(), [2, 2]);
    is_on(&mut bench);
    // Somebody shuts it down on purpose.
    leaves(&mut bench, life(2, 2));
    bench.live(2_000, &[b]);
    reads(&mut bench, DeviceReading::Off);
    assert_eq!(bench.ons(), [2, 2]);
}

/// Says that it leaves, and is off soon.
fn leaves(bench: &mut Bench, who: Incarnation) {
    let mut word = bench.word(who, bench.now * 1000 + 1, &[]);
    word.presence = MemberPresence::Left;
    bench.hear(word);
}

/// The agent asks the fence device of c, as it does every few minutes.
fn reads(bench: &mut Bench, reads: DeviceReading) {
    let proven =
        VerifiedFencePath { identity: DeviceIdentity("0a".to_owned()), may_fence: true, reading: reads };
    bench.engine.handle_fence_path_test(DeviceId(2), Ok(proven), Time(bench.now));
    bench.drain();
}

/// The UPS tells a shutdown for a power failure from one that somebody wants, and when the power is back.
#[test]
pub(crate) fn hosts_that_a_power_failure_has_taken_come_back_if_the_configuration_says_so() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (setting, on_battery, ons) in
        [("on", true, vec![2]), ("on", false, vec![]), ("off", true, vec![]), ("maintenance", true, vec![])]
    {
        let fencing = if setting == "off" { "off" } else { "on" };
        let extra = format!(
            "[fencing]\nafter_power_failure = \"{fencing}\"\n[[probe]]\nname = \"ups\"\nkind = \"upsc\"\nups = \"ups@nas\"\n"
        );
        let mut bench = Bench::new(3, &extra, &[b, c]);
        let ups = |bench: &mut Bench, why: &str| {
            let (probe, verdict) = (ProbeId::from_name("ups"), ProbeVerdict::Degraded);
            let unhealthy = UnhealthyProbe {
                probe,
                verdict,
                last_sample_verdict: verdict,
                has_sample: true,
                reason: why.to_owned(),
            };
            let unhealthy_probes = if why.is_empty() { vec![] } else { vec![unhealthy] };
            bench.engine.handle_unhealthy_probes(unhealthy_probes, Time(bench.now));
            bench.drain();
        };
        ups(&mut bench, "");
        bench.live_new(2_500, &[b, c], |_| ());
        ups(&mut bench, if on_battery { "the UPS runs on battery" } else { "the UPS is overloaded" });
        leaves(&mut bench, c);
        bench.live_new(10_000, &[b], |_| ());
        assert!(bench.is_dead(c) && bench.ons().is_empty(), "{setting} {on_battery}");
        if setting == "maintenance" {
            let (reason, by) = ("fans".to_owned(), "root".to_owned());
            let request = OrderRequest::SetMaintenance {
                host: c.host,
                duration: Some(Duration::secs(60)),
                reason,
                ordered_by: by,
            };
            bench.engine.handle_request(request, Time(bench.now)).unwrap();
        }
        ups(&mut bench, "");
        bench.live_new(1_000, &[b], |_| ());
        assert_eq!(bench.ons(), ons, "{setting} {on_battery}");
    }
}

/// A UPS has shut down all hosts, and one comes up first. The others are off, and nobody remembers why.
#[test]
fn the_first_host_after_a_power_failure_powers_on_the_others_if_the_configuration_says_so() {
    for (setting, ons) in [("on", vec![1, 2]), ("off", vec![])] {
        let extra = format!("[fencing]\nafter_power_failure = \"{setting}\"\n");
        let mut bench = Bench::new(3, &extra, &[]);
        for _ in 0..200 {
            bench.wait(50);
            if !bench.engine.admitted() {
                answer_readings(&mut bench, DeviceReading::Off);
            }
        }
        assert!(bench.engine.is_quorate(Time(bench.now)));
        let mut given = bench.ons();
        given.sort_unstable();
        given.dedup();
        assert_eq!(given, ons, "{setting}");
        // An operator can do the same.
        let request = OrderRequest::Unfence {
            host: life(1, 1).host,
            reason: "power".to_owned(),
            ordered_by: "root".to_owned(),
        };
        assert!(bench.engine.handle_request(request, Time(bench.now)).is_ok());
        bench.drain();
        assert!(bench.ons().contains(&1));
    }
}

/// I4: the same for a process that follows another one of its own host, which may have sent the off.
#[test]
fn power_that_the_process_before_may_have_cut_comes_back() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    while bench.looks(2) == 0 {
        assert!(bench.now < crate::common::BEGIN + 60_000);
        bench.live(50, &[b]);
    }
    proves_off(&mut bench, 2, DeviceReading::Off);
    assert!(bench.is_dead(c));
    assert_eq!(bench.ons(), [2]);
}
