//! Detects a disk that has stopped responding, and keeps answering the agent until the disk recovers.
//!
//! The *keeper* is the process that manages this host's replica of a database. Any access to a hung disk
//! would block it too, and the agent could then not move the workload to another host. So the keeper kills
//! the database, stays away from the disk, and queues the agent's orders for later.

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

/// How long the test write may take. This can be short, because the test runs only after the database has
/// been unable to write for much longer.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const HUNG_DISK_MESSAGE: &str = "the data disk is not responding. The database was killed, and will not start on this host until the disk responds. See `dmesg`";

/// A disk on which a test write has not finished yet.
pub(crate) struct HungDisk {
    /// Disconnects when the test write finishes.
    write_finished: Receiver<()>,
    /// The list of complete replicas that is stored on the disk, which cannot be read while the disk hangs.
    sync_set: SyncSet,
}

impl HungDisk {
    /// Writes an unnamed file into each folder, and returns `None` if that finishes within `timeout`. A write
    /// that fails counts as finished, because the disk has responded.
    pub(crate) fn detect(folders: Vec<PathBuf>, sync_set: SyncSet, timeout: Duration) -> Option<Self> {
        let (sender, write_finished) = channel();
        std::thread::spawn(move || {
            for folder in folders {
                let file =
                    File::options().write(true).mode(0o600).custom_flags(nix::libc::O_TMPFILE).open(folder);
                drop(file.and_then(|mut file| file.write_all(b"x").and_then(|()| file.sync_data())));
            }
            drop(sender);
        });

        if write_finished.recv_timeout(timeout) == Err(RecvTimeoutError::Timeout) {
            Some(Self { write_finished, sync_set })
        } else {
            None
        }
    }

    /// Answers the agent until the disk responds, and returns the events that were deferred in the meantime.
    ///
    /// SAFE-1: a demotion can be confirmed at once, because every database process has been sent SIGKILL. A
    /// process that is still blocked on the disk will never acknowledge a write.
    pub(crate) fn wait(
        self,
        agent: &AgentLink,
        events: &Receiver<AgentEvent>,
        mut on_new_agent: impl FnMut(),
    ) -> VecDeque<AgentEvent> {
        let problem = Some(HUNG_DISK_MESSAGE.to_owned());
        let details = ReplicaDetails {
            activity: "is waiting for its disk".to_owned(),
            problem: problem.clone(),
            takeover_obstacle: problem,
            version: Some(VERSION.to_owned()),
            ..ReplicaDetails::default()
        };
        let send_status = || {
            agent.send(&ReplicaKeeperMessage::CommandStarted(KEEPALIVE_COMMAND_NUMBER));
            agent.send(&ReplicaKeeperMessage::Details(Box::new(details.clone())));
            // Report the replica as partial, so that this host does not start the workload and a new primary
            // does not wait for it. The state that is stored on the disk stays unchanged.
            agent.report(ReplicaReport::FoundOnDisk {
                state: ReplicaState::Partial,
                sync_set: self.sync_set.clone(),
            });
            Instant::now() + KEEPALIVE_INTERVAL
        };
        let answer = |number, result| {
            agent.send(&ReplicaKeeperMessage::CommandStarted(number));
            agent.send(&ReplicaKeeperMessage::CommandDone(number, result));
        };

        let mut next_status_at = send_status();
        let mut deferred = VecDeque::new();
        agent.send(&ReplicaKeeperMessage::StoppedUnexpectedly);
        while self.write_finished.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
            match events.recv_timeout(POLL_INTERVAL) {
                // A new agent sends its settings and orders again, so the deferred ones are dropped.
                Ok(AgentEvent::Connected(stream)) => {
                    agent.connect(stream);
                    on_new_agent();
                    next_status_at = send_status();
                    deferred.clear();
                }
                Ok(AgentEvent::Command(ReplicaKeeperCommand::Demote(number))) => answer(number, Ok(())),
                Ok(AgentEvent::Command(ReplicaKeeperCommand::Promote(number))) => {
                    answer(number, Err(HUNG_DISK_MESSAGE.to_owned()))
                }
                Ok(AgentEvent::Command(command)) => {
                    // SAFE-12: the queue stays bounded, because a command supersedes earlier ones of its
                    // kind.
                    deferred.retain(
                        |old| !matches!(old, AgentEvent::Command(old) if command_kind(old) == command_kind(&command)),
                    );
                    deferred.push_back(AgentEvent::Command(command));
                }
                Err(RecvTimeoutError::Timeout) if Instant::now() >= next_status_at => {
                    next_status_at = send_status()
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        deferred
    }
}

/// Returns a value that is equal for two commands of the same kind. Each type of order is its own kind.
fn command_kind(command: &ReplicaKeeperCommand) -> impl PartialEq + use<> {
    let order_kind =
        if let ReplicaKeeperCommand::Order(order) = command { Some(discriminant(order)) } else { None };
    (discriminant(command), order_kind)
}
