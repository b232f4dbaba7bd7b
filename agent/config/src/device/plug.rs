//! The device kind `plug`, which switches a host's mains power with a Shelly or Tasmota smart plug, over
//! HTTP.

use std::net::SocketAddr;

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{DeviceConflict, DeviceDefinition, DeviceHints, DevicePair, DeviceProperties};
use super::raw::CheckContext;
use crate::canonical::CanonicalHasher;
use crate::config_reader::{SpannedNumber, SpannedText};
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};
use crate::setting::Setting;

/// The settings of the smart plug that powers a host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plug {
    /// The type of the plug.
    pub model: PlugModel,
    /// Where the plug listens.
    pub address: SocketAddr,
    /// The plug's MAC address, which identifies the plug: 12 lower-case hexadecimal digits.
    pub mac: DeviceIdentity,
    /// The number of the host's outlet, from 1 to 8.
    pub outlet: u8,
    /// Where the password is stored, if the plug has one.
    pub password: Option<SecretRef>,
}

/// The type of a plug, which decides its HTTP requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlugModel {
    /// Shelly devices of the second generation or later.
    Shelly,
    /// Shelly devices of the first generation.
    ShellyGen1,
    /// Devices with Tasmota firmware.
    Tasmota,
}

impl DeviceProperties for Plug {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Power
    }

    fn cuts_mains(&self) -> bool {
        true
    }

    fn location(&self) -> String {
        format!("{} outlet {}", self.address, self.outlet)
    }

    fn hints(&self) -> DeviceHints {
        DeviceHints {
            no_answer: "Check that the address is correct and that the plug is connected to the network",
            wrong_identity: "correct the address, or `mac` if the plug was replaced",
            no_permission: "enable the plug's local HTTP API, and add the plug's `password` to the configuration",
            success_message: "the plug answers. MAC address:",
        }
    }

    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        self.password.iter().map(|password| ("password", password)).collect()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    model: Option<SpannedText>,
    address: Option<SpannedText>,
    mac: Option<SpannedText>,
    outlet: Option<SpannedNumber>,
    password: Option<Spanned<RawSecret>>,
}

impl DeviceDefinition for Plug {
    const NAME: &'static str = "plug";
    const SETTINGS: &'static [Setting] = &[
        Setting::required("model", "shelly, shelly_gen1 or tasmota", "\"shelly\"")
            .with_description("Shelly generation 2 or later, Shelly generation 1, or Tasmota"),
        Setting::required("address", "address with port", "\"10.0.0.21:80\"")
            .with_description("the plug's address"),
        Setting::required("mac", "MAC address", "\"a8:03:2a:b6:36:ec\"")
            .with_description("identifies the plug"),
        Setting::new("outlet", "1 to 8", "1", "2").with_description("the outlet, if the plug has several"),
        Setting::new("password", "secret", "none", "{ file = \"/etc/palisade/plug-b.pass\" }")
            .with_description("the `admin` user's password"),
    ];
    const DEADLINE: Duration = Duration::secs(4);

    type Raw = Raw;

    fn from_raw(raw: &Raw, context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let models = [
            ("shelly", PlugModel::Shelly),
            ("shelly_gen1", PlugModel::ShellyGen1),
            ("tasmota", PlugModel::Tasmota),
        ];
        let help = "write the MAC address on the plug's label or in its web interface";
        let mac = context.read_mac(context.require("mac", &raw.mac)?, help)?;
        let outlet =
            raw.outlet.as_ref().map(|outlet| context.read_number(outlet, 1..=8, "outlet")).transpose()?;
        Ok(Self {
            model: context.read_choice(context.require("model", &raw.model)?, "plug model", &models)?,
            address: context.read_address(context.require("address", &raw.address)?, "plug address")?,
            mac,
            outlet: outlet.unwrap_or(1),
            password: raw.password.as_ref().map(|password| context.read_secret(password)).transpose()?,
        })
    }

    fn write_digest(&self, canonical: &mut CanonicalHasher) {
        canonical.write_text(Self::NAME);
        canonical.write_text(&self.address.to_string());
        canonical.write_text(&self.mac.0);
        canonical.write_number(u64::from(self.outlet));
    }

    fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
        if self.mac != earlier.mac || self.outlet != earlier.outlet {
            return None;
        }
        if pair.is_same_host {
            let help = "correct `outlet`, or remove one of the two identical devices";
            return Some(pair.duplicate_conflict("outlet", help));
        }
        pair.shared_target_conflict("outlet", "outlet", "write the outlet of the fenced host")
    }

    fn warning(&self) -> Option<String> {
        // Only the newer Shelly devices use digest authentication.
        if self.model == PlugModel::Shelly || self.password.is_none() {
            return None;
        }
        Some("the plug's password is sent unencrypted, so anyone who can read the traffic can power the host off. Connect the plug to a separate network".to_owned())
    }
}
