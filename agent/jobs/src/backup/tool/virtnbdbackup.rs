//! virtnbdbackup, as Palisade calls it; seen with versions 1.9.15 and 2.28. It saves the disks of a running guest into a folder: once in full,
//! and then only the changed blocks. `chains` says how the repository is laid out.

mod blocks;
mod chains;
mod copy;
mod integrity;
mod manifest;
mod names;
mod pending_backup;
mod restore;
mod save;
mod state;
mod stream;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use chains::ChainRepository;
use integrity::IntactFiles;
use nix::unistd::{AccessFlags, access};
use palisade_client::jobs::JobFailureCause;
use palisade_config::Repository;
use palisade_guests::backup::SavedGuest;
use palisade_libvirt::backup_xml::{self, WritableDisk};
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::{BackupSnapshot, FetchRequest, FetchResult, RepositoryIdentity, RepositoryTool, SavedBackup};
use crate::backup::guest::restore::RUNTIME_FOLDER;
use crate::backup::guest::{self, scratch, virsh_for};
use crate::backup::retention::OutdatedSnapshots;
use crate::backup::{LocalBackup, restore_test};
use crate::job::JobError;
use crate::run::JobRun;

#[derive(Clone)]
pub(super) struct VirtNbdBackup<'a> {
    backup: &'a LocalBackup,
    repository: &'a Repository,
    domain: &'a str,
    full_every: Duration,
    /// The backup that this run has made in the first repository.
    just_saved_id: Rc<RefCell<Option<String>>>,
}

impl<'a> VirtNbdBackup<'a> {
    /// One for each repository.
    pub(super) fn for_each_repository(
        backup: &'a LocalBackup,
        domain: &'a str,
        full_every: Duration,
    ) -> impl Iterator<Item = Self> {
        let just_saved = Rc::default();
        let one = move |repository| Self {
            backup,
            repository,
            domain,
            full_every,
            just_saved_id: Rc::clone(&just_saved),
        };
        backup.settings.repositories.iter().map(one)
    }

    /// The tool of the first repository, if this is the second one.
    fn first(&self) -> Option<Self> {
        let repository =
            self.backup.settings.repositories.first().filter(|first| *first != self.repository)?;
        Some(Self { repository, ..self.clone() })
    }

    fn chains(&self) -> ChainRepository<'a> {
        let backup = &self.backup.settings.name;
        ChainRepository {
            root: Path::new(&self.repository.location).join(backup),
            backup_name: backup,
            domain: self.domain,
            local_origin: &self.backup.origin,
            machine_ids: &self.backup.machine_ids,
        }
    }

    fn intact_file(&self) -> PathBuf {
        let which = if self.first().is_some() { "second" } else { "first" };
        Path::new(RUNTIME_FOLDER).join(format!("{}.intact-{which}", self.backup.settings.name))
    }

    fn intact_files(&self) -> IntactFiles {
        IntactFiles::load(self.intact_file())
    }

    /// The next backup reads its whole chain before it builds on it.
    fn forget_intact_files(&self) {
        // A host that has made no backup has no such file.
        drop(PrivateFiles.remove(&self.intact_file()));
    }

    /// No later increment builds on a file that a restore or a verification has found damaged.
    fn after_damage(&self, stopped: JobError, advice: &str) -> JobError {
        match stopped {
            JobError::Failed(why) if why.cause == JobFailureCause::Corrupt => {
                self.forget_intact_files();
                why.combine(advice.to_owned().into()).into()
            }
            JobError::Failed(_) | JobError::NoLongerAssigned(_) => stopped,
        }
    }

    fn fetch_path(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<(), JobError> {
        let (folder, point) = self.chains().find_backup(&fetch.snapshot.id)?;
        if point.state_folder.as_deref() == Some(fetch.path) {
            return self.fetch_state(&folder, &point, fetch, run);
        }
        let found = point.disks.iter().find(|(_, file)| *file == fetch.path);
        let (name, _) = found.ok_or_else(|| format!("the backup has no {}", fetch.path.display()))?;
        let disk = point.read_disk(&folder, name, run)?;
        let restored = guest::restore::disk_at_destination(&disk, fetch)?;
        let saved = point.images.get(name).map(|image| (image.user, image.group, image.mode));
        guest::restore::restore_disk(&restored, saved, fetch, run, |image, socket| {
            restore::restore_disk(&folder, &point, &disk, &restored, image, socket, run)
        })
    }
}

