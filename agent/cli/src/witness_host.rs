//! The witness host: logs in to it, and generates and installs the file from which it serves a cluster.

use palisade_config::Cluster;
use palisade_os::secret;
use palisade_proto::ClockDrift;
use zeroize::Zeroizing;

use crate::command::CommandError;
use crate::hosts::{HostConnections, TargetHost, from_cluster};

/// Where the witness's machine has the file of a cluster.
pub(crate) fn witness_config_path(cluster: &str) -> String {
    format!("/etc/palisade-witness/clusters.d/{cluster}.toml")
}

/// Logs in to all hosts and to the witness's machine, and changes nothing.
pub(crate) fn connect_all(
    cluster: &Cluster,
    machine: Option<&str>,
) -> Result<(HostConnections, Option<TargetHost>), CommandError> {
    let hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
    let Some(witness) = &cluster.witness else { return Ok((hosts, None)) };
    let at = machine.unwrap_or(&witness.broker.host);
    let board = TargetHost { name: "the witness".to_owned(), ssh_destination: Some(at.to_owned()) };
    let file = witness_config_path(&cluster.name);
    hosts.open_connection(&board, &["sh", "-c", "test -e \"$1\" || { echo \"$1 is missing\" >&2; exit 1; }", "sh", &file]).map_err(|why| {
        CommandError::failed(format!("witness {at}: {why}. If the witness runs on another machine, run `palisade rotate-keys --witness MACHINE`"))
    })?;
    Ok((hosts, Some(board)))
}

/// Installs the cluster's file on the witness's machine, and has the witness read it.
pub(crate) fn install_on_witness(
    hosts: &HostConnections,
    board: &TargetHost,
    cluster: &Cluster,
) -> Result<(), CommandError> {
    let text = witness_config_text(cluster).map_err(|error| CommandError::failed(error.to_string()))?;
    let install = format!(
        "install -o palisade-witness -m 0600 /dev/stdin '{}' && systemctl enable -q palisade-witness && \
         systemctl reload-or-restart palisade-witness",
        witness_config_path(&cluster.name)
    );
    let done = hosts.run(board, &["sh", "-c", &install], text.as_bytes());
    done.map(drop).map_err(|why| {
        CommandError::failed(format!("the witness was not set up: {why}. Run the same command again"))
    })
}

/// The configuration of the witness for a cluster. Reads the keys that the configuration of the cluster names.
pub(crate) fn witness_config_text(cluster: &Cluster) -> Result<Zeroizing<String>, secret::SecretError> {
    let (name, timing) = (&cluster.name, &cluster.timing);
    let head = format!(
        "# Cluster {name}, for the witness only: this file contains the key that the cluster and the witness share.\n\
         name = \"{name}\"\nlease = \"{}ms\"\ndrift = \"{}\"\nhosts = {}\nkeys = [\n",
        timing.lease.0,
        percent(timing.clock_drift),
        // The witness of the first release knows no cluster of one.
        cluster.hosts.len().max(2),
    );
    let keys = cluster.witness.as_ref().map(|witness| witness.keys.as_slice()).unwrap_or_default();
    // Room for all of it at once: a growing text would leave copies of the keys behind.
    let mut text = Zeroizing::new(String::with_capacity(head.len() + keys.len() * 128 + 2));
    text.push_str(&head);
    for key in keys {
        let digits = secret::format_key(*secret::load_key(&key.secret)?.expose());
        for part in ["  { id = ", &key.id.to_string(), ", key = \"", digits.trim_end(), "\" },\n"] {
            text.push_str(part);
        }
    }
    text.push_str("]\n");
    Ok(text)
}

/// `1%`, `0.5%`.
fn percent(drift: ClockDrift) -> String {
    let text = format!("{}.{:04}", drift.ppm / 10_000, drift.ppm % 10_000);
    format!("{}%", text.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drift_is_written_as_it_is_read() {
        for ppm in [0, 1, 5000, 10_000, 12_300, 200_000] {
            assert_eq!(percent(ClockDrift { ppm }).parse(), Ok(ClockDrift { ppm }));
        }
    }
}
