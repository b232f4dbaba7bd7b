//! Fuzzes the parsers for the SNMP responses of a switch.

use palisade_config::SnmpAuth;
use palisade_ladder::DeviceReading;

use super::codec::{self, PortState, WalkStep};
use super::message::{Pdu, decode_v2c};
use super::usm::{UsmCredentials, UsmKeys, UsmMessage, unseal};

const ENGINE_ID: [u8; 5] = [0x80, 0, 0, 0, 1];

/// Checks that no input makes the parsers panic, that a port reads as off or on only with the matching status
/// values, and that no message counts as authenticated without the keys.
///
/// # Panics
/// Panics if one of these properties is violated.
pub fn switch_reply(bytes: &[u8]) {
    thread_local! {
        static KEYS: UsmKeys = UsmKeys::new(SnmpAuth::Sha256, b"authentic", b"encrypted", &ENGINE_ID);
    }
    if let Ok(pdu) = decode_v2c(b"public", bytes) {
        check_interpretation(&pdu);
    }
    let with_keys = KEYS
        .with(|keys| unseal(bytes, Some(UsmCredentials { user: "palisade", keys, engine_id: &ENGINE_ID })));
    match with_keys {
        // The fuzzer cannot forge a signature, but the corpus contains a response that is signed with these
        // keys.
        Ok(UsmMessage::Response { pdu, .. }) => check_interpretation(&pdu),
        Ok(UsmMessage::Report { .. }) | Err(_) => {}
    }
    if let Ok(message) = unseal(bytes, None) {
        assert!(
            matches!(message, UsmMessage::Report { is_signed: false, .. }),
            "an SNMPv3 answer was accepted as signed without a key"
        );
    }
}

fn check_interpretation(pdu: &Pdu) {
    let index = pdu.bindings.first().and_then(|(object, _)| object.last().copied()).unwrap_or(1);
    if let Ok(Some(port)) = PortState::parse(index, &pdu.bindings) {
        match port.reading() {
            DeviceReading::Off => assert!(port.admin_status == 2 && matches!(port.oper_status, 2 | 6 | 7)),
            DeviceReading::On => assert!(port.admin_status == 1 && (1..=7).contains(&port.oper_status)),
            DeviceReading::Unknown => {}
        }
    }
    let mut from = codec::port_names_oid();
    if let Ok(WalkStep { continue_after: Some(next), .. }) = codec::parse_walk_step(&from, &pdu.bindings) {
        assert!(next > from, "the list of ports does not continue after the previous port");
        from = next;
        assert!(
            codec::parse_walk_step(&from, &pdu.bindings).is_err() || pdu.bindings.is_empty(),
            "the switch lists the same port again"
        );
    }
    if codec::may_write(pdu.error_status) == Some(true) {
        assert!(
            (3..=10).contains(&pdu.error_status),
            "write access was reported, although the switch did not confirm write access"
        );
    }
}
