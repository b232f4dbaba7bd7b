//! Cold start: readings, consent, an operator's word, a reload in the middle.

use palisade_core::action::{DeviceOrder, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{self, Event};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::message::{IncarnationSet, WitnessVerdict};
use palisade_proto::{Incarnation, Time, WitnessRequest, WitnessRequestKind, WorkloadId};

use crate::common::{BEGIN, Bench, WITNESS, answer_readings, cluster_of, life, unadmitted, unadmitted_host};

/// A while in which these un-admitted hosts say that they are locked on us, and every device reads so.
fn pass(bench: &mut Bench, ms: u64, locked: &[Incarnation], power: Option<DeviceReading>) {
    for _ in 0..ms / 100 {
        bench.wait(100);
        for from in locked {
            let word = unadmitted_host(bench, *from, bench.engine.cold_start_lock());
            bench.hear(word);
        }
        if let Some(power) = power {
            answer_readings(bench, power);
        }
    }
}

/// Time passes while each device reads `on`, and the witness consents.
fn pass_with_consent(bench: &mut Bench, ms: u64, locked: &[Incarnation]) {
    for _ in 0..ms / 100 {
        pass(bench, 100, locked, Some(DeviceReading::On));
        if let Some(ask) = cold_asks(bench).pop() {
            bench.consent(&ask);
        }
    }
}

/// With a witness, and a minute until a silent host may be sent off.
fn soon() -> String {
    format!("[timing]\ncold_off_wait = \"60s\"\n{WITNESS}")
}

fn cold_asks(bench: &Bench) -> Vec<WitnessRequest> {
    bench.asks.iter().filter(|ask| ask.kind == WitnessRequestKind::ColdStartConsent).cloned().collect()
}

/// One of two hosts was removed from the file. The other one boots with the consent of the witness alone, which would know if the removed
/// host had come back with its old file.
#[test]
fn a_host_alone_founds_by_itself_or_by_the_word_of_the_witness() {
    let alone = |extra| Bench::start(cluster_of(1, extra, &[]), StateFileContent::Absent, BEGIN);
    let mut bench = alone("");
    bench.wait(3_000);
    assert!(bench.engine.is_quorate(Time(bench.now)));

    let mut bench = alone(WITNESS);
    bench.wait(70_000);
    assert!(!bench.engine.admitted() && bench.has_alarm("it is the only host"));
    let ask = bench.asks.last().unwrap().clone();
    assert_eq!(ask.kind, WitnessRequestKind::ColdStartConsent);
    bench.consent(&ask);
    bench.wait(1_000);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert!(bench.asks.iter().any(|ask| ask.kind == WitnessRequestKind::Beacon));
}

/// The consent used to end as soon as it arrived, before the locked host had confirmed its lock.
#[test]
fn two_of_five_hosts_form_the_cluster_when_the_others_are_confirmed_off() {
    let b = life(1, 1);
    let mut bench = Bench::new(5, WITNESS, &[]);
    pass(&mut bench, 4_000, &[b], Some(DeviceReading::On));
    for host in 2..5 {
        bench.confirm(host).unwrap();
    }
    pass_with_consent(&mut bench, 2_000, &[b]);
    assert!(bench.engine.admitted());
}

/// "the operator confirms it dead" is about the silence at that time: a host that has spoken since is no dead one.
#[test]
fn a_host_that_speaks_takes_back_an_operators_word() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (returns, admitted) in [(false, true), (true, false)] {
        let mut bench = Bench::new(3, "", &[]);
        pass(&mut bench, 4_000, &[], Some(DeviceReading::On));
        assert!(bench.confirm(2).is_ok());
        if returns {
            let word = unadmitted_host(&bench, c, None);
            bench.hear(word);
        }
        pass(&mut bench, 5_000, &[b], Some(DeviceReading::On));
        assert_eq!(bench.engine.admitted(), admitted, "c was heard again: {returns}");
    }
}

