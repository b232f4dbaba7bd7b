//! The renamings on one file system. A directory is renamed as a whole, unless a mount would go with it. Such
//! a directory stays, and the entries in it are renamed.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use palisade_os::{destroy, file};
use serde::{Deserialize, Serialize};

use super::{FAILED_RESTORE_PREFIX, checksum, is_reserved_entry, unused_name};
use crate::backup::attributes::FileAttributes;
use crate::backup::restore::STAGE_PREFIX;
use crate::backup::restore_paths::{MANUAL_COPY_HINT, RestoredPath};
use crate::mounts::{MountLayout, exists, is_directory};
use crate::{any_path, leftovers, with_path};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::backup) struct FileExchange {
    #[serde(with = "any_path")]
    pub(super) target: PathBuf,
    #[serde(with = "any_path")]
    mount: PathBuf,
    #[serde(with = "any_path")]
    stage: PathBuf,
    #[serde(with = "any_path")]
    kept: PathBuf,
    /// The missing directories on the way to the target, the outermost first.
    way: Vec<Folder>,
    /// The directories that stay, and the mount points in them.
    staying: Vec<Folder>,
    #[serde(rename = "previous")]
    pub(super) previous_entries: Vec<Entry>,
    #[serde(rename = "restored")]
    pub(super) restored_entries: Vec<Entry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Folder {
    #[serde(with = "any_path")]
    path: PathBuf,
    /// `None`: it is missing, or belongs to another file system.
    before: Option<FileAttributes>,
    /// `None`: the backup does not tell.
    saved: Option<FileAttributes>,
}

/// A file or directory that is renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(with = "any_path")]
    #[serde(rename = "live")]
    pub(super) live_path: PathBuf,
    /// Where it is while it is not in use.
    #[serde(with = "any_path")]
    #[serde(rename = "aside")]
    pub(super) aside_path: PathBuf,
    inode: Option<u64>,
    /// Of a restored one, by [`state`].
    state: u64,
}

impl FileExchange {
    /// Plans that the staged files take the place of the present ones. `saves_way`: the backup has the
    /// directories on the way to them.
    pub(in crate::backup) fn plan(
        place: &RestoredPath,
        saves_way: bool,
        layout: &MountLayout,
    ) -> Result<Self, String> {
        let (target, stage, staged) =
            (place.target.clone(), place.staging_folder.clone(), place.staged_path());
        // An empty directory goes with the stage.
        let kept = place.set_aside_path.clone().unwrap_or_else(|| stage.join(STAGE_PREFIX));
        let mut plan = Self { target, mount: place.mount_point.clone(), stage, kept, ..Self::default() };
        let mut in_stage = staged.ancestors().skip(1).take_while(|folder| *folder != place.staging_folder);
        for path in place.target.ancestors().skip(1).take_while(|folder| !exists(folder)) {
            let saved = in_stage.next().filter(|_| saves_way).map(FileAttributes::from_path).transpose()?;
            plan.way.insert(0, Folder { path: path.to_owned(), before: None, saved });
        }
        let inner: Vec<PathBuf> =
            layout.mounts_below(&place.target).into_iter().map(|inner| inner.mount_point).collect();
        let mut fixed = [inner.clone(), layout.bind_mount_sources(&place.target)].concat();
        fixed.extend(layout.is_mount_point(&place.target).then(|| place.target.clone()));
        let mut open = vec![(place.target.clone(), staged, plan.kept.clone())];
        while let Some((live, staged, kept)) = open.pop() {
            // A file that the backup excludes is in both trees.
            if inner.contains(&live)
                || inode(&live).is_some_and(|own| Some(own) == inode(&staged)) && !is_directory(&live)
            {
                plan.staying.push(Folder { path: live, before: None, saved: None });
            } else if !fixed.iter().any(|fixed| fixed.starts_with(&live)) {
                plan.previous_entries.extend(inode(&live).map(|inode| Entry {
                    live_path: live.clone(),
                    aside_path: kept,
                    inode: Some(inode),
                    state: 0,
                }));
                plan.restored_entries.extend(exists(&staged).then(|| Entry {
                    live_path: live,
                    inode: inode(&staged),
                    state: 0,
                    aside_path: staged,
                }));
            } else if exists(&staged) && !is_directory(&staged) {
                return Err(format!(
                    "{} is a file in the backup, but a mount needs it as a directory. {MANUAL_COPY_HINT}",
                    live.display()
                ));
            } else {
                let names = &names(&live)? | &names(&staged)?;
                open.extend(names.iter().map(|name| (live.join(name), staged.join(name), kept.join(name))));
                let saved = exists(&staged).then(|| FileAttributes::from_path(&staged)).transpose()?;
                plan.staying.push(Folder {
                    before: Some(FileAttributes::from_path(&live)?),
                    saved,
                    path: live,
                });
            }
        }
        Ok(plan)
    }

