//! The PostgreSQL cluster on this host: its folders, its processes, and how to signal them.
//!
//! Starting and stopping are in `start.rs` and `stop.rs`. Several methods distinguish "not running" from
//! "unknown", because Palisade must never run two primaries at once (SAFE-1).

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::replication::REPLICA_FILE;
use palisade_os::destroy::OwnershipCheck as _;
use palisade_os::file;
use palisade_postgres::files::{GeneratedFiles, ServerMarkerFiles};
use palisade_postgres::{ControlState, PgCluster, PostmasterState, RunningServer, SettingError};
use palisade_proto::HostId;
use palisade_proto::replication::SyncSet;

use super::settings::DesiredSettings;
use crate::files::{sync_folder, with_path};
use crate::hung_disk::{self, HungDisk};

/// The database role with which the replicas log in to each other.
pub(crate) const REPLICATION_ROLE: &str = palisade_postgres::REPLICATION_ROLE;
/// The port that is assumed while the configuration cannot be read.
const DEFAULT_PORT: u16 = 5432;

/// A PostgreSQL cluster on this host, in Debian's layout.
#[derive(Clone, Debug)]
pub(crate) struct LocalServer {
    pub(crate) cluster: PgCluster,
    pub(crate) version: String,
    pub(crate) name: String,
    /// The port of the last start, which is the same on every host.
    pub(crate) port: u16,
    pub(crate) data_folder: PathBuf,
    pub(crate) config_folder: PathBuf,
    /// The desired `wal_keep_size` in MiB. Zero until this process has chosen a value, in which case the
    /// settings file has the current one.
    pub(super) kept_wal_mib: Arc<AtomicU64>,
    pub(super) desired_settings: Arc<Mutex<DesiredSettings>>,
    /// When the primary last refused a connection from this replica.
    pub(super) connection_refused_at: Arc<Mutex<Option<Instant>>>,
}

/// Returns the name under which the standby on `host` connects to the primary.
pub(crate) fn standby_name(host: HostId) -> String {
    format!("{REPLICATION_ROLE}_{}", host.number())
}

impl LocalServer {
    /// Looks up the data directory and the port of a cluster such as `15/main`.
    pub(crate) fn find(cluster: PgCluster) -> Result<Self, SettingError> {
        let (data, port) = find_data_and_port(&cluster)?;
        Ok(Self {
            version: cluster.version.to_string(),
            name: cluster.name.clone(),
            config_folder: cluster.config_folder(),
            port,
            data_folder: data,
            cluster,
            kept_wal_mib: Arc::default(),
            desired_settings: Arc::default(),
            connection_refused_at: Arc::default(),
        })
    }

    /// Reads the port from the configuration files, as the next start will. Returns whether it has changed.
    pub(super) fn refresh_port(&mut self) -> bool {
        let Some(port) = configured_port(&self.cluster) else { return false };
        let has_changed = port != self.port;
        self.port = port;
        has_changed
    }

    /// Returns a command for one of the programs of this PostgreSQL version, set up to print messages in
    /// English.
    pub(crate) fn program(&self, name: &str) -> Command {
        let mut program = Command::new(self.cluster.program_path(name));
        program.env_remove("LC_ALL").env_remove("LANGUAGE").env("LC_MESSAGES", "C");
        program
    }

    /// Whether there is any data. A failed reading counts as "no", so no start, stop or deletion may depend
    /// on this.
    pub(crate) fn has_data(&self) -> bool {
        self.data_folder.join("PG_VERSION").exists()
    }

    pub(crate) fn running_server(&self) -> Option<RunningServer> {
        RunningServer::from_data_dir(&self.data_folder)
    }

    /// Finds out whether a server runs. An error means that this is unknown.
    pub(crate) fn postmaster(&self) -> Result<PostmasterState, String> {
        PostmasterState::find(&self.data_folder)
            .map_err(|error| format!("cannot tell whether PostgreSQL {} is running: {error}", self.cluster))
    }

    /// Returns the process ID in `postmaster.pid`, if that server is running. Only
    /// [`LocalServer::postmaster`] can prove that no server runs.
    pub(crate) fn pid(&self) -> Option<Pid> {
        self.running_server().map(|running| running.pid)
    }

    /// Appends the last error from PostgreSQL's log, if there is one, to `state`.
    pub(super) fn with_last_error(&self, state: &str) -> String {
        self.cluster
            .last_error(&self.data_folder)
            .map_or_else(|| state.to_owned(), |error| format!("{state}: {error}"))
    }

    /// Removes one of Palisade's files from the configuration folder.
    pub(super) fn remove_generated_file(&self, name: &str) -> Result<(), String> {
        let path = self.config_folder.join(name);
        GeneratedFiles(&self.config_folder).remove(&path).map_err(with_path(&path))
    }

