//! The connection to one program that keeps a copy. [`KeeperOrders`] decides what is sent.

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
use tokio::time::MissedTickBehavior;

use super::drbd::DrbdKeeper;
use super::keeper_orders::KeeperOrders;
use super::keeper_silence::KeeperSilence;
use crate::workload::command::CommandDriver;
use crate::workload::driver::{PartBackend as _, StartError};
use crate::workload::report::ExecutorReport;

/// Between two attempts to reach the program.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the program may take until it begins with a command. It does nothing that takes long at other times.
pub(super) const COMMAND_BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// A supervisor that has not brought its program back within this time is replaced.
const SUPERVISOR_TIMEOUT: Duration = Duration::from_secs(60);
/// After a failed start of the program.
const LATER: Duration = Duration::from_secs(5);
/// During a checkpoint that takes longer, clients change enough pages for another one.
const QUICK_CHECKPOINT: Duration = Duration::from_secs(1);
const CHECKPOINTS_MAX: usize = 3;
const CHECKPOINT_POLL: Duration = Duration::from_millis(20);
/// A line of the program is never longer.
const LINE_MAX: usize = 64 * 1024;
const HANGS: &str = "the keeper of the replica hangs. `dmesg` shows whether a disk hangs. If none does, kill the process `palisade keep-copy` or `palisade keep-drbd`, and the agent starts it again";

type Done = Result<(), String>;

/// The program has given no result.
pub(super) enum KeeperCommandError {
    Hangs,
    KeeperExited,
    TookLongerThan(Duration),
}

impl From<KeeperCommandError> for String {
    fn from(why: KeeperCommandError) -> Self {
        match why {
            KeeperCommandError::Hangs => {
                "the keeper of the replica hangs, maybe because of the disk".to_owned()
            }
            KeeperCommandError::KeeperExited => "the keeper of the replica has ended".to_owned(),
            KeeperCommandError::TookLongerThan(limit) => {
                format!("this took longer than {} s", limit.as_secs())
            }
        }
    }
}

/// How the program is started.
#[derive(Clone)]
pub(super) enum KeeperLauncher {
    /// With a file without which the data does not exist on this host.
    Dedicated(Arc<CommandDriver>, Option<PathBuf>),
    /// With the name of the DRBD resource.
    SharedDrbd(Arc<DrbdKeeper>, String),
}

pub(super) struct KeeperLink {
    socket: PathBuf,
    commands: mpsc::UnboundedSender<ReplicaKeeperCommand>,
    /// Locked by the task that keeps the connection.
    received: tokio::sync::Mutex<mpsc::UnboundedReceiver<ReplicaKeeperCommand>>,
    state: Mutex<State>,
    /// Tells the executor that a workload may have ended.
    ended: Arc<Notify>,
}

/// Who waits for the answers to a command.
struct Asked {
    begun: Option<oneshot::Sender<()>>,
    done: oneshot::Sender<Done>,
}

struct State {
    keeper: Option<KeeperLauncher>,
    settings: Option<ReplicaSettings>,
    /// The workload, and the task that keeps the connection for it.
    task: Option<(WorkloadId, AbortHandle)>,
    asked: BTreeMap<u64, Asked>,
    orders: KeeperOrders,
    /// What the program has told last.
    details: ReplicaDetails,
    /// The program is reported as hanging.
    hangs: bool,
}

/// Withdraws a command when the start or stop that waits for it ends, also by a kill.
struct Awaited<'a>(&'a KeeperLink, u64);

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        self.0.state().orders.abandon_command(self.1);
    }
}

impl KeeperLink {
    pub(super) fn new(socket: PathBuf, ended: Arc<Notify>) -> Self {
        // The engine gives a few orders at each change, and waits for the answers.
        let (commands, received) = mpsc::unbounded_channel();
        let received = tokio::sync::Mutex::new(received);
        let state = Mutex::new(State {
            keeper: None,
            settings: None,
            task: None,
            asked: BTreeMap::new(),
            orders: KeeperOrders::new(socket.exists()),
            details: ReplicaDetails::default(),
            hangs: false,
        });
        Self { socket, commands, received, state, ended }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn set_launcher(&self, keeper: KeeperLauncher) {
        self.state().keeper = Some(keeper);
    }

    /// Begins to keep the copy, or tells the program the new settings.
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
        // The part may have been given to another workload.
        if let Some((_, task)) = state.task.take_if(|(old, _)| *old != id) {
            task.abort();
            state.orders.clear_open_orders();
        }
        if state.task.is_none() {
            state.task = Some((id, tokio::spawn(self.clone().run(id, reports)).abort_handle()));
        }
    }

