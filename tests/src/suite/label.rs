//! What a test says about itself: when it runs, what it is about, and how much of the machine it needs.

use std::fmt::{self, Display};

use clap::ValueEnum;
use serde::Deserialize;

/// `test = { ... }` in a scenario's `hardware.toml` and in `suite.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestLabel {
    /// When it runs.
    #[serde(default)]
    pub tier: TestTier,
    /// The parts of the product whose changes it has to pass.
    pub areas: Vec<ProductArea>,
    /// How much of the machine it needs.
    #[serde(default)]
    pub weight: TestWeight,
    /// Commands of the shell that download or build what it needs. They run once, before the first test of a run.
    #[serde(default)]
    #[serde(rename = "prepare")]
    pub prepare_commands: Vec<String>,
}

/// When a test runs. The first three are the stages of the gate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum TestTier {
    /// Before each commit.
    Quick,
    /// In the command of the README.
    Readme,
    /// In the rest of `.ci/run`.
    Gate,
    /// After a change in one of its areas.
    #[default]
    System,
    /// Before a release, with the programs of the release.
    Release,
}

impl TestTier {
    /// Whether the record keeps its results. Those of the gate are known for every commit that has landed.
    #[must_use]
    pub fn is_recorded(self) -> bool {
        self > Self::Gate
    }
}

/// A part of the product.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum ProductArea {
    /// Backups, restores and restore tests.
    Backups,
    /// The commands of operators, their orders, and the configuration.
    Commands,
    /// Replication by DRBD.
    Drbd,
    /// Drills and plans.
    Drills,
    /// Fence devices, watchdogs and proofs.
    Fencing,
    /// Virtual machines of libvirt.
    Guests,
    /// Probes of hosts.
    Health,
    /// Heartbeats, quorum and the witness.
    Membership,
    /// Notifications and telemetry.
    Monitoring,
    /// Packages, units, set-up and upgrades.
    Packages,
    /// Replication of PostgreSQL.
    Postgres,
    /// Two sites.
    Sites,
    /// The web UI and its API.
    Web,
    /// Services and their virtual IPs.
    Workloads,
}

/// How much of the machine a test needs. `tests/nextest.toml` gives each weight its threads, of which there are four for each processor.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum TestWeight {
    /// Up to a quarter of a processor.
    #[default]
    Light,
    /// Half a processor, as a lab with databases.
    Medium,
    /// A whole processor, as an emulated guest or a browser.
    Heavy,
    /// Nothing may run beside it, because it measures a time or uses all processors.
    Alone,
}

impl TestWeight {
    /// Its share of a machine with so many processors.
    #[must_use]
    pub fn machine_share(self, processors: u32) -> f64 {
        match self {
            Self::Light => 0.25 / f64::from(processors),
            Self::Medium => 0.5 / f64::from(processors),
            Self::Heavy => 1.0 / f64::from(processors),
            Self::Alone => 1.0,
        }
    }
}

impl Display for TestTier {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, out)
    }
}

impl Display for TestWeight {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, out)
    }
}

impl Display for ProductArea {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, out)
    }
}

fn write_name(value: &impl ValueEnum, out: &mut fmt::Formatter<'_>) -> fmt::Result {
    out.pad(value.to_possible_value().ok_or(fmt::Error)?.get_name())
}
