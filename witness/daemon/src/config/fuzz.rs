//! The configuration out of arbitrary text.
#![allow(clippy::indexing_slicing, reason = "a fuzz target panics if a property does not hold")]

use std::collections::BTreeSet;

use palisade_proto::MAX_HOSTS;
use palisade_proto::fuzz::assert_printable;
use palisade_proto::seal::MAX_CLUSTER_NAME;

use super::*;

/// No file is opened: a text could name any device there is.
fn fetch(place: &FileLocation) -> Result<Zeroizing<Vec<u8>>, String> {
    let place = place.to_string();
    match place.bytes().map(usize::from).sum::<usize>() % 4 {
        0 => Err(format!("{place}: no such file")),
        1 => Ok(Zeroizing::new(place.into_bytes())),
        _ => Ok(Zeroizing::new(b"5a".repeat(32))),
    }
}

/// Any text is a configuration, or a cluster's own file, that is in itself consistent, or a message that an operator can use and
/// that quotes no line.
///
/// # Panics
/// If not.
pub fn fuzz_witness_config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let source = ConfigSource { name: "witness.toml", text };
    match parse(&source, fetch) {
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
            sound(&clusters);
        }
        Err(error) => assert_printable(&error),
    }
    let mut clusters = ClusterConfigs::default();
    match clusters.add_text(&source, fetch) {
        Ok(()) => sound(&clusters),
        Err(error) => assert_printable(&error),
    }
}

fn sound(clusters: &ClusterConfigs) {
    let names: BTreeSet<&str> = clusters.configs.iter().map(|cluster| &*cluster.name).collect();
    assert_eq!(names.len(), clusters.configs.len(), "two clusters have the same name");
    for cluster in &clusters.configs {
        assert!((1..=MAX_HOSTS).contains(&cluster.max_hosts));
        assert!((1..=MAX_CLUSTER_NAME).contains(&cluster.name.len()));
        // A name becomes a level of a topic: nothing in it may be one of MQTT's own characters.
        assert!(!cluster.name.contains(['/', '+', '#', '\0']));
        assert!(cluster.lease.0 > 0);
    }
}
