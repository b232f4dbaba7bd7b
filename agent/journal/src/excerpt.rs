//! The records of one journal that are needed to explain an incident, however old it is: the newest records, and if they do not tell,
//! the records around each of the [`JournalMarks`], from the newest mark back to the incident.
//!
//! The journal may be on this host or on another one. Its size changes neither the number of requests nor the memory (SAFE-12).

use std::io;
use std::path::Path;

use crate::incident::selection::JournalExcerpt;
use crate::incident::{self, ClusterNames};
use crate::{JournalLine, JournalMarks};

/// The newest records, which are read for a question without a name: some months of a quiet cluster.
pub const NEWEST_RECORD_COUNT: usize = 20_000;
/// The newest records that are read for a question about a name, for which older records can be searched.
pub const NEWEST_RECORD_COUNT_FOR_NAME: usize = 2_000;
/// The most incidents in the list of all incidents, the newest.
pub const INCIDENTS_MAX: usize = 20;
/// An incident makes some hundreds of records.
const WINDOW: MarkWindow =
    MarkWindow { records_before: 500, records_after: 1_000, tail_records: NEWEST_RECORD_COUNT as u64 };
/// The most marks around which records are read: more than a search for a name returns.
const WINDOWS_MAX: usize = 24;

/// A journal.
pub trait JournalSource {
    /// Why the journal cannot be read.
    type Error;

    /// The last `count` records before the number `before`, or the newest ones.
    ///
    /// # Errors
    /// The journal cannot be read.
    fn read_page(&self, before: Option<u64>, count: usize) -> Result<JournalExcerpt, Self::Error>;

    /// See [`crate::find_marks()`].
    ///
    /// # Errors
    /// The journal cannot be read.
    fn find_marks(&self, names: &[String], before: u64) -> Result<JournalMarks, Self::Error>;
}

/// The directory of a journal.
impl JournalSource for Path {
    type Error = io::Error;

    fn read_page(&self, before: Option<u64>, count: usize) -> io::Result<JournalExcerpt> {
        crate::read_page(self, before, count)
    }

    fn find_marks(&self, names: &[String], before: u64) -> io::Result<JournalMarks> {
        crate::find_marks(self, names, before)
    }
}

/// Adds older records to the `newest` ones, until they have the last incident of the host, workload or site `name`. Without a name, until
/// they have [`INCIDENTS_MAX`] incidents. `left_out` then counts the records before the first one, which were not needed.
///
/// # Errors
/// The journal cannot be read.
pub fn read_excerpt<S: JournalSource + ?Sized>(
    source: &S,
    newest: JournalExcerpt,
    name: Option<&str>,
    names: &ClusterNames,
) -> Result<JournalExcerpt, S::Error> {
    extend_excerpt(
        source,
        newest,
        ExcerptQuery { subject: name, cluster_names: names, window: WINDOW, incidents_found: 0 },
    )
}

fn extend_excerpt<S: JournalSource + ?Sized>(
    source: &S,
    mut newest: JournalExcerpt,
    mut question: ExcerptQuery<'_>,
) -> Result<JournalExcerpt, S::Error> {
    let reach = question.window;
    let Some(mut first) = newest.entries.first().map(|line| line.number) else { return Ok(newest) };
    if newest.omitted_count == 0 || question.is_answered_by(&mut newest.entries) {
        return Ok(newest);
    }
    let oldest = first.saturating_sub(newest.omitted_count);
    let recent = newest.entries.last().map_or(first, |line| line.number).saturating_sub(reach.tail_records);
    let JournalMarks { record_numbers: mut numbers, alarm_end_records: endings } =
        source.find_marks(&question.searched(), first)?;
    // If nothing has happened, the answer says since when.
    numbers.push(oldest);
    numbers.sort_unstable();
    let (mut entries, mut windows) = (newest.entries, 0);
    for mark in numbers.into_iter().rev() {
        if mark >= first.saturating_add(reach.margin()) || first <= oldest {
            continue;
        }
        let before = if mark > recent { first } else { mark.saturating_add(reach.records_after).min(first) };
        let count = before.saturating_sub(mark.saturating_sub(reach.records_before));
        let mut window = source.read_page(Some(before), usize::try_from(count).unwrap_or_default())?.entries;
        first = window.first().map_or(first, |line| line.number);
        let is_answered = question.is_answered_by(&mut window);
        entries.append(&mut window);
        windows += 1;
        if is_answered || windows == WINDOWS_MAX {
            break;
        }
    }
    entries.extend(endings.into_iter().filter(|line| line.number > first));
    entries.sort_by_key(|line| line.number);
    entries.dedup_by_key(|line| line.number);
    Ok(JournalExcerpt { entries, omitted_count: first.saturating_sub(oldest) })
}

/// How many records are read around a mark.
#[derive(Clone, Copy)]
struct MarkWindow {
    /// These show which hosts had a vote, and which alarms were active.
    records_before: u64,
    records_after: u64,
    /// From a mark among so many of the newest records, all later records are read.
    tail_records: u64,
}

impl MarkWindow {
    /// An incident with fewer records before it may have begun earlier.
    fn margin(self) -> u64 {
        self.records_before / 2
    }
}

struct ExcerptQuery<'a> {
    subject: Option<&'a str>,
    cluster_names: &'a ClusterNames,
    window: MarkWindow,
    /// How many incidents the records so far have, if the question has no name.
    incidents_found: usize,
}

impl ExcerptQuery<'_> {
    /// The names that the records of the incident may have. An order about a site names none of its hosts.
    fn searched(&self) -> Vec<String> {
        let Some(name) = self.subject else { return Vec::new() };
        let hosts =
            self.cluster_names.site_by_host.iter().filter(|(_, site)| *site == name).map(|(host, _)| host);
        [name.to_owned()]
            .into_iter()
            .chain(hosts.chain(self.cluster_names.site_by_host.get(name)).cloned())
            .collect()
    }

    /// Whether the records before these consecutive `lines` are not needed. The lines stay as they are.
    fn is_answered_by(&mut self, lines: &mut Vec<JournalLine>) -> bool {
        let first = lines.first().map_or(0, |line| line.number);
        let moments = incident::merge_journals(vec![std::mem::take(lines)]);
        let is_answered = if let Some(name) = self.subject {
            let began = incident::last_incident_start(&moments, name, self.cluster_names);
            began.is_some_and(|began| began.number >= first.saturating_add(self.window.margin()))
        } else {
            self.incidents_found +=
                incident::newest_reports(&moments, self.cluster_names, INCIDENTS_MAX).len();
            self.incidents_found >= INCIDENTS_MAX
        };
        lines.extend(moments.into_iter().map(|moment| moment.line));
        is_answered
    }
}

#[cfg(test)]
mod tests;
