//! Tests the driver that fences a VM through its hypervisor, against QEMU's monitor (QMP) and against a
//! libvirt daemon with the test hypervisor.
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they expect")]

use crate::hypervisor_peers;
use crate::outcome::quorum_lost_after;

use std::path::Path;
use std::time::Duration;

use hypervisor_peers::{
    DEADLINE, HYPHENATED_UUID, UUID, create_stopped_domain, libvirt_driver, qmp_driver, start_libvirt,
    start_qemu, start_qemu_with, virsh, write_domain_xml,
};
use palisade_devices::FenceDriver as _;
use palisade_devices::hypervisor::HypervisorDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::Instant;

const OTHER_UUID: &str = "4c4c4544005135108052b4c04f4d3131";

async fn run(device: &mut HypervisorDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (Instant::now() + DEADLINE).into()).await
}

async fn read_state(device: &mut HypervisorDriver) -> DeviceReading {
    match run(device, DeviceCommand::Read).await {
        Ok(DeviceResponse::Reading(reading)) => reading,
        other => panic!("{other:?}"),
    }
}

/// Runs a QMP command without the driver, as an operator would.
async fn run_qmp_command(socket: &Path, command: &str) {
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
async fn vm_is_switched_off_and_on_through_qmp() {
    // libvirt and many scripts start QEMU with `-no-reboot`, which makes QEMU exit on its first reset.
    for options in [&[][..], &["-no-reboot"]] {
        check_power_cycle(options).await;
    }
}

async fn check_power_cycle(options: &[&str]) {
    let dir = TempDir::new().unwrap();
    let (_vm, socket) = start_qemu_with(&dir, options).await;
    let mut device = qmp_driver(&socket, UUID);
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(
        (verified.identity.0.as_str(), verified.may_fence, verified.reading),
        (UUID, true, DeviceReading::On)
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
}

/// SAFE-4: a paused VM can be resumed where it stopped, so it does not count as off.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn safe_4_paused_vm_is_reported_as_on_until_it_is_switched_off() {
    let dir = TempDir::new().unwrap();
    let (_vm, socket) = start_qemu(&dir).await;
    let mut device = qmp_driver(&socket, UUID);
    run_qmp_command(&socket, "stop").await;
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    let failure = run(&mut device, DeviceCommand::On).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("paused")), "{failure}");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
}

/// SAFE-4: the driver never switches a VM that has the wrong UUID.
///
/// SAFE-2: the driver sends no command after the quorum is lost.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn nothing_is_switched_for_a_wrong_uuid_or_without_a_quorum() {
    let dir = TempDir::new().unwrap();
    let (_vm, socket) = start_qemu(&dir).await;
    let mut wrong_uuid = qmp_driver(&socket, OTHER_UUID);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read] {
        let failure = run(&mut wrong_uuid, command).await.unwrap_err();
        assert!(matches!(&failure, DeviceError::WrongIdentity { found, .. } if found.0 == UUID), "{failure}");
    }
    let mut device = qmp_driver(&socket, UUID);
    for checks in [0, 1] {
        assert_eq!(
            device.run(DeviceCommand::Off, quorum_lost_after(checks)).await,
            Err(DeviceError::Cancelled),
            "quorum lost after {checks} checks"
        );
        assert_eq!(read_state(&mut device).await, DeviceReading::On);
    }
}

/// A missing QEMU process does not prove that the VM is off, because the socket path may be misspelt or
/// belong to another VM.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn busy_or_missing_monitor_yields_no_reading() {
    let dir = TempDir::new().unwrap();
    let (vm, socket) = start_qemu(&dir).await;
    let mut device = qmp_driver(&socket, UUID);
    let mut other_client = BufReader::new(UnixStream::connect(&socket).await.unwrap());
    other_client.read_line(&mut String::new()).await.unwrap();
    let deadline = Instant::now() + Duration::from_millis(300);
    let failure = device.run(DeviceCommand::Read, deadline.into()).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure}");
    drop(other_client);
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    drop(vm);
    let failure = run(&mut device, DeviceCommand::Read).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Unreachable { error } if error.contains("b.qmp")), "{failure}");
}

