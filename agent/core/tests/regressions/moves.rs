//! Tests the moves that an operator orders, and how free memory affects where a workload goes.
//!
//! A move stops the workload here. The *coordinator*, the member that chooses where workloads run, then
//! *places* it on the destination. The engine under test runs on host a, and the test plays the other hosts.

use std::collections::BTreeMap;
use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::{
    OrderRequest, RequestRefusedError, WorkloadAction, WorkloadReport, WorkloadRunState,
};
use palisade_core::persisted::{PersistedState, PreviousHost, StateFileContent};
use palisade_core::status::LocalWorkloadState;
use palisade_ladder::DeviceReading;
use palisade_proto::message::{HealthClass, Placement};
use palisade_proto::{Heartbeat, HostId, Incarnation, Time, WorkloadId};

use crate::cold_start::run_cold_start;
use crate::common::{
    Bench, HOST_A, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster, peers,
};

const WORKLOAD: WorkloadId = WorkloadId(0);

/// Returns a cluster of three hosts with these settings. Each placeholder `COMMAND` in `workloads` is
/// replaced by a `[workload.command]` table.
fn cluster_from_template(host_settings: &str, workloads: &str) -> Arc<Cluster> {
    let command = |number: usize| {
        format!("[workload.command]\nstart = [\"/s\", \"{number}\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n")
    };
    let mut text = config_text(3, "", &[]).replace("[[device]]", &format!("{host_settings}\n[[device]]"));
    for (number, part) in workloads.split("COMMAND").enumerate() {
        text += part;
        if !part.is_empty() {
            text += &command(number);
        }
    }
    parse_cluster(&text)
}

fn unrestricted_cluster() -> Arc<Cluster> {
    cluster_from_template("", "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\", \"c\"]\nCOMMAND")
}

/// Returns a test bench in which host a is the coordinator of b and c, and runs the workloads in `claims`.
fn coordinator_running(cluster: &Arc<Cluster>, claims: &[WorkloadId]) -> Bench {
    coordinator_with_peers(cluster, claims, |_| ())
}

/// Works like [`coordinator_running`], but `change` edits the heartbeats of b and c.
fn coordinator_with_peers(
    cluster: &Arc<Cluster>,
    claims: &[WorkloadId],
    change: impl Fn(&mut Heartbeat),
) -> Bench {
    let mut saved = admitted_state();
    let me =
        Bench::start_unpolled(cluster.clone(), StateFileContent::Found(Box::new(saved.clone())), START_MS)
            .me();
    saved.electorate = peers().into_iter().chain([me]).collect();
    saved.claims = claims.to_vec();
    let mut bench =
        Bench::start_unpolled(cluster.clone(), StateFileContent::Found(Box::new(saved)), START_MS);
    for workload in &cluster.workloads {
        let id = workload.id;
        let state = if claims.contains(&id) { WorkloadRunState::Running } else { WorkloadRunState::Stopped };
        bench.engine.handle_workload_report(id, WorkloadReport::StateObserved(state), Time(START_MS));
    }
    bench.process_actions();
    bench.engine.handle_unhealthy_probes(Vec::new(), Time(START_MS));
    bench.run_editing_peers(2_500, change);
    bench
}

impl Bench {
    fn move_to(&mut self, to: Option<u8>) -> Result<String, RequestRefusedError> {
        let to = to.map(|host| HostId::new(host).unwrap());
        let reason = "a new board".to_owned();
        let ordered_by = "root".to_owned();
        let outcome = self.engine.handle_request(
            OrderRequest::Move { workload: WORKLOAD, target_host: to, reason, ordered_by },
            Time(self.now),
        );
        self.process_actions();
        outcome
    }

    /// Advances the clock while b and c send heartbeats, which `change` edits.
    fn run_editing_peers(&mut self, ms: u64, change: impl Fn(&mut Heartbeat)) {
        for _ in 0..ms / 50 {
            self.advance(50);
            for member in peers() {
                let mut heartbeat = self.heartbeat_from(member, self.peer_seq(), &peers());
                heartbeat.grants = [self.peer_vote()].into_iter().collect();
                change(&mut heartbeat);
                self.receive(heartbeat);
            }
        }
    }

    /// Returns the host to which an order to move the workload is forwarded, if any.
    fn executing_host(&self) -> Option<HostId> {
        let reason = "a new board".to_owned();
        let ordered_by = "root".to_owned();
        self.engine.executing_host(
            &OrderRequest::Move { workload: WORKLOAD, target_host: None, reason, ordered_by },
            Time(self.now),
        )
    }

