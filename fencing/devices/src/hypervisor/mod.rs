//! Hosts that are virtual machines: cut off by the hypervisor below them, over QEMU's own monitor (QMP) or libvirt (`virsh`).
//!
//! Decides which of the hypervisor's words mean off. A machine that is only paused is on: its life goes on with the next `cont`. So is
//! one whose memory was saved. A machine that is, or was, migrated reads unknown: its life may be elsewhere. Never: an order to a
//! machine with another UUID (SAFE-4).
//!
//! From the bottom: `codec` reads what the hypervisor says (pure), `qmp` and `libvirt` are the two ways to it, `driver` is the device.

mod codec;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod libvirt;
mod qmp;

pub use driver::HypervisorDriver;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;

impl DeviceSettings for palisade_config::Hypervisor {
    type Config = Self;
    type Driver = HypervisorDriver;

    fn driver_config(&self, _: &DriverContext<'_>) -> Result<Self, String> {
        Ok(self.clone())
    }

    fn open_driver(config: Self, _: Option<FenceSender>) -> HypervisorDriver {
        HypervisorDriver::new(config)
    }
}
