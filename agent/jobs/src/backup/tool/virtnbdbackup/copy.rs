//! Fills the second repository with copies of the backups in the first.
//!
//! A guest has only one sequence of checkpoints. If each repository made its own backups, each would break
//! the other's chain, and every backup would have to be a full one.

use std::process::Command;
use std::time::Duration;

use palisade_os::destroy::OwnershipCheck as _;

use super::{VirtNbdBackup, chains};
use crate::backup::save::SAVING_STEP;
use crate::backup::tool::{BackupSnapshot, RepositoryTool, SavedBackup};
use crate::disks::bytes_in;
use crate::job::JobError;
use crate::run::JobRun;
use crate::with_path;

impl VirtNbdBackup<'_> {
    /// Chooses the backup to copy from the `first` repository. Returns `None` if the guest has to be saved
    /// directly, for example because the first repository is unreachable or its backup has failed.
    pub(super) fn backup_to_copy(
        &self,
        first: &Self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Option<String> {
        if let Some(saved) = self.just_saved_id.take() {
            return Some(saved);
        }

        // This run made no backup in the first repository, perhaps because none was due there. Saving the
        // guest directly would break the first repository's chain, so that repository's newest backup is
        // copied instead if it is recent enough.
        let snapshots = first.snapshots(run).ok()?;
        if run.is_requested_by_operator {
            return None;
        }
        let chains = first.chains();
        let newest = snapshots
            .into_iter()
            .rfind(|snapshot| snapshot.chain.as_ref().is_some_and(|chain| chains.is_own(chain)))?;

        let backup_interval = Duration::from_millis(self.backup.settings.schedule.longest_gap().0);
        let is_recent = newest.age().is_some_and(|age| age < backup_interval);
        let is_already_copied = earlier.iter().any(|snapshot| snapshot.id == newest.id);
        if !is_recent || is_already_copied {
            return None;
        }
        // A backup by release 0.3.0 has no checksums, so its copy could not be verified.
        let (_, manifest) = chains.find_backup(&newest.id).ok()?;
        if manifest.checksums.is_empty() { None } else { Some(newest.id) }
    }

    /// Copies a backup, and the backups of its chain that this repository has missed. Damaged copies are
    /// replaced.
    pub(super) fn copy_backup(
        &self,
        first: &Self,
        id: &str,
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let source = first.chains();
        let destination = self.chains();
        let mut intact = self.intact_files();
        let (source_folder, manifest) = source.find_backup(id)?;
        let (chain, copied_number) = chains::split_backup_id(id).unwrap_or_default();
        destination.create_chain(chain)?;
        let folder = destination.folder(chain);
        let bytes_before = bytes_in(&folder);

        for name in manifest.checksums.keys() {
            if intact.check(&manifest, &folder, name, run)?.is_ok() {
                continue;
            }

            let partial = folder.join(format!("{name}.partial"));
            let path = folder.join(name);
            // Timestamps are preserved, because virtnbdrestore applies the files in that order.
            let mut copy = Command::new("cp");
            copy.args(["--preserve=timestamps", "--sparse=always", "--"])
                .arg(source_folder.join(name))
                .arg(&partial);
            let mut report_progress = || {
                run.report_progress(SAVING_STEP, bytes_in(&folder).saturating_sub(bytes_before), 0);
                Ok(())
            };
            run.run_polling(&mut copy, &mut |_| {}, &mut report_progress)?.check_success()?;

            destination
                .verify_ownership(chain)?
                .claim(&path)
                .and_then(|file| file.replace_with(&partial))
                .map_err(with_path(&path))?;
            if let Err(damage) = intact.check(&manifest, &folder, name, run)? {
                first.forget_intact_files();
                let context = format!("copying {} failed", source_folder.join(name).display());
                return Err(damage.with_prefix(&context).into());
            }
        }

        for number in source.backup_numbers(chain)? {
            let is_missing = number < copied_number && destination.read_manifest(chain, number).is_err();
            if is_missing && let Ok(missed) = source.read_manifest(chain, number) {
                destination.add_manifest(chain, number, &missed)?;
            }
        }
        destination.add_manifest(chain, copied_number, &manifest)?;
        intact.store();
        Ok(SavedBackup { id: id.to_owned(), bytes: manifest.bytes, ..SavedBackup::default() })
    }
}
