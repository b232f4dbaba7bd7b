//! Backups by the administrator's own programs. `agent/manual/reference/backups.md` says what each of them has to do.

use std::path::PathBuf;
use std::process::Command;

use palisade_core::config::{BackupCommand, Repository};

use super::{Fetch, Fetched, Identity, PARTS, Saved, Snapshot, Tool};
use crate::backup::keep::Outdated;
use crate::backup::{BackupHere, Maker, save, sources};
use crate::disks::bytes_in;
use crate::job::Stopped;
use crate::run::Run;
use crate::secrets;
use crate::{program, time};

pub(super) struct OwnPrograms<'a> {
    pub(super) backup: &'a BackupHere,
    pub(super) repository: &'a Repository,
    pub(super) programs: &'a BackupCommand,
}

impl OwnPrograms<'_> {
    fn command(&self, words: &[String]) -> Result<Command, String> {
        let mut command = program::command_from_argv(words);
        command.envs(secrets::variables(self.repository)?);
        command
            .env("PALISADE_CLUSTER", &self.backup.maker.cluster)
            .env("PALISADE_BACKUP", &self.backup.settings.name)
            .env("PALISADE_REPOSITORY", &self.repository.location);
        Ok(command)
    }

    /// `ID TIME`, maybe the bytes, and then maybe the cluster.
    fn read(&self, line: &str) -> Option<Snapshot> {
        let mut words = line.split_whitespace();
        let (id, time) = (words.next()?.to_owned(), time::parse(words.next()?)?);
        let bytes = words.next().map(str::parse).transpose().ok()?;
        let maker =
            words.next().map(|cluster| Maker { cluster: cluster.to_owned(), ..self.backup.maker.clone() });
        Some(Snapshot {
            bytes,
            maker,
            ..Snapshot::new(id, time, self.programs.paths.clone(), self.repository)
        })
    }
}

impl Tool for OwnPrograms<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn sources(&self, _: &Run<'_>) -> Result<Vec<PathBuf>, Stopped> {
        Ok(self.programs.paths.clone())
    }

    fn identity(&self, run: &Run<'_>) -> Result<Identity, Stopped> {
        match self.snapshots(run) {
            Ok(_) => Ok(Identity::Unnamed),
            Err(_) if self.repository.local_directory().is_some_and(|directory| !directory.exists()) => {
                Ok(Identity::Missing)
            }
            Err(why) => Err(why),
        }
    }

    fn names_maker(&self) -> bool {
        false
    }

    fn adopt(&self, _: &[Snapshot], _: &Run<'_>) -> Result<(), Stopped> {
        Ok(())
    }

    fn create(&self, _: &Run<'_>) -> Result<(), Stopped> {
        Err(format!(
            "Palisade cannot create {} for your own programs. Create it by hand",
            self.repository.location
        )
        .into())
    }

    fn snapshots(&self, run: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let (ended, listed) = run.ask_repository(&mut self.command(&self.programs.list)?)?;
        ended.succeeded()?;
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

    fn save(&self, _: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        let earlier = self.snapshots(run)?;
        run.step(save::SAVING);
        run.does(&mut self.command(&self.programs.save)?)?;
        sources::are_there(&self.programs.paths)?;
        // An exit status proves nothing.
        let known: std::collections::BTreeSet<_> = earlier.iter().map(|old| (&old.id, old.time)).collect();
        let mut new = self.snapshots(run)?;
        new.retain(|one| {
            !known.contains(&(&one.id, one.time)) && one.maker.iter().all(|maker| *maker == self.backup.maker)
        });
        if new.iter().filter(|one| one.maker.is_none()).count() > 1 {
            return Err(format!(
                "`{}` shows several new backups, and Palisade cannot tell which one it has made. Let it print the cluster of each backup, as /usr/share/doc/palisade/manual/reference/backups.md describes",
                self.programs.list.join(" ")
            ).into());
        }
        let new = new.into_iter().max_by_key(|one| (one.maker.is_some(), one.time));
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
        Ok(Saved { id: new.id, bytes, ..Saved::default() })
    }

    fn delete(&self, outdated: &Outdated, run: &Run<'_>) -> Result<(), Stopped> {
        let Some(delete) = &self.programs.delete else { return Ok(()) };
        outdated.iter().try_for_each(|one| run.does(self.command(delete)?.env("PALISADE_SNAPSHOT", &one.id)))
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        let mut restore = self.command(&self.programs.restore)?;
        restore.env("PALISADE_SNAPSHOT", &fetch.snapshot.id).env("PALISADE_PATH", fetch.path);
        run.does(restore.env("PALISADE_FOLDER", fetch.stage))?;
        Ok(fetch.done())
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        let Some(verify) = &self.programs.verify else { return Ok(false) };
        let part = part.map_or_else(|| "1/1".to_owned(), |part| format!("{part}/{PARTS}"));
        run.does(self.command(verify)?.env("PALISADE_PART", part)).map(|()| true)
    }
}
