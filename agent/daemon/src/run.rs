//! The agent: one loop that waits, hands one input to the engine, and carries out what the engine wants, in order.
//!
//! The loop runs on its own thread with real-time priority and never waits for anything but its inputs; whatever may be slow
//! runs on the second thread (`slow`) or on the journal's. It decides nothing: see `palisade_core::Engine`.

mod accepted_config;
mod actions;
pub(crate) mod clock;
mod config_watch;
mod confirmation;
mod dispatch;
mod forecast;
mod incident_timing;
mod input;
mod io_thread;
mod latched_alarms;
mod plan_steps;
mod power_orders;
mod reload;
mod replicas;
mod reset;
mod service_watchdog;
mod setup;
mod start;
mod state_ages;
mod watchdog_handle;

pub use accepted_config::active_config;
pub use reset::{check_has_left, forget_cluster};
pub use setup::telemetry_credentials;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::replication::ReplicaDetails;
use palisade_config::Cluster;
use palisade_core::Engine;
use palisade_core::action::ExitKind;
use palisade_core::persisted::StartupDecision;
use palisade_devices::SendDeadline;
use palisade_os::config_file;
use palisade_proto::{Time, WorkloadId};

use crate::api::peers::PeerConfig;
use crate::counters::Counters;
use crate::journal::{Journal, JournalWriterOptions};
use crate::link::HeartbeatLinks;
use crate::recording::{self, RecordedEngine, Recorder};
use crate::state_file::StateFile;
use crate::witness::WitnessConnectionState;
use crate::workload::address::SharedAddressState;
use crate::{api, log, realtime, systemd, watchdog};
use accepted_config::AcceptedConfig;
use clock::{EngineClock, WakeTimer};
use config_watch::ConfigWatch;
use input::{LoopInput, Signals};
use io_thread::{ControlRequest, IoReceivers, IoSenders};
use plan_steps::{HostMembershipPhase, PlanStepGate};
use power_orders::PowerOrderDeadlines;
use service_watchdog::ServiceWatchdog;
use setup::AgentSetup;
use state_ages::StateAgesFile;
use watchdog_handle::WatchdogHandle;

pub use start::RUN_DIR;

/// The supervisor starts us again at once (Restart=always; SuccessExitStatus=75 keeps it from counting as a failure).
const EXIT_AGAIN: u8 = 75;
/// The configuration or a secret is not usable.
const EXIT_CONFIG: u8 = 2;
/// For the journal's last records and the goodbyes to the brokers.
const GOODBYE: Duration = Duration::from_secs(1);
/// For the steps of plans to end, after the last turn of the loop. systemd kills an agent whose loop has stood still for 5 s.
const STEPS_TIMEOUT: Duration = Duration::from_secs(2);
/// For the log's last lines.
const LAST_LINES: Duration = Duration::from_millis(500);
/// Heartbeats taken in a row before every other source has its turn (SAFE-12).
const MAX_HEARTBEAT_STREAK: u32 = 32;

