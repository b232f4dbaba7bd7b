//! Notes about what has never been seen to work: a workload on one of its hosts, or a connection to it from another host.

use std::collections::BTreeMap;

use super::{PeerCheckState, Status, WorkloadStatus, join_with_and};

/// A note names this many workloads, and counts the others.
const NAMED_MAX: usize = 5;

impl Status {
    /// Adds what only another member knows: when it last ran each workload, and whether its workloads can be reached.
    pub fn merge_test_results_from(&mut self, there: &Self) {
        for theirs in &there.workloads {
            let Some(ours) = self.workloads.iter_mut().find(|ours| ours.name == theirs.name) else {
                continue;
            };
            ours.last_runs.extend(theirs.last_runs.clone());
            if ours.running_host() == Some(&there.host) {
                ours.peer_check.clone_from(&theirs.peer_check);
            }
        }
    }

    /// A sentence for each set of hosts on which running workloads have never run, and for each workload that no peer has ever reached.
    #[must_use]
    pub fn untested_notes(&self) -> Vec<String> {
        let mut by_hosts: BTreeMap<Vec<String>, Vec<String>> = BTreeMap::new();
        for workload in &self.workloads {
            let hosts = workload.untried_hosts();
            if !hosts.is_empty() {
                by_hosts.entry(hosts).or_default().push(workload.name.clone());
            }
        }
        let never_ran = by_hosts.iter().map(|(hosts, workloads)| never_ran_note(workloads, hosts));
        never_ran.chain(self.workloads.iter().filter_map(WorkloadStatus::never_reached_note)).collect()
    }
}

impl WorkloadStatus {
    /// The other hosts on which this running workload has never run.
    fn untried_hosts(&self) -> Vec<String> {
        let Some(current) = self.running_host() else { return Vec::new() };
        let untried = self.last_runs.iter().filter(|(host, last_run)| last_run.is_none() && *host != current);
        untried.map(|(host, _)| host.clone()).collect()
    }

    /// A sentence if the workload has only been seen to answer on its own host.
    #[must_use]
    pub fn never_reached_note(&self) -> Option<String> {
        let check = self.peer_check.as_ref().filter(|check| check.state == PeerCheckState::NeverReached)?;
        let (name, why) = (&self.name, check.failure.as_deref()?);
        Some(format!(
            "{name} has never been reached from another host ({why}). Check that its clients reach it"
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
    let mut named: Vec<String> = workloads.iter().take(NAMED_MAX).cloned().collect();
    if workloads.len() > NAMED_MAX {
        named.push(format!("{} more", workloads.len() - NAMED_MAX));
    }
    format!(
        "{} have never run on {hosts}. To test a failover, run `palisade workload trial NAME`",
        join_with_and(&named)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status of a host, with workloads that run on `a`.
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
    fn only_a_host_that_has_reported_no_run_is_named() {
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
