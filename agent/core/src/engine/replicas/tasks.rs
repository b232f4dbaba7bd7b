//! Carries out the steps of `palisade replica restart` and `palisade replica reload`.
//!
//! These commands restart or reconfigure the servers of a replicated database one at a time. Before a standby
//! restarts, the primary *releases* it: the primary removes the standby from the *sync set*, the list of the
//! replicas that every write has to wait for.
//!
//! Each step is safe on its own, so a command may be interrupted after any of them.

use palisade_proto::{Duration, HostId, WorkloadId};

use crate::action::{EngineAction, ReplicaOrder, ReplicaTask, RequestRefusedError};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use palisade_config::{PartKind, Workload};

/// How long a released standby is kept out of the sync set. The command stops the standby within this time.
const RELEASE_PERIOD: Duration = Duration::secs(3);

impl Engine {
    /// Runs an operator's task on the database server of the host `target`, or of this host if none is given.
    pub(in crate::engine) fn order_replica_task(
        &mut self,
        id: WorkloadId,
        target: Option<HostId>,
        task: ReplicaTask,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let refused = |reason: String| Err(RequestRefusedError::ReplicaStateForbids { reason });
        let cluster = std::sync::Arc::clone(&self.cluster);
        let target = target.unwrap_or(self.me.host);
        let name = self.named_workload(id);
        let host = self.host_name(target).to_owned();
        let Some((workload, part)) =
            cluster.workload(id).and_then(|workload| Some((workload, database_part_index(workload)?)))
        else {
            return refused(format!("workload {name} has no part `postgres`"));
        };
        if !workload.hosts.contains(&target) {
            return refused(format!("{host} has no replica of the data of {name}"));
        }
        let phase = self.workloads.local_phases().get(&id).copied();
        if phase.is_some_and(|phase| phase != WorkloadPhase::Running) {
            return refused(format!(
                "workload {name} is starting or stopping. Repeat the command afterwards"
            ));
        }
        let outcome = match task {
            ReplicaTask::Release => return self.release_standby(workload, target),
            _ if target != self.me.host => {
                return refused(format!("the replica is on {host}: run this command on {host}"));
            }
            ReplicaTask::Restart if phase.is_some() => return self.restart_primary(workload, part),
            ReplicaTask::Restart => "restarts",
            ReplicaTask::Reload => "reads its configuration files",
            ReplicaTask::Checkpoint => "makes a checkpoint",
        };
        self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::RunTask(task) });
        Ok(format!("the database server of {name} on {host} {outcome}"))
    }

    /// Restarts the primary on this host. This host keeps the workload throughout, so no other host starts it
    /// unless this start fails (SAFE-1).
    fn restart_primary(
        &mut self,
        workload: &Workload,
        first_part: u8,
    ) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        let name = &workload.name;
        let here = self.host_name(self.me.host).to_owned();
        let safety_evidence =
            self.restart_clearance(workload).ok_or_else(|| RequestRefusedError::ReplicaStateForbids {
                reason: format!(
                    "{here} could not start {name} again now. Run `palisade status` on {here} to see why"
                ),
            })?;
        self.record_restart_intent(workload.id, first_part, safety_evidence);
        Ok(format!("workload {name} stops on {here}, and starts there again"))
    }

    /// Releases a standby for [`RELEASE_PERIOD`]. The primary then removes it from the sync set with the same
    /// safeguards as a lagging standby (SAFE-13).
    fn release_standby(
        &mut self,
        workload: &Workload,
        standby: HostId,
    ) -> Result<String, RequestRefusedError> {
        let id = workload.id;
        let name = &workload.name;
        let until = self.now.after(RELEASE_PERIOD);
        let is_primary = self.workloads.local_phases().contains_key(&id) && standby != self.me.host;
        let host = self.host_name(standby).to_owned();
        let replica = if is_primary { self.workloads.replicas.get_mut(&id) } else { None };
        let replica = replica.ok_or_else(|| RequestRefusedError::ReplicaStateForbids {
            reason: format!("the replica of {name} on {host} is not the standby of a running primary"),
        })?;
        replica.released_standby = Some((standby, until));
        Ok(format!("for {RELEASE_PERIOD}, the replica of {name} on {host} does not count"))
    }

    /// Whether this primary has released the standby on `host` for a restart.
    pub(super) fn is_standby_released(&self, id: WorkloadId, host: HostId) -> bool {
        let released = self.workloads.replicas.get(&id).and_then(|replica| replica.released_standby);
        released.is_some_and(|(standby, until)| standby == host && self.now < until)
    }
}

fn database_part_index(workload: &Workload) -> Option<u8> {
    workload.parts.iter().position(|part| matches!(part.kind, PartKind::Postgres(_)))?.try_into().ok()
}
