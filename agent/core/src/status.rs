//! The output of `palisade status --json`: the cluster as the agent sees it. Names are the configured ones; times in ms.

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

use std::collections::BTreeMap;
use std::net::IpAddr;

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

/// A witness that has answered within this is there. It is asked more often than once a second.
const WITNESS_FRESH_MS: u64 = 30_000;

/// A fence path counts as proven for so long: three rounds of those that are tried most seldom.
pub(crate) const FENCE_PATH_TEST_MAX_AGE_MS: u64 = 15 * 60 * 1000;

/// The whole status.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The cluster's name.
    pub cluster: String,
    /// This host.
    pub host: String,
    /// The version of Palisade that this host's agent runs. Absent before 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// This life's name.
    pub incarnation: String,
    /// Whether this life is admitted.
    pub admitted: bool,
    /// Whether this host may act.
    pub quorate: bool,
    /// For how long this host has had no quorum; absent while it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_quorum_for_ms: Option<u64>,
    /// Which cold start its electorate stems from.
    #[serde(rename = "found")]
    pub cold_start_id: Option<String>,
    /// Who acts for the view, if it is quorate.
    pub coordinator: Option<String>,
    /// With whom it stands.
    pub view: Vec<String>,
    /// Whom it counts.
    pub electorate: Vec<String>,
    /// The hosts that it knows to be dead, in the order learned: no life of theirs is left.
    pub dead: Vec<String>,
    /// Of hosts that live, and of dead ones before their last life: the host once for each earlier life that is known to be over.
    #[serde(default)]
    #[serde(rename = "former_lives")]
    pub former_incarnations: Vec<String>,
    /// Each configured host.
    pub hosts: Vec<HostStatus>,
    /// The two sites, if the hosts have any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sites: Vec<SiteStatus>,
    /// Each configured workload.
    pub workloads: Vec<WorkloadStatus>,
    /// The witness.
    pub witness: WitnessStatus,
    /// The workloads on this host that no other host could take if this host were lost now, as far as the configuration counts memory.
    #[serde(default)]
    #[serde(rename = "stranded")]
    pub stranded_workloads: Vec<String>,
    /// The bytes of memory that the guests of this host may use together, as measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_for_guests: Option<u64>,
    /// Each fence path as this host last proved it.
    pub fence_paths: Vec<FencePathStatus>,
    /// One reason for each workload that this host refuses because it may start there without the agent.
    #[serde(rename = "not_armed")]
    pub not_armed_reasons: Vec<String>,
    /// The journal.
    pub journal: JournalStatus,
    /// For how much longer an operator keeps fencing disarmed; absent while it is armed.
    #[serde(default)]
    #[serde(rename = "disarmed_ms")]
    pub disarmed_remaining_ms: Option<u64>,
    /// The members that have not acknowledged yet that fencing is disarmed. An older agent cannot, and the list is then empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "disarm_awaits")]
    pub disarm_unacknowledged_by: Vec<String>,
    /// The disturbances that stop no workload.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "bears")]
    pub outage_tolerance: Option<OutageTolerance>,
    /// Probes of this host that are not healthy.
    #[serde(default)]
    #[serde(rename = "ills")]
    pub unhealthy_probes: Vec<UnhealthyProbeStatus>,
    /// The alarms, in words. Read them with [`Status::active_alarms`].
    pub alarms: Vec<String>,
    /// For programs: the code and the subject of each of these alarms, in their order.
    #[serde(default)]
    pub alarm_codes: Vec<AlarmStatus>,
    /// The jobs of this host, such as backups, as their probes last saw them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<palisade_config::job::JobStatus>,
    /// The state of drills, plans and notifications, as this host's notes have it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<NoteHead>,
    /// The host whose fence belongs to a drill at present.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "exempt")]
    pub budget_exemption: Option<BudgetExemption>,
    /// Present while this host is about to shut down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub power_down: Option<PowerDownStatus>,
    /// Whether the loss of any one member is covered. Absent before 0.5.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub coverage: Option<FailoverCoverage>,
    /// The parts of this host that have lost redundancy or are not being checked. Absent before 0.6.0.
    #[serde(default, skip_serializing_if = "HostPartsStatus::is_empty")]
    pub host_parts: HostPartsStatus,
}

/// The longest disturbances that stop no workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageTolerance {
    /// For how long one host may be cut off.
    #[serde(rename = "cable_ms")]
    pub one_host_cut_off_ms: u64,
    /// For how long all hosts may be cut off. `None`: for any time.
    #[serde(rename = "network_ms")]
    pub all_hosts_cut_off_ms: Option<u64>,
    /// Both times in words.
    #[serde(rename = "words")]
    pub description: String,
}

