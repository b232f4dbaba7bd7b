//! Checks whether this host meets the requirements of a PostgreSQL database that it may have to run. Nothing
//! is modified.
//!
//! The requirements are collected on the *origin*, the host that has the existing database, and are sent to
//! every host. An *objection* stops the setup, while a warning is only shown.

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

/// The setting that holds the path of the TLS key. PostgreSQL rejects the key if other users can read it.
pub(super) const SSL_KEY_SETTING: &str = "ssl_key_file";

/// What a database needs of a host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DatabaseRequirements {
    /// The TCP port of the server.
    pub port: u16,
    /// The data directory. Its size excludes the WAL.
    pub data: DatabaseFolder,
    pub(super) wal_bytes: u64,
    /// The folder of the WAL, if it is not in the data directory.
    #[serde(rename = "wal")]
    pub(super) wal_folder: Option<PathBuf>,
    pub(super) tablespaces: Vec<DatabaseFolder>,
    /// The files that PostgreSQL reads and that are not replicated, each with the setting that names it.
    pub(super) files: Vec<(String, PathBuf)>,
    /// The folders that PostgreSQL writes to, each with the setting that names it.
    pub(super) folders: Vec<(String, PathBuf)>,
    /// Whether the host being checked is the origin.
    pub is_origin: bool,
}

/// A folder of the database, with its size.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct DatabaseFolder {
    /// The path, which is the same on all hosts.
    pub path: PathBuf,
    pub(super) bytes: u64,
}

/// The messages that a check has for the operator.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SetupFindings {
    /// Reasons why the setup cannot continue, each with its remedy.
    pub objections: Vec<String>,
    /// What the operator should know before continuing.
    pub warnings: Vec<String>,
}

impl DatabaseRequirements {
    /// The size of one replica, excluding the WAL.
    pub fn total_bytes(&self) -> u64 {
        self.data.bytes + self.tablespaces.iter().map(|folder| folder.bytes).sum::<u64>()
    }

    /// Checks the requirements against this host.
    ///
    /// # Errors
    /// A folder of the database cannot be read.
    pub fn check(&self, cluster: &PgCluster) -> Result<SetupFindings, String> {
        let local = DataFolders::read(&self.data.path)?;
        let mut findings = SetupFindings::default();
        findings.objections.extend(self.check_port(cluster)?);
        findings.objections.extend(self.files.iter().filter_map(|(setting, file)| check_file(setting, file)));
        for (setting, folder) in
            self.folders.iter().filter(|(_, folder)| !postgres_user_has_access("-w", folder))
        {
            let folder = folder.display();
            findings.objections.push(format!(
                "`{setting}` names {folder}, where the user {OWNER_USER} cannot write. Run `install -d -o {OWNER_USER} -g {OWNER_USER} {folder}`"
            ));
        }
        let lost_and_found = self.data.path.join(LOST_AND_FOUND);
        if lost_and_found.exists() && !postgres_user_has_access("-r", &lost_and_found) {
            findings.objections.push(format!(
                "PostgreSQL cannot copy a data directory with {0}, which it cannot read. Run `chown {OWNER_USER}: {0}`",
                lost_and_found.display()
            ));
        }

        if self.is_origin {
            return Ok(findings);
        }

        // The remaining checks apply only to a host that will receive a replica.
        findings.objections.extend(self.check_data_folder(cluster)?);
        for tablespace in &self.tablespaces {
            findings.objections.extend(check_tablespace_location(cluster, &local, &tablespace.path)?);
        }

        let wal = local.wal.as_deref().or(self.new_wal_folder(&local)?);
        if let Some(wal) = &local.wal
            && !wal.is_dir()
        {
            findings
                .objections
                .push(format!("pg_wal points to {}, which does not exist. Mount it", wal.display()));
        }
        if let Some(origin_wal) = &self.wal_folder
            && wal.is_none()
            && !is_mount_point(&local.data.join("pg_wal"))
        {
            findings.warnings.push(format!(
                "the WAL will be in the data directory. To have it in {}, create that folder first, and leave it empty",
                origin_wal.display()
            ));
        }
        findings.objections.extend(self.check_free_space(wal.unwrap_or(&local.data.join("pg_wal"))));
        Ok(findings)
    }

