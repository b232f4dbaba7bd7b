//! Sets up the witness for `palisade init`. The witness is the cluster's tie-breaker, and runs on a third
//! machine.
//!
//! [`prepare`] installs the witness package and an MQTT broker on that machine if they are missing, and finds
//! out how the hosts can connect. Once the configuration is final, [`PreparedWitness::install_cluster_file`]
//! makes the witness serve the new cluster.

use std::net::ToSocketAddrs;

use palisade_config::Cluster;
use zeroize::Zeroizing;

use super::broker::{self, WitnessBroker, WitnessMachine};
use super::ports;
use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost, combine_errors, installation, ssh_host_name};
use crate::{terminal, witness_host};

const WITNESS_CONFIG_PATH: &str = "/etc/palisade-witness/witness.toml";
/// Holds the broker's password, if `palisade init` has set up the broker.
const BROKER_PASSWORD_PATH: &str = "/etc/palisade-witness/broker.pass";
/// Prints the mosquitto settings that match `$1`. Prints nothing if mosquitto is not installed.
const READ_MOSQUITTO_SCRIPT: &str =
    r#"grep -hsE "^ *($1) " /etc/mosquitto/mosquitto.conf /etc/mosquitto/conf.d/*.conf || true"#;

/// A machine on which the witness is installed, and whose broker this host can reach.
pub(super) struct PreparedWitness {
    host: TargetHost,
    /// The path of the file that describes this cluster to the witness.
    cluster_file_path: String,
    /// The current content of that file. Empty if the file does not exist.
    existing_cluster_file: Zeroizing<Vec<u8>>,
    /// The content of [`BROKER_PASSWORD_PATH`]. Empty if the file does not exist.
    pub(super) broker_password: Zeroizing<Vec<u8>>,
    pub(super) broker: WitnessBroker,
}

