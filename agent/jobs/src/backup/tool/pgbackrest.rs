//! Stores backups of a PostgreSQL database with pgBackRest.
//!
//! pgBackRest keeps a database's backups and its archived write-ahead log (WAL) in a *stanza*. Each backup
//! has a *label* as its id. Palisade stores its own metadata in the *annotations* of a backup.
//!
//! Each command is configured with just one repository, so that an unreachable repository cannot hold up the
//! other one. The interface is documented in pgBackRest's "Command Reference", and was tested with versions
//! 2.45 and 2.55.

mod archived_wal;
mod checks;
mod expire;
mod failure;
mod info;
mod live_wal;
mod owner;
mod recover;
mod recovery_windows;
mod settings;
mod timelines;
mod upgrade;
mod wal_scan;
mod wal_supplier;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use palisade_client::jobs::JobFailureCause;
use palisade_config::{BackupTool, Repository};

use super::{
    BackupSnapshot, FetchRequest, FetchResult, RepositoryIdentity, RepositoryTool, SavedBackup, needs_full,
    path_below,
};
use crate::backup::database::scratch::ScratchDatabase;
use crate::backup::database::{LiveDatabase, as_postgres, chown_to_postgres};
use crate::backup::ledger::BackupLedger;
use crate::backup::retention::OutdatedSnapshots;
use crate::backup::snapshot_marks::SnapshotMarks;
use crate::backup::{LocalBackup, restore_test, save};
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;
use info::{CLUSTER_ANNOTATION, MACHINE_ANNOTATION, StanzaInfo};
use live_wal::LiveWal;

/// The number of daily verification runs between two actual verifications. pgBackRest cannot verify just a
/// part of a repository, so the runs in between do nothing.
const VERIFY_INTERVAL_PARTS: u64 = 14;

pub(in crate::backup) struct PgBackRest<'a> {
    backup: &'a LocalBackup,
    repository: &'a Repository,
    /// The position of the repository in the configuration: 1 or 2.
    repository_number: u32,
    pub(in crate::backup) database: LiveDatabase,
    full_every: Duration,
}

impl<'a> PgBackRest<'a> {
    /// Returns one instance for each repository, or none if the backup uses another tool.
    pub(in crate::backup) fn for_each_repository(backup: &'a LocalBackup) -> impl Iterator<Item = Self> {
        (1..).zip(&backup.settings.repositories).filter_map(move |(number, repository)| {
            let BackupTool::PgBackRest { database, full_every } = &backup.settings.tool else { return None };
            Some(Self {
                backup,
                repository,
                repository_number: number,
                database: LiveDatabase::from_part(database),
                full_every: Duration::from_millis(full_every.0),
            })
        })
    }

    fn command(&self, arguments: &[&str]) -> Result<Command, String> {
        let mut command = as_postgres("pgbackrest")?;
        command
            .arg(format!("--config={}", self.write_settings()?.display()))
            .arg(format!("--stanza={}", self.backup.settings.name))
            .args(arguments);
        Ok(command)
    }

    /// Returns the options that record this cluster and host as the origin of a backup.
    fn origin_annotations(&self) -> [String; 2] {
        let origin = &self.backup.origin;
        [(CLUSTER_ANNOTATION, &origin.cluster), (MACHINE_ANNOTATION, &origin.machine_id)]
            .map(|(name, value)| format!("--annotation={name}={value}"))
    }

    fn too_old_message(&self) -> String {
        let version = self.database.version;
        format!("This pgBackRest is too old for PostgreSQL {version}. Install a newer one on every host")
    }

