//! The probe kind `command`, which runs a program that follows the conventions of Nagios plugins.

use super::{CheckContext, ConfigError, ProbeDefinition, Setting, digest};

/// Runs a program. Exit status 0 means healthy, 1 degraded, 3 unknown, and any other status failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Command {
    /// The program's absolute path, followed by its arguments.
    pub command: Vec<String>,
}

impl ProbeDefinition for Command {
    const NAME: &'static str = "command";
    const CHECK_SETTING: Option<&'static str> = Some("command");
    const SETTINGS: &'static [Setting] =
        &[Setting::required("command", "list", "[\"/usr/lib/nagios/plugins/check_load\"]")
            .with_description("exit status 0 is healthy, 1 degraded, 3 unknown, any other failed")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        Ok(Self { command: context.read_command(&context.required_setting("command")?)? })
    }

    fn digest_text(&self) -> String {
        let Self { command } = self;
        digest::format_struct(
            "Command",
            &[("command", digest::format_list(command.iter().map(|word| digest::format_string(word))))],
        )
    }
}
