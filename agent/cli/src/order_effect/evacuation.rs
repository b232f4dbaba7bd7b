//! Counts the workloads that leave a host or a site, so that a long drain shows its progress.

use std::collections::BTreeSet;

use palisade_client::status::Status;

use super::OrderEffect;

/// How far a drain, a maintenance or `site away` is.
#[derive(Default)]
pub(super) struct EvacuationProgress {
    /// The workloads that were seen on its hosts.
    all: BTreeSet<String>,
    /// The most of them that were gone at one time. A workload that returns and leaves again is no progress.
    gone: usize,
}

impl EvacuationProgress {
    /// Takes a status. The result is whether another workload has left.
    pub(super) fn update(&mut self, effect: &OrderEffect<'_>, status: &Status) -> bool {
        let hosts = evacuated_hosts(effect, status);
        let there = status
            .workloads
            .iter()
            .filter(|one| one.busy_hosts.iter().any(|host| hosts.contains(&host.as_str())));
        let there: Vec<String> = there.map(|one| one.name.clone()).collect();
        let (before, remaining) = (self.gone, there.len());
        self.all.extend(there);
        self.gone = before.max(self.all.len().saturating_sub(remaining));
        self.gone > before
    }

    /// `None`: there is nothing to count, or all workloads have left.
    pub(super) fn describe(&self) -> Option<String> {
        let all = self.all.len();
        (all > 1 && self.gone < all).then(|| format!("{} of {all} workloads have left", self.gone))
    }
}

/// The hosts that the order empties.
pub(super) fn evacuated_hosts<'a>(effect: &OrderEffect<'a>, status: &'a Status) -> Vec<&'a str> {
    if let OrderEffect::Drained(host) | OrderEffect::OutOfCluster(host) = effect {
        return vec![host];
    }
    let OrderEffect::SiteDrained(site) = effect else { return Vec::new() };
    status.hosts_at(site).map(|host| host.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use palisade_client::status::WorkloadStatus;

    use super::*;

    #[test]
    fn a_workload_has_left_when_the_drained_host_no_longer_has_it() {
        let mut evacuation = EvacuationProgress::default();
        // Each word has the hosts of one workload.
        for (places, has_advanced, count) in [
            ("a a a b", false, Some("0 of 3 workloads have left")),
            ("ab a a b", false, Some("0 of 3 workloads have left")),
            ("b a a b", true, Some("1 of 3 workloads have left")),
            ("a a a b", false, Some("1 of 3 workloads have left")),
            ("b a a b", false, Some("1 of 3 workloads have left")),
            ("b c c b", true, None),
        ] {
            let workload = |(id, hosts): (usize, &str)| WorkloadStatus {
                name: id.to_string(),
                busy_hosts: hosts.chars().map(String::from).collect(),
                ..WorkloadStatus::default()
            };
            let status = Status {
                workloads: places.split(' ').enumerate().map(workload).collect(),
                ..Status::default()
            };
            assert_eq!(evacuation.update(&OrderEffect::Drained("a"), &status), has_advanced, "{places}");
            assert_eq!(evacuation.describe().as_deref(), count, "{places}");
        }
    }
}
