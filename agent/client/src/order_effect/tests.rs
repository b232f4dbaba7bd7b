use palisade_core::record::AlarmSubject;

use super::*;
use crate::status::{CheckState, CheckStatus, HostStatus, ManualFenceState, ManualFenceStatus};

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Three members, the hosts that are busy with db, and those of them that do not run it.
fn status(on: &[&str], not_yet_on: &[&str]) -> Status {
    let host = |name| HostStatus { name, state: HostState::Member, ..HostStatus::default() };
    let db = WorkloadStatus {
        name: "db".to_owned(),
        desired: DesiredState::Running,
        busy_hosts: names(on),
        transitioning_hosts: names(not_yet_on),
        ..WorkloadStatus::default()
    };
    let hosts = names(&["a", "b", "c"]).into_iter().map(host).collect();
    Status { host: "a".to_owned(), quorate: true, hosts, workloads: vec![db], ..Status::default() }
}

fn done(words: &str) -> EffectProgress {
    EffectProgress::Done(words.to_owned())
}

fn pending(words: &str) -> EffectProgress {
    EffectProgress::Pending(words.to_owned())
}

#[test]
fn a_workload_is_stopped_only_if_no_host_can_still_run_it() {
    type Change = fn(&mut Status);
    let cases: [(Change, EffectProgress); 7] = [
        (|_| (), done("workload db is stopped")),
        (|status| status.workloads[0].busy_hosts = names(&["a"]), pending("workload db still stops on a")),
        (
            |status| status.workloads[0].desired = DesiredState::Running,
            pending("workload db is still set to run"),
        ),
        (
            |status| status.quorate = false,
            pending("a has no quorum, and cannot tell what the other hosts run"),
        ),
        (
            |status| {
                (status.hosts[1].state, status.hosts[1].last_workloads) = (HostState::Suspect, names(&["db"]))
            },
            pending("workload db may still run on b, which is unreachable and not confirmed off"),
        ),
        (|status| status.hosts[1].state = HostState::Suspect, done("workload db is stopped")),
        (
            |status| {
                (status.hosts[1].state, status.hosts[1].last_workloads) = (HostState::Dead, names(&["db"]))
            },
            done("workload db is stopped"),
        ),
    ];
    for (change, expected) in cases {
        let mut status = status(&[], &[]);
        status.workloads[0].desired = DesiredState::Stopped;
        change(&mut status);
        assert_eq!(OrderEffect::Stopped("db").progress(&status), expected);
    }
}

#[test]
fn a_start_is_done_when_a_host_runs_the_workload_and_not_when_it_claims_it() {
    assert_eq!(
        OrderEffect::Runs("db").progress(&status(&["b"], &["b"])),
        pending("workload db does not run yet")
    );
    assert_eq!(OrderEffect::Runs("db").progress(&status(&["b"], &[])), done("workload db runs on b"));
    for code in [AlarmCode::RunsNowhere, AlarmCode::WorkloadOutsideItsHosts] {
        let mut status = status(&[], &[]);
        let about = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
        status.add_alarm_about(code, about, "workload db runs nowhere".to_owned());
        assert_eq!(OrderEffect::Runs("db").start_failure(&status), Some("workload db runs nowhere"));
        status.workloads[0].busy_hosts.push("b".to_owned());
        assert_eq!(OrderEffect::Runs("db").start_failure(&status), None, "b tries it again");
    }
}

#[test]
fn a_move_is_done_only_on_the_host_that_the_operator_has_named() {
    for (to, arrives, is_done) in
        [(None, "b", true), (Some("c"), "c", true), (Some("c"), "b", false), (None, "a", false)]
    {
        let mut moved = OrderEffect::for_move("db", to, Some(&status(&["a"], &[])));
        assert_eq!(moved.progress(&status(&["a"], &[])), pending("workload db still runs on a"));
        assert_eq!(moved.progress(&status(&["a"], &["a"])), pending("workload db does not run yet"));
        let end = moved.progress(&status(&[arrives], &[]));
        assert_eq!(
            (end.is_done(), matches!(end, EffectProgress::Failed(_))),
            (is_done, !is_done),
            "{to:?}: {end:?}"
        );
    }
}

