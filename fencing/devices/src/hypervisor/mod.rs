//! Fences a host that is a virtual machine (VM) by powering it off through its hypervisor.
//!
//! A VM reads as off only if it can never continue where it stopped. A paused VM reads as on, because it can
//! be resumed. A VM that has been saved or migrated, or is being migrated, reads as unknown, because it may
//! continue elsewhere. The driver never sends a power command to a VM whose UUID differs from the configured
//! one (SAFE-4).
//!
//! `codec` parses the hypervisor's output, `qmp` talks to QEMU's monitor, `libvirt` runs `virsh`, and
//! `driver` implements the fence commands on top of them.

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
