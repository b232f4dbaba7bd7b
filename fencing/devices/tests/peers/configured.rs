//! Builds the settings of a fence device for the tests of its driver.
//!
//! Only the configuration parser can create validated settings, so these helpers write a minimal
//! `cluster.toml` and parse it.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "test helpers may panic, and each test uses only some of them"
)]

use palisade_config::{Cluster, DeviceKind, Scsi};

/// Parses a device of `kind` that fences the only host of a cluster. `settings` holds the device's own lines
/// in `cluster.toml`, followed by any tables that these lines refer to.
pub fn configured(kind: &str, settings: &str) -> DeviceKind {
    cluster_with(kind, settings).devices[0].kind.clone()
}

/// Like [`configured`], but returns the whole cluster.
pub fn cluster_with(kind: &str, settings: &str) -> Cluster {
    let text = format!(
        "[cluster]\nname = \"edge\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [[host]]\nid = 0\nname = \"b\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"192.0.2.1:7411\"]\n\
         [[device]]\nname = \"tested\"\nkind = \"{kind}\"\nfences = \"b\"\n{settings}"
    );
    Cluster::parse(&text, "cluster.toml").unwrap_or_else(|error| panic!("{error}"))
}

/// Returns the settings of a `scsi` device for the given logical units.
pub fn reservations(luns: &[String]) -> Scsi {
    let settings =
        format!("storage = [\"disks\"]\n[[storage]]\nname = \"disks\"\npath = \"/srv\"\nluns = {luns:?}");
    let DeviceKind::Scsi(settings) = configured("scsi", &settings) else { unreachable!() };
    settings
}
