//! The result of [`Engine::forecast`](crate::Engine::forecast), which predicts what would happen if some
//! hosts were drained, shut down or lost.
//!
//! These hosts are called the *departing* hosts, and the other members are the *survivors*. The survivors
//! need a quorum, and a *proof* that each crashed host is off, before they may restart its workloads.
//!
//! The forecast is conservative: anything that a host has not reported is assumed not to work. The command
//! line and the web UI only display the forecast, using the messages from the `wording` submodule.

mod wording;

use serde::{Deserialize, Serialize};

use super::HostUnprotectedGuests;
pub use wording::{FindingTopic, ForecastFinding, join_with_and, join_with_or};

/// The way in which hosts depart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DepartureKind {
    /// The hosts hand over their workloads, and remain members.
    Drain,
    /// The hosts stop their workloads and leave the cluster, for example for a reboot or maintenance.
    Leave,
    /// The hosts hang or lose power without warning. Their fence devices keep working.
    Crash,
    /// A failover drill crashes the hosts deliberately. A drill is exempt from the limit on fences, and must
    /// not lose any write.
    Drill,
    /// The hosts and their fence devices lose power together, as in an outage of a whole site.
    #[serde(rename = "outage")]
    PowerOutage,
}

impl DepartureKind {
    /// All kinds of departure.
    pub const ALL: [Self; 5] = [Self::Drain, Self::Leave, Self::Crash, Self::Drill, Self::PowerOutage];

    /// Returns the name that is used in JSON and in API queries.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Leave => "leave",
            Self::Crash => "crash",
            Self::Drill => "drill",
            Self::PowerOutage => "outage",
        }
    }

    /// Whether the hosts stop their workloads themselves, so that no proof is needed.
    #[must_use]
    pub fn is_planned(self) -> bool {
        matches!(self, Self::Drain | Self::Leave)
    }
}

/// The predicted effect of some hosts departing now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    /// The names of the departing hosts.
    #[serde(rename = "hosts")]
    pub departing_hosts: Vec<String>,
    /// The way in which the hosts depart.
    pub departure: DepartureKind,
    /// Whether the survivors would have a quorum.
    pub quorum: QuorumForecast,
    /// How each departing host that may be running would be confirmed off. In a planned departure, this
    /// matters only if the host hangs while it shuts down.
    pub fences: Vec<FenceForecast>,
    /// The workloads that may be running on the departing hosts, in the order in which they would be
    /// reassigned.
    pub workloads: Vec<WorkloadForecast>,
    /// Other facts about the cluster that affect the outcome.
    pub concerns: Vec<ClusterConcern>,
    /// The virtual machines on the departing hosts that belong to no workload. The engine does not know
    /// these, so the daemon adds them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "unprotected")]
    pub unprotected_guests: Vec<HostUnprotectedGuests>,
}

impl Forecast {
    /// Whether the survivors would keep their quorum and run every workload, without help from an operator.
    #[must_use]
    pub fn is_safe(&self) -> bool {
        self.quorum.is_quorate()
            && self.would_get_proof()
            && self.workloads.iter().all(WorkloadForecast::would_recover)
            && !self.concerns.iter().any(|concern| concern.is_blocking(self.departure))
            && self.unprotected_objections().next().is_none()
    }

    /// Whether an operator is deliberately taking the hosts down, and could therefore move their virtual
    /// machines away first. This excludes a drain, which leaves the hosts running, and real failures.
    fn is_deliberate_shutdown(&self) -> bool {
        matches!(self.departure, DepartureKind::Leave | DepartureKind::Drill)
    }

    /// Whether the survivors could establish that the departing hosts no longer run any workloads.
    #[must_use]
    pub fn would_get_proof(&self) -> bool {
        self.departure.is_planned() || self.fences.iter().all(|fence| fence.would_succeed(self.departure))
    }

