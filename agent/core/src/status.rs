//! The state of the cluster as one agent sees it, which is the output of `palisade status --json`.
//!
//! The JSON field names are a stable interface, which is why many fields have a `serde(rename)`. Hosts and
//! workloads are identified by their configured names.
//!
//! An *incarnation* is one membership of a host, which lasts until the host reboots or leaves the cluster.
//! The *witness* is a tie-breaker on a third machine. A *fence path* is this host's connection to a fence
//! device.

mod alarms;
mod changes;
mod coverage;
mod drills;
mod forecast;
mod guests;
mod host_parts;
mod manual_fence;
mod notes;
mod replication;
mod restore;
mod sites;
mod state;
mod state_ages;
mod unprotected;
mod untested;
mod workloads;

use palisade_proto::{Duration, QuorumThreshold};
use serde::{Deserialize, Serialize};

use crate::health::ProbeVerdict;
use palisade_config::{FailurePolicy, ProbeLevel};

pub use alarms::{ActiveAlarm, AlarmStatus};
pub use coverage::{CoverageGap, CoverageGapCause, FailoverCoverage};
pub use drills::BudgetExemption;
pub use forecast::{
    ClusterConcern, DepartureKind, FenceForecast, FenceObstacle, FindingTopic, Forecast, ForecastFinding,
    QuorumForecast, StartRefusal, TakeoverObstacle, VoteSufficiency, WorkloadFate, WorkloadForecast,
    join_with_and, join_with_or,
};
pub use guests::{GuestStatus, MigrationStatus};
pub use host_parts::{HostPartsStatus, UncheckedParts};
pub use manual_fence::{ManualFenceState, ManualFenceStatus};
pub use notes::NoteHead;
pub use replication::{
    DatabaseServerStatus, KeeperStatus, ReplicaStatus, ReplicationStatus, TakeoverReadiness, WalPosition,
};
pub use restore::RestoredDataRole;
pub use sites::{SiteState, SiteStatus};
pub use state::{
    CheckState, DesiredState, HostHealth, HostState, LocalWorkloadState, NoteState, PeerCheckState,
    ReplicaRole,
};
pub use state_ages::StateAges;
pub use unprotected::{HostUnprotectedGuests, UnprotectedGuest, UnprotectedGuestsReading};
pub use workloads::{AddressStatus, CheckStatus, PeerCheckStatus, PinnedTo, WorkloadStatus};

/// The witness counts as reachable if it has answered within this time. Many requests are sent in that time,
/// so a few lost answers do not matter.
const WITNESS_FRESH_MS: u64 = 30_000;

/// How long a successful test of a fence path stays valid. This is three times the longest test interval.
pub(crate) const FENCE_PATH_TEST_MAX_AGE_MS: u64 = 15 * 60 * 1000;

