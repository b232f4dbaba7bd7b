//! Many clusters, by the telemetry broker.
//!
//! Each server subscribes to all clusters by itself. A shared subscription would give each server only a part of the reports, and none of
//! the retained ones.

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

/// How often a host reports its state (manual/reference/metrics.md).
const INTERVAL: Duration = Duration::from_secs(10);
/// A retained report from further in the future was written by a wrong clock, so its age is unknown.
const AHEAD_MAX: Duration = Duration::from_secs(5);
const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// How often the state of the connection is copied to the page.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The memory for all hosts' last reports together. A new host gets only three quarters of it, because reports grow in an incident.
const STATE_BYTES: usize = 96 << 20;
/// What a host takes beside its report.
const HOST_BYTES: usize = 512;
/// Only the clusters with the newest records keep any.
const RECORDED_MAX: usize = 256;
/// The records of one cluster that are kept: about two incidents.
const RECORD_BYTES: usize = 64 * 1024;

/// The hosts that have reported. Some brokers, such as RabbitMQ, send no retained reports for a wildcard, and a cluster that is down must
/// not vanish with a restart of this program.
const HOSTS: &str = "hosts.json";

/// A signed order for the hosts of a cluster.
pub(crate) struct OutgoingOrder {
    pub(crate) cluster: String,
    pub(crate) message: String,
}

pub(super) fn session_settings(telemetry: &Telemetry) -> Result<SessionSettings, String> {
    Ok(SessionSettings {
        broker: telemetry.broker.clone(),
        client_id: format!("palisade-web-{}", random_id().map_err(|refusal| refusal.detail)?),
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
    let watch = async {
        loop {
            let trouble = session.failure().map(|why| format!("the broker {broker} is unreachable: {why}"));
            lock(&app.clusters).source_error = trouble;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let tidy = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let all = &mut lock(&app.clusters).by_name;
            all.values_mut()
                .flat_map(|one| one.reports.values_mut())
                .for_each(|report| report.drop_unpacked());
        }
    };
    tokio::select! {
        () = tidy => {}
        () = palisade_broker::run_session(settings, &session, outbox, BrokerListener::new(app, Path::new(storage::STATE_DIR))) => {}
        () = watch => {}
    }
}

pub(crate) struct BrokerListener<'a> {
    app: &'a App,
    /// By cluster and host.
    hosts: BTreeMap<(String, String), Known>,
    bytes: usize,
    pub(crate) max_bytes: usize,
    /// It has large tables, so it is used again.
    compressor: Box<CompressorOxide>,
    /// The clusters that have records. The one with the newest record comes last.
    recorded: VecDeque<String>,
    /// The file [`HOSTS`].
    file: PathBuf,
    /// When that file was written, and whether the hosts have changed since.
    written: (Option<Instant>, bool),
}

#[derive(Clone, Copy, Default)]
struct Known {
    bytes: usize,
    /// The time in the last report.
    time_ms: u64,
}

/// The fields of a state message beside the status.
#[derive(Deserialize)]
struct Head {
    agent: AgentState,
    #[serde(default)]
    time_ms: u64,
}

#[derive(PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum AgentState {
    /// The message is the last will of the agent.
    Gone,
    #[serde(other)]
    Running,
}

#[derive(Deserialize)]
struct EventMessage {
    host: String,
    life: String,
    boot_us: u64,
    time_ms: u64,
    event: Value,
}

impl<'a> BrokerListener<'a> {
    /// The hosts that `folder` remembers are unknown until they report.
    pub(crate) fn new(app: &'a App, folder: &Path) -> Self {
        let file = folder.join(HOSTS);
        let hosts: Vec<(String, String)> = storage::read(&file).unwrap_or_default();
        for (cluster, _) in &hosts {
            lock(&app.clusters).by_name.entry(cluster.clone()).or_default();
        }
        let mut compressor = Box::<CompressorOxide>::default();
        compressor.set_format_and_level(DataFormat::Raw, 2);
        Self {
            app,
            bytes: hosts.len() * HOST_BYTES,
            hosts: hosts.into_iter().map(|key| (key, Known { bytes: HOST_BYTES, time_ms: 0 })).collect(),
            max_bytes: STATE_BYTES,
            compressor,
            recorded: VecDeque::new(),
            file,
            written: (None, false),
        }
    }

    /// Thousands of hosts arrive at the first start, so the file is not written for each.
    fn remember_hosts(&mut self) {
        if matches!(self.written, (at, true) if at.is_none_or(|at| at.elapsed() >= POLL_INTERVAL)) {
            storage::write(&self.file, &self.hosts.keys().collect::<Vec<_>>());
            self.written = (Some(Instant::now()), false);
        }
    }

    fn packed(&mut self, json: &[u8]) -> Box<[u8]> {
        let mut packed = Vec::new();
        self.compressor.reset();
        compress_to_output(&mut self.compressor, json, TDEFLFlush::Finish, |bytes| {
            packed.extend_from_slice(bytes);
            true
        });
        packed.into()
    }

