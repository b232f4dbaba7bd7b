//! Encodes IPMI requests and decodes responses in the LAN message format (IPMI 2.0 section 13.8).
//!
//! The crate `ipmi-rs-core` provides the message type, the completion codes and the trait [`IpmiCommand`].
//! This module adds the chassis and session commands that fencing needs. This module does no I/O.

use std::fmt;

use ipmi_rs_core::connection::{CompletionErrorCode, IpmiCommand, Message, NetFn, NotEnoughData};
use palisade_ladder::DeviceReading;

use super::rmcp::DiscardReason;

/// The bus addresses of the BMC and of a remote client, which IPMI calls a console (section 5.5).
const BMC_ADDRESS: u8 = 0x20;
const CONSOLE_ADDRESS: u8 = 0x81;
/// Request sequence numbers have 6 bits.
pub(super) const REQUEST_SEQUENCE_COUNT: u8 = 64;

/// Encodes a request for logical unit 0.
pub(super) fn encode(message: &Message, request_sequence: u8) -> Vec<u8> {
    encode_for_lun(0, message, request_sequence)
}

/// Encodes a request for one of the BMC's four logical units. The address and the network function have one
/// checksum, and the remaining bytes have another.
pub(super) fn encode_for_lun(lun: u8, message: &Message, request_sequence: u8) -> Vec<u8> {
    let header = [BMC_ADDRESS, message.netfn_raw() << 2 | lun & 3];
    let mut bytes = vec![header[0], header[1], checksum(&header)];
    bytes.extend_from_slice(&[CONSOLE_ADDRESS, request_sequence << 2, message.cmd()]);
    bytes.extend_from_slice(message.data());
    bytes.push(checksum(bytes.get(3..).unwrap_or_default()));
    bytes
}

/// A decoded response, which has not been matched to a request yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BmcResponse {
    pub(super) netfn: u8,
    pub(super) command: u8,
    pub(super) request_sequence: u8,
    /// The completion code, which is 0 on success (section 5.2).
    pub(super) completion: u8,
    pub(super) data: Vec<u8>,
}

impl BmcResponse {
    /// Returns whether this is the response to `message`, which was sent with `request_sequence`.
    pub(super) fn is_response_to(&self, message: &Message, request_sequence: u8) -> bool {
        self.netfn == message.netfn().response_value()
            && self.command == message.cmd()
            && self.request_sequence == request_sequence
    }
}

/// Decodes a response and verifies its checksums. The addresses are not checked, because some BMCs respond
/// with unexpected ones, and the session has already authenticated the sender.
pub(super) fn decode(bytes: &[u8]) -> Result<BmcResponse, DiscardReason> {
    let [to, netfn, header_checksum, from, sequence, command, completion, data @ .., body_checksum] = bytes
    else {
        return Err(DiscardReason::Invalid("the BMC's message is incomplete"));
    };
    if checksum(&[*to, *netfn]) != *header_checksum {
        return Err(DiscardReason::Invalid("the header checksum of the BMC's message is wrong"));
    }
    let mut body = vec![*from, *sequence, *command, *completion];
    body.extend_from_slice(data);
    if checksum(&body) != *body_checksum {
        return Err(DiscardReason::Invalid("the data checksum of the BMC's message is wrong"));
    }
    // The low two bits of `netfn` and `sequence` hold the logical unit.
    Ok(BmcResponse {
        netfn: netfn >> 2,
        command: *command,
        request_sequence: sequence >> 2,
        completion: *completion,
        data: data.to_vec(),
    })
}

/// Returns the two's complement of the sum of `bytes` (section 13.8).
fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte)).wrapping_neg()
}

/// Displays a completion code together with its name.
pub(super) struct CompletionCode(pub(super) u8);

impl fmt::Display for CompletionCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match CompletionErrorCode::try_from(self.0) {
            Ok(name) => write!(f, "{:#04x} {name:?}", self.0),
            Err(()) => write!(f, "{:#04x}", self.0),
        }
    }
}

