//! Reads the WAL position of the live database, and sends a repository the WAL files that it has missed.
//!
//! PostgreSQL considers a file archived as soon as one repository has it, so a repository that was
//! unreachable has gaps. The last segments of a primary that crashed are missing too, because its standby
//! never archives what it has received.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::file;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::info::{BackupInfo, StanzaInfo};
use super::timelines::{SegmentSize, TimelineHistory, Timelines, WalPoint};
use crate::backup::database::{read_file, timeline_of};
use crate::job::JobError;
use crate::run::JobRun;

/// How long to wait for a segment to be archived. This is long enough for PostgreSQL to archive a segment,
/// even if it first has to wait for the other repository.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The state of the WAL of the primary on this host.
pub(super) struct LiveWal {
    /// The number that `initdb` has given to the database.
    pub(super) system_identifier: u64,
    pub(super) timelines: Timelines,
    pub(super) history: TimelineHistory,
    pub(super) wal_end: u64,
    segment_size: SegmentSize,
}

impl LiveWal {
    /// Parses `IDENTIFIER|SEGMENT|POSITION|SEGMENT_BYTES` into the system identifier, the end and the segment
    /// size.
    fn parse_row(row: &str) -> Option<(u64, WalPoint, SegmentSize)> {
        let [identifier, segment, position, segment_bytes] =
            row.split('|').collect::<Vec<_>>().try_into().ok()?;
        // PostgreSQL prints the unsigned identifier as a signed number.
        let identifier = identifier.parse::<i64>().ok()?.cast_unsigned();
        let end = WalPoint::parse(segment, position)?;
        Some((identifier, end, SegmentSize::from_bytes(segment_bytes.parse().ok()?)?))
    }

    /// Returns the newest backup from which the WAL leads to the live data.
    fn newest_base_backup<'a>(&self, info: &'a StanzaInfo) -> Option<&'a BackupInfo> {
        info.backup.iter().rfind(|backup| {
            backup.database.id == info.current_database_id()
                && backup.wal_end().is_some_and(|end| self.history.contains_point(end))
        })
    }
}

/// The contents of the live database's folder `pg_wal`.
struct LocalWalFiles {
    names: BTreeSet<String>,
    /// PostgreSQL creates `NAME.ready` while a file waits to be archived, and `NAME.done` once it has
    /// archived the file or has received all of it from a primary.
    status_names: BTreeSet<String>,
    /// The segments on the live timeline or its ancestors that are marked as done.
    done_segments: Vec<WalPoint>,
}

impl LocalWalFiles {
    fn read(wal_folder: &Path, live: &LiveWal) -> Result<Self, String> {
        let list = |folder: &Path| file::list_names(folder).map(BTreeSet::from_iter).map_err(String::from);
        let mut files = Self {
            names: list(wal_folder)?,
            status_names: list(&wal_folder.join("archive_status"))?,
            done_segments: Vec::new(),
        };
        files.done_segments = files
            .names
            .iter()
            .filter(|name| files.has_status(name, "done"))
            .filter_map(|name| live.segment_size.parse_name(name))
            .filter(|segment| live.history.contains_segment(*segment, live.segment_size))
            .collect();
        Ok(files)
    }

    fn has_status(&self, name: &str, status: &str) -> bool {
        self.status_names.contains(&format!("{name}.{status}"))
    }

    /// Returns the history files and segments since `start` that the archive lacks, and that PostgreSQL will
    /// not send.
    fn missing_from(&self, archive: &ArchivedWal<'_>, live: &LiveWal, start: WalPoint) -> Vec<String> {
        let lacks_history_file = |timeline| {
            timeline > start.timeline
                && live.timelines.fork_point(timeline).is_some()
                && !archive.timelines.history_stored_at_s.contains_key(&timeline)
        };
        let history_files = self.names.iter().filter(|name| {
            !self.has_status(name, "ready") && timeline_of(name).is_some_and(lacks_history_file)
        });

        let first_position = live.segment_size.segment_start(start.position);
        let segments = self
            .done_segments
            .iter()
            .filter(|segment| segment.position >= first_position && !archive.segments.contains_key(segment))
            .map(|segment| live.segment_size.segment_name(*segment));
        history_files.cloned().chain(segments).collect()
    }

    /// Returns the first segment since `start` that the archive lacks, unless PostgreSQL is about to send it.
    fn first_gap(&self, archive: &ArchivedWal<'_>, live: &LiveWal, start: WalPoint) -> Option<String> {
        let last_done = self.done_segments.iter().map(|segment| segment.position).max()?;
        let missing = archive.first_missing_segment(&live.history, start.position, last_done);
        missing.filter(|name| !self.has_status(name, "ready"))
    }
}

/// The result of [`PgBackRest::fill_archive_gaps`].
pub(in crate::backup) struct GapFillReport {
    pub(in crate::backup) sent_files: usize,
    /// A message for the operator, if the live data still cannot be recovered from the archive.
    pub(in crate::backup) gap_reason: Option<String>,
}

