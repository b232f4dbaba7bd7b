//! The log of the live server, and what a repository lacks of it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::file;

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::info::BackupInfo;
use super::timelines::{SegmentSize, TimelineHistory, Timelines, WalPoint, parse_position};
use crate::backup::database::{read_file, timeline_of};
use crate::job::JobError;
use crate::run::JobRun;

/// PostgreSQL has sent a segment by then, also if it has waited for the other repository first.
const SENT: Duration = Duration::from_secs(45);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The primary on this host.
pub(super) struct Live {
    /// The number that `initdb` has given to the database.
    pub(super) system_identifier: u64,
    pub(super) timelines: Timelines,
    pub(super) history: TimelineHistory,
    /// The end of its log.
    pub(super) wal_end: u64,
    pub(super) size: SegmentSize,
}

/// The state of an archive after it was sent what it lacked.
pub(in crate::backup) struct Filled {
    /// So many files.
    pub(in crate::backup) sent_files: usize,
    /// Why it does not lead to the live data all the same, for an operator.
    pub(in crate::backup) gap_reason: Option<String>,
}

impl PgBackRest<'_> {
    /// Whether the live server archives its log at all.
    pub(in crate::backup) fn check_archiving(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        if self.database.query("show archive_mode", run)? != "off" {
            return Ok(());
        }
        let name = self.backup.workload.as_deref().unwrap_or_default();
        Err(format!(
            "PostgreSQL has to restart once before it archives its WAL. Run `palisade workload move {name} --reason backup`, or stop and start the workload"
        ).into())
    }

    pub(super) fn read_live_wal(&self, run: &JobRun<'_>) -> Result<Live, JobError> {
        let query = "select system_identifier, pg_walfile_name(pg_current_wal_lsn()), pg_current_wal_lsn(), bytes_per_wal_segment from pg_control_system(), pg_control_init()";
        let answer = self.database.query(query, run)?;
        let read = || {
            let [identifier, segment, written, bytes] =
                answer.split('|').collect::<Vec<_>>().try_into().ok()?;
            // PostgreSQL shows the number with a sign.
            let identifier = identifier.parse::<i64>().ok()?.cast_unsigned();
            Some((
                identifier,
                WalPoint::parse(segment, written)?.timeline,
                parse_position(written)?,
                SegmentSize::from_bytes(bytes.parse().ok()?)?,
            ))
        };
        let (identifier, timeline, position, size) = read()
            .ok_or_else(|| format!("PostgreSQL has returned {answer:?} instead of the end of its WAL"))?;
        let mut timelines = Timelines::default();
        let file = self.database.data_folder()?.join(format!("pg_wal/{timeline:08X}.history"));
        timelines.add_history_file(timeline, &read_file(&file).unwrap_or_default());
        Ok(Live {
            system_identifier: identifier,
            history: timelines.history(timeline),
            timelines,
            wal_end: position,
            size,
        })
    }

    /// Has the live server send its log up to this moment.
    pub(in crate::backup) fn switch_wal(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        const FAILURES: &str = "select failed_count from pg_stat_archiver";
        let (begun, failures) = (Instant::now(), self.database.query(FAILURES, run)?);
        // A restore to a moment needs a later commit, by which it knows that it has all earlier ones.
        self.database.query(
            "set synchronous_commit = local; select pg_logical_emit_message(true, 'palisade', '')",
            run,
        )?;
        let segment = self.database.query("select pg_walfile_name(pg_switch_wal())", run)?;
        let waits = self.database.data_folder()?.join(format!("pg_wal/archive_status/{segment}.ready"));
        while waits.try_exists().map_err(crate::with_path(&waits))? {
            if begun.elapsed() > SENT || self.database.query(FAILURES, run)? != failures {
                return Err("PostgreSQL does not archive its WAL. Its log in /var/log/postgresql says why"
                    .to_owned()
                    .into());
            }
            run.pause(POLL_INTERVAL)?;
        }
        Ok(())
    }

    /// Lets PostgreSQL send its log to this repository again, and sends the files that this host has and the archive lacks: those of the time
    /// in which the repository was away, and the last ones of a primary that has died, which its standby never sends. The stanza must be ours.
    pub(in crate::backup) fn fill_archive_gaps(&self, run: &JobRun<'_>) -> Result<Filled, JobError> {
        DatalessFile
            .remove(&self.unavailable_marker_path())
            .map_err(crate::with_path(&self.unavailable_marker_path()))?;
        let (info, live) = (self.info(run)?, self.read_live_wal(run)?);
        let log = self.database.data_folder()?.join("pg_wal");
        let names = |folder: &std::path::Path| {
            file::list_names(folder).map(BTreeSet::from_iter).map_err(String::from)
        };
        // PostgreSQL marks a file as done when it has sent it, or has received all of it. Read before the archive is listed.
        let (files, marks) = (names(&log)?, names(&log.join("archive_status"))?);
        let is_marked = |name: &str, mark: &str| marks.contains(&format!("{name}.{mark}"));
        let segments =
            files.iter().filter(|name| is_marked(name, "done")).filter_map(|name| live.size.parse_name(name));
        let done: Vec<WalPoint> =
            segments.filter(|one| live.history.contains_segment(*one, live.size)).collect();

        let leads_here = |one: &&BackupInfo| {
            one.database.id == info.current_database_id()
                && one.wal_end().is_some_and(|end| live.history.contains_point(end))
        };
        let Some(first) = info.backup.iter().rfind(leads_here).and_then(BackupInfo::wal_start) else {
            return Ok(Filled { sent_files: 0, gap_reason: None });
        };
        let list = || {
            let mut stored = ArchivedWal::list(self, &info, info.current_database_id(), run)?;
            stored.list_from(first.position, run).map(|()| stored)
        };
        let mut stored = list()?;
        let lacks_history = |timeline| {
            timeline > first.timeline
                && live.timelines.fork_point(timeline).is_some()
                && !stored.timelines.history_stored_at_s.contains_key(&timeline)
        };
        let histories = files
            .iter()
            .filter(|name| !is_marked(name, "ready") && timeline_of(name).is_some_and(lacks_history));
        let lacking = done.iter().filter(|one| {
            one.position >= live.size.segment_start(first.position) && !stored.segments.contains_key(one)
        });
        let missing: Vec<String> =
            histories.cloned().chain(lacking.map(|one| live.size.segment_name(*one))).collect();
        for name in &missing {
            // PostgreSQL may have removed the segment meanwhile, which the next listing shows.
            let sent = self.query(self.command(&["archive-push"])?.arg(log.join(name)), run);
            if log.join(name).exists() {
                sent?;
            }
        }
        if !missing.is_empty() {
            stored = list()?;
        }
        let last = done.iter().map(|one| one.position).max();
        let lacks = last.and_then(|last| stored.first_missing_segment(&live.history, first.position, last));
        let gap = lacks.filter(|name| !is_marked(name, "ready")).map(|name| self.gap_message(&name));
        let stray = stored.timelines.history_stored_at_s.keys().find(|timeline| **timeline > live.history.timeline()).map(|timeline| {
            format!(
                "another copy of the database has archived timeline {timeline} in the repository {}, so a restore can return the data of that copy. Stop that copy, delete the files and folders that begin with {timeline:08X} in archive/{1}, and run `palisade backup run {1}`",
                self.repository.location, self.backup.settings.name
            )
        });
        Ok(Filled { sent_files: missing.len(), gap_reason: gap.or(stray) })
    }

    pub(super) fn gap_message(&self, segment: &str) -> String {
        format!(
            "the WAL in the repository {} has a gap at segment {segment}, so later writes cannot be restored from there. The next backup ends the gap. Run `palisade backup run {}`",
            self.repository.location, self.backup.settings.name
        )
    }
}
