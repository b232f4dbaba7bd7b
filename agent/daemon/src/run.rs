//! Starts the agent, runs its main loop, and shuts it down.
//!
//! The *engine* ([`palisade_core::Engine`]) is a state machine that makes all decisions and does no I/O. The
//! *run loop* waits for one input, passes it to the engine, and executes the resulting actions in order. A
//! late heartbeat can get this host powered off by the other hosts, so the loop has a real-time thread and
//! never blocks. Slow work runs on the I/O thread (`io_thread`) or on the thread that writes the journal
//! (the audit log).
//!
//! An *incarnation* is one membership of this host in the cluster. It survives a restart of the agent, and
//! ends when the host reboots or leaves the cluster.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

mod accepted_config;
mod actions;
pub(crate) mod clock;
mod config_watch;
mod confirmation;
mod dispatch;
mod doubts;
mod forecast;
mod housekeeping;
mod incident_timing;
mod input;
mod io_thread;
mod latched_alarms;
mod plan_steps;
mod power_orders;
mod previous_hosts;
mod reload;
mod replicas;
mod requests;
mod reset;
mod service_watchdog;
mod setup;
mod start;
mod state_ages;
mod status;
mod watchdog_handle;

pub use accepted_config::active_config;
pub use reset::{check_has_left, forget_cluster};
pub use setup::telemetry_credentials;

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::replication::ReplicaDetails;
use palisade_config::Cluster;
use palisade_core::action::ExitKind;
use palisade_core::persisted::StartupDecision;
use palisade_core::{Engine, EngineInput};
use palisade_devices::SendDeadline;
use palisade_os::config_file;
use palisade_proto::message::WorkloadDoubts;
use palisade_proto::{Time, WorkloadId};
use tokio::sync::{mpsc, oneshot};

use crate::api::peers::PeerConfig;
use crate::counters::Counters;
use crate::journal::{DurableRecord, Journal, JournalWriterOptions};
use crate::link::HeartbeatLinks;
use crate::recording::{RecordedEngine, Recorder, RecordingOptions};
use crate::state_file::StateFile;
use crate::witness::WitnessConnectionState;
use crate::workload::StartDoubts;
use crate::workload::address::SharedAddressState;
use crate::{api, log, realtime, systemd, watchdog};
use accepted_config::{AcceptedConfig, StartupConfig, UntriedEdit};
use clock::{EngineClock, WakeTimer};
use config_watch::ConfigWatch;
use incident_timing::IncidentTimingTracker;
use input::{LoopInput, Signals};
use io_thread::{ControlRequest, IoReceivers, IoSenders};
use latched_alarms::LatchedAlarms;
use plan_steps::{HostMembershipPhase, PlanStepGate};
use power_orders::PowerOrderDeadlines;
use previous_hosts::PreviousHostsWriter;
use service_watchdog::ServiceWatchdog;
use setup::AgentSetup;
use state_ages::StateAgesFile;
use watchdog_handle::WatchdogHandle;

pub use start::RUN_DIR;

const EXIT_FAILURE: u8 = 1;
/// The exit status if the configuration or a secret cannot be used.
const EXIT_CONFIG: u8 = 2;
/// The exit status of a planned restart. The unit has `Restart=always` and `SuccessExitStatus=75`, so systemd
/// starts the agent again without recording a failure.
const EXIT_RESTART: u8 = 75;
/// How long a stopping agent waits for its last records to be written and its broker sessions to close.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a stopping agent waits for the processes of running plans (runbooks) to exit. This has to be
/// short, because systemd kills the agent 5 s after the last iteration of the run loop.
const PLAN_STEPS_TIMEOUT: Duration = Duration::from_secs(2);
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// SAFE-12: after this many heartbeats in a row, the other inputs are served first, so that a flood of
/// heartbeats cannot starve them.
const MAX_HEARTBEAT_STREAK: u32 = 32;
/// The value of [`Agent::quorum_deadline`] while this host has no quorum: a time that is always in the past.
const NO_QUORUM_DEADLINE_US: u64 = 0;

