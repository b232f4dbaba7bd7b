//! The hypervisor's driver on real ones: QEMU with its own monitor, and a libvirt daemon with its test hypervisor.
#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks at the variants it is about")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use crate::hypervisor_peers;

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use hypervisor_peers::{
    DEADLINE, HYPHENATED, UUID, at_libvirt, domain, libvirt, monitored, qemu, qemu_with, switched_off, virsh,
};
use palisade_devices::hypervisor::HypervisorDriver;
use palisade_devices::{FenceDriver as _, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::Instant;

const OTHER: &str = "4c4c4544005135108052b4c04f4d3131";
async fn run(device: &mut HypervisorDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (Instant::now() + DEADLINE).into()).await
}

thread_local! {
    static LOOKS: Cell<u64> = const { Cell::new(0) };
}

/// A quorum that is lost after so many looks at it.
fn holds_for(looks: u64) -> Warrant {
    LOOKS.set(0);
    let send_deadline = SendDeadline::new(looks, || LOOKS.replace(LOOKS.get() + 1));
    Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + DEADLINE).into() }
}

async fn reads(device: &mut HypervisorDriver) -> DeviceReading {
    match run(device, DeviceCommand::Read).await {
        Ok(DeviceResponse::Reading(reading)) => reading,
        other => panic!("{other:?}"),
    }
}

/// What somebody else does at the monitor.
async fn by_hand(socket: &Path, command: &str) {
    let mut monitor = BufReader::new(UnixStream::connect(socket).await.unwrap());
    let mut line = String::new();
    monitor.read_line(&mut line).await.unwrap();
    for command in ["qmp_capabilities", command] {
        monitor.write_all(format!("{{\"execute\":\"{command}\"}}\n").as_bytes()).await.unwrap();
        loop {
            line.clear();
            monitor.read_line(&mut line).await.unwrap();
            assert!(!line.contains("\"error\"") && !line.is_empty(), "{command}: {line}");
            if line.contains("\"return\"") {
                break;
            }
        }
    }
}

#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn a_machine_is_ended_read_off_and_started_anew_at_its_monitor() {
    // As libvirt starts its machines, and many a script: this one would end with its first reset.
    for options in [&[][..], &["-no-reboot"]] {
        is_ended_read_off_and_started_anew(options).await;
    }
}

async fn is_ended_read_off_and_started_anew(options: &[&str]) {
    let dir = TempDir::new().unwrap();
    let (_machine, socket) = qemu_with(&dir, options).await;
    let mut device = monitored(&socket, UUID);
    let Ok(DeviceResponse::PathVerified(proven)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("not proven")
    };
    assert_eq!(
        (proven.identity.0.as_str(), proven.may_fence, proven.reading),
        (UUID, true, DeviceReading::On)
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
}

/// SAFE-4: whoever continues a paused machine continues the life in it.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn safe_4_a_paused_machine_is_on_until_its_life_is_ended() {
    let dir = TempDir::new().unwrap();
    let (_machine, socket) = qemu(&dir).await;
    let mut device = monitored(&socket, UUID);
    by_hand(&socket, "stop").await;
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    let failure = run(&mut device, DeviceCommand::On).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("paused")), "{failure}");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
}

/// SAFE-4, SAFE-2
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn another_machine_and_an_order_without_a_quorum_are_left_alone() {
    let dir = TempDir::new().unwrap();
    let (_machine, socket) = qemu(&dir).await;
    let mut stranger = monitored(&socket, OTHER);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read] {
        let failure = run(&mut stranger, command).await.unwrap_err();
        assert!(matches!(&failure, DeviceError::WrongIdentity { found, .. } if found.0 == UUID), "{failure}");
    }
    let mut device = monitored(&socket, UUID);
    for looks in [0, 1] {
        assert_eq!(
            device.run(DeviceCommand::Off, holds_for(looks)).await,
            Err(DeviceError::Cancelled),
            "{looks} looks"
        );
        assert_eq!(reads(&mut device).await, DeviceReading::On);
    }
}

