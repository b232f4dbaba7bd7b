//! The steps of `palisade copy restart` and `palisade copy reload`. Each is safe by itself, so the command may end after any of them.

use palisade_proto::{Duration, HostId, WorkloadId};

use crate::action::{EngineAction, ReplicaOrder, ReplicaTask, RequestRefusedError};
use crate::engine::Engine;
use crate::engine::workloads::WorkloadPhase;
use palisade_config::{PartKind, Workload};

/// For so long a primary does not let a standby count that is about to restart. The next order stops the standby within that time.
const RELEASE: Duration = Duration::secs(3);

impl Engine {
    /// An operator wants something done with the database server on the host `on`.
    pub(in crate::engine) fn replica_task_by_hand(
        &mut self,
        id: WorkloadId,
        on: Option<HostId>,
        task: ReplicaTask,
    ) -> Result<String, RequestRefusedError> {
        self.check_journal_writable()?;
        let refused = |why: String| Err(RequestRefusedError::ReplicaStateForbids { reason: why });
        let (cluster, on) = (std::sync::Arc::clone(&self.cluster), on.unwrap_or(self.me.host));
        let (name, host) = (self.named_workload(id), self.host_name(on).to_owned());
        let Some((workload, part)) = cluster.workload(id).and_then(|one| Some((one, database(one)?))) else {
            return refused(format!("workload {name} has no part `postgres`"));
        };
        if !workload.hosts.contains(&on) {
            return refused(format!("{host} has no replica of the data of {name}"));
        }
        let here = self.workloads.local_phases().get(&id).copied();
        if here.is_some_and(|here| here != WorkloadPhase::Running) {
            return refused(format!(
                "workload {name} is just starting or stopping. Repeat the command afterwards"
            ));
        }
        let done = match task {
            ReplicaTask::Release => return self.release(workload, on),
            _ if on != self.me.host => {
                return refused(format!("the replica is on {host}: run this command on {host}"));
            }
            ReplicaTask::Restart if here.is_some() => return self.restart_primary(workload, part),
            ReplicaTask::Restart => "restarts",
            ReplicaTask::Reload => "reads its configuration files",
            ReplicaTask::Checkpoint => "makes a checkpoint",
        };
        self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::RunTask(task) });
        Ok(format!("the database server of {name} on {host} {done}"))
    }

    /// The workload stays this host's all the time, so no other host starts it unless this start fails (SAFE-1).
    fn restart_primary(&mut self, workload: &Workload, from: u8) -> Result<String, RequestRefusedError> {
        if !self.is_quorate(self.now) {
            return Err(RequestRefusedError::NotQuorate);
        }
        let (name, here) = (&workload.name, self.host_name(self.me.host).to_owned());
        let cleared_by =
            self.restart_clearance(workload).ok_or_else(|| RequestRefusedError::ReplicaStateForbids {
                reason: format!(
                    "{here} could not start {name} again now. `palisade status` on {here} shows the reason"
                ),
            })?;
        self.record_restart_intent(workload.id, from, cleared_by);
        Ok(format!("workload {name} stops on {here}, and starts there again"))
    }

    /// SAFE-13: the standby leaves the sync set like any other that the primary goes on without.
    fn release(&mut self, workload: &Workload, standby: HostId) -> Result<String, RequestRefusedError> {
        let (id, name, until) = (workload.id, &workload.name, self.now.after(RELEASE));
        let is_primary = self.workloads.local_phases().contains_key(&id) && standby != self.me.host;
        let host = self.host_name(standby).to_owned();
        let copy = self.workloads.replicas.get_mut(&id).filter(|_| is_primary);
        let copy = copy.ok_or_else(|| RequestRefusedError::ReplicaStateForbids {
            reason: format!("the replica of {name} on {host} is not the standby of a running primary"),
        })?;
        copy.released_standby = Some((standby, until));
        Ok(format!("for {RELEASE}, the replica of {name} on {host} does not count"))
    }

    /// Whether this primary is to go on without the standby on `host`, which is about to restart.
    pub(super) fn is_standby_released(&self, id: WorkloadId, host: HostId) -> bool {
        let released = self.workloads.replicas.get(&id).and_then(|copy| copy.released_standby);
        released.is_some_and(|(standby, until)| standby == host && self.now < until)
    }
}

/// The position of the part that is a database.
fn database(workload: &Workload) -> Option<u8> {
    workload.parts.iter().position(|part| matches!(part.kind, PartKind::Postgres(_)))?.try_into().ok()
}
