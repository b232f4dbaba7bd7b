//! The probe kind `gateway`, which checks that a machine on the network, such as a router, answers a ping.

use std::net::IpAddr;

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// Checks that an address answers an ICMP echo request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// The address to ping.
    pub address: IpAddr,
}

impl ProbeDefinition for Gateway {
    const NAME: &'static str = "gateway";
    const SETTINGS: &'static [Setting] =
        &[Setting::required("address", "address", "\"10.0.0.1\"").with_description("must answer a ping")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let address: SpannedText = context.required_setting("address")?;
        let parsed = address.get_ref().parse().map_err(|_| {
            let message = format!("`{}` is not a valid address", printable(address.get_ref()));
            context.error(address.span(), message, "write a numeric address, such as \"10.0.0.1\"")
        });
        Ok(Self { address: parsed? })
    }

    fn digest_text(&self) -> String {
        let Self { address } = self;
        digest::format_struct("Gateway", &[("address", address.to_string())])
    }
}
