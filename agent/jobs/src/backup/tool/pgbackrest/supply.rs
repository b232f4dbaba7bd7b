//! The files of the log that a scratch server gets. It tells a file that the archive lacks, or that is damaged, from a repository that fails.

use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use palisade_client::jobs::JobFailureCause;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::PgBackRest;
use super::stored::Stored;
use super::timelines::History;
use crate::backup::database::{timeline_of, write_as_postgres};
use crate::job::Stopped;
use crate::run::Run;
use crate::time;
use crate::trouble::Trouble;

/// The clock of a repository may be so many seconds behind that of the database.
const CLOCKS_DIFFER_S: u64 = 60;

/// Gives a scratch server the log of one history.
pub(super) struct Supply<'a> {
    pub(super) tool: &'a PgBackRest<'a>,
    pub(super) stored: Stored<'a>,
    pub(super) history: History,
    /// The highest timeline in the archive or in the live data.
    pub(super) used: u32,
    pub(super) data: &'a Path,
    /// Why a segment in the archive cannot be read.
    pub(super) damage: Option<Trouble>,
}

impl Supply<'_> {
    /// Puts a file of the log at `to`. False: the server is to do without it.
    pub(super) fn give(&mut self, name: &str, to: &Path, run: &Run<'_>) -> Result<bool, Stopped> {
        if let Some(timeline) = timeline_of(name) {
            // The server only looks whether these exist, and gives its own timeline the next number. The archive may lack some of them.
            if timeline > self.history.timeline() {
                return Ok(timeline <= self.used && write_as_postgres(to, "#\n").map(|()| true)?);
            }
            return match self.stored.timelines.stored.contains_key(&timeline) {
                true => self.get(name, to, run).map(|()| true),
                // It was deleted with old backups, and the files of later timelines have its lines.
                false => match self.stored.timelines.file(timeline) {
                    lines if lines.is_empty() => Ok(false),
                    lines => Ok(write_as_postgres(to, &lines).map(|()| true)?),
                },
            };
        }
        // In place of a missing segment, PostgreSQL would read on in a timeline that a restore has given up.
        let segment = self.stored.size.read(name).filter(|one| self.history.has(*one, self.stored.size));
        let Some(checksum) = segment.and_then(|one| self.stored.segments.get(&one)) else { return Ok(false) };
        // pgBackRest does not compare it.
        let get = || match run
            .ask(Command::new("sha1sum").arg(self.get(name, to, run).map(|()| to)?))?
            .contains(checksum)
        {
            true => Ok(()),
            false => Err(Stopped::failed(JobFailureCause::Corrupt, "its checksum is wrong".to_owned())),
        };
        let again = |stopped| match stopped {
            Stopped::Failed(_) => self.tool.info(run).map(|_| get()),
            elsewhere @ Stopped::NotHere(_) => Err(elsewhere),
        };
        // A failure of the repository is not a gap. So a segment counts as damaged only if the repository answers before and after the second attempt.
        match get().map_or_else(again, |()| Ok(Ok(())))? {
            Ok(()) => Ok(true),
            Err(Stopped::Failed(why)) => {
                self.tool.info(run)?;
                let text = format!(
                    "segment {name} in the archive is damaged ({})",
                    crate::truncate_line(&why.text, 200)
                );
                self.damage = Some(Trouble::new(JobFailureCause::Corrupt, text));
                Ok(false)
            }
            Err(elsewhere @ Stopped::NotHere(_)) => Err(elsewhere),
        }
    }

    fn get(&self, name: &str, to: &Path, run: &Run<'_>) -> Result<(), Stopped> {
        drop(PrivateFiles.remove(to));
        let mut get =
            self.tool.command(&["archive-get", &format!("--pg1-path={}", self.data.display()), name])?;
        self.tool.does(get.arg(to), run)
    }

    /// PostgreSQL stops before the first transaction that is `dated` after its target, also if earlier dates follow. That date is
    /// wrong if the log behind this position was archived before it.
    pub(super) fn dated_too_late(&self, position: u64, dated: SystemTime) -> Option<Trouble> {
        let Stored { archived, size, .. } = &self.stored;
        let later = archived
            .iter()
            .filter(|(one, _)| one.position >= size.begin(position) && self.history.has(**one, *size));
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
    pub(super) fn gap(&self, position: u64) -> Option<Trouble> {
        let last = self.stored.last(&self.history)?;
        let lacks = || {
            self.stored.lacks(&self.history, position, last).map(|name| {
            format!("the archive lacks segment {name}, which was deleted with an old backup or has never reached this repository")
        })
        };
        let unread = || {
            format!(
                "PostgreSQL cannot read on in segment {}",
                self.stored.size.name(self.history.segment(position, self.stored.size))
            )
        };
        self.damage.clone().or_else(|| (position < last).then(|| lacks().unwrap_or_else(unread).into()))
    }
}
