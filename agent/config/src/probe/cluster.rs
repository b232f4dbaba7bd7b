//! `fit`, `quorum`, `fence-paths`, `witness` and `configuration`: what this host's engine knows of the cluster.

use super::{At, ConfigError, Has, Kind, Level};
use crate::health::Policy;

/// A question about the cluster that the engine's own status answers. Every host asks it anyway; it leads to nothing but a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterProbe {
    /// Whether others can take what this host runs if it is lost: N-1.
    Fit,
    /// How many hosts more may be lost.
    Quorum,
    /// Whether this host has proven every fence path to the others, and lately.
    FencePaths,
    /// Whether the witness answers.
    Witness,
    /// Whether every host that is heard has the configuration of this one.
    Configuration,
}

impl ClusterProbe {
    /// All of them, by level.
    pub const ALL: [Self; 5] =
        [Self::Fit, Self::Quorum, Self::FencePaths, Self::Witness, Self::Configuration];

    /// The name of the probe that every host has.
    #[must_use]
    pub fn label(self) -> &'static str {
        Self::NAMES.get(self as usize).copied().unwrap_or_default()
    }

    /// Whether the engine sounds an alarm of its own for what makes this one fail, with more in it.
    #[must_use]
    pub fn has_alarm_of_engine(self) -> bool {
        match self {
            Self::FencePaths | Self::Witness | Self::Configuration => true,
            Self::Fit | Self::Quorum => false,
        }
    }
}

impl Kind for ClusterProbe {
    const NAME: &'static str = "cluster";
    const NAMES: &'static [&'static str] = &["fit", "quorum", "fence-paths", "witness", "configuration"];

    /// A fault of the cluster is not a reason to move workloads away from this host.
    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        if let Some(cause) = &at.common().cause {
            let what = "a probe that checks the cluster cannot have a `cause`";
            return Err(at.wrong(cause.span(), what, "remove `cause`"));
        }
        if let Some(text) = &at.common().on_failure
            && at.policy(text)? > Policy::Report
        {
            let what = "the `on_failure` of a probe that checks the cluster can only be \"report\"";
            return Err(at.wrong(text.span(), what, "remove `on_failure`"));
        }
        at.choice(&at.common().kind, "kind of probe", &Self::ALL.map(|asked| (asked.name(), asked)))
    }

    fn usual(has: &Has<'_>) -> Vec<Self> {
        let applies = |asked: &Self| match asked {
            Self::Fit => has.workloads,
            Self::Witness => has.witness,
            Self::FencePaths => has.devices,
            Self::Quorum | Self::Configuration => true,
        };
        Self::ALL.into_iter().filter(applies).collect()
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Fit => "fit",
            Self::Quorum => "quorum",
            Self::FencePaths => "fence-paths",
            Self::Witness => "witness",
            Self::Configuration => "configuration",
        }
    }

    fn level(&self) -> Level {
        if *self == Self::Fit { Level::L3 } else { Level::L4 }
    }

    fn reports(&self) -> bool {
        true
    }

    fn digest(&self) -> String {
        match self {
            Self::Fit => "Fit",
            Self::Quorum => "Quorum",
            Self::FencePaths => "FencePaths",
            Self::Witness => "Witness",
            Self::Configuration => "Configuration",
        }
        .to_owned()
    }
}
