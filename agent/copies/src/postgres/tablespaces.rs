//! The tablespaces of a copy that is made anew. `pg_basebackup` writes only to empty folders, and the old copy has its files in the same
//! locations. So the new files go to a folder within each location, which PostgreSQL's user can write to.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::remake::remove;
use super::server::Server;
use crate::files::{at, output, sync_folder};

const NEW: &str = "palisade-new";

pub(super) struct Tablespaces {
    /// Those of the primary, by their numbers.
    new: BTreeMap<String, PathBuf>,
    /// Those of the old copy.
    old: BTreeMap<String, PathBuf>,
    /// Begins the name of the folder that this version of PostgreSQL has in a location.
    prefix: String,
}

impl Tablespaces {
    pub(super) fn new(server: &Server, of_primary: BTreeMap<String, String>) -> Result<Self, String> {
        if let Some(location) = of_primary.values().find(|location| !Path::new(location).is_dir()) {
            return Err(format!(
                "the primary has a tablespace in {location}, which does not exist on this host. Mount it, or create this directory for the user postgres"
            ));
        }
        let links = fs::read_dir(server.data.join("pg_tblspc")).into_iter().flatten().flatten();
        let old = links.filter_map(|link| {
            Some((link.file_name().into_string().ok()?, fs::read_link(link.path()).ok()?))
        });
        let all = Self {
            new: of_primary.into_iter().map(|(oid, location)| (oid, location.into())).collect(),
            old: old.filter(|(_, location)| location.is_absolute()).collect(),
            prefix: format!("PG_{}_", server.version),
        };
        // No link of the old copy leads to these files, so they may belong to another cluster.
        let unlinked = all.new.values().filter(|location| !all.old.values().any(|old| old == *location));
        match unlinked.flat_map(|location| all.folders(location)).next() {
            Some(unknown) => Err(format!(
                "{} is in the way of a tablespace. If no other cluster uses it, delete it",
                unknown.display()
            )),
            None => Ok(all),
        }
    }

    /// For `pg_basebackup`.
    pub(super) fn options(&self) -> impl Iterator<Item = String> {
        let escaped = self.new.values().map(|location| location.display().to_string().replace('=', "\\="));
        escaped.map(|location| format!("--tablespace-mapping={location}={location}/{NEW}"))
    }

    pub(super) fn remove_new(&self) -> Result<(), String> {
        self.new.values().try_for_each(|location| remove(&location.join(NEW)))
    }

    pub(super) fn remove_old(&self) -> Result<(), String> {
        self.old.values().flat_map(|location| self.folders(location)).try_for_each(|folder| remove(&folder))
    }

    /// Puts the files of the `new` data directory in their locations. The old one lies at `before`, and gets its files if it is kept.
    pub(super) fn exchange(&self, new: &Path, before: &Path, keeps_old: bool) -> Result<(), String> {
        if !keeps_old {
            self.remove_old()?;
        }
        // Not within the location, where the next `pg_rewind` would delete them.
        for (oid, location) in self.old.iter().filter(|_| keeps_old && before.exists()) {
            let kept = Path::new("palisade-tablespaces").join(oid);
            self.move_folders(location, &before.join(&kept))?;
            relink(before, oid, &Path::new("..").join(kept))?;
        }
        for (oid, location) in &self.new {
            self.move_folders(&location.join(NEW), location)?;
            relink(new, oid, location)?;
            sync_folder(location)?;
        }
        self.remove_new()
    }

    fn folders(&self, location: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(location).into_iter().flatten().flatten();
        entries
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(&self.prefix))
            .map(|entry| entry.path())
            .collect()
    }

    fn move_folders(&self, from: &Path, to: &Path) -> Result<(), String> {
        fs::create_dir_all(to).map_err(at(to))?;
        self.folders(from)
            .iter()
            .try_for_each(|folder| output(Command::new("mv").arg("--").arg(folder).arg(to)).map(drop))
    }
}

fn relink(data: &Path, oid: &str, target: &Path) -> Result<(), String> {
    let links = data.join("pg_tblspc");
    let link = links.join(oid);
    fs::remove_file(&link).and_then(|()| symlink(target, &link)).map_err(at(&link))?;
    sync_folder(&links)
}
