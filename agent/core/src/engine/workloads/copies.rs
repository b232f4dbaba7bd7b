//! Workloads whose data each of their hosts copies, as PostgreSQL and DRBD do it: which copy lacks no acknowledged write (SAFE-13).
//!
//! SAFE-1 already lets only one host run such a workload, the primary. In addition, a [`SyncSet`] names the **lives** whose copies are
//! complete. If a life is named in the newest sync set that it knows, then its copy lacks nothing: a primary goes on without a copy only
//! after the life with this copy has reported that it knows the newer sync set, or after that life is proven dead.
//!
//! `takeover` decides whether this host may become the primary, and `standbys` which copies a primary waits for. `generation` keeps older
//! data from undoing a restore, and `standby_timeout` lets a primary go on without a silent standby. The data program itself is
//! the task of the workload's driver. `notices` exchanges the sync sets, and `migration` lets a guest move live.
//! `shown`, `alarms`, `loss` and `records` tell people.

mod alarms;
mod generation;
mod loss;
mod migration;
mod notices;
mod orders;
mod readers;
mod records;
mod shown;
mod standby_timeout;
mod standbys;
mod takeover;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use migration::Opening;
pub(super) use notices::Notices;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaNotice, ReplicaState, SyncSet};
use palisade_proto::wire::SUCCESSORS_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Seq, Time, WorkloadId};
use serde::{Deserialize, Serialize};
use standby_timeout::{Promise, Silence};

use super::LocalWorkload;
use crate::action::{Action, CopyOrder, CopyReport};
use crate::config::Cluster;
use crate::engine::Engine;
use crate::persisted::Saved;

/// This host's copy of one workload's data.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LocalCopy {
    /// The newest sync set that this life knows. It is saved in `/run`, so that a restart of the agent does not forget it.
    known: SyncSet,
    /// The sync set beside the copy on the disk: the last one under which this host was the primary.
    stored: SyncSet,
    state: ReplicaState,
    /// Whether the driver has reported what is on the disk.
    looked: bool,
    /// The sync set that is on its way to the disk.
    storing: Option<SyncSet>,
    /// An operator accepts the loss of writes if this host becomes the primary: a random number for this loss.
    accepted_loss: Option<u64>,
    /// The claim for which `known` was written.
    proposed_for: Option<Seq>,
    /// The hosts that the data program was told to wait for, with the number of that order.
    asked_to_wait: Option<(Vec<HostId>, u64)>,
    /// The last such order that the data program has confirmed.
    waits: Option<u64>,
    /// The copy that is about to count again, with the number of the question whether it has caught up.
    joining: Option<(Incarnation, Option<u64>)>,
    /// The standbys that the data program sends to, and those that it waits for in vain.
    follows: BTreeSet<HostId>,
    lags: BTreeSet<HostId>,
    last_order: u64,
    /// The primary that this copy was told to follow.
    following: Option<HostId>,
    /// Whether this copy cannot follow the primary as it is.
    cannot_follow: bool,
    /// Since when only this host has all data, and since when its writes wait for a copy that does not follow.
    single_since: Option<Time>,
    stalled_since: Option<Time>,
    /// When the driver has last reported how far this copy is behind, and how far.
    behind: Option<(Time, Duration)>,
    /// The other living members with a copy.
    others: BTreeSet<Incarnation>,
    /// Later than that, no host was the primary of which this life does not know.
    unknown_until: Option<Time>,
    /// The driver was told that this host no longer keeps the copy.
    #[serde(default)]
    has_ended: bool,
    /// The standby that an operator is about to restart, and until when this primary does not wait for it.
    #[serde(default)]
    released: Option<(HostId, Time)>,
    /// Since when this standby has been recent enough for readers, and until when it stays so without another report.
    #[serde(default)]
    readable: Option<(Time, Time)>,
    /// Whether this standby is open for a guest that arrives.
    #[serde(default)]
    opening: Opening,
    /// Since when this primary waits for the other host to open its copy.
    #[serde(default)]
    invited_at: Option<Time>,
    /// A command has declared this copy the origin of all copies, and its generation has not begun yet.
    #[serde(default)]
    is_new_origin: bool,
    /// The claim during which the driver has reported that the data was replaced.
    #[serde(default)]
    replaced_for: Option<Seq>,
    /// Since when this process has run the workload as the primary.
    #[serde(default)]
    primary_since: Option<Time>,
    /// Since when the keeper of a member has not reported.
    #[serde(default)]
    unread_since: Option<Time>,
    /// What this life has promised for the time in which it is a standby.
    #[serde(default)]
    promise: Option<Promise>,
    /// The silent standbys that this primary is about to go on without.
    #[serde(default)]
    silent: BTreeMap<Incarnation, Silence>,
    /// The sync set that was in force when this copy was ordered to be made anew.
    #[serde(default)]
    rebuilt_under: Option<SyncSet>,
}

