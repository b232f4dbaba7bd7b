//! Workloads that an operator has taken over, for example to upgrade them. The host keeps its claim, whatever it sees of the workload, and
//! every host refuses to start it.
//!
//! Never: a weaker proof. A host that leaves, or has to kill its workloads, ends an unmanaged one too.

use palisade_proto::message::MAX_UNMANAGED;
use palisade_proto::wire::UNMANAGED_VERSION;
use palisade_proto::{Duration, HostId, WorkloadId, WorkloadSet};

use super::admin_orders::min_wire_version;
use crate::action::RequestRefusedError;
use crate::admin::MAX_MAINTENANCE_DURATION;
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::{PartKind, Workload};

impl Engine {
    /// The workloads that no host checks, restarts or moves.
    #[must_use]
    pub fn unmanaged_workloads(&self) -> WorkloadSet {
        self.operator_state.admin_state.unmanaged_until.keys().copied().collect()
    }

    pub(in crate::engine) fn is_unmanaged(&self, id: WorkloadId) -> bool {
        self.operator_state.admin_state.unmanaged_until.contains_key(&id)
    }

    pub(super) fn unmanage_by_hand(
        &mut self,
        id: WorkloadId,
        length: Duration,
        by: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(UNMANAGED_VERSION)?;
        if length > MAX_MAINTENANCE_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_MAINTENANCE_DURATION });
        }
        if let Some(why) = self.cluster.workload(id).and_then(|workload| self.why_managed(workload)) {
            return Err(RequestRefusedError::DeathStatementRejected(why));
        }
        self.operator_state.admin_state.unmanaged_until.insert(id, self.now.after(length));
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
            () if !self.is_running_somewhere(id) || self.workloads.desired_state().stopped.contains(id) => {
                Some(format!(
                    "workload {name} does not run, so no host can keep it for you: first run `palisade workload start {name}`"
                ))
            }
            () if self.operator_state.admin_state.unmanaged_until.len() >= MAX_UNMANAGED => Some(format!(
                "at most {MAX_UNMANAGED} workloads can be unmanaged at once: first run `palisade workload manage` for one of them"
            )),
            () => None,
        }
    }

    pub(super) fn manage_by_hand(&mut self, id: WorkloadId, by: &str) -> Result<String, RequestRefusedError> {
        // Beside an older agent, this order is the only way to have the other orders told again.
        let has_maintenance = !self.operator_state.admin_state.maintenance_until.is_empty();
        self.check_admin_change(min_wire_version(false, has_maintenance))?;
        if self.operator_state.admin_state.unmanaged_until.remove(&id).is_some() {
            self.change_admin_state(format!("operator {by}"));
        }
        let name = self.named_workload(id);
        Ok(match self.hears_older_agent(UNMANAGED_VERSION) && !self.unmanaged_workloads().is_empty() {
            true => format!(
                "workload {name} is managed again only on this host, because another host runs an older agent. To tell all hosts, manage the other unmanaged workloads here too"
            ),
            false => format!("workload {name} is managed. If it does not run, it starts"),
        })
    }

    /// Refuses an order that would start, stop or move an unmanaged workload.
    pub(super) fn check_managed(&self, id: WorkloadId) -> Result<(), RequestRefusedError> {
        if !self.is_unmanaged(id) {
            return Ok(());
        }
        let name = self.named_workload(id);
        Err(RequestRefusedError::DeathStatementRejected(format!(
            "workload {name} is unmanaged: first run `palisade workload manage {name}`"
        )))
    }

    /// Refuses an order for which a host would stop an unmanaged workload.
    pub(super) fn check_no_unmanaged_on(&self, host: HostId) -> Result<(), RequestRefusedError> {
        let is_there = |id: &WorkloadId| {
            self.electorate
                .living_voters()
                .any(|who| who.host == host && self.is_busy_with_workload(who, *id))
        };
        self.unmanaged_workloads().iter().filter(is_there).try_for_each(|id| self.check_managed(id))
    }

    pub(super) fn run_unmanaged(&mut self) {
        self.run_adoptions();
        if self.operator_state.admin_state.unmanaged_until.is_empty() && !self.alarms.has_any() {
            return;
        }
        let cluster = std::sync::Arc::clone(&self.cluster);
        for Workload { id, name, .. } in &cluster.workloads {
            let until = self.operator_state.admin_state.unmanaged_until.get(id).copied();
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
        let Some(gone) = self.unmanaged_workloads().iter().find(|id| self.cluster.workload(*id).is_none())
        else {
            return;
        };
        let agrees = |who| {
            who == self.me
                || self.heartbeat_of(who).is_some_and(|said| said.config_digest == self.config_digest)
        };
        if self.is_coordinator(self.now) && self.electorate.living_voters().all(agrees) {
            self.operator_state.admin_state.unmanaged_until.remove(&gone);
            self.change_admin_state(
                "the agent (an unmanaged workload was removed from the configuration)".to_owned(),
            );
        }
    }
}
