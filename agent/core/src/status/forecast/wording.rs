//! Turns a [`Forecast`] into messages for the command line and the web UI. This module makes no decisions.
//!
//! A forecast predicts what would happen if some hosts departed (were drained, shut down or lost). An
//! *objection* is a message that explains why the departure would be unsafe, and a *note* is a message that
//! is only informational. The *proof* is the confirmation that a departed host is off, without which its
//! workloads cannot be started elsewhere.

use palisade_proto::Duration;

use super::{
    ClusterConcern, DepartureKind, FenceForecast, FenceObstacle, Forecast, StartRefusal, TakeoverObstacle,
    VoteSufficiency, WorkloadFate, WorkloadForecast,
};

/// One requirement for a safe departure, and whether it is met.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ForecastFinding {
    /// What the requirement is about.
    pub topic: FindingTopic,
    /// Whether the requirement is met.
    pub is_met: bool,
    /// An explanation, which does not repeat the topic.
    pub detail: String,
}

/// The subject of a [`ForecastFinding`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FindingTopic {
    /// The quorum of the remaining hosts.
    Quorum,
    /// The proof that the departing hosts are off.
    Proof,
    /// The recovery of the named workload.
    Workload(String),
    /// The current state of the cluster.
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
    /// Returns all requirements with their results, for display in a table.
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
                detail: self.describe_proof(),
            });
        }
        findings.extend(self.workloads.iter().map(|workload| ForecastFinding {
            topic: FindingTopic::Workload(workload.name.clone()),
            is_met: workload.would_recover(),
            detail: workload.describe(),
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

    /// Returns the reasons why the departure would be unsafe. Empty if the forecast [is safe](Self::is_safe).
    #[must_use]
    pub fn objections(&self) -> Vec<String> {
        let mut objections: Vec<String> = self.quorum_objection().into_iter().collect();
        if !self.would_get_proof() {
            objections.push(self.describe_proof());
        }
        objections.extend(self.workload_objections());
        objections.extend(self.describe_concerns(|concern| concern.is_blocking(self.departure)));
        objections.extend(self.unprotected_objections());
        objections
    }

    /// Returns the objections about virtual machines that Palisade does not manage, and that would be stopped.
    pub(super) fn unprotected_objections(&self) -> impl Iterator<Item = String> {
        let hosts = if self.is_deliberate_shutdown() { self.unprotected_guests.as_slice() } else { &[] };
        hosts.iter().filter_map(|host| host.warning(Some(self.departure)))
    }

    /// Returns the notes about virtual machines that Palisade does not manage. Unless the hosts are shut down
    /// deliberately, these include the warnings that would otherwise be objections.
    pub fn unprotected_notes(&self) -> impl Iterator<Item = String> {
        let hosts = if self.is_deliberate_shutdown() { &[] } else { self.unprotected_guests.as_slice() };
        let warnings = hosts.iter().filter_map(|host| host.warning(Some(self.departure)));
        warnings.chain(self.unprotected_guests.iter().filter_map(|host| host.note(self.departure)))
    }

    /// Returns the facts that an operator should know even if the departure is safe.
    #[must_use]
    pub fn notes(&self) -> Vec<String> {
        let mut notes: Vec<String> =
            self.describe_concerns(|concern| !concern.is_blocking(self.departure)).collect();
        if self.departure.is_planned() {
            for fence in self.failing_fences() {
                notes.push(format!(
                    "if {} hangs while it shuts down, it is not fenced: {}",
                    fence.host,
                    fence.describe()
                ));
            }
        }
        notes.extend(self.unprotected_notes());
        notes
    }

    fn failing_fences(&self) -> impl Iterator<Item = &FenceForecast> {
        self.fences.iter().filter(|fence| !fence.would_succeed(self.departure))
    }

    /// Returns an objection if the remaining hosts would have no quorum.
    #[must_use]
    pub fn quorum_objection(&self) -> Option<String> {
        match &self.quorum.votes {
            VoteSufficiency::Unaffected | VoteSufficiency::Enough | VoteSufficiency::WithWitness => None,
            VoteSufficiency::AskedHostNotQuorate(_) => Some(self.describe_quorum()),
            VoteSufficiency::WitnessFails(_)
            | VoteSufficiency::WitnessUnreported(_)
            | VoteSufficiency::TooFew(_) => Some(format!(
                "the cluster would lose quorum without {}, and every workload would stop: {}",
                join_with_and(&self.departing_hosts),
                self.describe_quorum()
            )),
        }
    }

    /// For a crash, returns a warning if the remaining hosts would have no quorum until they have confirmed
    /// that the crashed hosts are off.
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
                "the cluster loses quorum until {} is confirmed off: {}. If that fails or is slow, all workloads may stop",
                join_with_and(&self.departing_hosts),
                self.describe_quorum()
            )),
        }
    }

    /// Returns an objection for each workload that would not recover on another host.
    #[must_use]
    pub fn workload_objections(&self) -> Vec<String> {
        self.workloads.iter().filter_map(|workload| self.workload_objection(workload)).collect()
    }

    fn workload_objection(&self, workload: &WorkloadForecast) -> Option<String> {
        let name = &workload.name;
        let problem = workload.problem.as_ref()?;
        let objection = match &workload.fate {
            WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_) => return None,
            WorkloadFate::LacksMemory => format!("workload {name} starts elsewhere, but {problem}"),
            WorkloadFate::StartMayFail(_) => {
                format!("workload {name} may not start elsewhere, because {problem}")
            }
            WorkloadFate::WaitsForDependency(_) => {
                format!("workload {name} stops, and does not start elsewhere, because {problem}")
            }
            WorkloadFate::AntiAffinityConflict(_) => {
                format!("workload {name} may find no other host, because {problem}")
            }
            WorkloadFate::Stranded(obstacles) => {
                let effect = self.describe_effect_on_stranded_workload();
                match obstacles.first() {
                    None => format!(
                        "workload {name} {effect}, because no other host may run it. To change this, add more `hosts` to the workload in cluster.toml"
                    ),
                    Some((host, obstacle)) => format!(
                        "workload {name} {effect}, because no other host can run it: {problem}. {}",
                        obstacle.remedy(host)
                    ),
                }
            }
        };
        Some(objection)
    }

    fn describe_effect_on_stranded_workload(&self) -> String {
        match self.departure {
            DepartureKind::Drain => format!("stays on {}", join_with_or(&self.departing_hosts)),
            DepartureKind::Leave
            | DepartureKind::Crash
            | DepartureKind::Drill
            | DepartureKind::PowerOutage => {
                format!("stops, and stays stopped {}", self.describe_outage_duration())
            }
        }
    }

    /// Returns a message for each concern that matches `predicate`.
    pub fn describe_concerns(
        &self,
        predicate: impl Fn(&ClusterConcern) -> bool,
    ) -> impl Iterator<Item = String> {
        self.concerns
            .iter()
            .filter(move |concern| predicate(concern))
            .map(|concern| self.describe_concern(concern))
    }

    fn describe_outage_duration(&self) -> String {
        format!("until {} is back", join_with_or(&self.departing_hosts))
    }

    pub(in crate::status) fn describe_quorum(&self) -> String {
        let survivors = join_with_and(&self.quorum.survivors);
        match &self.quorum.votes {
            VoteSufficiency::Unaffected => {
                format!("the other hosts do not need the vote of {}", join_with_and(&self.departing_hosts))
            }
            VoteSufficiency::Enough => format!("the votes of {survivors} are enough for quorum"),
            VoteSufficiency::WithWitness => {
                format!("the votes of {survivors} and of the witness are enough for quorum")
            }
            VoteSufficiency::WitnessFails(hosts) => format!(
                "the witness does not answer {}, or withholds its vote. Check the witness, its broker and the network",
                join_with_and(hosts)
            ),
            VoteSufficiency::WitnessUnreported(hosts) => format!(
                "quorum depends on the witness, and {} has not reported whether it reaches the witness. Check that the agents can reach each other over TCP on their `links`",
                join_with_and(hosts)
            ),
            VoteSufficiency::TooFew(_) if self.quorum.survivors.is_empty() => {
                "no other host is a member".to_owned()
            }
            VoteSufficiency::TooFew(needed) => {
                format!("only {} of the {needed} required hosts would be left", self.quorum.survivors.len())
            }
            VoteSufficiency::AskedHostNotQuorate(host) => format!(
                "{host} has no quorum, so it does not know what the other hosts can take over. Run the command on a host that has quorum"
            ),
        }
    }

    fn describe_proof(&self) -> String {
        if self.fences.is_empty() {
            return format!("{} does not need to be fenced", join_with_and(&self.departing_hosts));
        }
        let is_power_outage = self.departure == DepartureKind::PowerOutage;

        let unconfirmed_hosts: Vec<&String> = self.failing_fences().map(|fence| &fence.host).collect();
        if !unconfirmed_hosts.is_empty() {
            let hosts = join_with_and(&unconfirmed_hosts);
            if is_power_outage {
                return format!(
                    "no watchdog is known to reset {hosts}, so an operator would have to run `palisade confirm`. Each host needs an active [watchdog] with `runs_while_frozen = true`"
                );
            }
            let reasons: Vec<String> = self.failing_fences().map(FenceForecast::describe).collect();
            return format!("{hosts} would not be confirmed off: {}", reasons.join(". "));
        }

        let longest_watchdog_bound_ms = self.fences.iter().filter_map(|fence| fence.watchdog_bound_ms).max();
        if is_power_outage && let Some(bound_ms) = longest_watchdog_bound_ms {
            let seconds = bound_ms.div_ceil(1000);
            return format!("after {seconds} s, the hosts count as reset by their hardware watchdogs");
        }
        self.fences.iter().map(FenceForecast::describe_proof).collect::<Vec<_>>().join(". ")
    }

    fn describe_missing_quorum_margin(
        &self,
        until: &str,
        missing_hosts: &[String],
        in_maintenance: &[String],
    ) -> String {
        let effect = match self.quorum.survivors.as_slice() {
            [survivor] => format!("{survivor} is the only host left. If it fails too, every workload stops"),
            survivors => format!(
                "no other host may fail. If one of {} does, the cluster loses quorum, and no workload fails over",
                survivors.join(", ")
            ),
        };
        let remedy = match in_maintenance.first() {
            Some(host) => format!(". First end the maintenance of {host}: `palisade maintenance off {host}`"),
            None if missing_hosts.is_empty() => String::new(),
            None => format!(". First bring back {}", join_with_and(missing_hosts)),
        };
        format!("{until}, {effect}{remedy}")
    }

    pub(in crate::status) fn describe_concern(&self, concern: &ClusterConcern) -> String {
        let until = self.describe_outage_duration();
        match concern {
            ClusterConcern::AlreadyOut(host) => format!("{host} runs no workloads, and the other hosts do not need its vote"),
            ClusterConcern::NotMember(host) => format!(
                "{host} is not a member, and may still run workloads. Run `palisade why {host}` to see what happened"
            ),
            ClusterConcern::LostHostUnconfirmed(host) => {
                format!("{host} is unreachable and not confirmed off. Run `palisade why {host}` for details")
            }
            ClusterConcern::HostUnsettled(host) => format!(
                "{host} is joining, leaving or restarting, or does not reach all members. Try again when the cluster has settled"
            ),
            ClusterConcern::ConfigurationsDiffer => {
                "the hosts have different configurations. Run `palisade push` on the host that has the right one".to_owned()
            }
            ClusterConcern::GraceTooShort => {
                "the other hosts may kill their workloads before they regain quorum. Increase `grace` in [timing]".to_owned()
            }
            ClusterConcern::WorkloadDown(workload) => format!("{workload} is down or does not answer. Run `palisade status` to see why"),
            ClusterConcern::WritesWouldBlock(workload) => format!("writes to {workload} wait {until}, because of `synchronous_strict`"),
            ClusterConcern::NeedsDepartingDisk(workload) => format!(
                "{workload} fails {until}, because it uses the disk of {} in place of its own, which has failed",
                join_with_and(&self.departing_hosts)
            ),
            ClusterConcern::LastInSyncReplica { workload, would_lose_writes } => format!(
                "the last in-sync replica of {workload} is on {}{}",
                join_with_and(&self.departing_hosts),
                if *would_lose_writes { ". Another host would start without the last writes" } else { "" }
            ),
            ClusterConcern::NoQuorumMargin { missing_hosts, in_maintenance } => {
                self.describe_missing_quorum_margin(&until, missing_hosts, in_maintenance)
            }
            ClusterConcern::CannotRejoin(alarm) => alarm.clone(),
            ClusterConcern::HostUnreported(host) => format!(
                "{host} has not reported whether it could join again. Check that its agent is reachable over TCP on its `links`"
            ),
        }
    }
}

