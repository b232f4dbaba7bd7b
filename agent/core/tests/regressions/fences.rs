//! Who is fenced and who is not yet, and orders that the disk holds up.

use palisade_core::action::{OrderRequest, RequestRefusedError, VerifiedStatement};
use palisade_core::record::{self, Event, WithheldReason};
use palisade_ladder::{DeviceCommand, DeviceReading, DeviceResponse};
use palisade_proto::Time;
use palisade_proto::message::{IncarnationSet, MemberPresence};

use crate::common::{Bench, WITNESS, life};

/// SAFE-2: "the quorum is checked immediately before each device command", and each copy of an order is one: an order under way
/// is renewed while this host may still give it, and not after.
#[test]
fn safe_2_an_off_under_way_stands_only_as_long_as_the_quorum() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    let look = *bench.orders.last().expect("a look");
    assert_eq!((look.command, look.send_until), (DeviceCommand::Read, None), "reading needs no standing");
    bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
    let off = *bench.orders.last().unwrap();
    assert_eq!(off.command, DeviceCommand::Off);
    assert!(off.send_until.is_some() && off.send_until == bench.engine.quorum_until());
    bench.live(500, &[b]);
    assert!(bench.engine.order_valid_until(off.id) > off.send_until, "renewed with the quorum");
    bench.wait(1_500);
    assert_eq!(bench.engine.order_valid_until(off.id), None);
    bench.live(1_500, &[b]);
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert_eq!(bench.engine.order_valid_until(off.id), None, "the next quorum is another order's");
}

/// An intent that reaches the disk after its order's deadline concerns nobody any more, least of all the order in flight by then.
#[test]
fn a_late_intent_leaves_the_order_in_flight_alone() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.disk_hangs = true;
    bench.live(1_300, &[b]);
    let look = *bench.orders.last().expect("a look");
    bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
    assert_eq!(bench.waiting.len(), 1, "the off waits for the disk");
    let looks = bench.looks(2);
    while bench.looks(2) == looks {
        assert!(bench.waiting.len() == 1 && bench.now < look.deadline.0 + 40_000);
        bench.live(50, &[b]);
    }
    // Past the off's deadline; a look is in flight.
    bench.release_disk();
    bench.live(1_000, &[b]);
    assert_eq!((bench.looks(2), bench.offs()), (looks + 1, vec![]), "not asked twice at once");
    let look = *bench.orders.last().unwrap();
    assert_eq!(look.command, DeviceCommand::Read);
    bench.answer(&look, DeviceResponse::Reading(DeviceReading::On));
    assert_eq!(bench.offs(), [2], "and its answer counts");
}

/// I4: agents that are restarted together, as an upgrade does, miss one another's `AgentRestarting`. A process in whose view a member has
/// never stood waits for it as for one that has announced a restart (found by exploration: it cut the power of a host whose
/// agent was being restarted), and then waits no more.
#[test]
pub(crate) fn a_member_that_may_be_restarting_is_not_fenced() {
    let (b, c) = (life(1, 1), life(2, 1));
    let hold = |bench: &Bench| bench.cluster.timing.restart_hold.0;
    // c is not heard at all.
    let mut bench = Bench::new(3, "", &[b, c]);
    let began = bench.now;
    bench.live(hold(&bench) - 200, &[b]);
    assert!(bench.engine.is_coordinator(Time(bench.now)) && bench.looks(2) == 0);
    bench.live(began + hold(&bench) + 300 - bench.now, &[b]);
    assert!(bench.looks(2) > 0);
    // c is back, and has not heard everybody yet.
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b]);
    assert!(bench.engine.is_coordinator(Time(bench.now)));
    let mut word = bench.word(c, bench.now * 1000 + 1, &[c]);
    word.recently_heard = IncarnationSet::new();
    bench.hear(word);
    bench.live(500, &[b]);
    assert_eq!(bench.looks(2), 0);
    // A member that has stood here is held by its own word alone.
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(1_300, &[b]);
    assert!(bench.looks(2) > 0);
}

