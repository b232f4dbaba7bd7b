//! The sentences about a [`Forecast`], for every command and page. Nothing is decided here.

use palisade_proto::Duration;

use super::{
    ClusterConcern, DepartureKind, FenceForecast, FenceObstacle, Forecast, StartRefusal, TakeoverObstacle,
    VoteSufficiency, WorkloadFate, WorkloadForecast,
};

/// One condition of a prediction, in words.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForecastFinding {
    /// Its subject.
    pub topic: FindingTopic,
    /// Whether the condition is met.
    pub is_met: bool,
    /// The facts, without the subject.
    pub detail: String,
}

/// The subject of a [`ForecastFinding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FindingTopic {
    /// The quorum of the hosts that stay.
    Quorum,
    /// The proof that the hosts are off.
    Proof,
    /// The workload of this name.
    Workload(String),
    /// The present state of the cluster.
    Cluster,
}

impl std::fmt::Display for FindingTopic {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Quorum => f.write_str("quorum"),
            Self::Proof => f.write_str("proof"),
            Self::Workload(name) => write!(f, "workload {name}"),
            Self::Cluster => f.write_str("cluster"),
        }
    }
}

impl Forecast {
    /// Every condition, for a table.
    #[must_use]
    pub fn findings(&self) -> Vec<ForecastFinding> {
        let mut findings = vec![ForecastFinding {
            topic: FindingTopic::Quorum,
            is_met: self.quorum.is_quorate(),
            detail: self.describe_quorum(),
        }];
        if !self.departure.is_planned()
            && !matches!(self.quorum.votes, VoteSufficiency::AskedHostNotQuorate(_))
        {
            findings.push(ForecastFinding {
                topic: FindingTopic::Proof,
                is_met: self.would_get_proof(),
                detail: self.proof_in_words(),
            });
        }
        findings.extend(self.workloads.iter().map(|workload| ForecastFinding {
            topic: FindingTopic::Workload(workload.name.clone()),
            is_met: workload.would_recover(),
            detail: workload.in_words(),
        }));
        let objections = self.describe_concerns(|concern| concern.is_blocking(self.departure));
        let objections = objections.chain(self.unprotected_objections());
        findings.extend(objections.map(|detail| ForecastFinding {
            topic: FindingTopic::Cluster,
            is_met: false,
            detail,
        }));
        findings
    }

    /// The reasons for a "no", a sentence each. Empty if the forecast [is safe](Self::is_safe).
    #[must_use]
    pub fn objections(&self) -> Vec<String> {
        let mut told: Vec<String> = self.quorum_objection().into_iter().collect();
        told.extend((!self.would_get_proof()).then(|| self.proof_in_words()));
        told.extend(self.workload_objections());
        told.extend(self.describe_concerns(|concern| concern.is_blocking(self.departure)));
        told.extend(self.unprotected_objections());
        told
    }

    pub(super) fn unprotected_objections(&self) -> impl Iterator<Item = String> {
        let hosts = self.unprotected_guests.iter().filter(|_| self.stops_guests_by_choice());
        hosts.filter_map(|host| host.warning(Some(self.departure)))
    }

    /// The unprotected guests that do not make the answer a "no", in sentences.
    pub fn unprotected_notes(&self) -> impl Iterator<Item = String> {
        let hosts = self.unprotected_guests.iter().filter(|_| !self.stops_guests_by_choice());
        let warnings = hosts.filter_map(|host| host.warning(Some(self.departure)));
        warnings.chain(self.unprotected_guests.iter().filter_map(|host| host.note(self.departure)))
    }

