//! Whether a copy of a workload's data could take over after the hosts have gone (PROTOCOL, "Copies").

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{Duration, HostId, Incarnation};

use super::Forecaster;
use crate::status::{
    ClusterConcern, DepartureKind, LocalWorkloadState, ReplicaStatus, ReplicationStatus, StartRefusal,
    TakeoverObstacle, WorkloadFate, WorkloadForecast,
};
use palisade_config::Workload;

impl Forecaster<'_> {
    /// Whether this member would lose writes if it took over, or why it cannot. `lacks_writes`: the member itself says so now.
    pub(super) fn check_takeover(
        &self,
        workload: &Workload,
        on: Incarnation,
        lacks_writes: bool,
        delay: Duration,
    ) -> Result<bool, TakeoverObstacle> {
        let Some(copies) = self.engine.replication_status(workload) else { return Ok(false) };
        let notice = self.notice(workload, on).ok_or(TakeoverObstacle::ReplicaUnreported)?;
        let is_complete =
            !lacks_writes && self.is_complete(&copies, on) && notice.sync_set.complete_replicas.contains(&on);
        let catches_up = self.will_catch_up(workload, on.host) && notice.state == ReplicaState::Usable;
        let loses_writes = !is_complete && !catches_up;
        if loses_writes {
            self.within_max_loss(workload, &copies, on, &notice, delay)?;
        }
        if self.member_statuses.is_none() {
            return Ok(loses_writes);
        }
        let own = self.status_of(on).and_then(|report| {
            report.workload_named(&workload.name)?.replication.as_ref()?.replica_on(&report.host)
        });
        // An agent of version 0.3 tells only what its copy does.
        let own = own
            .filter(|copy| copy.has_host_answered || copy.activity.is_some())
            .ok_or(TakeoverObstacle::ReplicaUnreported)?;
        own.takeover_obstacle
            .clone()
            .map_or(Ok(loses_writes), |why| Err(TakeoverObstacle::TakeoverFails(why)))
    }

    /// PROTOCOL, "Sites": with `replication = "async"`, the primary waits for a copy at the other site once its own site is drained.
    /// A primary that is already stopping does not wait.
    pub(super) fn will_catch_up(&self, workload: &Workload, host: HostId) -> bool {
        let is_abroad = self.engine.cluster.home_site(workload).is_some_and(|home| !home.contains(host));
        let stops = |who: &Incarnation| {
            let there = self.status_of(*who).and_then(|report| report.workload_named(&workload.name));
            there.is_some_and(|there| there.local_state == LocalWorkloadState::Stopping)
        };
        workload.replicates_async
            && is_abroad
            && self.drains_home_of(workload)
            && !self.departing_incarnations.iter().any(stops)
    }

    /// The workloads whose last complete copy goes, or whose writes would wait.
    pub(super) fn replicas_at_risk(&self, orphans: &[WorkloadForecast]) -> Vec<ClusterConcern> {
        let mut concerns = Vec::new();
        // A drained host keeps its copies.
        for workload in
            self.engine.cluster.workloads.iter().filter(|_| self.departure != DepartureKind::Drain)
        {
            let Some(copies) = self.engine.replication_status(workload) else { continue };
            let name = workload.name.clone();
            let staying = self.survivors.iter().filter(|who| self.is_complete(&copies, **who)).count();
            let has_copy = |who: &Incarnation| workload.hosts.contains(&who.host);
            if copies.synchronous_strict
                && staying < 2
                && self.is_desired_running(workload)
                && self.departing_incarnations.iter().any(has_copy)
            {
                concerns.push(ClusterConcern::WritesWouldBlock(name.clone()));
            }
            if staying == 0 && self.departing_incarnations.iter().any(|who| self.is_complete(&copies, *who)) {
                let runs = |who: &Incarnation| {
                    copies.replica_on(self.engine.host_name(who.host)).is_some_and(ReplicaStatus::is_primary)
                };
                // PROTOCOL, "Copies", rule 9.
                let lacks_disk = |who: &Incarnation| {
                    self.notice(workload, *who).is_some_and(|notice| notice.state == ReplicaState::Partial)
                };
                if self.survivors.iter().any(|who| runs(who) && lacks_disk(who)) {
                    concerns.push(ClusterConcern::NeedsDepartingDisk(name.clone()));
                }
                let is_lost = orphans
                    .iter()
                    .any(|one| one.name == name && matches!(one.fate, WorkloadFate::StartsWithLoss(_)));
                concerns
                    .push(ClusterConcern::LastInSyncReplica { workload: name, would_lose_writes: is_lost });
            }
        }
        concerns
    }

    /// Rule 8. The loss counts until the last primary is proven dead.
    fn within_max_loss(
        &self,
        workload: &Workload,
        copies: &ReplicationStatus,
        on: Incarnation,
        notice: &ReplicaNotice,
        delay: Duration,
    ) -> Result<(), TakeoverObstacle> {
        let is_allowed = workload.max_data_loss > Duration(0)
            && self.departure != DepartureKind::Drain
            && notice.state == ReplicaState::Usable
            && notice.sync_set.successors.contains(on.host)
            && notice.sync_set.written_by.is_some_and(|by| self.departing_incarnations.contains(&by))
            && !self.survivors.iter().any(|who| self.is_complete(copies, *who));
        let behind = notice
            .max_lag
            .filter(|_| is_allowed)
            .ok_or(TakeoverObstacle::Refuses(StartRefusal::ReplicaOutOfSync))?;
        let lost = behind.0.saturating_add(delay.0);
        if lost <= workload.max_data_loss.0 { Ok(()) } else { Err(TakeoverObstacle::BeyondMaxLoss(lost)) }
    }

    fn is_complete(&self, copies: &ReplicationStatus, who: Incarnation) -> bool {
        copies.replica_on(self.engine.host_name(who.host)).is_some_and(|copy| copy.is_in_sync)
    }

    /// What a member says about its copy in its heartbeats.
    fn notice(&self, workload: &Workload, who: Incarnation) -> Option<ReplicaNotice> {
        if who == self.engine.me {
            return self.engine.own_replica_notices().find(|notice| notice.workload == workload.id);
        }
        self.engine.last_replica_notice(self.engine.heartbeat_of(who)?, workload.id).cloned()
    }
}
