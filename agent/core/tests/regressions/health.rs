//! What a host's own verdicts lead to: who takes its workloads, when it fences itself, and when it does nothing (SAFE-8).

use std::sync::Arc;

use palisade_config::{Cluster, ProbeId};
use palisade_core::action::{EngineAction, OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::health::{ProbeVerdict, UnhealthyProbe};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{self, Event};
use palisade_proto::message::HealthClass;
use palisade_proto::{ColdStartId, Heartbeat, Time, WorkloadId};

use crate::common::{BEGIN, Bench, life, parsed, text};

/// What a row of three needs no more of: the hold is what it takes to hear or to lose a peer.
const HOLD_MS: u64 = 1_020;

/// Hosts a, b, c; workload 0 runs on a and may run on b. Three probes, of which one is of the storage that nobody needs.
fn cluster(extra: &str) -> Arc<Cluster> {
    parsed(&text_of_cluster(extra))
}

fn text_of_cluster(extra: &str) -> String {
    let probe = |name: &str, more: &str| format!("[[probe]]\nname = \"{name}\"\nevery = \"500ms\"\n{more}\n");
    let tcp = "kind = \"tcp\"\naddress = \"10.0.9.1:1\"";
    let probes = probe("gate", &format!("{tcp}\non_failure = \"drain\""))
        + &probe("core", &format!("{tcp}\non_failure = \"fence\""))
        + &probe("rack", &format!("{tcp}\non_failure = \"report\""))
        + "[[storage]]\nname = \"other\"\npath = \"/x\"\n"
        + &probe("disk", "kind = \"storage\"\nstorage = \"other\"\non_failure = \"drain\"");
    text(3, &format!("{extra}{probes}"), &[0])
}

/// a is a member that runs workload 0, stands with b and c, and finds nothing wrong with itself.
fn runs(extra: &str) -> Bench {
    runs_from(cluster(extra), |_| ())
}

fn runs_from(cluster: Arc<Cluster>, change: impl Fn(&mut PersistedState)) -> Bench {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut saved = PersistedState::new(0);
    (saved.admitted, saved.cold_start_id) = (true, Some(ColdStartId { decider: life(9, 9), epoch: 1 }));
    let me = Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.electorate = vec![me, b, c];
    saved.claims = vec![WorkloadId(0)];
    change(&mut saved);
    let mut bench = Bench::start_unseen(cluster, StateFileContent::Found(Box::new(saved)), BEGIN);
    bench.report(WorkloadReport::StateObserved(palisade_core::action::WorkloadRunState::Running));
    bench.unhealthy(&[]);
    bench.live_with(2_500, &[]);
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.acts.is_empty());
    bench
}

impl Bench {
    fn unhealthy(&mut self, unhealthy_probes: &[(&str, ProbeVerdict, ProbeVerdict)]) {
        let unhealthy = |(name, verdict, last): &(&str, ProbeVerdict, ProbeVerdict)| UnhealthyProbe {
            probe: ProbeId::from_name(name),
            verdict: *verdict,
            last_sample_verdict: *last,
            has_sample: true,
            reason: "no answer".to_owned(),
        };
        self.engine.handle_unhealthy_probes(unhealthy_probes.iter().map(unhealthy).collect(), Time(self.now));
        self.drain();
    }

    fn fails(&mut self, name: &str) {
        self.unhealthy(&[(name, ProbeVerdict::Failed, ProbeVerdict::Failed)]);
    }

    /// b and c live; each of b's words is changed so.
    fn live_changed(&mut self, ms: u64, change: impl Fn(&mut Heartbeat)) {
        let (b, c) = (life(1, 1), life(2, 1));
        for _ in 0..ms / 50 {
            self.wait(50);
            for member in [b, c] {
                let mut word = self.word(member, self.now * 1000, &[b, c]);
                word.max_wire_version = 3;
                word.grants =
                    [palisade_proto::message::VoteGrant { grantee: self.me(), seq: self.last_seq() }]
                        .into_iter()
                        .collect();
                if member == b {
                    change(&mut word);
                }
                self.hear(word);
            }
        }
    }

