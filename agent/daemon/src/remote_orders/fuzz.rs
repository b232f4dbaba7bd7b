//! A fuzz target that passes arbitrary MQTT messages to the verification of *orders*, which are operators'
//! signed commands.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a fuzz test panics when a check fails")]

use std::sync::OnceLock;

use palisade_client::order::signed::{SignableOrder, split_signatures};
use palisade_proto::fuzz::assert_printable;

use super::verification::{OrderVerdict, verify_order};
use super::*;

/// The operators whose signatures appear in the fuzzing corpus. Their private keys were discarded.
const OPERATORS: [(&str, &str); 2] = [
    ("anna", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAILMijCttSTyWaU1bNpDyzGg3O/V41m06lcfKW7vUIt6D"),
    ("bert", "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIM48J6w2TP1esvc6lmJ61jiZ6i9PIaISTs1HB6NOc19a"),
];
/// The only text that these operators have signed.
const SIGNED_TEXT: &str = "palisade order, version 1\ncluster: edge-7\nto: h0\norder: maintenance-on\nabout: h1\nlength: 2h\n\
    reason: a new board\nnonce: 000102030405060708090a0b0c0d0e0f\nmade: 2026-11-01T07:00:00Z\nexpires: 2026-11-01T07:05:00Z\n";

fn cluster() -> &'static Cluster {
    static CLUSTER: OnceLock<Arc<Cluster>> = OnceLock::new();
    CLUSTER.get_or_init(|| {
        let host = |id: u8| {
            format!(
                "[[host]]\nid = {id}\nname = \"h{id}\"\nmachine = \"0000000{id}-0000-0000-0000-000000000001\"\n\
                 links = [\"127.0.0.1:741{id}\"]\n"
            )
        };
        let operators =
            OPERATORS.map(|(name, key)| format!("[[operator]]\nname = \"{name}\"\nkey = \"{key}\"\n"));
        let text = format!(
            "[cluster]\nname = \"edge-7\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n[telemetry]\nbroker = \"mqtt://127.0.0.1\"\n\
             [orders]\ntwo_operators = [\"fence\"]\n{}{}{}{}",
            host(1),
            host(0),
            operators[0],
            operators[1]
        );
        Arc::new(Cluster::parse(&text, "cluster.toml").unwrap())
    })
}

/// SAFE-7: checks that only the exact text that an operator has signed is accepted, and that no refusal
/// contains control characters.
pub fn remote_order(bytes: &[u8]) {
    let now = humantime::parse_rfc3339("2026-11-01T07:01:00Z").unwrap();
    let message = std::str::from_utf8(bytes).unwrap_or_default();
    let (text, _) = split_signatures(message);
    if let Ok(order) = SignableOrder::parse(text) {
        assert_eq!(order.text(), text);
        assert_printable(&order.describe());
    }
    match verify_order(bytes, cluster(), "h0", now) {
        OrderVerdict::ForOtherHost => {}
        OrderVerdict::Verified(verified) => {
            assert!(
                text == SIGNED_TEXT && verified.signed_text == message && verified.action.validate().is_ok()
            );
        }
        OrderVerdict::Refused { error, ordered_by, signed_text, .. } => {
            assert_printable(&error);
            // The text of a message is kept only if an operator has signed it.
            assert!(signed_text.is_none() || (ordered_by.is_some() && text == SIGNED_TEXT), "{error}");
        }
    }
}