impl WorkloadForecast {
    pub(crate) fn new(name: String, starts_on: Option<String>, fate: WorkloadFate) -> Self {
        let problem = match &fate {
            WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_) => None,
            WorkloadFate::LacksMemory => Some(format!(
                "{} has too little memory left for it",
                starts_on.as_deref().unwrap_or_default()
            )),
            WorkloadFate::StartMayFail(warning) => {
                Some(format!("on {}, {warning}", starts_on.as_deref().unwrap_or_default()))
            }
            WorkloadFate::AntiAffinityConflict(competitor) => {
                Some(format!("{competitor} has the same `anti_affinity`, and may take its last host"))
            }
            WorkloadFate::WaitsForDependency(dependency) => {
                Some(format!("it starts after {dependency}, which would not run"))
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
        Self { name, starts_on, problem, fate }
    }

    fn describe(&self) -> String {
        let host = self.starts_on.as_deref().unwrap_or_default();
        match (&self.problem, &self.fate) {
            (Some(reason), _) => reason.clone(),
            (None, WorkloadFate::StartsWithLoss(ms)) => {
                format!("starts on {host}, and may lose the last {} of writes", Duration(*ms))
            }
            (None, _) => format!("starts on {host}"),
        }
    }
}

impl FenceForecast {
    /// Describes how the power devices would switch the host off, or why they could not.
    pub(in crate::status) fn describe(&self) -> String {
        let host = &self.host;
        let fencing_host = self.fenced_by.as_deref().unwrap_or("no host");
        match &self.obstacle {
            None => format!("{fencing_host} powers {host} off with {}", join_with_and(&self.devices)),
            Some(FenceObstacle::DeviceLosesPower) => format!("the fence devices of {host} have no power"),
            Some(FenceObstacle::NoDevice) => {
                format!("no fence device can power {host} off and on. Add a [[device]] for it")
            }
            Some(FenceObstacle::OutOfReach) => {
                format!("no other member can reach the power devices of {host}")
            }
            Some(FenceObstacle::ShadowMode) => "fencing is in shadow mode".to_owned(),
            Some(FenceObstacle::Disarmed) => "fencing is disarmed. To arm it, run `palisade arm`".to_owned(),
            Some(FenceObstacle::BudgetSpent) => match self.budget_free_in_ms {
                Some(ms) => format!(
                    "automatic fencing is paused for another {} min, because a host was fenced recently",
                    ms.div_ceil(60_000)
                ),
                None => "automatic fencing would exceed `budget` in [fencing]".to_owned(),
            },
            Some(FenceObstacle::JournalFailed) => {
                format!("{fencing_host} cannot write its audit log, so it fences no host")
            }
            Some(FenceObstacle::DevicesUnreported) => {
                format!("{fencing_host} has not reported whether it reaches the fence devices of {host}")
            }
            Some(FenceObstacle::DeviceUntested(device)) => {
                format!("{fencing_host} has not tested fence device {device} recently")
            }
            Some(FenceObstacle::DeviceFailedTest(device)) => {
                format!(
                    "fence device {device} does not work from {fencing_host}. Run `palisade check fences` there"
                )
            }
        }
    }

