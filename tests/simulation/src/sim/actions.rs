//! Carrying out what an engine wants, as the daemon does: in order, one by one; a crash may come between any two.

use palisade_core::Engine;
use palisade_core::action::{DeviceOrder, EngineAction, WorkloadAction, WorkloadReport};
use palisade_core::record::{self, Event as Record, ProofBasis};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceIdentity, DeviceReading, DeviceResponse, FenceEffect,
};
use palisade_proto::{Incarnation, Time, WorkloadId};

use super::event::{OrderContext, SimEvent};
use super::faults::BmcMode;
use super::machine::{JournaledIntent, RunPhase, SimWorkloadRun};
use super::world::SimWorld;
use super::{HOST_NAMES, IsolatedFrom, Micros, ms};

/// What a healthy workload takes to start.
const START_TAKES: Micros = ms(20);

impl SimWorld {
    /// One input for the agent of a host, if it runs, and everything that follows from it.
    pub(super) fn with_engine(&mut self, host: usize, input: impl FnOnce(&mut Engine, Time)) {
        let machine = &mut self.machines[host];
        let now = machine.clock.time(self.now);
        let Some(process) = &mut machine.process else { return };
        input(&mut process.engine, now);
        self.drain_actions(host);
    }

    pub(super) fn drain_actions(&mut self, host: usize) {
        while let Some(process) = &mut self.machines[host].process {
            let Some(action) = process.engine.poll_action() else { break };
            if let Some((left, down)) = self.machines[host].crash_after_actions {
                if left == 0 {
                    self.trace(|| format!("{}: agent dies", HOST_NAMES[host]));
                    return self.kill_agent(host, Some(down));
                }
                self.machines[host].crash_after_actions = Some((left - 1, down));
            }
            self.act(host, action);
            if self.report.failure.is_some() {
                return;
            }
        }
        if self.has_snapshot_round_trips()
            && let Some(process) = &mut self.machines[host].process
        {
            let bytes = postcard::to_stdvec(&process.engine).expect("an engine is plain data");
            let back: Engine = postcard::from_bytes(&bytes).expect("what was written is read");
            process.engine = back.with_cluster(std::sync::Arc::clone(&self.cluster));
        }
        self.check_after_input(host);
    }

    fn act(&mut self, host: usize, action: EngineAction) {
        match action {
            EngineAction::SaveState(saved) => self.machines[host].saved_state = Some(*saved),
            EngineAction::SendHeartbeat(heartbeat) => {
                self.check_first_heartbeat(host);
                if let Some(process) = &mut self.machines[host].process {
                    process.first_heartbeat_at.get_or_insert(self.now);
                }
                self.send(host, &heartbeat);
            }
            EngineAction::AskWitness(ask) => self.send_witness_request(host, *ask),
            EngineAction::PublishLeft(_) => self.relay_leave_notice(host),
            EngineAction::Record { ticket, event } => {
                self.trace(|| format!("{}: {event}", HOST_NAMES[host]));
                self.check_common_cause(host, &event);
                self.check_withdrawal(host, &event);
                let is_split_brain = matches!(&*event, Record::Alarm(alarm) if alarm.code == Some(record::AlarmCode::SplitBrain));
                self.lying_bmc.was_reported |=
                    is_split_brain && !self.has_generation_that_others_missed(host);
                if !self.lying_bmc.has_lied && self.lying_bmc.was_reported && !self.setup.has_guests {
                    self.fail(format!("Split brain: {} reports one, and no BMC has lied", HOST_NAMES[host]));
                }
                self.note_pending_power_on(host, &event);
                if matches!(*event, Record::AdminChange { .. }) {
                    self.machines[host].journal_admin_state = Some(Record::clone(&event));
                }
                if let Record::Dead(record::Dead { victim, basis, .. }) = &*event {
                    self.note_death(host, &victim.life, basis.as_ref());
                }
                if let Record::Isolated(record::Isolated { victim, basis, .. }) = &*event {
                    self.check_isolation(host, victim, basis.as_ref());
                }
                if matches!(*event, Record::Admitted { .. }) {
                    self.machines[host].journal_says_admitted = true;
                    // One more firewall that has to keep out whoever is cut.
                    (0..self.machines.len()).for_each(|other| self.check_opened_path(other));
                }
                if let (Some(ticket), Some(process)) = (ticket, &mut self.machines[host].process) {
                    let intent = match &*event {
                        Record::OrderIntended(record::OrderIntended { victim, command, .. }) => {
                            Some(JournaledIntent::FenceOrder(*command, victim.host.clone()))
                        }
                        Record::StartIntended(record::StartIntended { workload, .. }) => {
                            Some(JournaledIntent::StartWorkload(workload.id))
                        }
                        _ => None,
                    };
                    let fences = matches!(intent, Some(JournaledIntent::FenceOrder(..)));
                    process.intents.extend(intent.map(|intent| (ticket, intent)));
                    let event = SimEvent::JournalDurable { host, process: process.id, ticket };
                    if fences && let Some(length) = self.machines[host].freezes_at_intent.take() {
                        self.freeze(host, length);
                    }
                    let slow = if !self.is_measuring() && self.rng.chance(20) { ms(400) } else { 1500 };
                    let after = self.rng.range(200, slow);
                    self.queue.push(self.now + after, event);
                }
            }
            EngineAction::SendDeviceOrder(order) => {
                self.check_bmc_reachable(host, &order);
                self.order(host, order);
            }
            EngineAction::ReadDeviceVia { neighbour, order } => {
                self.read_through(host, neighbour.index(), order)
            }
            // What is on its way to a BMC cannot be called back; its answer is ignored.
            EngineAction::CancelDeviceOrder(_) => {}
            EngineAction::Workload { id, action: act } => self.workload(host, id, act),
            EngineAction::Replica { order, .. } => self.queue_replica_order(host, order),
            EngineAction::ArmWatchdog => self.arm_watchdog(host),
            EngineAction::FeedWatchdog => self.feed_from_agent(host),
            EngineAction::DisarmWatchdog => self.machines[host].watchdog = None,
            EngineAction::FlushDisks(asked) => self.flush_disks(host, asked),
            // Now and then the kernel does not do it: then this life ends as well as it can.
            EngineAction::Reboot { .. } => {
                if !self.rng.chance(200) {
                    self.trace(|| format!("{}: reboots itself", HOST_NAMES[host]));
                    self.reset(host);
                }
            }
            EngineAction::Exit(kind) => self.handle_agent_exit(host, kind),
        }
    }

