//! The second thread: everything that may wait (devices, workloads, brokers, the local API, the configuration's files) lives
//! here, beside the run loop, joined to it by bounded channels only.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_broker::SessionStatus;
use palisade_client::notes::NoteHead;
use palisade_config::Cluster;
use palisade_core::EngineInput;
use palisade_devices::SendDeadline;
use palisade_devices::scsi::FenceSender;
use palisade_proto::{Incarnation, Time};
use tokio::net::UnixListener;
use tokio::runtime::Runtime;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::LocalSet;

use super::setup::AgentSetup;
use crate::api::peers::{PeerClient, PeerConfig, PeerListeners};
use crate::api::{self, ApiRequest, MemberStatuses};
use crate::counters::Counters;
use crate::fences::{self, LoadedDevice};
use crate::health::{self, SharedHealth};
use crate::notes::NoteStore;
use crate::remote_orders;
use crate::systemd::{self, StopKind};
use crate::telemetry::{self, SpoolSender, TelemetryMessage};
use crate::witness::{self, WitnessAccess, WitnessConnectionState};
use crate::workload::address::SharedAddressState;
use crate::workload::{self, WorkloadOptions};

/// More than the deepest call on this thread needs (JSON, D-Bus, RMCP+). All of it is resident: memory is locked.
// An unoptimised build keeps each future several times over.
const STACK_BYTES: usize = if cfg!(unoptimised) { 2048 * 1024 } else { 512 * 1024 };
/// Requests of the run loop to this thread itself: a signal, or a reload, which takes four.
const CONTROL_MAX: usize = 8;
/// For the goodbyes to the brokers when the agent ends.
const GOODBYE: Duration = Duration::from_millis(500);

/// The channels from the run loop to the other parts of the agent. It never waits until there is room in one of these channels.
pub(crate) struct IoSenders {
    pub(crate) devices: mpsc::Sender<fences::FenceWork>,
    pub(crate) workloads: mpsc::Sender<workload::ExecutorMessage>,
    /// Configurations for the health probes.
    pub(crate) health_reloads: mpsc::Sender<Arc<Cluster>>,
    /// Absent without a witness.
    pub(crate) witness: Option<mpsc::Sender<witness::WitnessOutgoing>>,
    /// Absent without telemetry.
    pub(crate) telemetry: Option<mpsc::Sender<TelemetryMessage>>,
    /// Whether the session with its broker stands.
    pub(crate) telemetry_session: Arc<SessionStatus>,
    /// Where events are kept for it.
    pub(crate) spool: SpoolSender,
    pub(crate) control: mpsc::Sender<ControlRequest>,
    /// The status has news, so the forecast may have changed.
    pub(crate) status_changed: Arc<Notify>,
    /// A workload has started to run or to answer on this host.
    pub(crate) workload_started: Arc<Notify>,
}

/// The channels from the other parts of the agent to the run loop.
pub(crate) struct IoReceivers {
    pub(crate) devices: mpsc::Receiver<fences::FenceReply>,
    pub(crate) workloads: mpsc::Receiver<workload::ExecutorReport>,
    /// The results of the health probes.
    pub(crate) probe_results: mpsc::Receiver<EngineInput>,
    pub(crate) job_statuses: tokio::sync::watch::Receiver<health::JobStatuses>,
    /// The alarms about this host's parts.
    pub(crate) part_alarms: tokio::sync::watch::Receiver<Vec<palisade_client::health::PartAlarm>>,
    /// The heads of the notes of `palisade-jobs`.
    pub(crate) note_heads: tokio::sync::watch::Receiver<Vec<NoteHead>>,
    pub(crate) witness_answers: mpsc::Receiver<EngineInput>,
    pub(crate) requests: mpsc::Receiver<ApiRequest>,
    pub(crate) control: mpsc::Receiver<ControlReply>,
    /// This thread puts a new one in as soon as it can.
    pub(crate) signs_of_life: mpsc::Receiver<()>,
}

/// A request of the run loop to this thread.
pub(crate) enum ControlRequest {
    /// Is the stop that we were told of a restart?
    QueryStopKind,
    /// Read the configuration again.
    Reload,
    /// Speak to the witness's broker so from now on.
    ConnectWitness(Box<BrokerSessionArgs<WitnessAccess, witness::WitnessOutgoing>>),
    /// Answer the other hosts of this configuration from now on, and ask them.
    SetPeerConfig(Arc<PeerConfig>),
    /// Answer monitoring there from now on, and nowhere else.
    SetMonitoringAddress(Option<SocketAddr>),
    /// Speak to the telemetry broker so from now on.
    ConnectTelemetry(Box<BrokerSessionArgs<Monitoring, TelemetryMessage>>),
    /// Start the feeder of this open watchdog.
    StartWatchdogFeeder(std::os::fd::OwnedFd),
    /// Write out what the kernel holds for any file system or disk.
    FlushDisks(Time),
}

