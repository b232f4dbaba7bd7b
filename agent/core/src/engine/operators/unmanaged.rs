//! Lets an operator take manual control of a workload, for example to upgrade it.
//!
//! While a workload is *unmanaged*, the cluster does not check, restart or move it. Its host keeps the
//! workload reserved whether it appears to run or not, and every host refuses to start it. The order lasts
//! until an operator ends it. The order's duration only determines when the alarm about it is reported as
//! overdue.
//!
//! The safety rules still apply: a host that leaves the cluster or has to kill its workloads also ends the
//! unmanaged ones.

use std::sync::Arc;

use palisade_proto::message::MAX_UNMANAGED;
use palisade_proto::wire::UNMANAGED_VERSION;
use palisade_proto::{Duration, HostId, Time, WorkloadId, WorkloadSet};

use super::admin_orders::min_wire_version;
use crate::action::RequestRefusedError;
use crate::admin::{MAX_MAINTENANCE_DURATION, OrderSubject};
use crate::engine::Engine;
use crate::record::AlarmCode;
use palisade_config::{PartKind, Workload};

impl Engine {
    /// Returns the workloads that no host checks, restarts or moves.
    #[must_use]
    pub fn unmanaged_workloads(&self) -> WorkloadSet {
        self.operator_state.admin_state.unmanaged_until.keys().copied().collect()
    }

    pub(in crate::engine) fn is_unmanaged(&self, id: WorkloadId) -> bool {
        self.operator_state.admin_state.unmanaged_until.contains_key(&id)
    }

    pub(super) fn order_unmanage(
        &mut self,
        id: WorkloadId,
        duration: Duration,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        self.check_admin_change(UNMANAGED_VERSION)?;
        if duration > MAX_MAINTENANCE_DURATION {
            return Err(RequestRefusedError::DurationTooLong { max: MAX_MAINTENANCE_DURATION });
        }
        if let Some(reason) =
            self.cluster.workload(id).and_then(|workload| self.reason_to_stay_managed(workload))
        {
            return Err(RequestRefusedError::Rejected(reason));
        }

        self.operator_state.admin_state.unmanaged_until.insert(id, self.now.after(duration));
        self.await_order_confirmation(OrderSubject::Unmanage(id));
        self.commit_admin_change(format!("operator {operator}"));
        let name = self.named_workload(id);
        Ok(format!(
            "workload {name} is not checked, restarted or moved until you run `palisade workload manage {name}`. After {duration}, an alarm reminds you of that"
        ))
    }

    /// Returns why the workload cannot become unmanaged, or `None` if it can.
    fn reason_to_stay_managed(&self, workload: &Workload) -> Option<String> {
        let id = workload.id;
        let name = &workload.name;
        // A repeated order only changes the duration.
        if self.is_unmanaged(id) {
            return None;
        }

        // SAFE-13: a database server that was started by hand could acknowledge writes that its replicas do
        // not have. DRBD replicates at the block level, so its safety does not depend on how the workload was
        // started.
        let is_replicated_by_its_server = workload.is_replicated()
            && !workload.parts.iter().any(|part| matches!(part.kind, PartKind::Drbd(_)));
        if is_replicated_by_its_server {
            return Some(format!(
                "workload {name} has replicas, which are safe only while Palisade starts and stops its server. To update or restart it, use `palisade replica restart` or `palisade replica upgrade`"
            ));
        }
        if !self.is_running_somewhere(id) || self.workloads.desired_state().stopped.contains(id) {
            return Some(format!(
                "workload {name} does not run, so it cannot be left unmanaged: first run `palisade workload start {name}`"
            ));
        }
        if self.operator_state.admin_state.unmanaged_until.len() >= MAX_UNMANAGED {
            return Some(format!(
                "at most {MAX_UNMANAGED} workloads can be unmanaged at once: first run `palisade workload manage` for one of them"
            ));
        }
        None
    }

