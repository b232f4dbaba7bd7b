//! Saves a cluster's configuration before `palisade replica setup` changes it, and restores it if the setup
//! is undone.
//!
//! The backup is kept after a successful setup too, because the setup overwrites the configuration files of
//! every standby.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use palisade_client::replication::REPLICA_FILE;
use palisade_os::destroy::{CopiedFile, OwnershipCheck as _, PrivateFiles, remove_empty_folder, set_aside};
use palisade_os::file::exists;
use palisade_os::program::{self, TimeLimit};
use palisade_os::wait;
use palisade_postgres::PgCluster;
use palisade_postgres::files::{AUTO_CONF_FILE, SETTINGS_FILE, WAL_POSITIONS_FILE};

use super::files::list_files_recursively;
use super::{reload_systemd_units, stop, with_path};

/// The files in the data directory that the setup or the first start changes.
const DATA_DIR_FILES: [&str; 4] = [AUTO_CONF_FILE, REPLICA_FILE, WAL_POSITIONS_FILE, "standby.signal"];
/// How long to wait for the keeper (the process that manages the replica) to stop its standby and exit.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn backup_folder(PgCluster { version, name }: &PgCluster) -> PathBuf {
    format!("/var/lib/palisade/postgresql-{version}-{name}.before-setup").into()
}

/// Copies the configuration into a private folder. The backup of an earlier setup is renamed, not replaced.
pub fn save_config(cluster: &PgCluster) -> Result<(), String> {
    let backup = backup_folder(cluster);
    set_aside(&backup).map_err(with_path(&backup))?;
    save_config_to(&backup, cluster)
}

fn save_config_to(backup: &Path, cluster: &PgCluster) -> Result<(), String> {
    DirBuilder::new().recursive(true).mode(0o700).create(backup).map_err(with_path(backup))?;
    if exists(&cluster.config_folder())? {
        copy(&cluster.config_folder().join("."), &backup.join("etc"))?;
    }
    let Ok(data_dir) = cluster.data_dir() else { return Ok(()) };
    for name in DATA_DIR_FILES {
        copy_if_exists(&data_dir.join(name), &backup.join(name))?;
    }
    Ok(())
}

/// Restores the saved configuration, and deletes the backup. The cluster must already have been removed from
/// the agent's configuration.
pub fn restore_config(cluster: &PgCluster) -> Result<(), String> {
    let backup = backup_folder(cluster);
    // Without a backup, every file would look as if the setup had added it, and would be removed.
    fs::metadata(&backup).map_err(with_path(&backup))?;
    // The keeper writes to the same files, so let it exit first. A keeper that does not exit has never
    // received an order, and writes nothing.
    wait::until_true(KEEPER_TIMEOUT, POLL_INTERVAL, || !crate::has_keeper(cluster));

    restore_from(&backup, cluster)
        .map_err(|error| format!("{error}. The previous files are in {}", backup.display()))?;
    PrivateFiles.remove_all(&backup).map_err(with_path(&backup))
}

fn restore_from(backup: &Path, cluster: &PgCluster) -> Result<(), String> {
    let config = cluster.config_folder();
    let saved_config = backup.join("etc");
    // The server is stopped only if the setup has added Palisade's settings to it.
    if config.join(SETTINGS_FILE).exists() && !saved_config.join(SETTINGS_FILE).exists() {
        stop(cluster)?;
    }

    // Keep a copy of the current files, because an administrator may have written some of them. If this
    // fails, the saved files are still restored, but no file without a copy is removed.
    let pre_undo_copy = backup.with_extension("undone-setup");
    if PrivateFiles.remove_all(&pre_undo_copy).is_ok() {
        drop(save_config_to(&pre_undo_copy, cluster));
    }
    let remove_if_copied = |file: &Path, relative_path: PathBuf| {
        CopiedFile(&pre_undo_copy.join(relative_path)).remove(file).map_err(with_path(file))
    };

    if exists(&saved_config)? {
        copy(&saved_config.join("."), &config.join("."))?;
    }
    for file in list_files_recursively(&config)? {
        let relative_path = Path::new("etc").join(file.strip_prefix(&config).unwrap_or(&file));
        if backup.join(&relative_path).symlink_metadata().is_err() {
            remove_if_copied(&file, relative_path)?;
        }
    }
    reload_systemd_units();

    if !cluster.exists() {
        // The setup created the cluster. Remove its folders too, unless they still contain files.
        drop(remove_empty_folder(&config.join("conf.d")).and_then(|()| remove_empty_folder(&config)));
        return Ok(());
    }

    let data_dir = cluster.data_dir()?;
    for name in DATA_DIR_FILES {
        let saved_file = backup.join(name);
        let file = data_dir.join(name);
        if exists(&saved_file)? {
            copy(&saved_file, &file)?;
        } else {
            // Copy the file again, because the restored configuration may name a different data directory
            // than the one that was copied above.
            copy_if_exists(&file, &pre_undo_copy.join(name))?;
            remove_if_copied(&file, name.into())?;
        }
    }
    Ok(())
}

fn copy_if_exists(from: &Path, to: &Path) -> Result<(), String> {
    if exists(from)? { copy(from, to) } else { Ok(()) }
}

/// Copies a file or a folder, preserving owners, modes and symbolic links.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let options = ["--archive", "--remove-destination", "--no-target-directory", "--"];
    program::stdout(Command::new("cp").args(options).arg(from).arg(to), TimeLimit::Unlimited)?;
    Ok(())
}
