//! Works out which part of PostgreSQL's WAL leads to the data that the database had at a given time. This
//! module does no I/O.
//!
//! Each promotion starts a new *timeline*, which forks off its parent. After a failover, it forks at the
//! parent's end. After a restore, it forks at an earlier point. The parent's WAL after that point is then
//! *abandoned*, and is only relevant for times before the restore. A *history* is a timeline together with
//! its ancestors, up to their forks.

use std::collections::{BTreeMap, BTreeSet};

use crate::time;
use palisade_postgres::files::RESTORED_AT_MARKER;

/// The reason that a history file gives for a promotion at the end of the WAL.
const NO_TARGET_REASON: &str = "no recovery target specified";

/// A point in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WalPoint {
    pub(super) timeline: u32,
    /// The log sequence number (LSN), which counts bytes.
    pub(super) position: u64,
}

impl WalPoint {
    /// Takes the timeline from the name of a segment, and the position from an LSN such as `16/B374D848`.
    pub(super) fn parse(segment: &str, lsn: &str) -> Option<Self> {
        Some(Self {
            timeline: u32::from_str_radix(segment.get(..8)?, 16).ok()?,
            position: parse_position(lsn)?,
        })
    }
}

pub(super) fn parse_position(lsn: &str) -> Option<u64> {
    let (high, low) = lsn.split_once('/')?;
    let high = u64::from(u32::from_str_radix(high, 16).ok()?);
    let low = u64::from(u32::from_str_radix(low, 16).ok()?);
    Some(high << 32 | low)
}

pub(super) fn format_position(position: u64) -> String {
    format!("{:X}/{:X}", position >> 32, position & 0xFFFF_FFFF)
}

/// The size of a WAL segment in bytes. `initdb` chooses it, and it is always a power of two.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentSize(u64);

impl SegmentSize {
    /// Finds the size at which each of the `known` points falls into the segment with the given name.
    pub(super) fn infer(known: &[(WalPoint, &str)]) -> Self {
        const DEFAULT_SIZE: SegmentSize = SegmentSize(16 << 20);
        let mut sizes = std::iter::once(DEFAULT_SIZE).chain((20..=30).map(|bits| Self(1 << bits)));
        sizes
            .find(|size| known.iter().all(|(point, name)| size.segment_name(*point) == *name))
            .unwrap_or(DEFAULT_SIZE)
    }

    pub(super) fn from_bytes(bytes: u64) -> Option<Self> {
        if bytes.is_power_of_two() { Some(Self(bytes)) } else { None }
    }

    /// Returns the start of a segment. The name has three fields of eight hexadecimal digits: the timeline,
    /// the upper 32 bits of the position, and the number of the segment within those 4 GiB.
    pub(super) fn parse_name(self, name: &str) -> Option<WalPoint> {
        let field = |from: usize| u32::from_str_radix(name.get(from..from + 8)?, 16).ok();
        let position =
            (u64::from(field(8)?) << 32).checked_add(u64::from(field(16)?).checked_mul(self.0)?)?;
        Some(WalPoint { timeline: field(0)?, position }).filter(|point| self.segment_name(*point) == name)
    }

    pub(super) fn segment_name(self, point: WalPoint) -> String {
        let WalPoint { timeline, position } = point;
        format!("{timeline:08X}{:08X}{:08X}", position >> 32, (position & 0xFFFF_FFFF) / self.0)
    }

    /// Returns the start of the segment that contains `position`.
    pub(super) fn segment_start(self, position: u64) -> u64 {
        position - position % self.0
    }

    /// Returns the start of the segment after the one that contains `position`.
    pub(super) fn next_segment_start(self, position: u64) -> u64 {
        self.segment_start(position).saturating_add(self.0)
    }
}

/// The starting points of a timeline and of each of its ancestors, newest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TimelineHistory(Vec<WalPoint>);

impl TimelineHistory {
    pub(super) fn timeline(&self) -> u32 {
        self.0.first().map_or(1, |start| start.timeline)
    }

    /// Whether the WAL up to `point` is part of this history.
    pub(super) fn contains_point(&self, point: WalPoint) -> bool {
        let timeline_start = self.0.iter().find(|start| start.position < point.position);
        timeline_start.is_some_and(|start| start.timeline == point.timeline)
    }

