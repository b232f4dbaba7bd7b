//! virtnbdbackup, as Palisade calls it; seen with versions 1.9.15 and 2.28. It saves the disks of a running guest into a folder: once in full,
//! and then only the changed blocks. `chains` says how the repository is laid out.

mod blocks;
mod chains;
mod copy;
mod intact;
mod names;
mod next;
mod point;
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

use chains::Chains;
use intact::Intact;
use nix::unistd::{AccessFlags, access};
use palisade_client::jobs::JobFailureCause;
use palisade_core::config::Repository;
use palisade_libvirt::backup_xml;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};

use super::{Fetch, Fetched, Identity, Saved, Snapshot, Tool};
use crate::backup::guest::restore::RUNS;
use crate::backup::guest::{self, scratch, virsh_for};
use crate::backup::keep::Outdated;
use crate::backup::{BackupHere, prove};
use crate::job::Stopped;
use crate::run::Run;

#[derive(Clone)]
pub(super) struct VirtNbdBackup<'a> {
    backup: &'a BackupHere,
    repository: &'a Repository,
    domain: &'a str,
    full_every: Duration,
    /// The backup that this run has made in the first repository.
    just_saved: Rc<RefCell<Option<String>>>,
}

impl<'a> VirtNbdBackup<'a> {
    /// One for each repository.
    pub(super) fn all(
        backup: &'a BackupHere,
        domain: &'a str,
        full_every: Duration,
    ) -> impl Iterator<Item = Self> {
        let just_saved = Rc::default();
        let one = move |repository| Self {
            backup,
            repository,
            domain,
            full_every,
            just_saved: Rc::clone(&just_saved),
        };
        backup.settings.repositories.iter().map(one)
    }

    /// The tool of the first repository, if this is the second one.
    fn first(&self) -> Option<Self> {
        let repository =
            self.backup.settings.repositories.first().filter(|first| *first != self.repository)?;
        Some(Self { repository, ..self.clone() })
    }

    fn chains(&self) -> Chains<'a> {
        let backup = &self.backup.settings.name;
        Chains {
            root: Path::new(&self.repository.location).join(backup),
            backup,
            domain: self.domain,
            own: &self.backup.maker,
            machines: &self.backup.machines,
        }
    }

    fn intact_file(&self) -> PathBuf {
        let which = if self.first().is_some() { "second" } else { "first" };
        Path::new(RUNS).join(format!("{}.intact-{which}", self.backup.settings.name))
    }

    fn intact(&self) -> Intact {
        Intact::load(self.intact_file())
    }

    /// The next backup reads its whole chain before it builds on it.
    fn distrust(&self) {
        // A host that has made no backup has no such file.
        drop(PrivateFiles.remove(&self.intact_file()));
    }

    /// No later increment builds on a file that a restore or a verification has found damaged.
    fn after_damage(&self, stopped: Stopped, advice: &str) -> Stopped {
        match stopped {
            Stopped::Failed(why) if why.cause == JobFailureCause::Corrupt => {
                self.distrust();
                why.and(advice.to_owned().into()).into()
            }
            Stopped::Failed(_) | Stopped::NotHere(_) => stopped,
        }
    }

    fn fetch_path(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<(), Stopped> {
        let (folder, point) = self.chains().named(&fetch.snapshot.id)?;
        if point.state.as_deref() == Some(fetch.path) {
            return self.fetch_state(&folder, &point, fetch, run);
        }
        let found = point.disks.iter().find(|(_, file)| *file == fetch.path);
        let (name, _) = found.ok_or_else(|| format!("the backup has no {}", fetch.path.display()))?;
        let disk = point.disk(&folder, name, run)?;
        if fetch.is_live() {
            guest::restore::check_is_used(self.domain, &disk, fetch.is_whole && point.state.is_some())?;
        }
        let saved = point.images.get(name).map(|image| (image.user, image.group, image.mode));
        guest::restore::disk(&disk, saved, fetch, run, |image, socket| {
            restore::disk(&folder, &point, &disk, image, socket, run)
        })
    }
}

