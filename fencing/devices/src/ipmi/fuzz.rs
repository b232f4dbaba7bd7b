//! Fuzzes the IPMI parsers with single datagrams, as a BMC or anyone on its network could send them.
//! [`dialogue`] fuzzes complete sessions.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz target panics if a property does not hold"
)]

mod bmc;
pub(crate) mod dialogue;

use ipmi_rs_core::connection::IpmiCommand;
use palisade_config::CipherSuite;
use palisade_ladder::DeviceReading;
use palisade_proto::fuzz::{FuzzInput, assert_printable};

use super::crypto::{CipherAlgorithms as _, SessionKeys};
use super::message::{self, CompletionCode, GetChassisStatus, GetSystemGuid, SetSessionPrivilege};
use super::rakp::{LoginDenial, LoginStepError, RakpLogin, status_name};
use super::rmcp::{self, MAX_DATAGRAM_LEN, PayloadType};

const CONSOLE_SESSION: u32 = 0x0102_0304;
const BMC_SESSION: u32 = 0x0a0b_0c0d;
/// The start of an encrypted datagram for [`CONSOLE_SESSION`], up to the middle of its sequence number.
const SESSION_HEADER: [u8; 12] = [6, 0, 0xff, 7, 6, 0xc0, 4, 3, 2, 1, 5, 0];

/// Feeds `bytes` to the parser that the first byte selects. Checks that only unmodified packets with the
/// session's keys are accepted, that no login succeeds without the password, and that a host reads as off
/// only if the response says so.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn ipmi_reply(bytes: &[u8]) {
    let mut bytes = FuzzInput::new(bytes);
    let mode = bytes.read_u8();
    let suite = if mode & 0x80 == 0 { CipherSuite::Suite3 } else { CipherSuite::Suite17 };
    let keys = SessionKeys::derive(suite, &[0x5a; 20]);
    match mode % 5 {
        0 => fuzz_raw_datagram(&keys, bytes.rest()),
        1 => fuzz_login_response(suite, bytes.rest()),
        2 => fuzz_response(bytes.rest()),
        3 => fuzz_modified_packet(&keys, &mut bytes),
        _ => fuzz_authenticated_garbage(&keys, bytes.rest()),
    }
}

fn fuzz_raw_datagram(keys: &SessionKeys, bytes: &[u8]) {
    for payload in
        [PayloadType::OpenSessionResponse, PayloadType::Rakp2, PayloadType::Rakp4, PayloadType::Ipmi]
    {
        if let Ok(body) = rmcp::parse_login(payload, bytes) {
            assert!(bytes.len() <= MAX_DATAGRAM_LEN && body.len() + 16 <= bytes.len());
            // Trailing bytes are allowed, so compare the parsed body and not the whole datagram.
            let framed = rmcp::frame_login(payload, body);
            assert_eq!(rmcp::parse_login(payload, &framed), Ok(body));
        }
    }
    if let Ok(inner) = rmcp::parse_sessionless(bytes) {
        drop(message::decode(inner));
    }
    assert!(
        rmcp::unseal(keys, CONSOLE_SESSION, bytes).is_err(),
        "SAFE-4: a packet was accepted that is not signed with the session key"
    );
}

fn fuzz_login_response(suite: CipherSuite, bytes: &[u8]) {
    let login = RakpLogin {
        suite,
        user: b"admin",
        password: b"secret",
        kg: None,
        privilege: 3,
        tag: 0x7e,
        console_session_id: CONSOLE_SESSION,
        console_random: [0x11; 16],
    };
    let valid_body = valid_message_2_body(suite);
    // Try the input both as it is, and after a header that matches this login.
    let mut with_header = vec![0x7e, 0, 0, 0, 4, 3, 2, 1];
    with_header.extend_from_slice(bytes);
    for body in [bytes, &with_header] {
        match login.parse_open_session(body) {
            Ok(session) => {
                assert!(
                    session != 0 && body.len() >= 36,
                    "session {session:#x} was accepted from a response of {} bytes",
                    body.len()
                );
                let chosen_algorithms = [body[16] & 0x3f, body[24] & 0x3f, body[32] & 0x3f];
                assert_eq!(
                    chosen_algorithms,
                    suite.algorithm_ids(),
                    "the login accepted another cipher suite than the configured one"
                );
            }
            Err(LoginStepError::Denied(LoginDenial::ErrorStatus(status))) => {
                assert!(status != 0 && body.get(1) == Some(&status));
                assert!(!status_name(status).is_empty());
            }
            Err(
                LoginStepError::Denied(LoginDenial::AlgorithmMismatch(_) | LoginDenial::AuthCodeMismatch)
                | LoginStepError::Ignore(_),
            ) => {}
        }
        if let Ok(challenge) = login.verify_message_2(BMC_SESSION, body) {
            assert_eq!(body[8..], valid_body[..], "the login accepted a BMC that does not know the password");
            let result = login.verify_message_4(BMC_SESSION, &challenge, body);
            assert!(result.is_err(), "the login accepted the same message in two steps");
        }
    }
}

