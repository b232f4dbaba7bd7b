//! Carries out the engines' actions in the simulated world, in place of the real daemon.
//!
//! An *engine* is the decision logic of one host's agent. Actions are executed in order, and the agent may
//! crash between any two. This file also models how workloads and fence devices respond. A fence device is
//! either a BMC, which switches a host's power, or an isolation device, which cuts the host off from the
//! network or storage.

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

/// How long a healthy workload takes to start.
const START_DURATION: Micros = ms(20);

impl SimWorld {
    /// Passes one input to the engine of `host`, if its agent runs, and carries out the resulting actions.
    pub(super) fn with_engine(&mut self, host: usize, input: impl FnOnce(&mut Engine, Time)) {
        let machine = &mut self.machines[host];
        let now = machine.clock.time(self.now);
        let Some(process) = &mut machine.process else { return };
        input(&mut process.engine, now);
        self.drain_actions(host);
    }

    /// Passes the immediate result of an action to the engine of `host`. The loop in [`Self::drain_actions`]
    /// that is carrying out that action also carries out the new ones.
    pub(super) fn answer_action(&mut self, host: usize, input: impl FnOnce(&mut Engine, Time)) {
        self.observe_quorum(host);
        let machine = &mut self.machines[host];
        if let Some(process) = &mut machine.process {
            input(&mut process.engine, machine.clock.time(self.now));
        }
    }

    pub(super) fn drain_actions(&mut self, host: usize) {
        while let Some(process) = &mut self.machines[host].process {
            let Some(action) = process.engine.poll_action() else { break };
            if let Some((actions_left, downtime)) = self.machines[host].crash_after_actions {
                if actions_left == 0 {
                    self.trace(|| format!("{}: agent dies", HOST_NAMES[host]));
                    return self.kill_agent(host, Some(downtime));
                }
                self.machines[host].crash_after_actions = Some((actions_left - 1, downtime));
            }
            self.handle_action(host, action);
            if self.report.failure.is_some() {
                return;
            }
        }
        if self.has_snapshot_round_trips()
            && let Some(process) = &mut self.machines[host].process
        {
            let bytes = postcard::to_vec(&process.engine).expect("an engine is plain data");
            let restored: Engine = postcard::from_bytes(&bytes).expect("what was written is read");
            process.engine = restored.with_cluster(std::sync::Arc::clone(&self.cluster));
        }
        self.check_after_input(host);
    }

