//! pgBackRest, as Palisade calls it. Described by its "Command Reference"; seen with versions 2.45 and 2.55. Each command knows only one
//! repository, so no repository waits for the other one.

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
use info::{CLUSTER_ANNOTATION, MACHINE_ANNOTATION};

pub(in crate::backup) struct PgBackRest<'a> {
    backup: &'a LocalBackup,
    repository: &'a Repository,
    /// Of the repository: 1 or 2.
    repository_number: u32,
    pub(in crate::backup) database: LiveDatabase,
    full_every: Duration,
}

impl<'a> PgBackRest<'a> {
    /// One for each repository of a backup with this tool.
    pub(in crate::backup) fn for_each_repository(backup: &'a LocalBackup) -> impl Iterator<Item = Self> {
        (1..).zip(&backup.settings.repositories).filter_map(move |(number, repository)| {
            let BackupTool::PgBackRest { database, full_every } = &backup.settings.tool else { return None };
            let (database, full_every) =
                (LiveDatabase::from_part(database), Duration::from_millis(full_every.0));
            Some(Self { backup, repository, repository_number: number, database, full_every })
        })
    }

    fn command(&self, words: &[&str]) -> Result<Command, String> {
        let mut command = as_postgres("pgbackrest")?;
        command
            .arg(format!("--config={}", self.write_settings()?.display()))
            .arg(format!("--stanza={}", self.backup.settings.name))
            .args(words);
        Ok(command)
    }

    /// The options by which a backup names its maker.
    fn annotations(&self) -> [String; 2] {
        let maker = &self.backup.origin;
        [(CLUSTER_ANNOTATION, &maker.cluster), (MACHINE_ANNOTATION, &maker.machine_id)]
            .map(|(name, value)| format!("--annotation={name}={value}"))
    }

    fn too_old_message(&self) -> String {
        let version = self.database.version;
        format!("This pgBackRest is too old for PostgreSQL {version}. Install a newer one on every host")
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
        Ok(self
            .read_stanza_owner(run)?
            .map_or(RepositoryIdentity::WithoutId, |owner| RepositoryIdentity::Id(owner.repository_id)))
    }

    fn check_host(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        self.check_programs(run)?;
        self.check_permissions(run)?;
        self.info(run)?;
        self.read_stanza_owner(run)?.map_or(Ok(()), |owner| Ok(self.check_may_write(&owner)?))
    }

