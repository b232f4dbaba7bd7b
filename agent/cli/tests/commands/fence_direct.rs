//! Tests `palisade fence --direct`, which powers a host off without an agent, against simulated BMCs.
//!
//! A fence succeeds only if the BMC reads as off afterwards. Each command is written to the audit log (the
//! journal) before it is sent. Nothing is sent unless the operator has passed `--without-quorum`.

#![allow(clippy::unwrap_used, reason = "clippy knows a test only inside #[test]")]

use std::fmt::Write as _;
use std::net::{SocketAddr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use bmc::{Bmc, GUID, PASSWORD, USER};
use common::{FakeAgent, Terminal};

use crate::{bmc, common};

/// Writes the configuration of two hosts, neither of which is this machine. `devices` has the address and
/// GUID of each BMC of `h1`, in the order of their fence levels.
fn write_config(dir: &Path, devices: &[(SocketAddr, &str)], extra_tables: &str) -> PathBuf {
    let write_secret = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, format!("{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        path.display().to_string()
    };
    let key = write_secret("key", &"5a".repeat(32));
    let password = write_secret("password", PASSWORD);
    let mut text =
        format!("{extra_tables}[cluster]\nname = \"x\"\nkeys = [ {{ id = 1, file = \"{key}\" }} ]\n");
    for id in 0..2 {
        write!(
            text,
            "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d313{id}\"\n\
             links = [\"10.77.1.{id}:7411\"]\n"
        )
        .unwrap();
    }
    for (level, (address, guid)) in devices.iter().enumerate() {
        write!(
            text,
            "[[device]]\nname = \"bmc-{level}\"\nkind = \"ipmi\"\nfences = \"h1\"\nlevel = {}\naddress = \"{address}\"\n\
             user = \"{USER}\"\npassword = {{ file = \"{password}\" }}\ncipher_suite = 3\nguid = \"{guid}\"\ndeadline = \"2s\"\n",
            level + 1
        )
        .unwrap();
    }
    text += "[[workload]]\nid = 1\nname = \"db\"\nhosts = [\"h1\", \"h0\"]\n[workload.systemd]\nunit = \"db.service\"\n";
    let path = dir.join("cluster.toml");
    std::fs::write(&path, text).unwrap();
    path
}

fn palisade(arguments: &[&str], config: &Path) -> (Output, String) {
    let palisade = Path::new(env!("CARGO_BIN_EXE_palisade"));
    let output = Command::new(palisade).args(arguments).arg("--config").arg(config).output().unwrap();
    let printed =
        String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (output, printed)
}

fn fence(config: &Path, journal: &Path, extra_arguments: &[&str]) -> (Output, String) {
    let journal = journal.display().to_string();
    let mut arguments = vec!["fence", "h1", "--direct", "--reason", "smoke", "--yes", "--journal", &journal];
    arguments.extend(extra_arguments);
    palisade(&arguments, config)
}

/// Asserts that the journal passes `palisade audit verify`, and returns the kind of each record.
fn verified_record_kinds(dir: &Path) -> Vec<String> {
    let palisade = Path::new(env!("CARGO_BIN_EXE_palisade"));
    let output = Command::new(palisade).args(["audit", "verify"]).arg(dir).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}");
    let lines = std::fs::read_to_string(dir.join("journal-000000000001.jsonl")).unwrap();
    let kind = |line: &str| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        let event = line.get("event").unwrap();
        let part = |name: &str| event.get(name).and_then(|part| part.as_str()).unwrap_or_default().to_owned();
        format!("{} {}", part("kind"), part("command")).trim().to_owned()
    };
    lines.lines().map(kind).collect()
}

#[test]
fn audit_verify_rejects_a_directory_without_a_journal() {
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_palisade"))
        .args(["audit", "verify"])
        .arg(dir.path())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.code() == Some(2) && printed.contains("there is no audit log in this directory"),
        "{printed}"
    );
}

/// SAFE-4: the power state is read after the off command. SAFE-5: the audit log records the intent to send
/// the command before it records the device's answer.
#[test]
#[ignore = "needs openipmi"]
fn fence_is_verified_and_recorded() {
    let bmc = Bmc::sim();
    let dir = tempfile::tempdir().unwrap();
    let config = write_config(dir.path(), &[(bmc.address, GUID)], "");
    let journal_dir = dir.path().join("journal");
    let (output, printed) = fence(&config, &journal_dir, &["--without-quorum"]);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    for part in [
        "no agent is running on this host, so it is unknown",
        "Workloads that may be running on `h1`, and would stop: db",
        "bmc-0: sending off",
        "bmc-0: acknowledged",
        "bmc-0: reads off",
        "PROVEN power_off: bmc-0 acknowledged the command and then reported `off`\n",
    ] {
        assert!(printed.contains(part), "{part}\n---\n{printed}");
    }
    assert!(!bmc.power_is_on());
    let kinds = verified_record_kinds(&journal_dir);
    let position_of = |kind: &str| {
        kinds.iter().position(|found| found == kind).unwrap_or_else(|| panic!("{kind}: {kinds:?}"))
    };
    assert_eq!(position_of("operator"), 0);
    assert!(position_of("fence_decided") < position_of("order_intended off"));
    assert!(position_of("order_intended off") < position_of("order_answered off"));
    assert_eq!(kinds.last().map(String::as_str), Some("dead"));
    assert!(!printed.contains(PASSWORD), "SAFE-6");
    let journal = journal_dir.display().to_string();
    let (_, explanation) = palisade(&["why", "h1", "--journal", &journal], &config);
    assert!(explanation.starts_with("operator root had h1 fenced\n"), "{explanation}");
}

