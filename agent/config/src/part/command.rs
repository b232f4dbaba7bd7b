//! The part kind `command`: a service that is controlled by the administrator's own programs, because no
//! other kind of part fits it.

use serde::Deserialize;
use toml::Spanned;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// The commands that control a service. Each is the absolute path of a program, followed by its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Starts the service, and exits with 0 on success.
    pub start: Vec<String>,
    /// Stops the service, and exits with 0 on success.
    pub stop: Vec<String>,
    /// Exits with 0 if the service is running, and with 3 if it is stopped. Any other status means "unknown".
    pub status: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    start: Spanned<Vec<SpannedText>>,
    stop: Spanned<Vec<SpannedText>>,
    status: Spanned<Vec<SpannedText>>,
}

impl PartDefinition for Command {
    const NAME: &'static str = "command";
    const EXAMPLE: &'static str = "{ start = [\"/srv/x\", \"start\"], stop = [\"/srv/x\", \"stop\"], status = [\"/srv/x\", \"status\"] }";
    const DESCRIPTION: &'static str =
        "your start, stop and status programs. `status` exits with 0 if running, 3 if stopped";

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            start: reader.read_command(&raw.start)?,
            stop: reader.read_command(&raw.stop)?,
            status: reader.read_command(&raw.status)?,
        })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let words = raw.start.get_ref().iter().map(|word| word.get_ref().clone());
        let resource = ExclusiveResource {
            identity: [Self::NAME.to_owned()].into_iter().chain(words).collect(),
            description: "this start command".to_owned(),
            kind_name: "command",
            is_host_local: false,
        };
        ExclusiveResources { span: raw.start.span(), resources: vec![resource] }
    }
}
