//! The files that a configuration names: its secrets, and the certificates and keys by which servers are known.

use std::path::{Path, PathBuf};

use crate::backup::Backup;
use crate::broker::BrokerTls;
use crate::cluster::Cluster;
use crate::device::DeviceKind;
use crate::notify::NotifyChannel;
use crate::secret::SecretRef;

/// The mode of a secret, which only root may read.
pub const SECRET_MODE: u32 = 0o600;
/// The mode of the other files.
pub const PUBLIC_MODE: u32 = 0o644;

/// Every secret of a configuration: whose it is, where it lies, and whether it is a key of the cluster or the witness.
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
    for (whose, tls) in broker_certificates(cluster) {
        if let Some((_, key)) = tls.client_identity() {
            secrets.push((format!("{whose} broker's client key"), key, false));
        }
    }
    for Backup { name, repositories, .. } in cluster.backup_tables() {
        for repository in repositories {
            let named = [("password", &repository.password), ("environment", &repository.environment_file)];
            for (what, secret) in named {
                secrets.extend(
                    secret.iter().map(|secret| (format!("{what} of backup `{name}`"), secret, false)),
                );
            }
        }
    }
    for channel in &cluster.notify_channels {
        for (what, secret) in channel.secrets() {
            secrets.push((format!("{what} of channel `{}`", channel.name), secret, false));
        }
    }
    for device in &cluster.devices {
        for (what, secret) in device.kind.secrets() {
            secrets.push((format!("{what} of device `{}`", device.name), secret, false));
        }
    }
    secrets
}

/// How each broker that is reached by TLS is known.
pub fn broker_certificates(cluster: &Cluster) -> impl Iterator<Item = (&'static str, &BrokerTls)> {
    let witness = cluster.witness.as_ref().map(|witness| ("witness", &witness.broker));
    let telemetry = cluster.telemetry.as_ref().map(|telemetry| ("telemetry", &telemetry.broker));
    [witness, telemetry]
        .into_iter()
        .flatten()
        .filter_map(|(whose, broker)| Some((whose, broker.tls.as_ref()?)))
}

/// The files that all hosts need beside their configuration, each with its mode and once. Each host has its own certificate for a broker.
pub fn required_files(cluster: &Cluster) -> Vec<(PathBuf, u32)> {
    let mut files: Vec<(PathBuf, u32)> = Vec::new();
    let mut add = |path: &Path, mode| {
        if files.iter().all(|(known, _)| known != path) {
            files.push((path.to_owned(), mode));
        }
    };
    let own: Vec<&SecretRef> =
        broker_certificates(cluster).filter_map(|(_, tls)| Some(tls.client_identity()?.1)).collect();
    for (_, secret, _) in all_secrets(cluster) {
        if let SecretRef::File(path) = secret
            && !own.contains(&secret)
        {
            add(path, SECRET_MODE);
        }
    }
    for (_, tls) in broker_certificates(cluster) {
        add(&tls.ca, PUBLIC_MODE);
    }
    cluster.notify_channels.iter().filter_map(NotifyChannel::ca).for_each(|ca| add(ca, PUBLIC_MODE));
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
    fn a_configuration_names_its_files() {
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
        let named = required_files(&cluster);
        let of = |mode| -> Vec<&str> {
            named.iter().filter(|(_, its)| *its == mode).filter_map(|(path, _)| path.to_str()).collect()
        };
        assert_eq!(of(SECRET_MODE), ["/k", "/w", "/w.pass", "/b.pass", "/b.env", "/a.pass", "/id"]);
        assert_eq!(of(PUBLIC_MODE), ["/ca", "/bmc-ca", "/known"]);
    }
}
