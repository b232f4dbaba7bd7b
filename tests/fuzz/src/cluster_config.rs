//! Fuzzes the parser of the cluster configuration with arbitrary text.

use palisade_config::Cluster;
use palisade_proto::fuzz::assert_printable;
use palisade_proto::{MAX_HOSTS, MAX_WORKLOADS};

/// Checks that the text yields either a consistent cluster or an error. An error must be safe to print on a
/// terminal, and its position must lie within the text.
pub(crate) fn target(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let parsed = Cluster::parse(text, "cluster.toml");
    assert_eq!(parsed, Cluster::parse(text, "cluster.toml"), "a text means one thing");
    let cluster = match parsed {
        Ok(cluster) => cluster,
        Err(error) => {
            assert_printable(&error);
            assert!(!error.message().is_empty());
            if let Some((line, column)) = error.line_column() {
                let longest_line = text.split('\n').map(|line| line.chars().count()).max().unwrap_or(0);
                assert!((1..=text.split('\n').count()).contains(&line), "line {line}");
                assert!((1..=longest_line + 1).contains(&column), "column {column}");
            }
            return;
        }
    };
    let hosts = &cluster.hosts;
    assert!((1..=MAX_HOSTS).contains(&hosts.len()) && cluster.workloads.len() <= MAX_WORKLOADS);
    for host in hosts {
        assert_eq!(cluster.host(host.id), Some(host), "an id stands for one host");
        assert_eq!(cluster.host_named(&host.name), Some(host), "a name stands for one host");
        assert_eq!(cluster.host_of_machine(host.machine_id), Some(host), "a machine is one host");
        assert!(!host.link_addresses.is_empty());
    }
    for workload in &cluster.workloads {
        assert_eq!(cluster.workload(workload.id), Some(workload));
        assert_eq!(cluster.workload_named(&workload.name), Some(workload));
    }
    let timing = &cluster.timing;
    assert!(timing.heartbeat_interval < timing.suspect_after && timing.lease <= timing.voter_lease());
    assert_eq!(cluster.digest(), cluster.digest());
    cluster.warnings().iter().for_each(assert_printable);
}
