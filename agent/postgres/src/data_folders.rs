//! The folders in which a cluster has its data. Each can be a disk of its own.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_os::file::{self, ReadError};
use palisade_os::program::{self, TimeLimit};

use crate::PgCluster;

/// The folder that a file system has for itself, at its root.
pub const LOST_AND_FOUND: &str = "lost+found";
/// PostgreSQL numbers what belongs to itself below this (`FirstNormalObjectId` in its sources).
const FIRST_OF_USERS: u32 = 16384;

/// The folders of one data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFolders {
    /// The data directory.
    pub data: PathBuf,
    /// Where `pg_wal` leads, if it is a link.
    pub wal: Option<PathBuf>,
    /// The location of each tablespace, by its number.
    pub tablespaces: BTreeMap<String, PathBuf>,
}

impl DataFolders {
    /// Reads the links in a data directory.
    ///
    /// # Errors
    /// They cannot be read. A missing data directory has none.
    pub fn read(data: &Path) -> Result<Self, ReadError> {
        let (links, mut tablespaces) = (data.join("pg_tblspc"), BTreeMap::new());
        for oid in file::list_names(&links)? {
            if let Some(location) =
                file::link_target(&links.join(&oid))?.filter(|location| location.is_absolute())
            {
                tablespaces.insert(oid, location);
            }
        }
        let wal = file::link_target(&data.join("pg_wal"))?.map(|target| data.join(target));
        Ok(Self { data: data.to_owned(), wal, tablespaces })
    }
}

impl PgCluster {
    /// Another cluster of this host that has its data, its WAL or a tablespace in this folder.
    ///
    /// # Errors
    /// The folder, or the list of the clusters, cannot be read.
    pub fn other_cluster_in(&self, folder: &Path) -> Result<Option<Self>, ReadError> {
        if !file::exists(folder)? {
            return Ok(None);
        }
        let folder = folder.canonicalize().map_err(|error| ReadError { path: folder.to_owned(), error })?;
        let real = |path: &Path| path.canonicalize().ok();
        let is_there = |other: &Self| {
            // A cluster that is broken, or belongs to another user, must not block this one. It counts as far as it can be read.
            let Ok(data) = other.data_dir() else { return false };
            let (wal, tablespaces) =
                DataFolders::read(&data).map(|places| (places.wal, places.tablespaces)).unwrap_or_default();
            // Each major version has a folder of its own in the location of a tablespace.
            let shares = |location: &PathBuf| {
                other.version == self.version && real(location).as_ref() == Some(&folder)
            };
            wal.iter().chain([&data]).any(|path| real(path).is_some_and(|path| path == folder))
                || tablespaces.values().any(shares)
        };
        Ok(Self::list()?.into_iter().filter(|other| other != self).find(is_there))
    }

    /// The folders of this major version in the location of a tablespace, such as `PG_15_202209061`.
    ///
    /// # Errors
    /// The location cannot be read.
    pub fn tablespace_folders(&self, location: &Path) -> Result<Vec<PathBuf>, ReadError> {
        let prefix = format!("PG_{}_", self.version);
        let is_one =
            |name: &String| name.strip_prefix(&prefix).is_some_and(|rest| rest.parse::<u64>().is_ok());
        Ok(file::list_names(location)?.into_iter().filter(is_one).map(|name| location.join(name)).collect())
    }
}

/// Whether a data directory has a database, a table or an index that PostgreSQL has not made for itself.
///
/// # Errors
/// One of its folders cannot be read.
pub fn has_user_data(data: &Path) -> Result<bool, ReadError> {
    let is_of_users = |name: &str| {
        let number = name.split(['.', '_']).next().and_then(|number| number.parse::<u32>().ok());
        number.is_some_and(|number| number >= FIRST_OF_USERS)
    };
    let base = data.join("base");
    for database in file::list_names(&base)? {
        if is_of_users(&database) {
            return Ok(true);
        }
        // Only a folder with a number is a database. `base` may be a disk with a folder of root.
        if database.parse::<u32>().is_ok()
            && file::list_names(&base.join(&database))?.iter().any(|table| is_of_users(table))
        {
            return Ok(true);
        }
    }
    Ok(!file::list(&data.join("pg_tblspc"))?.is_empty())
}

/// Whether a folder is the root of another file system than that of its parent. A link is none.
#[must_use]
pub fn is_mount_point(folder: &Path) -> bool {
    let (own, parent) = (fs::symlink_metadata(folder), fs::metadata(folder.join("..")));
    own.is_ok_and(|own| own.is_dir() && parent.is_ok_and(|parent| parent.dev() != own.dev()))
}

/// The size of the files in a folder, without those behind links and on other file systems.
#[must_use]
pub fn folder_size(folder: &Path) -> u64 {
    let mut du = Command::new("du");
    du.args(["--summarize", "--bytes", "--one-file-system", "--dereference-args", "--"]).arg(folder);
    // It fails for each file that a running server removes meanwhile, and still prints the sum.
    let printed =
        program::output(&mut du, TimeLimit::Unlimited).map(|ended| ended.stdout).unwrap_or_default();
    printed.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}
