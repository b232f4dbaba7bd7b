//! The steps that each host performs in a major upgrade of PostgreSQL. `palisade replica upgrade` coordinates
//! them.
//!
//! The upgrade creates a new cluster next to the old one, which stays intact so that the operator can go
//! back. The *origin* host runs `pg_upgrade`, and the other hosts then copy its data.
//!
//! Each host keeps an [`UpgradeRecord`] of what it has created. It deletes only a cluster that is listed in
//! this record, and never one that may have accepted writes.

mod configuration;
mod data;
mod folders;
mod marks;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use data::analyze;
use folders::UpgradeFolders;
use palisade_client::format_versions::MAJOR_UPGRADE;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::{self, Durability, FileAccess, with_path};
use palisade_os::wait;
use palisade_postgres::files::ServerMarkerFiles;
use palisade_postgres::{OWNER_USER, PgCluster};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// The folder that holds one [`UpgradeRecord`] for each workload.
const RECORDS_FOLDER: &str = "/var/lib/palisade/upgrades";
/// How long to wait for a cluster to stop. This is twice the timeout of the stop itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The parameters of an upgrade, which are the same on all hosts. Every step can be repeated safely. Some
/// steps permanently drop this process's root privileges.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MajorUpgrade {
    /// The workload's name in `cluster.toml`.
    pub workload: String,
    /// The previous cluster.
    pub old: PgCluster,
    /// The cluster with the new major version.
    pub new: PgCluster,
    /// The host whose data is upgraded.
    #[serde(rename = "origin")]
    pub origin_host: String,
    /// Whether pgBackRest backs up the database.
    pub has_backup: bool,
}

/// What this host has created for an upgrade. The record is written before the folders that it lists are
/// created.
#[derive(Debug, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// The upgrade that this record belongs to.
    pub upgrade: MajorUpgrade,
    #[serde(rename = "places")]
    folders: UpgradeFolders,
    /// Whether Palisade's configuration refers to the new cluster, or once did. If so, the cluster may have
    /// accepted writes, and must not be deleted.
    is_reserved: bool,
}

impl MajorUpgrade {
    /// Fails if the new version of PostgreSQL is not installed on this host.
    pub fn check_programs(&self) -> Result<(), String> {
        let version = self.new.version;
        if !self.new.program_path("pg_upgrade").exists() {
            return Err(format!(
                "PostgreSQL {version} is not installed. Run `apt install postgresql-{version}`"
            ));
        }
        Ok(())
    }

    /// Fails if the new cluster's folders already exist, or if there is not enough space for them.
    pub fn check_folders(&self) -> Result<(), String> {
        let new = &self.new;
        let PgCluster { version, name } = new;
        if new.exists() {
            return Err(format!(
                "a PostgreSQL cluster {new} already exists. If you do not need its data, run `pg_dropcluster --stop {version} {name}`"
            ));
        }
        if new.config_folder().exists() {
            // `pg_dropcluster` leaves the files that it does not know.
            let folder = new.config_folder();
            return Err(format!(
                "the folder {} is left over from an earlier cluster. Remove it",
                folder.display()
            ));
        }
        UpgradeFolders::plan(&self.old, new)?.check(&self.old)
    }

    /// Creates the new cluster with an empty data directory.
    pub fn create_cluster(&self) -> Result<(), String> {
        let record = UpgradeRecord {
            folders: UpgradeFolders::plan(&self.old, &self.new)?,
            upgrade: self.clone(),
            is_reserved: false,
        };
        record.write()?;
        record.folders.create_parents(&self.new)?;
        become_data_owner()?;
        data::initialise(&record, &record.folders.data)?;
        record.folders.mark_empty_data()?;
        configuration::copy(&record)
    }

    /// Runs `pg_upgrade --check`. Returns a note for the operator, if there is one.
    pub fn run_upgrade_check(&self) -> Result<Option<String>, String> {
        data::run_upgrade_check(&self.record()?)
    }

    /// Records that Palisade's configuration is about to refer to the new cluster, which protects it from
    /// deletion.
    pub fn reserve_new_cluster(&self, local_host: HostId) -> Result<(), String> {
        let record = UpgradeRecord { upgrade: self.clone(), is_reserved: true, ..self.record()? };
        // Fail early if another cluster has replaced the one that this upgrade created.
        record.new_cluster()?;
        record.write()?;
        become_data_owner()?;
        marks::mark_empty(&self.old.data_dir()?, &record.folders.data, local_host)
    }

    /// Runs `pg_upgrade`, unless it has already succeeded. Returns a remaining task for the operator, if any.
    pub fn convert_data(&self, local_host: HostId) -> Result<Option<String>, String> {
        let record = self.record()?;
        if marks::is_usable(&record.folders.data, local_host)? {
            Ok(None)
        } else {
            data::convert(&record, local_host)
        }
    }