    /// Returns the origin's separate WAL folder if this host can use the same path, and has no separate WAL
    /// folder yet.
    pub(super) fn new_wal_folder(&self, local: &DataFolders) -> Result<Option<&Path>, ReadError> {
        let has_separate_wal = local.wal.is_some() || is_mount_point(&local.data.join("pg_wal"));
        if has_separate_wal {
            return Ok(None);
        }
        let Some(wal) = self.wal_folder.as_deref() else { return Ok(None) };

        let is_available = if file::exists(wal)? {
            first_entry(wal, &[LOST_AND_FOUND])?.is_none()
        } else {
            // Create the folder only directly below a mount point. Anywhere else, the intended disk may not
            // be mounted.
            wal.parent().is_some_and(is_mount_point)
        };
        Ok(if is_available { Some(wal) } else { None })
    }

    /// Returns an objection if another cluster or program uses the database's port.
    fn check_port(&self, cluster: &PgCluster) -> Result<Option<String>, ReadError> {
        let port = self.port;
        if let Some(other) =
            PgCluster::list()?.iter().find(|other| *other != cluster && other.port() == Ok(port))
        {
            return Ok(Some(format!(
                "PostgreSQL cluster {other} uses port {port}, which {cluster} needs on all its hosts. Give one of them another port, and restart it"
            )));
        }
        let is_used_by_cluster = cluster.running_server().is_some_and(|running| running.port == port);
        let is_taken = || {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))
                .is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        };
        if !is_used_by_cluster && is_taken() {
            return Ok(Some(format!(
                "another program is listening on port {port}, which {cluster} needs. Run `ss -ltnp 'sport = {port}'` to find it"
            )));
        }
        Ok(None)
    }

    /// Returns an objection if the data directory is unavailable, or is in use for something else.
    fn check_data_folder(&self, cluster: &PgCluster) -> Result<Option<String>, ReadError> {
        let data = &self.data.path;
        let shown_path = data.display();
        if let Some(other) = cluster.other_cluster_in(data)? {
            return Ok(Some(format!(
                "{shown_path} belongs to PostgreSQL cluster {other}, and {cluster} needs it for its data"
            )));
        }
        if data.is_symlink() && !data.exists() {
            return Ok(Some(format!("{shown_path} points to a folder that does not exist. Mount it")));
        }
        if cluster.data_dir().is_ok_and(|current| current == *data) {
            return Ok(None);
        }
        let entry = first_entry(data, &[LOST_AND_FOUND, AUTO_CONF_FILE, "pg_wal"])?;
        Ok(entry.map(|entry| {
            format!(
                "{cluster} needs {shown_path} for its data, but the folder contains {entry}. Move its files elsewhere"
            )
        }))
    }

    /// Returns an objection for each file system that lacks the space for all the folders on it.
    fn check_free_space(&self, wal: &Path) -> Vec<String> {
        let folders =
            self.tablespaces.iter().chain([&self.data]).map(|folder| (folder.path.as_path(), folder.bytes));
        let mut needed_by_device: BTreeMap<u64, (&Path, u64)> = BTreeMap::new();
        for (folder, bytes) in folders.chain([(wal, self.wal_bytes)]) {
            let existing_ancestor =
                folder.ancestors().find_map(|path| Some((path, fs::metadata(path).ok()?.dev())));
            if let Some((path, device)) = existing_ancestor {
                let (_, needed) = needed_by_device.entry(device).or_insert((path, 0));
                *needed += bytes;
            }
        }

        let mut objections = Vec::new();
        for (path, needed) in needed_by_device.into_values() {
            let free = crate::files::free_bytes(path).unwrap_or(0);
            if free < needed {
                objections.push(format!(
                    "{} has {} free, but the replica needs {} there. Free some space",
                    path.display(),
                    format_size(free),
                    format_size(needed)
                ));
            }
        }
        objections
    }
}

