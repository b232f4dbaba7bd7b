//! The address, TLS settings and login of an MQTT broker, which `[witness]` and `[telemetry]` both have.

use core::fmt;
use std::path::{Path, PathBuf};

use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};
use crate::setting::Setting;

/// An MQTT broker: `mqtt://HOST[:PORT]`, or `mqtts://HOST[:PORT]` for TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Broker {
    /// The broker's host name or IP address.
    pub host: String,
    /// TCP port, by default 1883, or 8883 with TLS.
    pub port: u16,
    /// The TLS settings. With `None`, the connection is not encrypted.
    pub tls: Option<BrokerTls>,
}

impl fmt::Display for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "mqtts" } else { "mqtt" };
        if self.host.contains(':') {
            write!(f, "{scheme}://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)
        }
    }
}

/// The certificates for a TLS connection to a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerTls {
    /// A PEM file with the CAs that may have signed the broker's certificate. No other CA is trusted.
    pub ca: PathBuf,
    pub(crate) client_cert_and_key: Option<(PathBuf, SecretRef)>,
}

impl BrokerTls {
    /// Returns the PEM file with this host's certificate chain, and the location of its private key.
    #[must_use]
    pub fn client_identity(&self) -> Option<(&Path, &SecretRef)> {
        self.client_cert_and_key.as_ref().map(|(certificate, key)| (certificate.as_path(), key))
    }
}

/// A user name and the location of the user's password.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Login {
    /// The user's name.
    pub username: String,
    /// Where the password is stored.
    pub password: SecretRef,
}

pub(crate) const BROKER: Setting =
    Setting::required("broker", "mqtt:// or mqtts:// address", "\"mqtts://broker.lan\"")
        .with_description("the MQTT broker");
pub(crate) const CA: Setting = Setting::new("ca", "path", "needed with mqtts://", "\"/etc/palisade/ca.pem\"")
    .with_description("PEM file of the broker's CA");
pub(crate) const CERTIFICATE: Setting =
    Setting::new("certificate", "path", "none", "\"/etc/palisade/a.pem\"")
        .with_description("this host's PEM certificate, if the broker requires one");
pub(crate) const KEY: Setting = Setting::new("key", "secret", "none", "{ file = \"/etc/palisade/a.key\" }")
    .with_description("the private key for `certificate`");
pub(crate) const USERNAME: Setting =
    Setting::new("username", "text", "none", "\"palisade\"").with_description("the broker user name");
pub(crate) const PASSWORD: Setting =
    Setting::new("password", "secret", "none", "{ file = \"/etc/palisade/mqtt.pass\" }")
        .with_description("the broker password");

