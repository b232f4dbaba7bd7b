//! Tests the driver that isolates a host by disabling its switch port over SNMP. For this driver, "off" means
//! that the port is down both administratively and operationally.
//!
//! Each test runs net-snmp's `snmpd` with real interfaces in its own network namespace. Some tests add a
//! relay that loses or replays datagrams.
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they expect")]

use crate::outcome;
use crate::switch_peers;

use std::net::SocketAddr;
use std::time::Duration;

use outcome::{quorum_lost_after, run_within};
use palisade_devices::FenceDriver as _;
use palisade_devices::switch::SwitchDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use switch_peers::{
    AUTH_PASSWORD, DEADLINE, PRIV_PASSWORD, SNMPD_ADDRESS, community_login, interface_index, port_driver,
    run, run_tool, set_alias, start_snmpd, start_snmpd_with, start_switch, user_login, writable_driver,
};
use tokio::net::UdpSocket;
use tokio::time::Instant;

const RELAY_ADDRESS: &str = "127.0.0.1:16101";
/// The BER tag of a SetRequest PDU.
const SET_REQUEST: u8 = 0xa3;
/// The BER tag of a Response PDU.
const RESPONSE: u8 = 0xa2;

/// Waits until `snmpd` reports that `port` is enabled but has no link. `snmpd` reports the operational status
/// a few seconds late.
fn wait_for_link_loss(port: &str) {
    // Columns 7 and 8 of `ifTable` are `ifAdminStatus` and `ifOperStatus`. The value 1 means "up".
    let oid = |column: u32| format!("1.3.6.1.2.1.2.2.1.{column}.{}", interface_index(port));
    let admin = oid(7);
    let oper = oid(8);
    let deadline = Instant::now() + DEADLINE;
    loop {
        let output =
            run_tool("snmpget", &["-v2c", "-c", "reader", "-Oqve", SNMPD_ADDRESS, &admin, &oper], "snmp");
        match output.split_whitespace().collect::<Vec<_>>()[..] {
            ["1", "1"] => assert!(Instant::now() < deadline, "timed out waiting for the link to go down"),
            ["1", _] => return,
            _ => panic!("{output}"),
        }
    }
}

/// Returns whether `port` is enabled, according to the kernel rather than `snmpd`.
fn is_enabled(port: &str) -> bool {
    run_tool("ip", &["-o", "link", "show", port], "iproute2").contains(",UP")
}

