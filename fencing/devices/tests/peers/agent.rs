//! Tests the driver that runs external fence agents. Some tests use Debian's fence agents, and others use
//! shell scripts that imitate faulty ones.
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they expect")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common::{Bmc, PASSWORD, USER};
use outcome::run_within;
use palisade_config::{DeviceKind, SecretRef};
use palisade_devices::agent::{FenceAgentConfig, FenceAgentDriver};
use palisade_devices::{FenceDriver as _, Secret, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::time::Instant;

use crate::configured::configured;
use crate::{common, outcome};

const DEADLINE: Duration = Duration::from_secs(20);
const SECRET: &str = "hunter2";

/// Returns a driver that runs `program`. If `password` is empty, no password is configured.
pub(crate) fn agent_driver(program: &Path, options: &[(&str, &str)], password: &str) -> FenceAgentDriver {
    let options: Vec<String> = options.iter().map(|(name, value)| format!("{name} = {value:?}")).collect();
    let secrets = if password.is_empty() { "" } else { "password = { file = \"/p\" }" };
    let settings = format!(
        "agent = \"{}\"\noptions = {{ {} }}\nsecrets = {{ {secrets} }}",
        program.display(),
        options.join(", ")
    );
    let DeviceKind::FenceAgent(settings) = configured("agent", &settings) else { unreachable!() };
    let load = |_: &SecretRef| Ok(Secret::new(password.as_bytes().to_vec()));
    FenceAgentDriver::new(FenceAgentConfig::new(settings, &load).unwrap())
}

/// Returns the path of a fence agent from Debian's packages.
fn installed_agent(name: &str) -> PathBuf {
    let path = Path::new("/usr/sbin").join(name);
    assert!(path.exists(), "{} is missing: run tests/peers/install.sh", path.display());
    path
}

/// Writes a fake fence agent, which declares the parameters `ip`, `plug` and `password`. For every action
/// except `metadata`, the script runs `body` in `dir`. `body` can use `$action`, and finds the whole
/// standard input in `$input`.
fn fake_agent(dir: &Path, body: &str) -> PathBuf {
    let script = format!(
        "#!/bin/sh\ninput=$(cat)\naction=$(echo \"$input\" | sed -n 's/^action=//p')\ncd {}\n\
         if [ \"$action\" = metadata ]; then cat <<'X'\n<?xml version=\"1.0\"?><resource-agent name=\"fake\"><parameters>\
         <parameter name=\"ip\"/><parameter name=\"plug\"/><parameter name=\"password\"/></parameters><actions><action name=\"on\"/>\
         <action name=\"off\"/><action name=\"status\"/></actions></resource-agent>\nX\nexit 0; fi\n{body}\n",
        dir.display()
    );
    write_script(dir, "fence_fake", &script)
}

fn write_script(dir: &Path, name: &str, script: &str) -> PathBuf {
    let path = dir.join(name);
    // Executing a file that is open for writing fails with ETXTBSY, so write it under another name first.
    let temporary = dir.join(format!("{name}.new"));
    fs::write(&temporary, script).unwrap();
    fs::set_permissions(&temporary, fs::Permissions::from_mode(0o700)).unwrap();
    #[expect(clippy::disallowed_methods, reason = "the test created this file")]
    fs::rename(&temporary, &path).unwrap();
    path
}

async fn run(device: &mut FenceAgentDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (Instant::now() + DEADLINE).into()).await
}

