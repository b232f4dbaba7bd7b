//! Programs that work on a restored copy, and must not be able to change anything else. The kernel enforces it, by namespaces: such a program
//! sees every file system read-only apart from its own folders, has no network but a loopback of its own, reaches no socket, device or process
//! of the host, and lacks the capabilities to change that.
//!
//! `palisade-jobs sandbox` builds the namespaces (`inside`), starts the program, and ends with its exit status.

mod inside;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use serde::{Deserialize, Serialize};

/// The first argument of `palisade-jobs`, which is followed by a [`Sandbox`] as JSON, the program and its arguments.
const VERB: &str = "sandbox";
/// The exit status if the program was not started.
const NOT_STARTED: u8 = 125;

/// What a program may change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sandbox {
    /// The folder that it may write to, and in which it begins.
    #[serde(rename = "own")]
    work_folder: PathBuf,
    /// Further folders that it may write to, each with the path at which it sees that folder.
    #[serde(rename = "shown")]
    bind_mounts: Vec<(PathBuf, PathBuf)>,
    /// The devices that it may use, beside those without an effect, such as /dev/null.
    devices: Vec<PathBuf>,
    /// The user and the group that it runs as. `None`: root.
    user: Option<(u32, u32)>,
    /// Whether it may take capabilities away from its children.
    #[serde(rename = "drops_capabilities")]
    may_drop_capabilities: bool,
}

impl Sandbox {
    /// One in which only this folder can be written to.
    pub(crate) fn new(own: &Path) -> Self {
        Self {
            work_folder: own.to_owned(),
            bind_mounts: Vec::new(),
            devices: Vec::new(),
            user: None,
            may_drop_capabilities: false,
        }
    }

    /// The program sees a `folder` of the run at the path `at`, in place of what the host has there. Its sockets can be reached.
    #[must_use]
    pub(crate) fn with_bind_mount(mut self, folder: &Path, at: &Path) -> Self {
        self.bind_mounts.push((folder.to_owned(), at.to_owned()));
        self
    }

    /// The program may use this device, if the host has it.
    #[must_use]
    pub(crate) fn with_device(mut self, device: &Path) -> Self {
        self.devices.push(device.to_owned());
        self
    }

    /// The program runs as this user and group, without other groups.
    #[must_use]
    pub(crate) fn for_user(self, user: u32, group: u32) -> Self {
        Self { user: Some((user, group)), ..self }
    }

    /// The program keeps `SETPCAP`, without which libvirt starts no QEMU. It brings back no capability that the sandbox has dropped.
    #[must_use]
    pub(crate) fn with_setpcap(self) -> Self {
        Self { may_drop_capabilities: true, ..self }
    }

    /// The command that runs a program in the sandbox. Of `program`, only its arguments and the variables that were set count.
    ///
    /// A signal to the process group reaches the program. When the program ends, so do all processes that it has started.
    pub(crate) fn wrap_command(&self, program: &Command) -> Result<Command, String> {
        let mut command = Command::new(crate::start::program_path().map_err(|error| error.to_string())?);
        command.arg(VERB).arg(serde_json::to_string(self).map_err(|error| error.to_string())?);
        command.arg(program.get_program()).args(program.get_args()).env_clear();
        command.envs(["PATH", "LANG"].into_iter().filter_map(|name| Some((name, std::env::var_os(name)?))));
        command.env("TMPDIR", inside::TEMPORARY_FOLDER).env("HOME", inside::TEMPORARY_FOLDER);
        command.envs(program.get_envs().filter_map(|(name, value)| Some((name, value?))));
        Ok(command)
    }
}

/// Runs the program in its sandbox, if this process was started for that.
pub(crate) fn run_if_sandbox_process() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    arguments.next().filter(|verb| verb == VERB)?;
    let sandbox: Sandbox = serde_json::from_str(arguments.next()?.to_str()?).ok()?;
    Some(ExitCode::from(inside::run(&sandbox, &arguments.collect::<Vec<_>>()).unwrap_or_else(|why| {
        eprintln!("the program was not started, because its sandbox cannot be made: {why}. A sandbox needs root, and Linux 5.12 or newer");
        NOT_STARTED
    })))
}
