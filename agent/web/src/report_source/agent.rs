//! One cluster, by the socket of this host's agent. The agent passes on the questions for the other hosts.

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

/// The longest time between two answers of this host that is normal.
const OWN_INTERVAL: Duration = Duration::from_secs(1);
/// How often another host is asked while nothing happens.
const OTHER_INTERVAL: Duration = Duration::from_secs(2);
/// How often the plans are read, which change with the configuration.
const PLANS_INTERVAL: Duration = Duration::from_secs(10);
/// How often the forecast is asked while nothing happens. The agent asks every member for it.
const FORECAST_INTERVAL: Duration = Duration::from_secs(15);
/// For so long after a record, more records are expected on all hosts.
const AFTER_RECORD: Duration = Duration::from_secs(10);
/// A host that was not heard for longer is not asked: the question would hold a connection of the agent in vain.
const HEARD_MS: u64 = 1000;
/// Questions for other hosts at once. The agent has twelve connections for all users.
const FORWARDED: usize = 4;
/// Longer than the agent takes to give up on another host.
const TIMEOUT: Duration = Duration::from_secs(12);
/// The longest answer that is read.
const ANSWER_MAX: u64 = 8 << 20;

/// The data that the tasks of all hosts share.
struct AgentPoller {
    socket: PathBuf,
    app: Arc<App>,
    forwarded: Semaphore,
    local_state: Mutex<Own>,
}

/// The last news of this host.
#[derive(Default)]
struct Own {
    cluster: Option<String>,
    /// The other hosts that it hears.
    heard: Vec<String>,
    last_record_at: Option<Instant>,
    /// The heads of the notes in its status.
    notes: Vec<NoteHead>,
}

/// The state and the journal of a host are read by separate tasks, because a disk may hang.
struct Tasks([JoinHandle<()>; 3]);

impl Drop for Tasks {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

pub(super) async fn poll_agents(socket: PathBuf, app: Arc<App>) {
    let asker = Arc::new(AgentPoller {
        socket,
        app,
        forwarded: Semaphore::new(FORWARDED),
        local_state: Mutex::default(),
    });
    tokio::spawn(Arc::clone(&asker).follow_journal(None));
    tokio::spawn(Arc::clone(&asker).follow_load_and_orders(None));
    tokio::spawn(Arc::clone(&asker).summarize_history());
    tokio::spawn(Arc::clone(&asker).follow_notes());
    tokio::spawn(Arc::clone(&asker).follow_forecast());
    let mut others: BTreeMap<String, Tasks> = BTreeMap::new();
    loop {
        let (asked, question) = (Instant::now(), asker.app.pacer.begin_query());
        match send(&asker.socket, routes::status()).await {
            Ok(status) => {
                let names =
                    || status.hosts.iter().map(|host| &host.name).filter(|name| **name != status.host);
                others.retain(|known, _| names().any(|name| name == known));
                for name in names() {
                    others.entry(name.clone()).or_insert_with(|| {
                        asker.app.pacer.request_fast_polling();
                        let state = tokio::spawn(Arc::clone(&asker).follow_state(name.clone()));
                        let waiting =
                            tokio::spawn(Arc::clone(&asker).follow_load_and_orders(Some(name.clone())));
                        Tasks([
                            state,
                            waiting,
                            tokio::spawn(Arc::clone(&asker).follow_journal(Some(name.clone()))),
                        ])
                    });
                }
                asker.take_own(status, asked);
            }
            Err(why) => lock(&asker.app.clusters).source_error = Some(why.to_string()),
        }
        drop(question);
        asker.app.pacer.lead_round().await;
    }
}

impl AgentPoller {
    fn take_own(&self, status: Status, asked: Instant) {
        let heard = status.hosts.iter().filter(|host| host.heard_ago_ms.is_some_and(|ms| ms < HEARD_MS));
        {
            let mut own = lock(&self.local_state);
            own.heard = heard.map(|host| host.name.clone()).collect();
            own.cluster = Some(status.cluster.clone());
            own.notes.clone_from(&status.notes);
        }
        let mut clusters = lock(&self.app.clusters);
        (clusters.source_error, clusters.local_host) = (None, Some(status.host.clone()));
        clusters.by_name.retain(|name, _| *name == status.cluster);
        let cluster = clusters.by_name.entry(status.cluster.clone()).or_default();
        if cluster.reports.get(&status.host).is_some_and(|before| before.connected_hosts != status.view) {
            cluster.forecasts.clear();
        }
        let reports = &mut cluster.reports;
        reports.retain(|name, _| status.hosts.iter().any(|host| host.name == *name));
        reports.insert(status.host.clone(), HostReport::new(status, OWN_INTERVAL, asked));
    }

