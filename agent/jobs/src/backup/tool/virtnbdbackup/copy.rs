//! A guest has only one chain of checkpoints, so a second repository gets copies of the files in the first one.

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
    /// The backup of the first repository that this one is to get. `None`: the first repository is away, or has failed.
    pub(super) fn backup_to_copy(
        &self,
        first: &Self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Option<String> {
        if let Some(saved) = self.just_saved_id.take() {
            return Some(saved);
        }
        // The first repository was not due. A backup from the guest would end its chain.
        let recent = Duration::from_millis(self.backup.settings.schedule.longest_gap().0);
        let is_due = |one: &BackupSnapshot| {
            one.age().is_none_or(|age| age >= recent) || earlier.iter().any(|own| own.id == one.id)
        };
        let chains = first.chains();
        let all = first.snapshots(run).ok().filter(|_| !run.is_requested_by_operator)?;
        let newest =
            all.into_iter().rfind(|one| one.chain.as_ref().is_some_and(|chain| chains.is_own(chain)));
        let has_sums =
            |id: &String| chains.find_backup(id).is_ok_and(|(_, point)| !point.checksums.is_empty());
        newest.filter(|one| !is_due(one)).map(|one| one.id).filter(has_sums)
    }

    /// Copies a backup, and the backups of its chain that this repository has missed. Damaged copies are replaced.
    pub(super) fn copy_backup(
        &self,
        first: &Self,
        id: &str,
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let (from, to, mut intact) = (first.chains(), self.chains(), self.intact_files());
        let (source, point) = from.find_backup(id)?;
        let (chain, last) = chains::split_backup_id(id).unwrap_or_default();
        to.create_chain(chain)?;
        let folder = to.folder(chain);
        let before = bytes_in(&folder);
        for name in point.checksums.keys() {
            if intact.check(&point, &folder, name, run)?.is_ok() {
                continue;
            }
            let (partial, path) = (folder.join(format!("{name}.partial")), folder.join(name));
            // virtnbdrestore applies the files in the order of their times.
            let mut copy = Command::new("cp");
            copy.args(["--preserve=timestamps", "--sparse=always", "--"])
                .arg(source.join(name))
                .arg(&partial);
            let mut count = || {
                run.report_progress(SAVING_STEP, bytes_in(&folder).saturating_sub(before), 0);
                Ok(())
            };
            run.run_polling(&mut copy, &mut |_| {}, &mut count)?.check_success()?;
            to.verify_ownership(chain)?
                .claim(&path)
                .and_then(|damaged| damaged.replace_with(&partial))
                .map_err(with_path(&path))?;
            if let Err(damage) = intact.check(&point, &folder, name, run)? {
                first.forget_intact_files();
                let effect = format!("the copy of {} has failed", source.join(name).display());
                return Err(damage.with_prefix(&effect).into());
            }
        }
        for number in from
            .backup_numbers(chain)?
            .into_iter()
            .filter(|number| *number < last && to.read_manifest(chain, *number).is_err())
        {
            from.read_manifest(chain, number)
                .map_or(Ok(()), |missed| to.add_manifest(chain, number, &missed))?;
        }
        to.add_manifest(chain, last, &point)?;
        intact.store();
        Ok(SavedBackup { id: id.to_owned(), bytes: point.bytes, ..SavedBackup::default() })
    }
}
