//! Tests the addition of a workload that may already be running somewhere.
//!
//! A host is *busy* with a workload while that workload may be running there, and no other host starts it
//! meanwhile. The engine under test runs on host a, and the test plays the other hosts.
//!
//! A tag such as SAFE-1, or the test prefix `safe_1`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use palisade_core::action::{WorkloadAction, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::StateFileContent;
use palisade_proto::message::{MemberPresence, Placement};
use palisade_proto::wire::HEARTBEAT_VERSION;
use palisade_proto::{Heartbeat, Time, WorkloadId};

use crate::common::{Bench, config_text, parse_cluster, peers};

const ADDED: WorkloadId = WorkloadId(1);

const SERVICE: &str = r#"systemd = "added.service""#;
const PLAIN_GUEST: &str = r#"libvirt = { domain = "vm" }"#;
const GUEST_WITH_XML: &str = r#"libvirt = { domain = "vm", xml = "/etc/palisade/vm.xml" }"#;
const GUEST_WITH_MOUNT: &str = r#"parts = [
    { ocf = "heartbeat:Filesystem", options = { directory = "/srv/vm" } },
    { libvirt = { domain = "vm" } },
]"#;

/// Loads a configuration with the additional workload `ADDED`.
fn add_workload(bench: &mut Bench, hosts: &str, parts: &str) {
    let workload = format!("[[workload]]\nid = 1\nname = \"vm\"\nhosts = {hosts}\n{parts}\n");
    bench.cluster = parse_cluster(&(config_text(3, "", &[0]) + &workload));
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.process_actions();
}

/// Returns a member that has just loaded a configuration with a new workload, and has not polled it yet.
fn with_added_workload(parts: &str) -> Bench {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_peers(2_500, &peers());
    bench.report(WorkloadReport::Started);
    add_workload(&mut bench, r#"["a", "b"]"#, parts);
    bench
}

/// Starts another agent process from the state that `bench` has saved. That process has not polled anything.
fn restarted(bench: &Bench) -> Bench {
    let saved = StateFileContent::Found(Box::new(bench.saved.clone()));
    Bench::start_unpolled(bench.cluster.clone(), saved, bench.now + 50)
}

fn report_added(bench: &mut Bench, report: WorkloadReport) {
    bench.engine.handle_workload_report(ADDED, report, Time(bench.now));
    bench.process_actions();
}

/// A host whose configuration lacks a workload would not notice if something else had started it there
/// (SAFE-1).
#[test]
fn a_new_workload_starts_only_after_every_member_knows_it() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);
    bench.report(WorkloadReport::Started);
    let old_digest = bench.cluster.digest();
    let wire_version = HEARTBEAT_VERSION;
    let added = WorkloadId(1);
    bench.cluster = parse_cluster(&config_text(3, "", &[0, 1]));
    bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    bench.engine.handle_workload_report(
        added,
        WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        Time(bench.now),
    );
    bench.process_actions();
    assert!(
        bench.last_heartbeat().known_workloads.is_empty(),
        "no other host has sent a heartbeat since the reload"
    );

    // Host b has the new configuration. Host c still has the old one, and knows only workload 0.
    let mut known = [WorkloadId(0)].into_iter().collect();
    let run_with_old_config_on_c = |bench: &mut Bench, known, ms: u64| {
        for _ in 0..ms / 50 {
            bench.advance(50);
            for member in [b, c] {
                let mut heartbeat = bench.heartbeat_from(member, bench.peer_seq(), &[b, c]);
                heartbeat.grants = [bench.peer_vote()].into_iter().collect();
                heartbeat.max_wire_version = wire_version;
                if member == c {
                    heartbeat.config_digest = old_digest;
                    heartbeat.known_workloads = known;
                }
                bench.receive(heartbeat);
            }
        }
    };
    run_with_old_config_on_c(&mut bench, known, 2_000);
    assert!(
        bench.last_heartbeat().busy_workloads.contains(added)
            && bench.last_heartbeat().known_workloads.contains(added)
    );
    assert!(
        !bench.workload_actions.contains(&(added, WorkloadAction::Start)),
        "the workload may be running on c"
    );
    known.insert(added);
    run_with_old_config_on_c(&mut bench, known, 500);
    assert!(bench.workload_actions.contains(&(added, WorkloadAction::Start)));
}

