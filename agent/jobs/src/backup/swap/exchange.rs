//! Plans, applies and undoes the renames that replace one restored path.
//!
//! A directory is normally renamed as a whole. That is impossible if it is a mount point or contains one, or
//! is the source of a bind mount. Such a *fixed* directory stays where it is, and its entries are renamed
//! instead. Each entry is recorded with its inode number, so that the progress of an interrupted exchange can
//! be read from the file system.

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
    #[serde(with = "any_path", rename = "mount")]
    mount_point: PathBuf,
    #[serde(with = "any_path", rename = "stage")]
    staging_folder: PathBuf,
    /// The path to which the previous content of the target is moved.
    #[serde(with = "any_path", rename = "kept")]
    aside_root: PathBuf,
    /// The missing parent directories of the target, outermost first.
    #[serde(rename = "way")]
    missing_parents: Vec<FolderAttributes>,
    /// The fixed directories, and the mount points and excluded files in them, none of which are renamed.
    #[serde(rename = "staying")]
    fixed_paths: Vec<FolderAttributes>,
    #[serde(rename = "previous")]
    pub(super) previous_entries: Vec<RenamedEntry>,
    #[serde(rename = "restored")]
    pub(super) restored_entries: Vec<RenamedEntry>,
}

/// A path that is not renamed, but may get the attributes from the backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FolderAttributes {
    #[serde(with = "any_path")]
    path: PathBuf,
    /// The attributes before the restore. Only a fixed directory has them.
    before: Option<FileAttributes>,
    /// The attributes in the backup, if it has them.
    saved: Option<FileAttributes>,
}

/// A file or directory that is renamed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RenamedEntry {
    #[serde(with = "any_path")]
    #[serde(rename = "live")]
    pub(super) live_path: PathBuf,
    /// The path of the entry while it is not at `live_path`: where a previous entry is set aside, or where a
    /// restored one is staged.
    #[serde(with = "any_path")]
    #[serde(rename = "aside")]
    pub(super) aside_path: PathBuf,
    inode: Option<u64>,
    /// For a restored entry, its [`tree_checksum`] before it was put in place.
    #[serde(rename = "state")]
    checksum: u64,
}

impl FileExchange {
    /// Plans the replacement of the live files with the staged ones. `backup_has_parents` tells whether the
    /// staged parent directories have their attributes from the backup.
    pub(in crate::backup) fn plan(
        path: &RestoredPath,
        backup_has_parents: bool,
        layout: &MountLayout,
    ) -> Result<Self, String> {
        let staged = path.staged_path();
        let mut exchange = Self {
            target: path.target.clone(),
            mount_point: path.mount_point.clone(),
            staging_folder: path.staging_folder.clone(),
            // An empty target directory is moved into the staging folder, and is removed with it.
            aside_root: path.set_aside_path.clone().unwrap_or_else(|| path.staging_folder.join(STAGE_PREFIX)),
            ..Self::default()
        };

        let mut staged_parents =
            staged.ancestors().skip(1).take_while(|folder| *folder != path.staging_folder);
        for parent in path.target.ancestors().skip(1).take_while(|folder| !exists(folder)) {
            let saved = match staged_parents.next() {
                Some(staged_parent) if backup_has_parents => Some(FileAttributes::from_path(staged_parent)?),
                Some(_) | None => None,
            };
            exchange
                .missing_parents
                .insert(0, FolderAttributes { path: parent.to_owned(), before: None, saved });
        }

        exchange.plan_entries(staged, layout)?;
        Ok(exchange)
    }

