//! The state that all connections of the local API share.
//!
//! A handler gets its data either from the *run loop*, the agent's main loop, or from a disk. Either of them
//! can hang, so this module limits how long a handler waits and how many threads it can tie up.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_client::order::waiting::HeldOrderStore;
use palisade_client::unprotected_guests;
use palisade_core::status::Status;
use tokio::sync::{Semaphore, mpsc, oneshot};

use super::http::ApiError;
use super::peers::PeerClient;
use super::workload_history::SharedWorkloadHistory;
use super::{ApiRequest, MemberStatuses, waiting_orders};
use crate::counters::Counters;
use crate::fences::FenceWork;
use crate::health::SharedHealth;
use crate::notes::NoteStore;
use crate::order_deadline::ANSWER_TIMEOUT;
use crate::run::RUN_DIR;
use crate::workload::address;

/// The timeout for reading a small file. A request that waits longer occupies a connection that others need.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit for concurrent scans of the audit log. `palisade why` and the web UI each have their own limit.
/// A hung disk must not use up the blocking threads, which reloads and DNS lookups also need.
const MAX_JOURNAL_SCANS: usize = 1;
/// The limit for concurrent short operations on each [`DiskArea`], so that a hung disk ties up only one
/// thread.
const MAX_DISK_OPERATIONS: usize = 1;

/// The state that all connections share.
pub(crate) struct ApiState {
    /// The counters of this process, for `/metrics`.
    pub(super) counters: Arc<Counters>,
    /// The results of this host's health probes.
    pub(super) health: SharedHealth,
    /// The channel to the run loop.
    pub(super) requests: mpsc::Sender<ApiRequest>,
    /// The directory of the audit log.
    pub(super) journal_dir: PathBuf,
    /// The client for requests to other hosts.
    pub(super) peers: PeerClient,
    pub(crate) member_statuses: MemberStatuses,
    pub(super) workload_history: SharedWorkloadHistory,
    /// The operator commands that are waiting for a second operator's approval.
    pub(super) waiting_orders: Mutex<HeldOrderStore>,
    /// The permits for scans of the audit log by `palisade why`.
    pub(super) incident_scans: Arc<Semaphore>,
    /// The permits for scans of the audit log by the web UI. These are separate, so that the web UI cannot
    /// block `palisade why`.
    pub(super) history_scans: Arc<Semaphore>,
    settings_disk_permits: Arc<Semaphore>,
    state_disk_permits: Arc<Semaphore>,
    /// The documents that the service `palisade-jobs` stores on this host. `None` for the monitoring port.
    pub(super) notes: Option<Arc<Mutex<NoteStore>>>,
    /// The channel to the drivers of the fence devices. `None` for the monitoring port.
    pub(super) fence_work: Option<mpsc::WeakSender<FenceWork>>,
}

/// A directory that may be on its own disk. Each has its own permits, so that one hung disk does not block
/// access to the other.
#[derive(Clone, Copy)]
pub(super) enum DiskArea {
    /// `/etc/palisade`, which has the operators' tokens.
    Settings,
    /// `/var/lib/palisade`, which has the audit log and the files of the jobs.
    State,
}

impl ApiState {
    pub(crate) fn new(
        counters: Arc<Counters>,
        health: SharedHealth,
        requests: mpsc::Sender<ApiRequest>,
        journal_dir: PathBuf,
    ) -> Self {
        Self {
            counters,
            health,
            requests,
            journal_dir,
            peers: PeerClient::default(),
            member_statuses: MemberStatuses::default(),
            workload_history: SharedWorkloadHistory::default(),
            waiting_orders: Mutex::default(),
            incident_scans: Arc::new(Semaphore::new(MAX_JOURNAL_SCANS)),
            history_scans: Arc::new(Semaphore::new(MAX_JOURNAL_SCANS)),
            settings_disk_permits: Arc::new(Semaphore::new(MAX_DISK_OPERATIONS)),
            state_disk_permits: Arc::new(Semaphore::new(MAX_DISK_OPERATIONS)),
            notes: None,
            fence_work: None,
        }
    }

