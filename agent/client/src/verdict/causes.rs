//! Which absences are planned, and which problems only follow from the absence of a host.

use palisade_config::ClusterProbe;
use palisade_core::record::AlarmCode;

use super::outages::Outage;
use super::{Problem, ProblemTopic};
use crate::status::{CoverageGapCause, HostState, HostStatus, Status};

/// For so long, a host that has left the cluster counts as rebooting. A large server tests its memory for minutes.
const REBOOT_MS: u64 = 600_000;

/// Why the host is away, if an operator has wanted that, and it has not lasted too long.
pub(super) fn planned_absence_reason(host: &HostStatus, status: &Status) -> Option<&'static str> {
    let is_recent = host.heard_ago_ms.is_some_and(|ms| ms < REBOOT_MS);
    match () {
        () if host.maintenance_remaining_ms.is_some() => {
            (host.maintenance_remaining_ms > Some(0)).then_some("is in maintenance")
        }
        () if status.budget_exemption.as_ref().is_some_and(|exempt| exempt.host == host.name) => {
            Some("is away for a drill")
        }
        () if (host.has_left || host.state == HostState::Left) && is_recent => {
            Some("has left the cluster, as for a reboot. This becomes an alarm after 10 min")
        }
        () if host.state == HostState::Away && is_recent => Some("restarts its agent"),
        () => None,
    }
}

/// The outages and the alarms, each consequence under its cause.
pub(super) fn group_by_cause(
    outages: Vec<Outage<'_>>,
    alarms: Vec<Problem>,
    status: &Status,
) -> Vec<Problem> {
    let outages = outages.into_iter().map(|outage| {
        (outage.lost_hosts, Problem { topic: ProblemTopic::Down(outage.title_names), ..outage.problem })
    });
    let (follows, alarms): (Vec<_>, Vec<_>) =
        alarms.into_iter().partition(|alarm| absent_host(alarm, status).is_some());
    let mut causes: Vec<(Vec<String>, Problem)> = outages
        .chain(alarms.into_iter().map(|alarm| (told_host(&alarm).into_iter().collect(), alarm)))
        .collect();
    for problem in follows {
        let host = absent_host(&problem, status);
        match causes.iter_mut().find(|(hosts, _)| host.is_some_and(|host| hosts.contains(&host.name))) {
            Some((_, cause)) => cause.consequences.push(problem),
            None => causes.push((Vec::new(), problem)),
        }
    }
    causes.into_iter().map(|(_, problem)| problem).collect()
}

/// The host of which this problem says that it is missing, in maintenance or drained.
fn told_host(problem: &Problem) -> Option<String> {
    match &problem.topic {
        ProblemTopic::HostMissing(host) => Some(host.clone()),
        ProblemTopic::Alarm(AlarmCode::HostInMaintenance | AlarmCode::HostDrained, about) => {
            about.host.clone()
        }
        ProblemTopic::Alarm(..)
        | ProblemTopic::Down(_)
        | ProblemTopic::FailingProbe(_)
        | ProblemTopic::CoverageGap(..)
        | ProblemTopic::NamedState(_)
        | ProblemTopic::Other => None,
    }
}

/// The host without which there would be no such problem.
pub(super) fn absent_host<'a>(problem: &Problem, status: &'a Status) -> Option<&'a HostStatus> {
    let is_absent = |host: &&HostStatus| host.state != HostState::Member && host.name != status.host;
    let mut absent = status.hosts.iter().filter(is_absent);
    match &problem.topic {
        _ if !status.quorate => None,
        ProblemTopic::Alarm(AlarmCode::ReplicaMissing, about) => {
            let copies = status.workload_named(about.workload.as_ref()?)?.replication.as_ref()?;
            let mut incomplete = copies.replicas.iter().filter(|copy| !copy.is_in_sync && !copy.is_primary());
            let has_other_cause = incomplete.any(|copy| status.view.contains(&copy.host));
            absent.find(|host| copies.replica_on(&host.name).is_some()).filter(|_| !has_other_cause)
        }
        ProblemTopic::Alarm(AlarmCode::LinkSilent, about) => {
            absent.find(|host| about.host.as_ref() == Some(&host.name))
        }
        // The fence device of a lost host is needed now. That of a host on the workbench may have no power.
        ProblemTopic::Alarm(AlarmCode::FencePathFailed, about) => {
            let path = status.fence_paths.iter().find(|path| about.device.as_ref() == Some(&path.device))?;
            absent
                .find(|host| host.name == path.fenced_host && planned_absence_reason(host, status).is_some())
        }
        ProblemTopic::FailingProbe(name) if name == ClusterProbe::QuorumMargin.label() => absent.next(),
        // A member that cannot start a workload needs a person, whichever other host is away.
        ProblemTopic::CoverageGap(
            CoverageGapCause::WorkloadPrerequisite | CoverageGapCause::MemberUnreported,
            _,
        ) => None,
        // A member is unsettled for a moment on its way into maintenance.
        ProblemTopic::CoverageGap(..) => {
            absent.next().or_else(|| status.hosts.iter().find(|host| host.maintenance_remaining_ms.is_some()))
        }
        ProblemTopic::FailingProbe(name) if name == ClusterProbe::FailoverCapacity.label() => {
            absent.next().or_else(|| status.hosts.iter().find(|host| host.drained))
        }
        ProblemTopic::Alarm(..)
        | ProblemTopic::FailingProbe(_)
        | ProblemTopic::Down(_)
        | ProblemTopic::HostMissing(_)
        | ProblemTopic::NamedState(_)
        | ProblemTopic::Other => None,
    }
}
