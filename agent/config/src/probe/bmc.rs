//! The probe kind `bmc`, which checks that this host's management controller (BMC) answers and reports no
//! critical sensor.

use super::{CheckContext, ConfigError, ProbeDefinition, digest};

/// Checks this host's BMC. Every host monitors its BMC even without this probe, which only makes the reaction
/// to a failure configurable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bmc;

impl ProbeDefinition for Bmc {
    const NAME: &'static str = "bmc";

    fn from_raw(_: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self)
    }

    /// A failed BMC does not affect this host's workloads. It only matters when other hosts need to fence
    /// this host.
    fn is_report_only(&self) -> bool {
        true
    }

    fn digest_text(&self) -> String {
        digest::format_struct("Bmc", &[("expected", true.to_string())])
    }
}
