//! Tests the driver that isolates a host by taking its server out of an HAProxy backend. For this driver,
//! "off" means that the server is in maintenance and has no active or queued sessions.
//!
//! Most tests use a real HAProxy. The others use a fake runtime API socket that misbehaves.
#![allow(clippy::wildcard_enum_match_arm, reason = "tests match only the variants that they expect")]

use std::time::Duration;

use haproxy_peers::{
    Balancer, DEADLINE, HOST_B, HOST_C, device, device_for_backend, free_port, start_balancer,
};
use outcome::{quorum_lost_after, run_within};
use palisade_devices::FenceDriver as _;
use palisade_devices::haproxy::HaProxyDriver;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixListener};
use tokio::time::Instant;

use crate::{haproxy_peers, outcome};

async fn run(device: &mut HaProxyDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
    device.run(command, (Instant::now() + DEADLINE).into()).await
}

async fn read_state(device: &mut HaProxyDriver) -> DeviceReading {
    match run(device, DeviceCommand::Read).await {
        Ok(DeviceResponse::Reading(reading)) => reading,
        other => panic!("{other:?}"),
    }
}

/// Polls until the driver reports `wanted`, as a real fence does.
async fn wait_for_reading(device: &mut HaProxyDriver, wanted: DeviceReading) {
    let deadline = Instant::now() + DEADLINE;
    while read_state(device).await != wanted {
        assert!(Instant::now() < deadline, "timed out waiting for the reading {wanted:?}");
    }
}

/// Runs `VerifyPath`, and returns the server's identity and whether the driver may fence it.
async fn check_path(device: &mut HaProxyDriver) -> (String, bool) {
    match run(device, DeviceCommand::VerifyPath).await {
        Ok(DeviceResponse::PathVerified(verified)) => (verified.identity.0, verified.may_fence),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn off_ends_the_servers_sessions_and_on_restores_the_server() {
    let balancer = start_balancer().await;
    let mut device = balancer.device("b", HOST_B);
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(check_path(&mut device).await, (HOST_B.to_owned(), true));
    balancer.execute("set server web/c state ready").await;
    let (mut client, name) = balancer.client().await;
    assert_eq!(name, b'b');
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0, "the open session must be closed");
    wait_for_reading(&mut device, DeviceReading::Off).await;
    assert_eq!(balancer.client().await.1, b'c', "new connections must go to the other server");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(balancer.client().await.1, b'b');
}

/// SAFE-4: a server that an operator has put into maintenance keeps its existing sessions.
#[tokio::test]
#[ignore = "needs haproxy"]
async fn safe_4_server_with_a_session_is_not_reported_as_off() {
    let balancer = start_balancer().await;
    let mut device = balancer.device("b", HOST_B);
    let (mut client, _) = balancer.client().await;
    balancer.execute("set server web/b state drain").await;
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    balancer.execute("set server web/b state maint").await;
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    client.write_u8(7).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 7, "the existing connection must still work");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    wait_for_reading(&mut device, DeviceReading::Off).await;
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0);
}

