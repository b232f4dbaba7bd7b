//! Reads the status of a workload's PostgreSQL servers, sends orders to them, and waits for the orders to
//! take effect.
//!
//! `palisade replica restart` and `palisade replica reload` do not connect to PostgreSQL themselves. On each
//! host, a keeper process polls the server and publishes a numbered *reading* of its state through the agent.
//! The commands send their orders to the agents, and watch the readings for the result.

use std::path::Path;
use std::time::Duration;

use palisade_client::status::{DatabaseServerStatus, ReplicaRole, ReplicaStatus, WorkloadStatus};
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::{OrderKind, Part, PartKind};
use palisade_os::wait::{self, PollResult, WaitError};

use crate::command::{CommandError, WaitNotice};
use crate::config_files::{CONFIG_PATH, load_config};
use crate::order_effect::OrderEffect;
use crate::status_report::replicas::merge_peer_status;
use crate::{agent_socket, orders};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The poll interval during a switchover. This is short, because the clients are blocked until the switchover
/// ends.
const SWITCHOVER_POLL_INTERVAL: Duration = Duration::from_millis(20);
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(15);
/// A step fails if its server makes no progress for this long. This is ample time to stop or start a server
/// that has just written a checkpoint.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for a new reading or a reload, each of which takes about a second.
const READING_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for a checkpoint, which may have to write all of `shared_buffers`.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1800);

/// The PostgreSQL servers of one workload.
pub(super) struct DatabaseServers<'a> {
    pub(super) workload: &'a str,
    /// The operator's reason, which the audit log records with each order.
    pub(super) reason: &'a str,
}

/// The status of a database workload, merged from the reports of all its hosts.
pub(super) struct DatabaseWorkloadStatus {
    pub(super) workload: WorkloadStatus,
}

impl DatabaseWorkloadStatus {
    /// Returns all replicas, with the primary first.
    pub(super) fn replicas(&self) -> Vec<&ReplicaStatus> {
        let mut replicas: Vec<&ReplicaStatus> =
            self.workload.replication.iter().flat_map(|replication| &replication.replicas).collect();
        replicas.sort_by_key(|replica| !replica.is_primary());
        replicas
    }

    pub(super) fn replica(&self, host: &str) -> Option<&ReplicaStatus> {
        self.workload.replication.as_ref()?.replica_on(host)
    }

    pub(super) fn server(&self, host: &str) -> Option<&DatabaseServerStatus> {
        self.replica(host)?.server.as_ref()
    }

    pub(super) fn primary(&self) -> Option<&ReplicaStatus> {
        self.replicas().into_iter().find(|replica| replica.is_primary())
    }

    /// Whether the primary blocks writes while it has no standby.
    pub(super) fn is_synchronous_strict(&self) -> bool {
        self.workload.replication.as_ref().is_some_and(|replication| replication.synchronous_strict)
    }
}

