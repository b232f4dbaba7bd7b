//! Summarises whether the cluster would survive the crash of any one member.
//!
//! A [`Forecast`] predicts the effect of one crash. The loss of a host is *covered* if all its workloads
//! would recover without an operator. This module groups the problems from all forecasts into *gaps*, which
//! an operator should fix. Limitations that follow from the chosen configuration are listed separately.

use serde::{Deserialize, Serialize};

use super::{
    ClusterConcern, FenceObstacle, Forecast, StartRefusal, Status, TakeoverObstacle, WorkloadFate,
    WorkloadForecast, join_with_and, join_with_or,
};

/// The maximum number of reasons that are listed for one gap.
const MAX_REASONS: usize = 3;

/// The summary of an agent's latest forecasts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailoverCoverage {
    /// The age of the forecasts. `None` if there are none for the current members.
    pub age_ms: Option<u64>,
    /// The problems that would prevent a failover.
    pub gaps: Vec<CoverageGap>,
    /// The running workloads whose configuration does not allow an automatic failover.
    #[serde(rename = "limits")]
    pub manual_failover_workloads: Vec<String>,
}

/// A problem that would prevent a failover after the loss of certain hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoverageGap {
    /// The kind of problem.
    pub cause: CoverageGapCause,
    /// The hosts whose loss is not covered. For [`CoverageGapCause::MemberUnreported`], these are the hosts
    /// whose status is missing.
    pub hosts: Vec<String>,
    /// The workloads that would stay down, if the problem affects only some of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workloads: Vec<String>,
    /// Explanations for the operator.
    pub reasons: Vec<String>,
}

/// The kind of problem that would prevent a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CoverageGapCause {
    /// A member has not reported its status, so the forecast is incomplete.
    #[serde(rename = "unreported")]
    MemberUnreported,
    /// The remaining hosts would have no quorum.
    #[serde(rename = "quorum")]
    NoQuorum,
    /// The remaining hosts could not confirm that the lost host is off.
    #[serde(rename = "proof")]
    NoFenceProof,
    /// The limit on the number of fences within a period has been reached. This resolves itself over time.
    #[serde(rename = "budget")]
    FenceBudgetSpent,
    /// A remaining host lacks something that a workload needs.
    #[serde(rename = "workload")]
    WorkloadPrerequisite,
    /// There are too few remaining hosts, or they have too little capacity.
    #[serde(rename = "room")]
    NoCapacity,
    /// Any other problem, including a code from a later release.
    #[serde(other)]
    Other,
}

impl FailoverCoverage {
    /// Summarises `forecasts`, which has one entry for the crash of each member.
    ///
    /// `reports` must start with this host's status, followed by that of each member that has answered.
    #[must_use]
    pub fn from_forecasts(forecasts: &[Forecast], reports: &[Status]) -> Self {
        let mut coverage = Self { age_ms: Some(0), ..Self::default() };
        let Some(own_status) = reports.first().filter(|status| status.hosts.len() > 1) else {
            // A cluster with a single host is not expected to fail over.
            let workloads = forecasts.iter().flat_map(|forecast| &forecast.workloads);
            coverage.manual_failover_workloads = workloads.map(|workload| workload.name.clone()).collect();
            return coverage;
        };
        for host in &own_status.view {
            let has_reported = reports.iter().any(|report| report.host == *host);
            if !has_reported {
                coverage.add_gap(CoverageGapCause::MemberUnreported, host, None, None);
            }
        }
        for forecast in forecasts {
            coverage.add_forecast(forecast, own_status, reports);
        }
        coverage
    }

    /// Whether the loss of `host` is known to be covered.
    #[must_use]
    pub fn covers(&self, host: &str) -> bool {
        let affects_host = |gap: &CoverageGap| {
            gap.cause == CoverageGapCause::MemberUnreported || gap.hosts.iter().any(|name| name == host)
        };
        self.age_ms.is_some() && !self.gaps.iter().any(affects_host)
    }