/// Polls until the driver reports `wanted`, as a real fence does. `snmpd` reports the operational status a
/// few seconds late.
async fn wait_for_reading(device: &mut SwitchDriver, wanted: DeviceReading) {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match run(device, DeviceCommand::Read).await {
            Ok(DeviceResponse::Reading(reading)) if reading == wanted => return,
            Ok(DeviceResponse::Reading(_)) => {
                assert!(Instant::now() < deadline, "timed out waiting for the reading {wanted:?}")
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Runs `VerifyPath`, and returns the port's alias and whether the driver may disable the port.
async fn check_path(device: &mut SwitchDriver) -> (String, bool) {
    match run(device, DeviceCommand::VerifyPath).await {
        Ok(DeviceResponse::PathVerified(verified)) => (verified.identity.0, verified.may_fence),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn port_is_disabled_and_enabled_with_each_kind_of_login() {
    let _switch = start_switch().await;
    for login in [
        community_login("writer"),
        user_login("sha1", "sha1", AUTH_PASSWORD, PRIV_PASSWORD),
        user_login("sha2", "sha256", AUTH_PASSWORD, PRIV_PASSWORD),
    ] {
        let mut device = port_driver(SNMPD_ADDRESS, "sw1", "host-b", &login);
        wait_for_reading(&mut device, DeviceReading::On).await;
        assert_eq!(check_path(&mut device).await, ("host-b".to_owned(), true));
        assert!(is_enabled("sw1"), "a path check must not change the port's state");
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
        assert!(!is_enabled("sw1"));
        wait_for_reading(&mut device, DeviceReading::Off).await;
        assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
        assert_eq!(check_path(&mut device).await, ("host-b".to_owned(), true));
        assert!(!is_enabled("sw1"), "a path check must not change the port's state");
        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
        assert!(is_enabled("sw1"));
        wait_for_reading(&mut device, DeviceReading::On).await;
        assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    }
}

/// SAFE-4: an enabled port without a link does not count as off, because the link can return at any time. The
/// port is reported as on, so that an on command succeeds even while the host behind it is still down.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn safe_4_enabled_port_without_a_link_is_reported_as_on() {
    let _switch = start_switch().await;
    let mut far_end_driver = port_driver(SNMPD_ADDRESS, "far1", "host-c", &community_login("writer"));
    assert_eq!(run(&mut far_end_driver, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    let mut device = writable_driver(SNMPD_ADDRESS);
    wait_for_link_loss("sw1");
    assert_eq!(run(&mut device, DeviceCommand::Read).await, Ok(DeviceResponse::Reading(DeviceReading::On)));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    wait_for_reading(&mut device, DeviceReading::Off).await;
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    wait_for_reading(&mut device, DeviceReading::On).await;
    wait_for_link_loss("sw1");
    assert!(is_enabled("sw1"));
}

#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn read_only_login_is_reported_as_privilege_too_low() {
    let _switch = start_switch().await;
    for login in [community_login("reader"), user_login("viewer", "sha1", AUTH_PASSWORD, PRIV_PASSWORD)] {
        let mut device = port_driver(SNMPD_ADDRESS, "sw1", "host-b", &login);
        assert_eq!(check_path(&mut device).await, ("host-b".to_owned(), false));
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{failure}");
        assert!(is_enabled("sw1"));
    }
}

/// SNMPv2c silently ignores a wrong community, whereas SNMPv3 reports failed authentication.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn wrong_credentials_cause_a_timeout_or_a_refused_login() {
    let _switch = start_switch().await;
    let timeout = Duration::from_secs(1);
    let mut wrong_community = port_driver(SNMPD_ADDRESS, "sw1", "host-b", &community_login("nobody"));
    let failure = run_within(&mut wrong_community, DeviceCommand::Off, timeout).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. }), "{failure}");
    for (login, expected_step) in [
        (user_login("nobody", "sha1", AUTH_PASSWORD, PRIV_PASSWORD), "the user name"),
        (user_login("sha1", "sha1", "not the words", PRIV_PASSWORD), "authentication"),
        (user_login("sha1", "sha256", AUTH_PASSWORD, PRIV_PASSWORD), "authentication"),
    ] {
        let mut device = port_driver(SNMPD_ADDRESS, "sw1", "host-b", &login);
        let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::LoginRefused { step } if step.contains(expected_step)),
            "{failure}"
        );
    }
    // With a wrong privacy password, `snmpd` either drops the message or reports a decryption error.
    let mut device = port_driver(
        SNMPD_ADDRESS,
        "sw1",
        "host-b",
        &user_login("sha1", "sha1", AUTH_PASSWORD, "not the words"),
    );
    let failure = run_within(&mut device, DeviceCommand::Off, timeout).await.unwrap_err();
    assert!(matches!(failure, DeviceError::NoAnswer { .. } | DeviceError::LoginRefused { .. }), "{failure}");
    assert!(is_enabled("sw1"));
}

/// SAFE-4: the driver never switches a port that has the wrong alias.
///
/// SAFE-2: the driver sends no command after the quorum is lost.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn nothing_is_switched_for_a_wrong_port_or_without_a_quorum() {
    let _switch = start_switch().await;
    let by_name = port_driver(SNMPD_ADDRESS, "sw1", "host-a", &community_login("writer"));
    let by_index = port_driver(SNMPD_ADDRESS, interface_index("sw1"), "host-a", &community_login("writer"));
    for mut wrong_alias in [by_name, by_index] {
        for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read]
        {
            let failure = run(&mut wrong_alias, command).await.unwrap_err();
            assert!(
                matches!(&failure, DeviceError::WrongIdentity { found, .. } if found.0 == "host-b"),
                "{failure}"
            );
        }
    }
    let mut missing_port = port_driver(SNMPD_ADDRESS, "Gi1/0/12", "host-b", &community_login("writer"));
    let failure = run(&mut missing_port, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(&failure, DeviceError::Refused { code } if code.contains("no port")), "{failure}");
    let mut device = writable_driver(SNMPD_ADDRESS);
    for checks in [0, 1] {
        let response = device.run(DeviceCommand::Off, quorum_lost_after(checks)).await;
        assert_eq!(response, Err(DeviceError::Cancelled), "quorum lost after {checks} checks");
        assert!(is_enabled("sw1"));
    }
    assert_eq!(device.run(DeviceCommand::Off, quorum_lost_after(2)).await, Ok(DeviceResponse::Acknowledged));
}

