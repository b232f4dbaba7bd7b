//! The folders in which a cluster has its data. Each can be a disk of its own.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_os::program::{self, TimeLimit};

use crate::Cluster;

/// The folder that a file system has for itself, at its root.
pub const LOST_AND_FOUND: &str = "lost+found";
/// PostgreSQL numbers what belongs to itself below this (`FirstNormalObjectId` in its sources).
const FIRST_OF_USERS: u32 = 16384;

/// The folders of one data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Places {
    /// The data directory.
    pub data: PathBuf,
    /// Where `pg_wal` leads, if it is a link.
    pub wal: Option<PathBuf>,
    /// The location of each tablespace, by its number.
    pub tablespaces: BTreeMap<String, PathBuf>,
}

impl Places {
    /// Reads the links in a data directory.
    #[must_use]
    pub fn of(data: &Path) -> Self {
        let links = fs::read_dir(data.join("pg_tblspc")).into_iter().flatten().flatten();
        let links = links.filter_map(|link| {
            Some((link.file_name().into_string().ok()?, fs::read_link(link.path()).ok()?))
        });
        Self {
            data: data.to_owned(),
            wal: fs::read_link(data.join("pg_wal")).ok().map(|target| data.join(target)),
            tablespaces: links.filter(|(_, location)| location.is_absolute()).collect(),
        }
    }
}

impl Cluster {
    /// Another cluster of this host that has its data, its WAL or a tablespace in this folder.
    #[must_use]
    pub fn other_in(&self, folder: &Path) -> Option<Self> {
        let folder = folder.canonicalize().ok()?;
        let real = |path: &Path| path.canonicalize().ok();
        let is_there = |other: &Self| {
            let Ok(Places { data, wal, tablespaces }) = other.data().map(|data| Places::of(&data)) else {
                return false;
            };
            // Each major version has a folder of its own in the location of a tablespace.
            let shares = |location: &PathBuf| {
                other.version == self.version && real(location).as_ref() == Some(&folder)
            };
            wal.iter().chain([&data]).any(|path| real(path).is_some_and(|path| path == folder))
                || tablespaces.values().any(shares)
        };
        Self::all().into_iter().filter(|other| other != self).find(is_there)
    }

    /// The folders of this major version in the location of a tablespace, such as `PG_15_202209061`.
    #[must_use]
    pub fn tablespace_folders(&self, location: &Path) -> Vec<PathBuf> {
        let prefix = format!("PG_{}_", self.version);
        let is_one =
            |name: &String| name.strip_prefix(&prefix).is_some_and(|rest| rest.parse::<u64>().is_ok());
        names(location).filter(is_one).map(|name| location.join(name)).collect()
    }
}

/// Whether a data directory has a database, a table or an index that PostgreSQL has not made for itself.
#[must_use]
pub fn is_used(data: &Path) -> bool {
    let is_of_users = |name: &str| {
        let number = name.split(['.', '_']).next().and_then(|number| number.parse::<u32>().ok());
        number.is_some_and(|number| number >= FIRST_OF_USERS)
    };
    let base = data.join("base");
    let has_tables = |database: &str| names(&base.join(database)).any(|table| is_of_users(&table));
    names(&base).any(|database| is_of_users(&database) || has_tables(&database))
        || names(&data.join("pg_tblspc")).next().is_some()
}

/// Whether a folder is the root of another file system than that of its parent. A link is none.
#[must_use]
pub fn is_mount_point(folder: &Path) -> bool {
    let (own, parent) = (fs::symlink_metadata(folder), fs::metadata(folder.join("..")));
    own.is_ok_and(|own| own.is_dir() && parent.is_ok_and(|parent| parent.dev() != own.dev()))
}

/// The size of the files in a folder, without those behind links and on other file systems.
#[must_use]
pub fn bytes_in(folder: &Path) -> u64 {
    let mut du = Command::new("du");
    du.args(["--summarize", "--bytes", "--one-file-system", "--dereference-args", "--"]).arg(folder);
    // It fails for each file that a running server removes meanwhile, and still prints the sum.
    let printed =
        program::output(&mut du, TimeLimit::Unlimited).map(|ended| ended.stdout).unwrap_or_default();
    printed.split_whitespace().next().and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

fn names(folder: &Path) -> impl Iterator<Item = String> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned())
}