    /// These probes have failed on b.
    fn live_with(&mut self, ms: u64, failed_probes: &[&str]) {
        let failed_probes: Vec<u32> = failed_probes.iter().map(|name| ProbeId::from_name(name).0).collect();
        self.live_changed(ms, |word| word.failed_probes = failed_probes.iter().copied().collect());
    }

    fn reboots(&self) -> bool {
        self.done.iter().any(|(_, action)| matches!(action, EngineAction::Reboot { .. }))
    }
}

#[test]
fn a_host_that_cannot_serve_gives_its_workloads_away() {
    let mut bench = runs("");
    bench.unhealthy(&[("gate", ProbeVerdict::Healthy, ProbeVerdict::Failed)]);
    bench.live_with(500, &[]);
    assert_eq!(
        bench.last_heartbeat().failed_probes.as_slice(),
        [ProbeId::from_name("gate").0],
        "a first failure is told"
    );
    assert_eq!(
        (bench.last_heartbeat().health, bench.acts.len()),
        (HealthClass::Healthy, 0),
        "and is no verdict"
    );
    bench.fails("gate");
    bench.live_with(HOLD_MS - 50, &[]);
    assert_eq!(
        (bench.last_heartbeat().health, bench.acts.len()),
        (HealthClass::Degraded, 0),
        "others may fail as well"
    );
    bench.live_with(100, &[]);
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
    assert!(
        bench.last_heartbeat().health == HealthClass::Failed
            && bench.last_heartbeat().refused_workloads.contains(WorkloadId(0))
    );
    bench.report(WorkloadReport::Stopped);
    bench.live_with(500, &[]);
    assert!(
        !bench.last_heartbeat().placements.is_empty()
            && bench.last_heartbeat().placements.iter().all(|place| place.target == life(1, 1))
    );
    assert!(!bench.reboots() && bench.has_alarm("probe gate has failed on a: no answer"));
    bench.unhealthy(&[]);
    bench.live_with(100, &[]);
    assert_eq!(bench.last_heartbeat().health, HealthClass::Healthy);
    assert!(
        !bench.has_alarm("gate")
            && bench.last_heartbeat().failed_probes.is_empty()
            && bench.last_heartbeat().refused_workloads.is_empty()
    );
}

#[test]
fn a_host_fences_itself_once_the_others_have_had_their_say() {
    let mut bench = runs("");
    bench.fails("core");
    bench.live_with(HOLD_MS - 50, &[]);
    assert!(!bench.reboots());
    bench.live_with(100, &[]);
    assert!(bench.reboots());
    assert_eq!(bench.recorded(|event| matches!(event, Event::Reboots { .. })), 1);
    // The kernel did not do it: what runs is killed, nothing more is said, and the process ends.
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Kill)]);
    let said = bench.sent.len();
    bench.live_with(1_000, &[]);
    assert_eq!(bench.sent.len(), said);
}

/// SAFE-8: "never a host because half or more of the hosts fail the same probe".
#[test]
fn safe_8_a_cause_that_half_of_the_hosts_share_moves_nothing() {
    for probe in ["gate", "core"] {
        let mut bench = runs("");
        bench.fails(probe);
        bench.live_with(5_000, &[probe]);
        assert!(bench.acts.is_empty() && !bench.reboots(), "{probe}");
        assert!(bench.has_alarm("fails on 2 of 3 hosts"));
        assert_eq!(bench.last_heartbeat().health, HealthClass::Degraded);
        bench.live_with(200, &[]);
        assert!(!bench.acts.is_empty(), "{probe}: b is well again, a is not");
        assert!(!bench.has_alarm("check what they share"));
    }
}

