//! The protocol by which hosts change a note, which is a small versioned document that all members replicate.
//! The numbered rules are those of ARCHITECTURE.md, "How the hosts agree on a run".
//!
//! A host reads the note from every member, applies its change to the newest version, and sends the result as
//! an *offer* to the *arbiter*, which is normally the coordinator. The arbiter accepts only the first offer
//! with a given version number. The accepted version is then sent to all members.
//!
//! This module does no I/O of its own: every request goes through [`NoteTransport`]. The functions are
//! `async` only so that a test can interleave the requests of several hosts.

use std::time::Duration;

use palisade_client::Status;
use palisade_client::notes::{Note, NoteHead, NoteWrite};
use palisade_client::status::HostState;
use palisade_core::record;

use super::{NoteChange, NoteContent, NoteError, RequiredHosts};

/// A change with a quorum raises the version by this much, and one without by 1. So after a network
/// partition, the side that had the quorum wins.
const QUORUM_VERSION_STEP: u64 = 1000;
/// How long a change is retried. The agent waits a little longer than this for the answer to an order.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The pause between two attempts to get a change onto every disk.
const PERSIST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The agents of a cluster, as one host reaches them. After an error, a request may have been carried out, or
/// may still be.
pub(crate) trait NoteTransport<T> {
    /// The status of this host.
    async fn status(&self) -> Result<Status, String>;
    async fn heads(&self, host: &str) -> Result<Vec<NoteHead>, String>;
    /// Fails with [`NoteError::Refused`] if a later release has written the note.
    async fn fetch(&self, host: &str, name: &str) -> Result<Option<Note<T>>, NoteError>;
    /// Returns `false` if the host keeps another version instead.
    async fn store(&self, host: &str, write: &NoteWrite<T>) -> Result<bool, String>;
    async fn pause(&self, time: Duration);
    /// The monotonic time since an arbitrary fixed moment.
    fn elapsed(&self) -> Duration;
    fn unix_ms(&self) -> u64;
}

/// A proposed new version, with the head of the version from which it was made.
struct Offer<T> {
    write: NoteWrite<T>,
    base: Option<NoteHead>,
    waits_for_unreachable: bool,
}

/// The result of asking all members for their copies of a note.
struct MemberVersions<T> {
    status: Status,
    newest: Option<Note<T>>,
    /// The members that have answered, and lack the newest version.
    outdated_members: Vec<String>,
    /// The host that decides which of two competing offers is accepted.
    arbiter: String,
}

/// Changes a note, and returns its new content. `change` gets the newest content, and is called again if
/// another change came first.
pub(crate) async fn update<T: NoteContent>(
    transport: &impl NoteTransport<T>,
    name: &str,
    required_hosts: RequiredHosts,
    mut change: impl FnMut(Option<T>, &Status) -> Result<NoteChange<T>, String>,
) -> Result<T, NoteError> {
    let deadline = transport.elapsed() + CHANGE_TIMEOUT;
    let mut unanswered_offer = None;
    let mut accepted = loop {
        match try_offer(transport, name, required_hosts, &mut unanswered_offer, &mut change).await {
            Err(NoteError::Unreachable(_)) if transport.elapsed() < deadline => {
                transport.pause(RETRY_DELAY).await
            }
            Err(NoteError::Unreachable(error)) if unanswered_offer.is_some() => {
                return Err(NoteError::Unreachable(describe_unknown_outcome(&error)));
            }
            result => break result?,
        }
    };

    if required_hosts == RequiredHosts::AllMembersPersisted {
        // The loop ends, because a host that does not answer is either fenced or comes back.
        while !persist_on_all_hosts(transport, &accepted).await? {
            transport.pause(PERSIST_RETRY_DELAY).await;
        }
    } else if let Ok(status) = transport.status().await {
        accepted.write.requires_higher_version = false;
        for host in members_local_last(&status) {
            // A member that misses this version fetches it later.
            drop(transport.store(host, &accepted.write).await);
        }
    }
    Ok(accepted.write.note.content)
}

