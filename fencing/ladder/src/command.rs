//! The interface between the fencing logic and the drivers of fence devices: commands, responses and errors.
//!
//! A driver carries out one command, and reports what the device answered. Deciding whether the host is off
//! is left to [`crate::Fence`].
//!
//! A miswired or misconfigured device would switch off the wrong host. This module therefore also defines
//! [`DeviceIdentity`], which a driver checks before it switches anything.

use core::fmt;

use serde::{Deserialize, Serialize};

/// A single command to a fence device. Depending on the device, it applies to the host's power, storage or
/// network ([`crate::FenceEffect`]).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceCommand {
    /// Cuts the host off immediately. For power, this is never a power cycle or a graceful shutdown.
    #[serde(alias = "power_off")]
    Off,
    /// Restores what [`Self::Off`] has cut.
    #[serde(alias = "power_on")]
    On,
    /// Reads the current state without changing it.
    #[serde(alias = "read_power")]
    Read,
    /// Checks that the device could fence the host: logs in, and reads the account's privilege and the
    /// device's identity. Nothing is switched.
    #[serde(rename = "prove")]
    VerifyPath,
}

/// A device's answer to a [`DeviceCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceResponse {
    /// The device accepted the command. This does not prove that it has switched (SAFE-4).
    Acknowledged,
    /// The device refused to switch, because it is already in the requested state.
    AlreadyInState,
    /// The result of [`DeviceCommand::Read`].
    #[serde(alias = "power")]
    Reading(DeviceReading),
    /// The result of [`DeviceCommand::VerifyPath`].
    PathVerified(VerifiedFencePath),
}

/// The state that a device reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceReading {
    /// The host has power, or at least one open path to the storage or network.
    On,
    /// The host has no power, or no open path.
    Off,
    /// The device reported neither state, for example during a transition. This is never treated as off.
    Unknown,
}

/// The result of a successful check of a *fence path*, which is this host's connection and login to a fence
/// device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedFencePath {
    /// The identity that the device reports. For IPMI, this is the GUID as 32 lower-case hexadecimal digits
    /// in wire order.
    pub identity: DeviceIdentity,
    /// Whether the login has the privilege to switch.
    pub may_fence: bool,
    /// The device's current state.
    pub reading: DeviceReading,
}

/// The UUID that AMI's firmware reports if the board's manufacturer has not set one.
const AMI_DEFAULT_UUID: u128 = 0x03000200_0400_0500_0006_000700080009;

/// A device's unique identifier, which is compared with the one in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DeviceIdentity(pub String);

impl DeviceIdentity {
    /// Whether this is a placeholder that many machines share: all zeros, all ones, or the default of AMI's
    /// firmware.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        let consists_of = |digit: u8| !self.0.is_empty() && self.0.bytes().all(|byte| byte == digit);
        consists_of(b'0')
            || consists_of(b'f')
            || self.uuid_in_all_byte_orders().is_some_and(|uuids| uuids.contains(&AMI_DEFAULT_UUID))
    }

    /// Whether both identities are equal, or are the same UUID in different byte orders. Firmware updates
    /// have been known to change the byte order.
    #[must_use]
    pub fn is_same_uuid(&self, other: &Self) -> bool {
        if self == other {
            return true;
        }
        let Some(ours) = self.uuid_in_all_byte_orders() else { return false };
        let Some(theirs) = other.uuid_in_all_byte_orders() else { return false };
        ours.iter().any(|uuid| theirs.contains(uuid))
    }

    /// SAFE-4: checks that the identity which a device reports is the configured one. If they differ, the
    /// driver must not switch the device.
    ///
    /// # Errors
    /// Returns [`DeviceError::WrongIdentity`] if the identities differ.
    pub fn check_matches(&self, found: Self) -> Result<(), DeviceError> {
        if found == *self {
            Ok(())
        } else {
            Err(DeviceError::WrongIdentity { expected: self.clone(), found })
        }
    }

    /// Parses the worldwide name of a logical unit, and converts it to lower case. Returns `None` if the text
    /// has neither of these forms, or if all its digits are zero:
    ///
    /// - `naa.` or `eui.`, followed by 8, 12 or 16 bytes in hexadecimal
    /// - `uuid.`, followed by a UUID
    ///
    /// Linux shows these names in `/sys/block/sd*/device/wwid` and `/sys/block/nvme*/wwid`. The names come
    /// from SCSI's VPD page 83h (SPC-4, 7.8.6), or from NVMe's Namespace Identification Descriptors (Base
    /// Specification 2.0, 5.17).
    #[must_use]
    pub fn parse_lun(text: &str) -> Option<Self> {
        let lun = text.to_ascii_lowercase();
        let (kind, name) = lun.split_once('.')?;
        let digits = match kind {
            "naa" | "eui" if matches!(name.len(), 16 | 24 | 32) => name.to_owned(),
            "uuid" if name.split('-').map(str::len).eq([8, 4, 4, 4, 12]) => name.split('-').collect(),
            _ => return None,
        };
        let is_hexadecimal = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_all_zeros = digits.bytes().all(|byte| byte == b'0');
        if is_hexadecimal && !is_all_zeros { Some(Self(lun)) } else { None }
    }

    /// Interprets 32 hexadecimal digits as a UUID in each byte order that devices use: as written (RFC 9562),
    /// with the first three fields reversed (SMBIOS 7.2.1), and reversed as a whole (IPMI 2.0, 20.8).
    fn uuid_in_all_byte_orders(&self) -> Option<[u128; 3]> {
        if self.0.len() != 32 || !self.0.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let uuid = u128::from_str_radix(&self.0, 16).ok()?;
        let mut smbios_bytes = uuid.to_be_bytes();
        for field in [0..4, 4..6, 6..8] {
            smbios_bytes.get_mut(field)?.reverse();
        }
        Some([uuid, u128::from_be_bytes(smbios_bytes), uuid.swap_bytes()])
    }
}

