//! A disk that has stopped answering. Each access to it hangs, so the keeper only answers the agent until the disk works again.

use std::collections::VecDeque;
use std::fs::File;
use std::io::Write as _;
use std::mem::discriminant;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use palisade_client::replication::{
    KEEPALIVE_COMMAND_NUMBER, KEEPALIVE_INTERVAL, ReplicaDetails, ReplicaKeeperCommand, ReplicaKeeperMessage,
};
use palisade_client::versions::VERSION;
use palisade_core::action::ReplicaReport;
use palisade_proto::replication::{ReplicaState, SyncSet};

use crate::agent_link::{AgentEvent, AgentLink};
use crate::keeper::POLL_INTERVAL;

/// The data program has written nothing for far longer by then.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const HANGS: &str = "the disk of the data does not answer. The database was killed, and does not start on this host meanwhile. `dmesg` may show why";

/// A write that has not ended yet.
pub(crate) struct HungDisk {
    answer: Receiver<()>,
    /// The one beside the data.
    sync_set: SyncSet,
}

impl HungDisk {
    /// Writes a file without a name into each folder. An error is an answer, too.
    pub(crate) fn detect(folders: Vec<PathBuf>, sync_set: SyncSet, patience: Duration) -> Option<Self> {
        let (sender, answer) = channel();
        std::thread::spawn(move || {
            for folder in folders {
                let file =
                    File::options().write(true).mode(0o600).custom_flags(nix::libc::O_TMPFILE).open(folder);
                drop(file.and_then(|mut file| file.write_all(b"x").and_then(|()| file.sync_data())));
            }
            drop(sender);
        });
        (answer.recv_timeout(patience) == Err(RecvTimeoutError::Timeout)).then_some(Self { answer, sync_set })
    }

    /// Returns when the disk answers, with the events that have waited for it.
    ///
    /// SAFE-1: every process of the data program has got SIGKILL. One that still waits for the disk never acknowledges a write.
    pub(crate) fn wait(
        self,
        agent: &AgentLink,
        events: &Receiver<AgentEvent>,
        mut new_agent: impl FnMut(),
    ) -> VecDeque<AgentEvent> {
        let why = Some(HANGS.to_owned());
        let details = ReplicaDetails {
            activity: "waits for its disk".to_owned(),
            problem: why.clone(),
            takeover_obstacle: why,
            version: Some(VERSION.to_owned()),
            ..ReplicaDetails::default()
        };
        let greet = || {
            let messages = [
                ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER),
                ReplicaKeeperMessage::Details(Box::new(details.clone())),
            ];
            messages.iter().for_each(|message| agent.send(message));
            // So this host does not start the workload, and a new primary does not wait for this copy. The file beside the data stays true.
            agent.report(ReplicaReport::FoundOnDisk {
                state: ReplicaState::Partial,
                sync_set: self.sync_set.clone(),
            });
            Instant::now() + KEEPALIVE_INTERVAL
        };
        let (mut next_sign, mut waiting) = (greet(), VecDeque::new());
        agent.send(&ReplicaKeeperMessage::StoppedUnexpectedly);
        let answer = |number, result| {
            [ReplicaKeeperMessage::CommandStarted(number), ReplicaKeeperMessage::CommandDone(number, result)]
                .iter()
                .for_each(|one| agent.send(one));
        };
        while self.answer.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            match events.recv_timeout(POLL_INTERVAL) {
                // A new agent gives its settings and orders again.
                Ok(AgentEvent::Connected(stream)) => {
                    agent.connect(stream);
                    new_agent();
                    (next_sign, waiting) = (greet(), VecDeque::new());
                }
                Ok(AgentEvent::Command(ReplicaKeeperCommand::Demote(number))) => answer(number, Ok(())),
                Ok(AgentEvent::Command(ReplicaKeeperCommand::Promote(number))) => {
                    answer(number, Err(HANGS.to_owned()))
                }
                Ok(AgentEvent::Command(command)) => {
                    // SAFE-12: the newest command of each kind says all that the earlier ones did.
                    waiting.retain(
                        |old| !matches!(old, AgentEvent::Command(old) if kind(old) == kind(&command)),
                    );
                    waiting.push_back(AgentEvent::Command(command));
                }
                Err(RecvTimeoutError::Timeout) if Instant::now() >= next_sign => next_sign = greet(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        waiting
    }
}

fn kind(command: &ReplicaKeeperCommand) -> impl PartialEq + use<> {
    (
        discriminant(command),
        if let ReplicaKeeperCommand::Order(order) = command { Some(discriminant(order)) } else { None },
    )
}
