//! Confines programs that work on data restored from a backup, so that they cannot change anything else on
//! the host.
//!
//! The kernel enforces this with namespaces. A confined program sees every file system read-only except for
//! its own folders, and has only a private loopback network. The host's sockets, devices and processes are
//! out of its reach, and it lacks the capabilities to change that.
//!
//! `palisade-jobs sandbox` sets up the namespaces (see `inside`), starts the program, and exits with the
//! program's status.

mod inside;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use serde::{Deserialize, Serialize};

/// The first argument of `palisade-jobs`, which is followed by a [`Sandbox`] as JSON, the program and its
/// arguments.
const SUBCOMMAND: &str = "sandbox";
/// The exit status if the program was not started.
const NOT_STARTED_EXIT_CODE: u8 = 125;

/// What a confined program is allowed to access.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Sandbox {
    /// The program's working directory, which is writable.
    #[serde(rename = "own")]
    work_folder: PathBuf,
    /// More writable folders, as pairs of the path on the host and the path in the sandbox.
    #[serde(rename = "shown")]
    bind_mounts: Vec<(PathBuf, PathBuf)>,
    /// The devices that the program may use, in addition to harmless ones such as /dev/null.
    devices: Vec<PathBuf>,
    /// The user and group IDs that the program runs with, or `None` for root.
    user: Option<(u32, u32)>,
    /// Whether the program may take capabilities away from its children.
    #[serde(rename = "drops_capabilities")]
    may_drop_capabilities: bool,
}

impl Sandbox {
    /// Creates a sandbox in which only `work_folder` is writable.
    pub(crate) fn new(work_folder: &Path) -> Self {
        Self {
            work_folder: work_folder.to_owned(),
            bind_mounts: Vec::new(),
            devices: Vec::new(),
            user: None,
            may_drop_capabilities: false,
        }
    }

    /// Bind-mounts `folder` at `mount_point`, in place of what the host has there. Sockets in the folder stay
    /// reachable.
    #[must_use]
    pub(crate) fn with_bind_mount(mut self, folder: &Path, mount_point: &Path) -> Self {
        self.bind_mounts.push((folder.to_owned(), mount_point.to_owned()));
        self
    }

    /// Lets the program use this device, if the host has it.
    #[must_use]
    pub(crate) fn with_device(mut self, device: &Path) -> Self {
        self.devices.push(device.to_owned());
        self
    }

    /// Runs the program as this user and group, without other groups.
    #[must_use]
    pub(crate) fn for_user(self, user: u32, group: u32) -> Self {
        Self { user: Some((user, group)), ..self }
    }

    /// Lets the program keep `CAP_SETPCAP`, which libvirt needs to start QEMU. This cannot restore a
    /// capability that the sandbox has dropped.
    #[must_use]
    pub(crate) fn with_setpcap(self) -> Self {
        Self { may_drop_capabilities: true, ..self }
    }

    /// Returns a command that runs `program` in the sandbox. Only its path, its arguments and its explicitly
    /// set environment variables are carried over.
    ///
    /// A signal to the process group reaches the program. When the program exits, all processes that it has
    /// started are killed.
    pub(crate) fn wrap_command(&self, program: &Command) -> Result<Command, String> {
        let mut command = Command::new(crate::start::program_path().map_err(|error| error.to_string())?);
        command.arg(SUBCOMMAND).arg(serde_json::to_string(self).map_err(|error| error.to_string())?);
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
    if arguments.next()? != SUBCOMMAND {
        return None;
    }
    let sandbox: Sandbox = serde_json::from_str(arguments.next()?.to_str()?).ok()?;
    let argv: Vec<_> = arguments.collect();
    let exit_code = match inside::run(&sandbox, &argv) {
        Ok(exit_code) => exit_code,
        Err(error) => {
            eprintln!(
                "the program was not started, because its sandbox cannot be created: {error}. A sandbox needs root, and Linux 5.12 or newer"
            );
            NOT_STARTED_EXIT_CODE
        }
    };
    Some(ExitCode::from(exit_code))
}