impl RepositoryTool for VirtNbdBackup<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn source_paths(&self, run: &JobRun<'_>) -> Result<Vec<PathBuf>, JobError> {
        let disks =
            backup_xml::file_disks_to_save(&run.query(&mut virsh_for(self.domain, &["dumpxml"])?)?)?.0;
        Ok(disks.into_iter().map(|disk| disk.file.canonicalize().unwrap_or(disk.file)).collect())
    }

    fn identity(&self, _: &JobRun<'_>) -> Result<RepositoryIdentity, JobError> {
        Ok(self.chains().identity()?)
    }

    fn check_host(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        guest::check_programs(self.backup, ("virtnbdbackup", "virtnbdbackup"))?;
        let root = self.chains().root;
        Ok(access(&root, AccessFlags::R_OK | AccessFlags::W_OK | AccessFlags::X_OK).map_err(|error| {
            format!(
                "this host cannot write to {}: {}. Mount it writable for root",
                root.display(),
                error.desc()
            )
        })?)
    }

    fn create_repository(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(self.chains().create()?)
    }

    fn snapshots(&self, _: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let (chains, mut snapshots) = (self.chains(), Vec::new());
        for chain in chains.chain_names()? {
            let maker = chains.origin(&chain);
            if maker.is_none() {
                chains.check_formats(&chain)?;
            }
            for number in chains.backup_numbers(&chain)? {
                let new = |time, paths| BackupSnapshot {
                    chain: Some(chain.clone()),
                    origin: maker.clone(),
                    ..BackupSnapshot::new(format!("{chain}/{number}"), time, paths, self.repository)
                };
                snapshots.extend(match chains.read_manifest(&chain, number) {
                    Ok(point) => point.time().map(|time| BackupSnapshot {
                        bytes: Some(point.bytes),
                        ..new(time, point.disks.values().chain(&point.state_folder).cloned().collect())
                    }),
                    // The other backups of the chain do not need this note. The job `verify` reports it.
                    Err(_) => {
                        chains.check_formats(&chain)?;
                        chains
                            .recover_metadata(&chain, number)
                            .map(|(time, paths)| BackupSnapshot { complete: false, ..new(time, paths) })
                    }
                });
            }
        }
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        let (chains, first) = (self.chains(), self.first());
        chains.remove_unfinished()?;
        chains.create()?;
        let mut saved =
            match first.as_ref().and_then(|first| Some((first, self.backup_to_copy(first, earlier, run)?))) {
                Some((first, id)) => self.copy_backup(first, &id, run),
                None => self.save_guest(earlier, run),
            };
        match &mut saved {
            Ok(saved) => drop(self.just_saved_id.replace(Some(saved.id.clone()).filter(|_| first.is_none()))),
            // The files of a backup that has filled the repository must not keep it full. The next backup tries again.
            Err(JobError::Failed(why)) => {
                if why.cause == JobFailureCause::Other && save::is_disk_full(&chains.root) {
                    why.cause = JobFailureCause::Full;
                }
                drop(chains.remove_unfinished());
            }
            // Another host may be saving already.
            Err(JobError::NoLongerAssigned(_)) => {}
        }
        saved
    }

    fn adopt(&self, snapshots: &[BackupSnapshot], _: &JobRun<'_>) -> Result<(), JobError> {
        self.chains().create()?;
        Ok(chains_of(snapshots).into_iter().try_for_each(|chain| self.chains().write_origin(chain))?)
    }

    fn delete(&self, outdated: &OutdatedSnapshots, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(chains_of(outdated).into_iter().try_for_each(|chain| self.chains().remove(chain))?)
    }

    fn saved_guest(
        &self,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Option<SavedGuest>, JobError> {
        let (folder, point) = self.chains().find_backup(&snapshot.id)?;
        let mut disks = Vec::new();
        for (target, file) in &point.disks {
            disks.push(WritableDisk { file: file.clone(), ..point.read_disk(&folder, target, run)? });
        }
        let state = match &point.state_folder {
            Some(path) => Some((path.clone(), state::read(&folder, &point, run)?)),
            None => None,
        };
        Ok(Some(SavedGuest { domain_xml: point.read_xml(&folder, run)?, disks, state }))
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let advice = "Restore an earlier backup, or use the other repository";
        self.fetch_path(fetch, run)
            .map_err(|why| self.after_damage(why, advice))
            .map(|()| fetch.default_result())
    }

    fn test_restored(
        &self,
        snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &restore_test::RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let (folder, point) = self.chains().find_backup(&snapshot.id)?;
        let (xml, state) = (
            point.read_xml(&folder, run)?,
            point.state_folder.as_ref().map(|state| super::path_below(scratch, state)),
        );
        let disks = guest::restore::relocate_disks(backup_xml::file_disks_to_save(&xml)?.0, scratch);
        scratch::test_guest(&xml, &disks, state.as_deref(), scratch, check, run)
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        let advice =
            "Make a new backup, and remove the damaged chain when you no longer need its earlier backups";
        integrity::verify(&self.chains(), part, run).map_err(|why| self.after_damage(why, advice))
    }
}

fn chains_of(snapshots: &[BackupSnapshot]) -> BTreeSet<&str> {
    snapshots.iter().filter_map(|snapshot| snapshot.chain.as_deref()).collect()
}
