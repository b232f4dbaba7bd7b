//! A guest has only one chain of checkpoints, so a second repository gets copies of the files in the first one.

use std::process::Command;
use std::time::Duration;

use palisade_os::destroy::OwnershipCheck as _;

use super::{VirtNbdBackup, chains};
use crate::backup::save::SAVING;
use crate::backup::tool::{Saved, Snapshot, Tool};
use crate::disks::bytes_in;
use crate::job::Stopped;
use crate::run::Run;
use crate::with_path;

impl VirtNbdBackup<'_> {
    /// The backup of the first repository that this one is to get. `None`: the first repository is away, or has failed.
    pub(super) fn to_copy(&self, first: &Self, earlier: &[Snapshot], run: &Run<'_>) -> Option<String> {
        if let Some(saved) = self.just_saved.take() {
            return Some(saved);
        }
        // The first repository was not due. A backup from the guest would end its chain.
        let recent = Duration::from_millis(self.backup.settings.schedule.longest_gap().0);
        let is_due = |one: &Snapshot| {
            one.age().is_none_or(|age| age >= recent) || earlier.iter().any(|own| own.id == one.id)
        };
        let chains = first.chains();
        let all = first.snapshots(run).ok().filter(|_| !run.is_asked)?;
        let newest =
            all.into_iter().rfind(|one| one.chain.as_ref().is_some_and(|chain| chains.is_own(chain)));
        let has_sums = |id: &String| chains.named(id).is_ok_and(|(_, point)| !point.sums.is_empty());
        newest.filter(|one| !is_due(one)).map(|one| one.id).filter(has_sums)
    }

    /// Copies a backup, and the backups of its chain that this repository has missed. Damaged copies are replaced.
    pub(super) fn copy(&self, first: &Self, id: &str, run: &Run<'_>) -> Result<Saved, Stopped> {
        let (from, to, mut intact) = (first.chains(), self.chains(), self.intact());
        let (source, point) = from.named(id)?;
        let (chain, last) = chains::split(id).unwrap_or_default();
        to.begin(chain)?;
        let folder = to.folder(chain);
        let before = bytes_in(&folder);
        for name in point.sums.keys() {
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
                run.count(SAVING, bytes_in(&folder).saturating_sub(before), 0);
                Ok(())
            };
            run.watched(&mut copy, &mut |_| {}, &mut count)?.succeeded()?;
            to.own_chain(chain)?
                .claim(&path)
                .and_then(|damaged| damaged.replace_with(&partial))
                .map_err(with_path(&path))?;
            if let Err(damage) = intact.check(&point, &folder, name, run)? {
                first.distrust();
                let effect = format!("the copy of {} has failed", source.join(name).display());
                return Err(damage.beginning_with(&effect).into());
            }
        }
        for number in from
            .numbers(chain)?
            .into_iter()
            .filter(|number| *number < last && to.point(chain, *number).is_err())
        {
            from.point(chain, number).map_or(Ok(()), |missed| to.add(chain, number, &missed))?;
        }
        to.add(chain, last, &point)?;
        intact.store();
        Ok(Saved { id: id.to_owned(), bytes: point.bytes, ..Saved::default() })
    }
}
