//! Selects the records of one journal that are needed to explain an incident, however old it is.
//!
//! The newest records are tried first. If they do not contain the incident, the journal is searched for
//! [`JournalMarks`], and a window of records is read around each mark, from the newest mark backwards.
//!
//! The journal may be on this host or on another one. The number of requests and the memory that is used do
//! not depend on its size (SAFE-12).

use std::io;
use std::path::Path;

use crate::incident::selection::JournalExcerpt;
use crate::incident::{self, ClusterNames};
use crate::{JournalLine, JournalMarks};

/// How many of the newest records are read for a query without a name. In a quiet cluster, they cover several
/// months.
pub const NEWEST_RECORD_COUNT: usize = 20_000;
/// How many of the newest records are read for a query about a name. Fewer are enough, because older records
/// can be searched for that name.
pub const NEWEST_RECORD_COUNT_FOR_NAME: usize = 2_000;
/// How many of the newest incidents the list of all incidents shows.
pub const INCIDENTS_MAX: usize = 20;
/// The window around each mark. An incident typically produces a few hundred records.
const WINDOW: MarkWindow =
    MarkWindow { records_before: 500, records_after: 1_000, tail_records: NEWEST_RECORD_COUNT as u64 };
/// The most windows that are read. A search for a name returns fewer marks than this.
const WINDOWS_MAX: usize = 24;

/// Access to a journal on this host or on another one.
pub trait JournalSource {
    /// Why the journal cannot be read.
    type Error;

    /// Returns the last `count` records before number `before`, or the newest ones if `before` is `None`.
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

/// Reads a local journal from its directory.
impl JournalSource for Path {
    type Error = io::Error;

    fn read_page(&self, before: Option<u64>, count: usize) -> io::Result<JournalExcerpt> {
        crate::read_page(self, before, count)
    }

    fn find_marks(&self, names: &[String], before: u64) -> io::Result<JournalMarks> {
        crate::find_marks(self, names, before)
    }
}

/// Adds older records to `newest`, until they contain the last incident of the host, workload or site `name`.
/// Without a name, they must contain [`INCIDENTS_MAX`] incidents. The result's `omitted_count` is the number
/// of records before the first returned one.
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
    mut query: ExcerptQuery<'_>,
) -> Result<JournalExcerpt, S::Error> {
    let window = query.window;
    let Some(mut first_number) = newest.entries.first().map(|line| line.number) else { return Ok(newest) };
    if newest.omitted_count == 0 || query.is_answered_by(&mut newest.entries) {
        return Ok(newest);
    }
    let oldest_number = first_number.saturating_sub(newest.omitted_count);
    let tail_start =
        newest.entries.last().map_or(first_number, |line| line.number).saturating_sub(window.tail_records);
    let JournalMarks { record_numbers: mut marks, alarm_end_records: alarm_ends } =
        source.find_marks(&query.search_names(), first_number)?;
    // If no mark leads to an incident, read the oldest records, so that the report can say how far back the
    // journal goes.
    marks.push(oldest_number);
    marks.sort_unstable();
    let mut entries = newest.entries;
    let mut window_count = 0;
    for mark in marks.into_iter().rev() {
        if mark >= first_number.saturating_add(window.margin()) || first_number <= oldest_number {
            continue;
        }
        let before = if mark > tail_start {
            first_number
        } else {
            mark.saturating_add(window.records_after).min(first_number)
        };
        let count = before.saturating_sub(mark.saturating_sub(window.records_before));
        let mut page = source.read_page(Some(before), usize::try_from(count).unwrap_or_default())?.entries;
        first_number = page.first().map_or(first_number, |line| line.number);
        let is_answered = query.is_answered_by(&mut page);
        entries.append(&mut page);
        window_count += 1;
        if is_answered || window_count == WINDOWS_MAX {
            break;
        }
    }
    entries.extend(alarm_ends.into_iter().filter(|line| line.number > first_number));
    entries.sort_by_key(|line| line.number);
    entries.dedup_by_key(|line| line.number);
    Ok(JournalExcerpt { entries, omitted_count: first_number.saturating_sub(oldest_number) })
}

/// The range of records that is read around a mark.
#[derive(Clone, Copy)]
struct MarkWindow {
    /// How many records to read before a mark. These show which hosts had a vote, and which alarms were
    /// active.
    records_before: u64,
    records_after: u64,
    /// If a mark is among this many of the newest records, everything after it is read.
    tail_records: u64,
}

impl MarkWindow {
    /// Returns how many records must precede an incident in the excerpt. With fewer, the incident may have
    /// begun before the excerpt.
    fn margin(self) -> u64 {
        self.records_before / 2
    }
}

struct ExcerptQuery<'a> {
    subject: Option<&'a str>,
    cluster_names: &'a ClusterNames,
    window: MarkWindow,
    /// The number of incidents found so far. Only used if there is no subject.
    incidents_found: usize,
}

impl ExcerptQuery<'_> {
    /// Returns the names to search for: the subject, its hosts if it is a site, and its site if it is a host.
    /// The site is needed because an order about a site does not name its hosts.
    fn search_names(&self) -> Vec<String> {
        let Some(name) = self.subject else { return Vec::new() };
        let site_by_host = &self.cluster_names.site_by_host;
        let mut names = vec![name.to_owned()];
        names.extend(site_by_host.iter().filter(|(_, site)| *site == name).map(|(host, _)| host.clone()));
        names.extend(site_by_host.get(name).cloned());
        names
    }

    /// Whether these consecutive `lines` make older records unnecessary. The lines are moved out and back in,
    /// to avoid copying them.
    fn is_answered_by(&mut self, lines: &mut Vec<JournalLine>) -> bool {
        let first_number = lines.first().map_or(0, |line| line.number);
        let records = incident::merge_journals(vec![std::mem::take(lines)]);
        let is_answered = if let Some(name) = self.subject {
            let start = incident::last_incident_start(&records, name, self.cluster_names);
            start.is_some_and(|start| start.number >= first_number.saturating_add(self.window.margin()))
        } else {
            self.incidents_found +=
                incident::newest_reports(&records, self.cluster_names, INCIDENTS_MAX).len();
            self.incidents_found >= INCIDENTS_MAX
        };
        lines.extend(records.into_iter().map(|record| record.line));
        is_answered
    }
}

#[cfg(test)]
mod tests;