impl fmt::Display for DeviceIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The reason why a command failed. The strings are shown to operators, and never contain a secret (SAFE-6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceError {
    /// The device did not answer before the deadline.
    NoAnswer {
        /// How long the driver waited, in milliseconds.
        waited_ms: u64,
    },
    /// The connection was refused, or there is no route to the device.
    Unreachable {
        /// The operating system's error message.
        error: String,
    },
    /// The device does not know the user, or the password or key is wrong.
    LoginRefused {
        /// The step of the login that failed, with the device's error code.
        step: String,
    },
    /// The login succeeded, but the user may not run this command.
    PrivilegeTooLow {
        /// The required and the granted privilege.
        detail: String,
    },
    /// The device's identity differs from the configured one, so nothing was switched (SAFE-4).
    WrongIdentity {
        /// The identity in the configuration.
        expected: DeviceIdentity,
        /// The identity that the device reported.
        found: DeviceIdentity,
    },
    /// The device offers no cipher suite or protocol version that the configuration allows.
    NoCommonCipher {
        /// The requested and the offered options.
        detail: String,
    },
    /// The device answered the command with an error.
    Refused {
        /// The completion code or status, with its name.
        code: String,
    },
    /// The device's answer violates the protocol.
    MalformedResponse {
        /// A description of the violation.
        detail: String,
    },
    /// The command was cancelled before an answer arrived.
    Cancelled,
    /// A shared disk has lost its reservation, so every host can write to it until the cluster's hosts
    /// reserve it again.
    NotReserved {
        /// The disk, and the hosts that are not registered on it.
        detail: String,
    },
    /// The driver failed before it sent the command, for example while connecting or logging in, so the
    /// command has no effect.
    NotSent {
        /// The error that prevented the command from being sent.
        reason: String,
    },
}

impl fmt::Display for DeviceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAnswer { waited_ms } => write!(f, "no answer within {waited_ms} ms"),
            Self::Unreachable { error } => write!(f, "unreachable: {error}"),
            Self::LoginRefused { step } => write!(f, "login refused at {step}: check user and password"),
            Self::PrivilegeTooLow { detail } => write!(f, "privilege too low: {detail}"),
            Self::WrongIdentity { expected, found } => {
                write!(
                    f,
                    "the device belongs to another host: expected identity {expected}, but the device reports {found}"
                )
            }
            Self::NoCommonCipher { detail } => write!(f, "no common cipher suite: {detail}"),
            Self::Refused { code } => write!(f, "refused: {code}"),
            Self::MalformedResponse { detail } => write!(f, "answer not understood: {detail}"),
            Self::Cancelled => f.write_str("cancelled"),
            Self::NotReserved { detail } => f.write_str(detail),
            Self::NotSent { reason } => write!(f, "{reason}, so the command was not sent"),
        }
    }
}

impl std::error::Error for DeviceError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_identities_are_blank() {
        let is_blank = |text: &str| DeviceIdentity(text.to_owned()).is_blank();
        assert!(is_blank(&"0".repeat(32)) && is_blank(&"f".repeat(32)));
        for ami_default in [
            "03000200040005000006000700080009",
            "00020003000400050006000700080009",
            "09000800070006000005000400020003",
        ] {
            assert!(is_blank(ami_default), "{ami_default}");
        }
        assert!(!is_blank("") && !is_blank("a123456789abcdefa123456789abcde1"));
    }

    #[test]
    fn a_uuid_is_the_same_in_each_byte_order() {
        let uuid = |text: &str| DeviceIdentity(text.to_owned());
        let byte_orders = [
            "00112233445566778899aabbccddeeff",
            "33221100554477668899aabbccddeeff",
            "ffeeddccbbaa99887766554433221100",
        ];
        for first in byte_orders {
            for second in byte_orders {
                assert!(uuid(first).is_same_uuid(&uuid(second)), "{first} {second}");
            }
            assert!(!uuid(first).is_same_uuid(&uuid("00112233445566778899aabbccddeefe")), "{first}");
            assert!(!uuid(first).is_same_uuid(&uuid(&first[..30])) && !uuid("").is_same_uuid(&uuid(first)));
        }
        assert!(uuid("4a").is_same_uuid(&uuid("4a")), "any other text is compared as it is");
    }

    #[test]
    fn only_worldwide_names_are_accepted_as_logical_units() {
        let parse = |text: &str| DeviceIdentity::parse_lun(text).map(|DeviceIdentity(lun)| lun);
        assert_eq!(parse("naa.6001405AAAAAAAAA").as_deref(), Some("naa.6001405aaaaaaaaa"));
        assert!(parse("eui.0025385b71b00f00").is_some());
        assert_eq!(
            parse("uuid.E63AD639-d398-4bb1-9cb4-8f7abb3e6910").as_deref(),
            Some("uuid.e63ad639-d398-4bb1-9cb4-8f7abb3e6910")
        );
        for text in [
            "",
            "naa.",
            "sda",
            "/dev/sda",
            "naa.6001405",
            "naa.600140512345678g",
            "naa.0000000000000000",
            "uuid.e63ad639d3984bb19cb48f7abb3e6910",
            "uuid.e63ad63-9d398-4bb1-9cb4-8f7abb3e6910",
            "uuid.00000000-0000-0000-0000-000000000000",
            "nvme.8086-414243-51454d55-00000001",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
