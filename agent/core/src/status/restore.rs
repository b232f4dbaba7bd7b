//! Whether `palisade restore` may replace the data of a workload on this host.

use super::{ReplicaRole, ReplicationStatus, WorkloadStatus};

/// What restored data becomes when it takes the place of the present data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredDataRole {
    /// The data with which the workload starts on this host.
    LiveData,
    /// No host has a usable copy of the database, so the restored data becomes the origin of all copies.
    SeedsAllReplicas,
}

impl WorkloadStatus {
    /// What restored data would become on the host `here`. `is_copied`: the backup has the data of which each host keeps a copy.
    ///
    /// # Errors
    /// Why the data must not be replaced on this host, with the way out.
    pub fn check_restore_on(&self, here: &str, is_copied: bool) -> Result<RestoredDataRole, String> {
        let name = &self.name;
        if let Some(host) = self.busy_hosts.iter().chain(&self.awaits_fencing_of).find(|host| *host != here) {
            return Err(format!("workload {name} is running on {host}. Run this command there"));
        }
        let Some(copies) = self.replication.as_ref().filter(|_| is_copied) else {
            return Ok(RestoredDataRole::LiveData);
        };
        // SAFE-13: the workload starts where it last ran, and a copy that nobody knows of could take over later with the previous data.
        if copies.last_primary.as_deref() == Some(here) && is_usable(copies, here) {
            return Ok(RestoredDataRole::LiveData);
        }
        let others = || copies.replicas.iter().filter(|copy| copy.host != here);
        if let Some(other) = others().find(|copy| is_usable(copies, &copy.host)) {
            return Err(format!(
                "{} has a usable replica of {name}. Start the workload, and run this command on the host that runs it",
                other.host
            ));
        }
        match others().find(|copy| copy.state == ReplicaRole::Unknown) {
            Some(other) => Err(format!(
                "{0} does not tell whether it has a replica of {name}. Start {0}, or take it out of the workload's `hosts`",
                other.host
            )),
            None => Ok(RestoredDataRole::SeedsAllReplicas),
        }
    }
}

fn is_usable(copies: &ReplicationStatus, host: &str) -> bool {
    copies.replica_on(host).is_some_and(|copy| copy.state.is_usable())
}

#[cfg(test)]
mod tests {
    use super::RestoredDataRole::{LiveData, SeedsAllReplicas};
    use super::*;
    use crate::status::ReplicaStatus;

    #[test]
    fn safe_13_restored_data_replaces_only_the_copy_that_starts_next() {
        let usable = Err("b has a usable replica");
        // The copies on a and b, and the last primary. The restore is on a.
        for (states, last_primary, expected) in [
            (["primary", "standby"], Some("a"), Ok(LiveData)),
            (["standby", "unknown"], Some("a"), Ok(LiveData)),
            (["standby", "standby"], Some("b"), usable),
            (["standby", "standby"], None, usable),
            (["absent", "standby"], Some("a"), usable),
            (["absent", "unknown"], Some("a"), Err("b does not tell")),
            (["standby", "unknown"], Some("b"), Err("b does not tell")),
            (["absent", "partial"], Some("a"), Ok(SeedsAllReplicas)),
            (["standby", "absent"], Some("b"), Ok(SeedsAllReplicas)),
        ] {
            let copy = |(host, state): (&str, &str)| ReplicaStatus {
                host: host.to_owned(),
                state: state.into(),
                ..ReplicaStatus::default()
            };
            let hosts = ["a", "b"].into_iter().zip(states).map(copy).collect();
            let last_primary = last_primary.map(str::to_owned);
            let copies =
                Some(ReplicationStatus { replicas: hosts, last_primary, ..ReplicationStatus::default() });
            let workload = WorkloadStatus { replication: copies, ..WorkloadStatus::default() };
            match (workload.check_restore_on("a", true), expected) {
                (Err(why), Err(words)) => assert!(why.starts_with(words), "{states:?}: {why}"),
                (found, _) => assert_eq!(found.ok(), expected.ok(), "{states:?}"),
            }
            assert_eq!(workload.check_restore_on("a", false), Ok(LiveData), "files beside the database");
        }
    }

    #[test]
    fn safe_1_no_data_is_replaced_while_another_host_may_run_the_workload() {
        let b = || vec!["b".to_owned()];
        for workload in [
            WorkloadStatus { busy_hosts: b(), ..WorkloadStatus::default() },
            WorkloadStatus { awaits_fencing_of: b(), ..WorkloadStatus::default() },
        ] {
            assert!(workload.check_restore_on("a", false).unwrap_err().contains("is running on b"));
            assert_eq!(workload.check_restore_on("b", false), Ok(LiveData));
        }
    }
}
