//! The database servers of one workload, for `palisade copy restart` and `reload`: their readings, and orders whose effect a reading confirms.

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::status::{DatabaseServerStatus, ReplicaRole, ReplicaStatus, WorkloadStatus};
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::{OrderKind, Part, PartKind};
use palisade_os::wait::{self, PollResult, WaitError};

use crate::command::CommandError;
use crate::config_files::{CONFIG_PATH, load_config};
use crate::order_effect::OrderEffect;
use crate::status_report::replicas::merge_peer_status;
use crate::{agent_socket, orders};

/// The pause between two readings.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two readings while the clients wait for a switchover, and for how long at most. Only this host is asked so often.
const SWITCHOVER_POLL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(15));
/// A command that is silent for longer seems to hang.
const SILENT: Duration = Duration::from_secs(10);
/// A step fails if its server has made no progress for so long. A start or a stop takes less after a checkpoint.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit of a reading or a reload, which take about a second.
const READING_TIMEOUT: Duration = Duration::from_secs(20);
/// The time limit of a checkpoint, which may write all of `shared_buffers`.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(1800);

/// A workload with a database, and the reason of the operator.
pub(super) struct DatabaseServers<'a> {
    pub(super) workload: &'a str,
    pub(super) reason: &'a str,
}

/// The workload as all of its hosts report it.
pub(super) struct DatabaseWorkloadStatus(pub(super) WorkloadStatus);

impl DatabaseWorkloadStatus {
    /// The primary first.
    pub(super) fn replicas(&self) -> Vec<&ReplicaStatus> {
        let mut copies: Vec<&ReplicaStatus> =
            self.0.replication.iter().flat_map(|copies| &copies.replicas).collect();
        copies.sort_by_key(|copy| !copy.is_primary());
        copies
    }

    pub(super) fn replica(&self, host: &str) -> Option<&ReplicaStatus> {
        self.0.replication.as_ref()?.replica_on(host)
    }

    pub(super) fn server(&self, host: &str) -> Option<&DatabaseServerStatus> {
        self.replica(host)?.server.as_ref()
    }

    pub(super) fn primary(&self) -> Option<&ReplicaStatus> {
        self.replicas().into_iter().find(|copy| copy.is_primary())
    }
}