    /// Tells the program to end, and no longer starts it.
    pub(super) fn shut_down_keeper(&self) {
        let mut state = self.state();
        if let Some((_, task)) = state.task.take() {
            task.abort();
        }
        state.orders.clear_open_orders();
        state.orders.disconnect();
        state.asked.clear();
        let socket = self.socket.clone();
        tokio::spawn(async move {
            // If nothing listens on the socket, the program has already ended.
            let Ok(stream) = UnixStream::connect(&socket).await else { return };
            if let Err(error) =
                send(&stream, &ReplicaKeeperCommand::Order(ReplicaOrder::StopReplicating)).await
            {
                tracing::warn!(socket = %socket.display(), %error, "cannot end the keeper of a replica");
            }
        });
    }

    pub(super) fn send_order(&self, order: ReplicaOrder) {
        self.state().orders.record_order(&order);
        self.send(ReplicaKeeperCommand::Order(order));
    }

    fn send(&self, command: ReplicaKeeperCommand) {
        // The receiver ends with the agent.
        drop(self.commands.send(command));
    }

    /// Whether the program has an order that could still make the data accept writes.
    pub(super) fn has_pending_promotion(&self) -> bool {
        self.state().orders.has_pending_promotion()
    }

    /// The program has been killed with all its children.
    pub(super) fn note_killed(&self) {
        self.state().orders.note_killed();
    }

    /// Gives a command and waits for its result. The program has to begin within `prompt`.
    pub(super) async fn run_command(
        &self,
        command: fn(u64) -> ReplicaKeeperCommand,
        prompt: Duration,
        limit: Duration,
    ) -> Result<Done, KeeperCommandError> {
        let number = self.state().orders.register_command(command);
        let _awaited = Awaited(self, number);
        let ((begun, begins), (done, ends)) = (oneshot::channel(), oneshot::channel());
        self.state().asked.insert(number, Asked { begun: Some(begun), done });
        self.send(command(number));
        let result = match tokio::time::timeout(prompt, begins).await {
            Ok(_) => match tokio::time::timeout(limit, ends).await {
                Ok(ended) => ended.map_err(|_| KeeperCommandError::KeeperExited),
                Err(_) => Err(KeeperCommandError::TookLongerThan(limit)),
            },
            Err(_) => Err(KeeperCommandError::Hangs),
        };
        self.state().asked.remove(&number);
        result
    }

    /// Has the primary of a database write its changed pages, which its shutdown would otherwise do while the clients wait.
    pub(super) async fn make_checkpoint(&self) {
        // The keeper's process, and how many of its tasks have ended, while it is a primary that answers.
        let ended = || {
            let state = self.state();
            let server = state.details.server.as_ref().filter(|_| !state.hangs)?;
            (server.started_at_ms.is_some() && server.replay_delay_ms.is_none())
                .then_some((state.details.pid, server.finished_task_count))
        };
        for _ in 0..CHECKPOINTS_MAX {
            let Some(before) = ended() else { return };
            let begun = tokio::time::Instant::now();
            self.send_order(ReplicaOrder::RunTask(ReplicaTask::Checkpoint));
            while ended() == Some(before) {
                tokio::time::sleep(CHECKPOINT_POLL).await;
            }
            if begun.elapsed() < QUICK_CHECKPOINT {
                return;
            }
        }
    }

