//! Tests which changes of the configuration a running agent accepts, and how they take effect.
//!
//! No change may let a workload run on two hosts. A host is *busy* with a workload while that workload may be
//! running there, and no other host starts it meanwhile. The engine under test runs on host a, and the test
//! plays the other hosts.
//!
//! A tag such as SAFE-1, or the test prefix `safe_1`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::sync::Arc;

use palisade_config::Cluster;
use palisade_core::action::{WorkloadAction, WorkloadReport};
use palisade_core::persisted::{PersistedState, SavedDeath, StateFileContent};
use palisade_ladder::{DeviceError, DeviceId};
use palisade_proto::message::Placement;
use palisade_proto::{HostId, Time, WorkloadId};

use crate::common::{
    Bench, HOST_B, HOST_C, START_MS, admitted_state, config_text, incarnation, parse_cluster, peers,
};

/// If the workload's definition changed, the old program would keep running unnoticed alongside the new one
/// (SAFE-1).
#[test]
fn a_reload_cannot_redefine_a_running_workload() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    assert_eq!(bench.workload_actions, [(WorkloadId(0), WorkloadAction::Start)]);
    bench.engine.handle_workload_report(WorkloadId(0), WorkloadReport::Started, Time(bench.now));
    let changed = config_text(3, "", &[0]).replacen("start = [\"/s\", \"0\"]", "start = [\"/other\"]", 1);
    let refused = bench.engine.handle_reload(parse_cluster(&changed), Time(bench.now)).unwrap_err();
    assert!(refused.contains("palisade workload stop"), "{refused}");
}

/// The new configuration moves the start command of workload 0 to workload 1, while b still runs workload 0.
/// If host a accepted that, it could start the same program a second time (SAFE-1).
#[test]
fn safe_1_a_reload_cannot_reassign_a_command_that_runs_on_another_host() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    let new = config_text(3, "", &[0, 1]).replace("[\"/s\", \"0\"]", "[\"/other\"]");
    let new = parse_cluster(&new.replace("[\"/s\", \"1\"]", "[\"/s\", \"0\"]"));
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b, c]);
    heartbeat.busy_workloads.insert(WorkloadId(0));
    bench.receive(heartbeat.clone());
    let refused = bench.engine.handle_reload(Arc::clone(&new), Time(bench.now)).unwrap_err();
    assert!(refused.contains("but b runs the old workload: first run `palisade workload stop`"), "{refused}");

    // Host b now reports that it is busy with the workload but not running it. Every host does that while it
    // polls a changed workload, so the reload is accepted.
    bench.advance(50);
    heartbeat.seq = bench.peer_seq();
    heartbeat.placements = [Placement { workload: WorkloadId(0), target: b }].into_iter().collect();
    bench.receive(heartbeat);
    assert_eq!(bench.engine.handle_reload(new, Time(bench.now)), Ok(()));
}

/// An agent is restarted, by hand or by an upgrade, after its configuration file was changed.
#[test]
fn safe_1_a_restart_cannot_redefine_a_running_workload() {
    let mut bench = Bench::new(3, "", &peers());
    let changed = parse_cluster(&config_text(3, "", &[0]).replacen(
        "start = [\"/s\", \"0\"]",
        "start = [\"/other\"]",
        1,
    ));
    let old = Arc::clone(&bench.cluster);
    assert_eq!(
        bench.saved.check_config_change(&old, &changed),
        Ok(()),
        "the workload is not running on this host"
    );
    bench.run_with_peers(2_500, &peers());
    assert_eq!(
        (bench.saved.check_config_change(&old, &old), &*bench.saved.claims),
        (Ok(()), &[WorkloadId(0)][..])
    );
    let refused = bench.saved.check_config_change(&old, &changed).unwrap_err();
    assert!(refused.contains("palisade workload stop"), "{refused}");
    assert_eq!(
        PersistedState { has_left: true, ..bench.saved.clone() }.check_config_change(&old, &changed),
        Ok(())
    );
}

/// If all heartbeat addresses (`links`) of a member could change at once, a typo would make the member
/// unreachable, and its peers would fence it.
#[test]
fn a_reload_must_keep_at_least_one_address_of_each_member() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let with_links = |links: &str| config_text(3, "", &[0]).replacen("links = [\"10.0.0.1:7411\"]", links, 1);
    let refused = bench
        .engine
        .handle_reload(parse_cluster(&with_links("links = [\"10.0.0.11:7411\"]")), Time(bench.now));
    assert!(refused.unwrap_err().starts_with("all `links` of a were changed at once"));
    let old_and_new = with_links("links = [\"10.0.0.11:7411\", \"10.0.0.1:7411\"]");
    assert_eq!(bench.engine.handle_reload(parse_cluster(&old_and_new), Time(bench.now)), Ok(()));
}

