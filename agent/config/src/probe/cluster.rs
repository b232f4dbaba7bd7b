//! The probe kinds `fit`, `quorum`, `fence-paths`, `witness` and `configuration`, which check the cluster as
//! a whole. They measure nothing themselves, and are graded from the agent's view of the cluster.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeLevel, ProbeTargets};
use crate::health::FailurePolicy;

/// A check of the cluster's state. Every host runs these by default, and a failure only raises an alarm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterProbe {
    /// Whether the other hosts could take over this host's workloads (N+1 redundancy).
    FailoverCapacity,
    /// How many more hosts may fail before quorum is lost.
    QuorumMargin,
    /// Whether this host has recently verified that the fence devices of all other hosts work.
    FencePaths,
    /// Whether the witness answers.
    Witness,
    /// Whether all reachable hosts have the same configuration as this one.
    ConfigurationMatch,
}

impl ClusterProbe {
    /// All cluster probes, ordered by their [`ProbeLevel`].
    pub const ALL: [Self; 5] = [
        Self::FailoverCapacity,
        Self::QuorumMargin,
        Self::FencePaths,
        Self::Witness,
        Self::ConfigurationMatch,
    ];

    /// The name of the default probe of this kind.
    #[must_use]
    pub fn label(self) -> &'static str {
        Self::NAMES.get(self as usize).copied().unwrap_or_default()
    }

    /// Whether the agent already raises a separate, more detailed alarm for the problem that this probe
    /// detects.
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

    /// Rejects `cause` and any `on_failure` except `report`, because a fault of the whole cluster is no
    /// reason to move workloads away from this host.
    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        if let Some(cause) = &context.common().cause {
            let message = "a probe that checks the cluster cannot have a `cause`";
            return Err(context.probe_error(cause.span(), message, "remove `cause`"));
        }
        if let Some(text) = &context.common().on_failure
            && context.read_failure_policy(text)? > FailurePolicy::Report
        {
            let message = "the `on_failure` of a probe that checks the cluster can only be \"report\"";
            return Err(context.probe_error(text.span(), message, "remove `on_failure`"));
        }
        context.read_choice(
            &context.common().kind,
            "kind of probe",
            &Self::ALL.map(|probe| (probe.name(), probe)),
        )
    }

    fn default_probes(targets: &ProbeTargets<'_>) -> Vec<Self> {
        let applies = |probe: &Self| match probe {
            Self::FailoverCapacity => targets.has_workloads,
            Self::Witness => targets.has_witness,
            Self::FencePaths => targets.has_devices,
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