/// A word that the one who decides does not hear changes nothing; and nobody is to be confirmed who has spoken since.
#[test]
fn an_operators_word_goes_to_the_decider_and_its_alarm_ends() {
    let (a, b, c) = (life(0, 1), life(1, 1), life(2, 1));
    let mut bench = Bench::start_on(1, cluster_of(3, "", &[]), StateFileContent::Absent, BEGIN);
    bench.wait(300);
    let on_a = Some(palisade_proto::ColdStartId { decider: a, epoch: 1 });
    for _ in 0..20 {
        bench.wait(100);
        let word = unadmitted_host(&bench, a, on_a);
        bench.hear(word);
    }
    assert_eq!(bench.engine.cold_start_lock(), on_a);
    let refused = bench.confirm(2).unwrap_err();
    assert!(refused.to_string().contains("run the command on a"), "{refused}");

    let mut bench = Bench::new(3, "", &[]);
    pass(&mut bench, 4_000, &[b], Some(DeviceReading::On));
    assert!(bench.has_alarm("the start of the cluster waits for c"));
    let word = unadmitted_host(&bench, c, None);
    bench.hear(word);
    assert!(!bench.has_alarm("the start of the cluster waits for c"));
}

/// Whoever began alone under a mistyped id is taken in once the id is right.
#[test]
fn a_lock_on_an_id_of_before_holds_nobody_back() {
    let (b, c) = (life(1, 1), life(2, 1));
    let first = Bench::new(3, "", &[]);
    for own in [true, false] {
        let mut saved = first.saved.clone();
        let mut decider = first.me();
        decider.host = palisade_proto::HostId::new(7).unwrap();
        if !own {
            decider.id.0 = [9; 8];
        }
        saved.cold_start_lock = Some(palisade_proto::ColdStartId { decider, epoch: 5 });
        let mut bench = Bench::start(cluster_of(3, "", &[]), StateFileContent::Found(Box::new(saved)), BEGIN);
        bench.wait(400);
        for from in [b, c] {
            let word = bench.word(from, bench.now * 1000, &[b, c]);
            bench.hear(word);
        }
        assert_eq!(bench.engine.admitted(), own);
    }
}

/// Counterexample 27 of PROTOCOL: a host without a quorum may be the one that is cut off. An operator there says that the other host is
/// dead. That counts if the witness agrees, or does not answer.
#[test]
fn ce27_an_operators_word_without_a_quorum_waits_for_the_witness() {
    let b = life(1, 1);
    let consents = |bench: &Bench, ask: &WitnessRequest, verdict| {
        let (start, to) = ([1; 8], bench.me());
        palisade_proto::WitnessAnswer {
            witness_start_id: start,
            seq: ask.seq,
            requester: to,
            request_seq: ask.seq,
            verdict,
        }
    };
    // In a cold start, and as a member that has lost its quorum: how long the statement waits by what the witness says.
    for members in [vec![], vec![b]] {
        for (verdict, most) in [
            (Some(WitnessVerdict::ElectorateMayBeAlive), None),
            (Some(WitnessVerdict::ConflictingView), None),
            (Some(WitnessVerdict::CapacityExceeded), Some(23)),
            (Some(WitnessVerdict::Granted), Some(3)),
            (None, Some(23)),
        ] {
            let mut bench = Bench::new(2, WITNESS, &members);
            bench.live(if members.is_empty() { 0 } else { 2_500 }, &members);
            let mut asked = 0;
            let mut run = |bench: &mut Bench, verdict: Option<WitnessVerdict>, ms: u64| {
                for _ in 0..ms / 100 {
                    bench.wait(100);
                    for ask in bench.asks.split_off(asked.min(bench.asks.len())) {
                        let Some(verdict) = verdict else { continue };
                        let answer = consents(bench, &ask, verdict);
                        bench.engine.handle_witness_answer(&answer, Time(bench.now));
                        bench.drain();
                    }
                    asked = bench.asks.len();
                }
            };
            // Nobody votes for this host, or a member would have its quorum before anybody says anything.
            run(&mut bench, Some(WitnessVerdict::ConflictingView), 5_000);
            assert!(!bench.engine.is_quorate(Time(bench.now)));
            bench.confirm(1).unwrap();
            let told = Time(bench.now);
            let waits = "b does not count as off yet";
            while !bench.engine.is_quorate(Time(bench.now)) && bench.now < told.0 + 60_000 {
                assert!(!bench.is_dead(b) || most.is_some());
                run(&mut bench, verdict, 500);
            }
            let took = (bench.now - told.0) / 1000;
            let case = format!("{verdict:?}, member: {}, took {took} s", !members.is_empty());
            assert_eq!(most.is_some(), bench.engine.is_quorate(Time(bench.now)), "{case}");
            assert!(most.is_none_or(|most| took <= most && (most < 20 || took >= 20)), "{case}");
            if most.is_some() {
                // A member that got its quorum from the witness still waits until b has killed its workloads.
                run(&mut bench, verdict, 10_000);
                assert!(!bench.engine.voters().contains(&b), "{case}");
            }
            assert_eq!(bench.has_alarm(waits), most.is_none(), "{case}");
        }
    }
}