    /// Returns the hosts on which the engine has placed the workload.
    fn placement_targets(&self) -> Vec<Incarnation> {
        let heartbeat = self.last_heartbeat();
        // A host also lists its own workloads that do not run yet. Those entries are not placements.
        let placements = heartbeat.placements.iter().filter(|placement| {
            placement.workload == WORKLOAD && !heartbeat.busy_workloads.contains(WORKLOAD)
        });
        placements.map(|placement| placement.target).collect()
    }
}

fn busy_on(host: u8) -> impl Fn(&mut Heartbeat) {
    move |heartbeat| {
        if heartbeat.from == incarnation(host, 1) {
            heartbeat.busy_workloads.insert(WORKLOAD);
        }
    }
}

#[test]
fn a_move_stops_the_workload_and_places_it_on_the_destination() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    bench.move_to(Some(2)).unwrap();
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Stop)]);
    bench.run_with_peers(500, &peers());
    assert_eq!(bench.placement_targets(), [], "the workload is not placed while it is still stopping here");
    bench.report(WorkloadReport::Stopped);
    bench.run_with_peers(300, &peers());
    assert_eq!(
        bench.placement_targets(),
        [incarnation(HOST_C, 1)],
        "the workload goes to c, although b is the preferred host"
    );
    assert!(bench.last_heartbeat().refused_workloads.contains(WORKLOAD));
    bench.run_editing_peers(300, busy_on(2));
    assert!(
        bench.placement_targets().is_empty() && !bench.last_heartbeat().refused_workloads.contains(WORKLOAD),
        "the move is complete"
    );

    // Host c no longer reports the workload, so a may run it again.
    bench.run_with_peers(300, &peers());
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD));
}

#[test]
fn a_move_without_a_destination_uses_the_normal_placement() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    bench.move_to(None).unwrap();
    bench.report(WorkloadReport::Stopped);
    bench.run_with_peers(300, &peers());
    assert_eq!(bench.placement_targets(), [incarnation(HOST_B, 1)]);
}

/// Both peers report degraded health, but b also announces that it is about to fail. Host a produces the
/// marker for that announcement, which the test then copies into the heartbeats of b.
#[test]
fn a_degraded_host_is_preferred_to_one_that_is_about_to_fail() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    bench.engine.handle_about_to_fail(true, Time(bench.now));
    bench.run_editing_peers(300, |heartbeat| heartbeat.max_wire_version = u8::MAX);
    let about_to_fail_marker = bench.last_heartbeat().failed_probes.clone();
    bench.move_to(None).unwrap();
    let degrade = |heartbeat: &mut Heartbeat| {
        heartbeat.health = HealthClass::Degraded;
        if heartbeat.from == incarnation(HOST_B, 1) {
            heartbeat.failed_probes = about_to_fail_marker.clone();
        }
    };
    bench.run_editing_peers(100, degrade);
    bench.report(WorkloadReport::Stopped);
    bench.run_editing_peers(300, degrade);
    assert_eq!(bench.placement_targets(), [incarnation(HOST_C, 1)]);
}

/// The source host of a move asks the coordinator for a destination, and announces that it refuses to run the
/// workload itself. Without that refusal, the coordinator ignores the request.
#[test]
fn a_placement_request_counts_only_if_its_sender_refuses_the_workload() {
    for refuses in [true, false] {
        let mut bench = coordinator_with_peers(&unrestricted_cluster(), &[], busy_on(1));
        assert!(bench.placement_targets().is_empty());
        bench.run_editing_peers(100, |heartbeat| {
            if heartbeat.from == incarnation(HOST_B, 1) {
                let _ = heartbeat
                    .placements
                    .push(Placement { workload: WORKLOAD, target: incarnation(HOST_C, 1) });
                if refuses {
                    heartbeat.refused_workloads.insert(WORKLOAD);
                }
            }
        });
        let placed = if refuses { vec![incarnation(HOST_C, 1)] } else { vec![] };
        assert_eq!(
            (bench.placement_targets(), bench.last_heartbeat().busy_workloads.contains(WORKLOAD)),
            (placed, !refuses)
        );
    }
}

