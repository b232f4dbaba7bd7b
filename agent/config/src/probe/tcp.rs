//! The probe kind `tcp`, which checks that an address accepts TCP connections.

use std::net::SocketAddr;

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};

/// Opens a TCP connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tcp {
    /// The address to connect to.
    pub address: SocketAddr,
}

impl ProbeDefinition for Tcp {
    const NAME: &'static str = "tcp";
    const CHECK_SETTING: Option<&'static str> = Some("address");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("address", "address with port", "\"10.0.0.9:3260\"")
            .with_description("must accept connections")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self { address: context.read_address(&context.required_setting("address")?, "address")? })
    }

    fn digest_text(&self) -> String {
        let Self { address } = self;
        digest::format_struct("Tcp", &[("address", address.to_string())])
    }
}
