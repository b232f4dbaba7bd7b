//! Receives the status reports and journal records of many clusters from the telemetry broker (MQTT), and
//! publishes operators' signed orders.
//!
//! Each web server has its own subscription to all clusters. With an MQTT shared subscription, each server
//! would get only some of the reports, and none of the retained ones.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use miniz_oxide::DataFormat;
use miniz_oxide::deflate::core::{CompressorOxide, TDEFLFlush, compress_to_output};
use palisade_broker::{SessionHandler, SessionSettings, SessionStatus};
use palisade_client::Status;
use palisade_client::order::is_valid_name;
use palisade_client::order::signed::OrderAnswer;
use palisade_config::Telemetry;
use palisade_journal::JournalLine;
use palisade_os::sync::lock;
use palisade_os::time::checked_since_epoch;
use rumqttc::{AsyncClient, Publish, QoS};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::host_report::HostReport;
use crate::{App, random_id, storage};

/// How often a host publishes its status. See `manual/reference/metrics.md`.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A retained report whose timestamp is further in the future comes from a wrong clock, so it is treated as
/// stale.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// How often the state of the broker connection is copied to the cluster store.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The memory budget for the latest reports of all hosts. New hosts are admitted only up to three quarters of
/// it, because the reports of known hosts grow during an incident.
const MAX_TOTAL_REPORT_BYTES: usize = 96 << 20;
/// An estimate of the memory that each host needs in addition to its report.
const HOST_OVERHEAD_BYTES: usize = 512;
/// Journal records are kept only for this many clusters, namely those with the most recent records.
const MAX_CLUSTERS_WITH_RECORDS: usize = 256;
/// The memory limit for one cluster's journal records, which is enough for about two incidents.
const MAX_RECORD_BYTES_PER_CLUSTER: usize = 64 * 1024;

/// The file that lists every host that has reported, so that a cluster that is down stays visible when this
/// server restarts. Retained reports are not enough, because some brokers (such as RabbitMQ) do not send them
/// to a wildcard subscription.
const KNOWN_HOSTS_FILE: &str = "hosts.json";
/// Limits how often [`KNOWN_HOSTS_FILE`] is written, since thousands of hosts appear at the first start.
const MIN_SAVE_INTERVAL: Duration = Duration::from_millis(500);

/// A signed order for the hosts of a cluster.
pub(crate) struct OutgoingOrder {
    pub(crate) cluster: String,
    pub(crate) message: String,
}

pub(super) fn session_settings(telemetry: &Telemetry) -> Result<SessionSettings, String> {
    Ok(SessionSettings {
        broker: telemetry.broker.clone(),
        client_id: format!("palisade-web-{}", random_id().map_err(|error| error.detail)?),
        credentials: palisade_broker::BrokerCredentials::for_telemetry(telemetry)?,
        keep_alive: KEEP_ALIVE,
        last_will: None,
        queue_capacity: 16,
    })
}

pub(super) async fn listen_to_broker(
    settings: SessionSettings,
    outbox: mpsc::Receiver<OutgoingOrder>,
    app: &App,
) {
    let session = SessionStatus::default();
    let broker = settings.broker.to_string();
    let report_connection_errors = async {
        loop {
            let source_error =
                session.failure().map(|error| format!("the broker {broker} is unreachable: {error}"));
            lock(&app.clusters).source_error = source_error;
            tokio::time::sleep(CONNECTION_CHECK_INTERVAL).await;
        }
    };
    let free_unpacked_reports = async {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            let mut clusters = lock(&app.clusters);
            for report in clusters.by_name.values_mut().flat_map(|cluster| cluster.reports.values_mut()) {
                report.drop_unpacked();
            }
        }
    };
    let listener = BrokerListener::new(app, Path::new(storage::STATE_DIR));
    tokio::select! {
        () = free_unpacked_reports => {}
        () = palisade_broker::run_session(settings, &session, outbox, listener) => {}
        () = report_connection_errors => {}
    }
}

/// Handles the messages of a broker session.
pub(crate) struct BrokerListener<'a> {
    app: &'a App,
    /// The known hosts, by cluster name and host name.
    hosts: BTreeMap<(String, String), KnownHost>,
    /// The estimated memory of all hosts and their reports.
    used_bytes: usize,
    pub(crate) max_bytes: usize,
    /// Reused for all reports, because its tables are expensive to allocate.
    compressor: Box<CompressorOxide>,
    /// Ordered by the arrival of each cluster's latest record, oldest first.
    clusters_with_records: VecDeque<String>,
    known_hosts_path: PathBuf,
    has_unsaved_hosts: bool,
    last_saved_at: Option<Instant>,
}

#[derive(Clone, Copy, Default)]
struct KnownHost {
    /// The estimated memory of the host and its report.
    bytes: usize,
    /// The timestamp of the host's last state message.
    time_ms: u64,
}

/// The fields that a state message has in addition to those of the host's status.
#[derive(Deserialize)]
struct StateHeader {
    agent: AgentState,
    #[serde(default)]
    time_ms: u64,
}

