//! Whether the loss of any one member is covered: the forecast of each crash, as the verdict needs it.
//!
//! Decides: which objections of the forecast need a person, and which are limits that the configuration has chosen.

use serde::{Deserialize, Serialize};

use super::{
    Concern, Fate, FenceObstacle, Obstacle, PredictedWorkload, Prediction, StartRefusal, Status, all_of,
    one_of,
};

/// So many different reasons of one gap are told.
const REASONS_MAX: usize = 3;

/// The last forecast of an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The age of the forecast. `None`: there is none for the present members.
    pub age_ms: Option<u64>,
    /// Why the loss of some member is not covered.
    pub gaps: Vec<Gap>,
    /// The running workloads whose configuration rules a failover without an operator out.
    pub limits: Vec<String>,
}

/// One reason why a loss is not covered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    /// What is missing.
    pub cause: GapCause,
    /// The loss of each of these hosts is not covered. For [`GapCause::Unreported`], these are the hosts that do not report.
    pub hosts: Vec<String>,
    /// The workloads that would not run, if the cause concerns only some.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<String>,
    /// The reasons, in words.
    pub reasons: Vec<String>,
}

/// What is missing for a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GapCause {
    /// The status of a member.
    Unreported,
    /// A quorum of the hosts that stay.
    Quorum,
    /// A way to confirm that the host is off.
    Proof,
    /// A fence within the budget. This ends by itself.
    Budget,
    /// Something that a member needs for a workload.
    Workload,
    /// One more member, or one with more room.
    Room,
    /// Anything else.
    #[serde(other)]
    Cluster,
}

impl Coverage {
    /// `predictions` has the crash of each member. `reports` has the status of this host first, then that of each member that has answered.
    #[must_use]
    pub fn of(predictions: &[Prediction], reports: &[Status]) -> Self {
        let mut coverage = Self { age_ms: Some(0), ..Self::default() };
        let Some(own) = reports.first().filter(|own| own.hosts.len() > 1) else {
            let workloads = predictions.iter().flat_map(|one| &one.workloads);
            return Self { limits: workloads.map(|one| one.name.clone()).collect(), ..coverage };
        };
        for host in own.view.iter().filter(|host| reports.iter().all(|report| report.host != **host)) {
            coverage.add(GapCause::Unreported, host, None, None);
        }
        for prediction in predictions {
            coverage.add_loss(prediction, own, reports);
        }
        coverage
    }

    /// Whether the loss of this member is known to be covered.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        let spoils = |gap: &Gap| gap.cause == GapCause::Unreported || gap.hosts.iter().any(|one| one == host);
        self.age_ms.is_some() && !self.gaps.iter().any(spoils)
    }

    fn add_loss(&mut self, prediction: &Prediction, own: &Status, reports: &[Status]) {
        let Some(host) = prediction.hosts.first() else { return };
        if !prediction.quorum.holds() {
            self.add(GapCause::Quorum, host, None, Some(prediction.quorum_in_words()));
        }
        for fence in prediction.fences.iter().filter(|fence| !fence.holds(prediction.departure)) {
            let is_budget = fence.obstacle == Some(FenceObstacle::Budget);
            let cause = if is_budget { GapCause::Budget } else { GapCause::Proof };
            self.add(cause, host, None, Some(fence.in_words()));
        }
        for workload in prediction.workloads.iter().filter(|workload| !workload.holds()) {
            match why_not_taken(workload, reports) {
                Some((cause, why)) => self.add(cause, host, Some(&workload.name), Some(why)),
                None => self.limits.push(workload.name.clone()),
            }
        }
        let has_two_copies = |name: &str| {
            let copies = own.workload_named(name).and_then(|workload| workload.copies.as_ref());
            copies.is_some_and(|copies| copies.hosts.len() <= 2)
        };
        for concern in prediction.concerns.iter().filter(|concern| concern.objects(prediction.departure)) {
            match concern {
                // The verdict tells what is down now.
                Concern::Down(_) => {}
                Concern::WritesWait(name) if has_two_copies(name) => {
                    self.limits.extend((!self.limits.contains(name)).then(|| name.clone()));
                }
                Concern::WritesWait(name) | Concern::NeedsDisk(name) => {
                    self.add(GapCause::Room, host, Some(name), Some(prediction.concern_in_words(concern)));
                }
                Concern::AlreadyOut(_)
                | Concern::NotMember(_)
                | Concern::Unconfirmed(_)
                | Concern::Unsettled(_)
                | Concern::ConfigurationsDiffer
                | Concern::GraceTooShort
                | Concern::LastCopy { .. }
                | Concern::NoMargin { .. }
                | Concern::CannotRejoin(_)
                | Concern::Unreported(_) => {
                    self.add(GapCause::Cluster, host, None, Some(prediction.concern_in_words(concern)));
                }
            }
        }
    }

    /// Hosts share a gap by its cause, and workloads by their reason.
    fn add(&mut self, cause: GapCause, host: &str, workload: Option<&String>, reason: Option<String>) {
        let is_same =
            |gap: &Gap| gap.cause == cause && (workload.is_none() || gap.reasons.first() == reason.as_ref());
        let at = self.gaps.iter().position(is_same).unwrap_or_else(|| {
            self.gaps.push(Gap { cause, hosts: Vec::new(), workloads: Vec::new(), reasons: Vec::new() });
            self.gaps.len() - 1
        });
        let Some(gap) = self.gaps.get_mut(at) else { return };
        let add = |all: &mut Vec<String>, one: Option<String>| {
            let new = one.filter(|one| !all.contains(one));
            all.extend(new);
        };
        add(&mut gap.hosts, Some(host.to_owned()));
        add(&mut gap.workloads, workload.cloned());
        add(&mut gap.reasons, reason);
        gap.reasons.truncate(REASONS_MAX);
    }
}

