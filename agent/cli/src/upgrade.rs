//! The work of each host in a major upgrade of PostgreSQL. `palisade copy upgrade` gives the tasks.
//!
//! A host deletes only a cluster that its record names as created by the upgrade, and never one that may have accepted writes.

mod configuration;
mod data;
mod places;

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use palisade_agent::identity;
use palisade_client::SOCKET;
use palisade_client::copies::keeper_socket;
use palisade_client::format::UPGRADE;
use palisade_copies::upgrade::{is_usable, mark_empty, mark_outdated, may_have_writes};
use palisade_jobs::backup::BackupHere;
use palisade_os::file::{self, Access, Survives};
use palisade_postgres::{Cluster, OWNER};
use serde::{Deserialize, Serialize};

use crate::files::{self, CONFIG};
use places::Places;

/// It has a file for each workload.
const RECORDS: &str = "/var/lib/palisade/upgrades";
/// Twice the time in which PostgreSQL has to stop.
const END_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One upgrade, as all hosts know it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Upgrade {
    pub(crate) workload: String,
    pub(crate) old: Cluster,
    pub(crate) new: Cluster,
    /// The host whose data is upgraded.
    pub(crate) origin: String,
    /// Whether pgBackRest saves the database.
    pub(crate) has_backup: bool,
}

/// What this host has created for an upgrade. It is on the disk before the things that it names.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) upgrade: Upgrade,
    places: Places,
    /// The configuration names the new cluster, or has named it. So it may have writes.
    is_reserved: bool,
}

/// What a host has to do. Each task can be repeated.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Task {
    /// Fail if this host cannot have the new cluster.
    Check,
    /// Create the new cluster, without the data.
    Create,
    /// `pg_upgrade --check`.
    Rehearse,
    /// The configuration is about to name the new cluster.
    Reserve,
    /// Wait until Palisade has stopped the previous cluster for good.
    AwaitOldEnd,
    AwaitNewEnd,
    /// `pg_upgrade`.
    Convert,
    Analyze,
    /// Answer if the new cluster may have writes of its own. Fail if the previous cluster is gone.
    FindWrites,
    /// The previous data of this host has to be made anew.
    Outdate,
    /// The new cluster has no writes, and the configuration no longer names it.
    Release,
    /// Delete the new cluster.
    Remove,
    /// Delete the record.
    Forget,
}

/// Carries out a task. The answer is for people, and usually empty. This process may have given up the rights of root afterwards.
pub(crate) fn carry_out(task: Task, upgrade: Upgrade) -> Result<String, String> {
    let cluster = files::configuration(Path::new(CONFIG)).map_err(|failure| failure.message)?;
    let me = identity::host_in(&cluster).ok_or("this host is not in the configuration")?.id;
    let name =
        &cluster.workload_named(&upgrade.workload).ok_or("cluster.toml does not have the workload")?.name;
    let known = Record::read(name)?.filter(|record| record.upgrade.new == upgrade.new);
    let missing = format!("this host has not created PostgreSQL {}. Prepare the upgrade again", upgrade.new);
    let record = || known.as_ref().ok_or(&missing);
    let reserve = |is_reserved| {
        Record { upgrade: upgrade.clone(), places: record()?.places.clone(), is_reserved }.write()
    };
    match task {
        Task::Check => check(&upgrade)?,
        Task::Create => create(upgrade)?,
        Task::Rehearse => return data::rehearse(record()?),
        Task::Reserve => {
            reserve(true)?;
            become_owner()?;
            mark_empty(&upgrade.old.data()?, &record()?.places.data, me)?;
        }
        Task::AwaitOldEnd => await_end(&upgrade.old)?,
        Task::AwaitNewEnd => await_end(&upgrade.new)?,
        Task::Convert if is_usable(&record()?.places.data, me)? => {}
        Task::Convert => return data::convert(record()?, me),
        Task::Analyze => data::analyze(&upgrade.new)?,
        Task::FindWrites => {
            let old = upgrade.old.data().ok().filter(|data| data.join("PG_VERSION").exists());
            let old = old.ok_or_else(|| {
                format!("PostgreSQL {} no longer exists, so there is no way back", upgrade.old)
            })?;
            if record()?.is_reserved && may_have_writes(&old, &record()?.places.data, me)? {
                return Ok(format!("PostgreSQL {} has been started", upgrade.new));
            }
        }
        Task::Outdate => become_owner().and_then(|()| mark_outdated(&upgrade.old.data()?, me))?,
        Task::Release => reserve(false)?,
        Task::Remove => known.as_ref().map_or(Ok(()), remove)?,
        Task::Forget => remove_file(&Record::path(name))?,
    }
    Ok(String::new())
}

