//! The device kind `nft`, which isolates a host by blocking its addresses with nftables.
//!
//! The rules are added either on one machine outside the cluster, which is reached over SSH, or, with `on =
//! "survivors"`, on every other host of the cluster.

use std::net::IpAddr;

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties};
use super::raw::CheckContext;
use super::ssh::{self, RawSsh, SshSettings};
use crate::canonical::CanonicalHasher;
use crate::config_reader::SpannedText;
use crate::error::ConfigError;
use crate::setting::Setting;

/// Shown in the reference in place of a default value.
const NEEDED_WITHOUT_ON: &str = "needed without `on`";

/// The settings of a firewall that blocks a host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Nft {
    /// The machine whose firewall blocks the host. `None`: every other host of the cluster blocks the host in
    /// its own firewall.
    pub ssh: Option<SshSettings>,
    /// The addresses to block: a sorted, non-empty list of unicast addresses. No two hosts have the same
    /// address.
    pub addresses: Vec<IpAddr>,
}

impl DeviceProperties for Nft {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Network
    }

    fn location(&self) -> String {
        self.ssh.as_ref().map_or_else(|| "all other hosts".to_owned(), SshSettings::to_string)
    }

    fn hints(&self) -> DeviceHints {
        if self.is_peer_firewall() {
            return DeviceHints {
                no_answer: "Check that /bin/sh is installed on this host",
                wrong_identity: "correct the device's `addresses`",
                no_permission: "install nftables on each host, and run this command as root",
                success_message: "this host has permission to change its firewall rules:",
            };
        }
        ssh::HINTS
    }

    fn blocked_addresses(&self) -> Vec<IpAddr> {
        self.addresses.clone()
    }

    fn ssh(&self) -> Option<&SshSettings> {
        self.ssh.as_ref()
    }

    fn is_peer_firewall(&self) -> bool {
        self.ssh.is_none()
    }

    fn agent_only_reason(&self) -> Option<&'static str> {
        if self.is_peer_firewall() {
            Some("only the agents of the other hosts can use this device")
        } else {
            None
        }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    on: Option<SpannedText>,
    ssh: Option<SpannedText>,
    identity: Option<SpannedText>,
    known_hosts: Option<SpannedText>,
    addresses: Option<Spanned<Vec<SpannedText>>>,
}

impl DeviceDefinition for Nft {
    const NAME: &'static str = "nft";
    const SETTINGS: &'static [Setting] = &[
        Setting::new("on", "survivors", "the machine in `ssh` blocks the host", "\"survivors\"")
            .with_description("all other hosts block the fenced host in their own firewalls"),
        ssh::SSH.optional(NEEDED_WITHOUT_ON),
        ssh::IDENTITY.optional(NEEDED_WITHOUT_ON),
        ssh::KNOWN_HOSTS.optional(NEEDED_WITHOUT_ON),
        ssh::ADDRESSES,
    ];
    /// An SSH login to a busy machine can take several seconds.
    const DEADLINE: Duration = Duration::secs(6);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let login = RawSsh { ssh: &raw.ssh, identity: &raw.identity, known_hosts: &raw.known_hosts };
        let ssh = match &raw.on {
            None => Some(context.read_ssh(&login)?),
            Some(on) => {
                context.read_choice(on, "`on`", &[("survivors", ())])?;
                if let Some(ssh_setting) =
                    [&raw.ssh, &raw.identity, &raw.known_hosts].into_iter().flatten().next()
                {
                    let message =
                        "`ssh`, `identity` and `known_hosts` cannot be used with on = \"survivors\"";
                    let help = "remove `ssh`, `identity` and `known_hosts`, or remove `on` to use the firewall of the host in `ssh`";
                    return Err(context.error(ssh_setting.span(), message, help));
                }
                None
            }
        };
        let addresses = context.read_blocked_addresses(&raw.addresses, ssh.as_ref())?;
        Ok(Self { ssh, addresses })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        match &self.ssh {
            Some(ssh) => ssh.write_digest(Self::NAME, &self.addresses, canonical),
            None => {
                canonical.write_text("wall");
                canonical.write_addresses(&self.addresses);
            }
        }
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if !(pair.is_same_host && earlier.is_peer_firewall() && self.is_peer_firewall()) {
            return None;
        }
        let help = "write all addresses of the host in one device, and remove the other device";
        Some(pair.duplicate_conflict("on", help))
    }
}
