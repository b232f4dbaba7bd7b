//! Whether the loss of any one member is covered: the forecast of each crash, as the verdict needs it.
//!
//! Decides: which objections of the forecast need a person, and which are limits that the configuration has chosen.

use serde::{Deserialize, Serialize};

use super::{
    ClusterConcern, FenceObstacle, Forecast, StartRefusal, Status, TakeoverObstacle, WorkloadFate,
    WorkloadForecast, join_with_and, join_with_or,
};

/// So many different reasons of one gap are told.
const REASONS_MAX: usize = 3;

/// The last forecast of an agent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverCoverage {
    /// The age of the forecast. `None`: there is none for the present members.
    pub age_ms: Option<u64>,
    /// Why the loss of some member is not covered.
    pub gaps: Vec<CoverageGap>,
    /// The running workloads whose configuration rules a failover without an operator out.
    #[serde(rename = "limits")]
    pub manual_failover_workloads: Vec<String>,
}

/// One reason why a loss is not covered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoverageGap {
    /// What is missing.
    pub cause: CoverageGapCause,
    /// The loss of each of these hosts is not covered. For [`CoverageGapCause::MemberUnreported`], these are the hosts that do not report.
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
pub enum CoverageGapCause {
    /// The status of a member.
    #[serde(rename = "unreported")]
    MemberUnreported,
    /// A quorum of the hosts that stay.
    #[serde(rename = "quorum")]
    NoQuorum,
    /// A way to confirm that the host is off.
    #[serde(rename = "proof")]
    NoFenceProof,
    /// A fence within the budget. This ends by itself.
    #[serde(rename = "budget")]
    FenceBudgetSpent,
    /// Something that a member needs for a workload.
    #[serde(rename = "workload")]
    WorkloadPrerequisite,
    /// One more member, or one with more room.
    #[serde(rename = "room")]
    NoCapacity,
    /// Anything else.
    #[serde(other)]
    Other,
}

impl FailoverCoverage {
    /// `predictions` has the crash of each member. `reports` has the status of this host first, then that of each member that has answered.
    #[must_use]
    pub fn from_forecasts(predictions: &[Forecast], reports: &[Status]) -> Self {
        let mut coverage = Self { age_ms: Some(0), ..Self::default() };
        let Some(own) = reports.first().filter(|own| own.hosts.len() > 1) else {
            let workloads = predictions.iter().flat_map(|one| &one.workloads);
            return Self {
                manual_failover_workloads: workloads.map(|one| one.name.clone()).collect(),
                ..coverage
            };
        };
        for host in own.view.iter().filter(|host| reports.iter().all(|report| report.host != **host)) {
            coverage.add(CoverageGapCause::MemberUnreported, host, None, None);
        }
        for prediction in predictions {
            coverage.add_loss(prediction, own, reports);
        }
        coverage
    }

