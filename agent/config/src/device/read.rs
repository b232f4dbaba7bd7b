//! Validates the `[[device]]` tables: the settings that all kinds share, and the rules for combining devices.
//!
//! The checks are strict, because a device that is assigned to the wrong host would power off a healthy one.

use palisade_ladder::FenceEffect;
use palisade_proto::Duration;
use toml::Spanned;
use toml::de::{DeValue, ValueDeserializer};

use super::conflict::find_conflict;
use super::raw::{CheckContext, CommonDeviceSettings, RawDevice, SETTINGS};
use super::{Device, DeviceKind, DeviceKindEntry, KINDS, OUTLET_MIN_OFF_TIME};
use crate::config_reader::{ConfigReader, SeenValues, printable};
use crate::error::ConfigError;
use crate::host::Host;
use crate::setting::{closest_names, format_choices};
use crate::storage::Storage;
use crate::timing::SettingSpans;

/// The maximum number of devices in a cluster: four for each of 32 hosts.
pub(crate) const DEVICES_MAX: usize = 128;
/// The upper limit of `power_timeout`. After an unconfirmed power-off, a host is kept out of the cluster for
/// that long.
const POWER_TIMEOUT_MAX: Duration = Duration::secs(300);
/// The upper limit of `min_off_time`. No power supply can bridge a longer outage, so a larger value would
/// only delay failovers.
const MIN_OFF_TIME_MAX: Duration = Duration::secs(60);