/// Runs the agent until it leaves the cluster, restarts or fails.
pub(crate) fn main(config_path: &Path) -> ExitCode {
    let watchdog_fd = start::take_passed_fd(watchdog::STORED_FD_NAME);
    let log = match log::start() {
        Ok(log) => log,
        Err(error) => {
            eprintln!("palisade: cannot start: {error}");
            return ExitCode::FAILURE;
        }
    };
    // An inherited signal mask could hide SIGTERM, SIGHUP or SIGCHLD from the agent and from its children.
    if let Err(error) = nix::sys::signal::SigSet::empty().thread_set_mask() {
        tracing::warn!(%error, "cannot unblock signals: a stop or reload may be ignored");
    }
    let exit_code = match start_and_run(config_path, watchdog_fd) {
        Ok(exit_code) => exit_code,
        Err(StartError { exit_status, message }) => {
            log.write(tracing::Level::ERROR, format!("palisade: {message}\n").as_bytes());
            ExitCode::from(exit_status)
        }
    };
    log.flush(LOG_FLUSH_TIMEOUT);
    exit_code
}

/// A failure before the run loop has started.
struct StartError {
    exit_status: u8,
    message: String,
}

impl StartError {
    fn config(error: impl ToString) -> Self {
        Self { exit_status: EXIT_CONFIG, message: error.to_string() }
    }

    fn other(error: impl ToString) -> Self {
        Self { exit_status: EXIT_FAILURE, message: error.to_string() }
    }
}

