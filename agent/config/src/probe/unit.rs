//! `unit`: a systemd unit is active.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeLevel, Setting, digest};

/// A systemd unit is active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// Its full name.
    pub unit: String,
}

impl ProbeDefinition for Unit {
    const NAME: &'static str = "unit";
    const SETTINGS: &'static [Setting] = &[Setting::required("unit", "unit", "\"nginx.service\"")
        .with_description("a systemd unit that must be active")];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self { unit: at.read_unit_name(&at.required_setting("unit")?)? })
    }

    fn level(&self) -> ProbeLevel {
        ProbeLevel::Liveness
    }

    fn digest_text(&self) -> String {
        let Self { unit } = self;
        digest::format_struct("Unit", &[("unit", digest::format_string(unit))])
    }
}
