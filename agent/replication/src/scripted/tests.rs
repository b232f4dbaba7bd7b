//! Tests a scripted replica with small shell scripts in place of the administrator's programs.

use palisade_core::status::{ReplicaRole, ReplicaStatus};

use super::*;

/// Creates a replica whose four programs all run `script`, with the program's name in `$1`.
fn replica_with_script(script: &str) -> ScriptedReplica {
    let argv = |name: &str| ["/bin/sh", "-c", script, "sh", name].map(str::to_owned).to_vec();
    let programs = CustomReplica {
        folder: "/".to_owned(),
        promote: argv("promote"),
        follow: argv("follow"),
        stop: argv("stop"),
        state: argv("state"),
        follow_interval: None,
    };
    ScriptedReplica::from_json(&serde_json::to_string(&programs).unwrap()).unwrap()
}

#[test]
fn data_counts_as_stopped_only_if_its_program_says_so() {
    for (script, expected) in [
        ("exit 0", Ok(true)),
        ("exit 3", Ok(false)),
        ("yes; exit 3", Ok(false)),
        ("exit 1", Err("exit status 1, so it is unknown")),
        ("kill -9 $$", Err("exit status 128")),
    ] {
        match (replica_with_script(script).accepts_writes(), expected) {
            (Ok(answer), Ok(expected)) => assert_eq!(answer, expected, "{script}"),
            (Err(error), Err(expected)) => assert!(error.contains(expected), "{script}: {error}"),
            (answer, _) => panic!("{script}: {answer:?}"),
        }
    }

    let mut missing = replica_with_script("");
    missing.programs.state = vec!["/missing/state".to_owned()];
    assert!(missing.accepts_writes().unwrap_err().contains("/missing/state: No such file"));
    let hanging_command = ["/bin/sh", "-c", "sleep 100 & wait"].map(str::to_owned);
    let error = program::run(&hanging_command, &Environment::new(), Duration::from_millis(50)).unwrap_err();
    assert!(error.contains("no result after 0.05 s"), "{error}");
}

#[test]
fn promotion_and_demotion_are_verified_with_the_state_program() {
    let still_writes = replica_with_script("exit 0").demote().unwrap_err();
    assert!(still_writes.contains("still accepts writes"), "{still_writes}");
    assert!(replica_with_script("[ $1 != state ] || exit 3").demote().is_ok());
    assert!(replica_with_script("exit 7").demote().unwrap_err().contains("exit status 7"));

    let agent = crate::agent_link::AgentLink::default();
    for (script, expected) in [
        ("exit 0", None),
        ("[ $1 != state ] || exit 3", Some("does not accept writes")),
        ("exit 7", Some("status 7")),
    ] {
        let mut replica = replica_with_script(script);
        replica.promote(&agent).unwrap();
        let promoted = loop {
            crate::pause(Duration::from_millis(1));
            if let Some(result) = replica.promotion_result() {
                break result;
            }
        };
        match expected {
            None => assert_eq!(promoted, Ok(())),
            Some(error) => assert!(promoted.unwrap_err().contains(error), "{script}"),
        }
    }
}

