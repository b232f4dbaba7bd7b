//! Tests of how the progress of an order (an operator's command) is derived from a cluster's status.

use palisade_core::record::AlarmSubject;

use super::*;
use crate::status::{CheckState, CheckStatus, HostStatus, ManualFenceState, ManualFenceStatus, PinnedTo};

fn names(names: &[&str]) -> Vec<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

/// Returns a status with the members a, b and c, and with the workload db on the given hosts.
fn status(busy_hosts: &[&str], transitioning_hosts: &[&str]) -> Status {
    let host = |name| HostStatus { name, state: HostState::Member, ..HostStatus::default() };
    let db = WorkloadStatus {
        name: "db".to_owned(),
        desired: DesiredState::Running,
        busy_hosts: names(busy_hosts),
        transitioning_hosts: names(transitioning_hosts),
        ..WorkloadStatus::default()
    };
    let hosts = names(&["a", "b", "c"]).into_iter().map(host).collect();
    Status { host: "a".to_owned(), quorate: true, hosts, workloads: vec![db], ..Status::default() }
}

fn done(message: &str) -> EffectProgress {
    EffectProgress::Done(message.to_owned())
}

fn pending(message: &str) -> EffectProgress {
    EffectProgress::Pending(message.to_owned())
}

#[test]
fn a_workload_is_stopped_only_if_no_host_can_still_run_it() {
    type Change = fn(&mut Status);
    let cases: [(Change, EffectProgress); 7] = [
        (|_| (), done("workload db is stopped")),
        (
            |status| status.workloads[0].busy_hosts = names(&["a"]),
            pending("workload db is still stopping on a"),
        ),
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
                status.hosts[1].state = HostState::Suspect;
                status.hosts[1].last_workloads = names(&["db"]);
            },
            pending("workload db may still run on b, which is unreachable and not confirmed off"),
        ),
        (|status| status.hosts[1].state = HostState::Suspect, done("workload db is stopped")),
        (
            |status| {
                status.hosts[1].state = HostState::Dead;
                status.hosts[1].last_workloads = names(&["db"]);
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
fn a_start_is_done_only_when_the_workload_runs() {
    assert_eq!(
        OrderEffect::Runs("db").progress(&status(&["b"], &["b"])),
        pending("workload db does not run yet")
    );
    assert_eq!(OrderEffect::Runs("db").progress(&status(&["b"], &[])), done("workload db runs on b"));
    for code in [AlarmCode::RunsNowhere, AlarmCode::WorkloadOutsideItsHosts] {
        let mut status = status(&[], &[]);
        let subject = AlarmSubject { workload: Some("db".to_owned()), ..AlarmSubject::default() };
        status.add_alarm_about(code, subject, "workload db runs nowhere".to_owned());
        assert_eq!(OrderEffect::Runs("db").start_failure(&status), Some("workload db runs nowhere"));
        status.workloads[0].busy_hosts.push("b".to_owned());
        assert_eq!(OrderEffect::Runs("db").start_failure(&status), None, "b tries it again");
    }
}

#[test]
fn a_move_is_done_only_on_the_requested_host() {
    for (target, actual_host, is_done) in
        [(None, "b", true), (Some("c"), "c", true), (Some("c"), "b", false), (None, "a", false)]
    {
        let mut effect = OrderEffect::for_move("db", target, Some(&status(&["a"], &[])));
        assert_eq!(effect.progress(&status(&["a"], &[])), pending("workload db still runs on a"));
        assert_eq!(effect.progress(&status(&["a"], &["a"])), pending("workload db does not run yet"));
        let progress = effect.progress(&status(&[actual_host], &[]));
        assert_eq!(
            (progress.is_done(), matches!(progress, EffectProgress::Failed(_))),
            (is_done, !is_done),
            "{target:?}: {progress:?}"
        );
    }
}

#[test]
fn a_host_is_drained_when_it_runs_nothing_that_can_leave() {
    let drain_progress = |candidates: &[&str], busy_hosts: &[&str], state: HostState| {
        let mut status = status(busy_hosts, &[]);
        status.workloads[0].takeover_candidates = Some(names(candidates));
        status.hosts[1].drained = true;
        status.hosts[1].state = state;
        status.hosts[1].last_workloads = names(&["db"]);
        OrderEffect::Drained("b").progress(&status)
    };
    assert_eq!(drain_progress(&["a"], &["b"], HostState::Member), pending("b still runs db"));
    assert_eq!(drain_progress(&[], &["a", "b"], HostState::Member), pending("b still runs db"));
    assert_eq!(drain_progress(&["c"], &["a"], HostState::Member), done("b runs no workloads"));
    assert!(matches!(drain_progress(&[], &["b"], HostState::Member), EffectProgress::Stuck(_)));
    let mut pinned_status = status(&["b"], &[]);
    pinned_status.hosts[1].drained = true;
    pinned_status.workloads[0].takeover_candidates = Some(Vec::new());
    pinned_status.workloads[0].pinned_to = Some(PinnedTo::Host);
    assert_eq!(
        OrderEffect::Drained("b").progress(&pinned_status),
        done("b runs only workloads that have no other host: db")
    );
    assert!(!drain_progress(&["a"], &[], HostState::Fencing).is_done());
    let mut status = status(&[], &[]);
    assert_eq!(OrderEffect::Drained("b").progress(&status), pending("b is not drained"));
    assert_eq!(OrderEffect::OutOfCluster("b").progress(&status), pending("the state of b is `member`"));
    status.hosts[1].state = HostState::Maintenance;
    assert_eq!(
        OrderEffect::OutOfCluster("b").progress(&status),
        done("b is out of the cluster: you may switch it off")
    );
}

#[test]
fn a_host_is_not_drained_while_a_guest_migrates_to_it() {
    for (target_host, is_done) in [("b", false), ("c", true)] {
        let mut status = status(&["a"], &["a"]);
        status.hosts[1].drained = true;
        let migration =
            MigrationStatus { target_host: target_host.to_owned(), total_bytes: 0, remaining_bytes: 0 };
        status.workloads[0].guest =
            Some(crate::status::GuestStatus { migration: Some(migration), ..Default::default() });
        assert_eq!(OrderEffect::Drained("b").progress(&status).is_done(), is_done, "{target_host}");
    }
}

/// Returns the progress after db has moved from the drained host c to b, where its health check has this
/// `state`.
fn progress_with_check(mut effect: OrderEffect<'_>, state: Option<CheckState>) -> EffectProgress {
    let mut local = status(&["b"], &[]);
    local.hosts[2].drained = true;
    local.hosts[2].drained_for_ms = Some(900);
    local.workloads[0].running_for_ms = Some(300);
    let mut remote = Status { host: "b".to_owned(), ..local.clone() };
    remote.workloads[0].check = state.map(|state| CheckStatus { state, last_failure: None });
    effect.overall_progress(&local, |host| (host == "b").then(|| remote.clone()))
}

#[test]
fn an_order_that_starts_a_workload_waits_for_its_health_check() {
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
            matches!(progress_with_check(effect(), None), EffectProgress::Done(message) if message.ends_with("db runs on b"))
        );
        let answers = progress_with_check(effect(), Some(CheckState::Answers));
        assert!(
            matches!(&answers, EffectProgress::Done(message) if message.ends_with("db answers")),
            "{answers:?}"
        );
        assert_eq!(
            progress_with_check(effect(), Some(CheckState::Waiting)),
            pending("workload db does not answer on b yet")
        );
        assert!(matches!(progress_with_check(effect(), Some(CheckState::Hangs)), EffectProgress::Stuck(_)));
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
        status.hosts[2].drained = true;
        status.hosts[2].drained_for_ms = Some(900);
        status.workloads[0].down_for_ms = down_for_ms;
        status.workloads[0].pinned_to = Some(PinnedTo::Site);
        assert_eq!(
            OrderEffect::Drained("c").overall_progress(&status, |_| None).is_done(),
            is_done,
            "{down_for_ms:?}"
        );
    }
}