/// The edit of a rejected push stays in the file. If a restarted agent used it, the agent would lose contact
/// with a healthy member, and fence it.
#[test]
fn a_restart_rejects_the_same_changes_to_members_as_a_reload() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let old = Arc::clone(&bench.cluster);
    let with_new_link = config_text(3, "", &[0]).replacen("10.0.0.3:7411", "10.0.0.33:7411", 1);
    for text in [with_new_link, config_text(2, "", &[0])] {
        let new = parse_cluster(&text);
        let rejection = bench.engine.handle_reload(Arc::clone(&new), Time(bench.now)).unwrap_err();
        assert_eq!(bench.saved.check_config_change(&old, &new), Err(rejection));

        let mut after_death = bench.saved.clone();
        after_death.dead.push(SavedDeath { incarnation: c, learned_at: Time(bench.now), was_fenced: true });
        assert_eq!(after_death.check_config_change(&old, &new), Ok(()));
    }
}

/// Two workloads with the same start command would run one service on two hosts (SAFE-1). An earlier release
/// accepted such a file, so the agent still starts with it, but runs neither workload.
#[test]
fn safe_1_workloads_with_the_same_start_command_are_not_started() {
    let [b, c] = peers();
    let duplicated = config_text(3, "", &[0, 1]).replace("[\"/s\", \"1\"]", "[\"/s\", \"0\"]");
    let cluster = parse_cluster(&duplicated);
    assert!(cluster.hazards[0].error().to_string().contains("this start command is already used in line"));
    let mut saved = admitted_state();
    let me =
        Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), START_MS).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), START_MS);
    bench.run_with_peers(3_000, &[b, c]);
    assert!(
        bench.workload_actions.is_empty() && bench.last_heartbeat().refused_workloads.contains(WorkloadId(1))
    );
    assert!(
        bench.has_alarm("workload w0 is not started: this start command")
            && bench.engine.is_quorate(Time(bench.now))
    );
}

/// The fence device and the links of a removed host are never tested again, so the reload has to clear its
/// alarms. Otherwise they would stay until the agent restarts.
#[test]
fn alarms_about_a_host_end_when_it_is_removed_from_the_configuration() {
    let [b, c] = peers();
    let mut bench = Bench::new(4, "", &[b, c]);
    bench.run_with_peers(2_000, &[b, c]);
    let unreachable = || Err(DeviceError::Unreachable { error: "no route".to_owned() });
    for device in [1, 3] {
        bench.engine.handle_fence_path_test(DeviceId(device), unreachable(), Time(bench.now));
    }
    bench.engine.handle_silent_links(HostId::new(3).unwrap(), 1, Time(bench.now));
    bench.process_actions();
    for alarm in ["bmc-b", "bmc-d", "d is unreachable on link 1"] {
        assert!(bench.has_alarm(alarm), "{alarm}");
    }
    bench.engine.handle_reload(parse_cluster(&config_text(3, "", &[0])), Time(bench.now)).unwrap();
    bench.process_actions();
    assert!(bench.has_alarm("bmc-b"), "the alarm stays for a host that is still configured");
    assert!(!bench.has_alarm("bmc-d") && !bench.has_alarm("d is unreachable"));
}

/// Returns a cluster in which workload 0 consists of two parts: a command and a virtual IP.
fn with_address() -> Arc<Cluster> {
    let parts = config_text(3, "", &[0])
        .replace("[workload.command]", "[[workload.parts]]\n[workload.parts.command]");
    parse_cluster(&(parts + "[[workload.parts]]\naddress = \"10.0.0.50/24\"\n"))
}

/// Host b is busy until it has checked that the new part does not run there (SAFE-1).
#[test]
fn safe_1_a_part_added_to_a_running_workload_starts_once_no_other_host_is_busy() {
    let b = incarnation(HOST_B, 1);
    let c = incarnation(HOST_C, 1);
    let id = WorkloadId(0);
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    let refused = bench.engine.handle_reload(with_address(), Time(bench.now)).unwrap_err();
    assert!(refused.contains("while it starts or stops"), "{refused}");
    bench.report(WorkloadReport::Started);
    bench.cluster = with_address();
    bench.engine.handle_reload(with_address(), Time(bench.now)).unwrap();
    bench.run_with_peers(300, &[b, c]);
    assert!(bench.last_heartbeat().is_running(id));
    bench.advance(50);
    let mut heartbeat = bench.heartbeat_from(b, bench.peer_seq(), &[b, c]);
    heartbeat.busy_workloads.insert(id);
    bench.receive(heartbeat);
    bench.report(WorkloadReport::AddedPartsNotRunning { first_part: 1 });
    assert_eq!(bench.workload_actions, [(id, WorkloadAction::Start)]);
    bench.run_with_peers(300, &[b, c]);
    bench.disk_hangs = true;
    bench.report(WorkloadReport::AddedPartsNotRunning { first_part: 1 });
    bench.run_with_peers(300, &[b, c]);
    assert!(
        bench.last_heartbeat().is_running(id),
        "the workload must stay reported as running, or other hosts would poll it and appear busy"
    );
    bench.release_disk();
    assert_eq!(bench.workload_actions[1..], [(id, WorkloadAction::Restart { first_part: 1 })]);
    bench.report(WorkloadReport::AddedPartsFailed("taken".to_owned()));
    bench.run_with_peers(300, &[b, c]);
    assert!(
        bench.last_heartbeat().is_running(id) && bench.has_alarm("without the parts that were added: taken")
    );
    bench.report(WorkloadReport::AddedPartsNotRunning { first_part: 1 });
    bench.report(WorkloadReport::Started);
    assert!(bench.workload_actions.len() == 3 && !bench.has_alarm("without the parts"));
}
