//! The probe kind `process`, which checks that a process with a given name is running.

use super::{CheckContext, ConfigError, ProbeDefinition, ProbeLevel, Setting, digest};
use crate::config_reader::{SpannedText, printable};

/// The longest process name that the kernel stores: `TASK_COMM_LEN` without the terminating NUL.
const COMM_MAX: usize = 15;

/// Checks that at least one process has the given name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// The name as it appears in `/proc/PID/comm`: at most 15 bytes.
    pub name: String,
}

impl ProbeDefinition for Process {
    const NAME: &'static str = "process";
    const SETTINGS: &'static [Setting] = &[Setting::required("process", "1 to 15 bytes", "\"mysqld\"")
        .with_description("a process that must be running")];

    fn from_raw(context: &CheckContext<'_>) -> Result<Self, ConfigError> {
        let process: SpannedText = context.required_setting("process")?;
        let name = process.get_ref();
        if name.is_empty() || name.len() > COMM_MAX || name.contains(char::is_control) {
            let message = format!("`{}` is not a valid process name", printable(name));
            let help = "write the output of `cat /proc/PID/comm`: 1 to 15 bytes";
            return Err(context.error(process.span(), message, help));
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
