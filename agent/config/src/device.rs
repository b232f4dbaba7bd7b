//! The settings of fence devices.
//!
//! Each kind of device has a module with its settings, their validation and the hints for users. Settings can
//! only be constructed by that validation, so the drivers in `fencing/devices` need not check them again. To
//! add a kind, write its module and its driver, and list it in `kinds!` below.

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

/// The default of `min_off_time` for outlets. A power supply can bridge a short loss of mains power, so an
/// outlet must stay off for a while. `fence_tasmota` waits this long, and so does an APC PDU when it reboots
/// an outlet.
const OUTLET_MIN_OFF_TIME: Duration = Duration::secs(5);

/// One device that can fence one host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Device {
    /// The device's name in messages and commands.
    pub name: String,
    /// The host whose power, storage or network the device cuts.
    pub target_host: HostId,
    /// Devices of the same level are used together. Lower levels are tried first.
    pub level: u8,
    /// How long the device may take to answer one command.
    pub answer_timeout: Duration,
    /// How long a query of the device's state (a *reading*) may take while the device keeps its connection
    /// open. Zero for kinds that cannot tell a slow device from a dead one.
    pub slow_reading_timeout: Duration,
    /// How long the device may take to power its host off. Zero for a device that isolates.
    pub power_timeout: Duration,
    /// How long the device must report `off` before the host counts as off. Zero unless the device cuts the
    /// mains.
    pub min_off_time: Duration,
    /// The maximum number of attempts for one command during a fence, including the first attempt.
    pub max_tries: u32,
    /// What the device cuts the host off from. All devices of a level have the same effect.
    pub effect: FenceEffect,
    /// Whether this device's level starts together with the power-off, instead of after an earlier level has
    /// failed.
    pub races_with_power: bool,
    /// The storages that the host can no longer reach once this device reports `off`. Empty unless the effect
    /// is [`FenceEffect::Storage`].
    pub blocked_storages: Vec<String>,
    /// The kind of device, with its address and its login.
    pub kind: DeviceKind,
}

impl Device {
    /// Whether it is time to isolate a host that is being fenced. Isolation starts at once if an isolating
    /// device has `races_with_power`, or has a lower level than the host's power devices. Otherwise, it
    /// starts after the power devices of all lower levels have failed.
    ///
    /// `devices` are the host's fence devices. `failed_power_level` is the last power level that has failed.
    #[must_use]
    pub fn is_isolation_due(devices: &[&Self], failed_power_level: Option<u8>) -> bool {
        let (power, isolating): (Vec<&Self>, Vec<&Self>) =
            devices.iter().partition(|device| device.effect == FenceEffect::Power);
        let Some(isolation_level) = isolating.iter().map(|device| device.level).min() else { return false };
        let preceding_power_level =
            power.iter().map(|device| device.level).filter(|level| *level < isolation_level).max();
        let is_due = match preceding_power_level {
            Some(level) => failed_power_level >= Some(level),
            None => !power.is_empty() || failed_power_level.is_some(),
        };
        is_due || isolating.iter().any(|device| device.races_with_power)
    }

    /// Returns this device's entry in the plan of a fence. `last_read_on` says whether its latest reading was
    /// `on`.
    #[must_use]
    pub fn to_planned(&self, id: DeviceId, last_read_on: bool) -> PlannedDevice {
        let &Self { answer_timeout, max_tries, power_timeout, min_off_time, .. } = self;
        let needs_second_reading = self.effect == FenceEffect::Power && !last_read_on;
        PlannedDevice {
            id,
            answer_timeout,
            max_tries,
            needs_second_reading,
            power_timeout,
            verifies_own_commands: self.kind.verifies_own_commands(),
            read_off_before_fence: false,
            min_off_time,
            slow_reading_timeout: self.slow_reading_timeout,
        }
    }

    /// Computes [`Self::slow_reading_timeout`], which is shorter if `devices` has a fallback for this device.
    pub(crate) fn slow_reading_timeout_among(&self, devices: &[Self]) -> Duration {
        let Some(slowest_reading) = self.kind.slowest_reading() else { return Duration(0) };
        let is_fallback = |other: &Self| {
            other.target_host == self.target_host && other.level > self.level && !other.races_with_power
        };
        if devices.iter().any(is_fallback) {
            // SAFE-10: a failed command and the reading that follows it must together take no longer than
            // `answer_timeout * max_tries`, because the fallback device has to wait for both.
            return self.answer_timeout.times(u64::from(self.max_tries.saturating_sub(1).max(1)));
        }
        slowest_reading.max(self.answer_timeout)
    }

    pub(crate) fn default_power_timeout(kind: &DeviceKind, answer_timeout: Duration) -> Duration {
        if kind.effect() == FenceEffect::Power {
            kind.power_timeout().max(answer_timeout)
        } else {
            Duration(0)
        }
    }

    pub(crate) fn default_min_off_time(kind: &DeviceKind) -> Duration {
        if kind.cuts_mains() { OUTLET_MIN_OFF_TIME } else { Duration(0) }
    }
}

/// An entry of [`KINDS`]: the name, defaults and parser of one kind of device.
pub(crate) struct DeviceKindEntry {
    pub(crate) name: &'static str,
    pub(crate) settings: &'static [Setting],
    pub(crate) default_answer_timeout: Duration,
    pub(crate) default_max_tries: u32,
    read: fn(ValueDeserializer<'_>, &CheckContext<'_>) -> Result<DeviceKind, ConfigError>,
}

// The first argument is a `$` token, which the nested macro needs for its own variables.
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
                read: |settings, context| $kind::read(settings, context).map(DeviceKind::$kind),
            }, )+
        ];

        /// Evaluates an expression with the settings of a device, whatever its kind:
        /// `with_settings!(&device.kind, settings => ...)`.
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
    /// Any device that a ClusterLabs fence agent can switch.
    FenceAgent,
    /// A power socket on the network, switched over HTTP.
    Plug,
    /// SCSI-3 persistent reservations on shared logical units, or those of NVMe on namespaces.
    Scsi,
    /// nftables rules that block the host, on one other host or on all other hosts of the cluster.
    Nft,
    /// Routes on another host that block the host's traffic.
    Route,
    /// An iSCSI target that revokes the host's access to its LUNs.
    Lun,
}
