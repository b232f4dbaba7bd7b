//! Hosts cut from shared disks by persistent reservations, those of SCSI (SPC-4 5.13) or of NVMe (Base Specification 2.0, 8.19),
//! kind Write Exclusive - Registrants Only: only a path (SCSI) or a host (NVMe) that is registered may write.
//!
//! Each life of a host registers a key of its own on each of its paths, before it is taken in ([`Command::On`], for a device of this
//! host itself). The others take that very key away ([`Command::Off`]: PREEMPT AND ABORT), on every logical unit; what the host had
//! under way is aborted, and what it sends later, also after it was frozen for an hour, meets a reservation conflict. Off reads a
//! logical unit only where no key of **any** life of that host is left on any path, and a reservation of our kind stands: without it
//! everybody may write. The members make a lost reservation again (`driver/renew.rs`).
//!
//! Never: a key taken from a life other than the one that the order names; registering again for another host.
//!
//! To an NVMe namespace a host is its Host Identifier, whichever controller it comes by: one registration, one key. Two hosts with
//! one identifier are one to it, so that a cut of either cuts none: the second one is refused when it registers; and a device that
//! has seen its host under an identifier takes nothing for a cut while somebody else is registered by that. What no device has
//! seen, none can tell.
//!
//! From the bottom: `key` names lives, `meaning` is what is said and answered, `codec` (SCSI) and `nvme` are its bytes (all of them
//! pure), `sg` and `passthrough` are the ways to a disk, `kernel` finds them, `io_path` is either of them, `driver` is the device.
//!
//! [`Command::On`]: palisade_ladder::Command::On
//! [`Command::Off`]: palisade_ladder::Command::Off

mod codec;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod io_path;
mod kernel;
mod key;
mod meaning;
mod nvme;
#[expect(unsafe_code, reason = "NVMe passthrough is an ioctl that takes pointers")]
mod passthrough;
#[expect(unsafe_code, reason = "SG_IO is an ioctl that takes pointers")]
mod sg;

use palisade_config::{DeviceKind, FencingMode};
use palisade_proto::{HostId, Incarnation};

pub use codec::{Reply, Request};
pub use driver::{Me, Scsi};
pub use io_path::{Fabric, IoPath, NvmePath, Path};
pub use kernel::Kernel;
pub use key::Key;
pub use nvme::{NvmeReply, NvmeRequest, Queue};

use crate::access::{Connect, Surroundings};
use key::Keys;
use meaning::Look;

/// The settings of a device of kind `scsi`, with what the driver has to know of the rest of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScsiConfig {
    settings: palisade_config::Scsi,
    cluster: String,
    /// The host that the device blocks.
    host: HostId,
    /// All hosts that register on such disks, with their names, and the disks of each.
    users: Vec<(String, HostId, palisade_config::Scsi)>,
    /// No host registers in shadow mode.
    in_shadow: bool,
}

impl ScsiConfig {
    /// The device that blocks `host` of `cluster`, as if no other host used the disks.
    #[must_use]
    pub fn new(settings: palisade_config::Scsi, cluster: &str, host: HostId) -> Self {
        Self { settings, cluster: cluster.to_owned(), host, users: Vec::new(), in_shadow: false }
    }

    /// The names of the hosts that use a disk and have no key among `look`: a reservation would cut them off from it.
    fn unregistered(&self, lun: &str, look: &Look) -> Vec<&str> {
        let users = self.users.iter().filter(|(.., disks)| disks.luns.iter().any(|its| its == lun));
        let absent = users.filter(|(_, host, _)| {
            let keys = Keys::new(&self.cluster, *host);
            !look.keys().any(|key| keys.is_final(key))
        });
        absent.map(|(name, ..)| name.as_str()).collect()
    }

    fn is_user(&self, host: HostId, lun: &str) -> bool {
        self.users.iter().any(|(_, user, disks)| *user == host && disks.luns.iter().any(|its| its == lun))
    }

    fn keys(&self) -> Keys {
        Keys::new(&self.cluster, self.host)
    }

    fn key_of(&self, who: Incarnation) -> Key {
        Key::of(&self.cluster, who)
    }
}

impl Connect for palisade_config::Scsi {
    type Config = ScsiConfig;
    type Driver = Scsi<Kernel>;

    fn config(&self, around: &Surroundings<'_>) -> Result<ScsiConfig, String> {
        let cluster = around.cluster;
        let mut config = ScsiConfig::new(self.clone(), &cluster.name, around.fences);
        config.in_shadow = cluster.fencing.mode == FencingMode::Shadow;
        for device in &cluster.devices {
            if let DeviceKind::Scsi(scsi) = &device.kind {
                let name = cluster.host(device.target_host).map_or("", |host| &host.name);
                config.users.push((name.to_owned(), device.target_host, scsi.clone()));
            }
        }
        Ok(config)
    }

    fn open(config: ScsiConfig, me: Option<Me>) -> Scsi<Kernel> {
        Scsi::new(config, me, Kernel::default())
    }
}
