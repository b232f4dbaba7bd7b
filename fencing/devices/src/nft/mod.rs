//! A host's network cut by nftables: on a storage host or a router, over ssh, or by each of its peers on itself.
//!
//! Everything to and from the host's addresses is dropped there, in a table of our own (`inet palisade`) that comes before every
//! other and knows no established flow. Its sets hold the addresses of all hosts that are cut; an order touches those of its own
//! host alone. Decides what counts as cut: every address in the set, and every drop as it was written, in every hook, in a table
//! that is awake. A rule that somebody has removed leaves nothing off (SAFE-4).
//!
//! What it cannot see: frames that the host bridges or that are not of IP (AoE, FCoE), and what hardware (RDMA) or a program below
//! netfilter (XDP, tc, DPDK) takes. A flowtable, which forwards established flows past every hook, is seen, and refused.
//!
//! From the bottom: `table` reads and writes the table (pure), `scripts` says what is done over ssh.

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

/// The network of one host, blocked by nftables on another machine, or on each of the host's peers.
pub type NftDriver = BlockDriver<NftBlocker>;

impl DeviceSettings for palisade_config::Nft {
    type Config = NftBlocker;
    type Driver = NftDriver;

    fn driver_config(&self, around: &DriverContext<'_>) -> Result<NftBlocker, String> {
        if let Some(ssh) = &self.ssh {
            check_key(ssh, around)?;
            return Ok(NftBlocker::new(self.clone(), &[]));
        }
        let links = around.local_host.map(|host| host.link_addresses.as_slice()).unwrap_or_default();
        let ports: Vec<u16> = links.iter().map(std::net::SocketAddr::port).collect();
        Ok(NftBlocker::new(self.clone(), &ports))
    }

    fn open_driver(config: NftBlocker, _: Option<FenceSender>) -> NftDriver {
        NftDriver::new(config)
    }
}
