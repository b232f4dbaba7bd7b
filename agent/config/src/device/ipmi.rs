//! `ipmi`: a BMC by IPMI over LAN.

use std::net::SocketAddr;

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{
    BMC_POWER_TIMEOUT, DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties,
};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedNumber, SpannedText, printable};
use crate::error::ConfigError;
use crate::machine::{is_blank_uuid, parse_hex};
use crate::secret::{RawSecret, SecretRef};
use crate::setting::Setting;

/// The longest user name (IPMI 2.0 section 22.28), in bytes.
const USER_MAX: usize = 16;

/// A BMC by IPMI over LAN.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Ipmi {
    /// Where the BMC listens.
    pub address: SocketAddr,
    /// The user name: 1 to 16 printable ASCII characters.
    pub user: String,
    /// Where the user's password is stored.
    pub password: SecretRef,
    /// Where the BMC key Kg is stored, for BMCs that have one set.
    pub kg: Option<SecretRef>,
    /// The only cipher suite that is used. Another one that the BMC offers is rejected.
    pub cipher_suite: CipherSuite,
    /// The privilege to log in with.
    pub privilege: Privilege,
    /// What the BMC must report before it is read or switched.
    pub identity: IpmiIdentity,
}

/// What binds a BMC to its host (SAFE-4). In a checked configuration it is never a default value, and no two hosts have the same one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IpmiIdentity {
    /// The system GUID: 32 lower-case hexadecimal digits in the order of the protocol.
    Guid(DeviceIdentity),
    /// The MAC address of the BMC's network port, for a BMC whose GUID is blank or not unique: 12 lower-case hexadecimal digits.
    Mac(DeviceIdentity),
}

impl IpmiIdentity {
    /// The digits of the GUID or of the MAC address.
    #[must_use]
    pub fn digits(&self) -> &DeviceIdentity {
        match self {
            Self::Guid(digits) | Self::Mac(digits) => digits,
        }
    }

    /// The name of the setting that holds this identity.
    #[must_use]
    pub fn setting_name(&self) -> &'static str {
        match self {
            Self::Guid(_) => "guid",
            Self::Mac(_) => "mac",
        }
    }

    /// The line of `cluster.toml` with this identity.
    #[must_use]
    pub fn to_toml(&self) -> String {
        format!("{} = \"{}\"", self.setting_name(), self.digits())
    }
}

impl Ipmi {
    /// The longest password and the longest Kg (IPMI 2.0 sections 22.30 and 13.31), in bytes. A BMC would compare only a part of a
    /// longer one.
    pub const SECRET_MAX: usize = 20;
}

/// The IPMI 2.0 cipher suites that authenticate and encrypt (section 22.15.2, table 22-20). No other suite is ever used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CipherSuite {
    /// HMAC-SHA1, HMAC-SHA1-96, AES-CBC-128.
    Suite3,
    /// HMAC-SHA256, HMAC-SHA256-128, AES-CBC-128.
    #[default]
    Suite17,
}

impl CipherSuite {
    /// Its number in the standard.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Suite3 => 3,
            Self::Suite17 => 17,
        }
    }
}

/// The IPMI privilege level of a session. Switching power needs at least operator (IPMI 2.0 appendix G).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Privilege {
    /// Enough to switch power, on most BMCs.
    #[default]
    Operator,
    /// For BMCs that do not let an operator switch power.
    Administrator,
}

impl Privilege {
    /// Its number in the standard.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Operator => 3,
            Self::Administrator => 4,
        }
    }

    /// Its name in the configuration.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Operator => "operator",
            Self::Administrator => "administrator",
        }
    }
}

impl DeviceProperties for Ipmi {
    fn power_timeout(&self) -> Duration {
        BMC_POWER_TIMEOUT
    }

    fn effect(&self) -> FenceEffect {
        FenceEffect::Power
    }

