//! `process`: at least one process has a name.

use super::{At, ConfigError, Kind, Level, Setting, digest};
use crate::source::{Text, shown};

/// The longest name of a process that the kernel keeps (`TASK_COMM_LEN` less its end).
const COMM_MAX: usize = 15;

/// At least one process has this name (`/proc/PID/comm`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Process {
    /// At most 15 bytes: what the kernel keeps.
    pub name: String,
}

impl Kind for Process {
    const NAME: &'static str = "process";
    const SETTINGS: &'static [Setting] = &[Setting::needed("process", "1 to 15 bytes", "\"mysqld\"")
        .means("the name of a process that must be running")];

    fn check(at: &At<'_>) -> Result<Self, ConfigError> {
        let process: Text = at.needed("process")?;
        let name = process.get_ref();
        if name.is_empty() || name.len() > COMM_MAX || name.contains(char::is_control) {
            let what = format!("`{}` is not a valid process name", shown(name));
            let help = "write the output of `cat /proc/PID/comm`: 1 to 15 bytes";
            return Err(at.error(process.span(), what, help));
        }
        Ok(Self { name: name.clone() })
    }

    fn level(&self) -> Level {
        Level::L1
    }

    fn digest(&self) -> String {
        let Self { name } = self;
        digest::fields("Process", &[("name", digest::text(name))])
    }
}
