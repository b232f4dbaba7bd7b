//! Reads and changes *notes*: small versioned documents of which every member keeps a copy on disk.
//!
//! Notes let another host continue a plan, drill or notification after a host is lost. A note's *head* has
//! its version and a summary, which is all that the agent interprets. `protocol` has the replication rules.
//! This module sends its requests to the local agent, which forwards those for other hosts.

pub(crate) mod protocol;

use std::marker::PhantomData;
use std::path::Path;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use palisade_client::notes::{Note, NoteHead, NoteWrite};
use palisade_client::routes::{self, AgentError};
use palisade_client::{AGENT_SOCKET, Status};
use palisade_core::record;
use palisade_os::wait;
use protocol::{NoteTransport, members_local_last, newer_note};
pub(crate) use protocol::{is_host_outside_cluster, member_incarnations};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::agent::{self, status};
use crate::job::JobAssignment;
use crate::time::now_ms;

/// The content of a note.
pub(crate) trait NoteContent: Clone + Serialize + DeserializeOwned {
    /// Returns the note's head with its state, summary and alarm, and the host that is working on the note.
    /// The protocol fills in the other fields.
    fn head(&self) -> NoteHead;
}

/// The hosts that must take part for a change to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequiredHosts {
    /// Only this host. The change is also sent to the members that answer.
    LocalOnly,
    /// A quorum, and every member must report its current version.
    Quorum,
    /// A quorum, and the call returns only when every member has the change on disk.
    AllMembersPersisted,
}

/// The new content of a note, with an optional record for the journals of all members.
pub(crate) struct NoteChange<T> {
    pub(crate) content: T,
    pub(crate) journal_record: Option<record::Job>,
    /// Whether unreachable hosts have to store the change too, unless they are known to be dead or to have
    /// left. Only used with [`RequiredHosts::AllMembersPersisted`].
    pub(crate) waits_for_unreachable: bool,
    /// Whether the change must win over the copies on absent hosts, however many changes those hosts have
    /// made on their own.
    pub(crate) overrides_absent_hosts: bool,
}

impl<T> NoteChange<T> {
    pub(crate) fn unjournaled(content: T) -> Self {
        Self { content, journal_record: None, waits_for_unreachable: false, overrides_absent_hosts: false }
    }

    pub(crate) fn journaled(content: T, text: String) -> Self {
        Self {
            journal_record: Some(record::Job { text, ..record::Job::default() }),
            ..Self::unjournaled(content)
        }
    }
}

/// Why a note was not changed, or not read.
#[derive(Debug)]
pub(crate) enum NoteError {
    /// Retrying would not help: the caller's closure rejected the change, another change came first, or a
    /// later release wrote the note.
    Refused(String),
    /// A host did not answer. A later attempt may succeed.
    Unreachable(String),
}

impl From<NoteError> for String {
    fn from(error: NoteError) -> Self {
        let (NoteError::Refused(message) | NoteError::Unreachable(message)) = error;
        message
    }
}

/// Reads the heads of all notes on this host.
///
/// # Errors
/// The agent does not answer.
pub fn read_heads() -> Result<Vec<NoteHead>, String> {
    agent::send(&routes::note_heads())
}

/// Reads this host's copy of a note.
///
/// # Errors
/// The agent does not answer, or a later release has written the note.
pub fn read<T: DeserializeOwned>(name: &str) -> Result<Option<T>, String> {
    Ok(fetch(name, None)?.map(|note| note.content))
}

/// Reads the newest version of a note that any reachable member has.
pub(crate) fn read_newest<T: DeserializeOwned>(name: &str) -> Result<Option<T>, NoteError> {
    let status = status().map_err(NoteError::Unreachable)?;
    let mut newest = fetch(name, None)?;
    for host in members_local_last(&status).filter(|host| **host != status.host) {
        match fetch(name, Some(host)) {
            Ok(note) => newest = newer_note(newest, note),
            Err(NoteError::Unreachable(_)) => {}
            Err(refused @ NoteError::Refused(_)) => return Err(refused),
        }
    }
    Ok(newest.map(|note| note.content))
}

