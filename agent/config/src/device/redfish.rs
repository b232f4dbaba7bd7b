//! The device kind `redfish`, which switches a host's power through the Redfish HTTP API (DMTF DSP0266) of
//! its baseboard management controller (BMC).
//!
//! Each device records the UUID or serial number of its system, so that a wrong address cannot power off the
//! wrong host.

use std::net::SocketAddr;
use std::path::PathBuf;

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{
    BMC_POWER_TIMEOUT, DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties,
};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::machine::{hex_digits, is_blank_uuid, parse_hex};
use crate::secret::{RawSecret, SecretRef};
use crate::setting::Setting;

/// The longest user name. Real services have lower limits.
const USER_MAX: usize = 256;
/// The longest host name (RFC 1035 section 2.3.4).
const NAME_MAX: usize = 253;
/// The longest serial number.
const SERIAL_MAX: usize = 64;
/// The longest path of a system.
const PATH_MAX: usize = 512;

/// The settings of a BMC that is reached by Redfish.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Redfish {
    /// Where the service listens.
    pub address: SocketAddr,
    /// How the service's certificate is verified. `None` means plain HTTP, which needs `insecure_http =
    /// true`.
    pub tls: Option<RedfishTls>,
    /// The user name, which has no colon, because a colon separates the name from the password (RFC 7617,
    /// section 2).
    pub user: String,
    /// Where the user's password is stored.
    pub password: SecretRef,
    /// How to log in.
    pub auth: RedfishAuth,
    /// The path of the ComputerSystem, for services that have several systems with the same UUID.
    pub system: Option<String>,
    /// ComputerSystem.UUID, which identifies the system: 32 lower-case hexadecimal digits. The default is the
    /// UUID of the host's machine.
    pub uuid: DeviceIdentity,
    /// ComputerSystem.SerialNumber. If it is given, it identifies the system instead of the UUID.
    pub serial: Option<DeviceIdentity>,
}

impl Redfish {
    /// The maximum time to wait for the BMC to report the power state. The clients sushy and libredfish use
    /// the same limit.
    pub const SLOWEST_READING: Duration = Duration::secs(60);
}

/// Which certificates of a service are accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RedfishTls {
    /// The PEM file with the certificates of the CA, or with the service's own certificate.
    pub ca: PathBuf,
    /// The name in the service's certificate. The default is the address of the service.
    pub server_name: String,
}

/// How to log in to a Redfish service (DSP0266 section 13.3).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RedfishAuth {
    /// With a session, whose token is kept between commands. If the service cannot create a session, the
    /// driver falls back to `Basic`.
    #[default]
    Session,
    /// With user and password in each request, for services without sessions.
    Basic,
}

impl DeviceProperties for Redfish {
    fn power_timeout(&self) -> Duration {
        BMC_POWER_TIMEOUT
    }

    fn slowest_reading(&self) -> Option<Duration> {
        Some(Self::SLOWEST_READING)
    }

    fn effect(&self) -> FenceEffect {
        FenceEffect::Power
    }

    fn location(&self) -> String {
        self.address.to_string()
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that the address is correct and that Redfish is enabled in the BMC",
            wrong_identity: "correct the address, or `uuid` or `serial` if the mainboard was replaced",
            no_permission: "give the account operator privilege in the BMC, and check that the BMC supports ForceOff",
            success_message: "login and privilege are correct. Identity:",
        }
    }

    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        vec![("password", &self.password)]
    }

    fn uuid(&self) -> Option<&DeviceIdentity> {
        Some(&self.uuid)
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
    auth: Option<SpannedText>,
    ca: Option<SpannedText>,
    tls_name: Option<SpannedText>,
    insecure_http: Option<Spanned<bool>>,
    system: Option<SpannedText>,
    uuid: Option<SpannedText>,
    serial: Option<SpannedText>,
}