#[test]
fn a_host_is_drained_when_it_runs_nothing_that_can_leave() {
    let drained = |able: &[&str], on: &[&str], state: HostState| {
        let mut status = status(on, &[]);
        status.workloads[0].takeover_candidates = Some(names(able));
        (status.hosts[1].drained, status.hosts[1].state, status.hosts[1].last_workloads) =
            (true, state, names(&["db"]));
        OrderEffect::Drained("b").progress(&status)
    };
    assert_eq!(drained(&["a"], &["b"], HostState::Member), pending("b still runs db"));
    assert_eq!(drained(&[], &["a", "b"], HostState::Member), pending("b still runs db"));
    assert_eq!(drained(&["c"], &["a"], HostState::Member), done("b runs no workloads"));
    assert!(matches!(drained(&[], &["b"], HostState::Member), EffectProgress::Stuck(_)));
    let mut pinned = status(&["b"], &[]);
    pinned.hosts[1].drained = true;
    (pinned.workloads[0].takeover_candidates, pinned.workloads[0].pinned_to) =
        (Some(Vec::new()), Some(PinnedTo::Host));
    assert_eq!(
        OrderEffect::Drained("b").progress(&pinned),
        done("b runs only workloads that have no other host: db")
    );
    assert!(!drained(&["a"], &[], HostState::Fencing).is_done());
    let mut status = status(&[], &[]);
    assert_eq!(OrderEffect::Drained("b").progress(&status), pending("b is not drained"));
    assert_eq!(OrderEffect::OutOfCluster("b").progress(&status), pending("the state of b is `member`"));
    status.hosts[1].state = HostState::Maintenance;
    assert_eq!(
        OrderEffect::OutOfCluster("b").progress(&status),
        done("b is out of the cluster: you may switch it off")
    );
}

/// The workload has just left the drained host c for b, where its check is in this state.
fn outcome_of(mut effect: OrderEffect<'_>, state: Option<CheckState>) -> EffectProgress {
    let mut here = status(&["b"], &[]);
    (here.hosts[2].drained, here.hosts[2].drained_for_ms) = (true, Some(900));
    here.workloads[0].running_for_ms = Some(300);
    let mut there = Status { host: "b".to_owned(), ..here.clone() };
    there.workloads[0].check = state.map(|state| CheckStatus { state, last_failure: None });
    effect.overall_progress(&here, |host| (host == "b").then(|| there.clone()))
}

#[test]
fn a_start_a_move_and_a_drain_are_done_when_the_workload_answers() {
    let effects: [fn() -> OrderEffect<'static>; 4] = [
        || OrderEffect::Runs("db"),
        || OrderEffect::RunsOn { workload: "db", host: "b" },
        || OrderEffect::Moved {
            workload: "db",
            from_host: Some("c".to_owned()),
            to_host: None,
            has_left_source: true,
        },
        || OrderEffect::Drained("c"),
    ];
    for effect in effects {
        assert!(
            matches!(outcome_of(effect(), None), EffectProgress::Done(words) if words.ends_with("db runs on b"))
        );
        let answers = outcome_of(effect(), Some(CheckState::Answers));
        assert!(
            matches!(&answers, EffectProgress::Done(words) if words.ends_with("db answers")),
            "{answers:?}"
        );
        assert_eq!(
            outcome_of(effect(), Some(CheckState::Waiting)),
            pending("workload db does not answer on b yet")
        );
        assert!(matches!(outcome_of(effect(), Some(CheckState::Hangs)), EffectProgress::Stuck(_)));
    }
    assert!(
        !OrderEffect::Runs("db").overall_progress(&status(&["b"], &[]), |_| None).is_done(),
        "only b knows its check"
    );
}

#[test]
fn a_drain_waits_only_for_the_workloads_that_it_has_stopped() {
    for (down_for_ms, is_done) in [(Some(300), false), (Some(900), false), (Some(901), true), (None, true)] {
        let mut status = status(&[], &[]);
        (status.hosts[2].drained, status.hosts[2].drained_for_ms) = (true, Some(900));
        (status.workloads[0].down_for_ms, status.workloads[0].pinned_to) =
            (down_for_ms, Some(PinnedTo::Site));
        assert_eq!(
            OrderEffect::Drained("c").overall_progress(&status, |_| None).is_done(),
            is_done,
            "{down_for_ms:?}"
        );
    }
}

#[test]
fn a_failed_fence_does_not_fail_the_confirmation_that_follows_it() {
    let mut status = status(&[], &[]);
    let about = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
    status.add_alarm_about(AlarmCode::FenceFailed, about, "no answer".to_owned());
    assert_eq!(
        OrderEffect::Fenced(AcceptedFenceOrder::new("b", None)).progress(&status),
        EffectProgress::Failed("no answer. The command remains valid".to_owned())
    );
    let mut confirmed = OrderEffect::ConfirmedOff { host: "b", incarnation: None };
    assert_eq!(confirmed.progress(&status), pending("b is not confirmed off yet"));
    status.hosts[1].state = HostState::Dead;
    assert_eq!(confirmed.progress(&status), done("b is confirmed off"));
}

#[test]
fn a_disarm_waits_for_each_host_that_can_be_reached_and_names_the_others() {
    let progress = |awaited: &[&str]| {
        let (view, disarm_awaits) = (names(&["a", "b"]), names(awaited));
        disarm_progress(&Status {
            view,
            disarm_unacknowledged_by: disarm_awaits,
            disarmed_remaining_ms: Some(1),
            ..Status::default()
        })
    };
    assert_eq!(progress(&[]), done("automatic fencing is disarmed"));
    assert!(!progress(&["b", "c"]).is_done());
    assert!(matches!(progress(&["c"]), EffectProgress::Done(words) if words.contains("c is unreachable")));
}

