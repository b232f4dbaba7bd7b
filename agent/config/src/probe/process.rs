//! `process`: at least one process has a name.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeLevel, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// The longest name of a process that the kernel keeps (`TASK_COMM_LEN` less its end).
const COMM_MAX: usize = 15;

/// At least one process has this name (`/proc/PID/comm`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// At most 15 bytes: what the kernel keeps.
    pub name: String,
}

impl ProbeDefinition for Process {
    const NAME: &'static str = "process";
    const SETTINGS: &'static [Setting] = &[Setting::required("process", "1 to 15 bytes", "\"mysqld\"")
        .with_description("the name of a process that must be running")];

    fn from_raw(at: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let process: SpannedText = at.required_setting("process")?;
        let name = process.get_ref();
        if name.is_empty() || name.len() > COMM_MAX || name.contains(char::is_control) {
            let what = format!("`{}` is not a valid process name", printable(name));
            let help = "write the output of `cat /proc/PID/comm`: 1 to 15 bytes";
            return Err(at.error(process.span(), what, help));
        }
        Ok(Self { name: name.clone() })
    }

    fn level(&self) -> ProbeLevel {
        ProbeLevel::Liveness
    }

    fn digest_text(&self) -> String {
        let Self { name } = self;
        digest::format_struct("Process", &[("name", digest::format_string(name))])
    }
}