/// SAFE-8: hosts that look at one thing by different addresses have different probes for it, and one cause. Hosts that look less often
/// are waited for.
#[test]
fn safe_8_probes_of_one_cause_fail_as_one() {
    let probe = |name: &str, on: &str, more: &str| {
        format!(
            "[[probe]]\nname = \"{name}\"\nkind = \"tcp\"\naddress = \"10.0.9.{}:1\"\non = [\"{on}\"]\nevery = \"500ms\"\n{more}\n",
            on.as_bytes()[0]
        )
    };
    for (cause, every_of_c) in
        [("cause = \"array\"\n", "500ms"), ("cause = \"array\"\n", "2s"), ("", "500ms")]
    {
        let fences = format!("{cause}on_failure = \"fence\"");
        let probes = probe("array-a", "a", &fences)
            + &probe("array-b", "b", &format!("{cause}on_failure = \"drain\""))
            + &probe("array-c", "c", &fences).replace("500ms", every_of_c);
        let mut bench = runs_from(parsed(&text(3, &probes, &[0])), |_| ());
        bench.fails("array-a");
        if !cause.is_empty() {
            bench.live_with(300, &[]);
            assert_eq!(bench.last_heartbeat().failed_probes.as_slice(), [ProbeId::from_name("array").0]);
            let waits = if every_of_c == "2s" { 3 * 2_000 - 3 * 500 } else { 0 };
            bench.live_with(HOLD_MS + waits - 350, &["array"]);
            assert!(bench.acts.is_empty() && !bench.reboots());
            bench.live_with(5_000, &["array"]);
            assert!(bench.has_alarm("probe array-a (cause: array) fails on 2 of 3 hosts"));
        } else {
            bench.live_with(500, &["array-b"]);
        }
        assert!(bench.acts.is_empty() && !bench.reboots(), "{cause}");
        bench.live_with(1_000, if cause.is_empty() { &["array-b"] } else { &[] });
        assert!(bench.reboots(), "its own cause: {cause}");
    }
}

/// What fails no more is nobody's cause, though its verdict stands until it is taken back.
#[test]
fn a_failure_that_is_seen_no_more_moves_nothing() {
    let mut bench = runs("");
    bench.fails("core");
    bench.live_with(900, &[]);
    bench.unhealthy(&[("core", ProbeVerdict::Failed, ProbeVerdict::Healthy)]);
    bench.live_with(5_000, &[]);
    assert!(bench.acts.is_empty() && !bench.reboots());
    assert_eq!(
        bench.last_heartbeat().failed_probes.as_slice(),
        [ProbeId::from_name("core").0],
        "the peers do not rely on it yet"
    );
}

/// A process that has not looked yet vouches for nothing: a peer that fails must not take it for well.
#[test]
fn who_has_not_looked_yet_ails() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::start(cluster(""), StateFileContent::Absent, BEGIN);
    bench.wait(400);
    bench.live_with(400, &[]);
    assert_eq!(bench.last_heartbeat().failed_probes.len(), 3, "what leads to nothing is not told");
    bench.unhealthy(&[]);
    bench.live_with(400, &[]);
    assert!(bench.last_heartbeat().failed_probes.is_empty());
    // Nobody is told what he could not read.
    bench.fails("gate");
    bench.live(400, &[b, c]);
    assert!(bench.last_heartbeat().failed_probes.is_empty());
}

/// SAFE-8: a peer that may not look at it, that had no room to name it, or that could not be told, vouches for nothing.
#[test]
fn safe_8_who_cannot_say_is_not_taken_for_well() {
    for untold in ["another configuration", "no room", "an older agent"] {
        let mut bench = runs("");
        bench.fails("core");
        bench.live_changed(5_000, |word| match untold {
            "another configuration" => word.config_digest = [0; 8],
            "no room" => word.failed_probes = (1..=8).collect(),
            _ => word.max_wire_version = 2,
        });
        assert!(bench.acts.is_empty() && !bench.reboots(), "{untold}");
        bench.live_with(300, &[]);
        assert!(bench.reboots(), "{untold}");
    }
}

