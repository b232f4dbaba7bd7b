//! Maintains the connection to one *keeper*, which is the process that manages a replica on this host.
//!
//! A background task connects to the keeper's Unix socket, starts the keeper if it is not running, and
//! reconnects after a crash. Each message is one line of JSON. [`KeeperOrders`] decides which orders are sent
//! again on a new connection.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use palisade_client::replication::{
    KEEPALIVE_COMMAND_NUMBER, KEEPALIVE_INTERVAL, ReplicaDetails, ReplicaKeeperCommand, ReplicaKeeperMessage,
    ReplicaSettings, supervisor_lock_file,
};
use palisade_core::action::{ReplicaOrder, ReplicaReport, ReplicaTask};
use palisade_os::sync::lock;
use palisade_proto::WorkloadId;
use palisade_proto::replication::{ReplicaState, SyncSet};
use serde::Serialize;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio::time::{Instant, MissedTickBehavior};

use super::drbd::DrbdKeeper;
use super::keeper_orders::KeeperOrders;
use super::keeper_silence::KeeperSilence;
use crate::workload::command::CommandDriver;
use crate::workload::driver::{PartBackend as _, StartError};
use crate::workload::report::ExecutorReport;

/// The delay between attempts to connect to the keeper.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the keeper may take to begin a command. Between commands it does nothing that takes long.
pub(super) const COMMAND_BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a keeper's supervisor process gets to restart a crashed keeper. After that, the agent replaces
/// both processes.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay after a failed attempt to start the keeper.
const FAILED_START_DELAY: Duration = Duration::from_secs(5);
/// If a checkpoint takes longer than this, clients have dirtied enough pages meanwhile to justify another
/// one.
const QUICK_CHECKPOINT_MAX: Duration = Duration::from_secs(1);
const CHECKPOINTS_MAX: usize = 3;
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The longest line that is accepted from the keeper.
const LINE_BYTES_MAX: usize = 64 * 1024;
const HUNG_KEEPER_MESSAGE: &str = "the replica's keeper process is hung. Check `dmesg` for a hung disk. If there is none, kill the process `palisade keep-copy` or `palisade keep-drbd`, and the agent will restart it";

/// The result of a promotion or demotion, as reported by the keeper.
type CommandResult = Result<(), String>;

/// The keeper has not returned a result for a command.
pub(super) enum KeeperCommandError {
    Hangs,
    KeeperExited,
    TookLongerThan(Duration),
}

impl From<KeeperCommandError> for String {
    fn from(reason: KeeperCommandError) -> Self {
        match reason {
            KeeperCommandError::Hangs => {
                "the replica's keeper process is hung, possibly on the disk".to_owned()
            }
            KeeperCommandError::KeeperExited => "the replica's keeper process has exited".to_owned(),
            KeeperCommandError::TookLongerThan(limit) => {
                format!("this took longer than {} s", limit.as_secs())
            }
        }
    }
}

/// How the keeper is started.
#[derive(Clone)]
pub(super) enum KeeperLauncher {
    /// The replica has a keeper process of its own.
    Dedicated {
        driver: Arc<CommandDriver>,
        /// If this file is missing, the replica does not exist on this host.
        required_file: Option<PathBuf>,
    },
    /// One keeper process manages all DRBD resources.
    SharedDrbd { keeper: Arc<DrbdKeeper>, resource: String },
}

pub(super) struct KeeperLink {
    socket: PathBuf,
    commands: mpsc::UnboundedSender<ReplicaKeeperCommand>,
    /// Locked by the task that keeps the connection.
    command_receiver: tokio::sync::Mutex<mpsc::UnboundedReceiver<ReplicaKeeperCommand>>,
    state: Mutex<LinkState>,
    /// Notified when the replica unexpectedly stops accepting writes, so that the agent polls its workloads.
    replica_stopped: Arc<Notify>,
}

/// The channels through which the caller of a command learns that it has begun and finished.
struct PendingCommand {
    begun: Option<oneshot::Sender<()>>,
    done: oneshot::Sender<CommandResult>,
}