#[test]
fn confirming_a_host_off_succeeds_after_a_failed_fence() {
    let mut status = status(&[], &[]);
    let subject = AlarmSubject { host: Some("b".to_owned()), ..AlarmSubject::default() };
    status.add_alarm_about(AlarmCode::FenceFailed, subject, "no answer".to_owned());
    assert_eq!(
        OrderEffect::Fenced(AcceptedFenceOrder::new("b", None)).progress(&status),
        EffectProgress::Failed("no answer. The command remains valid".to_owned())
    );
    let mut confirmation = OrderEffect::ConfirmedOff { host: "b", incarnation: None };
    assert_eq!(confirmation.progress(&status), pending("b is not confirmed off yet"));
    status.hosts[1].state = HostState::Dead;
    assert_eq!(confirmation.progress(&status), done("b is confirmed off"));
}

#[test]
fn a_disarm_waits_only_for_reachable_hosts() {
    let progress = |awaited: &[&str]| {
        disarm_progress(&Status {
            view: names(&["a", "b"]),
            disarm_unacknowledged_by: names(awaited),
            disarmed_remaining_ms: Some(1),
            ..Status::default()
        })
    };
    assert_eq!(progress(&[]), done("automatic fencing is disarmed"));
    assert!(!progress(&["b", "c"]).is_done());
    assert!(
        matches!(progress(&["c"]), EffectProgress::Done(message) if message.contains("c is unreachable"))
    );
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

/// Returns whether `effect` has succeeded, or `None` if it is undecided. Host b counts as dead, and its last
/// manual fence has the given state and age.
fn fence_result(mut effect: OrderEffect<'_>, state: ManualFenceState, age_ms: u64) -> Option<bool> {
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
fn a_fence_reports_its_result_even_without_a_quorum() {
    use ManualFenceState::{Failed, Fencing, GivenUp, Isolated, Off, Superseded};
    let result_for =
        |state, age_ms| fence_result(OrderEffect::Fenced(AcceptedFenceOrder::new("b", None)), state, age_ms);
    let results = [Fencing, Off, Isolated, Superseded, Failed, GivenUp].map(|state| result_for(state, 2900));
    assert_eq!(results, [None, Some(true), Some(true), Some(true), Some(false), Some(false)]);
    assert_eq!(
        (result_for(Off, 60_000), result_for(GivenUp, 60_000)),
        (None, None),
        "these are earlier fences"
    );
}

#[test]
fn the_dead_state_completes_a_fence_only_if_the_host_was_alive_before() {
    let mut status = status(&[], &[]);
    status.hosts[1].incarnation = Some("1".to_owned());
    let mut fence_of_member =
        OrderEffect::Fenced(AcceptedFenceOrder::new("b", AcceptedFenceOrder::incarnation_of(&status, "b")));
    status.hosts[1].state = HostState::Dead;
    let mut fence_of_dead_host =
        OrderEffect::Fenced(AcceptedFenceOrder::new("b", AcceptedFenceOrder::incarnation_of(&status, "b")));
    assert!(fence_of_member.progress(&status).is_done(), "an agent of an earlier release reports no more");
    assert!(!fence_of_dead_host.progress(&status).is_done());
}

#[test]
fn an_unfence_fails_if_the_host_cannot_be_powered_on() {
    use ManualFenceState::{MayReturn, On, PowerOnFailed, PoweringOn};
    let results = |effect: fn(AcceptedFenceOrder<'static>) -> OrderEffect<'static>| {
        [PoweringOn, On, MayReturn, PowerOnFailed]
            .map(|state| fence_result(effect(AcceptedFenceOrder::new("b", None)), state, 0))
    };
    assert_eq!(results(OrderEffect::PoweredOn), [None, Some(true), Some(true), Some(false)]);
    assert_eq!(results(OrderEffect::Returned), [None, None, None, Some(false)]);
}

#[test]
fn an_order_reports_only_the_kills_that_it_has_caused() {
    let local = Status { view: names(&["a", "b", "c"]), ..status(&[], &[]) };
    // b has killed db a minute ago, and c does not answer.
    let fetch_status = |host: &str| {
        let mut remote = Status { host: host.to_owned(), ..local.clone() };
        remote.workloads[0].killed_ago_ms = Some(60_000);
        (host == "b").then_some(remote)
    };
    for (effect, age_s, is_reported) in [
        (OrderEffect::Stopped("db"), 360, true),
        (OrderEffect::Stopped("db"), 59, false),
        (OrderEffect::Stopped("web"), 360, false),
        (OrderEffect::for_move("db", None, None), 360, true),
        (OrderEffect::Drained("b"), 360, true),
        (OrderEffect::OutOfCluster("b"), 360, true),
        (OrderEffect::Drained("c"), 360, false),
        (OrderEffect::Runs("db"), 360, false),
    ] {
        let warnings = effect.kill_warnings(&local, Duration::from_secs(age_s), fetch_status);
        let reported: Vec<_> = warnings.iter().filter_map(|warning| warning.split(". ").next()).collect();
        let expected = is_reported.then_some("workload db did not stop cleanly, and was KILLED on b");
        assert_eq!(reported, expected.as_slice(), "{effect:?} {age_s}");
    }
}
