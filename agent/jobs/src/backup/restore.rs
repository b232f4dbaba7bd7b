//! Brings data back from a backup. Nothing is overwritten: all data is first restored beside its place, and what it replaces is kept.

mod plan;

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::SystemTime;

use palisade_client::jobs::JobFailureCause;
pub use palisade_client::restore::RESTORE_JOB;
use palisade_core::config::BackupTool;

use super::attributes::Attributes;
use super::choice::{self, Chosen, Which};
pub use super::places::RestoredPath;
use super::swap::{Exchange, Swap};
use super::tool::restic::ReadLock;
use super::tool::{self, Fetch, Fetched, Snapshot, Tool};
use super::{BackupHere, archive, attributes, excluded, marks, places, repository, write_back};
use crate::disks::{self, Room};
use crate::job::Stopped;
use crate::layout::{Layout, exists, is_directory, resolved_way};
use crate::leftovers::{self, Leftover};
use crate::run::Run;
use crate::trouble::Trouble;
use crate::{time, with_path};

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
    /// The folder for the images of a guest's devices. `None`: no device is restored.
    pub images: Option<&'a Path>,
    /// Go on past damaged data.
    pub salvages: bool,
    /// Use the paths and the definition of a guest that only its repository vouches for.
    pub trusts_backup: bool,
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
    /// Each file or directory, and each file system that is mounted in one.
    pub paths: Vec<RestoredPath>,
    /// Why the restored guest could not start on this host.
    pub obstacle: Option<String>,
    guest_state: Option<Vec<u8>>,
    /// All of the backup is restored.
    is_whole: bool,
    /// The backup keeps its data and its id, also while the operator reads the question.
    lock: Option<ReadLock>,
    _marks: Option<fs::File>,
}

/// Restored data that is in its place, and can still be taken back.
#[must_use]
pub struct InPlace(Swap);

/// Why restored data is not in its place.
#[derive(Debug)]
pub enum NotInPlace {
    /// All previous data is there.
    AsBefore(String),
    /// The previous data could not be brought back, so the workload must not start.
    HalfDone(String),
}

