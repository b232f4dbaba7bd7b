//! Runs every kind of driver through the same table of injected faults.
//!
//! `FaultyDevice` wraps a driver that talks to a real or simulated device, and delays, loses or falsifies its
//! commands. Each command must end by its deadline with the expected result, and the driver must work again
//! after the fault.
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they expect")]

use crate::common;
use crate::enforcing;
use crate::haproxy_peers;
use crate::hypervisor_peers;
use crate::iscsi;
use crate::outcome;
use crate::redfish_peers;
use crate::switch_peers;

use std::time::Duration;

use common::Bmc;
use enforcing::Lab;
use enforcing::points::{self, lab_with_rp_filter, start_tgtd};
use iscsi::{Tgt, incarnation};
use outcome::{error_name, run_with_warrant};
use palisade_config::CipherSuite;
use palisade_devices::fault::{DeviceFault, FaultyDevice};
use palisade_devices::{FenceDriver, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use palisade_proto::Incarnation;
use redfish_peers::{FakeService, UUID};
use tempfile::TempDir;
use tokio::time::Instant;

const LONG_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for commands that are expected to get no response.
const SHORT_TIMEOUT: Duration = Duration::from_millis(200);

/// One row of the fault table.
struct FaultCase {
    fault: DeviceFault,
    timeout: Duration,
    /// The name of the expected result, or `None` if the device's normal response is expected.
    expected: Option<&'static str>,
    /// Whether commands reach the device despite the fault.
    reaches_device: bool,
}

/// Describes how a driver and its device behave without faults.
struct DriverProfile {
    name: &'static str,
    /// A timeout that is long enough for a command to complete, but short enough for a test to wait for.
    command_timeout: Duration,
    /// How long the device may take to report the state "off" after an off command.
    reads_off_within: Duration,
    /// Commands that are always refused, each with a part of the expected error message.
    refused_commands: &'static [(DeviceCommand, &'static str)],
    /// The expected reading after an off command.
    reading_after_off: DeviceReading,
    /// The incarnation (one run of a host) to fence, for drivers that need to know it.
    target: Option<Incarnation>,
}

impl DriverProfile {
    fn new(name: &'static str) -> Self {
        Self {
            name,
            command_timeout: Duration::from_secs(1),
            reads_off_within: Duration::ZERO,
            refused_commands: &[],
            reading_after_off: DeviceReading::Off,
            target: None,
        }
    }

    /// Returns the profile of a driver that logs in or starts a program for every command.
    fn slow(name: &'static str) -> Self {
        Self { command_timeout: Duration::from_secs(3), ..Self::new(name) }
    }

    async fn run(
        &self,
        device: &mut impl FenceDriver,
        command: DeviceCommand,
        timeout: Duration,
    ) -> Result<DeviceResponse, DeviceError> {
        let deadline = Instant::now() + timeout;
        let warrant = Warrant { target_incarnation: self.target, ..deadline.into() };
        run_with_warrant(self.name, device, command, warrant).await
    }

    /// Returns whether `response` is what `command` should return in the absence of faults.
    fn is_normal_response(
        &self,
        command: DeviceCommand,
        response: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        if let Some((_, message)) = self.refused_commands.iter().find(|(refused, _)| *refused == command) {
            return matches!(response, Err(DeviceError::Refused { code }) if code.contains(message));
        }
        match (command, response) {
            (DeviceCommand::VerifyPath, Ok(DeviceResponse::PathVerified(verified))) => verified.may_fence,
            (DeviceCommand::Read, Ok(DeviceResponse::Reading(_))) => true,
            (
                DeviceCommand::Off | DeviceCommand::On,
                Ok(DeviceResponse::Acknowledged | DeviceResponse::AlreadyInState),
            ) => true,
            _ => false,
        }
    }

