//! The feeder: a process that feeds a watchdog with a short time-out while the agent restarts, hangs or has no quorum. It gets the open device
//! as its standard input, never extends the deadline, and ends when that has passed.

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

/// The argument with which `palisade-agent` is the feeder.
pub(crate) const FEEDER_ARGUMENT: &str = "feed-watchdog";
const UNIT: &str = "palisade-watchdog.service";
/// Four times in the shortest time-out.
const INTERVAL_MS: u64 = 250;
/// The last feed is planned so long before the deadline, because a process wakes up a little late.
const BEFORE_DEADLINE_MS: u64 = 10;

pub(crate) fn main() -> ExitCode {
    // Only for `ps`.
    let _ = nix::sys::prctl::set_name(c"palisade-feeder");
    realtime::apply_to_small_process().iter().for_each(|missing| eprintln!("{missing}"));
    feed().map_or_else(
        |error| {
            eprintln!("cannot feed the watchdog: {error}");
            ExitCode::FAILURE
        },
        |()| ExitCode::SUCCESS,
    )
}

fn feed() -> io::Result<()> {
    let device = KernelWatchdog(File::from(io::stdin().as_fd().try_clone_to_owned()?));
    let (file, mut clock) = (DeadlineFile::open(Path::new(deadline::FILE))?, EngineClock::new());
    file.become_feeder()?;
    while let Some(deadline) = file.feed_unless_expired(|| clock.now(), || device.keep_alive())? {
        let left = deadline.feed_until.since(clock.now()).0.saturating_sub(BEFORE_DEADLINE_MS);
        let interval = deadline.short_timeout.map_or(INTERVAL_MS, |timeout| timeout.0 / 4);
        wait::pause(Duration::from_millis(if left == 0 { interval } else { left.min(interval) }));
    }
    Ok(())
}

/// Starts the feeder. Under systemd it gets a unit of its own, because all children of the agent end with the agent.
pub(crate) async fn start(device: OwnedFd) -> Result<(), String> {
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    // The name of a replaced program ends with "(deleted)".
    let program = own.with_file_name("palisade-agent").display().to_string();
    if sd_notify::booted().unwrap_or(false) {
        let argv = [program, FEEDER_ARGUMENT.to_owned()];
        let job =
            async { SystemdManager::connect().await?.run_watchdog_feeder(UNIT, &argv, device.as_fd()).await };
        return match job.await.map_err(|error| error.to_string())? {
            SystemdJobResult::Done => Ok(()),
            failed @ (SystemdJobResult::Failed | SystemdJobResult::Other(_)) => {
                Err(format!("systemd could not start {UNIT}: {}", failed.name()))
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

/// The feeder's open device, for a new agent on a host without systemd. A watchdog cannot be opened twice.
pub(crate) fn duplicate_feeder_device(feeder: Pid) -> io::Result<OwnedFd> {
    let owned = |result: libc::c_long| {
        let fd = Errno::result(result)?.try_into().map_err(io::Error::other)?;
        // SAFETY: both system calls return a new descriptor.
        io::Result::Ok(unsafe { OwnedFd::from_raw_fd(fd) })
    };
    // SAFETY: they take only numbers.
    let process = owned(unsafe { libc::syscall(libc::SYS_pidfd_open, feeder.as_raw(), 0) })?;
    // SAFETY: as above.
    owned(unsafe { libc::syscall(libc::SYS_pidfd_getfd, process.as_raw_fd(), libc::STDIN_FILENO, 0) })
}