    /// Returns the segment that contains `position`. A segment with a fork in it belongs to the new timeline,
    /// which starts with a copy of that segment.
    pub(super) fn segment(&self, position: u64, size: SegmentSize) -> WalPoint {
        let position = size.segment_start(position);
        let timeline_start = self.0.iter().find(|start| size.segment_start(start.position) <= position);
        WalPoint { timeline: timeline_start.map_or(1, |start| start.timeline), position }
    }

    pub(super) fn contains_segment(&self, segment: WalPoint, size: SegmentSize) -> bool {
        self.segment(segment.position, size) == segment
    }

    /// Returns the segments from one position to another, including both ends.
    pub(super) fn segments(&self, from: u64, to: u64, size: SegmentSize) -> impl Iterator<Item = WalPoint> {
        (from / size.0..=to / size.0).map(move |number| self.segment(number * size.0, size))
    }
}

/// The point where a timeline left its parent. Each line of a history file describes one fork.
struct Fork {
    from: WalPoint,
    reason: String,
}

impl Fork {
    /// Parses the tab-separated parent timeline, position and reason, such as
    /// `2 0/5000098 before 2026-12-24 15:30:01+00`.
    fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(3, '\t');
        let from = WalPoint {
            timeline: fields.next()?.trim().parse().ok()?,
            position: parse_position(fields.next()?)?,
        };
        Some(Self { from, reason: fields.next().unwrap_or_default().to_owned() })
    }

    fn to_line(&self) -> String {
        let Self { from: WalPoint { timeline, position }, reason } = self;
        format!("{timeline}\t{}\t{reason}\n", format_position(*position))
    }
}

/// Everything that is known about the timelines of a database.
#[derive(Default)]
pub(super) struct Timelines {
    /// Keyed by the timeline that starts at the fork.
    forks: BTreeMap<u32, Fork>,
    /// When each timeline's history file was archived, as a Unix timestamp.
    pub(super) history_stored_at_s: BTreeMap<u32, u64>,
    /// The start of the last archived segment of each timeline.
    pub(super) last_segment_starts: BTreeMap<u32, u64>,
    /// The end of each backup's WAL, with the Unix timestamp at which the backup started.
    pub(super) backup_ends: Vec<(WalPoint, u64)>,
}

impl Timelines {
    /// Adds the forks from a timeline's history file, which has one line for each ancestor, oldest first.
    pub(super) fn add_history_file(&mut self, mut timeline: u32, text: &str) {
        for fork in text.lines().rev().filter_map(Fork::parse) {
            let parent = fork.from.timeline;
            if parent >= timeline {
                return;
            }
            self.forks.entry(timeline).or_insert(fork);
            timeline = parent;
        }
    }

    /// Reconstructs the history file of a timeline from the known forks.
    pub(super) fn history_file_text(&self, timeline: u32) -> String {
        self.history(timeline)
            .0
            .iter()
            .rev()
            .filter_map(|start| self.forks.get(&start.timeline))
            .map(Fork::to_line)
            .collect()
    }

    /// Returns the point where a timeline left its parent.
    pub(super) fn fork_point(&self, timeline: u32) -> Option<WalPoint> {
        self.forks.get(&timeline).map(|fork| fork.from)
    }

    /// Returns the numbers of all known timelines in ascending order.
    pub(super) fn known_timelines(&self) -> Vec<u32> {
        let from_forks = self.forks.iter().flat_map(|(timeline, fork)| [*timeline, fork.from.timeline]);
        let from_backups = self.backup_ends.iter().map(|(end, _)| end.timeline);
        let mut numbers: Vec<u32> =
            from_forks.chain(from_backups).chain(self.last_segment_starts.keys().copied()).collect();
        numbers.sort_unstable();
        numbers.dedup();
        numbers
    }

    pub(super) fn history(&self, mut timeline: u32) -> TimelineHistory {
        let mut starts = Vec::new();
        // A parent always has a lower number than its child, so this loop ends.
        while let Some(from) = self.fork_point(timeline) {
            starts.push(WalPoint { timeline, position: from.position });
            timeline = from.timeline;
        }
        starts.push(WalPoint { timeline, position: 0 });
        TimelineHistory(starts)
    }

