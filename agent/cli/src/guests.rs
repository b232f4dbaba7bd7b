//! What the commands for guests have in common.

pub(crate) mod copied;
pub(crate) mod processors;
pub(crate) mod refill;

use palisade_client::guests::{GuestSpec, guests_of};
use palisade_core::config::Cluster;

use crate::command::Failure;

/// The guests of a configuration, on whichever hosts they may run.
pub(crate) fn configured(cluster: &Cluster) -> Vec<GuestSpec> {
    let mut all: Vec<GuestSpec> = cluster.hosts.iter().flat_map(|host| guests_of(cluster, host.id)).collect();
    all.sort_by(|one, other| one.domain.cmp(&other.domain));
    all.dedup();
    all
}

/// The guest with this name in libvirt, or the guest of the workload with this name.
pub(crate) fn named(cluster: &Cluster, name: &str) -> Result<GuestSpec, Failure> {
    let all = configured(cluster);
    let found = all
        .iter()
        .find(|guest| guest.domain == name)
        .or_else(|| all.iter().find(|guest| guest.workload == name));
    found.cloned().ok_or_else(|| match all.as_slice() {
        [] => Failure::usage(format!("there is no guest `{name}`. cluster.toml has no guests")),
        all => crate::orders::unknown_name(
            "guest",
            name,
            &all.iter().map(|guest| guest.domain.clone()).collect::<Vec<_>>(),
        ),
    })
}
