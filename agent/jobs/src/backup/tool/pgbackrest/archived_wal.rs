//! Finds out which WAL segments a repository has, and which backups can therefore reach a given point in
//! time.
//!
//! pgBackRest only reports the first and the last segment, so this module lists the archive's files. The
//! segments are in folders that each cover 4 GiB of one timeline. A folder is listed only when it is needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::Deserialize;

use super::PgBackRest;
use super::info::{BackupInfo, StanzaInfo};
use super::timelines::{SegmentSize, TimelineHistory, Timelines, WalPoint};
use crate::backup::BackupSnapshot;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// An entry of `pgbackrest repo-ls --output=json`.
#[derive(Deserialize)]
struct RepositoryEntry {
    /// When the file was written, as a Unix timestamp.
    #[serde(default)]
    time: u64,
}

/// The WAL archive of one database, as far as it has been listed.
pub(super) struct ArchivedWal<'a> {
    tool: &'a PgBackRest<'a>,
    path: String,
    pub(super) segment_size: SegmentSize,
    pub(super) timelines: Timelines,
    /// The start of each folder that has not been listed yet.
    unlisted_folders: BTreeSet<WalPoint>,
    /// The start of each listed segment, with the segment's SHA-1.
    pub(super) segments: BTreeMap<WalPoint, String>,
    /// When each listed segment was archived, as a Unix timestamp.
    pub(super) archived_at_s: BTreeMap<WalPoint, u64>,
}

impl<'a> ArchivedWal<'a> {
    /// Lists the top level of a database's archive, which has the timeline history files and the folders.
    pub(super) fn list(
        tool: &'a PgBackRest<'a>,
        info: &StanzaInfo,
        database_id: u32,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let database = info.db.iter().find(|database| database.id == database_id);
        let version = database.map_or("", |database| &database.version);
        let path = format!("archive/{}/{version}-{database_id}", tool.backup.settings.name);

        let backups = || info.backup.iter().filter(|backup| backup.database.id == database_id);
        let backup_starts: Vec<_> = backups()
            .filter_map(|backup| Some((backup.wal_start()?, backup.archive.start.as_deref()?)))
            .collect();
        let segment_size = SegmentSize::infer(&backup_starts);
        let mut timelines = Timelines::default();
        timelines.backup_ends =
            backups().filter_map(|backup| Some((backup.wal_end()?, backup.timestamp.start))).collect();

        let mut unlisted_folders = BTreeSet::new();
        for (name, entry) in tool.list_folder(&path, run)? {
            if let Some(timeline) = crate::backup::database::timeline_of(&name) {
                timelines.history_stored_at_s.insert(timeline, entry.time);
            }
            // A folder is named after the first 16 digits of its segments' names.
            if let Some(folder) = segment_size.parse_name(&format!("{name}00000000")) {
                unlisted_folders.insert(folder);
            }
        }
        Ok(Self {
            tool,
            path,
            segment_size,
            timelines,
            unlisted_folders,
            segments: BTreeMap::new(),
            archived_at_s: BTreeMap::new(),
        })
    }

    /// Reads the timeline history files, and finds the last segment of each timeline.
    pub(super) fn with_timelines(mut self, run: &JobRun<'_>) -> Result<Self, JobError> {
        // A history file also describes all ancestors of its timeline, whose files then need not be fetched.
        let newest_first: Vec<u32> = self.timelines.history_stored_at_s.keys().rev().copied().collect();
        for timeline in newest_first {
            if self.timelines.fork_point(timeline).is_none() {
                let file = format!("{}/{timeline:08X}.history", self.path);
                let text = self.tool.query(&mut self.tool.command(&["repo-get", &file])?, run)?;
                self.timelines.add_history_file(timeline, &text);
            }
        }

        // Both collections are sorted, so the last entry for each timeline wins.
        let last_folders: BTreeMap<u32, WalPoint> =
            self.unlisted_folders.iter().map(|folder| (folder.timeline, *folder)).collect();
        for folder in last_folders.into_values() {
            self.list_segments_in(folder, run)?;
        }
        self.timelines.last_segment_starts =
            self.segments.keys().map(|segment| (segment.timeline, segment.position)).collect();
        Ok(self)
    }

    /// Lists all segments from this position on.
    pub(super) fn list_from(&mut self, position: u64, run: &JobRun<'_>) -> Result<(), JobError> {
        for folder in self.unlisted_folders.clone() {
            if folder_number(folder.position) >= folder_number(position) {
                self.list_segments_in(folder, run)?;
            }
        }
        Ok(())
    }

