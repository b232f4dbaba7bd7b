//! `unit`: a systemd unit is active.

use super::{At, ConfigError, Kind, Level, Setting, digest};

/// A systemd unit is active.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unit {
    /// Its full name.
    pub unit: String,
}

impl Kind for Unit {
    const NAME: &'static str = "unit";
    const SETTINGS: &'static [Setting] =
        &[Setting::needed("unit", "unit", "\"nginx.service\"").means("a systemd unit that must be active")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        Ok(Self { unit: at.unit(&at.needed("unit")?)? })
    }

    fn level(&self) -> Level {
        Level::L1
    }

    fn digest(&self) -> String {
        let Self { unit } = self;
        digest::fields("Unit", &[("unit", digest::text(unit))])
    }
}
