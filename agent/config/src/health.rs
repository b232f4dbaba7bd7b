//! Reads `[health]`: the defaults for probes, and the settings for each host's hardware checks.
//!
//! Every probe belongs to one of four levels. The level decides how often the probe runs and what follows a
//! failure, unless the probe sets that itself.

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use crate::config_reader::{ConfigReader, SpannedNumber, SpannedText};
use crate::error::ConfigError;
use crate::setting::{Setting, SettingsTable};

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[health]",
    "Probe defaults by level, and hardware checks.",
    &[
        Setting::new("after", "1 to 100", "3", "3").with_description("consecutive failures before a probe fails"),
        Setting::new("back", "1 to 100", "3", "3")
            .with_description("consecutive successes before a probe recovers"),
        Setting::new("l1", "time", "10s", "\"10s\"")
            .with_description("the interval for level 1: processes"),
        Setting::new("l2", "time", "30s", "\"30s\"")
            .with_description("the interval for level 2: services and storages"),
        Setting::new("l3", "time", "1min", "\"1min\"")
            .with_description("the interval for level 3: free memory and disk space"),
        Setting::new("l4", "time", "5min", "\"5min\"")
            .with_description("the interval for level 4: the whole cluster"),
        Setting::new("on_l1", "report, drain or fence", "report", "\"drain\"")
            .with_description("the action for level 1, such as `process` or `unit`"),
        Setting::new("on_l2", "report, drain or fence", "drain", "\"report\"")
            .with_description("the action for level 2, such as `http` or `storage`"),
        Setting::new("on_l3", "report, drain or fence", "report", "\"drain\"")
            .with_description("the action for level 3, such as `capacity`"),
        Setting::new("on_l4", "report, drain or fence", "report", "\"drain\"")
            .with_description("the action for level 4, such as `clock`"),
        Setting::new("on_failing_hardware", "report or drain", "report", "\"drain\"").with_description(
            "`drain`, which `palisade init` writes, moves workloads to healthier hosts on signs such as uncorrectable memory errors",
        ),
        Setting::new("remote_bmc", "true or false", "true", "false")
            .with_description("without /dev/ipmi0, read the sensors through the host's fence device"),
    ],
);

const MIN_PROBE_INTERVAL: Duration = Duration::ms(100);

/// The kind of question that a probe answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProbeLevel {
    /// Are the processes running?
    #[serde(rename = "l1")]
    Liveness,
    /// Can the host serve workloads?
    #[serde(rename = "l2")]
    Readiness,
    /// Do memory and disks have room?
    #[serde(rename = "l3")]
    Capacity,
    /// Is the cluster as a whole healthy?
    #[serde(rename = "l4")]
    Cluster,
}

impl ProbeLevel {
    /// All levels, in ascending order.
    pub const ALL: [Self; 4] = [Self::Liveness, Self::Readiness, Self::Capacity, Self::Cluster];

    /// The level's name in topics and files, from `l1` to `l4`.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.select(["l1", "l2", "l3", "l4"])
    }

    /// Picks this level's entry from an array with one entry per level.
    pub(crate) fn select<T>(self, [l1, l2, l3, l4]: [T; 4]) -> T {
        match self {
            Self::Liveness => l1,
            Self::Readiness => l2,
            Self::Capacity => l3,
            Self::Cluster => l4,
        }
    }
}

/// The reaction of the agent to a failed probe, besides an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FailurePolicy {
    /// Only raise the alarm.
    Report,
    /// The host moves its workloads to other hosts that may run them, and accepts no new ones. If a workload
    /// cannot be stopped, the host fences itself.
    Drain,
    /// The host reboots at once, without a shutdown, if other hosts may run its workloads.
    #[serde(rename = "fence")]
    SelfFence,
}

/// The defaults for probes. The arrays have one entry per [`ProbeLevel`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HealthSettings {
    pub(crate) failure_threshold: u32,
    pub(crate) recovery_threshold: u32,
    pub(crate) intervals: [Duration; 4],
    pub(crate) on_failure: [FailurePolicy; 4],
}

