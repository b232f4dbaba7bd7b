//! A backup tool that runs programs supplied by the administrator.
//!
//! There is one program for each operation: `save`, `list`, `restore`, and optionally `delete` and `verify`.
//! They get their parameters in environment variables. `agent/manual/reference/backups.md` specifies what
//! each has to do.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_config::{BackupCommand, Repository};

use super::{
    BackupSnapshot, FetchRequest, FetchResult, RepositoryIdentity, RepositoryTool, SavedBackup, VERIFY_PARTS,
};
use crate::backup::retention::OutdatedSnapshots;
use crate::backup::{BackupOrigin, LocalBackup, save, sources};
use crate::disks::bytes_in;
use crate::job::JobError;
use crate::run::JobRun;
use crate::secrets;
use crate::{program, time};

pub(super) struct CommandTool<'a> {
    pub(super) backup: &'a LocalBackup,
    pub(super) repository: &'a Repository,
    pub(super) programs: &'a BackupCommand,
}

impl CommandTool<'_> {
    fn command(&self, argv: &[String]) -> Result<Command, String> {
        let mut command = program::command_from_argv(argv);
        command.envs(secrets::read_variables(self.repository)?);
        command
            .env("PALISADE_CLUSTER", &self.backup.origin.cluster)
            .env("PALISADE_BACKUP", &self.backup.settings.name)
            .env("PALISADE_REPOSITORY", &self.repository.location);
        Ok(command)
    }

    /// Parses a line of the `list` program's output, which has the form `ID TIME [BYTES [CLUSTER]]`.
    fn parse_list_line(&self, line: &str) -> Option<BackupSnapshot> {
        let mut fields = line.split_whitespace();
        let id = fields.next()?.to_owned();
        let time = time::parse(fields.next()?)?;
        let bytes = fields.next().map(str::parse).transpose().ok()?;
        let origin = fields
            .next()
            .map(|cluster| BackupOrigin { cluster: cluster.to_owned(), ..self.backup.origin.clone() });
        Some(BackupSnapshot {
            bytes,
            origin,
            ..BackupSnapshot::new(id, time, self.programs.paths.clone(), self.repository)
        })
    }

    /// Finds the backup that the `save` program has just made, by comparing the list with the earlier listing
    /// `before`.
    fn find_new_snapshot(
        &self,
        before: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<BackupSnapshot, JobError> {
        let known: BTreeSet<_> = before.iter().map(|snapshot| (&snapshot.id, snapshot.time)).collect();
        let mut candidates = self.snapshots(run)?;
        candidates.retain(|snapshot| {
            let may_be_ours = snapshot.origin.as_ref().is_none_or(|origin| *origin == self.backup.origin);
            may_be_ours && !known.contains(&(&snapshot.id, snapshot.time))
        });

        if candidates.iter().filter(|snapshot| snapshot.origin.is_none()).count() > 1 {
            return Err(format!(
                "`{}` shows several new backups, and Palisade cannot tell which one it made. Make the command print the cluster of each backup, as /usr/share/doc/palisade/manual/reference/backups.md describes",
                self.programs.list.join(" ")
            ).into());
        }

        // Prefer a backup that names this cluster, and then the newest one.
        let best = candidates.into_iter().max_by_key(|snapshot| (snapshot.origin.is_some(), snapshot.time));
        best.ok_or_else(|| {
            format!(
                "`{}` exited without an error, but `{}` shows no new backup",
                self.programs.save.join(" "),
                self.programs.list.join(" ")
            )
            .into()
        })
    }
}

/// Returns the size of a file, or the total size of a directory.
fn path_size(path: &Path) -> u64 {
    match path.metadata() {
        Ok(metadata) if metadata.is_file() => metadata.len(),
        Ok(_) | Err(_) => bytes_in(path),
    }
}

impl RepositoryTool for CommandTool<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn source_paths(&self, _: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError> {
        Ok(self.programs.paths.clone())
    }

    fn identity(&self, run: &JobRun<'_>) -> Result<RepositoryIdentity, JobError> {
        match self.snapshots(run) {
            Ok(_) => Ok(RepositoryIdentity::WithoutId),
            Err(_) if self.repository.local_directory().is_some_and(|directory| !directory.exists()) => {
                Ok(RepositoryIdentity::Missing)
            }
            Err(error) => Err(error),
        }
    }

    fn records_origin(&self) -> bool {
        false
    }

    fn adopt(&self, _: &[BackupSnapshot], _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(())
    }

    fn create_repository(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        Err(format!(
            "Palisade cannot create {} for your own programs. Create it by hand",
            self.repository.location
        )
        .into())
    }

    fn snapshots(&self, run: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let (exit, output) = run.query_repository(&mut self.command(&self.programs.list)?)?;
        exit.check_success()?;

        let mut snapshots = Vec::new();
        for (number, line) in (1_usize..).zip(output.lines()) {
            if line.trim().is_empty() {
                continue;
            }
            let snapshot = self.parse_list_line(line).ok_or_else(|| {
                format!("line {number} of `{}` cannot be read. Make the command print lines such as `monday 2026-12-24T15:30:00Z 1048576`", self.programs.list.join(" "))
            })?;
            snapshots.push(snapshot);
        }
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    fn save(&self, _: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        let before = self.snapshots(run)?;
        run.report_step(save::SAVING_STEP);
        run.run_checked(&mut self.command(&self.programs.save)?)?;
        sources::check_exist(&self.programs.paths)?;

        // A successful exit does not prove that a backup was made, so it has to appear in the list.
        let snapshot = self.find_new_snapshot(&before, run)?;
        let bytes =
            snapshot.bytes.unwrap_or_else(|| self.programs.paths.iter().map(|path| path_size(path)).sum());
        Ok(SavedBackup { id: snapshot.id, bytes, ..SavedBackup::default() })
    }

    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(delete) = &self.programs.delete else { return Ok(()) };
        for snapshot in outdated.iter() {
            run.run_checked(self.command(delete)?.env("PALISADE_SNAPSHOT", &snapshot.id))?;
        }
        Ok(())
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let mut restore = self.command(&self.programs.restore)?;
        restore.env("PALISADE_SNAPSHOT", &fetch.snapshot.id).env("PALISADE_PATH", fetch.path);
        run.run_checked(restore.env("PALISADE_FOLDER", fetch.staging_folder))?;
        Ok(fetch.default_result())
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        let Some(verify) = &self.programs.verify else { return Ok(false) };
        let part = part.map_or_else(|| "1/1".to_owned(), |part| format!("{part}/{VERIFY_PARTS}"));
        run.run_checked(self.command(verify)?.env("PALISADE_PART", part))?;
        Ok(true)
    }
}