#[test]
fn safe_13_writes_that_the_primary_has_lost_are_set_aside() {
    let folder = tempfile::tempdir().unwrap();
    let agent = AgentLink::default();
    let primary = HostId::new(1).unwrap();
    let mut replica = replica_with_script(
        r#"[ "$PALISADE_REPLACE" ] || exit 4; echo "$PALISADE_KEEP_AS" >"$PALISADE_FOLDER/kept""#,
    );
    replica.programs.folder = folder.path().display().to_string();
    replica.settings =
        serde_json::from_str(r#"{"me":0,"hosts":{"1":{"name":"b","address":"::1"}},"password":""}"#).ok();
    replica.declare_origin(HostId::new(0).unwrap()).unwrap();

    for order in [
        ReplicaOrder::FollowPrimary(primary),
        ReplicaOrder::Reinitialise { primary, keeps_old_replica: false },
    ] {
        replica.handle_order(order, &agent).unwrap();
        let has_ended = || replica.poll_follow(&agent).is_ok() && replica.follow.is_none();
        assert!(palisade_os::wait::until_true(Duration::from_secs(60), Duration::from_millis(1), has_ended));
    }

    assert!(fs::read_to_string(folder.path().join("kept")).unwrap().starts_with("old-"));
    assert_eq!(replica.file().unwrap().set_aside_name, None, "the next loss gets another name");
}

#[test]
fn safe_13_follow_runs_only_while_the_primary_serves_its_data() {
    let folder = tempfile::tempdir().unwrap();
    let agent = AgentLink::default();
    let mut replica = replica_with_script("");
    replica.programs.folder = folder.path().display().to_string();
    let settings = r#"{"me":0,"hosts":{"1":{"name":"b","address":"::1"}},"password":"","asks_others":true}"#;
    replica.settings = serde_json::from_str(settings).ok();
    replica.declare_origin(HostId::new(0).unwrap()).unwrap();
    replica.handle_order(ReplicaOrder::FollowPrimary(HostId::new(1).unwrap()), &agent).unwrap();

    let status = |host: &str, state, is_in_sync| {
        vec![ReplicaStatus { host: host.to_owned(), state, is_in_sync, ..ReplicaStatus::default() }]
    };
    for (case, answer, should_follow) in [
        ("the answer is older than the question", status("b", ReplicaRole::Primary, true), false),
        ("the host is unreachable", Vec::new(), false),
        ("the host has returned with an empty disk", status("b", ReplicaRole::Partial, false), false),
        ("the workload is stopped", status("b", ReplicaRole::Standby, true), false),
        ("the running primary has lost its folder", status("b", ReplicaRole::Primary, false), false),
        ("another host has taken over", status("c", ReplicaRole::Primary, true), false),
        ("the primary is back", status("b", ReplicaRole::Primary, true), true),
    ] {
        agent.store_peer_statuses(answer);
        replica.poll_follow(&agent).unwrap();
        assert_eq!(replica.follow.is_some(), should_follow, "{case}");
    }
}

#[test]
fn follow_runs_again_if_state_stops_printing_the_lag() {
    for (script, is_due_again) in
        [("[ $1 = follow ] || { echo behind_ms=1; exit 3; }", true), ("[ $1 = follow ] || exit 3", false)]
    {
        let folder = tempfile::tempdir().unwrap();
        let agent = AgentLink::default();
        let mut replica = replica_with_script(script);
        replica.programs.folder = folder.path().display().to_string();
        replica.settings =
            serde_json::from_str(r#"{"me":0,"hosts":{"1":{"name":"b","address":"::1"}},"password":""}"#).ok();
        replica.declare_origin(HostId::new(0).unwrap()).unwrap();
        replica.handle_order(ReplicaOrder::FollowPrimary(HostId::new(1).unwrap()), &agent).unwrap();
        let has_ended = || replica.poll_replica(&agent).is_ok() && replica.follow.is_none();
        assert!(palisade_os::wait::until_true(Duration::from_secs(60), Duration::from_millis(1), has_ended));

        assert!(!replica.is_follow_due(replica.replicating_since.unwrap()), "{script}");
        assert_eq!(replica.is_follow_due(Instant::now() + LAG_SILENCE_TIMEOUT), is_due_again, "{script}");
    }
}

#[test]
fn missing_folders_and_programs_are_reported() {
    let mut programs = replica_with_script("").programs;
    assert_eq!(missing_requirements(&programs), Vec::<String>::new());
    programs.folder = "/missing/data".to_owned();
    programs.follow = vec!["/missing/follow".to_owned()];
    programs.stop = vec!["/etc/passwd".to_owned()];
    let missing = missing_requirements(&programs).join("\n");
    for part in [
        "no folder /missing/data",
        "`follow`: /missing/follow: No such file",
        "/etc/passwd is not executable",
    ] {
        assert!(missing.contains(part), "{missing}");
    }
}