/// The copies as the previous process of this life knew them. A host goes on answering for a copy that the configuration no longer names.
pub(super) fn restore(cluster: &Cluster, saved: &Saved, me: HostId) -> BTreeMap<WorkloadId, LocalCopy> {
    let copied = cluster.workloads.iter().filter(|one| one.is_replicated() && one.hosts.contains(&me));
    let mut copies: BTreeMap<WorkloadId, LocalCopy> =
        copied.map(|one| (one.id, LocalCopy::default())).collect();
    for (id, known) in saved.sync_sets.iter().filter(|_| !mutant::is_active(Mutant::CopyRestartForgets)) {
        copies.insert(*id, LocalCopy { known: known.clone(), ..LocalCopy::default() });
    }
    for (id, saved) in
        saved.standby_promises.iter().filter(|_| !mutant::is_active(Mutant::StandbyRestartRenews))
    {
        copies.entry(*id).or_default().promise = Some(Promise::new(saved.clone()));
    }
    copies
}

impl LocalCopy {
    pub(super) fn known(&self) -> &SyncSet {
        &self.known
    }

    /// The configuration names other data, as in a major upgrade of PostgreSQL. Its driver has reported nothing yet, and has got no order.
    /// The sync sets still hold (SAFE-13).
    pub(super) fn turn_to_other_data(&mut self) {
        let promise = self.promise.take();
        *self = Self { known: self.known.clone(), last_order: self.last_order, promise, ..Self::default() };
    }

    /// Without a sync set beside it, a copy does not say which sync sets its host has written before: its disk is another one, or it was
    /// just made anew. Then it counts as absent.
    fn told_state(&self) -> ReplicaState {
        if self.stored == SyncSet::default() { ReplicaState::Absent } else { self.state }
    }

    /// Whether a primary's copy has become unusable since its start.
    fn has_failed_disk(&self) -> bool {
        self.state == ReplicaState::Partial
    }

    fn behind_at(&self, now: Time) -> Option<Duration> {
        self.behind.map(|(at, behind)| Duration(behind.0.saturating_add(now.since(at).0)))
    }

    fn next_order(&mut self) -> u64 {
        self.last_order += 1;
        self.last_order
    }
}

impl Engine {
    /// A driver reports about this host's copy of a workload's data.
    pub fn handle_copy(&mut self, id: WorkloadId, report: CopyReport, now: Time) {
        self.begin(now);
        let me = self.me;
        if let CopyReport::Problem(problem) = &report {
            self.tell_problem(id, problem.as_deref());
        }
        if let Some(copy) = self.workloads.copies.get_mut(&id) {
            match report {
                CopyReport::Found { state, sync_set } => {
                    self.dirty |= !copy.looked || copy.state != state;
                    if copy.stored != sync_set {
                        copy.is_new_origin = sync_set == SyncSet::for_origin(me.host);
                    }
                    // SAFE-13: a generation that this life has learned before the first report must not hide an independent one.
                    let is_hidden = !copy.looked && !copy.known.descends_from(&sync_set);
                    copy.looked = true;
                    copy.state = state;
                    copy.stored = sync_set;
                    if copy.stored.is_newer(&copy.known) || is_hidden {
                        copy.known = copy.stored.clone();
                    }
                }
                CopyReport::Stored(sync_set) => {
                    copy.storing.take_if(|storing| *storing == sync_set);
                    copy.is_new_origin = false;
                    let before = std::mem::replace(&mut copy.stored, sync_set);
                    // The other hosts learn only now which copy counts again.
                    if copy.stored.is_newer(&copy.known) && copy.stored.written_by == Some(me) {
                        copy.known = copy.stored.clone();
                    }
                    self.dirty = true;
                    self.record_sync_set(id, &before);
                }
                CopyReport::CannotFollow => copy.cannot_follow = true,
                CopyReport::Problem(_) => {}
                CopyReport::Replaced => self.begin_generation_for_start(id),
                CopyReport::Opened => {
                    copy.opening = Opening::Open;
                    self.dirty = true;
                }
                CopyReport::Behind { ms } => copy.behind = Some((self.now, Duration(ms))),
                CopyReport::Readable(delay_ms) => copy.take_readable(me, delay_ms, self.now),
                CopyReport::Waits(order) => copy.waits = Some(order),
                CopyReport::Follows(host) => {
                    copy.lags.remove(&host);
                    copy.follows.insert(host);
                }
                CopyReport::Lags(host) => {
                    copy.follows.remove(&host);
                    copy.lags.insert(host);
                }
                CopyReport::CaughtUp { host, order } => {
                    if let Some((who, Some(asked))) = copy.joining
                        && (who.host, asked) == (host, order)
                    {
                        self.count_copy(id, who);
                    }
                }
            }
        }
        self.settle();
    }