struct LinkState {
    launcher: Option<KeeperLauncher>,
    settings: Option<ReplicaSettings>,
    /// The workload, and the task that keeps the connection for it.
    task: Option<(WorkloadId, AbortHandle)>,
    pending_commands: BTreeMap<u64, PendingCommand>,
    orders: KeeperOrders,
    /// The details that the keeper has reported last.
    details: ReplicaDetails,
    /// Whether the keeper is currently reported as hung.
    hangs: bool,
}

/// Abandons a command when the start or stop that waits for it ends, even if a kill cancels that future.
struct AbandonOnDrop<'a> {
    link: &'a KeeperLink,
    command_number: u64,
}

impl Drop for AbandonOnDrop<'_> {
    fn drop(&mut self) {
        self.link.state().orders.abandon_command(self.command_number);
    }
}

impl KeeperLink {
    pub(super) fn new(socket: PathBuf, replica_stopped: Arc<Notify>) -> Self {
        // An unbounded channel is safe here, because the engine sends only a few orders for each change and
        // then waits for the answers.
        let (commands, command_receiver) = mpsc::unbounded_channel();
        let command_receiver = tokio::sync::Mutex::new(command_receiver);
        let state = Mutex::new(LinkState {
            launcher: None,
            settings: None,
            task: None,
            pending_commands: BTreeMap::new(),
            orders: KeeperOrders::new(socket.exists()),
            details: ReplicaDetails::default(),
            hangs: false,
        });
        Self { socket, commands, command_receiver, state, replica_stopped }
    }