/// SAFE-4: a connection that waits in a server's queue can still reach the server during maintenance.
#[tokio::test]
#[ignore = "needs haproxy"]
async fn safe_4_server_is_not_reported_as_off_until_its_queue_is_empty() {
    let balancer = start_balancer().await;
    let mut device = device_for_backend("stuck", balancer.socket().display(), "b", HOST_B);
    let (mut first, _) = Balancer::client_at(balancer.queue).await;
    let mut second = TcpStream::connect(balancer.queue).await.unwrap();
    let deadline = Instant::now() + DEADLINE;
    while !balancer.query("show stat -1 4 -1").await.contains("\nstuck,b,1,1,1,1,") {
        assert!(Instant::now() < deadline, "the second connection was not queued");
    }
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    let reading = read_state(&mut device).await;
    assert_eq!(first.read(&mut [0]).await.unwrap_or(0), 0);
    let second_server_name = second.read_u8().await;
    // HAProxy 2.6 passes the queued connection to the server, whereas version 3.0 closes it.
    if second_server_name.is_err() && !balancer.query("show version").await.starts_with("2.") {
        wait_for_reading(&mut device, DeviceReading::Off).await;
        return;
    }
    assert_eq!(
        (second_server_name.unwrap(), reading),
        (b'b', DeviceReading::Unknown),
        "the server must not read as off while the queued connection can reach it"
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    wait_for_reading(&mut device, DeviceReading::Off).await;
    assert_eq!(second.read(&mut [0]).await.unwrap_or(0), 0);
}

/// SAFE-4: HAProxy briefly omits a session from its statistics while it hands the session to a server. The
/// fake socket therefore reports a session only in its second response.
#[tokio::test]
async fn safe_4_off_requires_two_consecutive_readings_without_a_session() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("api");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let mut stat_requests = 0;
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = [0; 256];
            let len = stream.read(&mut request).await.unwrap();
            let reply = if request[..len].starts_with(b"show stat") {
                stat_requests += 1;
                format!("# pxname,svname,qcur,qmax,scur\nweb,b,0,0,{}\n\n", u8::from(stat_requests == 2))
            } else {
                "1\n# be_id be_name srv_id srv_name srv_addr srv_admin_state\n3 web 1 b 127.0.0.2 1\n\n"
                    .to_owned()
            };
            stream.write_all(reply.as_bytes()).await.unwrap();
        }
    });
    let mut device = device(path.display(), "b", HOST_B);
    assert_eq!(read_state(&mut device).await, DeviceReading::Unknown);
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn server_disabled_in_the_configuration_is_reported_as_off_and_can_be_enabled() {
    let balancer = start_balancer().await;
    let mut device = balancer.device("c", HOST_C);
    assert_eq!(read_state(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
}

/// SAFE-4: the driver never switches a server that has the wrong address.
///
/// SAFE-2: the driver sends no command after the quorum is lost.
#[tokio::test]
#[ignore = "needs haproxy"]
async fn nothing_is_switched_for_a_wrong_server_or_without_a_quorum() {
    let balancer = start_balancer().await;
    let mut wrong_address = balancer.device("b", HOST_C);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read] {
        let failure = run(&mut wrong_address, command).await.unwrap_err();
        assert!(
            matches!(&failure, DeviceError::WrongIdentity { found, .. } if found.0 == HOST_B),
            "{failure}"
        );
    }
    let failure = run(&mut balancer.device("d", HOST_B), DeviceCommand::Off).await.unwrap_err();
    assert!(
        matches!(&failure, DeviceError::Refused { code } if code.contains("no server web/d")),
        "{failure}"
    );
    let mut device = balancer.device("b", HOST_B);
    for checks in [0, 1] {
        let response = device.run(DeviceCommand::Off, quorum_lost_after(checks)).await;
        assert_eq!(response, Err(DeviceError::Cancelled), "quorum lost after {checks} checks");
        assert_eq!(read_state(&mut device).await, DeviceReading::On);
    }
    assert_eq!(device.run(DeviceCommand::Off, quorum_lost_after(2)).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(device.run(DeviceCommand::On, quorum_lost_after(1)).await, Err(DeviceError::Cancelled));
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn socket_without_admin_level_is_reported_as_privilege_too_low() {
    let balancer = start_balancer().await;
    let mut device = device(balancer.operator, "b", HOST_B);
    assert_eq!(check_path(&mut device).await, (HOST_B.to_owned(), false));
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{failure}");
    assert_eq!(read_state(&mut device).await, DeviceReading::On);
}

#[tokio::test]
async fn each_socket_failure_produces_the_matching_error() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("api");
    let truncated_state =
        "1\n# be_id be_name srv_id srv_name srv_addr srv_admin_state\n3 web 1 b 127.0.0.2 1\n";
    for (reply, expected) in [
        (None, "no answer"),
        (Some("what?\n\n"), "refused: HAProxy: what?"),
        (Some(truncated_state), "is incomplete"),
        (Some(""), "is incomplete"),
    ] {
        #[expect(clippy::disallowed_methods, reason = "the test created this file")]
        drop(std::fs::remove_file(&path));
        let listener = UnixListener::bind(&path).unwrap();
        let peer = tokio::spawn(async move {
            let mut open_streams = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                match reply {
                    // Read the request first. Closing a socket with unread data would reset the connection.
                    Some(reply) => {
                        drop(stream.read(&mut [0; 256]).await);
                        drop(stream.write_all(reply.as_bytes()).await);
                    }
                    None => open_streams.push(stream),
                }
            }
        });
        let mut device = device(path.display(), "b", HOST_B);
        let failure =
            run_within(&mut device, DeviceCommand::Off, Duration::from_millis(300)).await.unwrap_err();
        assert!(failure.to_string().contains(expected), "{reply:?}: {failure}");
        peer.abort();
    }
    #[expect(clippy::disallowed_methods, reason = "the test created this file")]
    drop(std::fs::remove_file(&path));
    for socket in [path.display().to_string(), free_port().await.to_string()] {
        let failure = run(&mut device(socket, "b", HOST_B), DeviceCommand::Off).await.unwrap_err();
        assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure}");
    }
}
