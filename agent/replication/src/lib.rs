//! Keeps this host's copy of a workload's data, as the agent orders it. The agent starts this program by `palisade keep-copy` for each
//! database, and by `palisade keep-drbd` for all DRBD resources together. Each kind of data has a module of its own that implements
//! `ReplicaStore`. The program and the data go on when the agent ends.
//!
//! `setup` and `upgrade` have the work of each host for `palisade copy setup` and `palisade copy upgrade`.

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

/// The exit status of `status` for data that accepts no writes on this host (Linux Standard Base).
const STOPPED: u8 = 3;

/// The pause before a keeper that has ended starts again.
const RESTART: Duration = Duration::from_secs(1);
/// The time in which PostgreSQL has to stop.
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// What to do with a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeeperAction {
    /// Leave a process behind that keeps the copy.
    Start,
    /// Be that process.
    Supervise,
    /// Be its child, which does the work.
    Keep,
    /// End all writes on this host.
    Stop,
    /// End with status 0 if the data accepts writes on this host, and with 3 if not.
    Status,
}

/// Does what the agent asks for the data with this kind and name. `socket` is where the agent reaches the keeper.
///
/// # Errors
/// A text for people.
pub fn run(verb: KeeperAction, kind: &str, name: &str, socket: &Path) -> Result<ExitCode, String> {
    let mut store = match find(kind, name) {
        Ok(store) => store,
        Err(missing) => {
            return match verb {
                KeeperAction::Status if missing.is_stopped()? => Ok(ExitCode::from(STOPPED)),
                KeeperAction::Stop if missing.is_stopped()? => Ok(ExitCode::SUCCESS),
                KeeperAction::Start
                | KeeperAction::Supervise
                | KeeperAction::Keep
                | KeeperAction::Stop
                | KeeperAction::Status => Err(missing.into()),
            };
        }
    };
    let again = |verb| -> Result<Command, String> {
        let mut command = Command::new(command_line_program()?);
        command.args(["keep-copy", verb, kind, name]).arg(socket).stdin(Stdio::null()).current_dir("/");
        Ok(command)
    };
    match verb {
        KeeperAction::Start => {
            again("supervise")?.process_group(0).spawn().map_err(|error| error.to_string())?;
            Ok(ExitCode::SUCCESS)
        }
        KeeperAction::Supervise => supervise(&mut again("keep")?, socket),
        KeeperAction::Keep => {
            let (events, received) = channel();
            let agent = agent_link::listen(socket, events)?;
            store.clean_up_previous_keeper(socket)?;
            if let Some(user) = store.user() {
                become_user(user)?;
            }
            keeper::keep_replica(store, "", &agent, &received);
            Ok(ExitCode::SUCCESS)
        }
        KeeperAction::Stop => store.demote().map(|()| ExitCode::SUCCESS),
        KeeperAction::Status => {
            Ok(if store.accepts_writes()? { ExitCode::SUCCESS } else { ExitCode::from(STOPPED) })
        }
    }
}

/// Keeps all DRBD resources for which the agent asks at this socket, and ends with the last one. `in_background`: leaves a process behind that
/// does so.
///
/// # Errors
/// A text for people.
pub fn keep_drbd(socket: &Path, in_background: bool) -> Result<(), String> {
    if !in_background {
        return drbd::shared_process::keep_resources(socket);
    }
    let mut command = Command::new(command_line_program()?);
    command.arg("keep-drbd").arg(socket).stdin(Stdio::null()).current_dir("/").process_group(0);
    command.spawn().map(drop).map_err(|error| error.to_string())
}

/// Whether a keeper may be running for this database. A killed keeper leaves its socket behind, but releases its lock.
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

/// Has the keepers of all databases stop their standbys and end. Only while no agent runs, which would start them again.
///
/// # Errors
/// A text for people.
pub fn stop_keepers() -> Result<(), String> {
    let order = serde_json::to_string(&ReplicaKeeperCommand::Order(ReplicaOrder::StopReplicating))
        .map_err(|error| error.to_string())?;
    for cluster in palisade_postgres::PgCluster::list()?.iter().filter(|cluster| has_keeper(cluster)) {
        let socket = keeper_socket(cluster);
        UnixStream::connect(&socket)
            .and_then(|mut keeper| writeln!(keeper, "{order}"))
            .map_err(files::with_path(&socket))?;
        if !wait::until_true(END_TIMEOUT, keeper::POLL_INTERVAL, || !has_keeper(cluster)) {
            return Err(format!("the keeper of PostgreSQL {cluster} has not ended"));
        }
    }
    Ok(())
}

/// Starts the keeper again whenever it has crashed. The data goes on meanwhile.
fn supervise(keeper: &mut Command, socket: &Path) -> Result<ExitCode, String> {
    let path = palisade_client::replication::supervisor_lock_file(socket);
    let lock = std::fs::File::create(&path).map_err(files::with_path(&path))?;
    // The agent starts another one if it finds no keeper in such a moment.
    if lock.try_lock().is_err() {
        return Ok(ExitCode::SUCCESS);
    }
    loop {
        let ended = keeper.status().map_err(|error| error.to_string())?;
        if ended.success() {
            drop(DatalessFile.remove(socket));
            // A program that still copies data ends, too, and so does this process.
            return killpg(getpgrp(), Signal::SIGTERM)
                .map(|()| ExitCode::SUCCESS)
                .map_err(|error| error.to_string());
        }
        eprintln!("the keeper of the replica has ended and starts again: {ended}");
        pause(RESTART);
    }
}

