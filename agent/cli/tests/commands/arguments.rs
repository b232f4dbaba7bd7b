//! A command that asks questions refuses a wrong argument before it logs in anywhere, and before its first question.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

/// Runs `palisade` with an `ssh` that only notes that it was asked to log in. Returns the exit status and the errors.
fn refused(line: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    let (ssh, used) = (folder.path().join("ssh"), folder.path().join("used"));
    std::fs::write(&ssh, format!("#!/bin/sh\n[ \"$1\" = -G ] || : >'{}'\nexit 255\n", used.display()))
        .unwrap();
    std::fs::set_permissions(&ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    let own = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let line = line.replace("HERE", own.trim());
    let output = Command::new(env!("CARGO_BIN_EXE_palisade"))
        .args(line.split(' '))
        .env("PATH", folder.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!used.exists() && output.stdout.is_empty(), "{line}: {errors}");
    (output.status.code(), errors)
}

#[test]
fn init_refuses_each_wrong_argument_before_it_logs_in() {
    for (line, status, named) in [
        ("init My_Shop HERE other", 2, "My_Shop"),
        ("init My_Shop HERE 192.0.2.7 --bmc other=admin@192.0.2.8", 2, "My_Shop"),
        ("init shop HERE other root@other", 2, "listed twice"),
        ("init shop HERE o!her", 2, "o!her"),
        ("init shop HERE other --workload d!b=db.service", 2, "d!b"),
        ("init shop HERE other --workload db=a.service --workload db=b.service", 2, "`db`"),
        ("init shop HERE other --workload db=a/b", 2, "a/b"),
        ("init shop HERE other --bmc ohter=admin@192.0.2.8", 1, "ohter"),
        ("init shop HERE other --witness localhost --site north=HERE --site south=ohter", 2, "ohter"),
        ("init shop HERE other --witness localhost --site n!rth=HERE --site south=other", 2, "n!rth"),
    ] {
        let (code, errors) = refused(line);
        assert!(code == Some(status) && errors.contains(named), "{line}: {code:?} {errors}");
    }
}

#[test]
fn a_reason_that_the_agent_would_reject_is_refused_before_the_question() {
    for command in [
        "fence b",
        "disarm",
        "drill workload db",
        "workload restart db",
        "workload home",
        "workload start db --accept-loss",
        "host update",
        "replica restart db",
        "confirm b --checked unplugged",
    ] {
        let (code, errors) = refused(&format!("{command} --reason {}", "x".repeat(501)));
        assert!(code == Some(1) && errors.contains("the reason must be one line"), "{command}: {errors}");
    }
}
