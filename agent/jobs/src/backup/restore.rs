//! Brings data back from a backup. Nothing is overwritten: all data is first restored beside its place, and what it replaces is kept.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::choice::{self, Chosen, Which};
use super::swap::{Swap, is_mount, is_there, kept_beside};
use super::tool::{self, Fetch, Fetched, Snapshot, Tool, below};
use super::{BackupHere, archive};
use crate::at;
use crate::disks::Room;
use crate::job::Stopped;
use crate::leftovers::{self, Leftover};
use crate::run::Run;

/// The name of the run of `palisade restore`. One at a time: two would rename each other's files.
pub const RESTORE: &str = "restore";
/// Begins the name of the directory into which a tool writes. It disappears when the files are in their place.
pub(super) const STAGE: &str = ".palisade-restore-";
pub(super) const RESTORING: &str = "restoring";

/// What an operator wants back.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wanted<'a> {
    /// The data of this moment or before. `None`: the newest.
    pub at: Option<SystemTime>,
    /// Only this part of the backup.
    pub only: Option<&'a Path>,
    /// Below this folder, instead of the paths that were saved.
    pub below: Option<&'a Path>,
    /// Which of the backups.
    pub which: Which<'a>,
}

/// A restore from one repository that was looked at.
pub struct Restore<'a> {
    backup: &'a BackupHere,
    tool: Box<dyn Tool + 'a>,
    wanted: Wanted<'a>,
    /// The backup.
    pub snapshot: Snapshot,
    /// What the operator has to know about it, and about newer ones.
    pub remarks: Vec<String>,
    /// Each file or directory, in the order of the backup.
    pub paths: Vec<RestoredPath>,
}

/// A file or directory that is restored.
#[derive(Debug, PartialEq, Eq)]
pub struct RestoredPath {
    /// Its path in the backup.
    pub saved: PathBuf,
    /// Where it comes to lie.
    pub target: PathBuf,
    /// Where the present content of the target is kept. `None`: there is none.
    pub kept: Option<PathBuf>,
}

/// Restored data that is in its place, and can still be taken back.
#[must_use]
pub struct InPlace(Swap);

impl<'a> Restore<'a> {
    /// A restore from each repository in turn, or why that repository cannot give what is wanted. A repository is asked when its turn comes.
    pub fn of_each(
        backup: &'a BackupHere,
        wanted: Wanted<'a>,
        run: &'a Run<'a>,
    ) -> impl Iterator<Item = Result<Self, Stopped>> {
        let is_wanted = move |place: &str| wanted.which.repository.is_none_or(|wanted| wanted == place);
        tool::all(backup)
            .into_iter()
            .filter(move |tool| is_wanted(&tool.repository().place))
            .map(move |tool| Self::prepare(backup, tool, wanted, run))
    }

    fn prepare(
        backup: &'a BackupHere,
        tool: Box<dyn Tool + 'a>,
        wanted: Wanted<'a>,
        run: &Run<'_>,
    ) -> Result<Self, Stopped> {
        let Chosen { snapshot, remarks } =
            choice::for_restore(backup, tool.as_ref(), wanted.at, wanted.which, run)?;
        let has_files = !backup.paths.is_empty();
        let is_part = |only: &Path, path: &PathBuf| only == path || has_files && only.starts_with(path);
        let saved = match wanted.only {
            None => snapshot.paths.clone(),
            Some(only)
                if snapshot.paths.iter().any(|path| is_part(only, path))
                    && !only.iter().any(|name| name == "..") =>
            {
                vec![only.components().collect()]
            }
            Some(only) => {
                let paths: Vec<_> = snapshot.paths.iter().map(|path| path.display().to_string()).collect();
                return Err(format!(
                    "{} is not a part of the backup, which has {}",
                    only.display(),
                    paths.join(", ")
                )
                .into());
            }
        };
        let time = wanted.at.filter(|_| backup.settings.archives()).unwrap_or(snapshot.time);
        let place = |saved: PathBuf| {
            let target = wanted.below.map_or_else(|| saved.clone(), |folder| below(folder, &saved));
            let kept = is_there(&target).then(|| kept_beside(&target, time));
            RestoredPath { saved, target, kept }
        };
        let paths = saved.into_iter().map(place).collect();
        Ok(Self { backup, tool, wanted, snapshot, remarks, paths })
    }