    /// Returns a state for the monitoring port, which has only what the monitoring routes need.
    pub(crate) fn for_monitoring(&self) -> Self {
        let state =
            Self::new(self.counters.clone(), self.health.clone(), self.requests.clone(), PathBuf::new());
        Self { member_statuses: self.member_statuses.clone(), ..state }
    }

    /// Restores `waiting_orders` from the file that the previous agent process has saved.
    pub(crate) fn with_stored_waiting_orders(self) -> Self {
        Self { waiting_orders: Mutex::new(waiting_orders::load().unwrap_or_default()), ..self }
    }

    pub(crate) fn with_notes(self, notes: NoteStore) -> Self {
        Self { notes: Some(Arc::new(Mutex::new(notes))), ..self }
    }

    pub(crate) fn with_devices(self, fence_work: mpsc::WeakSender<FenceWork>, peers: PeerClient) -> Self {
        Self { fence_work: Some(fence_work), peers, ..self }
    }

    /// Runs a short disk operation on a blocking thread, and waits for at most `timeout`.
    pub(super) async fn run_disk_operation<T: Send + 'static>(
        &self,
        disk: DiskArea,
        timeout: Duration,
        operation: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let run = async {
            let permits = match disk {
                DiskArea::Settings => &self.settings_disk_permits,
                DiskArea::State => &self.state_disk_permits,
            };
            let permit = Arc::clone(permits).acquire_owned().await.ok()?;
            let task = tokio::task::spawn_blocking(move || {
                let result = operation();
                // Release the permit only when the operation has ended, because an operation on a hung disk
                // can outlast the request.
                drop(permit);
                result
            });
            task.await.ok()
        };
        match tokio::time::timeout(timeout, run).await {
            Ok(Some(result)) => Ok(result),
            Ok(None) | Err(_) => {
                Err(ApiError::unavailable("a disk on this host is not responding".to_owned()))
            }
        }
    }
}

/// Asks the run loop for the current status.
pub(super) async fn read_status(state: &ApiState) -> Result<Status, ApiError> {
    let (reply, answer) = oneshot::channel();
    ask_run_loop(state, ApiRequest::Status { reply }, answer).await
}

/// Like [`read_status`], but adds the details that the run loop does not have. These come from memory and
/// from files in `/run`, so this never waits for a disk.
pub(super) async fn read_full_status(state: &ApiState) -> Result<Status, ApiError> {
    let mut status = read_status(state).await?;
    address::add_address_status(&mut status, Path::new(RUN_DIR));
    state.health.add_parts_status(&mut status);
    if let Some(config) = state.peers.config() {
        state.workload_history.observe(&mut status, &config.cluster);
    }
    if let Some(local_host) = status.hosts.iter_mut().find(|host| host.name == status.host) {
        local_host.unprotected_guests =
            state.peers.config().map(|config| unprotected_guests::find(&config.cluster, config.me));
    }
    Ok(status)
}

/// Sends `request` to the run loop, and waits on `answer`, which is the other end of the request's reply
/// channel.
pub(super) async fn ask_run_loop<T>(
    state: &ApiState,
    request: ApiRequest,
    answer: oneshot::Receiver<T>,
) -> Result<T, ApiError> {
    ask_run_loop_within(ANSWER_TIMEOUT, state, request, answer).await
}

/// Like [`ask_run_loop`], with a custom timeout.
pub(super) async fn ask_run_loop_within<T>(
    timeout: Duration,
    state: &ApiState,
    request: ApiRequest,
    answer: oneshot::Receiver<T>,
) -> Result<T, ApiError> {
    let unavailable = |message: &str| ApiError::unavailable(message.to_owned());
    state.requests.try_send(request).map_err(|error| match error {
        mpsc::error::TrySendError::Full(_) => unavailable("the agent is busy. Try again"),
        mpsc::error::TrySendError::Closed(_) => unavailable("the agent is stopping"),
    })?;
    match tokio::time::timeout(timeout, answer).await {
        Ok(Ok(answer)) => Ok(answer),
        Ok(Err(_)) => Err(unavailable("the agent is stopping")),
        Err(_) => Err(unavailable(&format!("the agent did not answer within {} s", timeout.as_secs()))),
    }
}