impl DatabaseServers<'_> {
    /// Asks all hosts.
    pub(super) fn read(&self) -> Result<DatabaseWorkloadStatus, CommandError> {
        let socket = Path::new(AGENT_SOCKET);
        let mut status = agent_socket::status(socket)?;
        let names: Vec<String> = status.workloads.iter().map(|workload| workload.name.clone()).collect();
        status.workloads.retain(|workload| workload.name == self.workload);
        merge_peer_status(socket, &mut status);
        status
            .workloads
            .pop()
            .map(DatabaseWorkloadStatus)
            .ok_or_else(|| orders::unknown_name_error("workload", self.workload, &names))
    }

    /// Asks all hosts after each server has been read anew, so that a file counts that was changed just before the command.
    pub(super) fn read_fresh(&self) -> Result<DatabaseWorkloadStatus, CommandError> {
        let first = self.read()?;
        let cluster = load_config(Path::new(CONFIG_PATH)).ok();
        let configured = cluster.as_ref().and_then(|cluster| cluster.workload_named(self.workload));
        let is_database = |part: &Part| matches!(part.kind, PartKind::Postgres(_));
        if first.0.replication.is_none()
            || configured.is_some_and(|workload| !workload.parts.iter().any(is_database))
        {
            return Err(CommandError::failed(format!("workload {} has no part `postgres`", self.workload)));
        }
        self.poll_until(READING_TIMEOUT, |now| {
            // The next reading may have begun before the change.
            let is_old = |copy: &&ReplicaStatus| {
                let numbers = first.server(&copy.host).zip(copy.server.as_ref());
                numbers.is_some_and(|(first, now)| {
                    (first.reading_number..first.reading_number + 2).contains(&now.reading_number)
                })
            };
            match now.replicas().into_iter().find(is_old) {
                Some(copy) => PollResult::Pending(format!("{} has no new reading of PostgreSQL", copy.host)),
                None => PollResult::Done(()),
            }
        })?;
        self.read()
    }

    /// Why no order can be given about this copy.
    pub(super) fn unreachable_reason(copy: &ReplicaStatus) -> Option<String> {
        let host = &copy.host;
        match (copy.has_host_answered, &copy.server) {
            (false, _) => {
                Some(format!("{host} does not report its replica. See `palisade status` on {host}"))
            }
            (true, None) => Some(format!(
                "the replica on {host} is kept by an earlier release of Palisade. Upgrade Palisade there. If that is done, run `palisade replica restart-keepers` on {host}"
            )),
            (true, Some(_)) => None,
        }
    }

    /// Gives an order about the copy on `host`, or about a move there.
    pub(super) fn send_order(&self, verb: OrderKind, host: &str) -> Result<(), CommandError> {
        let body = OrderBody { target_host: host.to_owned(), ..OrderBody::new(self.workload, self.reason) };
        let unknown =
            |name: &str, known: &[String]| orders::unknown_name_error("host or workload", name, known);
        agent_socket::give_order(Path::new(AGENT_SOCKET), verb, &body, unknown).map(drop)
    }

    /// Returns as soon as `host` runs the workload. `false`: it has not done so promptly.
    pub(super) fn await_takeover(&self, host: &str) -> bool {
        let (interval, limit) = SWITCHOVER_POLL;
        wait::until_true(limit, interval, || {
            let mut effect = OrderEffect::RunsOn { workload: self.workload, host };
            agent_socket::status(Path::new(AGENT_SOCKET))
                .is_ok_and(|status| effect.progress(&status).is_done())
        })
    }

    /// Has the server on `host` read its files. Returns the first reading after that.
    pub(super) fn reload(&self, host: &str) -> Result<DatabaseServerStatus, CommandError> {
        self.task(OrderKind::ReloadReplica, host, "its reload", READING_TIMEOUT)
    }

    /// Has the server on `host` write its changed pages, which it would otherwise do while it stops.
    pub(super) fn checkpoint(&self, host: &str) -> Result<(), CommandError> {
        let error =
            self.task(OrderKind::CheckpointReplica, host, "its checkpoint", CHECKPOINT_TIMEOUT)?.task_error;
        error.map_or(Ok(()), |why| {
            Err(CommandError::failed(format!("the checkpoint on {host} has failed: {why}")))
        })
    }

    fn task(
        &self,
        verb: OrderKind,
        host: &str,
        what: &str,
        limit: Duration,
    ) -> Result<DatabaseServerStatus, CommandError> {
        let before = self.read()?.server(host).cloned();
        let before = before
            .ok_or_else(|| CommandError::failed(format!("{host} does not report its replica any more")))?;
        self.send_order(verb, host)?;
        self.poll_until(limit, |now| match now.server(host) {
            Some(server) if server.reading_number < before.reading_number => PollResult::Failed(format!(
                "the program that keeps the replica on {host} has started again during {what}"
            )),
            Some(server) if server.finished_task_count > before.finished_task_count => {
                PollResult::Done(server.clone())
            }
            None if now.replica(host).is_none_or(|copy| copy.state == ReplicaRole::Unknown) => {
                PollResult::Failed(format!("{host} was lost during {what}"))
            }
            Some(_) | None => PollResult::Pending(format!("PostgreSQL on {host} has not ended {what}")),
        })
    }

    /// Reads until a step is done, has failed, or has made no progress for `limit`.
    pub(super) fn poll_until<T>(
        &self,
        limit: Duration,
        mut judge: impl FnMut(&DatabaseWorkloadStatus) -> PollResult<T>,
    ) -> Result<T, CommandError> {
        let (begun, mut is_told) = (Instant::now(), false);
        let read = || {
            // The agent of this host may be restarting.
            let poll =
                self.read().map_or_else(|failure| PollResult::Pending(failure.message), |now| judge(&now));
            if let PollResult::Pending(state) | PollResult::PendingBytes(state, _) = &poll
                && begun.elapsed() > SILENT
                && !std::mem::replace(&mut is_told, true)
            {
                eprintln!("{state}. The command waits. It is safe to end it with Ctrl-C");
            }
            poll
        };
        wait::until(limit, POLL_INTERVAL, read).map_err(|unreached| match unreached {
            WaitError::Failed(why) => CommandError::failed(why),
            WaitError::TimedOut(state) => {
                CommandError::failed(format!("after {} s without progress, {state}", limit.as_secs()))
            }
        })
    }
}
