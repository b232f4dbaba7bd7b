//! The fence budget and the quarantine of flapping hosts (SAFE-8).

use palisade_core::action::{EngineAction, OrderRequest, RequestRefusedError, WorkloadReport};
use palisade_core::persisted::StateFileContent;
use palisade_core::record::{AlarmCode, Event};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::Time;
use palisade_proto::message::{IncarnationSet, MemberPresence};

use crate::common::{Bench, life};

/// SAFE-8: "counted on every host from gossiped deaths": a host that comes back from a fence, and coordinates by its low id, does
/// not find an empty budget.
#[test]
fn a_newcomer_counts_the_fences_it_learns_of() {
    let (b, c, fenced) = (life(1, 1), life(2, 1), life(2, 9));
    for (by_a_fence, offs) in [(false, vec![2]), (true, vec![])] {
        let mut bench = Bench::new(3, "", &[]);
        bench.wait(400);
        for from in [b, c] {
            let mut word = bench.word(from, bench.now * 1000, &[b, c]);
            word.dead = [fenced].into_iter().collect();
            if by_a_fence {
                word.fenced = [fenced].into_iter().collect();
            }
            bench.hear(word);
        }
        assert!(bench.engine.admitted());
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        let look = *bench.orders.last().expect("c is looked at in any case");
        bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
        bench.live(200, &[b]);
        assert_eq!(bench.offs(), offs);
        assert_eq!(bench.has_alarm("fence budget"), by_a_fence);
    }
}

/// SAFE-8: "counted on every host from gossiped deaths". Who came back is dead by its own word. When a member says later that a fence had cut its power, that counts (found by the
/// simulation, seed 12558).
#[test]
fn a_fence_that_is_heard_of_after_its_victim_counts() {
    let (b, c, again) = (life(1, 1), life(2, 1), life(2, 2));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    let mut reborn = bench.word(again, 5, &[]);
    reborn.presence = MemberPresence::Joining;
    bench.hear(reborn);
    assert!(bench.is_dead(c));
    let says_fenced = |bench: &Bench| bench.sent.last().unwrap().fenced.contains(c);
    bench.live(500, &[b]);
    assert!(!says_fenced(&bench));
    let mut word = bench.word(b, bench.now * 1000 + 1, &[b]);
    word.dead = [c].into_iter().collect();
    word.fenced = word.dead.clone();
    bench.hear(word);
    bench.live(500, &[b]);
    assert!(says_fenced(&bench));
}

/// "... in 10 minutes": what a newcomer is told of earlier fences ends with their window, too.
#[test]
fn old_fences_are_in_nobodys_budget() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    let mut word = bench.word(b, bench.now * 1000 + 1, &[b]);
    word.dead = [c].into_iter().collect();
    word.fenced = word.dead.clone();
    bench.hear(word);
    bench.live(500, &[b]);
    let said = |bench: &Bench| {
        let last = bench.sent.last().unwrap();
        (last.dead.contains(c), last.fenced.contains(c))
    };
    assert_eq!(said(&bench), (true, true));
    bench.now += 600_000;
    bench.live(500, &[b]);
    assert_eq!(said(&bench), (true, false));
}

/// "... in 10 minutes", and not in 10 minutes from when a newcomer heard of it: a rolling update would stretch it from host to host.
#[test]
fn the_age_of_a_fence_goes_from_host_to_host() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    let say = |bench: &mut Bench, ago: &[u32], speaks: u8| {
        bench.wait(50);
        let mut word = bench.word(b, bench.now * 1000 + 1, &[b]);
        word.dead = [c].into_iter().collect();
        (word.fenced, word.fenced_secs_ago) = (word.dead.clone(), ago.iter().copied().collect());
        word.max_wire_version = speaks;
        bench.hear(word);
    };
    let told = |bench: &mut Bench, speaks: u8| {
        let from = bench.sent.len();
        for _ in 0..40 {
            say(bench, &[], speaks);
        }
        let said = bench.sent[from..].iter().filter(|said| !said.fenced_secs_ago.is_empty());
        said.map(|said| said.fenced_secs_ago[0]).collect::<Vec<u32>>()
    };
    say(&mut bench, &[], 6);
    let young = told(&mut bench, 6);
    assert!(!young.is_empty() && young.iter().all(|ago| *ago <= 3), "{young:?}");
    assert!(young.len() < 5, "now and then: {young:?}");
    say(&mut bench, &[590], 6);
    assert!(told(&mut bench, 6).iter().all(|ago| (590..=593).contains(ago)));
    // A later word that makes it younger is that of somebody who heard of it later.
    say(&mut bench, &[3], 6);
    assert!(told(&mut bench, 6).iter().all(|ago| (590..=597).contains(ago)));
    assert_eq!(told(&mut bench, 5), [0_u32; 0], "b could not read it");
    bench.live(6_000, &[b]);
    assert!(
        bench.last_heartbeat().dead.contains(c) && !bench.last_heartbeat().fenced.contains(c),
        "it is over"
    );
}

