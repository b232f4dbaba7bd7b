//! Cuts a host off from its clients at an HAProxy load balancer.
//!
//! Through HAProxy's runtime API (the `stats socket`), the driver puts the host's backend server into
//! maintenance and shuts down its sessions. The host reads as off once the server is in maintenance and has
//! no sessions left. The driver never changes a server whose IP address differs from the configured one
//! (SAFE-4).
//!
//! `codec` parses HAProxy's output, and `driver` implements the fence commands.

mod codec;
mod driver;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;

pub use driver::HaProxyDriver;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;

impl DeviceSettings for palisade_config::HaProxy {
    type Config = Self;
    type Driver = HaProxyDriver;

    fn driver_config(&self, _: &DriverContext<'_>) -> Result<Self, String> {
        Ok(self.clone())
    }

    fn open_driver(config: Self, _: Option<FenceSender>) -> HaProxyDriver {
        HaProxyDriver::new(config)
    }
}
