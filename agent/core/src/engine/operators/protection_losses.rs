//! Works out the warnings that an operator sees before a risky order, for example that a workload would have
//! no host left to fail over to.
//!
//! The warnings about an order that takes hosts out of service come from the *forecast*, which predicts the
//! outcome of their departure. The warnings only inform, and never decide whether an order is carried out.

use palisade_proto::{Duration, HostId, Time, WorkloadId};

use crate::action::OrderRequest;
use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{ClusterConcern, DepartureKind, Status};
use palisade_config::FencingMode;

impl Engine {
    /// Returns one sentence for each protection that the cluster would lose by this order.
    ///
    /// `statuses` are the status reports of the members, as for [`Self::forecast`]. Without them, only the
    /// losses that are evident from heartbeats are reported.
    #[must_use]
    pub fn protection_losses(
        &self,
        request: &OrderRequest,
        statuses: Option<&[Status]>,
        now: Time,
    ) -> Vec<String> {
        // A host without a quorum would refuse the order anyway.
        if !self.is_quorate(now) {
            return Vec::new();
        }

        let warnings_for =
            |hosts: &[HostId], departure| self.departure_warnings(hosts, departure, statuses, now);
        match request {
            OrderRequest::SetDrain { host, drain: true, .. } if !self.is_drained(*host) => {
                warnings_for(&[*host], DepartureKind::Drain)
            }
            OrderRequest::SetSiteDrain { site, drain: true, .. } => {
                let hosts: Vec<HostId> = match self.cluster.site_named(site) {
                    Some(site) => self.cluster.hosts_at(site).map(|host| host.id).collect(),
                    None => Vec::new(),
                };
                warnings_for(&hosts, DepartureKind::Drain)
            }
            OrderRequest::SetMaintenance { host, duration: Some(_), .. }
                if !self.is_in_maintenance(*host) =>
            {
                warnings_for(&[*host], DepartureKind::Leave)
            }
            OrderRequest::Fence { host, .. } => {
                // Until a fenced host is proven off, it affects the quorum like a crashed host. Afterwards,
                // it affects the quorum like a host that has left. So the warnings of both forecasts apply.
                let quorum_gap =
                    self.forecast_from(&[*host], DepartureKind::Crash, statuses, now).describe_quorum_gap();
                quorum_gap.into_iter().chain(warnings_for(&[*host], DepartureKind::Leave)).collect()
            }
            OrderRequest::SetDisarm { disarm_for, .. } => self.disarm_warnings(*disarm_for, now),
            OrderRequest::SetDesiredState { workload, should_run: false, .. } => {
                self.workload_stop_warnings(*workload)
            }
            OrderRequest::SetDesiredState { workload, should_run: true, .. } => {
                self.workload_start_warnings(*workload, statuses, now)
            }
            OrderRequest::RebuildReplica { workload, .. } => {
                let loss =
                    self.cluster.workload(*workload).and_then(|workload| self.rebuild_warning(workload));
                loss.into_iter().collect()
            }
            // The engine has no warnings for the remaining orders. Only the program that manages a replica
            // knows which writes `AcceptLoss` would give up.
            OrderRequest::AcceptLoss { .. }
            | OrderRequest::SetDrain { .. }
            | OrderRequest::SetMaintenance { .. }
            | OrderRequest::Move { .. }
            | OrderRequest::MoveOrRestart { .. }
            | OrderRequest::ConfirmDead { .. }
            | OrderRequest::ExemptFromFenceBudget { .. }
            | OrderRequest::PowerDown { .. }
            | OrderRequest::Kill { .. }
            | OrderRequest::SetUnmanaged { .. }
            | OrderRequest::RunReplicaTask { .. }
            | OrderRequest::NewGeneration { .. }
            | OrderRequest::SetSiteDrain { drain: false, .. }
            | OrderRequest::Unfence { .. } => Vec::new(),
        }
    }

