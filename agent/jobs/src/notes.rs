//! The notes that every member keeps: how one is read, changed and passed on.
//!
//! `protocol` has the rules. This module sends their requests to this host's agent, which passes on those for other hosts.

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
pub(crate) use protocol::{is_host_dead_or_departed, member_incarnations};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::agent::{self, status};
use crate::job::JobAssignment;
use crate::time::now_ms;

/// The content of a note.
pub(crate) trait NoteContent: Clone + Serialize + DeserializeOwned {
    /// The state, the summary, the host that works on it, and the alarm.
    fn head(&self) -> NoteHead;
}

/// Which hosts a change needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequiredHosts {
    /// Only this one. The change reaches the members that answer.
    LocalOnly,
    /// A quorum, and the answer of every member about its version.
    Quorum,
    /// A quorum, and every member has the change on its disk before this returns.
    AllMembersPersisted,
}

/// The new content of a note, and what the journals of all members say about the change.
pub(crate) struct NoteChange<T> {
    pub(crate) content: T,
    pub(crate) journal_record: Option<record::Job>,
    /// With [`RequiredHosts::AllMembersPersisted`]: an unreachable host has to get the change too, unless it is proven gone.
    pub(crate) waits_for_unreachable: bool,
    /// The change has to replace the versions of absent hosts, however many changes they have made alone.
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
    /// Another attempt would not help: the change itself has said no, another change has come first, or a later release has written the note.
    Refused(String),
    /// A host did not answer. A later attempt may succeed.
    Unreachable(String),
}

impl From<NoteError> for String {
    fn from(unchanged: NoteError) -> Self {
        let (NoteError::Refused(why) | NoteError::Unreachable(why)) = unchanged;
        why
    }
}

/// The heads of all notes of this host.
///
/// # Errors
/// The agent does not answer.
pub fn read_heads() -> Result<Vec<NoteHead>, String> {
    agent::send(&routes::note_heads())
}

/// The content of this host's note.
///
/// # Errors
/// The agent does not answer, or a later release has written the note.
pub fn read<T: DeserializeOwned>(name: &str) -> Result<Option<T>, String> {
    Ok(fetch(name, None)?.map(|note| note.content))
}

/// The content of the newest version that a member has. Members that do not answer are left out.
pub(crate) fn read_newest<T: DeserializeOwned>(name: &str) -> Result<Option<T>, NoteError> {
    let (status, mut newest) = (status().map_err(NoteError::Unreachable)?, fetch(name, None)?);
    for host in members_local_last(&status).filter(|host| **host != status.host) {
        match fetch(name, Some(host)) {
            Ok(note) => newest = newer_note(newest, note),
            Err(NoteError::Unreachable(_)) => {}
            Err(refused @ NoteError::Refused(_)) => return Err(refused),
        }
    }
    Ok(newest.map(|note| note.content))
}

/// Changes a note, and returns its new content. `change` gets the newest content, and is called again if another change came first.
pub(crate) fn update<T: NoteContent>(
    name: &str,
    needs: RequiredHosts,
    change: impl FnMut(Option<T>, &Status) -> Result<NoteChange<T>, String>,
) -> Result<T, NoteError> {
    poll_once(protocol::update(&Agents::new(), name, needs, change))
}

/// Fetches the notes of which another member has a newer version. False: a member has not answered.
pub(crate) fn fetch_newer_notes(status: &Status) -> bool {
    poll_once(protocol::fetch_newer_notes(&Agents::<Value>::new(), status))
}

/// For the job that works on a note. If the note's host is gone, the coordinator goes on.
pub(crate) fn assign_to_note_host(head: Option<&NoteHead>, status: &Status) -> JobAssignment {
    let is_coordinator = status.coordinator.as_ref() == Some(&status.host);
    match head.and_then(|head| head.runs_on.as_ref()) {
        None => JobAssignment::NotAssigned("it has ended, or waits for an operator".to_owned()),
        Some(_) if is_host_dead_or_departed(&status.host, status) => {
            JobAssignment::NotAssigned("this host is not a member".to_owned())
        }
        Some(_) if !status.quorate => JobAssignment::Unknown,
        Some(host) if *host == status.host || (is_coordinator && is_host_dead_or_departed(host, status)) => {
            JobAssignment::Assigned
        }
        Some(host) => JobAssignment::NotAssigned(format!("host {host} works on it")),
    }
}

/// The real agents, for notes with the content `T`. Each request blocks until it is answered.
struct Agents<T> {
    begun: Instant,
    content: PhantomData<T>,
}

impl<T> Agents<T> {
    fn new() -> Self {
        Self { begun: Instant::now(), content: PhantomData }
    }
}

impl<T: Serialize + DeserializeOwned> NoteTransport<T> for Agents<T> {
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
            .inspect_err(|why| eprintln!("palisade-jobs: {host} has not taken the note {name}: {why}"))
    }

    async fn pause(&self, time: Duration) {
        wait::pause(time);
    }

    fn elapsed(&self) -> Duration {
        self.begun.elapsed()
    }

    fn unix_ms(&self) -> u64 {
        now_ms()
    }
}

/// The result of work with [`Agents`], whose first poll returns it.
fn poll_once<T>(work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    loop {
        if let Poll::Ready(result) = work.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            return result;
        }
    }
}

/// Without a host: the note of this one.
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
