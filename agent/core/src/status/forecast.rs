//! The answer to "what happens if these hosts go?", as [`Engine::forecast`](crate::Engine::forecast) gives it.
//!
//! Commands, drills and the page print it, and add no rule. A fact that a host has not reported never counts as a "yes".

mod wording;

use serde::{Deserialize, Serialize};

use super::HostUnprotectedGuests;
pub use wording::{FindingTopic, ForecastFinding, join_with_and, join_with_or};

/// How hosts go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DepartureKind {
    /// They give their workloads away, and stay members.
    Drain,
    /// They stop their workloads and leave the cluster, as for a reboot or a maintenance.
    Leave,
    /// They hang or lose their power without a warning. Their fence devices go on working.
    Crash,
    /// A crash in a drill. It needs no fence budget, and must lose no write.
    Drill,
    /// They lose their power together with their fence devices, as a whole site does.
    #[serde(rename = "outage")]
    PowerOutage,
}

impl DepartureKind {
    /// Every way.
    pub const ALL: [Self; 5] = [Self::Drain, Self::Leave, Self::Crash, Self::Drill, Self::PowerOutage];

    /// Its word in JSON and in a query.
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

/// What happens if some hosts go now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forecast {
    /// The hosts that go.
    #[serde(rename = "hosts")]
    pub departing_hosts: Vec<String>,
    /// How they go.
    pub departure: DepartureKind,
    /// The quorum of the other hosts.
    pub quorum: QuorumForecast,
    /// How each of the hosts that may be running would be proven off. A host that leaves needs this only if it hangs meanwhile.
    pub fences: Vec<FenceForecast>,
    /// The workloads that may run on the hosts, in the order in which they are placed.
    pub workloads: Vec<WorkloadForecast>,
    /// Everything else that an operator should know.
    pub concerns: Vec<ClusterConcern>,
    /// The unprotected guests of the hosts that go. The engine knows none, and the local API adds them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "unprotected")]
    pub unprotected_guests: Vec<HostUnprotectedGuests>,
}

impl Forecast {
    /// Whether the other hosts keep their quorum and run every workload, without an operator.
    #[must_use]
    pub fn is_safe(&self) -> bool {
        self.quorum.is_quorate()
            && self.would_get_proof()
            && self.workloads.iter().all(WorkloadForecast::would_recover)
            && !self.concerns.iter().any(|concern| concern.is_blocking(self.departure))
            && self.unprotected_objections().next().is_none()
    }

    /// Whether an operator chooses to take the power from the hosts. A drain stops no guest, and a failure asks no operator.
    fn stops_guests_by_choice(&self) -> bool {
        matches!(self.departure, DepartureKind::Leave | DepartureKind::Drill)
    }

    /// Whether the other hosts would get the proof that they need before they start a workload.
    #[must_use]
    pub fn would_get_proof(&self) -> bool {
        self.departure.is_planned() || self.fences.iter().all(|fence| fence.would_succeed(self.departure))
    }

    /// Whether only the hosts that go have every acknowledged write of this workload.
    #[must_use]
    pub fn loses_last_replica_of(&self, name: &str) -> bool {
        self.concerns
            .iter()
            .any(|concern| matches!(concern, ClusterConcern::LastInSyncReplica { workload, .. } if workload == name))
    }
}

/// The quorum without the hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuorumForecast {
    /// The members that stay.
    pub survivors: Vec<String>,
    /// Whether their votes are enough.
    pub votes: VoteSufficiency,
    /// How many more hosts could fall silent. Below zero, so many votes are missing.
    pub margin: i64,
    /// How many more hosts could fall silent while these hosts are still there.
    pub margin_before: i64,
}

impl QuorumForecast {
    /// Whether the hosts that stay have a quorum.
    #[must_use]
    pub fn is_quorate(&self) -> bool {
        matches!(
            self.votes,
            VoteSufficiency::Unaffected | VoteSufficiency::Enough | VoteSufficiency::WithWitness
        )
    }
}

