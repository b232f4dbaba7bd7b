//! Removes a destroyed cluster's file from the witness, the tie-breaker that runs on a third machine.
//!
//! The witness has one file for each cluster that it serves. If the file stayed, the witness would reject a
//! new cluster with the same name.

use palisade_config::Cluster;
use palisade_os::secret;
use zeroize::Zeroizing;

use crate::command::{CommandError, print};
use crate::hosts::{HostConnections, TargetHost};
use crate::witness_host;

/// A shell script that removes the file `$1`, and makes the witness reload its files.
///
/// SAFE-14: the file is only removed if it contains one of the keys on standard input, which proves that it
/// belongs to this cluster. Otherwise the script prints `foreign`. A witness rejects a reload that leaves it
/// without any cluster, so in that case the script stops and disables the witness.
const REMOVE_CLUSTER_SCRIPT: &str = r#"set -e
    if [ -e "$1" ]; then
        grep -qFf - "$1" || { echo foreign; exit; }
        rm "$1"
    fi
    systemctl is-active -q palisade-witness || exit 0
    systemctl reload palisade-witness 2>/dev/null && exit
    set -- "${1%/*}"/*.toml
    [ ! -e "$1" ] || { echo 'the witness rejects its other files. See `journalctl -u palisade-witness`' >&2; exit 1; }
    systemctl disable -q --now palisade-witness"#;

/// The machine that runs the cluster's witness.
pub(super) struct WitnessHost {
    host: TargetHost,
    cluster_file: String,
    /// The cluster's witness keys, one on each line.
    keys: Zeroizing<String>,
}

impl WitnessHost {
    /// Connects to the witness on `machine`, or by default on the machine of the witness's MQTT broker.
    ///
    /// Returns `None` if the cluster has no witness. The witness need not run on the broker's machine, so a
    /// failed connection to that default only prints instructions and returns `None` too. A failed connection
    /// to an explicit `machine` is an error.
    pub(super) fn connect(
        hosts: &HostConnections,
        cluster: &Cluster,
        machine: Option<&str>,
    ) -> Result<Option<Self>, CommandError> {
        let Some(witness) = &cluster.witness else {
            return match machine {
                Some(_) => Err(CommandError::usage("the cluster has no witness. Omit --witness")),
                None => Ok(None),
            };
        };
        let destination = machine.unwrap_or(&witness.broker.host);
        let host = TargetHost { name: destination.to_owned(), ssh_destination: Some(destination.to_owned()) };
        let cluster_file = witness_host::witness_config_path(&cluster.name);
        let installation_check =
            "test -d /etc/palisade-witness || { echo 'the witness is not installed there' >&2; exit 1; }";
        if let Err(error) = hosts.open_connection(&host, &["sh", "-c", installation_check]) {
            if machine.is_some() {
                return Err(CommandError::failed(format!("witness {destination}: {error}")));
            }
            print(&format!(
                "warning: witness {destination}: {error}\nSpecify its machine with --witness, or delete {cluster_file} there and restart palisade-witness\n"
            ));
            return Ok(None);
        }
        // SAFE-6: the buffer is allocated in advance, because a reallocation would leave copies of the keys
        // in memory.
        let mut keys =
            Zeroizing::new(String::with_capacity(witness.keys.len() * 2 * (secret::KEY_BYTES + 1)));
        // A key that cannot be read is skipped. An interrupted run may have deleted it, but that run had then
        // already removed the witness's file.
        for key in witness.keys.iter().filter_map(|key| secret::load_key(&key.secret).ok()) {
            keys.push_str(&secret::format_key(*key.expose()));
        }
        Ok(Some(Self { host, cluster_file, keys }))
    }

    /// Removes the cluster's file, or prints a warning if the file does not contain one of this cluster's
    /// keys.
    pub(super) fn forget_cluster(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let Self { host, cluster_file, keys } = self;
        let output =
            hosts.run(host, &["sh", "-c", REMOVE_CLUSTER_SCRIPT, "sh", cluster_file], keys.as_bytes());
        let output =
            output.map_err(|error| CommandError::failed(format!("witness {}: {error}", host.name)))?;
        if !output.is_empty() {
            print(&format!(
                "warning: {cluster_file} was not removed from {}, because it is not known to contain this cluster's key\n",
                host.name
            ));
        }
        Ok(())
    }
}