/// How to reach the telemetry broker, and the outbox's other end, for the spool.
pub(crate) type Monitoring = (palisade_broker::BrokerCredentials, mpsc::WeakSender<TelemetryMessage>);

/// An MQTT session to begin; the one before ended when its sender was dropped.
pub(crate) struct BrokerSessionArgs<A, T> {
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) access: A,
    pub(crate) outbox: mpsc::Receiver<T>,
}

/// The answer of this thread to [`ControlRequest`].
pub(crate) enum ControlReply {
    /// Why we were told to stop.
    StopKind(StopKind),
    /// The configuration as it reads now, or what is wrong with it.
    ConfigReloaded(Result<Box<AgentSetup>, String>),
    /// That [`ControlRequest::FlushDisks`] has ended.
    DisksFlushed(Time),
}

/// The arguments for the start of this thread.
pub(crate) struct IoThreadArgs {
    pub(crate) config_path: PathBuf,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) me: Incarnation,
    /// Whether no life of this boot was before this one.
    pub(crate) is_first_of_boot: bool,
    pub(crate) devices: Vec<LoadedDevice>,
    pub(crate) run_dir: &'static Path,
    /// While this host has a quorum.
    pub(crate) quorum_deadline: SendDeadline,
    pub(crate) addresses: SharedAddressState,
    pub(crate) journal_dir: &'static Path,
    pub(crate) spool_dir: &'static Path,
    pub(crate) used_orders_file: &'static Path,
    pub(crate) listener: UnixListener,
    pub(crate) witness_transport: Arc<WitnessConnectionState>,
    pub(crate) counters: Arc<Counters>,
}

/// The runtime of the second thread; entered to bind the API's socket before anything else begins.
pub(crate) fn build_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .thread_stack_size(STACK_BYTES)
        .max_blocking_threads(5)
        .thread_name("palisade-block")
        .build()
}