    fn handle_action(&mut self, host: usize, action: EngineAction) {
        match action {
            EngineAction::SaveState(saved) => self.machines[host].saved_state = Some(*saved),
            EngineAction::SendHeartbeat(heartbeat) => {
                self.check_first_heartbeat(host, &heartbeat);
                if let Some(process) = &mut self.machines[host].process {
                    process.first_heartbeat_at.get_or_insert(self.now);
                }
                self.send(host, &heartbeat);
            }
            EngineAction::AskWitness(request) => self.send_witness_request(host, *request),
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
                    // The new member's firewall must also block every host that is isolated.
                    (0..self.machines.len()).for_each(|other| self.check_isolation_may_end(other));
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
                    let is_fence_intent = matches!(intent, Some(JournaledIntent::FenceOrder(..)));
                    process.intents.extend(intent.map(|intent| (ticket, intent)));
                    let event = SimEvent::JournalDurable { host, process: process.id, ticket };
                    if is_fence_intent && let Some(length) = self.machines[host].freezes_at_intent.take() {
                        self.freeze(host, length);
                    }
                    let max_latency =
                        if !self.is_measuring() && self.rng.chance(20) { ms(400) } else { 1500 };
                    let after = self.rng.range(200, max_latency);
                    self.queue.push(self.now + after, event);
                }
            }
            EngineAction::SendDeviceOrder(order) => {
                self.check_bmc_reachable(host, &order);
                self.send_device_order(host, order);
            }
            EngineAction::ReadDeviceVia { neighbour, order } => {
                self.read_via_neighbour(host, neighbour.index(), order)
            }
            // A command that was sent to a BMC cannot be cancelled. The engine ignores the answer.
            EngineAction::CancelDeviceOrder(_) => {}
            EngineAction::Workload { id, action } => self.handle_workload_action(host, id, action),
            EngineAction::Replica { order, .. } => self.queue_replica_order(host, order),
            EngineAction::ArmWatchdog => self.arm_watchdog(host),
            EngineAction::FeedWatchdog => self.feed_from_agent(host),
            EngineAction::DisarmWatchdog => self.machines[host].watchdog = None,
            EngineAction::FlushDisks(requested_at) => self.flush_disks(host, requested_at),
            // The reboot sometimes fails, and the engine then has to cope without it.
            EngineAction::Reboot { .. } => {
                if !self.rng.chance(200) {
                    self.trace(|| format!("{}: reboots itself", HOST_NAMES[host]));
                    self.reset(host);
                }
            }
            EngineAction::Exit(kind) => self.handle_agent_exit(host, kind),
        }
    }

    /// Records whether `host` knows that a fence powered off the given incarnation (one run of a host). A
    /// host knows this if it ran the fence itself, or got the proof from a host that knew.
    fn note_death(&mut self, host: usize, incarnation_id: &str, basis: Option<&ProofBasis>) {
        let knows_of_fence = match basis {
            Some(ProofBasis::DevicesReadOff { was_already_off, .. }) => !was_already_off,
            Some(ProofBasis::ReportedByPeer { reported_by }) => {
                let from = HOST_NAMES.iter().position(|name| name == reported_by);
                from.is_some_and(|from| {
                    self.machines[from].known_fenced_incarnations.contains(incarnation_id)
                })
            }
            _ => false,
        };
        if knows_of_fence {
            self.machines[host].known_fenced_incarnations.insert(incarnation_id.to_owned());
        }
    }

    // Workloads.

    fn handle_workload_action(&mut self, host: usize, id: WorkloadId, action: WorkloadAction) {
        self.next_step += 1;
        let (step, boot) = (self.next_step, self.machines[host].boot_count);
        self.trace(|| format!("{}: {action:?} of w{id}", HOST_NAMES[host]));
        if action != WorkloadAction::PollState && self.machines[host].workload_runs.contains_key(&id) {
            self.check_fault_tolerated(host, "stops a workload");
        }
        let (phase, delay) = match action {
            WorkloadAction::Start => {
                self.check_start(host, id);
                self.check_site_of_start(host, id);
                let is_slow = !self.is_measuring() && self.rng.chance(50);
                (RunPhase::Starting, if is_slow { ms(self.rng.log_range(20, 3000)) } else { START_DURATION })
            }
            WorkloadAction::Restart { .. } => {
                self.check_restart(host, id);
                (RunPhase::Starting, START_DURATION)
            }
            WorkloadAction::Stop => (RunPhase::Stopping, ms(self.rng.log_range(5, 2000))),
            WorkloadAction::Kill => (RunPhase::Killing, ms(self.rng.log_range(1, 50))),
            WorkloadAction::PollState => return self.poll_for_guest(host, id),
            WorkloadAction::Migrate { destination: to } => return self.migrate(host, id, to.index()),
            WorkloadAction::AbortMigration { .. } => return self.abort_migration(host, id),
            // The simulation never pauses a guest because of its storage.
            WorkloadAction::Resume => return,
        };
        self.libvirt.note_disturbance();
        self.libvirt.end_incoming_migration(host, id);
        let current_run = self.machines[host].workload_runs.get(&id).copied();
        let starts = phase == RunPhase::Starting;
        if !starts {
            self.close_replica(host, id);
        }
        if starts || current_run.is_some() {
            let is_stray = !starts && current_run.is_some_and(|run| run.is_stray);
            let has_program = starts || current_run.is_some_and(|run| run.has_program);
            let has_address = self.keeps_address(host, id);
            let run = SimWorkloadRun {
                phase,
                awaited_step: step,
                is_stray,
                has_program,
                has_address,
                hangs: false,
            };
            self.machines[host].workload_runs.insert(id, run);
        }
        let fails = starts && (self.machines[host].starts_fail || self.storage.is_lost(host, id));
        self.queue.push(self.now + delay, SimEvent::WorkloadDone { host, boot, id, step, fails });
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

    /// Returns the incarnation of `victim` that `sender` has as a voter and does not know to be dead. A fence
    /// by `sender` is aimed at this incarnation.
    pub(super) fn voting_incarnation(&self, sender: usize, victim: usize) -> Option<Incarnation> {
        let engine = &self.machines[sender].process.as_ref()?.engine;
        let dead: Vec<Incarnation> = engine.dead_incarnations().collect();
        let mut counted = engine.voters().iter().filter(|incarnation| incarnation.host.index() == victim);
        counted.find(|incarnation| !dead.contains(incarnation)).copied()
    }

    /// Reads a device by way of `neighbour`. The request times out unless the two agents can reach each
    /// other.
    fn read_via_neighbour(&mut self, sender: usize, neighbour: usize, order: DeviceOrder) {
        self.check_bmc_reachable(neighbour, &order);
        let neighbour_machine = &self.machines[neighbour];
        if neighbour_machine.process.is_some()
            && !neighbour_machine.is_frozen
            && !self.is_link_cut(sender, neighbour)
        {
            return self.send_device_order(sender, order);
        }
        let Some(process) = self.machines[sender].process.as_ref().map(|process| process.id) else { return };
        let answer = Err(DeviceError::NoAnswer { waited_ms: 0 });
        self.queue
            .push(self.now + ms(500), SimEvent::BmcAnswer { to: sender, process, order: order.id, answer });
    }

    /// Sends an order to a fence device, and schedules its execution and its answer according to the device's
    /// mode.
    fn send_device_order(&mut self, sender: usize, order: DeviceOrder) {
        let Some(process) = self.machines[sender].process.as_ref().map(|process| process.id) else { return };
        self.check_fence_order(sender, &order);
        self.check_maintenance(sender, &order);
        if order.command == DeviceCommand::Off {
            self.check_fault_tolerated(order.host.index(), "is fenced");
        }
        self.note_lost_site(sender);
        let deadline = self.machines[sender].clock.true_time_at(order.deadline).max(self.now);
        let victim = order.host.index();
        // If the victim was off a moment ago, the sender may have read it as off. Such a fence does not count
        // against the fence budget (the limit on fences per period), even if the power has returned since.
        let machine = &self.machines[victim];
        let was_on_for_long =
            machine.has_power && self.now >= machine.power_since + ms(self.setup.bmc_deadline_ms);
        let is_second_reading = !self.is_isolation_order(&order)
            && self.machines[victim].bmc_readers.record_command(sender, order.command);
        let context = OrderContext {
            is_second_reading,
            is_from_member: self.machines[sender]
                .process
                .as_ref()
                .is_some_and(|process| process.engine.admitted()),
            issued_at: self.now,
            sender_boot: self.machines[sender].boot_count,
            victim_boot: was_on_for_long.then_some(self.machines[victim].boot_count),
            victim: self.voting_incarnation(sender, victim).or(self.machines[victim].incarnation),
            is_site_lost: self.has_lost_site_of(sender, victim),
        };
        let mode = match self.is_isolation_order(&order) {
            false if self.machines[sender].unreachable_bmcs.contains(&victim) => BmcMode::Dead,
            false => self.machines[victim].bmc.mode,
            true if self.is_local_firewall_order(&order) => self.firewall_mode(sender),
            true => self.isolation_device_mode(victim, order.command),
        };
        self.trace(|| {
            format!("{}: orders {:?} of {} ({mode:?})", HOST_NAMES[sender], order.command, HOST_NAMES[victim])
        });
        let latency = ms(10);
        let is_switch_command = matches!(order.command, DeviceCommand::Off | DeviceCommand::On);
        // `fake_answer` replaces the answer that executing the order would give.
        let (executes_after, answers_after, fake_answer) = match mode {
            BmcMode::Healthy(delay) => (Some(delay / 2), Some(delay), None),
            BmcMode::Dead => (None, None, None),
            BmcMode::AnswersLost(delay) => (Some(delay), None, None),
            BmcMode::AcksWithoutActing if is_switch_command => {
                (None, Some(latency), Some(Ok(DeviceResponse::Acknowledged)))
            }
            BmcMode::ActsTwice(_) => (Some(latency / 2), Some(latency), None),
            BmcMode::ActsLate(delay) if is_switch_command => {
                (Some(delay), Some(latency), Some(Ok(DeviceResponse::Acknowledged)))
            }
            BmcMode::AcksWithoutActing | BmcMode::ActsLate(_) => (Some(latency / 2), Some(latency), None),
            BmcMode::AlwaysReadsOff => {
                self.lying_bmc.has_lied = true;
                (
                    None,
                    Some(latency),
                    Some(Ok(if is_switch_command {
                        DeviceResponse::Acknowledged
                    } else {
                        DeviceResponse::Reading(DeviceReading::Off)
                    })),
                )
            }
            BmcMode::Refusing => {
                (None, Some(latency), Some(Err(DeviceError::Refused { code: "0xc0".to_owned() })))
            }
            BmcMode::SometimesUnknown if !is_switch_command && self.rng.chance(500) => {
                (None, Some(latency), Some(Ok(DeviceResponse::Reading(DeviceReading::Unknown))))
            }
            BmcMode::SometimesUnknown => (Some(latency / 2), Some(latency), None),
            BmcMode::WrongIdentity => {
                let names = ["a1", "b2"].map(|name| DeviceIdentity(name.to_owned()));
                let [expected, found] = names;
                (None, Some(latency), Some(Err(DeviceError::WrongIdentity { expected, found })))
            }
        };
        if order.command == DeviceCommand::Off && matches!(mode, BmcMode::Dead) {
            self.allow_for_lost_power_off(deadline - self.now);
        }
        let answer_time =
            answers_after.map(|answers_after| self.now + answers_after).filter(|at| *at < deadline);
        if let Some(executes_after) = executes_after {
            let answer_at = answer_time.filter(|_| fake_answer.is_none()).unwrap_or(Micros::MAX);
            self.queue.push(
                self.now + executes_after,
                SimEvent::BmcExecutes { sender, process, order, context, answer_at },
            );
        }
        if let BmcMode::ActsTwice(repeat_delay) = mode
            && is_switch_command
        {
            let repetition =
                SimEvent::BmcExecutes { sender, process, order, context, answer_at: Micros::MAX };
            self.queue.push(self.now + repeat_delay, repetition);
        }
        let answer = match (answer_time, fake_answer) {
            (Some(at), Some(answer)) => Some((at, answer)),
            (Some(_), None) => None,
            (None, _) => {
                Some((deadline, Err(DeviceError::NoAnswer { waited_ms: (deadline - self.now) / 1000 })))
            }
        };
        if let Some((at, answer)) = answer {
            self.queue.push(at, SimEvent::BmcAnswer { to: sender, process, order: order.id, answer });
        }
    }

    /// Whether `order` is for an isolation device rather than a BMC.
    pub(super) fn is_isolation_order(&self, order: &DeviceOrder) -> bool {
        let device = self.cluster.devices.get(usize::from(order.device.0));
        device.is_some_and(|device| device.effect != FenceEffect::Power)
    }

    /// Whether `order` is for the sender's own firewall.
    pub(super) fn is_local_firewall_order(&self, order: &DeviceOrder) -> bool {
        self.setup.isolated_from == IsolatedFrom::Hosts && self.is_isolation_order(order)
    }

    /// Returns how the firewall of `sender` behaves. A local command cannot take effect after its deadline,
    /// so all delays are capped.
    fn firewall_mode(&self, sender: usize) -> BmcMode {
        let max_delay = ms(self.setup.bmc_deadline_ms) * 9 / 10;
        match self.machines[sender].isolation_device.mode {
            BmcMode::Healthy(delay) => BmcMode::Healthy(delay.min(max_delay)),
            BmcMode::AnswersLost(delay) | BmcMode::ActsLate(delay) | BmcMode::ActsTwice(delay) => {
                BmcMode::AnswersLost(delay.min(max_delay))
            }
            mode => mode,
        }
    }

    /// Executes a command on the firewall of `sender`. `Off` blocks `victim`, and `On` unblocks it.
    fn execute_firewall_command(
        &mut self,
        sender: usize,
        victim: usize,
        command: DeviceCommand,
    ) -> DeviceResponse {
        match command {
            DeviceCommand::Off => {
                self.trace(|| format!("{}: keeps {} out", HOST_NAMES[sender], HOST_NAMES[victim]));
                match self.machines[sender].firewalled_hosts.insert(victim) {
                    true => DeviceResponse::Acknowledged,
                    false => DeviceResponse::AlreadyInState,
                }
            }
            DeviceCommand::On => {
                self.trace(|| format!("{}: lets {} through", HOST_NAMES[sender], HOST_NAMES[victim]));
                self.machines[sender].firewalled_hosts.remove(&victim);
                self.check_isolation_may_end(victim);
                DeviceResponse::Acknowledged
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                match self.machines[sender].firewalled_hosts.contains(&victim) {
                    true => DeviceResponse::Reading(DeviceReading::Off),
                    false => DeviceResponse::Reading(DeviceReading::On),
                }
            }
        }
    }

    /// Returns how the isolation device of `host` behaves for `command`.
    ///
    /// The protocol assumes that a device ends an isolation within its deadline or not at all, so the delay
    /// of `On` is capped. `Off` may take effect arbitrarily late. See `witness/proto/PROTOCOL.md`,
    /// "Isolation".
    fn isolation_device_mode(&self, host: usize, command: DeviceCommand) -> BmcMode {
        let max_delay = ms(self.setup.bmc_deadline_ms) * 9 / 10;
        match self.machines[host].isolation_device.mode {
            BmcMode::AnswersLost(delay) | BmcMode::ActsLate(delay) | BmcMode::ActsTwice(delay)
                if command == DeviceCommand::On =>
            {
                BmcMode::AnswersLost(delay.min(max_delay))
            }
            BmcMode::Healthy(delay) if command == DeviceCommand::On => BmcMode::Healthy(delay.min(max_delay)),
            mode => mode,
        }
    }

    /// Executes a command on the device that cuts the network or storage of `host`.
    fn execute_isolation_command(&mut self, host: usize, command: DeviceCommand) -> DeviceResponse {
        let (was_open, from) = (self.machines[host].is_isolation_path_open, self.setup.isolated_from);
        match command {
            DeviceCommand::Off => {
                self.trace(|| format!("{}: {from:?} is cut", HOST_NAMES[host]));
                self.set_path_open(host, false);
                if was_open { DeviceResponse::Acknowledged } else { DeviceResponse::AlreadyInState }
            }
            DeviceCommand::On => {
                self.trace(|| format!("{}: {from:?} is open", HOST_NAMES[host]));
                self.set_path_open(host, true);
                self.check_isolation_may_end(host);
                DeviceResponse::Acknowledged
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                DeviceResponse::Reading(if was_open { DeviceReading::On } else { DeviceReading::Off })
            }
        }
    }

    pub(super) fn execute_bmc_order(
        &mut self,
        sender: usize,
        process: u64,
        order: &DeviceOrder,
        context: OrderContext,
        answer_at: Micros,
    ) {
        let host = order.host.index();
        // A firewall command is lost if its host has rebooted since.
        if self.is_local_firewall_order(order) && self.machines[sender].boot_count != context.sender_boot {
            return;
        }
        let has_power = self.machines[host].has_power;
        let rejects_redundant_switch = self.machines[host].bmc.rejects_redundant_switch;
        let answer = match order.command {
            command if self.is_local_firewall_order(order) => {
                self.execute_firewall_command(sender, host, command)
            }
            command if self.is_isolation_order(order) => self.execute_isolation_command(host, command),
            DeviceCommand::Off | DeviceCommand::On
                if rejects_redundant_switch && has_power == (order.command == DeviceCommand::On) =>
            {
                DeviceResponse::AlreadyInState
            }
            DeviceCommand::Off | DeviceCommand::On => {
                self.begin_power_switch(host, sender, order.command == DeviceCommand::On, context);
                DeviceResponse::Acknowledged
            }
            // Skip a reading whose answer is lost. The model puts one correct reading between two periods of
            // false readings, and the sender must get to see that correct reading.
            DeviceCommand::Read | DeviceCommand::VerifyPath if answer_at == Micros::MAX => return,
            DeviceCommand::Read | DeviceCommand::VerifyPath => {
                DeviceResponse::Reading(self.read_power(host, sender, context))
            }
        };
        if answer_at != Micros::MAX {
            self.queue.push(
                answer_at,
                SimEvent::BmcAnswer { to: sender, process, order: order.id, answer: Ok(answer) },
            );
        }
    }
}
