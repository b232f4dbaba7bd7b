//! Stops the local server with signals, which, unlike Debian's `pg_ctlcluster`, also works if the
//! configuration is invalid.
//!
//! A fast shutdown can be held up by replication clients, hung sessions and the archiver. Each of them gets a
//! limited time, because a switchover is waiting.

mod stalled_senders;

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_os::wait;
use palisade_postgres::{ControlState, PostmasterState, RunningServer};

use self::stalled_senders::{SenderProgress, SenderStallDetector};
use super::archive_gap;
use super::server::{LocalServer, REPLICATION_ROLE};

/// How often to check whether the server has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often to check which of its processes hold up the shutdown.
const BLOCKER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How long to wait for a stop, the same as `pg_ctl` does. The server continues to shut down afterwards.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A stopping server waits until every replication client has confirmed all WAL. Clients other than
/// Palisade's replicas are disconnected after this time.
const SUBSCRIBERS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a WAL sender to exit. It normally does so within milliseconds of the signal.
const SENDER_EXIT_TIMEOUT: Duration = Duration::from_millis(100);
/// A session that has not ended after this long is hung, for example on a file in an unreachable network
/// share.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the archiver if it writes to a Palisade backup. The next primary sends whatever is
/// missing.
const PALISADE_ARCHIVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for an administrator's own archiver, because no other server will archive the remaining
/// files.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(30);

/// What a stop does once only an administrator's archiver is still running.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ArchiverPolicy {
    /// Wait for the archiver, and stop it after a timeout.
    Wait,
    /// Return at once. This is safe, because the server can no longer accept writes.
    LeaveRunning,
}

impl LocalServer {
    /// Begins a fast shutdown (PostgreSQL's manual, "Shutting Down the Server"). Returns the server's process
    /// ID, or `None` if no server is running.
    pub(super) fn begin_stop(&self) -> Result<Option<Pid>, String> {
        let pid = self.postmaster()?.pid();
        Ok(pid.filter(|pid| kill(*pid, Signal::SIGINT) != Err(nix::errno::Errno::ESRCH)))
    }

    /// Ends all sessions and stops the server. Every standby that makes progress receives all writes first.
    pub(super) fn stop(&self) -> Result<(), String> {
        self.shut_down(ArchiverPolicy::Wait)
    }

    /// Like [`LocalServer::stop`], but also makes sure that the server comes back as a standby if an
    /// administrator starts it by hand.
    pub(super) fn stop_primary(&self, archiver: ArchiverPolicy) -> Result<(), String> {
        // A server whose role is unknown must also come back as a standby.
        let was_primary = self.accepts_writes().unwrap_or(true);
        self.shut_down(archiver)?;
        // Creating `standby.signal` fails on a full disk. Without that file, a server that is still archiving
        // would be reported as a primary, so stop it completely. The next start creates the file.
        if was_primary && self.make_standby().is_err() {
            return self.stop();
        }
        Ok(())
    }

    /// Stops a server that is only archiving. Its last checkpoint is written, so this immediate shutdown
    /// needs no recovery.
    pub(super) fn stop_archiver(&self) {
        if let Some(pid) = self.pid() {
            // The server may already have exited.
            let _ = kill(pid, Signal::SIGQUIT);
        }
    }

    /// Ends all sessions, and stops the server as in a crash if one of them hangs.
    ///
    /// The sessions end during a smart shutdown, in which the server still flushes and sends its WAL. A fast
    /// shutdown stops the WAL writer at once, so the last asynchronous commits would be lost in that crash.
    fn end_sessions(&self) -> Result<(), String> {
        let Some(server) = self.postmaster()?.pid() else { return Ok(()) };
        // Each of these processes may already have exited.
        let _ = kill(server, Signal::SIGTERM);
        let have_ended = wait::until_true(SESSIONS_TIMEOUT, POLL_INTERVAL, || {
            let mut has_sessions = false;
            for (pid, title) in RunningServer::process_titles(&self.data_folder) {
                if is_session(&title) {
                    has_sessions = true;
                    let _ = kill(pid, Signal::SIGTERM);
                }
            }
            !has_sessions
        });
        if !have_ended {
            let _ = kill(server, Signal::SIGQUIT);
        }
        Ok(())
    }

