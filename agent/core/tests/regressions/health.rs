//! Tests how a host reacts when its own health probes fail. `self_fencing.rs` uses the same fixtures.
//!
//! Depending on the probe's `on_failure`, the host only reports the failure, hands its workloads to other
//! hosts, or reboots. A probe gets its *verdict*, such as healthy or failed, after several samples in a row
//! with the same result. The host does nothing if half of the hosts fail the same probe, because the cause is
//! then probably shared (SAFE-8).
//!
//! The engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-8, or the test prefix `safe_8`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_config::{Cluster, ProbeId};
use palisade_core::action::{EngineAction, OrderRequest, WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::health::{ProbeVerdict, UnhealthyProbe};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_core::record::{self, Event};
use palisade_proto::message::{HealthClass, MemberPresence};
use palisade_proto::{Heartbeat, HostId, Time, WorkloadId};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster, peers,
};

/// How long a host waits after a failed verdict before it acts. Within this time, each peer either reports
/// its own probe results or is declared unreachable.
pub(crate) const PEER_REPORT_WAIT_MS: u64 = 1_020;

/// Returns a cluster of hosts a, b and c with four probes: `gate` drains the host, `core` reboots it, `rack`
/// only reports, and `disk` checks a storage that no workload needs. Hosts a and b may run workload 0.
pub(crate) fn cluster_with_probes(extra_config: &str) -> Arc<Cluster> {
    parse_cluster(&config_with_probes(extra_config))
}

pub(crate) fn config_with_probes(extra_config: &str) -> String {
    let probe =
        |name: &str, settings: &str| format!("[[probe]]\nname = \"{name}\"\nevery = \"500ms\"\n{settings}\n");
    let tcp = "kind = \"tcp\"\naddress = \"10.0.9.1:1\"";
    let probes = probe("gate", &format!("{tcp}\non_failure = \"drain\""))
        + &probe("core", &format!("{tcp}\non_failure = \"fence\""))
        + &probe("rack", &format!("{tcp}\non_failure = \"report\""))
        + "[[storage]]\nname = \"other\"\npath = \"/x\"\n"
        + &probe("disk", "kind = \"storage\"\nstorage = \"other\"\non_failure = \"drain\"");
    config_text(3, &format!("{extra_config}{probes}"), &[0])
}

/// Returns a test bench in which host a is a healthy member of a cluster with b and c, and runs workload 0.
pub(crate) fn healthy_member(extra_config: &str) -> Bench {
    healthy_member_of(cluster_with_probes(extra_config), |_| ())
}

/// Works like [`healthy_member`] for any cluster. `change` edits the saved state first.
pub(crate) fn healthy_member_of(cluster: Arc<Cluster>, change: impl Fn(&mut PersistedState)) -> Bench {
    let [b, c] = peers();
    let mut saved = admitted_state();
    let me =
        Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    saved.claims = vec![WorkloadId(0)];
    change(&mut saved);
    let mut bench = Bench::start_unpolled(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Running));
    bench.report_probes(&[]);
    bench.run_with_failures_on_b(2_500, &[]);
    assert!(bench.engine.is_quorate(Time(bench.now)) && bench.workload_actions.is_empty());
    bench
}

impl Bench {
    /// Reports all unhealthy probes, each with its name, its verdict and the result of its last sample.
    pub(crate) fn report_probes(&mut self, unhealthy_probes: &[(&str, ProbeVerdict, ProbeVerdict)]) {
        let unhealthy = |(name, verdict, last_sample): &(&str, ProbeVerdict, ProbeVerdict)| UnhealthyProbe {
            probe: ProbeId::from_name(name),
            verdict: *verdict,
            last_sample_verdict: *last_sample,
            has_sample: true,
            reason: "no answer".to_owned(),
        };
        self.engine.handle_unhealthy_probes(unhealthy_probes.iter().map(unhealthy).collect(), Time(self.now));
        self.process_actions();
    }

    pub(crate) fn fail_probe(&mut self, name: &str) {
        self.report_probes(&[(name, ProbeVerdict::Failed, ProbeVerdict::Failed)]);
    }

