//! The work of each host in a major upgrade of PostgreSQL. `palisade copy upgrade` gives the tasks.
//!
//! A host deletes only a cluster that its record names as created by the upgrade, and never one that may have accepted writes.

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

/// It has a file for each workload.
const RECORDS: &str = "/var/lib/palisade/upgrades";
/// Twice the time in which PostgreSQL has to stop.
const END_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One upgrade, as all hosts know it. Each of its steps can be repeated, and may leave this process without the rights of root.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MajorUpgrade {
    /// Its name in cluster.toml.
    pub workload: String,
    /// The previous cluster.
    pub old: PgCluster,
    /// The cluster with the new major version.
    pub new: PgCluster,
    /// The host whose data is upgraded.
    #[serde(rename = "origin")]
    pub origin_host: String,
    /// Whether pgBackRest saves the database.
    pub has_backup: bool,
}

/// What this host has created for an upgrade. It is on the disk before the things that it names.
#[derive(Debug, Serialize, Deserialize)]
pub struct UpgradeRecord {
    /// The upgrade that it is about.
    pub upgrade: MajorUpgrade,
    #[serde(rename = "places")]
    folders: UpgradeFolders,
    /// The configuration names the new cluster, or has named it. So it may have writes.
    is_reserved: bool,
}

impl MajorUpgrade {
    /// Fails if this host lacks the new version.
    pub fn check_programs(&self) -> Result<(), String> {
        let version = self.new.version;
        match self.new.program_path("pg_upgrade").exists() {
            true => Ok(()),
            false => {
                Err(format!("PostgreSQL {version} is not installed. Run `apt install postgresql-{version}`"))
            }
        }
    }

    /// Fails if the new cluster has no place on this host.
    pub fn check_folders(&self) -> Result<(), String> {
        let (new, PgCluster { version, name }) = (&self.new, &self.new);
        if new.exists() {
            return Err(format!(
                "a PostgreSQL cluster {new} exists already. If you do not need its data, run `pg_dropcluster --stop {version} {name}`"
            ));
        }
        if new.config_folder().exists() {
            // `pg_dropcluster` leaves the files that it does not know.
            let folder = new.config_folder();
            return Err(format!(
                "the folder {} is left from an earlier cluster. Remove it",
                folder.display()
            ));
        }
        UpgradeFolders::plan(&self.old, new)?.check(&self.old)
    }

    /// Creates the new cluster, without the data.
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

    /// Runs `pg_upgrade --check`. Returns what an operator has to know.
    pub fn run_upgrade_check(&self) -> Result<Option<String>, String> {
        data::run_upgrade_check(&self.record()?)
    }

    /// Notes that the configuration is about to name the new cluster.
    pub fn reserve_new_cluster(&self, me: HostId) -> Result<(), String> {
        let record = UpgradeRecord { upgrade: self.clone(), is_reserved: true, ..self.record()? };
        record.new_cluster()?;
        record.write()?;
        become_data_owner()?;
        marks::mark_empty(&self.old.data_dir()?, &record.folders.data, me)
    }

    /// Runs `pg_upgrade`. Returns what is left for an operator.
    pub fn convert_data(&self, me: HostId) -> Result<Option<String>, String> {
        let record = self.record()?;
        if marks::is_usable(&record.folders.data, me)? { Ok(None) } else { data::convert(&record, me) }
    }

    /// Whether the new cluster may have writes of its own. Fails if the previous cluster is gone.
    pub fn may_have_writes(&self, me: HostId) -> Result<bool, String> {
        let old = self.old.data_dir().ok().filter(|data| data.join("PG_VERSION").exists());
        let old =
            old.ok_or_else(|| format!("PostgreSQL {} no longer exists, so there is no way back", self.old))?;
        let record = self.record()?;
        Ok(record.is_reserved && marks::may_have_writes(&old, &record.folders.data, me)?)
    }

