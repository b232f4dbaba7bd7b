//! What a database needs of each host that may run it, and whether this host has that. Nothing is changed here.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use palisade_client::format_size;
use palisade_os::file::{self, ReadError};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::AUTO_CONF_FILE;
use palisade_postgres::{DataFolders, LOST_AND_FOUND, OWNER_USER, PgCluster, is_mount_point};
use serde::{Deserialize, Serialize};

/// The setting whose file PostgreSQL rejects if other users can read it.
pub(super) const SSL_KEY_SETTING: &str = "ssl_key_file";

/// What a database needs of a host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DatabaseRequirements {
    /// The TCP port of the server.
    pub port: u16,
    /// Without the WAL.
    pub data: DatabaseFolder,
    pub(super) wal_bytes: u64,
    /// The folder of the WAL, if it is not in the data directory.
    #[serde(rename = "wal")]
    pub(super) wal_folder: Option<PathBuf>,
    pub(super) tablespaces: Vec<DatabaseFolder>,
    /// The files that PostgreSQL reads, each with its setting. They are not copied.
    pub(super) files: Vec<(String, PathBuf)>,
    /// The folders in which PostgreSQL writes, each with its setting.
    pub(super) folders: Vec<(String, PathBuf)>,
    /// Whether the host that is asked has the data.
    pub is_origin: bool,
}

/// A folder of the database, with its size.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DatabaseFolder {
    /// It is equal on all hosts.
    pub path: PathBuf,
    pub(super) bytes: u64,
}

/// The results of a check, for people.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetupFindings {
    /// Why the setup cannot go on, each with the way out.
    pub objections: Vec<String>,
    /// What an operator should know first.
    pub warnings: Vec<String>,
}

impl DatabaseRequirements {
    /// The size of a copy.
    pub fn total_bytes(&self) -> u64 {
        self.data.bytes + self.tablespaces.iter().map(|folder| folder.bytes).sum::<u64>()
    }

    /// What this host lacks.
    ///
    /// # Errors
    /// A folder of the database cannot be read.
    pub fn check(&self, cluster: &PgCluster) -> Result<SetupFindings, String> {
        let (own, mut found) = (DataFolders::read(&self.data.path)?, SetupFindings::default());
        found.objections.extend(self.taken_port(cluster)?);
        found.objections.extend(self.files.iter().filter_map(|(setting, file)| unusable_file(setting, file)));
        for (setting, folder) in self.folders.iter().filter(|(_, folder)| !may("-w", folder)) {
            let folder = folder.display();
            found.objections.push(format!(
                "`{setting}` names {folder}, where the user {OWNER_USER} cannot write. Run `install -d -o {OWNER_USER} -g {OWNER_USER} {folder}`"
            ));
        }
        let lost = self.data.path.join(LOST_AND_FOUND);
        if lost.exists() && !may("-r", &lost) {
            found.objections.push(format!(
                "PostgreSQL cannot copy a data directory with {0}, which it cannot read. Run `chown {OWNER_USER}: {0}`",
                lost.display()
            ));
        }
        if self.is_origin {
            return Ok(found);
        }
        found.objections.extend(self.taken_data(cluster)?);
        for tablespace in &self.tablespaces {
            found.objections.extend(unusable_location(cluster, &own, &tablespace.path)?);
        }
        let wal = own.wal.as_deref().or(self.new_wal_folder(&own)?);
        if let Some(wal) = own.wal.as_ref().filter(|wal| !wal.is_dir()) {
            found
                .objections
                .push(format!("pg_wal leads to {}, which does not exist. Mount it", wal.display()));
        }
        if let Some(there) =
            self.wal_folder.as_ref().filter(|_| wal.is_none() && !is_mount_point(&own.data.join("pg_wal")))
        {
            found.warnings.push(format!(
                "the WAL will be in the data directory. To have it in {}, create that folder first, and leave it empty",
                there.display()
            ));
        }
        found.objections.extend(self.lacking_room(wal.unwrap_or(&own.data.join("pg_wal"))));
        Ok(found)
    }

    /// The folder that this host can use for the WAL as the origin does, if it has no such folder of its own yet.
    pub(super) fn new_wal_folder(&self, own: &DataFolders) -> Result<Option<&Path>, ReadError> {
        let has_own = own.wal.is_some() || is_mount_point(&own.data.join("pg_wal"));
        let Some(wal) = self.wal_folder.as_deref().filter(|_| !has_own) else { return Ok(None) };
        let is_free = match file::exists(wal)? {
            true => first_entry(wal, &[LOST_AND_FOUND])?.is_none(),
            // Otherwise, the disk that is meant may not be mounted.
            false => wal.parent().is_some_and(is_mount_point),
        };
        Ok(is_free.then_some(wal))
    }

    fn taken_port(&self, cluster: &PgCluster) -> Result<Option<String>, ReadError> {
        let port = self.port;
        if let Some(other) =
            PgCluster::list()?.iter().find(|other| *other != cluster && other.port() == Ok(port))
        {
            return Ok(Some(format!(
                "PostgreSQL cluster {other} has the port {port}, which {cluster} needs on all its hosts. Give one of them another port, and restart it"
            )));
        }
        let is_own = cluster.running_server().is_some_and(|running| running.port == port);
        let is_taken = || {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
                .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        };
        Ok((!is_own && is_taken()).then(|| {
            format!("another program listens on the port {port}, which {cluster} needs. `ss -ltnp 'sport = {port}'` names the program")
}))
    }