/// The state of the cluster as this host sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// The name of the host that reports this status.
    pub host: String,
    /// The version of Palisade that this host's agent runs. Absent before 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// The id of this host's incarnation.
    pub incarnation: String,
    /// Whether this host has been admitted to the cluster.
    pub admitted: bool,
    /// Whether this host has a quorum, which it needs to fence hosts and start workloads.
    pub quorate: bool,
    /// How long this host has been without a quorum. Absent while it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_quorum_for_ms: Option<u64>,
    /// Identifies the cold start (the start after all hosts were off) that formed the current cluster.
    #[serde(rename = "found")]
    pub cold_start_id: Option<String>,
    /// The member that fences hosts and assigns workloads. `None` while this host has no quorum.
    pub coordinator: Option<String>,
    /// The members that this host can reach and that can all reach each other, including this host.
    pub view: Vec<String>,
    /// The voting members.
    pub electorate: Vec<String>,
    /// The hosts that have no living incarnation, in the order in which this host learned of their deaths.
    pub dead: Vec<String>,
    /// The host name of each ended incarnation, except for the incarnations that are already listed in
    /// `dead`. A host can appear several times, and may be running again.
    #[serde(default)]
    #[serde(rename = "former_lives")]
    pub former_incarnations: Vec<String>,
    /// All configured hosts.
    pub hosts: Vec<HostStatus>,
    /// The two sites, or an empty list if no sites are configured.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteStatus>,
    /// All configured workloads.
    pub workloads: Vec<WorkloadStatus>,
    /// The state of the connection to the witness.
    pub witness: WitnessStatus,
    /// The workloads on this host that no other host could take over if this host failed now. Memory is
    /// considered only if the configuration specifies it.
    #[serde(default)]
    #[serde(rename = "stranded")]
    pub stranded_workloads: Vec<String>,
    /// The measured total memory that is available to virtual machines on this host, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_for_guests: Option<u64>,
    /// The latest test result for each fence path.
    pub fence_paths: Vec<FencePathStatus>,
    /// One message for each workload that this host refuses to run, because the workload could start here
    /// without the agent.
    #[serde(rename = "not_armed")]
    pub not_armed_reasons: Vec<String>,
    /// The state of the audit log.
    pub journal: JournalStatus,
    /// How much longer automatic fencing is disarmed (suspended by an operator). `None` while it is armed.
    #[serde(default)]
    #[serde(rename = "disarmed_ms")]
    pub disarmed_remaining_ms: Option<u64>,
    /// The members that have not yet acknowledged that fencing is disarmed. The list is empty if an older
    /// agent, which cannot acknowledge this, is present.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "disarm_awaits")]
    pub disarm_unacknowledged_by: Vec<String>,
    /// How long a network outage may last before workloads are stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "bears")]
    pub outage_tolerance: Option<OutageTolerance>,
    /// The health probes on this host that are not healthy.
    #[serde(default)]
    #[serde(rename = "ills")]
    pub unhealthy_probes: Vec<UnhealthyProbeStatus>,
    /// The messages of the active alarms. Use [`Status::active_alarms`] to get them together with their
    /// codes.
    pub alarms: Vec<String>,
    /// The code and subject of each alarm, in the same order as `alarms`.
    #[serde(default)]
    pub alarm_codes: Vec<AlarmStatus>,
    /// The last known state of this host's background jobs, such as backups.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<palisade_config::job::JobStatus>,
    /// The state of failover drills, plans (automated runbooks) and notifications, as stored on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<NoteHead>,
    /// The target of the current failover drill, whose fencing does not count against the limit on fences.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "exempt")]
    pub budget_exemption: Option<BudgetExemption>,
    /// The progress of a shutdown. Present only while this host is preparing to shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub power_down: Option<PowerDownStatus>,
    /// Whether failover would succeed after the loss of any one member. Absent before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<FailoverCoverage>,
    /// The components of this host that have lost redundancy or cannot be checked. Absent before 0.6.0.
    #[serde(default, skip_serializing_if = "HostPartsStatus::is_empty")]
    pub host_parts: HostPartsStatus,
}

/// The longest network outages that do not stop any workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageTolerance {
    /// How long a single host may be disconnected.
    #[serde(rename = "cable_ms")]
    pub one_host_cut_off_ms: u64,
    /// How long all hosts may be disconnected from each other. `None` if there is no limit.
    #[serde(rename = "network_ms")]
    pub all_hosts_cut_off_ms: Option<u64>,
    /// A description of both limits for operators.
    #[serde(rename = "words")]
    pub description: String,
}

/// The progress of a host that is preparing to shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerDownStatus {
    /// The time until the host kills any workloads that have not stopped.
    #[serde(rename = "left_ms")]
    pub kill_in_ms: u64,
    /// Whether the host can be shut down now.
    pub is_ready: bool,
}

impl Status {
    /// Returns how many more hosts could fail at once without the others losing their quorum.
    ///
    /// Without a quorum, the result is the negated number of missing votes, and is at most -1. The witness is
    /// assumed to give its vote if it has answered recently. An assumption is needed because the hosts ask
    /// for that vote only after half of them have been lost.
    #[must_use]
    pub fn quorum_margin(&self) -> i64 {
        let margin =
            quorum_margin(self.needed(self.electorate.iter()), self.view.len(), self.is_witness_answering());
        if self.quorate { margin } else { margin.min(-1) }
    }