#[derive(PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AgentState {
    /// The message is the agent's MQTT last will, which the broker publishes when the connection is lost.
    Gone,
    #[serde(other)]
    Running,
}

/// A journal record as a host publishes it.
#[derive(Deserialize)]
struct EventMessage {
    host: String,
    /// Identifies the current boot of the host.
    #[serde(rename = "life")]
    incarnation: String,
    boot_us: u64,
    time_ms: u64,
    event: Value,
}

impl<'a> BrokerListener<'a> {
    /// Loads the known hosts from `state_dir`. Their clusters are listed as unknown until a report arrives.
    pub(crate) fn new(app: &'a App, state_dir: &Path) -> Self {
        let known_hosts_path = state_dir.join(KNOWN_HOSTS_FILE);
        let hosts: Vec<(String, String)> = storage::read(&known_hosts_path).unwrap_or_default();
        for (cluster, _) in &hosts {
            lock(&app.clusters).by_name.entry(cluster.clone()).or_default();
        }
        let mut compressor = Box::<CompressorOxide>::default();
        compressor.set_format_and_level(DataFormat::Raw, 2);
        Self {
            app,
            used_bytes: hosts.len() * HOST_OVERHEAD_BYTES,
            hosts: hosts
                .into_iter()
                .map(|key| (key, KnownHost { bytes: HOST_OVERHEAD_BYTES, time_ms: 0 }))
                .collect(),
            max_bytes: MAX_TOTAL_REPORT_BYTES,
            compressor,
            clusters_with_records: VecDeque::new(),
            known_hosts_path,
            has_unsaved_hosts: false,
            last_saved_at: None,
        }
    }

    /// Saves the known hosts if they have changed, unless they were saved very recently.
    fn save_known_hosts(&mut self) {
        if self.has_unsaved_hosts && self.last_saved_at.is_none_or(|time| time.elapsed() >= MIN_SAVE_INTERVAL)
        {
            storage::write(&self.known_hosts_path, &self.hosts.keys().collect::<Vec<_>>());
            self.has_unsaved_hosts = false;
            self.last_saved_at = Some(Instant::now());
        }
    }

    fn compress(&mut self, json: &[u8]) -> Box<[u8]> {
        let mut compressed = Vec::new();
        self.compressor.reset();
        compress_to_output(&mut self.compressor, json, TDEFLFlush::Finish, |bytes| {
            compressed.extend_from_slice(bytes);
            true
        });
        compressed.into()
    }

    fn handle_state_message(&mut self, cluster: &str, host: &str, message: &Publish) {
        if message.payload.is_empty() {
            // An operator has deleted the retained report of a host that no longer exists.
            self.remove_host(cluster, host);
            return;
        }
        let Ok(header) = serde_json::from_slice::<StateHeader>(&message.payload) else { return };
        let report = match header.agent {
            AgentState::Gone => None,
            AgentState::Running => {
                let Some(mut report) = parse_report(cluster, host, header.time_ms, message) else { return };
                report.store_packed_status(self.compress(&message.payload));
                Some(report)
            }
        };

        let key = (cluster.to_owned(), host.to_owned());
        let previous = self.hosts.get(&key).copied().unwrap_or_default();
        let bytes = match &report {
            Some(report) => HOST_OVERHEAD_BYTES + report.packed_size(),
            // After a last will, the previous report stays in memory.
            None => previous.bytes.max(HOST_OVERHEAD_BYTES),
        };
        let is_new_host = !self.hosts.contains_key(&key);
        let limit_bytes = if is_new_host { self.max_bytes / 4 * 3 } else { self.max_bytes };
        let used_bytes = self.used_bytes - previous.bytes + bytes;
        if used_bytes > limit_bytes {
            self.report_omitted_cluster(cluster, limit_bytes);
            return;
        }
        self.used_bytes = used_bytes;
        self.hosts.insert(key, KnownHost { bytes, time_ms: header.time_ms });
        self.has_unsaved_hosts |= is_new_host;

        let mut clusters = lock(&self.app.clusters);
        let reports = &mut clusters.by_name.entry(cluster.to_owned()).or_default().reports;
        if let Some(report) = report {
            // The broker resends its retained report after every reconnect. That must not make the report
            // look newer.
            let is_duplicate = message.retain && header.time_ms == previous.time_ms;
            if !is_duplicate {
                reports.insert(host.to_owned(), report);
            }
        } else if let Some(last_report) = reports.get_mut(host) {
            last_report.is_disconnected = true;
        }
    }

    /// Forgets a host, and also its cluster if it was the last host.
    fn remove_host(&mut self, cluster: &str, host: &str) {
        let Some(removed) = self.hosts.remove(&(cluster.to_owned(), host.to_owned())) else { return };
        self.used_bytes -= removed.bytes;
        // A removal is saved without delay.
        self.has_unsaved_hosts = true;
        self.last_saved_at = None;

        let clusters = &mut lock(&self.app.clusters).by_name;
        if let Some(data) = clusters.get_mut(cluster) {
            data.reports.remove(host);
        }
        if !self.hosts.keys().any(|(known_cluster, _)| known_cluster == cluster) {
            clusters.remove(cluster);
        }
    }