    /// Advances the clock while b and c send heartbeats. `change` edits those of b.
    pub(crate) fn run_editing_b(&mut self, ms: u64, change: impl Fn(&mut Heartbeat)) {
        let [b, c] = peers();
        for _ in 0..ms / 50 {
            self.advance(50);
            for member in [b, c] {
                let mut heartbeat = self.heartbeat_from(member, self.peer_seq(), &[b, c]);
                heartbeat.max_wire_version = 3;
                heartbeat.grants = [self.peer_vote()].into_iter().collect();
                if member == b {
                    change(&mut heartbeat);
                }
                self.receive(heartbeat);
            }
        }
    }

    /// Advances the clock while b reports that these probes have failed.
    pub(crate) fn run_with_failures_on_b(&mut self, ms: u64, failed_probes: &[&str]) {
        let failed_probes: Vec<u32> = failed_probes.iter().map(|name| ProbeId::from_name(name).0).collect();
        self.run_editing_b(ms, |heartbeat| heartbeat.failed_probes = failed_probes.iter().copied().collect());
    }

    pub(crate) fn has_rebooted(&self) -> bool {
        self.actions.iter().any(|(_, action)| matches!(action, EngineAction::Reboot { .. }))
    }
}

#[test]
fn a_host_with_a_failed_probe_hands_over_its_workloads() {
    let mut bench = healthy_member("");
    bench.report_probes(&[("gate", ProbeVerdict::Healthy, ProbeVerdict::Failed)]);
    bench.run_with_failures_on_b(500, &[]);
    assert_eq!(
        bench.last_heartbeat().failed_probes.as_slice(),
        [ProbeId::from_name("gate").0],
        "the first failed sample is announced"
    );
    assert_eq!(
        (bench.last_heartbeat().health, bench.workload_actions.len()),
        (HealthClass::Healthy, 0),
        "a single failed sample does not change the host's health"
    );
    bench.fail_probe("gate");
    bench.run_with_failures_on_b(PEER_REPORT_WAIT_MS - 50, &[]);
    assert_eq!(
        (bench.last_heartbeat().health, bench.workload_actions.len()),
        (HealthClass::Degraded, 0),
        "the host waits in case the probe fails on other hosts too"
    );
    bench.run_with_failures_on_b(100, &[]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
    assert!(
        bench.last_heartbeat().health == HealthClass::Failed
            && bench.last_heartbeat().refused_workloads.contains(WorkloadId(0))
    );
    bench.report(WorkloadReport::Stopped);
    bench.run_with_failures_on_b(500, &[]);
    assert!(
        !bench.last_heartbeat().placements.is_empty()
            && bench
                .last_heartbeat()
                .placements
                .iter()
                .all(|placement| placement.target == incarnation(HOST_B, 1))
    );
    assert!(!bench.has_rebooted() && bench.has_alarm("probe gate has failed on a: no answer"));
    bench.report_probes(&[]);
    bench.run_with_failures_on_b(100, &[]);
    assert_eq!(bench.last_heartbeat().health, HealthClass::Healthy);
    assert!(
        !bench.has_alarm("gate")
            && bench.last_heartbeat().failed_probes.is_empty()
            && bench.last_heartbeat().refused_workloads.is_empty()
    );
}

/// A probe that fails on half of the hosts or more points to a shared cause, which a move would not cure
/// (SAFE-8).
#[test]
fn safe_8_no_workload_moves_if_a_probe_fails_on_half_of_the_hosts() {
    for probe in ["gate", "core"] {
        let mut bench = healthy_member("");
        bench.fail_probe(probe);
        bench.run_with_failures_on_b(5_000, &[probe]);
        assert!(bench.workload_actions.is_empty() && !bench.has_rebooted(), "{probe}");
        assert!(bench.has_alarm("fails on 2 of 3 hosts"));
        assert_eq!(bench.last_heartbeat().health, HealthClass::Degraded);
        bench.run_with_failures_on_b(200, &[]);
        assert!(!bench.workload_actions.is_empty(), "{probe}: b has recovered, but a has not");
        assert!(!bench.has_alarm("check what they share"));
    }
}

/// Hosts that check one device by different addresses have different probes with a common `cause`. These
/// count as one probe, and a host waits for the peers that check less often (SAFE-8).
#[test]
fn safe_8_probes_with_the_same_cause_count_as_one() {
    let probe = |name: &str, host: &str, settings: &str| {
        format!(
            "[[probe]]\nname = \"{name}\"\nkind = \"tcp\"\naddress = \"10.0.9.{}:1\"\non = [\"{host}\"]\nevery = \"500ms\"\n{settings}\n",
            host.as_bytes()[0]
        )
    };
    for (cause, interval_on_c) in
        [("cause = \"array\"\n", "500ms"), ("cause = \"array\"\n", "2s"), ("", "500ms")]
    {
        let fence_settings = format!("{cause}on_failure = \"fence\"");
        let probes = probe("array-a", "a", &fence_settings)
            + &probe("array-b", "b", &format!("{cause}on_failure = \"drain\""))
            + &probe("array-c", "c", &fence_settings).replace("500ms", interval_on_c);
        let mut bench = healthy_member_of(parse_cluster(&config_text(3, &probes, &[0])), |_| ());
        bench.fail_probe("array-a");
        if !cause.is_empty() {
            bench.run_with_failures_on_b(300, &[]);
            assert_eq!(bench.last_heartbeat().failed_probes.as_slice(), [ProbeId::from_name("array").0]);
            let extra_wait_ms = if interval_on_c == "2s" { 3 * 2_000 - 3 * 500 } else { 0 };
            bench.run_with_failures_on_b(PEER_REPORT_WAIT_MS + extra_wait_ms - 350, &["array"]);
            assert!(bench.workload_actions.is_empty() && !bench.has_rebooted());
            bench.run_with_failures_on_b(5_000, &["array"]);
            assert!(bench.has_alarm("probe array-a (cause: array) fails on 2 of 3 hosts"));
        } else {
            bench.run_with_failures_on_b(500, &["array-b"]);
        }
        assert!(bench.workload_actions.is_empty() && !bench.has_rebooted(), "{cause}");
        bench.run_with_failures_on_b(1_000, if cause.is_empty() { &["array-b"] } else { &[] });
        assert!(bench.has_rebooted(), "the host reboots for a cause that is not shared: {cause}");
    }
}

/// The probe's last sample has succeeded, although its verdict stays `Failed` for a few more samples.
#[test]
fn no_workload_moves_while_a_probe_is_recovering() {
    let mut bench = healthy_member("");
    bench.fail_probe("core");
    bench.run_with_failures_on_b(900, &[]);
    bench.report_probes(&[("core", ProbeVerdict::Failed, ProbeVerdict::Healthy)]);
    bench.run_with_failures_on_b(5_000, &[]);
    assert!(bench.workload_actions.is_empty() && !bench.has_rebooted());
    assert_eq!(
        bench.last_heartbeat().failed_probes.as_slice(),
        [ProbeId::from_name("core").0],
        "a recovering probe is still announced as failed"
    );
}

/// If a host without results announced its probes as healthy, a peer whose probe fails would wrongly conclude
/// that the fault is local to that peer.
#[test]
fn a_host_announces_its_probes_as_failed_until_it_has_results() {
    let [b, c] = peers();
    let mut bench = Bench::start(cluster_with_probes(""), StateFileContent::Absent, START_MS);
    bench.advance(400);
    bench.run_with_failures_on_b(400, &[]);
    assert_eq!(
        bench.last_heartbeat().failed_probes.len(),
        3,
        "a probe that triggers no action is not announced"
    );
    bench.report_probes(&[]);
    bench.run_with_failures_on_b(400, &[]);
    assert!(bench.last_heartbeat().failed_probes.is_empty());

    // Failed probes are not announced while a member is too old to read them.
    bench.fail_probe("gate");
    bench.run_with_peers(400, &[b, c]);
    assert!(bench.last_heartbeat().failed_probes.is_empty());
}

/// The workload could not start on b while the other workload of its `anti_affinity` group runs there.
#[test]
fn a_workload_is_not_handed_over_if_that_would_violate_its_anti_affinity() {
    let text = config_with_probes("").replace("name = \"w0\"\n", "name = \"w0\"\nanti_affinity = \"db\"\n");
    let neighbour = "[[workload]]\nid = 1\nname = \"w1\"\nhosts = [\"b\"]\nanti_affinity = \"db\"\n[workload.command]\n\
                     start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let mut bench = healthy_member_of(parse_cluster(&format!("{text}{neighbour}")), |_| ());
    let runs_neighbour = |heartbeat: &mut Heartbeat| {
        heartbeat.busy_workloads.insert(WorkloadId(1));
    };
    bench.fail_probe("gate");
    bench.run_editing_b(3_000, runs_neighbour);
    assert!(bench.workload_actions.is_empty() && bench.has_alarm("workload w0 should leave a"));
    bench.run_with_failures_on_b(200, &[]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Stop)]);
}

