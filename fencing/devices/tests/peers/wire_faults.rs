//! Runs every driver that uses the network through the same table of network faults.
//!
//! The faults include a closed port, silence, garbage, truncated responses and slow responses. Each command
//! must fail by its deadline with the matching kind of error, and must never return a reading. The driver
//! must work again after the fault.
//!
//! Each case runs twice: with a *cold* driver, which has not connected yet, and with a *warm* one, which has
//! already verified its path to the device.

use crate::common;
use crate::enforcing;
use crate::haproxy_peers;
use crate::hypervisor_peers;
use crate::outcome;
use crate::redfish_peers;
use crate::switch_peers;
use crate::wire;

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::time::Duration;

use common::Bmc;
use common::proxy::{Direction, Proxy};
use enforcing::points::{self, start_tgtd, with_rp_filter};
use enforcing::{Lab, SSHD_ADDRESS, write_known_hosts};
use haproxy_peers::HOST_B;
use hypervisor_peers::UUID as VM_UUID;
use outcome::{error_name, run_with_warrant};
use palisade_config::CipherSuite;
use palisade_devices::ssh::{BlockDriver, HostBlocker};
use palisade_devices::{FenceDriver, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use redfish_peers::{FakeService, Sushy, UUID};
use switch_peers::{AUTH_PASSWORD, PRIV_PASSWORD, community_login, port_driver, user_login};
use tempfile::TempDir;
use tokio::time::Instant;
use wire::{Endpoint, Fault, FaultState, StreamRelay};

/// The timeout for commands that should succeed or fail before their deadline.
const LONG_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for commands that are expected to time out.
const SHORT_TIMEOUT: Duration = Duration::from_millis(400);

/// No driver retransmits a request sooner than this.
const MIN_RETRANSMIT_DELAY: Duration = Duration::from_millis(200);

/// One row of a fault table.
#[derive(Clone, Copy)]
struct FaultCase {
    fault: Fault,
    timeout: Duration,
    /// The names of the acceptable errors.
    expected: &'static [&'static str],
}

impl FaultCase {
    fn new(fault: Fault, timeout: Duration, expected: &'static [&'static str]) -> Self {
        Self { fault, timeout, expected }
    }
}

/// Asserts that each command fails by its deadline with one of the expected errors. `start_fault` is called
/// before each command.
async fn assert_commands_fail<D: FenceDriver>(
    kind: &str,
    case: FaultCase,
    device: &mut D,
    mut start_fault: impl AsyncFnMut(&mut D),
) {
    let FaultCase { fault, timeout, expected } = case;
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Read, DeviceCommand::Off] {
        start_fault(device).await;
        let deadline = Instant::now() + timeout;
        let response =
            run_with_warrant(&format!("{kind}: {fault:?}"), device, command, deadline.into()).await;
        let Err(failure) = response else { panic!("{kind}: {fault:?}, {command:?}: {response:?}") };
        assert!(expected.contains(&error_name(&failure)), "{kind}: {fault:?}, {command:?}: {failure}");
    }
}

async fn run(device: &mut impl FenceDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (Instant::now() + LONG_TIMEOUT).into()).await
}

/// Returns how many bytes or datagrams the device sends for one reading.
async fn measure_response_size(device: &mut impl FenceDriver, is_warm: bool, faults: &FaultState) -> usize {
    if is_warm {
        assert!(run(device, DeviceCommand::VerifyPath).await.is_ok());
    }
    let before = faults.forwarded_count();
    assert_eq!(run(device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    faults.forwarded_count() - before
}

/// The acceptable errors for garbage and for truncated responses. The errors differ between drivers, because
/// a driver that runs an external program can only pass on what that program reports.
struct ExpectedErrors {
    garbage: &'static [&'static str],
    truncated: &'static [&'static str],
}