#[test]
#[ignore = "needs openipmi"]
fn refused_fence_sends_no_command() {
    let bmc = Bmc::sim();
    let dir = tempfile::tempdir().unwrap();
    let config = write_config(dir.path(), &[(bmc.address, GUID)], "");
    let journal_dir = dir.path().join("journal");
    let (output, printed) = fence(&config, &journal_dir, &[]);
    assert_eq!(output.status.code(), Some(2), "{printed}");
    assert!(printed.contains("add --without-quorum"), "{printed}");
    assert!(bmc.power_is_on() && bmc.calls("set power 0") == 0 && !journal_dir.exists());
    let (output, printed) = fence(&write_config(dir.path(), &[], ""), &journal_dir, &["--without-quorum"]);
    assert!(output.status.code() == Some(1) && printed.contains("no fence device"), "{printed}");
    let shadow = write_config(dir.path(), &[(bmc.address, GUID)], "[fencing]\nmode = \"shadow\"\n");
    let (output, printed) = fence(&shadow, &journal_dir, &["--without-quorum"]);
    assert!(output.status.code() == Some(1) && printed.contains("shadow mode"), "{printed}");
    assert!(bmc.calls("set power 0") == 0);
}

/// On a terminal, the operator has to confirm by typing the host's name. If the local agent regains its
/// quorum while that prompt is waiting, the command must refuse to fence.
#[test]
#[ignore = "needs openipmi"]
fn quorum_is_checked_again_after_the_prompt() {
    let bmc = Bmc::sim();
    let dir = tempfile::tempdir().unwrap();
    let config = write_config(dir.path(), &[(bmc.address, GUID)], "");
    let agent = FakeAgent::start(&dir.path().join("agent.sock"));
    agent.set_status_field("quorate", false.into());
    let terminal = Terminal::shell(dir.path());
    let run_until_prompt = |round: &str| {
        let palisade = env!("CARGO_BIN_EXE_palisade");
        let journal_dir = dir.path().join("journal");
        terminal.type_line(&format!(
            "clear; {palisade} fence h1 --direct --without-quorum --reason smoke --config {} --journal {}; echo \"ended {round} with $?\"",
            config.display(),
            journal_dir.display()
        ));
        // The prompt of the previous round stays visible until `clear` has run. The word `ended` disappears
        // at the same time, so its absence shows that the prompt is new.
        terminal.wait_until("the question", |screen| {
            screen.contains("Type the host's name to continue:") && !screen.contains("ended ")
        });
    };
    run_until_prompt("first");
    agent.set_status_field("quorate", true.into());
    terminal.type_line("h1");
    let screen = terminal.wait_for_text("ended first with 1");
    assert!(screen.contains("and has quorum"), "{screen}");
    agent.set_status_field("quorate", false.into());
    run_until_prompt("second");
    terminal.type_line("h0");
    let screen = terminal.wait_for_text("ended second with 1");
    assert!(screen.contains("nothing was done, because the name did not match"), "{screen}");
    assert!(bmc.power_is_on() && bmc.calls("set power 0") == 0);
    run_until_prompt("third");
    terminal.type_line("h1");
    let screen = terminal.wait_for_text("ended third with 0");
    assert!(screen.contains("PROVEN power_off"), "{screen}");
    assert!(!bmc.power_is_on());
    agent.stop();
}

/// SAFE-4: an acknowledgement does not prove that the power is off. SAFE-5: no command is sent unless the
/// audit log has recorded it on disk.
#[test]
#[ignore = "needs openipmi"]
fn lying_bmc_or_unwritable_journal_fails_the_fence() {
    let bmc = Bmc::sim();
    bmc.knob("lie", "");
    let dir = tempfile::tempdir().unwrap();
    let config = write_config(dir.path(), &[(bmc.address, GUID)], "[timing]\norder_deadline = \"8s\"\n");
    let journal_dir = dir.path().join("journal");
    let (output, printed) = fence(&config, &journal_dir, &["--without-quorum"]);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(
        printed.contains(
            "NOT confirmed off: power: bmc-0: the device accepted the command but still reports `on`"
        ),
        "{printed}"
    );
    assert!(verified_record_kinds(&journal_dir).contains(&"fence_failed".to_owned()));
    // A regular file is in the place of the journal directory.
    let regular_file = dir.path().join("taken");
    std::fs::write(&regular_file, "").unwrap();
    let before = bmc.calls("set power 0");
    let (output, printed) = fence(&config, &regular_file, &["--without-quorum"]);
    assert!(output.status.code() == Some(1) && printed.contains("nothing more was sent"), "{printed}");
    assert_eq!(bmc.calls("set power 0"), before);
}

#[test]
#[ignore = "needs openipmi"]
fn next_fence_level_is_tried_after_a_failure() {
    let bmc = Bmc::sim();
    // A socket that never answers simulates a BMC that hangs.
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let other = "b123456789abcdefa123456789abcde2";
    let devices = [(silent.local_addr().unwrap(), other), (bmc.address, GUID)];
    let config = write_config(dir.path(), &devices, "");
    let (output, printed) = fence(&config, &dir.path().join("journal"), &["--without-quorum"]);
    assert_eq!(output.status.code(), Some(0), "{printed}");
    assert!(
        printed.contains("bmc-0: no answer within") && printed.contains("PROVEN power_off: bmc-1"),
        "{printed}"
    );
    assert!(!bmc.power_is_on());
}
