//! The label of a test in the suite: when the test runs, which product areas it covers, and how much CPU it
//! needs.

use std::fmt::{self, Display};

use clap::ValueEnum;
use serde::Deserialize;

/// The `test = { ... }` table in a scenario's `hardware.toml` or in `suite.toml`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestLabel {
    /// When the test runs.
    #[serde(default)]
    pub tier: TestTier,
    /// The parts of the product that the test covers.
    pub areas: Vec<ProductArea>,
    /// How much of the machine the test needs.
    #[serde(default)]
    pub weight: TestWeight,
    /// Shell commands that download or build the test's prerequisites. They run once, before the first test
    /// of a run.
    #[serde(default)]
    #[serde(rename = "prepare")]
    pub prepare_commands: Vec<String>,
}

/// When a test runs. The first three tiers form the *gate*, which every commit must pass before it is merged.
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
    /// Whether results of this tier are stored in `tests/results.tsv`. Results of the gate are not, because
    /// every merged commit has passed it.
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

/// How much of the machine a test needs. `tests/nextest.toml` maps each weight to a number of test threads,
/// with four threads per processor.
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
    /// Returns the fraction of a machine with `processors` processors that such a test occupies.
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
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, formatter)
    }
}

impl Display for TestWeight {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, formatter)
    }
}

impl Display for ProductArea {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, formatter)
    }
}

fn write_name(value: &impl ValueEnum, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
    formatter.pad(value.to_possible_value().ok_or(fmt::Error)?.get_name())
}
