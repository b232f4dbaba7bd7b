//! Simulates an operator who replaces the replicated data, following the steps of `palisade restore` and
//! `palisade replica setup`. A fault may abort the command after any step.
//!
//! Each replacement begins a new *generation* of the data. Invariant D5 (`witness/proto/PROTOCOL.md`) says
//! that a completed replacement is never undone, except by a host that missed it and later starts alone. To
//! check this, the new data ends with a unique marker write, which counts as acknowledged once the command
//! completes. A primary with older data then fails the ordinary check for lost writes.
//!
//! The *sync set* is the stored list of up-to-date replicas, and also records their generation. A *keeper* is
//! the process that manages the replica on one host.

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
    /// The workload is removed and its data is changed by hand. A new setup then discards the other replicas,
    /// while the agents still remember the old sync sets.
    Setup,
}

#[derive(Debug, Default)]
pub(super) struct GenerationState {
    command: Option<Command>,
    /// A command has begun to replace the data, so the operator accepts the loss of the current writes.
    pub(super) is_replacing: bool,
    /// The marker write of the last completed command.
    marker: Option<u32>,
    /// The last generation that an operator has completed.
    current: Option<Generation>,
    /// Two generations have diverged, and no operator has chosen between them yet.
    is_forked: bool,
}

#[derive(Debug)]
struct Generation {
    sync_set: SyncSet,
    /// For each replica, whether it may legitimately start with older data. This is the case if its host was
    /// not a member when the generation was completed, or if its sync set does not list the host that has the
    /// new data.
    may_start_alone: Vec<bool>,
    /// Some host has had a quorum in which no member had this generation on its disk.
    was_missing_from_a_quorum: bool,
}

#[derive(Debug)]
struct Command {
    replacement: DataReplacement,
    host: usize,
    boot: u64,
    step: Step,
    deadline: Micros,
    /// The data that a rollback brings back, with its sync set.
    previous: Option<(Vec<u32>, SyncSet)>,
    /// The newest generation before this command last ordered a new one.
    generation_before: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Stopping,
    /// Waiting until every member knows the new generation. A rollback swaps the data only after that.
    Announcing {
        is_rollback: bool,
    },
    Storing,
    /// The workload is started on the new data at the given time. A failed restore is then rolled back.
    Trying(Micros),
    StoppingForRollback,
}

impl GenerationState {
    pub(super) fn has_lost_replacement(&self, acknowledged: &[u32]) -> bool {
        !self.is_forked && self.marker.is_some_and(|marker| !acknowledged.contains(&marker))
    }
}

