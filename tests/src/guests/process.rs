//! Runs a process in a rack's network namespace. The process gets its own cgroup, so that it can be frozen,
//! and killed together with its children when it is dropped.
//!
//! A [`Rack`] is the isolated environment of one test's virtual machines (*guests*), with its own network
//! namespace.

use std::fs::{self, File};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::Rack;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;
use crate::lab::wait;

/// The CPU time after which the kernel kills the process, in case the test dies without cleaning up.
const CPU_LIMIT_S: u32 = 7200;
/// The kernel freezes a process within milliseconds.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);

/// A running process.
#[derive(Debug)]
pub(super) struct RackProcess {
    child: Child,
    cgroup: PathBuf,
    log: PathBuf,
}

impl RackProcess {
    /// Starts a program in `dir`, with its output in `dir/PROGRAM.log`. `name` must be unique in the rack.
    pub(super) fn start(
        rack: &Rack,
        name: &str,
        dir: &Path,
        program: &str,
        arguments: &[String],
    ) -> Result<Self> {
        let cgroup = rack.cgroup(name)?;
        shell::make_dir(&cgroup)?;
        let log = dir.join(format!("{program}.log"));
        let log_file = File::create(&log).context(log.display())?;
        // With autogroup scheduling, the kernel divides CPU time between sessions, so `setsid` gives each
        // process its own share. Otherwise all machines of a cluster would split one share, and miss their
        // heartbeats.
        let child = Command::new("setsid")
            .args(["nsenter", &rack.nsenter_argument(), "sh", "-c"])
            .args(["echo 0 > \"$1/cgroup.procs\" && ulimit -t \"$2\" && shift 2 && exec \"$@\"", "sh"])
            .arg(&cgroup)
            .args([&CPU_LIMIT_S.to_string(), program])
            .args(arguments)
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(log_file.try_clone().context(log.display())?)
            .stderr(log_file)
            .spawn()
            .context(program)?;
        Ok(Self { child, cgroup, log })
    }

    pub(super) fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Whether the process's network namespace has a bound UDP socket or a listening TCP socket at this
    /// address.
    pub(super) fn is_port_open(&self, protocol: &str, socket: SocketAddrV4) -> bool {
        let state = if protocol == "udp" { "07" } else { "0A" };
        let address = u32::from_le_bytes(socket.ip().octets());
        let entry = format!("{address:08X}:{:04X} 00000000:0000 {state}", socket.port());
        let table = fs::read_to_string(format!("/proc/{}/net/{protocol}", self.child.id()));
        table.is_ok_and(|table| table.contains(&entry))
    }

    /// Returns an error that includes the program's output.
    pub(super) fn error_with_output(&self, error: impl std::fmt::Display) -> LabError {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let hint = if log.contains("Unknown driver 'iscsi'") { " (install qemu-block-extra)" } else { "" };
        LabError::new(format!("{error} {}{hint}", log.trim()).trim_end())
    }

    pub(super) fn set_frozen(&self, frozen: bool) -> Result<()> {
        let state = u8::from(frozen).to_string();
        fs::write(self.cgroup.join("cgroup.freeze"), &state).context("cgroup.freeze")?;
        let expected = format!("frozen {state}");
        let has_changed = wait::poll_quickly(wait::deadline(FREEZE_TIMEOUT), || {
            fs::read_to_string(self.cgroup.join("cgroup.events"))
                .is_ok_and(|events| events.contains(&expected))
        });
        if has_changed {
            Ok(())
        } else {
            Err(LabError::new(format!("{}: not {expected}", self.cgroup.display())))
        }
    }
}

impl Drop for RackProcess {
    fn drop(&mut self) {
        let _ = fs::write(self.cgroup.join("cgroup.kill"), "1");
        let _ = self.child.wait();
    }
}
