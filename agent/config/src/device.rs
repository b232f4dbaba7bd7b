//! The settings of fence devices.
//!
//! Each kind of device has a file with its settings, their checks and the hints for users. Only the checks create the settings, so the
//! drivers in `fencing/devices` use them as they are. A new kind needs this file, its driver, and three lines: a `mod` line for each of the
//! two, and a line in `kinds!`.

mod agent;
mod conflict;
mod haproxy;
mod hypervisor;
mod ipmi;
mod kind;
mod lun;
mod nft;
mod plug;
mod raw;
mod read;
mod redfish;
mod route;
mod scsi;
mod ssh;
mod switch;

use std::ops::Deref;

pub use agent::FenceAgent;
pub use haproxy::{HaProxy, HaProxySocket};
pub use hypervisor::{Hypervisor, HypervisorTransport};
pub use ipmi::{CipherSuite, Ipmi, IpmiIdentity, Privilege};
use kind::{DeviceConflict, DeviceDefinition, DevicePair};
pub use kind::{DeviceHints, DeviceProperties};
pub use lun::{Lun, LunTarget};
pub use nft::Nft;
use palisade_ladder::{DeviceId, FenceEffect, PlannedDevice};
use palisade_proto::{Duration, HostId};
pub use plug::{Plug, PlugModel};
use raw::CheckContext;
pub(crate) use raw::{RawDevice, SETTINGS, TABLE};
pub(crate) use read::DEVICES_MAX;
pub use redfish::{Redfish, RedfishAuth, RedfishTls};
pub use route::Route;
pub use scsi::Scsi;
pub use ssh::SshSettings;
pub use switch::{SnmpAuth, SnmpLogin, Switch, SwitchPort};
use toml::de::ValueDeserializer;

use crate::canonical::CanonicalHasher;
use crate::error::ConfigError;
use crate::setting::Setting;

/// A power supply bridges a short loss of the mains. `fence_tasmota` waits this long, and so does an APC PDU when it reboots an outlet.
const OUTLET_MIN_OFF_TIME: Duration = Duration::secs(5);

/// One device that can fence one host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Device {
    /// Its name in messages and commands.
    pub name: String,
    /// The host whose power (or paths) it cuts.
    pub target_host: HostId,
    /// Devices of one level run together; lower levels first.
    pub level: u8,
    /// How long the answer to one command may take.
    pub answer_timeout: Duration,
    /// How long a reading may take while the device keeps its connection open. Zero for kinds that cannot tell a slow device from a dead one.
    pub slow_reading_timeout: Duration,
    /// How long the device may take to power its host off. Zero for a device that isolates.
    pub power_timeout: Duration,
    /// How long the device must report `off` before the host counts as off. Zero unless the device cuts the mains.
    pub min_off_time: Duration,
    /// The most tries of one command within an order, the first included.
    pub max_tries: u32,
    /// The thing that it takes from the host, and whose loss its reading proves. All devices of a level have the same effect.
    pub effect: FenceEffect,
    /// Whether its level begins together with the power's, instead of when a level before it has failed.
    pub races_with_power: bool,
    /// The storages that the host cannot reach any more once this device reads off; only of one that takes storage.
    pub blocked_storages: Vec<String>,
    /// The kind of device, with its address and its login.
    pub kind: DeviceKind,
}

impl Device {
    /// Whether the fence of a host has come to its isolation: at once in a race, or where its level comes first; else once every level of power
    /// before it has failed. `devices` are those of the host, and `failed_power_level` is the last level of power that has failed.
    #[must_use]
    pub fn is_isolation_due(devices: &[&Self], power_failed: Option<u8>) -> bool {
        let (power, isolating): (Vec<&Self>, Vec<&Self>) =
            devices.iter().partition(|device| device.effect == FenceEffect::Power);
        let Some(first) = isolating.iter().map(|device| device.level).min() else { return false };
        let is_due = match power.iter().map(|device| device.level).filter(|level| *level < first).max() {
            Some(last) => power_failed >= Some(last),
            None => !power.is_empty() || power_failed.is_some(),
        };
        is_due || isolating.iter().any(|device| device.races_with_power)
    }

    /// This device in the plan of a fence. `read_on`: it has reported `on` when it was last asked.
    #[must_use]
    pub fn to_planned(&self, id: DeviceId, read_on: bool) -> PlannedDevice {
        let &Self { answer_timeout: deadline, max_tries: retries, power_timeout, min_off_time, .. } = self;
        let doubted = self.effect == FenceEffect::Power && !read_on;
        PlannedDevice {
            id,
            answer_timeout: deadline,
            max_tries: retries,
            needs_second_reading: doubted,
            power_timeout,
            verifies_own_commands: self.kind.verifies_own_commands(),
            read_off_before_fence: false,
            min_off_time,
            slow_reading_timeout: self.slow_reading_timeout,
        }
    }