impl ConfigReader<'_> {
    pub(crate) fn read_broker(&self, text: &SpannedText, tls: &RawTls<'_>) -> Result<Broker, ConfigError> {
        if text.get_ref().contains('@') {
            // SAFE-6: the error must not quote the line, which may contain a password.
            let message = "the address of a broker cannot contain a user name or a password";
            let help = "write username = \"NAME\" and password = { file = \"/path\" } on separate lines. Also change the password, because others may have read it";
            return Err(self.error(text.span(), message, help).without_excerpt());
        }
        let Some(BrokerUrl { uses_tls, host, port }) = parse_broker_url(text.get_ref()) else {
            let message = format!("`{}` is not a valid broker address", printable(text.get_ref()));
            let help = "write \"mqtt://HOST\" or \"mqtt://HOST:PORT\", or with TLS \"mqtts://HOST\"";
            return Err(self.error(text.span(), message, help));
        };
        let tls = self.read_broker_tls(text, uses_tls, tls)?;
        if tls.is_some() && host.contains(':') {
            let message = "a broker with TLS needs a name, not an IPv6 address";
            return Err(self.error(
                text.span(),
                message,
                "write the host name that the broker's certificate contains",
            ));
        }
        Ok(Broker { host: host.to_owned(), port, tls })
    }

    pub(crate) fn read_login(
        &self,
        username: Option<&SpannedText>,
        password: Option<&Spanned<RawSecret>>,
    ) -> Result<Option<Login>, ConfigError> {
        match (username, password) {
            (None, None) => Ok(None),
            (Some(username), Some(password)) => {
                let password = self.read_secret(password)?;
                Ok(Some(Login { username: username.get_ref().clone(), password }))
            }
            (Some(username), None) => {
                let help = "add password = { file = \"...\" }";
                Err(self.error(username.span(), "`username` needs a `password`", help))
            }
            (None, Some(password)) => {
                Err(self.error(password.span(), "`password` needs a `username`", "add username = \"...\""))
            }
        }
    }

    /// Rejects an incomplete setup: `mqtts://` without a CA, or TLS settings together with `mqtt://`.
    fn read_broker_tls(
        &self,
        broker: &SpannedText,
        uses_tls: bool,
        raw: &RawTls<'_>,
    ) -> Result<Option<BrokerTls>, ConfigError> {
        let tls_setting_span = raw.ca.or(raw.certificate).map(Spanned::span).or(raw.key.map(Spanned::span));
        if let Some(span) = tls_setting_span
            && !uses_tls
        {
            let message =
                "`ca`, `certificate` and `key` cannot be used with a broker address that begins with mqtt://";
            let help = "write broker = \"mqtts://HOST\", or remove `ca`, `certificate` and `key`";
            return Err(self.error(span, message, help));
        }
        let Some(ca) = raw.ca else {
            if !uses_tls {
                return Ok(None);
            }
            let help = "add ca = \"/path\", the PEM file of the CA that signed the broker's certificate";
            return Err(self.error(broker.span(), "a broker with TLS needs `ca`", help));
        };
        let client_cert_and_key = match (raw.certificate, raw.key) {
            (None, None) => None,
            (Some(certificate), Some(key)) => {
                Some((self.read_absolute_path(certificate)?, self.read_secret(key)?))
            }
            (Some(certificate), None) => {
                let help = "add key = { file = \"...\" }";
                return Err(self.error(certificate.span(), "`certificate` needs a `key`", help));
            }
            (None, Some(key)) => {
                let help = "add certificate = \"/path\"";
                return Err(self.error(key.span(), "`key` needs a `certificate`", help));
            }
        };
        Ok(Some(BrokerTls { ca: self.read_absolute_path(ca)?, client_cert_and_key }))
    }
}

/// The TLS settings of a table.
pub(crate) struct RawTls<'a> {
    pub(crate) ca: Option<&'a SpannedText>,
    pub(crate) certificate: Option<&'a SpannedText>,
    pub(crate) key: Option<&'a Spanned<RawSecret>>,
}

/// The components of a broker's URL.
struct BrokerUrl<'a> {
    uses_tls: bool,
    host: &'a str,
    port: u16,
}

/// Parses `mqtt://HOST[:PORT]` or `mqtts://HOST[:PORT]`. An IPv6 address must be in brackets.
fn parse_broker_url(text: &str) -> Option<BrokerUrl<'_>> {
    const MQTT_PORT: u16 = 1883;
    const MQTTS_PORT: u16 = 8883;
    let (uses_tls, default_port, authority) = match text.strip_prefix("mqtts://") {
        Some(rest) => (true, MQTTS_PORT, rest),
        None => (false, MQTT_PORT, text.strip_prefix("mqtt://")?),
    };
    let authority = authority.strip_suffix('/').unwrap_or(authority);

    let bracketed = authority.strip_prefix('[').and_then(|rest| rest.split_once(']'));
    let (host, port) = if let Some((host, rest)) = bracketed {
        host.parse::<core::net::Ipv6Addr>().ok()?;
        (host, if rest.is_empty() { None } else { Some(rest.strip_prefix(':')?) })
    } else if let Some((host, port)) = authority.split_once(':') {
        (host, Some(port))
    } else {
        (authority, None)
    };
    let port = match port {
        Some(port) => port.parse().ok()?,
        None => default_port,
    };

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-:_".contains(&byte);
    if port == 0 || host.is_empty() || !host.bytes().all(is_allowed) {
        return None;
    }
    Some(BrokerUrl { uses_tls, host, port })
}
