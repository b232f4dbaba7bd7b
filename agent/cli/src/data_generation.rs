//! Announces that a command has replaced the replicated data of a workload, for example by a restore.
//!
//! Each replacement starts a new *generation* of the data. Members never promote a replica of an older
//! generation, which would silently undo the replacement. See "Generations" in `witness/proto/PROTOCOL.md`.

use std::path::Path;
use std::time::Duration;

use palisade_client::status::{ReplicaRole, ReplicationStatus, Status};
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::OrderKind;
use palisade_os::wait;

use crate::command::{CommandError, print};
use crate::{agent_socket, orders};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a generation to be acknowledged or stored. This allows for fencing an unresponsive
/// member, which takes up to a minute, and for starting the replica's server.
const TIMEOUT: Duration = Duration::from_secs(120);
/// How long to retry the request for a new generation, which the agent rejects while a member is
/// unresponsive. Within this time, such a member has usually returned or been fenced.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Retries are slow because each attempt is recorded in the audit log.
const REQUEST_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// A new generation that has been announced, but may not be stored on disk yet.
#[must_use]
pub(crate) struct NewDataGeneration<'a> {
    workload: &'a str,
    /// The host with the new data.
    host: &'a str,
    /// The number of the generation before this one.
    previous: Option<u64>,
}

impl<'a> NewDataGeneration<'a> {
    /// Declares that the data on `host` supersedes all other replicas, and waits until every living member
    /// knows that. The workload must be stopped.
    pub(crate) fn begin(workload: &'a str, host: &'a str, reason: &str) -> Result<Self, CommandError> {
        let body = OrderBody { target_host: host.to_owned(), ..OrderBody::new(workload, reason) };
        let generation =
            Self { workload, host, previous: read_replication_status(workload, host)?.data_generation };
        let mut response = Ok(String::new());
        wait::until_true(REQUEST_TIMEOUT, REQUEST_RETRY_INTERVAL, || {
            response = agent_socket::give_order(
                Path::new(AGENT_SOCKET),
                OrderKind::NewGeneration,
                &body,
                |name, known| orders::unknown_name_error("workload", name, known),
            );
            response.is_ok()
        });
        response?;
        generation.wait_until_ok(|replication| generation.check_announced(replication))?;
        Ok(generation)
    }

    /// Waits until the host with the new data has stored the generation on disk, then warns about absent
    /// hosts.
    pub(crate) fn await_stored(self) -> Result<(), CommandError> {
        let replication = self.wait_until_ok(|replication| {
            self.check_announced(replication)?;
            self.check_stored(replication)
        })?;
        for absent in replication.replicas.iter().filter(|replica| replica.state == ReplicaRole::Unknown) {
            print(&format!(
                "warning: {0} is unreachable, and does not know that its replica of {1} is outdated. Start {0} only while {2} is running\n",
                absent.host, self.workload, self.host
            ));
        }
        Ok(())
    }

    /// Fails unless the agent still has the new generation and every living member has acknowledged it.
    fn check_announced(&self, replication: &ReplicationStatus) -> Result<(), String> {
        if !replication.has_generation_after(self.previous) {
            return Err(format!(
                "the agent on {} has restarted, and no longer knows that its data of {} is the newest. Run the command again",
                self.host, self.workload
            ));
        }
        let unaware = replication.unaware_of_generation.join(" and ");
        if !unaware.is_empty() {
            return Err(format!(
                "{unaware} has not confirmed that the data of {} on {} is the newest. Run `palisade status` on {unaware}",
                self.workload, self.host
            ));
        }
        Ok(())
    }

    fn check_stored(&self, replication: &ReplicationStatus) -> Result<(), String> {
        let stored = replication.replica_on(self.host).and_then(|replica| replica.data_generation);
        if stored.is_none() || stored != replication.data_generation {
            return Err(format!(
                "{0} has not recorded on disk that its data of {1} is the newest. Run `palisade replica list {1}` on {0}",
                self.host, self.workload
            ));
        }
        Ok(())
    }

    /// Polls the host with the new data until `check` passes. Returns the last error after a timeout.
    fn wait_until_ok(
        &self,
        check: impl Fn(&ReplicationStatus) -> Result<(), String>,
    ) -> Result<ReplicationStatus, CommandError> {
        let mut outcome = Err(CommandError::failed("the agent has not answered"));
        wait::until_true(TIMEOUT, POLL_INTERVAL, || {
            outcome = read_replication_status(self.workload, self.host).and_then(|replication| {
                check(&replication)?;
                Ok(replication)
            });
            outcome.is_ok()
        });
        outcome
    }
}

/// Returns the state of a workload's replicas as `host` sees it.
fn read_replication_status(workload: &str, host: &str) -> Result<ReplicationStatus, CommandError> {
    let local: Status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let status =
        if local.host == host { local } else { agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)? };
    let replication = status.workload_named(workload).and_then(|workload| workload.replication.clone());
    replication
        .ok_or_else(|| CommandError::failed(format!("the agent on {host} no longer replicates {workload}")))
}

/// Waits for the generation that the agent starts after the data on `host` was chosen as the origin, from
/// which all other replicas are copied. `previous` is the generation before that choice.
pub(crate) fn await_origin_generation(
    workload: &str,
    host: &str,
    previous: Option<u64>,
) -> Result<(), CommandError> {
    let generation = NewDataGeneration { workload, host, previous };
    generation.wait_until_ok(|replication| {
        if replication.has_generation_after(previous) {
            return Ok(());
        }
        Err(format!(
            "the agent has not accepted the data of {workload} on {host} as the origin. Run `palisade replica list {workload}`"
        ))
    })?;
    generation.await_stored()
}
