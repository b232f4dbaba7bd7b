//! Chooses and checks the folders of the new cluster in a major upgrade of PostgreSQL.
//!
//! The new folders are placed next to the old ones, with the new version in their paths. Before anything in
//! them is deleted, [`UpgradeFolders::verify_ownership`] checks that they still hold the cluster that the
//! upgrade created.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use palisade_client::format_size;
use palisade_client::replication::REPLICA_FILE;
use palisade_os::destroy::OwnershipCheck;
use palisade_os::file::{self, ReadError};
use palisade_postgres::{PgCluster, folder_size, has_user_data};
use serde::{Deserialize, Serialize};

use super::with_path;

/// Extra space for the empty cluster, and for the WAL that the upgrade writes.
const SPARE_BYTES: u64 = 256 << 20;

/// This file identifies the empty data directory as one that the upgrade has created.
const UPGRADE_MARKER: &str = ".palisade-upgrade";

/// The folders of the new cluster. None of them existed before the upgrade.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct UpgradeFolders {
    pub(super) data: PathBuf,
    /// The target of `pg_wal`, if that is a link in the previous data.
    pub(super) wal: Option<PathBuf>,
}

impl UpgradeFolders {
    pub(super) fn plan(old: &PgCluster, new: &PgCluster) -> Result<Self, String> {
        let data = old.data_dir()?;
        Ok(Self {
            data: path_for_new_version(&data, old, new),
            wal: linked_wal_folder(&data).map(|wal| path_for_new_version(&wal, old, new)),
        })
    }

    /// The folder in which `pg_upgrade` works, so that the agent never sees half-converted data.
    pub(super) fn staging_folder(&self) -> PathBuf {
        self.data.with_added_extension("palisade-upgrade")
    }

    /// Fails if a folder already exists, would lose the dedicated disk that its predecessor has, or lacks
    /// space.
    pub(super) fn check(&self, old: &PgCluster) -> Result<(), String> {
        let data = old.data_dir()?;
        if let Some(existing_path) =
            [&self.data, &self.staging_folder()].into_iter().chain(&self.wal).find(|path| path.exists())
        {
            return Err(format!(
                "the new cluster needs the folder {}, which already exists. Move it elsewhere",
                existing_path.display()
            ));
        }
        for (old_path, new_path) in
            [(data.clone(), &self.data)].into_iter().chain(linked_wal_folder(&data).zip(self.wal.as_ref()))
        {
            // Data on a dedicated disk must not move silently to the file system that contains the mount
            // point.
            let common_ancestor =
                old_path.ancestors().find(|folder| new_path.starts_with(folder)).unwrap_or(Path::new("/"));
            if device(new_path) == device(common_ancestor) && device(&old_path) != device(common_ancestor) {
                return Err(format!(
                    "{} is on a disk of its own, and {} would not be. Mount a disk at {}, and give it to the user postgres",
                    old_path.display(),
                    new_path.display(),
                    new_path.parent().unwrap_or(new_path).display()
                ));
            }
        }
        let mut needed_by_device: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
        let old_tablespaces = tablespaces(&data, old)?;
        for (old_path, new_path) in
            old_tablespaces.iter().map(|tablespace| (tablespace, tablespace)).chain([(&data, &self.data)])
        {
            let folder = nearest_existing_folder(new_path);
            let (_, needed) = needed_by_device.entry(device(new_path)).or_insert((folder, SPARE_BYTES));
            *needed += bytes_to_copy(old_path);
        }
        needed_by_device.into_values().try_for_each(|(folder, needed)| check_free_space(folder, needed))
    }

