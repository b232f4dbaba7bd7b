//! How a server stops. Unlike Debian's program, this needs no valid configuration.

mod stalled_senders;

use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_os::wait;
use palisade_postgres::{ControlState, PostmasterState, RunningServer};

use self::stalled_senders::{SenderProgress, SenderStallDetector};
use super::archive_gap;
use super::server::{LocalServer, REPLICATION_ROLE};

/// How often the process of a server that stops is looked for, and how often its other processes are.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const OTHERS_INTERVAL: Duration = Duration::from_millis(100);
/// How long a stop is waited for, as by `pg_ctl`. The server goes on stopping afterwards.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that stops waits until each client of its replication has confirmed all WAL. Only the replicas get longer than this.
const SUBSCRIBERS_TIMEOUT: Duration = Duration::from_secs(1);
/// A sender normally exits within milliseconds of a signal. The keeper waits no longer than this for it.
const SENDER_EXIT_TIMEOUT: Duration = Duration::from_millis(100);
/// A session that has not ended after so long hangs, for example in a file on a lost share.
const SESSIONS_TIMEOUT: Duration = Duration::from_secs(5);
/// At last it waits for its archive. After this time, the next primary sends what a backup of Palisade lacks.
const OWN_ARCHIVER_TIMEOUT: Duration = Duration::from_secs(2);
/// No other server makes up for an administrator's archiver.
const ARCHIVER_TIMEOUT: Duration = Duration::from_secs(30);

impl LocalServer {
    /// Begins a fast shutdown (PostgreSQL's manual, "Shutting Down the Server").
    pub(super) fn begin_stop(&self) -> Result<Option<Pid>, String> {
        let pid = self.postmaster()?.pid();
        Ok(pid.filter(|pid| kill(*pid, Signal::SIGINT) != Err(nix::errno::Errno::ESRCH)))
    }

    /// Ends all sessions and stops the server. Every standby that makes progress receives all writes first.
    pub(super) fn stop(&self) -> Result<(), String> {
        self.shut_down(false)
    }

    /// As [`LocalServer::stop`]. If an administrator starts the server by hand afterwards, it is a standby. With `leaves_archiver`, this returns as
    /// soon as only an administrator's archiver is left, because the server can write no more then.
    pub(super) fn stop_primary(&self, leaves_archiver: bool) -> Result<(), String> {
        // A server whose role is unknown must also come back as a standby.
        let was_primary = self.accepts_writes().unwrap_or(true);
        self.shut_down(leaves_archiver)?;
        // On a full disk, the next start tries again. A server that still runs would count as the primary until then.
        if was_primary && self.make_standby().is_err() {
            return self.stop();
        }
        Ok(())
    }

    /// The last checkpoint is written, so this immediate shutdown needs no recovery.
    pub(super) fn stop_archiver(&self) {
        // It may have ended by itself.
        let _ = self.pid().map(|pid| kill(pid, Signal::SIGQUIT));
    }

    fn shut_down(&self, leaves_archiver: bool) -> Result<(), String> {
        let Some(pid) = self.begin_stop()? else { return self.kill_orphans() };
        let begun = Instant::now();
        let patience = if self.uses_palisade_archive() { OWN_ARCHIVER_TIMEOUT } else { ARCHIVER_TIMEOUT };
        let mut next_look = begun + OTHERS_INTERVAL;
        let mut only_archives_since = None;
        let mut stalls = SenderStallDetector::default();
        while self.postmaster()? != PostmasterState::Absent {
            let now = Instant::now();
            if now > begun + STOP_TIMEOUT {
                return Err(self.with_last_error("PostgreSQL does not stop"));
            }
            if now > next_look {
                next_look = now + OTHERS_INTERVAL;
                if now > begun + SUBSCRIBERS_TIMEOUT {
                    self.end_blocking_senders(&mut stalls);
                }
                if self.is_only_archiving() {
                    if leaves_archiver && !self.uses_palisade_archive() {
                        return Ok(());
                    }
                    if now > *only_archives_since.get_or_insert(now) + patience {
                        self.stop_archiver();
                    }
                }
                // The replicas that count have each acknowledged commit already.
                if now > begun + SESSIONS_TIMEOUT
                    && RunningServer::process_titles(&self.data_folder).any(|(_, title)| is_session(&title))
                {
                    let _ = kill(pid, Signal::SIGQUIT);
                }
            }
            crate::pause(POLL_INTERVAL);
        }
        self.kill_orphans()
    }

    /// SAFE-1: the children of a killed server can outlive it. `postgres --single` has no checkpointer, and is left alone.
    fn kill_orphans(&self) -> Result<(), String> {
        if !RunningServer::process_titles(&self.data_folder)
            .any(|(_, title)| title.contains(": checkpointer"))
        {
            return Ok(());
        }
        let begun = Instant::now();
        while RunningServer::processes(&self.data_folder).next().is_some() {
            if begun.elapsed() > STOP_TIMEOUT {
                return Err(self.with_last_error("PostgreSQL does not stop"));
            }
            self.kill();
            crate::pause(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Whether a server that stops has written its last checkpoint, and has sent it to its standbys.
    pub(super) fn is_only_archiving(&self) -> bool {
        archive_gap::unarchived_files(&self.data_folder).is_ok_and(|files| !files.is_empty())
            && !RunningServer::process_titles(&self.data_folder).any(|(_, title)| is_sender(&title))
            && self.control_state() == Some(ControlState::StoppedPrimary)
    }

    /// Terminates the senders of all clients that are not replicas, and those of replicas that make no progress.
    ///
    /// SAFE-13: a replica that is in sync already has every commit that waited for it, so it loses none of them with its connection.
    fn end_blocking_senders(&self, stalls: &mut SenderStallDetector) {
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
                eprintln!("PostgreSQL stops without waiting for a standby that makes no progress ({title})");
                self.terminate_sender(pid);
            }
        }
    }

    /// Terminates one WAL sender of this server.
    ///
    /// After SIGTERM, a sender tries to send an error message to its client, and blocks if its socket is full. Another SIGTERM interrupts
    /// that write, so the signal is repeated until the process has exited.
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

/// Whether a process with this title serves a client: `postgres: palisade_0: USER DATABASE 10.0.0.9(40112) COPY`.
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
    fn only_the_process_of_a_client_is_a_session() {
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
