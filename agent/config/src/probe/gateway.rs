//! `gateway`: a neighbour answers an echo (ICMP).

use std::net::IpAddr;

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// A neighbour answers an echo (ICMP).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// Whose address.
    pub address: IpAddr,
}

impl ProbeDefinition for Gateway {
    const NAME: &'static str = "gateway";
    const SETTINGS: &'static [Setting] = &[Setting::required("address", "address", "\"10.0.0.1\"")
        .with_description("the address that must answer a ping")];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let address: SpannedText = at.required_setting("address")?;
        let parsed = address.get_ref().parse().map_err(|_| {
            let what = format!("`{}` is not a valid address", printable(address.get_ref()));
            at.error(address.span(), what, "write a numeric address, such as \"10.0.0.1\"")
        });
        Ok(Self { address: parsed? })
    }

    fn digest_text(&self) -> String {
        let Self { address } = self;
        digest::format_struct("Gateway", &[("address", address.to_string())])
    }
}