/// SAFE-7: where the configuration names operators, nobody else's word is a proof; what was stated is on the record either way.
#[test]
fn an_unsigned_word_counts_only_where_no_operator_is_named() {
    const ANNA: &str = "[[operator]]\nname = \"anna\"\nkey = \"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIEbhDzOQfy0ZC42T0lRFxLcYUPqhEwjSQxMf9JperkpT\"\n";
    let (b, c) = (life(1, 1), life(2, 1));
    let word = |signer: Option<&str>| VerifiedStatement {
        text: "word by word".to_owned(),
        evidence: "the cords are out".to_owned(),
        signer: signer.map(str::to_owned),
    };
    for (operators, statement, counts) in [
        ("", Ok(None), true),
        ("", Ok(Some(word(None))), true),
        (ANNA, Ok(None), false),
        (ANNA, Ok(Some(word(None))), false),
        (ANNA, Ok(Some(word(Some("anna")))), true),
        ("", Err("too old".to_owned()), false),
    ] {
        let mut bench = Bench::new(3, operators, &[b, c]);
        bench.live(2_500, &[b, c]);
        bench.live(1_300, &[b]);
        let stated = matches!(statement, Ok(Some(_)));
        let outcome = bench.confirm_with(2, statement);
        assert_eq!((outcome.is_ok(), bench.is_dead(c)), (counts, counts), "{outcome:?}");
        let recorded = bench.recorded(|event| {
            matches!(event, Event::Operator(record::Operator { order_description: asked, statement, .. })
                if statement.is_some() == stated && asked.contains("checked: the cords are out") == stated)
        });
        assert_eq!(recorded, 1);
    }
}

/// "decide, record, send nothing".
#[test]
fn in_shadow_mode_a_fence_is_told_and_not_sent() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "[fencing]\nmode = \"shadow\"\n", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.live(5_000, &[b]);
    assert!(bench.orders.is_empty() && !bench.is_dead(c));
    let told = |event: &Event| {
        matches!(event, Event::Withheld(record::Withheld { action: what, reason: Some(WithheldReason::ShadowMode), subject: about, .. })
        if what == "sending `off` to bmc-c (level 1)" && about.host.as_deref() == Some("c"))
    };
    assert_eq!(bench.recorded(told), 1);
    assert!(bench.has_alarm("shadow mode"));
    let request =
        OrderRequest::Fence { host: c.host, reason: "test".to_owned(), ordered_by: "root".to_owned() };
    assert_eq!(bench.engine.handle_request(request, Time(bench.now)), Err(RequestRefusedError::ShadowMode));
}

fn decided(bench: &Bench) -> usize {
    bench.recorded(|event| matches!(event, Event::FenceDecided(_)))
}

/// I4: a split heals, and the witness answers before the two hosts are linked again (found by a scenario, once in many runs).
#[test]
fn whoever_is_only_just_heard_again_is_not_fenced_at_once() {
    let b = life(1, 1);
    let mut bench = Bench::new(2, WITNESS, &[b]);
    bench.live(2_500, &[b]);
    bench.wait(30_000);
    assert!(bench.offs().is_empty() && decided(&bench) == 0, "no quorum, no fence");
    let heals = |bench: &mut Bench| {
        // It has not heard us yet.
        let mut word = bench.word(b, bench.now * 1000, &[b]);
        word.recently_heard = IncarnationSet::new();
        word.view = [b].into_iter().collect();
        bench.hear(word);
        for ask in std::mem::take(&mut bench.asks) {
            bench.consent(&ask);
        }
    };
    for _ in 0..18 {
        heals(&mut bench);
        bench.wait(50);
    }
    assert!(bench.engine.is_quorate(Time(bench.now)));
    assert_eq!(decided(&bench), 0);
    // One that stays deaf is fenced.
    for _ in 0..20 {
        heals(&mut bench);
        bench.wait(50);
    }
    assert!(decided(&bench) > 0);
}