    /// Returns the history of the data that the live database had at the Unix timestamp `time_s`. `None`
    /// means now.
    pub(super) fn history_at(&self, time_s: Option<u64>, size: SegmentSize) -> TimelineHistory {
        let mut live_timeline: Option<u32> = None;
        for timeline in self.known_timelines().into_iter().filter(|timeline| !self.is_stray(*timeline)) {
            // A failover loses no data, so its timeline is followed even if it started after `time_s`.
            let abandons_data =
                live_timeline.is_some_and(|live| !self.is_failover_from(timeline, live, size));
            let started_later = |time_s| self.live_since_s(timeline).is_none_or(|since_s| since_s > time_s);
            if abandons_data && time_s.is_some_and(started_later) {
                break;
            }
            live_timeline = Some(timeline);
        }
        self.history(live_timeline.unwrap_or(1))
    }

    /// Returns the WAL ends of the backups that are needed to restore to any second from `since_s` on.
    /// `backups` has the WAL end and the end time of each backup, oldest first.
    pub(super) fn base_backups_since(
        &self,
        since_s: u64,
        backups: &[(WalPoint, u64)],
        size: SegmentSize,
    ) -> BTreeSet<WalPoint> {
        let newest_base_for = |time_s: Option<u64>| {
            let history = self.history_at(time_s, size);
            backups.iter().rfind(|(end, ended_s)| {
                time_s.is_none_or(|time_s| *ended_s <= time_s) && history.contains_point(*end)
            })
        };

        // Recovering to a time right after a restore requires the backup that this restore started from,
        // which may be much older.
        let timeline_starts =
            self.known_timelines().into_iter().filter_map(|timeline| self.live_since_s(timeline));
        let past_times = timeline_starts.filter(|start_s| *start_s > since_s).chain([since_s]);
        let bases = past_times.map(Some).chain([None]).filter_map(newest_base_for);

        // All backups within the period are needed too, because the WAL may have a gap before any of them.
        let recent = backups.iter().filter(|(_, ended_s)| *ended_s >= since_s);
        bases.chain(recent).map(|(end, _)| *end).collect()
    }

    /// Returns the newest history that contains `point`.
    pub(super) fn history_through(&self, point: WalPoint) -> TimelineHistory {
        let mut histories = self.known_timelines().into_iter().rev().map(|timeline| self.history(timeline));
        histories
            .find(|history| history.contains_point(point))
            .unwrap_or_else(|| self.history(point.timeline))
    }

    /// Whether `timeline` continues from the very end of `parent`, and so has all of its data.
    fn is_failover_from(&self, timeline: u32, parent: u32, size: SegmentSize) -> bool {
        let Some(Fork { from, reason }) = self.forks.get(&timeline) else { return false };
        let parent_ends_at_fork = self
            .last_segment_starts
            .get(&parent)
            .is_none_or(|last| *last < size.segment_start(from.position));
        from.timeline == parent && reason.trim() == NO_TARGET_REASON && parent_ends_at_fork
    }

    /// Returns the time of the restore that started a timeline, if Palisade has recorded it in the history
    /// file.
    fn restored_at_s(&self, timeline: u32) -> Option<u64> {
        let (_, timestamp) = self.forks.get(&timeline)?.reason.split_once(RESTORED_AT_MARKER)?;
        time::parse(timestamp).map(time::unix_seconds)
    }

    /// Returns the time from which a timeline held the live data.
    fn live_since_s(&self, timeline: u32) -> Option<u64> {
        if let Some(restored_at_s) = self.restored_at_s(timeline) {
            return Some(restored_at_s);
        }
        // The history file's timestamp is too late if the file was copied or archived late. The first backup
        // on this or a later timeline may give an earlier time.
        let backup_times = self
            .backup_ends
            .iter()
            .filter(|(end, _)| end.timeline >= timeline)
            .map(|(_, started_s)| *started_s);
        backup_times.chain(self.history_stored_at_s.get(&timeline).copied()).min()
    }

    /// Whether a manually started copy archived this timeline, while the live database continued on an
    /// earlier one.
    fn is_stray(&self, timeline: u32) -> bool {
        if self.restored_at_s(timeline).is_some() {
            return false;
        }
        let Some(since_s) = self.live_since_s(timeline) else { return false };

        let history = self.history(timeline);
        let has_backup = self.backup_ends.iter().any(|(end, _)| end.timeline >= timeline);
        let has_later_backup_elsewhere = self
            .backup_ends
            .iter()
            .any(|(end, started_s)| *started_s > since_s && !history.contains_point(*end));
        !has_backup && has_later_backup_elsewhere
    }
}

#[cfg(test)]
mod tests;