impl Tool for VirtNbdBackup<'_> {
    fn repository(&self) -> &Repository {
        self.repository
    }

    fn sources(&self, run: &Run<'_>) -> Result<Vec<PathBuf>, Stopped> {
        let disks = backup_xml::file_disks_to_save(&run.ask(&mut virsh_for(self.domain, &["dumpxml"])?)?)?.0;
        Ok(disks.into_iter().map(|disk| disk.file.canonicalize().unwrap_or(disk.file)).collect())
    }

    fn identity(&self, _: &Run<'_>) -> Result<Identity, Stopped> {
        Ok(self.chains().identity()?)
    }

    fn check_host(&self, _: &Run<'_>) -> Result<(), Stopped> {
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

    fn create(&self, _: &Run<'_>) -> Result<(), Stopped> {
        Ok(self.chains().create()?)
    }

    fn snapshots(&self, _: &Run<'_>) -> Result<Vec<Snapshot>, Stopped> {
        let (chains, mut snapshots) = (self.chains(), Vec::new());
        for chain in chains.all()? {
            let maker = chains.maker(&chain);
            if maker.is_none() {
                chains.check_formats(&chain)?;
            }
            for number in chains.numbers(&chain)? {
                let new = |time, paths| Snapshot {
                    chain: Some(chain.clone()),
                    maker: maker.clone(),
                    ..Snapshot::new(format!("{chain}/{number}"), time, paths, self.repository)
                };
                snapshots.extend(match chains.point(&chain, number) {
                    Ok(point) => point.time().map(|time| Snapshot {
                        bytes: Some(point.bytes),
                        ..new(time, point.disks.values().chain(&point.state).cloned().collect())
                    }),
                    // The other backups of the chain do not need this note. The job `verify` reports it.
                    Err(_) => {
                        chains.check_formats(&chain)?;
                        chains
                            .without_note(&chain, number)
                            .map(|(time, paths)| Snapshot { complete: false, ..new(time, paths) })
                    }
                });
            }
        }
        snapshots.sort_by_key(|snapshot| snapshot.time);
        Ok(snapshots)
    }

    fn save(&self, earlier: &[Snapshot], run: &Run<'_>) -> Result<Saved, Stopped> {
        let (chains, first) = (self.chains(), self.first());
        chains.remove_unfinished()?;
        chains.create()?;
        let mut saved =
            match first.as_ref().and_then(|first| Some((first, self.to_copy(first, earlier, run)?))) {
                Some((first, id)) => self.copy(first, &id, run),
                None => self.save_guest(earlier, run),
            };
        match &mut saved {
            Ok(saved) => drop(self.just_saved.replace(Some(saved.id.clone()).filter(|_| first.is_none()))),
            // The files of a backup that has filled the repository must not keep it full. The next backup tries again.
            Err(Stopped::Failed(why)) => {
                if why.cause == JobFailureCause::Other && save::is_full(&chains.root) {
                    why.cause = JobFailureCause::Full;
                }
                drop(chains.remove_unfinished());
            }
            // Another host may be saving already.
            Err(Stopped::NotHere(_)) => {}
        }
        saved
    }

    fn adopt(&self, snapshots: &[Snapshot], _: &Run<'_>) -> Result<(), Stopped> {
        self.chains().create()?;
        Ok(chains_of(snapshots).into_iter().try_for_each(|chain| self.chains().stamp(chain))?)
    }

    fn delete(&self, outdated: &Outdated, _: &Run<'_>) -> Result<(), Stopped> {
        Ok(chains_of(outdated).into_iter().try_for_each(|chain| self.chains().remove(chain))?)
    }

    fn guest_state(&self, snapshot: &Snapshot, run: &Run<'_>) -> Result<Option<Vec<u8>>, Stopped> {
        let (folder, point) = self.chains().named(&snapshot.id)?;
        point.state.as_ref().map(|_| state::read(&folder, &point, run)).transpose()
    }

    fn fetch(&self, fetch: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
        let advice = "Restore an earlier backup, or use the other repository";
        self.fetch_path(fetch, run).map_err(|why| self.after_damage(why, advice)).map(|()| fetch.done())
    }

    fn try_out(
        &self,
        snapshot: &Snapshot,
        scratch: &Path,
        check: &prove::Check<'_>,
        run: &Run<'_>,
    ) -> Result<(), Stopped> {
        let (folder, point) = self.chains().named(&snapshot.id)?;
        let (xml, state) =
            (point.xml(&folder, run)?, point.state.as_ref().map(|state| super::below(scratch, state)));
        let disks = guest::restore::moved(backup_xml::file_disks_to_save(&xml)?.0, scratch);
        scratch::try_out(&xml, &disks, state.as_deref(), scratch, check, run)
    }

    fn verify(&self, part: Option<u64>, run: &Run<'_>) -> Result<bool, Stopped> {
        let advice =
            "Make a new backup, and remove the damaged chain when you no longer need its earlier backups";
        intact::verify(&self.chains(), part, run).map_err(|why| self.after_damage(why, advice))
    }
}

fn chains_of(snapshots: &[Snapshot]) -> BTreeSet<&str> {
    snapshots.iter().filter_map(|snapshot| snapshot.chain.as_deref()).collect()
}