/// I4: this host was cut off from everybody and comes back, and the witness is the first that it hears (found by a scenario, once in
/// many runs). A host that is lost while the witness answers is not waited for.
#[test]
fn whoever_may_be_about_to_be_heard_again_is_not_fenced_at_once() {
    let b = life(1, 1);
    for cut_off in [true, false] {
        let mut bench = Bench::new(2, WITNESS, &[b]);
        bench.live(2_500, &[b]);
        let mut lost_for = 0;
        while decided(&bench) == 0 && lost_for < 30_000 {
            bench.wait(50);
            lost_for += 50;
            for ask in std::mem::take(&mut bench.asks) {
                if !cut_off || lost_for > 20_000 {
                    bench.consent(&ask);
                }
            }
        }
        let suspect = bench.cluster.timing.suspect_after.0;
        if cut_off {
            assert!((20_000 + suspect..21_000 + suspect).contains(&lost_for), "{lost_for}");
        } else {
            assert!(lost_for < 2 * suspect, "{lost_for}");
        }
    }
}

/// One packet now and then from a host that hears nobody holds no fence up.
#[test]
fn a_deaf_host_that_is_heard_now_and_then_is_fenced() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    let (mut pending, mut seen, mut off) = (Vec::new(), bench.orders.len(), false);
    for n in 0..2_000u32 {
        bench.live(50, &[b]);
        if n.is_multiple_of(22) && !off {
            let mut word = bench.word(c, bench.now * 1000 + 1, &[]);
            word.recently_heard = IncarnationSet::new();
            word.view = [c].into_iter().collect();
            bench.hear(word);
        }
        while let Some(order) = bench.orders.get(seen).copied() {
            pending.push((bench.now + 150, order));
            seen += 1;
        }
        let now = bench.now;
        let due: Vec<_> = pending.iter().filter(|(at, _)| *at <= now).map(|(_, order)| *order).collect();
        pending.retain(|(at, _)| *at > now);
        for order in due {
            off |= order.command == DeviceCommand::Off;
            let reads = DeviceResponse::Reading(if off { DeviceReading::Off } else { DeviceReading::On });
            bench.answer(
                &order,
                if order.command == DeviceCommand::Off { DeviceResponse::Acknowledged } else { reads },
            );
        }
    }
    assert!(bench.is_dead(c));
}

/// I4: a process that has just begun has yet to hear somebody, and stands in the view in his place (found by the simulation, `harmless`:
/// agents restarted together, on a network as slow as a heartbeat). That costs nobody his power, unless it stays so.
#[test]
fn whoever_a_new_process_has_yet_to_hear_is_not_fenced() {
    let all = [life(1, 1), life(2, 1), life(3, 1), life(4, 1)];
    let [b, _, _, e] = all;
    for (new_for, fenced) in [(800, false), (60_000, true)] {
        let mut bench = Bench::new(5, "", &all);
        bench.live(2_500, &all);
        let mut word = bench.word(b, bench.now * 1000 + 1, &[]);
        (word.presence, word.view) = (MemberPresence::AgentRestarting, IncarnationSet::new());
        bench.hear(word);
        bench.live(300, &all[1..]);
        assert!(!bench.engine.view().contains(&b));
        for at in (0..3_000).step_by(50) {
            bench.wait(50);
            for member in all {
                let (b_is_new, seq) = (at < new_for, bench.now * 1000 + 2);
                let mut word = bench.word(member, seq, &all);
                word.grants =
                    [palisade_proto::message::VoteGrant { grantee: bench.me(), seq: bench.last_seq() }]
                        .into_iter()
                        .collect();
                word.in_silent_period = b_is_new && member == b;
                if b_is_new && (member == b || member == e) {
                    let lacks = if member == b { e } else { b };
                    word.recently_heard = word.recently_heard.iter().filter(|who| *who != lacks).collect();
                }
                bench.hear(word);
            }
            if at == 100 {
                assert!(bench.engine.view().contains(&b) && !bench.engine.view().contains(&e));
            }
        }
        assert_eq!(bench.looks(4) > 0, fenced, "new for {new_for} ms");
        assert_eq!(bench.engine.view().contains(&e), !fenced);
    }
}
