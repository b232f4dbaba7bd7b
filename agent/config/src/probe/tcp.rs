//! `tcp`: something accepts connections.

use std::net::SocketAddr;

use super::{At, ConfigError, Kind, Setting, digest};

/// Something accepts connections.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tcp {
    /// Where.
    pub address: SocketAddr,
}

impl Kind for Tcp {
    const NAME: &'static str = "tcp";
    const CHECK: Option<&'static str> = Some("address");
    const SETTINGS: &'static [Setting] =
        &[Setting::needed("address", "address with port", "\"10.0.0.9:3260\"")
            .means("the address that must accept connections")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        Ok(Self { address: at.address(&at.needed("address")?, "address")? })
    }

    fn digest(&self) -> String {
        let Self { address } = self;
        digest::fields("Tcp", &[("address", address.to_string())])
    }
}
