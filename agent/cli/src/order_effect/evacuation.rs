//! Counts the workloads that leave a host or a site, so that a long drain shows its progress.

use std::collections::BTreeSet;

use palisade_client::status::Status;

use super::OrderEffect;

/// The progress of an order that moves all workloads off some hosts: a drain, maintenance, or
/// `palisade site away`.
#[derive(Default)]
pub(super) struct EvacuationProgress {
    /// Every workload that has been seen on those hosts.
    seen_workloads: BTreeSet<String>,
    /// The highest number of workloads that had left at any one time. Using the maximum means that a workload
    /// which returns and leaves again does not count as new progress.
    departed_count: usize,
}

impl EvacuationProgress {
    /// Processes a new status, and returns whether another workload has left.
    pub(super) fn update(&mut self, effect: &OrderEffect<'_>, status: &Status) -> bool {
        let hosts = evacuated_hosts(effect, status);
        let remaining_workloads = status
            .workloads
            .iter()
            .filter(|workload| workload.busy_hosts.iter().any(|host| hosts.contains(&host.as_str())));
        let remaining_workloads: Vec<String> =
            remaining_workloads.map(|workload| workload.name.clone()).collect();
        let previous_count = self.departed_count;
        let remaining_count = remaining_workloads.len();
        self.seen_workloads.extend(remaining_workloads);
        self.departed_count = previous_count.max(self.seen_workloads.len().saturating_sub(remaining_count));
        self.departed_count > previous_count
    }

    /// Describes the progress. Returns `None` if there is at most one workload, or if all have left.
    pub(super) fn describe(&self) -> Option<String> {
        let total = self.seen_workloads.len();
        if total <= 1 || self.departed_count >= total {
            return None;
        }
        Some(format!("{} of {total} workloads have moved", self.departed_count))
    }
}

/// Returns the hosts that the order moves all workloads off.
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
    fn progress_counts_workloads_that_left_the_drained_host() {
        let mut evacuation = EvacuationProgress::default();
        // Each word stands for one workload, and its letters are the hosts that the workload is on.
        for (placement, has_advanced, count) in [
            ("a a a b", false, Some("0 of 3 workloads have moved")),
            ("ab a a b", false, Some("0 of 3 workloads have moved")),
            ("b a a b", true, Some("1 of 3 workloads have moved")),
            ("a a a b", false, Some("1 of 3 workloads have moved")),
            ("b a a b", false, Some("1 of 3 workloads have moved")),
            ("b c c b", true, None),
        ] {
            let workload = |(id, hosts): (usize, &str)| WorkloadStatus {
                name: id.to_string(),
                busy_hosts: hosts.chars().map(String::from).collect(),
                ..WorkloadStatus::default()
            };
            let status = Status {
                workloads: placement.split(' ').enumerate().map(workload).collect(),
                ..Status::default()
            };
            assert_eq!(evacuation.update(&OrderEffect::Drained("a"), &status), has_advanced, "{placement}");
            assert_eq!(evacuation.describe().as_deref(), count, "{placement}");
        }
    }
}
