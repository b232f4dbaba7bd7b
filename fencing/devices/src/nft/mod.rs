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
//! From the bottom: `table` reads and writes the table (pure), `point` says what is done over ssh.

#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod point;
mod table;

pub use point::NftPoint;
pub(crate) use point::{FLOWTABLE, FLOWTABLES, subject};
pub(crate) use table::flows_past;

use crate::access::{Connect, Surroundings};
use crate::scsi::Me;
use crate::ssh::{Enforcing, check_key};

/// The network of one host, blocked by nftables on another machine, or on each of the host's peers.
pub type Nft = Enforcing<NftPoint>;

impl Connect for palisade_config::Nft {
    type Config = NftPoint;
    type Driver = Nft;

    fn config(&self, around: &Surroundings<'_>) -> Result<NftPoint, String> {
        if let Some(ssh) = &self.ssh {
            check_key(ssh, around)?;
            return Ok(NftPoint::new(self.clone(), &[]));
        }
        let links = around.me.map(|host| host.link_addresses.as_slice()).unwrap_or_default();
        let ports: Vec<u16> = links.iter().map(std::net::SocketAddr::port).collect();
        Ok(NftPoint::new(self.clone(), &ports))
    }

    fn open(config: NftPoint, _: Option<Me>) -> Nft {
        Nft::new(config)
    }
}