    /// Returns one sentence for each protection that the cluster would lose if this host's agent were
    /// stopped.
    #[must_use]
    pub fn protection_losses_of_stop(&self) -> Vec<String> {
        if !self.is_quorate(self.now) || self.is_in_maintenance(self.me.host) {
            return Vec::new();
        }
        self.departure_warnings(&[self.me.host], DepartureKind::Leave, None, self.now)
    }

    /// Warns if the order suspends automatic fencing, or extends the time for which it is suspended.
    fn disarm_warnings(&self, duration: Duration, now: Time) -> Vec<String> {
        let is_fencing_enforced = self.cluster.fencing.mode == FencingMode::Enforce;
        let extends_disarm =
            duration.0 > 0 && self.disarm_time_left(now).is_none_or(|remaining| remaining < duration);
        if !is_fencing_enforced || !extends_disarm {
            return Vec::new();
        }
        vec![format!(
            "for {duration}, unreachable hosts are not fenced, and their workloads do not fail over. To end this earlier, run `palisade arm`"
        )]
    }

    /// Returns a warning for each workload that depends on the workload `id`, and would keep running after
    /// `id` has stopped.
    fn workload_stop_warnings(&self, id: WorkloadId) -> Vec<String> {
        let name = self.named_workload(id);
        let mut warnings = Vec::new();
        for workload in &self.cluster.workloads {
            if workload.start_after.contains(&id)
                && !self.workloads.desired_state().stopped.contains(workload.id)
            {
                let dependent = &workload.name;
                warnings.push(format!(
                    "workload {dependent} starts after {name}, and keeps running without it. To stop it too, run `palisade workload stop {dependent}`"
                ));
            }
        }
        warnings
    }

    /// Warns if the workload is marked as stopped, and an alarm on any member says that it may be running
    /// outside the cluster.
    fn workload_start_warnings(&self, id: WorkloadId, statuses: Option<&[Status]>, now: Time) -> Vec<String> {
        let name = self.named_workload(id).name;
        let own_status = self.status(now);
        let may_run_outside =
            statuses.unwrap_or_default().iter().chain([&own_status]).flat_map(Status::active_alarms).any(
                |alarm| alarm.code == AlarmCode::WorkloadOutsideItsHosts && alarm.is_about_workload(&name),
            );
        if !may_run_outside || !self.workloads.desired_state().stopped.contains(id) {
            return Vec::new();
        }
        vec![format!(
            "workload {name} may still run outside the cluster. If it does, it then runs twice and damages its data"
        )]
    }

    /// Returns the problems in the forecast that the departure of `hosts` would cause. Problems that already
    /// exist are left out.
    fn departure_warnings(
        &self,
        hosts: &[HostId],
        departure: DepartureKind,
        statuses: Option<&[Status]>,
        now: Time,
    ) -> Vec<String> {
        let forecast = self.forecast_from(hosts, departure, statuses, now);
        let is_caused_by_departure = |concern: &ClusterConcern| match concern {
            ClusterConcern::NoQuorumMargin { .. } => forecast.quorum.margin_before > 0,
            ClusterConcern::LastInSyncReplica { would_lose_writes, .. } => *would_lose_writes,
            ClusterConcern::GraceTooShort
            | ClusterConcern::WritesWouldBlock(_)
            | ClusterConcern::NeedsDepartingDisk(_)
            | ClusterConcern::CannotRejoin(_) => true,
            ClusterConcern::AlreadyOut(_)
            | ClusterConcern::NotMember(_)
            | ClusterConcern::LostHostUnconfirmed(_)
            | ClusterConcern::HostUnsettled(_)
            | ClusterConcern::ConfigurationsDiffer
            | ClusterConcern::HostUnreported(_)
            | ClusterConcern::WorkloadDown(_) => false,
        };

        let mut warnings: Vec<String> = forecast.quorum_objection().into_iter().collect();
        warnings.extend(forecast.describe_concerns(is_caused_by_departure));
        warnings.extend(forecast.workload_objections());
        warnings
    }
}