/// Makes one attempt to get a change accepted by the arbiter. `unanswered_offer` carries an offer that the
/// arbiter may have accepted over to the next attempt.
async fn try_offer<T: NoteContent>(
    transport: &impl NoteTransport<T>,
    name: &str,
    required_hosts: RequiredHosts,
    unanswered_offer: &mut Option<Offer<T>>,
    change: &mut impl FnMut(Option<T>, &Status) -> Result<NoteChange<T>, String>,
) -> Result<Offer<T>, NoteError> {
    let MemberVersions { status, newest, outdated_members, arbiter } =
        read_member_versions(transport, name, required_hosts).await?;
    let base = newest.as_ref().map(|note| note.head.clone());
    // Rule 3: an unanswered offer is repeated unchanged. The arbiter may have accepted it, in which case
    // building a new offer would apply the change twice.
    let (offer, is_repeated) = match unanswered_offer.take() {
        Some(offer) if is_same_version(base.as_ref(), &offer.write.note.head) => return Ok(offer),
        Some(offer) if offer.base == base => (offer, true),
        Some(_) if required_hosts != RequiredHosts::LocalOnly => {
            return Err(NoteError::Refused(describe_unknown_outcome(&format!(
                "the coordinator did not answer, and the note {name} has changed since"
            ))));
        }
        Some(_) | None => {
            let content = newest.as_ref().map(|note| note.content.clone());
            let changed = change(content, &status).map_err(NoteError::Refused)?;
            (new_offer(name, base, changed, &status, transport.unix_ms()), false)
        }
    };

    // Rule 4: before a new version assigns work to a host, all members get the previous version. A host that
    // is lost is then at most one such version ahead of the others, so its copy cannot undo their progress
    // when it returns.
    let assigns_work = required_hosts == RequiredHosts::Quorum && offer.write.note.head.runs_on.is_some();
    let needs_base_everywhere = assigns_work || required_hosts == RequiredHosts::AllMembersPersisted;
    if needs_base_everywhere
        && !is_repeated
        && let Some(note) = newest
    {
        let write = NoteWrite { note, requires_higher_version: false, journal_record: None };
        for host in &outdated_members {
            transport.store(host, &write).await.map_err(|error| unreachable_error(host, &error))?;
        }
    }

    match transport.store(&arbiter, &offer.write).await {
        Ok(true) => Ok(offer),
        Ok(false) => {
            // The arbiter may have rejected a repeated offer because it accepted the first attempt.
            if is_repeated {
                *unanswered_offer = Some(offer);
            }
            Err(NoteError::Unreachable(format!("other hosts keep changing the note {name}")))
        }
        Err(error) => {
            *unanswered_offer = Some(offer);
            Err(unreachable_error(&arbiter, &error))
        }
    }
}

/// Rule 1: asks every member for its version.
async fn read_member_versions<T>(
    transport: &impl NoteTransport<T>,
    name: &str,
    required_hosts: RequiredHosts,
) -> Result<MemberVersions<T>, NoteError> {
    let mut status = transport.status().await.map_err(NoteError::Unreachable)?;
    if required_hosts != RequiredHosts::LocalOnly && !status.quorate {
        return Err(NoteError::Unreachable("this host has no quorum".to_owned()));
    }

    let mut arbiter = status.coordinator.as_ref().unwrap_or(&status.host).clone();
    let mut newest: Option<Note<T>> = None;
    let mut heads = Vec::new();
    for host in members_local_last(&status) {
        match transport.fetch(host, name).await {
            Ok(note) => {
                heads.push((host.clone(), note.as_ref().map(|note| note.head.clone())));
                newest = newer_note(newest, note);
            }
            Err(NoteError::Unreachable(error))
                if required_hosts != RequiredHosts::LocalOnly || *host == status.host =>
            {
                return Err(unreachable_error(host, &error));
            }
            Err(NoteError::Unreachable(_)) if *host == arbiter => arbiter.clone_from(&status.host),
            Err(NoteError::Unreachable(_)) => {}
            Err(refused @ NoteError::Refused(_)) => return Err(refused),
        }
    }

    if required_hosts != RequiredHosts::LocalOnly {
        // Check that the members have not changed during the read. Otherwise `status` could show a host as
        // gone, although it has returned and written the version that was just read.
        let status_after = transport.status().await.map_err(NoteError::Unreachable)?;
        if !status_after.quorate || !member_incarnations(&status_after).eq(member_incarnations(&status)) {
            return Err(NoteError::Unreachable("cluster membership is changing".to_owned()));
        }
        status = status_after;
    }

    heads.retain(|(_, head)| newest.as_ref().is_some_and(|note| !is_same_version(head.as_ref(), &note.head)));
    Ok(MemberVersions {
        status,
        newest,
        outdated_members: heads.into_iter().map(|(host, _)| host).collect(),
        arbiter,
    })
}

/// Rule 2: builds the next version, which the arbiter accepts only if it has no version with this number.
fn new_offer<T: NoteContent>(
    name: &str,
    base: Option<NoteHead>,
    change: NoteChange<T>,
    status: &Status,
    time_ms: u64,
) -> Offer<T> {
    let NoteChange { content, journal_record, waits_for_unreachable, overrides_absent_hosts } = change;
    let version_step = if status.quorate { QUORUM_VERSION_STEP } else { 1 };
    let mut version = base.as_ref().map_or(0, |head| head.version).saturating_add(version_step);
    if overrides_absent_hosts {
        // Rule 7: derive the version from the clock. Every change takes at least a millisecond, so the result
        // exceeds any version that an absent host can have reached.
        version = version.max(time_ms.saturating_mul(QUORUM_VERSION_STEP));
    }

    let head = NoteHead {
        name: name.to_owned(),
        version,
        written_by: status.host.clone(),
        time_ms,
        ..content.head()
    };
    let journal_record = journal_record.map(|record| record::Job { note_name: name.to_owned(), ..record });
    Offer {
        write: NoteWrite { note: Note { head, content }, requires_higher_version: true, journal_record },
        base,
        waits_for_unreachable,
    }
}

