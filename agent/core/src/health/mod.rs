//! Evaluates the health of this host and of the workloads that run on it.
//!
//! A *probe* is a periodic test, such as pinging the gateway. Each run of a probe produces a *sample*, which
//! is graded as healthy, degraded or failed by the probe's definition in `agent/config/src/probe`. This
//! module combines consecutive grades into a stable *verdict*, and detects anomalies and trends in measured
//! values.
//!
//! The daemon runs the probes, and the engine decides how to react to the verdicts.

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

/// A probe on this host whose verdict or latest sample is not healthy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyProbe {
    /// The probe's id.
    pub probe: ProbeId,
    /// The verdict, which changes only after several consecutive samples agree.
    pub verdict: ProbeVerdict,
    /// The grade of the latest sample alone.
    #[serde(rename = "last")]
    pub last_sample_verdict: ProbeVerdict,
    /// Whether the probe has produced any sample yet.
    #[serde(rename = "looked")]
    pub has_sample: bool,
    /// Why the latest sample was not healthy. Empty if it was healthy.
    #[serde(rename = "why")]
    pub reason: String,
}

impl UnhealthyProbe {
    /// Whether the probe should be reported to the other hosts as failing.
    ///
    /// One failed or inconclusive sample is enough. If a failure affects many hosts at once, this early
    /// report lets each host learn of that before it reacts to its own failed probe.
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
