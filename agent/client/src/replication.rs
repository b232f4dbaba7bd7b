//! The protocol between the agent and a *keeper*, the process that manages this host's replica of a
//! workload's data.
//!
//! Each message is one line of JSON on a Unix socket. A keeper outlives the agent, so the two may come from
//! different releases.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use palisade_config::PartKind;
use palisade_core::action::{ReplicaOrder, ReplicaReport};
use palisade_core::status::{DatabaseServerStatus, ReplicaStatus};
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// A message from the agent to the keeper.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReplicaKeeperCommand {
    /// The settings. Sent first on each connection, and again after each change of the configuration.
    Configure(ReplicaSettings),
    /// An instruction from the agent's engine.
    Order(ReplicaOrder),
    /// Accept writes from now on. The answer is a [`ReplicaKeeperMessage::CommandDone`] with this number.
    Promote(u64),
    /// Stop accepting writes. The answer is a [`ReplicaKeeperMessage::CommandDone`] with this number.
    Demote(u64),
    /// The answer to [`ReplicaKeeperMessage::AskOthers`].
    #[serde(rename = "Others")]
    OtherReplicas(Vec<ReplicaStatus>),
}

/// The keeper's settings, including the other hosts and how to log in to them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSettings {
    /// This host.
    #[serde(rename = "me")]
    pub local_host: HostId,
    /// The hosts that have a replica.
    pub hosts: BTreeMap<HostId, ReplicaHost>,
    /// The current result of [`data_locator`], which may differ from the one that the keeper was started
    /// with.
    #[serde(default)]
    #[serde(rename = "data")]
    pub data_locator: String,
    /// The password with which the replicas log in to each other. All hosts derive the same one from the
    /// cluster's key.
    pub password: String,
    /// Whether a standby reports how old its data is, because a setting such as `max_loss` or `target.loss`
    /// depends on it.
    #[serde(default)]
    #[serde(rename = "reports_age")]
    pub reports_data_age: bool,
    /// The name of the backup whose repository receives PostgreSQL's write-ahead log (WAL).
    #[serde(default)]
    #[serde(rename = "archive")]
    pub wal_archive_backup: Option<String>,
    /// This host's `machine` setting, which identifies its hardware. The backup repository accepts WAL only
    /// from machines that it knows.
    #[serde(default)]
    pub machine: Option<String>,
    /// Whether the primary blocks writes while no standby is available to store them.
    #[serde(default)]
    #[serde(rename = "is_strict")]
    pub is_synchronous_strict: bool,
    /// Whether the agent understands [`ReplicaKeeperMessage::AskOthers`]. An agent before 0.4.0 would close
    /// the connection.
    #[serde(default)]
    #[serde(rename = "asks_others")]
    pub supports_ask_others: bool,
    /// How long a primary may be unable to write before it is killed. Absent before 0.4.0.
    #[serde(default)]
    pub hang_timeout_ms: Option<u64>,
}

/// The name of the file, next to the data, that records how current and complete the replica is.
pub const REPLICA_FILE: &str = "palisade-copy.json";

/// Returns the text by which a keeper finds the data of a workload's part. That is the part's name, or for a
/// custom replica, all of its settings as JSON.
#[must_use]
pub fn data_locator(kind: &PartKind) -> String {
    let PartKind::CustomReplica(replica) = kind else { return kind.instance_name() };
    // Serialising strings and numbers cannot fail. `$` is escaped because systemd would expand `${NAME}`.
    serde_json::to_string(replica).unwrap_or_default().replace('$', "\\u0024")
}

/// Returns the socket of the keeper for the data with this kind and name.
#[must_use]
pub fn keeper_socket(run_dir: &Path, kind: &str, name: &str) -> PathBuf {
    // Percent-encoding is reversible, so folders such as /a/b and /a-b never share a socket.
    let name = name.replace('%', "%25").replace('/', "%2F");
    run_dir.join(format!("copy-{kind}-{name}.sock"))
}

/// Returns the file that the keeper's supervisor keeps locked for as long as it runs.
#[must_use]
pub fn supervisor_lock_file(keeper_socket: &Path) -> PathBuf {
    keeper_socket.with_added_extension("lock")
}

