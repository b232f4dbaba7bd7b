//! Manages this host's replicas of workload data on behalf of the agent.
//!
//! Each replica has a *keeper*, which carries out the agent's orders and reports the replica's state. The
//! agent starts `palisade keep-copy` for each database or scripted replica, and a single `palisade keep-drbd`
//! for all DRBD resources. Keepers and their replicas keep running when the agent exits. Each kind of data
//! has a module that implements `ReplicaStore`.
//!
//! [`setup`] and [`upgrade`] contain the steps that each host performs for `palisade replica setup` and
//! `palisade replica upgrade`.

mod agent_link;
mod drbd;
mod files;
mod hung_disk;
mod keeper;
mod postgres;
mod replica_file;
mod scripted;
pub mod setup;
pub mod upgrade;

use std::io::Write as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::mpsc::channel;
use std::time::Duration;

use keeper::ReplicaStore;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{User, getpgrp, initgroups, setgid, setuid};
use palisade_client::replication::ReplicaKeeperCommand;
use palisade_config::part::CustomReplica;
use palisade_core::action::ReplicaOrder;
use palisade_os::destroy::{DatalessFile, OwnershipCheck as _};
use palisade_os::wait::{self, pause};
use palisade_postgres::SettingError as PostgresError;
use palisade_proto::HostId;
use replica_file::ReplicaFile;

/// The exit status of `status` for a replica that accepts no writes. The Linux Standard Base defines it as
/// "not running".
const EXIT_STOPPED: u8 = 3;

