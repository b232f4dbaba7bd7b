//! `route`: a host's network, cut by the routes of another host.

use std::net::{IpAddr, Ipv4Addr};

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{Advice, Facts, Kind};
use super::ssh::{self, RawSsh, Ssh};
use super::written::At;
use crate::canonical::Canonical;
use crate::error::ConfigError;
use crate::setting::Setting;
use crate::source::{Text, shown};

/// A machine between the fenced host and shared resources, and the addresses that its routes block.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Route {
    /// The machine whose routes block the host.
    pub ssh: Ssh,
    /// The blocked addresses: sorted, at least one, each of a single host. No two hosts have the same address. The kernel checks the
    /// source of packets only for IPv4.
    pub addresses: Vec<Ipv4Addr>,
}

impl Facts for Route {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Network
    }

    fn place(&self) -> String {
        self.ssh.to_string()
    }

    fn advice(&self) -> Advice {
        ssh::ADVICE
    }

    fn cuts(&self) -> Vec<IpAddr> {
        self.addresses.iter().copied().map(IpAddr::V4).collect()
    }

    fn ssh(&self) -> Option<&Ssh> {
        Some(&self.ssh)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    ssh: Option<Text>,
    identity: Option<Text>,
    known_hosts: Option<Text>,
    addresses: Option<Spanned<Vec<Text>>>,
}

impl Kind for Route {
    const NAME: &'static str = "route";
    const SETTINGS: &'static [Setting] = &[ssh::SSH, ssh::IDENTITY, ssh::KNOWN_HOSTS, ssh::ADDRESSES];
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    /// SAFE-4: what comes from an address is stopped by the check of its source, which IPv6 has not.
    fn check(raw: &Raw, at: &At<'_>) -> Result<Self, ConfigError> {
        let login = RawSsh { ssh: &raw.ssh, identity: &raw.identity, known_hosts: &raw.known_hosts };
        let ssh = at.ssh(&login)?;
        let addresses = at.cut_addresses(&raw.addresses, Some(&ssh))?;
        let mut written = raw.addresses.iter().flat_map(Spanned::get_ref);
        if let Some(text) = written.find(|text| text.get_ref().contains(':')) {
            let what =
                format!("a device of kind \"route\" cannot block the IPv6 address {}", shown(text.get_ref()));
            return Err(at.error(text.span(), what, "write kind = \"nft\""));
        }
        let v4 = |address| match address {
            IpAddr::V4(address) => Some(address),
            // Every IPv6 address has a colon.
            IpAddr::V6(_) => None,
        };
        Ok(Self { ssh, addresses: addresses.into_iter().filter_map(v4).collect() })
    }

    fn digest(&self, canonical: &mut Canonical) {
        self.ssh.digest(Self::NAME, &self.cuts(), canonical);
    }
}
