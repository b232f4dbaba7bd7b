//! The *sync gate*, a test that proves that PostgreSQL makes commits wait for a set of standbys.
//!
//! PostgreSQL shows a new `synchronous_standby_names` before it applies it, so reading the setting proves
//! nothing. Instead, the setting is given an additional dummy standby that never connects, and a test session
//! commits a write. If that session is still waiting after all real standbys have flushed the write, the new
//! setting is in effect. The dummy is then removed, and the test has passed when the commit completes.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::followers::StandbyProgress;
use super::role::SyncGateTest;
use super::session::LocalSession;

/// The time limit for the test, during which the commits of all clients are blocked.
const TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) struct SyncGate {
    started_at: Instant,
    /// The backend process ID of the test session.
    writer_pid: String,
    /// The channel on which the test session is handed back once its commit has completed.
    write_result: Receiver<Result<LocalSession, String>>,
    /// A WAL position at or after the test write, once the session has been seen waiting.
    position: Option<Lsn>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SyncGateProgress {
    Waiting,
    /// Commits wait for the standbys. The dummy standby can now be removed from the settings.
    WaitConfirmed,
    /// The settings without the dummy standby are in effect too.
    Passed,
    /// These standbys have not reached the position in time.
    StandbysLate(Vec<HostId>, Lsn),
}

impl SyncGate {
    /// Starts the test write. The caller must already have added the dummy standby to the settings.
    pub(super) fn begin(mut writer: LocalSession) -> Result<Self, String> {
        let writer_pid = writer.query_value("select pg_backend_pid()")?;
        Ok(Self { started_at: Instant::now(), writer_pid, write_result: spawn_write(writer), position: None })
    }

    pub(super) fn poll(
        &mut self,
        session: &mut LocalSession,
        test: &SyncGateTest,
        standbys: &[StandbyProgress],
        wal_end: Lsn,
    ) -> Result<SyncGateProgress, String> {
        match self.write_result.try_recv() {
            Err(TryRecvError::Empty) => {}
            Ok(Ok(_)) if test.is_confirmed => return Ok(SyncGateProgress::Passed),
            // The commit did not wait, so the settings were not in effect yet. Try again.
            Ok(Ok(writer)) => {
                self.write_result = spawn_write(writer);
                self.position = None;
            }
            Ok(Err(_)) | Err(TryRecvError::Disconnected) => {
                return Ok(SyncGateProgress::StandbysLate(Vec::new(), wal_end));
            }
        }
        if test.is_confirmed {
            return Ok(SyncGateProgress::Waiting);
        }

        let query = format!(
            "select 1 from pg_stat_activity where pid = {} and wait_event = 'SyncRep'",
            self.writer_pid
        );
        let is_waiting = !session.query_rows(&query)?.is_empty();
        let is_late = self.started_at.elapsed() >= TIMEOUT;
        // Use only a position that an earlier poll has read. `standbys` was read before this call, so it
        // cannot be compared with a position that is read now.
        let write_position = if is_waiting { self.position } else { None };
        if is_waiting && self.position.is_none() {
            self.position = Some(session.wal_position()?);
        }
        if is_late && self.position.is_none() {
            // The test write has never waited. A diverged standby may have reported a position ahead of this
            // server's WAL, and PostgreSQL treats all commits below that position as confirmed. Switching to
            // a new segment moves the WAL past that position sooner.
            session.query_rows("select pg_switch_wal()")?;
        }
        let missed_target = if is_late { Some(self.position.unwrap_or(wal_end)) } else { None };
        Ok(evaluate(&test.hosts, standbys, write_position, missed_target))
    }
}

/// Decides the state of the test. SAFE-13: a standby may only be trusted to have every acknowledged commit
/// once the wait is confirmed.
///
/// `write_position` is the position of the test write, if its session is still waiting. `missed_target` is
/// the position that the standbys should have reached, if the time is up.
pub(super) fn evaluate(
    hosts: &[HostId],
    standbys: &[StandbyProgress],
    write_position: Option<Lsn>,
    missed_target: Option<Lsn>,
) -> SyncGateProgress {
    let hosts_behind = |target: Lsn| -> Vec<HostId> {
        let has_flushed =
            |host: &HostId| standbys.iter().any(|standby| standby.host == *host && standby.flushed >= target);
        hosts.iter().copied().filter(|host| !has_flushed(host)).collect()
    };
    if write_position.is_some_and(|write_position| hosts_behind(write_position).is_empty()) {
        return SyncGateProgress::WaitConfirmed;
    }
    match missed_target {
        Some(target) => SyncGateProgress::StandbysLate(hosts_behind(target), target),
        None => SyncGateProgress::Waiting,
    }
}

fn spawn_write(mut session: LocalSession) -> Receiver<Result<LocalSession, String>> {
    let (sender, receiver) = channel();
    // Sending fails if the test has been abandoned.
    std::thread::spawn(move || drop(sender.send(session.write_and_wait().map(|()| session))));
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_13_confirmation_needs_a_waiting_commit_that_every_standby_has_flushed() {
        let [b, c] = [1, 2].map(|number| HostId::new(number).unwrap());
        let [before, write]: [Lsn; 2] = ["0/3000060", "0/3000148"].map(|text| text.parse().unwrap());
        let progress = |host, flushed| StandbyProgress {
            host,
            is_streaming: true,
            written: write,
            flushed,
            replayed: before,
        };
        for (standbys, write_position, missed_target, expected) in [
            (
                vec![progress(b, write), progress(c, write)],
                Some(write),
                None,
                SyncGateProgress::WaitConfirmed,
            ),
            (
                vec![progress(b, write), progress(c, write)],
                Some(write),
                Some(write),
                SyncGateProgress::WaitConfirmed,
            ),
            (vec![progress(b, write), progress(c, write)], None, None, SyncGateProgress::Waiting),
            (
                vec![progress(b, write), progress(c, write)],
                None,
                Some(write),
                SyncGateProgress::StandbysLate(Vec::new(), write),
            ),
            (vec![progress(b, write), progress(c, before)], Some(write), None, SyncGateProgress::Waiting),
            (
                vec![progress(b, write), progress(c, before)],
                Some(write),
                Some(write),
                SyncGateProgress::StandbysLate(vec![c], write),
            ),
            (
                vec![progress(c, write)],
                Some(write),
                Some(write),
                SyncGateProgress::StandbysLate(vec![b], write),
            ),
        ] {
            assert_eq!(evaluate(&[b, c], &standbys, write_position, missed_target), expected, "{standbys:?}");
        }
    }
}
