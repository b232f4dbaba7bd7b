//! Reads the MAC address of a BMC. If a BMC has no usable GUID, the driver checks this address to make sure
//! that it controls the right host (SAFE-4).

use ipmi_rs_core::connection::{Message, NetFn};
use palisade_ladder::DeviceIdentity;

/// The channel number that selects the channel on which the request arrives (IPMI 2.0 table 6-1).
pub(super) const CURRENT_CHANNEL: u8 = 0x0e;
/// The command number of Get LAN Configuration Parameters (section 23.2).
const GET_LAN_CONFIGURATION: u8 = 0x02;
/// The number of the LAN parameter that holds the MAC address (table 23-4).
const MAC_ADDRESS: u8 = 5;

/// Builds the request for the MAC address of one of the BMC's channels. The request needs operator privilege.
#[must_use]
pub fn mac_address_request(channel: u8) -> Message {
    Message::new_request(NetFn::Transport, GET_LAN_CONFIGURATION, vec![channel, MAC_ADDRESS, 0, 0])
}

/// Parses the response to [`mac_address_request`]. Returns `None` if the response is too short, or the
/// address is all zeros or all ones.
#[must_use]
pub fn parse_mac_address(data: &[u8]) -> Option<DeviceIdentity> {
    // The first byte is the revision of the parameter.
    let address = DeviceIdentity(hex::encode(data.get(1..7)?));
    if address.is_blank() { None } else { Some(address) }
}
