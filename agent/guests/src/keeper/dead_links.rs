//! Finds the bridges and interfaces that have no link on this host, although they have one on another.
//!
//! libvirt starts and migrates a guest onto such a bridge without an error, and the guest is then cut off
//! from its clients. A link that is down on every host does not count, because no host would be a better
//! choice. The findings come from the hosts' health checks, so an operator can accept them.

use std::collections::BTreeMap;
use std::path::Path;

use palisade_client::health::PartReport;
use palisade_client::{AGENT_SOCKET, Status, routes};
use palisade_core::record::AlarmCode;
use palisade_libvirt::definition::GuestDefinition;
use palisade_os::sync::lock;

use super::GuestKeeper;
use crate::requirements::required_interfaces;

/// A message for each dead link of this host, by the name of the bridge or interface.
#[derive(Default)]
pub(super) struct DeadLinks(BTreeMap<String, String>);

impl DeadLinks {
    /// Returns a warning if the guest would be attached to a dead link.
    pub(super) fn warning_for(&self, guest: &GuestDefinition) -> Option<String> {
        if self.0.is_empty() {
            return None;
        }
        required_interfaces(guest).iter().find_map(|name| self.0.get(name).cloned())
    }

    /// Returns `None` if this host's agent does not answer.
    fn query(status: &Status) -> Option<Self> {
        // A dead link raises an alarm, so a healthy host needs no query.
        let has_faulty_part = status
            .active_alarms()
            .any(|alarm| matches!(alarm.code, AlarmCode::HostPartFaulty | AlarmCode::HostFailing));
        if !has_faulty_part {
            return Some(Self::default());
        }
        let socket = Path::new(AGENT_SOCKET);
        let local_parts = routes::host_usage().send(socket).ok()?.parts;
        if !local_parts.iter().any(is_dead_link) {
            return Some(Self::default());
        }

        let mut peer_parts = BTreeMap::new();
        for peer in status.view.iter().filter(|host| **host != status.host) {
            // A host that does not answer is not known to have the link.
            if let Ok(usage) = routes::host_usage().for_host(peer).send(socket) {
                peer_parts.insert(peer.as_str(), usage.parts);
            }
        }
        Some(Self::compare(&status.host, &local_parts, &peer_parts))
    }

    fn compare(host: &str, local_parts: &[PartReport], peer_parts: &BTreeMap<&str, Vec<PartReport>>) -> Self {
        let mut messages = BTreeMap::new();
        for link in local_parts.iter().filter(|part| is_dead_link(part)) {
            let id = &link.reading.id;
            let name = &link.reading.name;
            let is_working = |part: &PartReport| part.reading.id == *id && !part.reading.breaks_network;
            if let Some((peer, _)) = peer_parts.iter().find(|(_, parts)| parts.iter().any(is_working)) {
                let message = format!(
                    "the bridge or interface {name} has no link, although it has one on {peer}. Repair the link. To use this host without it, run `palisade health accept {host} {id}`"
                );
                messages.insert(name.clone(), message);
            }
        }
        Self(messages)
    }
}

/// Whether a link is down, and has been for long enough to raise an alarm.
fn is_dead_link(part: &PartReport) -> bool {
    part.reading.breaks_network && part.has_active_finding() && part.last_reading_state.is_finding()
}

/// Updates [`GuestKeeper::dead_links`] after the keeper has read this host's `status`.
pub(super) fn update(keeper: &GuestKeeper, status: &Status) {
    // While the agent does not answer, the previous findings are the best that is known.
    if let Some(dead_links) = DeadLinks::query(status) {
        *lock(&keeper.dead_links) = dead_links;
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::health::{PartGroup, PartHealth, PartReading};

    use super::*;

    fn bridge(has_link: bool) -> PartReport {
        let state = if has_link { PartHealth::Ok } else { PartHealth::Fault };
        let reading = PartReading::ok(PartGroup::Network, "br0", "bridge on eno1");
        PartReport {
            check: "links".to_owned(),
            reading: PartReading { state, breaks_network: !has_link, ..reading },
            last_reading_state: state,
            is_confirmed: true,
            is_accepted: false,
            has_recovered: false,
        }
    }

    fn guest_on(bridge: &str) -> GuestDefinition {
        GuestDefinition::parse(&format!(
            "<domain><devices><interface type='bridge'><source bridge='{bridge}'/></interface></devices></domain>"
        ))
        .unwrap()
    }

    #[test]
    fn a_dead_link_counts_only_if_another_host_has_it() {
        for (case, local, on_peer, has_warning) in [
            ("down only here", bridge(false), vec![bridge(true)], true),
            ("down everywhere", bridge(false), vec![bridge(false)], false),
            ("unknown to the other host", bridge(false), Vec::new(), false),
            ("up here", bridge(true), vec![bridge(true)], false),
            ("accepted", PartReport { is_accepted: true, ..bridge(false) }, vec![bridge(true)], false),
            ("unconfirmed", PartReport { is_confirmed: false, ..bridge(false) }, vec![bridge(true)], false),
            (
                "just repaired",
                PartReport { last_reading_state: PartHealth::Ok, ..bridge(false) },
                vec![bridge(true)],
                false,
            ),
        ] {
            let dead_links = DeadLinks::compare("b", &[local], &[("a", on_peer)].into());
            assert_eq!(dead_links.warning_for(&guest_on("br0")).is_some(), has_warning, "{case}");
            assert_eq!(dead_links.warning_for(&guest_on("br1")), None, "{case}");
        }
    }
}