    /// Whether the next backup must be a full one. `earlier` lists this cluster's backups, oldest first.
    fn needs_full_backup(&self, earlier: &[BackupSnapshot], info: &StanzaInfo, live: &LiveWal) -> bool {
        // pgBackRest builds an incremental backup on the last backup of the stanza, even if another cluster
        // made that backup, or if the database has since been restored to a point before it.
        let can_build_on_last = info.backup.last().is_some_and(|last| {
            earlier.iter().any(|snapshot| snapshot.id == last.label && snapshot.complete)
                && last.origin().is_some()
                && last.wal_end().is_some_and(|end| live.history.contains_point(end))
        });

        let damage_found_ms =
            BackupLedger::read(self.backup).damage(self.backup, self).map(|damage| damage.found_ms);
        let has_undamaged_full = earlier.iter().any(|snapshot| {
            let is_full = snapshot.chain.as_ref() == Some(&snapshot.id);
            is_full && damage_found_ms.is_none_or(|found_ms| snapshot.time_ms() > found_ms)
        });

        !can_build_on_last || !has_undamaged_full || needs_full(earlier, self.full_every)
    }

    /// Describes the backup that this host has added to the stanza since `before`.
    fn describe_new_backup(&self, before: &StanzaInfo, run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        let new_backup = self
            .info(run)?
            .backup
            .into_iter()
            .rfind(|backup| {
                before.find_backup(&backup.label).is_none()
                    && backup.origin().as_ref() == Some(&self.backup.origin)
            })
            .ok_or_else(|| "pgBackRest does not list the backup that it just made".to_owned())?;
        if new_backup.has_corrupt_pages() {
            let message = format!(
                "the live data is corrupt: backup {} has pages with a wrong checksum. Run `pg_amcheck --all`, and restore an earlier backup if the other replica is corrupt too",
                new_backup.label
            );
            return Err(JobError::failed(JobFailureCause::Corrupt, message));
        }
        Ok(SavedBackup {
            id: new_backup.label,
            bytes: new_backup.info.size,
            added_bytes: Some(new_backup.info.delta),
            ..SavedBackup::default()
        })
    }
}