/// Sets up all parts of the agent, and then runs the loop. `watchdog_fd` is the open hardware watchdog of the
/// previous agent process, if systemd has kept it.
fn start_and_run(config_path: &Path, watchdog_fd: Option<OwnedFd>) -> Result<ExitCode, StartError> {
    let accepted_config = AcceptedConfig::new().map_err(StartError::other)?;
    let StartupConfig { setup, file_error } =
        accepted_config.load_setup(config_path).map_err(StartError::config)?;
    let rejected_text = if file_error.is_some() { config_file::read_text(config_path).ok() } else { None };
    let startup = start::determine_incarnation(&setup).map_err(StartError::other)?;

    let io_runtime =
        io_thread::build_runtime().map_err(|error| StartError::other(format!("cannot start: {error}")))?;
    // Binding fails if another agent is running, so this has to happen before we touch the watchdog or the
    // journal.
    let listener = {
        let _runtime_guard = io_runtime.enter();
        api::bind(Path::new(api::AGENT_SOCKET)).map_err(StartError::other)?
    };

    let (me, mut saved_state, is_resumed) = match startup.decision {
        StartupDecision::Proceed { incarnation, state, is_resumed } => (incarnation, state, is_resumed),
        StartupDecision::MustReboot { reason } => return Err(StartError::other(actions::reboot(&reason))),
    };
    let previous_cluster = match accepted_config.load() {
        Some(previous_config) => previous_config.cluster().clone(),
        None => setup.cluster.clone(),
    };
    let watchdog = WatchdogHandle::new(&previous_cluster, &setup.cluster, watchdog_fd, &mut saved_state)
        .map_err(StartError::other)?;

    let witness_connection = Arc::new(WitnessConnectionState::default());
    let counters = Arc::new(Counters::default());
    let journal_options = JournalWriterOptions::new(start::JOURNAL_DIR.into(), setup.host_name(), me.id.0);
    let (journal, durable_records) = Journal::open(journal_options).map_err(StartError::other)?;
    let recorder = Recorder::open(RecordingOptions::new(Path::new(start::JOURNAL_DIR)), counters.clone())
        .map_err(StartError::other)?;

    let quorum_deadline = SendDeadline::new(NO_QUORUM_DEADLINE_US, clock::now_upper_bound_us);
    let addresses = SharedAddressState::default();
    let io_args = io_thread::IoThreadArgs {
        config_path: config_path.to_owned(),
        cluster: setup.cluster.clone(),
        me,
        is_first_since_boot: saved_state.incarnation_number == 0,
        devices: setup.devices,
        run_dir: Path::new(RUN_DIR),
        quorum_deadline: quorum_deadline.clone(),
        addresses: addresses.clone(),
        journal_dir: Path::new(start::JOURNAL_DIR),
        spool_dir: Path::new(start::SPOOL_DIR),
        used_orders_file: Path::new(start::USED_ORDERS_FILE),
        listener,
        witness_connection: witness_connection.clone(),
        counters: counters.clone(),
    };
    let io_handle = io_runtime.handle().clone();
    let (io_senders, io_receivers, io_thread_ended) =
        io_thread::spawn(io_runtime, io_args).map_err(StartError::other)?;

    // The priority is raised after the other threads have started, so that none of them inherits it.
    let missing_privilege_alarms = enable_realtime();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| StartError::other(format!("cannot start: {error}")))?;

    runtime.block_on(async move {
        let mut clock = EngineClock::new();
        let peer_config =
            PeerConfig { cluster: setup.cluster.clone(), me: me.host, keyring: setup.keyring.clone() };
        let links = HeartbeatLinks::open(&setup.cluster, me, setup.keyring, counters.clone())
            .map_err(StartError::config)?;
        let untried_edit =
            if saved_state.admitted { None } else { UntriedEdit::find(config_path, &setup.config) };
        let engine =
            Engine::new(setup.cluster.clone(), &startup.facts, me, *saved_state, is_resumed, clock.now());

        accepted_config.store(setup.config.clone());
        if let Some(text) = rejected_text {
            accepted_config::mark_rejected(&text);
        }
        let config_watch = ConfigWatch::start(
            &io_handle,
            config_path,
            setup.config.clone(),
            file_error.as_deref(),
            untried_edit.is_some(),
        );
        let engine = RecordedEngine::new(engine, setup.config, recorder);
        let state_ages = StateAgesFile::open(clock.now());
        let mut agent = Agent {
            cluster: setup.cluster,
            engine,
            timer: WakeTimer::new().map_err(StartError::other)?,
            clock,
            links,
            state_file: startup.state_file,
            previous_hosts: PreviousHostsWriter::start(&io_handle),
            journal,
            reported_journal_error: None,
            last_append_error: None,
            watchdog,
            service_watchdog: ServiceWatchdog::new(systemd::watchdog_interval(), EngineClock::new().now()),
            io_senders,
            io_receivers,
            durable_records,
            signals: Signals::new().map_err(StartError::other)?,
            queued_inputs: VecDeque::new(),
            power_orders: PowerOrderDeadlines::default(),
            plan_steps: PlanStepGate::default(),
            quorum_deadline,
            addresses,
            heartbeat_streak: 0,
            keeps_device_sessions_open: false,
            is_exit_requested: false,
            reload_cause: None,
            accepted_config,
            untried_edit,
            config_watch,
            reload_reply: None,
            witness_broker: None,
            witness_fingerprint: None,
            state_published_us: 0,
            alarms_checked_us: 0,
            has_reported_daemon_alarms: false,
            state_ages,
            state_ages_checked_us: 0,
            last_notified_status: None,
            incident_timing: IncidentTimingTracker::default(),
            latched_alarms: LatchedAlarms::open(),
            last_healthy_at: BTreeMap::new(),
            startup_check_failures: BTreeMap::new(),
            killed_at: BTreeMap::new(),
            missing_privilege_alarms,
            not_installed_alarms: Vec::new(),
            start_warnings: BTreeMap::new(),
            reported_doubts: WorkloadDoubts::default(),
            reported_restore_notes_version: 0,
            last_forecast: None,
            replica_details: BTreeMap::new(),
            has_replica_lag_alarm: false,
            witness_connection,
            counters,
        };
        agent.send_control(ControlRequest::SetPeerConfig(Arc::new(peer_config)));
        agent.connect_brokers(setup.witness, setup.witness_fingerprint, setup.telemetry_credentials);
        if let Some(report) = agent.watchdog.take_adoption_report() {
            agent.queue_engine_input(report);
        }
        let exit = agent.run().await;
        Ok(agent.shut_down(exit, io_thread_ended).await)
    })
}

/// Locks the agent's memory and gives the calling thread a real-time priority. Logs and returns a message for
/// each missing privilege.
fn enable_realtime() -> Vec<String> {
    let messages: Vec<String> = realtime::apply().iter().map(ToString::to_string).collect();
    for message in &messages {
        tracing::warn!("{message}");
    }
    messages
}

