//! The settings of a fence device for the tests of its driver. The agent's parser reads them, because nothing else can create checked
//! settings.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "a test stops at settings that are not valid, and may need only one of these functions"
)]

use palisade_config::{Cluster, DeviceKind, Scsi};

/// A device of `kind` that fences the only host of a cluster. `settings` are the device's own lines in `cluster.toml`. The tables to
/// which these lines refer may follow them.
pub fn configured(kind: &str, settings: &str) -> DeviceKind {
    cluster_with(kind, settings).devices[0].kind.clone()
}

/// The cluster of [`configured`].
pub fn cluster_with(kind: &str, settings: &str) -> Cluster {
    let text = format!(
        "[cluster]\nname = \"edge\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
         [[host]]\nid = 0\nname = \"b\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"192.0.2.1:7411\"]\n\
         [[device]]\nname = \"tested\"\nkind = \"{kind}\"\nfences = \"b\"\n{settings}"
    );
    Cluster::parse(&text, "cluster.toml").unwrap_or_else(|error| panic!("{error}"))
}

/// A device of kind `scsi` for these logical units.
pub fn reservations(luns: &[String]) -> Scsi {
    let settings =
        format!("storage = [\"disks\"]\n[[storage]]\nname = \"disks\"\npath = \"/srv\"\nluns = {luns:?}");
    let DeviceKind::Scsi(settings) = configured("scsi", &settings) else { unreachable!() };
    settings
}