    /// The facts that an operator should know also after a "yes", a sentence each.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let mut told: Vec<String> =
            self.describe_concerns(|concern| !concern.is_blocking(self.departure)).collect();
        let unproven = self
            .fences
            .iter()
            .filter(|fence| self.departure.is_planned() && !fence.would_succeed(self.departure));
        told.extend(unproven.map(|fence| {
            format!("if {} hangs while it shuts down, it is not fenced: {}", fence.host, fence.describe())
        }));
        told.extend(self.unprotected_notes());
        told
    }

    /// Why the hosts that stay have no quorum.
    #[must_use]
    pub fn quorum_objection(&self) -> Option<String> {
        match &self.quorum.votes {
            VoteSufficiency::Unaffected | VoteSufficiency::Enough | VoteSufficiency::WithWitness => None,
            VoteSufficiency::AskedHostNotQuorate(_) => Some(self.describe_quorum()),
            VoteSufficiency::WitnessFails(_)
            | VoteSufficiency::WitnessUnreported(_)
            | VoteSufficiency::TooFew(_) => Some(format!(
                "the cluster would lose its quorum without {}, and every workload would stop: {}",
                join_with_and(&self.departing_hosts),
                self.describe_quorum()
            )),
        }
    }

    /// Of a crash: that the quorum would be lost from the loss of the hosts' power until a fence has proven it.
    #[must_use]
    pub fn describe_quorum_gap(&self) -> Option<String> {
        match &self.quorum.votes {
            VoteSufficiency::Unaffected
            | VoteSufficiency::Enough
            | VoteSufficiency::WithWitness
            | VoteSufficiency::AskedHostNotQuorate(_) => None,
            VoteSufficiency::WitnessFails(_)
            | VoteSufficiency::WitnessUnreported(_)
            | VoteSufficiency::TooFew(_) => Some(format!(
                "the cluster loses its quorum until {} is confirmed off: {}. If that fails or is slow, all workloads may stop",
                join_with_and(&self.departing_hosts),
                self.describe_quorum()
            )),
        }
    }

    /// The workloads that would not run well on another host, a sentence each.
    #[must_use]
    pub fn workload_objections(&self) -> Vec<String> {
        let told = |workload: &WorkloadForecast| {
            let (name, why) = (&workload.name, workload.problem.as_ref()?);
            let until = self.until_back();
            Some(match &workload.fate {
                WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_) => return None,
                WorkloadFate::LacksMemory => format!("workload {name} starts elsewhere, but {why}"),
                WorkloadFate::StartMayFail(_) => {
                    format!("workload {name} may not start elsewhere, because {why}")
                }
                WorkloadFate::WaitsForDependency(_) => {
                    format!("workload {name} stops, and does not start elsewhere, because {why}")
                }
                WorkloadFate::AntiAffinityConflict(_) => {
                    format!("workload {name} may find no other host, because {why}")
                }
                WorkloadFate::Stranded(obstacles) => {
                    let effect = match self.departure {
                        DepartureKind::Drain => format!("stays on {}", join_with_or(&self.departing_hosts)),
                        DepartureKind::Leave
                        | DepartureKind::Crash
                        | DepartureKind::Drill
                        | DepartureKind::PowerOutage => {
                            format!("stops, and stays stopped {until}")
                        }
                    };
                    match obstacles.first() {
                        None => format!(
                            "workload {name} {effect}, because no other host may run it. To change this, add more `hosts` to the workload in cluster.toml"
                        ),
                        Some((host, obstacle)) => format!(
                            "workload {name} {effect}, because no other host can run it: {why}. {}",
                            obstacle.remedy(host)
                        ),
                    }
                }
            })
        };
        self.workloads.iter().filter_map(told).collect()
    }

    /// The concerns that `is_meant` accepts, a sentence each.
    pub fn describe_concerns(
        &self,
        is_meant: impl Fn(&ClusterConcern) -> bool,
    ) -> impl Iterator<Item = String> {
        self.concerns
            .iter()
            .filter(move |concern| is_meant(concern))
            .map(|concern| self.describe_concern(concern))
    }

    fn until_back(&self) -> String {
        format!("until {} is back", join_with_or(&self.departing_hosts))
    }

    pub(in crate::status) fn describe_quorum(&self) -> String {
        let survivors = join_with_and(&self.quorum.survivors);
        match &self.quorum.votes {
            VoteSufficiency::Unaffected => {
                format!("the other hosts do not count on {}", join_with_and(&self.departing_hosts))
            }
            VoteSufficiency::Enough => format!("the votes of {survivors} are a quorum"),
            VoteSufficiency::WithWitness => {
                format!("the votes of {survivors} and of the witness are a quorum")
            }
            VoteSufficiency::WitnessFails(hosts) => format!(
                "the witness does not answer {}, or cannot vote there. Check the witness, its broker and the network",
                join_with_and(hosts)
            ),
            VoteSufficiency::WitnessUnreported(hosts) => format!(
                "a quorum needs the witness, and no status of {} shows that it answers there. Check that TCP reaches the agents on their `links`",
                join_with_and(hosts)
            ),
            VoteSufficiency::TooFew(_) if self.quorum.survivors.is_empty() => {
                "no other host is a member".to_owned()
            }
            VoteSufficiency::TooFew(needed) => {
                format!(
                    "{} of the {needed} hosts that a quorum needs are connected",
                    self.quorum.survivors.len()
                )
            }
            VoteSufficiency::AskedHostNotQuorate(host) => format!(
                "{host} has no quorum, so it does not know what the other hosts can take over. Ask on a host that has one"
            ),
        }
    }

    fn proof_in_words(&self) -> String {
        let unproven = || self.fences.iter().filter(|fence| !fence.would_succeed(self.departure));
        let hosts: Vec<&String> = unproven().map(|fence| &fence.host).collect();
        let longest = self.fences.iter().filter_map(|fence| fence.watchdog_bound_ms).max();
        match (self.departure == DepartureKind::PowerOutage, hosts.is_empty(), longest) {
            _ if self.fences.is_empty() => {
                format!("no proof is needed for {}", join_with_and(&self.departing_hosts))
            }
            (true, false, _) => format!(
                "no watchdog is known to reset {}, so an operator would have to run `palisade confirm`. Each host needs an armed [watchdog] with `runs_while_frozen = true`",
                join_with_and(&hosts)
            ),
            (true, true, Some(ms)) => {
                format!("after {} s, the hosts count as reset by their hardware watchdogs", ms.div_ceil(1000))
            }
            (false, false, _) => {
                let why: Vec<String> = unproven().map(FenceForecast::describe).collect();
                format!("{} would not be confirmed off: {}", join_with_and(&hosts), why.join(". "))
            }
            (_, true, _) => {
                self.fences.iter().map(FenceForecast::proof_in_words).collect::<Vec<_>>().join(". ")
            }
        }
    }

    pub(in crate::status) fn describe_concern(&self, concern: &ClusterConcern) -> String {
        let until = self.until_back();
        match concern {
            ClusterConcern::AlreadyOut(host) => format!("{host} runs no workloads, and the others do not count on it"),
            ClusterConcern::NotMember(host) => format!(
                "{host} is not a member, and may still run workloads. `palisade why {host}` shows what happened to it"
            ),
            ClusterConcern::LostHostUnconfirmed(host) => {
                format!("{host} is lost and not confirmed off. `palisade why {host}` shows what happens to it")
            }
            ClusterConcern::HostUnsettled(host) => format!(
                "{host} is joining, leaving or restarting, or does not reach all members. Ask again when `palisade status` shows no change"
            ),
            ClusterConcern::ConfigurationsDiffer => {
                "the hosts have different configurations. Run `palisade push` on the host that has the right one".to_owned()
            }
            ClusterConcern::GraceTooShort => {
                "the other hosts may kill their workloads before they have a quorum again. Make `grace` in [timing] longer".to_owned()
            }
            ClusterConcern::WorkloadDown(workload) => format!("{workload} is down or does not answer. `palisade status` shows why"),
            ClusterConcern::WritesWouldBlock(workload) => format!("writes to {workload} wait {until}, because of `synchronous_strict`"),
            ClusterConcern::NeedsDepartingDisk(workload) => format!(
                "{workload} fails {until}, because it uses the disk of {} in place of its own, which has failed",
                join_with_and(&self.departing_hosts)
            ),
            ClusterConcern::LastInSyncReplica { workload, would_lose_writes: is_lost } => format!(
                "the last in-sync replica of {workload} is on {}{}",
                join_with_and(&self.departing_hosts),
                if *is_lost { ". Another host would start without the last writes" } else { "" }
            ),
            ClusterConcern::NoQuorumMargin { missing_hosts: missing, in_maintenance } => {
                let effect = match self.quorum.survivors.as_slice() {
                    [last] => format!("{last} is the only host left. If it fails too, every workload stops"),
                    rest => format!(
                        "no other host may fail. If one of {} does, no host has a quorum, and no workload is started elsewhere",
                        rest.join(", ")
                    ),
                };
                let remedy = match in_maintenance.first() {
                    Some(host) => format!(". First end the maintenance of {host}: `palisade maintenance off {host}`"),
                    None if missing.is_empty() => String::new(),
                    None => format!(". First bring back {}", join_with_and(missing)),
                };
                format!("{until}, {effect}{remedy}")
            }
            ClusterConcern::CannotRejoin(alarm) => alarm.clone(),
            ClusterConcern::HostUnreported(host) => format!(
                "{host} has not reported whether it could join again. Check that TCP reaches its agent on its `links`"
            ),
        }
    }
}