/// The fake agent imitates a power strip that rejects a second concurrent login. Concurrent path checks
/// (`VerifyPath`) must all succeed, and an off command must interrupt a check that hangs.
#[tokio::test]
async fn drivers_for_one_address_take_turns() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str| dir.path().join(name);
    let body = "[ \"$action\" = off ] && { rm -rf hangs busy; exit 0; }\n\
                mkdir busy 2>/dev/null || { echo 'another user is logged in' >&2; exit 1; }\n\
                [ -e hangs ] && { : >hanging; exec sleep 600; }\n\
                rmdir busy\necho 'Status: ON'";
    let program = fake_agent(dir.path(), body);
    let new_driver = || agent_driver(&program, &[("ip", "10.0.0.50")], "");
    let mut checks = tokio::task::JoinSet::new();
    for mut driver in [new_driver(), new_driver(), new_driver(), new_driver()] {
        checks.spawn(async move { run(&mut driver, DeviceCommand::VerifyPath).await });
    }
    while let Some(check) = checks.join_next().await {
        let check = check.unwrap();
        assert!(matches!(check, Ok(DeviceResponse::PathVerified(_))), "{check:?}");
    }
    fs::write(file("hangs"), "").unwrap();
    let mut checking_driver = new_driver();
    let check = tokio::spawn(async move { run(&mut checking_driver, DeviceCommand::VerifyPath).await });
    while !file("hanging").exists() {
        tokio::task::yield_now().await;
    }
    assert_eq!(run(&mut new_driver(), DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    let check = check.await.unwrap();
    assert!(matches!(check, Ok(DeviceResponse::PathVerified(_))), "{check:?}");
}

#[tokio::test]
#[ignore = "needs fence-agents"]
async fn fence_dummy_is_switched_and_read() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state");
    let mut device =
        agent_driver(&installed_agent("fence_dummy"), &[("status_file", state.to_str().unwrap())], "");
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(
        (verified.identity.0.as_str(), verified.may_fence, verified.reading),
        ("fence_dummy", true, DeviceReading::On)
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
}

#[tokio::test]
#[ignore = "needs openipmi"]
async fn fence_ipmilan_switches_an_emulated_bmc() {
    let bmc = Bmc::sim();
    let port = bmc.address.port().to_string();
    let options =
        [("ip", "127.0.0.1"), ("ipport", &port), ("username", USER), ("lanplus", "1"), ("cipher", "3")];
    let mut device = agent_driver(&installed_agent("fence_ipmilan"), &options, PASSWORD);
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(verified.identity.0, format!("fence_ipmilan ip=127.0.0.1 ipport={port}"));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert!(!bmc.power_is_on());
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::Off)));
    let mut wrong_password = agent_driver(&installed_agent("fence_ipmilan"), &options, "wrong");
    let failure = run(&mut wrong_password, DeviceCommand::On).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("exit status 1")),
        "{failure}"
    );
    assert!(!bmc.power_is_on());
}

#[tokio::test]
async fn safe_6_password_is_passed_only_on_standard_input() {
    let dir = tempfile::tempdir().unwrap();
    let body = "echo \"$input\" >input\ntr '\\0' '\\n' </proc/$$/cmdline >argv\ntr '\\0' '\\n' </proc/$$/environ >environment\n\
                echo 'Status: ON'";
    let mut device = agent_driver(&fake_agent(dir.path(), body), &[("plug", "7")], SECRET);
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    let read = |name: &str| fs::read_to_string(dir.path().join(name)).unwrap();
    assert_eq!(read("input"), format!("action=status\nplug=7\npassword={SECRET}\n"));
    assert!(!read("argv").contains(SECRET) && !read("environment").contains(SECRET));
    let mut names: Vec<_> =
        read("environment").lines().map(|line| line.split('=').next().unwrap().to_owned()).collect();
    names.sort();
    assert_eq!(names, ["LANG", "PATH"], "no other environment variables may be passed to the fence agent");
    // A password that the fence agent prints must not appear in the error.
    let mut leaky_agent =
        agent_driver(&fake_agent(dir.path(), "echo \"bad password: $input\" >&2; exit 1"), &[], SECRET);
    for command in [DeviceCommand::Read, DeviceCommand::Off] {
        let failure = run(&mut leaky_agent, command).await.unwrap_err();
        assert!(!format!("{failure} {failure:?}").contains(SECRET), "{failure}");
    }
}

