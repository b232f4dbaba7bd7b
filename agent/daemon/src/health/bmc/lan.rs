//! How a BMC is reached over the network, by its own word (IPMI 2.0, 22.24 and 23.2).

use std::net::Ipv4Addr;
use std::time::Instant;

use ipmi_rs_core::connection::{Message, NetFn};

use super::device::LocalBmc;
use super::{GUID_TIMEOUT, device_path};

const GET_CHANNEL_INFO: u8 = 0x42;
const GET_LAN_CONFIGURATION: u8 = 0x02;
/// Table 6-3: Ethernet.
const LAN: u8 = 4;
/// Table 23-4: the address, and the cipher suites that can be used.
const ADDRESS: u8 = 3;
const SUITES: u8 = 23;

/// A BMC's place in the network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BmcLanConfig {
    /// The number of the BMC's own channel to the network.
    pub channel: u8,
    /// Where it answers.
    pub address: Ipv4Addr,
    /// Cipher suites by their numbers; empty: it does not say.
    pub cipher_suites: Vec<u8>,
}

/// That of this host's own BMC, if it has one and says it at once.
pub fn read_lan_config() -> Option<BmcLanConfig> {
    let mut device = LocalBmc::open(&device_path()?, Instant::now() + GUID_TIMEOUT).ok()?;
    (1..=11).find_map(|channel| on(&mut device, channel))
}

fn on(device: &mut LocalBmc, channel: u8) -> Option<BmcLanConfig> {
    let info = device.query(&Message::new_request(NetFn::App, GET_CHANNEL_INFO, vec![channel])).ok()?;
    if info.get(1).is_none_or(|medium| medium & 0x7f != LAN) {
        return None;
    }
    let mut parameter = |number| {
        let data = vec![channel, number, 0, 0];
        let answer =
            device.query(&Message::new_request(NetFn::Transport, GET_LAN_CONFIGURATION, data)).ok()?;
        // The first byte is the revision.
        Some(answer.get(1..)?.to_vec())
    };
    let address: [u8; 4] = parameter(ADDRESS)?.try_into().ok()?;
    let address = Some(Ipv4Addr::from(address)).filter(|address| !address.is_unspecified())?;
    let suites = parameter(SUITES).unwrap_or_default();
    Some(BmcLanConfig {
        channel,
        address,
        cipher_suites: suites.into_iter().skip(1).filter(|suite| *suite != 0).collect(),
    })
}