/// How far a host is that is about to shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PowerDownStatus {
    /// In how long it kills the workloads that have not stopped.
    #[serde(rename = "left_ms")]
    pub kill_in_ms: u64,
    /// Whether it may be shut down now.
    pub is_ready: bool,
}

impl Status {
    /// How many hosts can fall silent at once and leave the others quorate; below zero, as many are missing, or one at least where there
    /// is no quorum. A witness counts that answers: it is asked for its support only once half are lost.
    #[must_use]
    pub fn quorum_margin(&self) -> i64 {
        let margin =
            quorum_margin(self.needed(self.electorate.iter()), self.view.len(), self.is_witness_answering());
        if self.quorate { margin } else { margin.min(-1) }
    }

    /// How many votes are a quorum if these hosts are the voters.
    pub fn needed<'a>(&self, voters: impl Iterator<Item = &'a String> + Clone) -> QuorumThreshold {
        let [one, other] = self.sites.as_slice() else { return QuorumThreshold::for_hosts(voters.count()) };
        let at = |site: Option<&str>| voters.clone().filter(|name| self.site_of(name) == site).count();
        QuorumThreshold::for_sites([at(Some(&one.name)), at(Some(&other.name))], at(None))
    }

    /// The host of this name.
    #[must_use]
    pub fn host_named(&self, name: &str) -> Option<&HostStatus> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// The workload of this name.
    #[must_use]
    pub fn workload_named(&self, name: &str) -> Option<&WorkloadStatus> {
        self.workloads.iter().find(|workload| workload.name == name)
    }

    /// Whether the witness has answered lately.
    #[must_use]
    pub fn is_witness_answering(&self) -> bool {
        self.witness.answered_ago_ms.is_some_and(|age| age <= WITNESS_FRESH_MS)
    }

    /// The fence paths to the other hosts.
    pub fn fence_paths_to_others(&self) -> impl Iterator<Item = &FencePathStatus> {
        self.fence_paths.iter().filter(|path| path.fenced_host != self.host)
    }
}

/// How many of the hosts that `stand` together can fall silent before the rest has no quorum.
pub(crate) fn quorum_margin(needed: QuorumThreshold, stand: usize, witness_answers: bool) -> i64 {
    let needed = needed.min_votes(witness_answers);
    let stand = i64::try_from(stand).unwrap_or(i64::MAX);
    stand.saturating_sub(i64::try_from(needed).unwrap_or(i64::MAX))
}

/// One host as this one sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u8,
    /// Its site, if the hosts have any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// Its state.
    pub state: HostState,
    /// For how long it has had this state; absent if that began before this host was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_for_ms: Option<u64>,
    /// Whether its last word was that it leaves the cluster. Its state is `dead` once it is silent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_left: bool,
    /// Whether it is not a member, and has its power: it was fenced and is expected to boot now, or its BMC reports `on`.
    /// Its state is `dead` until it is heard.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rebooting: bool,
    /// Whether an operator wants it to run nothing.
    #[serde(default)]
    pub drained: bool,
    /// Whether an operator has put this host into maintenance, and for how much longer it was said to last; zero: it outlasts its time.
    #[serde(default)]
    #[serde(rename = "maintenance_ms")]
    pub maintenance_remaining_ms: Option<u64>,
    /// For how long it has been drained; absent if it is not, or if that began before this host was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained_for_ms: Option<u64>,
    /// For how long it has been in maintenance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_for_ms: Option<u64>,
    /// Of a lost host: why no fence confirms that it is off, and the way out. Only the coordinator knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unproven")]
    pub unconfirmed_reason: Option<String>,
    /// In how long the coordinator tries to fence it again, after an attempt that failed or while the fence budget is spent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "next_fence_ms")]
    pub next_fence_in_ms: Option<u64>,
    /// The last `fence` or `unfence` of this host that an operator has ordered. Only the host that has carried it out knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub manual_fence: Option<ManualFenceStatus>,
    /// For how much longer a lost host may return without harm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "spared_ms")]
    pub fence_delay_remaining_ms: Option<u64>,
    /// In how long a lost host counts as off, because its hardware watchdog has reset it by then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "watchdog_ms")]
    pub watchdog_proof_in_ms: Option<u64>,
    /// How long after its loss the host would count as off, by its last heartbeat. Absent unless its hardware watchdog is armed and can
    /// serve as a proof.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watchdog_bound_ms: Option<u64>,
    /// The last life known of it.
    pub incarnation: Option<String>,
    /// How long ago it was heard.
    #[serde(rename = "heard_ms")]
    pub heard_ago_ms: Option<u64>,
    /// The workloads that it ran or had claimed, by its last word; empty also if it was never heard.
    #[serde(default)]
    #[serde(rename = "last_ran")]
    pub last_workloads: Vec<String>,
    /// Its health, as the host itself reports it.
    pub health: Option<HostHealth>,
    /// Whether it runs with the configuration that this host runs with; absent while it is not heard.
    #[serde(default)]
    pub same_configuration: Option<bool>,
    /// Whether it says that it has alarms, or that a probe of its fails. Hosts of the first release do not tell their alarms.
    #[serde(default)]
    pub needs_attention: bool,
    /// The guests that run there outside of any workload. Only the host itself knows them, from version 0.5.0 on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unprotected_guests: Option<UnprotectedGuestsReading>,
}