#[test]
fn a_move_that_this_host_cannot_carry_out_is_refused_or_forwarded() {
    let mut bench = coordinator_with_peers(&unrestricted_cluster(), &[], busy_on(1));
    let current_host = "b".to_owned();
    assert_eq!(
        bench.move_to(None),
        Err(RequestRefusedError::RunsOnOtherHost { host: current_host }),
        "only the host that runs the workload can move it"
    );
    assert_eq!(bench.executing_host(), Some(incarnation(HOST_B, 1).host), "the order is forwarded to b");
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    assert_eq!(bench.executing_host(), None);
    let assert_refused = |bench: &mut Bench, to: Option<u8>, reason: &str| {
        assert_eq!(bench.move_to(to), Err(RequestRefusedError::NoDestination { reason: reason.to_owned() }));
    };
    assert_refused(&mut bench, Some(0), "workload db already runs on a");
    const ALL_HOSTS: u8 = 9;
    let refuses = |host: u8| {
        move |heartbeat: &mut Heartbeat| {
            if host == ALL_HOSTS || heartbeat.from == incarnation(host, 1) {
                heartbeat.refused_workloads.insert(WORKLOAD);
            }
        }
    };
    bench.run_editing_peers(100, refuses(2));
    let refusal_of_c = "c reports that it cannot start workload db: see `palisade status` on c";
    assert_refused(&mut bench, Some(2), refusal_of_c);
    bench.run_editing_peers(100, refuses(ALL_HOSTS));
    assert_refused(
        &mut bench,
        None,
        &format!(
            "{}; {refusal_of_c}",
            refusal_of_c.replace("c reports", "b reports").replace("on c", "on b")
        ),
    );
    let fail_probes = |heartbeat: &mut Heartbeat| {
        heartbeat.max_wire_version = u8::MAX;
        heartbeat.health = HealthClass::Failed;
    };
    bench.run_editing_peers(100, fail_probes);
    assert_refused(&mut bench, Some(1), "a health probe fails on b: see `palisade status` on b");
    bench.drain_host(HOST_C, true).unwrap();
    assert_refused(&mut bench, Some(2), "c is drained: to end the drain, run `palisade host undrain c`");
    let only_a_and_b =
        cluster_from_template("", "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\"]\nCOMMAND");
    assert_refused(
        &mut coordinator_running(&only_a_and_b, &[WORKLOAD]),
        Some(2),
        "the configuration does not list c in `hosts` of workload db",
    );
    bench.advance(3_000);
    assert_eq!(bench.move_to(None), Err(RequestRefusedError::NotQuorate));
    assert!(
        bench.workload_actions.iter().all(|(_, action)| *action != WorkloadAction::Stop),
        "{:?}",
        bench.workload_actions
    );
}

/// A move times out after 100 s: 60 s for the stop, 30 s for the start, and 10 s for the handover.
#[test]
fn a_workload_may_run_here_again_after_its_move_has_timed_out() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    bench.move_to(Some(2)).unwrap();
    bench.report(WorkloadReport::Stopped);
    bench.run_with_peers(99_000, &peers());
    assert_eq!(
        (bench.placement_targets(), bench.last_heartbeat().refused_workloads.contains(WORKLOAD)),
        (vec![incarnation(HOST_C, 1)], true)
    );
    bench
        .run_editing_peers(2_000, |heartbeat| heartbeat.refused_workloads = [WORKLOAD].into_iter().collect());
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD));
}

const SIZED_WORKLOADS: &str = "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\", \"c\"]\nmemory = \"6GiB\"\nCOMMAND\
    [[workload]]\nid = 1\nname = \"web\"\nhosts = [\"a\", \"b\"]\nmemory = \"4GiB\"\npriority = 5\nCOMMAND\
    [[workload]]\nid = 2\nname = \"mail\"\nhosts = [\"b\", \"c\"]\nmemory = \"6GiB\"\nCOMMAND\
    [[workload]]\nid = 3\nname = \"pinned\"\nhosts = [\"a\"]\nmemory = \"1GiB\"\nCOMMAND";

/// A workload goes to a host with enough free memory. If there is none, the order of `hosts` decides.
#[test]
fn placement_prefers_a_host_with_enough_free_memory() {
    for (memory, expected) in [
        ("", incarnation(HOST_B, 1)),
        ("memory = \"8GiB\"", incarnation(HOST_C, 1)),
        ("memory = \"4GiB\"", incarnation(HOST_B, 1)),
    ] {
        let mut bench = coordinator_running(&cluster_from_template(memory, SIZED_WORKLOADS), &[WORKLOAD]);
        bench.move_to(None).unwrap();
        bench.run_editing_peers(100, |heartbeat| {
            if heartbeat.from == incarnation(HOST_B, 1) {
                heartbeat.busy_workloads.insert(WorkloadId(2));
            }
        });
        bench.report(WorkloadReport::Stopped);
        bench.run_editing_peers(300, |heartbeat| {
            if heartbeat.from == incarnation(HOST_B, 1) {
                heartbeat.busy_workloads.insert(WorkloadId(2));
            }
        });
        assert_eq!(bench.placement_targets(), [expected], "{memory}");
    }
}

