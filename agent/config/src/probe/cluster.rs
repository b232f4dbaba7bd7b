//! `fit`, `quorum`, `fence-paths`, `witness` and `configuration`: what this host's engine knows of the cluster.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeLevel, ProbeTargets};
use crate::health::FailurePolicy;

/// A question about the cluster that the engine's own status answers. Every host asks it anyway; it leads to nothing but a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterProbe {
    /// Whether others can take what this host runs if it is lost: N-1.
    FailoverCapacity,
    /// How many hosts more may be lost.
    QuorumMargin,
    /// Whether this host has proven every fence path to the others, and lately.
    FencePaths,
    /// Whether the witness answers.
    Witness,
    /// Whether every host that is heard has the configuration of this one.
    ConfigurationMatch,
}

impl ClusterProbe {
    /// All of them, by level.
    pub const ALL: [Self; 5] = [
        Self::FailoverCapacity,
        Self::QuorumMargin,
        Self::FencePaths,
        Self::Witness,
        Self::ConfigurationMatch,
    ];

    /// The name of the probe that every host has.
    #[must_use]
    pub fn label(self) -> &'static str {
        Self::NAMES.get(self as usize).copied().unwrap_or_default()
    }

    /// Whether the engine sounds an alarm of its own for what makes this one fail, with more in it.
    #[must_use]
    pub fn has_engine_alarm(self) -> bool {
        match self {
            Self::FencePaths | Self::Witness | Self::ConfigurationMatch => true,
            Self::FailoverCapacity | Self::QuorumMargin => false,
        }
    }
}

impl ProbeDefinition for ClusterProbe {
    const NAME: &'static str = "cluster";
    const NAMES: &'static [&'static str] = &["fit", "quorum", "fence-paths", "witness", "configuration"];

    /// A fault of the cluster is not a reason to move workloads away from this host.
    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        if let Some(cause) = &at.common().cause {
            let what = "a probe that checks the cluster cannot have a `cause`";
            return Err(at.probe_error(cause.span(), what, "remove `cause`"));
        }
        if let Some(text) = &at.common().on_failure
            && at.read_failure_policy(text)? > FailurePolicy::Report
        {
            let what = "the `on_failure` of a probe that checks the cluster can only be \"report\"";
            return Err(at.probe_error(text.span(), what, "remove `on_failure`"));
        }
        at.read_choice(&at.common().kind, "kind of probe", &Self::ALL.map(|asked| (asked.name(), asked)))
    }

    fn default_probes(has: &ProbeTargets<'_>) -> Vec<Self> {
        let applies = |asked: &Self| match asked {
            Self::FailoverCapacity => has.has_workloads,
            Self::Witness => has.has_witness,
            Self::FencePaths => has.has_devices,
            Self::QuorumMargin | Self::ConfigurationMatch => true,
        };
        Self::ALL.into_iter().filter(applies).collect()
    }

    fn name(&self) -> &'static str {
        match self {
            Self::FailoverCapacity => "fit",
            Self::QuorumMargin => "quorum",
            Self::FencePaths => "fence-paths",
            Self::Witness => "witness",
            Self::ConfigurationMatch => "configuration",
        }
    }

    fn level(&self) -> ProbeLevel {
        if *self == Self::FailoverCapacity { ProbeLevel::Capacity } else { ProbeLevel::Cluster }
    }

    fn is_report_only(&self) -> bool {
        true
    }

    fn digest_text(&self) -> String {
        match self {
            Self::FailoverCapacity => "Fit",
            Self::QuorumMargin => "Quorum",
            Self::FencePaths => "FencePaths",
            Self::Witness => "Witness",
            Self::ConfigurationMatch => "Configuration",
        }
        .to_owned()
    }
}