    /// Who knows of whom that a fence cut its power: its prover, and whoever took the proof from somebody who knew.
    fn note_death(&mut self, host: usize, life: &str, basis: Option<&ProofBasis>) {
        let knows = match basis {
            Some(ProofBasis::DevicesReadOff { was_already_off: was_off, .. }) => !was_off,
            Some(ProofBasis::ReportedByPeer { reported_by: by }) => {
                let from = HOST_NAMES.iter().position(|name| name == by);
                from.is_some_and(|from| self.machines[from].known_fenced_incarnations.contains(life))
            }
            _ => false,
        };
        if knows {
            self.machines[host].known_fenced_incarnations.insert(life.to_owned());
        }
    }

    // Workloads.

    fn workload(&mut self, host: usize, id: WorkloadId, act: WorkloadAction) {
        self.next_step += 1;
        let (step, boot) = (self.next_step, self.machines[host].boot_count);
        self.trace(|| format!("{}: {act:?} of w{id}", HOST_NAMES[host]));
        if act != WorkloadAction::PollState && self.machines[host].workload_runs.contains_key(&id) {
            self.check_fault_tolerated(host, "stops a workload");
        }
        let (phase, takes) = match act {
            WorkloadAction::Start => {
                self.check_start(host, id);
                self.check_site_of_start(host, id);
                let slow = !self.is_measuring() && self.rng.chance(50);
                (RunPhase::Starting, if slow { ms(self.rng.log_range(20, 3000)) } else { START_TAKES })
            }
            WorkloadAction::Restart { .. } => {
                self.check_restart(host, id);
                (RunPhase::Starting, START_TAKES)
            }
            WorkloadAction::Stop => (RunPhase::Stopping, ms(self.rng.log_range(5, 2000))),
            WorkloadAction::Kill => (RunPhase::Killing, ms(self.rng.log_range(1, 50))),
            WorkloadAction::PollState => return self.poll_for_guest(host, id),
            WorkloadAction::Migrate { destination: to } => return self.migrate(host, id, to.index()),
            // No storage pauses a guest here.
            WorkloadAction::Resume => return,
        };
        self.libvirt.note_disturbance();
        self.libvirt.end_incoming_migration(host, id);
        let runs = self.machines[host].workload_runs.get(&id).copied();
        let starts = phase == RunPhase::Starting;
        if !starts {
            self.close_replica(host, id);
        }
        if starts || runs.is_some() {
            let stray = !starts && runs.is_some_and(|run| run.is_stray);
            let program = starts || runs.is_some_and(|run| run.has_program);
            let address = self.keeps_address(host, id);
            let run = SimWorkloadRun {
                phase,
                awaited_step: step,
                is_stray: stray,
                has_program: program,
                has_address: address,
                hangs: false,
            };
            self.machines[host].workload_runs.insert(id, run);
        }
        let fails = starts && (self.machines[host].starts_fail || self.storage.is_lost(host, id));
        self.queue.push(self.now + takes, SimEvent::WorkloadDone { host, boot, id, step, fails });
    }

