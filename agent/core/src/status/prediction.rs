//! The answer to "what happens if these hosts go?", as [`Engine::predict`](crate::Engine::predict) gives it.
//!
//! Commands, drills and the page print it, and add no rule. A fact that a host has not reported never counts as a "yes".

mod words;

use serde::{Deserialize, Serialize};

use super::UnprotectedOn;
pub use words::{Finding, Topic, all_of, one_of};

/// How hosts go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Departure {
    /// They give their workloads away, and stay members.
    Drain,
    /// They stop their workloads and leave the cluster, as for a reboot or a maintenance.
    Leave,
    /// They hang or lose their power without a warning. Their fence devices go on working.
    Crash,
    /// A crash in a drill. It needs no fence budget, and must lose no write.
    Drill,
    /// They lose their power together with their fence devices, as a whole site does.
    Outage,
}

impl Departure {
    /// Every way.
    pub const ALL: [Self; 5] = [Self::Drain, Self::Leave, Self::Crash, Self::Drill, Self::Outage];

    /// Its word in JSON and in a query.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Drain => "drain",
            Self::Leave => "leave",
            Self::Crash => "crash",
            Self::Drill => "drill",
            Self::Outage => "outage",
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
pub struct Prediction {
    /// The hosts that go.
    pub hosts: Vec<String>,
    /// How they go.
    pub departure: Departure,
    /// The quorum of the other hosts.
    pub quorum: PredictedQuorum,
    /// How each of the hosts that may be running would be proven off. A host that leaves needs this only if it hangs meanwhile.
    pub fences: Vec<PredictedFence>,
    /// The workloads that may run on the hosts, in the order in which they are placed.
    pub workloads: Vec<PredictedWorkload>,
    /// Everything else that an operator should know.
    pub concerns: Vec<Concern>,
    /// The unprotected guests of the hosts that go. The engine knows none, and the local API adds them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unprotected: Vec<UnprotectedOn>,
}

impl Prediction {
    /// Whether the other hosts keep their quorum and run every workload, without an operator.
    #[must_use]
    pub fn holds(&self) -> bool {
        self.quorum.holds()
            && self.is_proven()
            && self.workloads.iter().all(PredictedWorkload::holds)
            && !self.concerns.iter().any(|concern| concern.objects(self.departure))
            && self.unprotected_objections().next().is_none()
    }

    /// Whether an operator chooses to take the power from the hosts. A drain stops no guest, and a failure asks no operator.
    fn stops_guests_by_choice(&self) -> bool {
        matches!(self.departure, Departure::Leave | Departure::Drill)
    }

    /// Whether the other hosts would get the proof that they need before they start a workload.
    #[must_use]
    pub fn is_proven(&self) -> bool {
        self.departure.is_planned() || self.fences.iter().all(|fence| fence.holds(self.departure))
    }

    /// Whether only the hosts that go have every acknowledged write of this workload.
    #[must_use]
    pub fn takes_last_copy_of(&self, name: &str) -> bool {
        self.concerns
            .iter()
            .any(|concern| matches!(concern, Concern::LastCopy { workload, .. } if workload == name))
    }
}

/// The quorum without the hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PredictedQuorum {
    /// The members that stay.
    pub survivors: Vec<String>,
    /// Whether their votes are enough.
    pub votes: Votes,
    /// How many more hosts could fall silent. Below zero, so many votes are missing.
    pub margin: i64,
    /// How many more hosts could fall silent while these hosts are still there.
    pub margin_before: i64,
}

impl PredictedQuorum {
    /// Whether the hosts that stay have a quorum.
    #[must_use]
    pub fn holds(&self) -> bool {
        matches!(self.votes, Votes::Unaffected | Votes::Enough | Votes::WithWitness)
    }
}

/// Whether the hosts that stay have enough votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Votes {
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
    UnknownOn(String),
}

/// How a host would be proven off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PredictedFence {
    /// The host that goes.
    pub host: String,
    /// The member that would switch its power.
    pub by: Option<String>,
    /// The power devices that have passed their last test on that member.
    pub devices: Vec<String>,
    /// Why the host would not be confirmed off by its power devices.
    pub obstacle: Option<FenceObstacle>,
    /// After this time, the host counts as reset by its hardware watchdog.
    pub watchdog_ms: Option<u64>,
    /// Whether the host can be isolated, and that is enough for all workloads.
    pub isolation_suffices: bool,
}

impl PredictedFence {
    /// Whether a proof would come without an operator. A drill has to switch the power.
    #[must_use]
    pub fn holds(&self, departure: Departure) -> bool {
        let has_fallback = self.watchdog_ms.is_some() || self.isolation_suffices;
        self.obstacle.is_none() || (has_fallback && departure != Departure::Drill)
    }
}