impl WorkloadForecast {
    pub(crate) fn new(name: String, starts_on: Option<String>, fate: WorkloadFate) -> Self {
        let trouble = match &fate {
            WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_) => None,
            WorkloadFate::LacksMemory => Some(format!(
                "{} has too little memory left for it",
                starts_on.as_deref().unwrap_or_default()
            )),
            WorkloadFate::StartMayFail(doubt) => {
                Some(format!("on {}, {doubt}", starts_on.as_deref().unwrap_or_default()))
            }
            WorkloadFate::AntiAffinityConflict(rival) => {
                Some(format!("{rival} has the same `anti_affinity`, and may take its last host"))
            }
            WorkloadFate::WaitsForDependency(earlier) => {
                Some(format!("it starts after {earlier}, which would not run"))
            }
            WorkloadFate::Stranded(obstacles) if obstacles.is_empty() => {
                Some("no other host is in its `hosts`".to_owned())
            }
            WorkloadFate::Stranded(obstacles) => Some(
                obstacles
                    .iter()
                    .map(|(host, obstacle)| obstacle.describe(host))
                    .collect::<Vec<_>>()
                    .join(", "),
            ),
        };
        Self { name, starts_on, problem: trouble, fate }
    }

    fn in_words(&self) -> String {
        let on = self.starts_on.as_deref().unwrap_or_default();
        match (&self.problem, &self.fate) {
            (Some(why), _) => why.clone(),
            (None, WorkloadFate::StartsWithLoss(ms)) => {
                format!("starts on {on}, and may lose the writes of {}", Duration(*ms))
            }
            (None, _) => format!("starts on {on}"),
        }
    }
}

