//! The archive of PostgreSQL's log, by which a database can be restored to any second.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::SystemTime;

use serde::Deserialize;

use super::{Info, PgBackRest};
use crate::job::Stopped;
use crate::run::Run;
use crate::time;

/// The digits of a segment's name: timeline, log and segment.
const NAME: usize = 24;
/// The first two of these name its folder in the archive.
const FOLDER: usize = 16;

/// An entry of `pgbackrest repo-ls --output=json`.
#[derive(Deserialize)]
struct Entry {
    /// When a file was written, in seconds since 1970.
    #[serde(default)]
    time: u64,
}

impl PgBackRest<'_> {
    /// Whether the live server archives its log at all.
    pub(in crate::backup) fn archives(&self, run: &Run<'_>) -> Result<(), Stopped> {
        if self.database.ask("show archive_mode", run)? != "off" {
            return Ok(());
        }
        let name = self.backup.workload.as_deref().unwrap_or_default();
        Err(format!(
            "PostgreSQL has to restart once before it archives its log. Run `palisade workload move {name} --reason backup`, or stop and start the workload"
        ).into())
    }

    /// Has the live server send its log up to this moment to all repositories.
    pub(in crate::backup) fn switch_log(&self, run: &Run<'_>) -> Result<(), Stopped> {
        run.ask(&mut self.for_all(&["check", "--archive-timeout=20"])?).map(drop)
    }

    /// Sends the segments that this host has, and the archive lacks: a primary that dies has not sent its last ones, and the standby that takes
    /// over never sends what it has received. Returns how many.
    pub(in crate::backup) fn fill_gaps(&self, run: &Run<'_>) -> Result<usize, Stopped> {
        let info = self.info(run)?;
        let Some(first) = info.backup.last().and_then(|backup| backup.archive.start.as_deref()) else {
            return Ok(0);
        };
        let log = self.database.place()?.1.join("pg_wal");
        // PostgreSQL marks a segment as done when it has sent it, or has received all of it.
        let marks = fs::read_dir(log.join("archive_status")).into_iter().flatten().flatten();
        let done =
            marks.filter_map(|mark| Some(mark.file_name().to_str()?.strip_suffix(".done")?.to_owned()));
        let mut missing: BTreeSet<String> = done
            .filter(|name| name.len() == NAME && name.as_str() >= first && log.join(name).exists())
            .collect();
        let folders: BTreeSet<String> =
            missing.iter().filter_map(|name| name.get(..FOLDER)).map(str::to_owned).collect();
        for folder in folders {
            for name in self.list(&format!("{}/{folder}", self.archive(&info)), run)?.keys() {
                // `NAME-CHECKSUM.zst`, but not `NAME.partial-…` or `NAME.00000028.backup`.
                missing.remove(name.split('-').next().unwrap_or_default());
            }
        }
        for name in &missing {
            run.ask(self.for_all(&["archive-push"])?.arg(log.join(name)))?;
        }
        Ok(missing.len())
    }

    /// The timeline that has the data of this moment. That is the latest one, unless a restore has gone back in time since then.
    pub(super) fn timeline_at(&self, at: SystemTime, info: &Info, run: &Run<'_>) -> Result<String, Stopped> {
        let archive = self.archive(info);
        for (name, entry) in self.list(&archive, run)? {
            let timeline =
                name.strip_suffix(".history").and_then(|digits| u32::from_str_radix(digits, 16).ok());
            let Some(timeline) = timeline.filter(|_| entry.time > time::seconds(at)) else { continue };
            let history = run.ask(&mut self.command(&["repo-get", &format!("{archive}/{name}")])?)?;
            // The last line has the reason for the timeline: `2 0/5000098 before 2026-12-24 15:30:01+00`.
            if !history.trim_end().ends_with("no recovery target specified") {
                return Ok(timeline.saturating_sub(1).to_string());
            }
        }
        Ok("latest".to_owned())
    }

    fn archive(&self, info: &Info) -> String {
        format!(
            "archive/{}/{}",
            self.backup.settings.name,
            info.archive.last().map_or("", |archive| &archive.id)
        )
    }

    fn list(&self, folder: &str, run: &Run<'_>) -> Result<BTreeMap<String, Entry>, Stopped> {
        let answer = run.ask(&mut self.command(&["repo-ls", "--output=json", folder])?)?;
        serde_json::from_str(&answer)
            .map_err(|error| format!("the answer of `pgbackrest repo-ls` cannot be read: {error}").into())
    }
}
