//! `bmc`: this host's BMC answers, and calls none of its sensors critical.

use super::{At, ConfigError, Kind, digest};

/// This host's BMC answers, and calls none of its sensors critical. Each host reads its BMC anyway. The probe only adds a reaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bmc;

impl Kind for Bmc {
    const NAME: &'static str = "bmc";

    fn check(_: &At<'_>) -> Result<Self, ConfigError> {
        Ok(Self)
    }

    /// A BMC that is gone is the others' trouble, when they have to fence this host.
    fn reports(&self) -> bool {
        true
    }

    fn digest(&self) -> String {
        digest::fields("Bmc", &[("expected", true.to_string())])
    }
}
