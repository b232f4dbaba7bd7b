//! Which part of PostgreSQL's log leads to the data of a moment. Each promotion begins a timeline. After a takeover, it goes on from the end of
//! the one before. After a restore it goes on from an earlier point, and the log behind that point belongs only to the time before the restore.

use std::collections::{BTreeMap, BTreeSet};

use crate::time;
use palisade_postgres::files::RESTORED_AT_MARKER;

/// A history file gives this reason for a promotion at the end of the log.
const NO_TARGET: &str = "no recovery target specified";

/// A place in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalPoint {
    pub(super) timeline: u32,
    /// In bytes.
    pub(super) position: u64,
}

impl WalPoint {
    /// By the name of its segment, and a position such as `16/B374D848`.
    pub(super) fn parse(segment: &str, written: &str) -> Option<Self> {
        Some(Self {
            timeline: u32::from_str_radix(segment.get(..8)?, 16).ok()?,
            position: parse_position(written)?,
        })
    }
}

pub(super) fn parse_position(written: &str) -> Option<u64> {
    let (high, low) = written.split_once('/')?;
    Some(u64::from(u32::from_str_radix(high, 16).ok()?) << 32 | u64::from(u32::from_str_radix(low, 16).ok()?))
}

/// The size of the files of a log, which `initdb` has chosen: a power of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentSize(u64);

impl SegmentSize {
    /// The size with which these positions lie in the segments with these names.
    pub(super) fn infer(known: &[(WalPoint, &str)]) -> Self {
        const USUAL: SegmentSize = SegmentSize(16 << 20);
        let mut sizes = std::iter::once(USUAL).chain((20..=30).map(|bits| Self(1 << bits)));
        sizes
            .find(|size| known.iter().all(|(point, name)| size.segment_name(*point) == *name))
            .unwrap_or(USUAL)
    }

    pub(super) fn from_bytes(bytes: u64) -> Option<Self> {
        bytes.is_power_of_two().then_some(Self(bytes))
    }

    /// The begin of the segment with this name.
    pub(super) fn parse_name(self, name: &str) -> Option<WalPoint> {
        let part = |from: usize| u32::from_str_radix(name.get(from..from + 8)?, 16).ok();
        let position = (u64::from(part(8)?) << 32).checked_add(u64::from(part(16)?).checked_mul(self.0)?)?;
        Some(WalPoint { timeline: part(0)?, position }).filter(|point| self.segment_name(*point) == name)
    }

    pub(super) fn segment_name(self, point: WalPoint) -> String {
        let WalPoint { timeline, position } = point;
        format!("{timeline:08X}{:08X}{:08X}", position >> 32, (position & 0xFFFF_FFFF) / self.0)
    }

    /// The begin of the segment with this position.
    pub(super) fn segment_start(self, position: u64) -> u64 {
        position - position % self.0
    }
}

/// The way to the end of a timeline: the begin of that timeline, and of each one before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimelineHistory(Vec<WalPoint>);

impl TimelineHistory {
    pub(super) fn timeline(&self) -> u32 {
        self.0.first().map_or(1, |begin| begin.timeline)
    }

    /// Whether the log up to this point is a part of it.
    pub(super) fn contains_point(&self, point: WalPoint) -> bool {
        let there = self.0.iter().find(|begin| begin.position < point.position);
        there.is_some_and(|begin| begin.timeline == point.timeline)
    }

    /// The segment with this position. A timeline begins with a copy of the segment in which it has left the one before.
    pub(super) fn segment(&self, position: u64, size: SegmentSize) -> WalPoint {
        let position = size.segment_start(position);
        let there = self.0.iter().find(|begin| size.segment_start(begin.position) <= position);
        WalPoint { timeline: there.map_or(1, |begin| begin.timeline), position }
    }

    pub(super) fn contains_segment(&self, segment: WalPoint, size: SegmentSize) -> bool {
        self.segment(segment.position, size) == segment
    }

    /// Its segments from one position to another.
    pub(super) fn segments(&self, from: u64, to: u64, size: SegmentSize) -> impl Iterator<Item = WalPoint> {
        (from / size.0..=to / size.0).map(move |number| self.segment(number * size.0, size))
    }
}

/// A line of a history file.
struct Fork {
    from: WalPoint,
    reason: String,
}

/// What is known of the timelines of a database.
#[derive(Default)]
pub(super) struct Timelines {
    /// By the timeline that begins there.
    forks: BTreeMap<u32, Fork>,
    /// When the history file of a timeline was stored, in seconds since 1970.
    pub(super) history_stored_at_s: BTreeMap<u32, u64>,
    /// The begin of the last segment of each timeline.
    pub(super) last_segment_starts: BTreeMap<u32, u64>,
    /// The end of each backup, and when the backup began.
    pub(super) backup_ends: Vec<(WalPoint, u64)>,
}

impl Timelines {
    /// Reads the history file of a timeline, which has a line for each fork on the way: `2 0/5000098 before 2026-12-24 15:30:01+00`.
    pub(super) fn add_history_file(&mut self, mut timeline: u32, text: &str) {
        let fork = |line: &str| {
            let mut fields = line.splitn(3, '\t');
            let from = WalPoint {
                timeline: fields.next()?.trim().parse().ok()?,
                position: parse_position(fields.next()?)?,
            };
            Some(Fork { from, reason: fields.next().unwrap_or_default().to_owned() })
        };
        for fork in text.lines().rev().filter_map(fork) {
            let parent = fork.from.timeline;
            if parent >= timeline {
                return;
            }
            self.forks.entry(timeline).or_insert(fork);
            timeline = parent;
        }
    }

