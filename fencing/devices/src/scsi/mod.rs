//! Isolates a host from shared disks with the persistent reservations of SCSI (SPC-4 section 5.13) or NVMe
//! (Base Specification 2.0, section 8.19).
//!
//! Each disk has a reservation of the type Write Exclusive - Registrants Only, so only hosts that have
//! registered a key may write to it. Each *incarnation* of a host (one run, until the host reboots or its
//! agent stops) has its own key, which it registers on all of its paths before it joins the cluster
//! ([`DeviceCommand::On`]). To fence the host, another host removes that key from every disk with PREEMPT AND
//! ABORT ([`DeviceCommand::Off`]). This aborts the fenced host's outstanding commands, and makes its later
//! writes fail with a reservation conflict. A fence removes only the key of the incarnation that it targets,
//! and no host ever registers on behalf of another.
//!
//! The driver reports the host as isolated ("off") only if each disk is still reserved, and has no key of any
//! incarnation of the host. Without the reservation, every host can write, so the members of the cluster
//! restore a reservation that was lost.
//!
//! SCSI registers each path, whereas NVMe registers each host by its Host Identifier. Two hosts with the same
//! identifier share a registration, and neither can be isolated. The driver therefore refuses to register the
//! second host, and does not report a host as isolated while another one is registered with its identifier.
//! The check for a shared identifier covers only the identifiers that the driver has seen the fenced host
//! use.
//!
//! The submodules, from the lowest layer up:
//! - `key` derives the keys, and `reservation` defines the types that both protocols share.
//! - `codec` (SCSI) and `nvme` encode commands and parse replies.
//! - `sg` (SCSI) and `passthrough` (NVMe) send commands to the disks that `kernel` finds in sysfs.
//! - `io_path` provides one interface for both protocols.
//! - `driver` implements the fence commands.
//!
//! [`DeviceCommand::On`]: palisade_ladder::DeviceCommand::On
//! [`DeviceCommand::Off`]: palisade_ladder::DeviceCommand::Off

mod codec;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod io_path;
mod kernel;
mod key;
mod nvme;
#[expect(unsafe_code, reason = "NVMe passthrough is an ioctl that takes pointers")]
mod passthrough;
mod reservation;
#[expect(unsafe_code, reason = "SG_IO is an ioctl that takes pointers")]
mod sg;

use palisade_config::{DeviceKind, FencingMode};
use palisade_proto::{HostId, Incarnation};

pub use codec::{ScsiReply, ScsiRequest};
pub use driver::{FenceSender, ScsiDriver};
pub use io_path::{IoPath, NvmePath, ScsiPath, StorageFabric};
pub use kernel::KernelFabric;
pub use key::ReservationKey;
pub use nvme::{NvmeQueue, NvmeReply, NvmeRequest};

use crate::access::{DeviceSettings, DriverContext};
use key::HostReservationKeys;
use reservation::Registrations;

/// The settings of a device of kind `scsi`, and what its driver needs to know about the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiConfig {
    settings: palisade_config::Scsi,
    cluster: String,
    /// The host that the device isolates.
    fenced_host: HostId,
    /// One entry for each device of kind `scsi` in the cluster.
    disk_users: Vec<DiskUser>,
    /// Whether the cluster only reports what it would do. Hosts do not register in this mode.
    is_shadow_mode: bool,
}

/// A host, and the shared disks on which it registers.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DiskUser {
    name: String,
    host: HostId,
    settings: palisade_config::Scsi,
}

impl DiskUser {
    fn uses(&self, lun: &str) -> bool {
        self.settings.luns.iter().any(|name| name == lun)
    }
}

impl ScsiConfig {
    /// Creates the configuration for isolating `host`, without any knowledge of other hosts that use the
    /// disks.
    #[must_use]
    pub fn new(settings: palisade_config::Scsi, cluster: &str, host: HostId) -> Self {
        Self {
            settings,
            cluster: cluster.to_owned(),
            fenced_host: host,
            disk_users: Vec::new(),
            is_shadow_mode: false,
        }
    }

    /// Returns the names of the hosts that use `lun` but are not registered on it. Reserving the disk would
    /// stop these hosts from writing.
    fn unregistered_hosts(&self, lun: &str, registrations: &Registrations) -> Vec<&str> {
        let is_registered = |host| {
            let host_keys = HostReservationKeys::new(&self.cluster, host);
            registrations.keys().any(|key| host_keys.is_incarnation_key(key))
        };
        self.disk_users
            .iter()
            .filter(|user| user.uses(lun) && !is_registered(user.host))
            .map(|user| user.name.as_str())
            .collect()
    }

    fn uses_disk(&self, host: HostId, lun: &str) -> bool {
        self.disk_users.iter().any(|user| user.host == host && user.uses(lun))
    }

    fn fenced_host_keys(&self) -> HostReservationKeys {
        HostReservationKeys::new(&self.cluster, self.fenced_host)
    }

    fn key_for(&self, incarnation: Incarnation) -> ReservationKey {
        ReservationKey::for_incarnation(&self.cluster, incarnation)
    }
}

impl DeviceSettings for palisade_config::Scsi {
    type Config = ScsiConfig;
    type Driver = ScsiDriver<KernelFabric>;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<ScsiConfig, String> {
        let cluster = context.cluster;
        let mut config = ScsiConfig::new(self.clone(), &cluster.name, context.fenced_host);
        config.is_shadow_mode = cluster.fencing.mode == FencingMode::Shadow;
        for device in &cluster.devices {
            if let DeviceKind::Scsi(scsi) = &device.kind {
                let name = cluster.host(device.target_host).map_or("", |host| &host.name);
                config.disk_users.push(DiskUser {
                    name: name.to_owned(),
                    host: device.target_host,
                    settings: scsi.clone(),
                });
            }
        }
        Ok(config)
    }

    fn open_driver(config: ScsiConfig, sender: Option<FenceSender>) -> ScsiDriver<KernelFabric> {
        ScsiDriver::new(config, sender, KernelFabric::default())
    }
}
