//! Workloads whose data each of their hosts copies, as PostgreSQL and DRBD do it: which copy lacks no acknowledged write (SAFE-13).
//!
//! SAFE-1 already lets only one host run such a workload, the primary. In addition, a [`SyncSet`] names the **lives** whose copies are
//! complete. If a life is named in the newest sync set that it knows, then its copy lacks nothing: a primary goes on without a copy only
//! after the life with this copy has reported that it knows the newer sync set, or after that life is proven dead.
//!
//! `takeover` decides whether this host may become the primary, and `standbys` which copies a primary waits for. `generation` keeps older
//! data from undoing a restore, and `standby_timeout` lets a primary go on without a silent standby. The data program itself is
//! the task of the workload's driver. `notices` exchanges the sync sets, and `migration` lets a guest move live.
//! `status`, `alarms`, `loss` and `records` tell people.

mod alarms;
mod generation;
mod loss;
mod migration;
mod notices;
mod orders;
mod readers;
mod records;
mod standby_timeout;
mod standbys;
mod status;
mod table;
mod takeover;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use migration::StandbyOpenState;
pub(super) use notices::ReplicaNoticeRotation;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::wire::SUCCESSORS_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Seq, Time, WorkloadId};
use serde::{Deserialize, Serialize};
use standby_timeout::{SilentStandby, StandbyPromiseState};

pub(super) use table::{DisputedWorkloads, ReplicaTable};

use super::workloads::WorkloadPhase;
use crate::action::{EngineAction, ReplicaOrder, ReplicaReport};
use crate::engine::Engine;

/// This host's copy of one workload's data.
#[derive(Debug, Default, Serialize, Deserialize)]
struct LocalReplica {
    /// The newest sync set that this life knows. It is saved in `/run`, so that a restart of the agent does not forget it.
    known_sync_set: SyncSet,
    /// The sync set beside the copy on the disk: the last one under which this host was the primary.
    stored_sync_set: SyncSet,
    state: ReplicaState,
    /// Whether the driver has reported what is on the disk.
    has_driver_report: bool,
    /// The sync set that is on its way to the disk.
    storing_sync_set: Option<SyncSet>,
    /// An operator accepts the loss of writes if this host becomes the primary: a random number for this loss.
    accepted_loss: Option<u64>,
    /// The claim for which `known_sync_set` was written.
    proposed_for_claim: Option<Seq>,
    /// The hosts that the data program was told to wait for, with the number of that order.
    wait_order: Option<(Vec<HostId>, u64)>,
    /// The last such order that the data program has confirmed.
    confirmed_wait_order: Option<u64>,
    /// The copy that is about to count again, with the number of the question whether it has caught up.
    catching_up_standby: Option<(Incarnation, Option<u64>)>,
    /// The standbys that the data program sends to, and those that it waits for in vain.
    connected_standbys: BTreeSet<HostId>,
    lagging_standbys: BTreeSet<HostId>,
    last_order: u64,
    /// The primary that this copy was told to follow.
    followed_primary: Option<HostId>,
    /// Whether this copy cannot follow the primary as it is.
    cannot_follow: bool,
    /// Since when only this host has all data, and since when its writes wait for a copy that does not follow.
    sole_replica_since: Option<Time>,
    stalled_since: Option<Time>,
    /// When the driver has last reported how far this copy is behind, and how far.
    reported_lag: Option<(Time, Duration)>,
    /// The other living members with a copy.
    other_members: BTreeSet<Incarnation>,
    /// Later than that, no host was the primary of which this life does not know.
    unknown_primary_until: Option<Time>,
    /// The driver was told that this host no longer keeps the copy.
    #[serde(default)]
    has_stopped_replicating: bool,
    /// The standby that an operator is about to restart, and until when this primary does not wait for it.
    #[serde(default)]
    released_standby: Option<(HostId, Time)>,
    /// Since when this standby has been recent enough for readers, and until when it stays so without another report.
    #[serde(default)]
    readable_period: Option<(Time, Time)>,
    /// Whether this standby is open for a guest that arrives.
    #[serde(default)]
    open_state: StandbyOpenState,
    /// Since when this primary waits for the other host to open its copy.
    #[serde(default)]
    migration_invited_at: Option<Time>,
    /// A command has declared this copy the origin of all copies, and its generation has not begun yet.
    #[serde(default)]
    is_declared_origin: bool,
    /// The claim during which the driver has reported that the data was replaced.
    #[serde(default)]
    replaced_for_claim: Option<Seq>,
    /// Since when this process has run the workload as the primary.
    #[serde(default)]
    primary_since: Option<Time>,
    /// Since when the keeper of a member has not reported.
    #[serde(default)]
    keeper_unreported_since: Option<Time>,
    /// What this life has promised for the time in which it is a standby.
    #[serde(default)]
    standby_promise: Option<StandbyPromiseState>,
    /// The silent standbys that this primary is about to go on without.
    #[serde(default)]
    silent_standbys: BTreeMap<Incarnation, SilentStandby>,
    /// The sync set that was in force when this copy was ordered to be made anew.
    #[serde(default)]
    rebuilt_under: Option<SyncSet>,
}