impl DeviceDefinition for Redfish {
    const NAME: &'static str = "redfish";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("address", "address with port", "\"10.0.0.11:443\"")
            .with_description("the Redfish service's address"),
        Setting::required("user", "text", "\"palisade\"").with_description("the user name"),
        Setting::required("password", "secret", "{ file = \"/etc/palisade/bmc-b.pass\" }")
            .with_description("the password"),
        Setting::new("auth", "session or basic", "session", "\"basic\"")
            .with_description("log in once (session) or with each request (basic)"),
        Setting::required("ca", "path", "\"/etc/palisade/bmc-ca.pem\"")
            .with_description("PEM file with the BMC's certificate or its CA's"),
        Setting::new("tls_name", "name or address", "the address", "\"bmc-b.lan\"")
            .with_description("the name in the BMC's certificate"),
        Setting::new("insecure_http", "true or false", "false", "true")
            .with_description("use plain HTTP, without `ca`. Sends the password unencrypted"),
        Setting::new("system", "path", "the system that has the host's UUID", "\"/redfish/v1/Systems/1\"")
            .with_description("the system's Redfish path. Needed only if systems share a UUID"),
        Setting::new("uuid", "UUID", "the host's `machine`", "\"4c4c4544-0051-3510-8052-b4c04f4d3132\"")
            .with_description("the system's UUID in Redfish, or the service's if it has none"),
        Setting::new("serial", "text", "none", "\"HA19070097\"")
            .with_description("identifies the system instead of a UUID"),
    ];
    /// On some BMCs, the TLS handshake, the login, the state query and the command take several seconds in
    /// total.
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let address = context.read_address(context.require("address", &raw.address)?, "Redfish address")?;
        let user = context.read_redfish_user(context.require("user", &raw.user)?)?;
        let auth_methods = [("session", RedfishAuth::Session), ("basic", RedfishAuth::Basic)];
        let auth =
            raw.auth.as_ref().map(|text| context.read_choice(text, "`auth`", &auth_methods)).transpose()?;
        let system = match &raw.system {
            Some(text) if !is_service_path(text.get_ref()) => {
                let message =
                    format!("`{}` is not a valid path of a Redfish system", printable(text.get_ref()));
                let help = "write the system's @odata.id, such as \"/redfish/v1/Systems/1\"";
                return Err(context.error(text.span(), message, help));
            }
            system => system.as_ref().map(|text| text.get_ref().clone()),
        };
        let uuid = context.read_machine_uuid(raw.uuid.as_ref())?;
        let serial = raw
            .serial
            .as_ref()
            .map(|text| context.read_serial_number(text, raw.uuid.is_some()))
            .transpose()?;
        let tls = context.read_redfish_tls(raw, address)?;
        let password = context.read_secret(context.require("password", &raw.password)?)?;
        Ok(Self { address, tls, user, password, auth: auth.unwrap_or_default(), system, uuid, serial })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.address.to_string());
        canonical.write_text(&self.uuid.0);
        canonical.write_text(self.system.as_deref().unwrap_or_default());
        canonical.write_text(self.tls.as_ref().map_or("", |tls| &tls.server_name));
        canonical.write_number(match self.auth {
            RedfishAuth::Session => 0,
            RedfishAuth::Basic => 1,
        });
        if let Some(serial) = &self.serial {
            canonical.write_text(&serial.0);
        }
    }

    /// Addresses are not compared, because all systems of a chassis share one service.
    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if self.serial.is_some() && self.serial == earlier.serial {
            return pair.shared_target_conflict(
                "serial number",
                "serial",
                "write the serial number of the fenced host's system",
            );
        }
        if !self.uuid.is_same_uuid(&earlier.uuid) {
            return None;
        }
        pair.shared_target_conflict("system UUID", "uuid", "write the UUID of the fenced host's system")
    }

    fn warning(&self) -> Option<String> {
        if self.tls.is_some() {
            return None;
        }
        Some("the BMC's password is sent over plain HTTP, so anyone who can read the traffic can power the host off. Use `ca` instead of `insecure_http` if the BMC supports TLS".to_owned())
    }
}

