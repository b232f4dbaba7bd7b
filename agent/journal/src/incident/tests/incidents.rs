//! Which records are one incident, and from when its times count.

use palisade_core::record::{self, AlarmCode};

use super::*;

/// The last and all incidents of `b`.
fn incidents(journal: Journal) -> (Account, Vec<Account>) {
    let (moments, names) = (merge(vec![journal.entries]), Names::default());
    let mut all = newest(&moments, &names, usize::MAX);
    all.retain(|account| account.host == "b");
    (of_host(&moments, "b", &names), all)
}

/// `b` is lost, its fence may only look, and `b` comes back.
fn given_up(journal: Journal) -> Journal {
    lost_b(journal)
        .answers(80, "b", "bmc-b", DeviceCommand::Read, "reads on")
        .withholds(0, "cutting the power of b", "the fence budget is spent and bmc-b reads on")
        .views(1_100, &["a", "b", "c"])
        .withholds(1, "the fence of b goes no further", "it is back in the view")
}

fn fenced(journal: Journal) -> Journal {
    lost_b(journal).orders(30, "b", "bmc-b").proves(600, "b", "power_off", OFF).runs(40, "db")
}

#[test]
fn a_fence_that_was_given_up_and_a_later_one_are_two_incidents() {
    let eleven_min = 660_000;
    let wait = |journal: Journal| journal.stands(eleven_min, true, &["a", "c"], "2 of 3");
    let other = "b runs with another configuration: reload it there or here";
    for journal in [
        fenced(wait(given_up(three()))),
        // Nor does an alarm about the host keep the first one open.
        fenced(wait(given_up(three()).alarms(20_000, other))),
    ] {
        for journal in [journal.entries.clone(), journal.typed().entries] {
            let (last, all) = incidents(Journal { entries: journal, ..three() });
            let causes: Vec<Cause> = all.iter().map(|account| account.cause).collect();
            assert_eq!(causes, [Cause::NotFenced, Cause::Fenced]);
            assert!(
                all[0].headline.starts_with("b was NOT fenced: the host is reachable again"),
                "{}",
                all[0].headline
            );
            assert!(
                last.headline.ends_with(
                    "confirmed off by bmc-b 630 ms later; db runs on a, 1.70 s after b was last reachable"
                ),
                "{}",
                last.headline
            );
            assert!(last.not_done.is_empty(), "{:?}", last.not_done);
        }
    }
}

#[test]
fn a_pulled_cable_and_a_crash_in_the_same_minute_are_two_incidents() {
    let pulled = three().loses(60_000, "b", 1_020, &["a", "c"]).views(4_000, &["a", "b", "c"]);
    let (last, all) = incidents(pulled.loses(20_000, "b", 1_100, &["a", "c"]));
    assert_eq!(all.iter().map(|account| account.cause).collect::<Vec<_>>(), [Cause::NotFenced, Cause::Lost]);
    assert_eq!(last.steps.iter().map(|step| step.at_ms).collect::<Vec<_>>(), [0, 1_100]);
}

#[test]
fn a_pulled_cable_is_an_incident_only_of_the_side_without_a_quorum() {
    for (a_is_quorate, expected) in [(true, vec!["b"]), (false, vec!["a", "b"])] {
        let a = three().loses(60_000, "b", 1_020, &["a", "c"]).stands(10, a_is_quorate, &["a"], "2 of 3");
        let b = Journal::of("b").loses(60_050, "a", 1_020, &["b"]).stands(0, false, &["b"], "1 of 3");
        let all = newest(&merge(vec![a.entries, b.entries]), &Names::default(), usize::MAX);
        let hosts: BTreeSet<&str> = all.iter().map(|account| account.host.as_str()).collect();
        assert_eq!(Vec::from_iter(hosts), expected);
    }
}

#[test]
fn a_lost_quorum_does_not_get_the_failover_from_another_host() {
    let all = ["a", "b", "c"];
    let a = three().loses(60_000, "b", 1_020, &["a"]).stands(0, false, &["a"], "1 of 3");
    let a = a.views(20_000, &all).stands(0, true, &all, "3 of 3");
    let c = Journal::of("c").runs(100_000, "db");
    let account = of_host(&merge(vec![a.entries, c.entries]), "a", &Names::default());
    assert_eq!((account.cause, account.moved), (Cause::NoQuorum, [].into()));
}

