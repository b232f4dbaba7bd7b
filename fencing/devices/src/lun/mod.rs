//! A host's way to a LUN taken away at the iSCSI target that serves it, over ssh.
//!
//! The target is `tgt` (`tgtadm`) or Linux's own, LIO (configfs). An off takes the initiator's right to log in, and then its
//! sessions; what it had is kept there, so that an on gives back just that, and so that an initiator that the target never knew (a
//! mistyped one) is not taken for one that was cut off. Decides what counts as revoked: no right, no session, and no way for just
//! anybody (SAFE-4).
//!
//! What it cannot see: another target that serves the same LUN; at tgt a login that was begun before the cut and is finished after
//! it; at LIO whom it remembers of a demo mode that was on, and is off again, after the cut.
//!
//! From the bottom: `tgt` and `lio` know one target each (pure), `scripts` says what is done over ssh.

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod lio;
mod scripts;
mod tgt;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;
use crate::ssh::{BlockDriver, check_key};

/// One host's way to the LUNs of one target.
pub type LunDriver = BlockDriver<palisade_config::Lun>;

impl DeviceSettings for palisade_config::Lun {
    type Config = Self;
    type Driver = LunDriver;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<Self, String> {
        check_key(&self.ssh, around)?;
        Ok(self.clone())
    }

    fn open_driver(config: Self, _: Option<FenceSender>) -> LunDriver {
        LunDriver::new(config)
    }
}

/// The settings of a device that blocks the initiator of host b.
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