/// Rule 5: sends the accepted offer to every host once, and checks that each has exactly this version.
/// Returns `false` if a host did not answer or this host has no quorum.
async fn persist_on_all_hosts<T>(
    transport: &impl NoteTransport<T>,
    offer: &Offer<T>,
) -> Result<bool, NoteError> {
    let Some(status) = transport.status().await.ok().filter(|status| status.quorate) else {
        return Ok(false);
    };
    // An isolated host cannot become a member again in its current incarnation, so there is no need to wait
    // for it.
    let unreachable_hosts = status.hosts.iter().filter(|host| {
        offer.waits_for_unreachable
            && !status.view.contains(&host.name)
            && !is_host_outside_cluster(&host.name, &status)
            && host.state != HostState::Isolated
    });

    let head = &offer.write.note.head;
    let mut is_complete = true;
    let mut is_replaced = false;
    for host in unreachable_hosts.map(|host| &host.name).chain(members_local_last(&status)) {
        match transport.store(host, &offer.write).await {
            Ok(true) => {}
            Ok(false) => match transport.fetch(host, &head.name).await {
                Ok(note) => is_replaced |= !is_same_version(note.as_ref().map(|note| &note.head), head),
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

/// Rule 6: fetches the notes of which another member has a newer version. Returns `false` if any request
/// failed.
pub(crate) async fn fetch_newer_notes<T>(transport: &impl NoteTransport<T>, status: &Status) -> bool {
    let mut is_complete = true;
    for host in members_local_last(status).filter(|host| **host != status.host) {
        let (Ok(local_heads), Ok(remote_heads)) =
            (transport.heads(&status.host).await, transport.heads(host).await)
        else {
            is_complete = false;
            continue;
        };
        let is_newer = |head: &&NoteHead| {
            local_heads.iter().all(|local| local.name != head.name || head.is_newer_than(local))
        };
        for head in remote_heads.iter().filter(is_newer) {
            is_complete &= match transport.fetch(host, &head.name).await {
                Ok(Some(note)) => {
                    let write = NoteWrite { note, requires_higher_version: false, journal_record: None };
                    transport.store(&status.host, &write).await.is_ok()
                }
                Ok(None) => true,
                Err(_) => false,
            };
        }
    }
    is_complete
}

/// Whether a host is not a member, so that none of its processes can work on a note. This includes hosts that
/// are proven dead, have left the cluster, have never been heard, or are still joining.
pub(crate) fn is_host_outside_cluster(host: &str, status: &Status) -> bool {
    status.host_named(host).is_none_or(|host| {
        host.is_out_of_cluster() || matches!(host.state, HostState::Unheard | HostState::Joining)
    })
}

/// Returns the name and incarnation of each member.
pub(crate) fn member_incarnations(status: &Status) -> impl Iterator<Item = (&String, &String)> {
    status.view.iter().filter_map(|host| Some((host, status.host_named(host)?.incarnation.as_ref()?)))
}

/// Returns the other members, followed by this host.
pub(super) fn members_local_last(status: &Status) -> impl Iterator<Item = &String> {
    status.view.iter().filter(|host| **host != status.host).chain([&status.host])
}

/// Returns the newer of two notes, or the first one if neither is newer.
pub(super) fn newer_note<T>(first: Option<Note<T>>, second: Option<Note<T>>) -> Option<Note<T>> {
    match (first, second) {
        (Some(first), Some(second)) if second.head.is_newer_than(&first.head) => Some(second),
        (first, second) => first.or(second),
    }
}

/// Whether `found` is the same version as `head`. Comparing the numbers is not enough, because two processes
/// on one host can use the same number. Whole heads cannot be compared either, because an agent of another
/// release may drop fields.
fn is_same_version(found: Option<&NoteHead>, head: &NoteHead) -> bool {
    found.is_some_and(|found| {
        found.version == head.version && found.written_by == head.written_by && found.time_ms == head.time_ms
    })
}

fn unreachable_error(host: &str, error: &str) -> NoteError {
    NoteError::Unreachable(format!("{host}: {error}"))
}

fn describe_unknown_outcome(error: &str) -> String {
    format!("{error}. The change may have been made, so check `palisade status` before you repeat it")
}

#[cfg(test)]
mod tests;