    fn create_repository(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        if let Some(directory) = self.repository.local_directory().filter(|one| !one.exists()) {
            fs::create_dir(directory).map_err(with_path(directory))?;
            chown_to_postgres(directory)?;
        }
        self.query(&mut self.command(&["stanza-create"])?, run)?;
        self.claim_stanza(run)
    }

    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let data = self.database.data_folder()?;
        Ok(self.info(run)?.backup.iter().filter_map(|one| one.to_snapshot(&data, self.repository)).collect())
    }

    fn snapshots_reaching(
        &self,
        at: Option<SystemTime>,
        mut snapshots: Vec<BackupSnapshot>,
        run: &JobRun<'_>,
    ) -> Result<Vec<BackupSnapshot>, JobError> {
        if let Some(labels) = self.labels_reaching(at, &snapshots, run)? {
            snapshots.retain(|one| labels.contains(&one.id));
        }
        Ok(snapshots)
    }

    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        self.check_archiving(run)?;
        self.claim_stanza(run)?;
        // The backup does not need the earlier log, and it ends a gap.
        if let Err(elsewhere @ JobError::NoLongerAssigned(_)) = self.fill_archive_gaps(run) {
            return Err(elsewhere);
        }
        let (before, live) = (self.info(run)?, self.read_live_wal(run)?);
        // pgBackRest builds on the last backup of the stanza, also if another cluster has made it, or if a restore has given up its data.
        let builds_on_last = before.backup.last().is_some_and(|last| {
            earlier.iter().any(|own| own.id == last.label && own.complete)
                && last.origin().is_some()
                && last.wal_end().is_some_and(|end| live.history.contains_point(end))
        });
        let damaged_ms =
            BackupLedger::read(self.backup).damage(self.backup, self).map(|damage| damage.found_ms);
        let is_sound = |full: &BackupSnapshot| {
            full.chain.as_ref() == Some(&full.id) && Some(full.time_ms()) > damaged_ms
        };
        let is_full =
            !builds_on_last || !earlier.iter().any(is_sound) || needs_full(earlier, self.full_every);
        let total = self
            .database
            .query("select sum(pg_database_size(oid)) from pg_database", run)?
            .parse()
            .unwrap_or(0);
        run.report_step("waiting for a checkpoint");
        // Until the first checkpoint after a promotion, `pg_control` has the previous timeline, and pgBackRest refuses a backup.
        self.database.checkpoint(run)?;
        let kind = if is_full { "--type=full" } else { "--type=incr" };
        // By default, PostgreSQL spreads the checkpoint over 4.5 minutes.
        let mut command = self.command(&["backup", kind, "--start-fast", "--log-level-console=detail"])?;
        let ended = run.run_program(command.args(self.annotations()), &mut |line| {
            done_permille(line)
                .into_iter()
                .for_each(|done| run.report_progress(save::SAVING_STEP, total * done / 1000, total));
        })?;
        self.check_exit(&ended)?;
        let mut after = self.info(run)?.backup.into_iter();
        let made = after
            .rfind(|one| {
                before.find_backup(&one.label).is_none() && one.origin().as_ref() == Some(&self.backup.origin)
            })
            .ok_or_else(|| "pgBackRest does not list the backup that it has made".to_owned())?;
        if made.error == Some(true) {
            let why = format!(
                "the live data is corrupt: backup {} has pages with a wrong checksum. Run `pg_amcheck --all`, and restore an earlier backup if the other replica is corrupt too",
                made.label
            );
            return Err(JobError::failed(JobFailureCause::Corrupt, why));
        }
        Ok(SavedBackup {
            id: made.label,
            bytes: made.info.size,
            added_bytes: Some(made.info.delta),
            ..SavedBackup::default()
        })
    }

    fn adopt(&self, snapshots: &[BackupSnapshot], run: &JobRun<'_>) -> Result<(), JobError> {
        self.adopt_stanza(snapshots, run)?;
        for snapshot in snapshots {
            let mut annotate = self.command(&["annotate", &format!("--set={}", snapshot.id)])?;
            self.query(annotate.args(self.annotations()), run)?;
        }
        let after = self.info(run)?;
        let maker = |one: &BackupSnapshot| after.find_backup(&one.id)?.origin();
        match snapshots.iter().find(|one| maker(one).as_ref() != Some(&self.backup.origin)) {
            Some(one) => Err(format!(
                "pgBackRest has not noted the cluster in backup {}. Run the command again",
                one.id
            )
            .into()),
            None => Ok(()),
        }
    }

    fn last_wal_segment(&self, run: &JobRun<'_>) -> Option<String> {
        let info = self.info(run).ok()?;
        info.archive.iter().find(|archive| archive.database.id == info.current_database_id())?.max.clone()
    }

    fn set_marks(
        &self,
        snapshots: &[BackupSnapshot],
        marks: SnapshotMarks,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let annotations = marks.named_flags().map(|(name, has_it)| format!("--annotation={name}={has_it}"));
        snapshots.iter().try_for_each(|snapshot| {
            let mut annotate = self.command(&["annotate", &format!("--set={}", snapshot.id)])?;
            self.query(annotate.args(&annotations), run).map(drop)
        })
    }

    fn backups_needed_for_wal(&self, run: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        Ok(self
            .recovery_window_backups(&self.info(run)?, run)?
            .into_iter()
            .map(|one| one.label.clone())
            .collect())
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
        let data = path_below(scratch, &self.database.data_folder()?);
        let copy = ScratchDatabase::new(&self.database, scratch, &data)?;
        let server = copy.start(run)?;
        server.query("select count(*) from pg_class", run)?;
        check.run(&copy.client_sandbox(scratch), &ScratchDatabase::client_environment(), run)
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        // pgBackRest reads all or nothing, so it does that every two weeks.
        if part.is_some_and(|part| part % 14 != 0) {
            return Ok(false);
        }
        self.check_files(run).and_then(|()| self.check_wal(run)).map(|()| true)
    }
}

/// `P01 DETAIL: backup file /var/lib/postgresql/15/main/base/1/1249 (456KB, 12.34%) checksum 4e1f…`
fn done_permille(line: &str) -> Option<u64> {
    let percent = line.rsplit_once("%)")?.0.rsplit(' ').next()?;
    let (whole, fraction) = percent.split_once('.').unwrap_or((percent, "0"));
    Some(
        (whole.parse::<u64>().ok()?.min(100) * 10 + u64::from(fraction.chars().next()?.to_digit(10)?))
            .min(1000),
    )
}