    /// Waits until it is time to ask a host again. `None` is this host.
    async fn wait_for_next_poll(&self, host: Option<&str>, asked: Option<Instant>) {
        loop {
            self.app.pacer.await_next_round().await;
            let own = lock(&self.local_state);
            let is_busy = own.last_record_at.is_some_and(|record| record.elapsed() < AFTER_RECORD);
            let is_due =
                is_busy || asked.is_none_or(|asked| asked.elapsed() + POLL_INTERVAL > OTHER_INTERVAL);
            if own.cluster.is_some()
                && host.is_none_or(|host| is_due && own.heard.iter().any(|one| one == host))
            {
                return;
            }
        }
    }

    async fn query<T>(&self, host: Option<&str>, request: AgentRequest<T>) -> Option<T> {
        let _question = self.app.pacer.begin_query();
        let Some(host) = host else { return send(&self.socket, request).await.ok() };
        let _place = self.forwarded.acquire().await;
        send(&self.socket, request.for_host(host)).await.ok()
    }

    async fn follow_state(self: Arc<Self>, host: String) {
        let mut last = None;
        loop {
            self.wait_for_next_poll(Some(&host), last).await;
            let asked = *last.insert(Instant::now());
            if let Some(status) = self.query(Some(&host), routes::status()).await
                && let Some(cluster) = lock(&self.app.clusters).by_name.get_mut(&status.cluster)
            {
                cluster.reports.insert(host.clone(), HostReport::new(status, OTHER_INTERVAL, asked));
            }
        }
    }

    /// The names of the cluster, and of this host or the other one.
    fn cluster_and_host_names(&self, host: Option<&str>) -> Option<(String, String)> {
        let cluster = lock(&self.local_state).cluster.clone()?;
        Some((cluster, host.map(str::to_owned).or_else(|| lock(&self.app.clusters).local_host.clone())?))
    }

    /// Asks how busy a host is, and for the orders that wait for a second operator.
    async fn follow_load_and_orders(self: Arc<Self>, host: Option<String>) {
        let mut last = None::<Instant>;
        loop {
            self.wait_for_next_poll(host.as_deref(), None).await;
            if last.is_some_and(|last| last.elapsed() + POLL_INTERVAL < OTHER_INTERVAL) {
                continue;
            }
            last = Some(Instant::now());
            let asked = SystemTime::now();
            if let Some(held) = self.query(host.as_deref(), routes::held_orders()).await
                && let Some((cluster, host)) = self.cluster_and_host_names(host.as_deref())
            {
                lock(&self.app.orders).merge_held_orders(&cluster, &host, held, asked);
            }
            if let Some(usage) = self.query(host.as_deref(), routes::host_usage()).await
                && let Some((name, host)) = self.cluster_and_host_names(host.as_deref())
                && let Some(cluster) = lock(&self.app.clusters).by_name.get_mut(&name)
            {
                let load = HostLoad::new(usage, cluster.loads.get(&host), Instant::now());
                cluster.loads.insert(host, load);
            }
        }
    }

