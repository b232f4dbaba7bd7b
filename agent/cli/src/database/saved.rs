//! The configuration of a cluster from before `palisade copy setup`. It is on the disk, so that an operator has it if the command is killed.

use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use palisade_agent::run::RUN_DIR;
use palisade_client::copies::{COPY_FILE, keeper_socket};
use palisade_os::program::TimeLimit;
use palisade_postgres::Cluster;
use palisade_postgres::files::{AUTO_FILE, SETTINGS_FILE};

use super::files::files_below;
use super::{at, reload_units, run, stop};

/// The files in the data directory that the setup or the first start changes.
const IN_DATA: [&str; 3] = [AUTO_FILE, COPY_FILE, "standby.signal"];
/// The program that keeps the copy stops its standby first.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn folder(Cluster { version, name }: &Cluster) -> PathBuf {
    format!("/var/lib/palisade/postgresql-{version}-{name}.before-setup").into()
}

pub(super) fn save(cluster: &Cluster) -> Result<(), String> {
    forget(cluster)?;
    let saved = folder(cluster);
    DirBuilder::new().recursive(true).mode(0o700).create(&saved).map_err(at(&saved))?;
    if cluster.config_folder().exists() {
        copy(&cluster.config_folder().join("."), &saved.join("etc"))?;
    }
    let Ok(data) = cluster.data() else { return Ok(()) };
    let mut present = IN_DATA.into_iter().filter(|name| data.join(name).exists());
    present.try_for_each(|name| copy(&data.join(name), &saved.join(name)))
}

/// The agent must no longer have the cluster in its configuration.
pub(super) fn put_back(cluster: &Cluster) -> Result<(), String> {
    let (saved, config) = (folder(cluster), cluster.config_folder());
    let (etc, kept) =
        (saved.join("etc"), |why| format!("{why}. The previous files are in {}", saved.display()));
    // Without them, every file would count as new.
    fs::metadata(&saved).map_err(at(&saved))?;
    await_keeper(cluster);
    let restore = || {
        // A server that has never had the settings of Palisade goes on.
        if config.join(SETTINGS_FILE).exists() && !etc.join(SETTINGS_FILE).exists() {
            stop(cluster)?;
        }
        if etc.exists() {
            copy(&etc.join("."), &config.join("."))?;
        }
        for file in files_below(&config) {
            let before = etc.join(file.strip_prefix(&config).unwrap_or(&file));
            if before.symlink_metadata().is_err() {
                fs::remove_file(&file).map_err(at(&file))?;
            }
        }
        reload_units();
        if !cluster.exists() {
            // They stay if they are not empty.
            drop(fs::remove_dir(config.join("conf.d")).and_then(|()| fs::remove_dir(&config)));
            return Ok(());
        }
        let data = cluster.data()?;
        IN_DATA.into_iter().try_for_each(|name| match (saved.join(name), data.join(name)) {
            (before, file) if before.exists() => copy(&before, &file),
            (_, file) if file.exists() => fs::remove_file(&file).map_err(at(&file)),
            _ => Ok(()),
        })
    };
    restore().map_err(kept)?;
    forget(cluster)
}

pub(super) fn forget(cluster: &Cluster) -> Result<(), String> {
    let saved = folder(cluster);
    if saved.exists() { fs::remove_dir_all(&saved).map_err(at(&saved)) } else { Ok(()) }
}

/// Waits until the program that keeps the copy has ended, because it writes these files. One that does not end has never had an order.
fn await_keeper(cluster: &Cluster) {
    let socket = keeper_socket(Path::new(RUN_DIR), "postgres", &cluster.to_string());
    let Ok(lock) = File::open(socket.with_added_extension("lock")) else { return };
    let begun = Instant::now();
    while lock.try_lock().is_err() && begun.elapsed() < KEEPER_TIMEOUT {
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

/// With owners, modes and links.
fn copy(from: &Path, to: &Path) -> Result<(), String> {
    let options = ["--archive", "--remove-destination", "--no-target-directory", "--"];
    run(Command::new("cp").args(options).arg(from).arg(to), TimeLimit::Unlimited).map(drop)
}
