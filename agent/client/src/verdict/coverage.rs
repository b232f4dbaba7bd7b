//! The losses that are not covered, by the agent's forecast, and the problems that explain them.

use palisade_config::ClusterProbe;
use palisade_core::record::AlarmCode;

use super::{Problem, ProblemTopic};
use crate::status::{CoverageGapCause, Status};
use crate::wording::join_with_and;

/// A host without a quorum has no forecast, and neither has an agent before 0.5.0.
pub(super) fn problems(status: &Status) -> Vec<Problem> {
    let Some(coverage) = status.coverage.as_ref().filter(|_| status.quorate) else { return Vec::new() };
    let problem = |cause, workloads, what: String| {
        Problem::with_topic(ProblemTopic::CoverageGap(cause, workloads), what)
    };
    if coverage.age_ms.is_none() {
        let what = "it is not known yet whether the loss of a host is covered".to_owned();
        return vec![problem(CoverageGapCause::Other, Vec::new(), what)];
    }
    coverage.gaps.iter().map(|gap| problem(gap.cause, gap.workloads.clone(), gap.to_string())).collect()
}

/// Whether the forecast says what this probe says, and more.
pub(super) fn supersedes_probe(status: &Status, probe: ClusterProbe) -> bool {
    let cause = match probe {
        ClusterProbe::FailoverCapacity => CoverageGapCause::NoCapacity,
        ClusterProbe::QuorumMargin => CoverageGapCause::NoQuorum,
        ClusterProbe::FencePaths | ClusterProbe::Witness | ClusterProbe::ConfigurationMatch => return false,
    };
    status.coverage.iter().flat_map(|coverage| &coverage.gaps).any(|gap| gap.cause == cause)
}

/// Puts each loss that is not covered under the problem that explains it, if there is one.
pub(super) fn group_by_cause(problems: Vec<Problem>) -> Vec<Problem> {
    let (gaps, mut all): (Vec<_>, Vec<_>) =
        problems.into_iter().partition(|problem| matches!(problem.topic, ProblemTopic::CoverageGap(..)));
    for gap in gaps {
        match all.iter_mut().find(|cause| explains(&cause.topic, &gap.topic)) {
            Some(cause) => cause.consequences.push(gap),
            None => all.push(gap),
        }
    }
    all
}

fn explains(cause: &ProblemTopic, gap: &ProblemTopic) -> bool {
    use AlarmCode as Code;
    let ProblemTopic::CoverageGap(missing, workloads) = gap else { return false };
    let codes: &[Code] = match missing {
        CoverageGapCause::NoQuorum => &[Code::WitnessSilent, Code::WitnessSlow, Code::WitnessBrokerFailed],
        CoverageGapCause::NoFenceProof => &[
            Code::FencingDisarmed,
            Code::FencingShadowed,
            Code::FencePathFailed,
            Code::DeviceIdentityMismatch,
            Code::DeviceContradicts,
            Code::JournalFailed,
        ],
        CoverageGapCause::FenceBudgetSpent => &[Code::FenceBudgetSpent],
        CoverageGapCause::WorkloadPrerequisite => &[Code::JournalFailed, Code::HostNotArmed],
        CoverageGapCause::Other => &[Code::ConfigurationMismatch],
        CoverageGapCause::MemberUnreported | CoverageGapCause::NoCapacity => &[],
    };
    let is_about = |name: &String| matches!(workloads.as_slice(), [only] if only == name);
    match cause {
        // An agent of version 0.5.0 raises this alarm for the whole host.
        ProblemTopic::Alarm(Code::HostNotArmed, about) if about.workload.is_some() => {
            about.workload.as_ref().is_some_and(is_about)
        }
        ProblemTopic::Alarm(code, about) => {
            codes.contains(code) || about.workload.as_ref().is_some_and(is_about)
        }
        ProblemTopic::Down(names) => names.iter().any(is_about),
        ProblemTopic::CoverageGap(CoverageGapCause::MemberUnreported, _) => {
            matches!(missing, CoverageGapCause::NoQuorum | CoverageGapCause::NoFenceProof)
        }
        ProblemTopic::CoverageGap(..)
        | ProblemTopic::HostMissing(_)
        | ProblemTopic::FailingProbe(_)
        | ProblemTopic::NamedState(_)
        | ProblemTopic::Other => false,
    }
}

/// What runs in a cluster that is well, and what the loss of a host leads to.
#[must_use]
pub fn describe_coverage(status: &Status) -> String {
    let running = match status.workloads.iter().filter(|workload| workload.should_run()).count() {
        1 => "1 workload runs".to_owned(),
        count => format!("{count} workloads run"),
    };
    let members = status.view.len();
    let first = format!("{running} on {members} {}.", if members == 1 { "host" } else { "hosts" });
    let promise = format!("{first} If a host is lost now, its workloads start elsewhere");
    match status
        .coverage
        .as_ref()
        .filter(|_| members > 1)
        .map(|coverage| coverage.manual_failover_workloads.as_slice())
    {
        None => first,
        Some([]) => format!("{promise}."),
        Some(limits) => {
            format!("{promise}. The configuration does not allow that for {}.", join_with_and(limits))
        }
    }
}
