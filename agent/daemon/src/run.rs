//! The agent: one loop that waits, hands one input to the engine, and carries out what the engine wants, in order.
//!
//! The loop runs on its own thread with real-time priority and never waits for anything but its inputs; whatever may be slow
//! runs on the second thread (`slow`) or on the journal's. It decides nothing: see `palisade_core::Engine`.

mod accepted;
mod act;
pub(crate) mod clock;
mod config_watch;
mod confirmation;
mod copies;
mod coverage;
mod feed;
mod forget;
mod incidents;
mod input;
mod orders;
mod past_harm;
mod plan_steps;
mod reload;
mod service_watchdog;
mod setup;
mod since;
mod slow;
mod start;
mod watchdog_handle;

pub use accepted::in_force;
pub use forget::{check_has_left, forget_cluster};
pub use setup::telemetry_access;

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use palisade_client::replication::ReplicaDetails;
use palisade_core::Engine;
use palisade_core::action::ExitKind;
use palisade_core::config::Cluster;
use palisade_core::persisted::StartupDecision;
use palisade_devices::SendDeadline;
use palisade_os::config_file;
use palisade_proto::{Time, WorkloadId};

use crate::api::peers::Membership;
use crate::counters::Counters;
use crate::journal::{Journal, Options};
use crate::link::Links;
use crate::recording::{self, Recorded, Recorder};
use crate::state_file::StateFile;
use crate::witness::Transport;
use crate::workload::address::Shared;
use crate::{api, log, realtime, systemd, watchdog};
use accepted::Accepted;
use clock::{Alarm, Clock};
use config_watch::ConfigWatch;
use input::{Input, Signals};
use orders::Orders;
use plan_steps::{Phase, PlanSteps};
use service_watchdog::ServiceWatchdog;
use setup::Setup;
use since::SinceFile;
use slow::{Commands, Control, Events};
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
const STREAK_MAX: u32 = 32;

/// `palisade agent`: runs until this life or this process ends.
pub(crate) fn main(config: &Path) -> ExitCode {
    let stored = start::passed(watchdog::STORED_NAME);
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
        log.say(tracing::Level::ERROR, format!("palisade: {error}\n").as_bytes());
        ExitCode::from(code)
    });
    log.finish(LAST_LINES);
    code
}