    /// Returns the table of faults to inject.
    fn fault_cases(&self) -> [FaultCase; 7] {
        [
            FaultCase {
                fault: DeviceFault::Delay(Duration::from_millis(50)),
                timeout: LONG_TIMEOUT,
                expected: None,
                reaches_device: true,
            },
            FaultCase {
                fault: DeviceFault::Delay(LONG_TIMEOUT),
                timeout: SHORT_TIMEOUT,
                expected: Some("no answer"),
                reaches_device: false,
            },
            FaultCase {
                fault: DeviceFault::LoseAnswer,
                timeout: self.command_timeout,
                expected: Some("no answer"),
                reaches_device: true,
            },
            FaultCase {
                fault: DeviceFault::LoseCommand,
                timeout: SHORT_TIMEOUT,
                expected: Some("no answer"),
                reaches_device: false,
            },
            FaultCase {
                fault: DeviceFault::Garbage,
                timeout: LONG_TIMEOUT,
                expected: Some("garbage"),
                reaches_device: false,
            },
            FaultCase {
                fault: DeviceFault::Refuse,
                timeout: LONG_TIMEOUT,
                expected: Some("refused"),
                reaches_device: false,
            },
            FaultCase {
                fault: DeviceFault::FakeReading(DeviceReading::Off),
                timeout: LONG_TIMEOUT,
                expected: Some("an answer"),
                reaches_device: false,
            },
        ]
    }

    async fn run_fault_table(&self, inner: impl FenceDriver) {
        let mut device = FaultyDevice::new(inner);
        for FaultCase { fault, timeout, expected, reaches_device } in self.fault_cases() {
            for command in
                [DeviceCommand::VerifyPath, DeviceCommand::Read, DeviceCommand::Off, DeviceCommand::On]
            {
                device = device.with_next_fault(Some(fault.clone()));
                let response = self.run(&mut device, command, timeout).await;
                let as_expected = match expected {
                    Some(expected) => response.as_ref().map_or_else(error_name, |_| "an answer") == expected,
                    None => self.is_normal_response(command, &response),
                };
                assert!(as_expected, "{}: {fault:?}, {command:?}: {response:?}", self.name);
            }
            // The last command was `On`. If that command did not reach the device, the device is still in the
            // state that the `Off` command at the end of the previous case produced.
            let expected_reading = if reaches_device { DeviceReading::On } else { self.reading_after_off };
            let reading = self.run(&mut device, DeviceCommand::Read, LONG_TIMEOUT).await;
            assert_eq!(
                reading,
                Ok(DeviceResponse::Reading(expected_reading)),
                "{}, after {fault:?}",
                self.name
            );
            let off_response = self.run(&mut device, DeviceCommand::Off, LONG_TIMEOUT).await;
            assert!(
                self.is_normal_response(DeviceCommand::Off, &off_response),
                "{}: {off_response:?}",
                self.name
            );
            self.wait_for_reading_after_off(&mut device, &fault).await;
        }
    }

    async fn wait_for_reading_after_off(&self, device: &mut impl FenceDriver, fault: &DeviceFault) {
        let deadline = Instant::now() + self.reads_off_within;
        loop {
            let reading = self.run(device, DeviceCommand::Read, LONG_TIMEOUT).await;
            if reading == Ok(DeviceResponse::Reading(self.reading_after_off)) {
                return;
            }
            assert!(
                reading.is_ok() && Instant::now() < deadline,
                "{}, after {fault:?}: {reading:?}",
                self.name
            );
        }
    }
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn ipmi_driver_handles_injected_faults() {
    let bmc = Bmc::pyghmi();
    DriverProfile::new("ipmi").run_fault_table(bmc.device(CipherSuite::Suite17)).await;
}

#[tokio::test]
async fn redfish_driver_handles_injected_faults() {
    let service = FakeService::start().await;
    let device = redfish_peers::device(service.address, None, "session", "secret", UUID);
    DriverProfile::new("redfish").run_fault_table(device).await;
}

#[tokio::test]
#[ignore = "needs fence-agents"]
async fn fence_agent_driver_handles_injected_faults() {
    let dir = tempfile::tempdir().unwrap();
    let state = dir.path().join("state").display().to_string();
    let program = std::path::Path::new("/usr/sbin/fence_dummy");
    assert!(program.exists(), "fence_dummy is missing: run tests/peers/install.sh");
    let mut device = crate::agent::agent_driver(program, &[("status_file", &state)], "");
    let profile = DriverProfile::slow("agent");
    assert!(profile.run(&mut device, DeviceCommand::On, LONG_TIMEOUT).await.is_ok());
    profile.run_fault_table(device).await;
}

#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn qmp_driver_handles_injected_faults() {
    let dir = TempDir::new().unwrap();
    let (_vm, socket) = hypervisor_peers::start_qemu(&dir).await;
    let device = hypervisor_peers::qmp_driver(&socket, hypervisor_peers::UUID);
    DriverProfile::new("hypervisor (QMP)").run_fault_table(device).await;
}