impl From<NotInPlace> for String {
    fn from(failure: NotInPlace) -> Self {
        let (NotInPlace::AsBefore(why) | NotInPlace::HalfDone(why)) = failure;
        why
    }
}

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
            .filter(move |tool| is_wanted(&tool.repository().location))
            .map(move |tool| Self::prepare(backup, tool, wanted, run))
    }

    fn prepare(
        backup: &'a BackupHere,
        tool: Box<dyn Tool + 'a>,
        wanted: Wanted<'a>,
        run: &Run<'_>,
    ) -> Result<Self, Stopped> {
        let (_marks, lock) = (marks::hold(backup), tool.lock_for_reading());
        let Chosen { snapshot, mut remarks } =
            choice::for_restore(backup, tool.as_ref(), wanted.at, wanted.which, wanted.below.is_none(), run)?;
        // An operator who names a backup wants its data, and not the later writes that the log has.
        let wanted = Wanted { at: wanted.at.or(wanted.which.snapshot.map(|_| snapshot.time)), ..wanted };
        let time = wanted.at.filter(|_| backup.settings.archives_wal()).unwrap_or(snapshot.time);
        let (paths, left_out) = places::of(backup, &snapshot, &wanted, time)?;
        remarks.extend(left_out.iter().map(|path| {
            format!(
                "Warning: cluster.toml does not name {}. To restore all of it, use --as DIR",
                path.display()
            )
        }));
        let is_whole = wanted.only.is_none() && left_out.is_empty();
        let mut restore = Self {
            backup,
            tool,
            wanted,
            snapshot,
            remarks,
            paths,
            obstacle: None,
            guest_state: None,
            is_whole,
            lock,
            _marks,
        };
        if wanted.below.is_none() {
            restore.check_replacement(run)?;
        }
        Ok(restore)
    }

    /// Whether it only brings back one missing file or directory, which needs no stop of the workload.
    #[must_use]
    pub fn only_adds(&self) -> bool {
        let has_files = !self.backup.paths.is_empty();
        has_files && self.wanted.only.is_some() && self.paths.iter().all(|place| place.was_missing)
    }

    /// The mount points of the file systems that it writes to.
    #[must_use]
    pub fn mount_points(&self) -> Vec<&Path> {
        self.paths.iter().map(|place| place.mount.as_path()).collect()
    }

    /// The size of the wanted data, if the tool tells it beforehand.
    fn bytes(&self, run: &Run<'_>) -> Option<u64> {
        self.is_whole.then(|| self.tool.room(&self.snapshot, run)).flatten()
    }

    /// Checks the room as far as that is possible beforehand.
    pub(crate) fn check_room(&self, run: &Run<'_>) -> Result<(), Trouble> {
        let folders: Vec<&Path> = self.paths.iter().filter_map(|place| place.stage.parent()).collect();
        self.bytes(run).map_or(Ok(()), |bytes| disks::have_room(&folders, bytes))
    }

    /// Restores all data beside its place, while the workload goes on.
    ///
    /// # Errors
    /// Why it stopped. Nothing has changed then.
    pub fn fetch(&self, run: &Run<'_>) -> Result<Fetched, Stopped> {
        archive::catch_up(self.backup, &self.snapshot.repository, run);
        run.step(RESTORING);
        self.check_room(run)?;
        let bytes = self.bytes(run).filter(|_| self.paths.len() == 1);
        let (mut reached, mut gaps, mut advice) = (SystemTime::now(), Vec::<Trouble>::new(), None);
        let is_shared = self.is_restic() && !self.wanted.salvages;
        for (place, others) in places::grouped(&self.paths, is_shared) {
            for place in [place].iter().chain(&others) {
                let (path, mount) = (place.stage.clone(), place.mount.clone());
                run.will_remove(Leftover::Stage { path, mount, since_ms: time::now_ms() })?;
                make_empty(&place.stage)?;
            }
            run.room.replace(Some(Room::new(&place.stage, bytes.unwrap_or(0), u64::MAX)?));
            if let Some(fetched) = write_back::during(&place.stage, || self.fetch_with(place, &others, run))?
            {
                (reached, advice) = (reached.min(fetched.reached), advice.or(fetched.advice));
                gaps.extend(fetched.gap);
            }
            if place.kept.is_some() && !place.has_files() {
                let target = place.target.display();
                gaps.push(
                    format!("the backup has no files of the file system {target}, so its present files stay")
                        .into(),
                );
            }
        }
        run.room.take();
        // Before the workload is stopped for nothing.
        self.exchanges()?;
        Ok(Fetched { reached, gap: Trouble::joined(gaps), advice })
    }

    fn is_restic(&self) -> bool {
        matches!(self.backup.settings.tool, BackupTool::Restic { .. })
    }

    /// Restores a place, and `others` by the same call of the tool.
    fn fetch_with(
        &self,
        place: &RestoredPath,
        others: &[&RestoredPath],
        run: &Run<'_>,
    ) -> Result<Option<Fetched>, Stopped> {
        let (staged, is_restic) = (place.staged(), self.is_restic());
        // A link in the backup could lead out of the stage.
        let is_inside = |path: &Path| resolved_way(path) == path;
        match &place.staged_around {
            Some(around) if !is_directory(around) || !is_inside(around) => return Ok(None),
            // Other tools have restored it with the place around it.
            Some(around) if !is_restic => {
                let folder = staged.parent().unwrap_or(&staged);
                fs::create_dir_all(folder).map_err(with_path(folder))?;
                let mut copy = Command::new("cp");
                return run
                    .does(copy.args(["--archive", "--no-target-directory", "--"]).args([around, &staged]))
                    .map(|()| None);
            }
            Some(_) | None => {}
        }
        // restic restores the directories on the way by itself. A program of the administrator does that only for the path that it is given.
        let asks_for_way = !is_restic && self.wanted.below.is_none();
        let is_lost =
            |saved: &&Path| self.backup.paths.iter().any(|own| saved.starts_with(own)) && !exists(saved);
        let lost = place.saved.ancestors().skip(1).take_while(is_lost).last().filter(|_| asks_for_way);
        let without: Vec<PathBuf> = place.inner.iter().map(|point| place.saved_as(point)).collect();
        let for_devices = self.paths.iter().filter(|place| place.is_for_device);
        let images: Vec<_> = for_devices.map(|place| (place.saved.clone(), place.target.clone())).collect();
        let wanted = Fetch {
            host: &self.backup.host,
            images: &images,
            guest_state: self.guest_state.as_deref(),
            snapshot: &self.snapshot,
            at: self.wanted.at,
            path: lost.unwrap_or(&place.saved),
            others: &others.iter().map(|other| other.saved.clone()).collect::<Vec<_>>(),
            without: &without,
            stage: &place.stage,
            destination: &place.target,
            is_whole: self.is_whole,
            salvages: self.wanted.salvages,
            is_either: self.wanted.which.repository.is_none() && self.backup.settings.repositories.len() > 1,
        };
        let tool = self.tool.as_ref();
        let fetched = repository::read(self.backup, tool, self.lock.as_ref(), || {
            make_empty(&place.stage)?;
            fetch(tool, &wanted, run)
        })?;
        for one in [place].iter().chain(others) {
            let staged = tool::below(&place.stage, &one.saved);
            if !exists(&staged) || !is_inside(&staged) {
                return Err(format!("the backup has no {}", one.saved.display()).into());
            }
        }
        others.iter().try_for_each(|other| move_to_own_stage(other, &place.stage))?;
        Ok(Some(fetched))
    }

    /// The renamings that would put the fetched data into its place now.
    fn exchanges(&self) -> Result<Vec<Exchange>, String> {
        let layout = Layout::read()?;
        self.paths.iter().try_for_each(|place| place.is_as_before(&layout))?;
        let places = self.paths.iter().filter(|place| place.has_files());
        places.map(|place| Exchange::plan(place, !self.backup.paths.is_empty(), &layout)).collect()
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
    /// Why it stopped, and whether the previous data is in its place.
    pub fn put_in_place(
        &self,
        run: &Run<'_>,
        then: impl FnOnce() -> Result<(), String>,
    ) -> Result<InPlace, NotInPlace> {
        let is_live = self.wanted.below.is_none();
        let database = self.backup.database().filter(|_| is_live);
        let _held =
            database.as_ref().map(|database| database.hold()).transpose().map_err(NotInPlace::AsBefore)?;
        let plan = || {
            self.exchanges()?;
            for (place, kept) in self.paths.iter().filter_map(|place| Some((place, place.kept.as_ref()?))) {
                // Some file systems have no hard links.
                excluded::carry_over(place, &self.snapshot.excludes, run).unwrap_or_else(|why| {
                    eprintln!(
                        "warning: some excluded files are only in {}. Move them back: {why}",
                        kept.display()
                    );
                });
            }
            let mut tablespaces = Vec::new();
            for (database, place) in database.iter().zip(&self.paths) {
                database.take_over(&place.staged(), run)?;
                let time = self.wanted.at.unwrap_or(self.snapshot.time);
                tablespaces = database.exchange_tablespaces(place, time, run)?;
            }
            let exchanges =
                self.exchanges()?.into_iter().chain(tablespaces).map(Exchange::with_states).collect();
            let swap =
                Swap::new(exchanges, self.backup.workload.clone().filter(|_| is_live), database.clone());
            run.will_remove(Leftover::Swap(swap.clone())).map(|()| swap)
        };
        let swap = plan().map_err(NotInPlace::AsBefore)?;
        // The swap is noted on the disk.
        let done =
            swap.carry_out().and_then(|()| then()).and_then(|()| run.leave(&Leftover::Swap(swap.clone())));
        match done {
            Ok(()) => Ok(InPlace(swap)),
            Err(why) => Err(match undo(swap, run) {
                Ok(()) => NotInPlace::AsBefore(why),
                Err(stays) => NotInPlace::HalfDone(format!(
                    "{why}. The previous data is not back in its place: {stays}"
                )),
            }),
        }
    }

    /// Puts the data of a restore that [only adds](Self::only_adds) into its place while the workload runs. That is one renaming, so there is
    /// nothing to take back.
    ///
    /// # Errors
    /// Why it stopped. No present file has changed then.
    pub fn add(&self) -> Result<(), String> {
        if let Some(place) = self.paths.iter().find(|place| exists(&place.target)) {
            let target = place.target.display();
            return Err(format!(
                "{target} was created during the restore, and was not changed. Run the command again"
            ));
        }
        Swap::new(self.exchanges()?, None, None).carry_out()
    }

    /// After all of a backup was put below another folder: prepares the use of that copy, and returns how the operator goes on.
    ///
    /// # Errors
    /// Why it cannot be prepared. The restored files stay.
    pub fn use_copy(&self, run: &Run<'_>) -> Result<Option<String>, Stopped> {
        let folder = self.wanted.below.filter(|_| self.is_whole);
        folder.map_or(Ok(None), |folder| self.tool.use_copy(&self.snapshot, folder, run))
    }

    /// Whether the started workload sees the restored files.
    ///
    /// # Errors
    /// It has mounted a file system over them.
    pub fn is_visible(&self) -> Result<(), String> {
        let layout = Layout::read()?;
        self.paths.iter().find_map(|place| place.hidden_by(&layout)).map_or(Ok(()), |point| {
            let point = point.display();
            Err(format!("the workload has mounted {point} over the restored files. {}", places::COPY_BY_HAND))
        })
    }
}

