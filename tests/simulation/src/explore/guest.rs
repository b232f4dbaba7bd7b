//! Models the live migration of a VM (a *guest*) whose disk is replicated between two hosts.
//!
//! Before a migration, the destination *opens* its standby replica, so that the guest can write to it on
//! arrival. See `witness/proto/PROTOCOL.md`, "Live migration with copies". The modelled cluster has exactly
//! two hosts, so `1 - host` is the other host.

use palisade_core::action::{OrderRequest, ReplicaReport, WorkloadReport, WorkloadRunState};
use palisade_proto::replication::ReplicaState;
use serde::Serialize;

use super::replication::REPLICATED_WORKLOAD;
use super::world::{ModelWorld, NodeInput, ScheduledEvent};
use crate::sim::HOST_NAMES;

/// The number of steps from the start of a migration until the guest runs on the destination.
const MIGRATION_STEPS: u64 = 3;

/// A migration in progress.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Migration {
    from: usize,
    /// Whether the destination still runs the process that receives the guest.
    #[serde(rename = "is_awaited")]
    has_receiver: bool,
    /// Whether the agent that started the migration is still waiting for the result.
    #[serde(rename = "is_watched")]
    is_agent_waiting: bool,
}

impl ModelWorld {
    pub(super) fn operator_moves(&mut self, host: usize) {
        let request = OrderRequest::Move {
            workload: REPLICATED_WORKLOAD,
            target_host: None,
            reason: "test".into(),
            ordered_by: "root".into(),
        };
        self.with_engine(host, |engine, now| drop(engine.handle_request(request, now)));
    }

    /// Opens the standby replica on `host`, provided that it is connected and the primary replicates to it
    /// synchronously. From then on, each replica waits for the other to confirm writes.
    pub(super) fn open_replica(&mut self, host: usize) {
        let (primary, replicas) = (1 - host, &self.state.replicas);
        let is_synchronous = replicas[primary].waits_for.iter().any(|other| other.index() == host);
        if is_synchronous
            && self.runs_guest(primary)
            && self.are_both_hosts_connected()
            && replicas[host].state == ReplicaState::Usable
        {
            self.state.replicas[host].waits_for = vec![self.cluster.hosts[primary].id];
            self.state.machines[host].is_replica_open = true;
            self.queue
                .push_back(NodeInput::ReplicaReport { to: host, report: ReplicaReport::OpenForMigration });
        }
    }

    pub(super) fn migrate(&mut self, from: usize) {
        self.state.migration = Some(Migration { from, has_receiver: true, is_agent_waiting: true });
        self.schedule(1, ScheduledEvent::PollGuest(1 - from));
        self.schedule(MIGRATION_STEPS, ScheduledEvent::MigrationEnds);
    }

    /// Ends the migration. As in QEMU, the guest only moves if all its writes have been acknowledged.
    pub(super) fn end_migration(&mut self) {
        let Some(Migration { from, has_receiver, is_agent_waiting }) = self.state.migration.take() else {
            return;
        };
        let (to, state) = (1 - from, &self.state);
        let arrives = has_receiver
            && self.are_both_hosts_connected()
            && state.machines[to].is_replica_open
            && state.replicas[from].writes == state.acknowledged_writes;
        self.trace(|| format!("{}: the migration ends, and the guest arrives: {arrives}", HOST_NAMES[from]));
        let report = if arrives {
            self.state.machines[from].running_workloads.remove(&REPLICATED_WORKLOAD);
            self.state.machines[to].running_workloads.insert(REPLICATED_WORKLOAD);
            self.state.replicas[from].follows = Some(self.cluster.hosts[to].id);
            self.resend_replica_reports();
            WorkloadReport::Stopped
        } else {
            WorkloadReport::MigrationFailed("the other host does not take it".to_owned())
        };
        if is_agent_waiting {
            self.queue.push_back(NodeInput::WorkloadDone { to: from, id: REPLICATED_WORKLOAD, report });
        } else {
            self.poll_guest(from);
        }
        self.poll_guest(to);
    }

    /// Closes the replica on `host` and aborts the host's side of a migration, after a stop, a kill or a
    /// power loss.
    pub(super) fn clean_up_after_guest(&mut self, host: usize) {
        self.state.machines[host].is_replica_open = false;
        self.cancel_migration_from(host);
        self.state.migration.iter_mut().for_each(|migration| migration.has_receiver = false);
    }

    /// Aborts the migration that the previous agent on `host` has begun, and returns the driver's report.
    pub(super) fn abort_migration(&mut self, host: usize) -> WorkloadReport {
        self.cancel_migration_from(host);
        if self.runs_guest(host) {
            WorkloadReport::MigrationFailed("the agent was restarted".to_owned())
        } else {
            WorkloadReport::Stopped
        }
    }

    fn cancel_migration_from(&mut self, host: usize) {
        if self.state.migration.take_if(|migration| migration.from == host).is_some() {
            self.state.scheduled_events.retain(|(_, event)| !matches!(event, ScheduledEvent::MigrationEnds));
            self.schedule(1, ScheduledEvent::PollGuest(1 - host));
        }
    }

    /// Records that the agent on `host` has ended, and no longer waits for a migration that it started.
    pub(super) fn forget_migration_of(&mut self, host: usize) {
        self.state
            .migration
            .iter_mut()
            .for_each(|migration| migration.is_agent_waiting &= migration.from != host);
    }

    /// Reports the guest's state to the engine. As in the real agent, a guest is not polled while this agent
    /// migrates it.
    pub(super) fn poll_guest(&mut self, host: usize) {
        if !self.state.migration.is_some_and(|migration| migration.from == host && migration.is_agent_waiting)
        {
            let report = WorkloadReport::StateObserved(self.guest_state(host));
            self.queue.push_back(NodeInput::WorkloadDone { to: host, id: REPLICATED_WORKLOAD, report });
        }
    }

    pub(super) fn guest_state(&self, host: usize) -> WorkloadRunState {
        match self.state.migration {
            _ if self.runs_guest(host) => WorkloadRunState::Running,
            Some(migration) if migration.from != host && migration.has_receiver => WorkloadRunState::Paused,
            Some(_) | None => WorkloadRunState::Stopped,
        }
    }

    fn runs_guest(&self, host: usize) -> bool {
        self.state.machines[host].running_workloads.contains(&REPLICATED_WORKLOAD)
    }

    fn are_both_hosts_connected(&self) -> bool {
        self.is_linked(0, 1) && self.state.machines.iter().all(|machine| machine.is_up && !machine.is_frozen)
    }
}
