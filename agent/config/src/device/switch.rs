//! The device kind `switch`, which isolates a host by disabling its port on a managed switch, over SNMP.
//!
//! The port's description (ifAlias) must match the configuration, so that a wrong port name cannot cut off
//! the wrong host.

use std::fmt;
use std::net::SocketAddr;

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};
use crate::setting::Setting;

// The maximum lengths, in bytes, of ifName and ifAlias (RFC 2863), and of a user name (RFC 3411).
const NAME_MAX: usize = 255;
const ALIAS_MAX: usize = 64;
const SNMP_USER_MAX: usize = 32;

/// The port of a managed switch to which the host is connected.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Switch {
    /// Where the switch's SNMP agent listens.
    pub address: SocketAddr,
    /// The host's port. No two hosts have the same port.
    pub port: SwitchPort,
    /// The port's ifAlias, which identifies the port: 1 to 64 bytes. The default is the host's name. No two
    /// hosts have the same alias.
    pub alias: DeviceIdentity,
    /// How to log in to the switch.
    pub login: SnmpLogin,
}

/// A port of a switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwitchPort {
    /// The port's ifName.
    Name(String),
    /// The port's ifIndex, for switches whose ports have no names.
    Index(u32),
}

impl fmt::Display for SwitchPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Index(index) => write!(f, "index {index}"),
        }
    }
}

/// How to log in to an SNMP agent. `S` is the location of a secret in the configuration, and the secret
/// itself in the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnmpLogin<S = SecretRef> {
    /// SNMPv2c with this community, which is sent unencrypted.
    Community(S),
    /// SNMPv3 with authentication and privacy (AES-128).
    User {
        /// The user's name.
        user: String,
        /// How messages are signed.
        auth: SnmpAuth,
        /// The password for the signatures.
        auth_password: S,
        /// The password for the encryption.
        priv_password: S,
    },
}

/// How the messages of an SNMPv3 user are signed. The user's keys are derived with the same hash function.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnmpAuth {
    /// HMAC-SHA-96 (RFC 3414).
    Sha1,
    /// HMAC-192-SHA-256 (RFC 7860).
    Sha256,
}

impl DeviceProperties for Switch {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Network
    }

    fn location(&self) -> String {
        format!("{} {}", self.address, self.port)
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that SNMP is enabled on the switch, and that the address and the SNMPv2c community are correct (a switch does not answer requests with a wrong community)",
            wrong_identity: "correct `port` or `alias`, or the port's description (ifAlias) on the switch",
            no_permission: "give the account or community write access to ifAdminStatus of IF-MIB",
            success_message: "the account or community has permission to switch the port. Port alias:",
        }
    }

    fn blocks_clients(&self) -> bool {
        true
    }

    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        match &self.login {
            SnmpLogin::Community(community) => vec![("community", community)],
            SnmpLogin::User { auth_password, priv_password, .. } => {
                vec![("auth_password", auth_password), ("priv_password", priv_password)]
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    address: Option<SpannedText>,
    port: Option<Spanned<RawPort>>,
    alias: Option<SpannedText>,
    community: Option<Spanned<RawSecret>>,
    user: Option<SpannedText>,
    auth_protocol: Option<SpannedText>,
    auth_password: Option<Spanned<RawSecret>>,
    priv_protocol: Option<SpannedText>,
    priv_password: Option<Spanned<RawSecret>>,
}

/// A port's name or index, before validation.
#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "`port` must be the port's name in quotes, or the port's index as a whole number"
)]
enum RawPort {
    Name(String),
    Index(i64),
}

impl DeviceDefinition for Switch {
    const NAME: &'static str = "switch";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("address", "address with port", "\"10.0.0.3:161\"")
            .with_description("the switch's SNMP address"),
        Setting::required("port", "ifName or ifIndex", "\"Gi1/0/12\"")
            .with_description("the host's switch port"),
        Setting::new("alias", "text", "the host's name", "\"b\"")
            .with_description("the description (ifAlias) that identifies the port"),
        Setting::new("community", "secret", "none", "{ file = \"/etc/palisade/switch.community\" }")
            .with_description("the SNMPv2c write community. Set either `community` or `user`"),
        Setting::new("user", "text", "none", "\"palisade\"").with_description("the SNMPv3 user"),
        Setting::new("auth_protocol", "sha256 or sha1", "sha256", "\"sha1\"")
            .with_description("the SNMPv3 authentication protocol"),
        Setting::new(
            "auth_password",
            "secret",
            "needed with `user`",
            "{ file = \"/etc/palisade/switch.auth\" }",
        )
        .with_description("the SNMPv3 authentication password"),
        Setting::new("priv_protocol", "aes128", "aes128", "\"aes128\"")
            .with_description("the SNMPv3 privacy protocol"),
        Setting::new(
            "priv_password",
            "secret",
            "needed with `user`",
            "{ file = \"/etc/palisade/switch.priv\" }",
        )
        .with_description("the SNMPv3 privacy password"),
    ];
    /// Some switches report a port's new status only after a few seconds, and an unanswered request is sent
    /// up to four times.
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let address = context.read_address(context.require("address", &raw.address)?, "switch address")?;
        let port = context.read_switch_port(context.require("port", &raw.port)?)?;
        let alias = match &raw.alias {
            Some(text) if !is_valid_name(text.get_ref(), ALIAS_MAX) => {
                let message = format!("`{}` is not a valid port alias", printable(text.get_ref()));
                let help = "write the description (ifAlias) that the port has on the switch: 1 to 64 bytes";
                return Err(context.error(text.span(), message, help));
            }
            Some(text) => text.get_ref().clone(),
            None => context.host.name.clone(),
        };
        Ok(Self { address, port, alias: DeviceIdentity(alias), login: context.read_snmp_login(raw)? })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.address.to_string());
        canonical.write_text(&self.port.to_string());
        canonical.write_text(&self.alias.0);
        canonical.write_text(match &self.login {
            SnmpLogin::Community(_) => "2c",
            SnmpLogin::User { auth: SnmpAuth::Sha1, .. } => "sha1",
            SnmpLogin::User { auth: SnmpAuth::Sha256, .. } => "sha256",
        });
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if (self.address, &self.port) == (earlier.address, &earlier.port) {
            return Some(
                pair.duplicate_conflict("port", "correct `port`, or remove one of the two identical devices"),
            );
        }
        if self.alias != earlier.alias {
            return None;
        }
        let help = "on the switch, give the fenced host's port another ifAlias, and write the new ifAlias in `alias`";
        pair.shared_target_conflict("port alias", "alias", help)
    }

    fn warning(&self) -> Option<String> {
        let SnmpLogin::Community(_) = self.login else { return None };
        Some(
            "SNMPv2c is not encrypted, so anyone who can read the traffic can switch ports. Use `user` if the switch supports \
             SNMPv3"
                .to_owned(),
        )
    }
}

