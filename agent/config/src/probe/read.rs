//! `[[probe]]`: what every kind has, checked; and the probes that every host has without it.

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

/// The most probes of one host (SAFE-12): each has its task, its last sample and its baselines.
pub(crate) const PROBES_MAX: usize = 128;

/// The table of all kinds.
pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[[probe]]",
    "A check that each host runs. Each kind of probe also has its own settings, below.",
    SETTINGS,
);

/// The settings that every probe has.
pub(crate) const SETTINGS: &[Setting] = &[
    Setting::required("name", "name", "\"web\"").with_description("the probe's name in messages and commands"),
    Setting::required("kind", "kind of probe", "\"http\"").with_description("the kind of probe, which decides the other settings"),
    Setting::new("level", "l1 to l4", "depends on the probe's `kind`", "\"l2\"")
        .with_description("which defaults of [health] apply: `l1` for processes, `l2` for services, `l3` for capacity, `l4` for the cluster"),
    Setting::new("on", "list of hosts", "all hosts", "[\"a\"]").with_description("the hosts that run the probe"),
    Setting::new("cause", "name", "none", "\"uplink\"").with_description(
        "a common name for probes that depend on the same thing, such as a switch. If these probes fail on many hosts at once, none of the hosts is drained",
    ),
    Setting::new("every", "time", "as [health] says", "\"10s\"").with_description("how often the probe runs"),
    Setting::new("timeout", "time", "`every`, at most 10s", "\"5s\"")
        .with_description("the probe fails if an answer takes longer than this time"),
    Setting::new("slow", "time", "none", "\"500ms\"").with_description("the probe is degraded if an answer takes longer than this time"),
    Setting::new("after", "1 to 100", "as [health] says", "3")
        .with_description("how many failures in a row make a probe fail"),
    Setting::new("back", "1 to 100", "as [health] says", "3")
        .with_description("how many successful checks in a row make a failed probe healthy again"),
    Setting::new("on_failure", "report, drain or fence", "as [health] says, but report for the kinds bmc, job, fit, quorum, fence-paths, witness and configuration", "\"drain\"").with_description(
        "report raises an alarm, drain also moves the workloads away, and fence also reboots the \
            host at once",
    ),
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Common {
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

/// A probe as it is written: `kind` says who reads its own settings.
pub(crate) type RawProbe<'t> = RawTableWithKind<'t, Common>;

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

/// The rest of the configuration, for the checks of a kind's settings.
pub(crate) struct CheckContext<'a> {
    source: ConfigReader<'a>,
    raw: &'a RawProbe<'a>,
    entry: &'static ProbeKindEntry,
    pub(crate) targets: &'a ProbeTargets<'a>,
}

impl<'a> Deref for CheckContext<'a> {
    type Target = ConfigReader<'a>;

    fn deref(&self) -> &ConfigReader<'a> {
        &self.source
    }
}

impl CheckContext<'_> {
    /// The settings that every probe has.
    pub(crate) fn common(&self) -> &Common {
        &self.raw.common
    }

    /// One of the kind's own settings, if it is written.
    pub(crate) fn optional_setting<T: DeserializeOwned>(
        &self,
        setting: &str,
    ) -> Result<Option<T>, ConfigError> {
        let value = self.raw.kind_settings.get_ref().get(setting).cloned();
        let read = value.map(|value| T::deserialize(ValueDeserializer::from(value))).transpose();
        read.map_err(|error| self.toml_error(&error))
    }

    /// One of the kind's own settings, which must be written.
    pub(crate) fn required_setting<T: DeserializeOwned>(&self, setting: &str) -> Result<T, ConfigError> {
        self.optional_setting(setting)?.ok_or_else(|| {
            let kind = &self.common().kind;
            let what = format!("a probe of kind `{}` needs `{setting}`", kind.get_ref());
            let example = self.entry.settings.iter().find(|known| known.name == setting);
            let example = example.map_or("...", |known| known.example);
            self.probe_error(kind.span(), &what, format!("add {setting} = {example}"))
        })
    }

    /// An error that begins with the probe's name.
    pub(crate) fn probe_error(&self, span: Range<usize>, what: &str, help: impl Into<String>) -> ConfigError {
        self.error(span, format!("probe `{}`: {what}", self.common().name.get_ref()), help)
    }
}

