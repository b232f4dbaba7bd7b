//! `bmc`: this host's BMC answers, and calls none of its sensors critical.

use super::{CheckContext, ConfigError, ProbeDefinition, digest};

/// This host's BMC answers, and calls none of its sensors critical. Each host reads its BMC anyway. The probe only adds a reaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bmc;

impl ProbeDefinition for Bmc {
    const NAME: &'static str = "bmc";

    fn from_raw(_: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self)
    }

    /// A BMC that is gone is the others' trouble, when they have to fence this host.
    fn is_report_only(&self) -> bool {
        true
    }

    fn digest_text(&self) -> String {
        digest::format_struct("Bmc", &[("expected", true.to_string())])
    }
}