#[test]
fn what_an_operator_does_after_a_failover_is_not_part_of_it() {
    let restarts = |journal: Journal, name: &str| {
        let stopping = record::Workload {
            workload: what(name),
            state: WorkloadState::Stopping,
            detail: String::new(),
            reason: Some(record::WorkloadChangeReason::Stopped),
            is_live_migration: false,
            last_healthy_ago_ms: None,
        };
        journal.says(9_000, stopping).workload(50, name, WorkloadState::Stopped, "").runs(2_000, name)
    };
    let failover = || fenced(three().runs(0, "files"));
    let (alone, _) = incidents(failover());
    let (last, _) = incidents(restarts(restarts(failover(), "files"), "db"));
    assert_eq!(last.moved, [("db".to_owned(), Some("a".to_owned()))].into());
    assert_eq!((last.headline, last.moments), (alone.headline, alone.moments));
}

/// Two fences by hand, past the agents, whose devices proved nothing.
#[test]
fn a_fence_that_is_not_tried_again_is_over() {
    let by_hand = |journal: Journal, after_ms| {
        let said = "bmc-b: no answer within 4000 ms".to_owned();
        let (victim, why) = (who("b"), said.clone());
        journal.decides(after_ms, "b", "operator root: smoke").says(
            4_000,
            record::FenceFailed {
                victim,
                reason: why,
                retry_in_ms: 0,
                reason_code: None,
                device_answers: said,
            },
        )
    };
    let (_, all) = incidents(by_hand(by_hand(Journal::of("a"), 0), 3_600_000));
    assert_eq!(all.len(), 2);
}

#[test]
fn times_count_from_the_loss_and_not_from_an_alarm_before() {
    let other = "b runs with another configuration: reload it there or here";
    let journal = three()
        .alarms(9_000, other)
        .runs(500, "web")
        .proves(31_000, "b", "left", "its own word")
        .loses(0, "b", 0, &["a", "c"])
        .runs(90, "db");
    let account = is_told(
        journal,
        "b",
        Cause::Left,
        "b left the cluster at 14:03:50; b was not fenced; db runs on a, 90 ms later",
    );
    let last = account.steps.last().unwrap();
    assert_eq!((last.at_ms, last.text.as_str()), (90, "db is running"));
    assert!(account.steps.iter().any(|step| step.text == format!("before that, ALARM: {other}")));
}

#[test]
fn an_alarm_that_stood_before_is_still_a_reason() {
    let clone = "another machine speaks under the name of b: check for a cloned host";
    let account = told(vec![lost_b(three().alarms(100, clone))], "b");
    assert!(
        account.headline.contains("; another machine speaks under the name of b"),
        "{}",
        account.headline
    );
}

#[test]
fn a_workload_that_ran_elsewhere_has_not_moved() {
    let placed = |workload: &str, on: &str| {
        Event::Placed(record::Placed {
            workload: NamedWorkload { id: WorkloadId(2), name: workload.to_owned() },
            host: who(on),
            reason: String::new(),
        })
    };
    let journal = three().says(0, placed("db", "b")).says(0, placed("web", "c"));
    let journal = journal
        .says(0, record::Desired { version: 1, stopped: vec![what("idle")], ordered_by: String::new() });
    let found = "found running by a new agent process";
    let journal = lost_b(journal)
        .proves(240, "b", "power_off", OFF)
        .workload(5, "log", WorkloadState::Running, found)
        .runs(30, "web")
        .runs(10, "db")
        .runs(10, "idle")
        .says(10, record::Configuration { outcome: String::new() })
        .runs(10, "added");
    let headline = told(vec![journal], "b").headline;
    assert!(headline.ends_with("later; db runs on a, 1.31 s after b was last reachable"), "{headline}");
}

#[test]
fn a_quarantine_lasts_until_an_operator_ends_it_however_late() {
    let kept_off = || {
        let why = "it is quarantined: it was fenced too often";
        silent_b().proves(240, "b", "power_off", OFF).withholds(0, "giving b its power back", why)
    };
    assert!(told(vec![kept_off()], "b").headline.ends_with("so it stays powered off"));
    let ended = kept_off().asked(900_000, "unfence b (new memory)", "b may return");
    let headline = told(vec![ended], "b").headline;
    assert!(headline.ends_with("until operator root let it return at 14:19:10"), "{headline}");
}