/// The delay before a crashed keeper is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long a keeper may take to stop PostgreSQL and exit.
const KEEPER_EXIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A subcommand of `palisade keep-copy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperAction {
    /// Start a supervisor in the background, and return.
    Start,
    /// Run a keeper as a child process, and restart it whenever it crashes.
    Supervise,
    /// Run the keeper itself.
    Keep,
    /// Stop all writes on this host.
    Stop,
    /// Exit with status 0 if the replica accepts writes on this host, and with 3 if it does not.
    Status,
}

/// Performs `action` on the replica with this kind and name. The agent reaches the keeper at `socket`.
///
/// # Errors
/// Fails if the replica cannot be found, or if the action fails.
pub fn run(action: KeeperAction, kind: &str, name: &str, socket: &Path) -> Result<ExitCode, String> {
    let mut store = match open_store(kind, name) {
        Ok(store) => store,
        Err(error) => {
            return match action {
                KeeperAction::Status if error.is_replica_stopped()? => Ok(ExitCode::from(EXIT_STOPPED)),
                KeeperAction::Stop if error.is_replica_stopped()? => Ok(ExitCode::SUCCESS),
                KeeperAction::Start
                | KeeperAction::Supervise
                | KeeperAction::Keep
                | KeeperAction::Stop
                | KeeperAction::Status => Err(error.into()),
            };
        }
    };

    let keeper_command = |subcommand| -> Result<Command, String> {
        let mut command = Command::new(command_line_program()?);
        command.args(["keep-copy", subcommand, kind, name]).arg(socket).stdin(Stdio::null()).current_dir("/");
        Ok(command)
    };

    match action {
        KeeperAction::Start => {
            keeper_command("supervise")?.process_group(0).spawn().map_err(|error| error.to_string())?;
            Ok(ExitCode::SUCCESS)
        }
        KeeperAction::Supervise => supervise(&mut keeper_command("keep")?, socket),
        KeeperAction::Keep => {
            let (events, receiver) = channel();
            let agent = agent_link::listen(socket, events)?;
            store.clean_up_previous_keeper(socket)?;
            if let Some(user) = store.user() {
                become_user(user)?;
            }
            keeper::keep_replica(store, "", &agent, &receiver);
            Ok(ExitCode::SUCCESS)
        }
        KeeperAction::Stop => store.demote().map(|()| ExitCode::SUCCESS),
        KeeperAction::Status => {
            Ok(if store.accepts_writes()? { ExitCode::SUCCESS } else { ExitCode::from(EXIT_STOPPED) })
        }
    }
}

/// Manages the DRBD resources that the agent requests at `socket`, until none is left. With `in_background`,
/// this starts a separate process for that, and returns at once.
///
/// # Errors
/// Fails if the socket cannot be created, or if the process cannot be started.
pub fn keep_drbd(socket: &Path, in_background: bool) -> Result<(), String> {
    if !in_background {
        return drbd::shared_process::keep_resources(socket);
    }
    let mut command = Command::new(command_line_program()?);
    command.arg("keep-drbd").arg(socket).stdin(Stdio::null()).current_dir("/").process_group(0);
    command.spawn().map(drop).map_err(|error| error.to_string())
}

/// Whether a keeper may be running for this database. A killed keeper leaves its socket behind, but releases
/// its lock.
fn has_keeper(cluster: &palisade_postgres::PgCluster) -> bool {
    match std::fs::File::open(keeper_socket(cluster).with_added_extension("lock")) {
        Ok(lock) => lock.try_lock().is_err(),
        // Callers wait until the keeper is gone, and a lock that cannot be opened does not prove that.
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

fn keeper_socket(cluster: &palisade_postgres::PgCluster) -> PathBuf {
    let folder = Path::new(palisade_client::AGENT_SOCKET).parent().unwrap_or(Path::new("/"));
    palisade_client::replication::keeper_socket(folder, "postgres", &cluster.to_string())
}

/// Orders the keepers of all databases to stop their standbys, and waits until they have exited. Call this
/// only while the agent is stopped, because it would restart them.
///
/// # Errors
/// Fails if a keeper cannot be reached, or does not exit in time.
pub fn stop_keepers() -> Result<(), String> {
    let order = serde_json::to_string(&ReplicaKeeperCommand::Order(ReplicaOrder::StopReplicating))
        .map_err(|error| error.to_string())?;
    for cluster in palisade_postgres::PgCluster::list()?.iter().filter(|cluster| has_keeper(cluster)) {
        let socket = keeper_socket(cluster);
        UnixStream::connect(&socket)
            .and_then(|mut keeper| writeln!(keeper, "{order}"))
            .map_err(files::with_path(&socket))?;
        if !wait::until_true(KEEPER_EXIT_TIMEOUT, keeper::POLL_INTERVAL, || !has_keeper(cluster)) {
            return Err(format!("the keeper process of PostgreSQL {cluster} has not exited"));
        }
    }
    Ok(())
}

/// Runs the keeper, and restarts it whenever it crashes. The replica keeps running in the meantime.
fn supervise(keeper: &mut Command, socket: &Path) -> Result<ExitCode, String> {
    let path = palisade_client::replication::supervisor_lock_file(socket);
    let lock = std::fs::File::create(&path).map_err(files::with_path(&path))?;
    // If the agent finds no keeper during a restart, it starts a second supervisor, which exits here.
    if lock.try_lock().is_err() {
        return Ok(ExitCode::SUCCESS);
    }

    loop {
        let status = keeper.status().map_err(|error| error.to_string())?;
        if status.success() {
            drop(DatalessFile.remove(socket));
            // Terminate the whole process group: this supervisor, and any child that is still copying data.
            return killpg(getpgrp(), Signal::SIGTERM)
                .map(|()| ExitCode::SUCCESS)
                .map_err(|error| error.to_string());
        }
        eprintln!("the replica's keeper process exited, and is being restarted: {status}");
        pause(RESTART_DELAY);
    }
}

/// Declares the data on this host to be the source from which all other replicas are made.
///
/// # Errors
/// Fails if the data cannot be found, is unsuitable, or cannot be marked.
pub fn declare_origin(kind: &str, name: &str, host: HostId) -> Result<(), String> {
    open_store(kind, name)?.declare_origin(host)
}

/// The state file of a scripted replica, saved before a backup is restored into its folder.
///
/// The file describes this host's current role in the replication, so the older version in a backup must
/// never replace it.
#[derive(Debug)]
pub struct SavedReplicaFile {
    folder: PathBuf,
    file: Option<ReplicaFile>,
}

impl SavedReplicaFile {
    /// Reads the state file in `folder`. The workload must be stopped.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or was written by a later release.
    pub fn read(folder: &Path) -> Result<Self, String> {
        Ok(Self { folder: folder.to_owned(), file: ReplicaFile::find(folder)? })
    }

    /// Writes the saved file back. If there was none, removes the one that came with the backup.
    ///
    /// # Errors
    /// Fails if the file cannot be written or removed.
    pub fn restore(&self) -> Result<(), String> {
        match &self.file {
            Some(file) => file.write(&self.folder),
            None => ReplicaFile::remove(&self.folder),
        }
    }
}

/// Runs DRBD's `fence-peer` handler, which waits until the resource may continue without its peer.
pub fn fence_peer(resource: &str) -> ExitCode {
    ExitCode::from(drbd::fence_peer(resource))
}

/// Checks whether DRBD is configured on this host so that this resource loses no acknowledged write.
///
/// # Errors
/// The message names the DRBD setting that has to change.
pub fn check_drbd(resource: &str) -> Result<(), String> {
    drbd::DrbdReplica::new(resource).check_config()
}

/// Returns a message for each folder or program that a scripted replica needs and this host lacks.
#[must_use]
pub fn check_scripted(replica: &CustomReplica) -> Vec<String> {
    scripted::missing_requirements(replica)
}

/// Why a [`ReplicaStore`] could not be opened.
enum OpenStoreError {
    Postgres(PostgresError),
    /// The kind or the name is not valid.
    Arguments(String),
}

impl OpenStoreError {
    /// Whether the replica is certain to accept no writes despite this error. A failure to read its settings
    /// does not prove that, because its server may still be running, and two primaries must never run at once
    /// (SAFE-1).
    fn is_replica_stopped(&self) -> Result<bool, String> {
        match self {
            Self::Postgres(PostgresError::NoSuchCluster(_)) => Ok(true),
            // A typo in the configuration of a host without a running server must not keep the workload from
            // running elsewhere.
            Self::Postgres(PostgresError::Unreadable { cluster, .. }) => Ok(!cluster.may_be_running()?),
            Self::Arguments(_) => Ok(false),
        }
    }
}

impl From<OpenStoreError> for String {
    fn from(error: OpenStoreError) -> Self {
        match error {
            OpenStoreError::Postgres(error) => error.into(),
            OpenStoreError::Arguments(message) => message,
        }
    }
}

fn open_store(kind: &str, name: &str) -> Result<Box<dyn ReplicaStore>, OpenStoreError> {
    match kind {
        "postgres" => {
            let cluster = name.parse().map_err(OpenStoreError::Arguments)?;
            Ok(Box::new(postgres::PostgresReplica::find(cluster).map_err(OpenStoreError::Postgres)?))
        }
        "copy" => {
            Ok(Box::new(scripted::ScriptedReplica::from_json(name).map_err(OpenStoreError::Arguments)?))
        }
        "drbd" => Ok(Box::new(drbd::DrbdReplica::new(name))),
        _ => Err(OpenStoreError::Arguments(format!("{kind} is not a kind of data that Palisade replicates"))),
    }
}

/// Permanently drops root privileges, and continues as the user `name`.
///
/// # Errors
/// Fails if the user does not exist, or if the process may not change its user.
pub fn become_user(name: &str) -> Result<(), String> {
    let user =
        User::from_name(name).ok().flatten().ok_or_else(|| format!("the user {name} does not exist"))?;
    let c_name = std::ffi::CString::new(name).map_err(|error| error.to_string())?;
    let switch_user = || {
        initgroups(&c_name, user.gid)?;
        setgid(user.gid)?;
        setuid(user.uid)
    };
    switch_user().map_err(|error| format!("cannot become the user {name}: {error}"))
}

/// Returns the path of the `palisade` command. Keepers are always started through it, because it accepts
/// their arguments in every release, even after a downgrade.
fn command_line_program() -> Result<PathBuf, String> {
    let current_program =
        std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    Ok(current_program.with_file_name("palisade"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_cluster_counts_as_stopped_but_invalid_arguments_are_errors() {
        let status = |kind, name| run(KeeperAction::Status, kind, name, Path::new("/nonexistent"));
        assert_eq!(status("postgres", "1/missing"), Ok(ExitCode::from(EXIT_STOPPED)));
        assert!(status("copy", "{").is_err() && status("unknown", "").is_err());
    }
}