impl std::fmt::Display for Gap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (hosts, reasons) = (one_of(&self.hosts), self.reasons.join("; "));
        match self.cause {
            GapCause::Unreported => write!(
                f,
                "no status arrives from {hosts}: a failover cannot be promised without it. Check that TCP reaches the agents on their `links`"
            ),
            GapCause::Quorum => {
                write!(f, "the loss of {hosts} is not covered: the quorum would be lost, because {reasons}")
            }
            GapCause::Workload | GapCause::Room => {
                let workloads = all_of(&self.workloads);
                write!(f, "the loss of {hosts} is not covered: {workloads} may stay down, because {reasons}")
            }
            GapCause::Proof | GapCause::Budget | GapCause::Cluster => {
                write!(f, "the loss of {hosts} is not covered: {reasons}")
            }
        }
    }
}

/// `None`: the configuration wants it so, or the workload only follows another one.
fn why_not_taken(workload: &PredictedWorkload, reports: &[Status]) -> Option<(GapCause, String)> {
    let trouble = workload.trouble.as_ref()?;
    match &workload.fate {
        Fate::Starts | Fate::StartsWithLoss(_) | Fate::Waits(_) => None,
        Fate::LacksMemory | Fate::Contested(_) => Some((GapCause::Room, trouble.clone())),
        Fate::InDoubt(_) => Some((
            GapCause::Workload,
            format!("{trouble}. If the workload works there all the same, a switchover ends this alarm"),
        )),
        Fate::Stranded(obstacles) => {
            let told = |(host, obstacle): &(String, Obstacle)| {
                let report = reports.iter().find(|report| report.host == *host);
                match report.and_then(|report| report.workload_named(&workload.name)?.lacks.as_ref()) {
                    Some(lacks) => format!("on {host}, {lacks}"),
                    None => obstacle.in_words(host),
                }
            };
            let faults = || obstacles.iter().filter(|(_, obstacle)| !matches!(obstacle, Obstacle::KeptAt(_)));
            let lacks_room = faults().all(|(_, obstacle)| {
                matches!(
                    obstacle,
                    Obstacle::Maintenance
                        | Obstacle::NotMember
                        | Obstacle::AntiAffinity
                        | Obstacle::Refuses(StartRefusal::Memory | StartRefusal::Leaving)
                )
            });
            let why =
                faults().take(REASONS_MAX).map(told).reduce(|first, next| format!("{first}, and {next}"))?;
            Some((if lacks_room { GapCause::Room } else { GapCause::Workload }, why))
        }
    }
}
