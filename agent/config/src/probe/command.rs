//! `command`: a program says how the thing is, as monitoring plug-ins do.

use super::{At, ConfigError, Kind, Setting, digest};

/// A program ends with status 0; with 1 it calls the thing degraded (as monitoring plug-ins do), with 3 unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Its absolute path and its arguments.
    pub command: Vec<String>,
}

impl Kind for Command {
    const NAME: &'static str = "command";
    const CHECK: Option<&'static str> = Some("command");
    const SETTINGS: &'static [Setting] =
        &[Setting::needed("command", "list", "[\"/usr/lib/nagios/plugins/check_load\"]").means(
            "the program to run: exit status 0 is healthy, 1 degraded, 3 unknown, and any other failed",
        )];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        Ok(Self { command: at.words(&at.needed("command")?)? })
    }

    fn digest(&self) -> String {
        let Self { command } = self;
        digest::fields("Command", &[("command", digest::list(command.iter().map(|word| digest::text(word))))])
    }
}