/// A process that is gone is no reading: its socket may be another's, its path mistyped.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn a_monitor_that_is_gone_or_busy_proves_nothing() {
    let dir = TempDir::new().unwrap();
    let (machine, socket) = qemu(&dir).await;
    let mut device = monitored(&socket, UUID);
    let mut other = BufReader::new(UnixStream::connect(&socket).await.unwrap());
    other.read_line(&mut String::new()).await.unwrap();
    let soon = Instant::now() + Duration::from_millis(300);
    let failure = device.run(DeviceCommand::Read, soon.into()).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure}");
    drop(other);
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    drop(machine);
    let failure = run(&mut device, DeviceCommand::Read).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Unreachable { error } if error.contains("b.qmp")), "{failure}");
}

/// QEMU gives a client what is left of the answers to the one before it, when that broke off (seen on 7.2, about once in ten runs of
/// wire_faults.rs). Here somebody in between brings them always, numbered as a client that counts from 1 would have had them.
async fn with_leftovers(dir: &TempDir, socket: &Path) -> std::path::PathBuf {
    let near = dir.path().join("leftovers");
    let (listener, far) = (UnixListener::bind(&near).unwrap(), socket.to_owned());
    let leftovers: String = (1..9)
        .map(|id| {
            format!("{{\"return\": {{\"running\": false, \"status\": \"prelaunch\"}}, \"id\": {id}}}\n")
        })
        .collect();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut far = BufReader::new(UnixStream::connect(&far).await.unwrap());
            let mut client = BufReader::new(client);
            let mut line = String::new();
            far.read_line(&mut line).await.unwrap();
            client.write_all(line.as_bytes()).await.unwrap();
            loop {
                line.clear();
                if client.read_line(&mut line).await.unwrap_or(0) == 0 {
                    break;
                }
                far.write_all(line.as_bytes()).await.unwrap();
                line.clear();
                far.read_line(&mut line).await.unwrap();
                drop(client.write_all(format!("{leftovers}{line}").as_bytes()).await);
            }
        }
    });
    near
}

/// SAFE-4: what the machine was when somebody else asked is no reading, and keeps nobody from one.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn safe_4_an_answer_to_an_earlier_client_is_passed_over() {
    let dir = TempDir::new().unwrap();
    let (_machine, socket) = qemu(&dir).await;
    let near = with_leftovers(&dir, &socket).await;
    assert_eq!(reads(&mut monitored(&near, UUID)).await, DeviceReading::On);
}

#[tokio::test]
#[ignore = "needs root and libvirt-daemon-system"]
async fn a_domain_is_destroyed_read_off_and_started_by_libvirt() {
    let dir = TempDir::new().unwrap();
    let (_daemon, _keeper, uri) = libvirt(&dir).await;
    let xml = domain(&dir);
    let mut device = at_libvirt(&uri);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("failed to get domain")),
        "{failure}"
    );
    // Never started since its daemon was: it may be off after a migration as well.
    virsh(&uri, &["define", &xml]);
    assert_eq!(reads(&mut device).await, DeviceReading::Unknown);
    let failure = run(&mut device, DeviceCommand::On).await.unwrap_err();
    assert!(failure.to_string().contains("`virsh start`"), "{failure}");
    switched_off(&dir, &uri);
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    let Ok(DeviceResponse::PathVerified(proven)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("not proven")
    };
    assert_eq!(
        (proven.identity.0.as_str(), proven.may_fence, proven.reading),
        (UUID, true, DeviceReading::On)
    );
    assert_eq!(device.run(DeviceCommand::Off, holds_for(1)).await, Err(DeviceError::Cancelled), "SAFE-2");
    virsh(&uri, &["suspend", "b"]);
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    virsh(&uri, &["undefine", "b"]);
    virsh(&uri, &["create", &xml]);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off] {
        let failure = run(&mut device, command).await.unwrap_err();
        assert!(failure.to_string().contains("transient"), "{failure}");
    }
    virsh(&uri, &["domstate", HYPHENATED]);
    let mut nowhere = at_libvirt("test+unix:///default?socket=/nonexistent/libvirt-sock");
    let failure = run(&mut nowhere, DeviceCommand::Read).await.unwrap_err();
    assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure}");
}
