//! An operator replaces the copied data with the steps of `palisade restore` and `palisade replica setup`. A fault may end the command
//! after any step.
//!
//! D5: no completed replacement is undone, except by a host that has missed it and later starts alone. New data ends with a write of its
//! own, which counts as acknowledged once the command has returned. So D1 notices a primary with older data.

use palisade_core::action::{OrderRequest, ReplicaOrder, ReplicaReport};
use palisade_core::status::{ReplicationStatus, RestoredDataRole, WorkloadStatus};
use palisade_proto::HostId;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::replication::{ReplicaState, SyncSet};

use super::REPLICATED_WORKLOAD;
use crate::sim::world::SimWorld;
use crate::sim::{HOST_NAMES, Micros, ms};

/// The command gives up on a step after this time.
const STEP_TIMEOUT: Micros = ms(15_000);

/// A command that replaces the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DataReplacement {
    /// A backup is restored on the primary.
    Restore,
    /// The restored data runs for a moment, and is then replaced by the previous data.
    FailedRestore,
    /// The workload is removed and its data changed by hand. A new setup then discards the other copies. The agents still remember their
    /// sync sets.
    Setup,
}

#[derive(Debug, Default)]
pub(super) struct GenerationState {
    command: Option<Command>,
    /// A command has begun to replace the data, so the operator has given up the present writes.
    pub(super) is_replacing: bool,
    /// The last write of the data that the last completed command has put in place.
    marker: Option<u32>,
    /// The last generation that an operator has completed.
    current: Option<Generation>,
    /// Two generations have had writes, and an operator has not chosen one yet.
    is_forked: bool,
}

#[derive(Debug)]
struct Generation {
    sync_set: SyncSet,
    /// For each copy: its host was absent, or its disk has a sync set by which it needs no other host.
    may_start_alone: Vec<bool>,
    /// Some host has had a quorum in which no member had this generation on its disk.
    was_out_of_reach: bool,
}

#[derive(Debug)]
struct Command {
    how: DataReplacement,
    host: usize,
    boot: u64,
    step: Step,
    deadline: Micros,
    /// The data that a rollback brings back, with its sync set.
    previous: Option<(Vec<u32>, SyncSet)>,
    /// The newest generation before the last order of this command.
    generation_before: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Stopping,
    /// Until every member knows the generation. A rollback exchanges the data after that.
    Announcing {
        is_rollback: bool,
    },
    Storing,
    /// The restored data runs until then, and turns out to be useless.
    Trying(Micros),
    StoppingForRollback,
}

impl GenerationState {
    pub(super) fn has_lost_replacement(&self, acknowledged: &[u32]) -> bool {
        !self.is_forked && self.marker.is_some_and(|marker| !acknowledged.contains(&marker))
    }
}

