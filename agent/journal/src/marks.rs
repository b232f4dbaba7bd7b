//! Finds where in a journal something happened to a host or a workload. It compares bytes and parses only the few records that it returns,
//! so the agent can search a full journal for another host in little time and memory (SAFE-12).
//!
//! Decides where a reader should look. Never: what happened there. A mark may be in vain, and [`crate::incident`] has the last word.

use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::incident::MIN_QUORUM_OUTAGE_MS;
use crate::line::{JournalLine, UnparsedLine};
use crate::{files, read};

/// The most names of one search: all hosts of a cluster, and a site.
pub const NAMES_MAX: usize = 33;
/// The marks of each sign in a search without names: as many as the list of all incidents has lines.
const MARKS_MAX: usize = 20;
/// Records of one sign that are closer together than this get one mark.
const NEAR_RECORDS: u64 = 250;
/// The most records that end alarms. A cluster of eight hosts has fewer different alarms.
const ENDINGS_MAX: usize = 128;
/// The longest of them, so that all fit into one answer between hosts.
const ENDING_BYTES_MAX: usize = 2048;

/// The result of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalMarks {
    /// The numbers of the records around which a reader should look.
    #[serde(rename = "numbers")]
    pub record_numbers: Vec<u64>,
    /// The last record that ended each alarm. Without them, an alarm in an old part of the journal would seem to be active still.
    #[serde(rename = "endings")]
    pub alarm_end_records: Vec<JournalLine>,
}

/// What a record may indicate. Each sign keeps its own newest mark, so that a flood of one sign does not hide another.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sign {
    Lost,
    Reachable,
    FenceDecided,
    FenceFailed,
    Withheld,
    Isolated,
    Dead,
    Membership,
    Order,
    KeptOut,
    LetIn,
    Alarm,
    Boot,
    Left,
    SelfFenced,
    Outage,
    Quorate,
    Placed,
    Workload,
    StillRuns,
}

/// Searches the records before the number `before` for these hosts, sites or workloads. Without names, it searches for all.
///
/// # Errors
/// The journal cannot be read.
pub fn find_marks(dir: &Path, names: &[String], before: u64) -> io::Result<JournalMarks> {
    let quoted = names.iter().map(|name| format!("\"{name}\"")).collect();
    let mut search = Search { quoted, ..Search::default() };
    for (_, path) in files::list(dir)?.iter().filter(|(first, _)| *first < before) {
        let Some(file) = files::open(path)? else { continue };
        let mut lines = files::lines(file);
        while let Some(raw) = lines.next()? {
            if let Some(line) = UnparsedLine::split(raw.bytes) {
                search.take(&line, before);
            }
        }
    }
    Ok(search.finish())
}

#[derive(Default)]
struct Search {
    /// The names as JSON has them.
    quoted: Vec<String>,
    marks: Vec<(Sign, Vec<u64>)>,
    /// The code and subject of each alarm, and the line that ended it last. The newest is last.
    endings: Vec<(String, String)>,
    is_lost: bool,
    /// The kind of the record by which an operator keeps the subject drained or stopped. Empty if there is none.
    kept_out_by: String,
    /// The number and the `boot_ms` of the record since which the writer has no quorum.
    outage: Option<(u64, u64)>,
}

impl Search {
    fn take(&mut self, line: &UnparsedLine<'_>, before: u64) {
        // Most records of a full journal are of these kinds.
        if matches!(line.kind, "probe" | "job" | "copies" | "witness") {
            return;
        }
        let Some(n) = line.number().filter(|n| *n < before) else { return };
        if let Some(alarm) = ended_alarm(line) {
            self.keep_ending(alarm, line.whole);
        } else if let Some(sign) = self.sign(line, n) {
            self.mark(sign, n);
        }
    }

