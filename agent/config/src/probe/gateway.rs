//! `gateway`: a neighbour answers an echo (ICMP).

use std::net::IpAddr;

use super::{At, ConfigError, Kind, Setting, digest};
use crate::source::{Text, shown};

/// A neighbour answers an echo (ICMP).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gateway {
    /// Whose address.
    pub address: IpAddr,
}

impl Kind for Gateway {
    const NAME: &'static str = "gateway";
    const SETTINGS: &'static [Setting] =
        &[Setting::needed("address", "address", "\"10.0.0.1\"").means("the address that must answer a ping")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let address: Text = at.needed("address")?;
        let parsed = address.get_ref().parse().map_err(|_| {
            let what = format!("`{}` is not a valid address", shown(address.get_ref()));
            at.error(address.span(), what, "write a numeric address, such as \"10.0.0.1\"")
        });
        Ok(Self { address: parsed? })
    }

    fn digest(&self) -> String {
        let Self { address } = self;
        digest::fields("Gateway", &[("address", address.to_string())])
    }
}
