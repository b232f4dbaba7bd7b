//! Virtual machines in the status.

use serde::{Deserialize, Serialize};

use super::Status;
use crate::guest::GuestStateLocation;

/// The guest of a workload, as the reporting host knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestStatus {
    /// The memory that counts for it, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "memory")]
    pub memory_bytes: Option<u64>,
    /// Why it is paused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "paused")]
    pub pause_reason: Option<String>,
    /// The storage with one of its disks, if its host cannot read that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_storage: Option<String>,
    /// Its live migration to another host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<MigrationStatus>,
    /// Why its last planned move has failed, after which it went on running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "not_moved")]
    pub move_failure: Option<String>,
    /// Where its state is saved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "saved_in")]
    pub state_locations: Vec<GuestStateLocation>,
}

/// A live migration that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStatus {
    /// The host that gets the guest.
    #[serde(rename = "to")]
    pub target_host: String,
    /// The guest's memory in bytes. Zero until libvirt has reported it.
    #[serde(rename = "total")]
    pub total_bytes: u64,
    /// The bytes that are still to be sent.
    #[serde(rename = "remaining")]
    pub remaining_bytes: u64,
}

impl Status {
    /// The other hosts that may know more about a guest than their heartbeats say: it may be migrating, or paused.
    #[must_use]
    pub fn hosts_with_guest_details(&self) -> Vec<String> {
        let guests = || self.workloads.iter().filter(|workload| workload.guest.is_some());
        let has_news = |host: &&super::HostStatus| {
            guests().any(|one| {
                one.transitioning_hosts.contains(&host.name)
                    || (host.needs_attention && one.busy_hosts.contains(&host.name))
            })
        };
        self.hosts
            .iter()
            .filter(|host| host.name != self.host)
            .filter(has_news)
            .map(|host| host.name.clone())
            .collect()
    }

    /// Adds what another host reports about the guests that it runs.
    pub fn merge_guests_from(&mut self, there: &Self) {
        for workload in self.workloads.iter_mut().filter(|workload| workload.busy_hosts.contains(&there.host))
        {
            let reported =
                there.workload_named(&workload.name).filter(|one| one.running_host() == Some(&there.host));
            if let Some(guest) = reported.and_then(|one| one.guest.clone()) {
                workload.transitioning_hosts.retain(|host| *host != there.host);
                workload.claimed_on.retain(|host| *host != there.host);
                (workload.guest, workload.down_for_ms) = (Some(guest), None);
            }
        }
    }
}