impl LocalReplica {
    /// The configuration names other data, as in a major upgrade of PostgreSQL. Its driver has reported nothing yet, and has got no order.
    /// The sync sets still hold (SAFE-13).
    pub(super) fn reset_for_other_data(&mut self) {
        let promise = self.standby_promise.take();
        *self = Self {
            known_sync_set: self.known_sync_set.clone(),
            last_order: self.last_order,
            standby_promise: promise,
            ..Self::default()
        };
    }

    /// Without a sync set beside it, a copy does not say which sync sets its host has written before: its disk is another one, or it was
    /// just made anew. Then it counts as absent.
    fn advertised_state(&self) -> ReplicaState {
        if self.stored_sync_set == SyncSet::default() { ReplicaState::Absent } else { self.state }
    }

    /// Whether a primary's copy has become unusable since its start.
    fn has_failed_disk(&self) -> bool {
        self.state == ReplicaState::Partial
    }

    fn lag_at(&self, now: Time) -> Option<Duration> {
        self.reported_lag.map(|(at, behind)| Duration(behind.0.saturating_add(now.since(at).0)))
    }

    fn next_order_number(&mut self) -> u64 {
        self.last_order += 1;
        self.last_order
    }
}

impl Engine {
    /// A driver reports about this host's copy of a workload's data.
    pub fn handle_replica_report(&mut self, id: WorkloadId, report: ReplicaReport, now: Time) {
        self.begin_input(now);
        let me = self.me;
        if let ReplicaReport::Problem(problem) = &report {
            self.report_keeper_problem(id, problem.as_deref());
        }
        if let Some(copy) = self.workloads.replicas.get_mut(&id) {
            match report {
                ReplicaReport::FoundOnDisk { state, sync_set } => {
                    self.has_unsent_changes |= !copy.has_driver_report || copy.state != state;
                    if copy.stored_sync_set != sync_set {
                        copy.is_declared_origin = sync_set == SyncSet::for_origin(me.host);
                    }
                    // SAFE-13: a generation that this life has learned before the first report must not hide an independent one.
                    let is_hidden = !copy.has_driver_report && !copy.known_sync_set.descends_from(&sync_set);
                    copy.has_driver_report = true;
                    copy.state = state;
                    copy.stored_sync_set = sync_set;
                    if copy.stored_sync_set.is_newer(&copy.known_sync_set) || is_hidden {
                        copy.known_sync_set = copy.stored_sync_set.clone();
                    }
                }
                ReplicaReport::SyncSetStored(sync_set) => {
                    copy.storing_sync_set.take_if(|storing| *storing == sync_set);
                    copy.is_declared_origin = false;
                    let before = std::mem::replace(&mut copy.stored_sync_set, sync_set);
                    // The other hosts learn only now which copy counts again.
                    if copy.stored_sync_set.is_newer(&copy.known_sync_set)
                        && copy.stored_sync_set.written_by == Some(me)
                    {
                        copy.known_sync_set = copy.stored_sync_set.clone();
                    }
                    self.has_unsent_changes = true;
                    self.record_sync_set(id, &before);
                }
                ReplicaReport::CannotFollow => copy.cannot_follow = true,
                ReplicaReport::Problem(_) => {}
                ReplicaReport::DataReplaced => self.begin_generation_for_start(id),
                ReplicaReport::OpenForMigration => {
                    copy.open_state = StandbyOpenState::Open;
                    self.has_unsent_changes = true;
                }
                ReplicaReport::LagMeasured { lag_ms: ms } => {
                    copy.reported_lag = Some((self.now, Duration(ms)))
                }
                ReplicaReport::ReadableWithDelay(delay_ms) => copy.note_apply_delay(me, delay_ms, self.now),
                ReplicaReport::WaitOrderConfirmed(order) => copy.confirmed_wait_order = Some(order),
                ReplicaReport::StandbyConnected(host) => {
                    copy.lagging_standbys.remove(&host);
                    copy.connected_standbys.insert(host);
                }
                ReplicaReport::StandbyLagging(host) => {
                    copy.connected_standbys.remove(&host);
                    copy.lagging_standbys.insert(host);
                }
                ReplicaReport::CaughtUp { host, order_number: order } => {
                    if let Some((who, Some(asked))) = copy.catching_up_standby
                        && (who.host, asked) == (host, order)
                    {
                        self.count_replica_in_sync(id, who);
                    }
                }
            }
        }
        self.run_state_machines();
    }