    /// Creates the missing parents of the new cluster's folders, owned by PostgreSQL's user.
    pub(super) fn create_parents(&self, new: &PgCluster) -> Result<(), String> {
        let owner = nix::unistd::User::from_name(palisade_postgres::OWNER_USER).ok().flatten();
        let owner = owner.ok_or("the user postgres does not exist")?;
        let config = new.config_folder();
        for path in [&self.data, &config].into_iter().chain(&self.wal) {
            let missing: Vec<&Path> =
                path.ancestors().skip(1).take_while(|folder| !folder.exists()).collect();
            for folder in missing.into_iter().rev() {
                fs::create_dir(folder)
                    .and_then(|()| fs::set_permissions(folder, fs::Permissions::from_mode(0o755)))
                    .and_then(|()| lchown(folder, Some(owner.uid.as_raw()), Some(owner.gid.as_raw())))
                    .map_err(with_path(folder))?;
            }
        }
        Ok(())
    }

    /// Marks the empty data directory as created by this upgrade. This must happen before its server first
    /// runs.
    pub(super) fn mark_empty_data(&self) -> Result<(), String> {
        let marker = self.data.join(UPGRADE_MARKER);
        fs::write(&marker, "").map_err(with_path(&marker))
    }

    /// Returns the permission to delete the new cluster. Palisade deletes only what it has created (SAFE-14),
    /// so this fails if an administrator's cluster has taken over the name or the folders of the cluster that
    /// the upgrade created.
    pub(super) fn verify_ownership<'a>(
        &'a self,
        old: &PgCluster,
        new: &'a PgCluster,
    ) -> Result<UpgradedCluster<'a>, String> {
        let contains = |name: &str| file::exists(&self.data.join(name));
        let is_marked = contains(UPGRADE_MARKER)? || contains(REPLICA_FILE)?;
        // A missing marker alone proves nothing, because the upgrade may have been interrupted before writing
        // it.
        let has_foreign_content = !is_marked
            && (contains("postmaster.opts")? || contains("backup_label")? || has_user_data(&self.data)?);
        // A `data_directory` that points elsewhere indicates an administrator's cluster. The old data
        // directory is an exception, because the copied configuration may still point to it.
        let is_foreign_data_dir =
            |data: PathBuf| data != self.data && old.data_dir().is_ok_and(|previous| previous != data);
        if has_foreign_content
            || new.read_setting("data_directory").is_ok_and(|data| is_foreign_data_dir(data.into()))
            || self.wal.as_ref().map_or(Ok(None), |wal| new.other_cluster_in(wal))?.is_some()
        {
            return Err(format!(
                "PostgreSQL {new} or its folder {} is not the one that this upgrade created, so it was left alone. If you do not need its data, run `pg_dropcluster --stop {} {}`, and remove that folder",
                self.data.display(),
                new.version,
                new.name
            ));
        }
        Ok(UpgradedCluster { folders: self, cluster: new })
    }
}

/// Permission to delete the folders of the cluster that an upgrade has created.
pub(super) struct UpgradedCluster<'a> {
    folders: &'a UpgradeFolders,
    cluster: &'a PgCluster,
}

impl UpgradedCluster<'_> {
    /// Lists the folders to delete. Tablespaces come before the data directory that links to them, so that an
    /// interrupted deletion can still find them.
    fn data_folders(&self) -> Result<Vec<PathBuf>, ReadError> {
        let mut folders = Vec::new();
        // The upgrade has created these tablespace folders, because `pg_upgrade` refuses a tablespace
        // location that already has a folder for the new version.
        for data in [self.folders.staging_folder(), self.folders.data.clone()] {
            folders.extend(tablespaces(&data, self.cluster)?);
            folders.push(data);
        }
        folders.extend(self.folders.wal.clone());
        Ok(folders)
    }

    pub(super) fn remove_data(&self) -> Result<(), String> {
        self.data_folders()?.iter().try_for_each(|folder| self.remove_all(folder).map_err(with_path(folder)))
    }
}

impl OwnershipCheck for UpgradedCluster<'_> {
    fn owns(&self, path: &Path) -> bool {
        path.starts_with(self.cluster.config_folder())
            || self.data_folders().is_ok_and(|folders| folders.iter().any(|folder| path.starts_with(folder)))
    }
}

