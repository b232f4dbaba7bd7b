//! What the ladder asks of a device and what a device answers. A driver carries these out; it never judges them.

use core::fmt;

use serde::{Deserialize, Serialize};

/// One single act of a device, by the names that fence agents use: what is switched is the host's power, its way to storage, or its
/// network ([`crate::FenceEffect`]). A fence is made of several: off, then a reading.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceCommand {
    /// Cut the host off, at once. For power: never a cycle, never a soft shutdown.
    #[serde(alias = "power_off")]
    Off,
    /// Give it back.
    #[serde(alias = "power_on")]
    On,
    /// Read whether the host has it; harmless.
    #[serde(alias = "read_power")]
    Read,
    /// Log in, and read privilege and identity without touching the host; harmless.
    #[serde(rename = "prove")]
    VerifyPath,
}

/// What a device answered to one [`DeviceCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceResponse {
    /// The device took the order. This says nothing about the host (SAFE-4).
    Acknowledged,
    /// The device refused an off (or on) because it is so already.
    AlreadyInState,
    /// What the device reads.
    #[serde(alias = "power")]
    Reading(DeviceReading),
    /// What [`DeviceCommand::VerifyPath`] found.
    PathVerified(VerifiedFencePath),
}

/// What a device reads of what it switches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceReading {
    /// The host has power, or at least one open path.
    On,
    /// The host has no power, or not one path: it can do nothing there.
    Off,
    /// The device answered, but the answer does not say (in transition, sensor not available). Never taken for off.
    Unknown,
}

/// A fence path found in working order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifiedFencePath {
    /// What the device calls itself (for IPMI the GUID in lower-case hexadecimal, 32 digits, in wire order).
    pub identity: DeviceIdentity,
    /// Whether the login has the privilege to switch.
    pub may_fence: bool,
    /// What it reads now.
    pub reading: DeviceReading,
}

/// 03000200-0400-0500-0006-000700080009.
const UNSET: u128 = 0x03000200_0400_0500_0006_000700080009;

/// A device's own name for itself, compared with the one in the configuration.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DeviceIdentity(pub String);

impl DeviceIdentity {
    /// An identity that says nothing: all zeros, all ones, or the UUID that AMI's firmware gives a board whose maker set none. Many
    /// machines ship so.
    #[must_use]
    pub fn is_blank(&self) -> bool {
        let same = |byte: u8| !self.0.is_empty() && self.0.bytes().all(|b| b == byte);
        same(b'0') || same(b'f') || self.orders().is_some_and(|orders| orders.contains(&UNSET))
    }

    /// Whether both are the same UUID, each told in any byte order: firmware has changed from one to another with an update.
    #[must_use]
    pub fn is_same_uuid(&self, other: &Self) -> bool {
        let same = |ours: [u128; 3], others: [u128; 3]| ours.iter().any(|one| others.contains(one));
        self == other || self.orders().zip(other.orders()).is_some_and(|(ours, others)| same(ours, others))
    }

    /// SAFE-4: a device that says `found` of itself takes orders only if that is this one.
    ///
    /// # Errors
    /// [`DeviceError::WrongIdentity`], if it is another one.
    pub fn check_matches(&self, found: Self) -> Result<(), DeviceError> {
        if found == *self {
            Ok(())
        } else {
            Err(DeviceError::WrongIdentity { expected: self.clone(), found })
        }
    }

    /// The UUIDs that 32 hexadecimal digits may mean: as RFC 9562 writes it, with its first three groups turned (SMBIOS 7.2.1), or turned
    /// as a whole (IPMI 2.0 section 20.8).
    fn orders(&self) -> Option<[u128; 3]> {
        let sound = self.0.len() == 32 && self.0.bytes().all(|byte| byte.is_ascii_hexdigit());
        let uuid = u128::from_str_radix(&self.0, 16).ok().filter(|_| sound)?;
        let [a, b, c, d, e, f, g, h, rest @ ..] = uuid.to_be_bytes();
        let [i, j, k, l, m, n, o, p] = rest;
        let groups = u128::from_be_bytes([d, c, b, a, f, e, h, g, i, j, k, l, m, n, o, p]);
        Some([uuid, groups, uuid.swap_bytes()])
    }
}