    fn shut_down(&self, archiver: ArchiverPolicy) -> Result<(), String> {
        self.end_sessions()?;
        if self.begin_stop()?.is_none() {
            return self.kill_orphans();
        }
        let started_at = Instant::now();
        let archiver_timeout =
            if self.uses_palisade_archive() { PALISADE_ARCHIVER_TIMEOUT } else { ARCHIVER_TIMEOUT };
        let mut next_check = started_at + BLOCKER_CHECK_INTERVAL;
        let mut only_archiving_since = None;
        let mut stalls = SenderStallDetector::default();

        while self.postmaster()? != PostmasterState::Absent {
            let now = Instant::now();
            if now > started_at + STOP_TIMEOUT {
                return Err(self.with_last_error("PostgreSQL failed to stop"));
            }
            if now > next_check {
                next_check = now + BLOCKER_CHECK_INTERVAL;
                if now > started_at + SUBSCRIBERS_TIMEOUT {
                    self.terminate_blocking_senders(&mut stalls);
                }
                if self.is_only_archiving() {
                    if archiver == ArchiverPolicy::LeaveRunning && !self.uses_palisade_archive() {
                        return Ok(());
                    }
                    if now > *only_archiving_since.get_or_insert(now) + archiver_timeout {
                        self.stop_archiver();
                    }
                }
            }
            crate::pause(POLL_INTERVAL);
        }
        self.kill_orphans()
    }

    /// Kills the children of a killed server, which can outlive it. SAFE-1 requires that nothing keeps
    /// writing after a stop. `postgres --single` has no checkpointer, and is left alone.
    fn kill_orphans(&self) -> Result<(), String> {
        if !RunningServer::process_titles(&self.data_folder)
            .any(|(_, title)| title.contains(": checkpointer"))
        {
            return Ok(());
        }

        let started_at = Instant::now();
        while RunningServer::processes(&self.data_folder).next().is_some() {
            if started_at.elapsed() > STOP_TIMEOUT {
                return Err(self.with_last_error("PostgreSQL failed to stop"));
            }
            self.kill();
            crate::pause(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether a stopping server has written its last checkpoint and sent it to its standbys, so that only
    /// archiving remains.
    pub(super) fn is_only_archiving(&self) -> bool {
        archive_gap::unarchived_files(&self.data_folder).is_ok_and(|files| !files.is_empty())
            && !RunningServer::process_titles(&self.data_folder).any(|(_, title)| is_sender(&title))
            && self.control_state() == Some(ControlState::StoppedPrimary)
    }

    /// Terminates the senders of all clients that are not replicas, and those of replicas that make no
    /// progress.
    ///
    /// SAFE-13: a replica that is in sync already has every commit that waited for it, so it loses none of
    /// them with its connection. `handover.rs` keeps a planned move from losing the other commits.
    fn terminate_blocking_senders(&self, stalls: &mut SenderStallDetector) {
        let mut replica_senders = Vec::new();
        for (pid, title) in RunningServer::process_titles(&self.data_folder) {
            if is_replica_sender(&title) {
                replica_senders.push((pid, title));
            } else if is_sender(&title) {
                // The sender may have exited by itself. If it survives, the next call signals it again.
                let _ = kill(pid, Signal::SIGTERM);
            }
        }
        if replica_senders.is_empty() {
            return;
        }
        let is_wal_complete =
            matches!(self.control_state(), Some(ControlState::StoppedPrimary | ControlState::Standby));
        for (pid, title) in replica_senders {
            let queued_bytes = stalled_senders::queued_bytes(pid);
            let progress = SenderProgress { process_title: title.clone(), queued_bytes, is_wal_complete };
            if stalls.observe(pid, progress, Instant::now()) {
                eprintln!("stopping PostgreSQL without waiting for a stalled standby ({title})");
                self.terminate_sender(pid);
            }
        }
    }

    /// Terminates one WAL sender of this server.
    ///
    /// After SIGTERM, a sender tries to send an error message to its client, and blocks if its socket is
    /// full. Another SIGTERM interrupts that write, so the signal is repeated until the process has exited.
    pub(super) fn terminate_sender(&self, sender: Pid) {
        if RunningServer::processes(&self.data_folder).any(|pid| pid == sender) {
            wait::until_true(SENDER_EXIT_TIMEOUT, POLL_INTERVAL, || kill(sender, Signal::SIGTERM).is_err());
        }
    }
}

fn is_replica_sender(title: &str) -> bool {
    title.contains(&format!(": walsender {REPLICATION_ROLE} ")) && !title.contains("sending backup")
}

fn is_sender(title: &str) -> bool {
    title.contains(": walsender ")
}

/// Whether a process with this title serves a client: `postgres: palisade_0: USER DATABASE 10.0.0.9(40112)
/// COPY`.
fn is_session(title: &str) -> bool {
    let is_client = |word: &str| {
        word == "[local]"
            || word
                .strip_suffix(')')
                .and_then(|word| word.split_once('('))
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
    };
    !is_sender(title) && title.split(' ').any(is_client)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_client_backends_count_as_sessions() {
        for (title, expected) in [
            ("app shop 10.0.0.9(40112) COPY", true),
            ("postgres postgres [local] idle", true),
            ("walsender palisade 10.0.0.2(40112) streaming 0/3000148", false),
            ("checkpointer performing shutdown checkpoint", false),
            ("archiver archiving 000000010000000000000003", false),
        ] {
            assert_eq!(is_session(&format!("postgres: palisade_0: {title}")), expected, "{title}");
        }
    }
}
