//! Reads `[telemetry]`, which configures the broker that receives events and health data for central
//! monitoring.

use serde::Deserialize;
use toml::Spanned;

use crate::broker::{BROKER, Broker, CA, CERTIFICATE, KEY, Login, PASSWORD, RawTls, USERNAME};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::secret::RawSecret;
use crate::setting::{Setting, SettingsTable};

/// The minimum size of the spool, the disk buffer for unsent events. This holds a few thousand events.
const SPOOL_MIN: u64 = 1024 * 1024;
/// The maximum size of the spool.
const SPOOL_MAX: u64 = 4096 * 1024 * 1024;
/// The default size of the spool, which is enough for days of incidents.
const DEFAULT_SPOOL_BYTES: u64 = 64 * 1024 * 1024;

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[telemetry]",
    "Events and health for central monitoring, over MQTT.",
    &[
        BROKER,
        Setting::new("spool", "1MiB to 4096MiB", "64MiB", "\"256MiB\"")
            .with_description("disk space for events while the broker is unreachable"),
        CA,
        CERTIFICATE,
        KEY,
        USERNAME,
        PASSWORD,
    ],
);

/// Where telemetry goes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Telemetry {
    /// The MQTT broker of central monitoring.
    pub broker: Broker,
    /// The user name and password, if the broker requires them.
    pub login: Option<Login>,
    /// The disk space for events while the broker is unreachable, in bytes.
    pub spool_bytes: u64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawTelemetry {
    broker: SpannedText,
    spool: Option<SpannedText>,
    ca: Option<SpannedText>,
    certificate: Option<SpannedText>,
    key: Option<Spanned<RawSecret>>,
    username: Option<SpannedText>,
    password: Option<Spanned<RawSecret>>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_telemetry(&self, raw: &RawTelemetry) -> Result<Telemetry, ConfigError> {
        let login = self.read_login(raw.username.as_ref(), raw.password.as_ref())?;
        let spool_bytes = match &raw.spool {
            Some(text) => self.read_size(text, SPOOL_MIN..=SPOOL_MAX)?,
            None => DEFAULT_SPOOL_BYTES,
        };
        let tls =
            RawTls { ca: raw.ca.as_ref(), certificate: raw.certificate.as_ref(), key: raw.key.as_ref() };
        Ok(Telemetry { broker: self.read_broker(&raw.broker, &tls)?, login, spool_bytes })
    }
}
