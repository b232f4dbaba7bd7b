//! The files of the log that a scratch server gets. It tells a file that the archive lacks, or that is damaged, from a repository that fails.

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

/// The clock of a repository may be so many seconds behind that of the database.
const CLOCKS_DIFFER_S: u64 = 60;

/// Gives a scratch server the log of one history.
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
    /// Puts a file of the log at `to`. False: the server is to do without it.
    pub(super) fn supply_file(&mut self, name: &str, to: &Path, run: &JobRun<'_>) -> Result<bool, JobError> {
        if let Some(timeline) = timeline_of(name) {
            // The server only looks whether these exist, and gives its own timeline the next number. The archive may lack some of them.
            if timeline > self.history.timeline() {
                return Ok(timeline <= self.highest_timeline && write_as_postgres(to, "#\n").map(|()| true)?);
            }
            return match self.archive.timelines.history_stored_at_s.contains_key(&timeline) {
                true => self.get(name, to, run).map(|()| true),
                // It was deleted with old backups, and the files of later timelines have its lines.
                false => match self.archive.timelines.history_file_text(timeline) {
                    lines if lines.is_empty() => Ok(false),
                    lines => Ok(write_as_postgres(to, &lines).map(|()| true)?),
                },
            };
        }
        // In place of a missing segment, PostgreSQL would read on in a timeline that a restore has given up.
        let segment = self
            .archive
            .segment_size
            .parse_name(name)
            .filter(|one| self.history.contains_segment(*one, self.archive.segment_size));
        let Some(checksum) = segment.and_then(|one| self.archive.segments.get(&one)) else {
            return Ok(false);
        };
        // pgBackRest does not compare it.
        let get = || match run
            .query(Command::new("sha1sum").arg(self.get(name, to, run).map(|()| to)?))?
            .contains(checksum)
        {
            true => Ok(()),
            false => Err(JobError::failed(JobFailureCause::Corrupt, "its checksum is wrong".to_owned())),
        };
        let again = |stopped| match stopped {
            JobError::Failed(_) => self.tool.info(run).map(|_| get()),
            elsewhere @ JobError::NoLongerAssigned(_) => Err(elsewhere),
        };
        // A failure of the repository is not a gap. So a segment counts as damaged only if the repository answers before and after the second attempt.
        match get().map_or_else(again, |()| Ok(Ok(())))? {
            Ok(()) => Ok(true),
            Err(JobError::Failed(why)) => {
                self.tool.info(run)?;
                let text = format!(
                    "segment {name} in the archive is damaged ({})",
                    crate::truncate_line(&why.message, 200)
                );
                self.damage = Some(JobFailure::new(JobFailureCause::Corrupt, text));
                Ok(false)
            }
            Err(elsewhere @ JobError::NoLongerAssigned(_)) => Err(elsewhere),
        }
    }

    fn get(&self, name: &str, to: &Path, run: &JobRun<'_>) -> Result<(), JobError> {
        drop(PrivateFiles.remove(to));
        let mut get = self.tool.command(&[
            "archive-get",
            &format!("--pg1-path={}", self.data_folder.display()),
            name,
        ])?;
        self.tool.run_command(get.arg(to), run)
    }

    /// PostgreSQL stops before the first transaction that is `dated` after its target, also if earlier dates follow. That date is
    /// wrong if the log behind this position was archived before it.
    pub(super) fn misdated_commit_failure(&self, position: u64, dated: SystemTime) -> Option<JobFailure> {
        let ArchivedWal { archived_at_s: archived, segment_size: size, .. } = &self.archive;
        let later = archived.iter().filter(|(one, _)| {
            one.position >= size.segment_start(position) && self.history.contains_segment(**one, *size)
        });
        let second = later.map(|(_, second)| *second).filter(|second| *second > 0).min()?;
        (second.saturating_add(CLOCKS_DIFFER_S) < time::unix_seconds(dated)).then(|| {
            format!(
                "the restored data can lack writes from before the wanted time. It ends before a transaction that is dated {}, but was \
                 archived by {}, so the clock of the database's host was ahead of the repository's. If only the repository's \
                 clock is wrong, nothing is missing. Check the data. A restore with --as and without --at has all writes, also the later ones",
                time::format_utc(dated),
                time::format_utc_ms(second.saturating_mul(1000))
            )
            .into()
        })
    }

    /// Why the server has stopped at this position, if the archive goes on.
    pub(super) fn gap_failure(&self, position: u64) -> Option<JobFailure> {
        let last = self.archive.last_segment_start(&self.history)?;
        let lacks = || {
            self.archive.first_missing_segment(&self.history, position, last).map(|name| {
            format!("the archive lacks segment {name}, which was deleted with an old backup or has never reached this repository")
        })
        };
        let unread = || {
            format!(
                "PostgreSQL cannot read on in segment {}",
                self.archive
                    .segment_size
                    .segment_name(self.history.segment(position, self.archive.segment_size))
            )
        };
        self.damage.clone().or_else(|| (position < last).then(|| lacks().unwrap_or_else(unread).into()))
    }
}
