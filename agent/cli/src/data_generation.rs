//! Tells the cluster that a command has replaced the replicated data of a workload, so that no older replica undoes that (PROTOCOL,
//! "Generations").

use std::path::Path;
use std::time::Duration;

use palisade_client::status::{ReplicaRole, ReplicationStatus, Status};
use palisade_client::{AGENT_SOCKET, OrderBody};
use palisade_config::OrderKind;
use palisade_os::wait;

use crate::command::{CommandError, print};
use crate::{agent_socket, orders};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A member answers within a second, or is fenced within a minute. A keeper may first have to start its server.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The agent refuses the order while a member is silent. Within this time, such a member has usually returned or been fenced.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30);
/// Each attempt is recorded in the audit log.
const ORDER_INTERVAL: Duration = Duration::from_secs(2);

/// A generation that every living member knows.
#[must_use]
pub(crate) struct NewDataGeneration<'a> {
    workload: &'a str,
    /// The host with the new data.
    host: &'a str,
    /// The number of the generation before this one.
    previous: Option<u64>,
}

impl<'a> NewDataGeneration<'a> {
    /// Declares that the data on `host` supersedes all other replicas, and waits until every living member knows that. The workload must
    /// be stopped.
    pub(crate) fn begin(workload: &'a str, host: &'a str, reason: &str) -> Result<Self, CommandError> {
        let body = OrderBody { target_host: host.to_owned(), ..OrderBody::new(workload, reason) };
        let generation = Self { workload, host, previous: read_copies(workload, host)?.data_generation };
        let mut accepted = Ok(String::new());
        wait::until_true(ORDER_TIMEOUT, ORDER_INTERVAL, || {
            accepted = agent_socket::give_order(
                Path::new(AGENT_SOCKET),
                OrderKind::NewGeneration,
                &body,
                |name, known| orders::unknown_name_error("workload", name, known),
            );
            accepted.is_ok()
        });
        accepted?;
        generation
            .wait(|copies| generation.forgotten(copies).or_else(|| generation.unaware_members(copies)))?;
        Ok(generation)
    }

    /// Waits until the generation is on the disk beside the new data, and names the hosts that have not heard of it.
    pub(crate) fn await_stored(self) -> Result<(), CommandError> {
        let copies = self.wait(|copies| {
            self.forgotten(copies)
                .or_else(|| self.unaware_members(copies))
                .or_else(|| self.not_stored(copies))
        })?;
        for absent in copies.replicas.iter().filter(|copy| copy.state == ReplicaRole::Unknown) {
            print(&format!(
                "warning: {0} is absent, and does not know that its replica of {1} is outdated. Start {0} only while {2} is running\n",
                absent.host, self.workload, self.host
            ));
        }
        Ok(())
    }

    fn forgotten(&self, copies: &ReplicationStatus) -> Option<String> {
        (!copies.has_generation_after(self.previous)).then(|| {
            format!(
                "the agent on {} has restarted, and has forgotten that its data of {} is the newest. Run the command again",
                self.host, self.workload
            )
        })
    }

    fn unaware_members(&self, copies: &ReplicationStatus) -> Option<String> {
        let unaware = copies.unaware_of_generation.join(" and ");
        (!unaware.is_empty()).then(|| {
            format!(
                "{unaware} has not confirmed that the data of {} on {} is the newest. See `palisade status` on {unaware}",
                self.workload, self.host
            )
        })
    }

    fn not_stored(&self, copies: &ReplicationStatus) -> Option<String> {
        let stored = copies.replica_on(self.host).and_then(|own| own.data_generation);
        (stored.is_none() || stored != copies.data_generation).then(|| {
            format!(
                "{0} has not recorded on its disk that its data of {1} is the newest. See `palisade replica list {1}` on {0}",
                self.host, self.workload
            )
        })
    }

    /// Reads the status of the host with the new data until `obstacle` finds none.
    fn wait(
        &self,
        obstacle: impl Fn(&ReplicationStatus) -> Option<String>,
    ) -> Result<ReplicationStatus, CommandError> {
        let mut outcome = Err(CommandError::failed("the agent has not answered"));
        wait::until_true(TIMEOUT, POLL_INTERVAL, || {
            outcome = read_copies(self.workload, self.host).and_then(|copies| match obstacle(&copies) {
                Some(why) => Err(CommandError::failed(why)),
                None => Ok(copies),
            });
            outcome.is_ok()
        });
        outcome
    }
}

/// The replicas of a workload, as `host` sees them.
fn read_copies(workload: &str, host: &str) -> Result<ReplicationStatus, CommandError> {
    let own: Status = agent_socket::status(Path::new(AGENT_SOCKET))?;
    let status =
        if own.host == host { own } else { agent_socket::status_of_host(Path::new(AGENT_SOCKET), host)? };
    let copies = status.workload_named(workload).and_then(|workload| workload.replication.clone());
    copies.ok_or_else(|| CommandError::failed(format!("the agent on {host} no longer replicates {workload}")))
}

/// Waits until the agent has begun the generation of a new origin on `host`. `previous` is the generation before it.
pub(crate) fn await_origin_generation(
    workload: &str,
    host: &str,
    previous: Option<u64>,
) -> Result<(), CommandError> {
    let generation = NewDataGeneration { workload, host, previous };
    generation.wait(|copies| {
        (!copies.has_generation_after(previous)).then(|| {
            format!("the agent has not accepted the data of {workload} on {host} as the origin. See `palisade replica list {workload}`")
        })
    })?;
    generation.await_stored()
}
