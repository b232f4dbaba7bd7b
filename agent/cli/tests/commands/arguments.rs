//! Checks that interactive commands reject an invalid argument before they log in anywhere or ask a question.

use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};

/// Runs `palisade` with a stub `ssh`, and asserts that it neither logs in nor prints a prompt. `HERE` in
/// `line` stands for this host's name. Returns the exit status and standard error.
fn run_without_login(line: &str) -> (Option<i32>, String) {
    let folder = tempfile::tempdir().unwrap();
    let ssh = folder.path().join("ssh");
    let login_marker = folder.path().join("used");
    std::fs::write(
        &ssh,
        format!("#!/bin/sh\n[ \"$1\" = -G ] || : >'{}'\nexit 255\n", login_marker.display()),
    )
    .unwrap();
    std::fs::set_permissions(&ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap();
    let line = line.replace("HERE", host_name.trim());
    let output = Command::new(env!("CARGO_BIN_EXE_palisade"))
        .args(line.split(' '))
        .env("PATH", folder.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!login_marker.exists() && output.stdout.is_empty(), "{line}: {stderr}");
    (output.status.code(), stderr)
}

#[test]
fn init_rejects_invalid_arguments_before_logging_in() {
    for (line, status, expected) in [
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
        let (code, stderr) = run_without_login(line);
        assert!(code == Some(status) && stderr.contains(expected), "{line}: {code:?} {stderr}");
    }
}

#[test]
fn overlong_reason_is_rejected_before_the_confirmation_prompt() {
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
        let (code, stderr) = run_without_login(&format!("{command} --reason {}", "x".repeat(501)));
        assert!(code == Some(1) && stderr.contains("the reason must be one line"), "{command}: {stderr}");
    }
}