/// Returns the file that exists while a standby is writable for a virtual machine that is migrating to this
/// host.
#[must_use]
pub fn open_marker_file(keeper_socket: &Path) -> PathBuf {
    keeper_socket.with_extension("open")
}

/// Returns the file that lists the minor device numbers of the keeper's DRBD resource, one per line.
#[must_use]
pub fn drbd_minors_file(keeper_socket: &Path) -> PathBuf {
    keeper_socket.with_extension("minors")
}

/// Asks the host's DRBD keeper, which manages all DRBD resources, to manage one more.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeepResourceRequest {
    /// The name of the resource in DRBD's configuration.
    pub name: String,
    /// The socket on which the agent will send its commands for this resource.
    pub socket: PathBuf,
}

/// A host that has a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaHost {
    /// The host's name in the configuration.
    pub name: String,
    /// The host's address on the first link, at which the other replicas reach it.
    pub address: IpAddr,
}

/// A message from the keeper to the agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ReplicaKeeperMessage {
    /// The state of the replica, for the agent's engine.
    Report(ReplicaReport),
    /// The keeper has begun to execute the command with this number. This tells the agent that the keeper is
    /// responsive.
    #[serde(rename = "Begun")]
    CommandStarted(u64),
    /// The result of the command with this number.
    #[serde(rename = "Done")]
    CommandDone(u64, Result<(), String>),
    /// The replica has stopped accepting writes, although the agent has not ordered that.
    #[serde(rename = "Ended")]
    StoppedUnexpectedly,
    /// Details for display, sent whenever they change.
    Details(Box<ReplicaDetails>),
    /// Asks the agent for the state of the replicas on all other reachable hosts. The keeper itself may not
    /// use the local API.
    AskOthers,
}

/// The command number that marks a [`ReplicaKeeperMessage::CommandStarted`] as a keepalive. The keeper sends
/// one when an agent connects, and periodically afterwards. Agents of earlier releases ignore it.
pub const KEEPALIVE_COMMAND_NUMBER: u64 = u64::MAX;
/// The time between two keepalives.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Details of a host's replica, for display. No takeover decision depends on them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaDetails {
    /// What the keeper is doing now, such as `follows b` or `copies all data from b`.
    #[serde(rename = "does")]
    pub activity: String,
    /// A problem that needs an operator, and how to fix it.
    pub problem: Option<String>,
    /// On the primary: how many bytes each standby is behind. A disconnected standby has no entry.
    #[serde(rename = "behind")]
    pub bytes_behind_by_host: BTreeMap<HostId, u64>,
    /// On a standby: the time up to which it has all writes, in milliseconds since the Unix epoch.
    pub newest_write_ms: Option<u64>,
    /// The folders in which the keeper has preserved data that only this host had. That data is no longer in
    /// any replica.
    #[serde(rename = "kept_aside")]
    pub set_aside_folders: Vec<String>,
    /// On a standby: how many bytes it has received, and not applied yet.
    #[serde(default)]
    pub replay_behind_bytes: Option<u64>,
    /// On a standby: how long a takeover would take at most, from the loss of the primary's host.
    #[serde(default)]
    #[serde(rename = "takeover_ms")]
    pub max_takeover_ms: Option<u64>,
    /// On a standby: why a takeover would fail now, even if the replica has all data.
    #[serde(default)]
    #[serde(rename = "cannot_take_over")]
    pub takeover_obstacle: Option<String>,
    /// The changes that take effect only after a restart, such as a setting or an upgraded program.
    #[serde(default)]
    pub restart_pending: Vec<String>,
    /// Information for the operator that does not indicate a fault.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The newest reading of the database server.
    #[serde(default)]
    pub server: Option<DatabaseServerStatus>,
    /// The keeper's version of Palisade. Absent before 0.4.0.
    #[serde(default)]
    pub version: Option<String>,
    /// The keeper's process id, which the agent gets from the socket.
    #[serde(skip)]
    pub pid: Option<i32>,
}