impl CheckContext<'_> {
    fn read_snmp_login(&self, raw: &Raw) -> Result<SnmpLogin, ConfigError> {
        let snmpv3_setting_spans = [
            raw.auth_protocol.as_ref().map(Spanned::span),
            raw.auth_password.as_ref().map(Spanned::span),
            raw.priv_protocol.as_ref().map(Spanned::span),
            raw.priv_password.as_ref().map(Spanned::span),
        ];
        match (&raw.community, &raw.user) {
            (Some(community), None) => match snmpv3_setting_spans.into_iter().flatten().next() {
                None => Ok(SnmpLogin::Community(self.read_secret(community)?)),
                Some(span) => {
                    let message = "an SNMPv3 setting cannot be used with `community` (SNMPv2c)";
                    Err(self.error(
                        span,
                        message,
                        "remove the SNMPv3 setting, or use `user` instead of `community`",
                    ))
                }
            },
            (Some(community), Some(_)) => {
                let message = "`community` (SNMPv2c) and `user` (SNMPv3) cannot be used together";
                Err(self.error(
                    community.span(),
                    message,
                    "remove `community` if the switch supports SNMPv3. Otherwise, remove `user`",
                ))
            }
            (None, None) => {
                let help =
                    "add `user`, `auth_password` and `priv_password` (SNMPv3), or `community` (SNMPv2c)";
                Err(self.missing_settings_error(&["user", "community"], help))
            }
            (None, Some(user)) => self.read_snmpv3_login(user, raw),
        }
    }

    fn read_snmpv3_login(&self, user: &SpannedText, raw: &Raw) -> Result<SnmpLogin, ConfigError> {
        if !is_valid_name(user.get_ref(), SNMP_USER_MAX) {
            let message = format!("`{}` is not a valid SNMP user name", printable(user.get_ref()));
            return Err(self.error(user.span(), message, "use 1 to 32 bytes without control characters"));
        }

        let auth_protocols = [("sha256", SnmpAuth::Sha256), ("sha1", SnmpAuth::Sha1)];
        let auth = match &raw.auth_protocol {
            Some(text) => self.read_choice(text, "`auth_protocol`", &auth_protocols)?,
            None => SnmpAuth::Sha256,
        };
        if let Some(text) = &raw.priv_protocol {
            self.read_choice(text, "`priv_protocol`", &[("aes128", ())])?;
        }

        // This login can disconnect hosts, so both authentication and encryption are required.
        let auth_password = self.require("auth_password", &raw.auth_password)?;
        let priv_password = self.require("priv_password", &raw.priv_password)?;
        Ok(SnmpLogin::User {
            user: user.get_ref().clone(),
            auth,
            auth_password: self.read_secret(auth_password)?,
            priv_password: self.read_secret(priv_password)?,
        })
    }
}

impl ConfigReader<'_> {
    fn read_switch_port(&self, port: &Spanned<RawPort>) -> Result<SwitchPort, ConfigError> {
        let invalid_port = match port.get_ref() {
            RawPort::Name(name) if is_valid_name(name, NAME_MAX) => {
                return Ok(SwitchPort::Name(name.clone()));
            }
            RawPort::Index(index) => match u32::try_from(*index) {
                Ok(index @ 1..=0x7fff_ffff) => return Ok(SwitchPort::Index(index)),
                Ok(_) | Err(_) => index.to_string(),
            },
            RawPort::Name(name) => printable(name),
        };
        let help = "write the port's ifName, such as \"Gi1/0/12\", or its ifIndex, such as 10112";
        Err(self.error(port.span(), format!("`{invalid_port}` is not a valid switch port"), help))
    }
}

fn is_valid_name(text: &str, max_len: usize) -> bool {
    (1..=max_len).contains(&text.len()) && !text.chars().any(char::is_control)
}