/// SAFE-4: when a switch reboots, a port can get a new index, and another port can get its old one.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn port_index_is_looked_up_for_each_command() {
    let old_switch = start_switch().await;
    let mut device = writable_driver(SNMPD_ADDRESS);
    assert_eq!(check_path(&mut device).await.0, "host-b");
    let old_index = interface_index("sw1");
    drop(old_switch);
    for line in ["sw1 down", "far1 down", "sw1 name sw9", "far1 name sw1", "sw1 up", "sw9 up"] {
        let line = format!("link set {line}");
        run_tool("ip", &line.split(' ').collect::<Vec<_>>(), "iproute2");
    }
    let _switch = start_snmpd().await;
    assert_eq!(interface_index("sw9"), old_index);
    set_alias("sw9", "host-b");
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::WrongIdentity { .. }), "{failure}");
    set_alias("sw1", "host-b");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert!(is_enabled("sw9") && !is_enabled("sw1"));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    ToSwitch,
    FromSwitch,
}

/// Starts a UDP relay in front of `snmpd`, which forwards a datagram only if `should_forward` returns true.
async fn start_relay(mut should_forward: impl FnMut(Direction, &[u8]) -> bool + Send + 'static) {
    let client_socket = UdpSocket::bind(RELAY_ADDRESS).await.unwrap();
    let switch_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    switch_socket.connect(SNMPD_ADDRESS).await.unwrap();
    tokio::spawn(async move {
        let mut client: Option<SocketAddr> = None;
        let mut request = vec![0; 65_536];
        let mut response = vec![0; 65_536];
        loop {
            tokio::select! {
                Ok((len, sender)) = client_socket.recv_from(&mut request) => {
                    client = Some(sender);
                    if should_forward(Direction::ToSwitch, &request[..len]) {
                        drop(switch_socket.send(&request[..len]).await);
                    }
                }
                Ok(len) = switch_socket.recv(&mut response) => {
                    let Some(client) = client else { continue };
                    if should_forward(Direction::FromSwitch, &response[..len]) {
                        drop(client_socket.send_to(&response[..len], client).await);
                    }
                }
            }
        }
    });
}

/// On Junos and RouterOS, `ifAdminStatus` exists but no user can set it. The error must not blame the login's
/// privileges.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn read_only_admin_status_is_not_reported_as_a_privilege_problem() {
    drop(start_switch().await);
    let _switch =
        start_snmpd_with(&format!("override 1.3.6.1.2.1.2.2.1.7.{} integer 1\n", interface_index("sw1")))
            .await;
    set_alias("sw1", "host-b");
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off] {
        let failure = run(&mut writable_driver(SNMPD_ADDRESS), command).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::Refused { code } if code.contains("Junos")),
            "{command:?}: {failure}"
        );
    }
    assert!(is_enabled("sw1"));
}

/// A switch with several addresses may respond from the one that is closest to the client.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn responses_from_another_address_of_the_switch_are_accepted() {
    let _switch = start_switch().await;
    let client_socket = UdpSocket::bind(RELAY_ADDRESS).await.unwrap();
    let second_address = UdpSocket::bind("127.0.0.2:16101").await.unwrap();
    let switch_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    switch_socket.connect(SNMPD_ADDRESS).await.unwrap();
    tokio::spawn(async move {
        let mut buffer = vec![0; 65_536];
        loop {
            let (len, client) = client_socket.recv_from(&mut buffer).await.unwrap();
            switch_socket.send(&buffer[..len]).await.unwrap();
            let len = switch_socket.recv(&mut buffer).await.unwrap();
            second_address.send_to(&buffer[..len], client).await.unwrap();
        }
    });
    for login in [community_login("writer"), user_login("sha2", "sha256", AUTH_PASSWORD, PRIV_PASSWORD)] {
        let mut device = port_driver(RELAY_ADDRESS, "sw1", "host-b", &login);
        assert_eq!(check_path(&mut device).await, ("host-b".to_owned(), true));
    }
}

/// Returns the tag of the PDU in an SNMPv2c message, which directly follows the community `writer`.
fn pdu_tag(message: &[u8]) -> u8 {
    let community_start = message.windows(6).position(|window| window == b"writer").unwrap();
    message[community_start + 6]
}

