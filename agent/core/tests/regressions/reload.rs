//! What another configuration changes while the agent runs, and what it does not.

use std::sync::Arc;

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::{PersistedState, StateFileContent};
use palisade_ladder::{DeviceError, DeviceId};
use palisade_proto::message::{Placement, VoteGrant};
use palisade_proto::{ColdStartId, HostId, Time, WorkloadId};

use crate::common::{BEGIN, Bench, life, parsed, text};

/// SAFE-1: a workload that became another thing in the configuration would run on unseen beside the new one.
#[test]
fn a_reload_does_not_change_what_a_running_workload_is() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    assert_eq!(bench.acts, [(WorkloadId(0), WorkloadAction::Start)]);
    bench.engine.handle_workload_report(WorkloadId(0), WorkloadReport::Started, Time(bench.now));
    let changed = text(3, "", &[0]).replacen("start = [\"/s\", \"0\"]", "start = [\"/other\"]", 1);
    let refused = bench.engine.handle_reload(parsed(&changed), Time(bench.now)).unwrap_err();
    assert!(refused.contains("palisade workload stop"), "{refused}");
}

/// SAFE-1: b has refused to change workload 0 while it runs there. What it is made of would run here as workload 1.
#[test]
fn safe_1_a_reload_gives_no_part_that_runs_on_another_host_to_another_workload() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    let new = text(3, "", &[0, 1]).replace("[\"/s\", \"0\"]", "[\"/other\"]");
    let new = parsed(&new.replace("[\"/s\", \"1\"]", "[\"/s\", \"0\"]"));
    let mut word = bench.word(b, bench.now * 1000, &[b, c]);
    word.busy_workloads.insert(WorkloadId(0));
    bench.hear(word.clone());
    let refused = bench.engine.handle_reload(Arc::clone(&new), Time(bench.now)).unwrap_err();
    assert!(refused.contains("but b runs the old workload: first run `palisade workload stop`"), "{refused}");
    // After that, b looks for what the new one names, as each host does.
    bench.wait(50);
    word.seq = bench.now * 1000;
    word.placements = [Placement { workload: WorkloadId(0), target: b }].into_iter().collect();
    bench.hear(word);
    assert_eq!(bench.engine.handle_reload(new, Time(bench.now)), Ok(()));
}

/// An agent is restarted, by hand or by an upgrade, after its configuration file was changed.
#[test]
fn safe_1_a_restart_does_not_change_what_a_running_workload_is() {
    let mut bench = Bench::new(3, "", &[life(1, 1), life(2, 1)]);
    let changed = parsed(&text(3, "", &[0]).replacen("start = [\"/s\", \"0\"]", "start = [\"/other\"]", 1));
    let old = Arc::clone(&bench.cluster);
    assert_eq!(bench.saved.check_config_change(&old, &changed), Ok(()), "it does not run here");
    bench.live(2_500, &[life(1, 1), life(2, 1)]);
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

/// A mistyped address would silence a member, and its peers would cut its power.
#[test]
fn a_reload_leaves_a_member_one_of_its_links() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    let with = |links: &str| text(3, "", &[0]).replacen("links = [\"10.0.0.1:7411\"]", links, 1);
    let refused = bench.engine.handle_reload(parsed(&with("links = [\"10.0.0.11:7411\"]")), Time(bench.now));
    assert!(refused.unwrap_err().starts_with("all `links` of a were changed at once"));
    let beside = with("links = [\"10.0.0.11:7411\", \"10.0.0.1:7411\"]");
    assert_eq!(bench.engine.handle_reload(parsed(&beside), Time(bench.now)), Ok(()));
}

/// SAFE-1: two workloads that start one thing run it on two hosts. An agent that finds such a file at its start, as the release before
/// took it, starts neither and does everything else.
#[test]
fn safe_1_workloads_that_start_the_same_thing_are_held_back() {
    let (b, c) = (life(1, 1), life(2, 1));
    let twice = text(3, "", &[0, 1]).replace("[\"/s\", \"1\"]", "[\"/s\", \"0\"]");
    let cluster = parsed(&twice);
    assert!(cluster.hazards[0].error().to_string().contains("this start command is already used in line"));
    let mut saved = PersistedState { admitted: true, ..PersistedState::new(0) };
    saved.cold_start_id = Some(ColdStartId { decider: life(9, 9), epoch: 1 });
    let me = Bench::start(Arc::clone(&cluster), StateFileContent::Found(Box::new(saved.clone())), BEGIN).me();
    saved.electorate = vec![me, b, c];
    let mut bench = Bench::start(cluster, StateFileContent::Found(Box::new(saved)), BEGIN);
    bench.live(3_000, &[b, c]);
    assert!(bench.acts.is_empty() && bench.last_heartbeat().refused_workloads.contains(WorkloadId(1)));
    assert!(
        bench.has_alarm("workload w0 is not started: this start command")
            && bench.engine.is_quorate(Time(bench.now))
    );
}

