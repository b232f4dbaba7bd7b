//! Workloads that an operator has taken over, for example to upgrade them. The host keeps its claim, whatever it sees of the workload, and
//! every host refuses to start it.
//!
//! Never: a weaker proof. A host that leaves, or has to kill its workloads, ends an unmanaged one too.

use palisade_proto::message::MAX_UNMANAGED;
use palisade_proto::wire::UNMANAGED_VERSION;
use palisade_proto::{Duration, HostId, WorkloadId, WorkloadSet};

use super::admin_orders::version_that_tells;
use crate::action::RequestRefused;
use crate::admin::MAINTENANCE_MAX;
use crate::config::{PartKind, Workload};
use crate::engine::Engine;
use crate::record::AlarmCode;

impl Engine {
    /// The workloads that no host checks, restarts or moves.
    #[must_use]
    pub fn unmanaged(&self) -> WorkloadSet {
        self.admin.admin_state.unmanaged.keys().copied().collect()
    }

    pub(in crate::engine) fn is_unmanaged(&self, id: WorkloadId) -> bool {
        self.admin.admin_state.unmanaged.contains_key(&id)
    }

    pub(super) fn unmanage_by_hand(
        &mut self,
        id: WorkloadId,
        length: Duration,
        by: &str,
    ) -> Result<String, RequestRefused> {
        self.may_change_admin_state(UNMANAGED_VERSION)?;
        if length > MAINTENANCE_MAX {
            return Err(RequestRefused::TooLong { most: MAINTENANCE_MAX });
        }
        if let Some(why) = self.cluster.workload(id).and_then(|workload| self.why_managed(workload)) {
            return Err(RequestRefused::Statement(why));
        }
        self.admin.admin_state.unmanaged.insert(id, self.now.after(length));
        self.change_admin_state(format!("operator {by}"));
        let name = self.named_workload(id);
        Ok(format!(
            "workload {name} is not checked, restarted or moved until you run `palisade workload manage {name}`. After {length}, an alarm reminds you of that"
        ))
    }

    fn why_managed(&self, workload: &Workload) -> Option<String> {
        let (id, name) = (workload.id, &workload.name);
        // Such a server acknowledges writes only as its keeper has started it (SAFE-13).
        let has_kept_server = workload.is_replicated()
            && !workload.parts.iter().any(|part| matches!(part.kind, PartKind::Drbd(_)));
        match () {
            () if self.is_unmanaged(id) => None,
            () if has_kept_server => Some(format!(
                "workload {name} has replicas, which are safe only while Palisade starts and stops its server. To update or restart it, use `palisade replica restart` or `palisade replica upgrade`"
            )),
            () if !self.runs_somewhere(id) || self.workloads.desired().stopped.contains(id) => Some(format!(
                "workload {name} does not run, so no host can keep it for you: first run `palisade workload start {name}`"
            )),
            () if self.admin.admin_state.unmanaged.len() >= MAX_UNMANAGED => Some(format!(
                "at most {MAX_UNMANAGED} workloads can be unmanaged at once: first run `palisade workload manage` for one of them"
            )),
            () => None,
        }
    }

    pub(super) fn manage_by_hand(&mut self, id: WorkloadId, by: &str) -> Result<String, RequestRefused> {
        // Beside an older agent, this order is the only way to have the other orders told again.
        let has_maintenance = !self.admin.admin_state.maintenance.is_empty();
        self.may_change_admin_state(version_that_tells(false, has_maintenance))?;
        if self.admin.admin_state.unmanaged.remove(&id).is_some() {
            self.change_admin_state(format!("operator {by}"));
        }
        let name = self.named_workload(id);
        Ok(match self.speaks_to_older(UNMANAGED_VERSION) && !self.unmanaged().is_empty() {
            true => format!(
                "workload {name} is managed again only on this host, because another host runs an older agent. To tell all hosts, manage the other unmanaged workloads here too"
            ),
            false => format!("workload {name} is managed. If it does not run, it starts"),
        })
    }

    /// Refuses an order that would start, stop or move an unmanaged workload.
    pub(super) fn refuse_unmanaged(&self, id: WorkloadId) -> Result<(), RequestRefused> {
        if !self.is_unmanaged(id) {
            return Ok(());
        }
        let name = self.named_workload(id);
        Err(RequestRefused::Statement(format!(
            "workload {name} is unmanaged: first run `palisade workload manage {name}`"
        )))
    }

    /// Refuses an order for which a host would stop an unmanaged workload.
    pub(super) fn refuse_unmanaged_on(&self, host: HostId) -> Result<(), RequestRefused> {
        let is_there =
            |id: &WorkloadId| self.electorate.living().any(|who| who.host == host && self.is_busy(who, *id));
        self.unmanaged().iter().filter(is_there).try_for_each(|id| self.refuse_unmanaged(id))
    }

    pub(super) fn run_unmanaged(&mut self) {
        self.run_adoptions();
        if self.admin.admin_state.unmanaged.is_empty() && !self.alarms.any() {
            return;
        }
        let cluster = std::sync::Arc::clone(&self.cluster);
        for Workload { id, name, .. } in &cluster.workloads {
            let until = self.admin.admin_state.unmanaged.get(id).copied();
            if let Some(until) = until {
                self.wake_at(until);
                self.forget_service(*id);
            }
            for (code, is_over, how) in [
                (AlarmCode::WorkloadUnmanaged, false, ""),
                (AlarmCode::UnmanagedOverdue, true, " for longer than planned"),
            ] {
                let what = until.filter(|until| (self.now >= *until) == is_over).map(|_| {
                    format!("workload {name} is unmanaged{how}: it is not checked, restarted or moved. To end this, run `palisade workload manage {name}`")
                });
                self.alarms.set(&mut self.actions, (*id, code), what);
            }
        }
        self.forget_removed_unmanaged();
    }

    /// The id of a workload that no configuration has any more may soon belong to another one.
    fn forget_removed_unmanaged(&mut self) {
        let Some(gone) = self.unmanaged().iter().find(|id| self.cluster.workload(*id).is_none()) else {
            return;
        };
        let agrees = |who| {
            who == self.me || self.heartbeat_of(who).is_some_and(|said| said.config_digest == self.digest)
        };
        if self.is_coordinator(self.now) && self.electorate.living().all(agrees) {
            self.admin.admin_state.unmanaged.remove(&gone);
            self.change_admin_state(
                "the agent (an unmanaged workload was removed from the configuration)".to_owned(),
            );
        }
    }
}