    pub(super) fn finish_workload_step(
        &mut self,
        host: usize,
        boot: u64,
        id: WorkloadId,
        step: u64,
        fails: bool,
    ) {
        if self.machines[host].boot_count != boot {
            return;
        }
        let run = self.machines[host].workload_runs.get(&id).copied();
        if run.is_some_and(|run| run.awaited_step != step) {
            return;
        }
        let starts = run.is_some_and(|run| run.phase == RunPhase::Starting);
        let starts = starts && !fails && self.try_take_address(host, id);
        let machine = &mut self.machines[host];
        let report = match machine.workload_runs.get_mut(&id) {
            Some(run) => match run.phase {
                RunPhase::Starting if starts => {
                    run.phase = RunPhase::Running;
                    WorkloadReport::Started
                }
                RunPhase::Running => return,
                RunPhase::Stopping | RunPhase::Killing if self.storage.hangs(host, id) => {
                    WorkloadReport::StopFailed("its storage hangs".to_owned())
                }
                _ if run.has_address => run.end_program_only(),
                RunPhase::Starting | RunPhase::CleaningUp => {
                    machine.workload_runs.remove(&id);
                    WorkloadReport::StartFailed("drawn".to_owned())
                }
                RunPhase::Stopping | RunPhase::Killing => {
                    machine.workload_runs.remove(&id);
                    WorkloadReport::Stopped
                }
            },
            None => WorkloadReport::Stopped,
        };
        self.trace(|| format!("{}: w{id}: {report:?}", HOST_NAMES[host]));
        if report == WorkloadReport::Started {
            self.note_recovery(id);
            self.note_takeover(id);
        }
        self.with_engine(host, |engine, now| engine.handle_workload_report(id, report, now));
    }

    // BMCs.

    /// The life of `victim` that `by` counts, and thus fences.
    pub(super) fn counted_incarnation(&self, by: usize, victim: usize) -> Option<Incarnation> {
        let engine = &self.machines[by].process.as_ref()?.engine;
        let dead: Vec<Incarnation> = engine.dead_incarnations().collect();
        let mut counted = engine.voters().iter().filter(|who| who.host.index() == victim);
        counted.find(|who| !dead.contains(who)).copied()
    }

    /// The request gets through if the two agents reach each other.
    fn read_through(&mut self, by: usize, neighbour: usize, order: DeviceOrder) {
        self.check_bmc_reachable(neighbour, &order);
        let there = &self.machines[neighbour];
        if there.process.is_some() && !there.is_frozen && !self.is_link_cut(by, neighbour) {
            return self.order(by, order);
        }
        let Some(process) = self.machines[by].process.as_ref().map(|process| process.id) else { return };
        let answer = Err(DeviceError::NoAnswer { waited_ms: 0 });
        self.queue.push(self.now + ms(500), SimEvent::BmcAnswer { to: by, process, order: order.id, answer });
    }