    fn list_segments_in(&mut self, folder: WalPoint, run: &JobRun<'_>) -> Result<(), JobError> {
        self.unlisted_folders.remove(&folder);
        let path = format!("{}/{:08X}{:08X}", self.path, folder.timeline, folder_number(folder.position));
        for (file, entry) in self.tool.list_folder(&path, run)? {
            let Some((segment, checksum)) = self.parse_segment_file(&file) else { continue };
            self.segments.insert(segment, checksum);
            self.archived_at_s.insert(segment, entry.time);
        }
        Ok(())
    }

    /// Parses a file name of the form `SEGMENT-CHECKSUM.zst`. Rejects `SEGMENT.partial-…`, and files that are
    /// still being written.
    fn parse_segment_file(&self, file: &str) -> Option<(WalPoint, String)> {
        if file.ends_with(".tmp") {
            return None;
        }
        let (name, rest) = file.split_once('-')?;
        Some((self.segment_size.parse_name(name)?, rest.split('.').next()?.to_owned()))
    }

    /// Returns the start of the last listed segment that belongs to `history`.
    pub(super) fn last_segment_start(&self, history: &TimelineHistory) -> Option<u64> {
        self.segments
            .keys()
            .filter(|segment| history.contains_segment(**segment, self.segment_size))
            .map(|segment| segment.position)
            .max()
    }

    /// Returns the name of the first segment between two positions (inclusive) that is not listed.
    pub(super) fn first_missing_segment(
        &self,
        history: &TimelineHistory,
        from: u64,
        to: u64,
    ) -> Option<String> {
        let mut needed = history.segments(from, to, self.segment_size);
        let missing = needed.find(|segment| !self.segments.contains_key(segment))?;
        Some(self.segment_size.segment_name(missing))
    }

    /// Whether replaying the WAL of `history` from the backup `earlier` gets past the end of the backup
    /// `later`.
    fn can_replay_past(
        &mut self,
        history: &TimelineHistory,
        earlier: &BackupInfo,
        later: &BackupInfo,
        run: &JobRun<'_>,
    ) -> Result<bool, JobError> {
        let (Some(start), Some(end)) = (earlier.wal_start(), later.wal_end()) else { return Ok(false) };
        self.list_from(start.position, run)?;
        Ok(self.last_segment_start(history).is_some_and(|last| last > end.position)
            && history.contains_point(end)
            && self.first_missing_segment(history, start.position, end.position).is_none())
    }
}

fn folder_number(position: u64) -> u64 {
    position >> 32
}

impl PgBackRest<'_> {
    /// Returns the labels of the snapshots from which the WAL leads to `point_in_time`, or to the newest data
    /// if no time is given. Returns `None` if there is no reason to prefer any of the snapshots.
    pub(super) fn labels_reaching(
        &self,
        point_in_time: Option<SystemTime>,
        snapshots: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<Option<Vec<String>>, JobError> {
        let info = self.info(run)?;
        let target_s = point_in_time.map(time::unix_seconds);
        let mut backups: Vec<&BackupInfo> = snapshots
            .iter()
            .filter_map(|snapshot| info.find_backup(&snapshot.id))
            .filter(|backup| target_s.is_none_or(|target_s| backup.timestamp.stop <= target_s))
            .collect();
        let Some(newest) = backups.last().copied() else { return Ok(None) };

        let mut archive = ArchivedWal::list(self, &info, newest.database.id, run)?.with_timelines(run)?;
        let history = archive.timelines.history_at(target_s, archive.segment_size);
        let ended_at_target = |backup: &BackupInfo| Some(backup.timestamp.stop) == target_s;
        backups.retain(|backup| {
            let is_in_history = backup.wal_end().is_some_and(|end| history.contains_point(end));
            backup.database.id == newest.database.id && (ended_at_target(backup) || is_in_history)
        });

        // A backup that ended within the target second may contain later writes. The previous backup is
        // preferred in that case, because replaying the WAL from there stops exactly at the target.
        if let [.., previous, last] = backups.as_slice()
            && ended_at_target(last)
            && archive.can_replay_past(&history, previous, last, run)?
        {
            backups.pop();
        }

        if !backups.is_empty() {
            return Ok(Some(backups.iter().map(|backup| backup.label.clone()).collect()));
        }
        // Without a target time, the restore goes ahead, and reports that the archive has later data.
        let Some(point_in_time) = point_in_time else { return Ok(None) };
        Err(format!(
            "no backup can be recovered to {}, because a restore abandoned the timelines of all earlier backups. Choose another time. Run `palisade backup list {}` to see the backups",
            time::format_utc(point_in_time),
            self.backup.settings.name
        )
        .into())
    }

    fn list_folder(
        &self,
        folder: &str,
        run: &JobRun<'_>,
    ) -> Result<BTreeMap<String, RepositoryEntry>, JobError> {
        let output = self.query(&mut self.command(&["repo-ls", "--output=json", folder])?, run)?;
        serde_json::from_str(&output)
            .map_err(|error| format!("the output of `pgbackrest repo-ls` cannot be read: {error}").into())
    }
}
