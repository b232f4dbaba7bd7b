//! Finds and inspects the folders that hold a cluster's data: the data directory, the WAL and the
//! tablespaces. Each of them can be on a separate disk.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_os::file::{self, ReadError};
use palisade_os::program::{self, TimeLimit};

use crate::PgCluster;

/// The folder that `fsck` uses, at the root of a file system.
pub const LOST_AND_FOUND: &str = "lost+found";
/// PostgreSQL's built-in objects have OIDs below this value (`FirstNormalObjectId` in its sources).
const FIRST_USER_OID: u32 = 16384;

/// The folders of one data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataFolders {
    /// The data directory.
    pub data: PathBuf,
    /// The target of `pg_wal`, if it is a symbolic link.
    pub wal: Option<PathBuf>,
    /// The location of each tablespace, by OID.
    pub tablespaces: BTreeMap<String, PathBuf>,
}

impl DataFolders {
    /// Follows the links to the WAL and the tablespaces in a data directory.
    ///
    /// # Errors
    /// A link cannot be read. A missing data directory is not an error: it counts as having no links.
    pub fn read(data: &Path) -> Result<Self, ReadError> {
        let links = data.join("pg_tblspc");
        let mut tablespaces = BTreeMap::new();
        for oid in file::list_names(&links)? {
            if let Some(location) = file::link_target(&links.join(&oid))?
                && location.is_absolute()
            {
                tablespaces.insert(oid, location);
            }
        }
        let wal = file::link_target(&data.join("pg_wal"))?.map(|target| data.join(target));
        Ok(Self { data: data.to_owned(), wal, tablespaces })
    }
}

impl PgCluster {
    /// Returns another cluster on this host that keeps its data, its WAL or a tablespace in `folder`.
    ///
    /// # Errors
    /// The folder, or the list of the clusters, cannot be read.
    pub fn other_cluster_in(&self, folder: &Path) -> Result<Option<Self>, ReadError> {
        if !file::exists(folder)? {
            return Ok(None);
        }
        let folder = folder.canonicalize().map_err(|error| ReadError { path: folder.to_owned(), error })?;
        let is_same_folder = |path: &Path| path.canonicalize().is_ok_and(|real_path| real_path == folder);
        let uses_folder = |other: &Self| {
            // A cluster that is broken, or belongs to another user, must not block this one, so paths that
            // cannot be read are skipped.
            let Ok(data) = other.data_dir() else { return false };
            let (wal, tablespaces) = DataFolders::read(&data)
                .map(|folders| (folders.wal, folders.tablespaces))
                .unwrap_or_default();
            if wal.as_deref().is_some_and(is_same_folder) || is_same_folder(&data) {
                return true;
            }
            // Different major versions can share a tablespace location, because each has its own subfolder.
            other.version == self.version && tablespaces.values().any(|location| is_same_folder(location))
        };
        Ok(Self::list()?.into_iter().filter(|other| other != self).find(uses_folder))
    }

    /// Returns this major version's subfolders in a tablespace location, such as `PG_15_202209061`.
    ///
    /// # Errors
    /// The location cannot be read.
    pub fn tablespace_folders(&self, location: &Path) -> Result<Vec<PathBuf>, ReadError> {
        let prefix = format!("PG_{}_", self.version);
        let is_version_folder =
            |name: &String| name.strip_prefix(&prefix).is_some_and(|rest| rest.parse::<u64>().is_ok());
        Ok(file::list_names(location)?
            .into_iter()
            .filter(is_version_folder)
            .map(|name| location.join(name))
            .collect())
    }
}

/// Whether a data directory contains a database, table, index or tablespace that a user has created.
///
/// # Errors
/// One of its folders cannot be read.
pub fn has_user_data(data: &Path) -> Result<bool, ReadError> {
    let is_user_object = |name: &str| {
        let oid = name.split(['.', '_']).next().and_then(|oid| oid.parse::<u32>().ok());
        oid.is_some_and(|oid| oid >= FIRST_USER_OID)
    };
    let base = data.join("base");
    for database in file::list_names(&base)? {
        if is_user_object(&database) {
            return Ok(true);
        }
        // Only folders with numeric names are databases. If `base` is a mount point, it may also contain
        // `lost+found`, which only root can read.
        if database.parse::<u32>().is_ok()
            && file::list_names(&base.join(&database))?.iter().any(|table| is_user_object(table))
        {
            return Ok(true);
        }
    }
    Ok(!file::list(&data.join("pg_tblspc"))?.is_empty())
}

/// Whether `folder` is on a different file system than its parent. Returns `false` for a symbolic link.
#[must_use]
pub fn is_mount_point(folder: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(folder) else { return false };
    metadata.is_dir() && fs::metadata(folder.join("..")).is_ok_and(|parent| parent.dev() != metadata.dev())
}

/// Returns the total size in bytes of the files in `folder`, or 0 if it is unknown. Links inside the folder
/// and other file systems are not followed.
#[must_use]
pub fn folder_size(folder: &Path) -> u64 {
    let mut du = Command::new("du");
    du.args(["--summarize", "--bytes", "--one-file-system", "--dereference-args", "--"]).arg(folder);
    // The exit status is ignored. `du` fails if a running server removes a file, but still prints the total.
    let stdout =
        program::output(&mut du, TimeLimit::Unlimited).map(|output| output.stdout).unwrap_or_default();
    stdout.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}
