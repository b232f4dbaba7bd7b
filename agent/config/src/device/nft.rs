//! `nft`: a host's network, cut by nftables on another host, or on every other host of the cluster.

use std::net::IpAddr;

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{Advice, Clash, Facts, Kind, Pair};
use super::ssh::{self, RawSsh, Ssh};
use super::written::At;
use crate::canonical::Canonical;
use crate::error::ConfigError;
use crate::setting::Setting;
use crate::source::Text;

const WITHOUT_ON: &str = "needed without `on`";

/// The addresses that a firewall blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Nft {
    /// The machine whose firewall blocks the host. `None`: every other host of the cluster blocks the host in its own firewall.
    pub ssh: Option<Ssh>,
    /// The blocked addresses: sorted, at least one, each of a single host. No two hosts have the same address.
    pub addresses: Vec<IpAddr>,
}

impl Facts for Nft {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Network
    }

    fn place(&self) -> String {
        self.ssh.as_ref().map_or_else(|| "all other hosts".to_owned(), Ssh::to_string)
    }

    fn advice(&self) -> Advice {
        if self.is_wall() {
            return Advice {
                silent: "Check that /bin/sh is installed on this host",
                identity: "correct the device's `addresses`",
                right: "install nftables on each host, and run this command as root",
                proves: "this host has permission to change its firewall rules:",
            };
        }
        ssh::ADVICE
    }

    fn cuts(&self) -> Vec<IpAddr> {
        self.addresses.clone()
    }

    fn ssh(&self) -> Option<&Ssh> {
        self.ssh.as_ref()
    }

    fn is_wall(&self) -> bool {
        self.ssh.is_none()
    }

    fn needs_an_agent(&self) -> Option<&'static str> {
        self.is_wall().then_some("only the agents of the other hosts can use this device")
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    on: Option<Text>,
    ssh: Option<Text>,
    identity: Option<Text>,
    known_hosts: Option<Text>,
    addresses: Option<Spanned<Vec<Text>>>,
}

impl Kind for Nft {
    const NAME: &'static str = "nft";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("on", "survivors", "the machine in `ssh` blocks the host", "\"survivors\"")
            .means("with \"survivors\", all other hosts block the fenced host in their own firewalls"),
        ssh::SSH.optional(WITHOUT_ON),
        ssh::IDENTITY.optional(WITHOUT_ON),
        ssh::KNOWN_HOSTS.optional(WITHOUT_ON),
        ssh::ADDRESSES,
    ];
    /// One login, which a busy host takes seconds for.
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn check(raw: &Raw, at: &At<'_>) -> Result<Self, ConfigError> {
        let login = RawSsh { ssh: &raw.ssh, identity: &raw.identity, known_hosts: &raw.known_hosts };
        let ssh = match &raw.on {
            None => Some(at.ssh(&login)?),
            Some(on) => {
                at.choice(on, "`on`", &[("survivors", ())])?;
                if let Some(written) =
                    [&raw.ssh, &raw.identity, &raw.known_hosts].into_iter().flatten().next()
                {
                    let what = "`ssh`, `identity` and `known_hosts` cannot be used with on = \"survivors\"";
                    let help = "remove `ssh`, `identity` and `known_hosts`, or remove `on` to use the firewall of the host in `ssh`";
                    return Err(at.error(written.span(), what, help));
                }
                None
            }
        };
        let addresses = at.cut_addresses(&raw.addresses, ssh.as_ref())?;
        Ok(Self { ssh, addresses })
    }

    fn digest(&self, canonical: &mut Canonical) {
        match &self.ssh {
            Some(ssh) => ssh.digest(Self::NAME, &self.addresses, canonical),
            None => {
                canonical.text("wall");
                canonical.addresses(&self.addresses);
            }
        }
    }

    fn clash(&self, earlier: &Self, pair: &Pair<'_>) -> Option<Clash> {
        let both = earlier.is_wall() && self.is_wall();
        (both && pair.is_of_one_host).then(|| {
            pair.repeats("on", "write all addresses of the host in one device, and remove the other device")
        })
    }
}