/// SAFE-8: while nothing is known a host looks sooner than the others, and so waits until each of them has looked as often.
#[test]
fn safe_8_a_verdict_that_came_quickly_waits_for_the_others() {
    let mut bench = runs("");
    bench.unhealthy(&[("core", ProbeVerdict::Unknown, ProbeVerdict::Failed)]);
    bench.live_with(100, &[]);
    bench.fails("core");
    bench.live_with(3 * 500 + HOLD_MS - 50, &[]);
    assert!(!bench.reboots());
    bench.live_with(100, &[]);
    assert!(bench.reboots());
}

/// SAFE-5: "self-fencing never depends on it": neither on a journal that fails, nor on one that never answers.
#[test]
fn safe_5_a_host_fences_itself_although_its_journal_is_lost() {
    let mut bench = runs("");
    bench.disk_hangs = true;
    bench.engine.handle_journal_state(Some("no answer".to_owned()), Time(bench.now));
    bench.drain();
    bench.fails("core");
    bench.live_with(HOLD_MS + 50, &[]);
    assert!(bench.reboots());
}

/// SAFE-8: a host that fences itself is one more fence. The budget of three hosts is one.
#[test]
fn safe_8_a_host_fences_itself_within_the_budget_alone() {
    let window = "[fencing]\nbudget_window = \"60s\"\n";
    let mut bench = runs_from(cluster(window), |saved| saved.fence_times = vec![(life(1, 9), Time(BEGIN))]);
    bench.fails("core");
    bench.live_with(3_000, &[]);
    assert!(
        !bench.reboots()
            && bench.has_alarm("a should reboot, but ")
            && bench.has_alarm("Check a: core has failed")
    );
    assert!(bench.has_alarm("the fence budget is spent"));
    bench.live_with(60_000, &[]);
    assert!(bench.reboots(), "it is free again");
}

/// A reboot would end, for nothing, what nobody else can run: what can move is given away, and the rest stays.
#[test]
fn a_host_does_not_fence_itself_over_what_nobody_else_can_run() {
    let only_here = "[[workload]]\nid = 1\nname = \"w1\"\nhosts = [\"a\"]\n[workload.command]\n\
                     start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let cluster = parsed(&format!("{}{only_here}", text_of_cluster("")));
    let mut bench = runs_from(cluster, |saved| saved.claims.push(WorkloadId(1)));
    bench.fails("core");
    bench.live_with(3_000, &[]);
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
    assert!(!bench.reboots() && bench.has_alarm("workload w1 should leave a (core has failed"));
}

/// Anti-affinity: where its neighbour runs it could not start.
#[test]
fn nothing_is_given_to_where_its_neighbour_runs() {
    let text = text_of_cluster("").replace("name = \"w0\"\n", "name = \"w0\"\nanti_affinity = \"db\"\n");
    let neighbour = "[[workload]]\nid = 1\nname = \"w1\"\nhosts = [\"b\"]\nanti_affinity = \"db\"\n[workload.command]\n\
                     start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let mut bench = runs_from(parsed(&format!("{text}{neighbour}")), |_| ());
    let busy = |word: &mut Heartbeat| {
        word.busy_workloads.insert(WorkloadId(1));
    };
    bench.fails("gate");
    bench.live_changed(3_000, busy);
    assert!(bench.acts.is_empty() && bench.has_alarm("workload w0 should leave a"));
    bench.live_with(200, &[]);
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
}

/// Its peers keep the only word of it when its disk has failed and it has fenced itself: `why` tells the cause by it.
#[test]
fn who_leaves_ill_is_recorded_with_what_ailed_it() {
    // One that has just begun has not looked yet, and names whatever it may find.
    for (health, evidence) in [
        (
            HealthClass::Degraded,
            "the host itself reported that it left the cluster, with unhealthy probes: core",
        ),
        (HealthClass::Healthy, "the host itself reported that it left the cluster"),
    ] {
        let mut bench = runs("");
        let c = life(2, 1);
        let mut word = bench.word(c, bench.now * 1000 + 1, &[life(1, 1), c]);
        word.presence = palisade_proto::message::MemberPresence::Left;
        word.health = health;
        word.failed_probes.push(ProbeId::from_name("core").0).unwrap();
        bench.hear(word);
        let told = |event: &Event| matches!(event, Event::Dead(record::Dead { evidence: told, .. }) if told == evidence);
        assert_eq!(bench.recorded(told), 1, "{evidence}");
    }
}