/// The state of the run loop.
struct Agent {
    cluster: Arc<Cluster>,
    engine: RecordedEngine,
    clock: EngineClock,
    timer: WakeTimer,
    links: HeartbeatLinks,
    state_file: StateFile,
    previous_hosts: PreviousHostsWriter,
    journal: Journal,
    /// The journal problem that was last reported to the engine.
    reported_journal_error: Option<String>,
    /// The latest error from appending to the journal, and when it occurred.
    last_append_error: Option<(String, tokio::time::Instant)>,
    /// The hardware watchdog, which resets this host unless it is fed.
    watchdog: WatchdogHandle,
    service_watchdog: ServiceWatchdog,
    io_senders: IoSenders,
    io_receivers: IoReceivers,
    /// Notifications that a journal record has reached the disk.
    durable_records: mpsc::Receiver<DurableRecord>,
    signals: Signals,
    /// Inputs that the loop has produced itself, such as the failure of an action. These are handled before
    /// any external input.
    queued_inputs: VecDeque<LoopInput>,
    /// The deadlines after which pending power commands must no longer be sent to the fence devices.
    power_orders: PowerOrderDeadlines,
    /// Delays the announcement that this host has left the cluster until the processes of its running plans
    /// (runbooks) have been killed.
    plan_steps: PlanStepGate,
    /// The time at which this host's quorum expires. The I/O thread reads this deadline, and the loop keeps
    /// extending it while the quorum lasts.
    quorum_deadline: SendDeadline,
    /// The state that the loop shares with the code that manages virtual IPs.
    addresses: SharedAddressState,
    /// The number of heartbeats that have been handled since the last input of another kind.
    heartbeat_streak: u32,
    /// Whether the drivers of the fence devices have been asked to keep their sessions open.
    keeps_device_sessions_open: bool,
    /// Whether a signal has asked the agent to stop or restart.
    is_exit_requested: bool,
    /// The cause of the configuration reload that is in progress, if any.
    reload_cause: Option<reload::ReloadCause>,
    accepted_config: AcceptedConfig,
    /// Is cleared when this host is admitted, or when a reload succeeds.
    untried_edit: Option<UntriedEdit>,
    config_watch: ConfigWatch,
    /// The API client that waits for the result of the reload, if any.
    reload_reply: Option<oneshot::Sender<api::OrderResponse>>,
    /// The MQTT broker of the current session with the witness (the cluster's tie-breaker).
    witness_broker: Option<palisade_config::Broker>,
    /// A hash of the witness session's secrets. A reload compares it to detect changed secrets.
    witness_fingerprint: Option<[u8; 32]>,
    /// When the status was last sent to the telemetry broker.
    state_published_us: u64,
    /// When the *daemon alarms* were last checked. These are alarms about problems that the engine cannot
    /// see, such as a socket that cannot be bound.
    alarms_checked_us: u64,
    /// Whether the last report to the engine said that there are daemon alarms.
    has_reported_daemon_alarms: bool,
    /// When each current alarm or outage began.
    state_ages: StateAgesFile,
    state_ages_checked_us: u64,
    /// The last status that other programs were notified about.
    last_notified_status: Option<palisade_client::Status>,
    incident_timing: IncidentTimingTracker,
    /// The alarms that stay active after their cause has ended, such as the one about lost writes.
    latched_alarms: LatchedAlarms,
    /// When each failed workload was last healthy, until that time has been added to the failure's journal
    /// record.
    last_healthy_at: BTreeMap<WorkloadId, Time>,
    /// The latest failed health check of each workload that has not passed one since it started.
    startup_check_failures: BTreeMap<WorkloadId, String>,
    /// When each workload last had to be killed because it did not stop.
    killed_at: BTreeMap<WorkloadId, Time>,
    /// An alarm message for each privilege that this process lacks.
    missing_privilege_alarms: Vec<String>,
    /// An alarm message for each workload that may run on this host but is not installed.
    not_installed_alarms: Vec<String>,
    /// For each workload, the reasons why it might fail to start on this host. `palisade status` shows them
    /// as warnings.
    start_warnings: BTreeMap<WorkloadId, StartDoubts>,
    /// The doubts that were last reported to the engine.
    reported_doubts: WorkloadDoubts,
    /// The version of the notes about restores that was last reported to the engine.
    reported_restore_notes_version: u64,
    last_forecast: Option<forecast::LastForecast>,
    /// The latest report about this host's replica of each workload's data, and when the report arrived.
    replica_details: BTreeMap<WorkloadId, (ReplicaDetails, Time)>,
    /// Whether the last status had an alarm about a replica that is too far behind.
    has_replica_lag_alarm: bool,
    witness_connection: Arc<WitnessConnectionState>,
    counters: Arc<Counters>,
}