impl InPlace {
    /// Brings back what was there before. The workload must be stopped. Returns where the files are kept that it has written meanwhile.
    ///
    /// # Errors
    /// Why it stopped. The job `clean-up` tries again.
    pub fn take_back(mut self, run: &Run<'_>) -> Result<Vec<PathBuf>, String> {
        let _held = self.0.hold()?;
        let used = self.0.exchanges.drain(..).map(|exchange| exchange.after_use(SystemTime::now()));
        let (exchanges, written): (Vec<_>, Vec<_>) = used.collect::<Result<_, _>>()?;
        self.0.exchanges = exchanges;
        run.will_remove(Leftover::Swap(self.0.clone()))?;
        let (database, written): (_, Vec<PathBuf>) =
            (self.0.database.clone(), written.into_iter().flatten().collect());
        undo(self.0, run)?;
        database.iter().try_for_each(|database| database.detach_tablespaces(&written))?;
        Ok(written)
    }
}

/// Moves the files of a place out of the stage `shared`. Both stages keep the directories on the way as the backup has them.
fn move_to_own_stage(place: &RestoredPath, shared: &Path) -> Result<(), String> {
    let way = place.saved.ancestors().skip(1).filter(|folder| folder.parent().is_some());
    let way = way.map(|folder| Ok((folder, Attributes::of(&tool::below(shared, folder))?)));
    let (way, staged) = (way.collect::<Result<Vec<_>, String>>()?, place.staged());
    staged.parent().iter().try_for_each(|folder| fs::create_dir_all(folder).map_err(with_path(folder)))?;
    palisade_os::destroy::rename_no_replace(&tool::below(shared, &place.saved), &staged)
        .map_err(with_path(&staged))?;
    way.iter().try_for_each(|(folder, saved)| {
        [shared, &place.stage].iter().try_for_each(|stage| saved.give_to(&tool::below(stage, folder)))
    })
}

