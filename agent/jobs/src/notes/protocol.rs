//! The rules by which hosts change a note (ARCHITECTURE.md, "How the hosts agree on a run").
//!
//! This module only decides. It has no clock, socket or file: each request goes through [`NoteTransport`]. The functions are `async` only so that a
//! test can interleave the requests of several hosts.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::notes::{Note, NoteHead, NoteWrite};
use palisade_client::status::HostState;
use palisade_core::record;

use super::{NoteChange, NoteContent, NoteError, RequiredHosts};

/// A change with a quorum raises the version by this much, and one without by 1. So after a split, the side that had the quorum wins.
const QUORUM_VERSION_STEP: u64 = 1000;
/// How long a change is tried. The agent waits a little longer for the answer to an order.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Between two rounds of a change that waits for a host.
const ROUND_DELAY: Duration = Duration::from_secs(1);

/// The agents of a cluster, as one host reaches them. After an error, a request may have been carried out, or may still be.
pub(crate) trait NoteTransport<T> {
    /// The status of this host.
    async fn status(&self) -> Result<Status, String>;
    async fn heads(&self, host: &str) -> Result<Vec<NoteHead>, String>;
    /// [`NoteError::Refused`]: a later release has written the note.
    async fn fetch(&self, host: &str, name: &str) -> Result<Option<Note<T>>, NoteError>;
    /// False: another version stays.
    async fn store(&self, host: &str, write: &NoteWrite<T>) -> Result<bool, String>;
    async fn pause(&self, time: Duration);
    /// Since any fixed moment.
    fn elapsed(&self) -> Duration;
    /// Since 1970, in ms.
    fn unix_ms(&self) -> u64;
}

/// A new version, and the one from which it was made.
struct Offer<T> {
    write: NoteWrite<T>,
    base: Option<NoteHead>,
    waits_for_suspects: bool,
}

/// What the members have of a note.
struct Reading<T> {
    status: Status,
    newest: Option<Note<T>>,
    /// The members that have answered, and lack the newest version.
    behind: Vec<String>,
    /// The host that decides between two changes of one version.
    judge: String,
}

/// Changes a note, and returns its new content. `change` gets the newest content, and is called again if another change came first.
pub(crate) async fn update<T: NoteContent>(
    hosts: &impl NoteTransport<T>,
    name: &str,
    needs: RequiredHosts,
    mut change: impl FnMut(Option<T>, &Status) -> Result<NoteChange<T>, String>,
) -> Result<T, NoteError> {
    let (deadline, mut unanswered) = (hosts.elapsed() + CHANGE_TIMEOUT, None);
    let mut taken = loop {
        match offer(hosts, name, needs, &mut unanswered, &mut change).await {
            Err(NoteError::Unreachable(_)) if hosts.elapsed() < deadline => hosts.pause(RETRY_DELAY).await,
            Err(NoteError::Unreachable(why)) if unanswered.is_some() => {
                return Err(NoteError::Unreachable(in_doubt(&why)));
            }
            offered => break offered?,
        }
    };
    if needs == RequiredHosts::AllMembersPersisted {
        // A host that does not answer is fenced or comes back, so this ends.
        while !is_on_every_disk(hosts, &taken).await? {
            hosts.pause(ROUND_DELAY).await;
        }
    } else if let Ok(status) = hosts.status().await {
        taken.write.requires_higher_version = false;
        for host in members_local_last(&status) {
            // A member that misses this version fetches it later.
            drop(hosts.store(host, &taken.write).await);
        }
    }
    Ok(taken.write.note.content)
}