    fn order(&mut self, by: usize, order: DeviceOrder) {
        let Some(process) = self.machines[by].process.as_ref().map(|process| process.id) else { return };
        self.check_fence_order(by, &order);
        self.check_maintenance(by, &order);
        if order.command == DeviceCommand::Off {
            self.check_fault_tolerated(order.host.index(), "is fenced");
        }
        self.note_lost_site(by);
        let deadline = self.machines[by].clock.true_time_at(order.deadline).max(self.now);
        let victim = order.host.index();
        // Whoever read off just before has spent nothing, also if the power came back in between.
        let machine = &self.machines[victim];
        let on_for_long =
            machine.has_power && self.now >= machine.power_since + ms(self.setup.bmc_deadline_ms);
        let is_second_reading = !self.is_isolation_order(&order)
            && self.machines[victim].bmc_readers.record_command(by, order.command);
        let given = OrderContext {
            is_second_reading,
            is_from_member: self.machines[by]
                .process
                .as_ref()
                .is_some_and(|process| process.engine.admitted()),
            issued_at: self.now,
            sender_boot: self.machines[by].boot_count,
            victim_boot: on_for_long.then_some(self.machines[victim].boot_count),
            victim: self.counted_incarnation(by, victim).or(self.machines[victim].incarnation),
            is_site_lost: self.has_lost_site_of(by, victim),
        };
        let mode = match self.is_isolation_order(&order) {
            false if self.machines[by].unreachable_bmcs.contains(&victim) => BmcMode::Dead,
            false => self.machines[victim].bmc.mode,
            true if self.is_local_firewall_order(&order) => self.wall_mode(by),
            true => self.path_mode(victim, order.command),
        };
        self.trace(|| {
            format!("{}: orders {:?} of {} ({mode:?})", HOST_NAMES[by], order.command, HOST_NAMES[victim])
        });
        let soon = ms(10);
        let switches = matches!(order.command, DeviceCommand::Off | DeviceCommand::On);
        // (acts after, says after, says without acting)
        let (acts, says, instead) = match mode {
            BmcMode::Healthy(takes) => (Some(takes / 2), Some(takes), None),
            BmcMode::Dead => (None, None, None),
            BmcMode::AnswersLost(takes) => (Some(takes), None, None),
            BmcMode::AcksWithoutActing if switches => {
                (None, Some(soon), Some(Ok(DeviceResponse::Acknowledged)))
            }
            BmcMode::ActsTwice(_) => (Some(soon / 2), Some(soon), None),
            BmcMode::ActsLate(takes) if switches => {
                (Some(takes), Some(soon), Some(Ok(DeviceResponse::Acknowledged)))
            }
            BmcMode::AcksWithoutActing | BmcMode::ActsLate(_) => (Some(soon / 2), Some(soon), None),
            BmcMode::AlwaysReadsOff => {
                self.lying_bmc.has_lied = true;
                (
                    None,
                    Some(soon),
                    Some(Ok(if switches {
                        DeviceResponse::Acknowledged
                    } else {
                        DeviceResponse::Reading(DeviceReading::Off)
                    })),
                )
            }
            BmcMode::Refusing => {
                (None, Some(soon), Some(Err(DeviceError::Refused { code: "0xc0".to_owned() })))
            }
            BmcMode::SometimesUnknown if !switches && self.rng.chance(500) => {
                (None, Some(soon), Some(Ok(DeviceResponse::Reading(DeviceReading::Unknown))))
            }
            BmcMode::SometimesUnknown => (Some(soon / 2), Some(soon), None),
            BmcMode::WrongIdentity => {
                let names = ["a1", "b2"].map(|name| DeviceIdentity(name.to_owned()));
                let [expected, found] = names;
                (None, Some(soon), Some(Err(DeviceError::WrongIdentity { expected, found })))
            }
        };
        if order.command == DeviceCommand::Off && matches!(mode, BmcMode::Dead) {
            self.allow_for_lost_power_off(deadline - self.now);
        }
        let says_at = says.map(|says| self.now + says).filter(|at| *at < deadline);
        if let Some(acts) = acts {
            let say_at = says_at.filter(|_| instead.is_none()).unwrap_or(Micros::MAX);
            self.queue.push(
                self.now + acts,
                SimEvent::BmcExecutes { sender: by, process, order, context: given, answer_at: say_at },
            );
        }
        if let BmcMode::ActsTwice(later) = mode
            && switches
        {
            let again =
                SimEvent::BmcExecutes { sender: by, process, order, context: given, answer_at: Micros::MAX };
            self.queue.push(self.now + later, again);
        }
        let answer = match (says_at, instead) {
            (Some(at), Some(answer)) => Some((at, answer)),
            (Some(_), None) => None,
            (None, _) => {
                Some((deadline, Err(DeviceError::NoAnswer { waited_ms: (deadline - self.now) / 1000 })))
            }
        };
        if let Some((at, answer)) = answer {
            self.queue.push(at, SimEvent::BmcAnswer { to: by, process, order: order.id, answer });
        }
    }

    /// Whether an order is for what cuts a host off.
    pub(super) fn is_isolation_order(&self, order: &DeviceOrder) -> bool {
        let device = self.cluster.devices.get(usize::from(order.device.0));
        device.is_some_and(|device| device.effect != FenceEffect::Power)
    }

    /// Whether it is about the firewall of the very host that sends it.
    pub(super) fn is_local_firewall_order(&self, order: &DeviceOrder) -> bool {
        self.setup.isolated_from == IsolatedFrom::Hosts && self.is_isolation_order(order)
    }