/// "Consent is [...] a right to fence, not a quorum", asked for in a cold start alone.
#[test]
fn no_cold_ask_outlives_the_cold_start() {
    let mut bench = Bench::new(2, &soon(), &[]);
    pass(&mut bench, 65_000, &[], Some(DeviceReading::On));
    assert!(!cold_asks(&bench).is_empty());
    assert!(bench.confirm(1).is_ok());
    bench.wait(22_000);
    assert!(bench.engine.admitted());
    bench.asks.clear();
    bench.wait(10_000);
    assert_eq!(cold_asks(&bench), []);
}

/// Consent is to those who were present when it was asked for: with others present it is asked for again.
#[test]
fn consent_ends_with_the_company_it_was_given_to() {
    let (b, c) = (life(1, 1), life(2, 1));
    // Enough for consent without c (2 of 4), and too few without b (1 of 3).
    for (hosts, present, goes) in [(4, vec![b, c], c), (3, vec![b], b)] {
        for (leaves, offs) in [(false, 1), (true, 0)] {
            let mut bench = Bench::new(hosts, &soon(), &[]);
            bench.disk_hangs = true;
            while bench.waiting.is_empty() && bench.now < BEGIN + 100_000 {
                pass_with_consent(&mut bench, 100, &present);
            }
            assert_eq!(bench.waiting.len(), 1, "an off waits for the disk");
            bench.wait(250);
            if leaves {
                let mut word = unadmitted_host(&bench, goes, None);
                word.seq += 1;
                bench.hear(word);
            }
            bench.release_disk();
            assert_eq!(bench.offs().len(), offs, "{present:?} of {hosts}, one goes: {leaves}");
        }
    }
}

/// "5. A host silent [...] that reads "on" or cannot be read": looked at before anybody is asked to have it cut.
#[test]
fn a_silent_host_is_looked_at_before_its_power_is_cut() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(4, &soon(), &[]);
    // c is heard and does not lock: nobody's silence is asked about on its account, nor d's.
    for _ in 0..650 {
        bench.wait(100);
        let word = unadmitted(&bench, bench.engine.cold_start_lock());
        assert_eq!(word.from, b);
        bench.hear(word);
        let word = unadmitted_host(&bench, c, None);
        bench.hear(word);
    }
    assert!(bench.looks(3) > 0, "d has been silent for longer than cold_off_wait");
    assert_eq!(cold_asks(&bench), [], "and no reading has come back yet");
    answer_readings(&mut bench, DeviceReading::On);
    bench.wait(300);
    assert!(!cold_asks(&bench).is_empty());
}

/// "for each silent one a BMC read, sent after that point [...], says off": not one from the same millisecond before it.
#[test]
fn a_reading_from_before_the_point_counts_for_nothing() {
    let b = life(1, 1);
    let mut bench = Bench::new(3, "", &[]);
    bench.wait(3_000);
    let mut word = unadmitted_host(&bench, b, bench.engine.cold_start_lock());
    bench.hear(word.clone());
    let before = *bench.orders.last().expect("c is read");
    // b goes and comes back at once: another point.
    word.recently_heard = IncarnationSet::new();
    word.seq += 1;
    bench.hear(word.clone());
    word.recently_heard = [bench.me()].into_iter().collect();
    word.seq += 1;
    bench.hear(word);
    let after = *bench.orders.last().unwrap();
    assert!(after.id != before.id && after.command == DeviceCommand::Read);
    only_the_later_one_counts(&mut bench, &before, &after);
}