fn begin(config: &Path, stored: Option<std::os::fd::OwnedFd>) -> Result<ExitCode, (u8, String)> {
    let failed = |error: String| (1, error);
    let accepted = Accepted::new().map_err(failed)?;
    let (setup, config_fault) = accepted.setup(config).map_err(|error| (EXIT_CONFIG, error))?;
    let rejected_text = config_fault.as_ref().and_then(|_| config_file::read_text(config).ok());
    let born = start::born(&setup).map_err(failed)?;
    let slow = slow::runtime().map_err(|error| failed(format!("cannot start: {error}")))?;
    let listener = {
        // One agent a host: a second one is turned away here, before it has touched anything of the first one's.
        let _entered = slow.enter();
        api::bind(Path::new(api::AGENT_SOCKET)).map_err(|error| failed(error.to_string()))?
    };
    let (me, mut saved, resumed) = match born.awakening {
        StartupDecision::Proceed { incarnation: me, state: saved, is_resumed: resumed } => {
            (me, saved, resumed)
        }
        StartupDecision::MustReboot { reason: why } => return Err(failed(act::reboot(&why))),
    };
    let before = accepted.load().map_or_else(|| setup.cluster.clone(), |before| before.cluster().clone());
    let watchdog = WatchdogHandle::new(&before, &setup.cluster, stored, &mut saved).map_err(failed)?;
    let (way, counters) = (Arc::new(Transport::default()), Arc::new(Counters::default()));
    let options = Options::new(start::JOURNAL_DIR.into(), setup.name(), me.id.0);
    let (journal, durable) = Journal::open(options).map_err(|error| failed(error.to_string()))?;
    let recorder = Recorder::open(recording::Options::new(Path::new(start::JOURNAL_DIR)), counters.clone());
    let recorder = recorder.map_err(|error| failed(error.to_string()))?;
    let quorum = SendDeadline::new(0, clock::latest_us);
    let addresses = Shared::default();
    let start = slow::Start {
        config: config.to_owned(),
        cluster: setup.cluster.clone(),
        me,
        first_of_boot: saved.incarnation_number == 0,
        devices: setup.devices,
        run_dir: Path::new(RUN_DIR),
        quorum: quorum.clone(),
        addresses: addresses.clone(),
        journal_dir: Path::new(start::JOURNAL_DIR),
        spool_dir: Path::new(start::SPOOL_DIR),
        orders_taken: Path::new(start::ORDERS_TAKEN),
        listener,
        way: way.clone(),
        counters: counters.clone(),
    };
    let slow_thread = slow.handle().clone();
    let (commands, events, ended) = slow::spawn(slow, start).map_err(|error| failed(error.to_string()))?;
    // Last before the loop, so that no other thread inherits its priority.
    let missing: Vec<String> = realtime::apply().iter().map(ToString::to_string).collect();
    missing.iter().for_each(|missing| tracing::warn!("{missing}"));

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| failed(format!("cannot start: {error}")))?;
    runtime.block_on(async move {
        let mut clock = Clock::new();
        let peers =
            Membership { cluster: setup.cluster.clone(), me: me.host, keyring: setup.keyring.clone() };
        let links = Links::open(&setup.cluster, me, setup.keyring, counters.clone());
        let links = links.map_err(|error| (EXIT_CONFIG, error.to_string()))?;
        let engine = Engine::new(setup.cluster.clone(), &born.birth, me, *saved, resumed, clock.now());
        accepted.keep(setup.written.clone());
        if let Some(text) = rejected_text {
            accepted::mark_rejected(&text);
        }
        let config_watch =
            ConfigWatch::start(&slow_thread, config, setup.written.clone(), config_fault.as_deref());
        let engine = Recorded::new(engine, setup.written, recorder);
        let since = SinceFile::open(clock.now());
        let mut agent = Agent {
            cluster: setup.cluster,
            engine,
            alarm: Alarm::new().map_err(|error| failed(error.to_string()))?,
            clock,
            links,
            state_file: born.state_file,
            journal,
            journal_trouble: None,
            journal_refused: None,
            watchdog,
            service_watchdog: ServiceWatchdog::new(systemd::watchdog_interval(), Clock::new().now()),
            commands,
            events,
            durable,
            signals: Signals::new().map_err(|error| failed(error.to_string()))?,
            own: VecDeque::new(),
            orders: Orders::default(),
            plan_steps: PlanSteps::default(),
            quorum,
            addresses,
            streak: 0,
            warm: false,
            leaving: false,
            reloading: None,
            accepted,
            config_watch,
            reload_asked: None,
            witness_at: None,
            witness_fingerprint: None,
            state_told_us: 0,
            alarms_seen_us: 0,
            alarmed: false,
            since,
            since_seen_us: 0,
            announced: None,
            incidents: incidents::Incidents::default(),
            past_harm: past_harm::PastHarm::open(),
            last_well: std::collections::BTreeMap::new(),
            killed: std::collections::BTreeMap::new(),
            missing,
            absent: Vec::new(),
            doubts: BTreeMap::new(),
            last_forecast: None,
            copies: BTreeMap::new(),
            is_copy_behind: false,
            way,
            counters,
        };
        agent.control(Control::Peers(Arc::new(peers)));
        agent.join_brokers(setup.witness, setup.witness_fingerprint, setup.telemetry);
        agent.own.extend(agent.watchdog.adopted().map(Into::into));
        let exit = agent.run().await;
        Ok(agent.end(exit, ended).await)
    })
}

