//! This host's own health: samples in, verdicts out.
//!
//! Decides: how many samples in a row make a verdict, and what stands out against the host's own past. What one sample means is in the
//! file of its kind of probe (`agent/config/src/probe`). Never: takes a sample, knows of other hosts, or acts on a verdict; the engine does, which hears of the others.

mod baseline;
mod check;
mod cluster;
mod host_probes;
mod hysteresis;
mod memory;
mod trend;

pub use baseline::{Anomaly, MetricBaseline};
pub use check::{CheckSample, WorkloadChecks};
pub use cluster::NOT_A_MEMBER;
pub use host_probes::{HealthLevelReport, HostProbes, ProbeReport};
pub use hysteresis::Hysteresis;
pub use memory::CorrectedMemoryErrors;
pub use trend::Trend;

use serde::{Deserialize, Serialize};

use palisade_config::ProbeId;
pub use palisade_config::sample::{CapacitySample, MetricName, ProbeFinding, ProbeSample, ProbeVerdict};

/// A probe of this host that is not plainly healthy, as the engine is told.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyProbe {
    /// Which probe.
    pub probe: ProbeId,
    /// Its verdict.
    pub verdict: ProbeVerdict,
    /// The verdict of the last sample alone.
    #[serde(rename = "last")]
    pub last_sample_verdict: ProbeVerdict,
    /// Whether there was one.
    #[serde(rename = "looked")]
    pub has_sample: bool,
    /// In words.
    #[serde(rename = "why")]
    pub reason: String,
}

impl UnhealthyProbe {
    /// Whether nobody may take it for good: the peers are told. A first failure is enough, and so is that nothing is known: a cause
    /// common to half of them shows before anybody's verdict stands.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        match (self.verdict, self.last_sample_verdict) {
            (ProbeVerdict::Failed, _) | (_, ProbeVerdict::Failed | ProbeVerdict::Unknown) => true,
            (
                ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Unknown,
                ProbeVerdict::Healthy | ProbeVerdict::Degraded,
            ) => false,
        }
    }
}
