//! Tests replay protection, the numbering of requests and the counting of transmissions, without a BMC. A
//! test prefix such as `safe_7` refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::collections::BTreeSet;

use palisade_config::CipherSuite;

use super::super::ping::connect_udp;
use super::*;

const CONSOLE_SESSION_ID: u32 = 0x0102_0304;

fn keys() -> SessionKeys {
    SessionKeys::derive(CipherSuite::Suite17, b"session integrity key")
}

async fn session() -> IpmiSession {
    let socket = connect_udp(([127, 0, 0, 1], 9).into()).await.unwrap();
    IpmiSession::new(socket, ([127, 0, 0, 1], 9).into(), keys(), CONSOLE_SESSION_ID, 7, [0; 16])
}

/// Builds the encrypted response to Get Chassis Status that a BMC would send.
fn status_response(sequence: u32, number: u8, power_state: u8) -> Vec<u8> {
    let mut bytes = vec![0x81, 0x04, 0x7b, 0x20, number << 2, 0x01, 0x00, power_state, 0x00, 0x00];
    let sum = bytes[3..].iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte));
    bytes.push(sum.wrapping_neg());
    rmcp::seal(&keys(), CONSOLE_SESSION_ID, sequence, [9; 16], &bytes)
}

#[tokio::test]
async fn safe_7_replayed_and_reordered_responses_are_rejected() {
    let mut session = session().await;
    assert!(
        session.unseal_response(&status_response(5, 1, 0)).is_ok(),
        "the first response may have any sequence number"
    );
    assert_eq!(session.unseal_response(&status_response(5, 1, 0)), Err(DiscardReason::Replayed));
    assert_eq!(session.unseal_response(&status_response(4, 1, 0)), Err(DiscardReason::Replayed));
    assert!(session.unseal_response(&status_response(6, 2, 1)).is_ok());
    assert!(session.unseal_response(&status_response(u32::MAX, 2, 1)).is_ok());
    assert_eq!(
        session.unseal_response(&status_response(0, 3, 0)),
        Err(DiscardReason::Replayed),
        "the sequence number must not wrap around"
    );
}

#[tokio::test]
async fn a_request_number_is_not_reused_while_a_response_may_still_arrive() {
    let mut session = session().await;
    let reserved: BTreeSet<u8> =
        (0..MAX_RESERVED_NUMBERS - 1).map(|_| session.allocate_request_number().unwrap()).collect();
    assert_eq!(reserved.len(), MAX_RESERVED_NUMBERS as usize - 1);
    for _ in 0..200 {
        let number = session.allocate_request_number().unwrap();
        assert!(!reserved.contains(&number), "{number}");
        session.finish_request(number, 1);
    }
    let number = session.allocate_request_number().unwrap();
    // After two transmissions, a second response may follow, so the number stays reserved.
    session.finish_request(number, 2);
    assert!(
        matches!(session.allocate_request_number(), Err(SessionLostError::Gone)),
        "running out of request numbers must end the session"
    );
}

#[tokio::test]
async fn safe_2_a_power_command_is_neither_sent_nor_counted_after_the_deadline() {
    let bmc = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    bmc.set_nonblocking(true).unwrap();
    let address = bmc.local_addr().unwrap();
    let socket = connect_udp(address).await.unwrap();
    let mut session = IpmiSession::new(socket, address, keys(), CONSOLE_SESSION_ID, 7, [0; 16]);
    let command = Message::from(ChassisControl::PowerDown);
    let mut transmissions = Transmissions {
        in_flight: 0,
        last_sent_at: Instant::now(),
        remaining: MAX_POWER_COMMAND_TRANSMISSIONS,
    };
    let expired_warrant = Warrant::from(Instant::now());
    let result = session.transmit_power_command(&command, 0, &expired_warrant, &mut transmissions).await;
    assert!(matches!(result, Err(PowerCommandError::WarrantExpired)), "{result:?}");
    let mut buffer = [0; MAX_DATAGRAM_LEN];
    assert_eq!(bmc.recv(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!((transmissions.in_flight, transmissions.remaining), (0, MAX_POWER_COMMAND_TRANSMISSIONS));
    let valid_warrant = Warrant::from(Instant::now() + Duration::from_secs(60));
    session.transmit_power_command(&command, 0, &valid_warrant, &mut transmissions).await.unwrap();
    assert!(
        bmc.recv(&mut buffer).is_ok(),
        "the command should have arrived, because loopback delivery is synchronous"
    );
    assert_eq!((transmissions.in_flight, transmissions.remaining), (1, MAX_POWER_COMMAND_TRANSMISSIONS - 1));
}

#[tokio::test]
async fn every_transmission_gets_a_new_sequence_number() {
    let mut session = session().await;
    let request = Message::from(GetChassisStatus);
    for expected in 1..=3 {
        let datagram = session.seal_request(&request, 0).unwrap();
        assert_eq!(rmcp::unseal(&keys(), 7, &datagram).unwrap().0, expected);
    }
    session.next_sequence = u32::MAX;
    assert!(session.seal_request(&request, 0).is_none(), "the sequence number must not wrap around");
}
