//! The traits that each kind of fence device implements.
//!
//! [`DeviceDefinition`] parses and validates the settings of a kind. [`DeviceProperties`] lets the rest of
//! Palisade use a validated device without knowing its kind.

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

    /// The device's address or path, for display.
    fn location(&self) -> String;

    /// The hints for users if the device does not work.
    fn hints(&self) -> DeviceHints;

    /// The secrets needed to log in to the device, each with the name of its setting.
    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        self.ssh().map(|ssh| ("identity", &ssh.identity_file)).into_iter().collect()
    }

    /// The maximum length of the device's password, in bytes.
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

    /// Where the BMC listens. `None` for other kinds of device, which may serve many hosts at one address.
    fn address(&self) -> Option<SocketAddr> {
        None
    }

    /// The addresses of the host that the device blocks.
    fn blocked_addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }

    /// Whether the device also cuts the host off from all clients, whichever address they use.
    fn blocks_clients(&self) -> bool {
        false
    }

    /// The login on the machine that blocks the host, for devices that work over ssh.
    fn ssh(&self) -> Option<&SshSettings> {
        None
    }

    /// Whether the state can be read quickly enough to do so before sending `off`. A driver that has to start
    /// an SSH client or another program is too slow for that.
    fn has_fast_read(&self) -> bool {
        self.ssh().is_none()
    }

    /// How long a fence waits for the device to report its state while the connection stays open. `None` if
    /// the driver cannot tell a slow device from a dead one.
    fn slowest_reading(&self) -> Option<Duration> {
        None
    }

    /// The default of the setting `power_timeout`. The device's `deadline` is used instead if it is longer.
    fn power_timeout(&self) -> Duration {
        Duration(0)
    }

    /// Whether the device switches an outlet, so that it reports the state of the outlet and not of the host.
    fn cuts_mains(&self) -> bool {
        false
    }

    /// Whether the device answers a command only after it has itself confirmed the new state.
    fn verifies_own_commands(&self) -> bool {
        false
    }

    /// Whether the driver keeps a session open between two commands.
    fn keeps_session(&self) -> bool {
        true
    }

    /// Whether each host blocks the fenced host in its own firewall. The coordinator (the host that runs the
    /// fence) requests this in its heartbeats.
    fn is_peer_firewall(&self) -> bool {
        false
    }

    /// Whether a fenced host restores its own access before it rejoins the cluster. For other kinds, the
    /// coordinator restores it. See "Isolation" in `witness/proto/PROTOCOL.md`.
    fn is_unfenced_by_own_host(&self) -> bool {
        false
    }

    /// Returns the reason why `palisade fence --direct` cannot use the device, if only a running agent can.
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
    /// The message if the device works. The caller appends the device's identity.
    pub success_message: &'static str,
}

/// The default of `power_timeout` for BMCs, which need up to 20 s to power off.
pub(super) const BMC_POWER_TIMEOUT: Duration = Duration::secs(30);

/// Describes one kind of device: its settings, their defaults and their validation.
pub(crate) trait DeviceDefinition: DeviceProperties + Sized {
    /// The value of the setting `kind`.
    const NAME: &'static str;
    /// The settings of this kind, apart from those that every device has.
    const SETTINGS: &'static [Setting];
    /// The default of `deadline`: how long one command may take.
    const DEADLINE: Duration;
    /// The default of `retries`: the maximum number of attempts for one command.
    const RETRIES: u32 = 3;

    /// The settings before validation.
    type Raw: DeserializeOwned;

    fn from_raw(raw: &Self::Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError>;

    /// Adds the settings on which all hosts must agree to the configuration digest. Secrets and their
    /// locations are left out.
    fn write_digest(&self, canonical: &mut CanonicalHasher);

    /// SAFE-4: finds settings with which two devices of this kind would switch the same thing.
    fn conflict_with(&self, _earlier: &Self, _pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        None
    }

    /// Returns a warning about settings that are valid but risky. The caller prefixes it with the device's
    /// name.
    fn warning(&self) -> Option<String> {
        None
    }

    fn read(kind_settings: ValueDeserializer<'_>, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let raw = Self::Raw::deserialize(kind_settings).map_err(|error| context.toml_error(&error))?;
        Self::from_raw(&raw, context)
    }
}

/// Two devices that are being compared. "Earlier" and "later" refer to their order in the file.
pub(crate) struct DevicePair<'a> {
    pub(crate) earlier_name: &'a str,
    pub(crate) later_name: &'a str,
    /// The name of the host that the earlier device fences.
    pub(crate) earlier_host: &'a str,
    /// Whether both devices fence the same host.
    pub(crate) is_same_host: bool,
}

/// A configuration error that involves two devices.
pub(crate) struct DeviceConflict {
    /// The setting of the later device that the user has to correct.
    pub(crate) setting: &'static str,
    pub(crate) message: String,
    pub(crate) help: &'static str,
}

impl DevicePair<'_> {
    /// Returns the conflict for two devices that share a `property`, such as an address. Returns `None` if
    /// both fence the same host, because sharing is then allowed.
    pub(crate) fn shared_target_conflict(
        &self,
        property: &str,
        setting: &'static str,
        help: &'static str,
    ) -> Option<DeviceConflict> {
        let Self { earlier_name, later_name, earlier_host, is_same_host } = *self;
        if is_same_host {
            return None;
        }
        let message = format!(
            "device `{later_name}` has the same {property} as `{earlier_name}`, which fences host `{earlier_host}`"
        );
        Some(DeviceConflict { setting, message, help })
    }

    /// Returns the conflict for a device that is configured twice.
    pub(crate) fn duplicate_conflict(&self, setting: &'static str, help: &'static str) -> DeviceConflict {
        let message = format!("device `{}` is the same as `{}`", self.later_name, self.earlier_name);
        DeviceConflict { setting, message, help }
    }
}
