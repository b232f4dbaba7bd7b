//! Finds the hosts that a manual move may use although the workload has failed there before.
//!
//! A host refuses a workload that has failed on it too often. An operator who moves the workload to that host
//! implies that the cause has been repaired, so the host tries again. This module does no I/O.

use crate::status::{StartRefusal, Status};

/// Whether earlier failures are the only reason why the host that reported `target_status` refuses
/// `workload`.
#[must_use]
pub fn refuses_only_for_failures(target_status: &Status, workload: &str) -> bool {
    let refusals = target_status.workload_named(workload).and_then(|state| state.refusals.as_deref());
    refusals == Some(&[StartRefusal::FailedTooOften])
}

/// Adds the host that reported `target_status` to the `takeover_candidates` of each workload that a move
/// would retry there.
pub fn add_retry_host(status: &mut Status, target_status: &Status) {
    for workload in &mut status.workloads {
        if let Some(hosts) = &mut workload.takeover_candidates
            && !hosts.contains(&target_status.host)
            && !workload.busy_hosts.contains(&target_status.host)
            && refuses_only_for_failures(target_status, &workload.name)
        {
            hosts.push(target_status.host.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::WorkloadStatus;

    #[test]
    fn a_host_is_retried_only_if_it_refuses_solely_for_past_failures() {
        use StartRefusal::{FailedTooOften, StorageNotHealthy};
        for (refusals, expected) in [
            (Some(vec![FailedTooOften]), vec!["b".to_owned()]),
            (Some(vec![StorageNotHealthy, FailedTooOften]), Vec::new()),
            (None, Vec::new()),
        ] {
            let web = WorkloadStatus {
                name: "web".to_owned(),
                takeover_candidates: Some(Vec::new()),
                refusals,
                ..WorkloadStatus::default()
            };
            let mut status = Status { host: "a".to_owned(), workloads: vec![web], ..Status::default() };
            let target_status = Status { host: "b".to_owned(), ..status.clone() };
            add_retry_host(&mut status, &target_status);
            assert_eq!(status.workloads[0].takeover_candidates, Some(expected));
        }
    }
}
