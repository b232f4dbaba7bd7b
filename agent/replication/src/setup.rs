//! The steps that each host performs on its PostgreSQL cluster for `palisade replica setup` and
//! `palisade replica remove`.
//!
//! The *origin* is the host that has the existing database. The setup checks that every host can run this
//! database, and gives the other hosts its configuration. The data itself is copied later, by the *keeper*
//! process that manages each host's replica.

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

/// Sets whether Debian starts the cluster at boot.
pub fn set_autostart(cluster: &PgCluster, is_enabled: bool) -> Result<(), String> {
    let path = cluster.config_folder().join(START_CONF_FILE);
    fs::write(&path, if is_enabled { "auto\n" } else { "manual\n" }).map_err(with_path(&path))?;
    reload_systemd_units();
    Ok(())
}

/// Stops a leftover replica on this host, and marks it so that it is never started again. The keeper sets the
/// old data aside before it copies the new data.
pub fn discard_replica(cluster: &PgCluster, local_host: HostId) -> Result<(), String> {
    stop(cluster)?;
    ReplicaFile::discarded(local_host).write(&cluster.data_dir()?)
}

/// Makes systemd's generator read [`START_CONF_FILE`] again, which enables or disables the cluster's unit.
fn reload_systemd_units() {
    drop(systemd::daemon_reload());
}

/// Stops the cluster directly with `pg_ctlcluster`, without involving the agent.
pub fn stop(cluster: &PgCluster) -> Result<(), String> {
    if !cluster.is_running()? {
        return Ok(());
    }
    let stop_result =
        program::stdout(pg_ctlcluster(cluster).args(["stop", "--mode", "fast"]), TimeLimit::Unlimited);
    if !cluster.is_running()? {
        return Ok(());
    }

    let reason = match stop_result {
        Ok(_) => "its process is still running".to_owned(),
        Err(error) => error.into(),
    };
    Err(format!("PostgreSQL {cluster} failed to stop: {reason}"))
}

/// Starts the cluster directly with `pg_ctlcluster`, without involving the agent.
pub fn start(cluster: &PgCluster) -> Result<(), String> {
    if cluster.is_running()? {
        return Ok(());
    }
    let start_result = program::stdout(pg_ctlcluster(cluster).arg("start"), TimeLimit::Unlimited);
    if cluster.is_running()? {
        return Ok(());
    }

    let logged_error = cluster.data_dir().ok().and_then(|data_dir| cluster.last_error(&data_dir));
    let reason = logged_error.or(start_result.err().map(String::from));
    Err(format!("PostgreSQL {cluster} failed to start: {}", reason.unwrap_or_default()))
}

fn pg_ctlcluster(cluster: &PgCluster) -> Command {
    let mut command = Command::new("pg_ctlcluster");
    command.args([&cluster.version.to_string(), &cluster.name]);
    command
}
