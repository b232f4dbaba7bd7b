//! Tests mutual TLS authentication between the witness and a real broker.
#![cfg(feature = "tls")]
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "a test may panic")]

use palisade_proto::{WitnessRequestKind, WitnessVerdict};

use crate::support::ca::Ca;
use crate::support::host::TestHost;
use crate::support::{TempDir, free_port, start_tls_broker, start_witness, write_config_with_broker};

#[test]
#[ignore = "needs openssl and mosquitto"]
fn mutual_tls_requires_certificates_from_the_same_ca() {
    // Each directory has its own certificate authority (CA). The broker uses the first one.
    let directory = TempDir::new();
    let other_directory = TempDir::new();
    for ca_directory in [&directory, &other_directory] {
        let ca = Ca::new(ca_directory);
        ca.sign("broker", "IP:127.0.0.1");
        ca.sign("witness", "DNS:witness");
    }
    let tls_port = free_port();
    let plain_port = free_port();
    // The test host does not use TLS, so the broker gets a second listener for it.
    let extra_settings = format!("require_certificate true\nlistener {plain_port} 127.0.0.1\n");
    let _broker = start_tls_broker(&directory, tls_port, &extra_settings);
    let start_tls_witness = |ca_directory: &TempDir, client_directory: Option<&TempDir>| {
        let mut settings = format!(
            "broker = \"mqtts://127.0.0.1:{tls_port}\"\nca = \"{}\"\n",
            ca_directory.path("ca.pem").display()
        );
        if let Some(client_directory) = client_directory {
            let certificate = client_directory.path("witness.pem");
            let key = client_directory.path("witness.key");
            settings += &format!("certificate = {certificate:?}\nkey = {{ file = {key:?} }}\n");
        }
        start_witness(&write_config_with_broker(&directory, &settings, &["edge-a"], "400ms"))
    };

    let mut trusted_witness = start_tls_witness(&directory, Some(&directory));
    trusted_witness.wait_for_line("listening");
    assert_eq!(
        TestHost::new(plain_port, "edge-a", 0, 400).request(WitnessRequestKind::Beacon, &[]),
        WitnessVerdict::BeaconNoted
    );
    drop(trusted_witness);

    let wrong_ca_warning =
        start_tls_witness(&other_directory, Some(&directory)).wait_for_line("WARN: broker");
    assert!(wrong_ca_warning.contains("not signed by any certificate in `ca`"), "{wrong_ca_warning}");

    let no_certificate_warning = start_tls_witness(&directory, None).wait_for_line("WARN: broker");
    assert!(no_certificate_warning.contains("Set `certificate` and `key`"), "{no_certificate_warning}");

    // The broker closes the connection if another CA has signed the witness's certificate.
    start_tls_witness(&directory, Some(&other_directory)).wait_for_line("WARN: broker");
}
