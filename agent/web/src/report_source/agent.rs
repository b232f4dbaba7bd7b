//! Polls one cluster through the local agent's socket. The agent forwards queries for the other hosts
//! (*peers*).
//!
//! The main loop polls the local status, and then wakes the tasks that poll everything else. One such pass is
//! a *round*, and the pacer decides how often rounds happen. Methods that take `peer: Option<&str>` address
//! the local host if it is `None`.

mod journals;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use palisade_client::backups::LEDGER_NOTE_PREFIX;
use palisade_client::notes::{Note, NoteHead};
use palisade_client::notices::NOTICES_NOTE;
use palisade_client::routes::{self, AgentError, AgentRequest};
use palisade_client::{ClientError, Status};
use palisade_os::sync::lock;
use serde_json::{Value, from_value};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::pacer::POLL_INTERVAL;
use crate::App;
use crate::clusters::ClusterNotes;
use crate::host_load::HostLoad;
use crate::host_report::HostReport;

/// The expected interval between reports of the local host, from which a report's expiry is derived.
const LOCAL_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How often a peer is polled while the cluster is not active (see [`ACTIVITY_PERIOD`]).
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How often the inventory, plans and notes (small replicated documents) are fetched if the status shows no
/// change.
const NOTES_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How often the crash forecasts are fetched while the cluster is not active. Forecasts are expensive,
/// because the agent has to query every member.
const FORECAST_INTERVAL: Duration = Duration::from_secs(15);
/// The cluster counts as active for this long after a new journal record, since more records are likely to
/// follow.
const ACTIVITY_PERIOD: Duration = Duration::from_secs(10);
/// A peer that has been silent for longer is not polled. The query would only tie up one of the agent's
/// connections until it times out.
const MAX_PEER_SILENCE_MS: u64 = 1000;
/// The maximum number of concurrent queries to peers. The agent has only twelve connections for all its
/// clients.
const MAX_FORWARDED_QUERIES: usize = 4;
/// Longer than the agent's own timeout for a forwarded query.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(12);
const MAX_RESPONSE_BYTES: u64 = 8 << 20;

/// The state that all polling tasks share.
struct AgentPoller {
    socket: PathBuf,
    app: Arc<App>,
    forwarding_permits: Semaphore,
    local_state: Mutex<LocalState>,
}

/// The facts that determine what the tasks poll, and how often.
#[derive(Default)]
struct LocalState {
    /// The name of the cluster. `None` until the local agent has answered.
    cluster: Option<String>,
    /// The hosts from which the local host has recently received a heartbeat.
    reachable_hosts: Vec<String>,
    /// When a new journal record last arrived from any host.
    last_record_at: Option<Instant>,
    /// The note headers in the local status. A *note* is a small replicated document, such as a drill's
    /// report.
    note_heads: Vec<NoteHead>,
}

impl LocalState {
    fn is_cluster_active(&self) -> bool {
        self.last_record_at.is_some_and(|time| time.elapsed() < ACTIVITY_PERIOD)
    }
}

/// The tasks that poll one peer, which are aborted when this is dropped. They are separate so that a hanging
/// disk, which blocks reading the peer's journal, does not also stop its status reports.
struct PeerTasks([JoinHandle<()>; 3]);

impl PeerTasks {
    fn spawn(poller: &Arc<AgentPoller>, peer: &str) -> Self {
        Self([
            tokio::spawn(Arc::clone(poller).poll_peer_status(peer.to_owned())),
            tokio::spawn(Arc::clone(poller).poll_load_and_held_orders(Some(peer.to_owned()))),
            tokio::spawn(Arc::clone(poller).poll_journal(Some(peer.to_owned()))),
        ])
    }
}

impl Drop for PeerTasks {
    fn drop(&mut self) {
        for task in &self.0 {
            task.abort();
        }
    }
}

/// Starts the polling tasks and runs the main loop. Never returns.
pub(super) async fn poll_agents(socket: PathBuf, app: Arc<App>) {
    let poller = Arc::new(AgentPoller {
        socket,
        app,
        forwarding_permits: Semaphore::new(MAX_FORWARDED_QUERIES),
        local_state: Mutex::default(),
    });
    tokio::spawn(Arc::clone(&poller).poll_journal(None));
    tokio::spawn(Arc::clone(&poller).poll_load_and_held_orders(None));
    tokio::spawn(Arc::clone(&poller).summarize_history());
    tokio::spawn(Arc::clone(&poller).poll_inventory_and_notes());
    tokio::spawn(Arc::clone(&poller).poll_forecasts());

    let mut peer_tasks = BTreeMap::new();
    loop {
        let queried_at = Instant::now();
        let query_guard = poller.app.pacer.begin_query();
        match send(&poller.socket, routes::status()).await {
            Ok(status) => {
                poller.update_peer_tasks(&mut peer_tasks, &status);
                poller.store_local_status(status, queried_at);
            }
            Err(error) => lock(&poller.app.clusters).source_error = Some(error.to_string()),
        }
        drop(query_guard);
        poller.app.pacer.start_round_and_wait().await;
    }
}