    /// Returns the number of votes that a quorum needs if the named hosts are the voting members.
    pub fn needed<'a>(&self, voters: impl Iterator<Item = &'a String> + Clone) -> QuorumThreshold {
        let [first_site, second_site] = self.sites.as_slice() else {
            return QuorumThreshold::for_hosts(voters.count());
        };
        let voters_at = |site: Option<&str>| voters.clone().filter(|name| self.site_of(name) == site).count();
        let voters_per_site = [voters_at(Some(&first_site.name)), voters_at(Some(&second_site.name))];
        QuorumThreshold::for_sites(voters_per_site, voters_at(None))
    }

    /// Looks up a host by name.
    #[must_use]
    pub fn host_named(&self, name: &str) -> Option<&HostStatus> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// Looks up a workload by name.
    #[must_use]
    pub fn workload_named(&self, name: &str) -> Option<&WorkloadStatus> {
        self.workloads.iter().find(|workload| workload.name == name)
    }

    /// Whether the witness has answered recently.
    #[must_use]
    pub fn is_witness_answering(&self) -> bool {
        self.witness.answered_ago_ms.is_some_and(|age| age <= WITNESS_FRESH_MS)
    }

    /// Returns the paths to the fence devices of the other hosts.
    pub fn fence_paths_to_others(&self) -> impl Iterator<Item = &FencePathStatus> {
        self.fence_paths.iter().filter(|path| path.fenced_host != self.host)
    }
}

/// Returns how many of the `reachable` hosts could fail without the others losing their quorum.
pub(crate) fn quorum_margin(needed: QuorumThreshold, reachable: usize, witness_answers: bool) -> i64 {
    let needed = needed.min_votes(witness_answers);
    let reachable = i64::try_from(reachable).unwrap_or(i64::MAX);
    reachable.saturating_sub(i64::try_from(needed).unwrap_or(i64::MAX))
}

/// The state of one host, as seen by the reporting host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    /// The host's name in the configuration.
    pub name: String,
    /// The host's id in the configuration.
    pub id: u8,
    /// The host's site, if sites are configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The host's membership state.
    pub state: HostState,
    /// How long the host has been in this state. Absent if the state began before the reporting host joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_for_ms: Option<u64>,
    /// Whether the host's last heartbeat announced that it was leaving the cluster. Its state becomes `dead`
    /// once it stops sending heartbeats.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
    /// Whether the host is not a member but has power, because it was powered on after a fence or its BMC
    /// reports `on`. Its state remains `dead` until a heartbeat arrives.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rebooting: bool,
    /// Whether an operator has drained the host, so that it should run no workloads.
    #[serde(default)]
    pub drained: bool,
    /// The time until the planned end of the host's maintenance, or zero if the maintenance is overdue.
    /// `None` if the host is not in maintenance.
    #[serde(default)]
    #[serde(rename = "maintenance_ms")]
    pub maintenance_remaining_ms: Option<u64>,
    /// How long the host has been drained. Absent if it is not drained, or was drained before the reporting
    /// host joined.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained_for_ms: Option<u64>,
    /// How long the host has been in maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_for_ms: Option<u64>,
    /// Why fencing has not confirmed that this unreachable host is off, and how to fix that. Only the
    /// coordinator reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unproven")]
    pub unconfirmed_reason: Option<String>,
    /// The time until the coordinator next tries to fence the host, after a failed attempt or after reaching
    /// the limit on fences.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "next_fence_ms")]
    pub next_fence_in_ms: Option<u64>,
    /// The last `fence` or `unfence` command for the host. Only the host that executed the command reports
    /// this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manual_fence: Option<ManualFenceStatus>,
    /// For an unreachable host, the time that remains before it is fenced, unless it returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "spared_ms")]
    pub fence_delay_remaining_ms: Option<u64>,
    /// The time until this unreachable host counts as off, because its hardware watchdog must have reset it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "watchdog_ms")]
    pub watchdog_proof_in_ms: Option<u64>,
    /// The time for which the host must be unreachable before its hardware watchdog is known to have reset
    /// it, as announced in its last heartbeat. Absent unless the watchdog is armed and may be relied on for
    /// fencing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watchdog_bound_ms: Option<u64>,
    /// The id of the host's last known incarnation.
    pub incarnation: Option<String>,
    /// The time since the host's last heartbeat.
    #[serde(rename = "heard_ms")]
    pub heard_ago_ms: Option<u64>,
    /// The workloads that the host was running or about to start, according to its last heartbeat. Empty if
    /// no heartbeat has arrived.
    #[serde(default)]
    #[serde(rename = "last_ran")]
    pub last_workloads: Vec<String>,
    /// The health that the host reports for itself.
    pub health: Option<HostHealth>,
    /// Whether the host has the same configuration as the reporting host. `None` while no heartbeats arrive.
    #[serde(default)]
    pub same_configuration: Option<bool>,
    /// Whether the host reports an alarm or a failing probe. Hosts that run the first release do not report
    /// alarms.
    #[serde(default)]
    pub needs_attention: bool,
    /// The sum of the versions of another host's notes about VMs that were restored to another directory,
    /// according to its heartbeats. Absent if there are none, and before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_notes_version: Option<u64>,
    /// The virtual machines on the host that belong to no workload. Only the host itself reports these.
    /// Absent before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected_guests: Option<UnprotectedGuestsReading>,
}

