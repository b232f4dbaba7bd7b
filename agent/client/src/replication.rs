//! The messages between the agent and the program that keeps a copy of a workload's data: one JSON text on each line.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_config::PartKind;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_core::status::{DatabaseServerStatus, ReplicaStatus};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// A message of the agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReplicaKeeperCommand {
    /// The first message of a connection, and again after each change of the configuration.
    Configure(ReplicaSettings),
    /// An order of the engine.
    Order(ReplicaOrder),
    /// Accept writes from now on. The answer is a [`ReplicaKeeperMessage::CommandDone`] with this number.
    Promote(u64),
    /// Accept no more writes. The answer is a [`ReplicaKeeperMessage::CommandDone`] with this number.
    Demote(u64),
    /// The answer to [`ReplicaKeeperMessage::AskOthers`].
    #[serde(rename = "Others")]
    OtherReplicas(Vec<ReplicaStatus>),
}

/// The other hosts, and how to log in there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSettings {
    /// This host.
    #[serde(rename = "me")]
    pub local_host: HostId,
    /// The hosts with a copy, by their names and by the addresses at which the copies reach each other.
    pub hosts: BTreeMap<HostId, ReplicaHost>,
    /// What [`data_locator`] says now. The program got the earlier text at its start.
    #[serde(default)]
    #[serde(rename = "data")]
    pub data_locator: String,
    /// The password by which the copies log in to each other. It follows from the key of the cluster, so all hosts have the same one.
    pub password: String,
    /// Whether a standby reports how old its data are, because a setting such as `max_loss` or `target.loss` depends on it.
    #[serde(default)]
    #[serde(rename = "reports_age")]
    pub reports_data_age: bool,
    /// The backup into whose repository PostgreSQL archives its log.
    #[serde(default)]
    #[serde(rename = "archive")]
    pub wal_archive_backup: Option<String>,
    /// The `machine` of this host, which the repository must know before it takes the log.
    #[serde(default)]
    pub machine: Option<String>,
    /// Whether writes wait whenever no other host can store them.
    #[serde(default)]
    #[serde(rename = "is_strict")]
    pub is_synchronous_strict: bool,
    /// Whether the agent knows [`ReplicaKeeperMessage::AskOthers`]. One before 0.4.0 would close the connection.
    #[serde(default)]
    #[serde(rename = "asks_others")]
    pub supports_ask_others: bool,
    /// How long a primary may write nothing before it is killed. Absent before 0.4.0.
    #[serde(default)]
    pub hang_timeout_ms: Option<u64>,
}

/// The file beside the data that says what the copy is worth.
pub const REPLICA_FILE: &str = "palisade-copy.json";

/// By this text, the program that keeps a copy finds the data of a part: a name, or all settings of a part of kind `copy`.
#[must_use]
pub fn data_locator(kind: &PartKind) -> String {
    let PartKind::CustomReplica(copy) = kind else { return kind.instance_name() };
    // Such settings consist of texts and numbers, which can always be written. systemd would take `${NAME}` for a variable.
    serde_json::to_string(copy).unwrap_or_default().replace('$', "\\u0024")
}

/// Where the agent reaches the program that keeps the data with this kind and name.
#[must_use]
pub fn keeper_socket(run_dir: &Path, kind: &str, name: &str) -> PathBuf {
    // Two folders such as /a/b and /a-b never share a socket.
    let name = name.replace('%', "%25").replace('/', "%2F");
    run_dir.join(format!("copy-{kind}-{name}.sock"))
}

/// The supervisor of the program at this socket holds a lock on this file for as long as it runs.
#[must_use]
pub fn supervisor_lock_file(keeper_socket: &Path) -> PathBuf {
    keeper_socket.with_added_extension("lock")
}

/// This file exists while the standby that is kept at this socket is open for a guest that arrives.
#[must_use]
pub fn open_marker_file(keeper_socket: &Path) -> PathBuf {
    keeper_socket.with_extension("open")
}

/// This file has the numbers of the devices of the DRBD resource that is kept at this socket, one on each line.
#[must_use]
pub fn drbd_minors_file(keeper_socket: &Path) -> PathBuf {
    keeper_socket.with_extension("minors")
}

/// Asks the program that keeps all DRBD resources of a host for one more.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeepResourceRequest {
    /// Its name in DRBD's configuration.
    pub name: String,
    /// Where the agent then gives its orders for this resource.
    pub socket: PathBuf,
}

/// A host with a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaHost {
    /// Its name in the configuration.
    pub name: String,
    /// Its address on the first link.
    pub address: IpAddr,
}

/// A message of the program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReplicaKeeperMessage {
    /// For the engine.
    Report(ReplicaReport),
    /// The program begins to carry out the command with this number. A program that hangs does not.
    #[serde(rename = "Begun")]
    CommandStarted(u64),
    /// The result of the command with this number.
    #[serde(rename = "Done")]
    CommandDone(u64, Result<(), String>),
    /// The data accepts no more writes, although the agent has not ordered it.
    #[serde(rename = "Ended")]
    StoppedUnexpectedly,
    /// For people, whenever it has changed.
    Details(Box<ReplicaDetails>),
    /// Ask each other host that is reachable about its copy. The program itself may not use the local API.
    AskOthers,
}

/// The program sends [`ReplicaKeeperMessage::CommandStarted`] with this number when an agent connects, and then regularly. An agent of an earlier release
/// ignores it.
pub const KEEPALIVE_COMMAND_NUMBER: u64 = u64::MAX;
/// The time between two signs of life.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// What people want to know about a host's copy. No takeover is decided by it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDetails {
    /// What the program does with the copy now, such as `follows b` or `copies all data from b`.
    #[serde(rename = "does")]
    pub activity: String,
    /// Why a person is needed, with the way out.
    pub problem: Option<String>,
    /// On the primary: how many bytes each standby is behind. A standby without a connection is missing.
    #[serde(rename = "behind")]
    pub bytes_behind_by_host: BTreeMap<HostId, u64>,
    /// On a standby: until when it has all writes, in ms since 1970.
    pub newest_write_ms: Option<u64>,
    /// Folders with data that only this host had, and that no copy has now.
    #[serde(rename = "kept_aside")]
    pub set_aside_folders: Vec<String>,
    /// On a standby: how many bytes it has received, and not applied yet.
    #[serde(default)]
    pub replay_behind_bytes: Option<u64>,
    /// On a standby: how long a takeover would take at most, from the loss of the primary's host.
    #[serde(default)]
    #[serde(rename = "takeover_ms")]
    pub max_takeover_ms: Option<u64>,
    /// On a standby: why a takeover would fail now, even if the copy has all data.
    #[serde(default)]
    #[serde(rename = "cannot_take_over")]
    pub takeover_obstacle: Option<String>,
    /// What takes effect only with a restart, such as a setting or a new program.
    #[serde(default)]
    pub restart_pending: Vec<String>,
    /// What an operator should know, and what is not a fault.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The newest reading of the database server.
    #[serde(default)]
    pub server: Option<DatabaseServerStatus>,
    /// The program's version of Palisade. Absent before 0.4.0.
    #[serde(default)]
    pub version: Option<String>,
    /// The program's process id, which the agent learns from the socket.
    #[serde(skip)]
    pub pid: Option<i32>,
}