#[tokio::test]
#[ignore = "needs root and libvirt-daemon-system"]
async fn libvirt_driver_handles_injected_faults() {
    let dir = TempDir::new().unwrap();
    let (_daemon, _client, uri) = hypervisor_peers::start_libvirt(&dir).await;
    hypervisor_peers::create_stopped_domain(&dir, &uri);
    DriverProfile::slow("hypervisor (libvirt)").run_fault_table(hypervisor_peers::libvirt_driver(&uri)).await;
}

/// A port counts as off only when its operational status is down too, and snmpd reports that status a few
/// seconds late.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn switch_driver_handles_injected_faults() {
    let _switch = switch_peers::start_switch().await;
    let profile = DriverProfile { reads_off_within: switch_peers::DEADLINE, ..DriverProfile::new("switch") };
    profile.run_fault_table(switch_peers::writable_driver(switch_peers::SNMPD_ADDRESS)).await;
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn haproxy_driver_handles_injected_faults() {
    let balancer = haproxy_peers::start_balancer().await;
    let device = balancer.device("b", haproxy_peers::HOST_B);
    DriverProfile::new("haproxy").run_fault_table(device).await;
}

/// tgtd does not support PREEMPT AND ABORT, so an off command is refused and the host keeps its access. The
/// `lio_*` tests in `scsi.rs` cover a successful off command.
#[tokio::test]
#[ignore = "needs root and tgt"]
async fn scsi_driver_handles_injected_faults() {
    let (_tgt, units) = Tgt::start(2);
    let a = iscsi::Host::new("a", &units, 1);
    let b = iscsi::Host::new("b", &units, 1);
    iscsi::register(&a, &units, incarnation(0, 1)).await;
    iscsi::register(&b, &units, incarnation(1, 1)).await;
    let refused_commands = &[
        (DeviceCommand::Off, "PREEMPT AND ABORT"),
        (DeviceCommand::On, "only the agent of the fenced host can register the paths"),
    ];
    let profile = DriverProfile {
        refused_commands,
        reading_after_off: DeviceReading::On,
        target: Some(incarnation(0, 1)),
        ..DriverProfile::new("scsi")
    };
    profile.run_fault_table(iscsi::device(&b, &units, 0, incarnation(1, 1))).await;
}

/// A host uses this driver to register its own paths to the disks. The driver must refuse to fence the host
/// on which it runs.
#[tokio::test]
#[ignore = "needs root and tgt"]
async fn scsi_driver_for_the_local_host_handles_injected_faults() {
    let (_tgt, units) = Tgt::start(2);
    let a = iscsi::Host::new("a", &units, 2);
    iscsi::register(&a, &units, incarnation(0, 1)).await;
    let refused_commands = &[(DeviceCommand::Off, "the fence device cannot isolate")];
    let profile = DriverProfile {
        refused_commands,
        reading_after_off: DeviceReading::On,
        target: Some(incarnation(0, 1)),
        ..DriverProfile::new("scsi, own paths")
    };
    profile.run_fault_table(iscsi::device(&a, &units, 0, incarnation(0, 1))).await;
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn nft_driver_handles_injected_faults() {
    let lab = Lab::new();
    DriverProfile::slow("nft")
        .run_fault_table(points::nft_driver(&lab.ssh_settings(), &["10.0.0.2", "fd00::2"]))
        .await;
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn route_driver_handles_injected_faults() {
    let lab = lab_with_rp_filter(1);
    DriverProfile::slow("route")
        .run_fault_table(points::route_driver(&lab.ssh_settings(), &["10.0.0.2"]))
        .await;
}

#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn lun_driver_handles_injected_faults() {
    let lab = Lab::new();
    let _tgtd = start_tgtd(&lab);
    DriverProfile::slow("lun")
        .run_fault_table(points::lun_driver(&lab.ssh_settings(), "tgt", points::INITIATOR_B))
        .await;
}
