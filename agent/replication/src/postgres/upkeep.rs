//! Keeps each standby fit to take over: its configuration, its libraries and its replication slots. A thread of its own does this work, so
//! that no promotion waits for it. The thread never starts, stops or promotes a server.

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
/// The pause while a primary that is about to stop waits for its standbys.
const HAND_OVER_INTERVAL: Duration = Duration::from_millis(50);
/// So long a primary goes on before it stops, if a standby lacks the last change. Its clients write meanwhile.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);
/// So long the start of a standby waits for the files of a primary that does not answer.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// A failure that lasts so long is an alarm. Shorter ones come with every start and stop of a server.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(20);

/// The cluster on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LocalCluster {
    pub(super) cluster: PgCluster,
    pub(super) data_folder: PathBuf,
    /// The port of the servers on all hosts.
    pub(super) port: u16,
}

impl LocalCluster {
    pub(super) fn from_server(server: &LocalServer) -> Self {
        Self { cluster: server.cluster.clone(), data_folder: server.data_folder.clone(), port: server.port }
    }

    pub(super) fn running(&self) -> Option<RunningServer> {
        RunningServer::from_data_dir(&self.data_folder)
    }

    /// Has a running server read its files.
    pub(super) fn reload(&self) {
        if let Some(running) = self.running() {
            // A server that has just ended reads them at its next start.
            let _ = kill(running.pid, Signal::SIGHUP);
        }
    }
}

/// What the thread works for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum UpkeepRole {
    Primary,
    /// A standby of this host. Its own server may be stopped.
    Standby(HostId),
    /// A standby that is about to start, and has not been told yet which host is the primary.
    Starting,
}

/// What an operator is to be told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct UpkeepFindings {
    pub(super) problems: Vec<String>,
    pub(super) notes: Vec<String>,
    pub(super) takeover_obstacle: Option<String>,
}

impl UpkeepFindings {
    pub(super) fn add_to_details(self, mut details: ReplicaDetails) -> ReplicaDetails {
        let problems: Vec<String> = details.problem.into_iter().chain(self.problems).collect();
        details.problem = (!problems.is_empty()).then(|| problems.join(". Also, "));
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

/// What the keeper and its thread share.
#[derive(Default)]
pub(super) struct SharedUpkeepState {
    /// The thread holds this lock while it changes files. `true`: its role has ended.
    is_dismissed: Mutex<bool>,
    findings: Mutex<UpkeepFindings>,
    /// The hosts for which the primary waits.
    sync_standbys: Mutex<Vec<HostId>>,
    has_changed_files: AtomicBool,
}

impl SharedUpkeepState {
    /// Permits changes of files while the result lives.
    pub(super) fn permit_file_changes(&self) -> Result<MutexGuard<'_, bool>, String> {
        Some(lock(&self.is_dismissed))
            .filter(|is_dismissed| !**is_dismissed)
            .ok_or_else(|| "the role of this host has changed".to_owned())
    }
}

/// The work of one role.
trait UpkeepTask {
    /// One round. Returns whether nothing is left to wait for.
    fn poll(&mut self, shared: &SharedUpkeepState) -> bool;

    fn findings(&self) -> UpkeepFindings;

    /// The keeper waits for the next round, which must not rely on an earlier one.
    fn forget_readings(&mut self) {}
}

/// The thread of one role. It ends when this is dropped, and changes no file after that.
pub(super) struct UpkeepThread {
    task: (LocalCluster, ReplicaSettings, UpkeepRole),
    shared: Arc<SharedUpkeepState>,
    /// Asks for a round at once. The answer comes when nothing is left to wait for.
    requests: Sender<Sender<()>>,
    /// The request that a start of the server waits for, and its end.
    before_start: Option<(Receiver<()>, Instant)>,
}

impl UpkeepThread {
    /// Leaves a thread for this role in `slot`, or none.
    fn ensure_for_role(
        slot: &mut Option<Self>,
        local_cluster: LocalCluster,
        settings: &ReplicaSettings,
        role: Option<UpkeepRole>,
    ) {
        let present = slot
            .as_ref()
            .map(|Self { task: (local_cluster, settings, role), .. }| (local_cluster, settings, *role));
        if present != role.map(|role| (&local_cluster, settings, role)) {
            *slot = None;
            *slot = role.map(|role| Self::begin((local_cluster, settings.clone(), role)));
        }
    }

    fn begin(task: (LocalCluster, ReplicaSettings, UpkeepRole)) -> Self {
        let (shared, (requests, received)) = (Arc::<SharedUpkeepState>::default(), channel());
        let ((local_cluster, settings, role), of_thread) = (task.clone(), Arc::clone(&shared));
        std::thread::spawn(move || match role {
            UpkeepRole::Primary => {
                run(on_primary::PrimaryUpkeep::new(local_cluster, settings), &of_thread, &received)
            }
            UpkeepRole::Standby(of) => {
                run(on_standby::StandbyUpkeep::new(local_cluster, settings, of), &of_thread, &received)
            }
            UpkeepRole::Starting => {
                run(on_standby::PreStartUpkeep::new(local_cluster, settings), &of_thread, &received)
            }
        });
        Self { task, shared, requests, before_start: None }
    }

    fn role(&self) -> UpkeepRole {
        self.task.2
    }

    /// Names the hosts for which the primary waits.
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

    /// Whether a stopped standby may start, because the primary was asked for its files since the first of these calls.
    fn may_start(&mut self) -> bool {
        let (answer, end) =
            self.before_start.take().unwrap_or_else(|| (self.request(), Instant::now() + START_TIMEOUT));
        if answer.recv_timeout(HAND_OVER_INTERVAL).is_ok() || Instant::now() > end {
            // The start reads these files.
            self.take_files_changed();
            return true;
        }
        self.before_start = Some((answer, end));
        false
    }

    /// Before a primary stops: waits until the standbys that are connected have its last changes.
    pub(super) fn wait_for_standbys(self) {
        if self.role() == UpkeepRole::Primary && self.task.0.running().is_some() {
            // The server stops in any case.
            let _ = self.request().recv_timeout(HAND_OVER_TIMEOUT);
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
        *lock(&self.shared.is_dismissed) = true;
    }
}

fn run(mut work: impl UpkeepTask, shared: &SharedUpkeepState, requests: &Receiver<Sender<()>>) {
    let mut waiting: Option<Sender<()>> = None;
    loop {
        let is_done = work.poll(shared);
        let findings = work.findings();
        *lock(&shared.findings) = findings;
        if let Some(waiting) = waiting.take_if(|_| is_done) {
            // The keeper may have given up.
            let _ = waiting.send(());
        }
        match requests.recv_timeout(if waiting.is_some() { HAND_OVER_INTERVAL } else { POLL_INTERVAL }) {
            Ok(request) => {
                waiting = Some(request);
                work.forget_readings();
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// A failure that is told only when it lasts.
#[derive(Default)]
struct DebouncedError(Option<(Instant, String)>);

impl DebouncedError {
    fn set(&mut self, why: Option<String>) {
        let since = self.0.as_ref().map_or_else(Instant::now, |(since, _)| *since);
        self.0 = why.map(|why| (since, why));
    }

    fn lasting_error(&self) -> Option<&str> {
        self.0.as_ref().filter(|(since, _)| since.elapsed() > FAILURE_TIMEOUT).map(|(_, why)| why.as_str())
    }
}
