//! `command`: three programs, for what has neither a unit nor a domain.

use serde::Deserialize;
use toml::Spanned;

use super::{ExclusiveResource, ExclusiveResources, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// Three programs, each by its absolute path with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Exit 0: started.
    pub start: Vec<String>,
    /// Exit 0: stopped.
    pub stop: Vec<String>,
    /// Exit 0: running; 3: stopped; anything else: unknown.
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
    const DESCRIPTION: &'static str = "the programs that start, stop and check the workload. The program in `status` exits with 0 if the workload is running, and with 3 if it is stopped";

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self {
            start: source.read_command(&raw.start)?,
            stop: source.read_command(&raw.stop)?,
            status: source.read_command(&raw.status)?,
        })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let words = raw.start.get_ref().iter().map(|word| word.get_ref().clone());
        let thing = ExclusiveResource {
            identity: [Self::NAME.to_owned()].into_iter().chain(words).collect(),
            description: "this start command".to_owned(),
            kind_name: "command",
            is_host_local: false,
        };
        ExclusiveResources { span: raw.start.span(), resources: vec![thing] }
    }
}