/// Runs the fault table for a driver that uses stream connections.
///
/// These drivers read the device's state before they send a power command. Every fault makes that reading
/// fail, so the device must stay on.
async fn check_stream_faults<D: FenceDriver>(
    kind: &str,
    expected: ExpectedErrors,
    listen_at: &Endpoint,
    peer: &Endpoint,
    device: impl Fn(&Endpoint) -> D,
) {
    for is_warm in [false, true] {
        let relay = StreamRelay::start(listen_at, peer).await;
        let half_size = measure_response_size(&mut device(&relay.endpoint), is_warm, &relay.faults).await / 2;
        drop(relay);
        let table: [FaultCase; 7] = [
            FaultCase::new(Fault::Closed, LONG_TIMEOUT, &["unreachable"]),
            FaultCase::new(Fault::Silence, SHORT_TIMEOUT, &["no answer"]),
            FaultCase::new(Fault::Garbage, LONG_TIMEOUT, expected.garbage),
            FaultCase::new(Fault::Flood, LONG_TIMEOUT, expected.garbage),
            FaultCase::new(Fault::CloseAfter(half_size), LONG_TIMEOUT, expected.truncated),
            FaultCase::new(Fault::StallAfter(half_size), SHORT_TIMEOUT, &["no answer"]),
            FaultCase::new(Fault::Slow, SHORT_TIMEOUT, &["no answer"]),
        ];
        for case in table {
            let mut relay = StreamRelay::start(listen_at, peer).await;
            let mut device = device(&relay.endpoint);
            if is_warm {
                assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok(), "{kind}");
            }
            assert_commands_fail(kind, case, &mut device, async |_| relay.set_fault(case.fault).await).await;
            if case.fault == Fault::Closed {
                relay = StreamRelay::start(&relay.endpoint, peer).await;
            }
            relay.set_fault(Fault::None).await;
            let reading = run(&mut device, DeviceCommand::Read).await;
            assert_eq!(
                reading,
                Ok(DeviceResponse::Reading(DeviceReading::On)),
                "{kind}, after {:?}",
                case.fault
            );
        }
    }
    check_lost_off_response(kind, listen_at, peer, device).await;
}

// The clock of a `SendDeadline` is a function pointer, so it cannot capture this state.
thread_local! {
    static QUORUM_CHECKS: Cell<u64> = const { Cell::new(0) };
    static RELAY_FAULTS: RefCell<FaultState> = RefCell::new(FaultState::new());
}

/// Checks the result of an off command whose response is lost. The command may have taken effect, so the
/// error must not be of a kind that promises that nothing was done.
async fn check_lost_off_response<D: FenceDriver>(
    kind: &str,
    listen_at: &Endpoint,
    peer: &Endpoint,
    device: impl Fn(&Endpoint) -> D,
) {
    let mut relay = StreamRelay::start(listen_at, peer).await;
    QUORUM_CHECKS.set(0);
    RELAY_FAULTS.set(relay.faults.clone());
    // The driver checks the quorum when the command starts, and again right before it sends the command. From
    // the second check on, the relay closes the connection instead of passing the next response.
    let send_deadline = SendDeadline::new(1, || {
        QUORUM_CHECKS.set(QUORUM_CHECKS.get() + 1);
        if QUORUM_CHECKS.get() == 2 {
            RELAY_FAULTS.with_borrow(|faults| faults.set_fault(Fault::CloseAfter(0)));
        }
        0
    });
    let warrant = Warrant { send_deadline: Some(send_deadline), ..(Instant::now() + LONG_TIMEOUT).into() };
    let response = run_with_warrant(kind, &mut device(&relay.endpoint), DeviceCommand::Off, warrant).await;
    assert_eq!(QUORUM_CHECKS.get(), 2, "{kind}");
    let Err(failure) = response else { panic!("{kind}: {response:?}") };
    assert!(["no answer", "unreachable", "garbage"].contains(&error_name(&failure)), "{kind}: {failure}");
    relay.set_fault(Fault::None).await;
    // The command may have been executed only in part. For example, QEMU drops the reset that follows a stop
    // if its client disconnects, which leaves the VM paused. Later commands must succeed nevertheless.
    for command in [DeviceCommand::Off, DeviceCommand::On] {
        let response = run(&mut device(&relay.endpoint), command).await;
        assert!(response.is_ok(), "{kind}, {command:?} after the fault: {response:?}");
    }
}

