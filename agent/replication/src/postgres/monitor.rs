//! Reads the server once a second, and carries out the reloads and checkpoints that operators order. A thread of its own does this, so that no
//! promotion waits for it. The thread never starts, stops or promotes a server.

mod pending_restart;
mod programs;

use std::collections::VecDeque;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use palisade_client::replication::ReplicaDetails;
use palisade_core::action::ReplicaTask;
use palisade_core::status::DatabaseServerStatus;
use palisade_os::sync::lock;
use palisade_os::time::duration_ms;
use palisade_os::wait;
use palisade_postgres::Lsn;

use super::PostgresKeeper;
use super::role::KeeperRole;
use super::server::LocalServer;
use super::session::{LONG_TIMEOUT, LocalSession};
use crate::pause;

/// The pause between two readings.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause while the server does not answer or makes a checkpoint, because a command may wait for the end of that.
const POLL_SOON: Duration = Duration::from_millis(250);
/// A server that has not read its files after so long has rejected them, or hangs.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two questions whether a task has ended.
const TASK_POLL: Duration = Duration::from_millis(20);
/// The name of its sessions.
const APPLICATION: &str = "palisade monitor";
/// The delay of the replay is measured by the positions of so many readings. Beyond that, it reads too high.
const POSITIONS_MAX: usize = 3600;
/// No list of a reading has more entries, because it travels in one line to the agent.
const ENTRIES_MAX: usize = 12;

/// The thread. It ends when this is dropped.
pub(super) struct ServerMonitor {
    tasks: Sender<ReplicaTask>,
    newest: Arc<Mutex<Reading>>,
}

#[derive(Clone, Default)]
struct Reading {
    server: DatabaseServerStatus,
    restart_pending: Vec<String>,
}

impl ServerMonitor {
    pub(super) fn spawn(server: LocalServer) -> Self {
        let ((tasks, ordered), newest) = (channel(), Arc::default());
        let reader = Reader { server, session: None, files: None, received: VecDeque::new() };
        let of_thread = Arc::clone(&newest);
        std::thread::spawn(move || reader.run(&ordered, &of_thread));
        Self { tasks, newest }
    }
}

impl PostgresKeeper {
    /// Begins what an operator has ordered. A later reading shows the result.
    pub(super) fn start_task(&mut self, task: ReplicaTask) -> Result<(), String> {
        match task {
            // Only the agent stops a primary. The next look starts the standby.
            ReplicaTask::Restart
                if matches!(self.state_machine.role, KeeperRole::Standby(_))
                    && !self.server.accepts_writes()? =>
            {
                self.state_machine.reset_to_standby(Instant::now());
                self.standby.forget_server();
                self.details.takeover_obstacle = Some("PostgreSQL restarts".to_owned());
                self.server.stop()
            }
            ReplicaTask::Reload | ReplicaTask::Checkpoint => self
                .monitor
                .tasks
                .send(task)
                .map_err(|_| "the thread that reads PostgreSQL has crashed".to_owned()),
            ReplicaTask::Restart | ReplicaTask::Release => Ok(()),
        }
    }

    /// Adds the newest reading. Before the first look at the copy, it would pass for the word that nothing is wrong.
    pub(super) fn add_latest_reading(&self, mut details: ReplicaDetails) -> ReplicaDetails {
        if details.activity.is_empty() && details.takeover_obstacle.is_none() {
            return details;
        }
        let newest = lock(&self.monitor.newest).clone();
        details.restart_pending.extend(newest.restart_pending);
        let mut server = newest.server;
        let guard =
            self.primary.as_ref().map_or(&self.standby.settings_guard, |primary| &primary.settings_guard);
        server.config_file_errors.extend(guard.path_problem.clone());
        server.lacks_connection_slot = self.server.needs_free_connection();
        // The positions change with each look at a primary, and no other host is promoted beside one.
        if let KeeperRole::Standby(standby) = &self.state_machine.role {
            let positions = &self.state_machine.positions;
            server.wal_seen_by_host.clone_from(&positions.seen_on);
            server.is_reading_wal = positions.wal_source.is_some() && self.standby.is_reading_wal;
            server.is_archiving = standby.is_archiving(Instant::now());
        }
        details.server = Some(server);
        details
    }
}

struct Reader {
    server: LocalServer,
    session: Option<LocalSession>,
    files: Option<pending_restart::ConfigAssessment>,
    /// The positions that a standby has received and not applied, each with the time of its reading.
    received: VecDeque<(Lsn, Instant)>,
}

