//! Runs the *upkeep*, the background work that keeps each standby ready to take over: it synchronizes the
//! configuration files and the replication slots, and checks for missing libraries.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. The upkeep
//! runs on its own thread, so that it cannot delay a promotion by the keeper. That thread never starts, stops
//! or promotes a server.

mod connection;
mod keeper;
mod on_primary;
mod on_standby;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use palisade_client::replication::{ReplicaDetails, ReplicaSettings};
use palisade_os::sync::lock;
use palisade_postgres::{PgCluster, RunningServer};
use palisade_proto::HostId;

pub(super) use connection::LazyConnection;

use super::server::LocalServer;

/// The pause between two rounds of the thread.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The shorter pause while the keeper is waiting for the thread, before it stops a primary or starts a
/// standby.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a primary delays its stop if a standby lacks the latest change. Clients can still write during
/// that time.
const STANDBY_SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the start of a standby waits for the files of a primary that does not answer.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// A failure that lasts this long raises an alarm. Shorter ones occur at every start and stop of a server.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(20);

/// The PostgreSQL cluster on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalCluster {
    pub(super) pg_cluster: PgCluster,
    pub(super) data_folder: PathBuf,
    /// The port of the servers on all hosts.
    pub(super) port: u16,
}

impl LocalCluster {
    pub(super) fn from_server(server: &LocalServer) -> Self {
        Self {
            pg_cluster: server.cluster.clone(),
            data_folder: server.data_folder.clone(),
            port: server.port,
        }
    }

    pub(super) fn config_folder(&self) -> PathBuf {
        self.pg_cluster.config_folder()
    }

    pub(super) fn running(&self) -> Option<RunningServer> {
        RunningServer::from_data_dir(&self.data_folder)
    }

    /// Makes a running server reload its configuration.
    pub(super) fn reload(&self) {
        if let Some(running) = self.running() {
            // A server that has just exited reads the files at its next start.
            let _ = kill(running.pid, Signal::SIGHUP);
        }
    }
}

/// The role for which the thread is working.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UpkeepRole {
    Primary,
    /// A standby of the primary on the given host. The local server may be stopped.
    Standby(HostId),
    /// A standby that is about to start, and has not been told yet which host is the primary.
    Starting,
}

/// The findings that are reported to the operator.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UpkeepFindings {
    pub(super) problems: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) takeover_obstacle: Option<String>,
}

impl UpkeepFindings {
    pub(super) fn add_to_details(self, mut details: ReplicaDetails) -> ReplicaDetails {
        let problems: Vec<String> = details.problem.into_iter().chain(self.problems).collect();
        details.problem = if problems.is_empty() { None } else { Some(problems.join(". Also, ")) };
        details.notes.extend(self.notes);
        details.takeover_obstacle = details.takeover_obstacle.or(self.takeover_obstacle);
        details
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.problems.extend_from_slice(&other.problems);
        self.notes.extend_from_slice(&other.notes);
        self.takeover_obstacle = self.takeover_obstacle.take().or_else(|| other.takeover_obstacle.clone());
    }
}

/// The state that the keeper shares with the thread.
#[derive(Default)]
pub(super) struct SharedUpkeepState {
    /// Becomes `true` when the thread's role has ended. The thread holds this lock while it changes files.
    has_role_ended: Mutex<bool>,
    findings: Mutex<UpkeepFindings>,
    /// The hosts for which the primary waits.
    sync_standbys: Mutex<Vec<HostId>>,
    has_changed_files: AtomicBool,
}

impl SharedUpkeepState {
    /// Returns a guard that the thread must hold while it changes files. Fails once the thread's role has
    /// ended.
    pub(super) fn permit_file_changes(&self) -> Result<MutexGuard<'_, bool>, String> {
        let has_role_ended = lock(&self.has_role_ended);
        if *has_role_ended {
            return Err("the role of this host has changed".to_owned());
        }
        Ok(has_role_ended)
    }
}

/// The work of one role.
trait UpkeepTask {
    /// Runs one round. Returns whether the work is complete, so that a waiting keeper may continue.
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool;

    fn findings(&self) -> UpkeepFindings;

    /// Discards cached readings, because the keeper is waiting for an up-to-date round.
    fn forget_readings(&mut self) {}
}

/// A handle to the thread for one role. Dropping it stops the thread, which changes no files after that.
pub(super) struct UpkeepThread {
    cluster: LocalCluster,
    settings: ReplicaSettings,
    role: UpkeepRole,
    shared: Arc<SharedUpkeepState>,
    /// The channel on which the keeper requests an immediate round. The thread replies once it has no work
    /// left.
    requests: Sender<Sender<()>>,
    /// While a standby is waiting to start: the channel for the thread's reply, and the deadline for that
    /// reply.
    pending_start_request: Option<(Receiver<()>, Instant)>,
}