/// The status lists the workloads for which no other host would have enough memory if this host failed. The
/// calculation assigns the workloads in order of priority, in addition to those that already run on each
/// host.
#[test]
fn the_status_lists_the_workloads_that_would_not_fit_elsewhere() {
    let claims = [WORKLOAD, WorkloadId(1), WorkloadId(3)];
    let stranded = |memory: &str, mail_on: u8| {
        let mut bench = coordinator_running(&cluster_from_template(memory, SIZED_WORKLOADS), &claims);
        bench.run_editing_peers(100, |heartbeat| {
            if heartbeat.from == incarnation(mail_on, 1) {
                heartbeat.busy_workloads.insert(WorkloadId(2));
            }
        });
        bench.engine.status(Time(bench.now)).stranded_workloads
    };

    // Workload `web` needs b, which leaves c for `db`. Workload `pinned` may only run on a, so it is never
    // listed.
    assert_eq!(stranded("", 1), Vec::<String>::new());
    assert_eq!(stranded("memory = \"10GiB\"", 1), Vec::<String>::new());
    assert_eq!(stranded("memory = \"8GiB\"", 1), ["web"], "mail leaves 2 GiB on b");
    assert_eq!(
        stranded("memory = \"8GiB\"", 2),
        ["db"],
        "mail goes to c and web to b, which leaves no room for db"
    );
    assert_eq!(stranded("memory = \"2GiB\"", 2), ["web", "db"]);
}

fn set_desired_state(bench: &mut Bench, should_run: bool) {
    let request = OrderRequest::SetDesiredState {
        workload: WORKLOAD,
        should_run,
        reason: "test".to_owned(),
        ordered_by: "root".to_owned(),
    };
    bench.submit(request).unwrap();
}

/// Returns a cluster in which host a is the last choice for the workload.
fn cluster_preferring_b() -> Arc<Cluster> {
    cluster_from_template("", "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"b\", \"c\", \"a\"]\nCOMMAND")
}