    /// Whether the new cluster may have writes of its own. Fails if the previous cluster is gone.
    pub fn may_have_writes(&self, local_host: HostId) -> Result<bool, String> {
        let old_data = self.old.data_dir().ok().filter(|data| data.join("PG_VERSION").exists());
        let Some(old_data) = old_data else {
            return Err(format!("PostgreSQL {} no longer exists, so there is no way back", self.old));
        };
        let record = self.record()?;
        Ok(record.is_reserved && marks::may_have_writes(&old_data, &record.folders.data, local_host)?)
    }

    /// Records that the new cluster has no writes, and that Palisade's configuration no longer refers to it.
    pub fn release_new_cluster(&self) -> Result<(), String> {
        UpgradeRecord { upgrade: self.clone(), is_reserved: false, ..self.record()? }.write()
    }

    /// Deletes the new cluster, unless it is reserved.
    pub fn remove_cluster(&self) -> Result<(), String> {
        let Self { workload, new, .. } = self;
        let Some(record) = self.find_record()? else { return Ok(()) };
        if record.is_reserved {
            return Err(format!(
                "PostgreSQL {new} may be in use, so it was kept. To return to the previous version, run `palisade replica upgrade back {workload}`"
            ));
        }

        let new_cluster = record.new_cluster()?;
        wait_until_stopped(new)?;
        new_cluster.remove_data()?;
        new_cluster.remove_all(&new.config_folder()).map_err(with_path(&new.config_folder()))
    }

    /// Deletes this host's [`UpgradeRecord`].
    pub fn remove_record(&self) -> Result<(), String> {
        let path = UpgradeRecord::path(&self.workload);
        PrivateFiles.remove(&path).map_err(with_path(&path))
    }

    /// Returns this host's record, unless it is missing or belongs to an upgrade to a different cluster.
    fn find_record(&self) -> Result<Option<UpgradeRecord>, String> {
        Ok(UpgradeRecord::read(&self.workload)?.filter(|record| record.upgrade.new == self.new))
    }

    fn record(&self) -> Result<UpgradeRecord, String> {
        let missing =
            || format!("this host has not created PostgreSQL {}. Prepare the upgrade again", self.new);
        self.find_record()?.ok_or_else(missing)
    }
}

/// Returns the newest major version of the PostgreSQL server that is installed on this host.
pub fn newest_version() -> Option<u32> {
    // If the folder cannot be listed, the operator is asked to name the version.
    let entries = file::list("/usr/lib/postgresql".as_ref()).ok()?;
    let servers = entries.iter().filter(|entry| entry.join("bin/postgres").exists());
    servers.filter_map(|entry| entry.file_name()?.to_str()?.parse().ok()).max()
}

impl UpgradeRecord {
    fn path(workload: &str) -> PathBuf {
        Path::new(RECORDS_FOLDER).join(format!("{workload}.json"))
    }

    /// Verifies that the new cluster is still the one that this upgrade created, which allows deleting its
    /// files.
    fn new_cluster(&self) -> Result<folders::UpgradedCluster<'_>, String> {
        self.folders.verify_ownership(&self.upgrade.old, &self.upgrade.new)
    }

    /// Reads the record of the upgrade that was most recently prepared for `workload`.
    pub fn read(workload: &str) -> Result<Option<Self>, String> {
        MAJOR_UPGRADE.read(&Self::path(workload)).map_err(|error| error.to_string())
    }

    fn write(&self) -> Result<(), String> {
        let path = Self::path(&self.upgrade.workload);
        let write = || {
            fs::create_dir_all(RECORDS_FOLDER)?;
            file::replace(&path, &MAJOR_UPGRADE.encode(self)?, FileAccess::Umask, Durability::PowerFailure)
        };
        write().map_err(with_path(&path))
    }
}

/// Waits until a cluster has stopped permanently, and then drops root privileges.
///
/// The keeper (the process that manages the replica) exits some time after the cluster has been removed from
/// Palisade's configuration. It may restart the server until then, so this waits for the keeper too.
pub fn wait_until_stopped(cluster: &PgCluster) -> Result<(), String> {
    let has_stopped =
        || !crate::has_keeper(cluster) && cluster.is_running().is_ok_and(|is_running| !is_running);
    if !wait::until_true(STOP_TIMEOUT, POLL_INTERVAL, has_stopped) {
        return Err(format!("PostgreSQL {cluster} has not stopped. See its log in /var/log/postgresql"));
    }
    become_data_owner()?;

    // A killed server leaves its PID file behind. Debian's tools then probe the port, and mistake the server
    // of the other version for this one.
    if let Ok(pid_file) = cluster.read_setting("external_pid_file")
        && !pid_file.is_empty()
    {
        let pid_file = Path::new(&pid_file);
        ServerMarkerFiles.remove(pid_file).map_err(with_path(pid_file))?;
    }
    Ok(())
}

/// Drops root privileges. PostgreSQL's user can place symbolic links in its folders, and root must not follow
/// them.
fn become_data_owner() -> Result<(), String> {
    crate::become_user(OWNER_USER)
}