impl FenceForecast {
    /// Whether and how the power devices would confirm the host off.
    pub(in crate::status) fn describe(&self) -> String {
        let (host, by) = (&self.host, self.fenced_by.as_deref().unwrap_or("no host"));
        match &self.obstacle {
            None => format!("{by} powers {host} off with {}", join_with_and(&self.devices)),
            Some(FenceObstacle::DeviceLosesPower) => format!("the fence devices of {host} have no power"),
            Some(FenceObstacle::NoDevice) => {
                format!("no fence device can power {host} off and on. Add a [[device]] for it")
            }
            Some(FenceObstacle::OutOfReach) => {
                format!("no other member can reach the power devices of {host}")
            }
            Some(FenceObstacle::ShadowMode) => "fencing is in shadow mode".to_owned(),
            Some(FenceObstacle::Disarmed) => "fencing is disarmed. To arm it, run `palisade arm`".to_owned(),
            Some(FenceObstacle::BudgetSpent) => {
                "the fence budget is spent until `budget_window` has passed".to_owned()
            }
            Some(FenceObstacle::JournalFailed) => {
                format!("{by} cannot write its audit log, so it fences no host")
            }
            Some(FenceObstacle::DevicesUnreported) => {
                format!("{by} has not reported whether it reaches the fence devices of {host}")
            }
            Some(FenceObstacle::DeviceUntested(device)) => {
                format!("{by} has not tested the fence device {device} lately")
            }
            Some(FenceObstacle::DeviceFailedTest(device)) => {
                format!("fence device {device} does not work from {by}. Run `palisade check fences` there")
            }
        }
    }