    fn sign(&mut self, line: &UnparsedLine<'_>, n: u64) -> Option<Sign> {
        let (sign, names_in) = match line.kind {
            "fence_decided" => (Sign::FenceDecided, line.fields),
            "fence_failed" => (Sign::FenceFailed, line.fields),
            "withheld" => (Sign::Withheld, line.fields),
            "isolated" => (Sign::Isolated, victim(line)),
            "dead" => (Sign::Dead, victim(line)),
            "electorate" => (Sign::Membership, line.fields),
            "placed" => (Sign::Placed, line.fields),
            "left" => (Sign::Left, line.head),
            "reboots" | "self_fenced" => (Sign::SelfFenced, line.head),
            "operator" if !line.fields.contains(r#""refused":"#) => (Sign::Order, line.fields),
            "alarm" if !self.quoted.is_empty() => (Sign::Alarm, line.fields),
            "workload" => return self.workload(line),
            "view" => return self.view(line),
            "wished" | "desired" => return self.admin_orders(line),
            "standing" => return self.quorum(line, n),
            "started" => {
                self.outage = None;
                return Some(Sign::Boot);
            }
            _ => return None,
        };
        self.is_named(names_in).then_some(sign)
    }

    /// Whether one of the names is a value in this JSON. The name of a field does not count.
    fn is_named(&self, json: &str) -> bool {
        let has = |name: &String| {
            let is_value = |(at, _)| json.as_bytes().get(at + name.len()) != Some(&b':');
            json.contains(name.as_str()) && json.match_indices(name.as_str()).any(is_value)
        };
        self.quoted.is_empty() || self.quoted.iter().any(has)
    }

    fn workload(&self, line: &UnparsedLine<'_>) -> Option<Sign> {
        let has = |code: &str| line.fields.contains(code);
        if self.is_named(line.fields) {
            let is_unchanged = has(r#""code":"found""#) || has(r#""code":"answers""#);
            return Some(if is_unchanged { Sign::StillRuns } else { Sign::Workload });
        }
        (has(r#""code":"given_away""#) && self.is_named(line.head)).then_some(Sign::Workload)
    }

    fn view(&mut self, line: &UnparsedLine<'_>) -> Option<Sign> {
        let (reached, lost) = line.fields.split_once(r#""lost":["#)?;
        if lost.starts_with('{') && self.is_named(lost) {
            self.is_lost = true;
            return Some(Sign::Lost);
        }
        let is_back = self.is_lost && self.is_named(reached);
        self.is_lost &= !is_back;
        is_back.then_some(Sign::Reachable)
    }

    /// Each of these records repeats all orders that are in force, so only a change counts.
    fn admin_orders(&mut self, line: &UnparsedLine<'_>) -> Option<Sign> {
        if self.quoted.is_empty() {
            return Some(Sign::KeptOut);
        }
        let (listed, rest) = line.fields.split_once(r#""by":"#)?;
        let maintenance = rest.split_once(r#""maintenance":"#).map_or("", |(_, hosts)| hosts);
        let is_kept_out = self.is_named(listed) || self.is_named(maintenance);
        // The records of the other kind never name the subject.
        if !is_kept_out && self.kept_out_by != line.kind {
            return None;
        }
        let was_kept_out = !self.kept_out_by.is_empty();
        self.kept_out_by = if is_kept_out { line.kind.to_owned() } else { String::new() };
        (is_kept_out != was_kept_out).then_some(if is_kept_out { Sign::KeptOut } else { Sign::LetIn })
    }

    /// A host has no quorum for an instant in most changes of its view. Only a longer outage gets marks.
    fn quorum(&mut self, line: &UnparsedLine<'_>, n: u64) -> Option<Sign> {
        let now_ms = self.is_named(line.head).then(|| line.boot_ms())??;
        if line.fields.contains(r#""quorate":false"#) {
            self.outage.get_or_insert((n, now_ms));
            return None;
        }
        let (began, since_ms) = self.outage.take()?;
        (now_ms.saturating_sub(since_ms) >= MIN_QUORUM_OUTAGE_MS.unsigned_abs()).then(|| {
            self.mark(Sign::Outage, began);
            Sign::Quorate
        })
    }

    fn keep_ending(&mut self, alarm: &str, line: &str) {
        if line.len() <= ENDING_BYTES_MAX {
            let known = self.endings.iter().rposition(|(known, _)| known == alarm);
            if let Some(replaced) = known.or((self.endings.len() >= ENDINGS_MAX).then_some(0)) {
                self.endings.remove(replaced);
            }
            self.endings.push((alarm.to_owned(), line.to_owned()));
        }
    }

    fn mark(&mut self, sign: Sign, n: u64) {
        let most = if self.quoted.is_empty() { MARKS_MAX } else { 1 };
        let Some((_, numbers)) = self.marks.iter_mut().find(|(known, _)| *known == sign) else {
            return self.marks.push((sign, vec![n]));
        };
        numbers.pop_if(|last| last.abs_diff(n) < NEAR_RECORDS);
        if numbers.len() >= most {
            numbers.remove(0);
        }
        numbers.push(n);
    }

    fn finish(self) -> JournalMarks {
        let numbers = self.marks.into_iter().flat_map(|(_, numbers)| numbers);
        JournalMarks {
            record_numbers: numbers.chain(self.outage.map(|(began, _)| began)).collect(),
            alarm_end_records: self
                .endings
                .iter()
                .filter_map(|(_, line)| read::parse_line(line.as_bytes()))
                .collect(),
        }
    }
}

/// The code and subject of the alarm that a record ends. A restart of the agent ends all alarms.
fn ended_alarm<'a>(line: &UnparsedLine<'a>) -> Option<&'a str> {
    match line.kind {
        "alarm_cleared" => {
            Some(line.fields.split_once(r#","code":"#).map_or(line.fields, |(_, alarm)| alarm))
        }
        "started" if line.fields.contains(r#""resumed":true"#) => Some(line.kind),
        _ => None,
    }
}

/// The first field of a proof. The later fields name the host that reported it.
fn victim<'a>(line: &UnparsedLine<'a>) -> &'a str {
    line.fields.split_once('}').map_or(line.fields, |(victim, _)| victim)
}
