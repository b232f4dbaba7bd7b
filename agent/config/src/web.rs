//! `web.toml`: the settings of the page and the HTTP API on one machine.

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
    /// The address on which it answers.
    pub listen: SocketAddr,
    /// The broker whose clusters it shows. `None`: it shows the cluster of this host.
    pub telemetry: Option<Telemetry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "the settings of the web UI")]
struct RawWeb {
    listen: SpannedText,
    telemetry: Option<RawTelemetry>,
}

impl WebSettings {
    /// Reads and checks the settings. `name` is what messages call the file.
    ///
    /// # Errors
    /// The first mistake found, with its place and the way out.
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigError> {
        let doubts = RefCell::default();
        let source = ConfigReader { text, file_name: name, sibling_settings: &[], deferred_errors: &doubts };
        let document = DeTable::parse(text).map_err(|error| source.syntax_error(&error))?;
        let raw =
            RawWeb::deserialize(Deserializer::from(document)).map_err(|error| source.toml_error(&error))?;
        let listen = source.read_listen_address(&raw.listen)?;
        let telemetry = raw.telemetry.as_ref().map(|raw| source.read_telemetry(raw)).transpose()?;
        // No release has accepted a doubtful setting in this file.
        doubts.take().into_iter().next().map_or(Ok(Self { listen, telemetry }), Err)
    }
}