impl SimWorld {
    pub(in crate::sim) fn begin_replacement(&mut self, how: DataReplacement, host: usize) {
        let primary = (0..self.setup.replica_count).find(|host| self.is_primary(*host));
        let host = if how == DataReplacement::Setup { host } else { primary.unwrap_or(host) };
        let is_busy = self.database.as_ref().is_none_or(|database| database.generations.command.is_some());
        if is_busy || self.setup.removed_replica_host.is_some() || self.workload_status(host).is_none() {
            return;
        }
        self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), false);
        let (boot, deadline) = (self.machines[host].boot_count, self.now + STEP_TIMEOUT);
        self.keep_command(Command {
            how,
            host,
            boot,
            step: Step::Stopping,
            deadline,
            previous: None,
            generation_before: None,
        });
    }

    fn keep_command(&mut self, command: Command) {
        if let Some(database) = &mut self.database {
            database.generations.command = Some(command);
        }
    }

    /// Takes the next step of the running command, if its condition holds.
    pub(super) fn continue_replacement(&mut self) {
        let command = self.database.as_mut().and_then(|database| database.generations.command.take());
        let Some(mut command) = command else { return };
        let machine = &self.machines[command.host];
        if !machine.is_up || machine.boot_count != command.boot || self.now > command.deadline {
            return self.start_on_any_host();
        }
        let Some(status) = self.workload_status(command.host) else { return self.keep_command(command) };
        let Some(next) = self.take_step(&mut command, &status) else { return };
        if next != command.step {
            self.trace(|| format!("{}: {:?}: {next:?}", HOST_NAMES[command.host], command.how));
            (command.step, command.deadline) = (next, self.now + STEP_TIMEOUT);
        }
        self.keep_command(command);
    }

    /// `None`: the command has ended.
    fn take_step(&mut self, command: &mut Command, status: &WorkloadStatus) -> Option<Step> {
        let host = command.host;
        let copies = status.replication.as_ref()?;
        let is_stopped = !status.should_run()
            && self.machines.iter().all(|one| !one.workload_runs.contains_key(&REPLICATED_WORKLOAD));
        // The mutant stands for a product without generations, whose command would not wait for one either.
        let is_generation_missing = !copies.has_generation_after(command.generation_before)
            && !mutant::is_active(Mutant::KeepGenerationWhenDataReplaced);
        match command.step {
            Step::Stopping
                if is_stopped && command.how == DataReplacement::Setup && self.may_set_up(host) =>
            {
                self.set_up(host);
                Some(Step::Storing)
            }
            Step::Stopping if is_stopped && command.how != DataReplacement::Setup => {
                let is_live =
                    status.check_restore_on(HOST_NAMES[host], true) == Ok(RestoredDataRole::LiveData);
                if !is_live || !self.order_generation(host) {
                    return Some(Step::Stopping);
                }
                command.generation_before = copies.data_generation;
                let copy = &self.database.as_ref()?.replicas[host];
                let (mut writes, sync_set) = (copy.writes.clone(), copy.sync_set.clone());
                command.previous = Some((writes.clone(), sync_set.clone()));
                writes.truncate(self.rng.index(writes.len() + 1));
                self.put_in_place(host, writes, sync_set);
                Some(Step::Announcing { is_rollback: false })
            }
            Step::StoppingForRollback if is_stopped && self.order_generation(host) => {
                command.generation_before = copies.data_generation;
                Some(Step::Announcing { is_rollback: true })
            }
            Step::Announcing { .. } | Step::Storing if is_generation_missing => Some(command.step),
            Step::Announcing { is_rollback } if copies.unaware_of_generation.is_empty() => {
                if is_rollback {
                    let (writes, sync_set) = command.previous.take()?;
                    self.put_in_place(host, writes, sync_set);
                }
                Some(Step::Storing)
            }
            Step::Storing if self.is_generation_stored(host, copies) && is_stopped => {
                let database = self.database.as_mut()?;
                database.stats.data_replacements += 1;
                database.acknowledged_writes = database.replicas[host].writes.clone();
                let marker = database.acknowledged_writes.last().copied();
                self.complete_generation(host, marker);
                self.trace(|| format!("{}: {:?} is complete", HOST_NAMES[host], command.how));
                // The operator may wait before the start, as after `--no-start`.
                let wait = if self.rng.chance(300) { ms(self.rng.log_range(100, 10_000)) } else { 0 };
                Some(Step::Trying(self.now + wait))
            }
            Step::Trying(start) if self.now >= start => {
                if is_stopped {
                    self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), true);
                }
                if command.how != DataReplacement::FailedRestore || command.previous.is_none() {
                    return None;
                }
                if self.has_no_primary() || !self.rng.chance(20) {
                    return Some(command.step);
                }
                self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), false);
                Some(Step::StoppingForRollback)
            }
            step => Some(step),
        }
    }

    /// The command has failed, and the operator wants the workload back.
    fn start_on_any_host(&mut self) {
        for host in 0..self.machines.len() {
            if !self.machines[host].is_frozen {
                self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), true);
            }
        }
    }

    fn workload_status(&self, host: usize) -> Option<WorkloadStatus> {
        let machine = Some(&self.machines[host]).filter(|machine| !machine.is_frozen)?;
        let status = machine.process.as_ref()?.engine.status(machine.clock.time(self.now));
        status.workloads.into_iter().next()
    }

    fn order_generation(&mut self, host: usize) -> bool {
        let mut is_accepted = false;
        self.with_engine(host, |engine, now| {
            let (reason, by) = ("a restore".to_owned(), "root".to_owned());
            let order = OrderRequest::NewGeneration {
                workload: REPLICATED_WORKLOAD,
                host: None,
                reason,
                ordered_by: by,
            };
            is_accepted = engine.handle_request(order, now).is_ok();
        });
        if is_accepted && let Some(database) = &mut self.database {
            database.generations.is_replacing = true;
        }
        is_accepted
    }

    fn is_generation_stored(&self, host: usize, copies: &ReplicationStatus) -> bool {
        let Some(copy) = self.database.as_ref().map(|database| &database.replicas[host]) else {
            return false;
        };
        let stored = copies.replica_on(HOST_NAMES[host]).and_then(|own| own.data_generation);
        // The agent has heard of the exchange, and has not taken the origin of a setup for the end of it.
        let is_reported =
            copy.reports.is_empty() && copy.orders.is_empty() && copy.sync_set.written_by.is_some();
        is_reported && stored == copies.data_generation && copies.unaware_of_generation.is_empty()
    }

    /// A setup needs all hosts, and no keeper works while the workload is removed.
    fn may_set_up(&self, host: usize) -> bool {
        let Some(database) = &self.database else { return false };
        let is_idle = |(other, copy): (usize, &super::SimReplica)| {
            let status = self.workload_status(other);
            copy.orders.is_empty()
                && copy.reports.is_empty()
                && status.is_some_and(|status| !status.should_run() && status.busy_hosts.is_empty())
        };
        database.replicas[host].state == ReplicaState::Usable
            && database.replicas.iter().enumerate().all(is_idle)
    }

    fn set_up(&mut self, host: usize) {
        for other in (0..self.setup.replica_count).filter(|other| *other != host) {
            let Some(database) = &mut self.database else { return };
            let copy = &mut database.replicas[other];
            (copy.state, copy.sync_set, copy.rebuilding_process) =
                (ReplicaState::Partial, SyncSet::default(), None);
            let found = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
            self.with_engine(other, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, found, now)
            });
        }
        let writes = self.database.as_ref().map(|database| database.replicas[host].writes.clone());
        let origin = SyncSet::for_origin(HostId::new(host as u8).expect("few hosts"));
        self.put_in_place(host, writes.unwrap_or_default(), origin.clone());
        // The keeper of a new workload reports before the engine decides anything about it.
        let found = ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: origin };
        if let Some(database) = &mut self.database {
            database.replicas[host].reports.clear();
        }
        self.with_engine(host, |engine, now| engine.handle_replica_report(REPLICATED_WORKLOAD, found, now));
    }

    /// Exchanges the data on a host. The operator has given up the writes that the new data lacks.
    fn put_in_place(&mut self, host: usize, mut writes: Vec<u32>, sync_set: SyncSet) {
        let Some(database) = &mut self.database else { return };
        let common =
            writes.iter().zip(&database.acknowledged_writes).take_while(|(one, other)| one == other).count();
        database.acknowledged_writes.truncate(common);
        database.last_write += 1;
        database.write_times.insert(database.last_write, self.now);
        writes.push(database.last_write);
        (database.generations.is_replacing, database.generations.marker) = (true, None);
        let copy = &mut database.replicas[host];
        (copy.writes, copy.state, copy.sync_set, copy.rebuilding_process) =
            (writes, ReplicaState::Usable, sync_set, None);
        let found = ReplicaReport::FoundOnDisk { state: copy.state, sync_set: copy.sync_set.clone() };
        self.queue_replica_report(host, found, ms(1000));
    }

    /// From now on, no host may start with data from before the generation that `host` has on its disk.
    pub(super) fn complete_generation(&mut self, host: usize, marker: Option<u32>) {
        let members = self.living_members(host);
        let Some(database) = &mut self.database else { return };
        let sync_set = database.replicas[host].sync_set.clone();
        let id = HostId::new(host as u8).expect("few hosts");
        let may_start_alone = |(other, copy): (usize, &super::SimReplica)| {
            !members.contains(&other) || !copy.sync_set.contains_host(id)
        };
        let may_start_alone = database.replicas.iter().enumerate().map(may_start_alone).collect();
        database.used_loss_acceptances.extend(&sync_set.generations);
        let is_forked = database.generations.is_forked
            && database.replicas.iter().any(|copy| !sync_set.descends_from(&copy.sync_set));
        let current = Some(Generation { sync_set, may_start_alone, was_out_of_reach: false });
        let command = database.generations.command.take();
        database.generations = GenerationState { command, is_replacing: false, marker, current, is_forked };
    }

    /// The hosts whose present lives this host counts as members.
    fn living_members(&self, host: usize) -> Vec<usize> {
        let Some(engine) = self.machines[host].process.as_ref().map(|process| &process.engine) else {
            return Vec::new();
        };
        let living =
            engine.voters().iter().filter(|who| engine.dead_incarnations().all(|dead| dead != **who));
        living
            .filter(|who| self.machines[who.host.index()].incarnation == Some(**who))
            .map(|who| who.host.index())
            .collect()
    }

    pub(super) fn note_generation_out_of_reach(&mut self) {
        let Some(database) = &self.database else { return };
        let Some(current) = database.generations.current.as_ref().filter(|one| !one.was_out_of_reach) else {
            return;
        };
        let has_generation = |host: &usize| {
            // No keeper reads the disk of a host that the configuration no longer names.
            let copy =
                database.replicas.get(*host).filter(|_| self.setup.removed_replica_host != Some(*host));
            copy.is_some_and(|copy| copy.sync_set.descends_from(&current.sync_set))
        };
        let is_alone = |host: usize| {
            let machine = &self.machines[host];
            let now = machine.clock.time(self.now);
            machine.process.as_ref().is_some_and(|process| process.engine.is_quorate(now))
                && !self.living_members(host).iter().any(has_generation)
        };
        let was_out_of_reach = (0..database.replicas.len()).any(is_alone);
        if let Some(current) = self.database.as_mut().and_then(|one| one.generations.current.as_mut()) {
            current.was_out_of_reach = was_out_of_reach;
        }
    }

    /// A host that has missed a generation cannot know of it. Its data and the newer data then both count, until an operator chooses.
    pub(super) fn tolerate_lone_start(&mut self, primary: usize) {
        let Some(database) = &mut self.database else { return };
        let (copy, generations) = (&database.replicas[primary], &mut database.generations);
        let has_started_alone = generations.current.as_ref().is_some_and(|current| {
            !copy.sync_set.descends_from(&current.sync_set)
                && current.was_out_of_reach
                && current.may_start_alone[primary]
        });
        if has_started_alone && !std::mem::replace(&mut generations.is_forked, true) {
            database.stats.lone_starts += 1;
        }
        if generations.is_forked && !copy.writes.starts_with(&database.acknowledged_writes) {
            database.acknowledged_writes.clear();
        }
    }

    /// Whether an operator has begun a generation on this host that another copy lacks. That copy may have started alone.
    pub(in crate::sim) fn has_generation_that_others_missed(&self, host: usize) -> bool {
        let Some(database) = self.database.as_ref().filter(|_| self.setup.has_late_keepers) else {
            return false;
        };
        let Some(own) = database.replicas.get(host) else { return false };
        database.replicas.iter().any(|other| own.sync_set.supersedes(&other.sync_set))
    }

    pub(in crate::sim) fn operator_rebuilds(&mut self, host: usize) {
        if self.machines[host].is_frozen {
            return;
        }
        self.with_engine(host, |engine, now| {
            let (reason, by) = ("a damaged page".to_owned(), "root".to_owned());
            drop(engine.handle_request(
                OrderRequest::RebuildReplica {
                    workload: REPLICATED_WORKLOAD,
                    host: None,
                    reason,
                    ordered_by: by,
                },
                now,
            ));
        });
    }

    pub(in crate::sim) fn cut_power_of_primary(&mut self, back: Micros) {
        if let Some(primary) = (0..self.setup.replica_count).find(|host| self.is_primary(*host)) {
            self.note_unplanned_loss();
            self.lose_power(primary, Some(back));
        }
    }

    /// Counts the orders by which a primary goes on without a member that is outside of its view.
    pub(super) fn count_standby_timeouts(&mut self, host: usize, order: &ReplicaOrder) {
        let ReplicaOrder::StoreSyncSet(sync_set) = order else { return };
        let (Some(process), Some(database)) = (&self.machines[host].process, &mut self.database) else {
            return;
        };
        let engine = &process.engine;
        let is_silent = |who| {
            engine.voters().contains(who)
                && !engine.view().contains(who)
                && engine.dead_incarnations().all(|dead| dead != *who)
        };
        let mut before = database.replicas[host].sync_set.complete_replicas.iter();
        if before.any(|who| !sync_set.complete_replicas.contains(who) && is_silent(who)) {
            database.stats.standby_timeouts += 1;
        }
    }
}
