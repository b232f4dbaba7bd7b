//! `systemd`: a unit, over D-Bus.

use palisade_proto::Duration;
use serde::Deserialize;

use super::{HandOver, Kind, Starts, Thing};
use crate::error::ConfigError;
use crate::source::{Source, Text};

/// A systemd unit, never an enabled one (SAFE-9).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Systemd {
    /// Its full name, such as `db.service`.
    pub unit: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    unit: Text,
}

impl Kind for Systemd {
    const NAME: &'static str = "systemd";
    const SHORT: Option<&'static str> = Some("unit");
    const EXAMPLE: &'static str = "{ unit = \"postgresql@15-main.service\" }";
    const MEANING: &'static str =
        "a systemd unit, which must stay disabled, because the agent starts the unit";
    /// The unit's own fit it: a database that recovers after a fence needs minutes.
    const TIME_OUTS: [Option<Duration>; 2] = [None, None];

    type Raw = Raw;

    fn check(raw: &Raw, source: &Source<'_>) -> Result<Self, ConfigError> {
        Ok(Self { unit: source.unit(&raw.unit)? })
    }

    fn starts(raw: &Raw) -> Starts {
        let unit = raw.unit.get_ref();
        let thing = Thing::new(Self::NAME, unit, format!("unit `{unit}`"), "unit");
        Starts { span: raw.unit.span(), things: vec![thing] }
    }

    fn title(&self) -> String {
        self.unit.clone()
    }

    fn hand_over(&self) -> Option<HandOver> {
        let unit = &self.unit;
        Some(HandOver {
            what: format!("unit {unit}"),
            ask: ["systemctl", "is-active", unit].map(str::to_owned).to_vec(),
            runs: "active".to_owned(),
            file: None,
            end: format!("systemctl disable --now '{unit}'"),
        })
    }
}
