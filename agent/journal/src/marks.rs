//! Finds the places in a journal where something happened to a host or a workload.
//!
//! Each such place is a *mark*: the number of a record around which a reader should look. The search compares
//! bytes and parses only the few records that it returns, so an agent can search a full journal for another
//! host in bounded time and memory (SAFE-12).
//!
//! A mark is only a hint, and may be a false positive. [`crate::incident`] decides what really happened.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::incident::MIN_QUORUM_OUTAGE_MS;
use crate::line::{JournalLine, UnparsedLine};
use crate::{files, read};

/// The most names in one search: all hosts of a cluster, plus a site.
pub const NAMES_MAX: usize = 33;
/// How many marks of each kind a search without names keeps. This equals the number of incidents that
/// `palisade why` lists.
const MARKS_MAX: usize = 20;
/// Records of the same kind whose numbers differ by less than this share one mark.
const MIN_MARK_DISTANCE: u64 = 250;
/// The most alarm-ending records that are returned. This is more than the number of distinct alarms in a
/// cluster of eight hosts.
const ALARM_ENDS_MAX: usize = 128;
/// Longer alarm-ending records are skipped, so that all of them fit into one message between hosts.
const ALARM_END_BYTES_MAX: usize = 2048;

/// The result of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalMarks {
    /// The numbers of the records around which a reader should look.
    #[serde(rename = "numbers")]
    pub record_numbers: Vec<u64>,
    /// The last record that ended each alarm. Without these, an alarm in an old part of the journal would
    /// appear to be still active.
    #[serde(rename = "endings")]
    pub alarm_end_records: Vec<JournalLine>,
}

/// What a record may indicate. The newest marks are kept for each kind, so that a flood of one kind does not
/// hide another.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MarkKind {
    Lost,
    Reachable,
    FenceDecided,
    FenceFailed,
    Withheld,
    Isolated,
    Dead,
    Membership,
    Order,
    Excluded,
    ExclusionEnded,
    Alarm,
    Boot,
    Left,
    SelfFenced,
    Outage,
    Quorate,
    Placed,
    Workload,
    WorkloadUnchanged,
}

/// Searches the records before number `before` for the hosts, sites or workloads in `names`. An empty list
/// matches all of them.
///
/// # Errors
/// The journal cannot be read.
pub fn find_marks(dir: &Path, names: &[String], before: u64) -> io::Result<JournalMarks> {
    let quoted_names = names.iter().map(|name| format!("\"{name}\"")).collect();
    let mut search = MarkSearch { quoted_names, ..MarkSearch::default() };
    for (_, path) in files::list(dir)?.iter().filter(|(first_number, _)| *first_number < before) {
        let Some(file) = files::open(path)? else { continue };
        let mut lines = files::lines(file);
        while let Some(raw) = lines.next()? {
            if let Some(line) = UnparsedLine::split(raw.bytes) {
                search.add_line(&line, before);
            }
        }
    }
    Ok(search.finish())
}

#[derive(Default)]
struct MarkSearch {
    /// The names of the subjects that are searched for, as JSON strings.
    quoted_names: Vec<String>,
    marks: Vec<(MarkKind, Vec<u64>)>,
    /// The code and subject of each alarm, with the last line that ended it. The newest entry is last.
    alarm_ends: Vec<(String, String)>,
    /// Whether the subject has become unreachable for the journal's writer, and has not returned yet.
    is_lost: bool,
    /// The kind of the record that says that an operator has drained or stopped the subject. Empty if no such
    /// order is in force.
    exclusion_kind: String,
    /// Present while the journal's writer has no quorum.
    quorum_outage: Option<OutageStart>,
}

/// The record in which the writer lost its quorum.
#[derive(Clone, Copy)]
struct OutageStart {
    number: u64,
    boot_ms: u64,
}