    /// Ends the processes that would prevent a start: the children of a killed server, or a server that has
    /// lost its `postmaster.pid`.
    pub(crate) fn clean_up_orphans(&self) -> Result<(), String> {
        match self.postmaster()? {
            PostmasterState::Running(_) => return Ok(()),
            PostmasterState::WithoutPidFile(_) => self.stop()?,
            PostmasterState::Absent => self.kill(),
        }
        if self.pid().is_none() && self.data_folder.join("postmaster.pid").exists() {
            // Another process may have reused the PID in these files, and PostgreSQL or `pg_ctlcluster` would
            // mistake it for a running server.
            if let Ok(pid_file) = self.cluster.read_setting("external_pid_file") {
                drop(ServerMarkerFiles.remove(pid_file.as_ref()));
            }
            drop(ServerMarkerFiles.remove(&self.data_folder.join("postmaster.pid")));
        }
        Ok(())
    }

    /// Kills the server with all its processes.
    pub(crate) fn kill(&self) {
        for pid in RunningServer::processes(&self.data_folder) {
            // The process may already have exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
    }

    /// Kills a hung server, and returns its disk if that has stopped responding. The disk is tested only if
    /// `sync_set` (the stored list of complete replicas) is known, because the report about a hung disk
    /// includes it. A hung disk is returned only if the postmaster has exited, because until then Palisade's
    /// agent considers the server to be running.
    pub(super) fn kill_hung(&self, sync_set: Option<SyncSet>) -> Option<HungDisk> {
        self.kill();
        let mut disk = self.detect_hung_disk(sync_set?, hung_disk::WRITE_TIMEOUT);
        if disk.is_some() && self.pid().is_some() {
            disk = None;
        }
        // The server may have started another process while the first signals were being sent.
        self.kill();
        disk
    }

    /// Tests the disks that hold the data and the WAL. Returns `None` if both complete a write within
    /// `timeout`.
    pub(super) fn detect_hung_disk(&self, sync_set: SyncSet, timeout: Duration) -> Option<HungDisk> {
        HungDisk::detect(vec![self.data_folder.clone(), self.data_folder.join("pg_wal")], sync_set, timeout)
    }

    /// Makes a running server reload its configuration.
    pub(crate) fn reload(&self) -> Result<(), String> {
        let Some(pid) = self.postmaster()?.pid() else { return Ok(()) };
        kill(pid, Signal::SIGHUP).map_err(|error| format!("cannot reload PostgreSQL: {error}"))
    }

    /// Whether a server is running that accepts writes, or is about to.
    ///
    /// SAFE-1: an error means that this is unknown, and must not be treated as "no".
    pub(crate) fn accepts_writes(&self) -> Result<bool, String> {
        let Some(pid) = self.postmaster()?.pid() else { return Ok(false) };
        // PostgreSQL removes this file when a promotion begins.
        if file::exists(&self.standby_signal_path())? {
            return Ok(false);
        }
        if !file::exists(&self.data_folder.join("PG_VERSION"))? {
            return Err(format!(
                "PostgreSQL {} is running as process {pid}, but its data is no longer in {}. Put the data back, or stop that process",
                self.cluster,
                self.data_folder.display()
            ));
        }
        Ok(true)
    }

    /// Returns the state in the control file, if that can be read.
    pub(super) fn control_state(&self) -> Option<ControlState> {
        self.cluster.read_control_data(&self.data_folder).ok().map(|control| control.state)
    }

    pub(super) fn standby_signal_path(&self) -> PathBuf {
        self.data_folder.join("standby.signal")
    }

    /// Creates `standby.signal`, so that the server starts as a standby even if it is started by hand.
    pub(super) fn make_standby(&self) -> Result<(), String> {
        let path = self.standby_signal_path();
        let create = || {
            let file = File::create_new(&path)?;
            let owner = fs::metadata(&self.data_folder)?;
            // `palisade keep-copy stop` runs as root, but the file has to belong to PostgreSQL's user.
            fchown(&file, Some(owner.uid()), Some(owner.gid()))?;
            file.sync_all()
        };
        if !path.exists() {
            create().map_err(with_path(&path))?;
        }
        sync_folder(&self.data_folder)
    }
}

fn find_data_and_port(cluster: &PgCluster) -> Result<(PathBuf, u16), SettingError> {
    if let Some(running) = cluster.running_server() {
        return Ok((running.data_dir, running.port));
    }

    // SAFE-1: a server may be running without its `postmaster.pid`, and its configuration may have been
    // changed or deleted since its start.
    let data_in_use = cluster.running_data_dir();
    if let Some(data) = data_in_use
        .map_err(|error| SettingError::Unreadable { cluster: cluster.clone(), reason: error.into() })?
    {
        return Ok((data, configured_port(cluster).unwrap_or(DEFAULT_PORT)));
    }

    let default_data = cluster.default_data_dir();
    match cluster.read_setting("data_directory") {
        Ok(data) => Ok((data.into(), configured_port(cluster).unwrap_or_default())),
        // Fall back to the defaults if the configuration is broken, so that Palisade can run and report the
        // error.
        Err(_) if cluster.exists() && default_data.join(REPLICA_FILE).exists() => {
            Ok((default_data, DEFAULT_PORT))
        }
        Err(error) => Err(error),
    }
}

fn configured_port(cluster: &PgCluster) -> Option<u16> {
    cluster.read_setting("port").ok()?.parse().ok()
}
