//! Decides whether a problem that is no longer observed has really ended. This module does no I/O.
//!
//! A problem also disappears from view when the only host that knows about it reboots or does not answer,
//! when it is listed under another problem, or when a broken service has been restarted and has not failed
//! its check yet. A coverage gap disappears when its damaged spare host leaves, although the workload is no
//! safer. Operators must not be told that such a problem is over.

use std::collections::BTreeSet;

use palisade_client::Status;
use palisade_client::notices::{NoticeProblem, Notices};
use palisade_client::status::{CoverageGap, CoverageGapCause, WorkloadStatus};

use super::incidents;
use super::problems::GAP_KEY_PREFIX;

/// What one poll has learned about the cluster, apart from the problems to report.
#[derive(Default)]
pub(super) struct RecoveryEvidence {
    /// The status of this host, followed by those of the other members that have answered.
    pub(super) statuses: Vec<Status>,
    /// The keys of the problems that still exist, but are listed as consequences of other problems.
    pub(super) consequence_keys: BTreeSet<String>,
}

impl RecoveryEvidence {
    /// Whether the absence of `problem` means that it is over. The workloads of an outage recover one by one,
    /// so `workload` names the one in question.
    pub(super) fn shows_recovery(&self, problem: &NoticeProblem, workload: Option<&str>) -> bool {
        let Some(local_status) = self.statuses.first() else { return false };
        if let Some(workload) = workload {
            return self.has_outage_ended(workload, local_status);
        }
        if let Some(gap) = problem.key.strip_prefix(GAP_KEY_PREFIX) {
            let first_workload = gap.split_once(' ').map_or("", |(_, name)| name);
            if !is_failover_covered(first_workload, local_status) {
                return false;
            }
        }
        !self.consequence_keys.contains(&problem.key)
            && affected_host(problem, local_status).is_none_or(|host| self.status_of(host).is_some())
    }

    fn has_outage_ended(&self, name: &str, local_status: &Status) -> bool {
        let Some(workload) = local_status.workload_named(name) else { return true };
        if !workload.should_run() || workload.unmanaged_remaining_ms.is_some() {
            return true;
        }
        // Only the host that runs a workload knows whether it answers.
        workload
            .running_host()
            .and_then(|host| self.status_of(host)?.workload_named(name))
            .is_some_and(|on_its_host| !on_its_host.is_unresponsive())
    }

    fn status_of(&self, host: &str) -> Option<&Status> {
        self.statuses.iter().find(|status| status.host == host)
    }
}

/// Whether there is a current forecast, and it has no gap of any cause for the workload `name`. The name is
/// empty for a gap that concerns all workloads.
fn is_failover_covered(name: &str, status: &Status) -> bool {
    let Some(coverage) = &status.coverage else { return true };
    if coverage.age_ms.is_none() {
        return false;
    }
    let Some(workload) = status.workload_named(name) else { return true };

    // The forecast has no details about the workload if a member has not answered, or if the absence of a host
    // would leave the others without quorum.
    let is_any_host_absent = status.view.len() < status.hosts.len();
    let may_concern_workload = |gap: &CoverageGap| {
        gap.workloads.contains(&workload.name)
            || gap.cause == CoverageGapCause::MemberUnreported
            || (gap.cause == CoverageGapCause::NoQuorum && is_any_host_absent)
    };
    !workload.is_down() && !coverage.gaps.iter().any(may_concern_workload)
}

/// Returns the hosts whose statuses are needed to resolve the open problems in `notices`.
pub(super) fn hosts_to_query<'a>(notices: &Notices, status: &'a Status) -> BTreeSet<&'a str> {
    let mut hosts = BTreeSet::new();
    for problem in notices.all.iter().flat_map(|notice| &notice.problems).filter(|problem| !problem.is_over) {
        hosts.extend(affected_host(problem, status));
        for name in incidents::down_workloads(problem) {
            hosts.extend(status.workload_named(name).and_then(WorkloadStatus::running_host));
        }
    }
    hosts
}

/// Returns the host that has reported `problem` about itself, unless that host has been removed from the
/// cluster.
fn affected_host<'a>(problem: &NoticeProblem, status: &'a Status) -> Option<&'a str> {
    let id = problem.affected_host_id?;
    status.hosts.iter().find(|host| host.id == id).map(|host| host.name.as_str())
}

