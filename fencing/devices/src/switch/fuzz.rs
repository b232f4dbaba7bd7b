//! What a switch may answer: any bytes.

use palisade_config::SnmpAuth;
use palisade_ladder::DeviceReading;

use super::codec::{self, PortState};
use super::message::{Pdu, decode_v2c};
use super::usm::{UsmKeys, UsmMessage, unseal};

const ENGINE_ID: [u8; 5] = [0x80, 0, 0, 0, 1];

/// Whatever a switch answers is read without a panic; off and on only with the status of it; signed is nothing without the keys.
///
/// # Panics
/// If one of these does not hold.
pub fn switch_reply(bytes: &[u8]) {
    thread_local! {
        static KEYS: UsmKeys = UsmKeys::new(SnmpAuth::Sha256, b"authentic", b"encrypted", &ENGINE_ID);
    }
    if let Ok(pdu) = decode_v2c(b"public", bytes) {
        means_what_it_says(&pdu);
    }
    let with_keys = KEYS.with(|keys| unseal(bytes, Some(("palisade", keys, &ENGINE_ID))));
    match with_keys {
        // An answer of a switch that has the keys is in the corpus.
        Ok(UsmMessage::Answer { pdu, .. }) => means_what_it_says(&pdu),
        Ok(UsmMessage::Report { .. }) | Err(_) => {}
    }
    if let Ok(opened) = unseal(bytes, None) {
        assert!(
            matches!(opened, UsmMessage::Report { is_signed: false, .. }),
            "an SNMPv3 answer was accepted as signed without a key"
        );
    }
}

fn means_what_it_says(pdu: &Pdu) {
    let index = pdu.bindings.first().and_then(|(object, _)| object.last().copied()).unwrap_or(1);
    if let Ok(Some(port)) = PortState::parse(index, &pdu.bindings) {
        match port.reading() {
            DeviceReading::Off => assert!(port.admin_status == 2 && matches!(port.oper_status, 2 | 6 | 7)),
            DeviceReading::On => assert!(port.admin_status == 1 && (1..=7).contains(&port.oper_status)),
            DeviceReading::Unknown => {}
        }
    }
    let mut from = codec::port_names_oid();
    if let Ok((_, Some(next))) = codec::parse_walk_step(&from, &pdu.bindings) {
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