/// Runs the fault table for a driver that uses UDP. These drivers ignore invalid datagrams and keep waiting,
/// so most commands time out.
async fn check_datagram_faults<D: FenceDriver>(
    kind: &str,
    peer: SocketAddr,
    device: impl Fn(SocketAddr) -> D,
) {
    for is_warm in [false, true] {
        let (_proxy, faults, address) = start_proxy(peer).await;
        let half_size = loop {
            let started = Instant::now();
            let size = measure_response_size(&mut device(address), is_warm, &faults).await;
            // If the reading was slow, the driver has retransmitted requests, and `size` includes duplicate
            // responses. Half of that many datagrams could be enough for a complete reading, so measure
            // again.
            if started.elapsed() < MIN_RETRANSMIT_DELAY {
                break size / 2;
            }
        };
        let table: [FaultCase; 6] = [
            FaultCase::new(Fault::Silence, SHORT_TIMEOUT, &["no answer"]),
            FaultCase::new(Fault::Garbage, SHORT_TIMEOUT, &["garbage"]),
            FaultCase::new(Fault::Truncate, SHORT_TIMEOUT, &["garbage"]),
            FaultCase::new(Fault::Slow, SHORT_TIMEOUT, &["garbage"]),
            FaultCase::new(Fault::StallAfter(half_size), SHORT_TIMEOUT, &["no answer"]),
            FaultCase::new(Fault::Closed, LONG_TIMEOUT, &["unreachable"]),
        ];
        for case in table {
            let (proxy, faults, address) = start_proxy(peer).await;
            let mut proxy = Some(proxy);
            let mut closed_port = None;
            let new_device = || device(address);
            let mut device = new_device();
            if is_warm {
                assert!(run(&mut device, DeviceCommand::VerifyPath).await.is_ok(), "{kind}");
            }
            assert_commands_fail(kind, case, &mut device, async |device| {
                // A driver continues an incomplete login during its next command, so it could finish logging
                // in although each command gets only a few responses. Use a new driver for each command.
                if !is_warm && matches!(case.fault, Fault::StallAfter(_)) {
                    *device = new_device();
                }
                faults.set_fault(case.fault);
                if case.fault == Fault::Closed {
                    proxy = None;
                    if closed_port.is_none() {
                        closed_port = Some(reserve_closed_port(address).await);
                    }
                }
            })
            .await;
            if proxy.is_some() {
                faults.set_fault(Fault::None);
                // The off command may have reached the device although its response did not arrive.
                assert!(run(&mut device, DeviceCommand::On).await.is_ok(), "{kind}, after {:?}", case.fault);
                let reading = run(&mut device, DeviceCommand::Read).await;
                assert_eq!(
                    reading,
                    Ok(DeviceResponse::Reading(DeviceReading::On)),
                    "{kind}, after {:?}",
                    case.fault
                );
            }
        }
    }
}

/// Takes over the port of a proxy that has been dropped, and keeps that port closed to all clients.
///
/// If the port were left free, the kernel could assign it to the driver, which would then receive its own
/// requests. A socket that is connected to itself occupies the port, but accepts no other datagrams.
async fn reserve_closed_port(address: SocketAddr) -> std::net::UdpSocket {
    loop {
        // The proxy's tasks release the port only after the runtime has cancelled them.
        tokio::task::yield_now().await;
        if let Ok(socket) = std::net::UdpSocket::bind(address)
            && socket.connect(address).is_ok()
        {
            return socket;
        }
    }
}

/// Starts a UDP proxy that applies the current fault to the responses of `peer`, which may be a BMC or a
/// switch.
async fn start_proxy(peer: SocketAddr) -> (Proxy, FaultState, SocketAddr) {
    let faults = FaultState::new();
    let proxy_faults = faults.clone();
    let rule = move |direction: Direction, datagram: &[u8]| match direction {
        Direction::ToBmc => vec![datagram.to_vec()],
        Direction::FromBmc => proxy_faults.apply_to_datagram(datagram),
    };
    let proxy = Proxy::start(peer, Box::new(rule)).await;
    let address = proxy.address;
    (proxy, faults, address)
}

#[tokio::test]
#[ignore = "needs pyghmi"]
async fn ipmi_driver_handles_network_faults() {
    let bmc = Bmc::pyghmi();
    let device = |address| common::device_at(address, CipherSuite::Suite17);
    check_datagram_faults("ipmi", bmc.address, device).await;
}

async fn check_switch_faults(login: &str) {
    let _switch = switch_peers::start_switch().await;
    let device = |address: SocketAddr| port_driver(&address.to_string(), "sw1", "host-b", login);
    check_datagram_faults("switch", switch_peers::SNMPD_ADDRESS.parse().unwrap(), device).await;
}

#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn switch_driver_handles_network_faults_with_snmpv2c() {
    check_switch_faults(&community_login("writer")).await;
}

#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn switch_driver_handles_network_faults_with_snmpv3() {
    check_switch_faults(&user_login("sha2", "sha256", AUTH_PASSWORD, PRIV_PASSWORD)).await;
}

#[tokio::test]
async fn redfish_driver_handles_network_faults() {
    let service = FakeService::start().await;
    let expected = ExpectedErrors { garbage: &["garbage"], truncated: &["garbage", "unreachable"] };
    check_stream_faults(
        "redfish",
        expected,
        &Endpoint::any(),
        &Endpoint::Address(service.address),
        |endpoint| redfish_peers::device(endpoint.address(), None, "session", "secret", UUID),
    )
    .await;
}

