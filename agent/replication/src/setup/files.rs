//! Gives a host the configuration files and folders that it needs before a PostgreSQL database is first
//! replicated to it.
//!
//! The configuration is read on the host that has the database, and installed on the others. The data itself
//! is copied later, by the agent.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown, symlink};
use std::path::{Component, Path, PathBuf};
use std::process::Command;

use nix::unistd::User;
use palisade_os::destroy::{remove_empty_folder, rename_no_replace, unused_path};
use palisade_os::file::{self, Durability, FileAccess, ReadError};
use palisade_os::program::{self, TimeLimit};
use palisade_postgres::files::{AUTO_CONF_FILE, ConfigFileOwnership};
use palisade_postgres::{DataFolders, OWNER_USER, PgCluster};
use zeroize::Zeroizing;

use super::{DatabaseRequirements, set_autostart, stop, with_path};

/// The path, mode and content of a configuration file.
type ConfigurationFile = (PathBuf, u32, Zeroizing<Vec<u8>>);

/// The deepest nesting of folders that is searched for configuration files.
const DEPTH_MAX: usize = 8;

/// Reads the configuration files that all hosts share. The file that `ALTER SYSTEM` writes comes last.
pub fn read_configuration(cluster: &PgCluster) -> Result<Vec<ConfigurationFile>, String> {
    let postgres_uid = postgres_user()?.uid.as_raw();
    let mut paths = list_files_recursively(&cluster.config_folder())?;
    paths.retain(|path| is_shared(cluster, path));
    paths.push(cluster.data_dir()?.join(AUTO_CONF_FILE));

    let mut files = Vec::new();
    for path in paths.into_iter().filter(|path| path.is_file()) {
        let metadata = fs::metadata(&path).map_err(with_path(&path))?;
        let content = Zeroizing::new(fs::read(&path).map_err(with_path(&path))?);
        // A private file of another user, such as a TLS key, will belong to PostgreSQL's user on the other
        // hosts. PostgreSQL rejects a key that it owns if the group can read it.
        let is_private_to_other_user = metadata.uid() != postgres_uid && metadata.mode() & 0o004 == 0;
        let mode_mask = if is_private_to_other_user { 0o700 } else { 0o777 };
        files.push((path, metadata.mode() & mode_mask, content));
    }
    Ok(files)
}

fn is_shared(cluster: &PgCluster, file: &Path) -> bool {
    file.strip_prefix(cluster.config_folder()).is_ok_and(|relative_path| {
        ConfigFileOwnership::from_path(relative_path) == ConfigFileOwnership::Shared
    })
}

/// Lists the files and symbolic links in `folder` and its subfolders.
pub(super) fn list_files_recursively(folder: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let mut files = Vec::new();
    let mut folders = vec![folder.to_owned()];
    for _ in 0..DEPTH_MAX {
        for folder in std::mem::take(&mut folders) {
            for path in file::list(&folder)? {
                if path.is_dir() && !path.is_symlink() {
                    folders.push(path);
                } else {
                    files.push(path);
                }
            }
        }
    }
    Ok(files)
}

/// Stops this host's cluster, disables its autostart, and creates the folders that the replica needs.
pub fn prepare(cluster: &PgCluster, requirements: &DatabaseRequirements) -> Result<(), String> {
    stop(cluster)?;
    let owner = postgres_user()?;
    let data = &requirements.data.path;
    create_folder(&cluster.config_folder().join("conf.d"), 0o755, &owner)?;
    set_autostart(cluster, false)?;

    create_folder(data, 0o700, &owner)?;
    // The folder may be the root of a new file system, which belongs to root.
    set_owner_and_mode(data, 0o700, &owner).map_err(with_path(data))?;
    // Create Debian's default parent folder too. An old replica is moved there if it cannot be kept next to
    // the data directory.
    create_folder(cluster.default_data_dir().parent().unwrap_or(data), 0o755, &owner)?;

    let Some(wal) = requirements.new_wal_folder(&DataFolders::read(data)?)? else { return Ok(()) };
    create_folder(wal, 0o700, &owner)?;
    set_owner_and_mode(wal, 0o700, &owner).map_err(with_path(wal))?;

    // Move any existing WAL to its own folder, and replace `pg_wal` with a link to that folder.
    let link = data.join("pg_wal");
    if link.exists() {
        for path in file::list(&link)? {
            program::stdout(
                Command::new("mv").args(["--no-clobber", "--"]).arg(path).arg(wal),
                TimeLimit::Unlimited,
            )?;
        }
        remove_empty_folder(&link).map_err(with_path(&link))?;
    }
    symlink(wal, &link)
        .and_then(|()| lchown(&link, Some(owner.uid.as_raw()), Some(owner.gid.as_raw())))
        .map_err(with_path(&link))
}

/// Installs the configuration files of another host, each given by its path, mode and content. Call
/// [`super::save_config`] first, because existing files are overwritten.
pub fn install_configuration(cluster: &PgCluster, files: &[(&Path, u32, &[u8])]) -> Result<(), String> {
    let owner = postgres_user()?;
    let config = cluster.config_folder();

    // Rename the files that only this host has, so that PostgreSQL no longer includes them.
    for local_file in list_files_recursively(&config.join("conf.d"))? {
        let is_included = local_file.extension().is_some_and(|extension| extension == "conf");
        if is_included
            && is_shared(cluster, &local_file)
            && !files.iter().any(|(path, ..)| *path == local_file)
        {
            let name =
                format!("palisade-unused-{}.txt", local_file.file_name().unwrap_or_default().display());
            rename_no_replace(&local_file, &unused_path(&local_file.with_file_name(name)))
                .map_err(with_path(&local_file))?;
        }
    }

    for &(path, mode, content) in files {
        let is_in_config_folder =
            path.starts_with(&config) && path.components().all(|part| part != Component::ParentDir);
        // The only file allowed elsewhere is that of `ALTER SYSTEM`. It may set the port, which is needed to
        // reach the primary for the first copy.
        if !is_in_config_folder && path != cluster.data_dir()?.join(AUTO_CONF_FILE) {
            return Err(format!("{} does not belong to the configuration of PostgreSQL", path.display()));
        }
        create_folder(path.parent().unwrap_or(&config), 0o755, &owner)?;
        let access =
            FileAccess::Owned { uid: owner.uid.as_raw(), gid: owner.gid.as_raw(), mode: mode & 0o777 };
        file::replace(path, content, access, Durability::PowerFailure).map_err(with_path(path))?;
    }
    Ok(())
}

/// Creates a folder and its missing parents for `owner`. Existing folders are left unchanged.
fn create_folder(folder: &Path, mode: u32, owner: &User) -> Result<(), String> {
    let missing: Vec<&Path> = folder.ancestors().take_while(|path| !path.exists()).collect();
    for path in missing.into_iter().rev() {
        let mode = if path == folder { mode } else { 0o755 };
        fs::create_dir(path).and_then(|()| set_owner_and_mode(path, mode, owner)).map_err(with_path(path))?;
    }
    Ok(())
}

fn set_owner_and_mode(folder: &Path, mode: u32, owner: &User) -> io::Result<()> {
    std::os::unix::fs::chown(folder, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
    fs::set_permissions(folder, Permissions::from_mode(mode))
}

pub(super) fn postgres_user() -> Result<User, String> {
    User::from_name(OWNER_USER).ok().flatten().ok_or_else(|| format!("the user {OWNER_USER} does not exist"))
}
