//! The configuration of a cluster from before `palisade copy setup`. It stays, because the setup replaces the files of each standby.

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

use super::files::files_below;
use super::{reload_units, stop, with_path};

/// The files in the data directory that the setup or the first start changes.
const IN_DATA: [&str; 4] = [AUTO_CONF_FILE, REPLICA_FILE, WAL_POSITIONS_FILE, "standby.signal"];
/// The program that keeps the copy stops its standby first.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn folder(PgCluster { version, name }: &PgCluster) -> PathBuf {
    format!("/var/lib/palisade/postgresql-{version}-{name}.before-setup").into()
}

/// Copies the configuration into a private folder. That of an earlier setup is set aside.
pub fn save_config(cluster: &PgCluster) -> Result<(), String> {
    let saved = folder(cluster);
    set_aside(&saved).map_err(with_path(&saved))?;
    save_in(&saved, cluster)
}

fn save_in(saved: &Path, cluster: &PgCluster) -> Result<(), String> {
    DirBuilder::new().recursive(true).mode(0o700).create(saved).map_err(with_path(saved))?;
    if exists(&cluster.config_folder())? {
        copy(&cluster.config_folder().join("."), &saved.join("etc"))?;
    }
    let Ok(data) = cluster.data_dir() else { return Ok(()) };
    IN_DATA.into_iter().try_for_each(|name| copy_if_there(&data.join(name), &saved.join(name)))
}

/// Brings the saved configuration back. The agent must no longer have the cluster.
pub fn restore_config(cluster: &PgCluster) -> Result<(), String> {
    let (saved, config) = (folder(cluster), cluster.config_folder());
    let (etc, kept) =
        (saved.join("etc"), |why| format!("{why}. The previous files are in {}", saved.display()));
    // Without them, every file would count as new.
    fs::metadata(&saved).map_err(with_path(&saved))?;
    // The keeper writes these files. One that does not end has never had an order.
    wait::until_true(KEEPER_TIMEOUT, POLL_INTERVAL, || !crate::has_keeper(cluster));
    let restore = || {
        // A server that has never had the settings of Palisade goes on.
        if config.join(SETTINGS_FILE).exists() && !etc.join(SETTINGS_FILE).exists() {
            stop(cluster)?;
        }
        // An administrator may have written one of the files that go now.
        let undone = saved.with_extension("undone-setup");
        // If this fails, the previous files still come back, and only the new ones stay.
        drop(
            PrivateFiles
                .remove_all(&undone)
                .map_err(with_path(&undone))
                .and_then(|()| save_in(&undone, cluster)),
        );
        let remove =
            |file: &Path, copy: PathBuf| CopiedFile(&undone.join(copy)).remove(file).map_err(with_path(file));
        if exists(&etc)? {
            copy(&etc.join("."), &config.join("."))?;
        }
        for file in files_below(&config)? {
            let inside = Path::new("etc").join(file.strip_prefix(&config).unwrap_or(&file));
            if saved.join(&inside).symlink_metadata().is_err() {
                remove(&file, inside)?;
            }
        }
        reload_units();
        if !cluster.exists() {
            // They stay if they are not empty.
            drop(remove_empty_folder(&config.join("conf.d")).and_then(|()| remove_empty_folder(&config)));
            return Ok(());
        }
        let data = cluster.data_dir()?;
        IN_DATA.into_iter().try_for_each(|name| match (saved.join(name), data.join(name)) {
            (before, file) if exists(&before)? => copy(&before, &file),
            // Without its configuration, the cluster of a moment ago may have had other data.
            (_, file) => copy_if_there(&file, &undone.join(name)).and_then(|()| remove(&file, name.into())),
        })
    };
    restore().map_err(kept)?;
    PrivateFiles.remove_all(&saved).map_err(with_path(&saved))
}

fn copy_if_there(from: &Path, to: &Path) -> Result<(), String> {
    if exists(from)? { copy(from, to) } else { Ok(()) }
}

/// With owners, modes and links.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let options = ["--archive", "--remove-destination", "--no-target-directory", "--"];
    program::stdout(Command::new("cp").args(options).arg(from).arg(to), TimeLimit::Unlimited)?;
    Ok(())
}