    /// Asks what the crash of each member would lead to: soon after each record, and now and then.
    async fn follow_forecast(self: Arc<Self>) {
        let mut last = None::<Instant>;
        loop {
            self.wait_for_next_poll(None, None).await;
            let is_busy =
                lock(&self.local_state).last_record_at.is_some_and(|record| record.elapsed() < AFTER_RECORD);
            let interval = if is_busy { OTHER_INTERVAL } else { FORECAST_INTERVAL };
            if last.is_some_and(|last| last.elapsed() < interval) {
                continue;
            }
            last = Some(Instant::now());
            let predictions = self.query(None, routes::crash_forecasts()).await.unwrap_or_default();
            if let Some(cluster) = lock(&self.app.clusters).by_name.values_mut().next() {
                cluster.forecasts = predictions;
            }
        }
    }

    /// Reads the notes that have changed: at once if the status shows that, and now and then for older drills and changed plans.
    async fn follow_notes(self: Arc<Self>) {
        let (mut shown, mut known, mut asked) = (Vec::new(), Vec::new(), None::<Instant>);
        loop {
            self.wait_for_next_poll(None, None).await;
            let now = lock(&self.local_state).notes.clone();
            if now == shown && asked.is_some_and(|asked| asked.elapsed() < PLANS_INTERVAL) {
                continue;
            }
            asked = Some(Instant::now());
            if let Some(inventory) = self.query(None, routes::inventory()).await
                && let Some(cluster) = lock(&self.app.clusters).by_name.values_mut().next()
            {
                cluster.inventory = inventory;
            }
            if self.read_notes(&mut known).await.is_some() {
                shown = now;
            }
        }
    }

    async fn read_notes(&self, known: &mut Vec<NoteHead>) -> Option<()> {
        let (heads, plans) =
            (self.query(None, routes::note_heads()).await?, self.query(None, routes::plans()).await?);
        known.retain(|head| heads.contains(head));
        self.change_notes(|notes| {
            notes.plans = plans;
            notes.drills.retain(|number, _| heads.iter().any(|head| head.drill_number() == Some(*number)));
        });
        for head in heads.into_iter().rev() {
            if known.contains(&head) {
                continue;
            }
            let Note { content, .. } = self.query(None, routes::note::<Value>(&head.name)).await??;
            // A note of a later version of Palisade may not be readable.
            self.change_notes(|notes| match (head.drill_number(), head.plan_name()) {
                (Some(number), _) => {
                    notes.drills.extend(from_value(content).ok().map(|drill| (number, drill)))
                }
                (_, Some(plan)) => {
                    notes.plan_runs.extend(from_value(content).ok().map(|run| (plan.to_owned(), run)))
                }
                (None, None) if head.name == NOTICES_NOTE => {
                    notes.notices = from_value(content).unwrap_or_default()
                }
                (None, None) => {
                    let backup = head.name.strip_prefix(LEDGER_NOTE_PREFIX).map(str::to_owned);
                    notes.backup_listings.extend(backup.zip(from_value(content).ok()));
                }
            });
            known.push(head);
        }
        Some(())
    }

    fn change_notes(&self, change: impl FnOnce(&mut ClusterNotes)) {
        if let Some(cluster) = lock(&self.app.clusters).by_name.values_mut().next() {
            change(&mut cluster.notes);
        }
    }
}

/// [`AgentRequest::send`], without a thread that waits.
pub(crate) async fn send<T>(socket: &Path, request: AgentRequest<T>) -> Result<T, AgentError> {
    let bytes = request.encode();
    let exchange = async {
        let mut stream = UnixStream::connect(socket).await?;
        stream.write_all(&bytes).await?;
        let mut whole = Vec::new();
        stream.take(ANSWER_MAX).read_to_end(&mut whole).await?;
        Ok(whole)
    };
    let whole = timeout(TIMEOUT, exchange).await.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let answer =
        whole.map_err(|source| ClientError::Socket { path: socket.to_owned(), source }).and_then(|whole| {
            palisade_client::parse_response(&whole)
                .ok_or_else(|| ClientError::Malformed { path: socket.to_owned() })
        });
    request.parse_response(&answer.map_err(AgentError::Unreachable)?)
}
