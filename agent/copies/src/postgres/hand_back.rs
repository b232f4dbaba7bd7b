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
use super::server::{ROLE, Server};
use super::session::Session;
use super::settings::without_login_rules;
use super::upkeep::Instance;
use super::{guard, relied, slots};
use crate::copy_file::CopyFile;
use crate::files::{with_path, write_if_changed};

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
    crate::upgrade::await_end(cluster)?;
    let server = Server::find(cluster.clone())?;
    if let Some(pid) = server.postmaster()?.pid() {
        return Err(format!(
            "PostgreSQL {cluster} is still running as process {pid}. Stop it, and try again"
        ));
    }
    slots::forget_own(&Instance::of(&server));
    for path in [file::list(&server.config)?, file::list(&server.config.join("conf.d"))?].concat() {
        let name = path.strip_prefix(&server.config).unwrap_or(&path);
        // That folder has files of the administrator.
        if ConfigFileOwnership::from_path(name) == ConfigFileOwnership::Generated
            && name != REPLACED_CONFIG_FOLDER
        {
            server.remove_generated(&name.to_string_lossy())?;
        }
    }
    let hba = server.config.join("pg_hba.conf");
    write_if_changed(&hba, &without_login_rules(&fs::read_to_string(&hba).map_err(with_path(&hba))?), 0o640)?;
    for path in KEEPER_FILES.map(|name| server.data.join(name)) {
        KeeperFiles.remove(&path).map_err(with_path(&path))?;
    }
    CopyFile::remove(&server.data)?;
    server.remove_idle_signal()?;
    guard::switch_name(&server, true)?;
    if !is_primary {
        return server.make_standby();
    }
    // Clients on other hosts have reached it until now.
    if relied::forbids("listen_addresses", &cluster.read_setting("listen_addresses")?) {
        let main = cluster.config_file();
        let appended = File::options().append(true).open(&main);
        appended.and_then(|mut file| file.write_all(LISTENS.as_bytes())).map_err(with_path(&main))?;
    }
    ServerMarkerFiles.remove(&server.standby_signal()).map_err(with_path(&server.standby_signal()))
}

/// Proves that the running server commits a write, and drops the role of the replicas. Returns why that role has stayed, if it has.
///
/// # Errors
/// A text for people.
pub fn prove_writes(cluster: &PgCluster) -> Result<Option<String>, String> {
    crate::become_user(palisade_postgres::OWNER_USER)?;
    let mut session = Session::open(&Server::find(cluster.clone())?, ROLE)?;
    session.write_as_client()?;
    if session.role()?.is_empty() {
        return Ok(None);
    }
    Ok(session.rows(&format!("drop owned by {ROLE}; drop role {ROLE}")).err())
}
