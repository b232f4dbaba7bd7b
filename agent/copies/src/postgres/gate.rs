//! Proves that PostgreSQL waits for some standbys.
//!
//! PostgreSQL shows its settings before it applies them. So a session writes something, while the settings also name a standby that does not
//! exist. PostgreSQL applies them when this session goes on waiting after all real standbys have its write.

use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::time::{Duration, Instant};

use palisade_postgres::Lsn;
use palisade_proto::HostId;

use super::followers::Standby;
use super::session::Session;

/// How long the clients of the database may wait for the proof.
const TIMEOUT: Duration = Duration::from_millis(1500);

pub(super) struct Gate {
    pub(super) hosts: Vec<HostId>,
    pub(super) order: u64,
    begun: Instant,
    /// The process of the session that writes.
    writer: String,
    written: Receiver<Result<Session, String>>,
    /// The write of the session, once it waits.
    position: Option<Lsn>,
    pub(super) is_proved: bool,
}

pub(super) enum Step {
    Waits,
    /// The settings are to name only the real standbys now.
    Proved,
    /// PostgreSQL applies these settings, too.
    Passed,
    /// These standbys have not reached the position in time.
    Late(Vec<HostId>, Lsn),
}

impl Gate {
    /// The settings already name the standby that does not exist.
    pub(super) fn begin(mut writer: Session, hosts: Vec<HostId>, order: u64) -> Result<Self, String> {
        let process = writer.value("select pg_backend_pid()")?;
        Ok(Self {
            hosts,
            order,
            begun: Instant::now(),
            writer: process,
            written: write(writer),
            position: None,
            is_proved: false,
        })
    }

    pub(super) fn look(
        &mut self,
        session: &mut Session,
        standbys: &[Standby],
        end: Lsn,
    ) -> Result<Step, String> {
        match self.written.try_recv() {
            Err(TryRecvError::Empty) => {}
            Ok(Ok(_)) if self.is_proved => return Ok(Step::Passed),
            // The settings were not applied yet when the session wrote.
            Ok(Ok(writer)) => (self.written, self.position) = (write(writer), None),
            Ok(Err(_)) | Err(TryRecvError::Disconnected) => return Ok(Step::Late(Vec::new(), end)),
        }
        if self.is_proved {
            return Ok(Step::Waits);
        }
        let query =
            format!("select 1 from pg_stat_activity where pid = {} and wait_event = 'SyncRep'", self.writer);
        let lacks = |host: &HostId, target: Lsn| {
            !standbys.iter().any(|one| one.host == *host && one.flushed >= target)
        };
        if !session.rows(&query)?.is_empty() {
            match self.position {
                None => self.position = Some(session.position()?),
                Some(target) => self.is_proved = !self.hosts.iter().any(|host| lacks(host, target)),
            }
        }
        let is_late = self.begun.elapsed() >= TIMEOUT;
        if is_late && self.position.is_none() {
            // No commit waits below a position that a diverged standby has once reported. A new file gets the WAL past it sooner.
            session.rows("select pg_switch_wal()")?;
        }
        let target = self.position.unwrap_or(end);
        Ok(match self.is_proved {
            true => Step::Proved,
            false if !is_late => Step::Waits,
            false => {
                Step::Late(self.hosts.iter().copied().filter(|host| lacks(host, target)).collect(), target)
            }
        })
    }
}

fn write(mut session: Session) -> Receiver<Result<Session, String>> {
    let (sender, receiver) = channel();
    // Nobody may wait for it any more.
    std::thread::spawn(move || drop(sender.send(session.write_and_wait().map(|()| session))));
    receiver
}