/// Takes back a swap that is noted as a leftover, before the workload is started again.
fn undo(swap: Swap, run: &Run<'_>) -> Result<(), String> {
    let stays = swap.undo_unless(false)?;
    run.leave(&Leftover::Swap(swap))?;
    stays.map_or(Ok(()), Err)
}

/// Makes an empty folder that only root can enter, and that is removed at the end of the run.
pub(super) fn make_stage(stage: &Path, run: &Run<'_>) -> Result<(), String> {
    run.will_remove(Leftover::Path(stage.to_owned()))?;
    make_empty(stage)
}

fn make_empty(stage: &Path) -> Result<(), String> {
    // Another host may have been lost while it restored to a shared disk.
    leftovers::remove(stage)?;
    let folder = stage.parent().unwrap_or(stage);
    fs::create_dir_all(folder).map_err(with_path(folder))?;
    fs::DirBuilder::new().mode(0o700).create(stage).map_err(with_path(stage))?;
    attributes::inherit_nothing(stage)
}

/// Restores one path. Tools end with status 0 if the backup does not have it.
pub(super) fn fetch(tool: &dyn Tool, wanted: &Fetch<'_>, run: &Run<'_>) -> Result<Fetched, Stopped> {
    let has_room = || run.room.borrow().iter().try_for_each(|room| room.check().map(drop));
    let fetched = tool.fetch(wanted, run).map_err(|stopped| match (stopped, has_room()) {
        (Stopped::Failed(why), Err(no_room)) if why.cause == JobFailureCause::Other => {
            why.and(no_room).into()
        }
        (stopped, _) => stopped,
    })?;
    if wanted.target().symlink_metadata().is_err() {
        return Err(format!("the backup has no {}", wanted.path.display()).into());
    }
    // A quick restore has ended before the first look.
    has_room()?;
    Ok(fetched)
}