    /// Walks down from the target through the fixed directories, and plans a rename for everything else.
    fn plan_entries(&mut self, staged: PathBuf, layout: &MountLayout) -> Result<(), String> {
        let inner_mounts: Vec<PathBuf> =
            layout.mounts_below(&self.target).into_iter().map(|inner| inner.mount_point).collect();
        let mut immovable = [inner_mounts.clone(), layout.bind_mount_sources(&self.target)].concat();
        if layout.is_mount_point(&self.target) {
            immovable.push(self.target.clone());
        }

        let mut pending = vec![(self.target.clone(), staged, self.aside_root.clone())];
        while let Some((live, staged, aside)) = pending.pop() {
            // A file that the backup excludes has been hard-linked into the staged tree.
            let is_in_both_trees =
                || inode(&live).is_some_and(|number| Some(number) == inode(&staged)) && !is_directory(&live);
            if inner_mounts.contains(&live) || is_in_both_trees() {
                self.fixed_paths.push(FolderAttributes { path: live, before: None, saved: None });
            } else if !immovable.iter().any(|path| path.starts_with(&live)) {
                if let Some(number) = inode(&live) {
                    self.previous_entries.push(RenamedEntry {
                        live_path: live.clone(),
                        aside_path: aside,
                        inode: Some(number),
                        checksum: 0,
                    });
                }
                if exists(&staged) {
                    self.restored_entries.push(RenamedEntry {
                        live_path: live,
                        inode: inode(&staged),
                        checksum: 0,
                        aside_path: staged,
                    });
                }
            } else if exists(&staged) && !is_directory(&staged) {
                return Err(format!(
                    "{} is a file in the backup, but a mount needs it as a directory. {MANUAL_COPY_HINT}",
                    live.display()
                ));
            } else {
                let names = &data_entry_names(&live)? | &data_entry_names(&staged)?;
                pending
                    .extend(names.iter().map(|name| (live.join(name), staged.join(name), aside.join(name))));
                let saved = if exists(&staged) { Some(FileAttributes::from_path(&staged)?) } else { None };
                self.fixed_paths.push(FolderAttributes {
                    before: Some(FileAttributes::from_path(&live)?),
                    saved,
                    path: live,
                });
            }
        }
        Ok(())
    }

    /// Returns an exchange without entries, to be filled by [`Self::plan_replacement`].
    pub(in crate::backup) fn empty(
        target: &Path,
        staging_folder: &Path,
        aside_root: &Path,
        layout: &MountLayout,
    ) -> Self {
        Self {
            target: target.to_owned(),
            mount_point: layout.mount_point_of(target),
            staging_folder: staging_folder.to_owned(),
            aside_root: aside_root.to_owned(),
            ..Self::default()
        }
    }

    /// Plans to replace the entry `name`, which is now in `current_folder`, with the one in `staged`. Either
    /// entry may be missing.
    pub(in crate::backup) fn plan_replacement(&mut self, name: &Path, current_folder: &Path, staged: &Path) {
        let entry = |folder: &Path, aside: &Path| {
            let inode = Some(inode(&folder.join(name))?);
            Some(RenamedEntry {
                live_path: self.target.join(name),
                aside_path: aside.join(name),
                inode,
                checksum: 0,
            })
        };
        self.previous_entries.extend(entry(current_folder, &self.aside_root));
        self.restored_entries.extend(entry(staged, staged));
    }

    /// Records a checksum of each restored entry, so that later writes can be detected. This reads the
    /// metadata of every restored file.
    pub(in crate::backup) fn with_checksums(mut self) -> Self {
        for entry in &mut self.restored_entries {
            entry.checksum = tree_checksum(&entry.aside_path);
        }
        self
    }

    pub(super) fn apply(&self) -> Result<(), String> {
        // Another exchange of the same restore may already have created a parent.
        for folder in self.missing_parents.iter().filter(|folder| !exists(&folder.path)) {
            fs::create_dir(&folder.path).map_err(with_path(&folder.path))?;
            if let Some(saved) = &folder.saved {
                saved.apply_to(&folder.path)?;
            }
        }
        for entry in &self.previous_entries {
            entry.set_aside()?;
        }
        for entry in &self.restored_entries {
            rename(&entry.aside_path, &entry.live_path)?;
        }
        for folder in &self.fixed_paths {
            if let Some(saved) = &folder.saved {
                saved.apply_to(&folder.path)?;
            }
        }
        Ok(())
    }

    pub(super) fn undo(&self) -> Result<(), String> {
        if self.has_begun() {
            // The attributes are reset before the renames are undone. In the opposite order, a crash in
            // between would leave them wrong, because `has_begun` would then be false.
            for folder in &self.fixed_paths {
                if let Some(before) = &folder.before {
                    before.apply_to(&folder.path)?;
                }
            }
            for entry in self.restored_entries.iter().filter(|entry| entry.is_live()) {
                entry.set_aside()?;
            }
            for entry in self.previous_entries.iter().filter(|entry| exists(&entry.aside_path)) {
                rename(&entry.aside_path, &entry.live_path)?;
            }
        }

        let created_folders: BTreeSet<&Path> = self
            .previous_entries
            .iter()
            .flat_map(|entry| entry.aside_path.ancestors().skip(1))
            .filter(|folder| folder.starts_with(&self.aside_root))
            .chain(self.missing_parents.iter().map(|folder| folder.path.as_path()))
            .collect();
        for folder in created_folders.iter().rev() {
            // A folder that is not empty stays.
            drop(destroy::remove_empty_folder(folder));
        }

        self.sync()?;
        // The regular cleanup may already have removed the staging folder after an earlier, failed undo.
        // Moving the restored entries back has then recreated the folder, so it is removed here.
        leftovers::remove(&self.staging_folder)
    }