/// Installs the witness and a broker on the machine at the ssh `destination` if needed, and inspects their
/// settings. `user` is the value of `--broker-user`.
pub(super) fn prepare(
    hosts: &HostConnections,
    destination: &str,
    cluster: &str,
    user: Option<&str>,
    yes: bool,
) -> Result<PreparedWitness, CommandError> {
    let host = TargetHost { name: destination.to_owned(), ssh_destination: Some(destination.to_owned()) };
    let failed = |error: String| CommandError::failed(format!("witness {destination}: {error}"));
    install_missing_software(hosts, &host, yes).map_err(failed)?;

    let read_or_empty = |path: &str| {
        hosts
            .run(&host, &["sh", "-c", r#"[ ! -e "$1" ] || cat "$1""#, "sh", path], b"")
            .map(Zeroizing::new)
            .map_err(failed)
    };
    let config = read_or_empty(WITNESS_CONFIG_PATH)?;
    let cluster_file_path = witness_host::witness_config_path(cluster);
    let existing_cluster_file = read_or_empty(&cluster_file_path)?;
    let password = read_or_empty(BROKER_PASSWORD_PATH)?;
    let mosquitto = hosts
        .run(&host, &["sh", "-c", READ_MOSQUITTO_SCRIPT, "sh", broker::MOSQUITTO_SETTINGS], b"")
        .map_err(failed)?;

    let name = ssh_host_name(destination);
    let address = (name.as_str(), 0).to_socket_addrs().ok().and_then(|mut resolved| resolved.next());
    let address = address.ok_or_else(|| {
        failed(
            "the host name of the witness's machine cannot be resolved. Check DNS or /etc/hosts".to_owned(),
        )
    })?;
    let machine = WitnessMachine {
        witness_config: &String::from_utf8_lossy(&config),
        mosquitto_config: &String::from_utf8_lossy(&mosquitto),
        address: address.ip(),
        name: &name,
        // The file may also contain a private key, which must not leave the machine.
        read_certificates: &|path| {
            let certificates = "/-BEGIN CERTIFICATE-/,/-END CERTIFICATE-/p";
            hosts.run(&host, &["sed", "-n", certificates, path], b"")
        },
    };

    if let Some(address) = broker::mosquitto_address(&machine).map_err(failed)? {
        ports::check_broker(hosts, &host, address, yes)?;
    }
    let broker = broker::find(&machine, user).map_err(failed)?;
    if let Some(name) = broker.host_name() {
        let lookups = hosts.run_on_each(hosts.all(), &["getent", "ahosts", &name]);
        let failed_lookups = lookups.into_iter().filter(|(_, resolved)| resolved.is_err());
        let errors: Vec<String> = failed_lookups
            .map(|(host, _)| {
                format!("{0}: the name of the witness's MQTT broker, {name}, cannot be resolved on {0}. Check DNS or /etc/hosts", host.name)
            })
            .collect();
        if !errors.is_empty() {
            return Err(combine_errors(&errors));
        }
    }
    Ok(PreparedWitness { host, cluster_file_path, existing_cluster_file, broker_password: password, broker })
}

fn install_missing_software(hosts: &HostConnections, host: &TargetHost, yes: bool) -> Result<(), String> {
    if hosts
        .open_connection(
            host,
            &["sh", "-c", r#"[ ! -e "$1" ] || echo installed"#, "sh", WITNESS_CONFIG_PATH],
        )?
        .is_empty()
    {
        installation::install_witness(hosts, host, yes)
            .map_err(|error| format!("the package palisade-witness is not installed. {error}"))?;
    }
    let run_mosquitto_script = |step| {
        hosts.run(host, &["sh", "-c", include_str!("mosquitto.sh"), "sh", step, BROKER_PASSWORD_PATH], b"")
    };

    let question = format!(
        "Type yes to set up the MQTT broker mosquitto on {}, with a password for all its clients: ",
        host.name
    );
    // The step `stock` prints `yes` if the witness uses a local broker that nobody has configured yet.
    if run_mosquitto_script("stock")? == b"yes\n" && (yes || terminal::confirm_optional(&question)?) {
        run_mosquitto_script("set-up").map_err(|error| format!("mosquitto was not set up: {error}"))?;
    }
    Ok(())
}

impl PreparedWitness {
    /// Returns an error message if the witness already serves another cluster with the same name. An existing
    /// cluster file belongs to this cluster only if it contains our witness `key`.
    pub(super) fn name_conflict(&self, key: &[u8]) -> Option<String> {
        let key = key.trim_ascii();
        let has_our_key = self.existing_cluster_file.windows(key.len().max(1)).any(|window| window == key);
        if self.existing_cluster_file.is_empty() || has_our_key {
            return None;
        }
        Some(format!(
            "the witness already serves another cluster with the same name. Choose another name, or remove {} on the witness's machine",
            self.cluster_file_path
        ))
    }

    /// Installs the cluster's file, and has the witness read it.
    pub(super) fn install_cluster_file(
        &self,
        hosts: &HostConnections,
        cluster: &Cluster,
    ) -> Result<(), CommandError> {
        witness_host::install_on_witness(hosts, &self.host, cluster)?;
        print("the witness was set up for this cluster\n");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_file_with_another_key_is_a_name_conflict() {
        let host = TargetHost { name: "w".to_owned(), ssh_destination: None };
        let witness_with_file = |existing_cluster_file: &[u8]| PreparedWitness {
            host: host.clone(),
            cluster_file_path: String::new(),
            existing_cluster_file: Zeroizing::new(existing_cluster_file.to_vec()),
            broker_password: Zeroizing::default(),
            broker: WitnessBroker::default(),
        };
        assert_eq!(witness_with_file(b"").name_conflict(b"5a5a\n"), None);
        assert_eq!(witness_with_file(b"key = \"5a5a\"").name_conflict(b"5a5a\n"), None);
        assert!(witness_with_file(b"key = \"ffff\"").name_conflict(b"5a5a\n").is_some());
    }
}
