//! Lists the files that a configuration refers to: secrets, CA certificates and SSH host keys.

use std::path::{Path, PathBuf};

use crate::backup::Backup;
use crate::broker::BrokerTls;
use crate::cluster::Cluster;
use crate::device::DeviceKind;
use crate::notify::NotifyChannel;
use crate::secret::SecretRef;

/// The mode of a secret, which only root may read.
pub const SECRET_MODE: u32 = 0o600;
/// The mode of files that are not secret, such as certificates.
pub const PUBLIC_MODE: u32 = 0o644;

/// Returns every secret of the configuration: its description, its location, and whether it is a key of the
/// cluster or the witness.
pub fn all_secrets(cluster: &Cluster) -> Vec<(String, &SecretRef, bool)> {
    let mut secrets = Vec::new();
    for key in &cluster.keys {
        secrets.push((format!("cluster key {}", key.id), &key.secret, true));
    }
    if let Some(witness) = &cluster.witness {
        for key in &witness.keys {
            secrets.push((format!("witness key {}", key.id), &key.secret, true));
        }
        if let Some(login) = &witness.login {
            secrets.push(("witness broker's password".to_owned(), &login.password, false));
        }
    }
    if let Some(login) = cluster.telemetry.as_ref().and_then(|telemetry| telemetry.login.as_ref()) {
        secrets.push(("telemetry broker's password".to_owned(), &login.password, false));
    }
    for (table, tls) in broker_certificates(cluster) {
        if let Some((_, key)) = tls.client_identity() {
            secrets.push((format!("{table} broker's client key"), key, false));
        }
    }
    for Backup { name, repositories, .. } in cluster.backup_tables() {
        for repository in repositories {
            let settings =
                [("password", &repository.password), ("environment", &repository.environment_file)];
            for (setting, secret) in settings {
                if let Some(secret) = secret {
                    secrets.push((format!("{setting} of backup `{name}`"), secret, false));
                }
            }
        }
    }
    for channel in &cluster.notify_channels {
        for (setting, secret) in channel.secrets() {
            secrets.push((format!("{setting} of channel `{}`", channel.name), secret, false));
        }
    }
    for device in &cluster.devices {
        for (setting, secret) in device.kind.secrets() {
            secrets.push((format!("{setting} of device `{}`", device.name), secret, false));
        }
    }
    secrets
}

/// Returns the TLS settings of each broker that uses TLS, with the name of its table.
pub fn broker_certificates(cluster: &Cluster) -> impl Iterator<Item = (&'static str, &BrokerTls)> {
    let witness = cluster.witness.as_ref().map(|witness| ("witness", &witness.broker));
    let telemetry = cluster.telemetry.as_ref().map(|telemetry| ("telemetry", &telemetry.broker));
    [witness, telemetry]
        .into_iter()
        .flatten()
        .filter_map(|(table, broker)| Some((table, broker.tls.as_ref()?)))
}

/// Returns the files that every host needs besides the configuration, each once and with its mode. Client
/// certificates for brokers and their keys are left out, because each host has its own.
pub fn required_files(cluster: &Cluster) -> Vec<(PathBuf, u32)> {
    let mut files: Vec<(PathBuf, u32)> = Vec::new();
    let mut add = |path: &Path, mode| {
        if files.iter().all(|(known, _)| known != path) {
            files.push((path.to_owned(), mode));
        }
    };
    let client_keys: Vec<&SecretRef> =
        broker_certificates(cluster).filter_map(|(_, tls)| Some(tls.client_identity()?.1)).collect();
    for (_, secret, _) in all_secrets(cluster) {
        if let SecretRef::File(path) = secret
            && !client_keys.contains(&secret)
        {
            add(path, SECRET_MODE);
        }
    }
    for (_, tls) in broker_certificates(cluster) {
        add(&tls.ca, PUBLIC_MODE);
    }
    for ca in cluster.notify_channels.iter().filter_map(NotifyChannel::ca) {
        add(ca, PUBLIC_MODE);
    }
    for kind in cluster.devices.iter().map(|device| &device.kind) {
        if let Some(ssh) = kind.ssh() {
            add(&ssh.known_hosts, PUBLIC_MODE);
        }
        if let DeviceKind::Redfish(redfish) = kind
            && let Some(tls) = &redfish.tls
        {
            add(&tls.ca, PUBLIC_MODE);
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn required_files_lists_secrets_and_certificates() {
        let text = r#"
[cluster]
name = "x"
keys = [ { id = 1, file = "/k" }, { id = 2, credential = "new.key" } ]
[witness]
broker = "mqtts://b"
ca = "/ca"
certificate = "/cert"
key = { file = "/client.key" }
username = "u"
password = { file = "/w.pass" }
keys = [ { id = 1, file = "/w" } ]
[telemetry]
broker = "mqtts://b"
ca = "/ca"
[[host]]
id = 0
name = "a"
machine = "00000001-0000-0000-0000-000000000001"
links = ["127.0.0.1:7411"]
[[device]]
name = "bmc-a"
kind = "redfish"
fences = "a"
address = "10.0.1.2:443"
user = "u"
password = { file = "/a.pass" }
ca = "/bmc-ca"
[[backup]]
name = "hosts"
cluster = true
restic = { repository = "/mnt/backup", password = { file = "/b.pass" }, environment = { file = "/b.env" } }
[[device]]
name = "wall-a"
kind = "nft"
fences = "a"
level = 2
ssh = "p@10.0.0.9"
identity = "/id"
known_hosts = "/known"
addresses = ["10.0.0.1"]
"#;
        let cluster = Cluster::parse(text, "x").unwrap_or_else(|error| panic!("{error}"));
        let files = required_files(&cluster);
        let with_mode = |mode| -> Vec<&str> {
            files
                .iter()
                .filter(|(_, file_mode)| *file_mode == mode)
                .filter_map(|(path, _)| path.to_str())
                .collect()
        };
        assert_eq!(with_mode(SECRET_MODE), ["/k", "/w", "/w.pass", "/b.pass", "/b.env", "/a.pass", "/id"]);
        assert_eq!(with_mode(PUBLIC_MODE), ["/ca", "/bmc-ca", "/known"]);
    }
}