impl UpkeepThread {
    /// Makes `current_thread` hold a thread for this role and these settings, or no thread if `role` is
    /// `None`.
    fn ensure_for_role(
        current_thread: &mut Option<Self>,
        local_cluster: LocalCluster,
        settings: &ReplicaSettings,
        role: Option<UpkeepRole>,
    ) {
        let current = current_thread.as_ref().map(|thread| (&thread.cluster, &thread.settings, thread.role));
        if current != role.map(|role| (&local_cluster, settings, role)) {
            // The old thread has to stop changing files before the new one starts.
            *current_thread = None;
            *current_thread = role.map(|role| Self::spawn(local_cluster, settings.clone(), role));
        }
    }

    fn spawn(cluster: LocalCluster, settings: ReplicaSettings, role: UpkeepRole) -> Self {
        let shared = Arc::<SharedUpkeepState>::default();
        let (requests, request_receiver) = channel();
        let handle = Self {
            cluster: cluster.clone(),
            settings: settings.clone(),
            role,
            shared: Arc::clone(&shared),
            requests,
            pending_start_request: None,
        };
        std::thread::spawn(move || match role {
            UpkeepRole::Primary => {
                run(on_primary::PrimaryUpkeep::new(cluster, settings), &shared, &request_receiver)
            }
            UpkeepRole::Standby(primary) => {
                run(on_standby::StandbyUpkeep::new(cluster, settings, primary), &shared, &request_receiver)
            }
            UpkeepRole::Starting => {
                run(on_standby::PreStartUpkeep::new(cluster, settings), &shared, &request_receiver)
            }
        });
        handle
    }

    fn role(&self) -> UpkeepRole {
        self.role
    }

    /// Tells the thread which hosts the primary's commits wait for.
    fn set_sync_standbys(&self, hosts: &[HostId]) {
        hosts.clone_into(&mut lock(&self.shared.sync_standbys));
    }

    pub(super) fn findings(&self) -> UpkeepFindings {
        lock(&self.shared.findings).clone()
    }

    /// Whether files were changed since the last call, so that a server that did not start may start now.
    fn take_files_changed(&self) -> bool {
        self.shared.has_changed_files.swap(false, Ordering::Relaxed)
    }

    /// Whether a stopped standby may start. The first call makes the thread fetch the primary's files, and
    /// the start is allowed once that has finished or timed out.
    fn may_start(&mut self) -> bool {
        let (answer, deadline) = self
            .pending_start_request
            .take()
            .unwrap_or_else(|| (self.request(), Instant::now() + START_TIMEOUT));
        if answer.recv_timeout(FAST_POLL_INTERVAL).is_ok() || Instant::now() > deadline {
            // Clear the flag, because this start already uses the new files.
            self.take_files_changed();
            return true;
        }
        self.pending_start_request = Some((answer, deadline));
        false
    }

    /// Waits until the connected standbys have the latest changes. Called before a primary stops.
    pub(super) fn wait_for_standbys(self) {
        if self.role() == UpkeepRole::Primary && self.cluster.running().is_some() {
            // After a timeout, the server is stopped anyway.
            let _ = self.request().recv_timeout(STANDBY_SYNC_TIMEOUT);
        }
    }

    fn request(&self) -> Receiver<()> {
        let (sender, answer) = channel();
        drop(self.requests.send(sender));
        answer
    }
}

impl Drop for UpkeepThread {
    fn drop(&mut self) {
        *lock(&self.shared.has_role_ended) = true;
    }
}

fn run(mut task: impl UpkeepTask, shared: &SharedUpkeepState, requests: &Receiver<Sender<()>>) {
    let mut pending_reply: Option<Sender<()>> = None;
    loop {
        let is_done = task.poll(shared);
        let findings = task.findings();
        *lock(&shared.findings) = findings;
        if is_done && let Some(reply) = pending_reply.take() {
            // The keeper may have stopped waiting.
            let _ = reply.send(());
        }

        match requests.recv_timeout(if pending_reply.is_some() { FAST_POLL_INTERVAL } else { POLL_INTERVAL })
        {
            Ok(request) => {
                pending_reply = Some(request);
                task.forget_readings();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// An error that is only reported once it has lasted for [`FAILURE_TIMEOUT`].
#[derive(Default)]
struct DebouncedError(Option<(Instant, String)>);

impl DebouncedError {
    fn set(&mut self, error: Option<String>) {
        let since = self.0.as_ref().map_or_else(Instant::now, |(since, _)| *since);
        self.0 = error.map(|error| (since, error));
    }

    fn lasting_error(&self) -> Option<&str> {
        self.0
            .as_ref()
            .filter(|(since, _)| since.elapsed() > FAILURE_TIMEOUT)
            .map(|(_, error)| error.as_str())
    }
}
