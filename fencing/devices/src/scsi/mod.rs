//! Hosts cut from shared disks by persistent reservations, those of SCSI (SPC-4 5.13) or of NVMe (Base Specification 2.0, 8.19),
//! kind Write Exclusive - Registrants Only: only a path (SCSI) or a host (NVMe) that is registered may write.
//!
//! Each life of a host registers a key of its own on each of its paths, before it is taken in ([`DeviceCommand::On`], for a device of this
//! host itself). The others take that very key away ([`DeviceCommand::Off`]: PREEMPT AND ABORT), on every logical unit; what the host had
//! under way is aborted, and what it sends later, also after it was frozen for an hour, meets a reservation conflict. Off reads a
//! logical unit only where no key of **any** life of that host is left on any path, and a reservation of our kind stands: without it
//! everybody may write. The members make a lost reservation again (`driver/renewal.rs`).
//!
//! Never: a key taken from a life other than the one that the order names; registering again for another host.
//!
//! To an NVMe namespace a host is its Host Identifier, whichever controller it comes by: one registration, one key. Two hosts with
//! one identifier are one to it, so that a cut of either cuts none: the second one is refused when it registers; and a device that
//! has seen its host under an identifier takes nothing for a cut while somebody else is registered by that. What no device has
//! seen, none can tell.
//!
//! From the bottom: `key` names lives, `reservation` is what is said and answered, `codec` (SCSI) and `nvme` are its bytes (all of them
//! pure), `sg` and `passthrough` are the ways to a disk, `kernel` finds them, `io_path` is either of them, `driver` is the device.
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

/// The settings of a device of kind `scsi`, with what the driver has to know of the rest of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiConfig {
    settings: palisade_config::Scsi,
    cluster: String,
    /// The host that the device blocks.
    fenced_host: HostId,
    /// All hosts that register on such disks, with their names, and the disks of each.
    disk_users: Vec<(String, HostId, palisade_config::Scsi)>,
    /// No host registers in shadow mode.
    is_shadow_mode: bool,
}

impl ScsiConfig {
    /// The device that blocks `host` of `cluster`, as if no other host used the disks.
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

    /// The names of the hosts that use a disk and have no key among `look`: a reservation would cut them off from it.
    fn unregistered_hosts(&self, lun: &str, look: &Registrations) -> Vec<&str> {
        let users = self.disk_users.iter().filter(|(.., disks)| disks.luns.iter().any(|its| its == lun));
        let absent = users.filter(|(_, host, _)| {
            let keys = HostReservationKeys::new(&self.cluster, *host);
            !look.keys().any(|key| keys.is_incarnation_key(key))
        });
        absent.map(|(name, ..)| name.as_str()).collect()
    }

    fn uses_disk(&self, host: HostId, lun: &str) -> bool {
        self.disk_users
            .iter()
            .any(|(_, user, disks)| *user == host && disks.luns.iter().any(|its| its == lun))
    }

    fn fenced_host_keys(&self) -> HostReservationKeys {
        HostReservationKeys::new(&self.cluster, self.fenced_host)
    }

    fn key_for(&self, who: Incarnation) -> ReservationKey {
        ReservationKey::for_incarnation(&self.cluster, who)
    }
}

impl DeviceSettings for palisade_config::Scsi {
    type Config = ScsiConfig;
    type Driver = ScsiDriver<KernelFabric>;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<ScsiConfig, String> {
        let cluster = around.cluster;
        let mut config = ScsiConfig::new(self.clone(), &cluster.name, around.fenced_host);
        config.is_shadow_mode = cluster.fencing.mode == FencingMode::Shadow;
        for device in &cluster.devices {
            if let DeviceKind::Scsi(scsi) = &device.kind {
                let name = cluster.host(device.target_host).map_or("", |host| &host.name);
                config.disk_users.push((name.to_owned(), device.target_host, scsi.clone()));
            }
        }
        Ok(config)
    }

    fn open_driver(config: ScsiConfig, me: Option<FenceSender>) -> ScsiDriver<KernelFabric> {
        ScsiDriver::new(config, me, KernelFabric::default())
    }
}