    /// Tells the users, and logs once, that the memory budget is exhausted.
    fn report_omitted_cluster(&self, cluster: &str, limit_bytes: usize) {
        let mut clusters = lock(&self.app.clusters);
        if clusters.omission_reason.is_none() {
            let reason = format!(
                "Some clusters are not shown, such as {cluster}, because their reports need more than {} MiB. Split the clusters across several brokers, and restart palisade-web",
                limit_bytes >> 20
            );
            tracing::warn!("{reason}");
            clusters.omission_reason = Some(reason);
        }
    }

    fn handle_event_message(&mut self, cluster: &str, payload: &[u8]) {
        let Some(line) = parse_event(payload) else { return };
        if !self.hosts.contains_key(&(cluster.to_owned(), line.host.clone())) {
            return;
        }
        let clusters = &mut lock(&self.app.clusters).by_name;
        let Some(data) = clusters.get_mut(cluster) else { return };
        data.records.add(&line, MAX_RECORD_BYTES_PER_CLUSTER);

        self.clusters_with_records.retain(|name| name != cluster);
        self.clusters_with_records.push_back(cluster.to_owned());
        if self.clusters_with_records.len() > MAX_CLUSTERS_WITH_RECORDS
            && let Some(oldest) = self.clusters_with_records.pop_front()
            && let Some(data) = clusters.get_mut(&oldest)
        {
            data.records.forget_all();
        }
    }
}

fn parse_event(payload: &[u8]) -> Option<JournalLine> {
    let EventMessage { host, incarnation, boot_us, time_ms, event } = serde_json::from_slice(payload).ok()?;
    Some(JournalLine {
        // The message lacks the record's number. The time since boot serves as a unique substitute.
        number: boot_us,
        time: crate::page::rfc3339(time_ms)?,
        boot_ms: boot_us / 1000,
        host,
        incarnation,
        event,
    })
}

/// Parses the report in a state message that arrived on the topic of `cluster` and `host`.
fn parse_report(cluster: &str, host: &str, time_ms: u64, message: &Publish) -> Option<Box<HostReport>> {
    let status: Status = serde_json::from_slice(&message.payload).ok()?;
    // The broker's access list lets a host publish only on its own topic. So a report that does not match its
    // topic could be an attempt to impersonate another host.
    if status.cluster != cluster || status.host != host {
        return None;
    }
    let mut report = HostReport::new(status, REPORT_INTERVAL, Instant::now());
    // A report that is not retained has just been published, so its timestamp is ignored. The age of a
    // retained report has to be calculated from its timestamp.
    if message.retain {
        let now = checked_since_epoch(SystemTime::now())?;
        let published_at = Duration::from_millis(time_ms);
        report.age_on_arrival = now.saturating_sub(published_at);
        report.is_disconnected = published_at > now + MAX_CLOCK_SKEW;
    }
    Some(report)
}

impl SessionHandler for BrokerListener<'_> {
    type Outgoing = OutgoingOrder;

    /// The longest message that an agent sends.
    const MAX_RECEIVED_BYTES: usize = palisade_broker::MAX_SENT_BYTES;

    fn topic(&self) -> Option<&str> {
        Some("palisade/+/host/+/state")
    }

    fn on_connected(&mut self, client: &AsyncClient) {
        for topic in ["palisade/+/event", "palisade/+/host/+/order"] {
            // This cannot fail, because the request queue of a new connection is not full.
            drop(client.try_subscribe(topic, QoS::AtMostOnce));
        }
    }

    fn publish(&mut self, order: OutgoingOrder, client: &AsyncClient) {
        let topic = format!("palisade/{}/command", order.cluster);
        // If publishing fails, the order gets no answer, and its page reports that after a timeout.
        drop(client.try_publish(topic, QoS::AtLeastOnce, false, order.message));
    }

    /// Invalid messages are ignored. A host that sends only invalid reports becomes unknown once its last
    /// valid report is stale.
    fn on_message(&mut self, publish: Publish) {
        let levels: Vec<&str> = publish.topic.split('/').collect();
        if !levels.iter().all(|level| is_valid_name(level)) {
            return;
        }
        match levels.as_slice() {
            [_, cluster, "host", host, "state"] => self.handle_state_message(cluster, host, &publish),
            [_, cluster, "event"] => self.handle_event_message(cluster, &publish.payload),
            [_, cluster, "host", _, "order"] => {
                if let Ok(answer) = serde_json::from_slice::<OrderAnswer>(&publish.payload) {
                    lock(&self.app.orders).record_answer(cluster, answer);
                }
            }
            _ => {}
        }
        self.save_known_hosts();
    }

    fn after_event(&mut self) {
        self.save_known_hosts();
    }
}