    /// What a host does on itself ends with its deadline, done or not.
    fn wall_mode(&self, by: usize) -> BmcMode {
        let most = ms(self.setup.bmc_deadline_ms) * 9 / 10;
        match self.machines[by].isolation_device.mode {
            BmcMode::Healthy(takes) => BmcMode::Healthy(takes.min(most)),
            BmcMode::AnswersLost(takes) | BmcMode::ActsLate(takes) | BmcMode::ActsTwice(takes) => {
                BmcMode::AnswersLost(takes.min(most))
            }
            mode => mode,
        }
    }

    /// What the firewall of `by` does about `victim`.
    fn wall_acts(&mut self, by: usize, victim: usize, command: DeviceCommand) -> DeviceResponse {
        match command {
            DeviceCommand::Off => {
                self.trace(|| format!("{}: keeps {} out", HOST_NAMES[by], HOST_NAMES[victim]));
                match self.machines[by].firewalled_hosts.insert(victim) {
                    true => DeviceResponse::Acknowledged,
                    false => DeviceResponse::AlreadyInState,
                }
            }
            DeviceCommand::On => {
                self.trace(|| format!("{}: lets {} through", HOST_NAMES[by], HOST_NAMES[victim]));
                self.machines[by].firewalled_hosts.remove(&victim);
                self.check_opened_path(victim);
                DeviceResponse::Acknowledged
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                match self.machines[by].firewalled_hosts.contains(&victim) {
                    true => DeviceResponse::Reading(DeviceReading::Off),
                    false => DeviceResponse::Reading(DeviceReading::On),
                }
            }
        }
    }

    /// A device opens within its deadline or never: whoever sends an opening awaits its end before a host is taken in, and whoever
    /// coordinates after them as long (PROTOCOL, "Isolation"). A cut may come as late as it likes.
    fn path_mode(&self, host: usize, command: DeviceCommand) -> BmcMode {
        let most = ms(self.setup.bmc_deadline_ms) * 9 / 10;
        match self.machines[host].isolation_device.mode {
            BmcMode::AnswersLost(takes) | BmcMode::ActsLate(takes) | BmcMode::ActsTwice(takes)
                if command == DeviceCommand::On =>
            {
                BmcMode::AnswersLost(takes.min(most))
            }
            BmcMode::Healthy(takes) if command == DeviceCommand::On => BmcMode::Healthy(takes.min(most)),
            mode => mode,
        }
    }

    /// What the device that cuts a host's network or storage does.
    fn path_acts(&mut self, host: usize, command: DeviceCommand) -> DeviceResponse {
        let (open, from) = (self.machines[host].is_isolation_path_open, self.setup.isolated_from);
        match command {
            DeviceCommand::Off => {
                self.trace(|| format!("{}: {from:?} is cut", HOST_NAMES[host]));
                self.set_path_open(host, false);
                if open { DeviceResponse::Acknowledged } else { DeviceResponse::AlreadyInState }
            }
            DeviceCommand::On => {
                self.trace(|| format!("{}: {from:?} is open", HOST_NAMES[host]));
                self.set_path_open(host, true);
                self.check_opened_path(host);
                DeviceResponse::Acknowledged
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                DeviceResponse::Reading(if open { DeviceReading::On } else { DeviceReading::Off })
            }
        }
    }

    pub(super) fn execute_bmc_order(
        &mut self,
        by: usize,
        process: u64,
        order: &DeviceOrder,
        given: OrderContext,
        say_at: Micros,
    ) {
        let host = order.host.index();
        // Its own firewall is gone with the boot that was told.
        if self.is_local_firewall_order(order) && self.machines[by].boot_count != given.sender_boot {
            return;
        }
        let power = self.machines[host].has_power;
        let already = self.machines[host].bmc.rejects_redundant_switch;
        let answer = match order.command {
            command if self.is_local_firewall_order(order) => self.wall_acts(by, host, command),
            command if self.is_isolation_order(order) => self.path_acts(host, command),
            DeviceCommand::Off | DeviceCommand::On
                if already && power == (order.command == DeviceCommand::On) =>
            {
                DeviceResponse::AlreadyInState
            }
            DeviceCommand::Off | DeviceCommand::On => {
                self.begin_power_switch(host, by, order.command == DeviceCommand::On, given);
                DeviceResponse::Acknowledged
            }
            // A reading that reaches no host must not count as the true one between two errors.
            DeviceCommand::Read | DeviceCommand::VerifyPath if say_at == Micros::MAX => return,
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                DeviceResponse::Reading(self.read_power(host, by, given))
            }
        };
        if say_at != Micros::MAX {
            self.queue
                .push(say_at, SimEvent::BmcAnswer { to: by, process, order: order.id, answer: Ok(answer) });
        }
    }
}