    /// SAFE-13: the workload has run on another host too, so only an operator may discard what this life has written.
    pub(super) fn dispute_copy(&mut self, id: WorkloadId) {
        let was_primary =
            self.workloads.copies.get(&id).is_some_and(|copy| copy.stored.written_by == Some(self.me));
        if was_primary && !mutant::is_active(Mutant::TwiceOverwrites) {
            self.workloads.disputed.insert(id);
            self.save();
        }
    }

    /// SAFE-13: only an operator may discard a copy that went on alone, after a loss of which the running primary has never heard. A reboot has
    /// ended that split.
    fn dispute_unheard_losses(&mut self) {
        let is_unheard = |(id, copy): (&WorkloadId, &LocalCopy)| {
            let is_new = copy.looked
                && !copy.stored.generations.is_empty()
                && !copy.stored.is_disputed()
                && !self.workloads.disputed.contains(*id);
            let primary = is_new.then(|| self.runner(*id)).flatten()?;
            let theirs = &self.notice_in(self.heartbeat_of(primary)?, *id)?.sync_set;
            let is_unheard = theirs.written_by == Some(primary)
                && copy.stored.descends_from(theirs)
                && !theirs.descends_from(&copy.stored);
            is_unheard.then_some((*id, primary))
        };
        for (id, primary) in self.workloads.copies.iter().filter_map(is_unheard).collect::<Vec<_>>() {
            let (name, here, there) =
                (self.named_workload(id), self.name(self.me.host), self.name(primary.host));
            let what = format!(
                "workload {name} has run on {here} while {there} went on with it. Both replicas are kept. Check its data"
            );
            self.tell_split_brain(Some(id), &what);
            self.workloads.disputed.insert(id);
            self.save();
        }
    }

    /// Stores that beside each such copy, as soon as its workload has ended here.
    fn store_disputes(&mut self) {
        self.dispute_unheard_losses();
        for id in self
            .workloads
            .disputed
            .iter()
            .filter(|id| !self.workloads.here.contains_key(id))
            .collect::<Vec<_>>()
        {
            match self.workloads.copies.get(&id) {
                Some(copy) if !copy.looked || copy.storing.is_some() => {}
                Some(copy) if !copy.stored.is_disputed() => {
                    let sync_set = copy.stored.to_disputed(u64::from_le_bytes(self.me.id.0));
                    self.write_sync_set(id, sync_set.clone());
                    self.store_sync_set(id, sync_set);
                }
                Some(_) | None => drop(self.workloads.disputed.remove(id)),
            }
        }
    }

    /// Whether a life could take over without a loss, by its own last word. Both sides of a split have that word.
    pub(in crate::engine) fn reports_complete_copy(&self, who: Incarnation, id: WorkloadId) -> bool {
        if who == self.me && self.has_expired_as_standby(id) {
            return false;
        }
        let told = if who == self.me {
            self.workloads.copies.get(&id).map(|copy| (copy.told_state(), &copy.known))
        } else {
            let notice = self.heartbeat_of(who).and_then(|said| self.notice_in(said, id));
            notice.map(|notice| (notice.state, &notice.sync_set))
        };
        told.is_some_and(|(state, sync_set)| {
            state == ReplicaState::Usable && sync_set.complete_replicas.contains(&who)
        })
    }

    /// The sync set under which this life is the primary.
    #[must_use]
    pub fn copies_in_force(&self, id: WorkloadId) -> Option<&SyncSet> {
        let copy = self.workloads.copies.get(&id)?;
        (copy.known == copy.stored && copy.known.written_by == Some(self.me)).then_some(&copy.known)
    }

