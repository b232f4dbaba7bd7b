//! Reads the network settings of this host's BMC, which other hosts need in order to power this host off
//! (IPMI 2.0, 22.24 and 23.2).

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::time::Instant;

use ipmi_rs_core::connection::{Message, NetFn};

use super::device::LocalBmc;
use super::{QUERY_TIMEOUT, device_path};

const GET_CHANNEL_INFO: u8 = 0x42;
const GET_LAN_CONFIGURATION: u8 = 0x02;
/// The channel numbers that a BMC may assign to a network interface (table 6-1).
const CHANNELS: RangeInclusive<u8> = 1..=11;
/// The bits of the channel information that hold the type of the medium.
const MEDIUM_MASK: u8 = 0x7f;
/// The medium type "802.3 LAN" (table 6-3).
const MEDIUM_ETHERNET: u8 = 4;
/// The LAN configuration parameter with the IPv4 address (table 23-4).
const PARAMETER_IP_ADDRESS: u8 = 3;
/// The LAN configuration parameter with the supported cipher suites (table 23-4).
const PARAMETER_CIPHER_SUITES: u8 = 23;

/// The network settings of a BMC.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BmcLanConfig {
    /// The number of the BMC's LAN channel.
    pub channel: u8,
    /// The BMC's IP address on that channel.
    pub address: Ipv4Addr,
    /// The ids of the supported cipher suites, except for the unauthenticated suite 0. The list is empty if
    /// the BMC does not report them.
    pub cipher_suites: Vec<u8>,
}

/// Reads the settings of the first LAN channel that has an IPv4 address. Returns `None` if there is no such
/// channel, or if the BMC does not answer promptly.
pub fn read_lan_config() -> Option<BmcLanConfig> {
    let mut device = LocalBmc::open(&device_path()?, Instant::now() + QUERY_TIMEOUT).ok()?;
    CHANNELS.into_iter().find_map(|channel| read_channel(&mut device, channel))
}

fn read_channel(device: &mut LocalBmc, channel: u8) -> Option<BmcLanConfig> {
    let info = device.query(&Message::new_request(NetFn::App, GET_CHANNEL_INFO, vec![channel])).ok()?;
    if info.get(1).is_none_or(|medium| medium & MEDIUM_MASK != MEDIUM_ETHERNET) {
        return None;
    }
    let mut read_parameter = |number| {
        let data = vec![channel, number, 0, 0];
        let answer =
            device.query(&Message::new_request(NetFn::Transport, GET_LAN_CONFIGURATION, data)).ok()?;
        // The first byte is the revision of the parameter's format.
        Some(answer.get(1..)?.to_vec())
    };
    let octets: [u8; 4] = read_parameter(PARAMETER_IP_ADDRESS)?.try_into().ok()?;
    let address = Ipv4Addr::from(octets);
    if address.is_unspecified() {
        return None;
    }
    // The first byte of this parameter is reserved.
    let suites = read_parameter(PARAMETER_CIPHER_SUITES).unwrap_or_default();
    let cipher_suites = suites.into_iter().skip(1).filter(|suite| *suite != 0).collect();
    Some(BmcLanConfig { channel, address, cipher_suites })
}
