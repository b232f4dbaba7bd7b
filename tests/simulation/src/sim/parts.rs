//! Workloads that are made of a program and an address: what a machine does with each part in place of the agent's drivers, and what goes
//! wrong with one part alone. The address is the last part: it comes when the program runs, and goes before the program ends.

use palisade_core::action::{ServiceHealth, StorageHealth, WorkloadReport, WorkloadRunState};
use palisade_proto::WorkloadId;

use super::event::Event;
use super::faults::{Fault, Timeline};
use super::machine::{Phase, Run};
use super::world::World;
use super::{IsolatedFrom, Micros, NAMES, Rng, Setup, ms};

/// How soon a host notices that its storage has come or gone.
const DISK_SEEN: Micros = ms(400);

/// Parts end by themselves, and addresses stay on hosts that are to give them up: just then workloads are moved, or the agent leaves.
pub(super) fn half_ended(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    for _ in 0..rng.range(1, 3) {
        let (host, workload) = (rng.index(setup.hosts), rng.index(setup.workloads));
        let (at, soon) = (begin + rng.below(length), ms(rng.scale(1, setup.lease)));
        if rng.chance(400) {
            line.push((at, Fault::PartEnds { workload, address: rng.chance(500) }));
            continue;
        }
        if rng.chance(200) {
            // It is to start just then: its start fails on every host, again and again.
            line.push((at, Fault::AddressesTaken(true)));
            line.push((at, Fault::OperatorDesires { on: host, workload, run: false }));
            line.push((at + soon, Fault::OperatorDesires { on: host, workload, run: true }));
            line.push((at + ms(rng.scale(setup.lease * 4, setup.lease * 20)), Fault::AddressesTaken(false)));
            continue;
        }
        line.push((at, Fault::AddressesStay { host, stay: true }));
        line.push((
            at + ms(rng.scale(setup.lease, setup.lease * 20)),
            Fault::AddressesStay { host, stay: false },
        ));
        if rng.chance(300) {
            line.push((at + soon, Fault::Leave { host, back: Some(soon) }));
        } else {
            line.push((at + soon, Fault::OperatorMoves { on: host, workload, to: None }));
        }
    }
}

/// Services hang while anything else goes on.
pub(super) fn hangs(rng: &mut Rng, setup: &Setup, begin: Micros, length: Micros, line: &mut Timeline) {
    for _ in 0..rng.range(1, 6) {
        let (at, workload) = (begin + rng.below(length), rng.index(setup.workloads));
        line.push((at, Fault::Hangs { workload }));
    }
}

impl Run {
    /// A stop or a kill has ended the program alone.
    pub(super) fn half_ended(&mut self) -> WorkloadReport {
        self.program = false;
        let why = "its address is still there".to_owned();
        match self.phase {
            // Tried again at the next look.
            Phase::Starting | Phase::Clearing => {
                self.phase = Phase::Clearing;
                WorkloadReport::StateObserved(WorkloadRunState::Unknown(why))
            }
            Phase::Running | Phase::Stopping | Phase::Killing => WorkloadReport::StopFailed(why),
        }
    }
}

impl World {
    /// Whether nothing of a workload is missing.
    pub(super) fn lacks_no_part(&self, id: WorkloadId, run: &Run) -> bool {
        run.program && run.address == self.setup.address(usize::from(id.0)).is_some()
    }

    /// Whether a part of a workload is gone, and nothing is under way with the rest.
    pub(super) fn is_partial(&self, id: WorkloadId, run: &Run) -> bool {
        match run.phase {
            Phase::Starting => false,
            Phase::Running => !self.lacks_no_part(id, run),
            Phase::Clearing => true,
            Phase::Stopping | Phase::Killing => !run.program,
        }
    }

    /// Whether the machine keeps the address of a workload that is stopped or killed there.
    pub(super) fn keeps_address(&self, host: usize, id: WorkloadId) -> bool {
        let machine = &self.machines[host];
        machine.keeps_addresses && machine.runs.get(&id).is_some_and(|run| run.address)
    }

    /// The last step of a start. It fails if a machine outside the cluster answers for the address.
    pub(super) fn takes_address(&mut self, host: usize, id: WorkloadId) -> bool {
        if self.setup.address(usize::from(id.0)).is_none() {
            return true;
        }
        // It was to go before the program was started again, and is still there.
        let is_left = self.machines[host].runs.get(&id).is_some_and(|run| run.address);
        if self.addresses_taken || is_left {
            return false;
        }
        if self.clients_reach(host) && !self.may_share_address(host, id) {
            self.check_alone(host, id);
        }
        if let Some(run) = self.machines[host].runs.get_mut(&id) {
            run.address = true;
        }
        true
    }