/// Two victims, of whom the budget allows one: that is one alarm, which stands.
#[test]
fn the_alarm_about_a_spent_budget_stands_still() {
    let members = [life(1, 1), life(2, 1), life(3, 1), life(4, 1)];
    let mut bench = Bench::new(5, "[fencing]\nbudget = 1\n", &members);
    bench.live(2_500, &members);
    bench.live(7_000, &members[..2]);
    assert!(bench.looks(3) > 0 && bench.looks(4) > 0);
    let about_budget = |code: Option<AlarmCode>| code == Some(AlarmCode::FenceBudgetSpent);
    let began = |event: &Event| matches!(event, Event::Alarm(alarm) if about_budget(alarm.code));
    let ended = |event: &Event| matches!(event, Event::AlarmCleared(alarm) if about_budget(alarm.code));
    assert_eq!((bench.recorded(began), bench.recorded(ended)), (1, 0));
}

/// SAFE-8 is for what nobody decided: an operator's order goes on where the budget lets the coordinator only look.
#[test]
fn an_operator_fences_whom_the_budget_spares() {
    let members = [life(1, 1), life(2, 1), life(3, 1), life(4, 1)];
    let mut bench = Bench::new(5, "[fencing]\nbudget = 1\n", &members);
    // The workload would not wait if it ran on this host.
    bench.report(WorkloadReport::PartNotInstalled(Some("the program is missing".to_owned())));
    bench.live(2_500, &members);
    bench.live(1_500, &members[..2]);
    let looks: Vec<_> = bench.orders.iter().rev().take(2).copied().collect();
    let cut = |bench: &mut Bench, order: &palisade_core::action::DeviceOrder| {
        bench.answer(order, DeviceResponse::Reading(DeviceReading::On));
        bench.offs().contains(&order.host.number())
    };
    let spared: Vec<_> = looks.iter().filter(|order| !cut(&mut bench, order)).collect();
    let [spared] = spared[..] else { panic!("{:?}", bench.offs()) };
    let name = ["a", "b", "c", "d", "e"][usize::from(spared.host.number())];
    let remedy = format!(
        "{name} is lost, and workload w0 waits until it is off. To power it off, run `palisade fence {name}`"
    );
    assert!(bench.has_alarm(&remedy), "{:?}", bench.engine.status(Time(bench.now)).alarms);
    let request = || OrderRequest::Fence {
        host: spared.host,
        reason: "hangs".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.engine.handle_request(request(), Time(bench.now)).unwrap();
    bench.drain();
    let look = *bench.orders.last().unwrap();
    assert!(cut(&mut bench, &look));
    let again = bench.engine.handle_request(request(), Time(bench.now));
    assert!(matches!(again, Err(RequestRefusedError::FenceUnderWay)), "{again:?}");
}

/// An off that was acknowledged has cut, whoever proves the death in the end.
#[test]
fn a_fence_that_cut_is_counted_although_another_proof_came_first() {
    let (b, c, reborn) = (life(1, 1), life(2, 1), life(2, 2));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    for response in [DeviceResponse::Reading(DeviceReading::On), DeviceResponse::Acknowledged] {
        let order = *bench.orders.last().unwrap();
        bench.answer(&order, response);
    }
    assert_eq!(bench.offs(), [2]);
    let mut word = bench.word(reborn, 5, &[]);
    word.presence = MemberPresence::Joining;
    bench.hear(word);
    bench.live(300, &[b]);
    assert!(bench.is_dead(c));
    let counted: Vec<_> = bench.saved.fence_times.iter().map(|(who, _)| *who).collect();
    assert_eq!(counted, [c]);
}

/// The agent crashes right after it has sent the off. The next agent finds the host off, as if somebody else had switched it off.
#[test]
pub(crate) fn safe_8_a_fence_counts_although_its_agent_has_crashed() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (reads, counts) in [(DeviceReading::On, vec![c]), (DeviceReading::Off, vec![])] {
        let mut bench = Bench::new(3, "", &[b, c]);
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        if reads == DeviceReading::Off {
            let look = *bench.orders.last().unwrap();
            bench.answer(&look, DeviceResponse::Reading(reads));
            bench.live(palisade_ladder::attempt::MAX_FALSE_OFF_DURATION.0, &[b]);
        }
        let look = *bench.orders.last().unwrap();
        bench.answer(&look, DeviceResponse::Reading(reads));
        assert_eq!(bench.offs(), [2]);

        let is_off = |action: &EngineAction| matches!(action, EngineAction::SendDeviceOrder(order) if order.command == DeviceCommand::Off);
        let before = bench.done.iter().map(|(_, action)| action).take_while(|action| !is_off(action));
        let saved = before.filter_map(|action| match action {
            EngineAction::SaveState(saved) => Some(saved.clone()),
            _ => None,
        });
        let mut bench = Bench::start(
            bench.cluster.clone(),
            StateFileContent::Found(saved.last().unwrap()),
            bench.now + 100,
        );
        bench.live(500, &[b]);
        let counted: Vec<_> = bench.saved.fence_times.iter().map(|(who, _)| *who).collect();
        assert_eq!(counted, counts, "the host read {reads:?} before the off");
    }
}