/// Why a host would not be powered off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FenceObstacle {
    /// Its devices lose their power with it.
    Unpowered,
    /// The configuration has no power device for it.
    NoDevice,
    /// Only hosts at its own site reach its devices, and none of them stays.
    OutOfReach,
    /// Fencing is in shadow mode.
    Shadow,
    /// An operator has disarmed fencing.
    Disarmed,
    /// The fence budget is spent.
    Budget,
    /// The member that would switch the power cannot write its journal.
    Journal,
    /// That member has not reported its fence devices.
    Unreported,
    /// That member has not tested this device lately.
    Untested(String),
    /// This device has failed its last test on that member.
    Fails(String),
}

/// One workload of the hosts that go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PredictedWorkload {
    /// Its name.
    pub name: String,
    /// The host that takes it over.
    pub starts_on: Option<String>,
    /// For people: why no host does, or why that host should not.
    pub trouble: Option<String>,
    /// For programs: what becomes of the workload.
    pub fate: Fate,
}

impl PredictedWorkload {
    /// Whether it runs on another host, with the memory that it needs.
    #[must_use]
    pub fn holds(&self) -> bool {
        matches!(self.fate, Fate::Starts | Fate::StartsWithLoss(_))
    }
}

/// What becomes of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// It starts on another host.
    Starts,
    /// It starts on another host, and may lose the writes of so many ms (`max_loss`).
    StartsWithLoss(u64),
    /// It starts on a host that has too little memory left for it.
    LacksMemory,
    /// A host would try to start it, and has this doubt whether it can.
    InDoubt(String),
    /// It has no host if this workload with the same `anti_affinity` is placed before it.
    Contested(String),
    /// It starts after this workload, which would not run.
    Waits(String),
    /// None of its other hosts can run it. Each of them has its reason.
    Stranded(Vec<(String, Obstacle)>),
}

/// Why a host would not take over a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Obstacle {
    /// The workload leaves this site only by an operator's order.
    KeptAt(String),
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
    Unreported,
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
    NotArmed,
    /// The host cannot write its journal.
    Journal,
    /// The host is drained. It still takes a workload that no other host can run.
    Drained,
    /// A probe that drains or fences the host fails, or has no result yet.
    Probe,
    /// A storage of the workload is not known to be healthy on the host.
    Storage,
    /// The configuration of the workload is unsafe.
    HeldBack,
    /// The agent cannot find out whether the workload runs on the host.
    StateUnknown,
    /// The copy on the host may lack acknowledged writes.
    LacksWrites,
    /// The host has neither the primary nor a standby that is recent enough for `reads_from`.
    LacksDataToRead,
    /// The workload has failed too often on the host.
    FailedTooOften,
    /// The host lacks something that the workload needs, such as a unit, a disk or a bridge.
    Lacks,
    /// The host has not read yet what the guest needs.
    Unread,
    /// The host has too little memory left for the guest.
    Memory,
    /// An operator has taken the workload over.
    Unmanaged,
    /// The host has not reported its reason, or has one of a later release.
    #[serde(other)]
    Other,
}

/// A fact about the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Concern {
    /// This host, which is to go, already runs no workloads and does not vote.
    AlreadyOut(String),
    /// This host, which is to go as planned, is not a member, and may still run workloads.
    NotMember(String),
    /// This other host is lost, and is not confirmed off.
    Unconfirmed(String),
    /// This other host is joining, leaving or restarting, or is not connected with all hosts that stay.
    Unsettled(String),
    /// The hosts do not all have the same configuration.
    ConfigurationsDiffer,
    /// The hosts that stay would kill their workloads before they have a quorum again.
    GraceTooShort,
    /// This workload is down already. For a planned departure, it may also run without answering.
    Down(String),
    /// Writes to this workload would wait, because of `synchronous_strict`.
    WritesWait(String),
    /// No host that stays has every acknowledged write of a workload.
    LastCopy {
        /// The workload.
        workload: String,
        /// Whether another host would start it, and lose these writes.
        is_lost: bool,
    },
    /// After the hosts have left, no other host may fail.
    NoMargin {
        /// The configured hosts that are not members now.
        missing: Vec<String>,
        /// Those of them that are in maintenance.
        in_maintenance: Vec<String>,
    },
    /// A host that leaves would not be admitted again. This is its alarm about that.
    CannotRejoin(String),
    /// This host, which is to leave, has not reported its status. It may have such an alarm.
    Unreported(String),
    /// The disk of this workload has failed on its host, so it reads and writes the disk of a host that goes.
    NeedsDisk(String),
}

impl Concern {
    /// Whether it makes the answer a "no".
    #[must_use]
    pub fn objects(&self, departure: Departure) -> bool {
        match self {
            Self::AlreadyOut(_) => false,
            // `max_loss` accepts the loss of writes in an incident, and not in planned work.
            Self::LastCopy { is_lost, .. } => {
                departure == Departure::Drill || (*is_lost && departure.is_planned())
            }
            Self::NoMargin { missing, .. } => !missing.is_empty(),
            Self::NotMember(_)
            | Self::Unconfirmed(_)
            | Self::Unsettled(_)
            | Self::ConfigurationsDiffer
            | Self::GraceTooShort
            | Self::Down(_)
            | Self::WritesWait(_)
            | Self::NeedsDisk(_)
            | Self::CannotRejoin(_)
            | Self::Unreported(_) => true,
        }
    }
}
