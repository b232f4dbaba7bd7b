//! The part of PostgreSQL's log that a repository has, by the names of its files. pgBackRest itself tells only the first and the last segment.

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
struct Entry {
    /// When a file was written, in seconds since 1970.
    #[serde(default)]
    time: u64,
}

/// The archive of one database, as far as it was listed.
pub(super) struct ArchivedWal<'a> {
    tool: &'a PgBackRest<'a>,
    path: String,
    pub(super) segment_size: SegmentSize,
    pub(super) timelines: Timelines,
    /// The folders that were not listed yet. Each has the segments of 4 GiB.
    folders: BTreeSet<WalPoint>,
    /// With the SHA-1 of each.
    pub(super) segments: BTreeMap<WalPoint, String>,
    /// When each of them was archived, in seconds since 1970.
    pub(super) archived_at_s: BTreeMap<WalPoint, u64>,
}

impl<'a> ArchivedWal<'a> {
    /// Lists the history files and the folders of the database with this number.
    pub(super) fn list(
        tool: &'a PgBackRest<'a>,
        info: &StanzaInfo,
        database: u32,
        run: &JobRun<'_>,
    ) -> Result<Self, JobError> {
        let version = info.db.iter().find(|one| one.id == database).map_or("", |one| &one.version);
        let path = format!("archive/{}/{version}-{database}", tool.backup.settings.name);
        let backups = || info.backup.iter().filter(|one| one.database.id == database);
        let begins: Vec<_> =
            backups().filter_map(|one| Some((one.wal_start()?, one.archive.start.as_deref()?))).collect();
        let (size, mut timelines) = (SegmentSize::infer(&begins), Timelines::default());
        timelines.backup_ends =
            backups().filter_map(|one| Some((one.wal_end()?, one.timestamp.start))).collect();
        let mut folders = BTreeSet::new();
        for (name, entry) in tool.list(&path, run)? {
            timelines
                .history_stored_at_s
                .extend(crate::backup::database::timeline_of(&name).map(|timeline| (timeline, entry.time)));
            folders.extend(size.parse_name(&format!("{name}00000000")));
        }
        Ok(Self {
            tool,
            path,
            segment_size: size,
            timelines,
            folders,
            segments: BTreeMap::new(),
            archived_at_s: BTreeMap::new(),
        })
    }

    /// Also reads the history files, and finds the end of each timeline.
    pub(super) fn with_timelines(mut self, run: &JobRun<'_>) -> Result<Self, JobError> {
        for timeline in self.timelines.history_stored_at_s.keys().rev().copied().collect::<Vec<_>>() {
            if self.timelines.fork_point(timeline).is_none() {
                let file = format!("{}/{timeline:08X}.history", self.path);
                self.timelines.add_history_file(
                    timeline,
                    &self.tool.query(&mut self.tool.command(&["repo-get", &file])?, run)?,
                );
            }
        }
        let last: BTreeMap<u32, WalPoint> = self.folders.iter().map(|one| (one.timeline, *one)).collect();
        last.into_values().try_for_each(|folder| self.open(folder, run))?;
        self.timelines.last_segment_starts =
            self.segments.keys().map(|one| (one.timeline, one.position)).collect();
        Ok(self)
    }

    /// Lists all segments from this position on.
    pub(super) fn list_from(&mut self, position: u64, run: &JobRun<'_>) -> Result<(), JobError> {
        let mut wanted = self.folders.clone();
        wanted.retain(|folder| folder.position >> 32 >= position >> 32);
        wanted.into_iter().try_for_each(|folder| self.open(folder, run))
    }

    pub(super) fn open(&mut self, folder: WalPoint, run: &JobRun<'_>) -> Result<(), JobError> {
        self.folders.remove(&folder);
        let path = format!("{}/{:08X}{:08X}", self.path, folder.timeline, folder.position >> 32);
        // `NAME-CHECKSUM.zst`, but neither `NAME.partial-…` nor a file that is being written.
        let segment = |file: &str| {
            let (name, rest) = file.split_once('-').filter(|_| !file.ends_with(".tmp"))?;
            Some((self.segment_size.parse_name(name)?, rest.split('.').next()?.to_owned()))
        };
        for (file, entry) in self.tool.list(&path, run)? {
            let Some((point, sum)) = segment(&file) else { continue };
            self.segments.insert(point, sum);
            self.archived_at_s.insert(point, entry.time);
        }
        Ok(())
    }

    /// The begin of the last listed segment of a history.
    pub(super) fn last_segment_start(&self, history: &TimelineHistory) -> Option<u64> {
        self.segments
            .keys()
            .filter(|one| history.contains_segment(**one, self.segment_size))
            .map(|one| one.position)
            .max()
    }

    /// The name of the first segment between two positions that is not listed.
    pub(super) fn first_missing_segment(
        &self,
        history: &TimelineHistory,
        from: u64,
        to: u64,
    ) -> Option<String> {
        let mut needed = history.segments(from, to, self.segment_size);
        needed.find(|one| !self.segments.contains_key(one)).map(|one| self.segment_size.segment_name(one))
    }
}

impl PgBackRest<'_> {
    /// The labels of those snapshots from which the log leads to a moment. `None`: no snapshot is better than another one.
    pub(super) fn labels_reaching(
        &self,
        at: Option<SystemTime>,
        snapshots: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<Option<Vec<String>>, JobError> {
        let (info, second) = (self.info(run)?, at.map(time::unix_seconds));
        let in_time = |one: &&BackupInfo| second.is_none_or(|second| one.timestamp.stop <= second);
        let mut backups: Vec<&BackupInfo> =
            snapshots.iter().filter_map(|one| info.find_backup(&one.id)).filter(in_time).collect();
        let Some(newest) = backups.last().copied() else { return Ok(None) };
        let mut stored = ArchivedWal::list(self, &info, newest.database.id, run)?.with_timelines(run)?;
        let history = stored.timelines.history_at(second, stored.segment_size);
        let is_of_that_second = |one: &BackupInfo| Some(one.timestamp.stop) == second;
        backups.retain(|one| {
            one.database.id == newest.database.id
                && (is_of_that_second(one) || one.wal_end().is_some_and(|end| history.contains_point(end)))
        });
        // A backup that has ended within the wanted second can have later writes. The log of the backup before it is exact.
        if let [.., before, last] = backups.as_slice()
            && let (true, Some(begin), Some(end)) =
                (is_of_that_second(last), before.wal_start(), last.wal_end())
        {
            stored.list_from(begin.position, run)?;
            let reaches = stored.last_segment_start(&history).is_some_and(|last| last > end.position);
            if reaches
                && history.contains_point(end)
                && stored.first_missing_segment(&history, begin.position, end.position).is_none()
            {
                backups.pop();
            }
        }
        match (backups.is_empty(), at) {
            (false, _) => Ok(Some(backups.iter().map(|one| one.label.clone()).collect())),
            // The restore says that the archive has later data.
            (true, None) => Ok(None),
            (true, Some(at)) => Err(format!(
                "no backup leads to the data of {}, because a restore has given up the data of all earlier backups. Write another time. `palisade backup list {}` shows the backups",
                time::format_utc(at),
                self.backup.settings.name
            )
            .into()),
        }
    }

    fn list(&self, folder: &str, run: &JobRun<'_>) -> Result<BTreeMap<String, Entry>, JobError> {
        let answer = self.query(&mut self.command(&["repo-ls", "--output=json", folder])?, run)?;
        serde_json::from_str(&answer)
            .map_err(|error| format!("the answer of `pgbackrest repo-ls` cannot be read: {error}").into())
    }
}
