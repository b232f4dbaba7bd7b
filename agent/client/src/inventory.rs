//! Describes the load of a host and the composition of the workloads, for display.
//!
//! No failover decision depends on this information, so it is not part of the agent's status.

use std::collections::BTreeMap;

use palisade_config::Cluster;
use palisade_core::health::ProbeReport;
use serde::{Deserialize, Serialize};

/// The API path that returns a host's [`HostUsage`]. Versions before 0.4 do not have this route.
pub const USAGE_PATH: &str = "/v1/usage";
/// The API path that returns the [`Inventory`].
pub const INVENTORY_PATH: &str = "/v1/inventory";

/// The current load and health of one host. Values that cannot be read are absent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostUsage {
    /// The clock ticks of all processors since boot.
    #[serde(rename = "processor")]
    pub cpu_ticks: Option<Utilization>,
    /// The memory use in bytes. Caches that the kernel can reclaim count as free.
    pub memory: Option<Utilization>,
    /// The last values of the probes, as in `/metrics/capacity`.
    #[serde(rename = "values")]
    pub probe_values: BTreeMap<String, f64>,
    /// The result of each probe.
    pub probes: Vec<ProbeReport>,
    /// The health of the host's parts, such as fans and drives. Versions before 0.5 do not check them.
    pub parts: Vec<crate::health::PartReport>,
    /// Whether the agent has just started and has yet to read the BMC's event log, which may explain a crash.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_event_log: bool,
}

/// How much of a resource is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    /// The amount in use.
    pub used: u64,
    /// The total amount.
    pub total: u64,
}

impl Utilization {
    /// Parses the CPU ticks in /proc/stat (`man proc_stat`).
    ///
    /// The two columns for virtual machines are skipped, because `user` and `nice` already include them.
    #[must_use]
    pub fn from_proc_stat(stat: &str) -> Option<Self> {
        let ticks = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
        let ticks: Vec<u64> = ticks.map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let total = ticks.iter().sum();
        let idle_and_iowait: u64 = ticks.get(3..5)?.iter().sum();
        Some(Self { used: total - idle_and_iowait, total })
    }

    /// Returns the increase since an earlier reading, or `None` if a reboot has reset the counters.
    #[must_use]
    pub fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            used: self.used.checked_sub(earlier.used)?,
            total: self.total.checked_sub(earlier.total)?,
        })
    }

    /// Returns the used share, at most 100, or `None` if the total is zero.
    #[must_use]
    pub fn percent(self) -> Option<u64> {
        self.used.saturating_mul(100).checked_div(self.total).map(|percent| percent.min(100))
    }
}

/// The statistics of ZFS's cache, the ARC. The file exists while the module is loaded.
pub const ZFS_ARC_STATS_PATH: &str = "/proc/spl/kstat/zfs/arcstats";

/// Returns how many bytes ZFS can release under memory pressure, given the content of [`ZFS_ARC_STATS_PATH`].
/// The kernel does not count this memory as available.
#[must_use]
pub fn reclaimable_zfs_cache(arc_stats: &str) -> u64 {
    let value = |name: &str| {
        let line = arc_stats.lines().find(|line| line.split_whitespace().next() == Some(name))?;
        line.split_whitespace().last()?.parse::<u64>().ok()
    };
    value("size").zip(value("c_min")).map_or(0, |(size, minimum)| size.saturating_sub(minimum))
}

/// The part of the configuration that every reader of the status may see. Secrets are left out (SAFE-6).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The number of heartbeat links of each host.
    #[serde(rename = "links")]
    pub link_counts: BTreeMap<String, usize>,
    /// The workloads, by name.
    pub workloads: BTreeMap<String, WorkloadInventory>,
    /// Whether confirming that a host is off requires a signed statement.
    pub confirm_needs_key: bool,
}

/// What one workload consists of.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadInventory {
    /// The kind of each part, as in `cluster.toml`, and the name of its unit, guest or database.
    pub parts: Vec<(String, String)>,
    /// The hosts that may run the workload, in order of preference.
    pub hosts: Vec<String>,
    /// The host to which a failback moves the workload. Versions before 0.5 do not report this.
    pub home: Option<String>,
    /// The shared storage that the workload requires.
    pub storage: Vec<String>,
    /// The memory that the workload needs.
    #[serde(rename = "memory")]
    pub memory_bytes: Option<u64>,
}

impl From<&Cluster> for Inventory {
    fn from(cluster: &Cluster) -> Self {
        let mut inventory = Self { confirm_needs_key: !cluster.operators.is_empty(), ..Self::default() };
        for host in &cluster.hosts {
            inventory.link_counts.insert(host.name.clone(), host.link_addresses.len());
        }
        for workload in &cluster.workloads {
            let parts = workload
                .parts
                .iter()
                .map(|part| (part.kind.name().to_owned(), part.kind.instance_name()))
                .collect();
            let hosts =
                workload.hosts.iter().filter_map(|id| Some(cluster.host(*id)?.name.clone())).collect();
            let entry = WorkloadInventory {
                parts,
                hosts,
                home: cluster.home_host(workload).map(|host| host.name.clone()),
                storage: workload.required_storages.clone(),
                memory_bytes: workload.memory_bytes,
            };
            inventory.workloads.insert(workload.name.clone(), entry);
        }
        inventory
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_usage_excludes_iowait_and_counts_guest_time_once() {
        let [first, next] = ["cpu  10 0 10 70 10 0 0 0 5 0\ncpu0 1", "cpu  30 0 15 120 35 0 0 0 25 0"]
            .map(|stat| Utilization::from_proc_stat(stat).unwrap());
        assert_eq!(next.since(first).and_then(Utilization::percent), Some(25));
        assert_eq!((first.since(next), first.since(first).unwrap().percent()), (None, None));
        assert_eq!(Utilization::from_proc_stat("cpu  1 2"), None);
    }
}
