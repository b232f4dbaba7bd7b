//! What a host has and how busy it is, and what its workloads consist of. No decision depends on it, so it is not part of the status.

use std::collections::BTreeMap;

use palisade_config::Cluster;
use palisade_core::health::ProbeReport;
use serde::{Deserialize, Serialize};

/// A GET returns the [`HostUsage`] of a host. Versions before 0.4 do not have this route.
pub const USAGE_PATH: &str = "/v1/usage";
/// A GET returns the [`Inventory`].
pub const INVENTORY_PATH: &str = "/v1/inventory";

/// A reading of one host. What cannot be read is absent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostUsage {
    /// The clock ticks of all processors since the boot.
    #[serde(rename = "processor")]
    pub cpu_ticks: Option<Utilization>,
    /// In bytes. A cache that the kernel would give up counts as free.
    pub memory: Option<Utilization>,
    /// The last values of the probes, as in `/metrics/capacity`.
    #[serde(rename = "values")]
    pub probe_values: BTreeMap<String, f64>,
    /// All probes.
    pub probes: Vec<ProbeReport>,
    /// The parts of the host. Versions before 0.5 do not check them.
    pub parts: Vec<crate::health::PartReport>,
    /// The agent has just started, and the BMC's event log may still reveal why the host has crashed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub awaits_event_log: bool,
}

/// A part of a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Utilization {
    /// The part.
    pub used: u64,
    /// The whole.
    pub total: u64,
}

impl Utilization {
    /// From the text of /proc/stat (`man proc_stat`). The time of guests is part of the first two numbers.
    #[must_use]
    pub fn from_proc_stat(stat: &str) -> Option<Self> {
        let ticks = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
        let ticks: Vec<u64> = ticks.map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let total = ticks.iter().sum();
        Some(Self { used: total - ticks.get(3..5)?.iter().sum::<u64>(), total })
    }

    /// What was added since an earlier reading. `None`: the host has rebooted in between.
    #[must_use]
    pub fn since(self, earlier: Self) -> Option<Self> {
        Some(Self {
            used: self.used.checked_sub(earlier.used)?,
            total: self.total.checked_sub(earlier.total)?,
        })
    }

    /// At most 100. `None`: the whole is empty.
    #[must_use]
    pub fn percent(self) -> Option<u64> {
        self.used.saturating_mul(100).checked_div(self.total).map(|percent| percent.min(100))
    }
}

/// The statistics of ZFS's cache, the ARC. The file exists while the module is loaded.
pub const ZFS_ARC_STATS_PATH: &str = "/proc/spl/kstat/zfs/arcstats";

/// The bytes that ZFS gives back when memory is needed, from the text of [`ZFS_ARC_STATS_PATH`]. The kernel does not count them as
/// available.
#[must_use]
pub fn reclaimable_zfs_cache(arc_stats: &str) -> u64 {
    let value = |name: &str| {
        let line = arc_stats.lines().find(|line| line.split_whitespace().next() == Some(name))?;
        line.split_whitespace().last()?.parse::<u64>().ok()
    };
    value("size").zip(value("c_min")).map_or(0, |(size, minimum)| size.saturating_sub(minimum))
}

/// What the configuration says, as far as every reader of the status may know it (SAFE-6).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Inventory {
    /// The number of each host's links.
    #[serde(rename = "links")]
    pub link_counts: BTreeMap<String, usize>,
    /// By their names.
    pub workloads: BTreeMap<String, WorkloadInventory>,
    /// Only a signed statement confirms that a host is off.
    pub confirm_needs_key: bool,
}

/// What one workload consists of.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct WorkloadInventory {
    /// The kind of each part, as in `cluster.toml`, and the name of its unit, guest or database.
    pub parts: Vec<(String, String)>,
    /// The hosts that may run it, the preferred one first.
    pub hosts: Vec<String>,
    /// The host to which a failback moves it. Versions before 0.5 do not tell.
    pub home: Option<String>,
    /// Its shared storage.
    pub storage: Vec<String>,
    /// The bytes of memory that it needs.
    #[serde(rename = "memory")]
    pub memory_bytes: Option<u64>,
}

impl From<&Cluster> for Inventory {
    fn from(cluster: &Cluster) -> Self {
        let mut all = Self { confirm_needs_key: !cluster.operators.is_empty(), ..Self::default() };
        for host in &cluster.hosts {
            all.link_counts.insert(host.name.clone(), host.link_addresses.len());
        }
        for workload in &cluster.workloads {
            let parts = workload
                .parts
                .iter()
                .map(|part| (part.kind.name().to_owned(), part.kind.instance_name()))
                .collect();
            let hosts =
                workload.hosts.iter().filter_map(|id| Some(cluster.host(*id)?.name.clone())).collect();
            let one = WorkloadInventory {
                parts,
                hosts,
                home: cluster.home_host(workload).map(|host| host.name.clone()),
                storage: workload.required_storages.clone(),
                memory_bytes: workload.memory_bytes,
            };
            all.workloads.insert(workload.name.clone(), one);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_processor_that_waits_for_a_disk_is_idle_and_guests_count_once() {
        let [first, next] = ["cpu  10 0 10 70 10 0 0 0 5 0\ncpu0 1", "cpu  30 0 15 120 35 0 0 0 25 0"]
            .map(|stat| Utilization::from_proc_stat(stat).unwrap());
        assert_eq!(next.since(first).and_then(Utilization::percent), Some(25));
        assert_eq!((first.since(next), first.since(first).unwrap().percent()), (None, None));
        assert_eq!(Utilization::from_proc_stat("cpu  1 2"), None);
    }
}
