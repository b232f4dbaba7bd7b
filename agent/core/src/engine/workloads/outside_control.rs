//! Workloads that go on running outside the agent's control: one that was removed from this host's configuration alone, and a guest that a
//! person has migrated to an unknown place (PROTOCOL, "Workloads").
//!
//! SAFE-1: this host keeps its claim for as long as a member could start such a workload. When the claim has to end, the workload is marked
//! as stopped in the whole cluster, so that only an operator starts it.

use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Heartbeat, Incarnation, WorkloadId};

use super::WorkloadPhase;
use super::migration::ARRIVAL_TIMEOUT;
use crate::engine::Engine;
use crate::persisted::OutsideControlReason;
use crate::record::AlarmCode;

impl Engine {
    /// The workloads with which this host is busy although it has no process of them to look after.
    pub(in crate::engine) fn outside_control_workloads(
        &self,
    ) -> impl Iterator<Item = (WorkloadId, OutsideControlReason)> {
        let all = self.workloads.outside_control.iter().map(|(id, why)| (*id, *why));
        all.filter(|(_, why)| {
            matches!(why, OutsideControlReason::RemovedFromConfig | OutsideControlReason::MigratedByHand(_))
        })
    }

    pub(super) fn is_outside_control(&self, id: WorkloadId) -> bool {
        self.outside_control_workloads().any(|(held, _)| held == id)
    }

    pub(super) fn hold_removed_workload(&mut self, id: WorkloadId) {
        if !mutant::is_active(Mutant::RemovedUnclaimed) {
            self.workloads.outside_control.insert(id, OutsideControlReason::RemovedFromConfig);
        }
    }

    /// libvirt says that a guest which this host runs or stops was migrated away. The agent's own migrations have their own rules.
    pub(super) fn hold_migrated_guest(&mut self, id: WorkloadId) {
        use WorkloadPhase::{PartRestartPending, Running, Stopping};
        // A life that has not joined kills even what it cannot see. libvirt then tells of a migration in an earlier life.
        let was_here = self.membership.presence() != MemberPresence::Joining
            && matches!(
                self.workloads.local_phases.get(&id),
                Some(Running | PartRestartPending(_) | Stopping { .. })
            );
        if was_here && !self.has_begun_migration(id) && !mutant::is_active(Mutant::MigratedRestarts) {
            self.workloads.outside_control.insert(id, OutsideControlReason::MigratedByHand(self.now));
        }
    }

    /// Whether a member may be about to find a guest. A host that left now would have to mark the guest as stopped.
    pub(in crate::engine) fn awaits_migrated_guest(&self) -> bool {
        self.outside_control_workloads()
            .any(|(_, why)| matches!(why, OutsideControlReason::MigratedByHand(since) if self.now < since.after(ARRIVAL_TIMEOUT)))
    }

    /// This host is about to say `left`.
    pub(in crate::engine) fn stop_outside_workloads(&mut self) {
        if mutant::is_active(Mutant::OutsideLeftBehind) {
            return self.workloads.outside_control.clear();
        }
        // Its last heartbeats name all of them, so that the alarms go on at the other hosts.
        for id in self.workloads.outside_control.keys().copied().collect::<Vec<_>>() {
            self.workloads.outside_control.insert(id, OutsideControlReason::RemovedFromConfig);
            self.keep_stopped(id);
        }
    }

    /// A member says `left`, and is still busy with these workloads. Its mark may lose against a newer change of this host.
    pub(in crate::engine) fn note_workloads_left_behind(&mut self, said: &Heartbeat) {
        let is_news = self.electorate.is_living_voter(said.from);
        let known: Vec<WorkloadId> =
            said.busy_workloads.iter().filter(|id| is_news && self.cluster.workload(*id).is_some()).collect();
        for id in known {
            self.keep_stopped(id);
            self.workloads.outside_control.insert(id, OutsideControlReason::RanWhenHostLeft(said.from.host));
        }
    }

    fn keep_stopped(&mut self, id: WorkloadId) {
        self.set_desired_state(
            id,
            false,
            "the agent, because the workload may run outside the cluster".to_owned(),
        );
    }

    pub(in crate::engine) fn run_outside_workloads(&mut self) {
        if self.membership.presence() == MemberPresence::Left {
            return;
        }
        for (id, why) in self.workloads.outside_control.clone() {
            let next = self.next_outside(id, why);
            self.has_unsent_changes |= next.is_none();
            self.workloads.outside_control.remove(&id);
            self.workloads.outside_control.extend(next.map(|next| (id, next)));
        }
        let cluster = std::sync::Arc::clone(&self.cluster);
        for workload in &cluster.workloads {
            let (id, name, here) = (workload.id, &workload.name, self.host_name(self.me.host));
            let start = || {
                format!(
                    "To start it in the cluster, first shut it down where it runs, then run `palisade workload start {name}`"
                )
            };
            let is_stray = self.guest(id).is_some_and(|guest| guest.has_arrived)
                && !workload.hosts.contains(&self.me.host);
            let what = match self.workloads.outside_control.get(&id) {
                Some(OutsideControlReason::MissingAfterMigration) => Some(format!(
                    "guest {name} was migrated from {here} to a host outside the cluster, so no host starts it. Migrate it back to one of its `hosts`. An agent that starts on that other host kills the guest. {}",
                    start()
                )),
                Some(OutsideControlReason::RanWhenHostLeft(host)) => Some(format!(
                    "workload {name} may still run on {}, which has left the cluster, or on a host to which it was migrated. So no host starts it. To leave it there, remove it from cluster.toml on all hosts. {}",
                    self.host_name(*host),
                    start()
                )),
                _ if is_stray && self.workloads.local_phases.get(&id) == Some(&WorkloadPhase::Running) => {
                    Some(format!(
                        "guest {name} was migrated to {here}, which is not one of its `hosts`. Run `palisade workload move {name}`, or add {here} to `hosts`"
                    ))
                }
                Some(OutsideControlReason::RemovedFromConfig | OutsideControlReason::MigratedByHand(_))
                | None => None,
            };
            self.alarms.set(&mut self.actions, (id, AlarmCode::WorkloadOutsideItsHosts), what);
        }
    }

    /// `None`: the cluster knows again where the workload is, or no longer has it.
    fn next_outside(&mut self, id: WorkloadId, why: OutsideControlReason) -> Option<OutsideControlReason> {
        let is_configured = self.cluster.workload(id).is_some();
        let others = || self.electorate.living_voters().filter(|who| *who != self.me);
        match why {
            OutsideControlReason::RemovedFromConfig => {
                let agrees = |who: Incarnation| {
                    self.heartbeat_of(who).is_some_and(|said| said.config_digest == self.config_digest)
                };
                (!is_configured && !others().all(agrees)).then_some(why)
            }
            _ if !is_configured || self.host_running_guest(id).is_some() => None,
            OutsideControlReason::MigratedByHand(since) if self.now < since.after(ARRIVAL_TIMEOUT) => {
                self.wake_at(since.after(ARRIVAL_TIMEOUT));
                Some(why)
            }
            // A member may be about to find it.
            OutsideControlReason::MigratedByHand(_)
                if !self.is_quorate(self.now) || others().any(|who| self.is_busy_with_workload(who, id)) =>
            {
                Some(why)
            }
            OutsideControlReason::MigratedByHand(_) => {
                self.keep_stopped(id);
                Some(OutsideControlReason::MissingAfterMigration)
            }
            OutsideControlReason::MissingAfterMigration | OutsideControlReason::RanWhenHostLeft(_) => {
                self.workloads.desired_state.stopped.contains(id).then_some(why)
            }
        }
    }
}
