//! Derives from the status which workloads may not work on this host, so that the engine can tell the other
//! hosts.
//!
//! A doubt is taken from the time when the workload runs on another host, because the network of a virtual IP
//! can be tested only then. It is needed afterwards, when the workload has stopped there and gets a new host.

use palisade_core::status::Status;
use palisade_proto::WorkloadId;
use palisade_proto::message::WorkloadDoubts;

/// Returns the doubts according to `status`. A workload that is between two hosts keeps its `previous` doubt.
pub(super) fn updated_doubts(previous: &WorkloadDoubts, status: &Status) -> WorkloadDoubts {
    let mut doubts = WorkloadDoubts::default();
    for workload in &status.workloads {
        if !workload.should_run() || workload.busy_hosts.contains(&status.host) {
            continue;
        }
        let id = WorkloadId(workload.id);
        let runs_elsewhere = workload.transitioning_hosts.is_empty()
            && workload.running_host().is_some_and(|host| status.view.iter().any(|member| member == host));
        let (is_doubted, is_silent) = if runs_elsewhere {
            (workload.start_warning.is_some(), workload.has_silent_network)
        } else {
            (previous.all.contains(id), previous.silent_network.contains(id))
        };
        if is_doubted {
            doubts.all.insert(id);
        }
        if is_silent {
            doubts.silent_network.insert(id);
        }
    }
    doubts
}

#[cfg(test)]
mod tests {
    use palisade_core::status::WorkloadStatus;

    use super::*;

    /// Returns the status of b in a cluster of a and b.
    fn status(busy_host: Option<&str>, is_silent: bool) -> Status {
        let workload = WorkloadStatus {
            desired: "running".into(),
            busy_hosts: busy_host.map(str::to_owned).into_iter().collect(),
            start_warning: is_silent.then(|| "no answer".to_owned()),
            has_silent_network: is_silent,
            ..WorkloadStatus::default()
        };
        let view = vec!["a".to_owned(), "b".to_owned()];
        Status { host: "b".to_owned(), view, workloads: vec![workload], ..Status::default() }
    }

    #[test]
    fn a_doubt_lasts_until_the_workload_has_a_new_host() {
        let none = WorkloadDoubts::default();
        assert_eq!(updated_doubts(&none, &status(None, true)), none);
        let silent = updated_doubts(&none, &status(Some("a"), true));
        assert!(silent.all.contains(WorkloadId(0)) && silent.silent_network.contains(WorkloadId(0)));
        assert_eq!(updated_doubts(&silent, &status(None, false)), silent);
        assert_eq!(updated_doubts(&silent, &status(Some("a"), false)), none);
        assert_eq!(updated_doubts(&silent, &status(Some("b"), false)), none);
    }
}
