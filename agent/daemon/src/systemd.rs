//! The agent's side of its own systemd service.
//!
//! This module reports readiness and status (see sd_notify(3)), feeds the service watchdog, has systemd store
//! file descriptors across restarts, and finds out whether the agent is being stopped or restarted. If the
//! agent was not started by systemd, the notifications do nothing.
//!
//! A tag such as SAFE-5, or the test prefix `safe_5`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::fmt::{self, Write as _};
use std::io::{self, IoSlice};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use sd_notify::NotifyState;

use crate::bus::{BusError, SystemdJobType, SystemdManager};

/// Set if `READY=1` could not be sent. systemd is still waiting for it, so it is repeated with the next
/// watchdog notification.
static IS_READY_PENDING: AtomicBool = AtomicBool::new(false);
/// The time allowed for asking systemd whether a shutdown is a restart.
const STOP_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// The reason why the agent was asked to exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopKind {
    /// The service is being stopped, the host is shutting down, or the reason is unknown.
    Stop,
    /// systemd will start the agent again at once.
    Restart,
}

/// Reports that the agent is ready, after its start or after a reload.
pub(crate) fn notify_ready(status: &str) {
    let was_sent = notify(&[NotifyState::Ready, NotifyState::Status(status)]);
    IS_READY_PENDING.store(!was_sent, Relaxed);
}

/// Sets the line that `systemctl status` shows.
pub(crate) fn notify_status(status: &str) {
    notify(&[NotifyState::Status(status)]);
}

/// Reports that a reload has begun. Call [`notify_ready`] when it has finished.
pub(crate) fn notify_reloading() {
    match NotifyState::monotonic_usec_now() {
        Ok(now) => drop(notify(&[NotifyState::Reloading, now])),
        Err(error) => tracing::warn!(%error, "cannot tell systemd about the reload"),
    }
}

/// Reports that the agent is shutting down.
pub(crate) fn notify_stopping(status: &str) {
    notify(&[NotifyState::Stopping, NotifyState::Status(status)]);
}

/// Asks systemd to wait at least `extension` from now for the agent to exit.
pub(crate) fn extend_stop_timeout(extension: Duration) {
    notify(&[NotifyState::ExtendTimeoutUsec(u32::try_from(extension.as_micros()).unwrap_or(u32::MAX))]);
}

/// Feeds the service watchdog (`WatchdogSec=`). Call this every [`watchdog_interval`].
pub(crate) fn feed_watchdog() {
    if IS_READY_PENDING.load(Relaxed) {
        let was_sent = notify(&[NotifyState::Ready, NotifyState::Watchdog]);
        IS_READY_PENDING.store(!was_sent, Relaxed);
    } else {
        notify(&[NotifyState::Watchdog]);
    }
}

/// Returns how often to call [`feed_watchdog`], or `None` if the watchdog is disabled. This is a fifth of the
/// timeout, so that the agent survives a stall of almost the whole timeout.
pub(crate) fn watchdog_interval() -> Option<Duration> {
    sd_notify::watchdog_enabled().map(|timeout| timeout / 5)
}