/// Returns the only valid message 2 of the key exchange (RAKP) for the login in [`fuzz_login_response`],
/// without its header. The values are the same as in the tests of the `rakp` module.
fn valid_message_2_body(suite: CipherSuite) -> Vec<u8> {
    let golden = match suite {
        CipherSuite::Suite3 => include_str!("golden/rakp_suite_3.hex"),
        CipherSuite::Suite17 => include_str!("golden/rakp_suite_17.hex"),
    };
    let auth_code = hex::decode(golden.lines().next().unwrap()).unwrap();
    [0x22; 16].into_iter().chain([0x33; 16]).chain(auth_code).collect()
}

fn fuzz_response(bytes: &[u8]) {
    let Ok(response) = message::decode(bytes) else { return };
    assert_eq!(response.data.len() + 8, bytes.len());
    assert_printable(&CompletionCode(response.completion));
    // The two checksums cover every byte, so changing any single byte must be detected.
    for index in 0..bytes.len().min(64) {
        let mut damaged = bytes.to_vec();
        damaged[index] ^= 0x41;
        assert!(
            message::decode(&damaged).is_err(),
            "a change of byte {index} was not detected by a checksum"
        );
    }
    match GetChassisStatus::parse_success_response(&response.data) {
        Ok(DeviceReading::Off) => assert!(
            response.data.len() >= 3 && response.data[0] & 1 == 0,
            "SAFE-4: the power was read as off, although the response does not say so"
        ),
        Ok(DeviceReading::On) => assert!(response.data[0] & 1 == 1),
        Ok(DeviceReading::Unknown) => panic!("the chassis status was read as neither on nor off"),
        Err(_) => assert!(response.data.len() < 3),
    }
    assert_eq!(GetSystemGuid::parse_success_response(&response.data).is_ok(), response.data.len() == 16);
    let level = SetSessionPrivilege::parse_success_response(&response.data);
    assert!(level.is_ok_and(|level| level < 16) || response.data.is_empty());
}

/// Encrypts and signs the input as a valid packet, and checks that every modification of the packet is
/// rejected.
fn fuzz_modified_packet(keys: &SessionKeys, bytes: &mut FuzzInput<'_>) {
    let sequence = bytes.read_u64();
    let index = usize::from(bytes.read_u16());
    let flipped_bits = bytes.read_u8();
    let sequence = u32::from_le_bytes([sequence as u8, (sequence >> 8) as u8, (sequence >> 16) as u8, 0]);
    let plaintext = bytes.rest();
    let mut datagram = rmcp::seal(keys, CONSOLE_SESSION, sequence, [flipped_bits; 16], plaintext);
    if datagram.len() > MAX_DATAGRAM_LEN {
        assert!(
            rmcp::unseal(keys, CONSOLE_SESSION, &datagram).is_err(),
            "a packet was accepted that is longer than the longest possible answer"
        );
        return;
    }
    let unsealed = rmcp::unseal(keys, CONSOLE_SESSION, &datagram);
    assert_eq!(unsealed, Ok((sequence, plaintext.to_vec())));
    assert!(
        rmcp::unseal(keys, CONSOLE_SESSION + 1, &datagram).is_err(),
        "a packet of another session was accepted"
    );
    assert!(
        rmcp::unseal(keys, CONSOLE_SESSION, &datagram[..index % datagram.len()]).is_err(),
        "an incomplete packet was accepted"
    );
    let index = index % datagram.len();
    datagram[index] ^= flipped_bits.max(1);
    assert!(
        rmcp::unseal(keys, CONSOLE_SESSION, &datagram).is_err(),
        "SAFE-4: a packet was accepted although its byte {index} was changed"
    );
}

/// Simulates a faulty BMC that has the keys, and sends arbitrary bytes with a valid authentication tag.
fn fuzz_authenticated_garbage(keys: &SessionKeys, bytes: &[u8]) {
    let mut datagram = SESSION_HEADER.to_vec();
    datagram.extend_from_slice(bytes);
    let tag = keys.tag(&datagram[4..]);
    datagram.extend_from_slice(tag.truncated(keys.tag_len()));
    if let Ok((_, plaintext)) = rmcp::unseal(keys, CONSOLE_SESSION, &datagram) {
        assert!(plaintext.len() < bytes.len());
        fuzz_response(&plaintext);
    }
}