#[test]
fn a_service_that_has_crashed_starts_again_on_the_same_host() {
    let mut bench = coordinator_running(&cluster_preferring_b(), &[WORKLOAD]);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    bench.run_with_peers(500, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
}

#[test]
fn a_stopped_service_starts_on_the_same_host_after_an_agent_restart() {
    let mut bench = coordinator_running(&cluster_preferring_b(), &[WORKLOAD]);
    set_desired_state(&mut bench, false);
    bench.report(WorkloadReport::Stopped);
    bench.run_with_peers(500, &peers());

    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    let mut bench = Bench::start(cluster_preferring_b(), saved, bench.now);
    bench.engine.handle_unhealthy_probes(Vec::new(), Time(bench.now));
    bench.run_with_peers(2_500, &peers());
    set_desired_state(&mut bench, true);
    bench.run_with_peers(500, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
}

/// Returns the memory that the workload ran on an earlier incarnation of `host`.
fn ran_before_boot_on(host: u8, observers: &[u8]) -> BTreeMap<WorkloadId, PreviousHost> {
    let observers = observers.iter().map(|observer| HostId::new(*observer).unwrap()).collect();
    [(WORKLOAD, PreviousHost { member: incarnation(host, 99), observers })].into()
}

#[test]
fn a_returning_host_forgets_its_stopped_service_if_it_may_have_missed_a_start() {
    for (missed_orders, expected) in [(1, true), (2, false)] {
        let saved = PersistedState {
            desired_version: 1,
            stopped_by_operator: vec![WORKLOAD],
            previous_hosts: ran_before_boot_on(HOST_A, &[HOST_A]),
            ..PersistedState::new(0)
        };
        let mut bench =
            Bench::start(cluster_preferring_b(), StateFileContent::Found(Box::new(saved)), START_MS);
        bench.advance(1_000);
        bench.run_editing_peers(1_000, |heartbeat| {
            heartbeat.desired_workloads.version = 1 + missed_orders;
            heartbeat.desired_workloads.stopped.insert(WORKLOAD);
        });
        assert_eq!(bench.saved.previous_hosts.contains_key(&WORKLOAD), expected);
    }
}

#[test]
fn the_coordinator_places_a_service_on_the_member_that_ran_it_last_unless_that_is_drained() {
    let ran_on_c = |heartbeat: &mut Heartbeat| {
        heartbeat.max_wire_version = u8::MAX;
        if heartbeat.from == incarnation(HOST_C, 1) {
            heartbeat.placements.push(Placement { workload: WORKLOAD, target: heartbeat.from }).unwrap();
        }
    };
    let mut bench = coordinator_with_peers(&cluster_preferring_b(), &[], busy_on(2));
    bench.run_editing_peers(300, ran_on_c);
    assert_eq!(bench.placement_targets(), [incarnation(HOST_C, 1)]);
    bench.drain_host(HOST_C, true).unwrap();
    bench.run_editing_peers(300, ran_on_c);
    assert_eq!(bench.placement_targets(), [incarnation(HOST_B, 1)]);
}

/// Forms a new cluster in which the hosts in `announcers` believe that they ran the workload last.
fn form_cluster_after_power_failure(
    previous_hosts: BTreeMap<WorkloadId, PreviousHost>,
    announcers: &[u8],
    is_c_ready: bool,
) -> (Bench, impl Fn(&mut Heartbeat)) {
    let saved = Box::new(PersistedState { previous_hosts, ..PersistedState::new(0) });
    let mut bench = Bench::start(cluster_preferring_b(), StateFileContent::Found(saved), START_MS);
    bench.engine.handle_unhealthy_probes(Vec::new(), Time(bench.now));
    while !bench.engine.admitted() {
        assert!(bench.now < START_MS + 30_000, "no cluster was formed");
        run_cold_start(&mut bench, 100, &peers(), Some(DeviceReading::On));
    }
    let announce = move |heartbeat: &mut Heartbeat| {
        if announcers.iter().any(|host| incarnation(*host, 1) == heartbeat.from) {
            heartbeat.placements.push(Placement { workload: WORKLOAD, target: heartbeat.from }).unwrap();
        }
        if !is_c_ready && heartbeat.from == incarnation(HOST_C, 1) {
            heartbeat.refused_workloads.insert(WORKLOAD);
        }
    };
    bench.run_editing_peers(3_000, announce);
    (bench, announce)
}

#[test]
fn a_host_that_missed_a_failover_does_not_get_the_service_after_a_power_failure() {
    for (ran_on, observers, announcers, expected) in [
        (HOST_C, &[HOST_A, HOST_C][..], &[HOST_B, HOST_C][..], Some(HOST_C)),
        (HOST_A, &[HOST_A, HOST_B], &[HOST_C], None),
        // Host a has itself missed the failover.
        (HOST_A, &[HOST_A, HOST_B, HOST_C], &[HOST_C], Some(HOST_C)),
        (HOST_B, &[HOST_A, HOST_B, HOST_C], &[HOST_B, HOST_C], Some(HOST_C)),
    ] {
        let (bench, _) =
            form_cluster_after_power_failure(ran_before_boot_on(ran_on, observers), announcers, true);
        match expected {
            Some(host) => assert_eq!(bench.placement_targets(), [incarnation(host, 1)]),
            None => assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]),
        }
    }
}

#[test]
fn a_service_waits_a_minute_for_its_previous_host_to_become_ready_after_a_power_failure() {
    let previous_hosts = ran_before_boot_on(HOST_C, &[HOST_A, HOST_B, HOST_C]);
    let (mut bench, announce) = form_cluster_after_power_failure(previous_hosts, &[HOST_C], false);
    bench.run_editing_peers(50_000, &announce);
    assert_eq!(bench.placement_targets(), []);
    bench.run_editing_peers(10_000, &announce);
    assert_eq!(bench.placement_targets(), [incarnation(HOST_B, 1)]);
}

/// Reports that a file system has blocked the stop, and returns the actions that follow within a second.
fn actions_after_blocked_stop(bench: &mut Bench) -> Vec<(WorkloadId, WorkloadAction)> {
    bench.workload_actions.clear();
    bench.report(WorkloadReport::StopBlocked("/data is in use by bash (pid 7)".to_owned()));
    bench.run_with_peers(1_000, &peers());
    std::mem::take(&mut bench.workload_actions)
}