/// SAFE-1: a host whose configuration has no such workload does not see that it runs there, started by whatever did so before.
#[test]
fn only_who_knows_a_workload_vouches_that_it_does_not_run_there() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let (before, speaks) = (bench.cluster.digest(), palisade_proto::wire::HEARTBEAT_VERSION);
    let added = WorkloadId(1);
    bench.cluster = parsed(&text(3, "", &[0, 1]));
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.engine.handle_workload_report(
        added,
        WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        Time(bench.now),
    );
    bench.drain();
    assert!(bench.last_heartbeat().known_workloads.is_empty(), "nobody else has spoken since");
    // b has read the new one, c has not, and knows only what it knew.
    let mut known = [WorkloadId(0)].into_iter().collect();
    let live = |bench: &mut Bench, known, ms: u64| {
        for _ in 0..ms / 50 {
            bench.wait(50);
            for member in [b, c] {
                let mut word = bench.word(member, bench.now * 1000, &[b, c]);
                word.grants =
                    [VoteGrant { grantee: bench.me(), seq: bench.last_seq() }].into_iter().collect();
                word.max_wire_version = speaks;
                if member == c {
                    (word.config_digest, word.known_workloads) = (before, known);
                }
                bench.hear(word);
            }
        }
    };
    live(&mut bench, known, 2_000);
    assert!(
        bench.last_heartbeat().busy_workloads.contains(added)
            && bench.last_heartbeat().known_workloads.contains(added)
    );
    assert!(!bench.acts.contains(&(added, WorkloadAction::Start)), "it may run on c");
    known.insert(added);
    live(&mut bench, known, 500);
    assert!(bench.acts.contains(&(added, WorkloadAction::Start)));
}

/// SAFE-1: the others start what a reload brings once it was looked at here.
#[test]
fn a_workload_that_a_reload_brings_is_busy_until_it_was_looked_at() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    // As long as nobody has looked, the file may be taken back.
    for workloads in [&[0, 1][..], &[0], &[0, 1]] {
        bench.cluster = parsed(&text(3, "", workloads));
        bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    }
    let added = WorkloadId(1);
    let seen = |bench: &mut Bench, seen| {
        bench.engine.handle_workload_report(added, WorkloadReport::StateObserved(seen), Time(bench.now));
        bench.live(300, &[b, c]);
        bench.last_heartbeat().busy_workloads.contains(added)
    };
    assert!(seen(&mut bench, WorkloadRunState::Unknown("the bus is slow".to_owned())));
    assert!(seen(&mut bench, WorkloadRunState::Running), "until its kill has ended");
    assert_eq!(bench.acts.last(), Some(&(added, WorkloadAction::Kill)));
    assert!(bench.has_alarm("because the agent did not start it"));
}

/// Nobody could end them any more, but by another start of the agent.
#[test]
fn alarms_about_a_host_end_with_its_place_in_the_configuration() {
    let (b, c) = (life(1, 1), life(2, 1));
    let mut bench = Bench::new(4, "", &[b, c]);
    bench.live(2_000, &[b, c]);
    let dead = || Err(DeviceError::Unreachable { error: "no route".to_owned() });
    for device in [1, 3] {
        bench.engine.handle_fence_path_test(DeviceId(device), dead(), Time(bench.now));
    }
    bench.engine.handle_silent_links(HostId::new(3).unwrap(), 1, Time(bench.now));
    bench.drain();
    for raised in ["bmc-b", "bmc-d", "d is unreachable on link 1"] {
        assert!(bench.has_alarm(raised), "{raised}");
    }
    bench.engine.handle_reload(parsed(&text(3, "", &[0])), Time(bench.now)).unwrap();
    bench.drain();
    assert!(bench.has_alarm("bmc-b"), "its place is the same");
    assert!(!bench.has_alarm("bmc-d") && !bench.has_alarm("d is unreachable"));
}

/// Workload 0 with an address after its program.
fn with_address() -> Arc<palisade_config::Cluster> {
    let parts =
        text(3, "", &[0]).replace("[workload.command]", "[[workload.parts]]\n[workload.parts.command]");
    parsed(&(parts + "[[workload.parts]]\naddress = \"10.0.0.50/24\"\n"))
}

/// SAFE-1: b is busy until it has seen that the new part does not run there.
#[test]
fn safe_1_a_part_that_is_added_starts_in_place_once_no_other_host_is_busy() {
    let (b, c, id) = (life(1, 1), life(2, 1), WorkloadId(0));
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.live(2_500, &[b, c]);
    let refused = bench.engine.handle_reload(with_address(), Time(bench.now)).unwrap_err();
    assert!(refused.contains("while it starts or stops"), "{refused}");
    bench.report(WorkloadReport::Started);
    bench.cluster = with_address();
    bench.engine.handle_reload(with_address(), Time(bench.now)).unwrap();
    bench.live(300, &[b, c]);
    assert!(bench.last_heartbeat().is_running(id));
    bench.wait(50);
    let mut word = bench.word(b, bench.now * 1000, &[b, c]);
    word.busy_workloads.insert(id);
    bench.hear(word);
    bench.report(WorkloadReport::AddedPartsNotRunning { first_part: 1 });
    assert_eq!(bench.acts, [(id, WorkloadAction::Start)]);
    bench.live(300, &[b, c]);
    bench.disk_hangs = true;
    bench.report(WorkloadReport::AddedPartsNotRunning { first_part: 1 });
    bench.live(300, &[b, c]);
    assert!(
        bench.last_heartbeat().is_running(id),
        "else the other hosts of a guest look for it, and are busy at the recheck"
    );
    bench.release_disk();
    assert_eq!(bench.acts[1..], [(id, WorkloadAction::Restart { first_part: 1 })]);
    bench.report(WorkloadReport::AddedPartsFailed("taken".to_owned()));
    bench.live(300, &[b, c]);
    assert!(
        bench.last_heartbeat().is_running(id) && bench.has_alarm("without the parts that were added: taken")
    );
    bench.report(WorkloadReport::AddedPartsNotRunning { first_part: 1 });
    bench.report(WorkloadReport::Started);
    assert!(bench.acts.len() == 3 && !bench.has_alarm("without the parts"));
}