/// The other hosts may start an added workload only after this host has checked that it does not run here
/// (SAFE-1).
#[test]
fn a_host_is_busy_with_an_added_workload_until_it_has_polled_it() {
    let [b, c] = peers();
    let mut bench = Bench::new(3, "", &[b, c]);
    bench.run_with_peers(2_500, &[b, c]);

    // Until the first poll, the workload can be removed again.
    for workloads in [&[0, 1][..], &[0], &[0, 1]] {
        bench.cluster = parse_cluster(&config_text(3, "", workloads));
        bench.engine.handle_reload(bench.cluster.clone(), Time(bench.now)).unwrap();
    }
    let added = WorkloadId(1);
    let is_busy_after = |bench: &mut Bench, state| {
        bench.engine.handle_workload_report(added, WorkloadReport::StateObserved(state), Time(bench.now));
        bench.run_with_peers(300, &[b, c]);
        bench.last_heartbeat().busy_workloads.contains(added)
    };
    assert!(is_busy_after(&mut bench, WorkloadRunState::Unknown("the bus is slow".to_owned())));
    assert!(
        is_busy_after(&mut bench, WorkloadRunState::Running),
        "the host is busy until the kill has finished"
    );
    assert_eq!(bench.workload_actions.last(), Some(&(added, WorkloadAction::Kill)));
    assert!(bench.has_alarm("because the agent did not start it"));
}

/// `palisade guest add` promises not to restart the guest. Its first poll may come while libvirt is too slow
/// to report the autostart setting, or while the quorum is briefly interrupted.
#[test]
fn an_added_guest_keeps_running_despite_an_unknown_autostart_or_a_lapse_of_the_quorum() {
    for parts in [PLAIN_GUEST, GUEST_WITH_XML, GUEST_WITH_MOUNT] {
        for has_quorum in [true, false] {
            let mut bench = with_added_workload(parts);
            if has_quorum {
                let reason = "cannot determine whether workload vm starts automatically at boot".to_owned();
                report_added(&mut bench, WorkloadReport::AutostartReason(Some(reason)));
            } else {
                while bench.engine.is_quorate(Time(bench.now)) {
                    bench.advance(100);
                }
            }

            report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Running));
            bench.run_with_peers(2_000, &peers());

            let case = format!("{parts}, quorum: {has_quorum}");
            assert!(!bench.workload_actions.contains(&(ADDED, WorkloadAction::Kill)), "{case}");
            assert!(bench.last_heartbeat().is_running(ADDED), "{case}");
        }
    }
}

/// The file system may be mounted on every host, while the guest runs on another one.
#[test]
fn safe_1_an_added_guest_is_not_adopted_by_a_host_that_only_has_its_mount() {
    let mut bench = with_added_workload(GUEST_WITH_MOUNT);

    let partly_running = WorkloadRunState::PartlyRunning("the guest is not running".to_owned());
    report_added(&mut bench, WorkloadReport::StateObserved(partly_running));
    bench.run_with_peers(2_000, &peers());

    assert!(!bench.last_heartbeat().is_running(ADDED));
    assert_eq!(bench.workload_actions.last(), Some(&(ADDED, WorkloadAction::Kill)));
}

