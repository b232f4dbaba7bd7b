//! Stores backups of a running virtual machine (a *guest*) with virtnbdbackup.
//!
//! virtnbdbackup first saves the disks in full, and afterwards only the blocks that have changed. A full
//! backup and its increments form a *chain*, which has a folder of its own (see [`chains`]). Palisade adds a
//! *manifest* for each complete backup, and restores and verifies the files itself. This was tested with
//! versions 1.9.15 and 2.28.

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
    /// The backup that this run has made in the first repository. The instances for both repositories share
    /// this.
    just_saved_id: Rc<RefCell<Option<String>>>,
}

impl<'a> VirtNbdBackup<'a> {
    /// Returns one instance for each repository.
    pub(super) fn for_each_repository(
        backup: &'a LocalBackup,
        domain: &'a str,
        full_every: Duration,
    ) -> impl Iterator<Item = Self> {
        let just_saved_id = Rc::default();
        let new_tool = move |repository| Self {
            backup,
            repository,
            domain,
            full_every,
            just_saved_id: Rc::clone(&just_saved_id),
        };
        backup.settings.repositories.iter().map(new_tool)
    }

    /// Returns the instance for the first repository, if this is the one for the second.
    fn first_repository_tool(&self) -> Option<Self> {
        let repository =
            self.backup.settings.repositories.first().filter(|first| *first != self.repository)?;
        Some(Self { repository, ..self.clone() })
    }