    /// Takes over the newer sync sets of a member that has written them, or that knows a newer generation. A delayed heartbeat of a dead host does not count. A host
    /// that is not a member yet takes over none, because the members do not wait for its word.
    pub(in crate::engine) fn merge_sync_sets(&mut self, heartbeat: &Heartbeat) {
        let is_member = self.is_admitted() || mutant::is_active(Mutant::CopyNewcomerTakes);
        let is_living = self.electorate.is_living(heartbeat.from) || mutant::is_active(Mutant::CopyDeadSpeak);
        if !is_member || !is_living || heartbeat.lineage != self.membership.found() {
            return;
        }
        for notice in &self.newer_notices(heartbeat) {
            let runs = matches!(
                self.workloads.here.get(&notice.workload),
                Some(here) if !matches!(here, LocalWorkload::Claimed(_) | LocalWorkload::Intended(..))
            );
            let Some(copy) = self.workloads.copies.get_mut(&notice.workload).filter(|_| !runs) else {
                continue;
            };
            if copy.opening == Opening::Closed || mutant::is_active(Mutant::CopyOpenLearns) {
                let before = std::mem::replace(&mut copy.known, notice.sync_set.clone());
                if !before.descends_from(&copy.known) {
                    // The age of the old data says nothing about the new data, which has to be copied even from the same primary.
                    (copy.behind, copy.following) = (None, None);
                }
                self.dirty = true;
                if mutant::is_active(Mutant::CopyMembersStore) {
                    let sync_set = copy.known.clone();
                    self.store_sync_set(notice.workload, sync_set);
                }
                self.record_left_out(notice.workload, &before);
            }
        }
    }

    /// The other living members that have a copy or should have one, each with its last notice about it. A host that a sync set names counts
    /// too, even if the configuration no longer has it. A successor counts until its heartbeat shows that it has no copy.
    fn other_copies(&self, id: WorkloadId) -> impl Iterator<Item = (Incarnation, Option<&ReplicaNotice>)> {
        let hosts = self.cluster.workload(id).map_or(&[][..], |workload| &workload.hosts);
        let copy = self.workloads.copies.get(&id);
        let is_named = move |who: &Incarnation| {
            copy.is_some_and(|copy| {
                copy.stored.complete_replicas.contains(who) || copy.known.complete_replicas.contains(who)
            })
        };
        // SAFE-13: a successor without a notice may still have its copy. An agent that has restarted has no heartbeat of a host that is
        // cut off, and no host tells its copies while it hears an older agent.
        let may_succeed = move |who: &Incarnation| {
            let names = |sync_set: &SyncSet| sync_set.successors.contains(who.host);
            copy.is_some_and(|copy| names(&copy.stored) || names(&copy.known))
                && (self.heartbeat_of(*who).is_none() || self.speaks_to_older(SUCCESSORS_VERSION))
                && !mutant::is_active(Mutant::CopySuccessorUnheard)
        };
        let others = self.electorate.living().filter(|who| *who != self.me);
        others.map(move |who| (who, self.heartbeat_of(who).and_then(|said| self.notice_in(said, id)))).filter(
            move |(who, notice)| {
                notice.is_some() || hosts.contains(&who.host) || is_named(who) || may_succeed(who)
            },
        )
    }

    /// Whether a takeover of the workload's data needs an answer from this member.
    pub(super) fn may_have_copy(&self, member: Incarnation, id: WorkloadId) -> bool {
        self.cluster.workload(id).is_some_and(|workload| workload.is_replicated())
            && self.other_copies(id).any(|(who, _)| who == member)
    }

    /// Whether every other living member with a copy knows exactly this sync set. Then none of them can go on from an older one.
    fn is_in_force(&self, id: WorkloadId) -> bool {
        mutant::is_active(Mutant::CopyUnconfirmed) || self.unaware_members(id).next().is_none()
    }

    /// The other living members with a copy that do not report exactly the sync set that this life knows.
    fn unaware_members(&self, id: WorkloadId) -> impl Iterator<Item = Incarnation> {
        let known = self.workloads.copies.get(&id).map(|copy| &copy.known);
        let unaware = self
            .other_copies(id)
            .filter(move |(_, notice)| notice.is_none_or(|one| Some(&one.sync_set) != known));
        unaware.map(|(who, _)| who)
    }

    /// Writes a new sync set, which the next heartbeat tells. It is saved in `/run` before.
    fn write_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(copy) = self.workloads.copies.get_mut(&id) {
            copy.known = sync_set;
            copy.rebuilt_under = None;
            self.dirty = true;
            self.save();
        }
    }

    fn store_sync_set(&mut self, id: WorkloadId, sync_set: SyncSet) {
        if let Some(copy) = self.workloads.copies.get_mut(&id) {
            copy.storing = Some(sync_set.clone());
            self.actions.push_back(Action::Copy { id, order: CopyOrder::Store(sync_set) });
        }
    }

    /// Stores the sync set that this life knows beside the copy. True once it is there.
    fn store_known(&mut self, id: WorkloadId) -> bool {
        let Some(copy) = self.workloads.copies.get(&id) else { return true };
        if copy.known != copy.stored && copy.storing.is_none() {
            let sync_set = copy.known.clone();
            self.store_sync_set(id, sync_set);
            return false;
        }
        copy.known == copy.stored
    }
}
