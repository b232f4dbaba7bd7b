//! Workloads that are made of a program and an address: what a machine does with each part in place of the agent's drivers, and what goes
//! wrong with one part alone. The address is the last part: it comes when the program runs, and goes before the program ends.

use palisade_core::action::{ServiceHealth, StorageHealth, WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::event::SimEvent;
use super::faults::{Fault, FaultTimeline};
use super::machine::{RunPhase, SimWorkloadRun};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, IsolatedFrom, Micros, Rng, ms};

/// How soon a host notices that its storage has come or gone.
const DISK_SEEN: Micros = ms(400);

/// Parts end by themselves, and addresses stay on hosts that are to give them up: just then workloads are moved, or the agent leaves.
pub(super) fn add_part_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 3) {
        let (host, workload) = (rng.index(setup.host_count), rng.index(setup.workload_count));
        let (at, soon) = (begin + rng.below(length), ms(rng.log_range(1, setup.lease_ms)));
        if rng.chance(400) {
            line.push((at, Fault::PartEnds { workload, is_address: rng.chance(500) }));
            continue;
        }
        if rng.chance(200) {
            // It is to start just then: its start fails on every host, again and again.
            line.push((at, Fault::AddressesTaken(true)));
            line.push((at, Fault::OperatorSetsDesired { issued_on: host, workload, should_run: false }));
            line.push((
                at + soon,
                Fault::OperatorSetsDesired { issued_on: host, workload, should_run: true },
            ));
            line.push((
                at + ms(rng.log_range(setup.lease_ms * 4, setup.lease_ms * 20)),
                Fault::AddressesTaken(false),
            ));
            continue;
        }
        line.push((at, Fault::AddressesStuck { host, are_stuck: true }));
        line.push((
            at + ms(rng.log_range(setup.lease_ms, setup.lease_ms * 20)),
            Fault::AddressesStuck { host, are_stuck: false },
        ));
        if rng.chance(300) {
            line.push((at + soon, Fault::Leave { host, back_after: Some(soon) }));
        } else {
            line.push((at + soon, Fault::OperatorMoves { issued_on: host, workload, to: None }));
        }
    }
}

/// Services hang while anything else goes on.
pub(super) fn add_hangs(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    for _ in 0..rng.range(1, 6) {
        let (at, workload) = (begin + rng.below(length), rng.index(setup.workload_count));
        line.push((at, Fault::WorkloadHangs { workload }));
    }
}

impl SimWorkloadRun {
    /// A stop or a kill has ended the program alone.
    pub(super) fn end_program_only(&mut self) -> WorkloadReport {
        self.has_program = false;
        let why = "its address is still there".to_owned();
        match self.phase {
            // Tried again at the next look.
            RunPhase::Starting | RunPhase::CleaningUp => {
                self.phase = RunPhase::CleaningUp;
                WorkloadReport::StateObserved(WorkloadRunState::Unknown(why))
            }
            RunPhase::Running | RunPhase::Stopping | RunPhase::Killing => WorkloadReport::StopFailed(why),
        }
    }
}

impl SimWorld {
    /// Whether nothing of a workload is missing.
    pub(super) fn has_all_parts(&self, id: WorkloadId, run: &SimWorkloadRun) -> bool {
        run.has_program && run.has_address == self.setup.address_octet(usize::from(id.0)).is_some()
    }

    /// Whether a part of a workload is gone, and nothing is under way with the rest.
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

    /// The last step of a start. It fails if a machine outside the cluster answers for the address.
    pub(super) fn try_take_address(&mut self, host: usize, id: WorkloadId) -> bool {
        if self.setup.address_octet(usize::from(id.0)).is_none() {
            return true;
        }
        // It was to go before the program was started again, and is still there.
        let is_left = self.machines[host].workload_runs.get(&id).is_some_and(|run| run.has_address);
        if self.are_addresses_taken || is_left {
            return false;
        }
        if self.clients_reach(host) && !self.may_share_address(host, id) {
            self.check_sole_runner(host, id);
        }
        if let Some(run) = self.machines[host].workload_runs.get_mut(&id) {
            run.has_address = true;
        }
        true
    }