    fn add_forecast(&mut self, forecast: &Forecast, own_status: &Status, reports: &[Status]) {
        let Some(host) = forecast.departing_hosts.first() else { return };
        if !forecast.quorum.is_quorate() {
            self.add_gap(CoverageGapCause::NoQuorum, host, None, Some(forecast.describe_quorum()));
        }
        for fence in forecast.fences.iter().filter(|fence| !fence.would_succeed(forecast.departure)) {
            let cause = if fence.obstacle == Some(FenceObstacle::BudgetSpent) {
                CoverageGapCause::FenceBudgetSpent
            } else {
                CoverageGapCause::NoFenceProof
            };
            self.add_gap(cause, host, None, Some(fence.describe()));
        }
        for workload in forecast.workloads.iter().filter(|workload| !workload.would_recover()) {
            match find_workload_gap(workload, reports) {
                Some((cause, reason)) => self.add_gap(cause, host, Some(&workload.name), Some(reason)),
                None => self.manual_failover_workloads.push(workload.name.clone()),
            }
        }
        for concern in forecast.concerns.iter().filter(|concern| concern.is_blocking(forecast.departure)) {
            self.add_concern(concern, host, forecast, own_status);
        }
    }

    fn add_concern(
        &mut self,
        concern: &ClusterConcern,
        host: &str,
        forecast: &Forecast,
        own_status: &Status,
    ) {
        match concern {
            // A workload that is already down is a current fault, which is reported elsewhere.
            ClusterConcern::WorkloadDown(_) => {}
            // The `synchronous_strict` setting blocks writes while there is no standby. With only two
            // replicas, the operator has therefore chosen that losing one of them blocks writes.
            ClusterConcern::WritesWouldBlock(workload) if has_at_most_two_replicas(own_status, workload) => {
                if !self.manual_failover_workloads.contains(workload) {
                    self.manual_failover_workloads.push(workload.clone());
                }
            }
            ClusterConcern::WritesWouldBlock(workload) | ClusterConcern::NeedsDepartingDisk(workload) => {
                let reason = forecast.describe_concern(concern);
                self.add_gap(CoverageGapCause::NoCapacity, host, Some(workload), Some(reason));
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
                self.add_gap(CoverageGapCause::Other, host, None, Some(forecast.describe_concern(concern)));
            }
        }
    }

    /// Adds a problem to the gap with the same cause, or creates that gap. If the problem concerns a
    /// workload, the gap must also have the same reason.
    fn add_gap(
        &mut self,
        cause: CoverageGapCause,
        host: &str,
        workload: Option<&str>,
        reason: Option<String>,
    ) {
        let is_same_gap = |gap: &CoverageGap| {
            gap.cause == cause && (workload.is_none() || gap.reasons.first() == reason.as_ref())
        };
        let index = match self.gaps.iter().position(is_same_gap) {
            Some(index) => index,
            None => {
                self.gaps.push(CoverageGap {
                    cause,
                    hosts: Vec::new(),
                    workloads: Vec::new(),
                    reasons: Vec::new(),
                });
                self.gaps.len() - 1
            }
        };
        let Some(gap) = self.gaps.get_mut(index) else { return };
        push_unique(&mut gap.hosts, host.to_owned());
        if let Some(workload) = workload {
            push_unique(&mut gap.workloads, workload.to_owned());
        }
        if let Some(reason) = reason {
            push_unique(&mut gap.reasons, reason);
        }
        gap.reasons.truncate(MAX_REASONS);
    }
}