    fn state(&self) -> MutexGuard<'_, LinkState> {
        lock(&self.state)
    }

    pub(super) fn set_launcher(&self, launcher: KeeperLauncher) {
        self.state().launcher = Some(launcher);
    }

    /// Starts the task that runs the keeper, or sends changed settings to a running keeper.
    pub(super) fn start_or_reconfigure(
        self: &Arc<Self>,
        id: WorkloadId,
        settings: ReplicaSettings,
        reports: mpsc::Sender<ExecutorReport>,
    ) {
        let mut state = self.state();
        let old = state.settings.replace(settings.clone());
        if old.is_some_and(|old| old != settings) {
            self.send(ReplicaKeeperCommand::Configure(settings));
        }
        // A reload may have moved the part to another workload.
        if let Some((_, task)) = state.task.take_if(|(old, _)| *old != id) {
            task.abort();
            state.orders.clear_open_orders();
        }
        if state.task.is_none() {
            state.task = Some((id, tokio::spawn(self.clone().run(id, reports)).abort_handle()));
        }
    }

    /// Orders the keeper to exit, and stops restarting it.
    pub(super) fn shut_down_keeper(&self) {
        let mut state = self.state();
        if let Some((_, task)) = state.task.take() {
            task.abort();
        }
        state.orders.clear_open_orders();
        state.orders.disconnect();
        state.pending_commands.clear();
        let socket = self.socket.clone();
        tokio::spawn(async move {
            // If nothing listens on the socket, the keeper has already exited.
            let Ok(stream) = UnixStream::connect(&socket).await else { return };
            if let Err(error) =
                send(&stream, &ReplicaKeeperCommand::Order(ReplicaOrder::StopReplicating)).await
            {
                tracing::warn!(socket = %socket.display(), %error, "cannot stop a replica's keeper process");
            }
        });
    }

    pub(super) fn send_order(&self, order: ReplicaOrder) {
        self.state().orders.record_order(&order);
        self.send(ReplicaKeeperCommand::Order(order));
    }

    fn send(&self, command: ReplicaKeeperCommand) {
        // This cannot fail, because `self` owns the receiver.
        drop(self.commands.send(command));
    }

    /// Whether the keeper may have an order that could still make the replica writable.
    pub(super) fn has_pending_promotion(&self) -> bool {
        self.state().orders.has_pending_promotion()
    }

    /// Records that the keeper and all its children have been killed.
    pub(super) fn note_killed(&self) {
        self.state().orders.note_killed();
    }

    /// Sends a command and waits for its result. The keeper must begin within `begin_timeout`, and then
    /// finish within `limit`.
    pub(super) async fn run_command(
        &self,
        command: fn(u64) -> ReplicaKeeperCommand,
        begin_timeout: Duration,
        limit: Duration,
    ) -> Result<CommandResult, KeeperCommandError> {
        let number = self.state().orders.register_command(command);
        let _abandon_on_drop = AbandonOnDrop { link: self, command_number: number };
        let (begun, begun_receiver) = oneshot::channel();
        let (done, done_receiver) = oneshot::channel();
        self.state().pending_commands.insert(number, PendingCommand { begun: Some(begun), done });
        self.send(command(number));
        let result = match tokio::time::timeout(begin_timeout, begun_receiver).await {
            Ok(_) => match tokio::time::timeout(limit, done_receiver).await {
                Ok(result) => result.map_err(|_| KeeperCommandError::KeeperExited),
                Err(_) => Err(KeeperCommandError::TookLongerThan(limit)),
            },
            Err(_) => Err(KeeperCommandError::Hangs),
        };
        self.state().pending_commands.remove(&number);
        result
    }

    /// Makes a primary database write its dirty pages now. Its shutdown would otherwise do that while clients
    /// are waiting.
    pub(super) async fn make_checkpoint(&self) {
        for _ in 0..CHECKPOINTS_MAX {
            let Some(before) = self.primary_task_progress() else { return };
            let started_at = Instant::now();
            self.send_order(ReplicaOrder::RunTask(ReplicaTask::Checkpoint));
            while self.primary_task_progress() == Some(before) {
                tokio::time::sleep(CHECKPOINT_POLL_INTERVAL).await;
            }
            if started_at.elapsed() < QUICK_CHECKPOINT_MAX {
                return;
            }
        }
    }

    /// Returns a value that changes when the keeper finishes a task or is restarted. Returns `None` unless
    /// the keeper is responsive and runs a primary database.
    fn primary_task_progress(&self) -> Option<impl PartialEq + Copy + use<>> {
        let state = self.state();
        let server = state.details.server.as_ref()?;
        let is_running_primary = server.started_at_ms.is_some() && server.replay_delay_ms.is_none();
        if is_running_primary && !state.hangs {
            Some((state.details.pid, server.finished_task_count))
        } else {
            None
        }
    }

    /// Keeps a connection to the keeper open, and starts the keeper whenever it is not running.
    async fn run(self: Arc<Self>, id: WorkloadId, reports: mpsc::Sender<ExecutorReport>) {
        let mut commands = self.command_receiver.lock().await;
        // Under systemd, starting a keeper stops the previous one, even if that one is still initialising.
        // The delay between starts therefore doubles until a keeper gets enough time to open its socket.
        let mut backoff = RETRY_DELAY;
        let mut next_start = Instant::now();
        let mut last_connected = Instant::now();
        while !reports.is_closed() {
            match UnixStream::connect(&self.socket).await {
                Ok(stream) => {
                    let result = self.serve_connection(id, &stream, &mut commands, &reports).await;
                    if let Err(error) = result {
                        tracing::warn!(socket = %self.socket.display(), %error, "a replica's keeper process has exited");
                    }
                    // Commands that were sent on the closed connection will never be answered.
                    self.state().orders.disconnect();
                    self.state().pending_commands.clear();
                    last_connected = Instant::now();
                    next_start = last_connected;
                    backoff = RETRY_DELAY;
                }
                // The supervisor is about to restart the keeper. Under systemd, a start would stop both the
                // supervisor and the database.
                Err(_) if last_connected.elapsed() < SUPERVISOR_TIMEOUT && self.is_supervised() => {}
                Err(_) if Instant::now() < next_start => {}
                Err(_) => {
                    self.start_keeper(id, &reports).await;
                    backoff = COMMAND_BEGIN_TIMEOUT.min(backoff * 2);
                    next_start = Instant::now() + backoff;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn start_keeper(&self, id: WorkloadId, reports: &mpsc::Sender<ExecutorReport>) {
        let launcher = self.state().launcher.clone();
        let started = match &launcher {
            Some(KeeperLauncher::Dedicated { driver, .. }) => driver.start().await,
            Some(KeeperLauncher::SharedDrbd { keeper, resource }) => {
                keeper.add_resource(resource.clone(), &self.socket).await
            }
            None => Ok(()),
        };
        if let Err(StartError::NotBegun(reason) | StartError::Failed(reason)) = started {
            tracing::error!("cannot start a replica's keeper process: {reason}");
            // Report a missing replica on the keeper's behalf, so that the other hosts do not wait for it.
            if let Some(KeeperLauncher::Dedicated { required_file: Some(file), .. }) = &launcher
                && file.try_exists().is_ok_and(|exists| !exists)
            {
                let absent =
                    ReplicaReport::FoundOnDisk { state: ReplicaState::Absent, sync_set: SyncSet::default() };
                self.handle_message(id, ReplicaKeeperMessage::Report(absent), reports).await;
            }
            tokio::time::sleep(FAILED_START_DELAY).await;
        }
    }

    /// Whether the keeper's supervisor process is alive. The supervisor holds a lock on a file for as long as
    /// it runs.
    fn is_supervised(&self) -> bool {
        let lock = std::fs::File::open(supervisor_lock_file(&self.socket));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock)))
    }

    /// Sends the settings and the orders that are still in force, and then relays messages until the
    /// connection closes.
    async fn serve_connection(
        &self,
        id: WorkloadId,
        stream: &UnixStream,
        commands: &mut mpsc::UnboundedReceiver<ReplicaKeeperCommand>,
        reports: &mpsc::Sender<ExecutorReport>,
    ) -> std::io::Result<()> {
        let initial_commands = {
            let state = self.state();
            let settings = state.settings.clone().map(ReplicaKeeperCommand::Configure);
            settings
                .into_iter()
                .chain(state.orders.initial_commands(std::iter::from_fn(|| commands.try_recv().ok())))
        };
        for command in initial_commands {
            self.send_unless_abandoned(stream, &command).await?;
        }
        let pid = stream.peer_cred()?.pid();
        let mut buffer = Vec::new();
        let mut silence = KeeperSilence::default();
        let mut keepalive_timer = tokio::time::interval(KEEPALIVE_INTERVAL);
        keepalive_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = keepalive_timer.tick() => {
                    silence.note_keepalive_due();
                    self.check_for_hang(id, pid, &silence, reports).await;
                }
                command = commands.recv() => match command {
                    Some(command) => self.send_unless_abandoned(stream, &command).await?,
                    None => return Ok(()),
                },
                ready = stream.readable() => {
                    ready?;
                    let mut chunk = [0; 4096];
                    match stream.try_read(&mut chunk) {
                        Ok(0) => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                        Ok(length) => buffer.extend_from_slice(chunk.get(..length).unwrap_or_default()),
                        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
                        Err(error) => return Err(error),
                    }
                    while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                        let line: Vec<u8> = buffer.drain(..=end).collect();
                        let mut message = serde_json::from_slice(&line)?;
                        if let ReplicaKeeperMessage::Details(details) = &mut message {
                            details.pid = pid;
                        }
                        let is_keepalive =
                            matches!(message, ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER));
                        silence.note_message(is_keepalive);
                        self.handle_message(id, message, reports).await;
                    }
                    if buffer.len() > LINE_BYTES_MAX {
                        return Err(std::io::ErrorKind::InvalidData.into());
                    }
                }
            }
        }
    }

    async fn send_unless_abandoned(
        &self,
        stream: &UnixStream,
        command: &ReplicaKeeperCommand,
    ) -> std::io::Result<()> {
        let should_send = self.state().orders.should_send(command);
        if should_send { send(stream, command).await } else { Ok(()) }
    }

    /// Sends a report when the keeper begins to hang, and another when it recovers. Only the shared DRBD
    /// keeper is killed, because a dedicated keeper would take its database down with it.
    async fn check_for_hang(
        &self,
        id: WorkloadId,
        pid: Option<i32>,
        silence: &KeeperSilence,
        reports: &mpsc::Sender<ExecutorReport>,
    ) {
        let (hangs, details_to_report, launcher) = {
            let mut state = self.state();
            // Silence during a command is not a hang, because the command has its own time limit.
            let hangs = silence.indicates_hang() && state.pending_commands.is_empty();
            let details_to_report = if hangs == state.hangs { None } else { Some(state.details.clone()) };
            state.hangs = hangs;
            (hangs, details_to_report, state.launcher.clone())
        };
        if let Some(mut details) = details_to_report {
            if hangs {
                details.problem = Some(HUNG_KEEPER_MESSAGE.to_owned());
                details.takeover_obstacle = Some(KeeperCommandError::Hangs.into());
            }
            drop(reports.send(ExecutorReport::ReplicaDetails(id, Box::new(details))).await);
        }
        let Some(KeeperLauncher::SharedDrbd { keeper, .. }) = launcher else { return };
        if let Some(pid) = pid
            && silence.has_missed_keepalives()
        {
            keeper.sample_progress(pid);
        }
        if hangs { keeper.kill_if_all_threads_hang().await } else { keeper.note_answer() }
    }

    async fn handle_message(
        &self,
        id: WorkloadId,
        message: ReplicaKeeperMessage,
        reports: &mpsc::Sender<ExecutorReport>,
    ) {
        self.state().orders.handle_message(&message);
        match message {
            ReplicaKeeperMessage::Report(report) => {
                // The channel is closed only when the agent ends.
                drop(reports.send(ExecutorReport::Replica(id, report)).await);
            }
            ReplicaKeeperMessage::CommandStarted(number) => {
                let mut state = self.state();
                if let Some(begun) =
                    state.pending_commands.get_mut(&number).and_then(|pending| pending.begun.take())
                {
                    // The caller may have timed out.
                    let _ = begun.send(());
                }
            }
            ReplicaKeeperMessage::CommandDone(number, result) => {
                let pending = self.state().pending_commands.remove(&number);
                if let Some(pending) = pending {
                    // The caller may have timed out.
                    drop(pending.done.send(result));
                }
            }
            ReplicaKeeperMessage::AskOthers => {
                let commands = self.commands.clone();
                tokio::spawn(async move {
                    // If the fetch fails, the keeper asks again later.
                    if let Some(others) = super::remote_replicas::fetch_statuses(id).await {
                        drop(commands.send(ReplicaKeeperCommand::OtherReplicas(others)));
                    }
                });
            }
            ReplicaKeeperMessage::StoppedUnexpectedly => self.replica_stopped.notify_one(),
            ReplicaKeeperMessage::Details(details) => {
                self.state().details.clone_from(&details);
                drop(reports.send(ExecutorReport::ReplicaDetails(id, details)).await);
            }
        }
    }
}