    /// Whether clients reach a machine by the address of a workload, whichever workload it was taken for. A frozen machine answers them.
    pub(super) fn serves_clients(&self, host: usize, id: WorkloadId) -> bool {
        let address = |id: &WorkloadId| self.setup.address(usize::from(id.0));
        let mut runs = self.machines[host].runs.iter().filter(|(_, run)| run.address && !run.stray);
        self.clients_reach(host) && runs.any(|(held, _)| address(held) == address(&id))
    }

    /// The exception in I2: a host without its storage may still have the address of a workload whose owner has accepted that.
    pub(super) fn may_share_address(&self, host: usize, id: WorkloadId) -> bool {
        let setup = &self.setup;
        let is_accepted = setup.accepts_storage_proof && setup.has_disk() && setup.by_path(usize::from(id.0));
        is_accepted && !self.machines[host].path_open
    }

    /// Whether clients reach a machine at all. Clients are not members: they also reach a host that only members block, and a host without its
    /// storage.
    fn clients_reach(&self, host: usize) -> bool {
        self.setup.isolated_from != IsolatedFrom::Network || self.machines[host].path_open
    }

    /// A part ends by itself.
    pub(super) fn end_part(&mut self, workload: usize, address: bool) {
        let id = WorkloadId(workload as u8);
        for runs in self.machines.iter_mut().map(|machine| &mut machine.runs) {
            let Some(run) = runs.get_mut(&id).filter(|run| run.phase == Phase::Running) else { continue };
            match address && run.address {
                true => run.address = false,
                false => run.program = false,
            }
            if !run.program && !run.address {
                runs.remove(&id);
            }
        }
    }

    /// A workload stops answering.
    pub(super) fn hang(&mut self, workload: usize) {
        let id = WorkloadId(workload as u8);
        let runs = self.machines.iter_mut().filter_map(|machine| machine.runs.get_mut(&id));
        runs.filter(|run| run.phase == Phase::Running).for_each(|run| run.hangs = true);
    }

    /// What the checks of a workload say that hangs. Now and then it had not answered since its start.
    pub(super) fn answering(&self, host: usize, id: WorkloadId) -> Option<ServiceHealth> {
        let run = self.machines[host].runs.get(&id).filter(|run| run.hangs)?;
        Some(ServiceHealth::Unresponsive {
            first_part_to_restart: 0,
            reason: "no answer".to_owned(),
            has_answered: !run.step.is_multiple_of(3),
        })
    }

    /// What the agent's shell sees of a workload. It ends what a failed start has left, and tells the engine afterwards.
    pub(super) fn look_at(&mut self, host: usize, id: WorkloadId) -> Option<WorkloadRunState> {
        let Some(run) = self.machines[host].runs.get(&id).copied() else {
            return Some(self.without_run(host, id));
        };
        if self.migrates_from(host, id) {
            return None;
        }
        if !self.is_partial(id, &run) {
            return Some(WorkloadRunState::Running);
        }
        if run.phase != Phase::Clearing {
            self.trace(|| format!("{}: w{id} has lost a part", NAMES[host]));
            return Some(WorkloadRunState::PartlyRunning("a part has ended".to_owned()));
        }
        self.next_step += 1;
        let (step, boot, address) = (self.next_step, self.machines[host].boot, self.keeps_address(host, id));
        self.machines[host].runs.insert(id, Run { step, address, ..run });
        let takes = ms(self.rng.scale(1, 50));
        self.queue.push(self.now + takes, Event::WorkloadDone { host, boot, id, step, fails: false });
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
            !self.machines[*host].path_open && member.is_some_and(|member| !is_cut(member.me()))
        };
        let shut_out: Vec<usize> = hosts.clone().filter(is_shut_out).collect();
        for host in shut_out {
            self.trace(|| format!("{}: an operator ends its isolation", NAMES[host]));
            self.set_path(host, true);
            self.check_opened(host);
        }
    }

    pub(super) fn set_path(&mut self, host: usize, open: bool) {
        self.machines[host].path_open = open;
        if self.setup.has_disk() {
            self.queue.push(self.now + DISK_SEEN, Event::LookAtDisk { host });
        }
    }

    pub(super) fn look_at_disk(&mut self, host: usize) {
        if self.setup.has_disk() {
            let health = match self.machines[host].path_open {
                true => StorageHealth::Healthy,
                false => StorageHealth::Failed("it is cut off".to_owned()),
            };
            self.with_engine(host, |engine, now| engine.handle_storage_health(0, health, now));
        }
    }
}