impl DatabaseServers<'_> {
    /// Fetches the latest readings from all hosts.
    pub(super) fn read(&self) -> Result<DatabaseWorkloadStatus, CommandError> {
        let socket = Path::new(AGENT_SOCKET);
        let mut status = agent_socket::status(socket)?;
        let known_names: Vec<String> =
            status.workloads.iter().map(|workload| workload.name.clone()).collect();
        status.workloads.retain(|workload| workload.name == self.workload);
        merge_peer_status(socket, &mut status);
        status
            .workloads
            .pop()
            .map(|workload| DatabaseWorkloadStatus { workload })
            .ok_or_else(|| orders::unknown_name_error("workload", self.workload, &known_names))
    }

    /// Like [`Self::read`], but first waits for a new reading of each server. The result therefore reflects a
    /// configuration file that was edited just before the call.
    pub(super) fn read_fresh(&self) -> Result<DatabaseWorkloadStatus, CommandError> {
        let initial = self.read()?;
        let cluster = load_config(Path::new(CONFIG_PATH)).ok();
        let configured = cluster.as_ref().and_then(|cluster| cluster.workload_named(self.workload));
        let is_postgres = |part: &Part| matches!(part.kind, PartKind::Postgres(_));
        let lacks_postgres_part = configured.is_some_and(|workload| !workload.parts.iter().any(is_postgres));
        if initial.workload.replication.is_none() || lacks_postgres_part {
            return Err(CommandError::failed(format!("workload {} has no `postgres` part", self.workload)));
        }

        let has_stale_reading = |replica: &ReplicaStatus| {
            let (Some(initial), Some(current)) = (initial.server(&replica.host), &replica.server) else {
                return false;
            };
            // The keeper may have begun the next reading before this function was called, so that reading is
            // stale too. Only the second reading after the initial one is certain to be fresh.
            (initial.reading_number..initial.reading_number + 2).contains(&current.reading_number)
        };
        self.poll_until(READING_TIMEOUT, |database| {
            match database.replicas().into_iter().find(|replica| has_stale_reading(replica)) {
                Some(replica) => PollResult::Pending(format!(
                    "{} has not reported the current state of PostgreSQL",
                    replica.host
                )),
                None => PollResult::Done(()),
            }
        })?;
        self.read()
    }

    /// Returns the reason why the server of `replica` cannot be given orders, if there is one.
    pub(super) fn unreachable_reason(replica: &ReplicaStatus) -> Option<String> {
        let host = &replica.host;
        match (replica.has_host_answered, &replica.server) {
            (false, _) => {
                Some(format!("{host} is not reporting its replica. Run `palisade status` on {host}"))
            }
            (true, None) => Some(format!(
                "the replica on {host} is managed by an older release of Palisade. Upgrade Palisade there. If you already have, run `palisade replica restart-keepers` on {host}"
            )),
            (true, Some(_)) => None,
        }
    }

    /// Sends an order for the replica on `host`. For a move, `host` is the destination.
    pub(super) fn send_order(&self, kind: OrderKind, host: &str) -> Result<(), CommandError> {
        let body = OrderBody { target_host: host.to_owned(), ..OrderBody::new(self.workload, self.reason) };
        let unknown_name_error =
            |name: &str, known: &[String]| orders::unknown_name_error("host or workload", name, known);
        agent_socket::give_order(Path::new(AGENT_SOCKET), kind, &body, unknown_name_error).map(drop)
    }

    /// Waits until `host` runs the workload. Returns `false` if that takes longer than
    /// [`SWITCHOVER_TIMEOUT`].
    pub(super) fn await_takeover(&self, host: &str) -> bool {
        wait::until_true(SWITCHOVER_TIMEOUT, SWITCHOVER_POLL_INTERVAL, || {
            let mut effect = OrderEffect::RunsOn { workload: self.workload, host };
            agent_socket::status(Path::new(AGENT_SOCKET))
                .is_ok_and(|status| effect.progress(&status).is_done())
        })
    }

    /// Makes the server on `host` reload its configuration files, and returns the first reading after the
    /// reload.
    pub(super) fn reload(&self, host: &str) -> Result<DatabaseServerStatus, CommandError> {
        self.run_task(OrderKind::ReloadReplica, host, "its reload", READING_TIMEOUT)
    }

    /// Makes the server on `host` write its dirty pages now, so that a subsequent shutdown is quick.
    pub(super) fn checkpoint(&self, host: &str) -> Result<(), CommandError> {
        let server =
            self.run_task(OrderKind::CheckpointReplica, host, "its checkpoint", CHECKPOINT_TIMEOUT)?;
        match server.task_error {
            Some(error) => Err(CommandError::failed(format!("the checkpoint on {host} failed: {error}"))),
            None => Ok(()),
        }
    }

    /// Orders a reload or a checkpoint, and returns the first reading after the keeper has finished it.
    fn run_task(
        &self,
        kind: OrderKind,
        host: &str,
        task_name: &str,
        timeout: Duration,
    ) -> Result<DatabaseServerStatus, CommandError> {
        let before = self.read()?.server(host).cloned();
        let before = before
            .ok_or_else(|| CommandError::failed(format!("{host} is no longer reporting its replica")))?;
        self.send_order(kind, host)?;
        self.poll_until(timeout, |database| match database.server(host) {
            Some(server) if server.reading_number < before.reading_number => PollResult::Failed(format!(
                "the keeper of the replica on {host} restarted during {task_name}"
            )),
            Some(server) if server.finished_task_count > before.finished_task_count => {
                PollResult::Done(server.clone())
            }
            None if database.replica(host).is_none_or(|replica| replica.state == ReplicaRole::Unknown) => {
                PollResult::Failed(format!("{host} became unreachable during {task_name}"))
            }
            Some(_) | None => {
                PollResult::Pending(format!("PostgreSQL on {host} has not finished {task_name}"))
            }
        })
    }

    /// Polls the status until `check` reports success or failure, or until there was no progress for
    /// `timeout`.
    pub(super) fn poll_until<T>(
        &self,
        timeout: Duration,
        mut check: impl FnMut(&DatabaseWorkloadStatus) -> PollResult<T>,
    ) -> Result<T, CommandError> {
        let mut notice = WaitNotice::start();
        let poll = || {
            let result = match self.read() {
                Ok(database) => check(&database),
                // The local agent may be restarting, so keep trying.
                Err(error) => PollResult::Pending(error.message),
            };
            if let PollResult::Pending(state) | PollResult::PendingBytes(state, _) = &result {
                notice.update(&format!("{state}. It is safe to press Ctrl-C"));
            }
            result
        };
        wait::until(timeout, POLL_INTERVAL, poll).map_err(|error| match error {
            WaitError::Failed(reason) => CommandError::failed(reason),
            WaitError::TimedOut(state) => {
                CommandError::failed(format!("after {} s without progress, {state}", timeout.as_secs()))
            }
        })
    }
}