    fn take_state(&mut self, cluster: &str, host: &str, publish: &Publish) -> Option<()> {
        let key = (cluster.to_owned(), host.to_owned());
        let before = self.hosts.get(&key).copied().unwrap_or_default();
        if publish.payload.is_empty() {
            // An operator has removed the retained report of a host that no longer exists.
            self.bytes -= self.hosts.remove(&key)?.bytes;
            self.written = (None, true);
            let all = &mut lock(&self.app.clusters).by_name;
            all.get_mut(cluster)?.reports.remove(host);
            all.retain(|name, _| name != cluster || self.hosts.keys().any(|(known, _)| known == cluster));
            return Some(());
        }
        let head: Head = serde_json::from_slice(&publish.payload).ok()?;
        let is_gone = head.agent == AgentState::Gone;
        let mut report = if is_gone { None } else { Some(report(cluster, host, head.time_ms, publish)?) };
        report.iter_mut().for_each(|report| report.store_packed_status(self.packed(&publish.payload)));
        // The last will leaves the last report in its place.
        let bytes =
            report.as_ref().map_or(before.bytes.max(HOST_BYTES), |report| HOST_BYTES + report.packed_size());
        let most = if before.bytes == 0 { self.max_bytes / 4 * 3 } else { self.max_bytes };
        if self.bytes - before.bytes + bytes > most {
            lock(&self.app.clusters).omission_reason.get_or_insert_with(|| {
                let why = format!(
                    "Some clusters are not shown, such as {cluster}, because their reports need more than {} MiB. Divide the clusters between several brokers, and restart palisade-web",
                    most >> 20
                );
                tracing::warn!("{why}");
                why
            });
            return None;
        }
        self.bytes = self.bytes - before.bytes + bytes;
        self.written.1 |= self.hosts.insert(key, Known { bytes, time_ms: head.time_ms }).is_none();
        let mut clusters = lock(&self.app.clusters);
        let reports = &mut clusters.by_name.entry(cluster.to_owned()).or_default().reports;
        match report {
            // The broker repeats its last report after each connect, which makes the report no newer.
            Some(_) if publish.retain && head.time_ms == before.time_ms => {}
            Some(report) => drop(reports.insert(host.to_owned(), report)),
            None => reports.get_mut(host)?.is_disconnected = true,
        }
        Some(())
    }

    fn take_event(&mut self, cluster: &str, payload: &[u8]) -> Option<()> {
        let EventMessage { host, life, boot_us, time_ms, event } = serde_json::from_slice(payload).ok()?;
        self.hosts.get(&(cluster.to_owned(), host.clone()))?;
        // An event does not tell the number of its record. Its time since the boot is unique too.
        let line = JournalLine {
            number: boot_us,
            time: crate::page::rfc3339(time_ms)?,
            boot_ms: boot_us / 1000,
            host,
            incarnation: life,
            event,
        };
        let all = &mut lock(&self.app.clusters).by_name;
        all.get_mut(cluster)?.records.add(&line, RECORD_BYTES);
        self.recorded.retain(|name| name != cluster);
        self.recorded.push_back(cluster.to_owned());
        if self.recorded.len() > RECORDED_MAX {
            all.get_mut(&self.recorded.pop_front()?)?.records.forget_all();
        }
        Some(())
    }
}

fn report(cluster: &str, host: &str, time_ms: u64, publish: &Publish) -> Option<Box<HostReport>> {
    let status: Status = serde_json::from_slice(&publish.payload).ok()?;
    // The broker's access list lets each host write only to its own topic.
    if status.cluster != cluster || status.host != host {
        return None;
    }
    let mut report = HostReport::new(status, INTERVAL, Instant::now());
    if publish.retain {
        let (now, written) = (checked_since_epoch(SystemTime::now())?, Duration::from_millis(time_ms));
        report.age_on_arrival = now.saturating_sub(written);
        report.is_disconnected = written > now + AHEAD_MAX;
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
            // The queue of a new connection has room.
            drop(client.try_subscribe(topic, QoS::AtMostOnce));
        }
    }

    fn publish(&mut self, order: OutgoingOrder, client: &AsyncClient) {
        let topic = format!("palisade/{}/command", order.cluster);
        // If it is lost, the order gets no answer, and says so.
        drop(client.try_publish(topic, QoS::AtLeastOnce, false, order.message));
    }

    /// A message that is not valid changes nothing. So its host becomes unknown in time.
    fn on_message(&mut self, publish: Publish) {
        let levels: Vec<&str> = publish.topic.split('/').collect();
        if !levels.iter().all(|level| is_valid_name(level)) {
            return;
        }
        match levels.as_slice() {
            [_, cluster, "host", host, "state"] => drop(self.take_state(cluster, host, &publish)),
            [_, cluster, "event"] => drop(self.take_event(cluster, &publish.payload)),
            [_, cluster, "host", _, "order"] => {
                if let Ok(answer) = serde_json::from_slice::<OrderAnswer>(&publish.payload) {
                    lock(&self.app.orders).record_answer(cluster, answer);
                }
            }
            _ => {}
        }
        self.remember_hosts();
    }

    fn after_event(&mut self) {
        self.remember_hosts();
    }
}
