//! The journals of the other hosts. The agents read them for each other, if the journal of this host does not say why.

use std::path::Path;

use palisade_journal::Line;
use palisade_journal::incident::story::Story;
use palisade_journal::incident::{Account, Cause, Names, merge};

use super::{About, Records, find, page};
use crate::command::Failure;
use crate::socket;

/// The most records of another journal that are looked at, the newest: some weeks of a quiet cluster. An answer has at most 500.
const RECORDS_MAX: usize = 4_000;
/// A host that has said nothing for longer is not asked.
const HEARD_MS: u64 = 5_000;

/// Whether the account says why. If not, the journal of another host may.
fn is_told(account: &Result<Account, Failure>) -> bool {
    account.as_ref().is_ok_and(|account| !account.is_open)
}

fn is_nothing(account: &Result<Account, Failure>) -> bool {
    account.as_ref().map_or(true, |account| account.cause == Cause::Nothing)
}

/// Whether this account says more than the own one. That a host was not fenced does not say why it started again.
fn explains(own: &Result<Account, Failure>, account: &Result<Account, Failure>) -> bool {
    let is =
        |account: &Result<Account, Failure>, cause| account.as_ref().is_ok_and(|told| told.cause == cause);
    !(is(own, Cause::EndedUnsaid) && is(account, Cause::NotFenced))
}

/// Adds the journals of other hosts to the records of this one, until they say why. If they do not either, returns the account of this
/// host, or else the first one that tells something.
pub(super) fn complete(
    socket: &Path,
    mut records: Records,
    names: &Names,
    about: &About<'_>,
) -> (Records, Result<Account, Failure>) {
    let mut own = find(&records, names, about);
    if is_told(&own) {
        return (records, own);
    }
    let mut journals = vec![records.moments.iter().map(|moment| moment.entry.clone()).collect::<Vec<Line>>()];
    let mut left_out = records.left_out;
    for host in hosts(socket) {
        match read(socket, &host) {
            Ok(story) => {
                journals.push(story.entries);
                left_out += story.left_out;
            }
            Err(failure) => {
                eprintln!("{}", page::not_asked(&host, about.name(), &failure.message));
                continue;
            }
        }
        let all = Records { moments: merge(journals.clone()), left_out };
        let account = find(&all, names, about);
        if is_told(&account) && explains(&own, &account) {
            return (all, account);
        }
        if is_nothing(&own) && !is_nothing(&account) {
            (records, own) = (all, account);
        }
    }
    (records, own)
}

/// The hosts that can be asked. The coordinator decides most, so it is the first.
fn hosts(socket: &Path) -> Vec<String> {
    // Without an agent, this host asks nobody, and tells what its own journal says.
    let Ok(status) = socket::status(socket) else { return Vec::new() };
    let reached = status.hosts.iter().filter(|host| host.heard_ms.is_some_and(|ms| ms < HEARD_MS));
    let mut hosts: Vec<String> =
        reached.map(|host| host.name.clone()).filter(|name| *name != status.host).collect();
    hosts.sort_by_key(|name| Some(name) != status.coordinator.as_ref());
    hosts
}

/// The newest records of the journal of `host`.
fn read(socket: &Path, host: &str) -> Result<Story, Failure> {
    let mut newest = Story::default();
    loop {
        let before = newest.entries.first().map_or_else(String::new, |line| format!("&before={}", line.n));
        let answer = socket::ask(socket, &format!("/v1/why?at={host}{before}"), None)?;
        let Story { mut entries, left_out } =
            serde_json::from_slice(&answer.body).map_err(Failure::unreadable)?;
        let done = entries.is_empty() || left_out == 0;
        entries.append(&mut newest.entries);
        newest = Story { entries, left_out };
        if done || newest.entries.len() >= RECORDS_MAX {
            return Ok(newest);
        }
    }
}