    /// Adapts this exchange so that it can be undone even after the workload has run on the restored files.
    /// If the workload has written any files, the undo keeps them at the returned path.
    pub(in crate::backup) fn for_undo_after_use(
        mut self,
        time: SystemTime,
    ) -> Result<(Self, Option<PathBuf>), String> {
        if !exists(&self.staging_folder) {
            return Err(self.not_mounted_message());
        }
        let failed_restore_path =
            unused_name(&self.target, self.aside_root.starts_with(&self.target), FAILED_RESTORE_PREFIX, time);
        let (unchanged, changed): (Vec<_>, Vec<_>) = self
            .restored_entries
            .iter()
            .cloned()
            .partition(|entry| entry.is_live() && entry.checksum == tree_checksum(&entry.live_path));

        // The workload may have changed restored entries, recreated previous ones, or added new ones.
        let possibly_recreated = self
            .previous_entries
            .iter()
            .filter(|entry| !entry.is_live())
            .map(|entry| entry.live_path.clone());
        let mut written: BTreeSet<PathBuf> = possibly_recreated
            .chain(changed.into_iter().map(|entry| entry.live_path))
            .chain(self.new_entries()?)
            .collect();
        for entry in &unchanged {
            written.remove(&entry.live_path);
        }
        written.retain(|live| exists(live));

        let kept_at = if written.is_empty() { None } else { Some(failed_restore_path.clone()) };
        self.restored_entries = unchanged;
        for live in written {
            let aside = failed_restore_path
                .join(live.strip_prefix(&self.target).unwrap_or(&live))
                .components()
                .collect();
            self.restored_entries.push(RenamedEntry {
                inode: inode(&live),
                checksum: tree_checksum(&live),
                live_path: live,
                aside_path: aside,
            });
        }
        Ok((self, kept_at))
    }

    /// Fails if the file system is no longer mounted, since the exchange would then appear not to have begun.
    pub(super) fn check_mounted(&self, layout: &MountLayout) -> Result<(), String> {
        let is_reachable = exists(&self.staging_folder)
            || layout.mount_point_of(&self.target) == self.mount_point
            || !exists(&self.mount_point);
        if is_reachable { Ok(()) } else { Err(self.not_mounted_message()) }
    }

    fn not_mounted_message(&self) -> String {
        format!(
            "a restore to {} cannot be rolled back, because {1} is not mounted as it was. Mount it again. If the file system is lost, remove the directory {1}",
            self.target.display(),
            self.mount_point.display()
        )
    }

    pub(super) fn has_begun(&self) -> bool {
        self.previous_entries.iter().any(|entry| exists(&entry.aside_path))
            || self.restored_entries.iter().any(RenamedEntry::is_live)
    }

    pub(super) fn is_complete(&self) -> bool {
        self.restored_entries.iter().all(RenamedEntry::is_live)
            && !self.previous_entries.iter().any(RenamedEntry::is_live)
    }

    /// Whether anything other than the renames has changed the files that an undo would move, or added files
    /// next to them. A read error counts as a change.
    pub(super) fn has_outside_changes(&self) -> bool {
        let mut is_unchanged_by_path: BTreeMap<&Path, bool> = BTreeMap::new();
        for entry in &self.previous_entries {
            if !entry.is_live()
                && !exists(&entry.aside_path)
                && !entry.aside_path.starts_with(&self.staging_folder)
            {
                return true;
            }
            is_unchanged_by_path.insert(&entry.live_path, entry.is_live() && !exists(&entry.aside_path));
        }
        for entry in &self.restored_entries {
            *is_unchanged_by_path.entry(&entry.live_path).or_default() |=
                entry.is_live() && entry.checksum == tree_checksum(&entry.live_path);
        }
        is_unchanged_by_path.iter().any(|(live, is_unchanged)| !is_unchanged && exists(live))
            || !self.new_entries().is_ok_and(|new_entries| new_entries.is_empty())
    }