/// Starts the thread. The receiver resolves when it has ended, which it does once [`IoSenders`] is dropped.
pub(crate) fn spawn(
    runtime: Runtime,
    start: IoThreadArgs,
) -> io::Result<(IoSenders, IoReceivers, oneshot::Receiver<()>)> {
    let (devices, device_work) = mpsc::channel(fences::MAX_QUEUED_WORK);
    let for_peers = devices.downgrade();
    let (replies, device_replies) = mpsc::channel(fences::MAX_QUEUED_REPLIES);
    let (workloads, workload_work) = mpsc::channel(workload::QUEUED_WORK_MAX);
    let for_restores = workloads.downgrade();
    let (reports, workload_reports) = mpsc::channel(workload::QUEUED_REPORTS_MAX);
    let (reload_probes, reloaded_probes) = mpsc::channel(health::MAX_QUEUED_RELOADS);
    let (findings, health_findings) = mpsc::channel(health::MAX_QUEUED_FINDINGS);
    let (seen_jobs, jobs) = tokio::sync::watch::channel(health::JobStatuses::new());
    let (note_heads, notes) = tokio::sync::watch::channel(Vec::new());
    let (answers, heard_answers) = mpsc::channel(witness::QUEUED_ANSWERS_MAX);
    let (requests, asked_requests) = mpsc::channel(api::MAX_QUEUED_REQUESTS);
    let (control, controlled) = mpsc::channel(CONTROL_MAX);
    let (replies_to_control, control_replies) = mpsc::channel(CONTROL_MAX);
    let (lives, signs_of_life) = mpsc::channel(1);
    let (end, ended) = oneshot::channel();
    let name = start.cluster.host(start.me.host).map_or("", |host| &host.name);
    let teller = telemetry::EventEncoder { host: name.to_owned(), incarnation: start.me.id.to_string() };
    let (spool, seat) = telemetry::spool_channel(teller, start.counters.clone());
    let monitored = Arc::new(SessionStatus::default());
    let session = monitored.clone();
    let news = Arc::new(Notify::new());
    let has_news = news.clone();
    let started = Arc::new(Notify::new());
    let has_started = started.clone();
    let health = SharedHealth::default();
    let part_alarms = health.part_findings.alarms();

    let work = async move {
        let IoThreadArgs {
            config_path: config,
            cluster,
            me,
            is_first_of_boot: first_of_boot,
            devices,
            run_dir,
            quorum_deadline: quorum,
            addresses,
            journal_dir,
            spool_dir,
            used_orders_file: orders_taken,
            listener,
            witness_transport: way,
            counters,
        } = start;
        let peers = PeerClient::default();
        tokio::spawn(fences::run(
            FenceSender { incarnation: me, is_first_since_boot: first_of_boot },
            devices,
            device_work,
            replies,
            peers.clone(),
        ));
        let options = WorkloadOptions {
            quorum_deadline: quorum,
            addresses,
            ..WorkloadOptions::new(run_dir.to_owned())
        };
        let probing = health::run(
            cluster.clone(),
            Some(config.clone()),
            me.host,
            health.clone(),
            requests.clone(),
            reloaded_probes,
            findings,
            seen_jobs,
        );
        tokio::task::spawn_local(probing);
        tokio::task::spawn_local(workload::run(cluster, me.host, options, workload_work, reports.clone()));
        let shared =
            api::ApiState::new(counters.clone(), health.clone(), requests.clone(), journal_dir.to_owned());
        let shared = shared.with_devices(for_peers, peers).with_stored_waiting_orders();
        let heads = note_heads.subscribe();
        let shared =
            Arc::new(shared.with_notes(NoteStore::new(Path::new(super::start::NOTES_DIR), note_heads)));
        tokio::spawn(api::notes::load(Arc::clone(&shared)));
        tokio::spawn(api::serve(listener, Arc::clone(&shared)));
        tokio::spawn(api::run_forecast_loop(Arc::clone(&shared), has_news));
        tokio::spawn(api::run_peer_checks(Arc::clone(&shared), has_started, reports));
        tokio::spawn(api::follow_restores(Arc::clone(&shared), heads, for_restores));
        tokio::spawn(async move { while lives.send(()).await.is_ok() {} });
        let spool = Spooling { dir: spool_dir, seat: Some(seat), keeper: None };
        let sessions = Vec::new();
        let listening = Listening { shared: Arc::new(shared.for_monitoring()), at: None, task: None };
        let controller = Controller {
            config,
            me,
            way,
            answers,
            counters,
            health,
            members: shared.member_statuses.clone(),
            replies: replies_to_control,
            sessions,
            monitored: session,
            spool,
            listening,
            peers: PeerListeners::new(shared),
            requests,
            orders_taken: Arc::new(Mutex::new(remote_orders::UsedOrders::new(orders_taken))),
        };
        controller.run(controlled).await;
    };
    std::thread::Builder::new().name("palisade-slow".to_owned()).stack_size(STACK_BYTES).spawn(
        move || {
            LocalSet::new().block_on(&runtime, work);
            // A blocking read that hangs must not hold up the end.
            runtime.shutdown_background();
            let _ = end.send(());
        },
    )?;
    let commands = IoSenders {
        devices,
        workloads,
        health_reloads: reload_probes,
        witness: None,
        telemetry: None,
        telemetry_session: monitored,
        spool,
        control,
        status_changed: news,
        workload_started: started,
    };
    let events = IoReceivers {
        devices: device_replies,
        workloads: workload_reports,
        probe_results: health_findings,
        job_statuses: jobs,
        part_alarms,
        note_heads: notes,
        witness_answers: heard_answers,
        requests: asked_requests,
        control: control_replies,
        signs_of_life,
    };
    Ok((commands, events, ended))
}

struct Controller {
    config: PathBuf,
    me: Incarnation,
    way: Arc<WitnessConnectionState>,
    answers: mpsc::Sender<EngineInput>,
    counters: Arc<Counters>,
    health: SharedHealth,
    members: MemberStatuses,
    replies: mpsc::Sender<ControlReply>,
    sessions: Vec<tokio::task::JoinHandle<()>>,
    monitored: Arc<SessionStatus>,
    spool: Spooling,
    listening: Listening,
    peers: PeerListeners,
    /// For remote orders.
    requests: mpsc::Sender<ApiRequest>,
    orders_taken: Arc<Mutex<remote_orders::UsedOrders>>,
}

/// Where monitoring is answered over TCP.
struct Listening {
    shared: Arc<api::ApiState>,
    at: Option<SocketAddr>,
    task: Option<tokio::task::JoinHandle<()>>,
}

impl Listening {
    fn set(&mut self, at: Option<SocketAddr>) {
        if self.at == at {
            return;
        }
        if let Some(task) = self.task.take() {
            task.abort();
        }
        self.at = at;
        self.task = at.map(|at| tokio::spawn(api::bind_and_serve_monitoring(at, Arc::clone(&self.shared))));
    }
}

/// The spool's thread begins with the first telemetry that is configured, and stays.
struct Spooling {
    dir: &'static Path,
    seat: Option<telemetry::SpoolReceiver>,
    keeper: Option<telemetry::SpoolSessionHandle>,
}