#[test]
fn a_move_that_cannot_unmount_starts_the_workload_again_and_can_be_repeated() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    bench.move_to(Some(2)).unwrap();
    assert_eq!(actions_after_blocked_stop(&mut bench), [(WORKLOAD, WorkloadAction::Start)]);
    bench.report(WorkloadReport::Started);
    bench.move_to(Some(2)).unwrap();
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Stop)]);
}

#[test]
fn a_drain_that_cannot_unmount_keeps_the_workload_and_tries_again_later() {
    let current_agents = |heartbeat: &mut Heartbeat| heartbeat.max_wire_version = u8::MAX;
    let mut bench = coordinator_with_peers(&unrestricted_cluster(), &[WORKLOAD], current_agents);
    bench.drain_host(HOST_A, true).unwrap();
    bench.run_editing_peers(500, current_agents);
    assert_eq!(actions_after_blocked_stop(&mut bench), [(WORKLOAD, WorkloadAction::Start)]);
    bench.report(WorkloadReport::Started);
    bench.run_editing_peers(290_000, current_agents);
    assert!(bench.workload_actions.is_empty() && bench.has_alarm("bash (pid 7)"));
    bench.run_editing_peers(15_000, current_agents);
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Stop)]);
}

#[test]
fn a_stop_that_cannot_unmount_starts_the_workload_again_only_after_an_order() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    set_desired_state(&mut bench, false);
    // The second stop ends the earlier parts gracefully.
    assert_eq!(actions_after_blocked_stop(&mut bench), [(WORKLOAD, WorkloadAction::Stop)]);
    assert_eq!(actions_after_blocked_stop(&mut bench), []);
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD));
    set_desired_state(&mut bench, true);
    bench.run_with_peers(500, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
}

/// Returns a test bench in which an operator has stopped the workload while a job holds its file system. The
/// first kill that follows a poll is in progress.
fn stopped_for_job() -> Bench {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    set_desired_state(&mut bench, false);
    for expected in [LocalWorkloadState::Stopping, LocalWorkloadState::Stopped] {
        bench.report(WorkloadReport::StopBlockedByJob("/data is in use by tar (pid 7)".to_owned()));
        assert_eq!(bench.engine.status(Time(bench.now)).workloads[0].local_state, expected);
    }
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning("mounted".to_owned())));
    bench
}

#[test]
fn a_file_system_that_stays_mounted_after_its_job_raises_an_alarm() {
    let mut bench = stopped_for_job();
    bench.report(WorkloadReport::StopFailed("/data is still mounted".to_owned()));
    assert!(bench.has_alarm("has not stopped completely"));
}

#[test]
fn safe_1_a_workload_that_is_stopped_for_a_job_keeps_its_claim() {
    let mut bench = stopped_for_job();
    bench.report(WorkloadReport::StopBlockedByJob("/data is still mounted".to_owned()));
    bench.run_with_peers(1_000, &peers());
    assert!(bench.last_heartbeat().busy_workloads.contains(WORKLOAD));
    assert!(!bench.has_alarm("tar (pid 7)"));

    bench.workload_actions.clear();
    set_desired_state(&mut bench, true);
    bench.run_with_peers(500, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
    assert!(!bench.has_alarm("tar (pid 7)"));
}

#[test]
fn a_service_that_cannot_unmount_after_three_failures_starts_again_after_its_backoff() {
    let mut bench = coordinator_running(&unrestricted_cluster(), &[WORKLOAD]);
    for _ in 0..2 {
        assert_eq!(actions_after_blocked_stop(&mut bench), [(WORKLOAD, WorkloadAction::Start)]);
    }
    bench.report(WorkloadReport::Started);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning("mounted".to_owned())));
    assert_eq!(actions_after_blocked_stop(&mut bench), []);
    bench.run_with_peers(10_000, &peers());
    assert_eq!(bench.workload_actions, [(WORKLOAD, WorkloadAction::Start)]);
}

#[test]
fn safe_1_a_workload_that_was_never_claimed_does_not_start_after_a_blocked_stop() {
    let mut bench = coordinator_with_peers(&unrestricted_cluster(), &[], busy_on(1));
    assert_eq!(actions_after_blocked_stop(&mut bench), []);
    bench.report(WorkloadReport::StateObserved(WorkloadRunState::PartlyRunning("mounted".to_owned())));
    assert_eq!(actions_after_blocked_stop(&mut bench), []);
}