impl Default for HealthSettings {
    fn default() -> Self {
        Self {
            failure_threshold: 3,
            recovery_threshold: 3,
            intervals: [Duration::secs(10), Duration::secs(30), Duration::secs(60), Duration::secs(300)],
            on_failure: [
                FailurePolicy::Report,
                FailurePolicy::Drain,
                FailurePolicy::Report,
                FailurePolicy::Report,
            ],
        }
    }
}

/// The settings of the checks that each host runs on its own hardware. Hosts need not agree on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostCheckSettings {
    /// Whether workloads leave a host that is about to fail.
    pub drains_failing_host: bool,
    /// Whether a host without a local BMC interface reads its sensors over the network, using the settings of
    /// its fence device.
    pub uses_remote_bmc: bool,
    /// The interval between capacity checks.
    pub capacity_interval: Duration,
    /// The interval between all other checks.
    pub interval: Duration,
    /// How many bad readings in a row confirm a problem.
    pub failure_threshold: u32,
    /// How many good readings in a row clear a problem.
    pub recovery_threshold: u32,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawHealth {
    after: Option<SpannedNumber>,
    back: Option<SpannedNumber>,
    l1: Option<SpannedText>,
    l2: Option<SpannedText>,
    l3: Option<SpannedText>,
    l4: Option<SpannedText>,
    on_l1: Option<SpannedText>,
    on_l2: Option<SpannedText>,
    on_l3: Option<SpannedText>,
    on_l4: Option<SpannedText>,
    on_failing_hardware: Option<SpannedText>,
    remote_bmc: Option<bool>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_health(&self, raw: &RawHealth) -> Result<HealthSettings, ConfigError> {
        let mut health = HealthSettings::default();
        if let Some(after) = &raw.after {
            health.failure_threshold = self.read_number(after, 1..=100, "health.after")?;
        }
        if let Some(back) = &raw.back {
            health.recovery_threshold = self.read_number(back, 1..=100, "health.back")?;
        }
        let intervals = [&raw.l1, &raw.l2, &raw.l3, &raw.l4];
        for (text, interval) in intervals.into_iter().zip(&mut health.intervals) {
            if let Some(text) = text {
                *interval = self.read_interval(text)?;
            }
        }
        let on_failure = [&raw.on_l1, &raw.on_l2, &raw.on_l3, &raw.on_l4];
        for (text, policy) in on_failure.into_iter().zip(&mut health.on_failure) {
            if let Some(text) = text {
                *policy = self.read_failure_policy(text)?;
            }
        }
        Ok(health)
    }

    pub(crate) fn read_host_checks(
        &self,
        raw: &RawHealth,
        health: &HealthSettings,
    ) -> Result<HostCheckSettings, ConfigError> {
        let drains_failing_host = match &raw.on_failing_hardware {
            Some(text) => {
                self.read_choice(text, "`on_failing_hardware`", &[("report", false), ("drain", true)])?
            }
            None => false,
        };
        Ok(HostCheckSettings {
            drains_failing_host,
            uses_remote_bmc: raw.remote_bmc.unwrap_or(true),
            capacity_interval: ProbeLevel::Capacity.select(health.intervals),
            interval: ProbeLevel::Readiness.select(health.intervals),
            failure_threshold: health.failure_threshold,
            recovery_threshold: health.recovery_threshold,
        })
    }

    pub(crate) fn read_interval(&self, text: &SpannedText) -> Result<Duration, ConfigError> {
        let interval = self.read_duration(text)?;
        if interval < MIN_PROBE_INTERVAL {
            let message = format!("{interval} is too short an interval for a probe");
            return Err(self.error(text.span(), message, format!("write at least \"{MIN_PROBE_INTERVAL}\"")));
        }
        Ok(interval)
    }

    pub(crate) fn read_failure_policy(&self, text: &SpannedText) -> Result<FailurePolicy, ConfigError> {
        let policies = [
            ("report", FailurePolicy::Report),
            ("drain", FailurePolicy::Drain),
            ("fence", FailurePolicy::SelfFence),
        ];
        self.read_choice(text, "policy", &policies)
    }
}
