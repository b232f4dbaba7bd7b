//! What `palisade replica setup` and `remove` have each host do with its PostgreSQL cluster.

mod config_backup;
mod facts;
mod files;
mod origin;
mod port;
mod requirements;

use std::fs;
use std::process::Command;

pub use config_backup::{restore_config, save_config};
pub use facts::{DatabaseFacts, has_locale};
pub use files::{install_configuration, prepare, read_configuration};
pub use origin::{OriginDatabase, examine};
use palisade_os::file::with_path;
use palisade_os::program::{self, TimeLimit};
use palisade_os::systemd;
use palisade_postgres::PgCluster;
use palisade_postgres::files::START_CONF_FILE;
use palisade_proto::HostId;
pub use port::ReplicationRoute;
pub use requirements::{DatabaseFolder, DatabaseRequirements, SetupFindings};

pub use crate::postgres::hand_back::{remove_settings, verify_writes};
use crate::replica_file::ReplicaFile;

/// Whether Debian starts the cluster at boot.
pub fn set_autostart(cluster: &PgCluster, is_on: bool) -> Result<(), String> {
    let path = cluster.config_folder().join(START_CONF_FILE);
    fs::write(&path, if is_on { "auto\n" } else { "manual\n" }).map_err(with_path(&path))?;
    reload_units();
    Ok(())
}

/// Stops an earlier replica on the host `me`, and marks it so that it never starts. Its keeper sets it aside before it copies the new data.
pub fn discard_replica(cluster: &PgCluster, me: HostId) -> Result<(), String> {
    stop(cluster)?;
    ReplicaFile::discarded(me).write(&cluster.data_dir()?)
}

/// systemd's generator reads [`START_CONF_FILE`], and makes the link of the unit anew.
fn reload_units() {
    drop(systemd::daemon_reload());
}

/// Stops the cluster without Palisade.
pub fn stop(cluster: &PgCluster) -> Result<(), String> {
    if !cluster.is_running()? {
        return Ok(());
    }
    let stopped = program::stdout(control(cluster).args(["stop", "--mode", "fast"]), TimeLimit::Unlimited);
    if !cluster.is_running()? {
        return Ok(());
    }
    let why = stopped.map_or_else(String::from, |_| "its process is still there".to_owned());
    Err(format!("PostgreSQL {cluster} does not stop: {why}"))
}

/// Starts the cluster without Palisade.
pub fn start(cluster: &PgCluster) -> Result<(), String> {
    if cluster.is_running()? {
        return Ok(());
    }
    let started = program::stdout(control(cluster).arg("start"), TimeLimit::Unlimited);
    if cluster.is_running()? {
        return Ok(());
    }
    let why = cluster
        .data_dir()
        .ok()
        .and_then(|data| cluster.last_error(&data))
        .or(started.err().map(String::from));
    Err(format!("PostgreSQL {cluster} does not start: {}", why.unwrap_or_default()))
}

fn control(cluster: &PgCluster) -> Command {
    let mut command = Command::new("pg_ctlcluster");
    command.args([&cluster.version.to_string(), &cluster.name]);
    command
}
