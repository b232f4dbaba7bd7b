//! Points out failover paths that have never been exercised.
//!
//! Two cases are reported: a workload that has never run on one of its configured hosts, and a workload to
//! which no other host has ever been able to connect. Neither is a fault in itself, but in both cases a fault
//! could go unnoticed until a real failover.

use std::collections::BTreeMap;

use super::{PeerCheckState, Status, WorkloadStatus, join_with_and};

/// The maximum number of workloads that one message lists. Any further workloads are only counted.
const MAX_LISTED_WORKLOADS: usize = 5;

impl Status {
    /// Adds the details that only `peer` knows: when it last ran each workload, and whether other hosts can
    /// connect to the workloads that it runs now.
    pub fn merge_test_results_from(&mut self, peer: &Self) {
        for reported in &peer.workloads {
            let Some(workload) = self.workloads.iter_mut().find(|workload| workload.name == reported.name)
            else {
                continue;
            };
            workload.last_runs.extend(reported.last_runs.clone());
            if workload.running_host() == Some(&peer.host) {
                workload.peer_check.clone_from(&reported.peer_check);
            }
        }
    }

    /// Returns the messages about untested workloads. Workloads that have never run on the same set of hosts
    /// share one message.
    #[must_use]
    pub fn untested_notes(&self) -> Vec<String> {
        let mut workloads_by_hosts: BTreeMap<Vec<String>, Vec<String>> = BTreeMap::new();
        for workload in &self.workloads {
            let hosts = workload.untested_hosts();
            if !hosts.is_empty() {
                workloads_by_hosts.entry(hosts).or_default().push(workload.name.clone());
            }
        }
        let never_ran_notes =
            workloads_by_hosts.iter().map(|(hosts, workloads)| never_ran_note(workloads, hosts));
        never_ran_notes.chain(self.workloads.iter().filter_map(WorkloadStatus::never_reached_note)).collect()
    }
}

impl WorkloadStatus {
    /// Returns the other hosts on which this workload has never run. Empty if the workload is not running.
    fn untested_hosts(&self) -> Vec<String> {
        let Some(current_host) = self.running_host() else { return Vec::new() };
        let untested =
            self.last_runs.iter().filter(|(host, last_run)| last_run.is_none() && *host != current_host);
        untested.map(|(host, _)| host.clone()).collect()
    }

    /// Returns a message if no other host has ever been able to connect to the workload.
    #[must_use]
    pub fn never_reached_note(&self) -> Option<String> {
        let check = self.peer_check.as_ref().filter(|check| check.state == PeerCheckState::NeverReached)?;
        let name = &self.name;
        let error = check.failure.as_deref()?;
        Some(format!(
            "{name} has never been reached from another host ({error}). Check that its clients reach it"
        ))
    }
}

fn never_ran_note(workloads: &[String], hosts: &[String]) -> String {
    let hosts = join_with_and(hosts);
    if let [name] = workloads {
        return format!(
            "{name} has never run on {hosts}. To test its failover, run `palisade workload trial {name}`"
        );
    }
    let mut listed_names: Vec<String> = workloads.iter().take(MAX_LISTED_WORKLOADS).cloned().collect();
    if workloads.len() > MAX_LISTED_WORKLOADS {
        listed_names.push(format!("{} more", workloads.len() - MAX_LISTED_WORKLOADS));
    }
    format!(
        "{} have never run on {hosts}. To test a failover, run `palisade workload trial NAME`",
        join_with_and(&listed_names)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the status that `host` reports, given its last run of each workload. All workloads run on host
    /// `a`.
    fn report(host: &str, last_runs: &[(&str, Option<u64>)]) -> Status {
        let workload = |(name, last_run): &(&str, Option<u64>)| WorkloadStatus {
            name: (*name).to_owned(),
            busy_hosts: vec!["a".to_owned()],
            last_runs: [(host.to_owned(), *last_run)].into(),
            ..WorkloadStatus::default()
        };
        Status {
            host: host.to_owned(),
            workloads: last_runs.iter().map(workload).collect(),
            ..Status::default()
        }
    }

    #[test]
    fn note_lists_only_hosts_that_report_no_earlier_run() {
        let mut status = report("a", &[("db", None), ("web", Some(1)), ("wiki", Some(1))]);
        assert_eq!(status.untested_notes(), [""; 0]);
        status.merge_test_results_from(&report("b", &[("db", None), ("web", Some(1)), ("wiki", None)]));
        status.merge_test_results_from(&report("c", &[("web", None)]));
        assert_eq!(
            status.untested_notes(),
            [
                "db and wiki have never run on b. To test a failover, run `palisade workload trial NAME`",
                "web has never run on c. To test its failover, run `palisade workload trial web`",
            ]
        );
    }
}
