//! The connection to the agent. A new connection replaces the last one, as a restarted agent makes it.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use palisade_client::replication::{ReplicaKeeperCommand, ReplicaKeeperMessage};
use palisade_core::action::ReplicaReport;
use palisade_core::status::ReplicaStatus;
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::sync::lock;

/// An agent that does not read for so long is gone.
const WRITE_LIMIT: Duration = Duration::from_secs(2);

/// Something that the agent has done.
pub(crate) enum AgentEvent {
    /// It may be another process than before. Reports go to it only after [`AgentLink::connect`], so it gets none about an order of the last one.
    Connected(UnixStream),
    Command(ReplicaKeeperCommand),
}

/// The agent's end of the last connection.
#[derive(Clone, Default)]
pub(crate) struct AgentLink {
    stream: Arc<Mutex<Option<UnixStream>>>,
    /// The answer to [`AgentLink::request_peer_statuses`]. It is not an event, because a promotion waits for it.
    others: Arc<Mutex<Option<Vec<ReplicaStatus>>>>,
}

impl AgentLink {
    pub(crate) fn connect(&self, stream: UnixStream) {
        *lock(&self.stream) = Some(stream);
    }

    /// What a lost agent misses, the next one learns from [`crate::keeper::ReplicaStore::configure`].
    pub(crate) fn send(&self, message: &ReplicaKeeperMessage) {
        let Ok(mut line) = serde_json::to_vec(message) else { return };
        line.push(b'\n');
        let mut stream = lock(&self.stream);
        stream.take_if(|stream| stream.write_all(&line).is_err());
    }

    /// Has the other hosts asked about their copies, and forgets an earlier answer.
    pub(crate) fn request_peer_statuses(&self) {
        self.take_peer_statuses();
        self.send(&ReplicaKeeperMessage::AskOthers);
    }

    pub(crate) fn take_peer_statuses(&self) -> Option<Vec<ReplicaStatus>> {
        lock(&self.others).take()
    }

    pub(crate) fn report(&self, report: ReplicaReport) {
        self.send(&ReplicaKeeperMessage::Report(report));
    }
}

/// Makes a socket that only root can open.
pub(crate) fn bind(path: &Path) -> Result<UnixListener, String> {
    if UnixStream::connect(path).is_ok() {
        return Err(format!("{}: another program already keeps this replica", path.display()));
    }
    drop(DatalessFile.remove(path));
    let bind = || -> std::io::Result<UnixListener> {
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
        Ok(listener)
    };
    bind().map_err(|error| format!("{}: {error}", path.display()))
}

/// Removes a socket. The thread that waits at it gets a last connection, so that it can end.
pub(crate) fn unbind(path: &Path) {
    drop(UnixStream::connect(path));
    drop(DatalessFile.remove(path));
}

/// Accepts agents at this socket, until nobody takes the events any more.
pub(crate) fn listen(path: &Path, events: Sender<AgentEvent>) -> Result<AgentLink, String> {
    let (listener, agent) = (bind(path)?, AgentLink::default());
    let of_thread = agent.clone();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let Ok(reader) = stream.try_clone() else { continue };
            drop(stream.set_write_timeout(Some(WRITE_LIMIT)));
            if events.send(AgentEvent::Connected(stream)).is_err() {
                return;
            }
            // One agent at a time: the next connection is accepted when this one has ended.
            read(reader, &events, &of_thread);
        }
    });
    Ok(agent)
}

fn read(stream: UnixStream, events: &Sender<AgentEvent>, agent: &AgentLink) {
    for line in BufReader::new(stream).lines() {
        let Ok(line) = line else { return };
        match serde_json::from_str::<ReplicaKeeperCommand>(&line) {
            Ok(ReplicaKeeperCommand::OtherReplicas(others)) => {
                *lock(&agent.others) = Some(others);
            }
            Ok(command) => {
                if events.send(AgentEvent::Command(command)).is_err() {
                    return;
                }
            }
            Err(error) => eprintln!("the agent has sent a message that this program does not know: {error}"),
        }
    }
}
