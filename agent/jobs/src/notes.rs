//! The notes that every member keeps: how one is read, changed and passed on.
//!
//! A change reads the note from all members, and offers the next version to the coordinator. Of two changes of one version, the coordinator
//! takes one, and the other one begins anew. The other members then get the version. A host that was away fetches what it has missed.

use std::time::{Duration, Instant};

use palisade_client::notes::{NOTES, Note, NoteHead, NoteWrite};
use palisade_client::status::HostState;
use palisade_client::{Outcome, Status};
use palisade_core::record;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::agent::{self, status};
use crate::job::RunsHere;
use crate::time::now_ms;

/// A change with a quorum raises the version by this much, and one without by 1. So after a split, the side that had the quorum wins.
const WITH_QUORUM: u64 = 1000;
/// How long a change is tried. The agent waits a little longer for the answer to an order.
const PATIENCE: Duration = Duration::from_secs(6);
const PAUSE: Duration = Duration::from_millis(100);
/// The agent's answers: it has no such note, and it has a newer version.
const MISSING: u16 = 410;
const OUTDATED: u16 = 409;

/// The content of a note.
pub(crate) trait Content: Serialize + DeserializeOwned {
    /// The state, the summary, the host that works on it, and the alarm.
    fn head(&self) -> NoteHead;
}

/// Which hosts a change needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    /// Only this one. The change reaches the members that answer.
    Nothing,
    /// A quorum, and the answer of every member about its version.
    Quorum,
    /// The same, and every member has the change on its disk before this returns.
    EveryDisk,
}

/// The new content of a note, and what the journals of all members say about the change.
pub(crate) struct Change<T> {
    pub(crate) content: T,
    pub(crate) record: Option<record::Job>,
}

impl<T> Change<T> {
    pub(crate) fn silent(content: T) -> Self {
        Self { content, record: None }
    }

    pub(crate) fn told(content: T, text: String) -> Self {
        Self { content, record: Some(record::Job { text, ..record::Job::default() }) }
    }
}

/// Why a note was not changed.
#[derive(Debug)]
pub(crate) enum Unchanged {
    /// The change itself has said no.
    Refused(String),
    /// A host did not answer. A later attempt may succeed.
    Unreachable(String),
}

impl From<Unchanged> for String {
    fn from(unchanged: Unchanged) -> Self {
        let (Unchanged::Refused(why) | Unchanged::Unreachable(why)) = unchanged;
        why
    }
}

/// The heads of all notes of this host.
///
/// # Errors
/// The agent does not answer.
pub fn heads() -> Result<Vec<NoteHead>, String> {
    agent::get(NOTES)
}

/// The content of this host's note.
///
/// # Errors
/// The agent does not answer.
pub fn read<T: DeserializeOwned>(name: &str) -> Result<Option<T>, String> {
    Ok(fetch(&format!("{NOTES}/{name}"))?.map(|note| note.content))
}

/// The content of the newest version that a member has. Members that do not answer are left out.
pub(crate) fn newest<T: DeserializeOwned>(name: &str) -> Result<Option<T>, String> {
    let status = status()?;
    let others = members(&status).filter(|host| **host != status.host);
    let theirs = others.filter_map(|host| fetch::<T>(&format!("{NOTES}/{name}?at={host}")).ok().flatten());
    let newer =
        |known: Note<T>, other: Note<T>| if other.head.is_newer_than(&known.head) { other } else { known };
    Ok(fetch(&format!("{NOTES}/{name}"))?.into_iter().chain(theirs).reduce(newer).map(|note| note.content))
}

fn fetch<T: DeserializeOwned>(route: &str) -> Result<Option<Note<T>>, String> {
    let answer = agent::ask(route, None)?;
    if answer.status == MISSING { Ok(None) } else { agent::parsed(&answer).map(Some) }
}

/// False: the host has a newer version.
fn store<T: Serialize>(host: &str, write: &NoteWrite<T>) -> Result<bool, String> {
    let body = serde_json::to_vec(write).map_err(|error| error.to_string())?;
    let answer = agent::ask(&format!("{NOTES}/{}?at={host}", write.note.head.name), Some(&body))?;
    if answer.status == OUTDATED { Ok(false) } else { agent::parsed::<Outcome>(&answer).map(|_| true) }
}

/// The other members, and this host last.
fn members(status: &Status) -> impl Iterator<Item = &String> {
    status.view.iter().filter(|host| **host != status.host).chain([&status.host])
}

