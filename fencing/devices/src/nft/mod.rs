//! Cuts a host off from the network with nftables. The rules are installed either over SSH on a storage
//! server or a router, or locally by each of the other hosts of the cluster.
//!
//! A dedicated table, `inet palisade`, drops all packets to and from the addresses in its two sets. The
//! table's chains run before connection tracking, so established connections are dropped too. The sets hold
//! the addresses of all blocked hosts, and a command adds or removes only those of its own host.
//!
//! A host reads as off only if all its addresses are in the sets, the table is active, and every chain has
//! exactly the expected rules. If an administrator has changed a rule, the host no longer reads as off
//! (SAFE-4).
//!
//! The rules do not cover bridged frames, protocols other than IP (AoE, FCoE), or packets that bypass
//! netfilter (RDMA, XDP, tc, DPDK). A flowtable also lets established connections bypass the rules, so the
//! driver refuses to block a host on a machine that has one.
//!
//! `table` generates and parses the table, and `scripts` provides the shell scripts.

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod scripts;
mod table;

pub use scripts::NftBlocker;
pub(crate) use scripts::{FLOWTABLE_OBSTACLE, LIST_FLOWTABLES, describe_addresses};
pub(crate) use table::lists_flowtable;

use crate::access::{DeviceSettings, DriverContext};
use crate::scsi::FenceSender;
use crate::ssh::{BlockDriver, check_key};

/// The driver that blocks one host with nftables.
pub type NftDriver = BlockDriver<NftBlocker>;

impl DeviceSettings for palisade_config::Nft {
    type Config = NftBlocker;
    type Driver = NftDriver;

    fn driver_config(&self, context: &DriverContext<'_>) -> Result<NftBlocker, String> {
        if let Some(ssh) = &self.ssh {
            check_key(ssh, context)?;
            return Ok(NftBlocker::new(self.clone(), &[]));
        }
        let link_addresses =
            context.local_host.map(|host| host.link_addresses.as_slice()).unwrap_or_default();
        let heartbeat_ports: Vec<u16> = link_addresses.iter().map(std::net::SocketAddr::port).collect();
        Ok(NftBlocker::new(self.clone(), &heartbeat_ports))
    }

    fn open_driver(config: NftBlocker, _: Option<FenceSender>) -> NftDriver {
        NftDriver::new(config)
    }
}
