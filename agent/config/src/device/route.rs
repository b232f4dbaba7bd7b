//! The device kind `route`, which isolates a host by changing the routes of a machine between the host and
//! its shared resources. That machine is reached over SSH, and only IPv4 addresses can be blocked.

use std::net::{IpAddr, Ipv4Addr};

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{DeviceDefinition, DeviceHints, DeviceProperties};
use super::raw::CheckContext;
use super::ssh::{self, RawSsh, SshSettings};
use crate::canonical::CanonicalHasher;
use crate::config_reader::{SpannedText, printable};
use crate::error::ConfigError;
use crate::setting::Setting;

/// A machine between the fenced host and shared resources, and the addresses that its routes block.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Route {
    /// The machine whose routes block the host.
    pub ssh: SshSettings,
    /// The addresses to block: a sorted, non-empty list of unicast addresses. No two hosts have the same
    /// address.
    pub addresses: Vec<Ipv4Addr>,
}

impl DeviceProperties for Route {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Network
    }

    fn location(&self) -> String {
        self.ssh.to_string()
    }

    fn hints(&self) -> DeviceHints {
        ssh::HINTS
    }

    fn blocked_addresses(&self) -> Vec<IpAddr> {
        self.addresses.iter().copied().map(IpAddr::V4).collect()
    }

    fn ssh(&self) -> Option<&SshSettings> {
        Some(&self.ssh)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    ssh: Option<SpannedText>,
    identity: Option<SpannedText>,
    known_hosts: Option<SpannedText>,
    addresses: Option<Spanned<Vec<SpannedText>>>,
}

impl DeviceDefinition for Route {
    const NAME: &'static str = "route";
    const SETTINGS: &'static [Setting] = &[ssh::SSH, ssh::IDENTITY, ssh::KNOWN_HOSTS, ssh::ADDRESSES];
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let login = RawSsh { ssh: &raw.ssh, identity: &raw.identity, known_hosts: &raw.known_hosts };
        let ssh = context.read_ssh(&login)?;
        let addresses = context.read_blocked_addresses(&raw.addresses, Some(&ssh))?;

        // SAFE-4: a route stops incoming packets only through the kernel's reverse path filter, which does
        // not exist for IPv6.
        let mut raw_addresses = raw.addresses.iter().flat_map(Spanned::get_ref);
        if let Some(text) = raw_addresses.find(|text| text.get_ref().contains(':')) {
            let message = format!(
                "a device of kind \"route\" cannot block the IPv6 address {}",
                printable(text.get_ref())
            );
            return Err(context.error(text.span(), message, "write kind = \"nft\""));
        }
        let as_ipv4 = |address| match address {
            IpAddr::V4(address) => Some(address),
            // The check above has rejected these, because every IPv6 address contains a colon.
            IpAddr::V6(_) => None,
        };
        Ok(Self { ssh, addresses: addresses.into_iter().filter_map(as_ipv4).collect() })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        self.ssh.write_digest(Self::NAME, &self.blocked_addresses(), canonical);
    }
}