    /// Whether clients reach a machine by the address of a workload, whichever workload it was taken for. A frozen machine answers them.
    pub(super) fn serves_clients(&self, host: usize, id: WorkloadId) -> bool {
        let address = |id: &WorkloadId| self.setup.address_octet(usize::from(id.0));
        let mut runs =
            self.machines[host].workload_runs.iter().filter(|(_, run)| run.has_address && !run.is_stray);
        self.clients_reach(host) && runs.any(|(held, _)| address(held) == address(&id))
    }

    /// The exception in I2: a host without its storage may still have the address of a workload whose owner has accepted that.
    pub(super) fn may_share_address(&self, host: usize, id: WorkloadId) -> bool {
        let setup = &self.setup;
        let is_accepted =
            setup.accepts_storage_proof && setup.has_shared_disk() && setup.is_isolatable(usize::from(id.0));
        is_accepted && !self.machines[host].is_isolation_path_open
    }

    /// Whether clients reach a machine at all. Clients are not members: they also reach a host that only members block, and a host without its
    /// storage.
    fn clients_reach(&self, host: usize) -> bool {
        self.setup.isolated_from != IsolatedFrom::Network || self.machines[host].is_isolation_path_open
    }

    /// A part ends by itself.
    pub(super) fn end_part(&mut self, workload: usize, address: bool) {
        let id = WorkloadId(workload as u8);
        for runs in self.machines.iter_mut().map(|machine| &mut machine.workload_runs) {
            let Some(run) = runs.get_mut(&id).filter(|run| run.phase == RunPhase::Running) else { continue };
            match address && run.has_address {
                true => run.has_address = false,
                false => run.has_program = false,
            }
            if !run.has_program && !run.has_address {
                runs.remove(&id);
            }
        }
    }

    /// A workload stops answering.
    pub(super) fn hang_workload(&mut self, workload: usize) {
        let id = WorkloadId(workload as u8);
        let runs = self.machines.iter_mut().filter_map(|machine| machine.workload_runs.get_mut(&id));
        runs.filter(|run| run.phase == RunPhase::Running).for_each(|run| run.hangs = true);
    }

    /// What the checks of a workload say that hangs. Now and then it had not answered since its start.
    pub(super) fn service_health(&self, host: usize, id: WorkloadId) -> Option<ServiceHealth> {
        let run = self.machines[host].workload_runs.get(&id).filter(|run| run.hangs)?;
        Some(ServiceHealth::Unresponsive {
            first_part_to_restart: 0,
            reason: "no answer".to_owned(),
            has_answered: !run.awaited_step.is_multiple_of(3),
        })
    }

    /// What the agent's shell sees of a workload. It ends what a failed start has left, and tells the engine afterwards.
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
        let takes = ms(self.rng.log_range(1, 50));
        self.queue.push(self.now + takes, SimEvent::WorkloadDone { host, boot, id, step, fails: false });
        None
    }

    // What can be taken from a host beside its power.

    /// After a cold start a host may be a member, and still be cut off by the hosts that were there before: an alarm tells the operator.
    pub(super) fn operator_opens_paths(&mut self) {
        let engine = |host: usize| self.machines[host].process.as_ref().map(|process| &process.engine);
        let hosts = 0..self.machines.len();
        let is_cut = |who| {
            hosts
                .clone()
                .filter_map(engine)
                .any(|engine| engine.isolated_incarnations().any(|cut| cut == who))
        };
        let is_shut_out = |host: &usize| {
            let member = engine(*host).filter(|engine| engine.admitted());
            !self.machines[*host].is_isolation_path_open && member.is_some_and(|member| !is_cut(member.me()))
        };
        let shut_out: Vec<usize> = hosts.clone().filter(is_shut_out).collect();
        for host in shut_out {
            self.trace(|| format!("{}: an operator ends its isolation", HOST_NAMES[host]));
            self.set_path_open(host, true);
            self.check_opened_path(host);
        }
    }

    pub(super) fn set_path_open(&mut self, host: usize, open: bool) {
        self.machines[host].is_isolation_path_open = open;
        if self.setup.has_shared_disk() {
            self.queue.push(self.now + DISK_SEEN, SimEvent::PollDisk { host });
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
