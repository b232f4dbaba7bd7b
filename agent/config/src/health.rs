//! `[health]`: the levels of probes, and what a failure leads to.

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use crate::error::ConfigError;
use crate::setting::{Setting, Table};
use crate::source::{Number, Source, Text};

pub(crate) const TABLE: Table = Table::new(
    "[health]",
    "Defaults of all probes, by their level, and the checks of each host's hardware.",
    &[
        Setting::new("after", "1 to 100", "3", "3").means("how many failures in a row make a probe fail"),
        Setting::new("back", "1 to 100", "3", "3")
            .means("how many successful checks in a row make a failed probe healthy again"),
        Setting::new("l1", "time", "10s", "\"10s\"")
            .means("how often the probes of level 1 run, which check whether processes are running"),
        Setting::new("l2", "time", "30s", "\"30s\"")
            .means("how often the probes of level 2 run, which check whether services and storages work"),
        Setting::new("l3", "time", "1min", "\"1min\"")
            .means("how often the probes of level 3 run, which check whether memory and disks have room"),
        Setting::new("l4", "time", "5min", "\"5min\"")
            .means("how often the probes of level 4 run, which check the cluster as a whole"),
        Setting::new("on_l1", "report, drain or fence", "report", "\"drain\"")
            .means("what happens when a probe of level 1 fails, such as `process` or `unit`"),
        Setting::new("on_l2", "report, drain or fence", "drain", "\"report\"")
            .means("what happens when a probe of level 2 fails, such as `http` or `storage`"),
        Setting::new("on_l3", "report, drain or fence", "report", "\"drain\"")
            .means("what happens when a probe of level 3 fails, such as `capacity`"),
        Setting::new("on_l4", "report, drain or fence", "report", "\"drain\"")
            .means("what happens when a probe of level 4 fails, such as `clock`"),
        Setting::new("on_failing_hardware", "report or drain", "report", "\"drain\"").means(
            "with `drain`, workloads move to healthier hosts when a host is about to fail, such as by uncorrectable memory errors. `palisade init` writes `drain`",
        ),
        Setting::new("remote_bmc", "true or false", "true", "false")
            .means("whether a host without /dev/ipmi0 reads its sensors through its fence device"),
    ],
);

/// The shortest interval.
const EVERY_MIN: Duration = Duration::ms(100);

/// Which of the four questions a probe belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Liveness: are the processes there.
    L1,
    /// Readiness: can the host serve.
    L2,
    /// Capacity: is there room.
    L3,
    /// The cluster as a whole.
    L4,
}

impl Level {
    /// All of them, in their order.
    pub const ALL: [Self; 4] = [Self::L1, Self::L2, Self::L3, Self::L4];

    /// `l1` to `l4`, as topics and files call it.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.of(["l1", "l2", "l3", "l4"])
    }

    /// The setting of `[health]` for this level.
    pub(crate) fn of<T>(self, [l1, l2, l3, l4]: [T; 4]) -> T {
        match self {
            Self::L1 => l1,
            Self::L2 => l2,
            Self::L3 => l3,
            Self::L4 => l4,
        }
    }
}

/// The reaction of the agent to a failed probe, besides an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Policy {
    /// Nothing more.
    Report,
    /// The host gives its workloads to others that may run them, and takes none; what cannot be stopped, it fences itself for.
    Drain,
    /// The host reboots at once, without a shutdown, if other hosts may run its workloads.
    Fence,
}

/// The levels' defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Health {
    pub(crate) after: u32,
    pub(crate) back: u32,
    pub(crate) every: [Duration; 4],
    pub(crate) on_failure: [Policy; 4],
}

impl Default for Health {
    fn default() -> Self {
        Self {
            after: 3,
            back: 3,
            every: [Duration::secs(10), Duration::secs(30), Duration::secs(60), Duration::secs(300)],
            on_failure: [Policy::Report, Policy::Drain, Policy::Report, Policy::Report],
        }
    }
}

/// The settings of the checks that each host runs on its own parts. Hosts need not agree on them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct HostChecks {
    /// Whether workloads leave a host that is about to fail.
    pub drains: bool,
    /// Whether a host without a local interface to its BMC uses its fence device.
    pub remote_bmc: bool,
    /// The interval of the checks of capacity.
    pub capacity_every: Duration,
    /// The interval of the other checks.
    pub every: Duration,
    /// So many readings in a row confirm a finding.
    pub after: u32,
    /// So many end it.
    pub back: u32,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawHealth {
    after: Option<Number>,
    back: Option<Number>,
    l1: Option<Text>,
    l2: Option<Text>,
    l3: Option<Text>,
    l4: Option<Text>,
    on_l1: Option<Text>,
    on_l2: Option<Text>,
    on_l3: Option<Text>,
    on_l4: Option<Text>,
    on_failing_hardware: Option<Text>,
    remote_bmc: Option<bool>,
}

impl Source<'_> {
    pub(crate) fn health(&self, raw: &RawHealth) -> Result<Health, ConfigError> {
        let mut health = Health::default();
        if let Some(after) = &raw.after {
            health.after = self.number(after, 1..=100, "health.after")?;
        }
        if let Some(back) = &raw.back {
            health.back = self.number(back, 1..=100, "health.back")?;
        }
        let every = [&raw.l1, &raw.l2, &raw.l3, &raw.l4];
        for (text, every) in every.into_iter().zip(&mut health.every) {
            if let Some(text) = text {
                *every = self.interval(text)?;
            }
        }
        let on_failure = [&raw.on_l1, &raw.on_l2, &raw.on_l3, &raw.on_l4];
        for (text, policy) in on_failure.into_iter().zip(&mut health.on_failure) {
            if let Some(text) = text {
                *policy = self.policy(text)?;
            }
        }
        Ok(health)
    }

    pub(crate) fn host_checks(&self, raw: &RawHealth, health: &Health) -> Result<HostChecks, ConfigError> {
        let drains = raw.on_failing_hardware.as_ref().map_or(Ok(false), |text| {
            self.choice(text, "`on_failing_hardware`", &[("report", false), ("drain", true)])
        })?;
        Ok(HostChecks {
            drains,
            remote_bmc: raw.remote_bmc.unwrap_or(true),
            capacity_every: Level::L3.of(health.every),
            every: Level::L2.of(health.every),
            after: health.after,
            back: health.back,
        })
    }

    pub(crate) fn interval(&self, text: &Text) -> Result<Duration, ConfigError> {
        let every = self.duration(text)?;
        if every < EVERY_MIN {
            let what = format!("{every} is too short an interval for a probe");
            return Err(self.error(text.span(), what, format!("write at least \"{EVERY_MIN}\"")));
        }
        Ok(every)
    }

    pub(crate) fn policy(&self, text: &Text) -> Result<Policy, ConfigError> {
        let policies = [("report", Policy::Report), ("drain", Policy::Drain), ("fence", Policy::Fence)];
        self.choice(text, "policy", &policies)
    }
}