/// Without this host the other one is half of the electorate: it could run nothing.
#[test]
fn a_host_whom_the_others_need_for_their_quorum_does_not_fence_itself() {
    let mut bench = runs("");
    let c = life(2, 1);
    bench.live_changed(1_500, |_| ());
    // c leaves by its own word: a and b are two, without a witness.
    let mut word = bench.word(c, bench.now * 1000 + 1, &[life(1, 1), c]);
    word.max_wire_version = 3;
    word.presence = palisade_proto::message::MemberPresence::Left;
    bench.hear(word);
    bench.fails("core");
    for _ in 0..60 {
        bench.wait(50);
        let b = life(1, 1);
        let mut word = bench.word(b, bench.now * 1000, &[b]);
        (word.max_wire_version, word.dead) = (3, [c].into_iter().collect());
        word.grants = [palisade_proto::message::VoteGrant { grantee: bench.me(), seq: bench.last_seq() }]
            .into_iter()
            .collect();
        bench.hear(word);
    }
    assert!(bench.engine.is_quorate(Time(bench.now)) && !bench.reboots());
    assert!(bench.has_alarm("a should reboot, but the other hosts would lose their quorum"));
}

/// Until it is known whether a host can serve it takes nothing that it would have to give away.
#[test]
fn what_may_have_to_be_given_away_is_not_taken() {
    let mut bench = runs("");
    bench.unhealthy(&[("core", ProbeVerdict::Unknown, ProbeVerdict::Failed)]);
    bench.live_with(300, &[]);
    assert!(bench.last_heartbeat().refused_workloads.contains(WorkloadId(0)) && bench.acts.is_empty());
    // A missing tool is no reason.
    bench.unhealthy(&[("core", ProbeVerdict::Unknown, ProbeVerdict::Unknown)]);
    bench.live_with(300, &[]);
    assert!(
        bench.last_heartbeat().refused_workloads.is_empty(),
        "{:?}",
        bench.last_heartbeat().refused_workloads
    );
    assert!(
        bench.has_alarm("probe core has no result on a"),
        "{:?}",
        bench.engine.status(Time(bench.now)).alarms
    );
}

#[test]
fn what_nobody_else_can_run_stays() {
    for name in ["failed", "refuses"] {
        for probe in ["gate", "core"] {
            let mut bench = runs("");
            bench.fails(probe);
            bench.live_changed(3_000, |word| match name {
                "failed" => word.health = HealthClass::Failed,
                _ => {
                    word.refused_workloads.insert(WorkloadId(0));
                }
            });
            assert!(bench.acts.is_empty() && !bench.reboots(), "{name} {probe}");
            assert!(bench.has_alarm("workload w0 should leave a"), "{name} {probe}");
            bench.live_with(200, &[]);
            assert!(!bench.acts.is_empty() && !bench.has_alarm("should leave a"), "{name} {probe}");
        }
    }
}

