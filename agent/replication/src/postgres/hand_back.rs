//! What `palisade replica remove` has each host do, so that Debian runs the database again. No data is deleted.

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

const LISTENS: &str = "\nlisten_addresses = '*' # as under Palisade\n";
const KEEPER_FILES: [&str; 2] = [WAL_POSITIONS_FILE, OFFER_FILE];

/// Owns the files with these names in a folder of data.
struct KeeperFiles;

impl OwnershipCheck for KeeperFiles {
    fn owns(&self, path: &Path) -> bool {
        KEEPER_FILES.iter().any(|name| path.ends_with(name))
    }
}

/// Takes Palisade's files and lines out of a cluster whose keeper has ended. Only the data of the primary will accept writes.
///
/// # Errors
/// A text for people.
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
        // That folder has files of the administrator.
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
    settings_guard::set_cluster_name_enabled(&server, true)?;
    if !is_primary {
        return server.make_standby();
    }
    // Clients on other hosts have reached it until now.
    if required_settings::is_forbidden_setting("listen_addresses", &cluster.read_setting("listen_addresses")?)
    {
        let main = cluster.config_file();
        let appended = File::options().append(true).open(&main);
        appended.and_then(|mut file| file.write_all(LISTENS.as_bytes())).map_err(with_path(&main))?;
    }
    ServerMarkerFiles.remove(&server.standby_signal_path()).map_err(with_path(&server.standby_signal_path()))
}

/// Proves that the running server commits a write, and drops the role of the replicas. Returns why that role has stayed, if it has.
///
/// # Errors
/// A text for people.
pub fn verify_writes(cluster: &PgCluster) -> Result<Option<String>, String> {
    crate::become_user(palisade_postgres::OWNER_USER)?;
    let mut session = LocalSession::open(&LocalServer::find(cluster.clone())?, REPLICATION_ROLE)?;
    session.write_as_client()?;
    if session.role_fingerprint()?.is_empty() {
        return Ok(None);
    }
    Ok(session.query_rows(&format!("drop owned by {REPLICATION_ROLE}; drop role {REPLICATION_ROLE}")).err())
}