    /// Whether only the departing hosts have every acknowledged write of the workload `name`.
    #[must_use]
    pub fn loses_last_replica_of(&self, name: &str) -> bool {
        self.concerns
            .iter()
            .any(|concern| matches!(concern, ClusterConcern::LastInSyncReplica { workload, .. } if workload == name))
    }
}

/// The predicted quorum of the survivors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumForecast {
    /// The members that remain.
    pub survivors: Vec<String>,
    /// Whether the survivors have enough votes.
    pub votes: VoteSufficiency,
    /// How many more hosts could fail after the departure. A negative value is the number of missing votes.
    pub margin: i64,
    /// How many hosts could fail now, before the departure.
    pub margin_before: i64,
}

impl QuorumForecast {
    /// Whether the survivors would have a quorum.
    #[must_use]
    pub fn is_quorate(&self) -> bool {
        matches!(
            self.votes,
            VoteSufficiency::Unaffected | VoteSufficiency::Enough | VoteSufficiency::WithWitness
        )
    }
}

/// Whether the survivors have enough votes, alone or together with the witness. The witness is a tie-breaker
/// on a third machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VoteSufficiency {
    /// The departing hosts have no vote, so nothing changes.
    Unaffected,
    /// The survivors' own votes form a quorum.
    Enough,
    /// The survivors need the witness's vote, and the witness answers each of them.
    WithWitness,
    /// The survivors need the witness's vote, but the witness rejects the listed hosts or answers them too
    /// late.
    WitnessFails(Vec<String>),
    /// The survivors need the witness's vote, but the listed hosts have not reported whether they can reach
    /// it.
    WitnessUnreported(Vec<String>),
    /// There are fewer survivors than the given number, which a quorum requires.
    TooFew(usize),
    /// The named host was asked for the forecast, but cannot make one because it has no quorum.
    #[serde(rename = "unknown_on")]
    AskedHostNotQuorate(String),
}

/// How a departing host would be confirmed off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceForecast {
    /// The departing host.
    pub host: String,
    /// The member that would power the host off.
    #[serde(rename = "by")]
    pub fenced_by: Option<String>,
    /// The host's power devices that worked when that member last tested them.
    pub devices: Vec<String>,
    /// Why the power devices could not confirm that the host is off.
    pub obstacle: Option<FenceObstacle>,
    /// The time after which the host's hardware watchdog must have reset it, if the watchdog can be relied
    /// on.
    #[serde(rename = "watchdog_ms")]
    pub watchdog_bound_ms: Option<u64>,
    /// Whether the host can be isolated (cut off from storage or the network) in a way that makes it safe to
    /// start all of its workloads elsewhere.
    pub isolation_suffices: bool,
    /// The time until the limit on automatic fences allows this fence. Present only if that limit is the
    /// obstacle, and if waiting helps.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub budget_free_in_ms: Option<u64>,
}

impl FenceForecast {
    /// Whether a proof would be obtained without an operator. A drill accepts only a power-off, not the
    /// watchdog or isolation.
    #[must_use]
    pub fn would_succeed(&self, departure: DepartureKind) -> bool {
        let has_fallback = self.watchdog_bound_ms.is_some() || self.isolation_suffices;
        self.obstacle.is_none() || (has_fallback && departure != DepartureKind::Drill)
    }
}

/// The reason why a host could not be powered off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceObstacle {
    /// The host's fence devices lose power together with the host.
    #[serde(rename = "unpowered")]
    DeviceLosesPower,
    /// No power device is configured for the host.
    NoDevice,
    /// The devices can only be reached from the host's own site, where no member would remain.
    OutOfReach,
    /// Fencing is in shadow mode, in which decisions are recorded but no device is switched.
    #[serde(rename = "shadow")]
    ShadowMode,
    /// An operator has suspended automatic fencing.
    Disarmed,
    /// The limit on the number of fences within a period has been reached.
    #[serde(rename = "budget")]
    BudgetSpent,
    /// The member that would fence the host cannot write its audit log, which it must do before each command.
    #[serde(rename = "journal")]
    JournalFailed,
    /// The member that would fence the host has not reported the state of its fence devices.
    #[serde(rename = "unreported")]
    DevicesUnreported,
    /// The member that would fence the host has not tested the named device recently.
    #[serde(rename = "untested")]
    DeviceUntested(String),
    /// The named device failed when the member that would fence the host last tested it.
    #[serde(rename = "fails")]
    DeviceFailedTest(String),
}