#[cfg(test)]
mod tests {
    use palisade_client::notices::NotifyEvent;
    use palisade_client::status::{CheckState, CheckStatus, FailoverCoverage, HostStatus};

    use super::*;
    use crate::notify::incidents::ObservedProblem;

    /// Returns the status of `host` in a cluster of a and b, in which db runs on b.
    fn status(host: &str) -> Status {
        let host_status =
            |(id, name): (u8, &str)| HostStatus { id, name: name.to_owned(), ..HostStatus::default() };
        Status {
            host: host.to_owned(),
            hosts: [(0, "a"), (1, "b")].map(host_status).to_vec(),
            workloads: vec![WorkloadStatus {
                name: "db".to_owned(),
                desired: "running".into(),
                busy_hosts: vec!["b".to_owned()],
                ..WorkloadStatus::default()
            }],
            ..Status::default()
        }
    }

    fn evidence(statuses: Vec<Status>) -> RecoveryEvidence {
        RecoveryEvidence { statuses, ..RecoveryEvidence::default() }
    }

    fn problem(key: &str, affected_host_id: Option<u8>) -> NoticeProblem {
        let observed = ObservedProblem::new(key, NotifyEvent::Alarm, key, "");
        incidents::new_notice_problem(&ObservedProblem { affected_host_id, ..observed }, 1)
    }

    #[test]
    fn a_problem_of_a_host_lasts_until_that_host_answers_or_is_removed() {
        let failed_drive = problem("drive", Some(1));
        assert!(!evidence(vec![status("a")]).shows_recovery(&failed_drive, None));
        assert!(evidence(vec![status("a"), status("b")]).shows_recovery(&failed_drive, None));

        let mut without_b = status("a");
        without_b.hosts.pop();
        assert!(evidence(vec![without_b]).shows_recovery(&failed_drive, None));
    }

    #[test]
    fn a_problem_lasts_while_it_is_listed_under_another_one() {
        let failed_bmc = problem("bmc", None);
        let mut evidence = evidence(vec![status("a")]);
        assert!(evidence.shows_recovery(&failed_bmc, None));
        evidence.consequence_keys.insert("bmc".to_owned());
        assert!(!evidence.shows_recovery(&failed_bmc, None));
    }

    #[test]
    fn a_coverage_gap_lasts_until_its_workload_could_fail_over() {
        let dead_vlan = problem("uncovered \"workload\" db", None);
        let has_ended = |age_ms, gaps| {
            let mut status = status("a");
            status.view = vec!["a".to_owned(), "b".to_owned()];
            status.coverage = Some(FailoverCoverage { age_ms, gaps, ..FailoverCoverage::default() });
            evidence(vec![status]).shows_recovery(&dead_vlan, None)
        };
        let no_spare_host = |workload: &str| CoverageGap {
            cause: CoverageGapCause::NoCapacity,
            hosts: vec!["b".to_owned()],
            workloads: vec![workload.to_owned()],
            reasons: Vec::new(),
        };
        assert!(!has_ended(None, Vec::new()));
        assert!(!has_ended(Some(0), vec![no_spare_host("db")]));
        assert!(has_ended(Some(0), vec![no_spare_host("web")]));
        assert!(has_ended(Some(0), Vec::new()));
    }

    #[test]
    fn an_outage_lasts_until_the_workload_answers_or_is_stopped() {
        let outage = problem("down db", None);
        let has_ended = |statuses| evidence(statuses).shows_recovery(&outage, Some("db"));
        let b_with_check = |state| {
            let mut status = status("b");
            status.workloads[0].check = Some(CheckStatus { state, last_failure: None });
            status
        };
        assert!(!has_ended(vec![status("a")]));
        assert!(!has_ended(vec![status("a"), b_with_check(CheckState::Waiting)]));
        assert!(has_ended(vec![status("a"), b_with_check(CheckState::Answers)]));
        assert!(has_ended(vec![status("a"), status("b")]));

        let mut without_host = status("a");
        without_host.workloads[0].busy_hosts.clear();
        assert!(!has_ended(vec![without_host.clone(), status("b")]));
        without_host.workloads[0].desired = "stopped".into();
        assert!(has_ended(vec![without_host]));
    }
}