    /// The history file of a timeline, as far as it is known.
    pub(super) fn history_file_text(&self, timeline: u32) -> String {
        let line = |Fork { from: WalPoint { timeline, position }, reason }: &Fork| {
            format!("{timeline}\t{:X}/{:X}\t{reason}\n", position >> 32, position & 0xFFFF_FFFF)
        };
        self.history(timeline)
            .0
            .iter()
            .rev()
            .filter_map(|begin| self.forks.get(&begin.timeline))
            .map(line)
            .collect()
    }

    /// Where a timeline has left the one before.
    pub(super) fn fork_point(&self, timeline: u32) -> Option<WalPoint> {
        self.forks.get(&timeline).map(|fork| fork.from)
    }

    /// In ascending order.
    pub(super) fn numbers(&self) -> Vec<u32> {
        let of_forks = self.forks.iter().flat_map(|(timeline, fork)| [*timeline, fork.from.timeline]);
        let of_backups = self.backup_ends.iter().map(|(end, _)| end.timeline);
        let mut all: Vec<u32> =
            of_forks.chain(of_backups).chain(self.last_segment_starts.keys().copied()).collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    pub(super) fn history(&self, mut timeline: u32) -> TimelineHistory {
        let mut begins = Vec::new();
        // The numbers fall, so this ends.
        while let Some(from) = self.fork_point(timeline) {
            begins.push(WalPoint { timeline, position: from.position });
            timeline = from.timeline;
        }
        begins.push(WalPoint { timeline, position: 0 });
        TimelineHistory(begins)
    }

    /// The history with the data that the live database had in this second. `None`: now.
    pub(super) fn history_at(&self, second: Option<u64>, size: SegmentSize) -> TimelineHistory {
        let mut live: Option<u32> = None;
        for timeline in self.numbers().into_iter().filter(|timeline| !self.is_stray(*timeline)) {
            let is_later = |second| self.began(timeline).is_none_or(|began| began > second);
            if live.is_some_and(|live| !self.goes_on_from(timeline, live, size))
                && second.is_some_and(is_later)
            {
                break;
            }
            live = Some(timeline);
        }
        self.history(live.unwrap_or(1))
    }

    /// The ends of the backups from which the log leads to each second from `since` on. `backups` has the end of each backup with its
    /// second, the oldest first. The time right after a restore needs the backup that was restored, which may be much older.
    pub(super) fn base_backups_since(
        &self,
        since: u64,
        backups: &[(WalPoint, u64)],
        size: SegmentSize,
    ) -> BTreeSet<WalPoint> {
        let begins = self.numbers().into_iter().filter_map(|timeline| self.began(timeline));
        let base = |second: Option<u64>| {
            let history = self.history_at(second, size);
            backups.iter().rfind(|(end, ended)| {
                second.is_none_or(|second| *ended <= second) && history.contains_point(*end)
            })
        };
        let seconds = begins.filter(|began| *began > since).chain([since]).map(Some).chain([None]);
        // The log may have a gap before any of these.
        let later = backups.iter().filter(|(_, ended)| *ended >= since);
        seconds.filter_map(base).chain(later).map(|(end, _)| *end).collect()
    }

    /// The newest history that passes this point.
    pub(super) fn history_through(&self, point: WalPoint) -> TimelineHistory {
        let mut histories = self.numbers().into_iter().rev().map(|timeline| self.history(timeline));
        histories
            .find(|history| history.contains_point(point))
            .unwrap_or_else(|| self.history(point.timeline))
    }

    /// Whether a timeline has all data of the one before, as after a takeover.
    fn goes_on_from(&self, timeline: u32, before: u32, size: SegmentSize) -> bool {
        self.forks.get(&timeline).is_some_and(|Fork { from, reason }| {
            from.timeline == before
                && reason.trim() == NO_TARGET
                && self
                    .last_segment_starts
                    .get(&before)
                    .is_none_or(|last| *last < size.segment_start(from.position))
        })
    }

    /// When a restore has put a timeline in the place of the live data, as its history says.
    fn restored(&self, timeline: u32) -> Option<u64> {
        let (_, written) = self.forks.get(&timeline)?.reason.split_once(RESTORED_AT_MARKER)?;
        time::parse(written).map(time::unix_seconds)
    }

    /// The second from which a timeline was the live one. Its history file is younger if it was copied, or sent late.
    fn began(&self, timeline: u32) -> Option<u64> {
        let saved =
            self.backup_ends.iter().filter(|(end, _)| end.timeline >= timeline).map(|(_, began)| *began);
        self.restored(timeline)
            .or_else(|| saved.chain(self.history_stored_at_s.get(&timeline).copied()).min())
    }

    /// A copy that was started by hand has archived a timeline, while the live database went on with an earlier one.
    fn is_stray(&self, timeline: u32) -> bool {
        let (None, Some(began)) = (self.restored(timeline), self.began(timeline)) else { return false };
        let history = self.history(timeline);
        let is_saved = self.backup_ends.iter().any(|(end, _)| end.timeline >= timeline);
        !is_saved
            && self.backup_ends.iter().any(|(end, saved)| *saved > began && !history.contains_point(*end))
    }
}

#[cfg(test)]
mod tests;