/// Changes a note, and returns its new content. `change` gets the newest content, and is called again if
/// another change came first.
pub(crate) fn update<T: NoteContent>(
    name: &str,
    required_hosts: RequiredHosts,
    change: impl FnMut(Option<T>, &Status) -> Result<NoteChange<T>, String>,
) -> Result<T, NoteError> {
    poll_once(protocol::update(&AgentTransport::new(), name, required_hosts, change))
}

/// Fetches the notes of which another member has a newer version. Returns `false` if any request failed.
pub(crate) fn fetch_newer_notes(status: &Status) -> bool {
    poll_once(protocol::fetch_newer_notes(&AgentTransport::<Value>::new(), status))
}

/// Assigns the job that works on a note to the host named in the note's head. If that host is gone, the
/// coordinator takes over.
pub(crate) fn assign_to_note_host(head: Option<&NoteHead>, status: &Status) -> JobAssignment {
    let Some(note_host) = head.and_then(|head| head.runs_on.as_ref()) else {
        return JobAssignment::NotAssigned("it has ended, or is waiting for an operator".to_owned());
    };
    if is_host_outside_cluster(&status.host, status) {
        return JobAssignment::NotAssigned("this host is not a member".to_owned());
    }
    if !status.quorate {
        return JobAssignment::Unknown;
    }

    let is_coordinator = status.coordinator.as_ref() == Some(&status.host);
    if *note_host == status.host || (is_coordinator && is_host_outside_cluster(note_host, status)) {
        JobAssignment::Assigned
    } else {
        JobAssignment::NotAssigned(format!("host {note_host} is working on it"))
    }
}

/// Sends requests about notes with content `T` to the real agents. Each request blocks until it is answered.
struct AgentTransport<T> {
    created_at: Instant,
    content: PhantomData<T>,
}

impl<T> AgentTransport<T> {
    fn new() -> Self {
        Self { created_at: Instant::now(), content: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> NoteTransport<T> for AgentTransport<T> {
    async fn status(&self) -> Result<Status, String> {
        status()
    }

    async fn heads(&self, host: &str) -> Result<Vec<NoteHead>, String> {
        agent::send(&routes::note_heads().for_host(host))
    }

    async fn fetch(&self, host: &str, name: &str) -> Result<Option<Note<T>>, NoteError> {
        fetch(name, Some(host))
    }

    async fn store(&self, host: &str, write: &NoteWrite<T>) -> Result<bool, String> {
        let name = &write.note.head.name;
        agent::send(&routes::store_note(write).for_host(host))
            .inspect_err(|error| eprintln!("palisade-jobs: {host} did not accept the note {name}: {error}"))
    }

    async fn pause(&self, time: Duration) {
        wait::pause(time);
    }

    fn elapsed(&self) -> Duration {
        self.created_at.elapsed()
    }

    fn unix_ms(&self) -> u64 {
        now_ms()
    }
}

/// Runs a future that uses [`AgentTransport`]. Such a future blocks instead of yielding, so the first poll
/// completes it.
fn poll_once<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    loop {
        if let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Fetches a note from `host`, or from this host if that is `None`.
fn fetch<T: DeserializeOwned>(name: &str, host: Option<&str>) -> Result<Option<Note<T>>, NoteError> {
    let request = routes::note(name);
    let request = if let Some(host) = host { request.for_host(host) } else { request };
    request.send(Path::new(AGENT_SOCKET)).map_err(|error| match error {
        AgentError::NewerFormat(newer) => NoteError::Refused(format!("the note {name}: {newer}")),
        other @ (AgentError::Unreachable(_)
        | AgentError::Refused { .. }
        | AgentError::Unreadable { .. }
        | AgentError::NotForwarded) => NoteError::Unreachable(agent::describe_error(&other)),
    })
}