    pub(super) fn order_manage(
        &mut self,
        id: WorkloadId,
        operator: &str,
    ) -> Result<String, RequestRefusedError> {
        // If a peer is too old to know about unmanaged workloads, this host sends no admin orders at all
        // while any workload is unmanaged. The only way out of that state is to manage the workloads again.
        // So this order must not be refused because of such a peer, and the version check assumes that no
        // workload is unmanaged.
        let has_unmanaged = false;
        let has_maintenance = !self.operator_state.admin_state.maintenance_until.is_empty();
        self.check_admin_change(min_wire_version(has_unmanaged, has_maintenance))?;
        if self.operator_state.admin_state.unmanaged_until.remove(&id).is_some() {
            self.await_order_confirmation(OrderSubject::Unmanage(id));
            self.commit_admin_change(format!("operator {operator}"));
        }

        let name = self.named_workload(id);
        Ok(if self.hears_older_agent(UNMANAGED_VERSION) && !self.unmanaged_workloads().is_empty() {
            format!(
                "workload {name} is managed again only on this host, because another host runs an older agent. To apply this on all hosts, manage the other unmanaged workloads here too"
            )
        } else {
            format!("workload {name} is managed. If it does not run, it starts")
        })
    }

    /// Refuses an order that would start, stop or move an unmanaged workload.
    pub(super) fn check_managed(&self, id: WorkloadId) -> Result<(), RequestRefusedError> {
        if !self.is_unmanaged(id) {
            return Ok(());
        }
        let name = self.named_workload(id);
        Err(RequestRefusedError::Rejected(format!(
            "workload {name} is unmanaged: first run `palisade workload manage {name}`"
        )))
    }

    /// Refuses an order that would make `host` stop an unmanaged workload.
    pub(super) fn check_no_unmanaged_on(&self, host: HostId) -> Result<(), RequestRefusedError> {
        for id in self.unmanaged_workloads().iter() {
            let is_on_host = self
                .electorate
                .living_voters()
                .any(|member| member.host == host && self.is_busy_with_workload(member, id));
            if is_on_host {
                self.check_managed(id)?;
            }
        }
        Ok(())
    }

    /// Takes note of workloads that were started by hand, discards the check results of unmanaged ones, and
    /// maintains their alarms.
    pub(super) fn run_unmanaged(&mut self) {
        self.run_adoptions();
        if self.operator_state.admin_state.unmanaged_until.is_empty() && !self.alarms.has_any() {
            return;
        }

        let cluster = Arc::clone(&self.cluster);
        for workload in &cluster.workloads {
            let planned_end = self.operator_state.admin_state.unmanaged_until.get(&workload.id).copied();
            if let Some(planned_end) = planned_end {
                self.wake_at(planned_end);
                self.forget_service(workload.id);
            }
            self.update_unmanaged_alarms(workload, planned_end);
        }
        self.end_order_for_removed_workload();
    }

    /// Raises either the alarm that the workload is unmanaged or the alarm that the order is overdue, and
    /// clears the other. `planned_end` is `None` for a managed workload, in which case both are cleared.
    fn update_unmanaged_alarms(&mut self, workload: &Workload, planned_end: Option<Time>) {
        let name = &workload.name;
        let active_code = planned_end.map(|end| {
            if self.now >= end { AlarmCode::UnmanagedOverdue } else { AlarmCode::WorkloadUnmanaged }
        });
        for (code, qualifier) in
            [(AlarmCode::WorkloadUnmanaged, ""), (AlarmCode::UnmanagedOverdue, " for longer than planned")]
        {
            if active_code == Some(code) {
                let message = format!(
                    "workload {name} is unmanaged{qualifier}: it is not checked, restarted or moved. To end this, run `palisade workload manage {name}`"
                );
                self.alarms.raise(&mut self.actions, (workload.id, code), message);
            } else {
                self.alarms.clear(&mut self.actions, (workload.id, code));
            }
        }
    }

    /// Ends the order for a workload that all members have removed from their configurations, because its id
    /// may be reused.
    fn end_order_for_removed_workload(&mut self) {
        let Some(removed_id) =
            self.unmanaged_workloads().iter().find(|id| self.cluster.workload(*id).is_none())
        else {
            return;
        };
        let has_same_config = |member| {
            member == self.me
                || self
                    .heartbeat_of(member)
                    .is_some_and(|heartbeat| heartbeat.config_digest == self.config_digest)
        };
        // Only one host, the *coordinator* (the first member of the group that has a quorum), makes this
        // change. The others learn of it from its heartbeats.
        if self.is_coordinator(self.now) && self.electorate.living_voters().all(has_same_config) {
            self.operator_state.admin_state.unmanaged_until.remove(&removed_id);
            self.commit_admin_change(
                "the agent (an unmanaged workload was removed from the configuration)".to_owned(),
            );
        }
    }
}