impl HostStatus {
    /// Its state for people.
    #[must_use]
    pub fn describe_state(&self) -> &str {
        if self.is_rebooting { "rebooting" } else { self.state.name() }
    }

    /// Whether the reporting host receives its heartbeats now, or is this host itself. Such a host is running, even if it is not a member.
    #[must_use]
    pub fn is_heard(&self) -> bool {
        // Every release reports this field for exactly those hosts, and `heard_ago_ms` alone does not tell how long a silence may last.
        self.same_configuration.is_some()
    }

    /// Whether the host is known to run no workloads, and does not vote.
    #[must_use]
    pub fn is_out_of_cluster(&self) -> bool {
        self.state.is_out_of_cluster()
    }
}

/// One workload as this host sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadStatus {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: u8,
    /// The site of the first of its hosts, if the hosts have any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "home")]
    pub home_site: Option<String>,
    /// Whether operators want it to run.
    pub desired: DesiredState,
    /// For how much longer it was said to stay unmanaged. Zero: its time is over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "unmanaged_ms")]
    pub unmanaged_remaining_ms: Option<u64>,
    /// Who says that it runs or claims it.
    #[serde(rename = "on")]
    pub busy_hosts: Vec<String>,
    /// Those of them who do not run it yet, or no more.
    #[serde(default)]
    #[serde(rename = "not_yet_on")]
    pub transitioning_hosts: Vec<String>,
    /// Those of `transitioning_hosts` that have claimed it or are starting it.
    #[serde(default)]
    pub claimed_on: Vec<String>,
    /// Lost hosts on which it may still run: no host starts it before each of them is confirmed off.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "waits_for")]
    pub awaits_fencing_of: Vec<String>,
    /// Only while this host has no quorum: the silent hosts on which the workload may be running, although `busy_hosts` does not name them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "may_run_on")]
    pub possibly_running_on: Vec<String>,
    /// The other members that could run it now, the preferred one first; absent while this host has no quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "can_run_on")]
    pub takeover_candidates: Option<Vec<String>>,
    /// Why this host would not start it now. Empty if it would, and absent in the status of an earlier release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refusals: Option<Vec<StartRefusal>>,
    /// What this host lacks for a start, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "lacks")]
    pub missing_prerequisite: Option<String>,
    /// Why a start on this host may fail. A doubt does not keep the host from trying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "doubt")]
    pub start_warning: Option<String>,
    /// The doubt that this host had before it started the workload. The workload itself provides what seemed to be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "doubt_before_start")]
    pub warning_before_start: Option<String>,
    /// Present if all its `hosts` are one host, or stand at one of two sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned_to: Option<PinnedTo>,
    /// For how long it has been down; absent if it is not, or if that began before this host was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub down_for_ms: Option<u64>,
    /// For how long it has run on its present host; absent if it does not run, or if that began before this host was a member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub running_for_ms: Option<u64>,
    /// Its state on this host.
    #[serde(rename = "here")]
    pub local_state: LocalWorkloadState,
    /// Which of several parts starts on this host now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "part")]
    pub starting_part: Option<String>,
    /// How it failed last on this host; absent after ten minutes without a failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_failure: Option<String>,
    /// How long ago its stop on this host last ended with a kill. The daemon fills it in, if it has seen such a stop since it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "killed_ms")]
    pub killed_ago_ms: Option<u64>,
    /// In how long this host starts again what failed too often on it; absent while another host can run it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "next_try_ms")]
    pub retry_in_ms: Option<u64>,
    /// By which clients reach it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<AddressStatus>,
    /// Whether it answers; absent unless it runs on this host and has a `check`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<CheckStatus>,
    /// Whether other hosts can connect to it; absent unless it runs on this host and its `check` names a port of its virtual IP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_check: Option<PeerCheckStatus>,
    /// When it last ran and answered on each host that has reported this, in ms since 1970. `None`: it has never run there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub last_runs: BTreeMap<String, Option<u64>>,
    /// The copies of its data; absent unless its hosts keep any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "copies")]
    pub replication: Option<ReplicationStatus>,
    /// Its virtual machine; absent unless it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestStatus>,
}

/// What the configuration does not let a workload leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PinnedTo {
    /// Its only host.
    Host,
    /// The site of all its hosts.
    Site,
}