/// If the host's disk has failed, the records of its peers are the only source from which `palisade why` can
/// explain the cause.
#[test]
fn the_failed_probes_of_a_leaving_host_are_recorded() {
    // A host that has just started lists every probe that has no result yet as failed. The list is therefore
    // ignored if the host reports itself as healthy.
    for (health, evidence) in [
        (
            HealthClass::Degraded,
            "the host itself reported that it left the cluster, with unhealthy probes: core",
        ),
        (HealthClass::Healthy, "the host itself reported that it left the cluster"),
    ] {
        let mut bench = healthy_member("");
        let c = incarnation(HOST_C, 1);
        let mut heartbeat = bench.heartbeat_from(c, bench.peer_seq() + 1, &[incarnation(HOST_B, 1), c]);
        heartbeat.presence = MemberPresence::Left;
        heartbeat.health = health;
        heartbeat.failed_probes.push(ProbeId::from_name("core").0).unwrap();
        bench.receive(heartbeat);
        let is_expected = |event: &Event| {
            matches!(event, Event::Dead(record::Dead { evidence: actual, .. })
                if actual == evidence)
        };
        assert_eq!(bench.count_events(is_expected), 1, "{evidence}");
    }
}

/// Until the probe has a verdict, the host takes no workload that it might have to hand over again.
#[test]
fn a_host_refuses_workloads_while_a_failing_probe_has_no_verdict() {
    let mut bench = healthy_member("");
    bench.report_probes(&[("core", ProbeVerdict::Unknown, ProbeVerdict::Failed)]);
    bench.run_with_failures_on_b(300, &[]);
    assert!(
        bench.last_heartbeat().refused_workloads.contains(WorkloadId(0)) && bench.workload_actions.is_empty()
    );

    // A probe without any result, for example because its tool is missing, is no reason to refuse a workload.
    bench.report_probes(&[("core", ProbeVerdict::Unknown, ProbeVerdict::Unknown)]);
    bench.run_with_failures_on_b(300, &[]);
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

/// The host waits for its peers' results before it hands workloads over, and must not attract any meanwhile.
#[test]
fn a_host_refuses_workloads_before_its_failure_is_actionable_unless_no_other_host_accepts() {
    for (health_of_b, is_refused) in [(HealthClass::Healthy, true), (HealthClass::Failed, false)] {
        let mut bench = healthy_member("");
        bench.fail_probe("gate");
        bench.run_editing_b(PEER_REPORT_WAIT_MS / 2, |heartbeat| heartbeat.health = health_of_b);
        assert!(bench.workload_actions.is_empty());
        assert_eq!(bench.last_heartbeat().refused_workloads.contains(WorkloadId(0)), is_refused);
    }
}

#[test]
fn a_workload_stays_on_a_failed_host_if_no_other_host_can_run_it() {
    for case in ["failed", "refuses"] {
        for probe in ["gate", "core"] {
            let mut bench = healthy_member("");
            bench.fail_probe(probe);
            bench.run_editing_b(3_000, |heartbeat| match case {
                "failed" => heartbeat.health = HealthClass::Failed,
                _ => {
                    heartbeat.refused_workloads.insert(WorkloadId(0));
                }
            });
            assert!(bench.workload_actions.is_empty() && !bench.has_rebooted(), "{case} {probe}");
            assert!(bench.has_alarm("workload w0 should leave a"), "{case} {probe}");
            bench.run_with_failures_on_b(200, &[]);
            assert!(
                !bench.workload_actions.is_empty() && !bench.has_alarm("should leave a"),
                "{case} {probe}"
            );
        }
    }
}

/// A workload that has to stay on a failed or drained host is restarted there like any other, until another
/// host can take it.
#[test]
fn a_workload_that_cannot_move_is_restarted_in_place_when_it_exits() {
    let b_has_failed = |heartbeat: &mut Heartbeat| heartbeat.health = HealthClass::Failed;
    for drained in [false, true] {
        let mut bench = healthy_member("");
        bench.run_editing_b(100, b_has_failed);
        if drained {
            let host = HostId::new(0).unwrap();
            let reason = "fans".to_owned();
            let ordered_by = "root".to_owned();
            bench
                .engine
                .handle_request(
                    OrderRequest::SetDrain { host, drain: true, reason, ordered_by },
                    Time(bench.now),
                )
                .unwrap();
            bench.process_actions();
        } else {
            bench.fail_probe("gate");
        }
        bench.run_editing_b(3_000, b_has_failed);
        assert!(bench.workload_actions.is_empty() && bench.has_alarm("workload w0 should leave a"));
        for start_count in 1..=2 {
            bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
            bench.run_editing_b(500, b_has_failed);
            assert_eq!(
                bench.workload_actions,
                vec![(WorkloadId(0), WorkloadAction::Start); start_count],
                "drained: {drained}"
            );
            bench.report(WorkloadReport::Started);
            let is_placed_here_again = |event: &Event| {
                matches!(event, Event::Placed(record::Placed { reason, .. })
                    if reason.contains("ran there before"))
            };
            assert_eq!(
                bench.count_events(is_placed_here_again),
                start_count,
                "each placement is recorded once"
            );
        }
        assert!(bench.has_alarm("workload w0 should leave a"));
        // Host b can take the workload now, so it is not restarted here when it ends again.
        bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        bench.run_with_failures_on_b(500, &[]);
        assert_eq!(bench.workload_actions.len(), 2);
        assert!(
            bench
                .last_heartbeat()
                .placements
                .iter()
                .all(|placement| placement.target == incarnation(HOST_B, 1))
                && !bench.last_heartbeat().placements.is_empty()
        );
        assert!(!bench.has_alarm("should leave a"));
    }
}

/// A failed host refuses all workloads except those that have to stay on it. The coordinator, which assigns
/// workloads to hosts, may therefore choose a failed host that does not refuse the workload.
#[test]
fn the_coordinator_places_a_workload_on_a_failed_host_that_does_not_refuse_it() {
    let only_on_b = "[[workload]]\nid = 1\nname = \"w1\"\nhosts = [\"b\"]\n[workload.command]\n\
                      start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n";
    let mut bench =
        healthy_member_of(parse_cluster(&format!("{}{only_on_b}", config_with_probes(""))), |_| ());
    bench.run_editing_b(12_000, |heartbeat| {
        heartbeat.health = HealthClass::Failed;
        heartbeat.refused_workloads.insert(WorkloadId(1));
    });
    assert!(bench.last_heartbeat().placements.is_empty() && bench.has_alarm("workload w1 runs nowhere"));
    bench.run_editing_b(200, |heartbeat| heartbeat.health = HealthClass::Failed);
    let placement = bench.last_heartbeat().placements.first().copied().expect("the workload is placed");
    assert_eq!((placement.workload, placement.target), (WorkloadId(1), incarnation(HOST_B, 1)));
    bench.run_editing_b(200, |heartbeat| {
        heartbeat.health = HealthClass::Failed;
        heartbeat.busy_workloads.insert(WorkloadId(1));
    });
    assert!(!bench.has_alarm("workload w1 runs nowhere"));
}

/// Without a quorum, no other host could take the workload (SAFE-2), and `on_quorum_loss` decides what
/// happens to it (SAFE-3). Hosts b and c are heard, but do not vote for a.
#[test]
fn safe_2_a_host_without_a_quorum_hands_over_nothing() {
    for probe in ["gate", "core"] {
        let mut bench = healthy_member("on_quorum_loss = \"keep\"\n");
        let [b, c] = peers();
        for round in 0..140 {
            bench.advance(50);
            for member in [b, c] {
                let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &[b, c]);
                heartbeat.max_wire_version = 3;
                bench.receive(heartbeat);
            }
            if round == 40 {
                assert!(!bench.engine.is_quorate(Time(bench.now)) && bench.engine.view().len() == 3);
                bench.fail_probe(probe);
            }
        }
        assert!(bench.workload_actions.is_empty() && !bench.has_rebooted(), "{probe}");
    }
}

