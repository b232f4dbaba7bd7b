//! The status of virtual machines, which libvirt calls *guests*.
//!
//! Heartbeats only say whether a guest is running. Details such as the progress of a migration are known only
//! to the guest's own host, and have to be merged from that host's status.

use serde::{Deserialize, Serialize};

use super::{HostStatus, Status};
use crate::guest::GuestStateLocation;

/// The state of a workload's guest, as seen by the reporting host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStatus {
    /// The amount of memory that is reserved for the guest when a host is chosen for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "memory")]
    pub memory_bytes: Option<u64>,
    /// Why the guest is paused, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "paused")]
    pub pause_reason: Option<String>,
    /// The name of the storage that holds one of the guest's disks, if its host can no longer read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_storage: Option<String>,
    /// The progress of a live migration to another host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// Why the last planned move failed and left the guest running on its host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "not_moved")]
    pub move_failure: Option<String>,
    /// Where the guest's definition and related state are saved for the other hosts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "saved_in")]
    pub state_locations: Vec<GuestStateLocation>,
}

/// The progress of a live migration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    /// The destination host.
    #[serde(rename = "to")]
    pub target_host: String,
    /// The size of the guest's memory. Zero until libvirt has reported it.
    #[serde(rename = "total")]
    pub total_bytes: u64,
    /// The amount of memory that has yet to be transferred.
    #[serde(rename = "remaining")]
    pub remaining_bytes: u64,
}

impl Status {
    /// Returns the other hosts whose status is worth fetching, because a guest there may be migrating or paused.
    #[must_use]
    pub fn hosts_with_guest_details(&self) -> Vec<String> {
        self.hosts
            .iter()
            .filter(|host| host.name != self.host && self.may_have_guest_details(host))
            .map(|host| host.name.clone())
            .collect()
    }

    fn may_have_guest_details(&self, host: &HostStatus) -> bool {
        self.workloads.iter().filter(|workload| workload.guest.is_some()).any(|workload| {
            let may_be_migrating = workload.transitioning_hosts.contains(&host.name);
            let may_be_paused = host.needs_attention && workload.busy_hosts.contains(&host.name);
            may_be_migrating || may_be_paused
        })
    }

    /// Adds the details that `peer` reports about the guests that it runs.
    pub fn merge_guests_from(&mut self, peer: &Self) {
        for workload in &mut self.workloads {
            if workload.busy_hosts.contains(&peer.host)
                && let Some(reported) = peer.workload_named(&workload.name)
                && reported.running_host() == Some(&peer.host)
                && let Some(guest) = &reported.guest
            {
                // In heartbeats, a guest that is being migrated away looks as if it were stopping. The peer's
                // own status shows that the guest is still running, so correct that.
                workload.transitioning_hosts.retain(|host| *host != peer.host);
                workload.claimed_on.retain(|host| *host != peer.host);
                workload.guest = Some(guest.clone());
                workload.down_for_ms = None;
            }
        }
    }
}