impl AgentPoller {
    /// Starts the tasks for new peers, and stops those for peers that have been removed from the cluster.
    fn update_peer_tasks(self: &Arc<Self>, tasks: &mut BTreeMap<String, PeerTasks>, status: &Status) {
        let peers: Vec<&String> =
            status.hosts.iter().map(|host| &host.name).filter(|name| **name != status.host).collect();
        tasks.retain(|name, _| peers.contains(&name));
        for peer in peers {
            if !tasks.contains_key(peer) {
                self.app.pacer.request_fast_polling();
                tasks.insert(peer.clone(), PeerTasks::spawn(self, peer));
            }
        }
    }

    fn store_local_status(&self, status: Status, queried_at: Instant) {
        let reachable_hosts =
            status.hosts.iter().filter(|host| host.heard_ago_ms.is_some_and(|ms| ms < MAX_PEER_SILENCE_MS));
        {
            let mut local_state = lock(&self.local_state);
            local_state.reachable_hosts = reachable_hosts.map(|host| host.name.clone()).collect();
            local_state.cluster = Some(status.cluster.clone());
            local_state.note_heads.clone_from(&status.notes);
        }

        let mut clusters = lock(&self.app.clusters);
        clusters.source_error = None;
        clusters.local_host = Some(status.host.clone());
        clusters.by_name.retain(|name, _| *name == status.cluster);

        let cluster = clusters.by_name.entry(status.cluster.clone()).or_default();
        let has_membership_changed =
            cluster.reports.get(&status.host).is_some_and(|previous| previous.connected_hosts != status.view);
        if has_membership_changed {
            cluster.forecasts.clear();
        }
        cluster.reports.retain(|name, _| status.hosts.iter().any(|host| host.name == *name));
        cluster
            .reports
            .insert(status.host.clone(), HostReport::new(status, LOCAL_REPORT_INTERVAL, queried_at));
    }

    /// Waits for a round in which the host should be polled. That is every round for the local host. A peer
    /// must be reachable, and is polled less often while the cluster is not active.
    async fn wait_for_next_poll(&self, peer: Option<&str>, last_poll: Option<Instant>) {
        loop {
            self.app.pacer.await_next_round().await;
            let local_state = lock(&self.local_state);
            if local_state.cluster.is_none() {
                continue;
            }
            let Some(peer) = peer else { return };
            let is_due = local_state.is_cluster_active()
                || last_poll.is_none_or(|time| time.elapsed() + POLL_INTERVAL > PEER_POLL_INTERVAL);
            if is_due && local_state.reachable_hosts.iter().any(|host| host == peer) {
                return;
            }
        }
    }

    /// Sends a request to a host. Errors are dropped, because the request is repeated in a later round.
    async fn query<T>(&self, peer: Option<&str>, request: AgentRequest<T>) -> Option<T> {
        let _query_guard = self.app.pacer.begin_query();
        let Some(peer) = peer else { return send(&self.socket, request).await.ok() };
        let _permit = self.forwarding_permits.acquire().await;
        send(&self.socket, request.for_host(peer)).await.ok()
    }

    async fn poll_peer_status(self: Arc<Self>, peer: String) {
        let mut last_poll = None;
        loop {
            self.wait_for_next_poll(Some(&peer), last_poll).await;
            let queried_at = Instant::now();
            last_poll = Some(queried_at);
            if let Some(status) = self.query(Some(&peer), routes::status()).await
                && let Some(cluster) = lock(&self.app.clusters).by_name.get_mut(&status.cluster)
            {
                cluster.reports.insert(peer.clone(), HostReport::new(status, PEER_POLL_INTERVAL, queried_at));
            }
        }
    }

    /// Returns the name of the cluster, and the name of `peer` or else of the local host.
    fn cluster_and_host_names(&self, peer: Option<&str>) -> Option<(String, String)> {
        let cluster = lock(&self.local_state).cluster.clone()?;
        let host = match peer {
            Some(peer) => peer.to_owned(),
            None => lock(&self.app.clusters).local_host.clone()?,
        };
        Some((cluster, host))
    }

    /// Polls a host's resource usage, and the orders that its agent holds until a second operator approves
    /// them.
    async fn poll_load_and_held_orders(self: Arc<Self>, peer: Option<String>) {
        let peer = peer.as_deref();
        let mut last_poll: Option<Instant> = None;
        loop {
            self.wait_for_next_poll(peer, None).await;
            if last_poll.is_some_and(|time| time.elapsed() + POLL_INTERVAL < PEER_POLL_INTERVAL) {
                continue;
            }
            last_poll = Some(Instant::now());

            let queried_at = SystemTime::now();
            if let Some(held_orders) = self.query(peer, routes::held_orders()).await
                && let Some((cluster_name, host)) = self.cluster_and_host_names(peer)
            {
                lock(&self.app.orders).merge_held_orders(&cluster_name, &host, held_orders, queried_at);
            }
            if let Some(usage) = self.query(peer, routes::host_usage()).await
                && let Some((cluster_name, host)) = self.cluster_and_host_names(peer)
                && let Some(cluster) = lock(&self.app.clusters).by_name.get_mut(&cluster_name)
            {
                let load = HostLoad::new(usage, cluster.loads.get(&host), Instant::now());
                cluster.loads.insert(host, load);
            }
        }
    }