impl Reader {
    fn run(mut self, ordered: &Receiver<ReplicaTask>, newest: &Mutex<Reading>) {
        let (mut tasks_ended, mut task_error) = (0, None);
        let mut checkpoint: Option<JoinHandle<Result<(), String>>> = None;
        let mut ended = None;
        for reading in 1.. {
            let checkpointed = checkpoint.take_if(|thread| thread.is_finished()).map(JoinHandle::join);
            let checkpointed =
                checkpointed.map(|done| done.unwrap_or_else(|_| Err("its thread has crashed".to_owned())));
            for done in ended.take().into_iter().chain(checkpointed) {
                (tasks_ended, task_error) = (tasks_ended + 1, Result::err(done));
            }
            let mut now = self.read();
            now.server = DatabaseServerStatus {
                reading_number: reading,
                finished_task_count: tasks_ended,
                task_error: task_error.clone(),
                ..now.server
            };
            let is_starting = now.server.started_at_ms.is_none();
            *lock(newest) = now;
            // A switchover waits for the end of a checkpoint.
            let has_ended = checkpoint
                .as_ref()
                .map(|thread| wait::until_true(POLL_SOON, TASK_POLL, || thread.is_finished()));
            let pause = match has_ended {
                Some(_) => Duration::ZERO,
                None if is_starting => POLL_SOON,
                None => POLL_INTERVAL,
            };
            match ordered.recv_timeout(pause) {
                Ok(ReplicaTask::Reload) => ended = Some(self.reload()),
                Ok(ReplicaTask::Checkpoint) => {
                    let server = self.server.clone();
                    let make = move || {
                        Ok(LocalSession::open(&server, APPLICATION)?
                            .execute_within(LONG_TIMEOUT, "checkpoint")?)
                    };
                    checkpoint.get_or_insert_with(|| std::thread::spawn(make));
                }
                Ok(ReplicaTask::Restart | ReplicaTask::Release) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn read(&mut self) -> Reading {
        // PostgreSQL may have ended the last connection, and accept a new one.
        let had_session = self.session.is_some();
        let reading = self.ask().or_else(|why| if had_session { self.ask() } else { Err(why) });
        reading.unwrap_or_else(|why| {
            self.received.clear();
            let ended_with = self
                .server
                .pid()
                .is_none()
                .then(|| self.server.cluster.last_error(&self.server.data_folder))
                .flatten();
            let server = DatabaseServerStatus {
                no_answer_reason: Some(why),
                exit_error: ended_with,
                ..DatabaseServerStatus::default()
            };
            Reading { server, restart_pending: Vec::new() }
        })
    }

    /// The connection is kept only if all questions are answered.
    fn ask(&mut self) -> Result<Reading, String> {
        #[derive(serde::Deserialize)]
        struct Row {
            started_ms: u64,
            version: String,
            is_standby: bool,
            received: Option<String>,
            applied: Option<String>,
        }
        let session = self.session.take();
        let LocalServer { cluster, data_folder: data, .. } = &self.server;
        let pid = self.server.pid().ok_or("PostgreSQL is not running")?;
        let mut session = session.map_or_else(|| LocalSession::open(&self.server, APPLICATION), Ok)?;
        let Row { started_ms, version, is_standby, received, applied } = session.typed_row(
            "select (extract(epoch from pg_postmaster_start_time()) * 1000)::bigint as started_ms, current_setting('server_version') as version, \
             pg_is_in_recovery() as is_standby, pg_last_wal_receive_lsn() as received, pg_last_wal_replay_lsn() as applied",
        )?;
        let [received, applied] = [received, applied].map(|position| position?.parse().ok());
        let files = pending_restart::assess_config(&mut session, cluster, self.files.take())?;
        let minimums = || {
            cluster
                .read_control_data(data)
                .ok()
                .filter(|_| is_standby)
                .map(|control| control.standby_minimums)
        };
        let changes = files.pending_settings(minimums);
        let mut restart_pending = programs::replaced_binaries(pid, &cluster.program_path("postgres"));
        restart_pending.truncate(ENTRIES_MAX);
        restart_pending
            .extend(changes.iter().take(ENTRIES_MAX).map(pending_restart::PendingSetting::describe));
        let lowered = changes.iter().filter(|change| change.is_lowered());
        let server = DatabaseServerStatus {
            started_at_ms: Some(started_ms),
            version,
            replay_delay_ms: self.replay_delay_ms(received, applied.filter(|_| is_standby)),
            config_file_errors: files
                .errors
                .iter()
                .cloned()
                .chain(pending_restart::auth_file_errors(&mut session))
                .take(ENTRIES_MAX)
                .collect(),
            lowered_settings: lowered.map(|change| change.name.clone()).collect(),
            ..DatabaseServerStatus::default()
        };
        (self.session, self.files) = (Some(session), Some(files));
        Ok(Reading { server, restart_pending })
    }

    /// PostgreSQL knows only the time of the last commit that it has applied, which is also old if the primary is idle.
    fn replay_delay_ms(&mut self, received: Option<Lsn>, applied: Option<Lsn>) -> Option<u64> {
        let Some(applied) = applied else {
            self.received.clear();
            return None;
        };
        if self.received.len() == POSITIONS_MAX
            && let Some((newest, received)) = self.received.back_mut().zip(received)
        {
            newest.0 = received;
        } else {
            self.received.extend(received.map(|received| (received, Instant::now())));
        }
        self.received.retain(|(position, _)| *position > applied);
        let delay = self.received.front().map(|(_, at)| at.elapsed()).unwrap_or_default();
        Some(duration_ms(delay))
    }

    /// Ends when a process of the server has read the files. The signal also helps if a wrong `pg_hba.conf` keeps this program out.
    fn reload(&mut self) -> Result<(), String> {
        let pid = self.server.pid().ok_or("PostgreSQL is not running")?;
        let loaded = |session: &mut LocalSession| session.query_rows("select pg_conf_load_time()");
        let before = LocalSession::open(&self.server, APPLICATION)
            .and_then(|mut session| Ok((loaded(&mut session)?, session)));
        kill(pid, Signal::SIGHUP).map_err(|error| format!("cannot send PostgreSQL a signal: {error}"))?;
        let (before, mut session) =
            before.map_err(|why| format!("the reload was ordered, but cannot be confirmed: {why}"))?;
        let end = Instant::now() + RELOAD_TIMEOUT;
        while loaded(&mut session)? == before {
            if Instant::now() > end {
                return Err("PostgreSQL has kept its previous settings".to_owned());
            }
            pause(TASK_POLL);
        }
        Ok(())
    }
}