/// Starts a QMP proxy that sends stale "VM is off" replies before each real reply, and returns its socket.
///
/// If a client disconnects early, QEMU can deliver the remaining replies to the next client. With QEMU 7.2,
/// this happened in about one of ten runs of `wire_faults.rs`. The stale replies have the IDs that a client
/// would use if it counted from 1.
async fn start_stale_reply_proxy(dir: &TempDir, socket: &Path) -> std::path::PathBuf {
    let proxy_socket = dir.path().join("leftovers");
    let listener = UnixListener::bind(&proxy_socket).unwrap();
    let qmp_socket = socket.to_owned();
    let stale_replies: String = (1..9)
        .map(|id| {
            format!("{{\"return\": {{\"running\": false, \"status\": \"prelaunch\"}}, \"id\": {id}}}\n")
        })
        .collect();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let mut monitor = BufReader::new(UnixStream::connect(&qmp_socket).await.unwrap());
            let mut client = BufReader::new(client);
            let mut line = String::new();
            monitor.read_line(&mut line).await.unwrap();
            client.write_all(line.as_bytes()).await.unwrap();
            loop {
                line.clear();
                if client.read_line(&mut line).await.unwrap_or(0) == 0 {
                    break;
                }
                monitor.write_all(line.as_bytes()).await.unwrap();
                line.clear();
                monitor.read_line(&mut line).await.unwrap();
                drop(client.write_all(format!("{stale_replies}{line}").as_bytes()).await);
            }
        }
    });
    proxy_socket
}

/// SAFE-4: a stale reply must neither count as a reading nor prevent the driver from getting a fresh one.
#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn safe_4_replies_to_an_earlier_client_are_ignored() {
    let dir = TempDir::new().unwrap();
    let (_vm, socket) = start_qemu(&dir).await;
    let proxy_socket = start_stale_reply_proxy(&dir, &socket).await;
    assert_eq!(read_state(&mut qmp_driver(&proxy_socket, UUID)).await, DeviceReading::On);
}

#[tokio::test]
#[ignore = "needs root and libvirt-daemon-system"]
async fn domain_is_switched_off_and_on_through_libvirt() {
    let dir = TempDir::new().unwrap();
    let (_daemon, _client, uri) = start_libvirt(&dir).await;
    let xml = write_domain_xml(&dir);
    let mut device = libvirt_driver(&uri);
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("failed to get domain")),
        "{failure}"
    );
    // The domain has not run since the daemon started, so libvirt cannot say why it is shut off. It might
    // have been migrated to another host.
    virsh(&uri, &["define", &xml]);
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    let failure = run(&mut device, DeviceCommand::On).await.unwrap_err();
    assert!(failure.to_string().contains("`virsh start`"), "{failure}");
    create_stopped_domain(&dir, &uri);
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    let Ok(DeviceResponse::PathVerified(verified)) = run(&mut device, DeviceCommand::VerifyPath).await else {
        panic!("the path check did not succeed")
    };
    assert_eq!(
        (verified.identity.0.as_str(), verified.may_fence, verified.reading),
        (UUID, true, DeviceReading::On)
    );
    assert_eq!(
        device.run(DeviceCommand::Off, quorum_lost_after(1)).await,
        Err(DeviceError::Cancelled),
        "SAFE-2: a power command must not be sent without a quorum"
    );
    virsh(&uri, &["suspend", "b"]);
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    virsh(&uri, &["undefine", "b"]);
    virsh(&uri, &["create", &xml]);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off] {
        let failure = run(&mut device, command).await.unwrap_err();
        assert!(failure.to_string().contains("transient"), "{failure}");
    }
    virsh(&uri, &["domstate", HYPHENATED_UUID]);
    let mut missing_daemon = libvirt_driver("test+unix:///default?socket=/nonexistent/libvirt-sock");
    let failure = run(&mut missing_daemon, DeviceCommand::Read).await.unwrap_err();
    assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure}");
}