    /// Restores all data beside its place, while the workload goes on.
    ///
    /// # Errors
    /// Why it stopped. Nothing has changed then.
    pub fn fetch(&self, run: &Run<'_>) -> Result<Fetched, Stopped> {
        archive::catch_up(self.backup, run);
        run.step(RESTORING);
        // Several paths may lie on several disks.
        let bytes = self.snapshot.bytes.filter(|_| self.wanted.only.is_none() && self.paths.len() == 1);
        let (mut reached, mut gap, mut advice) = (SystemTime::now(), None, None);
        for place in &self.paths {
            let stage = place.stage();
            make_stage(&stage, run)?;
            run.room.replace(Some(Room::new(&stage, bytes.unwrap_or(0), u64::MAX)?));
            let wanted = Fetch {
                snapshot: &self.snapshot,
                at: self.wanted.at,
                path: &place.saved,
                stage: &stage,
                destination: &place.target,
            };
            let fetched = fetch(self.tool.as_ref(), &wanted, run)?;
            (reached, gap, advice) =
                (reached.min(fetched.reached), gap.or(fetched.gap), advice.or(fetched.advice));
        }
        run.room.take();
        Ok(Fetched { reached, gap, advice })
    }

    /// Notes that the workload is about to be stopped, or that it was started again. If the run is killed in between, an alarm says so.
    ///
    /// # Errors
    /// The disk does not take the note.
    pub fn note_stopped(&self, is_stopped: bool, run: &Run<'_>) -> Result<(), String> {
        let note = Leftover::Stopped(self.backup.workload.clone().unwrap_or_default());
        if is_stopped { run.will_remove(note) } else { run.leave(&note) }
    }

    /// Puts the fetched data into its place: all of it or nothing, also if the host fails meanwhile. The workload must be stopped. `then` is
    /// called before a standby of PostgreSQL may start on the data.
    ///
    /// # Errors
    /// Why it stopped. [`Run::clean_up`] then brings back what was there.
    pub fn put_in_place(
        &self,
        run: &Run<'_>,
        then: impl FnOnce() -> Result<(), String>,
    ) -> Result<InPlace, String> {
        let is_live = self.wanted.below.is_none();
        let database = self.backup.database().filter(|_| is_live);
        let _held = database.as_ref().map(|database| database.hold()).transpose()?;
        let mut swap = Swap::default();
        for place in &self.paths {
            let stage = place.stage();
            let staged = below(&stage, &place.saved);
            if place.kept.is_none() && is_there(&place.target) {
                return Err(format!(
                    "{} has got content during the restore, and was not changed. Run the command again",
                    place.target.display()
                ));
            }
            if let Some(database) = &database {
                database.take_over(&staged, run)?;
            }
            // An empty directory goes with the stage.
            let kept = place.kept.clone().unwrap_or_else(|| stage.join(STAGE));
            swap.add(&stage, &staged, &place.target, &kept)?;
        }
        (swap.workload, swap.database) = (self.backup.workload.clone().filter(|_| is_live), database);
        let noted = Leftover::Swap(swap.clone());
        run.will_remove(noted.clone())?;
        swap.carry_out()?;
        then()?;
        run.leave(&noted)?;
        Ok(InPlace(swap))
    }
}

impl InPlace {
    /// Brings back what was there before. The workload must be stopped.
    ///
    /// # Errors
    /// Why it stopped. The job `clean-up` tries again.
    pub fn take_back(self, run: &Run<'_>) -> Result<(), String> {
        let noted = Leftover::Swap(self.0);
        run.will_remove(noted.clone())?;
        noted.remove()?;
        run.leave(&noted)
    }
}

impl RestoredPath {
    /// Where the data is restored at first: on the same file system as the target, so that the restored files can be renamed.
    #[must_use]
    pub fn stage(&self) -> PathBuf {
        let name = self.target.file_name().unwrap_or_default().to_string_lossy();
        let folder =
            if is_mount(&self.target) { &self.target } else { self.target.parent().unwrap_or(&self.target) };
        folder.join(format!("{STAGE}{name}"))
    }
}

/// Makes an empty folder that only root can enter, and that is removed at the end of the run.
pub(super) fn make_stage(stage: &Path, run: &Run<'_>) -> Result<(), String> {
    run.will_remove(Leftover::Path(stage.to_owned()))?;
    // Another host may have been lost while it restored to a shared disk.
    leftovers::remove(stage)?;
    let folder = stage.parent().unwrap_or(stage);
    fs::create_dir_all(folder).map_err(at(folder))?;
    fs::DirBuilder::new().mode(0o700).create(stage).map_err(at(stage))
}

/// Restores one path. Tools end with status 0 if the backup does not have it.
pub(super) fn fetch(tool: &dyn Tool, wanted: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
    let fetched = tool.fetch(wanted, run)?;
    if wanted.target().symlink_metadata().is_err() {
        return Err(format!("the backup has no {}", wanted.path.display()).into());
    }
    // A quick restore has ended before the first look.
    run.room.borrow().iter().try_for_each(|room| room.check().map(drop))?;
    Ok(fetched)
}