    fn location(&self) -> String {
        self.address.to_string()
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that the address is correct, that IPMI over LAN is enabled in the BMC, that the BMC supports IPMI 2.0 with the device's `cipher_suite`",
            wrong_identity: "correct the address, or `guid` or `mac` if the mainboard was replaced",
            no_permission: "give the account operator privilege in the BMC",
            success_message: "login and privilege are correct. Identity:",
        }
    }

    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        [("password", &self.password)].into_iter().chain(self.kg.as_ref().map(|kg| ("Kg", kg))).collect()
    }

    fn max_password_bytes(&self) -> Option<usize> {
        Some(Self::SECRET_MAX)
    }

    fn uuid(&self) -> Option<&DeviceIdentity> {
        match &self.identity {
            IpmiIdentity::Guid(guid) => Some(guid),
            IpmiIdentity::Mac(_) => None,
        }
    }

    fn bmc_identity(&self) -> Option<&IpmiIdentity> {
        Some(&self.identity)
    }

    fn address(&self) -> Option<SocketAddr> {
        Some(self.address)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    address: Option<SpannedText>,
    user: Option<SpannedText>,
    password: Option<Spanned<RawSecret>>,
    kg: Option<Spanned<RawSecret>>,
    cipher_suite: Option<SpannedNumber>,
    privilege: Option<SpannedText>,
    guid: Option<SpannedText>,
    mac: Option<SpannedText>,
}

impl DeviceDefinition for Ipmi {
    const NAME: &'static str = "ipmi";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("address", "address with port", "\"10.0.0.11:623\"")
            .with_description("where the BMC listens"),
        Setting::required("user", "text", "\"palisade\"")
            .with_description("the user name: 1 to 16 characters"),
        Setting::required("password", "secret", "{ file = \"/etc/palisade/bmc-b.pass\" }")
            .with_description("the user's password: at most 20 bytes"),
        Setting::new("kg", "secret", "none", "{ file = \"/etc/palisade/bmc-b.kg\" }")
            .with_description("the BMC key Kg, if the BMC has one set: as text, or as 0x and 40 hexadecimal digits"),
        Setting::new("cipher_suite", "17 or 3", "17", "3").with_description(
            "the IPMI cipher suite. Write 3 (SHA-1) if the BMC does not support 17 (SHA-256)",
        ),
        Setting::new("privilege", "operator or administrator", "operator", "\"administrator\"")
            .with_description(
                "the privilege to log in with. Some BMCs let only an administrator switch power",
            ),
        Setting::required("guid", "32 hexadecimal digits", "\"a123456789abcdefa123456789abcde1\"")
            .with_description("the BMC's GUID from `ipmitool mc guid`, which identifies the BMC. Leave it out if you write `mac`"),
        Setting::new("mac", "MAC address", "none", "\"3c:ec:ef:12:34:56\"").with_description(
            "the BMC's MAC address from `ipmitool lan print`, which identifies a BMC whose GUID is blank or not unique",
        ),
    ];
    const DEADLINE: Duration = Duration::secs(4);

    type Raw = Raw;

    fn from_raw(raw: &Raw, at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let written_user = at.require("user", &raw.user)?;
        let user = written_user.get_ref();
        if !(1..=USER_MAX).contains(&user.len()) || !user.bytes().all(|byte| byte.is_ascii_graphic()) {
            let what = format!("`{}` is not a valid IPMI user name", printable(user));
            return Err(at.error(written_user.span(), what, "use 1 to 16 printable ASCII characters"));
        }
        let cipher_suite = match raw.cipher_suite.as_ref().map(|suite| (*suite.get_ref(), suite.span())) {
            None | Some((17, _)) => CipherSuite::Suite17,
            Some((3, _)) => CipherSuite::Suite3,
            Some((other, span)) => {
                let help = "write cipher suite 17 (SHA-256), or cipher suite 3 (SHA-1) if the BMC does not support 17";
                return Err(at.error(span, format!("cipher suite {other} is not supported"), help));
            }
        };
        let choices = [Privilege::Operator, Privilege::Administrator].map(|level| (level.name(), level));
        let privilege = raw.privilege.as_ref().map(|text| at.read_choice(text, "privilege", &choices));
        Ok(Self {
            address: at.read_address(at.require("address", &raw.address)?, "BMC address")?,
            user: user.clone(),
            password: at.read_secret(at.require("password", &raw.password)?)?,
            kg: raw.kg.as_ref().map(|kg| at.read_secret(kg)).transpose()?,
            cipher_suite,
            privilege: privilege.transpose()?.unwrap_or_default(),
            identity: at.ipmi_identity(raw)?,
        })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.address.to_string());
        // The length tells a GUID from a MAC address.
        canonical.write_text(&self.identity.digits().0);
        canonical.write_number(u64::from(self.cipher_suite.number()));
        canonical.write_number(u64::from(self.privilege.number()));
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if self.identity.digits().is_same_uuid(earlier.identity.digits()) {
            return match self.identity {
                IpmiIdentity::Guid(_) => {
                    let help = "write the GUID of the fenced host's BMC. If both BMCs have the same GUID, replace `guid` in both devices with `mac`, the MAC address that `ipmitool lan print` shows";
                    pair.shared_target_conflict("GUID", "guid", help)
                }
                IpmiIdentity::Mac(_) => {
                    let help = "write the MAC address of the fenced host's BMC";
                    pair.shared_target_conflict("MAC address", "mac", help)
                }
            };
        }
        // Two BMCs behind one forwarding address differ in their ports.
        let same = self.address == earlier.address;
        same.then(|| {
            pair.shared_target_conflict("address", "address", "write the address of the fenced host's BMC")
        })
        .flatten()
    }
}

