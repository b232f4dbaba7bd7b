//! The *feeder*, a small process that feeds a hardware watchdog with a short timeout.
//!
//! Without the feeder, a short timeout would reset the host whenever the agent restarts, stalls or loses
//! quorum for a moment. The feeder bridges such interruptions, but only until the deadline that the agent has
//! last set (see [`deadline`]). It never extends that deadline, and exits when it has passed. The open device
//! is the feeder's standard input.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::unistd::Pid;
use palisade_os::wait;

use super::deadline::{self, DeadlineFile};
use super::{KernelWatchdog, WatchdogDevice};
use crate::bus::{SystemdJobResult, SystemdManager};
use crate::realtime;
use crate::run::clock::EngineClock;

/// The command-line argument that makes `palisade-agent` run as the feeder.
pub(crate) const FEEDER_ARGUMENT: &str = "feed-watchdog";
const FEEDER_UNIT: &str = "palisade-watchdog.service";
/// How often the deadline is checked before the agent has switched the device to a short timeout. This is a
/// quarter of the shortest timeout that the agent might set.
const IDLE_INTERVAL_MS: u64 = 250;
/// The last feed is scheduled this long before the deadline, because a process wakes up slightly late.
const WAKE_UP_MARGIN_MS: u64 = 10;
const FEEDS_PER_TIMEOUT: u64 = 4;

pub(crate) fn main() -> ExitCode {
    // The name only serves to identify the process in `ps`, so an error does not matter.
    let _ = nix::sys::prctl::set_name(c"palisade-feeder");
    for warning in &realtime::apply_to_small_process() {
        eprintln!("{warning}");
    }

    match feed_until_deadline() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot feed the watchdog: {error}");
            ExitCode::FAILURE
        }
    }
}

fn feed_until_deadline() -> io::Result<()> {
    let device = KernelWatchdog(File::from(io::stdin().as_fd().try_clone_to_owned()?));
    let deadline_file = DeadlineFile::open(Path::new(deadline::FILE))?;
    let mut clock = EngineClock::new();
    deadline_file.become_feeder()?;

    while let Some(deadline) = deadline_file.feed_unless_expired(|| clock.now(), || device.keep_alive())? {
        let remaining_ms = deadline.feed_until.since(clock.now()).0.saturating_sub(WAKE_UP_MARGIN_MS);
        let interval_ms =
            deadline.short_timeout.map_or(IDLE_INTERVAL_MS, |timeout| timeout.0 / FEEDS_PER_TIMEOUT);
        let pause_ms = if remaining_ms == 0 { interval_ms } else { remaining_ms.min(interval_ms) };
        wait::pause(Duration::from_millis(pause_ms));
    }
    Ok(())
}

/// Starts the feeder. Under systemd it gets a unit of its own, because all children of the agent end with the
/// agent.
pub(crate) async fn start(device: OwnedFd) -> Result<(), String> {
    let executable = std::env::current_exe().map_err(|error| error.to_string())?;
    // After an upgrade has replaced the executable, its path ends with "(deleted)", so set the name
    // explicitly.
    let program = executable.with_file_name("palisade-agent").display().to_string();

    if sd_notify::booted().unwrap_or(false) {
        let argv = [program, FEEDER_ARGUMENT.to_owned()];
        let job = async {
            SystemdManager::connect().await?.run_watchdog_feeder(FEEDER_UNIT, &argv, device.as_fd()).await
        };
        return match job.await.map_err(|error| error.to_string())? {
            SystemdJobResult::Done => Ok(()),
            failed @ (SystemdJobResult::Failed | SystemdJobResult::Other(_)) => {
                Err(format!("systemd could not start {FEEDER_UNIT}: {}", failed.name()))
            }
        };
    }

    let mut feeder = tokio::process::Command::new(&program);
    feeder
        .arg(FEEDER_ARGUMENT)
        .env_clear()
        .stdin(device)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    // tokio reaps a child whose handle was dropped.
    feeder.spawn().map(drop).map_err(|error| format!("{program}: {error}"))
}

/// Duplicates the feeder's descriptor of the device. A restarted agent needs this on a host without systemd,
/// because a watchdog cannot be opened twice.
pub(crate) fn duplicate_feeder_device(feeder: Pid) -> io::Result<OwnedFd> {
    let to_owned_fd = |result: libc::c_long| {
        let fd = Errno::result(result)?.try_into().map_err(io::Error::other)?;
        // SAFETY: both system calls return a new descriptor.
        io::Result::Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    };
    // SAFETY: `pidfd_open` takes only integer arguments.
    let pidfd = to_owned_fd(unsafe { libc::syscall(libc::SYS_pidfd_open, feeder.as_raw(), 0) })?;
    // SAFETY: `pidfd_getfd` takes only integer arguments.
    to_owned_fd(unsafe { libc::syscall(libc::SYS_pidfd_getfd, pidfd.as_raw_fd(), libc::STDIN_FILENO, 0) })
}
