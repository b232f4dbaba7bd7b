//! Simulates workloads with two parts, a program and a virtual IP (its *address*), including the failure of a
//! single part.
//!
//! The address is added after the program has started, and removed before the program stops. This file also
//! models how a host sees its own isolation from the network or storage.

use palisade_core::action::{ServiceHealth, StorageHealth, WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::event::SimEvent;
use super::faults::{Fault, FaultTimeline};
use super::machine::{RunPhase, SimWorkloadRun};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, IsolatedFrom, Micros, Rng, ms};

/// The time that a host needs to notice that its storage has failed or returned.
const DISK_DETECTION_DELAY: Micros = ms(400);

/// Adds faults of single parts: a part disappears, another machine takes the address, or the address cannot
/// be removed just when the workload has to stop.
pub(super) fn add_part_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 3) {
        let (host, workload) = (rng.index(setup.host_count), rng.index(setup.workload_count));
        let (at, delay) = (begin + rng.below(length), ms(rng.log_range(1, setup.lease_ms)));
        if rng.chance(400) {
            timeline.push((at, Fault::PartEnds { workload, is_address: rng.chance(500) }));
            continue;
        }
        if rng.chance(200) {
            // Restart the workload while the address is taken, so that its start fails repeatedly on every
            // host.
            timeline.push((at, Fault::AddressesTaken(true)));
            timeline.push((at, Fault::OperatorSetsDesired { issued_on: host, workload, should_run: false }));
            timeline.push((
                at + delay,
                Fault::OperatorSetsDesired { issued_on: host, workload, should_run: true },
            ));
            timeline.push((
                at + ms(rng.log_range(setup.lease_ms * 4, setup.lease_ms * 20)),
                Fault::AddressesTaken(false),
            ));
            continue;
        }
        timeline.push((at, Fault::AddressesStuck { host, are_stuck: true }));
        timeline.push((
            at + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20)),
            Fault::AddressesStuck { host, are_stuck: false },
        ));
        if rng.chance(300) {
            timeline.push((at + delay, Fault::Leave { host, back_after: Some(delay) }));
        } else {
            timeline.push((at + delay, Fault::OperatorMoves { issued_on: host, workload, to: None }));
        }
    }
}

/// Makes workloads stop responding at random times.
pub(super) fn add_hangs(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 6) {
        let (at, workload) = (begin + rng.below(length), rng.index(setup.workload_count));
        timeline.push((at, Fault::WorkloadHangs { workload }));
    }
}

impl SimWorkloadRun {
    /// Ends the program but leaves the address behind. Returns the resulting report to the engine.
    pub(super) fn end_program_only(&mut self) -> WorkloadReport {
        self.has_program = false;
        let reason = "its address is still there".to_owned();
        match self.phase {
            // The cleanup is retried at the next poll.
            RunPhase::Starting | RunPhase::CleaningUp => {
                self.phase = RunPhase::CleaningUp;
                WorkloadReport::StateObserved(WorkloadRunState::Unknown(reason))
            }
            RunPhase::Running | RunPhase::Stopping | RunPhase::Killing => WorkloadReport::StopFailed(reason),
        }
    }
}

impl SimWorld {
    /// Whether the run has all the parts that its workload is configured with.
    pub(super) fn has_all_parts(&self, id: WorkloadId, run: &SimWorkloadRun) -> bool {
        run.has_program && run.has_address == self.setup.address_octet(usize::from(id.0)).is_some()
    }

    /// Whether the run is a leftover, with some part missing or awaiting cleanup.
    pub(super) fn is_partial(&self, id: WorkloadId, run: &SimWorkloadRun) -> bool {
        match run.phase {
            RunPhase::Starting => false,
            RunPhase::Running => !self.has_all_parts(id, run),
            RunPhase::CleaningUp => true,
            RunPhase::Stopping | RunPhase::Killing => !run.has_program,
        }
    }

    /// Whether the machine keeps the address of a workload that is stopped or killed there.
    pub(super) fn keeps_address(&self, host: usize, id: WorkloadId) -> bool {
        let machine = &self.machines[host];
        machine.keeps_addresses && machine.workload_runs.get(&id).is_some_and(|run| run.has_address)
    }

    /// Adds the workload's address as the last step of a start. Returns `false` if the address is already in
    /// use.
    pub(super) fn try_take_address(&mut self, host: usize, id: WorkloadId) -> bool {
        if self.setup.address_octet(usize::from(id.0)).is_none() {
            return true;
        }
        // The address of the previous run could not be removed.
        let has_leftover_address =
            self.machines[host].workload_runs.get(&id).is_some_and(|run| run.has_address);
        if self.are_addresses_taken || has_leftover_address {
            return false;
        }
        if self.clients_reach(host) && !self.may_share_address(host, id) {
            self.check_no_other_instance(host, id);
        }
        if let Some(run) = self.machines[host].workload_runs.get_mut(&id) {
            run.has_address = true;
        }
        true
    }

    /// Whether clients reach `host` at this workload's address, even if the host took that address for
    /// another workload. A frozen host still counts.
    pub(super) fn serves_clients(&self, host: usize, id: WorkloadId) -> bool {
        let address = |id: &WorkloadId| self.setup.address_octet(usize::from(id.0));
        let mut runs =
            self.machines[host].workload_runs.iter().filter(|(_, run)| run.has_address && !run.is_stray);
        self.clients_reach(host) && runs.any(|(holder_id, _)| address(holder_id) == address(&id))
    }