    /// Whether the loss of this member is known to be covered.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        let spoils = |gap: &CoverageGap| {
            gap.cause == CoverageGapCause::MemberUnreported || gap.hosts.iter().any(|one| one == host)
        };
        self.age_ms.is_some() && !self.gaps.iter().any(spoils)
    }

    fn add_loss(&mut self, prediction: &Forecast, own: &Status, reports: &[Status]) {
        let Some(host) = prediction.departing_hosts.first() else { return };
        if !prediction.quorum.is_quorate() {
            self.add(CoverageGapCause::NoQuorum, host, None, Some(prediction.describe_quorum()));
        }
        for fence in prediction.fences.iter().filter(|fence| !fence.would_succeed(prediction.departure)) {
            let is_budget = fence.obstacle == Some(FenceObstacle::BudgetSpent);
            let cause =
                if is_budget { CoverageGapCause::FenceBudgetSpent } else { CoverageGapCause::NoFenceProof };
            self.add(cause, host, None, Some(fence.describe()));
        }
        for workload in prediction.workloads.iter().filter(|workload| !workload.would_recover()) {
            match why_not_taken(workload, reports) {
                Some((cause, why)) => self.add(cause, host, Some(&workload.name), Some(why)),
                None => self.manual_failover_workloads.push(workload.name.clone()),
            }
        }
        let has_two_copies = |name: &str| {
            let copies = own.workload_named(name).and_then(|workload| workload.replication.as_ref());
            copies.is_some_and(|copies| copies.replicas.len() <= 2)
        };
        for concern in prediction.concerns.iter().filter(|concern| concern.is_blocking(prediction.departure))
        {
            match concern {
                // The verdict tells what is down now.
                ClusterConcern::WorkloadDown(_) => {}
                ClusterConcern::WritesWouldBlock(name) if has_two_copies(name) => {
                    self.manual_failover_workloads
                        .extend((!self.manual_failover_workloads.contains(name)).then(|| name.clone()));
                }
                ClusterConcern::WritesWouldBlock(name) | ClusterConcern::NeedsDepartingDisk(name) => {
                    self.add(
                        CoverageGapCause::NoCapacity,
                        host,
                        Some(name),
                        Some(prediction.describe_concern(concern)),
                    );
                }
                ClusterConcern::AlreadyOut(_)
                | ClusterConcern::NotMember(_)
                | ClusterConcern::LostHostUnconfirmed(_)
                | ClusterConcern::HostUnsettled(_)
                | ClusterConcern::ConfigurationsDiffer
                | ClusterConcern::GraceTooShort
                | ClusterConcern::LastInSyncReplica { .. }
                | ClusterConcern::NoQuorumMargin { .. }
                | ClusterConcern::CannotRejoin(_)
                | ClusterConcern::HostUnreported(_) => {
                    self.add(CoverageGapCause::Other, host, None, Some(prediction.describe_concern(concern)));
                }
            }
        }
    }

    /// Hosts share a gap by its cause, and workloads by their reason.
    fn add(
        &mut self,
        cause: CoverageGapCause,
        host: &str,
        workload: Option<&String>,
        reason: Option<String>,
    ) {
        let is_same = |gap: &CoverageGap| {
            gap.cause == cause && (workload.is_none() || gap.reasons.first() == reason.as_ref())
        };
        let at = self.gaps.iter().position(is_same).unwrap_or_else(|| {
            self.gaps.push(CoverageGap {
                cause,
                hosts: Vec::new(),
                workloads: Vec::new(),
                reasons: Vec::new(),
            });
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

impl std::fmt::Display for CoverageGap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (hosts, reasons) = (join_with_or(&self.hosts), self.reasons.join("; "));
        match self.cause {
            CoverageGapCause::MemberUnreported => write!(
                f,
                "no status arrives from {hosts}: a failover cannot be promised without it. Check that TCP reaches the agents on their `links`"
            ),
            CoverageGapCause::NoQuorum => {
                write!(f, "the loss of {hosts} is not covered: the quorum would be lost, because {reasons}")
            }
            CoverageGapCause::WorkloadPrerequisite | CoverageGapCause::NoCapacity => {
                let workloads = join_with_and(&self.workloads);
                write!(f, "the loss of {hosts} is not covered: {workloads} may stay down, because {reasons}")
            }
            CoverageGapCause::NoFenceProof | CoverageGapCause::FenceBudgetSpent | CoverageGapCause::Other => {
                write!(f, "the loss of {hosts} is not covered: {reasons}")
            }
        }
    }
}

/// `None`: the configuration wants it so, or the workload only follows another one.
fn why_not_taken(workload: &WorkloadForecast, reports: &[Status]) -> Option<(CoverageGapCause, String)> {
    let trouble = workload.problem.as_ref()?;
    match &workload.fate {
        WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_) | WorkloadFate::WaitsForDependency(_) => None,
        WorkloadFate::LacksMemory | WorkloadFate::AntiAffinityConflict(_) => {
            Some((CoverageGapCause::NoCapacity, trouble.clone()))
        }
        WorkloadFate::StartMayFail(_) => Some((
            CoverageGapCause::WorkloadPrerequisite,
            format!("{trouble}. If the workload works there all the same, a switchover ends this alarm"),
        )),
        WorkloadFate::Stranded(obstacles) => {
            let told = |(host, obstacle): &(String, TakeoverObstacle)| {
                let report = reports.iter().find(|report| report.host == *host);
                match report
                    .and_then(|report| report.workload_named(&workload.name)?.missing_prerequisite.as_ref())
                {
                    Some(lacks) => format!("on {host}, {lacks}"),
                    None => obstacle.describe(host),
                }
            };
            let faults = || {
                obstacles.iter().filter(|(_, obstacle)| !matches!(obstacle, TakeoverObstacle::KeptAtSite(_)))
            };
            let lacks_room = faults().all(|(_, obstacle)| {
                matches!(
                    obstacle,
                    TakeoverObstacle::Maintenance
                        | TakeoverObstacle::NotMember
                        | TakeoverObstacle::AntiAffinity
                        | TakeoverObstacle::Refuses(StartRefusal::LacksMemory | StartRefusal::Leaving)
                )
            });
            let why =
                faults().take(REASONS_MAX).map(told).reduce(|first, next| format!("{first}, and {next}"))?;
            Some((
                if lacks_room {
                    CoverageGapCause::NoCapacity
                } else {
                    CoverageGapCause::WorkloadPrerequisite
                },
                why,
            ))
        }
    }
}