impl ConfigReader<'_> {
    /// Reads all devices. Adds the locations of their timing settings to `setting_spans`, for later errors
    /// about contradictory timeouts.
    pub(crate) fn read_devices(
        &self,
        raw: &[RawDevice<'_>],
        hosts: &[Host],
        storages: &[Storage],
        setting_spans: &mut SettingSpans,
    ) -> Result<Vec<Device>, ConfigError> {
        if let Some(device) = raw.get(DEVICES_MAX) {
            let help = "remove some devices: a host needs no more than four";
            return Err(self.error(
                device.kind_settings.span(),
                format!("the file has more than {DEVICES_MAX} devices"),
                help,
            ));
        }

        let mut names = SeenValues::new();
        let mut devices: Vec<Device> = Vec::with_capacity(raw.len());
        for raw_device in raw {
            let common = &raw_device.common;
            let name = self.read_safe_name(&common.name, "device")?;
            let help = "choose another name";
            self.check_unique(
                &mut names,
                name.clone(),
                common.name.span(),
                &format!("device `{name}`"),
                help,
            )?;
            let device = self.read_device(raw_device, name, hosts, storages)?;
            self.check_against_earlier_devices(&devices, &device, raw_device, hosts)?;
            record_timing_spans(&device, common, setting_spans);
            devices.push(device);
        }

        let timeouts: Vec<Duration> =
            devices.iter().map(|device| device.slow_reading_timeout_among(&devices)).collect();
        for (device, timeout) in devices.iter_mut().zip(timeouts) {
            device.slow_reading_timeout = timeout;
        }
        Ok(devices)
    }

    fn check_against_earlier_devices(
        &self,
        earlier_devices: &[Device],
        device: &Device,
        raw: &RawDevice<'_>,
        hosts: &[Host],
    ) -> Result<(), ConfigError> {
        for earlier in earlier_devices {
            let earlier_host = hosts
                .iter()
                .find(|host| host.id == earlier.target_host)
                .map_or("", |host| host.name.as_str());
            if let Some(conflict) = find_conflict(earlier, device, earlier_host) {
                return Err(self.error(raw.span_or_name(conflict.setting), conflict.message, conflict.help));
            }
            self.check_compatible_effects(earlier, device, raw)?;
            self.check_same_unfencing_method(earlier, device, raw)?;
        }
        Ok(())
    }

    fn read_device(
        &self,
        raw: &RawDevice<'_>,
        name: String,
        hosts: &[Host],
        storages: &[Storage],
    ) -> Result<Device, ConfigError> {
        let common = &raw.common;
        let kinds: Vec<_> = KINDS.iter().map(|entry| (entry.name, entry)).collect();
        let entry = self.read_choice(&common.kind, "kind of device", &kinds)?;
        let host = self.resolve_name(&common.fences, "host", hosts, |host| host.name.as_str())?;
        let level =
            common.level.as_ref().map_or(Ok(1), |level| self.read_number(level, 1..=9, "device level"))?;
        let deadline = self.read_duration_or(common.deadline.as_ref(), entry.default_answer_timeout)?;
        let max_tries = match &common.retries {
            Some(retries) => self.read_number(retries, 1..=10, "device retries")?,
            None => entry.default_max_tries,
        };

        self.reject_unknown_device_settings(entry, raw)?;
        let context = CheckContext { reader: *self, common, host, hosts, storages };
        let kind_settings =
            Spanned::new(raw.kind_settings.span(), DeValue::Table(raw.kind_settings.get_ref().clone()));
        let kind = (entry.read)(ValueDeserializer::from(kind_settings), &context)?;

        let effect = kind.effect();
        let races_with_power = self.read_race(common, effect)?;
        let blocked_storages = self.read_blocked_storages(entry, &context, effect)?;
        let power_timeout =
            self.read_power_timeout(common, Device::default_power_timeout(&kind, deadline), deadline)?;
        let min_off_time = self.read_min_off_time(common, &kind)?;
        Ok(Device {
            name,
            target_host: host.id,
            level,
            answer_timeout: deadline,
            // This depends on the host's other devices, so `read_devices` sets it at the end.
            slow_reading_timeout: Duration(0),
            power_timeout,
            min_off_time,
            max_tries,
            effect,
            races_with_power,
            blocked_storages,
            kind,
        })
    }

    fn read_power_timeout(
        &self,
        raw: &CommonDeviceSettings,
        default: Duration,
        deadline: Duration,
    ) -> Result<Duration, ConfigError> {
        let Some(text) = &raw.power_timeout else { return Ok(default) };
        let timeout = self.read_duration_or(Some(text), default)?;
        // Only devices that do not switch power have a default of zero.
        if default == Duration(0) {
            let message = "`power_timeout` cannot be used with a device that isolates a host";
            return Err(self.error(
                text.span(),
                message,
                "remove `power_timeout`, or write `deadline` instead",
            ));
        }
        if !(deadline..=POWER_TIMEOUT_MAX).contains(&timeout) {
            let help = format!(
                "write a time from the device's `deadline`, which is {deadline}, to {POWER_TIMEOUT_MAX}"
            );
            return Err(self.error(text.span(), format!("{timeout} is not a valid `power_timeout`"), help));
        }
        Ok(timeout)
    }

    fn read_min_off_time(
        &self,
        raw: &CommonDeviceSettings,
        kind: &DeviceKind,
    ) -> Result<Duration, ConfigError> {
        let Some(text) = &raw.min_off_time else { return Ok(Device::default_min_off_time(kind)) };
        if kind.effect() != FenceEffect::Power {
            let message = "`min_off_time` cannot be used with a device that isolates a host";
            return Err(self.error(text.span(), message, "remove `min_off_time`"));
        }
        self.read_duration_within(text, Duration(0)..=MIN_OFF_TIME_MAX, OUTLET_MIN_OFF_TIME)
    }

    /// Rejects settings that this kind of device does not have, because the user would expect them to have an
    /// effect.
    fn reject_unknown_device_settings(
        &self,
        entry: &DeviceKindEntry,
        raw: &RawDevice<'_>,
    ) -> Result<(), ConfigError> {
        let is_known = |key: &str| entry.settings.iter().any(|setting| setting.name == key);
        let Some(key) = raw.kind_settings.get_ref().keys().find(|key| !is_known(key.get_ref())) else {
            return Ok(());
        };
        let all_names = SETTINGS.iter().chain(entry.settings).map(|setting| setting.name);
        let message = format!(
            "`{}` is not a valid setting of a device of kind \"{}\"",
            printable(key.get_ref()),
            entry.name
        );
        let kind_setting_names: Vec<&str> = entry.settings.iter().map(|setting| setting.name).collect();
        let help = match closest_names(key.get_ref(), all_names).as_slice() {
            similar @ [_, ..] => format!("did you mean {}?", format_choices(similar)),
            [] if kind_setting_names.is_empty() => {
                format!(
                    "remove `{}`, because this kind of device has no settings of its own",
                    printable(key.get_ref())
                )
            }
            [] => format!("valid settings of this kind of device are: {}", kind_setting_names.join(", ")),
        };
        // SAFE-6: the value of an unknown key may be a secret, so the excerpt ends after the key.
        Err(self.error(key.span(), message, help).with_excerpt_until(self.text, key.span().end))
    }

    fn read_race(&self, raw: &CommonDeviceSettings, effect: FenceEffect) -> Result<bool, ConfigError> {
        let race = raw.race.as_ref().filter(|race| *race.get_ref());
        match race {
            Some(race) if effect == FenceEffect::Power => {
                let message = "`race` cannot be used with a device that switches power";
                let help = "remove `race` from this device. Only a device that isolates the host from its storage or network can act at the same time as the devices that switch power";
                Err(self.error(race.span(), message, help))
            }
            Some(_) => Ok(true),
            None => Ok(false),
        }
    }

    fn read_blocked_storages(
        &self,
        entry: &DeviceKindEntry,
        context: &CheckContext<'_>,
        effect: FenceEffect,
    ) -> Result<Vec<String>, ConfigError> {
        let raw = context.common;
        let mut names = Vec::new();
        for text in &raw.storage {
            names.push(
                self.resolve_name(text, "storage", context.storages, |storage| storage.name.as_str())?
                    .name
                    .clone(),
            );
        }
        match (effect, raw.storage.first()) {
            (FenceEffect::Storage, None) => {
                let help = "add `storage`, the list of storages from which this device blocks the host";
                let name = printable(raw.name.get_ref());
                let message = format!("device `{name}` has no `storage`");
                Err(self.error(raw.name.span(), message, help))
            }
            (FenceEffect::Power | FenceEffect::Network, Some(text)) => {
                let message = format!(
                    "`storage` cannot be used with device `{}`, because this device does not block the host from storage",
                    printable(raw.name.get_ref())
                );
                let has_proof_setting = entry.settings.iter().any(|setting| setting.name == "proof");
                let help = if has_proof_setting {
                    "remove `storage`, or write proof = \"storage_revoked\""
                } else {
                    "remove `storage`"
                };
                Err(self.error(text.span(), message, help))
            }
            (FenceEffect::Storage, Some(_)) | (FenceEffect::Power | FenceEffect::Network, None) => Ok(names),
        }
    }

    /// Checks that two devices of one host have the same effect if they share a level, and that they do not
    /// isolate the host in two different ways. Hosts tell each other only that a host is isolated, and not
    /// how. They rely on the configuration to know whether it has lost its storage or its network.
    fn check_compatible_effects(
        &self,
        earlier: &Device,
        device: &Device,
        raw: &RawDevice<'_>,
    ) -> Result<(), ConfigError> {
        if earlier.target_host != device.target_host || earlier.effect == device.effect {
            return Ok(());
        }
        if earlier.level == device.level {
            let describe_effect = |device: &Device| match device.effect {
                FenceEffect::Power => "switches power",
                FenceEffect::Storage => "blocks storage",
                FenceEffect::Network => "blocks the network",
            };
            let message = format!(
                "all fence devices of one level must have the same effect, but at level {} device `{}` {} and device `{}` {}",
                device.level,
                earlier.name,
                describe_effect(earlier),
                device.name,
                describe_effect(device)
            );
            let name = &raw.common.name;
            let span = raw.common.level.as_ref().map_or_else(|| name.span(), Spanned::span);
            let help = format!("choose another `level` for device `{}` or `{}`", earlier.name, device.name);
            return Err(self.error(span, message, help));
        }
        if earlier.effect != FenceEffect::Power && device.effect != FenceEffect::Power {
            let message = format!(
                "device `{}` blocks the host's storage and device `{}` blocks the host's network, but a host can be isolated in only one of these ways",
                if earlier.effect == FenceEffect::Storage { &earlier.name } else { &device.name },
                if earlier.effect == FenceEffect::Storage { &device.name } else { &earlier.name },
            );
            let help = format!("remove device `{}` or `{}`", earlier.name, device.name);
            return Err(self.error(raw.span_or_name("proof"), message, help));
        }
        Ok(())
    }

    /// Checks that two devices that isolate one host agree on who restores its access: either the host itself
    /// before it rejoins, or the coordinator (the host that runs fences).
    fn check_same_unfencing_method(
        &self,
        earlier: &Device,
        device: &Device,
        raw: &RawDevice<'_>,
    ) -> Result<(), ConfigError> {
        let both_isolate = earlier.effect != FenceEffect::Power && device.effect != FenceEffect::Power;
        if earlier.target_host != device.target_host
            || !both_isolate
            || earlier.kind.is_unfenced_by_own_host() == device.kind.is_unfenced_by_own_host()
        {
            return Ok(());
        }
        let message = format!(
            "devices `{}` and `{}` cannot isolate the same host, because kind \"scsi\" cannot be combined with another kind",
            earlier.name, device.name
        );
        let help = "use kind \"scsi\" for all storages of the host, or for none";
        Err(self.error(raw.common.kind.span(), message, help))
    }
}

/// Records where `deadline` and `retries` are written. For an absent setting, records the location of the
/// device's name.
fn record_timing_spans(device: &Device, raw: &CommonDeviceSettings, setting_spans: &mut SettingSpans) {
    for (setting, span) in [
        ("deadline", raw.deadline.as_ref().map(Spanned::span)),
        ("retries", raw.retries.as_ref().map(Spanned::span)),
    ] {
        let span = span.unwrap_or_else(|| raw.name.span());
        setting_spans.insert(format!("device.{}.{setting}", device.name), span);
    }
}