/// `palisade agent`: runs until this life or this process ends.
pub(crate) fn main(config: &Path) -> ExitCode {
    let stored = start::take_passed_fd(watchdog::STORED_FD_NAME);
    let log = match log::start() {
        Ok(log) => log,
        Err(error) => {
            eprintln!("palisade: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    // A mask inherited from whoever started us would keep a stop, a reload or a child's end from us and from workloads.
    if let Err(error) = nix::sys::signal::SigSet::empty().thread_set_mask() {
        tracing::warn!(%error, "cannot unblock signals: a stop or reload may be ignored");
    }
    let code = begin(config, stored).unwrap_or_else(|(code, error)| {
        log.write(tracing::Level::ERROR, format!("palisade: {error}\n").as_bytes());
        ExitCode::from(code)
    });
    log.flush(LAST_LINES);
    code
}

fn begin(config: &Path, stored: Option<std::os::fd::OwnedFd>) -> Result<ExitCode, (u8, String)> {
    let failed = |error: String| (1, error);
    let accepted = AcceptedConfig::new().map_err(failed)?;
    let (setup, config_fault) = accepted.load_setup(config).map_err(|error| (EXIT_CONFIG, error))?;
    let rejected_text = config_fault.as_ref().and_then(|_| config_file::read_text(config).ok());
    let born = start::determine_incarnation(&setup).map_err(failed)?;
    let slow = io_thread::build_runtime().map_err(|error| failed(format!("cannot start: {error}")))?;
    let listener = {
        // One agent a host: a second one is turned away here, before it has touched anything of the first one's.
        let _entered = slow.enter();
        api::bind(Path::new(api::AGENT_SOCKET)).map_err(|error| failed(error.to_string()))?
    };
    let (me, mut saved, resumed) = match born.startup_decision {
        StartupDecision::Proceed { incarnation: me, state: saved, is_resumed: resumed } => {
            (me, saved, resumed)
        }
        StartupDecision::MustReboot { reason: why } => return Err(failed(actions::reboot(&why))),
    };
    let before = accepted.load().map_or_else(|| setup.cluster.clone(), |before| before.cluster().clone());
    let watchdog = WatchdogHandle::new(&before, &setup.cluster, stored, &mut saved).map_err(failed)?;
    let (way, counters) = (Arc::new(WitnessConnectionState::default()), Arc::new(Counters::default()));
    let options = JournalWriterOptions::new(start::JOURNAL_DIR.into(), setup.host_name(), me.id.0);
    let (journal, durable) = Journal::open(options).map_err(|error| failed(error.to_string()))?;
    let recorder =
        Recorder::open(recording::RecordingOptions::new(Path::new(start::JOURNAL_DIR)), counters.clone());
    let recorder = recorder.map_err(|error| failed(error.to_string()))?;
    let quorum = SendDeadline::new(0, clock::now_upper_bound_us);
    let addresses = SharedAddressState::default();
    let start = io_thread::IoThreadArgs {
        config_path: config.to_owned(),
        cluster: setup.cluster.clone(),
        me,
        is_first_of_boot: saved.incarnation_number == 0,
        devices: setup.devices,
        run_dir: Path::new(RUN_DIR),
        quorum_deadline: quorum.clone(),
        addresses: addresses.clone(),
        journal_dir: Path::new(start::JOURNAL_DIR),
        spool_dir: Path::new(start::SPOOL_DIR),
        used_orders_file: Path::new(start::USED_ORDERS_FILE),
        listener,
        witness_transport: way.clone(),
        counters: counters.clone(),
    };
    let slow_thread = slow.handle().clone();
    let (commands, events, ended) =
        io_thread::spawn(slow, start).map_err(|error| failed(error.to_string()))?;
    // Last before the loop, so that no other thread inherits its priority.
    let missing: Vec<String> = realtime::apply().iter().map(ToString::to_string).collect();
    missing.iter().for_each(|missing| tracing::warn!("{missing}"));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| failed(format!("cannot start: {error}")))?;
    runtime.block_on(async move {
        let mut clock = EngineClock::new();
        let peers =
            PeerConfig { cluster: setup.cluster.clone(), me: me.host, keyring: setup.keyring.clone() };
        let links = HeartbeatLinks::open(&setup.cluster, me, setup.keyring, counters.clone());
        let links = links.map_err(|error| (EXIT_CONFIG, error.to_string()))?;
        let engine =
            Engine::new(setup.cluster.clone(), &born.startup_facts, me, *saved, resumed, clock.now());
        accepted.store(setup.config.clone());
        if let Some(text) = rejected_text {
            accepted_config::mark_rejected(&text);
        }
        let config_watch =
            ConfigWatch::start(&slow_thread, config, setup.config.clone(), config_fault.as_deref());
        let engine = RecordedEngine::new(engine, setup.config, recorder);
        let since = StateAgesFile::open(clock.now());
        let mut agent = Agent {
            cluster: setup.cluster,
            engine,
            timer: WakeTimer::new().map_err(|error| failed(error.to_string()))?,
            clock,
            links,
            state_file: born.state_file,
            journal,
            journal_error: None,
            last_append_error: None,
            watchdog,
            service_watchdog: ServiceWatchdog::new(systemd::watchdog_interval(), EngineClock::new().now()),
            io_senders: commands,
            io_receivers: events,
            durable_records: durable,
            signals: Signals::new().map_err(|error| failed(error.to_string()))?,
            queued_inputs: VecDeque::new(),
            power_orders: PowerOrderDeadlines::default(),
            plan_steps: PlanStepGate::default(),
            quorum,
            addresses,
            heartbeat_streak: 0,
            are_sessions_warm: false,
            is_leaving: false,
            reload_cause: None,
            accepted_config: accepted,
            config_watch,
            reload_reply: None,
            witness_broker: None,
            witness_fingerprint: None,
            state_published_us: 0,
            alarms_checked_us: 0,
            has_alarms: false,
            state_ages: since,
            state_ages_checked_us: 0,
            announced_status: None,
            incident_timing: incident_timing::IncidentTimingTracker::default(),
            latched_alarms: latched_alarms::LatchedAlarms::open(),
            last_healthy_at: std::collections::BTreeMap::new(),
            killed_at: std::collections::BTreeMap::new(),
            missing_privileges: missing,
            uninstalled_workloads: Vec::new(),
            start_doubts: BTreeMap::new(),
            last_forecast: None,
            replica_details: BTreeMap::new(),
            is_replica_behind: false,
            witness_transport: way,
            counters,
        };
        agent.send_control(ControlRequest::SetPeerConfig(Arc::new(peers)));
        agent.connect_brokers(setup.witness, setup.witness_fingerprint, setup.telemetry_credentials);
        agent.queued_inputs.extend(agent.watchdog.adoption_report().map(Into::into));
        let exit = agent.run().await;
        Ok(agent.end(exit, ended).await)
    })
}

/// Everything the loop holds.
struct Agent {
    cluster: Arc<Cluster>,
    engine: RecordedEngine,
    clock: EngineClock,
    timer: WakeTimer,
    links: HeartbeatLinks,
    state_file: StateFile,
    journal: Journal,
    /// The last journal problem that the engine was told.
    journal_error: Option<String>,
    /// The last record that it did not take, and when.
    last_append_error: Option<(String, tokio::time::Instant)>,
    watchdog: WatchdogHandle,
    service_watchdog: ServiceWatchdog,
    io_senders: IoSenders,
    io_receivers: IoReceivers,
    durable_records: tokio::sync::mpsc::Receiver<crate::journal::DurableRecord>,
    signals: Signals,
    /// Inputs that carrying out an action gave rise to; each at most one an action.
    queued_inputs: VecDeque<LoopInput>,
    /// Power orders that the devices have been given.
    power_orders: PowerOrderDeadlines,
    plan_steps: PlanStepGate,
    /// Holds while this host has a quorum, and runs out by itself.
    quorum: SendDeadline,
    /// The alarms of the addresses of this host's workloads, and the facts about other hosts for them.
    addresses: SharedAddressState,
    heartbeat_streak: u32,
    /// Whether the fence devices were told to keep their sessions warm.
    are_sessions_warm: bool,
    is_leaving: bool,
    reload_cause: Option<reload::ReloadCause>,
    accepted_config: AcceptedConfig,
    config_watch: ConfigWatch,
    /// Who waits for what comes of it, if anybody does.
    reload_reply: Option<tokio::sync::oneshot::Sender<api::OrderResponse>>,
    /// The broker that the session with the witness goes by, and the print of its secrets.
    witness_broker: Option<palisade_config::Broker>,
    witness_fingerprint: Option<[u8; 32]>,
    state_published_us: u64,
    /// When this shell last looked for alarms of its own, and whether the engine was told of any.
    alarms_checked_us: u64,
    has_alarms: bool,
    /// When alarms, drains and outages began, and when this was last looked at.
    state_ages: StateAgesFile,
    state_ages_checked_us: u64,
    /// The status whose news other programs were last told of.
    announced_status: Option<palisade_client::Status>,
    /// How long incidents took, for metrics.
    incident_timing: incident_timing::IncidentTimingTracker,
    latched_alarms: latched_alarms::LatchedAlarms,
    /// For the next record of each workload, if that is its failure.
    last_healthy_at: std::collections::BTreeMap<palisade_proto::WorkloadId, Time>,
    /// When the stop of each workload last ended with a kill.
    killed_at: std::collections::BTreeMap<palisade_proto::WorkloadId, Time>,
    /// The rights that this process lacks, as alarms.
    missing_privileges: Vec<String>,
    /// Workloads that are not installed here, as alarms.
    uninstalled_workloads: Vec<String>,
    start_doubts: BTreeMap<WorkloadId, crate::workload::StartDoubts>,
    last_forecast: Option<forecast::LastForecast>,
    /// What the programs say that keep this host's copies, and when they have said it.
    replica_details: BTreeMap<WorkloadId, (ReplicaDetails, Time)>,
    /// Whether the last status had an alarm about a copy that is too far behind.
    is_replica_behind: bool,
    witness_transport: Arc<WitnessConnectionState>,
    counters: Arc<Counters>,
}

/// How the loop ended.
enum LoopExit {
    /// As the engine wanted.
    Requested(ExitKind),
    /// Going on would break a promise.
    Failed(String),
}

impl Agent {
    /// The run loop: wait, one input, carry out everything that follows from it.
    async fn run(&mut self) -> LoopExit {
        systemd::notify_ready("starting");
        if let Some(ended) = self.carry_out() {
            return ended;
        }
        loop {
            let mut input = self.next_input().await;
            let begun_us = self.clock.now_us();
            if self.clock.has_slept() {
                // Before anything that arrived meanwhile.
                self.queued_inputs
                    .push_front(std::mem::replace(&mut input, palisade_core::EngineInput::HostSlept.into()));
            }
            self.handle_input(input, begun_us);
            self.power_orders.update_deadlines(|id| self.engine.order_valid_until(id));
            self.quorum.set(self.engine.quorum_until().map_or(0, |until| until.0.saturating_mul(1000)));
            if let Some(ended) = self.carry_out() {
                return ended;
            }
            self.run_housekeeping();
            self.counters.longest_turn_us.observe(self.clock.now_us().saturating_sub(begun_us));
        }
    }

    fn carry_out(&mut self) -> Option<LoopExit> {
        self.plan_steps.set_phase(HostMembershipPhase::from_engine(&self.engine));
        self.release_held_actions();
        while let Some(action) = self.engine.poll_action() {
            if let Some(ended) =
                self.plan_steps.pass_or_hold(action).and_then(|action| self.execute_action(action))
            {
                return Some(ended);
            }
        }
        None
    }

    fn release_held_actions(&mut self) {
        for action in self.plan_steps.take_released() {
            // None of these actions ends the loop.
            self.execute_action(action);
        }
    }

    /// Nothing is left to decide: the last records, the goodbyes, the exit status.
    async fn end(mut self, ended: LoopExit, slow_ended: tokio::sync::oneshot::Receiver<()>) -> ExitCode {
        if self.plan_steps.is_holding_actions() {
            match tokio::time::timeout(STEPS_TIMEOUT, self.plan_steps.wait_for_steps_to_end()).await {
                Ok(()) => self.release_held_actions(),
                Err(_) => tracing::error!(
                    "the agent stops without telling the other hosts, because the step of a plan has not ended. They will fence this host"
                ),
            }
        }
        let (code, words) = match &ended {
            LoopExit::Requested(ExitKind::LeftCluster) => {
                (ExitCode::SUCCESS, "this host has left the cluster")
            }
            LoopExit::Requested(ExitKind::AgentRestart) => (ExitCode::from(EXIT_AGAIN), "restarting"),
            LoopExit::Requested(ExitKind::NewIncarnation) => {
                (ExitCode::from(EXIT_AGAIN), "the agent restarts, so that this host can rejoin the cluster")
            }
            LoopExit::Failed(error) => {
                tracing::error!("{error}");
                (ExitCode::FAILURE, "failed")
            }
        };
        systemd::notify_stopping(words);
        if matches!(ended, LoopExit::Requested(ExitKind::LeftCluster)) {
            self.accepted_config.remove();
        }
        let (written, recorded) = (self.journal.close(), self.engine.close());
        let mut commands = self.io_senders;
        if let Some(session) = commands.telemetry.take() {
            commands.spool.close(session);
        }
        drop((commands, self.io_receivers));
        let both = async {
            drop(written.await);
            drop(recorded.await);
            drop(slow_ended.await);
        };
        if tokio::time::timeout(GOODBYE, both).await.is_err() {
            tracing::warn!(
                "the agent stopped before all of its last records were saved on the disk and sent to the brokers"
            );
        }
        tracing::info!("{words}");
        // A watchdog that was not disarmed must outlive this process: its descriptor is not closed by hand.
        std::mem::forget(self.watchdog);
        code
    }
}
