//! The machine of the witness: what it tells of its broker, and the cluster's file for it.

use std::net::ToSocketAddrs;

use palisade_core::config::Cluster;
use zeroize::Zeroizing;

use super::broker::{self, Broker, WitnessMachine};
use crate::command::{Failure, print};
use crate::commands::keygen;
use crate::hosts::{Host, Hosts, target, together};

const CONFIG: &str = "/etc/palisade-witness/witness.toml";
/// Prints settings of mosquitto, which need not be installed there.
const MOSQUITTO: &str =
    r#"grep -hsE "^ *($1) " /etc/mosquitto/mosquitto.conf /etc/mosquitto/conf.d/*.conf || true"#;

pub(super) struct Board {
    host: Host,
    /// Where the cluster's file lies there.
    file: String,
    /// The content of that file, if it exists.
    there: Zeroizing<Vec<u8>>,
    pub(super) broker: Broker,
}

/// Asks the board `at`, and changes nothing there. `user` is the hosts' name at its broker.
pub(super) fn find(hosts: &Hosts, at: &str, cluster: &str, user: Option<&str>) -> Result<Board, Failure> {
    let host = Host { name: "the witness".to_owned(), at: Some(at.to_owned()) };
    let failed = |why: String| Failure::failed(format!("witness {at}: {why}"));
    hosts.connect(&host, &["true"]).map_err(failed)?;
    let config = hosts.run(&host, &["cat", CONFIG], b"").map_err(|why| {
        failed(format!(
            "{why}. Install the package `palisade-witness` on the witness's machine, and set up the MQTT broker (/usr/share/doc/palisade/manual/how-to/add-a-witness.md)"
        ))
    })?;
    let file = keygen::file_on_board(cluster);
    let there = hosts.run(
        &host,
        &["sh", "-c", &format!("cat '{}' 2>/dev/null || true", file.replace('\'', ""))],
        b"",
    );
    let mosquitto =
        hosts.run(&host, &["sh", "-c", MOSQUITTO, "sh", broker::SETTINGS], b"").map_err(failed)?;
    let name = target(at);
    let own = (name.as_str(), 0).to_socket_addrs().ok().and_then(|mut found| found.next());
    let own = own.ok_or_else(|| {
        failed(
            "the host name of the witness's machine cannot be resolved. Check DNS or /etc/hosts".to_owned(),
        )
    })?;
    let told = WitnessMachine {
        witness: &String::from_utf8_lossy(&config),
        mosquitto: &String::from_utf8_lossy(&mosquitto),
        address: own.ip(),
        name: &name,
        // A key may stand in the same file, and stays there.
        certificates: &|path| {
            let certificates = "/-BEGIN CERTIFICATE-/,/-END CERTIFICATE-/p";
            hosts.run(&host, &["sed", "-n", certificates, path], b"")
        },
    };
    let broker = broker::find(&told, user).map_err(failed)?;
    if let Some(name) = broker.name() {
        let asked = hosts.each(hosts.all(), &["getent", "ahosts", &name]);
        let unknown = asked.into_iter().filter(|(_, found)| found.is_err());
        let unknown: Vec<String> = unknown
            .map(|(host, _)| {
                format!("{0}: the name of the witness's MQTT broker, {name}, cannot be resolved on {0}. Check DNS or /etc/hosts", host.name)
            })
            .collect();
        if !unknown.is_empty() {
            return Err(together(&unknown));
        }
    }
    Ok(Board { host, file, there: Zeroizing::new(there.map_err(failed)?), broker })
}

impl Board {
    /// Why the board must not get this cluster: it serves another one of the same name.
    pub(super) fn obstacle(&self, key: &[u8]) -> Option<String> {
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
    pub(super) fn set_up(&self, hosts: &Hosts, cluster: &Cluster) -> Result<(), Failure> {
        keygen::install_on(hosts, &self.host, cluster)?;
        print("the witness was set up for this cluster\n");
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_cluster_of_the_same_name_keeps_its_witness() {
        let host = Host { name: "w".to_owned(), at: None };
        let board = |there: &[u8]| Board {
            host: host.clone(),
            file: String::new(),
            there: Zeroizing::new(there.to_vec()),
            broker: Broker::default(),
        };
        assert_eq!(board(b"").obstacle(b"5a5a\n"), None);
        assert_eq!(board(b"key = \"5a5a\"").obstacle(b"5a5a\n"), None);
        assert!(board(b"key = \"ffff\"").obstacle(b"5a5a\n").is_some());
    }
}