#[test]
fn a_failed_storage_does_not_move_workloads_that_do_not_use_it() {
    let mut bench = healthy_member("");
    bench.fail_probe("disk");
    bench.run_with_failures_on_b(5_000, &[]);
    assert!(bench.workload_actions.is_empty());
    assert_eq!(bench.last_heartbeat().health, HealthClass::Degraded);
}

#[test]
fn a_workload_that_cannot_unmount_does_not_start_again_on_its_failed_storage() {
    let config = config_with_probes("").replace("[[workload]]\n", "[[workload]]\nstorage = [\"other\"]\n");
    let mut bench = healthy_member_of(parse_cluster(&config), |_| ());
    bench.fail_probe("disk");
    bench.run_with_failures_on_b(5_000, &[]);
    assert_eq!(std::mem::take(&mut bench.workload_actions), [(WorkloadId(0), WorkloadAction::Stop)]);

    bench.report(WorkloadReport::StopBlocked("/x is in use by bash (pid 7)".to_owned()));
    bench.run_with_failures_on_b(2_000, &[]);
    assert!(!bench.workload_actions.contains(&(WorkloadId(0), WorkloadAction::Start)));
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning("mounted".to_owned())));
    bench.report(WorkloadReport::StopFailed("/x is in use".to_owned()));
    bench.run_with_failures_on_b(2_000, &[]);
    assert!(bench.has_rebooted(), "only a reboot releases the workload for another host");
}