impl RepositoryTool for PgBackRest<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn source_paths(&self, _: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError> {
        Ok(vec![self.database.data_folder()?])
    }

    fn identity(&self, run: &JobRun<'_>) -> Result<RepositoryIdentity, JobError> {
        if self.info_if_exists(&[], run)?.is_none() {
            return Ok(RepositoryIdentity::Missing);
        }
        match self.read_stanza_owner(run)? {
            Some(owner) => Ok(RepositoryIdentity::Id(owner.repository_id)),
            None => Ok(RepositoryIdentity::WithoutId),
        }
    }

    fn check_host(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.check_programs(run)?;
        self.check_permissions(run)?;
        self.info(run)?;
        if let Some(owner) = self.read_stanza_owner(run)? {
            self.check_may_write(&owner)?;
        }
        Ok(())
    }

    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        if let Some(directory) = self.repository.local_directory()
            && !directory.exists()
        {
            fs::create_dir(directory).map_err(with_path(directory))?;
            chown_to_postgres(directory)?;
        }
        self.query(&mut self.command(&["stanza-create"])?, run)?;
        self.claim_stanza(run)
    }

    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let data_folder = self.database.data_folder()?;
        let info = self.info(run)?;
        Ok(info
            .backup
            .iter()
            .filter_map(|backup| backup.to_snapshot(&data_folder, self.repository))
            .collect())
    }

    fn snapshots_reaching(
        &self,
        point_in_time: Option<SystemTime>,
        mut snapshots: Vec<BackupSnapshot>,
        run: &JobRun<'_>,
    ) -> Result<Vec<BackupSnapshot>, JobError> {
        if let Some(labels) = self.labels_reaching(point_in_time, &snapshots, run)? {
            snapshots.retain(|snapshot| labels.contains(&snapshot.id));
        }
        Ok(snapshots)
    }

    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        self.check_archiving(run)?;
        self.claim_stanza(run)?;
        // Other failures are ignored, because a new backup does not need the earlier WAL.
        if let Err(error @ JobError::NoLongerAssigned(_)) = self.fill_archive_gaps(run) {
            return Err(error);
        }

        let before = self.info(run)?;
        let live = self.read_live_wal(run)?;
        let is_full = self.needs_full_backup(earlier, &before, &live);
        let total_bytes = self
            .database
            .query("select sum(pg_database_size(oid)) from pg_database", run)?
            .parse()
            .unwrap_or(0);

        // After a promotion, `pg_control` names the previous timeline until the first checkpoint, and
        // pgBackRest would refuse the backup.
        run.report_step("waiting for a checkpoint");
        self.database.checkpoint(run)?;

        let type_option = if is_full { "--type=full" } else { "--type=incr" };
        // Without `--start-fast`, PostgreSQL spreads the backup's checkpoint over 4.5 minutes.
        let mut command =
            self.command(&["backup", type_option, "--start-fast", "--log-level-console=detail"])?;
        let exit = run.run_program(command.args(self.origin_annotations()), &mut |line| {
            if let Some(permille) = parse_progress_permille(line) {
                run.report_progress(save::SAVING_STEP, total_bytes * permille / 1000, total_bytes);
            }
        })?;
        self.check_exit(&exit)?;
        self.describe_new_backup(&before, run)
    }

    fn adopt(&self, snapshots: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError> {
        self.adopt_stanza(snapshots, run)?;
        for snapshot in snapshots {
            let mut annotate = self.command(&["annotate", &format!("--set={}", snapshot.id)])?;
            self.query(annotate.args(self.origin_annotations()), run)?;
        }

        let after = self.info(run)?;
        for snapshot in snapshots {
            let origin = after.find_backup(&snapshot.id).and_then(|backup| backup.origin());
            if origin.as_ref() != Some(&self.backup.origin) {
                return Err(format!(
                    "pgBackRest did not record the cluster in backup {}. Run the command again",
                    snapshot.id
                )
                .into());
            }
        }
        Ok(())
    }

    fn last_wal_segment(&self, run: &JobRun<'_>) -> Option<String> {
        let info = self.info(run).ok()?;
        info.archive.iter().find(|archive| archive.database.id == info.current_database_id())?.max.clone()
    }

    fn has_newest_wal(&self, run: &JobRun<'_>) -> bool {
        self.history_ends_with_live_wal(None, run)
    }

    fn set_marks(
        &self,
        snapshots: &[BackupSnapshot],
        marks: SnapshotMarks,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let annotations = marks.named_flags().map(|(name, is_set)| format!("--annotation={name}={is_set}"));
        for snapshot in snapshots {
            let mut annotate = self.command(&["annotate", &format!("--set={}", snapshot.id)])?;
            self.query(annotate.args(&annotations), run)?;
        }
        Ok(())
    }

    fn backups_needed_for_wal(&self, run: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        let info = self.info(run)?;
        let backups = self.recovery_window_backups(&info, run)?;
        Ok(backups.into_iter().map(|backup| backup.label.clone()).collect())
    }

    fn recovery_windows(&self, run: &JobRun<'_>) -> Result<Vec<RangeInclusive<u64>>, JobError> {
        self.read_recovery_windows(run)
    }

    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        self.expire(outdated, run)
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        self.recover(fetch, run)
    }

    fn test_restored(
        &self,
        _: &BackupSnapshot,
        scratch: &Path,
        check: &restore_test::RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let data_folder = path_below(scratch, &self.database.data_folder()?);
        let database = ScratchDatabase::new(&self.database, scratch, &data_folder)?;
        let server = database.start(run)?;
        server.query("select count(*) from pg_class", run)?;
        check.run(&database.client_sandbox(scratch), &ScratchDatabase::client_environment(), run)
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        if part.is_some_and(|part| part % VERIFY_INTERVAL_PARTS != 0) {
            return Ok(false);
        }
        self.check_files(run)?;
        self.check_wal(run)?;
        Ok(true)
    }
}

/// Extracts the progress from a line such as
/// `P01 DETAIL: backup file /data/base/1/1249 (456KB, 12.34%) checksum 4e1f…`.
fn parse_progress_permille(line: &str) -> Option<u64> {
    let percent = line.rsplit_once("%)")?.0.rsplit(' ').next()?;
    let (whole, fraction) = percent.split_once('.').unwrap_or((percent, "0"));
    let whole = whole.parse::<u64>().ok()?.min(100);
    let tenths = u64::from(fraction.chars().next()?.to_digit(10)?);
    Some((whole * 10 + tenths).min(1000))
}