impl MarkSearch {
    fn add_line(&mut self, line: &UnparsedLine<'_>, before: u64) {
        // Skip routine records early, because they make up most of a journal.
        if matches!(line.kind, "probe" | "job" | "copies" | "witness") {
            return;
        }
        let Some(number) = line.number().filter(|number| *number < before) else { return };
        if let Some(alarm) = ended_alarm(line) {
            self.remember_alarm_end(alarm, line.whole);
        } else if let Some(kind) = self.classify(line, number) {
            self.mark(kind, number);
        }
    }

    fn classify(&mut self, line: &UnparsedLine<'_>, number: u64) -> Option<MarkKind> {
        let (kind, searched_text) = match line.kind {
            "fence_decided" => (MarkKind::FenceDecided, line.fields),
            "fence_failed" => (MarkKind::FenceFailed, line.fields),
            "withheld" => (MarkKind::Withheld, line.fields),
            "isolated" => (MarkKind::Isolated, victim_field(line)),
            "dead" => (MarkKind::Dead, victim_field(line)),
            "electorate" => (MarkKind::Membership, line.fields),
            "placed" => (MarkKind::Placed, line.fields),
            "left" => (MarkKind::Left, line.head),
            "reboots" | "self_fenced" => (MarkKind::SelfFenced, line.head),
            "operator" if !line.fields.contains(r#""refused":"#) => (MarkKind::Order, line.fields),
            "alarm" if !self.quoted_names.is_empty() => (MarkKind::Alarm, line.fields),
            "workload" => return self.classify_workload(line),
            "view" => return self.classify_view(line),
            "wished" | "desired" => return self.classify_admin_orders(line),
            "standing" => return self.classify_quorum(line, number),
            "started" => {
                self.quorum_outage = None;
                return Some(MarkKind::Boot);
            }
            _ => return None,
        };
        if self.mentions_subject(searched_text) { Some(kind) } else { None }
    }

    /// Whether one of the names occurs as a value in `json`. A field with the same name does not count.
    fn mentions_subject(&self, json: &str) -> bool {
        let occurs_as_value = |name: &String| {
            let is_value = |(index, _)| json.as_bytes().get(index + name.len()) != Some(&b':');
            json.contains(name.as_str()) && json.match_indices(name.as_str()).any(is_value)
        };
        self.quoted_names.is_empty() || self.quoted_names.iter().any(occurs_as_value)
    }

    fn classify_workload(&self, line: &UnparsedLine<'_>) -> Option<MarkKind> {
        let has_code = |code: &str| line.fields.contains(code);
        if self.mentions_subject(line.fields) {
            let is_unchanged = has_code(r#""code":"found""#) || has_code(r#""code":"answers""#);
            return Some(if is_unchanged { MarkKind::WorkloadUnchanged } else { MarkKind::Workload });
        }
        // An evacuation also concerns the host that wrote the record.
        if has_code(r#""code":"given_away""#) && self.mentions_subject(line.head) {
            return Some(MarkKind::Workload);
        }
        None
    }

    fn classify_view(&mut self, line: &UnparsedLine<'_>) -> Option<MarkKind> {
        let (reachable, lost) = line.fields.split_once(r#""lost":["#)?;
        if lost.starts_with('{') && self.mentions_subject(lost) {
            self.is_lost = true;
            return Some(MarkKind::Lost);
        }
        if self.is_lost && self.mentions_subject(reachable) {
            self.is_lost = false;
            return Some(MarkKind::Reachable);
        }
        None
    }

    /// Classifies a record that lists the drained hosts or the stopped workloads. Each such record repeats
    /// the whole list, so only a change for the subject gets a mark.
    fn classify_admin_orders(&mut self, line: &UnparsedLine<'_>) -> Option<MarkKind> {
        if self.quoted_names.is_empty() {
            return Some(MarkKind::Excluded);
        }
        let (drained_or_stopped, rest) = line.fields.split_once(r#""by":"#)?;
        let in_maintenance = rest.split_once(r#""maintenance":"#).map_or("", |(_, hosts)| hosts);
        let is_excluded = self.mentions_subject(drained_or_stopped) || self.mentions_subject(in_maintenance);
        // A `wished` record lists hosts, and a `desired` record lists workloads. The subject's absence ends
        // its exclusion only in the kind of record that had listed it.
        if !is_excluded && self.exclusion_kind != line.kind {
            return None;
        }

        let was_excluded = !self.exclusion_kind.is_empty();
        self.exclusion_kind = if is_excluded { line.kind.to_owned() } else { String::new() };
        if is_excluded == was_excluded {
            return None;
        }
        Some(if is_excluded { MarkKind::Excluded } else { MarkKind::ExclusionEnded })
    }

    /// Classifies a quorum record. A host loses its quorum for an instant whenever the set of reachable hosts
    /// changes. Only a longer outage gets marks.
    fn classify_quorum(&mut self, line: &UnparsedLine<'_>, number: u64) -> Option<MarkKind> {
        if !self.mentions_subject(line.head) {
            return None;
        }
        let boot_ms = line.boot_ms()?;
        if line.fields.contains(r#""quorate":false"#) {
            self.quorum_outage.get_or_insert(OutageStart { number, boot_ms });
            return None;
        }

        let start = self.quorum_outage.take()?;
        if boot_ms.saturating_sub(start.boot_ms) < MIN_QUORUM_OUTAGE_MS.unsigned_abs() {
            return None;
        }
        self.mark(MarkKind::Outage, start.number);
        Some(MarkKind::Quorate)
    }

    fn remember_alarm_end(&mut self, alarm: &str, line: &str) {
        if line.len() > ALARM_END_BYTES_MAX {
            return;
        }
        if let Some(index) = self.alarm_ends.iter().rposition(|(known, _)| known == alarm) {
            self.alarm_ends.remove(index);
        } else if self.alarm_ends.len() >= ALARM_ENDS_MAX {
            self.alarm_ends.remove(0);
        }
        self.alarm_ends.push((alarm.to_owned(), line.to_owned()));
    }

    fn mark(&mut self, kind: MarkKind, number: u64) {
        let max_marks = if self.quoted_names.is_empty() { MARKS_MAX } else { 1 };
        let Some((_, numbers)) = self.marks.iter_mut().find(|(known, _)| *known == kind) else {
            self.marks.push((kind, vec![number]));
            return;
        };
        numbers.pop_if(|last| last.abs_diff(number) < MIN_MARK_DISTANCE);
        if numbers.len() >= max_marks {
            numbers.remove(0);
        }
        numbers.push(number);
    }

    fn finish(self) -> JournalMarks {
        let numbers = self.marks.into_iter().flat_map(|(_, numbers)| numbers);
        JournalMarks {
            record_numbers: numbers.chain(self.quorum_outage.map(|start| start.number)).collect(),
            alarm_end_records: self
                .alarm_ends
                .iter()
                .filter_map(|(_, line)| read::parse_line(line.as_bytes()))
                .collect(),
        }
    }
}

/// If `line` ends an alarm, returns a key that consists of its code and subject. A restart of the agent ends
/// all alarms, and gets the key `started`.
fn ended_alarm<'a>(line: &UnparsedLine<'a>) -> Option<&'a str> {
    match line.kind {
        "alarm_cleared" => {
            Some(line.fields.split_once(r#","code":"#).map_or(line.fields, |(_, alarm)| alarm))
        }
        "started" if line.fields.contains(r#""resumed":true"#) => Some(line.kind),
        _ => None,
    }
}

/// Returns the first field of a proof, which names the fenced host. Later fields may name the host that
/// reported the proof.
fn victim_field<'a>(line: &UnparsedLine<'a>) -> &'a str {
    line.fields.split_once('}').map_or(line.fields, |(victim, _)| victim)
}
