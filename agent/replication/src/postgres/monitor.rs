//! Reads the status of the local server once a second, and runs the reloads and checkpoints that operators
//! request.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. The monitor
//! runs on its own thread, so that it cannot delay a promotion by the keeper. That thread never starts, stops
//! or promotes a server.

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
/// The shorter pause while the server does not answer or a checkpoint is running, because an operator's
/// command may be waiting for that to end.
const SHORT_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A server that has not reloaded its files after this long has rejected them, or hangs.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// How often to check whether a task has finished.
const TASK_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The `application_name` of the monitor's sessions.
const APPLICATION_NAME: &str = "palisade monitor";
/// The maximum number of WAL positions that are kept to measure the replay delay. Beyond that, the delay is
/// overestimated.
const POSITIONS_MAX: usize = 3600;
/// The maximum length of each list in a reading, which is sent to the agent as a single line.
const ENTRIES_MAX: usize = 12;

/// A handle to the monitor thread. Dropping it stops the thread.
pub(super) struct ServerMonitor {
    tasks: Sender<ReplicaTask>,
    latest: Arc<Mutex<MonitorReading>>,
}

#[derive(Clone, Default)]
struct MonitorReading {
    server: DatabaseServerStatus,
    restart_pending: Vec<String>,
}

impl ServerMonitor {
    pub(super) fn spawn(server: LocalServer) -> Self {
        let (tasks, task_receiver) = channel();
        let latest = Arc::default();
        let reader = StatusReader {
            server,
            session: None,
            config_assessment: None,
            unreplayed_positions: VecDeque::new(),
        };
        let thread_latest = Arc::clone(&latest);
        std::thread::spawn(move || reader.run(&task_receiver, &thread_latest));
        Self { tasks, latest }
    }
}

impl PostgresKeeper {
    /// Starts a task that an operator has requested. A later reading contains the result.
    pub(super) fn start_task(&mut self, task: ReplicaTask) -> Result<(), String> {
        match task {
            // Only the agent may stop a primary. A standby is stopped here, and the keeper's next poll starts
            // it again.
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
                .map_err(|_| "the thread that monitors PostgreSQL has crashed".to_owned()),
            ReplicaTask::Restart | ReplicaTask::Release => Ok(()),
        }
    }