    /// Keeps the connection, and starts the program if it does not run.
    async fn run(self: Arc<Self>, id: WorkloadId, reports: mpsc::Sender<ExecutorReport>) {
        let mut commands = self.received.lock().await;
        // Under systemd, a start ends the program of the start before. So each one gets twice the time, until the program answers.
        let (mut next_start, mut patience) = (tokio::time::Instant::now(), RETRY_DELAY);
        let mut connected = tokio::time::Instant::now();
        while !reports.is_closed() {
            match UnixStream::connect(&self.socket).await {
                Ok(stream) => {
                    let ended = self.speak(id, &stream, &mut commands, &reports).await;
                    if let Err(error) = ended {
                        tracing::warn!(socket = %self.socket.display(), %error, "the keeper of a replica has ended");
                    }
                    // Nobody answers what was asked before.
                    self.state().orders.disconnect();
                    self.state().asked.clear();
                    connected = tokio::time::Instant::now();
                    (next_start, patience) = (connected, RETRY_DELAY);
                }
                // Under systemd, a start would stop the database together with the supervisor, which is about to start the program.
                Err(_) if connected.elapsed() < SUPERVISOR_TIMEOUT && self.is_supervised() => {}
                Err(_) if tokio::time::Instant::now() < next_start => {}
                Err(_) => {
                    let keeper = self.state().keeper.clone();
                    let started = match &keeper {
                        Some(KeeperLauncher::Dedicated(keeper, _)) => keeper.start().await,
                        Some(KeeperLauncher::SharedDrbd(keeper, name)) => {
                            keeper.add_resource(name.clone(), &self.socket).await
                        }
                        None => Ok(()),
                    };
                    if let Err(StartError::NotBegun(why) | StartError::Failed(why)) = started {
                        tracing::error!("cannot start the keeper of a replica: {why}");
                        // No keeper will report, and the other hosts must not wait for one.
                        if let Some(KeeperLauncher::Dedicated(_, Some(file))) = &keeper
                            && file.try_exists().is_ok_and(|exists| !exists)
                        {
                            let absent = ReplicaReport::FoundOnDisk {
                                state: ReplicaState::Absent,
                                sync_set: SyncSet::default(),
                            };
                            self.hear(id, ReplicaKeeperMessage::Report(absent), &reports).await;
                        }
                        tokio::time::sleep(LATER).await;
                    }
                    patience = COMMAND_BEGIN_TIMEOUT.min(patience * 2);
                    next_start = tokio::time::Instant::now() + patience;
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn is_supervised(&self) -> bool {
        let lock = std::fs::File::open(supervisor_lock_file(&self.socket));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock)))
    }

    async fn speak(
        &self,
        id: WorkloadId,
        stream: &UnixStream,
        commands: &mut mpsc::UnboundedReceiver<ReplicaKeeperCommand>,
        reports: &mpsc::Sender<ExecutorReport>,
    ) -> std::io::Result<()> {
        let first = {
            let state = self.state();
            let settings = state.settings.clone().map(ReplicaKeeperCommand::Configure);
            settings
                .into_iter()
                .chain(state.orders.initial_commands(std::iter::from_fn(|| commands.try_recv().ok())))
        };
        for command in first {
            self.pass_on(stream, &command).await?;
        }
        let pid = stream.peer_cred()?.pid();
        let (mut read, mut silence) = (Vec::new(), KeeperSilence::default());
        let mut signs = tokio::time::interval(KEEPALIVE_INTERVAL);
        signs.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = signs.tick() => {
                    silence.note_heartbeat_due();
                    self.watch(id, pid, &silence, reports).await;
                }
                command = commands.recv() => match command {
                    Some(command) => self.pass_on(stream, &command).await?,
                    None => return Ok(()),
                },
                ready = stream.readable() => {
                    ready?;
                    let mut chunk = [0; 4096];
                    match stream.try_read(&mut chunk) {
                        Ok(0) => return Err(std::io::ErrorKind::UnexpectedEof.into()),
                        Ok(length) => read.extend_from_slice(chunk.get(..length).unwrap_or_default()),
                        Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
                        Err(error) => return Err(error),
                    }
                    while let Some(end) = read.iter().position(|byte| *byte == b'\n') {
                        let line: Vec<u8> = read.drain(..=end).collect();
                        let mut message = serde_json::from_slice(&line)?;
                        if let ReplicaKeeperMessage::Details(details) = &mut message {
                            details.pid = pid;
                        }
                        silence.note_message(matches!(message, ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER)));
                        self.hear(id, message, reports).await;
                    }
                    if read.len() > LINE_MAX {
                        return Err(std::io::ErrorKind::InvalidData.into());
                    }
                }
            }
        }
    }

    async fn pass_on(&self, stream: &UnixStream, command: &ReplicaKeeperCommand) -> std::io::Result<()> {
        let is_to_send = self.state().orders.should_send(command);
        if is_to_send { send(stream, command).await } else { Ok(()) }
    }

    /// Reports a program that hangs, and its return. A program of one part is not killed, because its database would end with it.
    async fn watch(
        &self,
        id: WorkloadId,
        pid: Option<i32>,
        silence: &KeeperSilence,
        reports: &mpsc::Sender<ExecutorReport>,
    ) {
        let (hangs, news, keeper) = {
            let mut state = self.state();
            // A command has a time limit of its own.
            let hangs = silence.is_too_long() && state.asked.is_empty();
            let is_news = std::mem::replace(&mut state.hangs, hangs) != hangs;
            (hangs, is_news.then(|| state.details.clone()), state.keeper.clone())
        };
        if let Some(mut details) = news {
            if hangs {
                details.problem = Some(HANGS.to_owned());
                details.takeover_obstacle = Some(KeeperCommandError::Hangs.into());
            }
            drop(reports.send(ExecutorReport::ReplicaDetails(id, Box::new(details))).await);
        }
        let Some(KeeperLauncher::SharedDrbd(keeper, _)) = keeper else { return };
        if let Some(pid) = pid.filter(|_| silence.has_missed_heartbeats()) {
            keeper.note_progress(pid);
        }
        if hangs { keeper.kill_if_all_hang().await } else { keeper.note_answer() }
    }

    async fn hear(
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
                if let Some(begun) = state.asked.get_mut(&number).and_then(|asked| asked.begun.take()) {
                    // The time limit may have passed.
                    let _ = begun.send(());
                }
            }
            ReplicaKeeperMessage::CommandDone(number, result) => {
                let asked = self.state().asked.remove(&number);
                if let Some(asked) = asked {
                    // The time limit may have passed.
                    drop(asked.done.send(result));
                }
            }
            ReplicaKeeperMessage::AskOthers => {
                let commands = self.commands.clone();
                tokio::spawn(async move {
                    // Without an answer, the program asks again.
                    if let Some(others) = super::remote_replicas::fetch_statuses(id).await {
                        drop(commands.send(ReplicaKeeperCommand::OtherReplicas(others)));
                    }
                });
            }
            ReplicaKeeperMessage::StoppedUnexpectedly => self.ended.notify_one(),
            ReplicaKeeperMessage::Details(details) => {
                self.state().details.clone_from(&details);
                drop(reports.send(ExecutorReport::ReplicaDetails(id, details)).await);
            }
        }
    }
}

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

    /// SAFE-1: the data must not begin to accept writes after the kill of its workload.
    #[tokio::test]
    async fn a_program_that_returns_never_gets_the_promotion_of_a_start_that_has_failed() {
        let link = KeeperLink::new(PathBuf::new(), Arc::default());
        for command in [ReplicaKeeperCommand::Promote, ReplicaKeeperCommand::Demote] {
            assert!(matches!(
                link.run_command(command, Duration::ZERO, COMMAND_BEGIN_TIMEOUT).await,
                Err(KeeperCommandError::Hangs)
            ));
        }
        assert!(link.has_pending_promotion());
        let ((ours, theirs), (reports, _unread)) = (UnixStream::pair().unwrap(), mpsc::channel(1));
        let (mut commands, mut lines) = (link.received.lock().await, BufReader::new(theirs).lines());
        let id = WorkloadId(1);
        tokio::select! {
            first = lines.next_line() => assert_eq!(first.unwrap().unwrap(), r#"{"Demote":1}"#),
            ended = link.speak(id, &ours, &mut commands, &reports) => panic!("{ended:?}"),
        }
        for (result, may_promote) in [(Err("the device is open".to_owned()), true), (Ok(()), false)] {
            link.hear(id, ReplicaKeeperMessage::CommandDone(1, result), &reports).await;
            assert_eq!(link.has_pending_promotion(), may_promote);
        }
    }
}
