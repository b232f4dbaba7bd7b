//! HAProxy's driver on a real HAProxy with two servers, and on peers that do wrong.
#![allow(clippy::wildcard_enum_match_arm, reason = "a test looks at the variants it is about")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "clippy knows a test only inside #[test]"
)]

use std::cell::Cell;
use std::time::Duration;

use haproxy_peers::{Balancer, DEADLINE, HOST_B, HOST_C, balancer, device, device_of, free_port};
use outcome::within;
use palisade_devices::haproxy::HaProxyDriver;
use palisade_devices::{FenceDriver as _, SendDeadline, Warrant};
use palisade_ladder::{DeviceCommand, DeviceError, DeviceReading, DeviceResponse};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixListener};
use tokio::time::Instant;

use crate::{haproxy_peers, outcome};

async fn run(device: &mut HaProxyDriver, command: DeviceCommand) -> Result<DeviceResponse, DeviceError> {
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

async fn reads(device: &mut HaProxyDriver) -> DeviceReading {
    match run(device, DeviceCommand::Read).await {
        Ok(DeviceResponse::Reading(reading)) => reading,
        other => panic!("{other:?}"),
    }
}

/// Reads until it is so, as the ladder does.
async fn comes_to_read(device: &mut HaProxyDriver, wanted: DeviceReading) {
    let until = Instant::now() + DEADLINE;
    while reads(device).await != wanted {
        assert!(Instant::now() < until, "it never reads {wanted:?}");
    }
}

async fn proven(device: &mut HaProxyDriver) -> (String, bool) {
    match run(device, DeviceCommand::VerifyPath).await {
        Ok(DeviceResponse::PathVerified(proven)) => (proven.identity.0, proven.may_fence),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_server_is_taken_out_with_its_sessions_read_off_and_given_back() {
    let balancer = balancer().await;
    let mut device = balancer.device("b", HOST_B);
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    assert_eq!(proven(&mut device).await, (HOST_B.to_owned(), true));
    balancer.by_hand("set server web/c state ready").await;
    let (mut client, name) = balancer.client().await;
    assert_eq!(name, b'b');
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0, "an open session ends");
    comes_to_read(&mut device, DeviceReading::Off).await;
    assert_eq!(balancer.client().await.1, b'c', "new ones go elsewhere");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::On);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::AlreadyInState));
    assert_eq!(balancer.client().await.1, b'b');
}

/// SAFE-4: in maintenance by hand it keeps the sessions that it has.
#[tokio::test]
#[ignore = "needs haproxy"]
async fn safe_4_a_server_with_a_session_is_not_off() {
    let balancer = balancer().await;
    let mut device = balancer.device("b", HOST_B);
    let (mut client, _) = balancer.client().await;
    balancer.by_hand("set server web/b state drain").await;
    assert_eq!(reads(&mut device).await, DeviceReading::Unknown);
    balancer.by_hand("set server web/b state maint").await;
    assert_eq!(reads(&mut device).await, DeviceReading::Unknown);
    client.write_u8(7).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 7, "it lives");
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    comes_to_read(&mut device, DeviceReading::Off).await;
    assert_eq!(client.read(&mut [0]).await.unwrap_or(0), 0);
}

/// SAFE-4: who waits in the server's queue gets it although it is in maintenance.
#[tokio::test]
#[ignore = "needs haproxy"]
async fn safe_4_a_server_is_not_off_before_its_queue_is_empty() {
    let balancer = balancer().await;
    let mut device = device_of("stuck", balancer.socket().display(), "b", HOST_B);
    let (mut first, _) = Balancer::client_at(balancer.queue).await;
    let mut second = TcpStream::connect(balancer.queue).await.unwrap();
    let until = Instant::now() + DEADLINE;
    while !balancer.asked("show stat -1 4 -1").await.contains("\nstuck,b,1,1,1,1,") {
        assert!(Instant::now() < until, "the second one does not wait");
    }
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    let reading = reads(&mut device).await;
    assert_eq!(first.read(&mut [0]).await.unwrap_or(0), 0);
    let served = second.read_u8().await;
    // HAProxy 2.6 gives the server to the second one. Version 3.0 ends its connection.
    if served.is_err() && !balancer.asked("show version").await.starts_with("2.") {
        return comes_to_read(&mut device, DeviceReading::Off).await;
    }
    assert_eq!(
        (served.unwrap(), reading),
        (b'b', DeviceReading::Unknown),
        "the second one was on its way or there"
    );
    assert_eq!(run(&mut device, DeviceCommand::Off).await, Ok(DeviceResponse::Acknowledged));
    comes_to_read(&mut device, DeviceReading::Off).await;
    assert_eq!(second.read(&mut [0]).await.unwrap_or(0), 0);
}