impl CheckContext<'_> {
    fn read_redfish_tls(&self, raw: &Raw, address: SocketAddr) -> Result<Option<RedfishTls>, ConfigError> {
        let insecure_http = raw.insecure_http.as_ref().filter(|flag| *flag.get_ref());
        match (&raw.ca, insecure_http) {
            (Some(ca), None) => {
                let name = raw.tls_name.as_ref().map(|name| self.read_tls_name(name)).transpose()?;
                let name = name.unwrap_or_else(|| address.ip().to_string());
                Ok(Some(RedfishTls { ca: self.read_absolute_path(ca)?, server_name: name }))
            }
            (None, Some(_)) => Ok(None),
            (Some(_), Some(insecure_http)) => {
                let message = "`ca` and `insecure_http` cannot be used together";
                Err(self.error(insecure_http.span(), message, "remove `insecure_http`"))
            }
            (None, None) => {
                let help = "add `ca`, the PEM file of the CA that signed the BMC's certificate. If the BMC has no TLS, add `insecure_http = true`: the \
                            password is then sent unencrypted";
                Err(self.missing_settings_error(&["ca"], help))
            }
        }
    }

    /// Reads the UUID by which the device knows the fenced host. The default is the host's setting `machine`.
    pub(super) fn read_machine_uuid(
        &self,
        text: Option<&SpannedText>,
    ) -> Result<DeviceIdentity, ConfigError> {
        match text {
            Some(text) => self.read_system_uuid(text),
            None => Ok(DeviceIdentity(hex_digits(self.host.machine_id.bytes()))),
        }
    }
}

impl ConfigReader<'_> {
    fn read_redfish_user(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let user = text.get_ref();
        // In basic authentication, a colon separates the name from the password (RFC 7617, section 2).
        let is_forbidden = |character: char| character == ':' || character.is_control();
        if !(1..=USER_MAX).contains(&user.len()) || user.contains(is_forbidden) {
            let message = format!("`{}` is not a valid Redfish user name", printable(user));
            return Err(self.error(text.span(), message, "use 1 to 256 characters without a colon"));
        }
        Ok(user.clone())
    }

    /// Reads a host name (RFC 1123 section 2.1) or an IP address.
    fn read_tls_name(&self, text: &SpannedText) -> Result<String, ConfigError> {
        let name = text.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-:".contains(&byte);
        let is_address = name.parse::<std::net::IpAddr>().is_ok();
        if (1..=NAME_MAX).contains(&name.len())
            && name.bytes().all(is_allowed)
            && (is_address || !name.contains(':'))
        {
            return Ok(name.clone());
        }
        let message = format!("`{}` is not a valid host name", printable(name));
        Err(self.error(text.span(), message, "write a host name, or an address without a port"))
    }

    fn read_serial_number(&self, text: &SpannedText, has_uuid: bool) -> Result<DeviceIdentity, ConfigError> {
        let serial = text.get_ref().trim();
        if has_uuid {
            return Err(self.error(
                text.span(),
                "`serial` and `uuid` cannot be used together",
                "remove one of them",
            ));
        }
        // Mainboards without a serial number report `To be filled by O.E.M.`, `Default string`, `0` or
        // `0123456789`.
        let is_placeholder = !serial.contains(|character: char| ('1'..='9').contains(&character))
            || "01234567890".contains(serial);
        if is_placeholder || serial.len() > SERIAL_MAX || serial.contains(char::is_control) {
            let message = format!("`{}` is not a unique serial number", printable(serial));
            return Err(self.error(
                text.span(),
                message,
                "write the SerialNumber that the Redfish service reports for the system, or use `uuid`",
            ));
        }
        Ok(DeviceIdentity(serial.to_owned()))
    }

    fn read_system_uuid(&self, text: &SpannedText) -> Result<DeviceIdentity, ConfigError> {
        let bytes = parse_hex(&text.get_ref().replace('-', "")).filter(|bytes| !is_blank_uuid(bytes));
        bytes.map(|bytes| DeviceIdentity(hex_digits(bytes))).ok_or_else(|| {
            let message = format!("`{}` is not a valid system UUID", printable(text.get_ref()));
            let help = "write the UUID that the device reports for the host. A UUID that many mainboards share (all zeros, all ones, 03000200-...) cannot be used";
            self.error(text.span(), message, help)
        })
    }
}

/// Whether `text` is an absolute path that can be used in an HTTP request without escaping.
fn is_service_path(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"\"#\\<>?".contains(&byte);
    text.starts_with('/') && !text.starts_with("//") && text.len() <= PATH_MAX && text.bytes().all(is_allowed)
}