/// One attempt, up to the judge. `unanswered` keeps an offer that the judge may have taken.
async fn offer<T: NoteContent>(
    hosts: &impl NoteTransport<T>,
    name: &str,
    needs: RequiredHosts,
    unanswered: &mut Option<Offer<T>>,
    change: &mut impl FnMut(Option<T>, &Status) -> Result<NoteChange<T>, String>,
) -> Result<Offer<T>, NoteError> {
    let Reading { status, newest, behind, judge } = read(hosts, name, needs).await?;
    let base = newest.as_ref().map(|note| note.head.clone());
    // Rule 3: an offer is repeated as it is. A second offer could apply the change to its own result.
    let (offer, is_repeated) = match unanswered.take() {
        Some(offer) if is_version(base.as_ref(), &offer.write.note.head) => return Ok(offer),
        Some(offer) if offer.base == base => (offer, true),
        Some(_) if needs != RequiredHosts::LocalOnly => {
            return Err(NoteError::Refused(in_doubt(&format!(
                "the coordinator did not answer, and the note {name} has changed since"
            ))));
        }
        Some(_) | None => {
            let content = newest.as_ref().map(|note| note.content.clone());
            let changed = change(content, &status).map_err(NoteError::Refused)?;
            (next(name, base, changed, &status, hosts.unix_ms()), false)
        }
    };
    // Rule 4: so a lost host is at most one such version ahead, and cannot set a run back when it returns.
    let gives_work = needs == RequiredHosts::Quorum && offer.write.note.head.runs_on.is_some();
    if let Some(note) =
        newest.filter(|_| (gives_work || needs == RequiredHosts::AllMembersPersisted) && !is_repeated)
    {
        let write = NoteWrite { note, requires_higher_version: false, journal_record: None };
        for host in &behind {
            hosts.store(host, &write).await.map_err(|why| unreachable(host, &why))?;
        }
    }
    let (may_be_taken, why) = match hosts.store(&judge, &offer.write).await {
        Ok(true) => return Ok(offer),
        Ok(false) => {
            (is_repeated, NoteError::Unreachable(format!("other hosts keep changing the note {name}")))
        }
        Err(why) => (true, unreachable(&judge, &why)),
    };
    *unanswered = may_be_taken.then_some(offer);
    Err(why)
}

/// Rule 1: asks every member for its version.
async fn read<T>(
    hosts: &impl NoteTransport<T>,
    name: &str,
    needs: RequiredHosts,
) -> Result<Reading<T>, NoteError> {
    let mut status = hosts.status().await.map_err(NoteError::Unreachable)?;
    if needs != RequiredHosts::LocalOnly && !status.quorate {
        return Err(NoteError::Unreachable("this host has no quorum".to_owned()));
    }
    let mut judge = status.coordinator.as_ref().unwrap_or(&status.host).clone();
    let (mut newest, mut heads) = (None::<Note<T>>, Vec::new());
    for host in members_local_last(&status) {
        match hosts.fetch(host, name).await {
            Ok(note) => {
                heads.push((host.clone(), note.as_ref().map(|note| note.head.clone())));
                newest = newer_note(newest, note);
            }
            Err(NoteError::Unreachable(why)) if needs != RequiredHosts::LocalOnly || *host == status.host => {
                return Err(unreachable(host, &why));
            }
            Err(NoteError::Unreachable(_)) if *host == judge => judge.clone_from(&status.host),
            Err(NoteError::Unreachable(_)) => {}
            Err(refused @ NoteError::Refused(_)) => return Err(refused),
        }
    }
    if needs != RequiredHosts::LocalOnly {
        // A host that was gone before the reading may have returned, and may have written the version that was read.
        let after = hosts.status().await.map_err(NoteError::Unreachable)?;
        if !after.quorate || !member_incarnations(&after).eq(member_incarnations(&status)) {
            return Err(NoteError::Unreachable("the members of the cluster are changing".to_owned()));
        }
        status = after;
    }
    heads.retain(|(_, head)| newest.as_ref().is_some_and(|note| !is_version(head.as_ref(), &note.head)));
    Ok(Reading { status, newest, behind: heads.into_iter().map(|(host, _)| host).collect(), judge })
}

/// Rule 2: the next version, which the judge takes only if it has no version with this number.
fn next<T: NoteContent>(
    name: &str,
    base: Option<NoteHead>,
    change: NoteChange<T>,
    status: &Status,
    time_ms: u64,
) -> Offer<T> {
    let NoteChange {
        content,
        journal_record: record,
        waits_for_unreachable: waits_for_suspects,
        overrides_absent_hosts: outranks_absent,
    } = change;
    let rise = if status.quorate { QUORUM_VERSION_STEP } else { 1 };
    let version = base.as_ref().map_or(0, |head| head.version).saturating_add(rise);
    // Rule 7: no change takes less than a millisecond, so this is above all versions that were made before.
    let version = version.max(if outranks_absent { time_ms.saturating_mul(QUORUM_VERSION_STEP) } else { 0 });
    let head = NoteHead {
        name: name.to_owned(),
        version,
        written_by: status.host.clone(),
        time_ms,
        ..content.head()
    };
    let record = record.map(|record| record::Job { note_name: name.to_owned(), ..record });
    Offer {
        write: NoteWrite {
            note: Note { head, content },
            requires_higher_version: true,
            journal_record: record,
        },
        base,
        waits_for_suspects,
    }
}