    /// Polls the forecasts of what would happen if each member crashed.
    async fn poll_forecasts(self: Arc<Self>) {
        let mut last_poll: Option<Instant> = None;
        loop {
            self.wait_for_next_poll(None, None).await;
            let is_active = lock(&self.local_state).is_cluster_active();
            let interval = if is_active { PEER_POLL_INTERVAL } else { FORECAST_INTERVAL };
            if last_poll.is_some_and(|time| time.elapsed() < interval) {
                continue;
            }
            last_poll = Some(Instant::now());

            let forecasts = self.query(None, routes::crash_forecasts()).await.unwrap_or_default();
            if let Some(cluster) = lock(&self.app.clusters).by_name.values_mut().next() {
                cluster.forecasts = forecasts;
            }
        }
    }

    /// Fetches the inventory, plans and notes as soon as a note header in the status changes. They are also
    /// refreshed periodically, because the status does not reflect older drills or configuration changes.
    async fn poll_inventory_and_notes(self: Arc<Self>) {
        let mut heads_at_last_fetch = Vec::new();
        let mut fetched_notes = Vec::new();
        let mut last_poll: Option<Instant> = None;
        loop {
            self.wait_for_next_poll(None, None).await;
            let current_heads = lock(&self.local_state).note_heads.clone();
            if current_heads == heads_at_last_fetch
                && last_poll.is_some_and(|time| time.elapsed() < NOTES_REFRESH_INTERVAL)
            {
                continue;
            }
            last_poll = Some(Instant::now());

            if let Some(inventory) = self.query(None, routes::inventory()).await
                && let Some(cluster) = lock(&self.app.clusters).by_name.values_mut().next()
            {
                cluster.inventory = inventory;
            }
            if self.fetch_plans_and_notes(&mut fetched_notes).await.is_some() {
                heads_at_last_fetch = current_heads;
            }
        }
    }

    /// Fetches the plans, and each note whose current header is not in `fetched_notes` yet. Returns `None` if
    /// a query fails.
    async fn fetch_plans_and_notes(&self, fetched_notes: &mut Vec<NoteHead>) -> Option<()> {
        let heads = self.query(None, routes::note_heads()).await?;
        let plans = self.query(None, routes::plans()).await?;
        fetched_notes.retain(|head| heads.contains(head));
        self.update_notes(|notes| {
            notes.plans = plans;
            notes.drills.retain(|number, _| heads.iter().any(|head| head.drill_number() == Some(*number)));
        });

        for head in heads.into_iter().rev() {
            if fetched_notes.contains(&head) {
                continue;
            }
            let Note { content, .. } = self.query(None, routes::note::<Value>(&head.name)).await??;
            self.update_notes(|notes| store_note(notes, &head, content));
            fetched_notes.push(head);
        }
        Some(())
    }

    fn update_notes(&self, update: impl FnOnce(&mut ClusterNotes)) {
        if let Some(cluster) = lock(&self.app.clusters).by_name.values_mut().next() {
            update(&mut cluster.notes);
        }
    }
}

/// Parses and stores the content of a note. A parse error is not reported, because a newer version of
/// Palisade may have written the note.
fn store_note(notes: &mut ClusterNotes, head: &NoteHead, content: Value) {
    if let Some(number) = head.drill_number() {
        if let Ok(drill) = from_value(content) {
            notes.drills.insert(number, drill);
        }
    } else if let Some(plan) = head.plan_name() {
        if let Ok(run) = from_value(content) {
            notes.plan_runs.insert(plan.to_owned(), run);
        }
    } else if head.name == NOTICES_NOTE {
        notes.notices = from_value(content).unwrap_or_default();
    } else if let Some(backup) = head.name.strip_prefix(LEDGER_NOTE_PREFIX)
        && let Ok(listing) = from_value(content)
    {
        notes.backup_listings.insert(backup.to_owned(), listing);
    }
}

/// Sends a request to the agent. This is the asynchronous counterpart of [`AgentRequest::send`].
pub(crate) async fn send<T>(socket: &Path, request: AgentRequest<T>) -> Result<T, AgentError> {
    let bytes = request.encode();
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(&bytes).await?;
        let mut response = Vec::new();
        stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut response).await?;
        Ok(response)
    };
    let response = timeout(REQUEST_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
        .map_err(|source| AgentError::Unreachable(ClientError::Socket { path: socket.to_owned(), source }))?;
    let response = palisade_client::parse_response(&response)
        .ok_or_else(|| AgentError::Unreachable(ClientError::Malformed { path: socket.to_owned() }))?;
    request.parse_response(&response)
}