/// Whether the hosts that stay have enough votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VoteSufficiency {
    /// The hosts that go have no vote now.
    Unaffected,
    /// Their own votes are a quorum.
    Enough,
    /// They need the witness, and it answers each of them.
    WithWitness,
    /// They need the witness, and it does not answer these hosts in time, or rejects them.
    WitnessFails(Vec<String>),
    /// They need the witness, and these hosts have not reported whether it answers.
    WitnessUnreported(Vec<String>),
    /// They are fewer than this number, which a quorum needs.
    TooFew(usize),
    /// This host was asked, and has no quorum.
    #[serde(rename = "unknown_on")]
    AskedHostNotQuorate(String),
}

/// How a host would be proven off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceForecast {
    /// The host that goes.
    pub host: String,
    /// The member that would switch its power.
    #[serde(rename = "by")]
    pub fenced_by: Option<String>,
    /// The power devices that have passed their last test on that member.
    pub devices: Vec<String>,
    /// Why the host would not be confirmed off by its power devices.
    pub obstacle: Option<FenceObstacle>,
    /// After this time, the host counts as reset by its hardware watchdog.
    #[serde(rename = "watchdog_ms")]
    pub watchdog_bound_ms: Option<u64>,
    /// Whether the host can be isolated, and that is enough for all workloads.
    pub isolation_suffices: bool,
}

impl FenceForecast {
    /// Whether a proof would come without an operator. A drill has to switch the power.
    #[must_use]
    pub fn would_succeed(&self, departure: DepartureKind) -> bool {
        let has_fallback = self.watchdog_bound_ms.is_some() || self.isolation_suffices;
        self.obstacle.is_none() || (has_fallback && departure != DepartureKind::Drill)
    }
}

/// Why a host would not be powered off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceObstacle {
    /// Its devices lose their power with it.
    #[serde(rename = "unpowered")]
    DeviceLosesPower,
    /// The configuration has no power device for it.
    NoDevice,
    /// Only hosts at its own site reach its devices, and none of them stays.
    OutOfReach,
    /// Fencing is in shadow mode.
    #[serde(rename = "shadow")]
    ShadowMode,
    /// An operator has disarmed fencing.
    Disarmed,
    /// The fence budget is spent.
    #[serde(rename = "budget")]
    BudgetSpent,
    /// The member that would switch the power cannot write its journal.
    #[serde(rename = "journal")]
    JournalFailed,
    /// That member has not reported its fence devices.
    #[serde(rename = "unreported")]
    DevicesUnreported,
    /// That member has not tested this device lately.
    #[serde(rename = "untested")]
    DeviceUntested(String),
    /// This device has failed its last test on that member.
    #[serde(rename = "fails")]
    DeviceFailedTest(String),
}

/// One workload of the hosts that go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkloadForecast {
    /// Its name.
    pub name: String,
    /// The host that takes it over.
    pub starts_on: Option<String>,
    /// For people: why no host does, or why that host should not.
    #[serde(rename = "trouble")]
    pub problem: Option<String>,
    /// For programs: what becomes of the workload.
    pub fate: WorkloadFate,
}

impl WorkloadForecast {
    /// Whether it runs on another host, with the memory that it needs.
    #[must_use]
    pub fn would_recover(&self) -> bool {
        matches!(self.fate, WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_))
    }
}

/// What becomes of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkloadFate {
    /// It starts on another host.
    Starts,
    /// It starts on another host, and may lose the writes of so many ms (`max_loss`).
    StartsWithLoss(u64),
    /// It starts on a host that has too little memory left for it.
    LacksMemory,
    /// A host would try to start it, and has this doubt whether it can.
    #[serde(rename = "in_doubt")]
    StartMayFail(String),
    /// It has no host if this workload with the same `anti_affinity` is placed before it.
    #[serde(rename = "contested")]
    AntiAffinityConflict(String),
    /// It starts after this workload, which would not run.
    #[serde(rename = "waits")]
    WaitsForDependency(String),
    /// None of its other hosts can run it. Each of them has its reason.
    Stranded(Vec<(String, TakeoverObstacle)>),
}

/// Why a host would not take over a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TakeoverObstacle {
    /// The workload leaves this site only by an operator's order.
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
    /// The host has every write, and the program that keeps its copy reports this fault.
    TakeoverFails(String),
    /// The host has not reported whether its copy can take over.
    #[serde(rename = "unreported")]
    ReplicaUnreported,
    /// The copy on the host lacks the writes of so many ms by the time of the proof, which is more than `max_loss`.
    BeyondMaxLoss(u64),
}

