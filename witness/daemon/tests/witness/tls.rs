//! TLS with a real broker.
#![cfg(feature = "tls")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use crate::parts;

use palisade_proto::{WitnessRequestKind, WitnessVerdict};
use parts::ca::Ca;
use parts::host::Host;
use parts::{Directory, config_at, free_port, tls_broker, witness};

#[test]
#[ignore = "needs openssl and mosquitto"]
fn only_the_broker_of_the_ca_is_believed_and_only_a_witness_of_the_ca_is_let_in() {
    let (directory, others) = (Directory::new(), Directory::new());
    for of in [&directory, &others] {
        let ca = Ca::new(of);
        ca.sign("broker", "IP:127.0.0.1");
        ca.sign("witness", "DNS:witness");
    }
    let (port, plain) = (free_port(), free_port());
    // The hosts of this test come without.
    let more = format!("require_certificate true\nlistener {plain} 127.0.0.1\n");
    let _broker = tls_broker(&directory, port, &more);
    let reach = |ca: &Directory, client: Option<&Directory>| {
        let mut text =
            format!("broker = \"mqtts://127.0.0.1:{port}\"\nca = \"{}\"\n", ca.path("ca.pem").display());
        if let Some(client) = client {
            let (certificate, key) = (client.path("witness.pem"), client.path("witness.key"));
            text += &format!("certificate = {certificate:?}\nkey = {{ file = {key:?} }}\n");
        }
        witness(&config_at(&directory, &text, &["edge-a"], "400ms"))
    };

    let mut believed = reach(&directory, Some(&directory));
    believed.wait_for("listening");
    assert_eq!(
        Host::new(plain, "edge-a", 0, 400).ask(WitnessRequestKind::Beacon, &[]),
        WitnessVerdict::BeaconNoted
    );
    drop(believed);
    let stranger = reach(&others, Some(&directory)).wait_for("WARN: broker");
    assert!(stranger.contains("not signed by any certificate in `ca`"), "{stranger}");
    let unnamed = reach(&directory, None).wait_for("WARN: broker");
    assert!(unnamed.contains("Set `certificate` and `key`"), "{unnamed}");
    // The broker ends it.
    reach(&directory, Some(&others)).wait_for("WARN: broker");
}
