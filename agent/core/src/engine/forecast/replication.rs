//! Predicts whether a replicated workload could continue without losing data after some hosts have departed
//! (`witness/proto/PROTOCOL.md`, "Copies").
//!
//! Such a workload runs on its *primary*, and its other hosts keep *replicas* of its data. A replica is *in
//! sync* if it has every acknowledged write, and can then take over. A replica that lags behind can take over
//! only if the workload's `max_loss` setting allows the resulting loss. Each host describes its replica in a
//! *notice* in its heartbeats.
//!
//! The members that remain after the departure are the *survivors*.

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{Duration, HostId, Incarnation};

use super::Forecaster;
use crate::status::{
    ClusterConcern, DepartureKind, LocalWorkloadState, ReplicaStatus, ReplicationStatus, StartRefusal,
    TakeoverObstacle, WorkloadFate, WorkloadForecast,
};
use palisade_config::Workload;

/// How complete a host's data would be when it takes a workload over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TakeoverData {
    Complete,
    /// Some acknowledged writes would be lost, within the limit of `max_loss`.
    LacksWrites,
}

impl Forecaster<'_> {
    /// Predicts whether `member` would take the workload over with complete data or with missing writes, or
    /// why it could not take over.
    ///
    /// `refusals` are the member's present reasons not to start the workload, and `time_to_proof` is the time
    /// until the departing hosts would be proven off.
    pub(super) fn check_takeover(
        &self,
        workload: &Workload,
        member: Incarnation,
        refusals: &[StartRefusal],
        time_to_proof: Duration,
    ) -> Result<TakeoverData, TakeoverObstacle> {
        let Some(replication) = self.engine.replication_status(workload) else {
            return Ok(TakeoverData::Complete);
        };
        let notice = self.replica_notice(workload, member).ok_or(TakeoverObstacle::ReplicaUnreported)?;

        let is_in_sync = !refusals.contains(&StartRefusal::ReplicaOutOfSync)
            && self.is_in_sync(&replication, member)
            && notice.sync_set.complete_replicas.contains(&member);
        let will_be_in_sync =
            self.will_catch_up(workload, member.host) && notice.state == ReplicaState::Usable;
        let data = if is_in_sync || will_be_in_sync {
            TakeoverData::Complete
        } else {
            self.check_max_loss(workload, &replication, member, &notice, time_to_proof)?;
            TakeoverData::LacksWrites
        };

        if self.member_statuses.is_some() {
            self.check_reported_obstacle(workload, member)?;
        }
        Ok(data)
    }

    /// Checks that `member` has reported on its own replica, and has found nothing that would make a takeover
    /// fail.
    fn check_reported_obstacle(
        &self,
        workload: &Workload,
        member: Incarnation,
    ) -> Result<(), TakeoverObstacle> {
        let replica = self.status_of(member).and_then(|status| {
            status.workload_named(&workload.name)?.replication.as_ref()?.replica_on(&status.host)
        });
        // An agent of version 0.3 does not set `has_host_answered`, but does report the activity of its
        // replica.
        let replica = replica
            .filter(|replica| replica.has_host_answered || replica.activity.is_some())
            .ok_or(TakeoverObstacle::ReplicaUnreported)?;
        match &replica.takeover_obstacle {
            Some(reason) => Err(TakeoverObstacle::TakeoverFails(reason.clone())),
            None => Ok(()),
        }
    }

    /// Whether an asynchronous replica on `host` would be in sync by the time that it takes over.
    ///
    /// When the primary's whole site is drained, the primary waits for the replica at the other site before
    /// it stops (`PROTOCOL.md`, "Sites"). A primary that is already stopping does not wait.
    pub(super) fn will_catch_up(&self, workload: &Workload, host: HostId) -> bool {
        let is_at_other_site =
            self.engine.cluster.home_site(workload).is_some_and(|home| !home.contains(host));
        let is_stopping_on = |member: &Incarnation| {
            self.status_of(*member)
                .and_then(|status| status.workload_named(&workload.name))
                .is_some_and(|status| status.local_state == LocalWorkloadState::Stopping)
        };
        workload.replicates_async
            && is_at_other_site
            && self.drains_home_site_of(workload)
            && !self.departing_incarnations.iter().any(is_stopping_on)
    }

    /// Returns the concerns about workloads whose writes would block, or whose last in-sync replica would
    /// depart. `orphans` are the forecasts for the workloads of the departing hosts.
    pub(super) fn replicas_at_risk(&self, orphans: &[WorkloadForecast]) -> Vec<ClusterConcern> {
        // A drained host keeps its replicas.
        if self.departure == DepartureKind::Drain {
            return Vec::new();
        }

        let mut concerns = Vec::new();
        for workload in &self.engine.cluster.workloads {
            let Some(replication) = self.engine.replication_status(workload) else { continue };
            let name = &workload.name;
            let in_sync_survivors =
                self.survivors.iter().filter(|survivor| self.is_in_sync(&replication, **survivor)).count();

            // Strictly synchronous replication acknowledges a write only when two hosts have it.
            let loses_a_replica =
                self.departing_incarnations.iter().any(|member| workload.hosts.contains(&member.host));
            if replication.synchronous_strict
                && in_sync_survivors < 2
                && loses_a_replica
                && self.is_desired_running(workload)
            {
                concerns.push(ClusterConcern::WritesWouldBlock(name.clone()));
            }

            let loses_last_in_sync_replica = in_sync_survivors == 0
                && self.departing_incarnations.iter().any(|member| self.is_in_sync(&replication, *member));
            if loses_last_in_sync_replica {
                if self
                    .survivors
                    .iter()
                    .any(|survivor| self.is_primary_without_disk(workload, &replication, *survivor))
                {
                    concerns.push(ClusterConcern::NeedsDepartingDisk(name.clone()));
                }
                let would_lose_writes = orphans.iter().any(|orphan| {
                    orphan.name == *name && matches!(orphan.fate, WorkloadFate::StartsWithLoss(_))
                });
                concerns
                    .push(ClusterConcern::LastInSyncReplica { workload: name.clone(), would_lose_writes });
            }
        }
        concerns
    }

    /// Whether `member` is the primary, but lacks a complete disk of its own and depends on that of a peer
    /// (`PROTOCOL.md`, "Copies", rule 9).
    fn is_primary_without_disk(
        &self,
        workload: &Workload,
        replication: &ReplicationStatus,
        member: Incarnation,
    ) -> bool {
        replication.replica_on(self.engine.host_name(member.host)).is_some_and(ReplicaStatus::is_primary)
            && self
                .replica_notice(workload, member)
                .is_some_and(|notice| notice.state == ReplicaState::Partial)
    }

    /// Checks that `max_loss` would let the lagging replica of `member` take over (`PROTOCOL.md`, "Copies",
    /// rule 8).
    fn check_max_loss(
        &self,
        workload: &Workload,
        replication: &ReplicationStatus,
        member: Incarnation,
        notice: &ReplicaNotice,
        time_to_proof: Duration,
    ) -> Result<(), TakeoverObstacle> {
        // Data may be given up only if the departing primary has listed this replica as allowed to take over
        // with a loss (a *successor*), and no survivor has all the data.
        let is_loss_permitted = workload.max_data_loss > Duration(0)
            && self.departure != DepartureKind::Drain
            && notice.state == ReplicaState::Usable
            && notice.sync_set.successors.contains(member.host)
            && notice
                .sync_set
                .written_by
                .is_some_and(|primary| self.departing_incarnations.contains(&primary))
            && !self.survivors.iter().any(|survivor| self.is_in_sync(replication, *survivor));
        let lag = match notice.max_lag {
            Some(lag) if is_loss_permitted => lag,
            Some(_) | None => return Err(TakeoverObstacle::Refuses(StartRefusal::ReplicaOutOfSync)),
        };

        // The old primary may accept writes until it is proven off, so that time adds to the loss.
        let loss_ms = lag.0.saturating_add(time_to_proof.0);
        if loss_ms <= workload.max_data_loss.0 {
            Ok(())
        } else {
            Err(TakeoverObstacle::BeyondMaxLoss(loss_ms))
        }
    }

    fn is_in_sync(&self, replication: &ReplicationStatus, member: Incarnation) -> bool {
        replication.replica_on(self.engine.host_name(member.host)).is_some_and(|replica| replica.is_in_sync)
    }

    /// Returns the latest notice of `member` about its replica of the workload.
    fn replica_notice(&self, workload: &Workload, member: Incarnation) -> Option<ReplicaNotice> {
        if member == self.engine.me {
            return self.engine.own_replica_notices().find(|notice| notice.workload == workload.id);
        }
        self.engine.last_replica_notice(self.engine.heartbeat_of(member)?, workload.id).cloned()
    }
}