    /// Adds the latest reading to `details`. Nothing is added before the keeper's first poll, because a
    /// reading without the keeper's findings would suggest that the replica is healthy.
    pub(super) fn add_latest_reading(&self, mut details: ReplicaDetails) -> ReplicaDetails {
        if details.activity.is_empty() && details.takeover_obstacle.is_none() {
            return details;
        }

        let latest = lock(&self.monitor.latest).clone();
        details.restart_pending.extend(latest.restart_pending);
        let mut server = latest.server;
        let guard =
            self.primary.as_ref().map_or(&self.standby.settings_guard, |primary| &primary.settings_guard);
        server.config_file_errors.extend(guard.path_problem.clone());
        server.lacks_connection_slot = self.server.needs_free_connection();
        // A primary does not report positions. They would change with every poll, and they are only needed
        // for a promotion, which cannot happen while a primary is running.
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

struct StatusReader {
    server: LocalServer,
    session: Option<LocalSession>,
    config_assessment: Option<pending_restart::ConfigAssessment>,
    /// The WAL positions that a standby has received but not replayed, each with the time when it was first
    /// seen.
    unreplayed_positions: VecDeque<(Lsn, Instant)>,
}

impl StatusReader {
    fn run(mut self, task_receiver: &Receiver<ReplicaTask>, latest: &Mutex<MonitorReading>) {
        let mut finished_task_count = 0;
        let mut task_error = None;
        let mut checkpoint: Option<JoinHandle<Result<(), String>>> = None;
        let mut reload_result = None;
        for reading_number in 1.. {
            let mut checkpoint_result = None;
            if let Some(thread) = checkpoint.take_if(|thread| thread.is_finished()) {
                checkpoint_result =
                    Some(thread.join().unwrap_or_else(|_| Err("its thread has crashed".to_owned())));
            }
            for result in [reload_result.take(), checkpoint_result].into_iter().flatten() {
                finished_task_count += 1;
                task_error = result.err();
            }

            let mut reading = self.read();
            reading.server = DatabaseServerStatus {
                reading_number,
                finished_task_count,
                task_error: task_error.clone(),
                ..reading.server
            };
            let is_starting = reading.server.started_at_ms.is_none();
            *lock(latest) = reading;
            let pause = if let Some(thread) = &checkpoint {
                // A switchover waits for the checkpoint, so its end has to be reported promptly.
                wait::until_true(SHORT_POLL_INTERVAL, TASK_POLL_INTERVAL, || thread.is_finished());
                Duration::ZERO
            } else if is_starting {
                SHORT_POLL_INTERVAL
            } else {
                POLL_INTERVAL
            };
            match task_receiver.recv_timeout(pause) {
                Ok(ReplicaTask::Reload) => reload_result = Some(self.reload()),
                Ok(ReplicaTask::Checkpoint) => {
                    let server = self.server.clone();
                    let run_checkpoint = move || {
                        Ok(LocalSession::open(&server, APPLICATION_NAME)?
                            .execute_within(LONG_TIMEOUT, "checkpoint")?)
                    };
                    checkpoint.get_or_insert_with(|| std::thread::spawn(run_checkpoint));
                }
                Ok(ReplicaTask::Restart | ReplicaTask::Release) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn read(&mut self) -> MonitorReading {
        // Retry once if an existing session fails. PostgreSQL may have closed it, and still accept a new one.
        let had_session = self.session.is_some();
        let reading =
            self.query_server().or_else(|error| if had_session { self.query_server() } else { Err(error) });
        reading.unwrap_or_else(|error| {
            self.unreplayed_positions.clear();
            let exit_error = if self.server.pid().is_none() {
                self.server.cluster.last_error(&self.server.data_folder)
            } else {
                None
            };
            let server = DatabaseServerStatus {
                no_answer_reason: Some(error),
                exit_error,
                ..DatabaseServerStatus::default()
            };
            MonitorReading { server, restart_pending: Vec::new() }
        })
    }

    /// Takes a reading. The session is kept only if all queries succeed.
    fn query_server(&mut self) -> Result<MonitorReading, String> {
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
        let mut session = session.map_or_else(|| LocalSession::open(&self.server, APPLICATION_NAME), Ok)?;
        let Row { started_ms, version, is_standby, received, applied } = session.typed_row(
            "select (extract(epoch from pg_postmaster_start_time()) * 1000)::bigint as started_ms, current_setting('server_version') as version, \
             pg_is_in_recovery() as is_standby, pg_last_wal_receive_lsn() as received, pg_last_wal_replay_lsn() as applied",
        )?;
        let [received, applied] = [received, applied].map(|position| position?.parse().ok());

        let config_assessment =
            pending_restart::assess_config(&mut session, cluster, self.config_assessment.take())?;
        let read_minimums = || {
            if !is_standby {
                return None;
            }
            cluster.read_control_data(data).ok().map(|control| control.standby_minimums)
        };
        let changes = config_assessment.pending_settings(read_minimums);
        let mut restart_pending = programs::replaced_binaries(pid, &cluster.program_path("postgres"));
        restart_pending.truncate(ENTRIES_MAX);
        restart_pending
            .extend(changes.iter().take(ENTRIES_MAX).map(pending_restart::PendingSetting::describe));

        let lowering_changes = changes.iter().filter(|change| change.is_lowered());
        let server = DatabaseServerStatus {
            started_at_ms: Some(started_ms),
            version,
            replay_delay_ms: self.replay_delay_ms(received, if is_standby { applied } else { None }),
            config_file_errors: config_assessment
                .errors
                .iter()
                .cloned()
                .chain(pending_restart::auth_file_errors(&mut session))
                .take(ENTRIES_MAX)
                .collect(),
            lowered_settings: lowering_changes.map(|change| change.name.clone()).collect(),
            ..DatabaseServerStatus::default()
        };
        self.session = Some(session);
        self.config_assessment = Some(config_assessment);
        Ok(MonitorReading { server, restart_pending })
    }

    /// Returns how long the oldest unreplayed WAL has been waiting. PostgreSQL only reports the time of the
    /// last replayed commit, which also gets old when the primary is idle.
    fn replay_delay_ms(&mut self, received: Option<Lsn>, applied: Option<Lsn>) -> Option<u64> {
        let Some(applied) = applied else {
            self.unreplayed_positions.clear();
            return None;
        };
        if self.unreplayed_positions.len() == POSITIONS_MAX
            && let Some(((newest_position, _), received)) = self.unreplayed_positions.back_mut().zip(received)
        {
            *newest_position = received;
        } else {
            self.unreplayed_positions.extend(received.map(|received| (received, Instant::now())));
        }
        self.unreplayed_positions.retain(|(position, _)| *position > applied);
        let delay = self
            .unreplayed_positions
            .front()
            .map(|(_, received_at)| received_at.elapsed())
            .unwrap_or_default();
        Some(duration_ms(delay))
    }

    /// Reloads the configuration, and waits until a backend has read it. A signal is used, because that also
    /// works if a broken `pg_hba.conf` locks the monitor out.
    fn reload(&mut self) -> Result<(), String> {
        let pid = self.server.pid().ok_or("PostgreSQL is not running")?;
        let last_reload = |session: &mut LocalSession| session.query_rows("select pg_conf_load_time()");
        let previous_reload = LocalSession::open(&self.server, APPLICATION_NAME)
            .and_then(|mut session| Ok((last_reload(&mut session)?, session)));
        kill(pid, Signal::SIGHUP).map_err(|error| format!("cannot send PostgreSQL a signal: {error}"))?;
        let (previous_reload, mut session) = previous_reload
            .map_err(|error| format!("the reload was requested, but cannot be confirmed: {error}"))?;

        let deadline = Instant::now() + RELOAD_TIMEOUT;
        while last_reload(&mut session)? == previous_reload {
            if Instant::now() > deadline {
                return Err("PostgreSQL has kept its previous settings".to_owned());
            }
            pause(TASK_POLL_INTERVAL);
        }
        Ok(())
    }
}