impl DeviceIdentity {
    /// The name of a logical unit, in lower case: `naa.` or `eui.` and 8, 12 or 16 bytes in hexadecimal that say something, as VPD
    /// page 83h (SPC-4 7.8.6) and `/sys/block/sd*/device/wwid` tell it; for an NVMe namespace `eui.`, or `uuid.` and a UUID, as its
    /// Namespace Identification Descriptors (Base Specification 2.0, 5.17) and `/sys/block/nvme*/wwid` do. `None` for any other text.
    #[must_use]
    pub fn parse_lun(text: &str) -> Option<Self> {
        let lun = text.to_ascii_lowercase();
        let (kind, name) = lun.split_once('.')?;
        let digits = match kind {
            "naa" | "eui" => Some(name.to_owned()).filter(|digits| matches!(digits.len(), 16 | 24 | 32)),
            "uuid" => {
                let groups: Vec<&str> = name.split('-').collect();
                let lengths = groups.iter().map(|group| group.len());
                lengths.eq([8, 4, 4, 4, 12]).then(|| groups.concat())
            }
            _ => None,
        }?;
        let sound =
            digits.bytes().all(|byte| byte.is_ascii_hexdigit()) && digits.bytes().any(|byte| byte != b'0');
        sound.then_some(Self(lun))
    }
}

impl fmt::Display for DeviceIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Why a command brought no answer to build on. The words reach the operator; none holds a secret (SAFE-6).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceError {
    /// Nothing came back before the deadline.
    NoAnswer {
        /// How long was waited, in ms.
        waited_ms: u64,
    },
    /// The network says that the device cannot be reached (refused, no route).
    Unreachable {
        /// The system's words.
        error: String,
    },
    /// The device does not know the user, or the password or key is wrong.
    LoginRefused {
        /// Which step refused, and the device's code.
        step: String,
    },
    /// Logged in, but without the right to do this.
    PrivilegeTooLow {
        /// What was needed and what was granted.
        detail: String,
    },
    /// The device calls itself otherwise than the configuration says: nothing was ordered (SAFE-4).
    WrongIdentity {
        /// From the configuration.
        expected: DeviceIdentity,
        /// From the device.
        found: DeviceIdentity,
    },
    /// The device offers no cipher suite (protocol, version) that the configuration allows.
    NoCommonCipher {
        /// What was asked and what came.
        detail: String,
    },
    /// The device answered the command with an error of its own.
    Refused {
        /// The completion code or status, with its name.
        code: String,
    },
    /// The device's answer is not what the protocol allows.
    MalformedResponse {
        /// What was wrong with it.
        detail: String,
    },
    /// The driver was told to stop before an answer came.
    Cancelled,
    /// A shared disk has no reservation, so every host can write to it. The members make it again.
    NotReserved {
        /// Which disk, and which hosts are not registered.
        detail: String,
    },
    /// The driver failed before it put the order on the wire, for example at the connection or the login. So the order has no effect.
    NotSent {
        /// The driver's own failure.
        reason: String,
    },
}

impl fmt::Display for DeviceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoAnswer { waited_ms } => write!(f, "no answer within {waited_ms} ms"),
            Self::Unreachable { error } => write!(f, "unreachable: {error}"),
            Self::LoginRefused { step: at } => write!(f, "login refused at {at}: check user and password"),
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
    fn an_identity_that_many_boards_ship_with_is_none() {
        let blank = |text: &str| DeviceIdentity(text.to_owned()).is_blank();
        assert!(blank(&"0".repeat(32)) && blank(&"f".repeat(32)));
        for unset in [
            "03000200040005000006000700080009",
            "00020003000400050006000700080009",
            "09000800070006000005000400020003",
        ] {
            assert!(blank(unset), "{unset}");
        }
        assert!(!blank("") && !blank("a123456789abcdefa123456789abcde1"));
    }

    #[test]
    fn a_uuid_is_the_same_in_each_byte_order() {
        let uuid = |text: &str| DeviceIdentity(text.to_owned());
        let orders = [
            "00112233445566778899aabbccddeeff",
            "33221100554477668899aabbccddeeff",
            "ffeeddccbbaa99887766554433221100",
        ];
        for one in orders {
            for other in orders {
                assert!(uuid(one).is_same_uuid(&uuid(other)), "{one} {other}");
            }
            assert!(!uuid(one).is_same_uuid(&uuid("00112233445566778899aabbccddeefe")), "{one}");
            assert!(!uuid(one).is_same_uuid(&uuid(&one[..30])) && !uuid("").is_same_uuid(&uuid(one)));
        }
        assert!(uuid("4a").is_same_uuid(&uuid("4a")), "any other text is compared as it is");
    }

    #[test]
    fn a_logical_unit_is_named_by_the_world_and_not_by_its_host() {
        let named = |text: &str| DeviceIdentity::parse_lun(text).map(|DeviceIdentity(lun)| lun);
        assert_eq!(named("naa.6001405AAAAAAAAA").as_deref(), Some("naa.6001405aaaaaaaaa"));
        assert!(named("eui.0025385b71b00f00").is_some());
        assert_eq!(
            named("uuid.E63AD639-d398-4bb1-9cb4-8f7abb3e6910").as_deref(),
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
            assert_eq!(named(text), None, "{text}");
        }
    }
}