/// Writes `command` as one line of JSON.
pub(super) async fn send(stream: &UnixStream, command: &impl Serialize) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(command)?;
    line.push(b'\n');
    let mut rest = line.as_slice();
    while !rest.is_empty() {
        stream.writable().await?;
        match stream.try_write(rest) {
            Ok(written) => rest = rest.get(written..).unwrap_or_default(),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, BufReader};

    use super::*;

    /// SAFE-1: the replica must not become writable after its workload was killed.
    #[tokio::test]
    async fn an_abandoned_promotion_is_not_sent_after_a_reconnect() {
        let link = KeeperLink::new(PathBuf::new(), Arc::default());
        for command in [ReplicaKeeperCommand::Promote, ReplicaKeeperCommand::Demote] {
            assert!(matches!(
                link.run_command(command, Duration::ZERO, COMMAND_BEGIN_TIMEOUT).await,
                Err(KeeperCommandError::Hangs)
            ));
        }
        assert!(link.has_pending_promotion());
        let (agent_end, keeper_end) = UnixStream::pair().unwrap();
        let (reports, _report_receiver) = mpsc::channel(1);
        let mut commands = link.command_receiver.lock().await;
        let mut lines = BufReader::new(keeper_end).lines();
        let id = WorkloadId(1);
        tokio::select! {
            first = lines.next_line() => assert_eq!(first.unwrap().unwrap(), r#"{"Demote":1}"#),
            ended = link.serve_connection(id, &agent_end, &mut commands, &reports) => panic!("{ended:?}"),
        }
        for (result, may_promote) in [(Err("the device is open".to_owned()), true), (Ok(()), false)] {
            link.handle_message(id, ReplicaKeeperMessage::CommandDone(1, result), &reports).await;
            assert_eq!(link.has_pending_promotion(), may_promote);
        }
    }
}