/// Chassis Control (section 28.3). Power cycle, reset and soft shutdown are deliberately omitted, because a
/// fence has to leave the host verifiably off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChassisControl {
    PowerDown,
    PowerUp,
}

impl From<ChassisControl> for Message {
    fn from(control: ChassisControl) -> Self {
        let code = match control {
            ChassisControl::PowerDown => 0x00,
            ChassisControl::PowerUp => 0x01,
        };
        Message::new_request(NetFn::Chassis, 0x02, vec![code])
    }
}

impl IpmiCommand for ChassisControl {
    type Output = ();
    type Error = NotEnoughData;

    fn parse_success_response(_data: &[u8]) -> Result<Self::Output, Self::Error> {
        Ok(())
    }
}

/// Get Chassis Status (section 28.2).
#[derive(Clone, Copy, Debug)]
pub(super) struct GetChassisStatus;

impl From<GetChassisStatus> for Message {
    fn from(_: GetChassisStatus) -> Self {
        Message::new_request(NetFn::Chassis, 0x01, Vec::new())
    }
}

impl IpmiCommand for GetChassisStatus {
    type Output = DeviceReading;
    type Error = NotEnoughData;

    /// Bit 0 of the first byte is set if the system's power is on. The fault bits do not affect the reading.
    fn parse_success_response(data: &[u8]) -> Result<DeviceReading, NotEnoughData> {
        match data {
            [state, _last_event, _misc, ..] if state & 0x01 == 0 => Ok(DeviceReading::Off),
            [_, _, _, ..] => Ok(DeviceReading::On),
            _ => Err(NotEnoughData),
        }
    }
}

/// Get System GUID (section 22.14).
#[derive(Clone, Copy, Debug)]
pub(super) struct GetSystemGuid;

impl From<GetSystemGuid> for Message {
    fn from(_: GetSystemGuid) -> Self {
        Message::new_request(NetFn::App, 0x37, Vec::new())
    }
}

impl IpmiCommand for GetSystemGuid {
    type Output = [u8; 16];
    type Error = NotEnoughData;

    fn parse_success_response(data: &[u8]) -> Result<[u8; 16], NotEnoughData> {
        data.try_into().map_err(|_| NotEnoughData)
    }
}

/// Set Session Privilege Level (section 22.18). The response contains the level that is now in effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct SetSessionPrivilege(pub(super) u8);

impl SetSessionPrivilege {
    /// A request that only queries the current level.
    pub(super) const KEEP_CURRENT: Self = Self(0);
}

impl From<SetSessionPrivilege> for Message {
    fn from(SetSessionPrivilege(level): SetSessionPrivilege) -> Self {
        Message::new_request(NetFn::App, 0x3b, vec![level])
    }
}

impl IpmiCommand for SetSessionPrivilege {
    type Output = u8;
    type Error = NotEnoughData;

    fn parse_success_response(data: &[u8]) -> Result<u8, NotEnoughData> {
        data.first().map(|level| level & 0x0f).ok_or(NotEnoughData)
    }
}

/// Close Session (section 22.19), with the BMC's id of the session.
#[derive(Clone, Copy, Debug)]
pub(super) struct CloseSession(pub(super) u32);

impl From<CloseSession> for Message {
    fn from(CloseSession(session): CloseSession) -> Self {
        Message::new_request(NetFn::App, 0x3c, session.to_le_bytes().to_vec())
    }
}

impl IpmiCommand for CloseSession {
    type Output = ();
    type Error = NotEnoughData;

    fn parse_success_response(_data: &[u8]) -> Result<(), NotEnoughData> {
        Ok(())
    }
}

/// Get Channel Authentication Capabilities (section 22.13), which every BMC answers outside a session. The
/// version in `ipmi-rs-core` works only with that crate's own transport.
#[derive(Clone, Copy, Debug)]
pub(super) struct GetChannelAuthCapabilities;