    /// Describes how the host would be confirmed off, including the fallback if its power devices cannot be
    /// used.
    fn describe_proof(&self) -> String {
        let power_description = self.describe();
        let host = &self.host;
        match (&self.obstacle, self.watchdog_bound_ms) {
            (None, _) => power_description,
            (Some(_), Some(ms)) if !self.isolation_suffices => {
                format!(
                    "{power_description}. After {} s, {host} counts as reset by its hardware watchdog",
                    ms.div_ceil(1000)
                )
            }
            (Some(_), _) => format!("{power_description}. {host} is isolated instead"),
        }
    }
}

impl TakeoverObstacle {
    pub(in crate::status) fn describe(&self, host: &str) -> String {
        match self {
            Self::KeptAtSite(site) => {
                format!(
                    "{host} is at the other site, and takes it over only after `palisade site away {site}`"
                )
            }
            Self::Maintenance => format!("{host} is in maintenance"),
            Self::NotMember => format!("{host} is not a member"),
            Self::Drained => format!("{host} is drained"),
            Self::AntiAffinity => format!("{host} runs another workload with the same `anti_affinity`"),
            Self::Refuses(refusal) => format!("{host} {}", refusal.describe()),
            Self::TakeoverFails(reason) => format!("{host} cannot take over ({reason})"),
            Self::ReplicaUnreported => format!("{host} has not reported whether it can take over"),
            Self::BeyondMaxLoss(ms) => format!(
                "{host} could be missing {} s of writes by the time of the failover, which is more than `max_loss`",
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
                format!("First repair {host}. Run `palisade why {host}` to see what happened")
            }
            Self::Drained => format!("First end its drain with `palisade host undrain {host}`"),
            Self::Refuses(_) | Self::TakeoverFails(_) | Self::ReplicaUnreported => {
                format!("Run `palisade status` on {host} for details")
            }
        }
    }
}

impl StartRefusal {
    /// Returns a phrase that completes a sentence whose subject is the refusing host.
    fn describe(self) -> &'static str {
        match self {
            Self::Leaving => "is leaving the cluster",
            Self::Moving => "has just moved it away",
            Self::MayStartWithoutAgent => "may start it without the agent, such as at boot",
            Self::JournalFailed => "cannot write its audit log",
            Self::Drained => "is drained",
            Self::ProbeNotHealthy => "has a failing health probe",
            Self::StorageNotHealthy => "cannot access storage that it needs",
            Self::Unmanaged => "leaves it alone, because it is unmanaged",
            Self::UnsafeConfiguration => "holds it back because of an unsafe setting",
            Self::StateUnknown => "cannot find out whether it runs there",
            Self::ReplicaOutOfSync => "has no in-sync replica",
            Self::NoReadableReplica => "has no replica that is recent enough for `reads_from`",
            Self::FailedTooOften => "has failed to run it too many times",
            Self::MissingPrerequisite => "lacks something that it needs",
            Self::GuestNeedsUnknown => "has not checked its requirements yet",
            Self::LacksMemory => "has too little memory left for it",
            Self::Other => "cannot run it now",
        }
    }
}

/// Joins names into a list for use in a sentence: `a`, `a and b`, or `a, b and c`.
#[must_use]
pub fn join_with_and<T: AsRef<str>>(names: &[T]) -> String {
    join_with_conjunction(names, "and")
}

/// Joins alternatives into a list for use in a sentence: `a`, `a or b`, or `a, b or c`.
#[must_use]
pub fn join_with_or<T: AsRef<str>>(names: &[T]) -> String {
    join_with_conjunction(names, "or")
}

fn join_with_conjunction<T: AsRef<str>>(names: &[T], conjunction: &str) -> String {
    match names {
        [] => "none".to_owned(),
        [only] => only.as_ref().to_owned(),
        [others @ .., last] => {
            let others: Vec<&str> = others.iter().map(AsRef::as_ref).collect();
            format!("{} {conjunction} {}", others.join(", "), last.as_ref())
        }
    }
}