/// STYLE 10: fences older than the window are not kept, on hosts that fence nobody either.
#[test]
fn fences_are_forgotten_when_their_window_is_over() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "[fencing]\nquarantine_window = \"10min\"\n", &[b, c]);
    bench.live(2_000, &[b, c]);
    for n in 1..=3 {
        let dead = life(2, n);
        let mut word = bench.word(b, bench.now * 1000 + 1, &[b]);
        word.electorate = [bench.me(), b, dead].into_iter().collect();
        bench.hear(word);
        bench.wait(1);
        let mut word = bench.word(b, bench.now * 1000 + 1, &[b]);
        word.dead = [dead].into_iter().collect::<IncarnationSet>();
        word.fenced = word.dead.clone();
        bench.hear(word);
        assert!(bench.is_dead(dead));
        bench.wait(20);
        let kept: Vec<_> = bench.saved.fence_times.iter().map(|(who, _)| *who).collect();
        assert_eq!(kept, [dead]);
        bench.now += 601_000;
        bench.wait(10);
    }
}

/// SAFE-8: the budget is the host's. A coordinator that leaves and is started again in the same boot has spent what it has spent
/// (found by the simulation, seeds 52674, 73709 and 126928: it fenced as if it never had).
#[test]
fn a_leave_does_not_forget_the_fences_of_this_boot() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    bench.live(1_300, &[b]);
    for response in crate::common::fenced(DeviceReading::On) {
        let order = *bench.orders.last().unwrap();
        bench.answer(&order, response);
    }
    assert!(bench.is_dead(c) && bench.offs() == [2]);
    bench.engine.handle_leave("test", Time(bench.now));
    bench.drain();
    bench.report(WorkloadReport::Stopped);
    bench.wait(1_000);
    assert!(bench.saved.has_left);
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let again = Bench::start(bench.cluster.clone(), saved, bench.now + 100);
    assert_ne!(again.me(), bench.me(), "a new life");
    let counted: Vec<_> = again.saved.fence_times.iter().map(|(who, _)| *who).collect();
    assert_eq!(counted, [c]);
}

/// One of three members is fenced as often as told, each time comes back as a new life and is taken in, as long as it may be.
fn fenced_again_and_again(bench: &mut Bench, b: palisade_proto::Incarnation, times: u8) {
    for n in 1..=times {
        bench.now += 601_000; // the budget is free again
        bench.live(2_500, &[b, life(2, n)]);
        bench.live(1_300, &[b]);
        for response in crate::common::fenced(DeviceReading::On) {
            let order = *bench.orders.last().unwrap();
            assert_eq!(order.host.number(), 2);
            bench.answer(&order, response);
        }
        assert!(bench.is_dead(life(2, n)));
        bench.live(1_500, &[b]);
        join(bench, b, life(2, n + 1), 12_000);
    }
}

/// An un-admitted host that everybody hears.
pub(super) fn join(
    bench: &mut Bench,
    b: palisade_proto::Incarnation,
    who: palisade_proto::Incarnation,
    ms: u64,
) {
    for _ in 0..ms / 50 {
        bench.live(50, &[b]);
        let mut word = bench.word(who, bench.now * 1000 + 1, &[]);
        word.presence = MemberPresence::Joining;
        word.recently_heard = [bench.me(), b].into_iter().collect();
        bench.hear(word);
        let mut word = bench.word(b, bench.now * 1000 + 2, &[b]);
        word.recently_heard = [bench.me(), who].into_iter().collect();
        bench.hear(word);
    }
}