    /// An exchange that [`Self::plan_replacement`] fills.
    pub(in crate::backup) fn empty(target: &Path, stage: &Path, kept: &Path, layout: &MountLayout) -> Self {
        let (target, stage, kept) = (target.to_owned(), stage.to_owned(), kept.to_owned());
        Self { mount: layout.mount_point_of(&target), target, stage, kept, ..Self::default() }
    }

    /// Plans that the `staged` entry with this name takes the place of the one that is in the folder
    /// `present` now. Either may be missing.
    pub(in crate::backup) fn plan_replacement(&mut self, name: &Path, present: &Path, staged: &Path) {
        let entry = |now: &Path, aside: &Path| {
            let inode = Some(inode(&now.join(name))?);
            Some(Entry { live_path: self.target.join(name), aside_path: aside.join(name), inode, state: 0 })
        };
        self.previous_entries.extend(entry(present, &self.kept));
        self.restored_entries.extend(entry(staged, staged));
    }

    /// Notes how the restored files are, so that a later write can be seen. It reads the attributes of all of
    /// them.
    pub(in crate::backup) fn with_file_states(mut self) -> Self {
        self.restored_entries.iter_mut().for_each(|entry| entry.state = state(&entry.aside_path));
        self
    }

    pub(super) fn apply(&self) -> Result<(), String> {
        // Another path of the restore may have made it.
        for folder in self.way.iter().filter(|folder| !exists(&folder.path)) {
            fs::create_dir(&folder.path).map_err(with_path(&folder.path))?;
            folder.saved.iter().try_for_each(|saved| saved.apply_to(&folder.path))?;
        }
        self.previous_entries.iter().try_for_each(Entry::set_aside)?;
        self.restored_entries.iter().try_for_each(|entry| rename(&entry.aside_path, &entry.live_path))?;
        self.staying
            .iter()
            .try_for_each(|folder| folder.saved.iter().try_for_each(|saved| saved.apply_to(&folder.path)))
    }

    pub(super) fn undo(&self) -> Result<(), String> {
        if self.has_begun() {
            // They come first: an undo that is interrupted after the last renaming is not repeated.
            for folder in &self.staying {
                folder.before.iter().try_for_each(|before| before.apply_to(&folder.path))?;
            }
            self.restored_entries.iter().filter(|entry| entry.is_live()).try_for_each(Entry::set_aside)?;
            let mut aside = self.previous_entries.iter().filter(|entry| exists(&entry.aside_path));
            aside.try_for_each(|entry| rename(&entry.aside_path, &entry.live_path))?;
        }
        let made = self.previous_entries.iter().flat_map(|entry| entry.aside_path.ancestors().skip(1));
        let made = made.filter(|folder| folder.starts_with(&self.kept));
        let made: BTreeSet<&Path> = made.chain(self.way.iter().map(|folder| folder.path.as_path())).collect();
        // Only an empty folder can be removed this way.
        made.iter().rev().for_each(|folder| drop(destroy::remove_empty_folder(folder)));
        self.sync()?;
        // If an earlier attempt has failed, the stage was removed then, and has been made anew.
        leftovers::remove(&self.stage)
    }

    /// This exchange, to be taken back although the workload has run. Files that it has written are kept in
    /// the returned place.
    pub(in crate::backup) fn for_undo_after_use(
        mut self,
        time: SystemTime,
    ) -> Result<(Self, Option<PathBuf>), String> {
        if !exists(&self.stage) {
            return Err(self.out_of_reach());
        }
        let failed =
            unused_name(&self.target, self.kept.starts_with(&self.target), FAILED_RESTORE_PREFIX, time);
        let (unchanged, changed): (Vec<_>, Vec<_>) = self
            .restored_entries
            .iter()
            .cloned()
            .partition(|entry| entry.is_live() && entry.state == state(&entry.live_path));
        let anew = self
            .previous_entries
            .iter()
            .filter(|entry| !entry.is_live())
            .map(|entry| entry.live_path.clone());
        let mut written: BTreeSet<PathBuf> =
            anew.chain(changed.into_iter().map(|entry| entry.live_path)).chain(self.strangers()?).collect();
        for entry in &unchanged {
            written.remove(&entry.live_path);
        }
        written.retain(|live| exists(live));
        let kept = (!written.is_empty()).then(|| failed.clone());
        self.restored_entries = unchanged;
        for live in written {
            let aside = failed.join(live.strip_prefix(&self.target).unwrap_or(&live)).components().collect();
            self.restored_entries.push(Entry {
                inode: inode(&live),
                state: state(&live),
                live_path: live,
                aside_path: aside,
            });
        }
        Ok((self, kept))
    }

    /// On a file system that is not mounted, nothing seems to have happened.
    pub(super) fn check_mounted(&self, layout: &MountLayout) -> Result<(), String> {
        let is_in_reach =
            exists(&self.stage) || layout.mount_point_of(&self.target) == self.mount || !exists(&self.mount);
        if is_in_reach { Ok(()) } else { Err(self.out_of_reach()) }
    }

