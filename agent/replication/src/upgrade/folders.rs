//! Where the upgraded data lies on this host, and whether it has room there.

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

/// For the empty cluster, and the WAL of the upgrade.
const SPARE_BYTES: u64 = 256 << 20;

/// In the empty data that the upgrade has made.
const MARK: &str = ".palisade-upgrade";

/// The folders of the new cluster. None of them has existed before the upgrade.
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
            data: successor(&data, old, new),
            wal: own_wal(&data).map(|wal| successor(&wal, old, new)),
        })
    }

    /// `pg_upgrade` works here, where no agent looks.
    pub(super) fn staging_folder(&self) -> PathBuf {
        self.data.with_added_extension("palisade-upgrade")
    }

    /// Fails if a folder exists, is not on a disk of the same kind as before, or lacks room.
    pub(super) fn check(&self, old: &PgCluster) -> Result<(), String> {
        let data = old.data_dir()?;
        if let Some(taken) =
            [&self.data, &self.staging_folder()].into_iter().chain(&self.wal).find(|path| path.exists())
        {
            return Err(format!(
                "the new cluster needs the folder {}, which exists already. Move it away",
                taken.display()
            ));
        }
        for (before, after) in
            [(data.clone(), &self.data)].into_iter().chain(own_wal(&data).zip(self.wal.as_ref()))
        {
            // Otherwise the data would leave its own disk without a word.
            let around =
                before.ancestors().find(|folder| after.starts_with(folder)).unwrap_or(Path::new("/"));
            if device(after) == device(around) && device(&before) != device(around) {
                return Err(format!(
                    "{} is on a disk of its own, and {} would not be. Mount a disk at {}, and give it to the user postgres",
                    before.display(),
                    after.display(),
                    after.parent().unwrap_or(after).display()
                ));
            }
        }
        let mut needs: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
        let spaces = tablespaces(&data, old)?;
        for (before, after) in spaces.iter().map(|space| (space, space)).chain([(&data, &self.data)]) {
            needs.entry(device(after)).or_insert((existing(after), SPARE_BYTES)).1 += bytes_to_copy(before);
        }
        needs.into_values().try_for_each(|(folder, needed)| has_room(folder, needed))
    }

    /// Makes the missing folders above those of the new cluster, for the owner of the previous data.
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

    /// Marks the empty data, before its server has ever run.
    pub(super) fn mark_empty_data(&self) -> Result<(), String> {
        let mark = self.data.join(MARK);
        fs::write(&mark, "").map_err(with_path(&mark))
    }

    /// SAFE-14: fails if an administrator's cluster has taken the name or the folders of the one that the upgrade has made.
    pub(super) fn verify_ownership<'a>(
        &'a self,
        old: &PgCluster,
        new: &'a PgCluster,
    ) -> Result<UpgradedCluster<'a>, String> {
        let has = |name: &str| file::exists(&self.data.join(name));
        let is_marked = has(MARK)? || has(REPLICA_FILE)?;
        // The upgrade may have been interrupted before the mark, or have copied a setting that still names the previous data.
        let has_content =
            !is_marked && (has("postmaster.opts")? || has("backup_label")? || has_user_data(&self.data)?);
        let is_elsewhere =
            |data: PathBuf| data != self.data && old.data_dir().is_ok_and(|previous| previous != data);
        if has_content
            || new.read_setting("data_directory").is_ok_and(|data| is_elsewhere(data.into()))
            || self.wal.as_ref().map_or(Ok(None), |wal| new.other_cluster_in(wal))?.is_some()
        {
            return Err(format!(
                "PostgreSQL {new} or its folder {} is not the one that this upgrade has made, so it was left alone. If you do not need its data, run `pg_dropcluster --stop {} {}`, and remove that folder",
                self.data.display(),
                new.version,
                new.name
            ));
        }
        Ok(UpgradedCluster { places: self, cluster: new })
    }
}

/// Owns the folders of the cluster that an upgrade has made.
pub(super) struct UpgradedCluster<'a> {
    places: &'a UpgradeFolders,
    cluster: &'a PgCluster,
}