#[test]
fn a_report_only_probe_raises_an_alarm_and_moves_no_workload() {
    let mut bench = healthy_member("");
    bench.fail_probe("rack");
    bench.run_with_failures_on_b(2_500, &[]);

    // The daemon reports all unhealthy probes whenever one changes. The repetition must not be recorded.
    bench.fail_probe("rack");
    bench.run_with_failures_on_b(2_500, &[]);
    assert!(
        bench.workload_actions.is_empty()
            && !bench.has_rebooted()
            && bench.has_alarm("probe rack has failed on a")
    );
    assert_eq!(bench.count_events(|event| matches!(event, Event::Probe { .. })), 1);

    // The alarm's message is updated when the reason changes, even if the verdict stays the same.
    let verdict = ProbeVerdict::Failed;
    let reason = "no route".to_owned();
    let unhealthy = UnhealthyProbe {
        probe: ProbeId::from_name("rack"),
        verdict,
        last_sample_verdict: verdict,
        has_sample: true,
        reason,
    };
    bench.engine.handle_unhealthy_probes(vec![unhealthy], Time(bench.now));
    assert!(bench.has_alarm("probe rack has failed on a: no route") && !bench.has_alarm("no answer"));
}

/// A failed backup does not mean that the host is faulty. If the host counted as degraded, it would
/// needlessly be avoided when workloads are placed.
#[test]
fn a_failed_backup_raises_an_alarm_and_leaves_the_host_healthy() {
    let mut bench = healthy_member(
        "[[backup]]\nname = \"x\"\ncluster = true\nrestic = { repository = \"/r\", password = { file = \"/p\" } }\n",
    );
    bench.fail_probe("backup-x");
    bench.run_with_failures_on_b(2_500, &[]);
    assert!(bench.has_alarm("probe backup-x has failed on a") && bench.workload_actions.is_empty());
    assert_eq!(bench.last_heartbeat().health, HealthClass::Healthy);
}