/// Replaces the old version in `path` with the new one. A path without the version gets a sibling folder, on
/// which a disk can be mounted.
fn path_for_new_version(path: &Path, old: &PgCluster, new: &PgCluster) -> PathBuf {
    let from = old.version.to_string();
    let to = new.version.to_string();
    let mut parts: Vec<&std::ffi::OsStr> = path.iter().collect();
    if let Some(version_part) = parts.iter_mut().rfind(|part| part.to_str() == Some(&from)) {
        *version_part = to.as_ref();
        return parts.into_iter().collect();
    }
    // Strip the suffix that an earlier upgrade may have added, so that suffixes do not pile up.
    let text = path.components().as_path().to_string_lossy().into_owned();
    let stem = text.strip_suffix(&format!("-{from}/{}", old.name)).unwrap_or(&text);
    Path::new(&format!("{stem}-{to}")).join(&new.name)
}

/// Returns the target of `pg_wal` if it is a symbolic link.
fn linked_wal_folder(data: &Path) -> Option<PathBuf> {
    let wal = data.join("pg_wal");
    if wal.is_symlink() { wal.canonicalize().ok() } else { None }
}

/// The folders of this cluster's version in the tablespaces of a data directory.
fn tablespaces(data: &Path, cluster: &PgCluster) -> Result<Vec<PathBuf>, ReadError> {
    let mut folders = Vec::new();
    for location in palisade_postgres::DataFolders::read(data)?.tablespaces.values() {
        folders.extend(cluster.tablespace_folders(location)?);
    }
    Ok(folders)
}

fn nearest_existing_folder(path: &Path) -> &Path {
    path.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("/"))
}

fn device(path: &Path) -> u64 {
    fs::metadata(nearest_existing_folder(path)).map_or(0, |metadata| metadata.dev())
}

/// Returns the size of `folder` without its WAL, which `pg_upgrade` does not copy.
fn bytes_to_copy(folder: &Path) -> u64 {
    let wal = folder.join("pg_wal");
    folder_size(folder).saturating_sub(if wal.is_symlink() { 0 } else { folder_size(&wal) })
}

fn check_free_space(folder: &Path, needed: u64) -> Result<(), String> {
    let (free, _) = crate::files::free_and_total_bytes(folder)?;
    if free >= needed {
        return Ok(());
    }
    Err(format!(
        "{} has {} free, but the new cluster needs {} in addition to the previous one. Free some space",
        folder.display(),
        format_size(free),
        format_size(needed)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_used_cluster_without_the_upgrade_marker_is_not_deleted() {
        let old = "15/test".parse().unwrap();
        let new = "17/test".parse().unwrap();
        for (files, is_ours) in [
            (&["PG_VERSION"][..], true),
            (&["postmaster.opts", UPGRADE_MARKER], true),
            (&["postmaster.opts", REPLICA_FILE], true),
            (&["postmaster.opts", "PG_VERSION"], false),
            (&["backup_label", "PG_VERSION"], false),
        ] {
            let disk = tempfile::tempdir().unwrap();
            let folders = UpgradeFolders { data: disk.path().join("main"), wal: None };
            fs::create_dir(&folders.data).unwrap();
            for file in files {
                fs::write(folders.data.join(file), "").unwrap();
            }
            assert_eq!(
                folders.verify_ownership(&old, &new).and_then(|cluster| cluster.remove_data()).is_ok(),
                is_ours,
                "{files:?}"
            );
            assert_eq!(folders.data.exists(), !is_ours);
        }
    }

    #[test]
    fn the_new_data_directory_is_next_to_the_old_one_and_never_inside_it() {
        let old = "15/main".parse().unwrap();
        let new = "17/main".parse().unwrap();
        for (old_path, new_path) in [
            ("/var/lib/postgresql/15/main", "/var/lib/postgresql/17/main"),
            ("/15/wal/15", "/15/wal/17"),
            ("/srv/db150/", "/srv/db150-17/main"),
            ("/srv/db-15/main", "/srv/db-17/main"),
        ] {
            assert_eq!(path_for_new_version(Path::new(old_path), &old, &new), Path::new(new_path));
        }
    }
}
