//! Decides whether `palisade restore` may replace a workload's data on this host.
//!
//! A restore is refused if another host may be running the workload, or if another replica could later take
//! over with the old data and so undo the restore.
//!
//! A tag such as SAFE-13, or the test prefix `safe_13`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use super::{ReplicaRole, ReplicationStatus, WorkloadStatus};

/// The role that restored data will have once it replaces the current data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoredDataRole {
    /// The workload will next start on this host, with the restored data.
    LiveData,
    /// No other host has a usable replica, so all replicas will be created from the restored data.
    SeedsAllReplicas,
}

impl WorkloadStatus {
    /// Checks whether the workload's data may be replaced on `local_host`, and returns the role that the
    /// restored data would have. `restores_replicated_data` is `false` for a backup that only contains data
    /// outside the replicas.
    ///
    /// # Errors
    /// Returns a message that explains why the restore is unsafe on this host, and how to proceed.
    pub fn check_restore_on(
        &self,
        local_host: &str,
        restores_replicated_data: bool,
    ) -> Result<RestoredDataRole, String> {
        let name = &self.name;
        let mut possibly_running_on = self.busy_hosts.iter().chain(&self.awaits_fencing_of);
        if let Some(host) = possibly_running_on.find(|host| *host != local_host) {
            return Err(format!("workload {name} is running on {host}. Run this command there"));
        }
        if !restores_replicated_data {
            return Ok(RestoredDataRole::LiveData);
        }
        let Some(replication) = &self.replication else { return Ok(RestoredDataRole::LiveData) };

        // SAFE-13: the workload will next start on the host of its last primary (the replica that accepted
        // writes), so restoring there is safe. Anywhere else, the restore is safe only if no other host can
        // have a replica that could take over with the old data.
        if replication.last_primary.as_deref() == Some(local_host)
            && has_usable_replica(replication, local_host)
        {
            return Ok(RestoredDataRole::LiveData);
        }
        let other_replicas = || replication.replicas.iter().filter(|replica| replica.host != local_host);
        if let Some(replica) = other_replicas().find(|replica| has_usable_replica(replication, &replica.host))
        {
            return Err(format!(
                "{} has a usable replica of {name}. Start the workload, and run this command on the host that runs it",
                replica.host
            ));
        }
        if let Some(replica) = other_replicas().find(|replica| replica.state == ReplicaRole::Unknown) {
            return Err(format!(
                "{0} has not reported whether it has a replica of {name}. Start {0}, or take it out of the workload's `hosts`",
                replica.host
            ));
        }
        Ok(RestoredDataRole::SeedsAllReplicas)
    }
}

fn has_usable_replica(replication: &ReplicationStatus, host: &str) -> bool {
    replication.replica_on(host).is_some_and(|replica| replica.state.is_usable())
}

#[cfg(test)]
mod tests {
    use super::RestoredDataRole::{LiveData, SeedsAllReplicas};
    use super::*;
    use crate::status::ReplicaStatus;

    #[test]
    fn safe_13_restore_is_refused_if_another_replica_could_undo_it() {
        let refused_for_usable_replica = Err("b has a usable replica");
        // Each case has the states of the replicas on hosts a and b, the last primary, and the expected
        // result of a restore on host a.
        for (states, last_primary, expected) in [
            (["primary", "standby"], Some("a"), Ok(LiveData)),
            (["standby", "unknown"], Some("a"), Ok(LiveData)),
            (["standby", "standby"], Some("b"), refused_for_usable_replica),
            (["standby", "standby"], None, refused_for_usable_replica),
            (["absent", "standby"], Some("a"), refused_for_usable_replica),
            (["absent", "unknown"], Some("a"), Err("b has not reported whether")),
            (["standby", "unknown"], Some("b"), Err("b has not reported whether")),
            (["absent", "partial"], Some("a"), Ok(SeedsAllReplicas)),
            (["standby", "absent"], Some("b"), Ok(SeedsAllReplicas)),
        ] {
            let replica = |(host, state): (&str, &str)| ReplicaStatus {
                host: host.to_owned(),
                state: state.into(),
                ..ReplicaStatus::default()
            };
            let replicas = ["a", "b"].into_iter().zip(states).map(replica).collect();
            let last_primary = last_primary.map(str::to_owned);
            let replication =
                Some(ReplicationStatus { replicas, last_primary, ..ReplicationStatus::default() });
            let workload = WorkloadStatus { replication, ..WorkloadStatus::default() };
            match (workload.check_restore_on("a", true), expected) {
                (Err(message), Err(expected_prefix)) => {
                    assert!(message.starts_with(expected_prefix), "{states:?}: {message}")
                }
                (result, _) => assert_eq!(result.ok(), expected.ok(), "{states:?}"),
            }
            assert_eq!(
                workload.check_restore_on("a", false),
                Ok(LiveData),
                "files other than the database are restored as live data"
            );
        }
    }

    #[test]
    fn safe_1_no_data_is_replaced_while_another_host_may_run_the_workload() {
        let host_b = || vec!["b".to_owned()];
        for workload in [
            WorkloadStatus { busy_hosts: host_b(), ..WorkloadStatus::default() },
            WorkloadStatus { awaits_fencing_of: host_b(), ..WorkloadStatus::default() },
        ] {
            assert!(workload.check_restore_on("a", false).unwrap_err().contains("is running on b"));
            assert_eq!(workload.check_restore_on("b", false), Ok(LiveData));
        }
    }
}