/// The result of the checks of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckStatus {
    /// Whether the workload answers.
    pub state: CheckState,
    /// The last failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub last_failure: Option<String>,
}

/// Whether other hosts can connect to a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerCheckStatus {
    /// The result.
    pub state: PeerCheckState,
    /// The hosts that have failed, and an error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "why")]
    pub failure: Option<String>,
}

/// The address of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressStatus {
    /// The address itself.
    pub ip: IpAddr,
    /// The site at which alone the workload has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// For how long this host has had it; absent if it does not.
    #[serde(rename = "held_ms")]
    pub held_for_ms: Option<u64>,
    /// How long ago this host last announced it.
    #[serde(rename = "announced_ms")]
    pub announced_ago_ms: Option<u64>,
}

impl WorkloadStatus {
    /// The host that runs it.
    #[must_use]
    pub fn running_host(&self) -> Option<&str> {
        self.busy_hosts.iter().find(|host| !self.transitioning_hosts.contains(host)).map(String::as_str)
    }

    /// Whether operators want it to run.
    #[must_use]
    pub fn should_run(&self) -> bool {
        self.desired == DesiredState::Running
    }

    /// Whether it runs on the reporting host, and is paused, hangs or has not answered its `check` yet.
    #[must_use]
    pub fn is_unresponsive(&self) -> bool {
        let waits = |check: &CheckStatus| matches!(check.state, CheckState::Waiting | CheckState::Hangs);
        self.unmanaged_remaining_ms.is_none()
            && (self.local_state == LocalWorkloadState::Paused || self.check.as_ref().is_some_and(waits))
    }

    /// Whether it is to run, and no host that this one hears runs it.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.should_run() && self.busy_hosts.iter().all(|host| self.transitioning_hosts.contains(host))
    }
}

/// The witness as this host sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WitnessStatus {
    /// Whether the configuration names one.
    pub configured: bool,
    /// How long ago an ask was sent that it answered.
    #[serde(rename = "proven_ms")]
    pub answered_ago_ms: Option<u64>,
    /// Whether its support counts now.
    pub granting: bool,
    /// For how long it has owed an answer; absent while nothing is asked of it.
    #[serde(default)]
    #[serde(rename = "awaited_ms")]
    pub unanswered_for_ms: Option<u64>,
    /// Whether its last answer was that it cannot serve this cluster: it has another `lease` or `drift`, or no room.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "rejects")]
    pub rejects_cluster: bool,
}

impl WitnessStatus {
    /// Whether it would answer a request for its vote within a lease, by its last answers.
    pub(crate) fn can_vote(&self, lease: Duration) -> bool {
        self.answered_ago_ms.is_some_and(|age| age <= WITNESS_FRESH_MS)
            && self.unanswered_for_ms.is_none_or(|waited| waited <= lease.0)
            && !self.rejects_cluster
    }

    /// Whether it has been asked for so long that it should have answered.
    #[must_use]
    pub fn is_silent(&self) -> bool {
        self.configured && self.unanswered_for_ms.is_some_and(|waited| waited > WITNESS_FRESH_MS)
    }
}

/// One fence path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencePathStatus {
    /// The device's name.
    pub device: String,
    /// The host it fences.
    #[serde(rename = "fences")]
    pub fenced_host: String,
    /// How long ago it was proven: login, privilege, identity.
    #[serde(rename = "proven_ms")]
    pub verified_ago_ms: Option<u64>,
    /// How long ago it was last tested, whatever the result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "tested_ms")]
    pub tested_ago_ms: Option<u64>,
    /// The problem with it.
    pub error: Option<String>,
}

impl FencePathStatus {
    /// Whether the device has passed its last test, and that test is recent.
    pub(crate) fn is_recently_verified(&self) -> bool {
        self.error.is_none() && self.verified_ago_ms.is_some_and(|age| age <= FENCE_PATH_TEST_MAX_AGE_MS)
    }
}

/// A probe of this host that is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyProbeStatus {
    /// The probe's name.
    pub probe: String,
    /// Its level.
    pub level: ProbeLevel,
    /// Its verdict: still `healthy` while too few looks in a row have failed.
    pub verdict: ProbeVerdict,
    /// The reaction to a failure.
    pub policy: FailurePolicy,
    /// The result of the last look in words; empty if it was healthy.
    #[serde(rename = "why")]
    pub reason: String,
    /// The verdict of the last look alone.
    #[serde(default)]
    #[serde(rename = "last")]
    pub last_sample_verdict: Option<ProbeVerdict>,
}

/// The journal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalStatus {
    /// Whether it takes records.
    #[serde(rename = "ok")]
    pub is_writable: bool,
    /// Why not.
    pub error: Option<String>,
}