/// Staying is running there: what ends by itself on such a host is started again, as on any other, until somebody else can take it.
#[test]
fn what_stays_and_ends_by_itself_is_started_again() {
    let fails = |word: &mut Heartbeat| word.health = HealthClass::Failed;
    for drained in [false, true] {
        let mut bench = runs("");
        bench.live_changed(100, fails);
        if drained {
            let host = palisade_proto::HostId::new(0).unwrap();
            let (reason, by) = ("fans".to_owned(), "root".to_owned());
            bench
                .engine
                .handle_request(
                    OrderRequest::SetDrain { host, drain: true, reason, ordered_by: by },
                    Time(bench.now),
                )
                .unwrap();
            bench.drain();
        } else {
            bench.fails("gate");
        }
        bench.live_changed(3_000, fails);
        assert!(bench.acts.is_empty() && bench.has_alarm("workload w0 should leave a"));
        for n in 1..=2 {
            bench.report(WorkloadReport::StateObserved(palisade_core::action::WorkloadRunState::Stopped));
            bench.live_changed(500, fails);
            assert_eq!(bench.acts, vec![(WorkloadId(0), WorkloadAction::Start); n], "drained: {drained}");
            bench.report(WorkloadReport::Started);
            let placed = |event: &Event| matches!(event, Event::Placed(record::Placed { reason: because, .. }) if because.contains("ran there before"));
            assert_eq!(bench.recorded(placed), n, "said once each time");
        }
        assert!(bench.has_alarm("workload w0 should leave a"));
        // b can take it now; what has ended meanwhile is not begun here again.
        bench.report(WorkloadReport::StateObserved(palisade_core::action::WorkloadRunState::Stopped));
        bench.live_with(500, &[]);
        assert_eq!(bench.acts.len(), 2);
        assert!(
            bench.last_heartbeat().placements.iter().all(|place| place.target == life(1, 1))
                && !bench.last_heartbeat().placements.is_empty()
        );
        assert!(!bench.has_alarm("should leave a"));
    }
}

/// The coordinator knows by the host's own word what stays there: such a host refuses everything else.
#[test]
fn what_stays_on_another_host_is_placed_there() {
    let only_there = "[[workload]]\nid = 1\nname = \"w1\"\nhosts = [\"b\"]\n[workload.command]\n\
                      start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let mut bench = runs_from(parsed(&format!("{}{only_there}", text_of_cluster(""))), |_| ());
    bench.live_changed(12_000, |word| {
        word.health = HealthClass::Failed;
        word.refused_workloads.insert(WorkloadId(1));
    });
    assert!(bench.last_heartbeat().placements.is_empty() && bench.has_alarm("workload w1 runs nowhere"));
    bench.live_changed(200, |word| word.health = HealthClass::Failed);
    let place = bench.last_heartbeat().placements.first().copied().expect("it is placed");
    assert_eq!((place.workload, place.target), (WorkloadId(1), life(1, 1)));
    bench.live_changed(200, |word| {
        word.health = HealthClass::Failed;
        word.busy_workloads.insert(WorkloadId(1));
    });
    assert!(!bench.has_alarm("workload w1 runs nowhere"));
}

/// SAFE-2: without a quorum nobody could take anything, and SAFE-3 rules. b and c are heard, and vote for somebody else.
#[test]
fn safe_2_without_a_quorum_nothing_is_given_away() {
    for probe in ["gate", "core"] {
        let mut bench = runs("on_quorum_loss = \"keep\"\n");
        let (b, c) = (life(1, 1), life(2, 1));
        for round in 0..140 {
            bench.wait(50);
            for member in [b, c] {
                let mut word = bench.word(member, bench.now * 1000, &[b, c]);
                word.max_wire_version = 3;
                bench.hear(word);
            }
            if round == 40 {
                assert!(!bench.engine.is_quorate(Time(bench.now)) && bench.engine.view().len() == 3);
                bench.fails(probe);
            }
        }
        assert!(bench.acts.is_empty() && !bench.reboots(), "{probe}");
    }
}

/// "drain; if it cannot, fence itself": a process that not even a kill ends may write again.
#[test]
fn a_host_that_cannot_stop_what_it_gives_away_fences_itself() {
    let mut bench = runs("");
    bench.fails("gate");
    bench.live_with(HOLD_MS + 50, &[]);
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Stop)]);
    bench.report(WorkloadReport::StopFailed("no end".to_owned()));
    assert_eq!(bench.acts.last(), Some(&(WorkloadId(0), WorkloadAction::Kill)));
    bench.live_with(200, &[]);
    assert!(!bench.reboots(), "the kill goes on");
    bench.report(WorkloadReport::StopFailed("in the kernel".to_owned()));
    bench.live_with(200, &[]);
    assert!(bench.reboots());
}