/// SAFE-4: exit status 2 means "off", but an interpreter that cannot read the script also exits with 2. The
/// driver therefore also requires `Status: OFF` in the output.
#[tokio::test]
async fn safe_4_off_requires_both_the_exit_status_and_the_output() {
    let dir = tempfile::tempdir().unwrap();
    let table = [
        ("echo 'Status: OFF'; exit 2", Ok(DeviceReading::Off)),
        ("echo 'Status: ON'; exit 0", Ok(DeviceReading::On)),
        ("exit 0", Ok(DeviceReading::On)),
        (
            "echo \"sh: 0: cannot open fence_x: No such file\" >&2; exit 2",
            Err("the output does not contain `Status: OFF`"),
        ),
        ("echo 'Status: ON'; exit 2", Err("the output does not contain `Status: OFF`")),
        ("echo 'Status: OFF'; exit 1", Err("exit status 1: the fence agent gave no reason for the failure")),
        ("echo 'out of plugs' >&2; exit 3", Err("exit status 3: out of plugs")),
        ("kill -9 $$", Err("killed by a signal")),
        // The shell exits with status 2 on a syntax error.
        ("if", Err("exit status 2")),
    ];
    for (body, expected) in table {
        let mut device = agent_driver(&fake_agent(dir.path(), body), &[], "");
        let read = run(&mut device, DeviceCommand::Read).await;
        match expected {
            Ok(power) => assert_eq!(read, Ok(DeviceResponse::Reading(power)), "{body}"),
            Err(message) => {
                assert!(
                    read.as_ref().is_err_and(|error| error.to_string().contains(message)),
                    "{body}: {read:?}"
                )
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs fence-agents"]
async fn unusable_or_misconfigured_agent_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let program = fake_agent(dir.path(), "echo \"$action\" >>done; echo 'Status: ON'");
    // Fence agents ignore unknown options, so the command could switch the wrong outlet.
    let mut misconfigured_driver = agent_driver(&program, &[("plgu", "7")], "");
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On] {
        let failure = run(&mut misconfigured_driver, command).await.unwrap_err();
        assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("`plgu`")), "{failure}");
    }
    // `fence_kdump` lacks an action that fencing needs, and `fence_mute` prints no metadata.
    let agent_without_power_actions = installed_agent("fence_kdump");
    let failure =
        run(&mut agent_driver(&agent_without_power_actions, &[], ""), DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("does not support the action")),
        "{failure}"
    );
    let agent_without_metadata = write_script(dir.path(), "fence_mute", "#!/bin/sh\necho hello\n");
    let failure = run(&mut agent_driver(&agent_without_metadata, &[], ""), DeviceCommand::VerifyPath)
        .await
        .unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("metadata")),
        "{failure}"
    );
    assert!(!dir.path().join("done").exists());
    let missing = agent_driver(&dir.path().join("fence_none"), &[], "");
    let not_executable = write_script(dir.path(), "fence_text", "hello");
    fs::set_permissions(&not_executable, fs::Permissions::from_mode(0o600)).unwrap();
    for mut device in [missing, agent_driver(&not_executable, &[], "")] {
        let failure = run(&mut device, DeviceCommand::VerifyPath).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Unreachable { error } if error.contains("fence_")),
            "{failure}"
        );
    }
}

/// The second part of the test checks that the driver copes with a fence agent that prints megabytes of
/// output.
#[tokio::test]
async fn hanging_agent_is_killed_with_its_children_at_the_deadline() {
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("lives");
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut receiver = pipe::OpenOptions::new().open_receiver(&fifo).unwrap();
    let program = fake_agent(dir.path(), "exec 3>lives; echo >&3; sleep 1000 & sleep 1000");
    let mut device = agent_driver(&program, &[], "");
    let failure = run_within(&mut device, DeviceCommand::Read, Duration::from_millis(700)).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure}");
    // The pipe reports end of file only after every process that holds it open has exited.
    let mut output = Vec::new();
    tokio::time::timeout(DEADLINE, receiver.read_to_end(&mut output))
        .await
        .expect("a process of the fence agent is still running")
        .unwrap();
    let verbose_agent =
        fake_agent(dir.path(), "yes | head -c 3000000; yes no | head -c 3000000 >&2; echo 'Status: ON'");
    let mut device = agent_driver(&verbose_agent, &[], "");
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
}

#[tokio::test]
async fn safe_2_command_without_a_quorum_is_not_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut device = agent_driver(&fake_agent(dir.path(), "echo \"$action\" >>done"), &[], "");
    let send_deadline = SendDeadline::new(u64::MAX, || 1);
    send_deadline.expire();
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() };
    assert_eq!(device.run(DeviceCommand::Off, warrant).await, Err(DeviceError::Cancelled));
    assert!(!dir.path().join("done").exists());
}