    fn taken_data(&self, cluster: &PgCluster) -> Result<Option<String>, ReadError> {
        let (data, shown) = (&self.data.path, self.data.path.display());
        if let Some(other) = cluster.other_cluster_in(data)? {
            return Ok(Some(format!(
                "{shown} belongs to PostgreSQL cluster {other}, and {cluster} needs it for its data"
            )));
        }
        if data.is_symlink() && !data.exists() {
            return Ok(Some(format!("{shown} leads to a folder that does not exist. Mount it")));
        }
        if cluster.data_dir().is_ok_and(|own| own == *data) {
            return Ok(None);
        }
        let entry = first_entry(data, &[LOST_AND_FOUND, AUTO_CONF_FILE, "pg_wal"])?;
        Ok(entry.map(|entry| {
            format!(
                "{cluster} needs {shown} for its data, but the folder contains {entry}. Move its files away"
            )
        }))
    }

    /// Folders on one disk share its room.
    fn lacking_room(&self, wal: &Path) -> Vec<String> {
        let folders = self.tablespaces.iter().chain([&self.data]).map(|one| (one.path.as_path(), one.bytes));
        let mut disks: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
        for (folder, bytes) in folders.chain([(wal, self.wal_bytes)]) {
            let existing = folder.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?.dev())));
            if let Some((path, disk)) = existing {
                disks.entry(disk).or_insert((path, 0)).1 += bytes;
            }
        }
        let lacks = |(path, needed): (&Path, u64)| {
            let free = crate::files::free_and_total_bytes(path).map_or(0, |(free, _)| free);
            (free < needed).then(|| {
                format!(
                    "{} has {} free, and the replica needs {} there. Free some space",
                    path.display(),
                    format_size(free),
                    format_size(needed)
                )
            })
        };
        disks.into_values().filter_map(lacks).collect()
    }
}

fn unusable_file(setting: &str, file: &Path) -> Option<String> {
    let shown = file.display();
    let Ok(found) = fs::metadata(file) else {
        return Some(format!(
            "`{setting}` needs {shown}, which does not exist. Install its package, or copy the file"
        ));
    };
    if !may("-r", file) {
        return Some(format!(
            "`{setting}` needs {shown}, which the user {OWNER_USER} cannot read. Correct its permissions"
        ));
    }
    // `check_ssl_key_file_permissions` in PostgreSQL's sources.
    let forbidden = if found.uid() == 0 { 0o037 } else { 0o077 };
    (setting == SSL_KEY_SETTING && found.mode() & forbidden != 0).then(|| {
        format!("PostgreSQL does not start with the key {shown}, because other users have access to it. Run `chown {OWNER_USER}: {shown}` and `chmod 600 {shown}`")
    })
}

fn unusable_location(
    cluster: &PgCluster,
    own: &DataFolders,
    location: &Path,
) -> Result<Option<String>, ReadError> {
    let shown = location.display();
    // One within the data directory comes with the data.
    if !location.starts_with(&own.data) && !may("-w", location) {
        return Ok(Some(format!(
            "{cluster} has a tablespace in {shown}, where the user {OWNER_USER} cannot write. Mount its disk, and run `install -d -o {OWNER_USER} -g {OWNER_USER} -m 0700 {shown}`"
        )));
    }
    if let Some(other) = cluster.other_cluster_in(location)? {
        return Ok(Some(format!(
            "{shown} belongs to PostgreSQL cluster {other}, and {cluster} needs it for a tablespace"
        )));
    }
    let is_own = own.tablespaces.values().any(|known| known == location);
    let unknown = cluster.tablespace_folders(location)?.into_iter().find(|_| !is_own);
    Ok(unknown.map(|unknown| {
        format!("{} is in the way of a tablespace of {cluster}. Move it away", unknown.display())
    }))
}

fn first_entry(folder: &Path, except: &[&str]) -> Result<Option<String>, ReadError> {
    Ok(file::list_names(folder)?.into_iter().find(|name| !except.contains(&name.as_str())))
}

/// Whether PostgreSQL's user, with all its groups, passes this test of a file.
fn may(test: &str, path: &Path) -> bool {
    program::stdout(
        Command::new("runuser").args(["-u", OWNER_USER, "--", "test", test]).arg(path),
        TimeLimit::QUICK_QUERY,
    )
    .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_on_one_disk_share_its_room() {
        let disk = tempfile::tempdir().unwrap();
        let (free, _) = crate::files::free_and_total_bytes(disk.path()).unwrap();
        let folder = |name: &str| DatabaseFolder { path: disk.path().join(name), bytes: free / 3 * 2 };
        let mut needs = DatabaseRequirements { data: folder("data"), ..DatabaseRequirements::default() };
        assert_eq!(needs.lacking_room(disk.path()), [""; 0]);
        needs.tablespaces.push(folder("fast"));
        assert!(needs.lacking_room(disk.path()).concat().contains(" free, and the replica needs "));
    }
}
