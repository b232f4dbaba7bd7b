//! `bmc`: this host's own BMC answers, and calls none of its sensors critical.

use super::{At, ConfigError, Finding, Has, Kind, Sample, digest};
use crate::sample::{BmcLog, Threshold};

/// The bytes of an entry of an event log (IPMI 2.0, 32.1).
const LOG_ENTRY: u64 = 16;
/// A log that is so full, in percent, soon loses events.
const LOG_FULL: u64 = 90;

/// This host's own BMC answers, and calls none of its sensors critical.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bmc {
    /// The configuration says that there is a BMC. Without this, a host may have none.
    pub expected: bool,
}

impl Kind for Bmc {
    const NAME: &'static str = "bmc";

    fn check(_: &At<'_>) -> Result<Self, ConfigError> {
        Ok(Self { expected: true })
    }

    fn usual(_: &Has<'_>) -> Vec<Self> {
        vec![Self { expected: false }]
    }

    /// A BMC that is gone is the others' trouble, when they have to fence this host.
    fn reports(&self) -> bool {
        true
    }

    /// Fans, voltages and temperatures by the BMC's own thresholds.
    fn grade(&self, sample: &Sample) -> Finding {
        let Sample::Bmc(told) = sample else { return sample.grade() };
        let (mut degraded, mut failed) = (Vec::new(), Vec::new());
        for (name, sensor) in &told.sensors {
            let reads =
                sensor.value.map_or_else(String::new, |value| format!(" at {value:.1} {}", sensor.unit));
            let reads = reads.trim_end();
            match sensor.crossed {
                Threshold::None => {}
                Threshold::NonCritical => degraded.push(format!("{name} is outside its normal range{reads}")),
                Threshold::Critical => failed.push(format!("{name} is critical{reads}")),
                Threshold::NonRecoverable => failed.push(format!("{name} is beyond recovery{reads}")),
            }
        }
        if !told.available {
            degraded.push("the BMC is starting or being updated".to_owned());
        }
        if let Some(log) = told.log {
            let taken = log_taken(log);
            if log.overflow {
                degraded.push("the BMC's event log is full and loses events".to_owned());
            } else if taken >= LOG_FULL {
                degraded.push(format!("the BMC's event log is {taken} % full: clear the event log"));
            }
        }
        Finding::worst(failed, degraded)
    }

    fn digest(&self) -> String {
        let Self { expected } = self;
        digest::fields("Bmc", &[("expected", expected.to_string())])
    }
}

/// In percent.
fn log_taken(log: BmcLog) -> u64 {
    let taken = u64::from(log.entries) * LOG_ENTRY;
    taken * 100 / (taken + u64::from(log.free)).max(1)
}
