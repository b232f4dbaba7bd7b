//! The traits that each kind of fence device implements.

use std::net::{IpAddr, SocketAddr};

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize as _;
use serde::de::DeserializeOwned;
use toml::de::ValueDeserializer;

use super::ipmi::IpmiIdentity;
use super::raw::CheckContext;
use super::ssh::SshSettings;
use crate::canonical::CanonicalHasher;
use crate::error::ConfigError;
use crate::secret::SecretRef;
use crate::setting::Setting;

/// Facts that the agent and its commands need about a device of any kind.
pub trait DeviceProperties {
    /// Whether the device takes power, storage or the network from its host.
    fn effect(&self) -> FenceEffect;

    /// The device's address or place, for users.
    fn location(&self) -> String;

    /// The hints for users if the device does not work.
    fn hints(&self) -> DeviceHints;

    /// The secrets for the login to the device, each with the name of its setting.
    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        self.ssh().map(|ssh| ("identity", &ssh.identity_file)).into_iter().collect()
    }

    /// The most bytes that the device's password can have.
    fn max_password_bytes(&self) -> Option<usize> {
        None
    }

    /// The UUID by which the device identifies the machine that it switches.
    fn uuid(&self) -> Option<&DeviceIdentity> {
        None
    }

    /// The identity that the BMC's own host can read through `/dev/ipmi0`.
    fn bmc_identity(&self) -> Option<&IpmiIdentity> {
        None
    }

    /// Where the BMC listens. Other devices may fence many hosts at one address, so they have no address here.
    fn address(&self) -> Option<SocketAddr> {
        None
    }

    /// The addresses of the host that the device blocks.
    fn blocked_addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    /// Whether no client reaches the host either, by whatever address, once this device has cut its network.
    fn blocks_clients(&self) -> bool {
        false
    }

    /// The login on the machine that blocks the host, for devices that work over ssh.
    fn ssh(&self) -> Option<&SshSettings> {
        None
    }

    /// Whether a reading comes soon enough to go before an off. An ssh client or another program would be killed while it reads.
    fn has_fast_read(&self) -> bool {
        self.ssh().is_none()
    }

    /// The longest reading that a fence waits for, if the driver can tell a slow device from a dead one by its connection.
    fn slowest_reading(&self) -> Option<Duration> {
        None
    }

    /// How long the device may take to power off, unless written. Its `deadline` counts if that is longer.
    fn power_timeout(&self) -> Duration {
        Duration(0)
    }

    /// Whether the device switches an outlet, so that its reading describes the outlet and not the host.
    fn cuts_mains(&self) -> bool {
        false
    }

    /// Whether it answers an order only after it has read the new state itself.
    fn verifies_own_commands(&self) -> bool {
        false
    }

    /// Whether the driver keeps a session open between two commands.
    fn keeps_session(&self) -> bool {
        true
    }

    /// Whether each host blocks the fenced host in its own firewall. The coordinator orders this through the heartbeats.
    fn is_peer_firewall(&self) -> bool {
        false
    }

    /// Whether a host itself gives back its access, once, before it becomes a member (PROTOCOL, "Isolation"). For other kinds, the
    /// coordinator does this.
    fn is_unfenced_by_own_host(&self) -> bool {
        false
    }

    /// Why only the agents can use it, and `palisade fence --direct` cannot.
    fn agent_only_reason(&self) -> Option<&'static str> {
        None
    }
}

/// Hints for users about one kind of device.
#[derive(Clone, Copy, Debug)]
pub struct DeviceHints {
    /// The hint if the device does not answer: "Check that ...". The caller completes the sentence.
    pub no_answer: &'static str,
    /// The hint if the device belongs to another host.
    pub wrong_identity: &'static str,
    /// The hint if the login lacks the permission to fence.
    pub no_permission: &'static str,
    /// The result if the device works. The device's identity follows it.
    pub success_message: &'static str,
}

/// The BMCs of servers need up to 20 s to power off.
pub(super) const BMC_POWER_TIMEOUT: Duration = Duration::secs(30);

/// A kind's settings: how they are read and checked.
pub(crate) trait DeviceDefinition: DeviceProperties + Sized {
    /// The value of the setting `kind`.
    const NAME: &'static str;
    /// Its own settings, beyond those that every device has.
    const SETTINGS: &'static [Setting];
    /// How long one command may take, unless written.
    const DEADLINE: Duration;
    /// The most tries of one command, unless written.
    const RETRIES: u32 = 3;

    /// The settings as they are written.
    type Raw: DeserializeOwned;

    fn from_raw(raw: &Self::Raw, at: &CheckContext<'_>) -> Result<Self, ConfigError>;

    /// Adds the settings that must be the same on all hosts of the cluster. A secret, and the place of a secret, are not among them.
    fn write_digest(&self, canonical: &mut CanonicalHasher);

    /// SAFE-4: finds settings with which two devices of this kind would switch the same thing.
    fn conflict_with(&self, _earlier: &Self, _pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        None
    }

    /// Warns of settings that are valid but risky. The text follows "device `NAME`: ".
    fn warning(&self) -> Option<String> {
        None
    }

    fn read(own: ValueDeserializer<'_>, at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let raw = Self::Raw::deserialize(own).map_err(|error| at.toml_error(&error))?;
        Self::from_raw(&raw, at)
    }
}

/// Two devices, the later of which is being read.
pub(crate) struct DevicePair<'a> {
    /// The names of both.
    pub(crate) earlier_name: &'a str,
    pub(crate) later_name: &'a str,
    /// The host that the earlier one fences.
    pub(crate) earlier_host: &'a str,
    pub(crate) is_same_host: bool,
}

/// A fault that the configuration of two devices has together.
pub(crate) struct DeviceConflict {
    /// The setting of the later device that the user has to correct.
    pub(crate) setting: &'static str,
    pub(crate) message: String,
    pub(crate) help: &'static str,
}

impl DevicePair<'_> {
    /// The fault that a device of another host has the same `what`.
    pub(crate) fn shared_target_conflict(
        &self,
        what: &str,
        setting: &'static str,
        help: &'static str,
    ) -> Option<DeviceConflict> {
        let (device, earlier, other) = (self.later_name, self.earlier_name, self.earlier_host);
        let what =
            format!("device `{device}` has the same {what} as `{earlier}`, which fences host `{other}`");
        (!self.is_same_host).then_some(DeviceConflict { setting, message: what, help })
    }

    /// The fault that the same device is configured twice.
    pub(crate) fn duplicate_conflict(&self, setting: &'static str, help: &'static str) -> DeviceConflict {
        let what = format!("device `{}` is the same as `{}`", self.later_name, self.earlier_name);
        DeviceConflict { setting, message: what, help }
    }
}
