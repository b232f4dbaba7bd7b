//! Validates the settings that every `[[probe]]` table has, and adds the default probes that each host runs
//! without being configured.

use core::ops::{Deref, Range};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::ValueDeserializer;

use super::{Job, KINDS, Probe, ProbeId, ProbeKind, ProbeKindEntry, default_timeout};
use crate::config_reader::{ConfigReader, SeenValues, SpannedNumber, SpannedText};
use crate::error::ConfigError;
use crate::health::{HealthSettings, ProbeLevel};
use crate::host::Host;
use crate::kind_table::RawTableWithKind;
use crate::setting::{Setting, SettingsTable};
use crate::storage::Storage;

/// The maximum number of probes in the file. Each probe needs a task and stored samples, and the agent's
/// memory must stay bounded (SAFE-12).
pub(crate) const PROBES_MAX: usize = 128;

/// The description of `[[probe]]` in the reference of the settings.
pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[probe]]",
    "A check that each host runs. Each kind adds its own settings, listed below.",
    SETTINGS,
);

/// The settings that every probe has.
pub(crate) const SETTINGS: &[Setting] = &[
    Setting::required("name", "name", "\"web\"").with_description("the probe's name"),
    Setting::required("kind", "kind of probe", "\"http\"").with_description("determines the other settings"),
    Setting::new("level", "l1 to l4", "depends on the probe's `kind`", "\"l2\"")
        .with_description("selects the [health] defaults: `l1` processes, `l2` services, `l3` capacity, `l4` cluster"),
    Setting::new("on", "list of hosts", "all hosts", "[\"a\"]").with_description("the hosts that run it"),
    Setting::new("cause", "name", "none", "\"uplink\"").with_description(
        "names a shared dependency, such as a switch. If its probes fail on many hosts at once, none is drained",
    ),
    Setting::new("every", "time", "as [health] says", "\"10s\"").with_description("the interval"),
    Setting::new("timeout", "time", "`every`, at most 10s", "\"5s\"")
        .with_description("slower answers fail"),
    Setting::new("slow", "time", "none", "\"500ms\"").with_description("slower answers are degraded"),
    Setting::new("after", "1 to 100", "as [health] says", "3")
        .with_description("consecutive failures before the probe fails"),
    Setting::new("back", "1 to 100", "as [health] says", "3")
        .with_description("consecutive successes before it recovers"),
    Setting::new("on_failure", "report, drain or fence", "as [health] says, but report for the kinds bmc, job, fit, quorum, fence-paths, witness and configuration", "\"drain\"").with_description(
        "report raises an alarm, drain also moves the workloads, fence also reboots the host immediately",
    ),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct CommonProbeSettings {
    name: SpannedText,
    pub(crate) kind: SpannedText,
    level: Option<SpannedText>,
    on: Option<Vec<SpannedText>>,
    pub(crate) cause: Option<SpannedText>,
    every: Option<SpannedText>,
    timeout: Option<SpannedText>,
    slow: Option<SpannedText>,
    after: Option<SpannedNumber>,
    back: Option<SpannedNumber>,
    pub(crate) on_failure: Option<SpannedText>,
}

/// An unvalidated `[[probe]]` table. The settings that depend on its `kind` are still TOML.
pub(crate) type RawProbe<'t> = RawTableWithKind<'t, CommonProbeSettings>;

/// The parts of a cluster that a probe can test.
#[derive(Default)]
pub(crate) struct ProbeTargets<'a> {
    pub(crate) storages: &'a [Storage],
    /// The jobs of `palisade-jobs`.
    pub(crate) jobs: &'a [Job],
    pub(crate) has_workloads: bool,
    pub(crate) has_witness: bool,
    pub(crate) has_devices: bool,
}

/// The parts of the configuration that a kind of probe needs to validate its settings.
pub(crate) struct CheckContext<'a> {
    reader: ConfigReader<'a>,
    raw: &'a RawProbe<'a>,
    entry: &'static ProbeKindEntry,
    pub(crate) targets: &'a ProbeTargets<'a>,
}