    /// SAFE-13: the workload has run on another host too, so only an operator may discard what this life has written.
    pub(super) fn mark_replica_disputed(&mut self, id: WorkloadId) {
        let was_primary = self
            .workloads
            .replicas
            .get(&id)
            .is_some_and(|copy| copy.stored_sync_set.written_by == Some(self.me));
        if was_primary && !mutant::is_active(Mutant::TwiceOverwrites) {
            self.workloads.disputed_workloads.insert(id);
            self.save_state();
        }
    }

    /// SAFE-13: only an operator may discard a copy that went on alone, after a loss of which the running primary has never heard. A reboot has
    /// ended that split.
    fn dispute_unheard_losses(&mut self) {
        let is_unheard = |(id, copy): (&WorkloadId, &LocalReplica)| {
            let is_new = copy.has_driver_report
                && !copy.stored_sync_set.generations.is_empty()
                && !copy.stored_sync_set.is_disputed()
                && !self.workloads.disputed_workloads.contains(*id);
            let primary = is_new.then(|| self.host_running_guest(*id)).flatten()?;
            let theirs = &self.last_replica_notice(self.heartbeat_of(primary)?, *id)?.sync_set;
            let is_unheard = theirs.written_by == Some(primary)
                && copy.stored_sync_set.descends_from(theirs)
                && !theirs.descends_from(&copy.stored_sync_set);
            is_unheard.then_some((*id, primary))
        };
        for (id, primary) in self.workloads.replicas.iter().filter_map(is_unheard).collect::<Vec<_>>() {
            let (name, here, there) =
                (self.named_workload(id), self.host_name(self.me.host), self.host_name(primary.host));
            let what = format!(
                "workload {name} has run on {here} while {there} went on with it. Both replicas are kept. Check its data"
            );
            self.report_split_brain(Some(id), &what);
            self.workloads.disputed_workloads.insert(id);
            self.save_state();
        }
    }

    /// Stores that beside each such copy, as soon as its workload has ended here.
    fn store_disputed_marks(&mut self) {
        self.dispute_unheard_losses();
        for id in self
            .workloads
            .disputed_workloads
            .iter()
            .filter(|id| !self.workloads.local_phases().contains_key(id))
            .collect::<Vec<_>>()
        {
            match self.workloads.replicas.get(&id) {
                Some(copy) if !copy.has_driver_report || copy.storing_sync_set.is_some() => {}
                Some(copy) if !copy.stored_sync_set.is_disputed() => {
                    let sync_set = copy.stored_sync_set.to_disputed(u64::from_le_bytes(self.me.id.0));
                    self.write_sync_set(id, sync_set.clone());
                    self.store_sync_set(id, sync_set);
                }
                Some(_) | None => self.workloads.disputed_workloads.remove(id),
            }
        }
    }

    /// Whether a life could take over without a loss, by its own last word. Both sides of a split have that word.
    pub(in crate::engine) fn reports_replica_in_sync(&self, who: Incarnation, id: WorkloadId) -> bool {
        if who == self.me && self.has_expired_as_standby(id) {
            return false;
        }
        let told = if who == self.me {
            self.workloads.replicas.get(&id).map(|copy| (copy.advertised_state(), &copy.known_sync_set))
        } else {
            let notice = self.heartbeat_of(who).and_then(|said| self.last_replica_notice(said, id));
            notice.map(|notice| (notice.state, &notice.sync_set))
        };
        told.is_some_and(|(state, sync_set)| {
            state == ReplicaState::Usable && sync_set.complete_replicas.contains(&who)
        })
    }

    /// The sync set under which this life is the primary.
    #[must_use]
    pub fn sync_set_in_force(&self, id: WorkloadId) -> Option<&SyncSet> {
        let copy = self.workloads.replicas.get(&id)?;
        (copy.known_sync_set == copy.stored_sync_set && copy.known_sync_set.written_by == Some(self.me))
            .then_some(&copy.known_sync_set)
    }

