//! The options by which an operator chooses one of the stored backups.

use std::time::SystemTime;

use clap::Args;
use palisade_client::time;
use palisade_jobs::backup::{LocalBackup, SnapshotFilter};

use crate::command::CommandError;

#[derive(Debug, Args)]
pub(crate) struct BackupSelection {
    /// Restore the last backup from this time or before. With pgbackrest, restore the data of exactly this time. By default, the newest data.
    ///
    /// Examples: "2026-12-24 15:30", "2026-12-24 15:30:01.25+01", "2026-12-24 14:30:01 UTC", "yesterday 18:00", "2h ago". A time without an
    /// offset is in this host's time zone. A date alone means the end of that day.
    #[arg(long, value_name = "TIME", value_parser = parse_time_or_snapshot)]
    at: Option<TimeOrSnapshot>,
    /// Restore the backup with this id, as shown by `palisade backup list NAME`.
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// Restore only a backup that has passed a restore test.
    #[arg(long)]
    proven: bool,
    /// Restore only from this repository: `first`, `second`, or its location as written in the configuration.
    #[arg(long, value_name = "PLACE")]
    repository: Option<String>,
    /// Restore a backup made by the cluster with this name.
    #[arg(long, value_name = "NAME", conflicts_with = "snapshot")]
    cluster: Option<String>,
}

/// A value of `--at`. Operators sometimes paste a snapshot id there, so an id is accepted as well as a time.
#[derive(Clone, Debug)]
enum TimeOrSnapshot {
    Time(SystemTime),
    Snapshot(String),
}

fn parse_time_or_snapshot(text: &str) -> Result<TimeOrSnapshot, String> {
    let is_snapshot_id = text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if is_snapshot_id {
        return Ok(TimeOrSnapshot::Snapshot(text.to_owned()));
    }
    time::parse_user_input(text, SystemTime::now()).map(TimeOrSnapshot::Time)
}

impl BackupSelection {
    /// Returns the point in time to restore, if one was given, and the filter that the other options
    /// describe.
    pub(crate) fn resolve<'a>(
        &'a self,
        backup: &'a LocalBackup,
    ) -> Result<(Option<SystemTime>, SnapshotFilter<'a>), CommandError> {
        let (at, snapshot) = match &self.at {
            Some(TimeOrSnapshot::Time(time)) => (Some(*time), self.snapshot.as_deref()),
            Some(TimeOrSnapshot::Snapshot(_)) if self.snapshot.is_some() => {
                return Err(CommandError::usage(
                    "--at and --snapshot both select a backup. Use only one of them",
                ));
            }
            Some(TimeOrSnapshot::Snapshot(id)) => (None, Some(id.as_str())),
            None => (None, self.snapshot.as_deref()),
        };
        let repository = self.repository.as_deref().map(|name| find_repository(backup, name)).transpose()?;
        let filter = SnapshotFilter {
            snapshot_id: snapshot,
            restore_tested_only: self.proven,
            cluster: self.cluster.as_deref(),
            repository,
        };
        Ok((at, filter))
    }
}

/// Returns the location of the repository that `name` selects. `name` is `first`, `second` or a location.
fn find_repository<'a>(backup: &'a LocalBackup, name: &str) -> Result<&'a str, CommandError> {
    let locations: Vec<&str> =
        backup.settings.repositories.iter().map(|repository| repository.location.as_str()).collect();
    for (ordinal, location) in ["first", "second"].into_iter().zip(&locations) {
        if ordinal == name || location.trim_end_matches('/') == name.trim_end_matches('/') {
            return Ok(location);
        }
    }
    Err(CommandError::usage(format!(
        "backup {} has no repository `{name}`. Configured: {}",
        backup.settings.name,
        locations.join(", ")
    )))
}