/// SAFE-4: a session that was given to the server counts nowhere for a moment.
#[tokio::test]
async fn safe_4_one_look_without_a_session_is_not_enough() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("api");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        let mut stats = 0;
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut question = [0; 256];
            let len = stream.read(&mut question).await.unwrap();
            let says = match question[..len].starts_with(b"show stat") {
                true => {
                    stats += 1;
                    format!("# pxname,svname,qcur,qmax,scur\nweb,b,0,0,{}\n\n", u8::from(stats == 2))
                }
                false => {
                    "1\n# be_id be_name srv_id srv_name srv_addr srv_admin_state\n3 web 1 b 127.0.0.2 1\n\n"
                        .to_owned()
                }
            };
            stream.write_all(says.as_bytes()).await.unwrap();
        }
    });
    let mut device = device(path.display(), "b", HOST_B);
    assert_eq!(reads(&mut device).await, DeviceReading::Unknown);
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
}

/// One that the configuration has disabled is off, and on once it is told so.
#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_disabled_server_can_be_given_back() {
    let balancer = balancer().await;
    let mut device = balancer.device("c", HOST_C);
    assert_eq!(reads(&mut device).await, DeviceReading::Off);
    assert_eq!(run(&mut device, DeviceCommand::On).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(reads(&mut device).await, DeviceReading::On);
}

/// SAFE-4, SAFE-2
#[tokio::test]
#[ignore = "needs haproxy"]
async fn another_server_and_an_order_without_a_quorum_are_left_alone() {
    let balancer = balancer().await;
    let mut stranger = balancer.device("b", HOST_C);
    for command in [DeviceCommand::VerifyPath, DeviceCommand::Off, DeviceCommand::On, DeviceCommand::Read] {
        let failure = run(&mut stranger, command).await.unwrap_err();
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
    for looks in [0, 1] {
        let answer = device.run(DeviceCommand::Off, holds_for(looks)).await;
        assert_eq!(answer, Err(DeviceError::Cancelled), "{looks} looks");
        assert_eq!(reads(&mut device).await, DeviceReading::On);
    }
    assert_eq!(device.run(DeviceCommand::Off, holds_for(2)).await, Ok(DeviceResponse::Acknowledged));
    assert_eq!(device.run(DeviceCommand::On, holds_for(1)).await, Err(DeviceError::Cancelled));
}

#[tokio::test]
#[ignore = "needs haproxy"]
async fn a_socket_that_may_not_switch_is_told_apart_and_refused() {
    let balancer = balancer().await;
    let mut device = device(balancer.operator, "b", HOST_B);
    assert_eq!(proven(&mut device).await, (HOST_B.to_owned(), false));
    let failure = run(&mut device, DeviceCommand::Off).await.unwrap_err();
    assert!(matches!(failure, DeviceError::PrivilegeTooLow { .. }), "{failure}");
    assert_eq!(reads(&mut device).await, DeviceReading::On);
}

#[tokio::test]
async fn silence_a_closed_port_garbage_and_half_an_answer_are_told_apart() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("api");
    let state = "1\n# be_id be_name srv_id srv_name srv_addr srv_admin_state\n3 web 1 b 127.0.0.2 1\n";
    for (says, means) in [
        (None, "no answer"),
        (Some("what?\n\n"), "refused: HAProxy: what?"),
        (Some(state), "is incomplete"),
        (Some(""), "is incomplete"),
    ] {
        #[expect(clippy::disallowed_methods, reason = "the test has made it")]
        drop(std::fs::remove_file(&path));
        let listener = UnixListener::bind(&path).unwrap();
        let peer = tokio::spawn(async move {
            let mut kept = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                match says {
                    // The question is read first, or closing would be a reset.
                    Some(says) => {
                        drop(stream.read(&mut [0; 256]).await);
                        drop(stream.write_all(says.as_bytes()).await);
                    }
                    None => kept.push(stream),
                }
            }
        });
        let mut device = device(path.display(), "b", HOST_B);
        let failure = within(&mut device, DeviceCommand::Off, Duration::from_millis(300)).await.unwrap_err();
        assert!(failure.to_string().contains(means), "{says:?}: {failure}");
        peer.abort();
    }
    #[expect(clippy::disallowed_methods, reason = "the test has made it")]
    drop(std::fs::remove_file(&path));
    for socket in [path.display().to_string(), free_port().await.to_string()] {
        let failure = run(&mut device(socket, "b", HOST_B), DeviceCommand::Off).await.unwrap_err();
        assert!(matches!(failure, DeviceError::Unreachable { .. }), "{failure}");
    }
}
