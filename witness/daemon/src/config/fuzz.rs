//! A fuzz target for the configuration parser.
#![allow(clippy::indexing_slicing, reason = "a fuzz target panics if a property does not hold")]

use std::collections::BTreeSet;

use palisade_proto::MAX_HOSTS;
use palisade_proto::fuzz::assert_printable;
use palisade_proto::seal::MAX_CLUSTER_NAME;

use super::*;

/// Returns an error, junk or a valid key, depending on a checksum of `location`. No real file is opened,
/// because the fuzzer's input could contain the path of any device.
fn fake_read_file(location: &FileLocation) -> Result<Zeroizing<Vec<u8>>, String> {
    let location = location.to_string();
    match location.bytes().map(usize::from).sum::<usize>() % 4 {
        0 => Err(format!("{location}: no such file")),
        1 => Ok(Zeroizing::new(location.into_bytes())),
        _ => Ok(Zeroizing::new(b"5a".repeat(32))),
    }
}

/// Parses `bytes` both as the main configuration file and as a cluster file.
///
/// # Panics
/// Panics if an accepted configuration is inconsistent, or an error message is unfit to be shown to an
/// operator.
pub fn fuzz_witness_config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let source = ConfigSource { name: "witness.toml", text };
    match parse(&source, fake_read_file) {
        Ok((settings, clusters)) => {
            assert!(!settings.broker.host().is_empty() && settings.broker.port() != 0);
            assert_eq!(
                settings.broker.uses_tls,
                settings.tls.is_some(),
                "the configuration has only a part of the TLS settings"
            );
            assert!(
                !format!("{:?}", settings.login).contains("5a5a"),
                "SAFE-6: the debug output contains a password"
            );
            assert_consistent(&clusters);
        }
        Err(error) => assert_printable(&error),
    }
    let mut clusters = ClusterConfigs::default();
    match clusters.add_text(&source, fake_read_file) {
        Ok(()) => assert_consistent(&clusters),
        Err(error) => assert_printable(&error),
    }
}

fn assert_consistent(clusters: &ClusterConfigs) {
    let names: BTreeSet<&str> = clusters.configs.iter().map(|cluster| &*cluster.name).collect();
    assert_eq!(names.len(), clusters.configs.len(), "two clusters have the same name");
    for cluster in &clusters.configs {
        assert!((1..=MAX_HOSTS).contains(&cluster.max_hosts));
        assert!((1..=MAX_CLUSTER_NAME).contains(&cluster.name.len()));
        // The name becomes part of a topic, so it must not contain a character that is special in MQTT.
        assert!(!cluster.name.contains(['/', '+', '#', '\0']));
        assert!(cluster.lease.0 > 0);
    }
}
