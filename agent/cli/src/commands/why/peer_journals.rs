//! The journals of the other hosts. The agents read them for each other, if the journal of this host does not say why.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::order::is_valid_name;
use palisade_client::routes::{self, AgentRequest};
use palisade_journal::excerpt::{JournalSource, NEWEST_RECORD_COUNT_FOR_NAME, read_excerpt};
use palisade_journal::incident::selection::JournalExcerpt;
use palisade_journal::incident::{
    ClusterNames, IncidentCause, IncidentReport, last_incident_start, merge_journals,
};
use palisade_journal::{JournalLine, JournalMarks};

use super::wording;
use crate::agent_socket;
use crate::command::CommandError;
use crate::incidents::{IncidentSubject, JournalRecords, find};

/// After this time, no more of the newest records are requested. An agent of release 0.3.0 parses its whole journal for each answer.
const NEWEST_TIME_MAX: Duration = Duration::from_secs(1);
/// A host that has said nothing for longer is not asked.
const HEARD_MS: u64 = 5_000;

/// Whether the account says why. If not, the journal of another host may.
fn is_told(account: &Result<IncidentReport, CommandError>) -> bool {
    account.as_ref().is_ok_and(|account| !account.needs_other_journal)
}

fn is_nothing(account: &Result<IncidentReport, CommandError>) -> bool {
    account.as_ref().map_or(true, |account| account.cause == IncidentCause::Nothing)
}

/// Whether this account says more than the own one. That a host was not fenced does not say why it started again.
fn explains(
    own: &Result<IncidentReport, CommandError>,
    account: &Result<IncidentReport, CommandError>,
) -> bool {
    let is = |account: &Result<IncidentReport, CommandError>, cause| {
        account.as_ref().is_ok_and(|told| told.cause == cause)
    };
    !(is(own, IncidentCause::EndedWithoutRecord) && is(account, IncidentCause::NotFenced))
}

/// Adds the journals of other hosts to the records of this one, until they say why. If they do not either, returns the account of this
/// host, or else the first one that tells something.
pub(super) fn extend_from_peers(
    socket: &Path,
    records: JournalRecords,
    names: &ClusterNames,
    about: &IncidentSubject<'_>,
) -> (JournalRecords, Result<IncidentReport, CommandError>) {
    let mut own = find(&records, names, about);
    if is_told(&own) {
        return (records, own);
    }
    let (mut journals, mut left_out, mut better) = (Vec::new(), records.skipped_older_count, None);
    for host in hosts(socket) {
        match read(socket, Some(&host), about.name(), names) {
            Ok(story) => {
                journals.push(story.entries);
                left_out += story.omitted_count;
            }
            Err(failure) => {
                eprintln!("{}", wording::peer_query_failed_message(&host, about.name(), &failure.message));
                continue;
            }
        }
        let of_this_host: Vec<JournalLine> =
            records.records.iter().map(|moment| moment.line.clone()).collect();
        let moments = merge_journals([of_this_host].into_iter().chain(journals.iter().cloned()).collect());
        let all = JournalRecords { records: moments, skipped_older_count: left_out };
        let account = find(&all, names, about);
        if is_told(&account) && explains(&own, &account) {
            return (all, account);
        }
        if is_nothing(&own) && !is_nothing(&account) {
            (better, own) = (Some(all), account);
        }
    }
    (better.unwrap_or(records), own)
}

/// Only the journal of a crashed host tells of its hardware, so that host is asked if it is back.
pub(super) fn add_hardware_fault(
    socket: &Path,
    records: &JournalRecords,
    names: &ClusterNames,
    report: &mut IncidentReport,
) {
    let has_its_journal = records.records.iter().any(|record| record.line.host == report.host);
    if !report.is_about_crash() || has_its_journal || !hosts(socket).contains(&report.host) {
        return;
    }
    match read(socket, Some(&report.host), &report.host, names) {
        Ok(story) => report.name_hardware_fault(&merge_journals(vec![story.entries])),
        Err(failure) => {
            eprintln!("{}", wording::peer_query_failed_message(&report.host, &report.host, &failure.message));
        }
    }
}

/// The hosts that can be asked. The coordinator decides most, so it is the first.
fn hosts(socket: &Path) -> Vec<String> {
    // Without an agent, this host asks nobody, and tells what its own journal says.
    let Ok(status) = agent_socket::status(socket) else { return Vec::new() };
    let reached = status.hosts.iter().filter(|host| host.heard_ago_ms.is_some_and(|ms| ms < HEARD_MS));
    let mut hosts: Vec<String> =
        reached.map(|host| host.name.clone()).filter(|name| *name != status.host).collect();
    hosts.sort_by_key(|name| Some(name) != status.coordinator.as_ref());
    hosts
}

/// The records that tell of `name` in the journal of `host`, or of the agent at `socket` itself.
pub(super) fn read(
    socket: &Path,
    host: Option<&str>,
    name: &str,
    names: &ClusterNames,
) -> Result<JournalExcerpt, CommandError> {
    let journal = AgentJournal { socket, host, name, names };
    read_excerpt(&journal, journal.read_page(None, NEWEST_RECORD_COUNT_FOR_NAME)?, Some(name), names)
}

/// The journal of a host, as its agent gives it out.
struct AgentJournal<'a> {
    socket: &'a Path,
    /// `None`: the host of the agent at `socket`.
    host: Option<&'a str>,
    name: &'a str,
    names: &'a ClusterNames,
}

impl AgentJournal<'_> {
    fn get<T>(&self, request: AgentRequest<T>) -> Result<T, CommandError> {
        match self.host {
            Some(host) => agent_socket::send(self.socket, &request.for_host(host)),
            None => agent_socket::send(self.socket, &request),
        }
    }
}

impl JournalSource for AgentJournal<'_> {
    type Error = CommandError;

    fn read_page(&self, before: Option<u64>, count: usize) -> Result<JournalExcerpt, CommandError> {
        let (mut page, began) = (JournalExcerpt::default(), Instant::now());
        loop {
            let first = page.entries.first().map(|line| line.number).or(before);
            let JournalExcerpt { mut entries, omitted_count: left_out } =
                self.get(routes::recent_records(None, first))?;
            let done = entries.is_empty() || left_out == 0;
            entries.append(&mut page.entries);
            page = JournalExcerpt { entries, omitted_count: left_out };
            if done || page.entries.len() >= count || (before.is_none() && began.elapsed() > NEWEST_TIME_MAX)
            {
                return Ok(page);
            }
        }
    }

    fn find_marks(&self, names: &[String], before: u64) -> Result<JournalMarks, CommandError> {
        // The agent rejects a word that cannot be a name, and no record has such a name.
        if !is_valid_name(self.name) {
            return Ok(JournalMarks::default());
        }
        self.get(routes::journal_marks(names, before)).or_else(|_| {
            // An agent of release 0.3.0 cannot search. It has the story of a host, for which it parses its whole journal.
            let story: JournalExcerpt = self.get(routes::recent_records(Some(self.name), Some(before)))?;
            let moments = merge_journals(vec![story.entries]);
            let began = last_incident_start(&moments, self.name, self.names).map(|line| line.number);
            Ok(JournalMarks { record_numbers: Vec::from_iter(began), alarm_end_records: Vec::new() })
        })
    }
}