    fn out_of_reach(&self) -> String {
        format!(
            "a restore to {} cannot be taken back, because {1} is not mounted as it was. Mount it again. If the file system is lost, remove the directory {1}",
            self.target.display(),
            self.mount.display()
        )
    }

    pub(super) fn has_begun(&self) -> bool {
        self.previous_entries.iter().any(|entry| exists(&entry.aside_path))
            || self.restored_entries.iter().any(Entry::is_live)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.restored_entries.iter().all(Entry::is_live) && !self.previous_entries.iter().any(Entry::is_live)
    }

    /// Whether anything but the renamings has happened to the files that an undo would move, or beside them.
    /// A failed reading counts as a change.
    pub(super) fn has_outside_changes(&self) -> bool {
        let mut known: BTreeMap<&Path, bool> = BTreeMap::new();
        for entry in &self.previous_entries {
            if !entry.is_live() && !exists(&entry.aside_path) && !entry.aside_path.starts_with(&self.stage) {
                return true;
            }
            known.insert(&entry.live_path, entry.is_live() && !exists(&entry.aside_path));
        }
        for entry in &self.restored_entries {
            *known.entry(&entry.live_path).or_default() |=
                entry.is_live() && entry.state == state(&entry.live_path);
        }
        known.iter().any(|(live, is_known)| !is_known && exists(live))
            || !self.strangers().is_ok_and(|strangers| strangers.is_empty())
    }

    /// New entries of the directories that stay.
    fn strangers(&self) -> Result<Vec<PathBuf>, String> {
        let entries =
            self.previous_entries.iter().chain(&self.restored_entries).map(|entry| &entry.live_path);
        let known: BTreeSet<&PathBuf> =
            entries.chain(self.staying.iter().map(|folder| &folder.path)).collect();
        let folders = self.staying.iter().filter(|folder| folder.before.is_some()).map(|folder| &folder.path);
        let mut found = Vec::new();
        for folder in folders {
            found.extend(
                names(folder)?.iter().map(|name| folder.join(name)).filter(|path| !known.contains(path)),
            );
        }
        Ok(found)
    }

    /// Where previous files are.
    pub(super) fn set_aside_path(&self) -> Option<PathBuf> {
        let has_any = !self.kept.starts_with(&self.stage)
            && self.previous_entries.iter().any(|entry| exists(&entry.aside_path));
        has_any.then(|| self.kept.clone())
    }

    pub(super) fn sync(&self) -> Result<(), String> {
        sync_file_system(&self.stage)
    }
}

impl Entry {
    fn is_live(&self) -> bool {
        self.inode.is_some() && inode(&self.live_path) == self.inode
    }

    pub(super) fn set_aside(&self) -> Result<(), String> {
        let folder = self.aside_path.parent().unwrap_or(&self.aside_path);
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(with_path(folder))?;
        rename(&self.live_path, &self.aside_path)
    }
}

/// The number of a device can change at a reboot, so it is left out.
fn inode(path: &Path) -> Option<u64> {
    path.symlink_metadata().map(|found| found.ino()).ok()
}

/// A checksum of the names, sizes, times and owners at and below a path. It stays the same if the path is
/// renamed.
fn state(path: &Path) -> u64 {
    let (mut sum, mut open) = (0_u64, vec![path.to_owned()]);
    while let Some(next) = open.pop() {
        let Ok(found) = next.symlink_metadata() else { continue };
        let content =
            if found.is_dir() { (0, 0, 0) } else { (found.len(), found.mtime(), found.mtime_nsec()) };
        let about = format!(
            "{} {} {} {} {} {} ",
            content.0,
            content.1,
            content.2,
            found.mode(),
            found.uid(),
            found.gid()
        );
        let name = next.strip_prefix(path).unwrap_or(&next).as_os_str().as_bytes();
        sum = sum.wrapping_add(checksum(&[about.as_bytes(), name].concat()));
        if found.is_dir() {
            // Entries that can no longer be read change the sum.
            open.extend(file::entries(&next).flatten().map(|entry| entry.path()));
        }
    }
    sum
}

/// The entries of a directory that are a part of the data.
fn names(folder: &Path) -> Result<BTreeSet<OsString>, String> {
    let paths = file::list(folder)?;
    Ok(paths
        .iter()
        .filter_map(|path| path.file_name())
        .filter(|name| !is_reserved_entry(name))
        .map(OsString::from)
        .collect())
}

/// Renames to a free name. It never replaces a file.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), String> {
    destroy::rename_no_replace(from, to)
        .map_err(|error| format!("{} cannot be renamed to {}: {error}", from.display(), to.display()))
}

/// Writes the file system of a path to its disk.
pub(super) fn sync_file_system(path: &Path) -> Result<(), String> {
    let folder = path.ancestors().find(|folder| is_directory(folder)).unwrap_or(path);
    File::open(folder).and_then(|open| Ok(nix::unistd::syncfs(open)?)).map_err(with_path(folder))
}