    /// Notes that the new cluster has no writes, and that the configuration no longer names it.
    pub fn release_new_cluster(&self) -> Result<(), String> {
        UpgradeRecord { upgrade: self.clone(), is_reserved: false, ..self.record()? }.write()
    }

    /// Deletes the new cluster.
    pub fn remove_cluster(&self) -> Result<(), String> {
        let (Self { workload, new, .. }, Some(record)) = (self, self.known()?) else { return Ok(()) };
        if record.is_reserved {
            return Err(format!(
                "PostgreSQL {new} may be in use, so it stays. To return to the previous version, run `palisade replica upgrade back {workload}`"
            ));
        }
        let own = record.new_cluster()?;
        wait_until_stopped(new)?;
        own.remove_data()?;
        own.remove_all(&new.config_folder()).map_err(with_path(&new.config_folder()))
    }

    /// Deletes the record.
    pub fn remove_record(&self) -> Result<(), String> {
        let path = UpgradeRecord::path(&self.workload);
        PrivateFiles.remove(&path).map_err(with_path(&path))
    }

    fn known(&self) -> Result<Option<UpgradeRecord>, String> {
        Ok(UpgradeRecord::read(&self.workload)?.filter(|record| record.upgrade.new == self.new))
    }

    fn record(&self) -> Result<UpgradeRecord, String> {
        let missing =
            || format!("this host has not created PostgreSQL {}. Prepare the upgrade again", self.new);
        self.known()?.ok_or_else(missing)
    }
}

/// The newest major version whose server this host has.
pub fn newest_version() -> Option<u32> {
    // Without a listing, the operator is asked to name the version.
    let entries = file::list("/usr/lib/postgresql".as_ref()).ok()?;
    let servers = entries.iter().filter(|entry| entry.join("bin/postgres").exists());
    servers.filter_map(|entry| entry.file_name()?.to_str()?.parse().ok()).max()
}

impl UpgradeRecord {
    fn path(workload: &str) -> PathBuf {
        Path::new(RECORDS).join(format!("{workload}.json"))
    }

    fn new_cluster(&self) -> Result<folders::UpgradedCluster<'_>, String> {
        self.folders.verify_ownership(&self.upgrade.old, &self.upgrade.new)
    }

    /// The upgrade of this workload that was prepared last.
    pub fn read(workload: &str) -> Result<Option<Self>, String> {
        MAJOR_UPGRADE.read(&Self::path(workload)).map_err(|error| error.to_string())
    }

    fn write(&self) -> Result<(), String> {
        let path = Self::path(&self.upgrade.workload);
        let write = || {
            fs::create_dir_all(RECORDS)?;
            file::replace(&path, &MAJOR_UPGRADE.encode(self)?, FileAccess::Umask, Durability::PowerFailure)
        };
        write().map_err(with_path(&path))
    }
}

/// Waits until a cluster has stopped for good.
///
/// The program that keeps a copy ends some time after the configuration has dropped its cluster. Until then, it may start the server.
/// Afterwards, this process has the rights of the data's owner.
pub fn wait_until_stopped(cluster: &PgCluster) -> Result<(), String> {
    if !wait::until_true(END_TIMEOUT, POLL_INTERVAL, || {
        !crate::has_keeper(cluster) && cluster.is_running().is_ok_and(|is_running| !is_running)
    }) {
        return Err(format!("PostgreSQL {cluster} has not stopped. Its log in /var/log/postgresql says why"));
    }
    become_data_owner()?;
    // A killed server leaves this file. Debian's programs then ask the port, and take the server of the other version for this one.
    let pid_file = cluster.read_setting("external_pid_file").ok().filter(|file| !file.is_empty());
    pid_file.map_or(Ok(()), |file| ServerMarkerFiles.remove(file.as_ref()).map_err(with_path(file.as_ref())))
}

/// Root follows no link in the folders of PostgreSQL, which their owner can change.
fn become_data_owner() -> Result<(), String> {
    crate::become_user(OWNER_USER)
}
