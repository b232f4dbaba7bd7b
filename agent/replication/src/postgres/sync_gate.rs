//! Proves that PostgreSQL waits for some standbys.
//!
//! PostgreSQL shows its settings before it applies them. So a session writes something, while the settings also name a standby that does not
//! exist. PostgreSQL applies them when this session goes on waiting after all real standbys have its write.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::followers::StandbyProgress;
use super::role::SyncGateTest;
use super::session::LocalSession;

/// How long the clients of the database may wait for the proof.
const TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) struct SyncGate {
    begun: Instant,
    /// The process of the session that writes.
    writer: String,
    written: Receiver<Result<LocalSession, String>>,
    /// The write of the session, once it waits.
    position: Option<Lsn>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SyncGateProgress {
    Waiting,
    /// The settings are to name only the real standbys now.
    WaitConfirmed,
    /// PostgreSQL applies these settings, too.
    Passed,
    /// These standbys have not reached the position in time.
    StandbysLate(Vec<HostId>, Lsn),
}

impl SyncGate {
    /// The settings already name the standby that does not exist.
    pub(super) fn begin(mut writer: LocalSession) -> Result<Self, String> {
        let process = writer.query_value("select pg_backend_pid()")?;
        Ok(Self { begun: Instant::now(), writer: process, written: write(writer), position: None })
    }

    pub(super) fn poll(
        &mut self,
        session: &mut LocalSession,
        test: &SyncGateTest,
        standbys: &[StandbyProgress],
        end: Lsn,
    ) -> Result<SyncGateProgress, String> {
        match self.written.try_recv() {
            Err(TryRecvError::Empty) => {}
            Ok(Ok(_)) if test.is_confirmed => return Ok(SyncGateProgress::Passed),
            // The settings were not applied yet when the session wrote.
            Ok(Ok(writer)) => (self.written, self.position) = (write(writer), None),
            Ok(Err(_)) | Err(TryRecvError::Disconnected) => {
                return Ok(SyncGateProgress::StandbysLate(Vec::new(), end));
            }
        }
        if test.is_confirmed {
            return Ok(SyncGateProgress::Waiting);
        }
        let query =
            format!("select 1 from pg_stat_activity where pid = {} and wait_event = 'SyncRep'", self.writer);
        let waits = !session.query_rows(&query)?.is_empty();
        let is_late = self.begun.elapsed() >= TIMEOUT;
        // The standbys were read before a position that is read now.
        let written = self.position.filter(|_| waits);
        if waits && self.position.is_none() {
            self.position = Some(session.wal_position()?);
        }
        if is_late && self.position.is_none() {
            // No commit waits below a position that a diverged standby has once reported. A new file gets the WAL past it sooner.
            session.query_rows("select pg_switch_wal()")?;
        }
        Ok(evaluate(&test.hosts, standbys, written, is_late.then(|| self.position.unwrap_or(end))))
    }
}

/// SAFE-13. `written`: the position of the write, if its session still waits. `late_for`: the position to reach, if the time is over.
pub(super) fn evaluate(
    hosts: &[HostId],
    standbys: &[StandbyProgress],
    written: Option<Lsn>,
    late_for: Option<Lsn>,
) -> SyncGateProgress {
    let lacking = |target: Lsn| -> Vec<HostId> {
        let has_it = |host: &HostId| standbys.iter().any(|one| one.host == *host && one.flushed >= target);
        hosts.iter().copied().filter(|host| !has_it(host)).collect()
    };
    match late_for {
        _ if written.is_some_and(|written| lacking(written).is_empty()) => SyncGateProgress::WaitConfirmed,
        Some(target) => SyncGateProgress::StandbysLate(lacking(target), target),
        None => SyncGateProgress::Waiting,
    }
}

fn write(mut session: LocalSession) -> Receiver<Result<LocalSession, String>> {
    let (sender, receiver) = channel();
    // Nobody may wait for it any more.
    std::thread::spawn(move || drop(sender.send(session.write_and_wait().map(|()| session))));
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_13_only_a_wait_that_outlasts_the_flush_of_every_standby_is_a_proof() {
        let [b, c] = [1, 2].map(|number| HostId::new(number).unwrap());
        let [before, write]: [Lsn; 2] = ["0/3000060", "0/3000148"].map(|text| text.parse().unwrap());
        let at = |host, flushed| StandbyProgress {
            host,
            is_streaming: true,
            written: write,
            flushed,
            replayed: before,
        };
        for (standbys, written, late_for, expected) in [
            (vec![at(b, write), at(c, write)], Some(write), None, SyncGateProgress::WaitConfirmed),
            (vec![at(b, write), at(c, write)], Some(write), Some(write), SyncGateProgress::WaitConfirmed),
            (vec![at(b, write), at(c, write)], None, None, SyncGateProgress::Waiting),
            (
                vec![at(b, write), at(c, write)],
                None,
                Some(write),
                SyncGateProgress::StandbysLate(Vec::new(), write),
            ),
            (vec![at(b, write), at(c, before)], Some(write), None, SyncGateProgress::Waiting),
            (
                vec![at(b, write), at(c, before)],
                Some(write),
                Some(write),
                SyncGateProgress::StandbysLate(vec![c], write),
            ),
            (vec![at(c, write)], Some(write), Some(write), SyncGateProgress::StandbysLate(vec![b], write)),
        ] {
            assert_eq!(evaluate(&[b, c], &standbys, written, late_for), expected, "{standbys:?}");
        }
    }
}
