//! Isolates child processes: gives them a clean environment, and kills their process group when it is no
//! longer needed. The agent's asynchronous runners for workloads and fence devices use this, so nothing
//! blocks.

use std::process::Command;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Makes `command` run in `/`, with only a standard `PATH` and `LANG=C` in its environment.
pub fn reset_environment(command: &mut Command) {
    command.env_clear().env("PATH", PATH).env("LANG", "C").current_dir("/");
}

/// Kills a process group with SIGKILL when it is dropped, unless it has been disarmed.
///
/// Disarm the guard as soon as the group's leader has been reaped, because the kernel may then give its
/// ID to another process.
#[derive(Debug)]
#[must_use]
pub struct ProcessGroupGuard(Option<Pid>);

impl ProcessGroupGuard {
    /// Guards the group that the process `leader` leads. With `None`, the guard does nothing.
    pub fn new(leader: Option<u32>) -> Self {
        Self(leader.and_then(|id| i32::try_from(id).ok()).map(Pid::from_raw))
    }

    /// Lets the processes of the group keep running.
    pub fn disarm(&mut self) {
        self.0 = None;
    }

    /// Kills the group now.
    pub fn kill(self) {
        drop(self);
    }
}

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // An error means that the group is already gone.
            let _ = killpg(group, Signal::SIGKILL);
        }
    }
}