    /// The value of [`Self::slow_reading_timeout`] for this device among all `devices`.
    pub(crate) fn slow_reading_timeout_among(&self, devices: &[Self]) -> Duration {
        let Some(longest) = self.kind.slowest_reading() else { return Duration(0) };
        let waits_for_this = |other: &Self| {
            other.target_host == self.target_host && other.level > self.level && !other.races_with_power
        };
        if devices.iter().any(waits_for_this) {
            // SAFE-10: with the order that has failed before it, the reading holds up the next level for no more than deadline x retries.
            return self.answer_timeout.times(u64::from(self.max_tries.saturating_sub(1).max(1)));
        }
        longest.max(self.answer_timeout)
    }

    /// The value of `power_timeout` unless it is written.
    pub(crate) fn default_power_timeout(kind: &DeviceKind, deadline: Duration) -> Duration {
        if kind.effect() == FenceEffect::Power { kind.power_timeout().max(deadline) } else { Duration(0) }
    }

    /// The value of `min_off_time` unless it is written.
    pub(crate) fn default_min_off_time(kind: &DeviceKind) -> Duration {
        if kind.cuts_mains() { OUTLET_MIN_OFF_TIME } else { Duration(0) }
    }
}

/// A kind as the reader of the file needs it.
pub(crate) struct DeviceKindEntry {
    pub(crate) name: &'static str,
    pub(crate) settings: &'static [Setting],
    pub(crate) default_answer_timeout: Duration,
    pub(crate) default_max_tries: u32,
    read: fn(ValueDeserializer<'_>, &CheckContext<'_>) -> Result<DeviceKind, ConfigError>,
}

macro_rules! kinds {
    ($dollar:tt $( $(#[$doc:meta])* $kind:ident, )+) => {
        /// The kinds of device that can be configured.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum DeviceKind {
            $( $(#[$doc])* $kind($kind), )+
        }

        impl Deref for DeviceKind {
            type Target = dyn DeviceProperties;

            fn deref(&self) -> &Self::Target {
                match self { $( Self::$kind(settings) => settings, )+ }
            }
        }

        impl DeviceKind {
            /// The value of the setting `kind`.
            #[must_use]
            pub fn name(&self) -> &'static str {
                match self { $( Self::$kind(_) => <$kind as DeviceDefinition>::NAME, )+ }
            }

            pub(crate) fn digest(&self, canonical: &mut CanonicalHasher) {
                match self { $( Self::$kind(settings) => settings.write_digest(canonical), )+ }
            }

            pub(crate) fn warning(&self) -> Option<String> {
                match self { $( Self::$kind(settings) => settings.warning(), )+ }
            }

            fn conflict_with(&self, earlier: &Self, pair: &DevicePair<'_>) -> Option<DeviceConflict> {
                match (self, earlier) {
                    $( (Self::$kind(settings), Self::$kind(earlier)) => settings.conflict_with(earlier, pair), )+
                    _ => None,
                }
            }
        }

        pub(crate) const KINDS: &[DeviceKindEntry] = &[
            $( DeviceKindEntry {
                name: $kind::NAME,
                settings: $kind::SETTINGS,
                default_answer_timeout: $kind::DEADLINE,
                default_max_tries: $kind::RETRIES,
                read: |own, at| $kind::read(own, at).map(DeviceKind::$kind),
            }, )+
        ];

        /// Does the same with the settings of a device, whatever its kind is: `with_settings!(device.kind(), settings => ...)`.
        #[macro_export]
        macro_rules! with_settings {
            ($dollar of:expr, $dollar settings:ident => $dollar then:expr) => {
                match $dollar of { $( $crate::DeviceKind::$kind($dollar settings) => $dollar then, )+ }
            };
        }
    };
}

kinds! { $
    /// A BMC by IPMI 2.0 over LAN (RMCP+).
    Ipmi,
    /// A BMC by Redfish (DSP0266).
    Redfish,
    /// The hypervisor below the host, which is a virtual machine.
    Hypervisor,
    /// The switch that connects the host, by SNMP.
    Switch,
    /// A load balancer in front of the host.
    HaProxy,
    /// Whatever a fence agent of ClusterLabs can switch.
    FenceAgent,
    /// A power socket on the network, switched over HTTP.
    Plug,
    /// SCSI-3 persistent reservations on shared logical units, or those of NVMe on namespaces.
    Scsi,
    /// The network of the host, cut by nftables on another host, or on every other host of the cluster.
    Nft,
    /// The network of the host, cut by the routes of another host.
    Route,
    /// Its LUNs, taken away at the iSCSI target that serves them.
    Lun,
}