impl SimWorld {
    pub(in crate::sim) fn begin_replacement(&mut self, replacement: DataReplacement, host: usize) {
        let primary = (0..self.setup.replica_count).find(|host| self.is_primary(*host));
        let host = if replacement == DataReplacement::Setup { host } else { primary.unwrap_or(host) };
        let is_busy = self.database.as_ref().is_none_or(|database| database.generations.command.is_some());
        if is_busy || self.setup.removed_replica_host.is_some() || self.workload_status(host).is_none() {
            return;
        }
        self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), false);
        let (boot, deadline) = (self.machines[host].boot_count, self.now + STEP_TIMEOUT);
        self.store_command(Command {
            replacement,
            host,
            boot,
            step: Step::Stopping,
            deadline,
            previous: None,
            generation_before: None,
        });
    }

    fn store_command(&mut self, command: Command) {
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
        let Some(status) = self.workload_status(command.host) else { return self.store_command(command) };
        let Some(next) = self.take_step(&mut command, &status) else { return };
        if next != command.step {
            self.trace(|| format!("{}: {:?}: {next:?}", HOST_NAMES[command.host], command.replacement));
            (command.step, command.deadline) = (next, self.now + STEP_TIMEOUT);
        }
        self.store_command(command);
    }

    /// Returns the step that the command is in afterwards, or `None` if the command has ended.
    fn take_step(&mut self, command: &mut Command, status: &WorkloadStatus) -> Option<Step> {
        let host = command.host;
        let replication = status.replication.as_ref()?;
        let is_stopped = !status.should_run()
            && self.machines.iter().all(|machine| !machine.workload_runs.contains_key(&REPLICATED_WORKLOAD));
        // This mutant (a deliberately injected bug) creates no new generation, so the command must not wait
        // for one.
        let is_generation_missing = !replication.has_generation_after(command.generation_before)
            && !mutant::is_active(Mutant::KeepGenerationWhenDataReplaced);
        match command.step {
            Step::Stopping
                if is_stopped && command.replacement == DataReplacement::Setup && self.may_set_up(host) =>
            {
                self.set_up(host);
                Some(Step::Storing)
            }
            Step::Stopping if is_stopped && command.replacement != DataReplacement::Setup => {
                let is_live_data =
                    status.check_restore_on(HOST_NAMES[host], true) == Ok(RestoredDataRole::LiveData);
                if !is_live_data || !self.order_generation(host) {
                    return Some(Step::Stopping);
                }
                command.generation_before = replication.data_generation;
                let replica = &self.database.as_ref()?.replicas[host];
                let (mut writes, sync_set) = (replica.writes.clone(), replica.sync_set.clone());
                command.previous = Some((writes.clone(), sync_set.clone()));
                writes.truncate(self.rng.index(writes.len() + 1));
                self.replace_data(host, writes, sync_set);
                Some(Step::Announcing { is_rollback: false })
            }
            Step::StoppingForRollback if is_stopped && self.order_generation(host) => {
                command.generation_before = replication.data_generation;
                Some(Step::Announcing { is_rollback: true })
            }
            Step::Announcing { .. } | Step::Storing if is_generation_missing => Some(command.step),
            Step::Announcing { is_rollback } if replication.unaware_of_generation.is_empty() => {
                if is_rollback {
                    let (writes, sync_set) = command.previous.take()?;
                    self.replace_data(host, writes, sync_set);
                }
                Some(Step::Storing)
            }
            Step::Storing if self.is_generation_stored(host, replication) && is_stopped => {
                let database = self.database.as_mut()?;
                database.stats.data_replacements += 1;
                database.acknowledged_writes = database.replicas[host].writes.clone();
                let marker = database.acknowledged_writes.last().copied();
                self.complete_generation(host, marker);
                self.trace(|| format!("{}: {:?} is complete", HOST_NAMES[host], command.replacement));
                // The operator may wait before the start, as after `--no-start`.
                let wait = if self.rng.chance(300) { ms(self.rng.log_range(100, 10_000)) } else { 0 };
                Some(Step::Trying(self.now + wait))
            }
            Step::Trying(start) if self.now >= start => {
                if is_stopped {
                    self.operator_sets_desired(host, usize::from(REPLICATED_WORKLOAD.0), true);
                }
                if command.replacement != DataReplacement::FailedRestore || command.previous.is_none() {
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

    /// Orders the workload to run again after the command has failed.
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
            let (reason, ordered_by) = ("a restore".to_owned(), "root".to_owned());
            let order =
                OrderRequest::NewGeneration { workload: REPLICATED_WORKLOAD, host: None, reason, ordered_by };
            is_accepted = engine.handle_request(order, now).is_ok();
        });
        if is_accepted && let Some(database) = &mut self.database {
            database.generations.is_replacing = true;
        }
        is_accepted
    }

    fn is_generation_stored(&self, host: usize, replication: &ReplicationStatus) -> bool {
        let Some(replica) = self.database.as_ref().map(|database| &database.replicas[host]) else {
            return false;
        };
        let stored = replication.replica_on(HOST_NAMES[host]).and_then(|own| own.data_generation);
        // The agent must have processed the new data and written a sync set itself. The initial sync set of a
        // setup has no author, and does not count.
        let is_reported =
            replica.reports.is_empty() && replica.orders.is_empty() && replica.sync_set.written_by.is_some();
        is_reported && stored == replication.data_generation && replication.unaware_of_generation.is_empty()
    }

    /// Whether a setup can begin. A setup needs all hosts, and their keepers must be idle because the
    /// workload is removed.
    fn may_set_up(&self, host: usize) -> bool {
        let Some(database) = &self.database else { return false };
        let is_idle = |(other, replica): (usize, &super::SimReplica)| {
            let status = self.workload_status(other);
            replica.orders.is_empty()
                && replica.reports.is_empty()
                && status.is_some_and(|status| !status.should_run() && status.busy_hosts.is_empty())
        };
        database.replicas[host].state == ReplicaState::Usable
            && database.replicas.iter().enumerate().all(is_idle)
    }

    fn set_up(&mut self, host: usize) {
        for other in (0..self.setup.replica_count).filter(|other| *other != host) {
            let Some(database) = &mut self.database else { return };
            let replica = &mut database.replicas[other];
            (replica.state, replica.sync_set, replica.rebuilding_process) =
                (ReplicaState::Partial, SyncSet::default(), None);
            let found =
                ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() };
            self.with_engine(other, |engine, now| {
                engine.handle_replica_report(REPLICATED_WORKLOAD, found, now)
            });
        }
        let writes = self.database.as_ref().map(|database| database.replicas[host].writes.clone());
        let origin = SyncSet::for_origin(HostId::new(host as u8).expect("few hosts"));
        self.replace_data(host, writes.unwrap_or_default(), origin.clone());
        // Deliver the report at once, because in production the agent decides nothing about a new workload
        // until its keeper has reported.
        let found = ReplicaReport::FoundOnDisk { state: ReplicaState::Usable, sync_set: origin };
        if let Some(database) = &mut self.database {
            database.replicas[host].reports.clear();
        }
        self.with_engine(host, |engine, now| engine.handle_replica_report(REPLICATED_WORKLOAD, found, now));
    }

    /// Replaces the data on `host` and appends a marker write. The operator accepts the loss of the writes
    /// that the new data lacks.
    fn replace_data(&mut self, host: usize, mut writes: Vec<u32>, sync_set: SyncSet) {
        let Some(database) = &mut self.database else { return };
        let common =
            writes.iter().zip(&database.acknowledged_writes).take_while(|(one, other)| one == other).count();
        database.acknowledged_writes.truncate(common);
        database.last_write += 1;
        database.write_times.insert(database.last_write, self.now);
        writes.push(database.last_write);
        (database.generations.is_replacing, database.generations.marker) = (true, None);
        let replica = &mut database.replicas[host];
        (replica.writes, replica.state, replica.sync_set, replica.rebuilding_process) =
            (writes, ReplicaState::Usable, sync_set, None);
        let found = ReplicaReport::FoundOnDisk { state: replica.state, sync_set: replica.sync_set.clone() };
        self.queue_replica_report(host, found, ms(1000));
    }

    /// Records the generation on the disk of `host` as complete. From now on, no host may start with older
    /// data.
    pub(super) fn complete_generation(&mut self, host: usize, marker: Option<u32>) {
        let members = self.live_members(host);
        let Some(database) = &mut self.database else { return };
        let sync_set = database.replicas[host].sync_set.clone();
        let id = HostId::new(host as u8).expect("few hosts");
        let may_start_alone = |(other, replica): (usize, &super::SimReplica)| {
            !members.contains(&other) || !replica.sync_set.contains_host(id)
        };
        let may_start_alone = database.replicas.iter().enumerate().map(may_start_alone).collect();
        database.used_loss_acceptances.extend(&sync_set.generations);
        let is_forked = database.generations.is_forked
            && database.replicas.iter().any(|replica| !sync_set.descends_from(&replica.sync_set));
        let current = Some(Generation { sync_set, may_start_alone, was_missing_from_a_quorum: false });
        let command = database.generations.command.take();
        database.generations = GenerationState { command, is_replacing: false, marker, current, is_forked };
    }

    /// Returns the hosts whose current incarnations are live voters according to `host`.
    fn live_members(&self, host: usize) -> Vec<usize> {
        let Some(engine) = self.machines[host].process.as_ref().map(|process| &process.engine) else {
            return Vec::new();
        };
        let living = engine
            .voters()
            .iter()
            .filter(|incarnation| engine.dead_incarnations().all(|dead| dead != **incarnation));
        living
            .filter(|incarnation| self.machines[incarnation.host.index()].incarnation == Some(**incarnation))
            .map(|incarnation| incarnation.host.index())
            .collect()
    }

    /// Records whether some host has a quorum in which no member has the current generation on its disk.
    pub(super) fn note_quorum_without_generation(&mut self) {
        let Some(database) = &self.database else { return };
        let Some(current) =
            database.generations.current.as_ref().filter(|generation| !generation.was_missing_from_a_quorum)
        else {
            return;
        };
        let has_generation = |host: &usize| {
            // No keeper reads the disk of a host that was removed from the configuration.
            let replica =
                database.replicas.get(*host).filter(|_| self.setup.removed_replica_host != Some(*host));
            replica.is_some_and(|replica| replica.sync_set.descends_from(&current.sync_set))
        };
        let has_quorum_without_generation = |host: usize| {
            let machine = &self.machines[host];
            let now = machine.clock.time(self.now);
            machine.process.as_ref().is_some_and(|process| process.engine.is_quorate(now))
                && !self.live_members(host).iter().any(has_generation)
        };
        let was_missing_from_a_quorum = (0..database.replicas.len()).any(has_quorum_without_generation);
        if let Some(current) =
            self.database.as_mut().and_then(|database| database.generations.current.as_mut())
        {
            current.was_missing_from_a_quorum = was_missing_from_a_quorum;
        }
    }

    /// Excuses a primary that started alone with older data, because it could not know of the newer
    /// generation. Lost writes are then tolerated until an operator chooses one generation.
    pub(super) fn tolerate_lone_start(&mut self, primary: usize) {
        let Some(database) = &mut self.database else { return };
        let (replica, generations) = (&database.replicas[primary], &mut database.generations);
        let has_started_alone = generations.current.as_ref().is_some_and(|current| {
            !replica.sync_set.descends_from(&current.sync_set)
                && current.was_missing_from_a_quorum
                && current.may_start_alone[primary]
        });
        if has_started_alone && !std::mem::replace(&mut generations.is_forked, true) {
            database.stats.lone_starts += 1;
        }
        if generations.is_forked && !replica.writes.starts_with(&database.acknowledged_writes) {
            database.acknowledged_writes.clear();
        }
    }

    /// Whether `host` has a generation that another replica lacks. That replica may legitimately have started
    /// alone.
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
            let (reason, ordered_by) = ("a damaged page".to_owned(), "root".to_owned());
            drop(engine.handle_request(
                OrderRequest::RebuildReplica {
                    workload: REPLICATED_WORKLOAD,
                    host: None,
                    reason,
                    ordered_by,
                },
                now,
            ));
        });
    }

    pub(in crate::sim) fn cut_power_of_primary(&mut self, back_after: Micros) {
        if let Some(primary) = (0..self.setup.replica_count).find(|host| self.is_primary(*host)) {
            self.note_unplanned_loss();
            self.lose_power(primary, Some(back_after));
        }
    }

    /// Counts `order` as a standby timeout if it removes a silent host that is not proven dead from the sync
    /// set.
    pub(super) fn count_standby_timeouts(&mut self, host: usize, order: &ReplicaOrder) {
        let ReplicaOrder::StoreSyncSet(sync_set) = order else { return };
        let (Some(process), Some(database)) = (&self.machines[host].process, &mut self.database) else {
            return;
        };
        let engine = &process.engine;
        let is_silent = |incarnation| {
            engine.voters().contains(incarnation)
                && !engine.view().contains(incarnation)
                && engine.dead_incarnations().all(|dead| dead != *incarnation)
        };
        let mut previous_replicas = database.replicas[host].sync_set.complete_replicas.iter();
        if previous_replicas
            .any(|incarnation| !sync_set.complete_replicas.contains(incarnation) && is_silent(incarnation))
        {
            database.stats.standby_timeouts += 1;
        }
    }
}
