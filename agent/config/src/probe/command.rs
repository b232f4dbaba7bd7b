//! `command`: a program says how the thing is, as monitoring plug-ins do.

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};

/// A program ends with status 0; with 1 it calls the thing degraded (as monitoring plug-ins do), with 3 unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// Its absolute path and its arguments.
    pub command: Vec<String>,
}

impl ProbeDefinition for Command {
    const NAME: &'static str = "command";
    const CHECK_SETTING: Option<&'static str> = Some("command");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("command", "list", "[\"/usr/lib/nagios/plugins/check_load\"]").with_description(
            "the program to run: exit status 0 is healthy, 1 degraded, 3 unknown, and any other failed",
        )];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self { command: at.read_command(&at.required_setting("command")?)? })
    }

    fn digest_text(&self) -> String {
        let Self { command } = self;
        digest::format_struct(
            "Command",
            &[("command", digest::format_list(command.iter().map(|word| digest::format_string(word))))],
        )
    }
}