    /// Takes over the newer sync sets of a member that has written them, or that knows a newer generation. A delayed heartbeat of a dead host does not count. A host
    /// that is not a member yet takes over none, because the members do not wait for its word.
    pub(in crate::engine) fn merge_sync_sets(&mut self, heartbeat: &Heartbeat) {
        let is_member = self.is_admitted() || mutant::is_active(Mutant::CopyNewcomerTakes);
        let is_living =
            self.electorate.is_living_voter(heartbeat.from) || mutant::is_active(Mutant::CopyDeadSpeak);
        if !is_member || !is_living || heartbeat.lineage != self.membership.cold_start_id() {
            return;
        }
        for notice in &self.notices_with_newer_sync_set(heartbeat) {
            let runs = matches!(
                self.workloads.local_phases().get(&notice.workload),
                Some(here) if !matches!(here, WorkloadPhase::Claimed(_) | WorkloadPhase::AwaitingJournal(..))
            );
            let Some(copy) = self.workloads.replicas.get_mut(&notice.workload).filter(|_| !runs) else {
                continue;
            };
            if copy.open_state == StandbyOpenState::Closed || mutant::is_active(Mutant::CopyOpenLearns) {
                let before = std::mem::replace(&mut copy.known_sync_set, notice.sync_set.clone());
                if !before.descends_from(&copy.known_sync_set) {
                    // The age of the old data says nothing about the new data, which has to be copied even from the same primary.
                    (copy.reported_lag, copy.followed_primary) = (None, None);
                }
                self.has_unsent_changes = true;
                if mutant::is_active(Mutant::CopyMembersStore) {
                    let sync_set = copy.known_sync_set.clone();
                    self.store_sync_set(notice.workload, sync_set);
                }
                self.record_left_out_of_sync_set(notice.workload, &before);
            }
        }
    }

    /// The other living members that have a copy or should have one, each with its last notice about it. A host that a sync set names counts
    /// too, even if the configuration no longer has it. A successor counts until its heartbeat shows that it has no copy.
    fn other_replica_holders(
        &self,
        id: WorkloadId,
    ) -> impl Iterator<Item = (Incarnation, Option<&ReplicaNotice>)> {
        let hosts = self.cluster.workload(id).map_or(&[][..], |workload| &workload.hosts);
        let copy = self.workloads.replicas.get(&id);
        let is_named = move |who: &Incarnation| {
            copy.is_some_and(|copy| {
                copy.stored_sync_set.complete_replicas.contains(who)
                    || copy.known_sync_set.complete_replicas.contains(who)
            })
        };
        // SAFE-13: a successor without a notice may still have its copy. An agent that has restarted has no heartbeat of a host that is
        // cut off, and no host tells its copies while it hears an older agent.
        let may_succeed = move |who: &Incarnation| {
            let names = |sync_set: &SyncSet| sync_set.successors.contains(who.host);
            copy.is_some_and(|copy| names(&copy.stored_sync_set) || names(&copy.known_sync_set))
                && (self.heartbeat_of(*who).is_none() || self.hears_older_agent(SUCCESSORS_VERSION))
                && !mutant::is_active(Mutant::CopySuccessorUnheard)
        };
        let others = self.electorate.living_voters().filter(|who| *who != self.me);
        others
            .map(move |who| (who, self.heartbeat_of(who).and_then(|said| self.last_replica_notice(said, id))))
            .filter(move |(who, notice)| {
                notice.is_some() || hosts.contains(&who.host) || is_named(who) || may_succeed(who)
            })
    }

    /// Whether a takeover of the workload's data needs an answer from this member.
    pub(super) fn may_have_replica(&self, member: Incarnation, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.is_replicated())
            && self.other_replica_holders(id).any(|(who, _)| who == member)
    }

    /// Whether every other living member with a copy knows exactly this sync set. Then none of them can go on from an older one.
    fn is_sync_set_in_force(&self, id: WorkloadId) -> bool {
        mutant::is_active(Mutant::CopyUnconfirmed) || self.members_unaware_of_sync_set(id).next().is_none()
    }

    /// The other living members with a copy that do not report exactly the sync set that this life knows.
    fn members_unaware_of_sync_set(&self, id: WorkloadId) -> impl Iterator<Item = Incarnation> {
        let known = self.workloads.replicas.get(&id).map(|copy| &copy.known_sync_set);
        let unaware = self
            .other_replica_holders(id)
            .filter(move |(_, notice)| notice.is_none_or(|one| Some(&one.sync_set) != known));
        unaware.map(|(who, _)| who)
    }

    /// Writes a new sync set, which the next heartbeat tells. It is saved in `/run` before.
    fn write_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(copy) = self.workloads.replicas.get_mut(&id) {
            copy.known_sync_set = sync_set;
            copy.rebuilt_under = None;
            self.has_unsent_changes = true;
            self.save_state();
        }
    }

    fn store_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(copy) = self.workloads.replicas.get_mut(&id) {
            copy.storing_sync_set = Some(sync_set.clone());
            self.actions.push_back(EngineAction::Replica { id, order: ReplicaOrder::StoreSyncSet(sync_set) });
        }
    }

    /// Stores the sync set that this life knows beside the copy. True once it is there.
    fn store_known_sync_set(&mut self, id: WorkloadId) -> bool {
        let Some(copy) = self.workloads.replicas.get(&id) else { return true };
        if copy.known_sync_set != copy.stored_sync_set && copy.storing_sync_set.is_none() {
            let sync_set = copy.known_sync_set.clone();
            self.store_sync_set(id, sync_set);
            return false;
        }
        copy.known_sync_set == copy.stored_sync_set
    }
}