impl<'a> Deref for CheckContext<'a> {
    type Target = ConfigReader<'a>;

    fn deref(&self) -> &ConfigReader<'a> {
        &self.reader
    }
}

impl CheckContext<'_> {
    /// The settings that every probe has.
    pub(crate) fn common(&self) -> &CommonProbeSettings {
        &self.raw.common
    }

    /// Deserialises a kind-specific setting, if it is present.
    pub(crate) fn optional_setting<T: DeserializeOwned>(
        &self,
        setting: &str,
    ) -> Result<Option<T>, ConfigError> {
        let value = self.raw.kind_settings.get_ref().get(setting).cloned();
        let parsed = value.map(|value| T::deserialize(ValueDeserializer::from(value))).transpose();
        parsed.map_err(|error| self.toml_error(&error))
    }

    /// Deserialises a kind-specific setting, and fails if it is absent.
    pub(crate) fn required_setting<T: DeserializeOwned>(&self, setting: &str) -> Result<T, ConfigError> {
        self.optional_setting(setting)?.ok_or_else(|| {
            let kind = &self.common().kind;
            let message = format!("a probe of kind `{}` needs `{setting}`", kind.get_ref());
            let example = self.entry.settings.iter().find(|known| known.name == setting);
            let example = example.map_or("...", |known| known.example);
            self.probe_error(kind.span(), &message, format!("add {setting} = {example}"))
        })
    }

    /// Returns an error whose message is prefixed with the probe's name.
    pub(crate) fn probe_error(
        &self,
        span: Range<usize>,
        message: &str,
        help: impl Into<String>,
    ) -> ConfigError {
        self.error(span, format!("probe `{}`: {message}", self.common().name.get_ref()), help)
    }
}