/// The newest major version whose server this host has.
pub(crate) fn newest_version() -> Option<u32> {
    let entries = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let servers = entries.filter(|entry| entry.path().join("bin/postgres").exists());
    servers.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).max()
}

impl Record {
    fn path(workload: &str) -> PathBuf {
        Path::new(RECORDS).join(format!("{workload}.json"))
    }

    pub(crate) fn read(workload: &str) -> Result<Option<Self>, String> {
        UPGRADE.read(&Self::path(workload)).map_err(|error| error.to_string())
    }

    fn write(&self) -> Result<(), String> {
        let path = Self::path(&self.upgrade.workload);
        let write = || {
            fs::create_dir_all(RECORDS)?;
            file::replace(&path, &UPGRADE.encode(self)?, Access::Umask, Survives::PowerFailure)
        };
        write().map_err(at(&path))
    }
}

fn check(Upgrade { old, new, has_backup, .. }: &Upgrade) -> Result<(), String> {
    let Cluster { version, name } = new;
    if !new.program_file("pg_upgrade").exists() {
        return Err(format!("PostgreSQL {version} is not installed. Run `apt install postgresql-{version}`"));
    }
    if *has_backup {
        BackupHere::can_save_version(*version)?;
    }
    if new.exists() {
        return Err(format!(
            "a PostgreSQL cluster {new} exists already. If you do not need its data, run `pg_dropcluster --stop {version} {name}`"
        ));
    }
    if new.config_folder().exists() {
        // `pg_dropcluster` leaves the files that it does not know.
        let folder = new.config_folder();
        return Err(format!("the folder {} is left from an earlier cluster. Remove it", folder.display()));
    }
    Places::of(old, new)?.check(old)
}

fn create(upgrade: Upgrade) -> Result<(), String> {
    let record = Record { places: Places::of(&upgrade.old, &upgrade.new)?, upgrade, is_reserved: false };
    record.write()?;
    let Record { upgrade: Upgrade { old, new, .. }, places, .. } = &record;
    places.make_parents(new)?;
    become_owner()?;
    data::initialise(&record, &places.data)?;
    configuration::copy(old, new, &places.data)
}

fn remove(record: &Record) -> Result<(), String> {
    let Upgrade { workload, new, .. } = &record.upgrade;
    if record.is_reserved {
        return Err(format!(
            "PostgreSQL {new} may be in use, so it stays. To return to the previous version, run `palisade copy upgrade back {workload}`"
        ));
    }
    await_end(new)?;
    record.places.clear(new)?;
    remove_folder(&new.config_folder())
}

/// The program that keeps a copy ends some time after the configuration has dropped its cluster. Until then, it may start the server.
/// Afterwards, this process has the rights of the data's owner.
fn await_end(cluster: &Cluster) -> Result<(), String> {
    let socket =
        keeper_socket(Path::new(SOCKET).parent().unwrap_or(Path::new("/")), "postgres", &cluster.to_string());
    // Its socket stays if it is killed, and its lock does not.
    let is_kept =
        || File::open(socket.with_added_extension("lock")).is_ok_and(|lock| lock.try_lock().is_err());
    let begun = Instant::now();
    while is_kept() || cluster.running().is_some() {
        if begun.elapsed() > END_TIMEOUT {
            return Err(format!(
                "PostgreSQL {cluster} has not stopped. Its log in /var/log/postgresql says why"
            ));
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    become_owner()?;
    // A killed server leaves this file. Debian's programs then ask the port, and take the server of the other version for this one.
    let pid_file = cluster.setting("external_pid_file").ok().filter(|file| !file.is_empty());
    pid_file.map_or(Ok(()), |file| remove_file(Path::new(&file)))
}

/// Root follows no link in the folders of PostgreSQL, which their owner can change.
fn become_owner() -> Result<(), String> {
    palisade_copies::become_user(OWNER)
}

fn remove_file(path: &Path) -> Result<(), String> {
    fs::remove_file(path).or_else(unless_missing).map_err(at(path))
}

fn remove_folder(path: &Path) -> Result<(), String> {
    fs::remove_dir_all(path).or_else(unless_missing).map_err(at(path))
}

fn unless_missing(error: std::io::Error) -> std::io::Result<()> {
    if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

fn at(path: &Path) -> impl Fn(std::io::Error) -> String {
    move |error| format!("{}: {error}", path.display())
}