impl CheckContext<'_> {
    fn ipmi_identity(&self, raw: &Raw) -> Result<IpmiIdentity, ConfigError> {
        let Some(mac) = &raw.mac else {
            return Ok(IpmiIdentity::Guid(self.guid(self.require("guid", &raw.guid)?)?));
        };
        if raw.guid.is_some() {
            return Err(self.error(
                mac.span(),
                "`mac` and `guid` cannot be used together",
                "remove one of them",
            ));
        }
        let help = "write the MAC address that `ipmitool lan print` shows on the BMC's host";
        let digits = self.read_mac(mac, help)?;
        // SAFE-4: a BMC reports such an address if it has none.
        if digits.is_blank() {
            return Err(self.error(mac.span(), "this MAC address does not identify a BMC", help));
        }
        Ok(IpmiIdentity::Mac(digits))
    }
}

impl ConfigReader<'_> {
    /// A MAC address as 12 lower-case hexadecimal digits.
    pub(super) fn read_mac(&self, text: &SpannedText, help: &str) -> Result<DeviceIdentity, ConfigError> {
        let digits = text.get_ref().replace([':', '-'], "").to_ascii_lowercase();
        if digits.len() != 12 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let what = format!("`{}` is not a valid MAC address", printable(text.get_ref()));
            return Err(self.error(text.span(), what, help));
        }
        Ok(DeviceIdentity(digits))
    }

    fn guid(&self, text: &SpannedText) -> Result<DeviceIdentity, ConfigError> {
        let written = text.get_ref();
        // As `ipmitool mc guid` prints it, and as `ipmitool raw 6 0x37` does.
        let digits = written.replace([' ', '-'], "");
        let Some(bytes) = parse_hex(&digits) else {
            let what = format!("`{}` is not a valid BMC GUID", printable(written));
            let help = "write the 32 hexadecimal digits that `ipmitool mc guid` prints";
            return Err(self.error(text.span(), what, help));
        };
        // SAFE-4: an identity that says nothing cannot be bound to a host.
        if is_blank_uuid(&bytes) {
            let what = "many BMCs ship with this GUID, so the GUID does not identify the BMC";
            let help = "replace `guid` with `mac`, the MAC address that `ipmitool lan print` shows on the BMC's host";
            return Err(self.error(text.span(), what, help));
        }
        Ok(DeviceIdentity(digits.to_ascii_lowercase()))
    }
}