/// Why a host does not start a workload now. Only that host knows it, and reports it in its status.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StartRefusal {
    /// The host leaves the cluster, or its agent restarts.
    Leaving,
    /// An operator moves the workload away from the host.
    Moving,
    /// The workload may start on the host without the agent.
    #[serde(rename = "not_armed")]
    MayStartWithoutAgent,
    /// The host cannot write its journal.
    #[serde(rename = "journal")]
    JournalFailed,
    /// The host is drained. It still takes a workload that no other host can run.
    Drained,
    /// A probe that drains or fences the host fails, or has no result yet.
    #[serde(rename = "probe")]
    ProbeNotHealthy,
    /// A storage of the workload is not known to be healthy on the host.
    #[serde(rename = "storage")]
    StorageNotHealthy,
    /// The configuration of the workload is unsafe.
    #[serde(rename = "held_back")]
    UnsafeConfiguration,
    /// The agent cannot find out whether the workload runs on the host.
    StateUnknown,
    /// The copy on the host may lack acknowledged writes.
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
    /// The host has not read yet what the guest needs.
    #[serde(rename = "unread")]
    GuestNeedsUnknown,
    /// The host has too little memory left for the guest.
    #[serde(rename = "memory")]
    LacksMemory,
    /// An operator has taken the workload over.
    Unmanaged,
    /// The host has not reported its reason, or has one of a later release.
    #[serde(other)]
    Other,
}

/// A fact about the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClusterConcern {
    /// This host, which is to go, already runs no workloads and does not vote.
    AlreadyOut(String),
    /// This host, which is to go as planned, is not a member, and may still run workloads.
    NotMember(String),
    /// This other host is lost, and is not confirmed off.
    #[serde(rename = "unconfirmed")]
    LostHostUnconfirmed(String),
    /// This other host is joining, leaving or restarting, or is not connected with all hosts that stay.
    #[serde(rename = "unsettled")]
    HostUnsettled(String),
    /// The hosts do not all have the same configuration.
    ConfigurationsDiffer,
    /// The hosts that stay would kill their workloads before they have a quorum again.
    GraceTooShort,
    /// This workload is down already. For a planned departure, it may also run without answering.
    #[serde(rename = "down")]
    WorkloadDown(String),
    /// Writes to this workload would wait, because of `synchronous_strict`.
    #[serde(rename = "writes_wait")]
    WritesWouldBlock(String),
    /// No host that stays has every acknowledged write of a workload.
    #[serde(rename = "last_copy")]
    LastInSyncReplica {
        /// The workload.
        workload: String,
        /// Whether another host would start it, and lose these writes.
        #[serde(rename = "is_lost")]
        would_lose_writes: bool,
    },
    /// After the hosts have left, no other host may fail.
    #[serde(rename = "no_margin")]
    NoQuorumMargin {
        /// The configured hosts that are not members now.
        #[serde(rename = "missing")]
        missing_hosts: Vec<String>,
        /// Those of them that are in maintenance.
        in_maintenance: Vec<String>,
    },
    /// A host that leaves would not be admitted again. This is its alarm about that.
    CannotRejoin(String),
    /// This host, which is to leave, has not reported its status. It may have such an alarm.
    #[serde(rename = "unreported")]
    HostUnreported(String),
    /// The disk of this workload has failed on its host, so it reads and writes the disk of a host that goes.
    #[serde(rename = "needs_disk")]
    NeedsDepartingDisk(String),
}

impl ClusterConcern {
    /// Whether it makes the answer a "no".
    #[must_use]
    pub fn is_blocking(&self, departure: DepartureKind) -> bool {
        match self {
            Self::AlreadyOut(_) => false,
            // `max_loss` accepts the loss of writes in an incident, and not in planned work.
            Self::LastInSyncReplica { would_lose_writes: is_lost, .. } => {
                departure == DepartureKind::Drill || (*is_lost && departure.is_planned())
            }
            Self::NoQuorumMargin { missing_hosts: missing, .. } => !missing.is_empty(),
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
