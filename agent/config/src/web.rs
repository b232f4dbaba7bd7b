//! `web.toml`: the settings of the page and the HTTP API on one machine.

use core::cell::RefCell;
use std::net::SocketAddr;

use serde::Deserialize;
use toml::de::{DeTable, Deserializer};

use crate::error::ConfigError;
use crate::source::{Source, Text};
use crate::telemetry::{RawTelemetry, Telemetry};

/// The settings of `palisade-web`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Web {
    /// The address on which it answers.
    pub listen: SocketAddr,
    /// The broker whose clusters it shows. `None`: it shows the cluster of this host.
    pub telemetry: Option<Telemetry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "the settings of the web UI")]
struct RawWeb {
    listen: Text,
    telemetry: Option<RawTelemetry>,
}

impl Web {
    /// Reads and checks the settings. `name` is what messages call the file.
    ///
    /// # Errors
    /// The first mistake found, with its place and the way out.
    pub fn parse(text: &str, name: &str) -> Result<Self, ConfigError> {
        let doubts = RefCell::default();
        let source = Source { text, name, beside: &[], doubts: &doubts };
        let document = DeTable::parse(text).map_err(|error| source.syntax_error(&error))?;
        let raw =
            RawWeb::deserialize(Deserializer::from(document)).map_err(|error| source.toml_error(&error))?;
        let listen = source.listen(&raw.listen)?;
        let telemetry = raw.telemetry.as_ref().map(|raw| source.telemetry(raw)).transpose()?;
        // No release has accepted a doubtful setting in this file.
        doubts.take().into_iter().next().map_or(Ok(Self { listen, telemetry }), Err)
    }
}