/// Sends a notification. Returns false if systemd expects notifications but has not received this one.
fn notify(states: &[NotifyState<'_>]) -> bool {
    let sent = send(states, &[]);
    if let Err(error) = &sent {
        tracing::warn!(%error, "cannot report the agent's state to systemd");
    }
    sent.is_ok()
}

/// Asks systemd to keep `fd` under `name` for the next agent process. `FDPOLL=0` keeps systemd from closing
/// the descriptor if polling it reports a hang-up or an error.
pub(crate) fn store_fd(fd: BorrowedFd<'_>, name: &str) -> io::Result<()> {
    send(&[NotifyState::FdStore, NotifyState::FdName(name), NotifyState::Custom("FDPOLL=0")], &[fd])
}

/// Asks systemd to close the descriptors that it keeps under `name`.
pub(crate) fn remove_stored_fd(name: &str) -> io::Result<()> {
    send(&[NotifyState::FdStoreRemove, NotifyState::FdName(name)], &[])
}

fn send(states: &[NotifyState<'_>], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    std::env::var_os("NOTIFY_SOCKET").map_or(Ok(()), |socket| send_to(Path::new(&socket), states, fds))
}

/// Sends a notification without blocking.
///
/// SAFE-5: the agent's main loop must never wait. The `sd_notify` crate would block once the queue of a
/// frozen or busy PID 1 is full.
fn send_to(socket: &Path, states: &[NotifyState<'_>], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut text = String::new();
    for state in states {
        writeln!(text, "{state}").map_err(io::Error::other)?;
    }
    let systemd = UnixDatagram::unbound()?;
    systemd.connect(socket)?;
    let fds: Vec<_> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&fds)];
    let rights = if fds.is_empty() { &[] } else { rights.as_slice() };
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
    sendmsg::<()>(systemd.as_raw_fd(), &[IoSlice::new(text.as_bytes())], rights, flags, None)?;
    Ok(())
}

/// The file descriptors that systemd has passed to this process, with their names.
#[derive(Debug, Default)]
pub(crate) struct PassedFds(Vec<(String, OwnedFd)>);

impl PassedFds {
    /// Takes ownership of the passed descriptors.
    ///
    /// # Safety
    /// This must be called at most once per process, before anything else opens or owns a descriptor from 3
    /// upwards.
    pub(crate) unsafe fn take() -> io::Result<Self> {
        let passed = sd_notify::listen_fds_with_names()?;
        // SAFETY: systemd has opened these for this process, as `LISTEN_PID` confirms. The caller guarantees
        // that nothing else owns them.
        let owned = passed.map(|(fd, name)| (name, unsafe { OwnedFd::from_raw_fd(fd) }));
        Ok(Self(owned.collect()))
    }

    /// Takes the first descriptor with this name, and closes any others. systemd can hold two for the same
    /// open device if the agent has crashed between storing one and removing the other.
    pub(crate) fn take_by_name(&mut self, name: &str) -> Option<OwnedFd> {
        let (matching, rest) =
            std::mem::take(&mut self.0).into_iter().partition::<Vec<_>, _>(|(fd_name, _)| fd_name == name);
        self.0 = rest;
        matching.into_iter().next().map(|(_, fd)| fd)
    }
}

/// Whether systemd started this process as a service.
pub(crate) fn is_running_as_service() -> bool {
    std::env::var_os("INVOCATION_ID").is_some() && std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Finds out why the agent was asked to exit, from the job that systemd has queued for its unit. If systemd
/// does not answer in time, a stop is assumed. That is always safe: at worst, the workloads are moved to
/// other hosts needlessly.
pub(crate) async fn query_stop_kind() -> StopKind {
    if !is_running_as_service() {
        return StopKind::Stop;
    }
    match tokio::time::timeout(STOP_QUERY_TIMEOUT, queued_job_of_own_unit()).await {
        Ok(Ok(Some(SystemdJobType::Restart))) => StopKind::Restart,
        Ok(Ok(job)) => {
            tracing::debug!(
                ?job,
                "systemd has not queued a restart of the agent's unit, so the agent is stopping"
            );
            StopKind::Stop
        }
        Ok(Err(error)) => {
            tracing::warn!(%error, "cannot ask systemd whether the agent is being stopped or restarted. The agent assumes a stop, so its workloads move to other hosts");
            StopKind::Stop
        }
        Err(_) => {
            tracing::warn!(
                "systemd did not say whether the agent is being stopped or restarted. The agent assumes a stop, so its workloads move to other hosts"
            );
            StopKind::Stop
        }
    }
}

async fn queued_job_of_own_unit() -> Result<Option<SystemdJobType>, BusError> {
    let systemd = SystemdManager::connect().await?;
    let unit = systemd.unit_of_process(std::process::id()).await?;
    systemd.queued_job(&unit).await
}

impl fmt::Display for StopKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Stop => "stop",
            Self::Restart => "restart",
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::{Read, Write};
    use std::os::fd::AsFd;
    use std::process::Command;

    use super::*;
    use crate::testing::{TempDir, run_async};

    #[test]
    fn outside_a_service_notifications_are_ignored_and_a_stop_is_assumed() {
        notify_ready("serving");
        notify_status("serving");
        notify_stopping("leaving");
        assert_eq!(watchdog_interval(), None);
        assert_eq!(run_async(query_stop_kind()), StopKind::Stop);
    }

    #[test]
    fn safe_5_notifying_does_not_block_when_the_queue_of_systemd_is_full() {
        let dir = TempDir::new();
        let path = dir.path().join("notify");
        let systemd = UnixDatagram::bind(&path).unwrap();
        let (pipe_reader, _pipe_writer) = std::io::pipe().unwrap();
        // Nothing reads the socket, so its queue fills up. Sending must then fail instead of blocking.
        let full = (0..100_000).find_map(|_| send_to(&path, &[NotifyState::Watchdog], &[]).err());
        assert_eq!(full.expect("the socket's queue never filled up").kind(), io::ErrorKind::WouldBlock);
        let full = send_to(&path, &[NotifyState::FdStore], &[pipe_reader.as_fd()]);
        assert_eq!(full.unwrap_err().kind(), io::ErrorKind::WouldBlock);
        let mut buffer = [0; 64];
        let len = systemd.recv(&mut buffer).unwrap();
        assert_eq!(buffer.get(..len).unwrap(), b"WATCHDOG=1\n");
        send_to(&path, &[NotifyState::Status("again")], &[]).unwrap();
    }

    const UNIT: &str = "palisade-test-notify.service";
    const REPORT_PATH: &str = "/run/palisade-test-notify";

    fn systemctl(arguments: &[&str]) -> String {
        let output = Command::new("systemctl").args(arguments).output().expect("cannot run systemctl");
        assert!(output.status.success(), "systemctl {arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The service must report readiness, keep its stored descriptor, and distinguish a restart from a stop.
    #[test]
    #[ignore = "needs systemd as PID 1"]
    fn on_systemd_a_service_starts_restarts_and_stops() {
        let program = std::env::current_exe().unwrap();
        let arguments = "--ignored --exact --nocapture systemd::tests::on_systemd_service_process";
        let text = format!(
            "[Service]\nType=notify\nWatchdogSec=30\nFileDescriptorStoreMax=2\nEnvironment=PALISADE_TEST_SERVICE=1\nExecStart={} {arguments}\n",
            program.display()
        );
        fs::write(format!("/etc/systemd/system/{UNIT}"), text).unwrap();
        drop(palisade_testing::remove_file(REPORT_PATH));
        systemctl(&["daemon-reload"]);
        // This blocks until the service has reported that it is ready.
        systemctl(&["start", UNIT]);
        assert_eq!(systemctl(&["show", "-P", "StatusText", UNIT]).trim(), "serving");
        systemctl(&["restart", UNIT]);
        systemctl(&["stop", UNIT]);
        let report = fs::read_to_string(REPORT_PATH).unwrap();
        let expected = "kept: none\nwatchdog: 6s\nend: restart\nkept: hello\nwatchdog: 6s\nend: stop\n";
        assert_eq!(report, expected);
    }

    /// The process that the test above runs as a service. It appends its observations to `REPORT_PATH`.
    #[test]
    #[ignore = "the service of the test above"]
    fn on_systemd_service_process() {
        if std::env::var_os("PALISADE_TEST_SERVICE").is_none() {
            return;
        }
        let mut report = fs::OpenOptions::new().create(true).append(true).open(REPORT_PATH).unwrap();
        // SAFETY: the descriptors from systemd start at 3, and the test harness has not taken ownership of
        // them.
        let mut passed = unsafe { PassedFds::take() }.unwrap();
        match passed.take_by_name("pipe") {
            Some(fd) => {
                let mut text = [0; 5];
                fs::File::from(fd).read_exact(&mut text).unwrap();
                writeln!(report, "kept: {}", String::from_utf8_lossy(&text)).unwrap();
            }
            None => writeln!(report, "kept: none").unwrap(),
        }
        writeln!(report, "watchdog: {:?}", watchdog_interval().unwrap()).unwrap();
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"hello").unwrap();
        store_fd(reader.as_fd(), "pipe").unwrap();
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().unwrap().block_on(async {
            let terminate = tokio::signal::unix::SignalKind::terminate();
            let mut terminated = tokio::signal::unix::signal(terminate).unwrap();
            notify_ready("serving");
            feed_watchdog();
            terminated.recv().await;
            notify_stopping("ending");
            writeln!(report, "end: {}", query_stop_kind().await).unwrap();
        });
    }
}