/// The agent wakes up much later than it asked to. The host is reported as degraded, and nothing else
/// changes.
#[test]
fn a_host_whose_agent_was_stalled_is_degraded_for_a_while() {
    let mut bench = healthy_member("");
    let before = bench.engine.quorum_until();
    bench.now += 800;
    bench.tick();
    assert_eq!(
        bench.engine.quorum_until().filter(|until| Some(*until) != before),
        None,
        "a stall does not extend any lease"
    );
    bench.run_with_failures_on_b(1_000, &[]);
    assert_eq!(bench.last_heartbeat().health, HealthClass::Degraded);
    bench.run_with_failures_on_b(10_000, &[]);
    assert_eq!(bench.last_heartbeat().health, HealthClass::Healthy);
}

#[test]
fn a_reload_forgets_removed_probes() {
    let mut bench = healthy_member("");
    bench.report_probes(&[
        ("rack", ProbeVerdict::Failed, ProbeVerdict::Failed),
        ("gate", ProbeVerdict::Degraded, ProbeVerdict::Degraded),
    ]);
    let cluster_without_probes =
        parse_cluster(&config_text(3, "[[storage]]\nname = \"other\"\npath = \"/x\"\n", &[0]));
    bench.engine.handle_reload(cluster_without_probes, Time(bench.now)).unwrap();
    bench.process_actions();
    bench.run_with_failures_on_b(200, &[]);
    assert_eq!(bench.engine.status(Time(bench.now)).unhealthy_probes, []);
    assert!(!bench.has_alarm("rack"));
}
