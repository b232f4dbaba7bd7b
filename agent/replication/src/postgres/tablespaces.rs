//! Sets up the tablespace folders of a replica that is being rebuilt.
//!
//! `pg_basebackup` only writes to empty folders, but the old replica still has its files in the same
//! locations. The new files therefore go to a staging folder inside each location, where PostgreSQL's user is
//! allowed to write.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_postgres::{DataFolders, PgCluster};

use super::old_replica::{STAGING_FOLDER, move_file};
use crate::files::{sync_folder, with_path};

pub(super) const LINK_FOLDER: &str = "pg_tblspc";

/// The locations of the primary's tablespaces, by OID.
pub(super) struct Tablespaces(BTreeMap<String, PathBuf>);

impl Tablespaces {
    /// Checks that each location exists on this host, and is either unused or used by the `old` replica.
    pub(super) fn new(
        cluster: &PgCluster,
        old: &DataFolders,
        primary_locations: BTreeMap<String, PathBuf>,
    ) -> Result<Self, String> {
        for location in primary_locations.values() {
            if location.starts_with(&old.data) {
                fs::create_dir_all(location).map_err(with_path(location))?;
            }
            if !location.is_dir() {
                return Err(format!(
                    "the primary has a tablespace in {}, which does not exist on this host. Mount it, or create this directory for the user postgres",
                    location.display()
                ));
            }
            // Files that the old replica has no link to may belong to another cluster.
            let is_linked = old.tablespaces.values().any(|old| old == location);
            if let Some(unlinked_folder) = cluster.tablespace_folders(location)?.first()
                && !is_linked
            {
                return Err(format!(
                    "{} is in the way of a tablespace. If no other cluster uses it, delete it",
                    unlinked_folder.display()
                ));
            }
        }
        Ok(Self(primary_locations))
    }

    pub(super) fn locations(&self) -> impl Iterator<Item = &Path> {
        self.0.values().map(PathBuf::as_path)
    }

    /// Returns the options that make `pg_basebackup` write to the staging folders.
    pub(super) fn basebackup_options(&self) -> impl Iterator<Item = String> {
        let escaped = self.locations().map(|location| location.display().to_string().replace('=', "\\="));
        escaped.map(|location| format!("--tablespace-mapping={location}={location}/{STAGING_FOLDER}"))
    }

    /// Points the tablespace links in the `new` data directory to the final locations.
    pub(super) fn create_links(&self, new: &Path) -> Result<(), String> {
        self.0.iter().try_for_each(|(oid, location)| relink(new, oid, location))
    }

    /// Moves the new files from the staging folders to their final locations.
    pub(super) fn move_in(&self, cluster: &PgCluster) -> Result<(), String> {
        for location in self.locations() {
            for folder in cluster.tablespace_folders(&location.join(STAGING_FOLDER))? {
                move_file(&folder, &location.join(folder.file_name().unwrap_or_default()))?;
            }
            sync_folder(location)?;
        }
        Ok(())
    }
}

/// Points the link for the tablespace `oid` in a data directory to `target`.
pub(super) fn relink(data: &Path, oid: &str, target: &Path) -> Result<(), String> {
    let links = data.join(LINK_FOLDER);
    let link = links.join(oid);
    DatalessFile.remove(&link).map_err(with_path(&link))?;
    fs::create_dir_all(&links).and_then(|()| symlink(target, &link)).map_err(with_path(&link))?;
    sync_folder(&links)
}
