//! Decides whether a host's absence is planned, and groups the problems that result from an absence under
//! that absence. An operator then sees one cause instead of many alarms.

use palisade_config::ClusterProbe;
use palisade_core::record::AlarmCode;

use super::outages::Outage;
use super::{ClusterCondition, Problem, ProblemTopic};
use crate::status::{CoverageGapCause, HostState, HostStatus, Status};

/// How long a host that has left the cluster is assumed to be rebooting. A large server spends minutes
/// testing its memory.
const REBOOT_MAX_MS: u64 = 600_000;

/// Returns why `host` is absent, if the absence is planned and not overdue. The text follows the host's name
/// in a sentence.
pub(super) fn planned_absence_reason(host: &HostStatus, status: &Status) -> Option<&'static str> {
    let is_recent = host.heard_ago_ms.is_some_and(|ms| ms < REBOOT_MAX_MS);
    if let Some(remaining_ms) = host.maintenance_remaining_ms {
        return if remaining_ms > 0 { Some("is in maintenance") } else { None };
    }
    let is_drill_target =
        status.budget_exemption.as_ref().is_some_and(|exemption| exemption.host == host.name);
    if is_drill_target {
        Some("is down for a drill")
    } else if is_recent && (host.has_left || host.state == HostState::Left) {
        Some("has left the cluster, probably to reboot. This becomes an alarm after 10 min")
    } else if is_recent && host.state == HostState::Away {
        Some("is restarting its agent")
    } else {
        None
    }
}

/// Whether `consequence` goes without saying, because `cause` reports an outage or an absent host.
pub(super) fn is_implied(consequence: &Problem, cause: &Problem) -> bool {
    const ABSENCES: [AlarmCode; 2] = [AlarmCode::HostInMaintenance, AlarmCode::HostDrained];
    const IMPLIED: [AlarmCode; 4] = [
        AlarmCode::FencePathFailed,
        AlarmCode::LinkSilent,
        AlarmCode::ProbeFailed,
        AlarmCode::ReplicaMissing,
    ];
    // Outages and missing hosts have no code.
    if cause.code.is_some_and(|code| !ABSENCES.contains(&code)) {
        return false;
    }
    if consequence.code == Some(AlarmCode::HostLossNotCovered) {
        // Fewer hosts obviously mean fewer votes and less room, but not that fencing is paused or broken.
        // During an outage, the next failure can wait until this one is resolved.
        return cause.condition == ClusterCondition::Down
            || matches!(consequence.gap, Some(CoverageGapCause::NoQuorum | CoverageGapCause::NoCapacity));
    }
    consequence.code.is_some_and(|code| IMPLIED.contains(&code))
}

/// Combines outages and alarms into one list. An alarm that results from a host's absence becomes a
/// consequence of the problem that reports the absence.
pub(super) fn group_by_cause(
    outages: Vec<Outage<'_>>,
    alarms: Vec<Problem>,
    status: &Status,
) -> Vec<Problem> {
    let mut causes = Vec::new();
    for outage in outages {
        let topic = ProblemTopic::Down(outage.title_names);
        causes.push(Problem { topic, absent_hosts: outage.lost_hosts, ..outage.problem });
    }

    let mut consequences = Vec::new();
    for alarm in alarms {
        if let Some(host) = absent_host(&alarm, status) {
            consequences.push((host, alarm));
        } else {
            let absent_hosts = host_reported_absent(&alarm).into_iter().collect();
            causes.push(Problem { absent_hosts, ..alarm });
        }
    }

    for (host, problem) in consequences {
        match causes.iter_mut().find(|cause| cause.absent_hosts.contains(&host.name)) {
            Some(cause) => cause.consequences.push(problem),
            None => causes.push(problem),
        }
    }
    causes
}

/// Returns the host that `problem` reports as missing, in maintenance or drained.
fn host_reported_absent(problem: &Problem) -> Option<String> {
    match &problem.topic {
        ProblemTopic::HostMissing(host) => Some(host.clone()),
        ProblemTopic::Alarm(AlarmCode::HostInMaintenance | AlarmCode::HostDrained, subject) => {
            subject.host.clone()
        }
        ProblemTopic::Alarm(..)
        | ProblemTopic::Down(_)
        | ProblemTopic::FailingProbe(_)
        | ProblemTopic::CoverageGap(..)
        | ProblemTopic::NamedState(_)
        | ProblemTopic::Other => None,
    }
}

/// Returns the host whose absence has caused `problem`, if there is one.
pub(super) fn absent_host<'a>(problem: &Problem, status: &'a Status) -> Option<&'a HostStatus> {
    if !status.quorate {
        return None;
    }
    let is_absent = |host: &&HostStatus| host.state != HostState::Member && host.name != status.host;
    let mut absent_hosts = status.hosts.iter().filter(is_absent);
    match &problem.topic {
        ProblemTopic::Alarm(AlarmCode::ReplicaMissing, subject) => {
            let replication = status.workload_named(subject.workload.as_ref()?)?.replication.as_ref()?;
            let has_lagging_member = replication.replicas.iter().any(|replica| {
                !replica.is_in_sync && !replica.is_primary() && status.view.contains(&replica.host)
            });
            if has_lagging_member {
                return None;
            }
            absent_hosts.find(|host| replication.replica_on(&host.name).is_some())
        }
        ProblemTopic::Alarm(AlarmCode::LinkSilent, subject) => {
            absent_hosts.find(|host| subject.host.as_ref() == Some(&host.name))
        }
        // During planned work, a host's fence device may be unplugged along with the host. While workloads
        // wait for the host to be fenced, their outage reports the device's error. At any other time, a
        // failure of the device is a separate problem.
        ProblemTopic::Alarm(AlarmCode::FencePathFailed, subject) => {
            let path =
                status.fence_paths.iter().find(|path| subject.device.as_ref() == Some(&path.device))?;
            let host = absent_hosts.find(|host| host.name == path.fenced_host)?;
            let blocks_failover = host.fence_delay_remaining_ms.is_none()
                && status.workloads.iter().any(|workload| workload.awaits_fencing_of.contains(&host.name));
            if blocks_failover || planned_absence_reason(host, status).is_some() { Some(host) } else { None }
        }
        ProblemTopic::FailingProbe(name) if name == ClusterProbe::QuorumMargin.label() => absent_hosts.next(),
        // A coverage gap means that workloads would stay down if a host were lost. These two kinds are caused
        // by a host that is present, so no absence explains them.
        ProblemTopic::CoverageGap(
            CoverageGapCause::WorkloadPrerequisite | CoverageGapCause::MemberUnreported,
            _,
        ) => None,
        // A host that is entering maintenance still counts as a member for a moment.
        ProblemTopic::CoverageGap(..) => absent_hosts
            .next()
            .or_else(|| status.hosts.iter().find(|host| host.maintenance_remaining_ms.is_some())),
        ProblemTopic::FailingProbe(name) if name == ClusterProbe::FailoverCapacity.label() => {
            absent_hosts.next().or_else(|| status.hosts.iter().find(|host| host.drained))
        }
        ProblemTopic::Alarm(..)
        | ProblemTopic::FailingProbe(_)
        | ProblemTopic::Down(_)
        | ProblemTopic::HostMissing(_)
        | ProblemTopic::NamedState(_)
        | ProblemTopic::Other => None,
    }
}