/// Declares the data on this host as the origin of all copies.
///
/// # Errors
/// A text for people.
pub fn declare_origin(kind: &str, name: &str, host: HostId) -> Result<(), String> {
    find(kind, name)?.declare_origin(host)
}

/// Palisade's file in the folder of a `copy`, as it was before a restore. The file describes this host's part in the replication, so the
/// one in a backup must never take its place.
#[derive(Debug)]
pub struct SavedReplicaFile {
    folder: PathBuf,
    file: Option<ReplicaFile>,
}

impl SavedReplicaFile {
    /// Reads the file of the stopped workload.
    ///
    /// # Errors
    /// A text for people.
    pub fn read(folder: &Path) -> Result<Self, String> {
        Ok(Self { folder: folder.to_owned(), file: ReplicaFile::find(folder)? })
    }

    /// Writes it into the restored folder, or removes the restored file if there was none before.
    ///
    /// # Errors
    /// A text for people.
    pub fn restore(&self) -> Result<(), String> {
        match &self.file {
            Some(file) => file.write(&self.folder),
            None => ReplicaFile::remove(&self.folder),
        }
    }
}

/// The handler `fence-peer` of DRBD: waits until this DRBD resource may go on without the other host.
#[must_use]
pub fn fence_peer(resource: &str) -> ExitCode {
    ExitCode::from(drbd::fence_peer(resource))
}

/// Checks whether DRBD is configured on this host so that this resource loses no acknowledged write.
///
/// # Errors
/// The setting of DRBD that has to change, for people.
pub fn check_drbd(resource: &str) -> Result<(), String> {
    drbd::DrbdReplica::new(resource).check_config()
}

/// What is missing on this host of an administrator's own programs, for people.
#[must_use]
pub fn check_scripted(copy: &CustomReplica) -> Vec<String> {
    scripted::missing_requirements(copy)
}

/// Why the data cannot be kept.
enum NoStore {
    Postgres(PostgresError),
    /// The kind or the name is not valid.
    Arguments(String),
}

impl NoStore {
    /// SAFE-1: a failed reading does not prove that the data accepts no writes.
    fn is_stopped(&self) -> Result<bool, String> {
        match self {
            Self::Postgres(PostgresError::NoSuchCluster(_)) => Ok(true),
            // A typing error on a host without a server must not keep the workload from running elsewhere.
            Self::Postgres(PostgresError::Unreadable { cluster, .. }) => Ok(!cluster.may_be_running()?),
            Self::Arguments(_) => Ok(false),
        }
    }
}

impl From<NoStore> for String {
    fn from(missing: NoStore) -> Self {
        match missing {
            NoStore::Postgres(error) => error.into(),
            NoStore::Arguments(why) => why,
        }
    }
}

fn find(kind: &str, name: &str) -> Result<Box<dyn ReplicaStore>, NoStore> {
    match kind {
        "postgres" => {
            let cluster = name.parse().map_err(NoStore::Arguments)?;
            Ok(Box::new(postgres::PostgresReplica::find(cluster).map_err(NoStore::Postgres)?))
        }
        "copy" => Ok(Box::new(scripted::ScriptedReplica::from_json(name).map_err(NoStore::Arguments)?)),
        "drbd" => Ok(Box::new(drbd::DrbdReplica::new(name))),
        _ => Err(NoStore::Arguments(format!("{kind} is not a kind of data that Palisade replicates"))),
    }
}

/// Gives up the rights of root for good.
///
/// # Errors
/// A text for people.
pub fn become_user(name: &str) -> Result<(), String> {
    let user =
        User::from_name(name).ok().flatten().ok_or_else(|| format!("the user {name} does not exist"))?;
    let with_nul = std::ffi::CString::new(name).map_err(|error| error.to_string())?;
    let become_it = || {
        initgroups(&with_nul, user.gid)?;
        setgid(user.gid)?;
        setuid(user.uid)
    };
    become_it().map_err(|error| format!("cannot become the user {name}: {error}"))
}

/// Keepers always start through the command line, because it accepts their arguments in every release, also after a downgrade.
fn command_line_program() -> Result<PathBuf, String> {
    let own = std::env::current_exe().map_err(|error| format!("cannot find this program: {error}"))?;
    Ok(own.with_file_name("palisade"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_cluster_is_stopped_and_a_failure_is_not() {
        let status = |kind, name| run(KeeperAction::Status, kind, name, Path::new("/nonexistent"));
        assert_eq!(status("postgres", "1/missing"), Ok(ExitCode::from(STOPPED)));
        assert!(status("copy", "{").is_err() && status("unknown", "").is_err());
    }
}
