//! Backups by the administrator's own programs. `agent/manual/reference/backups.md` says what each of them has to do.

use std::path::PathBuf;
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
    fn command(&self, words: &[String]) -> Result<Command, String> {
        let mut command = program::command_from_argv(words);
        command.envs(secrets::read_variables(self.repository)?);
        command
            .env("PALISADE_CLUSTER", &self.backup.origin.cluster)
            .env("PALISADE_BACKUP", &self.backup.settings.name)
            .env("PALISADE_REPOSITORY", &self.repository.location);
        Ok(command)
    }

    /// `ID TIME`, maybe the bytes, and then maybe the cluster.
    fn read(&self, line: &str) -> Option<BackupSnapshot> {
        let mut words = line.split_whitespace();
        let (id, time) = (words.next()?.to_owned(), time::parse(words.next()?)?);
        let bytes = words.next().map(str::parse).transpose().ok()?;
        let maker = words
            .next()
            .map(|cluster| BackupOrigin { cluster: cluster.to_owned(), ..self.backup.origin.clone() });
        Some(BackupSnapshot {
            bytes,
            origin: maker,
            ..BackupSnapshot::new(id, time, self.programs.paths.clone(), self.repository)
        })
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
            Err(why) => Err(why),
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
        let (ended, listed) = run.query_repository(&mut self.command(&self.programs.list)?)?;
        ended.check_success()?;
        let lines = (1..).zip(listed.lines()).filter(|(_, line)| !line.trim().is_empty());
        let read = |(number, line): (usize, &str)| {
            self.read(line).ok_or_else(|| {
                format!("line {number} of `{}` cannot be read. Let it print lines such as `monday 2026-12-24T15:30:00Z 1048576`", self.programs.list.join(" "))
            })
        };
        let mut snapshots = lines.map(read).collect::<Result<Vec<_>, _>>()?;
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    fn save(&self, _: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        let earlier = self.snapshots(run)?;
        run.report_step(save::SAVING_STEP);
        run.run_checked(&mut self.command(&self.programs.save)?)?;
        sources::check_exist(&self.programs.paths)?;
        // An exit status proves nothing.
        let known: std::collections::BTreeSet<_> = earlier.iter().map(|old| (&old.id, old.time)).collect();
        let mut new = self.snapshots(run)?;
        new.retain(|one| {
            !known.contains(&(&one.id, one.time))
                && one.origin.iter().all(|maker| *maker == self.backup.origin)
        });
        if new.iter().filter(|one| one.origin.is_none()).count() > 1 {
            return Err(format!(
                "`{}` shows several new backups, and Palisade cannot tell which one it has made. Let it print the cluster of each backup, as /usr/share/doc/palisade/manual/reference/backups.md describes",
                self.programs.list.join(" ")
            ).into());
        }
        let new = new.into_iter().max_by_key(|one| (one.origin.is_some(), one.time));
        let new = new.ok_or_else(|| {
            format!(
                "`{}` has ended without an error, but `{}` shows no new backup",
                self.programs.save.join(" "),
                self.programs.list.join(" ")
            )
        })?;
        let of_path = |path: &PathBuf| {
            path.metadata()
                .ok()
                .filter(std::fs::Metadata::is_file)
                .map_or_else(|| bytes_in(path), |file| file.len())
        };
        let bytes = new.bytes.unwrap_or_else(|| self.programs.paths.iter().map(of_path).sum());
        Ok(SavedBackup { id: new.id, bytes, ..SavedBackup::default() })
    }

    fn delete(&self, outdated: &OutdatedSnapshots, run: &JobRun<'_>) -> Result<(), JobError> {
        let Some(delete) = &self.programs.delete else { return Ok(()) };
        outdated
            .iter()
            .try_for_each(|one| run.run_checked(self.command(delete)?.env("PALISADE_SNAPSHOT", &one.id)))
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
        run.run_checked(self.command(verify)?.env("PALISADE_PART", part)).map(|()| true)
    }
}
