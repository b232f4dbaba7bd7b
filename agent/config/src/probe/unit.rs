//! The probe kind `unit`, which checks that a systemd unit is active.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeLevel, Setting, digest};

/// Checks that a systemd unit is active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// The unit's full name, such as `nginx.service`.
    pub unit: String,
}

impl ProbeDefinition for Unit {
    const NAME: &'static str = "unit";
    const SETTINGS: &'static [Setting] =
        &[Setting::required("unit", "unit", "\"nginx.service\"").with_description("must be active")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self { unit: context.read_unit_name(&context.required_setting("unit")?)? })
    }

    fn level(&self) -> ProbeLevel {
        ProbeLevel::Liveness
    }

    fn digest_text(&self) -> String {
        let Self { unit } = self;
        digest::format_struct("Unit", &[("unit", digest::format_string(unit))])
    }
}
