//! The status of a *workload*: a service or virtual machine that Palisade keeps running on one host at a time.
//!
//! The *reporting host* is the host whose agent produced the status. That host learns from heartbeats where
//! each workload runs, but knows details such as health check results only for its own workloads.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{
    CheckState, DesiredState, GuestStatus, LocalWorkloadState, PeerCheckState, ReplicationStatus,
    StartRefusal,
};

/// The state of one workload, as seen by the reporting host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadStatus {
    /// The workload's name in the configuration.
    pub name: String,
    /// The workload's id in the configuration.
    pub id: u8,
    /// The site of the workload's preferred host, if sites are configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "home")]
    pub home_site: Option<String>,
    /// Whether operators want the workload to run.
    pub desired: DesiredState,
    /// The time until the workload is planned to return to Palisade's control, or zero if that time has
    /// passed. Absent unless an operator has made the workload unmanaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unmanaged_ms")]
    pub unmanaged_remaining_ms: Option<u64>,
    /// The hosts that report that they are running, starting or stopping the workload.
    #[serde(rename = "on")]
    pub busy_hosts: Vec<String>,
    /// The `busy_hosts` on which the workload is not running yet, or is no longer running.
    #[serde(default)]
    #[serde(rename = "not_yet_on")]
    pub transitioning_hosts: Vec<String>,
    /// The `transitioning_hosts` that have announced a start or are starting the workload.
    #[serde(default)]
    pub claimed_on: Vec<String>,
    /// The unreachable hosts on which the workload may still be running. No host starts it until all of them
    /// are confirmed off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "waits_for")]
    pub awaits_fencing_of: Vec<String>,
    /// The unreachable hosts on which the workload may be running, although they are not in `busy_hosts`.
    /// Only a host without a quorum reports these.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "may_run_on")]
    pub possibly_running_on: Vec<String>,
    /// The other members that could run the workload now, in order of preference. Absent while the reporting
    /// host has no quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "can_run_on")]
    pub takeover_candidates: Option<Vec<String>>,
    /// The reasons why the reporting host would not start the workload now. Empty if it would, and absent in
    /// the status of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusals: Option<Vec<StartRefusal>>,
    /// A description of what the reporting host lacks in order to start the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "lacks")]
    pub missing_prerequisite: Option<String>,
    /// Why a start on the reporting host may fail. A warning does not prevent the host from trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "doubt")]
    pub start_warning: Option<String>,
    /// The `start_warning` that the reporting host had before it started the workload. The start succeeded
    /// anyway, so the same warning on another host is no cause for concern.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "doubt_before_start")]
    pub warning_before_start: Option<String>,
    /// Whether `start_warning` reports that the reporting host gets no answer from a virtual IP.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_silent_network: bool,
    /// Whether the workload runs on the reporting host, but was started before the agent managed it. It is
    /// then unknown which warnings are harmless.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_found_running: bool,
    /// The restriction on where the workload may run, if the configuration limits it to a single host or a
    /// single site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_to: Option<PinnedTo>,
    /// How long the workload has been down. Absent if it is not down, or went down before the reporting host
    /// joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_for_ms: Option<u64>,
    /// How long the workload has been running on its current host. Absent if it is not running, or started
    /// before the reporting host joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_for_ms: Option<u64>,
    /// The workload's state on the reporting host.
    #[serde(rename = "here")]
    pub local_state: LocalWorkloadState,
    /// The part that the reporting host is currently starting, if the workload has several parts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "part")]
    pub starting_part: Option<String>,
    /// The workload's last failure on the reporting host. Absent after ten minutes without a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<String>,
    /// The time since the reporting host last had to kill the workload because a graceful stop failed. Absent
    /// if that has not happened since the agent started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "killed_ms")]
    pub killed_ago_ms: Option<u64>,
    /// The time until the reporting host retries a workload that has failed there too often. Absent while
    /// another host can run the workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "next_try_ms")]
    pub retry_in_ms: Option<u64>,
    /// The virtual IPs at which clients reach the workload.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<AddressStatus>,
    /// The result of the health checks. Absent unless the workload runs on the reporting host and has a
    /// `check`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<CheckStatus>,
    /// Whether other hosts can connect to the workload. Absent unless it runs on the reporting host and its
    /// `check` uses a port on its virtual IP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_check: Option<PeerCheckStatus>,
    /// When the workload last ran successfully on each host, in milliseconds since the Unix epoch. `None`
    /// means that it has never run there. Hosts that have not reported this have no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_runs: BTreeMap<String, Option<u64>>,
    /// The replicas of the workload's data. Absent if the data is not replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "copies")]
    pub replication: Option<ReplicationStatus>,
    /// The workload's virtual machine, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestStatus>,
}

/// The location to which the configuration restricts a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PinnedTo {
    /// The workload has only one host.
    Host,
    /// All of the workload's hosts are at the same site.
    Site,
}

/// The result of a workload's health checks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckStatus {
    /// The combined result of the checks.
    pub state: CheckState,
    /// The error from the last failed check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub last_failure: Option<String>,
}

/// Whether other hosts can connect to a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerCheckStatus {
    /// The combined result of the other hosts' attempts.
    pub state: PeerCheckState,
    /// A message that lists the hosts that could not connect, and gives one of their errors.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub failure: Option<String>,
}

/// A virtual IP of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressStatus {
    /// The IP address.
    pub ip: IpAddr,
    /// The only site at which the address is used, if it is specific to one site.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// How long the reporting host has held the address. `None` if it does not hold it.
    #[serde(rename = "held_ms")]
    pub held_for_ms: Option<u64>,
    /// The time since the reporting host last announced the address to the network.
    #[serde(rename = "announced_ms")]
    pub announced_ago_ms: Option<u64>,
}

impl WorkloadStatus {
    /// Returns the host on which the workload is running.
    #[must_use]
    pub fn running_host(&self) -> Option<&str> {
        self.busy_hosts.iter().find(|host| !self.transitioning_hosts.contains(host)).map(String::as_str)
    }

    /// Whether operators want the workload to run.
    #[must_use]
    pub fn should_run(&self) -> bool {
        self.desired == DesiredState::Running
    }

    /// Whether the workload is managed and on the reporting host, but is paused, hangs or has not answered
    /// its health check yet.
    #[must_use]
    pub fn is_unresponsive(&self) -> bool {
        let is_waiting_or_hung =
            |check: &CheckStatus| matches!(check.state, CheckState::Waiting | CheckState::Hangs);
        self.unmanaged_remaining_ms.is_none()
            && (self.local_state == LocalWorkloadState::Paused
                || self.check.as_ref().is_some_and(is_waiting_or_hung))
    }

    /// Whether the workload should be running, but is not running on any reachable host.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.should_run() && self.busy_hosts.iter().all(|host| self.transitioning_hosts.contains(host))
    }
}
