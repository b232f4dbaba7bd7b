//! HAProxy: a host's server in a load balancer is put into maintenance and its sessions are shut, by the runtime API (the `stats
//! socket`), and both are read back.
//!
//! Decides which of HAProxy's words mean cut off. Never: an order to a server with another address (SAFE-4).
//!
//! From the bottom: `codec` reads what HAProxy says (pure), `driver` is the device.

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
