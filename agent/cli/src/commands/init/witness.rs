//! The machine of the witness: its package, its broker, and the cluster's file for it.

use std::net::ToSocketAddrs;

use palisade_config::Cluster;
use zeroize::Zeroizing;

use super::broker::{self, WitnessBroker, WitnessMachine};
use super::ports;
use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost, combine_errors, installation, ssh_host_name};
use crate::{terminal, witness_host};

const CONFIG: &str = "/etc/palisade-witness/witness.toml";
/// The password of a broker that `palisade init` has set up.
const PASSWORD: &str = "/etc/palisade-witness/broker.pass";
/// Prints settings of mosquitto, which need not be installed there.
const MOSQUITTO: &str =
    r#"grep -hsE "^ *($1) " /etc/mosquitto/mosquitto.conf /etc/mosquitto/conf.d/*.conf || true"#;

pub(super) struct Board {
    host: TargetHost,
    /// Where the cluster's file lies there.
    file: String,
    /// The content of that file, if it exists.
    there: Zeroizing<Vec<u8>>,
    /// The content of [`PASSWORD`], if it exists.
    pub(super) broker_password: Zeroizing<Vec<u8>>,
    pub(super) broker: WitnessBroker,
}

/// Gives the machine `at` the witness and a broker if it lacks them, and asks it. `user` is the hosts' name at its broker.
pub(super) fn prepare(
    hosts: &HostConnections,
    at: &str,
    cluster: &str,
    user: Option<&str>,
    yes: bool,
) -> Result<Board, CommandError> {
    let host = TargetHost { name: at.to_owned(), ssh_destination: Some(at.to_owned()) };
    let failed = |why: String| CommandError::failed(format!("witness {at}: {why}"));
    install(hosts, &host, yes).map_err(failed)?;
    let read_or_empty = |path: &str| {
        hosts
            .run(&host, &["sh", "-c", r#"[ ! -e "$1" ] || cat "$1""#, "sh", path], b"")
            .map(Zeroizing::new)
            .map_err(failed)
    };
    let config = read_or_empty(CONFIG)?;
    let file = witness_host::witness_config_path(cluster);
    let there = read_or_empty(&file)?;
    let password = read_or_empty(PASSWORD)?;
    let mosquitto =
        hosts.run(&host, &["sh", "-c", MOSQUITTO, "sh", broker::MOSQUITTO_SETTINGS], b"").map_err(failed)?;
    let name = ssh_host_name(at);
    let own = (name.as_str(), 0).to_socket_addrs().ok().and_then(|mut found| found.next());
    let own = own.ok_or_else(|| {
        failed(
            "the host name of the witness's machine cannot be resolved. Check DNS or /etc/hosts".to_owned(),
        )
    })?;
    let told = WitnessMachine {
        witness_config: &String::from_utf8_lossy(&config),
        mosquitto_config: &String::from_utf8_lossy(&mosquitto),
        address: own.ip(),
        name: &name,
        // A key may stand in the same file, and stays there.
        read_certificates: &|path| {
            let certificates = "/-BEGIN CERTIFICATE-/,/-END CERTIFICATE-/p";
            hosts.run(&host, &["sed", "-n", certificates, path], b"")
        },
    };
    if let Some(address) = broker::mosquitto_address(&told).map_err(failed)? {
        ports::check_broker(hosts, &host, address, yes)?;
    }
    let broker = broker::find(&told, user).map_err(failed)?;
    if let Some(name) = broker.host_name() {
        let asked = hosts.run_on_each(hosts.all(), &["getent", "ahosts", &name]);
        let unknown = asked.into_iter().filter(|(_, found)| found.is_err());
        let unknown: Vec<String> = unknown
            .map(|(host, _)| {
                format!("{0}: the name of the witness's MQTT broker, {name}, cannot be resolved on {0}. Check DNS or /etc/hosts", host.name)
            })
            .collect();
        if !unknown.is_empty() {
            return Err(combine_errors(&unknown));
        }
    }
    Ok(Board { host, file, there, broker_password: password, broker })
}

fn install(hosts: &HostConnections, host: &TargetHost, yes: bool) -> Result<(), String> {
    if hosts
        .open_connection(host, &["sh", "-c", r#"[ ! -e "$1" ] || echo installed"#, "sh", CONFIG])?
        .is_empty()
    {
        installation::install_witness(hosts, host, yes)
            .map_err(|why| format!("the package palisade-witness is not installed. {why}"))?;
    }
    let mosquitto =
        |step| hosts.run(host, &["sh", "-c", include_str!("mosquitto.sh"), "sh", step, PASSWORD], b"");
    let question = format!(
        "Type yes to set up the MQTT broker mosquitto on {}, with a password for all its clients: ",
        host.name
    );
    if mosquitto("stock")? == b"yes\n" && (yes || terminal::confirm_optional(&question)?) {
        mosquitto("set-up").map_err(|why| format!("mosquitto was not set up: {why}"))?;
    }
    Ok(())
}

impl Board {
    /// Why the board must not get this cluster: it serves another one of the same name.
    pub(super) fn name_conflict(&self, key: &[u8]) -> Option<String> {
        let key = key.trim_ascii();
        let is_ours = self.there.is_empty() || self.there.windows(key.len().max(1)).any(|part| part == key);
        (!is_ours).then(|| {
            format!(
                "the witness already serves another cluster with the same name. Choose another name, or remove {} on the witness's machine",
                self.file
            )
        })
    }

    /// Installs the cluster's file, and has the witness read it.
    pub(super) fn set_up(&self, hosts: &HostConnections, cluster: &Cluster) -> Result<(), CommandError> {
        witness_host::install_on_witness(hosts, &self.host, cluster)?;
        print("the witness was set up for this cluster\n");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cluster_of_the_same_name_keeps_its_witness() {
        let host = TargetHost { name: "w".to_owned(), ssh_destination: None };
        let board = |there: &[u8]| Board {
            host: host.clone(),
            file: String::new(),
            there: Zeroizing::new(there.to_vec()),
            broker_password: Zeroizing::default(),
            broker: WitnessBroker::default(),
        };
        assert_eq!(board(b"").name_conflict(b"5a5a\n"), None);
        assert_eq!(board(b"key = \"5a5a\"").name_conflict(b"5a5a\n"), None);
        assert!(board(b"key = \"ffff\"").name_conflict(b"5a5a\n").is_some());
    }
}