impl HostStatus {
    /// Returns the name of the state to show to operators.
    #[must_use]
    pub fn describe_state(&self) -> &str {
        if self.is_rebooting { "rebooting" } else { self.state.name() }
    }

    /// Whether heartbeats currently arrive from the host, or it is the reporting host itself. Such a host is
    /// running, even if it is not a member.
    #[must_use]
    pub fn is_heard(&self) -> bool {
        // In every release, `same_configuration` is set exactly while heartbeats arrive. `heard_ago_ms`
        // cannot be used instead, because the status does not include the heartbeat timeout.
        self.same_configuration.is_some()
    }

    /// Whether the host is known to run no workloads, and does not vote.
    #[must_use]
    pub fn is_out_of_cluster(&self) -> bool {
        self.state.is_out_of_cluster()
    }
}

/// The state of this host's connection to the witness.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessStatus {
    /// Whether a witness is configured.
    pub configured: bool,
    /// The time since this host sent the latest request that the witness has answered.
    #[serde(rename = "proven_ms")]
    pub answered_ago_ms: Option<u64>,
    /// Whether the witness's vote currently counts towards this host's quorum.
    pub granting: bool,
    /// How long this host has been waiting for an answer. `None` if no request is outstanding.
    #[serde(default)]
    #[serde(rename = "awaited_ms")]
    pub unanswered_for_ms: Option<u64>,
    /// Whether the witness has rejected this cluster in its last answer. This happens if the two disagree on
    /// the `lease` or `drift` setting, or if the witness cannot serve any more clusters.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "rejects")]
    pub rejects_cluster: bool,
}

impl WitnessStatus {
    /// Whether the witness's recent answers suggest that it would respond to a request for a vote within
    /// `lease`, the time for which a vote is valid.
    pub(crate) fn can_vote(&self, lease: Duration) -> bool {
        self.answered_ago_ms.is_some_and(|age| age <= WITNESS_FRESH_MS)
            && self.unanswered_for_ms.is_none_or(|waited| waited <= lease.0)
            && !self.rejects_cluster
    }

    /// Whether a request has been unanswered for so long that the witness counts as unreachable.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.configured && self.unanswered_for_ms.is_some_and(|waited| waited > WITNESS_FRESH_MS)
    }
}

/// The result of testing the connection to one fence device.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePathStatus {
    /// The device's name.
    pub device: String,
    /// The host that the device controls.
    #[serde(rename = "fences")]
    pub fenced_host: String,
    /// The time since the last successful test, which verifies the login, the privileges and the device's
    /// identity.
    #[serde(rename = "proven_ms")]
    pub verified_ago_ms: Option<u64>,
    /// The time since the last test, whether or not it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "tested_ms")]
    pub tested_ago_ms: Option<u64>,
    /// The error from the last test, if it failed.
    pub error: Option<String>,
}

impl FencePathStatus {
    /// Whether the device has passed its last test, and that test is recent.
    pub(crate) fn is_recently_verified(&self) -> bool {
        self.error.is_none() && self.verified_ago_ms.is_some_and(|age| age <= FENCE_PATH_TEST_MAX_AGE_MS)
    }
}

/// A health probe on this host whose verdict or latest sample is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyProbeStatus {
    /// The probe's name.
    pub probe: String,
    /// The aspect of health that the probe measures, such as liveness or capacity.
    pub level: ProbeLevel,
    /// The verdict, which remains `healthy` until enough consecutive samples have failed.
    pub verdict: ProbeVerdict,
    /// How the agent reacts if the probe fails.
    pub policy: FailurePolicy,
    /// Why the latest sample was not healthy. Empty if it was healthy.
    #[serde(rename = "why")]
    pub reason: String,
    /// The grade of the latest sample alone.
    #[serde(default)]
    #[serde(rename = "last")]
    pub last_sample_verdict: Option<ProbeVerdict>,
}

/// The state of the audit log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalStatus {
    /// Whether records can be written.
    #[serde(rename = "ok")]
    pub is_writable: bool,
    /// The error that prevents writing.
    pub error: Option<String>,
}
