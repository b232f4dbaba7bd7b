//! Reads `scrub` of a `[[backup]]`: a regular check of the live data, so that corruption is noticed while
//! uncorrupted backups still exist.

use serde::Deserialize;
use toml::Spanned;

use super::WEEK;
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::part::PartKind;
use crate::schedule::{RawTimes, Schedule};
use crate::workload::Workload;

/// How the live data is checked for corruption.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Scrub {
    /// When the check runs.
    pub schedule: Schedule,
    /// The program that does the check.
    pub tool: ScrubTool,
}

/// The programs that check live data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScrubTool {
    /// `pg_amcheck`, on each replica of this database cluster.
    Postgres(crate::part::Postgres),
    /// `drbdadm verify` of this resource.
    Drbd(String),
    /// The administrator's own program.
    Program(Vec<String>),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct RawScrub {
    every: Option<SpannedText>,
    at: Option<Spanned<RawTimes>>,
    days: Option<Spanned<Vec<SpannedText>>>,
    program: Option<Spanned<Vec<SpannedText>>>,
}

impl ConfigReader<'_> {
    pub(super) fn read_scrub(
        &self,
        raw: &Spanned<RawScrub>,
        workload: Option<&Workload>,
    ) -> Result<Scrub, ConfigError> {
        let RawScrub { every, at, days, program } = raw.get_ref();
        let tool = if let Some(words) = program {
            ScrubTool::Program(self.read_command(words)?)
        } else if let Some(tool) = workload.and_then(default_scrub_tool) {
            tool
        } else {
            let message =
                "`scrub` has no `program`, and the backup has no workload with a `postgres` or `drbd` part";
            let help =
                "add a program that checks the data, such as program = [\"/usr/local/sbin/scrub-tank\"]";
            return Err(self.error(raw.span(), message, help));
        };
        let interval = self.read_job_interval(every.as_ref(), WEEK)?;
        Ok(Scrub { schedule: self.read_schedule(interval, at.as_ref(), days.as_ref(), WEEK)?, tool })
    }
}

/// Returns the checker for the first part of `workload` that has one.
fn default_scrub_tool(workload: &Workload) -> Option<ScrubTool> {
    for part in &workload.parts {
        if let PartKind::Postgres(database) = &part.kind {
            return Some(ScrubTool::Postgres(database.clone()));
        }
        if let PartKind::Drbd(drbd) = &part.kind {
            return Some(ScrubTool::Drbd(drbd.resource.clone()));
        }
    }
    None
}