impl std::fmt::Display for CoverageGap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let hosts = join_with_or(&self.hosts);
        let reasons = self.reasons.join("; ");
        match self.cause {
            CoverageGapCause::MemberUnreported => write!(
                f,
                "no status arrives from {hosts}, so it is unknown whether a failover would work. Check that the agents can reach each other over TCP on their `links`"
            ),
            CoverageGapCause::NoQuorum => {
                write!(f, "if {hosts} fails, the cluster loses quorum, because {reasons}")
            }
            CoverageGapCause::WorkloadPrerequisite | CoverageGapCause::NoCapacity => {
                let workloads = join_with_and(&self.workloads);
                write!(f, "if {hosts} fails, {workloads} may stay down, because {reasons}")
            }
            CoverageGapCause::FenceBudgetSpent => write!(
                f,
                "{reasons}. Until then, if {hosts} hangs, its workloads do not fail over automatically. No action is needed"
            ),
            CoverageGapCause::NoFenceProof | CoverageGapCause::Other => {
                write!(f, "if {hosts} fails, failover may not work: {reasons}")
            }
        }
    }
}

fn push_unique(list: &mut Vec<String>, item: String) {
    if !list.contains(&item) {
        list.push(item);
    }
}

fn has_at_most_two_replicas(status: &Status, workload: &str) -> bool {
    let replication = status.workload_named(workload).and_then(|workload| workload.replication.as_ref());
    replication.is_some_and(|replication| replication.replicas.len() <= 2)
}

/// Returns the kind of problem that would keep `workload` from recovering, and an explanation.
///
/// Returns `None` if there is nothing to fix, because the configuration rules out a failover or the workload
/// is only waiting for a workload that it depends on.
fn find_workload_gap(workload: &WorkloadForecast, reports: &[Status]) -> Option<(CoverageGapCause, String)> {
    let problem = workload.problem.as_ref()?;
    match &workload.fate {
        WorkloadFate::Starts | WorkloadFate::StartsWithLoss(_) | WorkloadFate::WaitsForDependency(_) => None,
        WorkloadFate::LacksMemory | WorkloadFate::AntiAffinityConflict(_) => {
            Some((CoverageGapCause::NoCapacity, problem.clone()))
        }
        WorkloadFate::StartMayFail(_) => Some((
            CoverageGapCause::WorkloadPrerequisite,
            format!("{problem}. If the workload does work there, run a switchover to clear this alarm"),
        )),
        WorkloadFate::Stranded(obstacles) => find_stranded_workload_gap(&workload.name, obstacles, reports),
    }
}

/// Returns the kind of problem and an explanation for a workload that no other host could take over. Returns
/// `None` if the workload is deliberately configured that way. `obstacles` has one entry for each other host
/// that is configured for the workload.
fn find_stranded_workload_gap(
    workload: &str,
    obstacles: &[(String, TakeoverObstacle)],
    reports: &[Status],
) -> Option<(CoverageGapCause, String)> {
    // Keeping a workload at one site is a deliberate setting, not a fault.
    let faults =
        || obstacles.iter().filter(|(_, obstacle)| !matches!(obstacle, TakeoverObstacle::KeptAtSite(_)));
    let cause = if faults().all(|(_, obstacle)| is_lack_of_capacity(obstacle)) {
        CoverageGapCause::NoCapacity
    } else {
        CoverageGapCause::WorkloadPrerequisite
    };
    let reason = faults()
        .take(MAX_REASONS)
        .map(|(host, obstacle)| match missing_prerequisite(reports, host, workload) {
            Some(missing) => format!("on {host}, {missing}"),
            None => obstacle.describe(host),
        })
        .reduce(|first, next| format!("{first}, and {next}"))?;
    Some((cause, reason))
}

fn is_lack_of_capacity(obstacle: &TakeoverObstacle) -> bool {
    matches!(
        obstacle,
        TakeoverObstacle::Maintenance
            | TakeoverObstacle::NotMember
            | TakeoverObstacle::AntiAffinity
            | TakeoverObstacle::Refuses(StartRefusal::LacksMemory | StartRefusal::Leaving)
    )
}

/// Returns the prerequisite of `workload` that is missing on `host`, according to that host's own report.
fn missing_prerequisite<'a>(reports: &'a [Status], host: &str, workload: &str) -> Option<&'a str> {
    let report = reports.iter().find(|report| report.host == host)?;
    report.workload_named(workload)?.missing_prerequisite.as_deref()
}