#[test]
fn a_second_life_has_a_story_of_its_own_and_a_record_leads_to_its_incident() {
    let mut journal = silent_b().proves(9, "b", "power_off", OFF);
    let first = journal.entries.len() as u64;
    let again = NamedIncarnation { host: "b".to_owned(), life: "2".repeat(16) };
    journal = journal
        .says(9_000, record::Electorate { joined: vec![again.clone()], removed: Vec::new(), member_count: 3 })
        .views(0, &["a", "b", "c"]);
    let lost = vec![LostHost { incarnation: again.clone(), silent_ms: 1_020 }];
    let (victim, because) = (again.clone(), "not heard for 1030 ms".to_owned());
    let (proof, evidence) = ("power_off".to_owned(), OFF.to_owned());
    journal = journal
        .says(9_000, record::View { view: all(&["a", "c"]), lost })
        .says(0, record::FenceDecided { victim, reason_text: because, reason: None })
        .says(9, record::Dead { victim: again, proof_kind: proof, evidence, basis: None });
    let last = journal.entries.len() as u64;
    let moments = merge(vec![journal.entries]);
    let names = Names::default();
    assert_eq!(newest(&moments, &names, usize::MAX).len(), 2);
    let of = |n| of_record(&moments, n, None, &names).unwrap();
    assert_eq!(of(first).life.as_deref(), Some("b111111111111111"));
    assert_eq!(of(last).life, Some("2".repeat(16)));
    assert_eq!(of_host(&moments, "b", &names).life, Some("2".repeat(16)));
    assert!(of_record(&moments, last + 1, None, &names).is_none());
    assert!(of_record(&moments, first, Some("q"), &names).is_none());
}

/// Every sentence may change: what a record is to an incident, and what the incident is called, comes from types.
#[test]
fn sentences_decide_nothing() {
    let journals: [fn() -> Journal; 9] = [
        || fenced(given_up(three())),
        || silent_b().proves(9, "b", "power_off", &format!("{OFF} (it was off before)")),
        || silent_b().proves(9, "b", "left", "its own word"),
        || silent_b().proves(9, "b", "operator", "operator root states: burnt"),
        || silent_b().withholds(0, "sending off to bmc-b (level 1)", "fencing is in shadow mode: x"),
        || three().asked(5_000, "fence b (typo)", "refused: it is not counted"),
        || three().asked(5_000, "confirm that b is dead (x)", "b is taken for dead by your word"),
        || three().alarms(5_000, "b is quarantined: fenced 3 times within 600 s"),
        || three().workload(5_000, "db", WorkloadState::Stopping, "this host gives it away: x"),
    ];
    for (at, journal) in journals.iter().enumerate() {
        let mut reworded = journal().typed();
        for entry in &mut reworded.entries {
            for (name, field) in entry.event.as_object_mut().unwrap() {
                let is_sentence =
                    ["because", "answer", "evidence", "what", "why", "asked", "outcome", "detail", "needed"];
                if is_sentence.contains(&name.as_str()) {
                    *field = "other words".into();
                }
            }
        }
        for host in ["a", "b"] {
            let (was, is) = (
                told(vec![journal()], host),
                told(vec![Journal { entries: reworded.entries.clone(), ..three() }], host),
            );
            let steps = |account: &Account| {
                account.steps.iter().map(|step| (step.at_ms, step.weight)).collect::<Vec<_>>()
            };
            assert_eq!(
                (was.cause, was.moments.clone()),
                (is.cause, is.moments.clone()),
                "{at} {host}: {}",
                is.headline
            );
            assert_eq!(steps(&was), steps(&is), "{at} {host}");
        }
    }
}

#[test]
fn an_alarm_is_known_by_its_code() {
    let about = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
    let (code, what) = (Some(AlarmCode::HostInMaintenance), "x".to_owned());
    let journal = three().says(100, record::Alarm { message: what, code, subject: about }).proves(
        300_000,
        "b",
        "left",
        "its own word",
    );
    begins(
        vec![journal],
        "b",
        "b left the cluster at 14:08:10 (an operator has put this host into maintenance)",
    );
}

/// A host that leaves gives its workloads away one by one, and says that it has left when the last has stopped.
#[test]
fn what_a_leaving_host_gave_away_before_it_had_left_has_moved() {
    let placed = |on: &str| {
        Event::Placed(record::Placed { workload: what("db"), host: who(on), reason: String::new() })
    };
    let journal = three().says(0, placed("b")).says(100_000, placed("a"));
    let journal =
        journal.proves(9_000, "b", "left", "its own word").loses(0, "b", 0, &["a", "c"]).runs(50, "db");
    assert!(told(vec![journal], "b").headline.ends_with("b was not fenced; db runs on a, 50 ms later"));
}

#[test]
fn the_hosts_that_a_fenced_host_had_lost_have_no_incident() {
    let hosts = |of_a: Journal| {
        let of_b = Journal::of("b").views(0, &["a", "b", "c"]).loses(60_005, "a", 1_020, &["b"]);
        let all = newest(&merge(vec![of_a.entries, of_b.entries]), &Names::default(), usize::MAX);
        all.into_iter().map(|account| account.host).collect::<Vec<_>>()
    };
    assert_eq!(hosts(fenced(three())), ["b"]);
    assert_eq!(hosts(three()), ["a"]);
}
