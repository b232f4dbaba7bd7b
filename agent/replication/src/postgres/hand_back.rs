//! Hands a database back to Debian's own service management when `palisade replica remove` is run. No data is
//! deleted.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;

use palisade_os::destroy::OwnershipCheck;
use palisade_os::file;
use palisade_postgres::PgCluster;
use palisade_postgres::files::{
    ConfigFileOwnership, REPLACED_CONFIG_FOLDER, ServerMarkerFiles, WAL_POSITIONS_FILE,
};

use super::configuration::OFFER_FILE;
use super::server::{LocalServer, REPLICATION_ROLE};
use super::session::LocalSession;
use super::settings::without_login_rules;
use super::upkeep::LocalCluster;
use super::{required_settings, settings_guard, slots};
use crate::files::{with_path, write_if_changed};
use crate::replica_file::ReplicaFile;

const LISTEN_ADDRESSES_LINE: &str = "\nlisten_addresses = '*' # as under Palisade\n";
const KEEPER_FILES: [&str; 2] = [WAL_POSITIONS_FILE, OFFER_FILE];

/// Permits the deletion of the [`KEEPER_FILES`] in a data directory.
struct KeeperFiles;

impl OwnershipCheck for KeeperFiles {
    fn owns(&self, path: &Path) -> bool {
        KEEPER_FILES.iter().any(|name| path.ends_with(name))
    }
}

/// Removes Palisade's files and settings from a cluster whose keeper has exited. Only the former primary will
/// accept writes afterwards.
///
/// # Errors
/// Returns a message for the operator if PostgreSQL is still running, or if a file cannot be changed.
pub fn remove_settings(cluster: &PgCluster, is_primary: bool) -> Result<(), String> {
    crate::upgrade::wait_until_stopped(cluster)?;
    let server = LocalServer::find(cluster.clone())?;
    if let Some(pid) = server.postmaster()?.pid() {
        return Err(format!(
            "PostgreSQL {cluster} is still running as process {pid}. Stop it, and try again"
        ));
    }

    slots::remove_managed(&LocalCluster::from_server(&server));
    for path in
        [file::list(&server.config_folder)?, file::list(&server.config_folder.join("conf.d"))?].concat()
    {
        let name = path.strip_prefix(&server.config_folder).unwrap_or(&path);
        // The folder of replaced files stays, because it contains backups of the administrator's files.
        if ConfigFileOwnership::from_path(name) == ConfigFileOwnership::Generated
            && name != REPLACED_CONFIG_FOLDER
        {
            server.remove_generated_file(&name.to_string_lossy())?;
        }
    }

    let hba = server.config_folder.join("pg_hba.conf");
    write_if_changed(&hba, &without_login_rules(&fs::read_to_string(&hba).map_err(with_path(&hba))?), 0o640)?;
    for path in KEEPER_FILES.map(|name| server.data_folder.join(name)) {
        KeeperFiles.remove(&path).map_err(with_path(&path))?;
    }
    ReplicaFile::remove(&server.data_folder)?;
    server.remove_stale_recovery_signal()?;
    settings_guard::set_cluster_name_line(&server, settings_guard::ClusterNameLine::Enabled)?;
    if !is_primary {
        return server.make_standby();
    }

    // Palisade's settings made the server listen on all addresses. Keep that, so that clients on other hosts
    // can still connect.
    if required_settings::is_forbidden_setting("listen_addresses", &cluster.read_setting("listen_addresses")?)
    {
        let config_path = cluster.config_file();
        let opened = File::options().append(true).open(&config_path);
        opened
            .and_then(|mut file| file.write_all(LISTEN_ADDRESSES_LINE.as_bytes()))
            .map_err(with_path(&config_path))?;
    }
    ServerMarkerFiles.remove(&server.standby_signal_path()).map_err(with_path(&server.standby_signal_path()))
}

/// Checks that the running server can commit a write, and drops the replication role. If the role cannot be
/// dropped, the reason is returned as `Ok(Some(_))`.
///
/// # Errors
/// Returns a message for the operator if the login or the write fails.
pub fn verify_writes(cluster: &PgCluster) -> Result<Option<String>, String> {
    crate::become_user(palisade_postgres::OWNER_USER)?;
    let mut session = LocalSession::open(&LocalServer::find(cluster.clone())?, REPLICATION_ROLE)?;
    session.write_as_client()?;
    if session.role_fingerprint()?.is_empty() {
        return Ok(None);
    }
    Ok(session.query_rows(&format!("drop owned by {REPLICATION_ROLE}; drop role {REPLICATION_ROLE}")).err())
}