/// Everything the loop holds.
struct Agent {
    cluster: Arc<Cluster>,
    engine: Recorded,
    clock: Clock,
    alarm: Alarm,
    links: Links,
    state_file: StateFile,
    journal: Journal,
    /// The last journal problem that the engine was told.
    journal_trouble: Option<String>,
    /// The last record that it did not take, and when.
    journal_refused: Option<(String, tokio::time::Instant)>,
    watchdog: WatchdogHandle,
    service_watchdog: ServiceWatchdog,
    commands: Commands,
    events: Events,
    durable: tokio::sync::mpsc::Receiver<crate::journal::Durable>,
    signals: Signals,
    /// Inputs that carrying out an action gave rise to; each at most one an action.
    own: VecDeque<Input>,
    /// Power orders that the devices have been given.
    orders: Orders,
    plan_steps: PlanSteps,
    /// Holds while this host has a quorum, and runs out by itself.
    quorum: SendDeadline,
    /// The alarms of the addresses of this host's workloads, and the facts about other hosts for them.
    addresses: Shared,
    streak: u32,
    /// Whether the fence devices were told to keep their sessions warm.
    warm: bool,
    leaving: bool,
    reloading: Option<reload::Cause>,
    accepted: Accepted,
    config_watch: ConfigWatch,
    /// Who waits for what comes of it, if anybody does.
    reload_asked: Option<tokio::sync::oneshot::Sender<api::OrderResponse>>,
    /// The broker that the session with the witness goes by, and the print of its secrets.
    witness_at: Option<palisade_core::config::Broker>,
    witness_fingerprint: Option<[u8; 32]>,
    state_told_us: u64,
    /// When this shell last looked for alarms of its own, and whether the engine was told of any.
    alarms_seen_us: u64,
    alarmed: bool,
    /// When alarms, drains and outages began, and when this was last looked at.
    since: SinceFile,
    since_seen_us: u64,
    /// The status whose news other programs were last told of.
    announced: Option<palisade_client::Status>,
    /// How long incidents took, for metrics.
    incidents: incidents::Incidents,
    past_harm: past_harm::PastHarm,
    /// For the next record of each workload, if that is its failure.
    last_well: std::collections::BTreeMap<palisade_proto::WorkloadId, Time>,
    /// When the stop of each workload last ended with a kill.
    killed: std::collections::BTreeMap<palisade_proto::WorkloadId, Time>,
    /// The rights that this process lacks, as alarms.
    missing: Vec<String>,
    /// Workloads that are not installed here, as alarms.
    absent: Vec<String>,
    doubts: BTreeMap<WorkloadId, crate::workload::Doubts>,
    last_forecast: Option<coverage::LastForecast>,
    /// What the programs say that keep this host's copies, and when they have said it.
    copies: BTreeMap<WorkloadId, (ReplicaDetails, Time)>,
    /// Whether the last status had an alarm about a copy that is too far behind.
    is_copy_behind: bool,
    way: Arc<Transport>,
    counters: Arc<Counters>,
}

/// How the loop ended.
enum Ended {
    /// As the engine wanted.
    By(ExitKind),
    /// Going on would break a promise.
    Failed(String),
}

impl Agent {
    /// The run loop: wait, one input, carry out everything that follows from it.
    async fn run(&mut self) -> Ended {
        systemd::ready("starting");
        if let Some(ended) = self.carry_out() {
            return ended;
        }
        loop {
            let mut input = self.wait().await;
            let begun_us = self.clock.now_us();
            if self.clock.has_slept() {
                // Before anything that arrived meanwhile.
                self.own
                    .push_front(std::mem::replace(&mut input, palisade_core::EngineInput::HostSlept.into()));
            }
            self.take(input, begun_us);
            self.orders.renew(|id| self.engine.order_valid_until(id));
            self.quorum.set(self.engine.quorum_until().map_or(0, |until| until.0.saturating_mul(1000)));
            if let Some(ended) = self.carry_out() {
                return ended;
            }
            self.look_around();
            self.counters.longest_turn_us.see(self.clock.now_us().saturating_sub(begun_us));
        }
    }

    fn carry_out(&mut self) -> Option<Ended> {
        self.plan_steps.enter(Phase::of(&self.engine));
        self.release_held_actions();
        while let Some(action) = self.engine.poll_action() {
            if let Some(ended) = self.plan_steps.pass(action).and_then(|action| self.act(action)) {
                return Some(ended);
            }
        }
        None
    }

    fn release_held_actions(&mut self) {
        for action in self.plan_steps.released() {
            // None of these actions ends the loop.
            self.act(action);
        }
    }

    /// Nothing is left to decide: the last records, the goodbyes, the exit status.
    async fn end(mut self, ended: Ended, slow_ended: tokio::sync::oneshot::Receiver<()>) -> ExitCode {
        if self.plan_steps.is_holding() {
            match tokio::time::timeout(STEPS_TIMEOUT, self.plan_steps.ended()).await {
                Ok(()) => self.release_held_actions(),
                Err(_) => tracing::error!(
                    "the agent stops without telling the other hosts, because the step of a plan has not ended. They will fence this host"
                ),
            }
        }
        let (code, words) = match &ended {
            Ended::By(ExitKind::LeftCluster) => (ExitCode::SUCCESS, "this host has left the cluster"),
            Ended::By(ExitKind::AgentRestart) => (ExitCode::from(EXIT_AGAIN), "restarting"),
            Ended::By(ExitKind::NewIncarnation) => {
                (ExitCode::from(EXIT_AGAIN), "the agent restarts, so that this host can rejoin the cluster")
            }
            Ended::Failed(error) => {
                tracing::error!("{error}");
                (ExitCode::FAILURE, "failed")
            }
        };
        systemd::stopping(words);
        if matches!(ended, Ended::By(ExitKind::LeftCluster)) {
            self.accepted.forget();
        }
        let (written, recorded) = (self.journal.close(), self.engine.close());
        let mut commands = self.commands;
        if let Some(session) = commands.telemetry.take() {
            commands.spool.close(session);
        }
        drop((commands, self.events));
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
