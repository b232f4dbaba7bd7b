//! The device kind `ipmi`, which switches a host's power through its baseboard management controller (BMC),
//! using IPMI 2.0 over LAN.
//!
//! Each device records the GUID or MAC address of its BMC, so that a wrong IP address cannot power off the
//! wrong host.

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

/// The settings of a BMC that is reached by IPMI over LAN.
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
    /// The cipher suite to use. There is no fallback to other suites that the BMC offers.
    pub cipher_suite: CipherSuite,
    /// The privilege to log in with.
    pub privilege: Privilege,
    /// What the BMC must report before it is read or switched.
    pub identity: IpmiIdentity,
}

/// The value that proves that a BMC belongs to the intended host (SAFE-4). Factory defaults are rejected, and
/// no two hosts have the same identity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IpmiIdentity {
    /// The system GUID: 32 lower-case hexadecimal digits in the byte order of the IPMI response.
    Guid(DeviceIdentity),
    /// The MAC address of the BMC's network port, for a BMC whose GUID is blank or not unique: 12 lower-case
    /// hexadecimal digits.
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

    /// Formats this identity as a line of `cluster.toml`.
    #[must_use]
    pub fn to_toml(&self) -> String {
        format!("{} = \"{}\"", self.setting_name(), self.digits())
    }
}

impl Ipmi {
    /// The longest password and the longest BMC key Kg (IPMI 2.0 sections 22.30 and 13.31), in bytes. A BMC
    /// would silently truncate a longer secret.
    pub const SECRET_MAX: usize = 20;
}

/// The IPMI 2.0 cipher suites that authenticate and encrypt (section 22.15.2, table 22-20). No other suite is
/// ever used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CipherSuite {
    /// HMAC-SHA1, HMAC-SHA1-96, AES-CBC-128.
    Suite3,
    /// HMAC-SHA256, HMAC-SHA256-128, AES-CBC-128.
    #[default]
    Suite17,
}

impl CipherSuite {
    /// The suite's ID in the IPMI specification.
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
    /// The level's number in the IPMI specification.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Operator => 3,
            Self::Administrator => 4,
        }
    }

    /// The value of the setting `privilege`.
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
        let mut secrets = vec![("password", &self.password)];
        if let Some(kg) = &self.kg {
            secrets.push(("Kg", kg));
        }
        secrets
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
            .with_description("the BMC's address"),
        Setting::required("user", "text", "\"palisade\"")
            .with_description("the user name, 1 to 16 characters"),
        Setting::required("password", "secret", "{ file = \"/etc/palisade/bmc-b.pass\" }")
            .with_description("the password, at most 20 bytes"),
        Setting::new("kg", "secret", "none", "{ file = \"/etc/palisade/bmc-b.kg\" }")
            .with_description("the BMC key Kg, if set: text, or 0x and 40 hexadecimal digits"),
        Setting::new("cipher_suite", "17 or 3", "17", "3")
            .with_description("use 3 (SHA-1) if the BMC lacks 17 (SHA-256)"),
        Setting::new("privilege", "operator or administrator", "operator", "\"administrator\"")
            .with_description("the login privilege. Some BMCs require administrator for power control"),
        Setting::required("guid", "32 hexadecimal digits", "\"a123456789abcdefa123456789abcde1\"")
            .with_description("identifies the BMC: see `ipmitool mc guid`. Omit it with `mac`"),
        Setting::new("mac", "MAC address", "none", "\"3c:ec:ef:12:34:56\"")
            .with_description("identifies a BMC whose GUID is blank or not unique: see `ipmitool lan print`"),
    ];
    const DEADLINE: Duration = Duration::secs(4);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let raw_user = context.require("user", &raw.user)?;
        let user = raw_user.get_ref();
        if !(1..=USER_MAX).contains(&user.len()) || !user.bytes().all(|byte| byte.is_ascii_graphic()) {
            let message = format!("`{}` is not a valid IPMI user name", printable(user));
            return Err(context.error(raw_user.span(), message, "use 1 to 16 printable ASCII characters"));
        }

        let cipher_suite = match raw.cipher_suite.as_ref().map(|suite| (*suite.get_ref(), suite.span())) {
            None | Some((17, _)) => CipherSuite::Suite17,
            Some((3, _)) => CipherSuite::Suite3,
            Some((other, span)) => {
                let help = "write cipher suite 17 (SHA-256), or cipher suite 3 (SHA-1) if the BMC does not support 17";
                return Err(context.error(span, format!("cipher suite {other} is not supported"), help));
            }
        };

        let choices = [Privilege::Operator, Privilege::Administrator].map(|level| (level.name(), level));
        let privilege = raw.privilege.as_ref().map(|text| context.read_choice(text, "privilege", &choices));
        Ok(Self {
            address: context.read_address(context.require("address", &raw.address)?, "BMC address")?,
            user: user.clone(),
            password: context.read_secret(context.require("password", &raw.password)?)?,
            kg: raw.kg.as_ref().map(|kg| context.read_secret(kg)).transpose()?,
            cipher_suite,
            privilege: privilege.transpose()?.unwrap_or_default(),
            identity: context.read_ipmi_identity(raw)?,
        })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.address.to_string());
        // A GUID and a MAC address differ in length, so the digest needs no tag for the kind of identity.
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
        // The port is compared too, because several BMCs may share one IP address through port forwarding.
        if self.address != earlier.address {
            return None;
        }
        pair.shared_target_conflict("address", "address", "write the address of the fenced host's BMC")
    }
}

impl CheckContext<'_> {
    fn read_ipmi_identity(&self, raw: &Raw) -> Result<IpmiIdentity, ConfigError> {
        let Some(mac) = &raw.mac else {
            return Ok(IpmiIdentity::Guid(self.read_bmc_guid(self.require("guid", &raw.guid)?)?));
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
        // SAFE-4: a BMC without a MAC address reports a blank one, which any other such BMC would match.
        if digits.is_blank() {
            return Err(self.error(mac.span(), "this MAC address does not identify a BMC", help));
        }
        Ok(IpmiIdentity::Mac(digits))
    }
}

impl ConfigReader<'_> {
    /// Reads a MAC address, and returns it as 12 lower-case hexadecimal digits.
    pub(super) fn read_mac(&self, text: &SpannedText, help: &str) -> Result<DeviceIdentity, ConfigError> {
        let digits = text.get_ref().replace([':', '-'], "").to_ascii_lowercase();
        if digits.len() != 12 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let message = format!("`{}` is not a valid MAC address", printable(text.get_ref()));
            return Err(self.error(text.span(), message, help));
        }
        Ok(DeviceIdentity(digits))
    }

    fn read_bmc_guid(&self, text: &SpannedText) -> Result<DeviceIdentity, ConfigError> {
        let written = text.get_ref();
        // `ipmitool mc guid` separates the digits with hyphens, and `ipmitool raw 6 0x37` with spaces.
        let digits = written.replace([' ', '-'], "");
        let Some(bytes) = parse_hex(&digits) else {
            let message = format!("`{}` is not a valid BMC GUID", printable(written));
            let help = "write the 32 hexadecimal digits that `ipmitool mc guid` prints";
            return Err(self.error(text.span(), message, help));
        };
        // SAFE-4: a factory default would also match the BMCs of other hosts.
        if is_blank_uuid(&bytes) {
            let message = "many BMCs ship with this GUID, so the GUID does not identify the BMC";
            let help = "replace `guid` with `mac`, the MAC address that `ipmitool lan print` shows on the BMC's host";
            return Err(self.error(text.span(), message, help));
        }
        Ok(DeviceIdentity(digits.to_ascii_lowercase()))
    }
}
