//! Parses `web.toml`, which configures the web UI and the HTTP API on one machine.

use core::cell::RefCell;
use std::net::SocketAddr;

use serde::Deserialize;
use toml::de::{DeTable, Deserializer};

use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::telemetry::{RawTelemetry, Telemetry};

/// The settings of `palisade-web`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WebSettings {
    /// The address on which the server listens.
    pub listen: SocketAddr,
    /// The broker whose clusters the UI shows. With `None`, it shows the cluster of this host.
    pub telemetry: Option<Telemetry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "the settings of the web UI")]
struct RawWeb {
    listen: SpannedText,
    telemetry: Option<RawTelemetry>,
}

impl WebSettings {
    /// Parses and validates the settings. `file_name` is used in error messages.
    ///
    /// # Errors
    /// The first mistake found.
    pub fn parse(text: &str, file_name: &str) -> Result<Self, ConfigError> {
        let deferred_errors = RefCell::default();
        let reader =
            ConfigReader { text, file_name, sibling_settings: &[], deferred_errors: &deferred_errors };
        let document = DeTable::parse(text).map_err(|error| reader.syntax_error(&error))?;
        let raw =
            RawWeb::deserialize(Deserializer::from(document)).map_err(|error| reader.toml_error(&error))?;
        let listen = reader.read_listen_address(&raw.listen)?;
        let telemetry = raw.telemetry.as_ref().map(|raw| reader.read_telemetry(raw)).transpose()?;
        // In `cluster.toml`, deferred errors are tolerated for compatibility with earlier releases. No
        // release has accepted these mistakes in `web.toml`, so they are fatal here.
        if let Some(error) = deferred_errors.take().into_iter().next() {
            return Err(error);
        }
        Ok(Self { listen, telemetry })
    }
}
