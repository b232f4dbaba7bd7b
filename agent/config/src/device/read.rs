//! `[[device]]`: what every kind has, checked. A wrong binding of a device to its host shoots a healthy one.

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

/// The most devices of a cluster: four for each of 32 hosts.
pub(crate) const DEVICES_MAX: usize = 128;
/// A host that was ordered off in vain stays out of the cluster for this time.
const POWER_TIMEOUT_MAX: Duration = Duration::secs(300);
/// Every failover waits for `min_off_time`, and no power supply bridges this long.
const MIN_OFF_TIME_MAX: Duration = Duration::secs(60);

impl ConfigReader<'_> {
    pub(crate) fn read_devices(
        &self,
        raw: &[RawDevice<'_>],
        hosts: &[Host],
        storages: &[Storage],
        settings: &mut SettingSpans,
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
        for raw in raw {
            let common = &raw.common;
            let name = self.read_safe_name(&common.name, "device")?;
            let help = "write another name";
            self.check_unique(
                &mut names,
                name.clone(),
                common.name.span(),
                &format!("device `{name}`"),
                help,
            )?;
            let device = self.device(raw, name, hosts, storages)?;
            for earlier in &devices {
                let other = hosts
                    .iter()
                    .find(|host| host.id == earlier.target_host)
                    .map_or("", |host| host.name.as_str());
                if let Some(clash) = find_conflict(earlier, &device, other) {
                    return Err(self.error(raw.span_or_name(clash.setting), clash.message, clash.help));
                }
                self.of_one_effect(earlier, &device, raw)?;
                self.of_one_opener(earlier, &device, raw)?;
            }
            for (setting, place) in [
                ("deadline", common.deadline.as_ref().map(Spanned::span)),
                ("retries", common.retries.as_ref().map(Spanned::span)),
            ] {
                // Where a default contradicts, the device's name is the place.
                let span = place.unwrap_or_else(|| common.name.span());
                settings.insert(format!("device.{}.{setting}", device.name), span);
            }
            devices.push(device);
        }
        let timeouts: Vec<Duration> =
            devices.iter().map(|device| device.slow_reading_timeout_among(&devices)).collect();
        for (device, timeout) in devices.iter_mut().zip(timeouts) {
            device.slow_reading_timeout = timeout;
        }
        Ok(devices)
    }

    fn device(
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
        let retries = common.retries.as_ref();
        let retries = retries
            .map_or(Ok(entry.default_max_tries), |tries| self.read_number(tries, 1..=10, "device retries"))?;
        self.only_settings_of(entry, raw)?;
        let at = CheckContext { reader: *self, common, host, hosts, storages };
        let own = Spanned::new(raw.kind_settings.span(), DeValue::Table(raw.kind_settings.get_ref().clone()));
        let kind = (entry.read)(ValueDeserializer::from(own), &at)?;
        let effect = kind.effect();
        let race = self.race(common, effect)?;
        let storage = self.taken_storage(entry, &at, effect)?;
        let power_timeout =
            self.power_timeout(common, Device::default_power_timeout(&kind, deadline), deadline)?;
        let min_off_time = self.min_off_time(common, &kind)?;
        Ok(Device {
            name,
            target_host: host.id,
            level,
            answer_timeout: deadline,
            // Depends on the host's other devices, and is set when all of them are read.
            slow_reading_timeout: Duration(0),
            power_timeout,
            min_off_time,
            max_tries: retries,
            effect,
            races_with_power: race,
            blocked_storages: storage,
            kind,
        })
    }

    fn power_timeout(
        &self,
        raw: &CommonDeviceSettings,
        usual: Duration,
        deadline: Duration,
    ) -> Result<Duration, ConfigError> {
        let Some(written) = &raw.power_timeout else { return Ok(usual) };
        let timeout = self.read_duration_or(Some(written), usual)?;
        if usual == Duration(0) {
            let what = "`power_timeout` cannot be used with a device that isolates a host";
            return Err(self.error(
                written.span(),
                what,
                "remove `power_timeout`, or write `deadline` instead",
            ));
        }
        if !(deadline..=POWER_TIMEOUT_MAX).contains(&timeout) {
            let help = format!(
                "write a time from the device's `deadline`, which is {deadline}, to {POWER_TIMEOUT_MAX}"
            );
            return Err(self.error(
                written.span(),
                format!("{timeout} is not a valid `power_timeout`"),
                help,
            ));
        }
        Ok(timeout)
    }

    fn min_off_time(&self, raw: &CommonDeviceSettings, kind: &DeviceKind) -> Result<Duration, ConfigError> {
        let Some(written) = &raw.min_off_time else { return Ok(Device::default_min_off_time(kind)) };
        if kind.effect() != FenceEffect::Power {
            let what = "`min_off_time` cannot be used with a device that isolates a host";
            return Err(self.error(written.span(), what, "remove `min_off_time`"));
        }
        self.read_duration_within(written, Duration(0)..=MIN_OFF_TIME_MAX, OUTLET_MIN_OFF_TIME)
    }

    /// A setting of another kind of device would be believed to do something.
    fn only_settings_of(&self, entry: &DeviceKindEntry, raw: &RawDevice<'_>) -> Result<(), ConfigError> {
        let is_own = |key: &str| entry.settings.iter().any(|setting| setting.name == key);
        let Some(key) = raw.kind_settings.get_ref().keys().find(|key| !is_own(key.get_ref())) else {
            return Ok(());
        };
        let names = || SETTINGS.iter().chain(entry.settings).map(|setting| setting.name);
        let what = format!(
            "`{}` is not a valid setting of a device of kind \"{}\"",
            printable(key.get_ref()),
            entry.name
        );
        let own: Vec<&str> = entry.settings.iter().map(|setting| setting.name).collect();
        let help = match closest_names(key.get_ref(), names()).as_slice() {
            near @ [_, ..] => format!("did you mean {}?", format_choices(near)),
            [] if own.is_empty() => {
                format!(
                    "remove `{}`, because this kind of device has no settings of its own",
                    printable(key.get_ref())
                )
            }
            [] => format!("valid settings of this kind of device are: {}", own.join(", ")),
        };
        // SAFE-6: what follows an unknown key may be a secret.
        Err(self.error(key.span(), what, help).with_excerpt_until(self.text, key.span().end))
    }

    fn race(&self, raw: &CommonDeviceSettings, effect: FenceEffect) -> Result<bool, ConfigError> {
        let race = raw.race.as_ref().filter(|race| *race.get_ref());
        match race {
            Some(race) if effect == FenceEffect::Power => {
                let what = "`race` cannot be used with a device that switches power";
                let help = "remove `race` from this device. Only a device that isolates the host from its storage or network can act at the same time as the devices that switch power";
                Err(self.error(race.span(), what, help))
            }
            Some(_) => Ok(true),
            None => Ok(false),
        }
    }

    fn taken_storage(
        &self,
        entry: &DeviceKindEntry,
        at: &CheckContext<'_>,
        effect: FenceEffect,
    ) -> Result<Vec<String>, ConfigError> {
        let raw = at.common;
        let mut taken = Vec::new();
        for text in &raw.storage {
            taken.push(
                self.resolve_name(text, "storage", at.storages, |storage| storage.name.as_str())?
                    .name
                    .clone(),
            );
        }
        match (effect, raw.storage.first()) {
            (FenceEffect::Storage, None) => {
                let help = "add `storage`, the list of storages from which this device blocks the host";
                let name = printable(raw.name.get_ref());
                let what = format!("device `{name}` has no `storage`");
                Err(self.error(raw.name.span(), what, help))
            }
            (FenceEffect::Power | FenceEffect::Network, Some(text)) => {
                let what = format!(
                    "`storage` cannot be used with device `{}`, because this device does not block the host from storage",
                    printable(raw.name.get_ref())
                );
                let help = match entry.settings.iter().any(|setting| setting.name == "proof") {
                    true => "remove `storage`, or write proof = \"storage_revoked\"",
                    false => "remove `storage`",
                };
                Err(self.error(text.span(), what, help))
            }
            (FenceEffect::Storage, Some(_)) | (FenceEffect::Power | FenceEffect::Network, None) => Ok(taken),
        }
    }

    /// A level is one proof, and a host is isolated in one way: peers say that somebody is cut, and the configuration from what.
    fn of_one_effect(
        &self,
        earlier: &Device,
        device: &Device,
        raw: &RawDevice<'_>,
    ) -> Result<(), ConfigError> {
        if earlier.target_host != device.target_host || earlier.effect == device.effect {
            return Ok(());
        }
        if earlier.level == device.level {
            let does = |device: &Device| match device.effect {
                FenceEffect::Power => "switches power",
                FenceEffect::Storage => "blocks storage",
                FenceEffect::Network => "blocks the network",
            };
            let what = format!(
                "all fence devices of one level must have the same effect, but at level {} device `{}` {} and device `{}` {}",
                device.level,
                earlier.name,
                does(earlier),
                device.name,
                does(device)
            );
            let name = &raw.common.name;
            let place = raw.common.level.as_ref().map_or_else(|| name.span(), Spanned::span);
            let help = format!("write another `level` for device `{}` or `{}`", earlier.name, device.name);
            return Err(self.error(place, what, help));
        }
        if earlier.effect != FenceEffect::Power && device.effect != FenceEffect::Power {
            let what = format!(
                "device `{}` blocks the host's storage and device `{}` blocks the host's network, but a host can be isolated in only one of these ways",
                if earlier.effect == FenceEffect::Storage { &earlier.name } else { &device.name },
                if earlier.effect == FenceEffect::Storage { &device.name } else { &earlier.name },
            );
            let help = format!("remove device `{}` or `{}`", earlier.name, device.name);
            return Err(self.error(raw.span_or_name("proof"), what, help));
        }
        Ok(())
    }

    /// Some paths a host opens itself before it is taken in, others the coordinator opens: one host is not done in both ways.
    fn of_one_opener(
        &self,
        earlier: &Device,
        device: &Device,
        raw: &RawDevice<'_>,
    ) -> Result<(), ConfigError> {
        let isolate = earlier.effect != FenceEffect::Power && device.effect != FenceEffect::Power;
        if earlier.target_host != device.target_host
            || !isolate
            || earlier.kind.is_unfenced_by_own_host() == device.kind.is_unfenced_by_own_host()
        {
            return Ok(());
        }
        let what = format!(
            "devices `{}` and `{}` cannot isolate the same host, because kind \"scsi\" cannot be combined with another kind",
            earlier.name, device.name
        );
        let help = "use kind \"scsi\" for all storages of the host, or for none";
        Err(self.error(raw.common.kind.span(), what, help))
    }
}
