//! The configuration and the folders that a host gets before its first copy. The agent then copies the data.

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

/// A file of the configuration: its path, its mode and its content.
type ConfigurationFile = (PathBuf, u32, Zeroizing<Vec<u8>>);

/// Folders of a configuration are never nested deeper.
const DEPTH_MAX: usize = 8;

/// The configuration for the other hosts, except what differs between them. The settings of `ALTER SYSTEM` come last.
pub fn read_configuration(cluster: &PgCluster) -> Result<Vec<ConfigurationFile>, String> {
    let owner = owner()?.uid.as_raw();
    let read = |path: PathBuf| {
        let (found, content) =
            fs::metadata(&path).and_then(|found| Ok((found, fs::read(&path)?))).map_err(with_path(&path))?;
        // The file will belong to PostgreSQL's user, and PostgreSQL rejects a key of that user which its group can read.
        let is_for_group = found.uid() != owner && found.mode() & 0o004 == 0;
        Ok((path, found.mode() & if is_for_group { 0o700 } else { 0o777 }, Zeroizing::new(content)))
    };
    let shared = files_below(&cluster.config_folder())?.into_iter().filter(|path| is_shared(cluster, path));
    shared.chain([cluster.data_dir()?.join(AUTO_CONF_FILE)]).filter(|path| path.is_file()).map(read).collect()
}

fn is_shared(cluster: &PgCluster, file: &Path) -> bool {
    file.strip_prefix(cluster.config_folder())
        .is_ok_and(|inside| ConfigFileOwnership::from_path(inside) == ConfigFileOwnership::Shared)
}

/// The files and links in a folder, and in its folders.
pub(super) fn files_below(folder: &Path) -> Result<Vec<PathBuf>, ReadError> {
    let (mut files, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    for _ in 0..DEPTH_MAX {
        for folder in std::mem::take(&mut folders) {
            for path in file::list(&folder)? {
                if path.is_dir() && !path.is_symlink() { &mut folders } else { &mut files }.push(path);
            }
        }
    }
    Ok(files)
}

/// Stops this host's cluster, and creates the folders that the copy needs.
pub fn prepare(cluster: &PgCluster, needs: &DatabaseRequirements) -> Result<(), String> {
    stop(cluster)?;
    let (owner, data) = (owner()?, &needs.data.path);
    make_folder(&cluster.config_folder().join("conf.d"), 0o755, &owner)?;
    set_autostart(cluster, false)?;
    make_folder(data, 0o700, &owner)?;
    // A disk that was just mounted belongs to root.
    give(data, 0o700, &owner).map_err(with_path(data))?;
    // An old copy is kept here if it cannot be kept beside the data.
    make_folder(cluster.default_data_dir().parent().unwrap_or(data), 0o755, &owner)?;
    let Some(wal) = needs.new_wal_folder(&DataFolders::read(data)?)? else { return Ok(()) };
    make_folder(wal, 0o700, &owner)?;
    give(wal, 0o700, &owner).map_err(with_path(wal))?;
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

/// Gives this host's cluster the configuration of another host: each file with its mode and its content. [`super::save_config`] has kept the
/// present files.
pub fn install_configuration(cluster: &PgCluster, files: &[(&Path, u32, &[u8])]) -> Result<(), String> {
    let (owner, config) = (owner()?, cluster.config_folder());
    for own in files_below(&config.join("conf.d"))? {
        let is_read = own.extension().is_some_and(|ending| ending == "conf");
        if is_read && is_shared(cluster, &own) && !files.iter().any(|(path, ..)| *path == own) {
            let name = format!("palisade-unused-{}.txt", own.file_name().unwrap_or_default().display());
            rename_no_replace(&own, &unused_path(&own.with_file_name(name))).map_err(with_path(&own))?;
        }
    }
    for &(path, mode, content) in files {
        let is_inside =
            path.starts_with(&config) && path.components().all(|part| part != Component::ParentDir);
        // The copy is made from the port that the settings name, which `ALTER SYSTEM` may have set.
        if !is_inside && path != cluster.data_dir()?.join(AUTO_CONF_FILE) {
            return Err(format!("{} does not belong to the configuration of PostgreSQL", path.display()));
        }
        make_folder(path.parent().unwrap_or(&config), 0o755, &owner)?;
        let access =
            FileAccess::Owned { uid: owner.uid.as_raw(), gid: owner.gid.as_raw(), mode: mode & 0o777 };
        file::replace(path, content, access, Durability::PowerFailure).map_err(with_path(path))?;
    }
    Ok(())
}

/// Creates a folder for PostgreSQL's user, with the folders above it. One that exists stays as it is.
fn make_folder(folder: &Path, mode: u32, owner: &User) -> Result<(), String> {
    let missing: Vec<&Path> = folder.ancestors().take_while(|path| !path.exists()).collect();
    missing.into_iter().rev().try_for_each(|path| {
        let mode = if path == folder { mode } else { 0o755 };
        fs::create_dir(path).and_then(|()| give(path, mode, owner)).map_err(with_path(path))
    })
}

fn give(folder: &Path, mode: u32, owner: &User) -> io::Result<()> {
    std::os::unix::fs::chown(folder, Some(owner.uid.as_raw()), Some(owner.gid.as_raw()))?;
    fs::set_permissions(folder, Permissions::from_mode(mode))
}

pub(super) fn owner() -> Result<User, String> {
    User::from_name(OWNER_USER).ok().flatten().ok_or_else(|| format!("the user {OWNER_USER} does not exist"))
}
