//! Which hosts an operator's move may try again. A host refuses a workload that has failed there too often, but an operator who moves the
//! workload there says that the cause is repaired. Pure.

use crate::status::{StartRefusal, Status};

/// Whether earlier failures are the only reason why the host of this status refuses the workload.
#[must_use]
pub fn refuses_only_for_failures(there: &Status, workload: &str) -> bool {
    let refusals = there.workload_named(workload).and_then(|state| state.refusals.as_deref());
    refusals == Some(&[StartRefusal::FailedTooOften])
}

/// Adds the host of `there` to `takeover_candidates` of each workload that a move would try again on that host.
pub fn add_retry_host(status: &mut Status, there: &Status) {
    for workload in &mut status.workloads {
        if let Some(hosts) = &mut workload.takeover_candidates
            && !hosts.contains(&there.host)
            && !workload.busy_hosts.contains(&there.host)
            && refuses_only_for_failures(there, &workload.name)
        {
            hosts.push(there.host.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::WorkloadStatus;

    #[test]
    fn a_move_tries_a_host_again_only_if_nothing_but_failures_speaks_against_it() {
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
            let there = Status { host: "b".to_owned(), ..status.clone() };
            add_retry_host(&mut status, &there);
            assert_eq!(status.workloads[0].takeover_candidates, Some(expected));
        }
    }
}