    /// Returns the entries that have appeared in the fixed directories since the exchange was planned.
    fn new_entries(&self) -> Result<Vec<PathBuf>, String> {
        let entries =
            self.previous_entries.iter().chain(&self.restored_entries).map(|entry| &entry.live_path);
        let known: BTreeSet<&PathBuf> =
            entries.chain(self.fixed_paths.iter().map(|folder| &folder.path)).collect();
        let folders =
            self.fixed_paths.iter().filter(|folder| folder.before.is_some()).map(|folder| &folder.path);
        let mut result = Vec::new();
        for folder in folders {
            result.extend(
                data_entry_names(folder)?
                    .iter()
                    .map(|name| folder.join(name))
                    .filter(|path| !known.contains(path)),
            );
        }
        Ok(result)
    }

    /// Returns the path at which previous files are set aside, if there are any.
    pub(super) fn set_aside_path(&self) -> Option<PathBuf> {
        let has_previous_files = !self.aside_root.starts_with(&self.staging_folder)
            && self.previous_entries.iter().any(|entry| exists(&entry.aside_path));
        if has_previous_files { Some(self.aside_root.clone()) } else { None }
    }

    pub(super) fn sync(&self) -> Result<(), String> {
        sync_file_system(&self.staging_folder)
    }
}

impl RenamedEntry {
    fn is_live(&self) -> bool {
        self.inode.is_some() && inode(&self.live_path) == self.inode
    }

    pub(super) fn set_aside(&self) -> Result<(), String> {
        let folder = self.aside_path.parent().unwrap_or(&self.aside_path);
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(with_path(folder))?;
        rename(&self.live_path, &self.aside_path)
    }
}

/// Identifies a file by its inode number alone, because device numbers can change at a reboot.
fn inode(path: &Path) -> Option<u64> {
    path.symlink_metadata().map(|metadata| metadata.ino()).ok()
}

/// Computes a checksum of the names, sizes, times, modes and owners at and below `root`. Renaming `root` does
/// not change the result.
fn tree_checksum(root: &Path) -> u64 {
    let mut sum = 0_u64;
    let mut pending = vec![root.to_owned()];
    while let Some(path) = pending.pop() {
        let Ok(metadata) = path.symlink_metadata() else { continue };
        let (size, mtime, mtime_nsec) = if metadata.is_dir() {
            (0, 0, 0)
        } else {
            (metadata.len(), metadata.mtime(), metadata.mtime_nsec())
        };
        let attributes = format!(
            "{} {} {} {} {} {} ",
            size,
            mtime,
            mtime_nsec,
            metadata.mode(),
            metadata.uid(),
            metadata.gid()
        );
        let name = path.strip_prefix(root).unwrap_or(&path).as_os_str().as_bytes();
        sum = sum.wrapping_add(checksum(&[attributes.as_bytes(), name].concat()));
        if metadata.is_dir() {
            // Errors can be ignored, because an entry that has become unreadable changes the sum.
            pending.extend(file::entries(&path).flatten().map(|entry| entry.path()));
        }
    }
    sum
}

/// Lists the entries of a directory that belong to the workload's data.
fn data_entry_names(folder: &Path) -> Result<BTreeSet<OsString>, String> {
    let paths = file::list(folder)?;
    Ok(paths
        .iter()
        .filter_map(|path| path.file_name())
        .filter(|name| !is_reserved_entry(name))
        .map(OsString::from)
        .collect())
}

/// Renames a file or directory, and fails rather than replace an existing one.
pub(super) fn rename(from: &Path, to: &Path) -> Result<(), String> {
    destroy::rename_no_replace(from, to)
        .map_err(|error| format!("{} cannot be renamed to {}: {error}", from.display(), to.display()))
}

/// Flushes the file system that holds `path`.
pub(super) fn sync_file_system(path: &Path) -> Result<(), String> {
    let folder = path.ancestors().find(|folder| is_directory(folder)).unwrap_or(path);
    File::open(folder).and_then(|handle| Ok(nix::unistd::syncfs(handle)?)).map_err(with_path(folder))
}
