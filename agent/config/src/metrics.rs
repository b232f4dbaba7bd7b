//! Reads `[metrics]`, which sets the address on which each agent serves metrics for Prometheus.

use std::net::SocketAddr;

use serde::Deserialize;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[metrics]",
    "Prometheus metrics over HTTP.",
    &[Setting::required("listen", "address with port", "\"0.0.0.0:9753\"")
        .with_description("where each agent serves metrics")],
);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawMetrics {
    pub(crate) listen: SpannedText,
}

impl ConfigReader<'_> {
    /// Unlike [`Self::read_address`], this accepts `0.0.0.0` and `[::]`, because all hosts share the file.
    pub(crate) fn read_listen_address(&self, text: &SpannedText) -> Result<SocketAddr, ConfigError> {
        if let Ok(address) = text.get_ref().parse::<SocketAddr>()
            && address.port() != 0
        {
            return Ok(address);
        }
        let message = format!("`{}` is not a valid address to listen on", printable(text.get_ref()));
        let help = "write an address with its port, such as \"0.0.0.0:9753\" for all networks of the host";
        Err(self.error(text.span(), message, help))
    }
}
