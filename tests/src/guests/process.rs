//! A process of a rack: in a cgroup of its own, killed with all that it started when it is dropped.

use std::fs::{self, File};
use std::net::SocketAddrV4;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::Rack;
use crate::lab::error::{Context, LabError, Result};
use crate::lab::shell;
use crate::lab::wait;

/// It ends when it has computed for so long, whatever happens to us; a guest's init has such a limit in its own time.
const LIFE_LIMIT_S: u32 = 7200;
/// The kernel freezes a process within milliseconds.
const FREEZE_LIMIT: Duration = Duration::from_secs(5);

/// A running process.
#[derive(Debug)]
pub(super) struct RackProcess {
    child: Child,
    cgroup: PathBuf,
    log: PathBuf,
}

impl RackProcess {
    /// Starts a program in `dir`, with its words in `dir/PROGRAM.log`. `name` is its own in the rack.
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
        let words = File::create(&log).context(log.display())?;
        // In a session of its own it has its own share of the processors where the kernel divides them by session (autogroup), as
        // each host of the lab has. Otherwise the machines of a cluster would get one share together, and miss their heartbeats.
        let child = Command::new("setsid")
            .args(["nsenter", &rack.nsenter_argument(), "sh", "-c"])
            .args(["echo 0 > \"$1/cgroup.procs\" && ulimit -t \"$2\" && shift 2 && exec \"$@\"", "sh"])
            .arg(&cgroup)
            .args([&LIFE_LIMIT_S.to_string(), program])
            .args(arguments)
            .current_dir(dir)
            .stdin(Stdio::null())
            .stdout(words.try_clone().context(log.display())?)
            .stderr(words)
            .spawn()
            .context(program)?;
        Ok(Self { child, cgroup, log })
    }

    pub(super) fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }

    /// Whether this port of its network is open: UDP that is bound, or TCP that listens.
    pub(super) fn is_port_open(&self, protocol: &str, at: SocketAddrV4) -> bool {
        let state = if protocol == "udp" { "07" } else { "0A" };
        let address = u32::from_le_bytes(at.ip().octets());
        let entry = format!("{address:08X}:{:04X} 00000000:0000 {state}", at.port());
        let table = fs::read_to_string(format!("/proc/{}/net/{protocol}", self.child.id()));
        table.is_ok_and(|table| table.contains(&entry))
    }

    /// A trouble with what the program said.
    pub(super) fn error_with_output(&self, trouble: impl std::fmt::Display) -> LabError {
        let log = fs::read_to_string(&self.log).unwrap_or_default();
        let way_out = if log.contains("Unknown driver 'iscsi'") { " (install qemu-block-extra)" } else { "" };
        LabError::new(format!("{trouble} {}{way_out}", log.trim()).trim_end())
    }

    pub(super) fn set_frozen(&self, frozen: bool) -> Result<()> {
        let state = u8::from(frozen).to_string();
        fs::write(self.cgroup.join("cgroup.freeze"), &state).context("cgroup.freeze")?;
        let want = format!("frozen {state}");
        let so = wait::poll_quickly(wait::deadline(FREEZE_LIMIT), || {
            fs::read_to_string(self.cgroup.join("cgroup.events")).is_ok_and(|events| events.contains(&want))
        });
        if so { Ok(()) } else { Err(LabError::new(format!("{}: not {want}", self.cgroup.display()))) }
    }
}

impl Drop for RackProcess {
    fn drop(&mut self) {
        let _ = fs::write(self.cgroup.join("cgroup.kill"), "1");
        let _ = self.child.wait();
    }
}
