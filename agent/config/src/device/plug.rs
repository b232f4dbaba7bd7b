//! `plug`: a power socket on the network, switched over HTTP.

use std::net::SocketAddr;

use palisade_ladder::{DeviceIdentity, FenceEffect};
use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;

use super::kind::{Advice, Clash, Facts, Kind, Pair};
use super::written::At;
use crate::canonical::Canonical;
use crate::error::ConfigError;
use crate::secret::{RawSecret, SecretRef};
use crate::setting::Setting;
use crate::source::{Number, Text, shown};

/// The power socket of a host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Plug {
    /// The type of the plug.
    pub model: PlugModel,
    /// Where the plug listens.
    pub address: SocketAddr,
    /// The plug's MAC address, which identifies the plug: 12 lower-case hexadecimal digits.
    pub mac: DeviceIdentity,
    /// Which of the plug's outlets: 1 to 8.
    pub outlet: u8,
    /// Where the password is stored, if the plug has one.
    pub password: Option<SecretRef>,
}

/// The type of a plug, which decides its HTTP requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlugModel {
    /// Shelly devices from their second generation on.
    Shelly,
    /// Devices with the firmware Tasmota.
    Tasmota,
}

impl Facts for Plug {
    fn effect(&self) -> FenceEffect {
        FenceEffect::Power
    }

    fn cuts_mains(&self) -> bool {
        true
    }

    fn place(&self) -> String {
        format!("{} outlet {}", self.address, self.outlet)
    }

    fn advice(&self) -> Advice {
        Advice {
            silent: "Check that the address is correct and that the plug is connected to the network",
            identity: "correct the address, or `mac` if the plug was replaced",
            right: "enable the plug's local HTTP API, and write the plug's `password` into the configuration",
            proves: "the plug answers. MAC address:",
        }
    }

    fn secrets(&self) -> Vec<(&str, &SecretRef)> {
        self.password.iter().map(|password| ("password", password)).collect()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Raw {
    model: Option<Text>,
    address: Option<Text>,
    mac: Option<Text>,
    outlet: Option<Number>,
    password: Option<Spanned<RawSecret>>,
}

impl Kind for Plug {
    const NAME: &'static str = "plug";
    const SETTINGS: &'static [Setting] = &[
        Setting::needed("model", "shelly or tasmota", "\"shelly\"")
            .means("the type of the plug: Shelly (from the second generation on) or Tasmota"),
        Setting::needed("address", "address with port", "\"10.0.0.21:80\"").means("where the plug listens"),
        Setting::needed("mac", "MAC address", "\"a8:03:2a:b6:36:ec\"")
            .means("the plug's MAC address, which identifies the plug"),
        Setting::new("outlet", "1 to 8", "1", "2").means("the outlet, if the plug has several"),
        Setting::new("password", "secret", "none", "{ file = \"/etc/palisade/plug-b.pass\" }")
            .means("the password of the plug's user `admin`"),
    ];
    const DEADLINE: Duration = Duration::secs(4);

    type Raw = Raw;

    fn check(raw: &Raw, at: &At<'_>) -> Result<Self, ConfigError> {
        let models = [("shelly", PlugModel::Shelly), ("tasmota", PlugModel::Tasmota)];
        let mac = at.needed("mac", &raw.mac)?;
        let digits = mac.get_ref().replace([':', '-'], "").to_ascii_lowercase();
        if digits.len() != 12 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let what = format!("`{}` is not a valid MAC address", shown(mac.get_ref()));
            return Err(at.error(
                mac.span(),
                what,
                "write the MAC address on the plug's label or in its web page",
            ));
        }
        let outlet = raw.outlet.as_ref().map(|outlet| at.number(outlet, 1..=8, "outlet")).transpose()?;
        Ok(Self {
            model: at.choice(at.needed("model", &raw.model)?, "plug model", &models)?,
            address: at.address(at.needed("address", &raw.address)?, "plug address")?,
            mac: DeviceIdentity(digits),
            outlet: outlet.unwrap_or(1),
            password: raw.password.as_ref().map(|password| at.secret(password)).transpose()?,
        })
    }

    fn digest(&self, canonical: &mut Canonical) {
        canonical.text(Self::NAME);
        canonical.text(&self.address.to_string());
        canonical.text(&self.mac.0);
        canonical.number(u64::from(self.outlet));
    }

    fn clash(&self, earlier: &Self, pair: &Pair<'_>) -> Option<Clash> {
        let same = (&self.mac, self.outlet) == (&earlier.mac, earlier.outlet);
        let again = || pair.repeats("outlet", "correct `outlet`, or remove one of the two equal devices");
        let help = "write the outlet of the fenced host";
        same.then(|| pair.shares("outlet", "outlet", help).unwrap_or_else(again))
    }

    fn warning(&self) -> Option<String> {
        (self.model == PlugModel::Tasmota && self.password.is_some()).then(|| {
            "the plug's password is sent unencrypted, so anyone who can read the traffic can switch the host off. Connect the plug to a separate network".to_owned()
        })
    }
}
