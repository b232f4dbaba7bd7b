//! What the checks of a host need to know about its configuration.

use std::path::{Path, PathBuf};

use palisade_config::{Cluster, PartKind, ProbeKind, probe};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// The files that the checks keep until the next boot. The agent creates the folder.
pub const STATE_FOLDER: &str = "/run/palisade/health";
/// The shortest interval, because each round starts a program.
const EVERY_MIN_MS: u64 = 2000;

/// The agent's request to `palisade read-health`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostCheckRequest {
    /// The checks that are not due.
    #[serde(rename = "skip")]
    pub skipped_checks: Vec<String>,
    /// The usual interval.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// The interval of level 3.
    #[serde(rename = "capacity_every_ms")]
    pub capacity_interval_ms: u64,
    /// The configuration, and the name of this host in it, if the host may use its fence device.
    pub remote_bmc: Option<(PathBuf, String)>,
    /// The last [`super::BmcProgress::memory`], which may be from an earlier boot.
    pub bmc_memory: String,
    /// When a file system or a pool is too full.
    #[serde(rename = "limits")]
    pub space_limits: SpaceLimits,
    /// The paths at which a probe of kind `capacity` watches the bytes already.
    #[serde(rename = "probed")]
    pub probed_paths: Vec<PathBuf>,
    /// The folders that have to take writes.
    #[serde(rename = "data")]
    pub writable_folders: Vec<PathBuf>,
    /// Further paths that the configuration names for the workloads of this host, or for their backups.
    pub workload_paths: Vec<PathBuf>,
    /// The guests that this host may run.
    pub guests: Vec<String>,
    /// The interfaces that virtual IPs name.
    pub interfaces: Vec<String>,
    /// Whether a setting does nothing without `palisade-jobs`.
    #[serde(rename = "needs_jobs")]
    pub needs_jobs_service: bool,
}

/// In 1/1000.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceLimits {
    /// More is a warning.
    #[serde(rename = "warning")]
    pub warning_permille: u32,
    /// More is a fault.
    #[serde(rename = "fault")]
    pub fault_permille: u32,
}

impl HostCheckRequest {
    /// All checks of the host `me`. `config` is the file of `cluster`.
    #[must_use]
    pub fn for_host(cluster: &Cluster, me: HostId, config: &Path) -> Self {
        let settings = cluster.host_checks;
        let probes = cluster.probes.iter().filter(|probe| probe.runs_on(me));
        let capacities: Vec<&probe::Capacity> = probes
            .filter_map(
                |probe| if let ProbeKind::Capacity(limits) = &probe.kind { Some(limits) } else { None },
            )
            .collect();
        // A stricter probe may be meant for one disk alone.
        let usual = probe::Capacity::default();
        let of_root =
            capacities.iter().copied().find(|limits| limits.disks.iter().any(|disk| disk == Path::new("/")));
        let limits = of_root.unwrap_or(&usual);
        let mut round = Self {
            interval_ms: settings.interval.0.max(EVERY_MIN_MS),
            capacity_interval_ms: settings.capacity_interval.0.max(EVERY_MIN_MS),
            remote_bmc: cluster
                .host(me)
                .filter(|_| settings.uses_remote_bmc)
                .map(|host| (config.to_owned(), host.name.clone())),
            space_limits: SpaceLimits {
                warning_permille: limits.disk_degraded_permille,
                fault_permille: limits.disk_failed_permille,
            },
            probed_paths: capacities.iter().flat_map(|limits| limits.disks.clone()).collect(),
            writable_folders: cluster.storages.iter().map(|storage| storage.path.clone()).collect(),
            needs_jobs_service: settings.drains_failing_host,
            ..Self::default()
        };
        round.writable_folders.push("/var/lib/palisade".into());
        let workloads = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&me));
        for backup in &cluster.backups {
            if workloads.clone().any(|workload| backup.workload == Some(workload.id)) {
                round.workload_paths.extend_from_slice(backup.tool.paths());
            }
        }
        for part in workloads.flat_map(|workload| &workload.parts) {
            round.workload_paths.extend(named_paths(&part.kind));
            if let PartKind::Libvirt(guest) = &part.kind {
                round.guests.push(guest.domain.clone());
            } else if let PartKind::Postgres(database) = &part.kind {
                round
                    .writable_folders
                    .push(format!("/var/lib/postgresql/{}/{}", database.version, database.name).into());
            } else if let PartKind::Address(address) = &part.kind {
                round.interfaces.extend(address.interface.clone());
            }
        }
        round
    }
}

/// The absolute paths in the settings of a workload's part.
fn named_paths(part: &PartKind) -> Vec<PathBuf> {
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

/// The file in which `palisade keep-guests` notes the paths of a guest's disks, one on each line.
#[must_use]
pub fn disks_file(domain: &str) -> PathBuf {
    Path::new(STATE_FOLDER).join(format!("{}.disks", domain.replace('/', "_")))
}

/// The file in which `palisade keep-guests` notes the bridges and interfaces of a guest, one on each line.
#[must_use]
pub fn interfaces_file(domain: &str) -> PathBuf {
    Path::new(STATE_FOLDER).join(format!("{}.interfaces", domain.replace('/', "_")))
}