impl ConfigReader<'_> {
    /// Returns the probes in the file, followed by the default probes that they do not replace.
    pub(crate) fn read_probes(
        &self,
        raw: &[RawProbe<'_>],
        health: &HealthSettings,
        hosts: &[Host],
        targets: &ProbeTargets<'_>,
    ) -> Result<Vec<Probe>, ConfigError> {
        if let Some(probe) = raw.get(PROBES_MAX) {
            let message = format!("the file has more than {PROBES_MAX} probes");
            return Err(self.error(
                probe.kind_settings.span(),
                message,
                "remove some probes: check only what the workloads need",
            ));
        }

        let mut names = SeenValues::new();
        let mut ids = SeenValues::new();
        let mut probes = Vec::with_capacity(raw.len());
        for raw_probe in raw {
            let span = raw_probe.common.name.span();
            let name = self.read_safe_name(&raw_probe.common.name, "probe")?;
            let help = "choose another name";
            self.check_unique(&mut names, name.clone(), span.clone(), &format!("probe `{name}`"), help)?;
            let subject = format!("the hash that identifies probe `{name}`");
            let help = "rename one of the two probes, because the hash is made from the name";
            self.check_unique(&mut ids, ProbeId::from_name(&name), span, &subject, help)?;
            probes.push(self.read_probe(raw_probe, name, health, hosts, targets)?);
        }

        add_default_probes(&mut probes, health, hosts, targets);
        self.check_default_probe_ids(&probes)?;
        self.check_cause_ids(raw, &probes)?;
        Ok(probes)
    }

    /// Checks that no probe has the same id as one of the default probes at the end of `probes`.
    fn check_default_probe_ids(&self, probes: &[Probe]) -> Result<(), ConfigError> {
        for (index, probe) in probes.iter().enumerate() {
            if probes.iter().skip(index + 1).any(|other| other.id == probe.id) {
                let message = format!(
                    "probe `{}` has the same name as a built-in probe, or a name with the same hash",
                    probe.name
                );
                return Err(self.error_without_span(message, "rename your probe"));
            }
        }
        Ok(())
    }

    /// Checks that the id of each `cause` differs from those of all probes and other causes. Heartbeats use
    /// the same ids for causes and probes, so a collision would confuse them.
    fn check_cause_ids(&self, raw: &[RawProbe<'_>], probes: &[Probe]) -> Result<(), ConfigError> {
        let causes: Vec<(&str, Range<usize>)> = raw
            .iter()
            .filter_map(|raw| raw.common.cause.as_ref())
            .map(|cause| (cause.get_ref().as_str(), cause.span()))
            .collect();
        for (index, (cause, span)) in causes.iter().enumerate() {
            let id = ProbeId::from_name(cause);
            let probe_names = probes.iter().map(|probe| probe.name.as_str());
            let other_causes =
                causes.iter().take(index).map(|(other, _)| *other).filter(|other| other != cause);
            let colliding_name = probe_names.chain(other_causes).find(|name| ProbeId::from_name(name) == id);
            let message = match colliding_name {
                None => continue,
                Some(name) if name == *cause => {
                    format!(
                        "the setting `cause` of a probe cannot be `{cause}`, because it is the name of a probe"
                    )
                }
                Some(name) => format!(
                    "the name `{cause}` in the setting `cause` cannot be used together with the name `{name}`, because both names have the same hash"
                ),
            };
            return Err(self.error(span.clone(), message, "choose another name for `cause`"));
        }
        Ok(())
    }

    pub(super) fn read_probe(
        &self,
        raw: &RawProbe<'_>,
        name: String,
        health: &HealthSettings,
        hosts: &[Host],
        targets: &ProbeTargets<'_>,
    ) -> Result<Probe, ConfigError> {
        let common = &raw.common;
        let choices_of = |entry: &'static ProbeKindEntry| entry.names.iter().map(move |name| (*name, entry));
        let kinds: Vec<_> = KINDS.iter().flat_map(choices_of).collect();
        let entry = self.read_choice(&common.kind, "kind of probe", &kinds)?;
        self.reject_settings_of_other_kinds(entry, raw)?;
        let kind = (entry.read)(&CheckContext { reader: *self, raw, entry, targets })?;

        let levels = ProbeLevel::ALL.map(|level| (level.name(), level));
        let level = common.level.as_ref().map(|text| self.read_choice(text, "level", &levels)).transpose()?;
        let mut probe = Probe::with_defaults(name, level, kind, health, hosts);
        probe.is_explicit = true;
        self.apply_probe_timing(raw, &mut probe)?;
        self.apply_probe_thresholds(common, &mut probe)?;
        self.apply_probe_hosts(raw, hosts, &mut probe)?;
        self.apply_probe_reaction(common, health, &mut probe)?;
        Ok(probe)
    }

    /// Applies the settings `every`, `timeout` and `slow`.
    fn apply_probe_timing(&self, raw: &RawProbe<'_>, probe: &mut Probe) -> Result<(), ConfigError> {
        let common = &raw.common;
        if let Some(text) = &common.every {
            probe.interval = self.read_interval(text)?;
            probe.timeout = default_timeout(probe.interval);
        }
        if let Some(text) = &common.timeout {
            probe.timeout = self.read_duration(text)?;
        }

        let Probe { name, interval: every, timeout, .. } = &*probe;
        // Before a host drains or fences itself, the other hosts must have had time to detect the same fault.
        // A timeout longer than the interval could delay their detection.
        if timeout > every {
            let span = common.timeout.as_ref().map_or_else(|| raw.kind_settings.span(), Spanned::span);
            let message =
                format!("the `timeout` of probe `{name}` ({timeout}) is longer than its `every` ({every})");
            return Err(self.error(span, message, "write a shorter `timeout`, or a longer `every`"));
        }
        if let Some(text) = &common.slow {
            let slow = self.read_duration(text)?;
            if slow >= *timeout {
                let message = format!("the `slow` of probe `{name}` is not shorter than its `timeout`");
                return Err(self.error(text.span(), message, format!("write less than {timeout}")));
            }
            probe.slow_threshold = Some(slow);
        }
        Ok(())
    }

    /// Applies the settings `after` and `back`.
    fn apply_probe_thresholds(
        &self,
        common: &CommonProbeSettings,
        probe: &mut Probe,
    ) -> Result<(), ConfigError> {
        for (number, field, setting) in [
            (&common.after, &mut probe.failure_threshold, "after"),
            (&common.back, &mut probe.recovery_threshold, "back"),
        ] {
            if let Some(number) = number {
                *field = self.read_number(number, 1..=100, setting)?;
            }
        }
        Ok(())
    }

    /// Applies the setting `on`.
    fn apply_probe_hosts(
        &self,
        raw: &RawProbe<'_>,
        hosts: &[Host],
        probe: &mut Probe,
    ) -> Result<(), ConfigError> {
        let Some(host_names) = &raw.common.on else { return Ok(()) };
        if let Some(storage) = probe.storage() {
            let message = format!(
                "probe `{}` must run on all hosts, because workloads with storage `{storage}` start only on hosts that probe this storage",
                probe.name
            );
            return Err(self.error(raw.kind_settings.span(), message, "remove `on`"));
        }
        let resolve_host = |text: &SpannedText| {
            self.resolve_name(text, "host", hosts, |host| host.name.as_str()).map(|host| host.id)
        };
        probe.hosts = host_names.iter().map(resolve_host).collect::<Result<_, _>>()?;
        Ok(())
    }

    /// Applies the settings `cause` and `on_failure`.
    fn apply_probe_reaction(
        &self,
        common: &CommonProbeSettings,
        health: &HealthSettings,
        probe: &mut Probe,
    ) -> Result<(), ConfigError> {
        if let Some(text) = &common.cause {
            let cause = self.read_safe_name(text, "cause")?;
            probe.announced_id = ProbeId::from_name(&cause);
            probe.common_cause = Some(cause);
        }
        match &common.on_failure {
            Some(text) => probe.on_failure = self.read_failure_policy(text)?,
            None if matches!(probe.kind, ProbeKind::Bmc(_)) => {
                // The first release took this default from `[health]`, and the configuration digest must stay
                // compatible with that release.
                probe.digest_policy = Some(probe.level.select(health.on_failure));
            }
            None => {}
        }
        Ok(())
    }

    /// Rejects settings that belong to another kind of probe, because they would silently have no effect.
    fn reject_settings_of_other_kinds(
        &self,
        entry: &ProbeKindEntry,
        raw: &RawProbe<'_>,
    ) -> Result<(), ConfigError> {
        let has_setting =
            |entry: &ProbeKindEntry, key: &str| entry.settings.iter().any(|setting| setting.name == key);
        let Some(key) = raw.kind_settings.get_ref().keys().find(|key| !has_setting(entry, key.get_ref()))
        else {
            return Ok(());
        };
        let kinds =
            KINDS.iter().filter(|other| has_setting(other, key.get_ref())).flat_map(|other| other.names);
        let kinds: Vec<&str> = kinds.copied().collect();
        let message = format!(
            "`{}` cannot be used with a probe of kind `{}`",
            key.get_ref(),
            raw.common.kind.get_ref()
        );
        Err(self.error(
            key.span(),
            message,
            format!("remove `{}`, which is only for probes of kind {}", key.get_ref(), kinds.join(" and ")),
        ))
    }
}

/// Appends each default probe, unless `probes` already has a probe of the same kind for the same target.
fn add_default_probes(
    probes: &mut Vec<Probe>,
    health: &HealthSettings,
    hosts: &[Host],
    targets: &ProbeTargets<'_>,
) {
    let kind_and_target = |probe: &Probe| (probe.kind.name(), probe.kind.default_name());
    for kind in KINDS.iter().flat_map(|entry| (entry.default_probes)(targets)) {
        let mut default = Probe::with_defaults(kind.default_name(), None, kind, health, hosts);
        // One good sample is enough for a job, because further samples would only read the same result again.
        if matches!(default.kind, ProbeKind::Job(_)) {
            default.recovery_threshold = 1;
        }
        if !probes.iter().any(|probe| kind_and_target(probe) == kind_and_target(&default)) {
            probes.push(default);
        }
    }
}