/// Returns an objection if PostgreSQL could not use the file that `setting` names.
fn check_file(setting: &str, file: &Path) -> Option<String> {
    let shown_path = file.display();
    let Ok(metadata) = fs::metadata(file) else {
        return Some(format!(
            "`{setting}` needs {shown_path}, which does not exist. Install its package, or copy the file"
        ));
    };
    if !postgres_user_has_access("-r", file) {
        return Some(format!(
            "`{setting}` needs {shown_path}, which the user {OWNER_USER} cannot read. Correct its permissions"
        ));
    }
    // These masks are those of `check_ssl_key_file_permissions` in PostgreSQL's sources.
    let forbidden_bits = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    if setting == SSL_KEY_SETTING && metadata.mode() & forbidden_bits != 0 {
        return Some(format!(
            "PostgreSQL will not start with the key {shown_path}, because other users have access to it. Run `chown {OWNER_USER}: {shown_path}` and `chmod 600 {shown_path}`"
        ));
    }
    None
}

/// Returns an objection if the replica could not put a tablespace at `location`.
fn check_tablespace_location(
    cluster: &PgCluster,
    local: &DataFolders,
    location: &Path,
) -> Result<Option<String>, ReadError> {
    let shown_path = location.display();
    // A tablespace inside the data directory is created when the data is copied.
    if !location.starts_with(&local.data) && !postgres_user_has_access("-w", location) {
        return Ok(Some(format!(
            "{cluster} has a tablespace in {shown_path}, where the user {OWNER_USER} cannot write. Mount its disk, and run `install -d -o {OWNER_USER} -g {OWNER_USER} -m 0700 {shown_path}`"
        )));
    }
    if let Some(other) = cluster.other_cluster_in(location)? {
        return Ok(Some(format!(
            "{shown_path} belongs to PostgreSQL cluster {other}, and {cluster} needs it for a tablespace"
        )));
    }
    let is_known = local.tablespaces.values().any(|known| known == location);
    let existing_folders = cluster.tablespace_folders(location)?;
    if !is_known && let Some(folder) = existing_folders.first() {
        return Ok(Some(format!(
            "{} is in the way of a tablespace of {cluster}. Move it elsewhere",
            folder.display()
        )));
    }
    Ok(None)
}

fn first_entry(folder: &Path, except: &[&str]) -> Result<Option<String>, ReadError> {
    Ok(file::list_names(folder)?.into_iter().find(|name| !except.contains(&name.as_str())))
}

/// Whether PostgreSQL's user may access `path`. This runs test(1) with a `flag` such as `-r` or `-w` as that
/// user, with all of its groups.
fn postgres_user_has_access(flag: &str, path: &Path) -> bool {
    program::stdout(
        Command::new("runuser").args(["-u", OWNER_USER, "--", "test", flag]).arg(path),
        TimeLimit::QUICK_QUERY,
    )
    .is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folders_on_the_same_disk_share_its_free_space() {
        let disk = tempfile::tempdir().unwrap();
        let (free, _) = crate::files::free_and_total_bytes(disk.path()).unwrap();
        let folder = |name: &str| DatabaseFolder { path: disk.path().join(name), bytes: free / 3 * 2 };
        let mut requirements =
            DatabaseRequirements { data: folder("data"), ..DatabaseRequirements::default() };
        assert_eq!(requirements.check_free_space(disk.path()), [""; 0]);
        requirements.tablespaces.push(folder("fast"));
        assert!(
            requirements.check_free_space(disk.path()).concat().contains(" free, but the replica needs ")
        );
    }
}
