//! The protection that an order takes away. The operator is told beforehand. It never decides whether the order is carried out.

use palisade_proto::{HostId, Time};

use crate::action::OrderRequest;
use crate::engine::Engine;
use crate::record::AlarmCode;
use crate::status::{ClusterConcern, DepartureKind, Status};
use palisade_config::{FencingMode, Workload};

impl Engine {
    /// The protection that the cluster loses by this order, a sentence each. `reports` is as for [`Self::forecast`]. Without it, only the
    /// losses that the heartbeats show are named.
    #[must_use]
    pub fn protection_losses(
        &self,
        request: &OrderRequest,
        reports: Option<&[Status]>,
        now: Time,
    ) -> Vec<String> {
        if !self.is_quorate(now) {
            // The order is refused.
            return Vec::new();
        }
        let without = |hosts: &[HostId], departure| self.lost_with(hosts, departure, reports, now);
        match request {
            OrderRequest::SetDrain { host, drain: true, .. } if !self.is_drained(*host) => {
                without(&[*host], DepartureKind::Drain)
            }
            OrderRequest::SetSiteDrain { site, drain: true, .. } => {
                let hosts =
                    self.cluster.site_named(site).into_iter().flat_map(|site| self.cluster.hosts_at(site));
                without(&hosts.map(|host| host.id).collect::<Vec<_>>(), DepartureKind::Drain)
            }
            OrderRequest::SetMaintenance { host, duration: Some(_), .. }
                if !self.is_in_maintenance(*host) =>
            {
                without(&[*host], DepartureKind::Leave)
            }
            OrderRequest::Fence { host, .. } => {
                // Until its proof the host is missing as after a crash, and then as if it had left.
                let until_proof =
                    self.forecast_from(&[*host], DepartureKind::Crash, reports, now).describe_quorum_gap();
                until_proof.into_iter().chain(without(&[*host], DepartureKind::Leave)).collect()
            }
            OrderRequest::SetDisarm { disarm_for: disarmed, .. } => {
                let armed = self.cluster.fencing.mode == FencingMode::Enforce;
                let longer = self.disarm_time_left(now).is_none_or(|left| left < *disarmed);
                let lost = (armed && longer && disarmed.0 > 0).then(|| {
                    format!(
                        "for {disarmed}, lost hosts are not fenced, and their workloads stay stopped. To end this earlier, run `palisade arm`"
                    )
                });
                lost.into_iter().collect()
            }
            OrderRequest::SetDesiredState { workload, should_run: false, .. } => {
                let needs = |other: &&Workload| {
                    other.start_after.contains(workload)
                        && !self.workloads.desired_state().stopped.contains(other.id)
                };
                let others =
                    self.cluster.workloads.iter().filter(needs).map(|workload| workload.name.as_str());
                let name = self.named_workload(*workload);
                let told = others.map(|other| {
                    format!(
                        "workload {other} starts after {name}, and keeps running without it. To stop it too, run `palisade workload stop {other}`"
                    )
                });
                told.collect()
            }
            OrderRequest::SetDesiredState { workload, should_run: true, .. } => {
                let (name, own) = (self.named_workload(*workload).name, self.status(now));
                let alarms = reports.into_iter().flatten().chain([&own]).flat_map(Status::active_alarms);
                let is_outside = alarms.into_iter().any(|alarm| {
                    alarm.code == AlarmCode::WorkloadOutsideItsHosts && alarm.is_about_workload(&name)
                });
                let told = (is_outside && self.workloads.desired_state().stopped.contains(*workload)).then(|| {
                    format!("workload {name} may still run outside the cluster. If it does, it then runs twice and damages its data")
                });
                told.into_iter().collect()
            }
            OrderRequest::RebuildReplica { workload, .. } => {
                let lost = self
                    .cluster
                    .workload(*workload)
                    .and_then(|workload| self.protection_lost_by_rebuild(workload));
                lost.into_iter().collect()
            }
            // What is lost can only be told with the facts of the program that keeps the copy.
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

    /// The protection that the cluster loses by the stop of this host's agent, a sentence each.
    #[must_use]
    pub fn protection_losses_of_stop(&self) -> Vec<String> {
        let counts = self.is_quorate(self.now) && !self.is_in_maintenance(self.me.host);
        if counts {
            self.lost_with(&[self.me.host], DepartureKind::Leave, None, self.now)
        } else {
            Vec::new()
        }
    }

    /// The part of the forecast that the departure causes. It leaves out what is wrong already.
    fn lost_with(
        &self,
        hosts: &[HostId],
        departure: DepartureKind,
        reports: Option<&[Status]>,
        now: Time,
    ) -> Vec<String> {
        let prediction = self.forecast_from(hosts, departure, reports, now);
        let is_caused = |concern: &ClusterConcern| match concern {
            ClusterConcern::NoQuorumMargin { .. } => prediction.quorum.margin_before > 0,
            ClusterConcern::LastInSyncReplica { would_lose_writes: is_lost, .. } => *is_lost,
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
        let mut told: Vec<String> = prediction.quorum_objection().into_iter().collect();
        told.extend(prediction.describe_concerns(is_caused));
        told.extend(prediction.workload_objections());
        told
    }
}