/// The prediction for one workload of the departing hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadForecast {
    /// The workload's name.
    pub name: String,
    /// The host that would take over the workload.
    pub starts_on: Option<String>,
    /// A message that explains why no host would take over, or what could go wrong on `starts_on`.
    #[serde(rename = "trouble")]
    pub problem: Option<String>,
    /// The predicted outcome.
    pub fate: WorkloadFate,
}

impl WorkloadForecast {
    /// Whether the workload is expected to run on another host, with enough memory.
    #[must_use]
    pub fn would_recover(&self) -> bool {
        matches!(self.fate, WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_))
    }
}

/// The predicted outcome for a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkloadFate {
    /// The workload starts on another host.
    Starts,
    /// The workload starts on another host, but may lose the given number of milliseconds of writes, as its
    /// `max_loss` setting allows.
    StartsWithLoss(u64),
    /// The workload starts on a host that has too little free memory for it.
    LacksMemory,
    /// A host would try to start the workload, but reports this reason why the start may fail.
    #[serde(rename = "in_doubt")]
    StartMayFail(String),
    /// The named workload has the same `anti_affinity`, and may take the last suitable host first.
    #[serde(rename = "contested")]
    AntiAffinityConflict(String),
    /// The workload depends on the named workload, which would not run.
    #[serde(rename = "waits")]
    WaitsForDependency(String),
    /// No other host can run the workload. The list has the obstacle on each of its other hosts.
    Stranded(Vec<(String, TakeoverObstacle)>),
}

/// The reason why a host would not take over a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TakeoverObstacle {
    /// The workload is configured to leave the named site only on an operator's command.
    #[serde(rename = "kept_at")]
    KeptAtSite(String),
    /// The host is in maintenance.
    Maintenance,
    /// The host is not a member.
    NotMember,
    /// The host is drained.
    Drained,
    /// The host runs another workload with the same `anti_affinity`.
    AntiAffinity,
    /// The host reports that it cannot start the workload.
    Refuses(StartRefusal),
    /// The host's replica is in sync, but could not become the primary because of this error.
    TakeoverFails(String),
    /// The host has not reported whether its replica could become the primary.
    #[serde(rename = "unreported")]
    ReplicaUnreported,
    /// By the time of the failover, the host's replica could lack the given number of milliseconds of writes,
    /// which exceeds `max_loss`.
    BeyondMaxLoss(u64),
}

/// The reason why a host would not start a workload now. Each host reports its own reasons in its status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartRefusal {
    /// The host is leaving the cluster, or its agent is restarting.
    Leaving,
    /// An operator is moving the workload away from the host.
    Moving,
    /// The workload could start on the host without the agent, for example at boot.
    #[serde(rename = "not_armed")]
    MayStartWithoutAgent,
    /// The host cannot write its audit log.
    #[serde(rename = "journal")]
    JournalFailed,
    /// The host is drained. A drained host still accepts a workload that no other host can run.
    Drained,
    /// A health probe whose failure would drain or fence the host is failing, or has no result yet.
    #[serde(rename = "probe")]
    ProbeNotHealthy,
    /// Storage that the workload needs is not known to be healthy on the host.
    #[serde(rename = "storage")]
    StorageNotHealthy,
    /// The configuration of the workload is unsafe.
    #[serde(rename = "held_back")]
    UnsafeConfiguration,
    /// The agent cannot determine whether the workload is already running on the host.
    StateUnknown,
    /// The host's replica may lack acknowledged writes.
    #[serde(rename = "lacks_writes")]
    ReplicaOutOfSync,
    /// The host has neither the primary nor a standby that is recent enough for `reads_from`.
    #[serde(rename = "lacks_data_to_read")]
    NoReadableReplica,
    /// The workload has failed too often on the host.
    FailedTooOften,
    /// The host lacks something that the workload needs, such as a unit, a disk or a bridge.
    #[serde(rename = "lacks")]
    MissingPrerequisite,
    /// The host has not yet determined the requirements of the workload's virtual machine.
    #[serde(rename = "unread")]
    GuestNeedsUnknown,
    /// The host has too little free memory for the workload's virtual machine.
    #[serde(rename = "memory")]
    LacksMemory,
    /// An operator has taken the workload out of Palisade's control.
    Unmanaged,
    /// The host has not reported a reason, or has reported one from a later release.
    #[serde(other)]
    Other,
}