/// A failed start may leave a process that no kill ends. Its driver says so as long as it tries.
#[test]
fn a_host_that_cannot_end_a_failed_start_fences_itself() {
    let mut bench = runs("");
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning(
        "part 2 has stopped".to_owned(),
    )));
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Start)]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Unknown("in the kernel".to_owned())));
    bench.fails("gate");
    bench.live_with(HOLD_MS + 50, &[]);
    assert!(bench.reboots());
}

#[test]
fn a_storage_concerns_those_that_need_it_alone() {
    let mut bench = runs("");
    bench.fails("disk");
    bench.live_with(5_000, &[]);
    assert!(bench.acts.is_empty());
    assert_eq!(bench.last_heartbeat().health, HealthClass::Degraded);
}

#[test]
fn a_report_is_a_report() {
    let mut bench = runs("");
    bench.fails("rack");
    bench.live_with(2_500, &[]);
    // All of them are told each time that one changes.
    bench.fails("rack");
    bench.live_with(2_500, &[]);
    assert!(bench.acts.is_empty() && !bench.reboots() && bench.has_alarm("probe rack has failed on a"));
    assert_eq!(bench.recorded(|event| matches!(event, Event::Probe { .. })), 1);
    // The reason may become another one while the verdict stands.
    let (verdict, why) = (ProbeVerdict::Failed, "no route".to_owned());
    let unhealthy = UnhealthyProbe {
        probe: ProbeId::from_name("rack"),
        verdict,
        last_sample_verdict: verdict,
        has_sample: true,
        reason: why,
    };
    bench.engine.handle_unhealthy_probes(vec![unhealthy], Time(bench.now));
    assert!(bench.has_alarm("probe rack has failed on a: no route") && !bench.has_alarm("no answer"));
}

/// The other hosts prefer healthy hosts, and a backup says nothing about the host that makes it.
#[test]
fn a_failed_backup_is_an_alarm_and_leaves_the_host_healthy() {
    let mut bench = runs(
        "[[backup]]\nname = \"x\"\ncluster = true\nrestic = { repository = \"/r\", password = { file = \"/p\" } }\n",
    );
    bench.fails("backup-x");
    bench.live_with(2_500, &[]);
    assert!(bench.has_alarm("probe backup-x has failed on a") && bench.acts.is_empty());
    assert_eq!(bench.last_heartbeat().health, HealthClass::Healthy);
}

#[test]
fn in_shadow_mode_no_host_fences_itself() {
    let mut bench = runs("[fencing]\nmode = \"shadow\"\n");
    bench.fails("core");
    bench.live_with(3_000, &[]);
    assert!(bench.acts.is_empty() && !bench.reboots());
    assert!(bench.has_alarm("Check a: core has failed: no answer"));
}

/// A host that was starved itself blames itself: in its rank, and in nothing else.
#[test]
fn a_host_that_was_not_served_ranks_itself_lower_for_a_while() {
    let mut bench = runs("");
    let before = bench.engine.quorum_until();
    bench.now += 800;
    bench.tick();
    assert_eq!(
        bench.engine.quorum_until().filter(|until| Some(*until) != before),
        None,
        "no lease is longer for it"
    );
    bench.live_with(1_000, &[]);
    assert_eq!(bench.last_heartbeat().health, HealthClass::Degraded);
    bench.live_with(10_000, &[]);
    assert_eq!(bench.last_heartbeat().health, HealthClass::Healthy);
}

/// A reload forgets what is not looked at any more, and judges the rest by the new words.
#[test]
fn a_reload_forgets_probes_that_are_gone() {
    let mut bench = runs("");
    bench.unhealthy(&[
        ("rack", ProbeVerdict::Failed, ProbeVerdict::Failed),
        ("gate", ProbeVerdict::Degraded, ProbeVerdict::Degraded),
    ]);
    let without = parsed(&text(3, "[[storage]]\nname = \"other\"\npath = \"/x\"\n", &[0]));
    bench.engine.handle_reload(without, Time(bench.now)).unwrap();
    bench.drain();
    bench.live_with(200, &[]);
    assert_eq!(bench.engine.status(Time(bench.now)).unhealthy_probes, []);
    assert!(!bench.has_alarm("rack"));
}
