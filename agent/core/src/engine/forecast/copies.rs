//! Whether a copy of a workload's data could take over after the hosts have gone (PROTOCOL, "Copies").

use palisade_proto::replication::{ReplicaNotice, ReplicaState};
use palisade_proto::{Duration, HostId, Incarnation};

use super::Forecast;
use crate::config::Workload;
use crate::status::{
    Concern, CopiesStatus, CopyStatus, Departure, Fate, LocalState, Obstacle, PredictedWorkload, StartRefusal,
};

impl Forecast<'_> {
    /// Whether this member would lose writes if it took over, or why it cannot. `lacks_writes`: the member itself says so now.
    pub(super) fn takeover(
        &self,
        workload: &Workload,
        on: Incarnation,
        lacks_writes: bool,
        delay: Duration,
    ) -> Result<bool, Obstacle> {
        let Some(copies) = self.engine.copies_status(workload) else { return Ok(false) };
        let notice = self.notice(workload, on).ok_or(Obstacle::Unreported)?;
        let is_complete =
            !lacks_writes && self.is_complete(&copies, on) && notice.sync_set.complete_replicas.contains(&on);
        let catches_up = self.catches_up(workload, on.host) && notice.state == ReplicaState::Usable;
        let loses_writes = !is_complete && !catches_up;
        if loses_writes {
            self.within_max_loss(workload, &copies, on, &notice, delay)?;
        }
        if self.reports.is_none() {
            return Ok(loses_writes);
        }
        let own = self
            .report(on)
            .and_then(|report| report.workload_named(&workload.name)?.copies.as_ref()?.of(&report.host));
        // An agent of version 0.3 tells only what its copy does.
        let own = own.filter(|copy| copy.answered || copy.does.is_some()).ok_or(Obstacle::Unreported)?;
        own.cannot_take_over.clone().map_or(Ok(loses_writes), |why| Err(Obstacle::TakeoverFails(why)))
    }

    /// PROTOCOL, "Sites": with `replication = "async"`, the primary waits for a copy at the other site once its own site is drained.
    /// A primary that is already stopping does not wait.
    pub(super) fn catches_up(&self, workload: &Workload, host: HostId) -> bool {
        let is_abroad = self.engine.cluster.home_site(workload).is_some_and(|home| !home.contains(host));
        let stops = |who: &Incarnation| {
            let there = self.report(*who).and_then(|report| report.workload_named(&workload.name));
            there.is_some_and(|there| there.here == LocalState::Stopping)
        };
        workload.replicates_async
            && is_abroad
            && self.drains_home_of(workload)
            && !self.lives.iter().any(stops)
    }

    /// The workloads whose last complete copy goes, or whose writes would wait.
    pub(super) fn copies_at_risk(&self, orphans: &[PredictedWorkload]) -> Vec<Concern> {
        let mut concerns = Vec::new();
        // A drained host keeps its copies.
        for workload in self.engine.cluster.workloads.iter().filter(|_| self.departure != Departure::Drain) {
            let Some(copies) = self.engine.copies_status(workload) else { continue };
            let name = workload.name.clone();
            let staying = self.survivors.iter().filter(|who| self.is_complete(&copies, **who)).count();
            let has_copy = |who: &Incarnation| workload.hosts.contains(&who.host);
            if copies.synchronous_strict
                && staying < 2
                && self.is_desired(workload)
                && self.lives.iter().any(has_copy)
            {
                concerns.push(Concern::WritesWait(name.clone()));
            }
            if staying == 0 && self.lives.iter().any(|who| self.is_complete(&copies, *who)) {
                let runs = |who: &Incarnation| {
                    copies.of(self.engine.name(who.host)).is_some_and(CopyStatus::is_primary)
                };
                // PROTOCOL, "Copies", rule 9.
                let lacks_disk = |who: &Incarnation| {
                    self.notice(workload, *who).is_some_and(|notice| notice.state == ReplicaState::Partial)
                };
                if self.survivors.iter().any(|who| runs(who) && lacks_disk(who)) {
                    concerns.push(Concern::NeedsDisk(name.clone()));
                }
                let is_lost =
                    orphans.iter().any(|one| one.name == name && matches!(one.fate, Fate::StartsWithLoss(_)));
                concerns.push(Concern::LastCopy { workload: name, is_lost });
            }
        }
        concerns
    }

    /// Rule 8. The loss counts until the last primary is proven dead.
    fn within_max_loss(
        &self,
        workload: &Workload,
        copies: &CopiesStatus,
        on: Incarnation,
        notice: &ReplicaNotice,
        delay: Duration,
    ) -> Result<(), Obstacle> {
        let is_allowed = workload.max_data_loss > Duration(0)
            && self.departure != Departure::Drain
            && notice.state == ReplicaState::Usable
            && notice.sync_set.successors.contains(on.host)
            && notice.sync_set.written_by.is_some_and(|by| self.lives.contains(&by))
            && !self.survivors.iter().any(|who| self.is_complete(copies, *who));
        let behind =
            notice.max_lag.filter(|_| is_allowed).ok_or(Obstacle::Refuses(StartRefusal::LacksWrites))?;
        let lost = behind.0.saturating_add(delay.0);
        if lost <= workload.max_data_loss.0 { Ok(()) } else { Err(Obstacle::BeyondMaxLoss(lost)) }
    }

    fn is_complete(&self, copies: &CopiesStatus, who: Incarnation) -> bool {
        copies.of(self.engine.name(who.host)).is_some_and(|copy| copy.complete)
    }

    /// What a member says about its copy in its heartbeats.
    fn notice(&self, workload: &Workload, who: Incarnation) -> Option<ReplicaNotice> {
        if who == self.engine.me {
            return self.engine.own_notices().find(|notice| notice.workload == workload.id);
        }
        self.engine.notice_in(self.engine.heartbeat_of(who)?, workload.id).cloned()
    }
}