/// The order that confirms two readings follows only after one more.
fn only_the_later_one_counts(bench: &mut Bench, before: &DeviceOrder, after: &DeviceOrder) {
    let b = life(1, 1);
    bench.orders.clear();
    bench.answer(before, DeviceResponse::Reading(DeviceReading::Off));
    bench.answer(after, DeviceResponse::Reading(DeviceReading::Off));
    pass(bench, 300, &[b], None);
    assert!(bench.offs().is_empty());
    pass(bench, 3_000, &[b], Some(DeviceReading::Off));
    assert!(bench.engine.admitted() && bench.offs() == [2]);
}

/// After a reload a device's number may mean another device: what was asked before it neither counts nor is waited for.
#[test]
fn a_reload_forgets_readings_under_way() {
    let b = life(1, 1);
    let mut bench = Bench::new(3, "", &[]);
    pass(&mut bench, 3_000, &[b], None);
    let before = *bench.orders.last().expect("c is read");
    let same = bench.cluster.clone();
    bench.engine.handle_reload(same, Time(bench.now)).unwrap();
    bench.drain();
    pass(&mut bench, 1_500, &[b], None);
    let after = *bench.orders.last().unwrap();
    assert!(after.id != before.id, "read again");
    only_the_later_one_counts(&mut bench, &before, &after);
}

#[test]
fn a_reload_forgets_orders_under_way() {
    let b = life(1, 1);
    let mut bench = Bench::new(3, &soon(), &[]);
    let consented = |bench: &mut Bench, offs: usize| {
        for _ in 0..700 {
            pass(bench, 100, &[b], None);
            if bench.offs().len() == offs {
                return;
            }
            let looks = std::mem::take(&mut bench.orders);
            for look in looks.iter().filter(|order| order.command == DeviceCommand::Read) {
                bench.answer(look, DeviceResponse::Reading(DeviceReading::On));
            }
            if let Some(ask) = cold_asks(bench).pop() {
                bench.consent(&ask);
            }
        }
        panic!("no off number {offs}");
    };
    pass(&mut bench, 61_000, &[b], Some(DeviceReading::On));
    consented(&mut bench, 1);
    // Nobody will ever answer that off.
    let same = bench.cluster.clone();
    bench.engine.handle_reload(same, Time(bench.now)).unwrap();
    bench.drain();
    consented(&mut bench, 2);
}

fn joining(workloads: &[u8]) -> Bench {
    Bench::start_unseen(cluster_of(3, "", workloads), StateFileContent::Absent, BEGIN)
}

fn reload(bench: &mut Bench, workloads: &[u8]) {
    let new = cluster_of(3, "", workloads);
    bench.engine.handle_reload(new.clone(), Time(bench.now)).unwrap();
    bench.cluster = new;
    bench.drain();
}

/// SAFE-9: "an un-admitted life that finds one running kills it before its first heartbeat", and no look comes for a workload that
/// is not configured any more.
#[test]
fn a_reload_while_joining_looks_at_what_is_new_and_waits_for_nothing_that_is_gone() {
    let mut bench = joining(&[0]);
    reload(&mut bench, &[1]);
    bench.wait(1_000);
    assert!(bench.sent.is_empty(), "workload 1 may run");
    bench.engine.handle_workload_report(
        WorkloadId(1),
        WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        Time(bench.now),
    );
    bench.drain();
    bench.wait(1_000);
    assert!(!bench.sent.is_empty(), "workload 0 is gone");
    // What was added after every other one had been looked at.
    let mut bench = joining(&[0]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    reload(&mut bench, &[0, 1]);
    bench.wait(1_000);
    assert!(bench.sent.is_empty());
    bench.engine.handle_workload_report(
        WorkloadId(1),
        WorkloadReport::StateObserved(WorkloadRunState::Running),
        Time(bench.now),
    );
    bench.drain();
    assert_eq!(bench.acts, [(WorkloadId(1), WorkloadAction::Kill)]);
}

/// A reading that has not come back is waited for, not asked after each millisecond.
#[test]
fn a_reading_under_way_makes_no_tight_loop() {
    let b = life(1, 1);
    let mut bench = Bench::new(3, "", &[]);
    pass(&mut bench, 5_000, &[b], None);
    let before = bench.ticks;
    pass(&mut bench, 5_000, &[b], None);
    assert!(bench.ticks - before <= 150, "{} ticks in 5 s", bench.ticks - before);
}

/// A clone and its original both speak: that is one alarm, not two records for each heartbeat.
#[test]
fn a_clone_is_one_alarm_until_it_is_gone() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    for _ in 0..20 {
        bench.live(200, &[b, c]);
        let mut clone = bench.word(life(1, 2), bench.now * 1000, &[]);
        clone.machine_id = [9; 16];
        bench.hear(clone);
    }
    let about_clone = |what: &str| what.contains("another machine");
    assert_eq!(
        bench.recorded(
            |event| matches!(event, Event::Alarm(record::Alarm { message: what, .. }) if about_clone(what))
        ),
        1
    );
    assert_eq!(
        bench.recorded(|event| matches!(event, Event::AlarmCleared(record::AlarmCleared { message: what, .. }) if about_clone(what))),
        0
    );
    bench.live(31_000, &[b, c]);
    assert!(!bench.has_alarm("another machine"));
}

