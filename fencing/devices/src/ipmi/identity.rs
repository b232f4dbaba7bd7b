//! The MAC address of a BMC, which binds it to its host if its GUID cannot (SAFE-4).

use ipmi_rs_core::connection::{Message, NetFn};
use palisade_ladder::DeviceIdentity;

/// The number that stands for the channel on which a request arrives (IPMI 2.0, table 6-1).
pub(super) const CURRENT_CHANNEL: u8 = 0x0e;
/// Section 23.2, and table 23-4.
const GET_LAN_CONFIGURATION: u8 = 0x02;
const MAC_ADDRESS: u8 = 5;

/// The request for the MAC address of one of the BMC's channels. It needs operator privilege.
#[must_use]
pub fn mac_address_request(channel: u8) -> Message {
    Message::new_request(NetFn::Transport, GET_LAN_CONFIGURATION, vec![channel, MAC_ADDRESS, 0, 0])
}

/// The MAC address in the answer to [`mac_address_request`]. `None`: the answer has none, or one that says nothing.
#[must_use]
pub fn parse_mac_address(data: &[u8]) -> Option<DeviceIdentity> {
    // The first byte is the revision of the parameter.
    let address = DeviceIdentity(hex::encode(data.get(1..7)?));
    if address.is_blank() { None } else { Some(address) }
}