    fn chains(&self) -> ChainRepository<'a> {
        let backup_name = &self.backup.settings.name;
        ChainRepository {
            root: Path::new(&self.repository.location).join(backup_name),
            backup_name,
            domain: self.domain,
            local_origin: &self.backup.origin,
            machine_ids: &self.backup.machine_ids,
        }
    }

    fn intact_list_path(&self) -> PathBuf {
        let position = if self.first_repository_tool().is_some() { "second" } else { "first" };
        Path::new(RUNTIME_FOLDER).join(format!("{}.intact-{position}", self.backup.settings.name))
    }

    fn intact_files(&self) -> IntactFiles {
        IntactFiles::load(self.intact_list_path())
    }

    /// Makes the next backup read its whole chain before building on it.
    fn forget_intact_files(&self) {
        // The file does not exist if this host has not made a backup yet.
        drop(PrivateFiles.remove(&self.intact_list_path()));
    }

    /// If `error` reports damage, adds `hint` to it, and makes sure that no increment builds on the damaged
    /// file.
    fn handle_damage(&self, error: JobError, hint: &str) -> JobError {
        match error {
            JobError::Failed(failure) if failure.cause == JobFailureCause::Corrupt => {
                self.forget_intact_files();
                failure.combine(hint.to_owned().into()).into()
            }
            JobError::Failed(_) | JobError::NoLongerAssigned(_) => error,
        }
    }

    fn fetch_path(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<(), JobError> {
        let (folder, manifest) = self.chains().find_backup(&fetch.snapshot.id)?;
        if manifest.state_folder.as_deref() == Some(fetch.path) {
            return self.fetch_state(&folder, &manifest, fetch, run);
        }

        let entry = manifest.disks.iter().find(|(_, file)| *file == fetch.path);
        let (target, _) = entry.ok_or_else(|| format!("the backup has no {}", fetch.path.display()))?;
        let disk = manifest.read_disk(&folder, target, run)?;
        let restored = guest::restore::disk_at_destination(&disk, fetch)?;
        let ownership = manifest.images.get(target).map(|image| (image.user, image.group, image.mode));
        guest::restore::restore_disk(&restored, ownership, fetch, run, |image, socket| {
            restore::restore_disk(&folder, &manifest, &disk, &restored, image, socket, run)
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
        access(&root, AccessFlags::R_OK | AccessFlags::W_OK | AccessFlags::X_OK).map_err(|error| {
            format!(
                "this host cannot write to {}: {}. Mount it writable for root",
                root.display(),
                error.desc()
            )
        })?;
        Ok(())
    }

    fn create_repository(&self, _: &JobRun<'_>) -> Result<(), JobError> {
        Ok(self.chains().create()?)
    }

    fn snapshots(&self, _: &JobRun<'_>) -> Result<Vec<BackupSnapshot>, JobError> {
        let chains = self.chains();
        let mut snapshots = Vec::new();
        for chain in chains.chain_names()? {
            let origin = chains.origin(&chain);
            if origin.is_none() {
                chains.check_formats(&chain)?;
            }

            for number in chains.backup_numbers(&chain)? {
                let new_snapshot = |time, paths| BackupSnapshot {
                    chain: Some(chain.clone()),
                    origin: origin.clone(),
                    ..BackupSnapshot::new(format!("{chain}/{number}"), time, paths, self.repository)
                };
                if let Ok(manifest) = chains.read_manifest(&chain, number) {
                    let Some(time) = manifest.time() else { continue };
                    let paths = manifest.disks.values().chain(&manifest.state_folder).cloned().collect();
                    snapshots
                        .push(BackupSnapshot { bytes: Some(manifest.bytes), ..new_snapshot(time, paths) });
                } else {
                    // A damaged manifest does not affect the other backups of the chain. The `verify` job
                    // reports it.
                    chains.check_formats(&chain)?;
                    if let Some((time, paths)) = chains.recover_metadata(&chain, number) {
                        snapshots.push(BackupSnapshot { complete: false, ..new_snapshot(time, paths) });
                    }
                }
            }
        }
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    fn save(&self, earlier: &[BackupSnapshot], run: &JobRun<'_>) -> Result<SavedBackup, JobError> {
        let chains = self.chains();
        let first = self.first_repository_tool();
        chains.remove_unfinished()?;
        chains.create()?;

        let mut result = if let Some(first) = &first
            && let Some(id) = self.backup_to_copy(first, earlier, run)
        {
            self.copy_backup(first, &id, run)
        } else {
            self.save_guest(earlier, run)
        };

        match &mut result {
            Ok(saved) => {
                self.just_saved_id.replace(if first.is_none() { Some(saved.id.clone()) } else { None });
            }
            Err(JobError::Failed(failure)) => {
                if failure.cause == JobFailureCause::Other && save::is_disk_full(&chains.root) {
                    failure.cause = JobFailureCause::Full;
                }
                // A backup that has filled the repository must not keep it full. If this fails, the next
                // backup retries.
                drop(chains.remove_unfinished());
            }
            // Nothing is removed, because another host may already be making a backup.
            Err(JobError::NoLongerAssigned(_)) => {}
        }
        result
    }

    fn adopt(&self, snapshots: &[BackupSnapshot], _: &JobRun<'_>) -> Result<(), JobError> {
        self.chains().create()?;
        for chain in chains_of(snapshots) {
            self.chains().write_origin(chain)?;
        }
        Ok(())
    }

    fn delete(&self, outdated: &OutdatedSnapshots, _: &JobRun<'_>) -> Result<(), JobError> {
        for chain in chains_of(outdated) {
            self.chains().remove(chain)?;
        }
        Ok(())
    }

    fn saved_guest(
        &self,
        snapshot: &BackupSnapshot,
        run: &JobRun<'_>,
    ) -> Result<Option<SavedGuest>, JobError> {
        let (folder, manifest) = self.chains().find_backup(&snapshot.id)?;
        let mut disks = Vec::new();
        for (target, file) in &manifest.disks {
            disks.push(WritableDisk { file: file.clone(), ..manifest.read_disk(&folder, target, run)? });
        }
        let state = match &manifest.state_folder {
            Some(path) => Some((path.clone(), state::read(&folder, &manifest, run)?)),
            None => None,
        };
        Ok(Some(SavedGuest { domain_xml: manifest.read_xml(&folder, run)?, disks, state }))
    }

    fn fetch(&self, fetch: &FetchRequest<'_>, run: &JobRun<'_>) -> Result<FetchResult, JobError> {
        let hint = "Restore an earlier backup, or use the other repository";
        self.fetch_path(fetch, run).map_err(|error| self.handle_damage(error, hint))?;
        Ok(fetch.default_result())
    }

    fn test_restored(
        &self,
        snapshot: &BackupSnapshot,
        scratch: &Path,
        check: &restore_test::RestoreCheckProgram<'_>,
        run: &JobRun<'_>,
    ) -> Result<(), JobError> {
        let (folder, manifest) = self.chains().find_backup(&snapshot.id)?;
        let xml = manifest.read_xml(&folder, run)?;
        let state = manifest.state_folder.as_ref().map(|state| super::path_below(scratch, state));
        let disks = guest::restore::relocate_disks(backup_xml::file_disks_to_save(&xml)?.0, scratch);
        scratch::test_guest(&xml, &disks, state.as_deref(), scratch, check, run)
    }

    fn verify(&self, part: Option<u64>, run: &JobRun<'_>) -> Result<bool, JobError> {
        let hint =
            "Make a new backup, and remove the damaged chain when you no longer need its earlier backups";
        integrity::verify(&self.chains(), part, run).map_err(|error| self.handle_damage(error, hint))
    }
}

fn chains_of(snapshots: &[BackupSnapshot]) -> BTreeSet<&str> {
    snapshots.iter().filter_map(|snapshot| snapshot.chain.as_deref()).collect()
}