/// A cold start's off was never answered, and somebody went there: it is not switched on over them.
#[test]
fn a_host_that_is_confirmed_after_a_cold_off_stays_off() {
    let b = life(1, 1);
    let mut bench = Bench::new(3, &soon(), &[]);
    while bench.offs().is_empty() && bench.now < BEGIN + 100_000 {
        pass_with_consent(&mut bench, 100, &[b]);
    }
    assert_eq!(bench.offs(), [2]);
    assert!(bench.confirm(2).is_ok());
    pass(&mut bench, 3_000, &[b], None);
    assert!(bench.engine.admitted());
    bench.live(60_000, &[b]);
    assert!(bench.orders.iter().all(|order| order.command != DeviceCommand::On));
}

/// An operator has disarmed fencing: a cold start switches nobody off either, whatever the witness consents to, until that is over.
#[test]
fn a_disarmed_cold_start_switches_nobody_off() {
    let b = life(1, 1);
    for disarmed in [false, true] {
        let mut bench = Bench::new(3, &soon(), &[]);
        pass(&mut bench, 1_000, &[b], Some(DeviceReading::On));
        let mut word = unadmitted_host(&bench, b, bench.engine.cold_start_lock());
        let length = palisade_proto::Duration::secs(if disarmed { 120 } else { 0 });
        word.seq += 1;
        word.max_wire_version = 3;
        word.admin_orders =
            palisade_proto::message::AdminOrders { version: 1, disarmed_for: length, ..Default::default() };
        bench.hear(word);
        pass_with_consent(&mut bench, 100_000, &[b]);
        assert_eq!(bench.offs().is_empty(), disarmed);
        pass_with_consent(&mut bench, 30_000, &[b]);
        assert!(!bench.offs().is_empty(), "it arms itself");
    }
}

/// What an operator keeps out is not switched off either, whatever it reads and whoever consents: people may have their hands in it.
#[test]
fn a_cold_start_switches_off_nobody_in_maintenance() {
    let b = life(1, 1);
    for maintenance in [false, true] {
        let mut bench = Bench::new(3, &soon(), &[]);
        pass(&mut bench, 1_000, &[b], Some(DeviceReading::On));
        let mut word = unadmitted_host(&bench, b, bench.engine.cold_start_lock());
        let left = palisade_proto::Duration::secs(3600);
        let c = palisade_proto::message::HostMaintenance { host: life(2, 1).host, remaining: left };
        (word.seq, word.max_wire_version, word.admin_orders.version) = (word.seq + 1, 4, 1);
        word.admin_orders.maintenance = [c].into_iter().filter(|_| maintenance).collect();
        bench.hear(word);
        pass_with_consent(&mut bench, 120_000, &[b]);
        assert_eq!(bench.offs().is_empty(), maintenance);
        // An operator who has looked may still say that it is dead.
        if maintenance {
            bench.confirm(2).unwrap();
            pass(&mut bench, 500, &[b], None);
            let ask = cold_asks(&bench).pop().unwrap();
            bench.consent(&ask);
            pass(&mut bench, 500, &[b], None);
            assert!(bench.engine.admitted());
        }
    }
}