/// The engine saves its state with the next heartbeat, so an earlier restart leaves no trace of the workload.
#[test]
fn safe_1_a_host_stays_busy_with_an_added_workload_if_its_agent_restarts_before_the_first_poll() {
    for parts in [PLAIN_GUEST, SERVICE] {
        for has_saved_state in [false, true] {
            let mut bench = with_added_workload(parts);
            if has_saved_state {
                bench.run_with_peers(300, &peers());
            }
            assert_eq!(bench.saved.claims.contains(&ADDED), has_saved_state);

            let mut bench = restarted(&restarted(&bench));
            bench.run_with_peers(3_000, &peers());

            let case = format!("{parts}, saved: {has_saved_state}");
            assert!(bench.last_heartbeat().busy_workloads.contains(ADDED), "{case}");
            assert!(!bench.last_heartbeat().is_running(ADDED), "{case}");
            for action in [WorkloadAction::Start, WorkloadAction::Kill] {
                assert!(!bench.workload_actions.contains(&(ADDED, action)), "{case}");
            }
        }
    }
}

#[test]
fn the_first_poll_after_a_restart_decides_whether_an_added_workload_runs_here() {
    let unknown_autostart = || Some("it is unknown".to_owned());
    let cases = [
        (PLAIN_GUEST, unknown_autostart(), WorkloadRunState::Running),
        (PLAIN_GUEST, unknown_autostart(), WorkloadRunState::Stopped),
        (SERVICE, None, WorkloadRunState::Running),
    ];
    for (parts, autostart, state) in cases {
        let mut bench = restarted(&with_added_workload(parts));
        let is_running = state == WorkloadRunState::Running;

        report_added(&mut bench, WorkloadReport::AutostartReason(autostart));
        report_added(&mut bench, WorkloadReport::StateObserved(state));
        bench.run_with_peers(2_000, &peers());

        assert!(!bench.workload_actions.contains(&(ADDED, WorkloadAction::Kill)), "{parts}");
        assert_eq!(bench.last_heartbeat().is_running(ADDED), is_running, "{parts}");
        assert_eq!(bench.last_heartbeat().busy_workloads.contains(ADDED), is_running, "{parts}");
    }
}

/// After the first poll has found the guest stopped, libvirt itself may have started it.
#[test]
fn safe_9_an_added_guest_with_an_autostart_is_killed_if_it_appears_after_the_first_poll() {
    let mut bench = with_added_workload(PLAIN_GUEST);
    report_added(&mut bench, WorkloadReport::AutostartReason(Some("libvirt starts it".to_owned())));

    report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Running));

    assert_eq!(bench.workload_actions.last(), Some(&(ADDED, WorkloadAction::Kill)));
}

/// Lets b send heartbeats as a member. If `digest_of_c` is given, c reports with that configuration that it
/// has left the cluster.
fn run_without_c(bench: &mut Bench, ms: u64, digest_of_c: Option<[u8; 8]>) {
    run_with_state_of_b(bench, ms, digest_of_c, |_| {});
}

/// Like [`run_without_c`], but applies `state_of_b` to the heartbeats of b.
fn run_with_state_of_b(
    bench: &mut Bench,
    ms: u64,
    digest_of_c: Option<[u8; 8]>,
    state_of_b: fn(&mut Heartbeat),
) {
    let [b, c] = peers();
    for _ in 0..ms / 50 {
        bench.advance(50);
        let mut from_b = bench.heartbeat_from(b, bench.peer_seq(), &[bench.me(), b]);
        from_b.grants = [bench.peer_vote()].into_iter().collect();
        from_b.max_wire_version = HEARTBEAT_VERSION;
        state_of_b(&mut from_b);
        bench.receive(from_b);

        if let Some(digest) = digest_of_c {
            let mut from_c = bench.heartbeat_from(c, bench.peer_seq(), &[]);
            from_c.presence = MemberPresence::Left;
            from_c.max_wire_version = HEARTBEAT_VERSION;
            from_c.config_digest = digest;
            bench.receive(from_c);
        }
    }
}