/// Rule 5: one round in which every host has to have exactly this version. False: a host did not answer.
async fn is_on_every_disk<T>(hosts: &impl NoteTransport<T>, offer: &Offer<T>) -> Result<bool, NoteError> {
    let Some(status) = hosts.status().await.ok().filter(|status| status.quorate) else { return Ok(false) };
    // An isolated host never becomes a member again in this life.
    let suspects = status.hosts.iter().filter(|host| {
        offer.waits_for_suspects
            && !status.view.contains(&host.name)
            && !is_host_dead_or_departed(&host.name, &status)
            && host.state != HostState::Isolated
    });
    let (head, mut is_complete, mut is_replaced) = (&offer.write.note.head, true, false);
    for host in suspects.map(|host| &host.name).chain(members_local_last(&status)) {
        match hosts.store(host, &offer.write).await {
            Ok(true) => {}
            Ok(false) => match hosts.fetch(host, &head.name).await {
                Ok(note) => is_replaced |= !is_version(note.as_ref().map(|note| &note.head), head),
                Err(NoteError::Refused(_)) => is_replaced = true,
                Err(NoteError::Unreachable(_)) => is_complete = false,
            },
            Err(_) => is_complete = false,
        }
    }
    if is_replaced {
        return Err(NoteError::Refused(format!(
            "an operator or another host has changed the note {}",
            head.name
        )));
    }
    Ok(is_complete)
}

/// Rule 6: fetches the notes of which another member has a newer version. False: a note could not be fetched.
pub(crate) async fn fetch_newer_notes<T>(hosts: &impl NoteTransport<T>, status: &Status) -> bool {
    let mut is_complete = true;
    for host in members_local_last(status).filter(|host| **host != status.host) {
        let (Ok(own), Ok(theirs)) = (hosts.heads(&status.host).await, hosts.heads(host).await) else {
            is_complete = false;
            continue;
        };
        let is_news =
            |head: &&NoteHead| own.iter().all(|known| known.name != head.name || head.is_newer_than(known));
        for head in theirs.iter().filter(is_news) {
            is_complete &= match hosts.fetch(host, &head.name).await {
                Ok(Some(note)) => hosts
                    .store(
                        &status.host,
                        &NoteWrite { note, requires_higher_version: false, journal_record: None },
                    )
                    .await
                    .is_ok(),
                Ok(None) => true,
                Err(_) => false,
            };
        }
    }
    is_complete
}

/// Whether no process of a host can work on a note any more: it is proven dead, or has left the cluster.
pub(crate) fn is_host_dead_or_departed(host: &str, status: &Status) -> bool {
    status.host_named(host).is_none_or(|host| {
        host.is_out_of_cluster() || matches!(host.state, HostState::Unheard | HostState::Joining)
    })
}

/// Each member with its life.
pub(crate) fn member_incarnations(status: &Status) -> impl Iterator<Item = (&String, &String)> {
    status.view.iter().filter_map(|host| Some((host, status.host_named(host)?.incarnation.as_ref()?)))
}

/// The other members, and this host last.
pub(super) fn members_local_last(status: &Status) -> impl Iterator<Item = &String> {
    status.view.iter().filter(|host| **host != status.host).chain([&status.host])
}

pub(super) fn newer_note<T>(one: Option<Note<T>>, other: Option<Note<T>>) -> Option<Note<T>> {
    one.into_iter()
        .chain(other)
        .reduce(|one, other| if other.head.is_newer_than(&one.head) { other } else { one })
}

/// Two programs on one host can make versions with the same number. An agent of another release may drop other fields of a head.
fn is_version(found: Option<&NoteHead>, head: &NoteHead) -> bool {
    found.is_some_and(|found| {
        (found.version, &found.written_by, found.time_ms) == (head.version, &head.written_by, head.time_ms)
    })
}

fn unreachable(host: &str, why: &str) -> NoteError {
    NoteError::Unreachable(format!("{host}: {why}"))
}

fn in_doubt(why: &str) -> String {
    format!("{why}. The change may have been made, so look at `palisade status` before you repeat it")
}

#[cfg(test)]
mod tests;
