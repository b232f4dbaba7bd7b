//! Fetches WAL files for the *scratch server*, the temporary PostgreSQL server that replays them during a
//! restore.
//!
//! PostgreSQL treats any file that it does not get as the end of the WAL. So this module has to distinguish a
//! missing or damaged segment, which ends the restored data early, from a failure of the repository, which
//! aborts the restore.

use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use palisade_client::jobs::JobFailureCause;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::PgBackRest;
use super::archived_wal::ArchivedWal;
use super::timelines::TimelineHistory;
use crate::backup::database::{timeline_of, write_as_postgres};
use crate::failure::JobFailure;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// How far the repository's clock may be behind that of the database's host.
pub(super) const MAX_CLOCK_SKEW_S: u64 = 60;

/// Supplies a scratch server with the WAL of one timeline history.
pub(super) struct WalSupplier<'a> {
    pub(super) tool: &'a PgBackRest<'a>,
    pub(super) archive: ArchivedWal<'a>,
    pub(super) history: TimelineHistory,
    /// The highest timeline in the archive or in the live data.
    pub(super) highest_timeline: u32,
    pub(super) data_folder: &'a Path,
    /// Why a segment in the archive cannot be read.
    pub(super) damage: Option<JobFailure>,
}

impl WalSupplier<'_> {
    /// Writes the WAL file `name` to `destination`. Returns `false` if the server has to do without the file.
    pub(super) fn supply_file(
        &mut self,
        name: &str,
        destination: &Path,
        run: &JobRun<'_>,
    ) -> Result<bool, JobError> {
        match timeline_of(name) {
            Some(timeline) => self.supply_history_file(name, timeline, destination, run),
            None => self.supply_segment(name, destination, run),
        }
    }

    fn supply_history_file(
        &self,
        name: &str,
        timeline: u32,
        destination: &Path,
        run: &JobRun<'_>,
    ) -> Result<bool, JobError> {
        // The server requests the history files of later timelines only to find an unused number for its new
        // timeline. The archive may lack some of those files, so a placeholder is supplied for every number
        // that is already in use.
        if timeline > self.history.timeline() {
            if timeline > self.highest_timeline {
                return Ok(false);
            }
            write_as_postgres(destination, "#\n")?;
            return Ok(true);
        }

        if self.archive.timelines.history_stored_at_s.contains_key(&timeline) {
            self.download(name, destination, run)?;
            return Ok(true);
        }

        // The file was deleted along with old backups, but the files of later timelines repeat its lines.
        let text = self.archive.timelines.history_file_text(timeline);
        if text.is_empty() {
            return Ok(false);
        }
        write_as_postgres(destination, &text)?;
        Ok(true)
    }

    fn supply_segment(&mut self, name: &str, destination: &Path, run: &JobRun<'_>) -> Result<bool, JobError> {
        // Segments of other histories are withheld. If a segment is missing, PostgreSQL would otherwise
        // continue on a timeline that a restore has abandoned.
        let segment = self
            .archive
            .segment_size
            .parse_name(name)
            .filter(|segment| self.history.contains_segment(*segment, self.archive.segment_size));
        let Some(checksum) = segment.and_then(|segment| self.archive.segments.get(&segment)) else {
            return Ok(false);
        };

        // An outage must not be mistaken for a gap. So a segment only counts as damaged if a second attempt
        // fails too, and the repository responds both before and after that attempt.
        let mut result = self.download_and_verify(name, checksum, destination, run);
        if let Err(JobError::Failed(_)) = result {
            self.tool.info(run)?;
            result = self.download_and_verify(name, checksum, destination, run);
        }
        match result {
            Ok(()) => Ok(true),
            Err(JobError::Failed(failure)) => {
                self.tool.info(run)?;
                let message = format!(
                    "segment {name} in the archive is damaged ({})",
                    crate::truncate_line(&failure.message, 200)
                );
                self.damage = Some(JobFailure::new(JobFailureCause::Corrupt, message));
                Ok(false)
            }
            Err(error @ JobError::NoLongerAssigned(_)) => Err(error),
        }
    }

    /// Downloads a segment and checks its SHA-1, which `pgbackrest archive-get` does not do.
    fn download_and_verify(
        &self,
        name: &str,
        checksum: &str,
        destination: &Path,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        self.download(name, destination, run)?;
        if !run.query(Command::new("sha1sum").arg(destination))?.contains(checksum) {
            return Err(JobError::failed(JobFailureCause::Corrupt, "its checksum is wrong".to_owned()));
        }
        Ok(())
    }

    fn download(&self, name: &str, destination: &Path, run: &JobRun<'_>) -> Result<(), JobError> {
        drop(PrivateFiles.remove(destination));
        let mut command = self.tool.command(&[
            "archive-get",
            &format!("--pg1-path={}", self.data_folder.display()),
            name,
        ])?;
        self.tool.run_command(command.arg(destination), run)
    }

    /// Detects a recovery that stopped too early because a commit has a wrong timestamp.
    ///
    /// PostgreSQL stops at the first commit that is dated after its target, even if commits with earlier
    /// times follow. The `commit_time` at `position` must be wrong if the WAL from there on was archived
    /// before that time.
    pub(super) fn misdated_commit_failure(
        &self,
        position: u64,
        commit_time: SystemTime,
    ) -> Option<JobFailure> {
        let segment_size = self.archive.segment_size;
        let later_segments = self.archive.archived_at_s.iter().filter(|(segment, _)| {
            segment.position >= segment_size.segment_start(position)
                && self.history.contains_segment(**segment, segment_size)
        });
        // A time of zero means that the repository did not report one.
        let archived_at_s = later_segments.map(|(_, time_s)| *time_s).filter(|time_s| *time_s > 0).min()?;
        if archived_at_s.saturating_add(MAX_CLOCK_SKEW_S) >= time::unix_seconds(commit_time) {
            return None;
        }

        let message = format!(
            "the restored data may be missing writes from before the requested time. It ends before a transaction that is dated {}, but was archived by {}, so the clock of the database's host was ahead of the repository's. If only the repository's clock is wrong, nothing is missing. A restore with --as and without --at includes all writes, even the later ones",
            time::format_utc(commit_time),
            time::format_utc_ms(archived_at_s.saturating_mul(1000))
        );
        Some(message.into())
    }

    /// Explains why the server stopped at `position`. Returns `None` if it has simply reached the end of the
    /// archive.
    pub(super) fn gap_failure(&self, position: u64) -> Option<JobFailure> {
        let last_segment_start = self.archive.last_segment_start(&self.history)?;
        if let Some(damage) = &self.damage {
            return Some(damage.clone());
        }
        if position >= last_segment_start {
            return None;
        }

        let message = match self.archive.first_missing_segment(&self.history, position, last_segment_start) {
            Some(name) => format!(
                "the archive is missing segment {name}, which was deleted with an old backup or never reached this repository"
            ),
            None => {
                let segment_size = self.archive.segment_size;
                let segment = self.history.segment(position, segment_size);
                format!(
                    "PostgreSQL cannot read any further in segment {}",
                    segment_size.segment_name(segment)
                )
            }
        };
        Some(message.into())
    }
}
