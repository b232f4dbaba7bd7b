//! `[metrics]`: where each agent answers monitoring over TCP.

use std::net::SocketAddr;

use serde::Deserialize;

use crate::config_reader::{ConfigReader, SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[metrics]",
    "Metrics for Prometheus, over HTTP.",
    &[Setting::required("listen", "address with port", "\"0.0.0.0:9753\"")
        .with_description("the address on which each agent serves metrics")],
);

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawMetrics {
    pub(crate) listen: SpannedText,
}

impl ConfigReader<'_> {
    /// The file is the same on every host: here `0.0.0.0` and `[::]` make sense.
    pub(crate) fn read_listen_address(&self, text: &SpannedText) -> Result<SocketAddr, ConfigError> {
        let address = text.get_ref().parse().ok();
        address.filter(|address: &SocketAddr| address.port() != 0).ok_or_else(|| {
            let help =
                "write an address with its port, such as \"0.0.0.0:9753\" for all networks of the host";
            self.error(
                text.span(),
                format!("`{}` is not a valid address to listen on", printable(text.get_ref())),
                help,
            )
        })
    }
}