impl From<GetChannelAuthCapabilities> for Message {
    fn from(_: GetChannelAuthCapabilities) -> Self {
        // The data asks for the IPMI 2.0 capabilities of the current channel (0x8e) at user level (0x02).
        Message::new_request(NetFn::App, 0x38, vec![0x8e, 0x02])
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn requests_encode_to_the_expected_bytes() {
        let encoded = |message: Message| encode(&message, 5);
        assert_eq!(encoded(GetChassisStatus.into()), [0x20, 0x00, 0xe0, 0x81, 0x14, 0x01, 0x6a]);
        assert_eq!(
            encoded(ChassisControl::PowerDown.into()),
            [0x20, 0x00, 0xe0, 0x81, 0x14, 0x02, 0x00, 0x69]
        );
        assert_eq!(encoded(ChassisControl::PowerUp.into()), [0x20, 0x00, 0xe0, 0x81, 0x14, 0x02, 0x01, 0x68]);
        assert_eq!(encoded(GetSystemGuid.into()), [0x20, 0x18, 0xc8, 0x81, 0x14, 0x37, 0x34]);
        assert_eq!(encoded(SetSessionPrivilege(3).into()), [0x20, 0x18, 0xc8, 0x81, 0x14, 0x3b, 0x03, 0x2d]);
        assert_eq!(
            encoded(CloseSession(0x0403_0201).into()),
            [0x20, 0x18, 0xc8, 0x81, 0x14, 0x3c, 1, 2, 3, 4, 0x25]
        );
        assert_eq!(
            encoded(GetChannelAuthCapabilities.into()),
            [0x20, 0x18, 0xc8, 0x81, 0x14, 0x38, 0x8e, 0x02, 0xa3]
        );
    }

    #[test]
    fn a_response_is_matched_by_function_command_and_sequence() {
        let bytes = [0x81, 0x04, 0x7b, 0x20, 0x14, 0x01, 0x00, 0x41, 0x00, 0x00, 0x8a];
        let response = decode(&bytes).unwrap();
        assert!(response.is_response_to(&GetChassisStatus.into(), 5));
        assert!(!response.is_response_to(&GetChassisStatus.into(), 6));
        assert!(!response.is_response_to(&ChassisControl::PowerDown.into(), 5));
        assert!(!response.is_response_to(&GetSystemGuid.into(), 5));
        assert_eq!(response.data, [0x41, 0, 0]);
        for i in 0..bytes.len() {
            let mut corrupted = bytes;
            corrupted[i] ^= 0x10;
            assert!(decode(&corrupted).is_err(), "byte {i}");
        }
    }

    #[test]
    fn the_power_state_is_bit_0_and_a_short_status_is_an_error() {
        assert_eq!(GetChassisStatus::parse_success_response(&[0x20, 0, 0]), Ok(DeviceReading::Off));
        assert_eq!(GetChassisStatus::parse_success_response(&[0x61, 0, 0, 0]), Ok(DeviceReading::On));
        assert_eq!(GetChassisStatus::parse_success_response(&[0x00]), Err(NotEnoughData));
        assert_eq!(GetChassisStatus::parse_success_response(&[]), Err(NotEnoughData));
    }

    #[test]
    fn completion_codes_are_displayed_with_their_names() {
        assert_eq!(CompletionCode(0xd4).to_string(), "0xd4 InsufficientPrivilege");
        assert_eq!(CompletionCode(0xd5).to_string(), "0xd5 CannotExecuteCommandInCurrentState");
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            if let Ok(response) = decode(&bytes) {
                let _ = GetChassisStatus::parse_success_response(&response.data);
                let _ = GetSystemGuid::parse_success_response(&response.data);
                let _ = SetSessionPrivilege::parse_success_response(&response.data);
            }
        }
    }
}