#[test]
fn a_drain_does_not_wait_for_an_unmanaged_workload() {
    let mut status = status(&["b"], &[]);
    status.hosts[1].drained = true;
    assert!(!OrderEffect::Unmanaged("db").progress(&status).is_done());
    assert!(!OrderEffect::Drained("b").progress(&status).is_done());
    status.workloads[0].unmanaged_remaining_ms = Some(0);
    assert!(OrderEffect::Unmanaged("db").progress(&status).is_done());
    assert!(OrderEffect::Drained("b").progress(&status).is_done());
}

/// Host b counts as dead, and an order about it is in this state and of this age. `None`: the effect is pending.
fn result_of(mut effect: OrderEffect<'_>, state: ManualFenceState, age_ms: u64) -> Option<bool> {
    let mut status = Status { quorate: false, ..status(&[], &[]) };
    status.hosts[1].state = HostState::Dead;
    status.hosts[1].manual_fence = Some(ManualFenceStatus { state, age_ms, ..ManualFenceStatus::default() });
    effect.set_age(Duration::from_secs(3));
    match effect.progress(&status) {
        EffectProgress::Done(_) => Some(true),
        EffectProgress::Failed(_) => Some(false),
        EffectProgress::Pending(_) | EffectProgress::Stuck(_) => None,
    }
}

#[test]
fn a_fence_ends_by_its_own_result_also_without_a_quorum() {
    use ManualFenceState::{Failed, Fencing, GivenUp, Isolated, Off, Superseded};
    let fenced =
        |state, age_ms| result_of(OrderEffect::Fenced(AcceptedFenceOrder::new("b", None)), state, age_ms);
    let results = [Fencing, Off, Isolated, Superseded, Failed, GivenUp].map(|state| fenced(state, 2900));
    assert_eq!(results, [None, Some(true), Some(true), Some(true), Some(false), Some(false)]);
    assert_eq!((fenced(Off, 60_000), fenced(GivenUp, 60_000)), (None, None), "these are earlier fences");
}

#[test]
fn a_host_that_was_dead_before_its_fence_is_not_confirmed_off_by_that() {
    let mut status = status(&[], &[]);
    status.hosts[1].incarnation = Some("1".to_owned());
    let mut of_member =
        OrderEffect::Fenced(AcceptedFenceOrder::new("b", AcceptedFenceOrder::incarnation_of(&status, "b")));
    status.hosts[1].state = HostState::Dead;
    let mut of_dead =
        OrderEffect::Fenced(AcceptedFenceOrder::new("b", AcceptedFenceOrder::incarnation_of(&status, "b")));
    assert!(of_member.progress(&status).is_done(), "an agent of an earlier release reports no more");
    assert!(!of_dead.progress(&status).is_done());
}

#[test]
fn an_unfence_fails_if_the_host_cannot_be_powered_on() {
    use ManualFenceState::{MayReturn, On, PowerOnFailed, PoweringOn};
    let results = |effect: fn(AcceptedFenceOrder<'static>) -> OrderEffect<'static>| {
        [PoweringOn, On, MayReturn, PowerOnFailed]
            .map(|state| result_of(effect(AcceptedFenceOrder::new("b", None)), state, 0))
    };
    assert_eq!(results(OrderEffect::PoweredOn), [None, Some(true), Some(true), Some(false)]);
    assert_eq!(results(OrderEffect::Returned), [None, None, None, Some(false)]);
}

#[test]
fn an_order_reports_only_the_kills_that_it_has_caused() {
    let here = Status { view: names(&["a", "b", "c"]), ..status(&[], &[]) };
    // b has killed db a minute ago, and c does not answer.
    let status_at = |host: &str| {
        let mut there = Status { host: host.to_owned(), ..here.clone() };
        there.workloads[0].killed_ago_ms = Some(60_000);
        (host == "b").then_some(there)
    };
    for (effect, age_s, is_told) in [
        (OrderEffect::Stopped("db"), 360, true),
        (OrderEffect::Stopped("db"), 59, false),
        (OrderEffect::Stopped("web"), 360, false),
        (OrderEffect::for_move("db", None, None), 360, true),
        (OrderEffect::Drained("b"), 360, true),
        (OrderEffect::OutOfCluster("b"), 360, true),
        (OrderEffect::Drained("c"), 360, false),
        (OrderEffect::Runs("db"), 360, false),
    ] {
        let kills = effect.kill_warnings(&here, Duration::from_secs(age_s), status_at);
        let told: Vec<_> = kills.iter().filter_map(|kill| kill.split(". ").next()).collect();
        let expected = is_told.then_some("workload db did not stop cleanly, and was KILLED on b");
        assert_eq!(told, expected.as_slice(), "{effect:?} {age_s}");
    }
}
