//! Cuts a host off from the network by changing the routes of a storage server or a router over SSH.
//!
//! The driver adds `unreachable` routes for the host's addresses to a dedicated routing table. A policy rule
//! makes the kernel consult that table before all others, except the table of local addresses.
//!
//! The routes only stop packets *to* the host. The host could still send datagrams, or a full window of data
//! on an established connection. Reverse path filtering (`rp_filter` set to 1 or 2, RFC 3704) stops those
//! too, because it drops packets whose source has no route back. A host therefore reads as off only if the
//! routes and the rule are in place, and `rp_filter` is enabled on every interface and by default for new
//! ones (SAFE-4). If it is disabled anywhere, the driver refuses to block the host. IPv6 has no `rp_filter`,
//! and is not supported.
//!
//! The block does not cover bridged frames, protocols other than IP, packets that bypass the kernel's routing
//! (hardware offload, XDP, tc), or IPsec packets, which are exempt from `rp_filter`. Flowtables bypass the
//! routes too, and the driver can detect them only if `nft` is installed.
//!
//! `table` parses the routing state, and `scripts` provides the shell scripts.

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod scripts;
mod table;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;
use crate::ssh::{BlockDriver, check_key};

/// The driver that blocks one host with the routes of another machine.
pub type RouteDriver = BlockDriver<palisade_config::Route>;

impl DeviceSettings for palisade_config::Route {
    type Config = Self;
    type Driver = RouteDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<Self, String> {
        check_key(&self.ssh, context)?;
        Ok(self.clone())
    }

    fn open_driver(config: Self, _: Option<FenceSender>) -> RouteDriver {
        RouteDriver::new(config)
    }
}
