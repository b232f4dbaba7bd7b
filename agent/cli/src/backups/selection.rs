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
    /// offset is in this host's time zone. A day without a time means its end.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    at: Option<At>,
    /// Restore the backup with this id, as `palisade backup list NAME` shows it.
    #[arg(long, value_name = "ID")]
    snapshot: Option<String>,
    /// Restore only a backup that has passed a restore test.
    #[arg(long)]
    proven: bool,
    /// Restore only from this repository: `first`, `second`, or its place as the configuration has it.
    #[arg(long, value_name = "PLACE")]
    repository: Option<String>,
    /// Restore a backup that the cluster with this name has made.
    #[arg(long, value_name = "NAME", conflicts_with = "snapshot")]
    cluster: Option<String>,
}

/// People also copy the id of a snapshot into `--at`.
#[derive(Clone, Debug)]
enum At {
    Time(SystemTime),
    Snapshot(String),
}

fn moment(text: &str) -> Result<At, String> {
    match text.len() >= 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        true => Ok(At::Snapshot(text.to_owned())),
        false => time::parse_user_input(text, SystemTime::now()).map(At::Time),
    }
}

impl BackupSelection {
    pub(crate) fn resolve<'a>(
        &'a self,
        backup: &'a LocalBackup,
    ) -> Result<(Option<SystemTime>, SnapshotFilter<'a>), CommandError> {
        let (at, snapshot) = match &self.at {
            Some(At::Time(time)) => (Some(*time), self.snapshot.as_deref()),
            Some(At::Snapshot(_)) if self.snapshot.is_some() => {
                return Err(CommandError::usage("--at and --snapshot both name a backup. Leave one out"));
            }
            Some(At::Snapshot(id)) => (None, Some(id.as_str())),
            None => (None, self.snapshot.as_deref()),
        };
        let places: Vec<&str> =
            backup.settings.repositories.iter().map(|one| one.location.as_str()).collect();
        let place = |typed: &str| {
            let is_it = |(word, place): &(&str, &str)| {
                *word == typed || place.trim_end_matches('/') == typed.trim_end_matches('/')
            };
            ["first", "second"]
                .into_iter()
                .zip(places.iter().copied())
                .find(is_it)
                .map(|(_, place)| place)
                .ok_or_else(|| {
                    CommandError::usage(format!(
                        "backup {} has no repository `{typed}`. Configured: {}",
                        backup.settings.name,
                        places.join(", ")
                    ))
                })
        };
        let repository = self.repository.as_deref().map(place).transpose()?;
        let which = SnapshotFilter {
            snapshot_id: snapshot,
            restore_tested_only: self.proven,
            cluster: self.cluster.as_deref(),
            repository,
        };
        Ok((at, which))
    }
}