    /// Whether `host` may keep the address while the workload runs elsewhere. This is allowed if the host is
    /// cut off from storage and the configuration accepts that as proof (the exception in invariant I2 of
    /// `witness/proto/PROTOCOL.md`).
    pub(super) fn may_share_address(&self, host: usize, id: WorkloadId) -> bool {
        let setup = &self.setup;
        let is_accepted =
            setup.accepts_storage_proof && setup.has_shared_disk() && setup.is_isolatable(usize::from(id.0));
        is_accepted && !self.machines[host].is_isolation_path_open
    }

    /// Whether clients can reach `host`. Only isolation from the whole network stops them, because neither
    /// the members' firewalls nor storage isolation affect clients.
    fn clients_reach(&self, host: usize) -> bool {
        self.setup.isolated_from != IsolatedFrom::Network || self.machines[host].is_isolation_path_open
    }

    /// Makes the program or the address of a running workload disappear.
    pub(super) fn end_part(&mut self, workload: usize, is_address: bool) {
        let id = WorkloadId(workload as u8);
        for runs in self.machines.iter_mut().map(|machine| &mut machine.workload_runs) {
            let Some(run) = runs.get_mut(&id).filter(|run| run.phase == RunPhase::Running) else { continue };
            match is_address && run.has_address {
                true => run.has_address = false,
                false => run.has_program = false,
            }
            if !run.has_program && !run.has_address {
                runs.remove(&id);
            }
        }
    }

    /// Makes a running workload stop responding.
    pub(super) fn hang_workload(&mut self, workload: usize) {
        let id = WorkloadId(workload as u8);
        let runs = self.machines.iter_mut().filter_map(|machine| machine.workload_runs.get_mut(&id));
        runs.filter(|run| run.phase == RunPhase::Running).for_each(|run| run.hangs = true);
    }

    /// Returns the health check result if the workload hangs. In about a third of the cases, the result says
    /// that the workload has never responded since its start.
    pub(super) fn service_health(&self, host: usize, id: WorkloadId) -> Option<ServiceHealth> {
        let run = self.machines[host].workload_runs.get(&id).filter(|run| run.hangs)?;
        Some(ServiceHealth::Unresponsive {
            first_part_to_restart: 0,
            reason: "no answer".to_owned(),
            has_answered: !run.awaited_step.is_multiple_of(3),
        })
    }

    /// Returns the state that the agent observes, or `None` if there is nothing to report yet. The remains of
    /// a failed start are cleaned up first, and reported later.
    pub(super) fn poll_workload(&mut self, host: usize, id: WorkloadId) -> Option<WorkloadRunState> {
        let Some(run) = self.machines[host].workload_runs.get(&id).copied() else {
            return Some(self.state_when_not_running(host, id));
        };
        if self.is_migrating_from(host, id) {
            return None;
        }
        if !self.is_partial(id, &run) {
            return Some(WorkloadRunState::Running);
        }
        if run.phase != RunPhase::CleaningUp {
            self.trace(|| format!("{}: w{id} has lost a part", HOST_NAMES[host]));
            return Some(WorkloadRunState::PartlyRunning("a part has ended".to_owned()));
        }
        self.next_step += 1;
        let (step, boot, address) =
            (self.next_step, self.machines[host].boot_count, self.keeps_address(host, id));
        self.machines[host]
            .workload_runs
            .insert(id, SimWorkloadRun { awaited_step: step, has_address: address, ..run });
        let duration = ms(self.rng.log_range(1, 50));
        self.queue.push(self.now + duration, SimEvent::WorkloadDone { host, boot, id, step, fails: false });
        None
    }

    // Isolation from the network or storage.

    /// Ends the isolation of members that no host regards as isolated. This can happen after a cold start, if
    /// the previous cluster had isolated the host. In production, an alarm tells the operator to do this.
    pub(super) fn operator_ends_stale_isolation(&mut self) {
        let engine = |host: usize| self.machines[host].process.as_ref().map(|process| &process.engine);
        let hosts = 0..self.machines.len();
        let is_known_as_isolated = |incarnation| {
            hosts
                .clone()
                .filter_map(engine)
                .any(|engine| engine.isolated_incarnations().any(|isolated| isolated == incarnation))
        };
        let is_wrongly_isolated = |host: &usize| {
            let member = engine(*host).filter(|engine| engine.admitted());
            !self.machines[*host].is_isolation_path_open
                && member.is_some_and(|member| !is_known_as_isolated(member.me()))
        };
        let wrongly_isolated: Vec<usize> = hosts.clone().filter(is_wrongly_isolated).collect();
        for host in wrongly_isolated {
            self.trace(|| format!("{}: an operator ends its isolation", HOST_NAMES[host]));
            self.set_path_open(host, true);
            self.check_isolation_may_end(host);
        }
    }

    pub(super) fn set_path_open(&mut self, host: usize, open: bool) {
        self.machines[host].is_isolation_path_open = open;
        if self.setup.has_shared_disk() {
            self.queue.push(self.now + DISK_DETECTION_DELAY, SimEvent::PollDisk { host });
        }
    }

    pub(super) fn poll_disk(&mut self, host: usize) {
        if self.setup.has_shared_disk() {
            let health = match self.machines[host].is_isolation_path_open {
                true => StorageHealth::Healthy,
                false => StorageHealth::Failed("it is cut off".to_owned()),
            };
            self.with_engine(host, |engine, now| engine.handle_storage_health(0, health, now));
        }
    }
}
