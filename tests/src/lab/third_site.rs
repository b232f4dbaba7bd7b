//! Configures the services at the third site of a lab whose hosts are split between two sites: an MQTT broker
//! that requires TLS and a login, and a DNS server.

use std::path::Path;

use super::error::Result;
use super::network::BROKER_ADDRESS;
use super::shell;

/// The broker's listener for the hosts.
pub(super) const LISTENER_CONFIG: &str =
    "listener 8883\ncertfile broker.pem\nkeyfile broker.key\npassword_file passwd\n";
/// The lines of the cluster file's `[witness]` table that the hosts need to log in to the broker.
pub(super) const LOGIN_CONFIG: &str = "ca = \"/etc/palisade/broker.pem\"\nusername = \"hosts\"\npassword = { file = \"/etc/palisade/broker.pass\" }\n";
const PASSWORD: &str = "lab-broker-password";
/// The key with which hosts sign updates of the zone `lan`.
const DNS_KEY: &str = "SAMfZGxcX5wXuuQH5Q1gCHBP+MHZmVwwLwZqXaA3uBE=";
/// The initial content of the zone `lan`.
pub(super) const INITIAL_ZONE: &str =
    "@ 60 SOA ns admin 1 3600 600 86400 1\n@ 60 NS ns\nns 60 A 10.77.1.250\n";

/// Creates the broker's certificate and password file in `broker_dir`, following
/// `agent/manual/how-to/broker-with-tls.md`. Returns the name and content of each file that the hosts need.
pub(super) fn create_secrets(broker_dir: &Path) -> Result<Vec<(&'static str, String)>> {
    shell::make_dir(broker_dir)?;
    let script = format!(
        "cd {} && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=palisade-broker -extensions usr_cert \
         -addext subjectAltName=IP:{BROKER_ADDRESS} -keyout broker.key -out broker.pem && mosquitto_passwd -b -c passwd hosts {PASSWORD}",
        broker_dir.display()
    );
    shell::run("sh", &["-c", &script])?;
    Ok(vec![
        ("broker.pem", shell::read(&broker_dir.join("broker.pem"))?),
        ("broker.pass", format!("{PASSWORD}\n")),
        (
            "dns.key",
            format!("key \"hosts\" {{\n    algorithm hmac-sha256;\n    secret \"{DNS_KEY}\";\n}};\n"),
        ),
    ])
}

/// Returns a configuration for Knot DNS that keeps all files in `dir`.
pub(super) fn dns_config(dir: &Path) -> String {
    let dir = dir.display();
    format!(
        "server:\n  rundir: {dir}\n  listen: {BROKER_ADDRESS}@53\n  user: root:root\ndatabase:\n  storage: {dir}\n\
         key:\n  - id: hosts\n    algorithm: hmac-sha256\n    secret: {DNS_KEY}\nacl:\n  - id: hosts\n    key: hosts\n    action: update\n\
         zone:\n  - domain: lan\n    storage: {dir}\n    file: lan.zone\n    zonefile-sync: -1\n    acl: hosts\n"
    )
}
