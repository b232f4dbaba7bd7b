//! Copies, numbers and answers of one session, without a BMC.

use std::collections::BTreeSet;

use palisade_config::CipherSuite;

use super::super::ping::connect_udp;
use super::*;

const CONSOLE: u32 = 0x0102_0304;

fn keys() -> SessionKeys {
    SessionKeys::derive(CipherSuite::Suite17, b"session integrity key")
}

async fn session() -> IpmiSession {
    let socket = connect_udp(([127, 0, 0, 1], 9).into()).await.unwrap();
    IpmiSession::new(socket, ([127, 0, 0, 1], 9).into(), keys(), CONSOLE, 7, [0; 16])
}

/// A reading as a BMC seals it.
fn reading(sequence: u32, request: u8, state: u8) -> Vec<u8> {
    let mut bytes = vec![0x81, 0x04, 0x7b, 0x20, request << 2, 0x01, 0x00, state, 0x00, 0x00];
    let sum = bytes[3..].iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte));
    bytes.push(sum.wrapping_neg());
    rmcp::seal(&keys(), CONSOLE, sequence, [9; 16], &bytes)
}

#[tokio::test]
async fn safe_7_an_answer_is_taken_once_and_never_after_a_newer_one() {
    let mut session = session().await;
    assert!(session.unseal_answer(&reading(5, 1, 0)).is_ok(), "the first may have any number");
    assert_eq!(session.unseal_answer(&reading(5, 1, 0)), Err(DiscardReason::Replayed));
    assert_eq!(session.unseal_answer(&reading(4, 1, 0)), Err(DiscardReason::Replayed));
    assert!(session.unseal_answer(&reading(6, 2, 1)).is_ok());
    assert!(session.unseal_answer(&reading(u32::MAX, 2, 1)).is_ok());
    assert_eq!(session.unseal_answer(&reading(0, 3, 0)), Err(DiscardReason::Replayed), "no wrapping round");
}

#[tokio::test]
async fn a_number_that_a_late_answer_may_carry_is_not_used_again() {
    let mut session = session().await;
    let open: BTreeSet<u8> =
        (0..UNANSWERED_REQUESTS_MAX - 1).map(|_| session.allocate_request_number().unwrap()).collect();
    assert_eq!(open.len(), UNANSWERED_REQUESTS_MAX as usize - 1);
    for _ in 0..200 {
        let request = session.allocate_request_number().unwrap();
        assert!(!open.contains(&request), "{request}");
        session.note_answered(request, 1);
    }
    let request = session.allocate_request_number().unwrap();
    session.note_answered(request, 2); // a second answer may follow
    assert!(
        matches!(session.allocate_request_number(), Err(SessionLostError::Gone)),
        "too many are open: log in again"
    );
}

#[tokio::test]
async fn safe_2_no_copy_is_sent_past_the_deadline_and_none_is_counted() {
    let bmc = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    bmc.set_nonblocking(true).unwrap();
    let address = bmc.local_addr().unwrap();
    let socket = connect_udp(address).await.unwrap();
    let mut session = IpmiSession::new(socket, address, keys(), CONSOLE, 7, [0; 16]);
    let order = Message::from(ChassisControl::PowerDown);
    let mut copies =
        OrderTransmissions { in_flight: 0, last_sent_at: Instant::now(), remaining: MAX_TRANSMISSIONS };
    let over = Warrant::from(Instant::now());
    let sent = session.transmit_order(&order, 0, &over, &mut copies).await;
    assert!(matches!(sent, Err(PowerOrderError::WarrantExpired)), "{sent:?}");
    let mut buffer = [0; DATAGRAM_LEN_MAX];
    assert_eq!(bmc.recv(&mut buffer).unwrap_err().kind(), io::ErrorKind::WouldBlock);
    assert_eq!((copies.in_flight, copies.remaining), (0, MAX_TRANSMISSIONS));
    let lasting = Warrant::from(Instant::now() + Duration::from_secs(60));
    session.transmit_order(&order, 0, &lasting, &mut copies).await.unwrap();
    assert!(bmc.recv(&mut buffer).is_ok(), "loopback delivers within the send");
    assert_eq!((copies.in_flight, copies.remaining), (1, MAX_TRANSMISSIONS - 1));
}

#[tokio::test]
async fn every_copy_has_a_session_sequence_of_its_own() {
    let mut session = session().await;
    let question = Message::from(GetChassisStatus);
    for expected in 1..=3 {
        let datagram = session.seal_request(&question, 0).unwrap();
        assert_eq!(rmcp::unseal(&keys(), 7, &datagram).unwrap().0, expected);
    }
    session.next_sequence = u32::MAX;
    assert!(session.seal_request(&question, 0).is_none(), "never round again");
}