/// Adds a workload that may run on c, and that is stopped on this host. Returns the previous digest.
fn add_stopped_workload(bench: &mut Bench) -> [u8; 8] {
    add_stopped_workload_for(bench, r#"["a", "c"]"#)
}

fn add_stopped_workload_for(bench: &mut Bench, hosts: &str) -> [u8; 8] {
    let old_digest = bench.cluster.digest();
    add_workload(bench, hosts, PLAIN_GUEST);
    report_added(bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    old_digest
}

/// Returns a member of a cluster from which c has just gone into maintenance.
fn with_c_in_maintenance() -> Bench {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_peers(2_500, &peers());
    bench.report(WorkloadReport::Started);
    let digest = bench.cluster.digest();
    run_without_c(&mut bench, 2_000, Some(digest));
    bench
}

fn has_started_added(bench: &Bench) -> bool {
    bench.workload_actions.contains(&(ADDED, WorkloadAction::Start))
}

#[test]
fn safe_1_a_new_workload_starts_only_after_a_host_in_maintenance_knows_it() {
    for restarts in [false, true] {
        let mut bench = with_c_in_maintenance();
        let old_digest = add_stopped_workload(&mut bench);
        run_without_c(&mut bench, 3_000, Some(old_digest));
        if restarts {
            bench = restarted(&bench);
            report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
            run_without_c(&mut bench, 5_000, Some(old_digest));
        }
        assert!(!has_started_added(&bench), "the workload may be running on c");

        let new_digest = bench.cluster.digest();
        run_without_c(&mut bench, 1_000, Some(new_digest));
        assert!(has_started_added(&bench), "restarts: {restarts}");
    }
}

#[test]
fn safe_1_a_new_workload_is_marked_as_stopped_if_a_host_leaves_without_knowing_it() {
    for restarts in [false, true] {
        let mut bench = Bench::new(3, "", &peers());
        bench.run_with_peers(2_500, &peers());
        let old_digest = add_stopped_workload(&mut bench);
        run_without_c(&mut bench, 200, Some(old_digest));
        run_without_c(&mut bench, 5_000, None);
        if restarts {
            bench = restarted(&bench);
            report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
        }

        run_without_c(&mut bench, 61_000, None);

        assert!(!has_started_added(&bench), "restarts: {restarts}");
        assert!(bench.last_heartbeat().desired_workloads.stopped.contains(ADDED));
        assert!(bench.has_alarm("workload vm may still run on c"));
    }
}

/// An operator can add a workload while a host is switched off, however recently that host has left.
#[test]
fn a_host_that_left_before_a_workload_was_added_does_not_hold_it_back() {
    let mut bench = with_c_in_maintenance();
    bench.advance(50);
    add_stopped_workload(&mut bench);

    run_without_c(&mut bench, 3_000, None);

    assert!(has_started_added(&bench));
}

/// The member that would start the workload may reload later, and then never hear from the host that left.
#[test]
fn safe_1_a_member_that_saw_a_host_leave_without_knowing_a_new_workload_reports_it_as_busy() {
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_peers(2_500, &peers());
    let old_digest = add_stopped_workload_for(&mut bench, r#"["b", "c"]"#);
    run_without_c(&mut bench, 200, Some(old_digest));

    run_without_c(&mut bench, 5_000, None);
    assert!(bench.last_heartbeat().busy_workloads.contains(ADDED));
    assert!(!bench.last_heartbeat().is_running(ADDED), "a member that finds the workload must adopt it");

    run_without_c(&mut bench, 60_000, None);
    assert!(bench.last_heartbeat().desired_workloads.stopped.contains(ADDED));
    assert!(!bench.last_heartbeat().busy_workloads.contains(ADDED));
    assert!(bench.has_alarm("workload vm may still run on c"));
}

/// If the workload runs on a member, marking it as stopped would shut it down.
#[test]
fn a_new_workload_is_not_marked_as_stopped_while_a_member_may_still_find_it() {
    let lacks_workload = |heartbeat: &mut Heartbeat| heartbeat.config_digest = [7; 8];
    let cannot_poll = |heartbeat: &mut Heartbeat| {
        heartbeat.busy_workloads.insert(ADDED);
        heartbeat.refused_workloads.insert(ADDED);
        // A busy host that lists itself as the target is not running the workload.
        heartbeat.placements.push(Placement { workload: ADDED, target: heartbeat.from }).unwrap();
    };
    for state_of_b in [lacks_workload, cannot_poll] {
        let mut bench = with_c_in_maintenance();
        let old_digest = add_stopped_workload_for(&mut bench, r#"["a", "b", "c"]"#);

        run_with_state_of_b(&mut bench, 70_000, Some(old_digest), state_of_b);
        run_without_c(&mut bench, 50_000, Some(old_digest));
        assert!(!bench.last_heartbeat().desired_workloads.stopped.contains(ADDED));

        run_without_c(&mut bench, 11_000, Some(old_digest));
        assert!(bench.last_heartbeat().desired_workloads.stopped.contains(ADDED));
        assert!(!has_started_added(&bench));
    }
}

#[test]
fn a_running_guest_is_not_killed_if_it_is_added_with_the_id_of_another_workload() {
    let mut bench = with_added_workload(r#"libvirt = { domain = "retired" }"#);
    report_added(&mut bench, WorkloadReport::AutostartReason(Some("libvirt starts it".to_owned())));
    report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Stopped));
    bench.run_with_peers(2_000, &peers());

    add_workload(&mut bench, r#"["a", "b"]"#, PLAIN_GUEST);
    report_added(&mut bench, WorkloadReport::StateObserved(WorkloadRunState::Running));
    bench.run_with_peers(2_000, &peers());

    assert!(!bench.workload_actions.contains(&(ADDED, WorkloadAction::Kill)));
    assert!(bench.last_heartbeat().is_running(ADDED));
}

/// The member that reloaded first may fail before this host reloads, so this host cannot rely on its report.
#[test]
fn safe_1_a_workload_counts_as_added_from_the_first_reload_on_any_host() {
    let has_reloaded = |heartbeat: &mut Heartbeat| {
        heartbeat.config_digest = [7; 8];
        heartbeat.known_workloads = [WorkloadId(0), ADDED].into_iter().collect();
    };
    let mut bench = Bench::new(3, "", &peers());
    bench.run_with_peers(2_500, &peers());
    let old_digest = bench.cluster.digest();
    run_with_state_of_b(&mut bench, 200, Some(old_digest), has_reloaded);
    run_with_state_of_b(&mut bench, 5_000, None, has_reloaded);

    add_stopped_workload(&mut bench);
    run_without_c(&mut bench, 5_000, None);

    assert!(!has_started_added(&bench), "the workload may be running on c");
}

/// The members would take that report to mean that the workload runs on the host that is leaving.
#[test]
fn a_member_that_leaves_does_not_report_a_workload_that_it_only_held_back() {
    let mut bench = with_c_in_maintenance();
    let old_digest = add_stopped_workload(&mut bench);
    run_without_c(&mut bench, 1_000, Some(old_digest));

    bench.engine.handle_leave("test", Time(bench.now));
    bench.report(WorkloadReport::Stopped);
    run_without_c(&mut bench, 500, Some(old_digest));

    assert_eq!(bench.last_heartbeat().presence, MemberPresence::Left);
    assert!(!bench.last_heartbeat().busy_workloads.contains(ADDED));
}

#[test]
fn an_alarm_names_the_host_that_a_new_workload_waits_for() {
    let alarm = "because c has not checked whether it already runs there";
    let mut bench = with_c_in_maintenance();
    let old_digest = add_stopped_workload(&mut bench);

    run_without_c(&mut bench, 10_000, Some(old_digest));
    assert!(!bench.has_alarm(alarm));

    run_without_c(&mut bench, 10_000, Some(old_digest));
    assert!(bench.has_alarm(alarm));
}
