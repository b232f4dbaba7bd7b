//! The records of one journal that are needed to explain an incident, however old it is: the newest records, and if they do not tell,
//! the records around each of the [`Marks`], from the newest mark back to the incident.
//!
//! The journal may be on this host or on another one. Its size changes neither the number of requests nor the memory (SAFE-12).

use std::io;
use std::path::Path;

use crate::incident::story::Story;
use crate::incident::{self, Names};
use crate::{Line, Marks};

/// The newest records, which are read for a question without a name: some months of a quiet cluster.
pub const NEWEST_RECORDS: usize = 20_000;
/// The newest records that are read for a question about a name, for which older records can be searched.
pub const NEWEST_FOR_NAME: usize = 2_000;
/// The most incidents in the list of all incidents, the newest.
pub const INCIDENTS_MAX: usize = 20;
/// An incident makes some hundreds of records.
const WINDOW: Window = Window { before: 500, after: 1_000, newest: NEWEST_RECORDS as u64 };
/// The most marks around which records are read: more than a search for a name returns.
const WINDOWS_MAX: usize = 24;

/// A journal.
pub trait Source {
    /// Why the journal cannot be read.
    type Error;

    /// The last `count` records before the number `before`, or the newest ones.
    ///
    /// # Errors
    /// The journal cannot be read.
    fn page(&self, before: Option<u64>, count: usize) -> Result<Story, Self::Error>;

    /// See [`crate::marks()`].
    ///
    /// # Errors
    /// The journal cannot be read.
    fn marks(&self, names: &[String], before: u64) -> Result<Marks, Self::Error>;
}

/// The directory of a journal.
impl Source for Path {
    type Error = io::Error;

    fn page(&self, before: Option<u64>, count: usize) -> io::Result<Story> {
        crate::page(self, before, count)
    }

    fn marks(&self, names: &[String], before: u64) -> io::Result<Marks> {
        crate::marks(self, names, before)
    }
}

/// Adds older records to the `newest` ones, until they have the last incident of the host, workload or site `name`. Without a name, until
/// they have [`INCIDENTS_MAX`] incidents. `left_out` then counts the records before the first one, which were not needed.
///
/// # Errors
/// The journal cannot be read.
pub fn excerpt<S: Source + ?Sized>(
    source: &S,
    newest: Story,
    name: Option<&str>,
    names: &Names,
) -> Result<Story, S::Error> {
    answer(source, newest, Question { name, names, window: WINDOW, incidents: 0 })
}

fn answer<S: Source + ?Sized>(
    source: &S,
    mut newest: Story,
    mut question: Question<'_>,
) -> Result<Story, S::Error> {
    let reach = question.window;
    let Some(mut first) = newest.entries.first().map(|line| line.n) else { return Ok(newest) };
    if newest.left_out == 0 || question.is_answered_by(&mut newest.entries) {
        return Ok(newest);
    }
    let oldest = first.saturating_sub(newest.left_out);
    let recent = newest.entries.last().map_or(first, |line| line.n).saturating_sub(reach.newest);
    let Marks { mut numbers, endings } = source.marks(&question.searched(), first)?;
    // If nothing has happened, the answer says since when.
    numbers.push(oldest);
    numbers.sort_unstable();
    let (mut entries, mut windows) = (newest.entries, 0);
    for mark in numbers.into_iter().rev() {
        if mark >= first.saturating_add(reach.margin()) || first <= oldest {
            continue;
        }
        let before = if mark > recent { first } else { mark.saturating_add(reach.after).min(first) };
        let count = before.saturating_sub(mark.saturating_sub(reach.before));
        let mut window = source.page(Some(before), usize::try_from(count).unwrap_or_default())?.entries;
        first = window.first().map_or(first, |line| line.n);
        let is_answered = question.is_answered_by(&mut window);
        entries.append(&mut window);
        windows += 1;
        if is_answered || windows == WINDOWS_MAX {
            break;
        }
    }
    entries.extend(endings.into_iter().filter(|line| line.n > first));
    entries.sort_by_key(|line| line.n);
    entries.dedup_by_key(|line| line.n);
    Ok(Story { entries, left_out: first.saturating_sub(oldest) })
}

/// How many records are read around a mark.
#[derive(Clone, Copy)]
struct Window {
    /// These show which hosts had a vote, and which alarms were active.
    before: u64,
    after: u64,
    /// From a mark among so many of the newest records, all later records are read.
    newest: u64,
}

impl Window {
    /// An incident with fewer records before it may have begun earlier.
    fn margin(self) -> u64 {
        self.before / 2
    }
}

struct Question<'a> {
    name: Option<&'a str>,
    names: &'a Names,
    window: Window,
    /// How many incidents the records so far have, if the question has no name.
    incidents: usize,
}

impl Question<'_> {
    /// The names that the records of the incident may have. An order about a site names none of its hosts.
    fn searched(&self) -> Vec<String> {
        let Some(name) = self.name else { return Vec::new() };
        let hosts = self.names.sites.iter().filter(|(_, site)| *site == name).map(|(host, _)| host);
        [name.to_owned()].into_iter().chain(hosts.chain(self.names.sites.get(name)).cloned()).collect()
    }

    /// Whether the records before these consecutive `lines` are not needed. The lines stay as they are.
    fn is_answered_by(&mut self, lines: &mut Vec<Line>) -> bool {
        let first = lines.first().map_or(0, |line| line.n);
        let moments = incident::merge(vec![std::mem::take(lines)]);
        let is_answered = if let Some(name) = self.name {
            let began = incident::last_began(&moments, name, self.names);
            began.is_some_and(|began| began.n >= first.saturating_add(self.window.margin()))
        } else {
            self.incidents += incident::newest(&moments, self.names, INCIDENTS_MAX).len();
            self.incidents >= INCIDENTS_MAX
        };
        lines.extend(moments.into_iter().map(|moment| moment.entry));
        is_answered
    }
}

#[cfg(test)]
mod tests;