/// A fact about the cluster that affects the forecast.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterConcern {
    /// The named departing host already runs no workloads and has no vote.
    AlreadyOut(String),
    /// The named host should depart in a planned way, but is not a member and may still be running workloads.
    NotMember(String),
    /// The named host, which is not departing, is unreachable and has not been confirmed off.
    #[serde(rename = "unconfirmed")]
    LostHostUnconfirmed(String),
    /// The named host, which is not departing, is joining, leaving or restarting, or cannot reach all
    /// survivors.
    #[serde(rename = "unsettled")]
    HostUnsettled(String),
    /// The hosts do not all have the same configuration.
    ConfigurationsDiffer,
    /// The `grace` setting is so short that the survivors would kill their workloads before they regain a
    /// quorum.
    GraceTooShort,
    /// The named workload is already down. For a planned departure, this includes a workload that is running
    /// but unresponsive.
    #[serde(rename = "down")]
    WorkloadDown(String),
    /// Writes to the named workload would block for lack of a standby, because of `synchronous_strict`.
    #[serde(rename = "writes_wait")]
    WritesWouldBlock(String),
    /// No survivor has every acknowledged write of a workload.
    #[serde(rename = "last_copy")]
    LastInSyncReplica {
        /// The workload's name.
        workload: String,
        /// Whether a survivor would start the workload anyway, and so lose the missing writes.
        #[serde(rename = "is_lost")]
        would_lose_writes: bool,
    },
    /// After the departure, one more failure would end the quorum.
    #[serde(rename = "no_margin")]
    NoQuorumMargin {
        /// The configured hosts that are not members now.
        #[serde(rename = "missing")]
        missing_hosts: Vec<String>,
        /// The `missing_hosts` that are in maintenance.
        in_maintenance: Vec<String>,
    },
    /// A departing host would not be admitted to the cluster again. The string is that host's alarm message.
    CannotRejoin(String),
    /// The named departing host has not reported its status, so it is unknown whether it could rejoin.
    #[serde(rename = "unreported")]
    HostUnreported(String),
    /// The named workload's local disk has failed, so it is using the replica on a departing host instead.
    #[serde(rename = "needs_disk")]
    NeedsDepartingDisk(String),
}

impl ClusterConcern {
    /// Whether this concern makes the departure unsafe, rather than being only informational.
    #[must_use]
    pub fn is_blocking(&self, departure: DepartureKind) -> bool {
        match self {
            Self::AlreadyOut(_) => false,
            // `max_loss` allows writes to be lost in a real failure, but not in planned work or a drill.
            Self::LastInSyncReplica { would_lose_writes, .. } => {
                departure == DepartureKind::Drill || (*would_lose_writes && departure.is_planned())
            }
            Self::NoQuorumMargin { missing_hosts, .. } => !missing_hosts.is_empty(),
            Self::NotMember(_)
            | Self::LostHostUnconfirmed(_)
            | Self::HostUnsettled(_)
            | Self::ConfigurationsDiffer
            | Self::GraceTooShort
            | Self::WorkloadDown(_)
            | Self::WritesWouldBlock(_)
            | Self::NeedsDepartingDisk(_)
            | Self::CannotRejoin(_)
            | Self::HostUnreported(_) => true,
        }
    }
}