impl ConfigReader<'_> {
    /// The probes of the file, and those that every host has unless the file has its own.
    pub(crate) fn read_probes(
        &self,
        raw: &[RawProbe<'_>],
        health: &HealthSettings,
        hosts: &[Host],
        has: &ProbeTargets<'_>,
    ) -> Result<Vec<Probe>, ConfigError> {
        if let Some(probe) = raw.get(PROBES_MAX) {
            let what = format!("the file has more than {PROBES_MAX} probes");
            return Err(self.error(
                probe.kind_settings.span(),
                what,
                "remove some probes: check only what the workloads need",
            ));
        }
        let (mut names, mut ids) = (SeenValues::new(), SeenValues::new());
        let mut probes = Vec::with_capacity(raw.len());
        for raw in raw {
            let name = &raw.common.name;
            let label = self.read_safe_name(name, "probe")?;
            let help = "write another name";
            self.check_unique(&mut names, label.clone(), name.span(), &format!("probe `{label}`"), help)?;
            let what = format!("the hash that identifies probe `{label}`");
            let help = "rename one of the two probes, because the hash is made from the name";
            self.check_unique(&mut ids, ProbeId::from_name(&label), name.span(), &what, help)?;
            probes.push(self.read_probe(raw, label, health, hosts, has)?);
        }
        for kind in KINDS.iter().flat_map(|entry| (entry.default_probes)(has)) {
            let mut usual = Probe::with_defaults(kind.default_name(), None, kind, health, hosts);
            // Further looks would only read the same result of the same run.
            if matches!(usual.kind, ProbeKind::Job(_)) {
                usual.recovery_threshold = 1;
            }
            let of = |probe: &Probe| (probe.kind.name(), probe.kind.default_name());
            let same = |probe: &Probe| of(probe) == of(&usual);
            if !probes.iter().any(same) {
                probes.push(usual);
            }
        }
        for (at, probe) in probes.iter().enumerate() {
            if probes.iter().skip(at + 1).any(|other| other.id == probe.id) {
                let what = format!(
                    "probe `{}` has the same name as a built-in probe, or a name with the same hash",
                    probe.name
                );
                return Err(self.error_without_span(what, "rename your probe"));
            }
        }
        self.causes(raw, &probes)?;
        Ok(probes)
    }

    /// Heartbeats name causes and probes alike.
    fn causes(&self, raw: &[RawProbe<'_>], probes: &[Probe]) -> Result<(), ConfigError> {
        let causes: Vec<(&str, Range<usize>)> = raw
            .iter()
            .filter_map(|raw| raw.common.cause.as_ref())
            .map(|cause| (cause.get_ref().as_str(), cause.span()))
            .collect();
        for (at, (cause, span)) in causes.iter().enumerate() {
            let id = ProbeId::from_name(cause);
            let of_probe =
                probes.iter().map(|probe| probe.name.as_str()).find(|name| ProbeId::from_name(name) == id);
            let others = causes.iter().take(at).map(|(other, _)| *other).filter(|other| other != cause);
            let of_cause = || others.into_iter().find(|other| ProbeId::from_name(other) == id);
            let what = match of_probe.or_else(of_cause) {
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
            return Err(self.error(span.clone(), what, "write another name in the setting `cause`"));
        }
        Ok(())
    }

    pub(super) fn read_probe(
        &self,
        raw: &RawProbe<'_>,
        name: String,
        health: &HealthSettings,
        hosts: &[Host],
        has: &ProbeTargets<'_>,
    ) -> Result<Probe, ConfigError> {
        let common = &raw.common;
        let named = |entry: &'static ProbeKindEntry| entry.names.iter().map(move |name| (*name, entry));
        let kinds: Vec<_> = KINDS.iter().flat_map(named).collect();
        let entry = self.read_choice(&common.kind, "kind of probe", &kinds)?;
        self.only_of_its_kind(entry, raw)?;
        let kind = (entry.read)(&CheckContext { source: *self, raw, entry, targets: has })?;
        let levels = ProbeLevel::ALL.map(|level| (level.name(), level));
        let level = common.level.as_ref().map(|text| self.read_choice(text, "level", &levels)).transpose()?;
        let mut probe = Probe::with_defaults(name, level, kind, health, hosts);
        probe.is_explicit = true;
        if let Some(text) = &common.every {
            probe.interval = self.read_interval(text)?;
            probe.timeout = default_timeout(probe.interval);
        }
        if let Some(text) = &common.timeout {
            probe.timeout = self.read_duration(text)?;
        }
        let Probe { name, interval: every, timeout, .. } = &probe;
        if timeout > every {
            // A cause common to all must show on every host before it makes a verdict on one.
            let span = common.timeout.as_ref().map_or_else(|| raw.kind_settings.span(), Spanned::span);
            let what =
                format!("the `timeout` of probe `{name}` ({timeout}) is longer than its `every` ({every})");
            return Err(self.error(span, what, "write a shorter `timeout`, or a longer `every`"));
        }
        if let Some(text) = &common.slow {
            let slow = self.read_duration(text)?;
            if slow >= *timeout {
                let what = format!("the `slow` of probe `{name}` is not shorter than its `timeout`");
                return Err(self.error(text.span(), what, format!("write less than {timeout}")));
            }
            probe.slow_threshold = Some(slow);
        }
        for (number, field, what) in [
            (&common.after, &mut probe.failure_threshold, "after"),
            (&common.back, &mut probe.recovery_threshold, "back"),
        ] {
            if let Some(number) = number {
                *field = self.read_number(number, 1..=100, what)?;
            }
        }
        if let Some(on) = &common.on {
            if let Some(storage) = probe.storage() {
                let what = format!(
                    "probe `{}` must run on all hosts, because workloads with storage `{storage}` start only on hosts that probe this storage",
                    probe.name
                );
                return Err(self.error(raw.kind_settings.span(), what, "remove `on`"));
            }
            let host = |text: &SpannedText| {
                self.resolve_name(text, "host", hosts, |host| host.name.as_str()).map(|host| host.id)
            };
            probe.hosts = on.iter().map(host).collect::<Result<_, _>>()?;
        }
        if let Some(text) = &common.cause {
            let cause = self.read_safe_name(text, "cause")?;
            probe.announced_id = ProbeId::from_name(&cause);
            probe.common_cause = Some(cause);
        }
        match &common.on_failure {
            Some(text) => probe.on_failure = self.read_failure_policy(text)?,
            None if matches!(probe.kind, ProbeKind::Bmc(_)) => {
                probe.digest_policy = Some(probe.level.select(health.on_failure));
            }
            None => {}
        }
        Ok(probe)
    }

    /// A setting that means nothing for this kind is a mistake, not a wish.
    fn only_of_its_kind(&self, entry: &ProbeKindEntry, raw: &RawProbe<'_>) -> Result<(), ConfigError> {
        let has =
            |entry: &ProbeKindEntry, key: &str| entry.settings.iter().any(|setting| setting.name == key);
        let Some(key) = raw.kind_settings.get_ref().keys().find(|key| !has(entry, key.get_ref())) else {
            return Ok(());
        };
        let kinds = KINDS.iter().filter(|other| has(other, key.get_ref())).flat_map(|other| other.names);
        let kinds: Vec<&str> = kinds.copied().collect();
        let what = format!(
            "`{}` cannot be used with a probe of kind `{}`",
            key.get_ref(),
            raw.common.kind.get_ref()
        );
        Err(self.error(
            key.span(),
            what,
            format!("remove `{}`, which is only for probes of kind {}", key.get_ref(), kinds.join(" and ")),
        ))
    }
}