#[tokio::test]
#[ignore = "needs openssl and sushy-tools"]
async fn redfish_driver_handles_network_faults_over_tls() {
    let sushy = Sushy::start();
    let expected = ExpectedErrors { garbage: &["garbage"], truncated: &["garbage", "unreachable"] };
    check_stream_faults(
        "redfish, TLS",
        expected,
        &Endpoint::any(),
        &Endpoint::Address(sushy.address),
        |endpoint| {
            redfish_peers::device(endpoint.address(), Some(sushy.tls("127.0.0.1")), "basic", "secret", UUID)
        },
    )
    .await;
}

#[tokio::test]
#[ignore = "needs qemu-system-x86"]
async fn qmp_driver_handles_network_faults() {
    let dir = TempDir::new().unwrap();
    let (_vm, socket) = hypervisor_peers::start_qemu(&dir).await;
    for listen_at in [Endpoint::Socket(dir.path().join("wire")), Endpoint::any()] {
        let expected = ExpectedErrors { garbage: &["garbage"], truncated: &["unreachable"] };
        check_stream_faults("QMP", expected, &listen_at, &Endpoint::Socket(socket.clone()), |endpoint| {
            hypervisor_peers::driver_with_transport(&format!("qmp = \"{endpoint}\""), VM_UUID)
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs root and libvirt-daemon-system"]
async fn libvirt_driver_handles_network_faults() {
    let dir = TempDir::new().unwrap();
    let (_daemon, _client, uri) = hypervisor_peers::start_libvirt(&dir).await;
    hypervisor_peers::create_stopped_domain(&dir, &uri);
    hypervisor_peers::virsh(&uri, &["start", "b"]);
    let listen_at = dir.path().join("wire");
    let peer = dir.path().join("libvirt-sock");
    let expected = ExpectedErrors { garbage: &["unreachable"], truncated: &["unreachable", "refused"] };
    check_stream_faults(
        "libvirt",
        expected,
        &Endpoint::Socket(listen_at.clone()),
        &Endpoint::Socket(peer),
        |_| hypervisor_peers::libvirt_driver(&format!("test+unix:///default?socket={}", listen_at.display())),
    )
    .await;
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn haproxy_driver_handles_network_faults() {
    let balancer = haproxy_peers::start_balancer().await;
    for listen_at in [Endpoint::Socket(balancer.dir.path().join("wire")), Endpoint::any()] {
        let expected = ExpectedErrors { garbage: &["garbage", "refused"], truncated: &["garbage"] };
        check_stream_faults(
            "haproxy",
            expected,
            &listen_at,
            &Endpoint::Socket(balancer.socket()),
            |endpoint| haproxy_peers::device(endpoint, "b", HOST_B),
        )
        .await;
    }
}

/// Returns a lab whose sshd does not penalise clients. Since version 9.8, sshd temporarily blocks an address
/// after many aborted logins, and these tests cause many within seconds.
fn lab_without_penalties() -> Lab {
    const SETTING: &str = "PerSourcePenalties no";
    let output = std::process::Command::new("/usr/sbin/sshd").args(["-t", "-o", SETTING]).output().unwrap();
    let is_supported = !String::from_utf8_lossy(&output.stderr).contains("Bad configuration option");
    Lab::with_sshd_settings(if is_supported { SETTING } else { "" })
}

/// Runs the fault table for a driver that isolates a host by running commands over SSH.
async fn check_ssh_faults<B: HostBlocker>(kind: &str, lab: &Lab, device: impl Fn(&str) -> BlockDriver<B>) {
    let expected =
        ExpectedErrors { garbage: &["garbage", "unreachable"], truncated: &["unreachable", "garbage"] };
    let sshd = Endpoint::Address(SSHD_ADDRESS.parse().unwrap());
    check_stream_faults(kind, expected, &Endpoint::any(), &sshd, |endpoint| {
        write_known_hosts(lab, "known_wire", endpoint.address());
        device(&lab.ssh_settings_at(endpoint.address(), "id", "known_wire"))
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn nft_driver_handles_network_faults() {
    let lab = lab_without_penalties();
    check_ssh_faults("nft", &lab, |ssh| points::nft_driver(ssh, &["10.0.0.2"])).await;
}

#[tokio::test]
#[ignore = "needs root, openssh-server and nftables"]
async fn route_driver_handles_network_faults() {
    let lab = with_rp_filter(lab_without_penalties(), 1);
    check_ssh_faults("route", &lab, |ssh| points::route_driver(ssh, &["10.0.0.2"])).await;
}

#[tokio::test]
#[ignore = "needs root, openssh-server and tgt"]
async fn lun_driver_handles_network_faults() {
    let lab = lab_without_penalties();
    let _tgtd = start_tgtd(&lab);
    check_ssh_faults("lun", &lab, |ssh| points::lun_driver(ssh, "tgt", points::INITIATOR_B)).await;
}