/// SAFE-8: "quarantine of flapping hosts".
#[test]
fn a_host_that_is_fenced_again_and_again_is_kept_out_until_an_operator_says_so() {
    let (b, c) = (life(1, 1), life(2, 1));
    for (after, quarantined) in [(0, false), (2, true), (3, false)] {
        let mut bench = Bench::new(3, &format!("[fencing]\nquarantine_after = {after}\n"), &[b, c]);
        fenced_again_and_again(&mut bench, b, 2);
        let again = life(2, 3);
        let ons =
            |bench: &Bench| bench.orders.iter().filter(|order| order.command == DeviceCommand::On).count();
        assert_eq!(bench.engine.voters().contains(&again), !quarantined, "after {after}");
        assert_eq!(bench.has_alarm("c is quarantined"), quarantined);
        // The power of a quarantined host stays off.
        assert_eq!(ons(&bench), if quarantined { 1 } else { 2 });
        if !quarantined {
            continue;
        }
        bench.live(2_000, &[b]);
        let host = palisade_proto::HostId::new(2).unwrap();
        let request =
            OrderRequest::Unfence { host, reason: "new memory".to_owned(), ordered_by: "root".to_owned() };
        assert!(bench.engine.handle_request(request, Time(bench.now)).is_ok());
        bench.drain();
        assert_eq!(ons(&bench), 2);
        join(&mut bench, b, again, 12_000);
        assert!(bench.engine.voters().contains(&again));
        assert_eq!(
            bench.recorded(
                |event| matches!(event, Event::AlarmCleared(palisade_core::record::AlarmCleared { message: what, .. }) if what.contains("quarantined"))
            ),
            1
        );
    }
}

/// "until an operator says so": time alone ends no quarantine, and a new process of the agent remembers it.
#[test]
fn a_quarantine_does_not_end_by_itself() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 2\n", &[b, c]);
    fenced_again_and_again(&mut bench, b, 2);
    assert!(bench.has_alarm("c is quarantined") && bench.saved.quarantined == [c.host]);
    bench.now += 7_200_000;
    bench.live(3_000, &[b]);
    join(&mut bench, b, life(2, 3), 15_000);
    assert!(!bench.engine.voters().contains(&life(2, 3)) && bench.has_alarm("c is quarantined"));
}

/// A leave and the next life of the same boot forget no quarantine.
#[test]
fn a_quarantine_outlasts_a_leave_of_who_holds_it() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 2\n", &[b, c]);
    fenced_again_and_again(&mut bench, b, 2);
    assert!(bench.saved.quarantined == [c.host]);
    let mut saved = bench.saved.clone();
    saved.has_left = true;
    let cluster = std::sync::Arc::clone(&bench.cluster);
    let mut again = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), bench.now + 601_000);
    again.wait(400);
    for _ in 0..2 {
        let mut word = again.word(b, again.now * 1000, &[b]);
        word.dead = [life(2, 1), life(2, 2)].into_iter().collect();
        again.hear(word);
        again.wait(50);
    }
    assert!(again.engine.admitted());
    join(&mut again, b, life(2, 3), 25_000);
    assert!(!again.engine.voters().contains(&life(2, 3)));
}

/// A cut in vain of a host that lives on keeps it out of nothing, a month later neither.
#[test]
fn nobody_is_quarantined_while_it_stands() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "[fencing]\nquarantine_after = 1\n", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    for response in [DeviceResponse::Reading(DeviceReading::On), DeviceResponse::Acknowledged] {
        let order = *bench.orders.last().unwrap();
        bench.answer(&order, response);
    }
    bench.live(2_500, &[b, c]);
    assert!(bench.engine.view().contains(&c) && !bench.is_dead(c) && bench.saved.quarantined.is_empty());
    bench.now += 30 * 86_400_000;
    bench.live(2_500, &[b, c]);
    let mut word = bench.word(c, bench.now * 1000 + 1, &[b]);
    word.presence = MemberPresence::Left;
    bench.hear(word);
    bench.live(1_500, &[b]);
    join(&mut bench, b, life(2, 2), 15_000);
    assert!(bench.engine.voters().contains(&life(2, 2)));
}