impl Spooling {
    fn keeper(&mut self, bytes: u64) -> Option<telemetry::SpoolSessionHandle> {
        if let Some(seat) = self.seat.take() {
            match seat.spawn(self.dir, bytes) {
                Ok(keeper) => self.keeper = Some(keeper),
                Err(error) => {
                    tracing::error!("cannot start the thread that stores monitoring events: {error}")
                }
            }
        }
        self.keeper.clone()
    }
}

impl Controller {
    async fn run(mut self, mut controlled: mpsc::Receiver<ControlRequest>) {
        while let Some(control) = controlled.recv().await {
            self.sessions.retain(|session| !session.is_finished());
            match control {
                ControlRequest::QueryStopKind => {
                    let replies = self.replies.clone();
                    tokio::spawn(async move {
                        let kind = systemd::query_stop_kind().await;
                        drop(replies.send(ControlReply::StopKind(kind)).await);
                    });
                }
                ControlRequest::Reload => {
                    let (replies, config) = (self.replies.clone(), self.config.clone());
                    tokio::spawn(async move {
                        systemd::notify_reloading();
                        let read =
                            tokio::task::spawn_blocking(move || AgentSetup::load(&config).map(Box::new))
                                .await;
                        let setup = read.unwrap_or_else(|error| Err(error.to_string()));
                        drop(replies.send(ControlReply::ConfigReloaded(setup)).await);
                    });
                }
                ControlRequest::FlushDisks(asked) => {
                    let replies = self.replies.clone();
                    // On Linux, sync(2) returns when the writes have ended. It hangs with a storage that still holds some.
                    tokio::task::spawn_blocking(move || {
                        nix::unistd::sync();
                        drop(replies.blocking_send(ControlReply::DisksFlushed(asked)));
                    });
                }
                ControlRequest::StartWatchdogFeeder(device) => drop(tokio::spawn(async move {
                    if let Err(why) = crate::watchdog::feeder::start(device).await {
                        tracing::warn!("cannot start the feeder of the watchdog: {why}");
                    }
                })),
                ControlRequest::ConnectWitness(brokered) => self.witness(*brokered),
                ControlRequest::ConnectTelemetry(brokered) => self.telemetry(*brokered),
                ControlRequest::SetPeerConfig(membership) => self.peers.reload(membership),
                ControlRequest::SetMonitoringAddress(at) => self.listening.set(at),
            }
        }
        // The run loop has ended. If an order has ended it, the task of that connection has the answer, and needs a turn to write it.
        tokio::task::yield_now().await;
        // Say goodbye where somebody listens.
        let goodbyes = async {
            for session in self.sessions {
                drop(session.await);
            }
        };
        let _ = tokio::time::timeout(GOODBYE, goodbyes).await;
    }

    fn witness(&mut self, brokered: BrokerSessionArgs<WitnessAccess, witness::WitnessOutgoing>) {
        let BrokerSessionArgs { cluster, access, outbox } = brokered;
        let (me, way, answers, counters) =
            (self.me, self.way.clone(), self.answers.clone(), self.counters.clone());
        self.sessions.push(tokio::task::spawn_local(async move {
            if let Err(error) = witness::run(&cluster, me, access, way, outbox, answers, counters).await {
                tracing::error!("cannot connect to the witness: {error}");
            }
        }));
    }

    fn telemetry(&mut self, brokered: BrokerSessionArgs<Monitoring, TelemetryMessage>) {
        let BrokerSessionArgs { cluster, access: (access, out), outbox } = brokered;
        let (me, counters) = (self.me, self.counters.clone());
        let known = (self.health.clone(), self.members.clone());
        let bytes = cluster.telemetry.as_ref().map_or(0, |telemetry| telemetry.spool_bytes);
        let Some(keeper) = self.spool.keeper(bytes) else { return };
        let host = cluster.host(me.host).map_or("", |host| &host.name).to_owned();
        let orders = cluster.signed_orders.is_some().then(|| {
            let (orders, heard) = mpsc::channel(remote_orders::MAX_QUEUED_ORDERS);
            let taking = remote_orders::RemoteOrderReceiver {
                cluster: cluster.clone(),
                host: host.clone(),
                used_orders: self.orders_taken.clone(),
                requests: self.requests.clone(),
                outbox: out.clone(),
                counters: counters.clone(),
            };
            // Ends with the session, which holds the other end.
            tokio::task::spawn_local(taking.run(heard));
            orders
        });
        let session = self.monitored.clone();
        self.sessions.push(tokio::task::spawn_local(async move {
            let ends = (out, outbox, orders);
            telemetry::run(&cluster, &host, access, &session, ends, keeper, counters, known).await;
        }));
    }
}
