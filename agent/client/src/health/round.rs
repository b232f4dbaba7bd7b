//! What the checks of a host need to know about its configuration.

use std::path::{Path, PathBuf};

use palisade_core::config::{Cluster, PartKind, ProbeKind, probe};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// The files that the checks keep until the next boot. The agent creates the folder.
pub const FOLDER: &str = "/run/palisade/health";
/// The shortest interval, because each round starts a program.
const EVERY_MIN_MS: u64 = 2000;

/// The agent's request to `palisade read-health`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Round {
    /// The checks that are not due.
    pub skip: Vec<String>,
    /// The usual interval.
    pub every_ms: u64,
    /// The interval of level 3.
    pub capacity_every_ms: u64,
    /// The configuration, and the name of this host in it, if the host may use its fence device.
    pub remote_bmc: Option<(PathBuf, String)>,
    /// When a file system or a pool is too full.
    pub limits: SpaceLimits,
    /// The paths at which a probe of kind `capacity` watches the bytes already.
    pub probed: Vec<PathBuf>,
    /// The folders that have to take writes.
    pub data: Vec<PathBuf>,
    /// The guests that this host may run.
    pub guests: Vec<String>,
    /// The interfaces that virtual IPs name.
    pub interfaces: Vec<String>,
    /// Whether a setting does nothing without `palisade-jobs`.
    pub needs_jobs: bool,
}

/// In 1/1000.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceLimits {
    /// More is a warning.
    pub warning: u32,
    /// More is a fault.
    pub fault: u32,
}

impl Round {
    /// All checks of the host `me`. `config` is the file of `cluster`.
    #[must_use]
    pub fn of(cluster: &Cluster, me: HostId, config: &Path) -> Self {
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
            every_ms: settings.interval.0.max(EVERY_MIN_MS),
            capacity_every_ms: settings.capacity_interval.0.max(EVERY_MIN_MS),
            remote_bmc: cluster
                .host(me)
                .filter(|_| settings.uses_remote_bmc)
                .map(|host| (config.to_owned(), host.name.clone())),
            limits: SpaceLimits {
                warning: limits.disk_degraded_permille,
                fault: limits.disk_failed_permille,
            },
            probed: capacities.iter().flat_map(|limits| limits.disks.clone()).collect(),
            data: cluster.storages.iter().map(|storage| storage.path.clone()).collect(),
            needs_jobs: settings.drains_failing_host,
            ..Self::default()
        };
        round.data.push("/var/lib/palisade".into());
        let workloads = cluster.workloads.iter().filter(|workload| workload.hosts.contains(&me));
        for part in workloads.flat_map(|workload| &workload.parts) {
            if let PartKind::Libvirt(guest) = &part.kind {
                round.guests.push(guest.domain.clone());
            } else if let PartKind::Postgres(database) = &part.kind {
                round.data.push(format!("/var/lib/postgresql/{}/{}", database.version, database.name).into());
            } else if let PartKind::Address(address) = &part.kind {
                round.interfaces.extend(address.interface.clone());
            }
        }
        round
    }
}

/// The file in which `palisade keep-guests` notes the bridges and interfaces of a guest, one on each line.
#[must_use]
pub fn interfaces_file(domain: &str) -> PathBuf {
    Path::new(FOLDER).join(format!("{}.interfaces", domain.replace('/', "_")))
}