/// Changes a note, and returns its new content. `change` gets the newest content, and is called again if another change came first.
pub(crate) fn change<T: Content>(
    name: &str,
    needs: Needs,
    mut change: impl FnMut(Option<T>, &Status) -> Result<Change<T>, String>,
) -> Result<T, Unchanged> {
    let latest = Instant::now() + PATIENCE;
    let write = loop {
        match offer(name, needs, &mut change) {
            Err(Unchanged::Unreachable(_)) if Instant::now() < latest => std::thread::park_timeout(PAUSE),
            offered => break NoteWrite { is_exclusive: false, ..offered? },
        }
    };
    let mut reached: Vec<String> = Vec::new();
    // A member that does not answer is fenced or comes back, so this ends.
    loop {
        let status = status().ok().filter(|status| status.quorate || needs != Needs::EveryDisk);
        let mut is_complete = status.is_some();
        for host in status.iter().flat_map(members).filter(|host| !reached.contains(host)).collect::<Vec<_>>()
        {
            match store(host, &write) {
                Ok(_) => reached.push(host.clone()),
                Err(why) => {
                    eprintln!("palisade-jobs: {host} has not taken the note {name}: {why}");
                    is_complete = false;
                }
            }
        }
        if is_complete || needs != Needs::EveryDisk {
            return Ok(write.note.content);
        }
        std::thread::park_timeout(PAUSE * 10);
    }
}

/// One attempt, up to the host that decides between two changes.
fn offer<T: Content>(
    name: &str,
    needs: Needs,
    change: &mut impl FnMut(Option<T>, &Status) -> Result<Change<T>, String>,
) -> Result<NoteWrite<T>, Unchanged> {
    let status = status().map_err(Unchanged::Unreachable)?;
    if needs != Needs::Nothing && !status.quorate {
        return Err(Unchanged::Unreachable("this host has no quorum".to_owned()));
    }
    let (mut newest, mut judge) = (None::<Note<T>>, status.coordinator.as_ref().unwrap_or(&status.host));
    for host in members(&status) {
        match fetch::<T>(&format!("{NOTES}/{name}?at={host}")) {
            Ok(Some(note)) if newest.as_ref().is_none_or(|known| note.head.is_newer_than(&known.head)) => {
                newest = Some(note)
            }
            Ok(_) => {}
            Err(why) if needs != Needs::Nothing || *host == status.host => {
                return Err(Unchanged::Unreachable(format!("{host}: {why}")));
            }
            Err(_) if host == judge => judge = &status.host,
            Err(_) => {}
        }
    }
    let version = newest.as_ref().map_or(0, |note| note.head.version).saturating_add(if status.quorate {
        WITH_QUORUM
    } else {
        1
    });
    let Change { content, record } =
        change(newest.map(|note| note.content), &status).map_err(Unchanged::Refused)?;
    let head = NoteHead {
        name: name.to_owned(),
        version,
        by: status.host.clone(),
        time_ms: now_ms(),
        ..content.head()
    };
    let record = record.map(|record| record::Job { note: name.to_owned(), ..record });
    let write = NoteWrite { note: Note { head, content }, is_exclusive: true, record };
    // Without an answer, the judge may have taken the change. If it is made a second time, it must find that out by itself.
    match store(judge, &write) {
        Ok(true) => Ok(write),
        Ok(false) => Err(Unchanged::Unreachable(format!("other hosts keep changing the note {name}"))),
        Err(why) => Err(Unchanged::Unreachable(format!("{judge}: {why}"))),
    }
}

/// Fetches the notes of which another member has a newer version. False: a member has not answered.
pub(crate) fn catch_up(status: &Status) -> bool {
    let from = |host: &String| -> Result<(), String> {
        let (own, theirs) = (heads()?, agent::get::<Vec<NoteHead>>(&format!("{NOTES}?at={host}"))?);
        let is_news =
            |head: &&NoteHead| own.iter().all(|known| known.name != head.name || head.is_newer_than(known));
        for head in theirs.iter().filter(is_news) {
            if let Some(note) = fetch::<Value>(&format!("{NOTES}/{}?at={host}", head.name))? {
                store(&status.host, &NoteWrite { note, is_exclusive: false, record: None })?;
            }
        }
        Ok(())
    };
    members(status).filter(|host| **host != status.host).filter(|host| from(host).is_err()).count() == 0
}

/// Whether no process of a host can work on a note any more: it is proven dead, or has left the cluster.
pub(crate) fn is_gone(host: &str, status: &Status) -> bool {
    status
        .host_named(host)
        .is_none_or(|host| host.is_out() || matches!(host.state, HostState::Unheard | HostState::Joining))
}

/// For the job that works on a note. If the note's host is gone, the coordinator goes on.
pub(crate) fn where_it_runs(head: Option<&NoteHead>, status: &Status) -> RunsHere {
    let is_coordinator = status.coordinator.as_ref() == Some(&status.host);
    match head.and_then(|head| head.runs_on.as_ref()) {
        None => RunsHere::No("it has ended, or waits for an operator".to_owned()),
        Some(_) if !status.quorate => RunsHere::Unknown,
        Some(host) if *host == status.host || (is_coordinator && is_gone(host, status)) => RunsHere::Yes,
        Some(host) => RunsHere::No(format!("host {host} works on it")),
    }
}
