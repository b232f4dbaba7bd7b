//! Builds the request that tells the host checks (`palisade read-health`) what to examine.
//!
//! The checks run in a separate process, so the agent extracts what they need from the cluster's
//! configuration.

use std::path::{Path, PathBuf};

use palisade_config::{Cluster, PartKind, ProbeKind, probe};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// The folder in which the checks keep files until the next boot. The agent creates it.
pub const STATE_FOLDER: &str = "/run/palisade/health";
/// The minimum interval between rounds of checks, each of which starts a process.
const INTERVAL_MIN_MS: u64 = 2000;

/// The agent's request to `palisade read-health`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostCheckRequest {
    /// The checks to skip because they are not due.
    #[serde(rename = "skip")]
    pub skipped_checks: Vec<String>,
    /// The interval of most checks.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// The interval of the checks whose probe level is `capacity`.
    #[serde(rename = "capacity_every_ms")]
    pub capacity_interval_ms: u64,
    /// The path of the configuration and this host's name in it, if the checks may read the BMC through the
    /// host's fence device.
    pub remote_bmc: Option<(PathBuf, String)>,
    /// The last [`super::BmcProgress::memory`], which may be from an earlier boot.
    pub bmc_memory: String,
    /// The fill levels at which a file system or a pool is too full.
    #[serde(rename = "limits")]
    pub space_limits: SpaceLimits,
    /// The paths whose free space a probe of kind `capacity` already watches.
    #[serde(rename = "probed")]
    pub probed_paths: Vec<PathBuf>,
    /// The folders that must be writable.
    #[serde(rename = "data")]
    pub writable_folders: Vec<PathBuf>,
    /// Other paths that this host's workloads or their backups use.
    pub workload_paths: Vec<PathBuf>,
    /// The guests that this host may run.
    pub guests: Vec<String>,
    /// The network interfaces of this host's virtual IPs.
    pub interfaces: Vec<String>,
    /// Whether a setting depends on the service `palisade-jobs`, which therefore has to be running.
    #[serde(rename = "needs_jobs")]
    pub needs_jobs_service: bool,
}

/// Fill levels in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceLimits {
    /// The fill level above which a warning is reported.
    #[serde(rename = "warning")]
    pub warning_permille: u32,
    /// The fill level above which a fault is reported.
    #[serde(rename = "fault")]
    pub fault_permille: u32,
}

impl HostCheckRequest {
    /// Creates a request for all checks of one host. `config_path` is the file from which `cluster` was read.
    #[must_use]
    pub fn for_host(cluster: &Cluster, host_id: HostId, config_path: &Path) -> Self {
        let settings = cluster.host_checks;
        let probes = cluster.probes.iter().filter(|probe| probe.runs_on(host_id));
        let capacity_probes: Vec<&probe::Capacity> = probes
            .filter_map(
                |probe| if let ProbeKind::Capacity(limits) = &probe.kind { Some(limits) } else { None },
            )
            .collect();
        // Take the limits for all file systems from the probe that watches the root file system. Any other
        // probe may have limits that suit only the disks that it watches.
        let default_limits = probe::Capacity::default();
        let root_limits = capacity_probes
            .iter()
            .copied()
            .find(|limits| limits.disks.iter().any(|disk| disk == Path::new("/")));
        let limits = root_limits.unwrap_or(&default_limits);
        let remote_bmc = if settings.uses_remote_bmc {
            cluster.host(host_id).map(|host| (config_path.to_owned(), host.name.clone()))
        } else {
            None
        };

        let mut request = Self {
            interval_ms: settings.interval.0.max(INTERVAL_MIN_MS),
            capacity_interval_ms: settings.capacity_interval.0.max(INTERVAL_MIN_MS),
            remote_bmc,
            space_limits: SpaceLimits {
                warning_permille: limits.disk_degraded_permille,
                fault_permille: limits.disk_failed_permille,
            },
            probed_paths: capacity_probes.iter().flat_map(|limits| limits.disks.clone()).collect(),
            writable_folders: cluster.storages.iter().map(|storage| storage.path.clone()).collect(),
            needs_jobs_service: settings.drains_failing_host,
            ..Self::default()
        };
        request.writable_folders.push("/var/lib/palisade".into());

        let workloads = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&host_id));
        for backup in &cluster.backups {
            if workloads.clone().any(|workload| backup.workload == Some(workload.id)) {
                request.workload_paths.extend_from_slice(backup.tool.paths());
            }
        }
        for part in workloads.flat_map(|workload| &workload.parts) {
            request.workload_paths.extend(configured_paths(&part.kind));
            if let PartKind::Libvirt(guest) = &part.kind {
                request.guests.push(guest.domain.clone());
            } else if let PartKind::Postgres(database) = &part.kind {
                request
                    .writable_folders
                    .push(format!("/var/lib/postgresql/{}/{}", database.version, database.name).into());
            } else if let PartKind::Address(address) = &part.kind {
                request.interfaces.extend(address.interface.clone());
            }
        }
        request
    }
}

/// Returns the absolute paths in the settings of a workload's part.
fn configured_paths(part: &PartKind) -> Vec<PathBuf> {
    let paths: Vec<PathBuf> = match part {
        PartKind::Libvirt(guest) => guest.xml.iter().chain(&guest.state_path).cloned().collect(),
        PartKind::Compose(compose) => compose.file.parent().map(PathBuf::from).into_iter().collect(),
        PartKind::Ocf(resource) => resource.options.values().map(PathBuf::from).collect(),
        PartKind::Command(command) => command.start.iter().map(PathBuf::from).collect(),
        PartKind::CustomReplica(replica) => vec![PathBuf::from(&replica.folder)],
        PartKind::Systemd(_)
        | PartKind::Podman(_)
        | PartKind::Docker(_)
        | PartKind::Address(_)
        | PartKind::Postgres(_)
        | PartKind::Drbd(_) => Vec::new(),
    };
    paths.into_iter().filter(|path| path.is_absolute()).collect()
}

/// Returns the file in which `palisade keep-guests` lists the paths of a guest's disks, one per line.
#[must_use]
pub fn disks_file(domain: &str) -> PathBuf {
    Path::new(STATE_FOLDER).join(format!("{}.disks", domain.replace('/', "_")))
}

/// Returns the file in which `palisade keep-guests` lists the bridges and interfaces of a guest, one per
/// line.
#[must_use]
pub fn interfaces_file(domain: &str) -> PathBuf {
    Path::new(STATE_FOLDER).join(format!("{}.interfaces", domain.replace('/', "_")))
}