impl PgBackRest<'_> {
    /// Fails if the live server does not archive its WAL at all.
    pub(in crate::backup) fn check_archiving(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        if self.database.query("show archive_mode", run)? != "off" {
            return Ok(());
        }
        let name = self.backup.workload.as_deref().unwrap_or_default();
        Err(format!(
            "PostgreSQL has to restart once before it archives its WAL. Run `palisade workload move {name} --reason backup`, or stop and start the workload"
        ).into())
    }

    pub(super) fn read_live_wal(&self, run: &JobRun<'_>) -> Result<LiveWal, JobError> {
        let query = "select system_identifier, pg_walfile_name(pg_current_wal_lsn()), pg_current_wal_lsn(), bytes_per_wal_segment from pg_control_system(), pg_control_init()";
        let row = self.database.query(query, run)?;
        let (system_identifier, WalPoint { timeline, position }, segment_size) = LiveWal::parse_row(&row)
            .ok_or_else(|| format!("PostgreSQL returned {row:?} instead of the end of its WAL"))?;

        let mut timelines = Timelines::default();
        let history_file = self.database.data_folder()?.join(format!("pg_wal/{timeline:08X}.history"));
        timelines.add_history_file(timeline, &read_file(&history_file).unwrap_or_default());
        Ok(LiveWal {
            system_identifier,
            history: timelines.history(timeline),
            timelines,
            wal_end: position,
            segment_size,
        })
    }

    /// Returns the name of the last segment that the database has finished, whether it is running or not.
    /// Returns `None` if that is unknown. Only the last primary knows it, because a standby may be behind.
    pub(super) fn last_finished_segment(&self) -> Option<String> {
        let status = crate::agent::status().ok()?;
        let replication = status.workload_named(self.backup.workload.as_deref()?)?.replication.as_ref()?;
        if replication.last_primary.as_ref() != Some(&status.host) {
            return None;
        }

        let status_folder = self.database.data_folder().ok()?.join("pg_wal/archive_status");
        let names = file::list_names(&status_folder).ok()?;
        let files =
            names.iter().filter_map(|name| name.strip_suffix(".done").or(name.strip_suffix(".ready")));
        // The names of history files, backup labels and partial segments have an extension.
        files.filter(|name| !name.contains('.')).max().map(str::to_owned)
    }

    /// Makes the live server archive all of its WAL so far, and waits until it has done so.
    pub(in crate::backup) fn switch_wal(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        const FAILED_COUNT_QUERY: &str = "select failed_count from pg_stat_archiver";
        let started_at = Instant::now();
        let failures_before = self.database.query(FAILED_COUNT_QUERY, run)?;

        // Point-in-time recovery only knows that it has reached its target when it sees a later commit, so
        // add one.
        self.database.query(
            "set synchronous_commit = local; select pg_logical_emit_message(true, 'palisade', '')",
            run,
        )?;
        let segment = self.database.query("select pg_walfile_name(pg_switch_wal())", run)?;

        let ready_file = self.database.data_folder()?.join(format!("pg_wal/archive_status/{segment}.ready"));
        while ready_file.try_exists().map_err(crate::with_path(&ready_file))? {
            if started_at.elapsed() > ARCHIVE_TIMEOUT
                || self.database.query(FAILED_COUNT_QUERY, run)? != failures_before
            {
                return Err("PostgreSQL is not archiving its WAL. See its log in /var/log/postgresql"
                    .to_owned()
                    .into());
            }
            run.pause(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Makes PostgreSQL archive to this repository again, and sends the files that this host has and the
    /// archive lacks. The caller must have checked with [`Self::claim_stanza`] that this cluster may write to
    /// the repository.
    pub(in crate::backup) fn fill_archive_gaps(&self, run: &JobRun<'_>) -> Result<GapFillReport, JobError> {
        let marker = self.unavailable_marker_path();
        DatalessFile.remove(&marker).map_err(crate::with_path(&marker))?;

        let info = self.info(run)?;
        let live = self.read_live_wal(run)?;
        let wal_folder = self.database.data_folder()?.join("pg_wal");
        // This must be read before the archive is listed. Otherwise, a file archived in between would seem
        // missing.
        let local_files = LocalWalFiles::read(&wal_folder, &live)?;

        let Some(start) = live.newest_base_backup(&info).and_then(BackupInfo::wal_start) else {
            return Ok(GapFillReport { sent_files: 0, gap_reason: None });
        };
        let list_archive = || {
            let mut archive = ArchivedWal::list(self, &info, info.current_database_id(), run)?;
            archive.list_from(start.position, run).map(|()| archive)
        };
        let mut archive = list_archive()?;
        let missing = local_files.missing_from(&archive, &live, start);
        for name in &missing {
            let result = self.query(self.command(&["archive-push"])?.arg(wal_folder.join(name)), run);
            // PostgreSQL may have removed the file in the meantime. The next listing then shows a gap.
            if wal_folder.join(name).exists() {
                result?;
            }
        }
        if !missing.is_empty() {
            archive = list_archive()?;
        }

        let gap = local_files.first_gap(&archive, &live, start).map(|segment| self.gap_message(&segment));
        let mut archived_timelines = archive.timelines.history_stored_at_s.keys().copied();
        let stray_timeline = archived_timelines.find(|timeline| *timeline > live.history.timeline());
        let gap_reason = gap.or_else(|| stray_timeline.map(|timeline| self.stray_timeline_message(timeline)));
        Ok(GapFillReport { sent_files: missing.len(), gap_reason })
    }

    fn stray_timeline_message(&self, timeline: u32) -> String {
        format!(
            "another copy of the database has archived timeline {timeline} in the repository {}, so a restore can return the data of that copy. Stop that copy, delete the files and directories that begin with {timeline:08X} in archive/{1}, and run `palisade backup run {1}`",
            self.repository.location, self.backup.settings.name
        )
    }

    pub(super) fn gap_message(&self, segment: &str) -> String {
        format!(
            "the WAL in the repository {} has a gap at segment {segment}, so later writes cannot be restored from there. The next backup closes the gap. Run `palisade backup run {}`",
            self.repository.location, self.backup.settings.name
        )
    }
}
