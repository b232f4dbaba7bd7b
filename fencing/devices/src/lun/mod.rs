//! Revokes a host's access to its iSCSI disks (LUNs) by reconfiguring the iSCSI target over SSH. The
//! supported targets are tgt and LIO, the target in the Linux kernel.
//!
//! The off command removes the permission of the host's initiator to log in, and ends its sessions. The
//! command also leaves a record on the target's machine. The record lets the on command restore the
//! permission, and distinguishes a blocked initiator from a misspelled one that the target never knew. A host
//! reads as off only if the record exists, the initiator has no permission and no session, and the target
//! does not admit unlisted initiators (SAFE-4).
//!
//! The driver cannot detect:
//! - another target that serves the same LUN,
//! - with tgt, a login that began before the block and completes after it,
//! - with LIO, an initiator that the kernel has cached because demo mode was briefly enabled after the block.
//!
//! `tgt` and `lio` generate and parse the scripts for each target, and `scripts` selects between them.

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod lio;
mod scripts;
mod tgt;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;
use crate::ssh::{BlockDriver, check_key};

/// The driver that controls one host's access to the LUNs of one target.
pub type LunDriver = BlockDriver<palisade_config::Lun>;

impl DeviceSettings for palisade_config::Lun {
    type Config = Self;
    type Driver = LunDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<Self, String> {
        check_key(&self.ssh, context)?;
        Ok(self.clone())
    }

    fn open_driver(config: Self, _: Option<FenceSender>) -> LunDriver {
        LunDriver::new(config)
    }
}

/// Returns example settings for tests, which block the initiator of host `b`.
#[cfg(any(test, feature = "fuzz"))]
fn example_settings() -> palisade_config::Lun {
    let settings = "ssh = \"root@10.0.0.1\"\nidentity = \"/id\"\nknown_hosts = \"/known\"\ntarget = \"tgt\"\n\
                    iqn = \"iqn.2026-01.example:store\"\ninitiator = \"iqn.2026-01.example:b\"\n\
                    storage = [\"disk\"]\n[[storage]]\nname = \"disk\"\npath = \"/srv\"";
    let palisade_config::DeviceKind::Lun(settings) = crate::configured::configured("lun", settings) else {
        unreachable!()
    };
    settings
}
