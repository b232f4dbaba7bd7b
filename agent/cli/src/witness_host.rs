//! Configures the *witness*, the tie-breaker that runs on a machine outside the cluster. The witness has one
//! configuration file for each cluster that it serves.

use palisade_config::Cluster;
use palisade_os::secret;
use palisade_proto::ClockDrift;
use zeroize::Zeroizing;

use crate::command::CommandError;
use crate::hosts::{HostConnections, TargetHost, from_cluster};

/// Returns the path of a cluster's file on the witness machine.
pub(crate) fn witness_config_path(cluster: &str) -> String {
    format!("/etc/palisade-witness/clusters.d/{cluster}.toml")
}

/// Connects to all hosts, and to the witness if the cluster has one. The witness is assumed to run on the
/// broker's machine unless `machine` is given.
pub(crate) fn connect_all(
    cluster: &Cluster,
    machine: Option<&str>,
) -> Result<(HostConnections, Option<TargetHost>), CommandError> {
    let hosts = HostConnections::connect_available(from_cluster(cluster)?)?;
    let Some(witness) = &cluster.witness else { return Ok((hosts, None)) };
    let destination = machine.unwrap_or(&witness.broker.host);
    let witness_host =
        TargetHost { name: "the witness".to_owned(), ssh_destination: Some(destination.to_owned()) };
    let file = witness_config_path(&cluster.name);
    let check_file = ["sh", "-c", "test -e \"$1\" || { echo \"$1 is missing\" >&2; exit 1; }", "sh", &file];
    hosts.open_connection(&witness_host, &check_file).map_err(|reason| {
        CommandError::failed(format!(
            "witness {destination}: {reason}. If the witness runs on another machine, run `palisade rotate-keys --witness MACHINE`"
        ))
    })?;
    Ok((hosts, Some(witness_host)))
}

/// Installs the cluster's file on the witness machine, and reloads the witness.
pub(crate) fn install_on_witness(
    hosts: &HostConnections,
    witness_host: &TargetHost,
    cluster: &Cluster,
) -> Result<(), CommandError> {
    let text = witness_config_text(cluster).map_err(|error| CommandError::failed(error.to_string()))?;
    let install = format!(
        "install -o palisade-witness -m 0600 /dev/stdin '{}' && systemctl enable -q palisade-witness && \
         systemctl reload-or-restart palisade-witness",
        witness_config_path(&cluster.name)
    );
    let result = hosts.run(witness_host, &["sh", "-c", &install], text.as_bytes());
    result.map(drop).map_err(|reason| {
        CommandError::failed(format!("the witness was not set up: {reason}. Run the same command again"))
    })
}

/// Generates the witness's file for `cluster`. The text contains the witness keys, which are read from their
/// files.
pub(crate) fn witness_config_text(cluster: &Cluster) -> Result<Zeroizing<String>, secret::SecretError> {
    let Cluster { name, timing, .. } = cluster;
    let header = format!(
        "# Cluster {name}, for the witness only: this file contains the key that the cluster and the witness share.\n\
         name = \"{name}\"\nlease = \"{}ms\"\ndrift = \"{}\"\nhosts = {}\nkeys = [\n",
        timing.lease.0,
        format_percent(timing.clock_drift),
        // Write at least 2, because the first release of the witness rejects a cluster with a single host.
        cluster.hosts.len().max(2),
    );
    let keys = cluster.witness.as_ref().map(|witness| witness.keys.as_slice()).unwrap_or_default();
    // Allocate once. A reallocation would leave a copy of the keys in freed memory.
    let mut text = Zeroizing::new(String::with_capacity(header.len() + keys.len() * 128 + 2));
    text.push_str(&header);
    for key in keys {
        let digits = secret::format_key(*secret::load_key(&key.secret)?.expose());
        for part in ["  { id = ", &key.id.to_string(), ", key = \"", digits.trim_end(), "\" },\n"] {
            text.push_str(part);
        }
    }
    text.push_str("]\n");
    Ok(text)
}

/// Formats a clock drift as a percentage without trailing zeros, such as `1%` or `0.5%`.
fn format_percent(drift: ClockDrift) -> String {
    let text = format!("{}.{:04}", drift.ppm / 10_000, drift.ppm % 10_000);
    format!("{}%", text.trim_end_matches('0').trim_end_matches('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatted_drift_parses_back_to_the_same_value() {
        for ppm in [0, 1, 5000, 10_000, 12_300, 200_000] {
            assert_eq!(format_percent(ClockDrift { ppm }).parse(), Ok(ClockDrift { ppm }));
        }
    }
}