impl UpgradedCluster<'_> {
    /// The tablespaces come before the links that lead to them.
    fn data_folders(&self) -> Result<Vec<PathBuf>, ReadError> {
        let mut folders = Vec::new();
        // Before it links to a tablespace, `pg_upgrade` checks that the tablespace has no folder of this version.
        for data in [self.places.staging_folder(), self.places.data.clone()] {
            folders.extend(tablespaces(&data, self.cluster)?);
            folders.push(data);
        }
        folders.extend(self.places.wal.clone());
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

/// The path with the new version in it. A path without the version gets a folder beside it, on which a disk can be mounted.
fn successor(path: &Path, old: &PgCluster, new: &PgCluster) -> PathBuf {
    let (from, to) = (old.version.to_string(), new.version.to_string());
    let parts: Vec<&std::ffi::OsStr> = path.iter().collect();
    if let Some(at) = parts.iter().rposition(|part| **part == *from) {
        return parts
            .iter()
            .enumerate()
            .map(|(index, part)| if index == at { to.as_ref() } else { *part })
            .collect();
    }
    // An earlier upgrade may have made such a path.
    let text = path.components().as_path().to_string_lossy().into_owned();
    let stem = text.strip_suffix(&format!("-{from}/{}", old.name)).unwrap_or(&text);
    Path::new(&format!("{stem}-{to}")).join(&new.name)
}

fn own_wal(data: &Path) -> Option<PathBuf> {
    let wal = data.join("pg_wal");
    wal.canonicalize().ok().filter(|_| wal.is_symlink())
}

/// The folders of this cluster's version in the tablespaces of a data directory.
fn tablespaces(data: &Path, cluster: &PgCluster) -> Result<Vec<PathBuf>, ReadError> {
    let mut folders = Vec::new();
    for location in palisade_postgres::DataFolders::read(data)?.tablespaces.values() {
        folders.extend(cluster.tablespace_folders(location)?);
    }
    Ok(folders)
}

fn existing(path: &Path) -> &Path {
    path.ancestors().find(|folder| folder.exists()).unwrap_or(Path::new("/"))
}

fn device(path: &Path) -> u64 {
    fs::metadata(existing(path)).map_or(0, |found| found.dev())
}

/// `pg_upgrade` copies no WAL.
fn bytes_to_copy(folder: &Path) -> u64 {
    let wal = folder.join("pg_wal");
    folder_size(folder).saturating_sub(if wal.is_symlink() { 0 } else { folder_size(&wal) })
}

fn has_room(folder: &Path, needed: u64) -> Result<(), String> {
    let (free, _) = crate::files::free_and_total_bytes(folder)?;
    if free >= needed {
        return Ok(());
    }
    Err(format!(
        "{} has {} free, and the new cluster needs {} beside the previous one. Free some space",
        folder.display(),
        format_size(free),
        format_size(needed)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_cluster_that_has_run_without_the_mark_is_not_ours() {
        let (old, new) = ("15/test".parse().unwrap(), "17/test".parse().unwrap());
        for (files, is_ours) in [
            (&["PG_VERSION"][..], true),
            (&["postmaster.opts", MARK], true),
            (&["postmaster.opts", REPLICA_FILE], true),
            (&["postmaster.opts", "PG_VERSION"], false),
            (&["backup_label", "PG_VERSION"], false),
        ] {
            let disk = tempfile::tempdir().unwrap();
            let places = UpgradeFolders { data: disk.path().join("main"), wal: None };
            fs::create_dir(&places.data).unwrap();
            files.iter().for_each(|file| fs::write(places.data.join(file), "").unwrap());
            assert_eq!(
                places.verify_ownership(&old, &new).and_then(|own| own.remove_data()).is_ok(),
                is_ours,
                "{files:?}"
            );
            assert_eq!(places.data.exists(), !is_ours);
        }
    }

    #[test]
    fn the_new_data_lies_beside_the_previous_data_and_never_in_it() {
        let (old, new) = ("15/main".parse().unwrap(), "17/main".parse().unwrap());
        for (before, after) in [
            ("/var/lib/postgresql/15/main", "/var/lib/postgresql/17/main"),
            ("/15/wal/15", "/15/wal/17"),
            ("/srv/db150/", "/srv/db150-17/main"),
            ("/srv/db-15/main", "/srv/db-17/main"),
        ] {
            assert_eq!(successor(Path::new(before), &old, &new), Path::new(after));
        }
    }
}