    /// How the host would be confirmed off, with the proof that takes the place of the power devices.
    fn proof_in_words(&self) -> String {
        let (power, host) = (self.describe(), &self.host);
        match (&self.obstacle, self.watchdog_bound_ms) {
            (None, _) => power,
            (Some(_), Some(ms)) if !self.isolation_suffices => {
                format!(
                    "{power}. After {} s, {host} counts as reset by its hardware watchdog",
                    ms.div_ceil(1000)
                )
            }
            (Some(_), _) => format!("{power}. {host} is isolated instead"),
        }
    }
}

impl TakeoverObstacle {
    pub(in crate::status) fn describe(&self, host: &str) -> String {
        match self {
            Self::KeptAtSite(site) => {
                format!("{host} takes it only after `palisade site away {site}`, because of `other_site`")
            }
            Self::Maintenance => format!("{host} is in maintenance"),
            Self::NotMember => format!("{host} is not a member"),
            Self::Drained => format!("{host} is drained"),
            Self::AntiAffinity => format!("{host} runs another workload with the same `anti_affinity`"),
            Self::Refuses(refusal) => format!("{host} {}", refusal.in_words()),
            Self::TakeoverFails(why) => format!("{host} cannot take over ({why})"),
            Self::ReplicaUnreported => format!("{host} has not reported whether it can take over"),
            Self::BeyondMaxLoss(ms) => format!(
                "{host} could lack the writes of {} s by the time of the proof, which is more than `max_loss`",
                ms.div_ceil(1000)
            ),
        }
    }

    fn remedy(&self, host: &str) -> String {
        match self {
            Self::KeptAtSite(_) | Self::AntiAffinity | Self::BeyondMaxLoss(_) => {
                "To change this, edit the workload in cluster.toml".to_owned()
            }
            Self::Maintenance => format!("First end its maintenance with `palisade maintenance off {host}`"),
            Self::NotMember => {
                format!("First repair {host}. `palisade why {host}` shows what happened to it")
            }
            Self::Drained => format!("First end its drain with `palisade host undrain {host}`"),
            Self::Refuses(_) | Self::TakeoverFails(_) | Self::ReplicaUnreported => {
                format!("`palisade status` on {host} shows more")
            }
        }
    }
}

impl StartRefusal {
    /// Follows the name of the host.
    fn in_words(self) -> &'static str {
        match self {
            Self::Leaving => "is leaving the cluster",
            Self::Moving => "has just moved it away",
            Self::MayStartWithoutAgent => "may start it without the agent, such as at boot",
            Self::JournalFailed => "cannot write its audit log",
            Self::Drained => "is drained",
            Self::ProbeNotHealthy => "has a health probe that does not pass",
            Self::StorageNotHealthy => "lacks a storage of it",
            Self::Unmanaged => "leaves it alone, because it is unmanaged",
            Self::UnsafeConfiguration => "holds it back because of an unsafe setting",
            Self::StateUnknown => "cannot find out whether it runs there",
            Self::ReplicaOutOfSync => "has no in-sync replica",
            Self::NoReadableReplica => "has no replica that is recent enough for `reads_from`",
            Self::FailedTooOften => "has failed too often to run it",
            Self::MissingPrerequisite => "lacks something that it needs",
            Self::GuestNeedsUnknown => "has not read yet what it needs",
            Self::LacksMemory => "has too little memory left for it",
            Self::Other => "cannot run it now",
        }
    }
}

/// Names in a sentence: `a`, `a and b`, `a, b and c`.
#[must_use]
pub fn join_with_and<T: AsRef<str>>(names: &[T]) -> String {
    joined(names, "and")
}

/// Alternatives in a sentence: `a`, `a or b`, `a, b or c`.
#[must_use]
pub fn join_with_or<T: AsRef<str>>(names: &[T]) -> String {
    joined(names, "or")
}

fn joined<T: AsRef<str>>(names: &[T], last_word: &str) -> String {
    match names {
        [] => "none".to_owned(),
        [one] => one.as_ref().to_owned(),
        [first @ .., last] => {
            let first: Vec<&str> = first.iter().map(AsRef::as_ref).collect();
            format!("{} {last_word} {}", first.join(", "), last.as_ref())
        }
    }
}