#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn command_is_resent_only_if_it_had_no_effect() {
    let _switch = start_switch().await;
    let (set_sender, set_requests) = std::sync::mpsc::channel();
    let mut set_count = 0;
    let mut drop_next_response = false;
    // The relay drops the first SetRequest, and the response to the third one.
    start_relay(move |direction, message| {
        if direction == Direction::ToSwitch && pdu_tag(message) == SET_REQUEST {
            set_sender.send((Instant::now(), message.to_vec())).unwrap();
            set_count += 1;
            drop_next_response = set_count == 3;
            return set_count != 1;
        }
        if direction == Direction::FromSwitch && drop_next_response && pdu_tag(message) == RESPONSE {
            drop_next_response = false;
            return false;
        }
        true
    })
    .await;
    let mut device = writable_driver(RELAY_ADDRESS);
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert!(!is_enabled("sw1"));
    let off_requests: Vec<(Instant, Vec<u8>)> = set_requests.try_iter().collect();
    assert_eq!(off_requests.len(), 2);
    assert_eq!(
        off_requests[0].1, off_requests[1].1,
        "the retransmission must be identical to the first request"
    );
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert!(is_enabled("sw1"));
    let on_requests: Vec<(Instant, Vec<u8>)> = set_requests.try_iter().collect();
    assert_eq!(on_requests.len(), 1, "a request that has taken effect must not be repeated");
    let waited = on_requests[0].0 - off_requests[1].0;
    assert!(
        waited > Duration::from_millis(1900),
        "the on command must wait for delayed duplicates of the off command, but was sent after {waited:?}"
    );
}

/// Once a SetRequest has been sent, no error may claim that nothing was done.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn result_is_uncertain_if_the_alias_changes_after_the_command_was_sent() {
    let _switch = start_switch().await;
    start_relay(|direction, message| {
        let is_set_request = direction == Direction::ToSwitch && pdu_tag(message) == SET_REQUEST;
        if is_set_request {
            set_alias("sw1", "host-x");
        }
        !is_set_request
    })
    .await;
    let failure = run(&mut writable_driver(RELAY_ADDRESS), DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::MalformedResponse { detail } if detail.contains("may have taken effect")),
        "{failure}"
    );
    assert!(is_enabled("sw1"));
}

/// SAFE-2: the driver checks the quorum before each transmission.
#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn safe_2_command_is_not_retransmitted_after_the_quorum_is_lost() {
    let _switch = start_switch().await;
    let (set_sender, set_requests) = std::sync::mpsc::channel();
    start_relay(move |direction, message| {
        let is_set_request = direction == Direction::ToSwitch && pdu_tag(message) == SET_REQUEST;
        if is_set_request {
            set_sender.send(()).unwrap();
        }
        !is_set_request
    })
    .await;
    assert_eq!(
        writable_driver(RELAY_ADDRESS).run(DeviceCommand::Off, quorum_lost_after(2)).await,
        Err(DeviceError::Cancelled)
    );
    assert_eq!(set_requests.try_iter().count(), 1);
    assert!(is_enabled("sw1"));
}

#[tokio::test]
#[ignore = "needs root and snmpd"]
async fn stale_responses_and_lost_requests_are_tolerated() {
    let _switch = start_switch().await;
    let mut last_response: Vec<u8> = Vec::new();
    let client_socket = UdpSocket::bind(RELAY_ADDRESS).await.unwrap();
    let switch_socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    switch_socket.connect(SNMPD_ADDRESS).await.unwrap();
    // The relay replays the previous response before each new one, and drops the first transmission of every
    // second request.
    tokio::spawn(async move {
        let mut buffer = vec![0; 65_536];
        let mut seen_requests = Vec::new();
        loop {
            let (len, client) = client_socket.recv_from(&mut buffer).await.unwrap();
            let request = buffer[..len].to_vec();
            if !seen_requests.contains(&request) {
                seen_requests.push(request);
                if seen_requests.len() % 2 == 0 {
                    continue;
                }
            }
            switch_socket.send(&buffer[..len]).await.unwrap();
            let len = switch_socket.recv(&mut buffer).await.unwrap();
            drop(client_socket.send_to(&last_response, client).await);
            last_response = buffer[..len].to_vec();
            drop(client_socket.send_to(&last_response, client).await);
        }
    });
    let mut device = writable_driver(RELAY_ADDRESS);
    wait_for_reading(&mut device, DeviceReading::On).await;
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    wait_for_reading(&mut device, DeviceReading::Off).await;
}
