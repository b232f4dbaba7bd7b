//! `route`: a host's network, cut by the routes of another host.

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
    /// The blocked addresses: sorted, at least one, each of a single host. No two hosts have the same address. The kernel checks the
    /// source of packets only for IPv4.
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

    /// SAFE-4: what comes from an address is stopped by the check of its source, which IPv6 has not.
    fn from_raw(raw: &Raw, at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let login = RawSsh { ssh: &raw.ssh, identity: &raw.identity, known_hosts: &raw.known_hosts };
        let ssh = at.read_ssh(&login)?;
        let addresses = at.read_blocked_addresses(&raw.addresses, Some(&ssh))?;
        let mut written = raw.addresses.iter().flat_map(Spanned::get_ref);
        if let Some(text) = written.find(|text| text.get_ref().contains(':')) {
            let what = format!(
                "a device of kind \"route\" cannot block the IPv6 address {}",
                printable(text.get_ref())
            );
            return Err(at.error(text.span(), what, "write kind = \"nft\""));
        }
        let v4 = |address| match address {
            IpAddr::V4(address) => Some(address),
            // Every IPv6 address has a colon.
            IpAddr::V6(_) => None,
        };
        Ok(Self { ssh, addresses: addresses.into_iter().filter_map(v4).collect() })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        self.ssh.write_digest(Self::NAME, &self.blocked_addresses(), canonical);
    }
}