/// The reason why the run loop has ended.
enum LoopExit {
    /// The engine has asked for the process to exit.
    Requested(ExitKind),
    /// The agent cannot continue safely.
    Failed(String),
}

impl Agent {
    /// The run loop. Each iteration handles one input, and executes all actions that result from it.
    async fn run(&mut self) -> LoopExit {
        systemd::notify_ready("starting");
        if let Some(exit) = self.execute_pending_actions() {
            return exit;
        }
        loop {
            let mut input = self.next_input().await;
            let started_us = self.clock.now_us();
            if self.clock.take_sleep_flag() {
                // The engine has to learn of a suspend before it sees any input that arrived meanwhile.
                self.queued_inputs.push_front(input);
                input = EngineInput::HostSlept.into();
            }
            self.handle_input(input, started_us);
            self.power_orders.update_deadlines(|id| self.engine.order_valid_until(id));
            self.quorum_deadline
                .set(self.engine.quorum_until().map_or(NO_QUORUM_DEADLINE_US, clock::time_to_us));
            if let Some(exit) = self.execute_pending_actions() {
                return exit;
            }
            self.run_housekeeping();
            self.counters.longest_turn_us.observe(self.clock.now_us().saturating_sub(started_us));
        }
    }

    /// Executes the engine's actions in order. Returns `Some` if one of them ends the loop.
    fn execute_pending_actions(&mut self) -> Option<LoopExit> {
        self.plan_steps.set_phase(HostMembershipPhase::from_engine(&self.engine));
        self.execute_released_actions();
        while let Some(action) = self.engine.poll_action() {
            if let Some(action) = self.plan_steps.pass_or_hold(action)
                && let Some(exit) = self.execute_action(action)
            {
                return Some(exit);
            }
        }
        None
    }

    /// Executes the actions that [`PlanStepGate`] held back while runbook processes were still running, once
    /// those processes have exited.
    fn execute_released_actions(&mut self) {
        for action in self.plan_steps.take_released() {
            // The gate never holds an action that ends the loop.
            self.execute_action(action);
        }
    }

    /// Writes the last records, closes the broker sessions, and returns the exit status of the process.
    async fn shut_down(mut self, exit: LoopExit, io_thread_ended: oneshot::Receiver<()>) -> ExitCode {
        if self.plan_steps.is_holding_actions() {
            match tokio::time::timeout(PLAN_STEPS_TIMEOUT, self.plan_steps.wait_for_steps_to_end()).await {
                Ok(()) => self.execute_released_actions(),
                Err(_) => tracing::error!(
                    "the agent is stopping without notifying the other hosts, because a plan step is still running. They will fence this host"
                ),
            }
        }
        let (exit_code, message) = match &exit {
            LoopExit::Requested(ExitKind::LeftCluster) => {
                (ExitCode::SUCCESS, "this host has left the cluster")
            }
            LoopExit::Requested(ExitKind::AgentRestart) => (ExitCode::from(EXIT_RESTART), "restarting"),
            LoopExit::Requested(ExitKind::NewIncarnation) => (
                ExitCode::from(EXIT_RESTART),
                "the agent is restarting so that this host can rejoin the cluster",
            ),
            LoopExit::Failed(error) => {
                tracing::error!("{error}");
                (ExitCode::FAILURE, "failed")
            }
        };
        systemd::notify_stopping(message);
        if matches!(exit, LoopExit::Requested(ExitKind::LeftCluster)) {
            self.accepted_config.remove();
        }

        let journal_closed = self.journal.close();
        let recording_closed = self.engine.close();
        let mut io_senders = self.io_senders;
        if let Some(telemetry) = io_senders.telemetry.take() {
            io_senders.spool.close(telemetry);
        }
        // Closing the channels ends the I/O thread.
        drop(io_senders);
        drop(self.io_receivers);
        let threads_ended = async {
            drop(journal_closed.await);
            drop(recording_closed.await);
            drop(io_thread_ended.await);
        };
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, threads_ended).await.is_err() {
            tracing::warn!(
                "the agent stopped before all of its last records were saved on the disk and sent to the brokers"
            );
        }
        tracing::info!("{message}");
        // A watchdog that is still armed has to outlive this process, so its descriptor is not closed here.
        std::mem::forget(self.watchdog);
        exit_code
    }
}
