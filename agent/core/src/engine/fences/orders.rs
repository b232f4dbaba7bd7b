//! How an order reaches a device: intent on the disk, the quorum checked, then sent; and what comes back.

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceEffect, LadderOrder,
    VerifiedFencePath,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{HostId, Incarnation, Time, mutant};

use super::outcomes::describe_answer;
use super::{
    FenceAuthority, InFlightOrder, OrderAwaitingJournal, OrderPurpose, RunningFence, reading_from_answer,
};
use crate::action::{DeviceOrder, DeviceOrderId, EngineAction, JournalTicket};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, WithheldReason, WithheldStep};
use palisade_config::FencingMode;

impl Engine {
    /// SAFE-5: the intent is on the disk before a command that changes anything leaves. A reading changes nothing and waits
    /// for nothing.
    pub(super) fn record_order_intent(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        match order.command {
            DeviceCommand::Off | DeviceCommand::On => {
                let event = record::OrderIntended {
                    victim: self.named_incarnation(self.order_subject(purpose)),
                    device: self.device_name(order.device),
                    command: order.command,
                    attempt: order.attempt,
                    owes_power_on: order.command == DeviceCommand::Off
                        && self.device_effect(order.device) == FenceEffect::Power
                        && self.would_require_power_on(purpose),
                };
                let ticket = self.record_intent(event);
                self.fences.orders_awaiting_journal.retain(|_, intended| {
                    intended.purpose != purpose || intended.order.device != order.device
                });
                if mutant::is_active(Mutant::OrderUnintended) {
                    return self.send_order(purpose, order);
                }
                self.fences.orders_awaiting_journal.insert(ticket, OrderAwaitingJournal { purpose, order });
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => self.dispatch(purpose, order),
        }
    }

    /// Who stands in the records about an order.
    pub(super) fn order_subject(&self, purpose: OrderPurpose) -> Incarnation {
        match purpose {
            OrderPurpose::Fence(victim) | OrderPurpose::PeerFirewall(victim) => victim,
            OrderPurpose::Restore(host, effect) => {
                let restore = self.fences.restores.get(&(host, effect));
                restore.map_or(Incarnation::new(host, [0; 8]), |restore| restore.incarnation)
            }
            OrderPurpose::ColdStart(host) => {
                let member =
                    self.electorate.living_voters().find(|who| who.host == host && self.is_admitted());
                member.unwrap_or(Incarnation::new(host, [0; 8]))
            }
        }
    }

    /// An intent is durable: check the quorum, send. True if the ticket was a fence's.
    pub(in crate::engine) fn on_fence_intent_durable(&mut self, ticket: JournalTicket) -> bool {
        let Some(OrderAwaitingJournal { purpose, order }) =
            self.fences.orders_awaiting_journal.remove(&ticket)
        else {
            return false;
        };
        self.send_order(purpose, order);
        true
    }

    /// SAFE-2: whether an order that switches may be sent now.
    fn may_switch(&self, purpose: OrderPurpose, device: DeviceId, command: DeviceCommand) -> bool {
        match (purpose, command) {
            (OrderPurpose::Fence(victim), DeviceCommand::Off) => {
                let is_power = self.device_effect(device) == FenceEffect::Power;
                let running = self
                    .fences
                    .running
                    .get(&victim)
                    .filter(|running| is_power || !self.is_power_only_fence(running));
                let is_harmless = |running: &&RunningFence| {
                    !is_power
                        || running.authority != FenceAuthority::Coordinator
                        || self.has_read_only_fence(victim)
                        || self.will_one_host_stay_on()
                };
                running
                    .filter(is_harmless)
                    .is_some_and(|running| self.is_fence_wanted(victim, &running.authority))
            }
            (OrderPurpose::Fence(victim), DeviceCommand::On) => {
                self.fences.running.contains_key(&victim) && self.is_quorate(self.now)
            }
            (OrderPurpose::Restore(host, FenceEffect::Storage), DeviceCommand::On)
                if host == self.me.host && self.is_admitted() =>
            {
                self.may_renew_reservation()
            }
            (OrderPurpose::Restore(host, effect), DeviceCommand::On) => self.may_restore(host, effect),
            (OrderPurpose::ColdStart(host), DeviceCommand::Off) => {
                self.has_consent_to_power_off(host) || self.may_confirm_off(host)
            }
            (OrderPurpose::PeerFirewall(who), command) => self.may_switch_firewall(who, command),
            (OrderPurpose::Restore(..), DeviceCommand::Off)
            | (OrderPurpose::ColdStart(_), DeviceCommand::On)
            | (_, DeviceCommand::Read | DeviceCommand::VerifyPath) => false,
        }
    }

    fn send_order(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        // SAFE-2: the quorum is checked immediately before each device command.
        let allowed = match purpose {
            OrderPurpose::Fence(victim) if mutant::is_active(Mutant::StaleQuorum) => {
                self.fences.running.contains_key(&victim)
            }
            OrderPurpose::Fence(_)
            | OrderPurpose::Restore(..)
            | OrderPurpose::ColdStart(_)
            | OrderPurpose::PeerFirewall(_) => self.may_switch(purpose, order.device, order.command),
        };
        if allowed && self.now < order.deadline {
            return self.dispatch(purpose, order);
        }
        if let OrderPurpose::PeerFirewall(who) = purpose {
            self.withdraw_firewall_order(who);
        }
        let now = self.now;
        // Past its deadline the fence has counted it as unanswered, and may have another one in flight by now.
        let chain = self.fence_mut(purpose, order.device);
        let Some(chain) = chain else { return };
        if now < order.deadline {
            chain.withdraw(order.device, now);
        }
        let (why, reason) = if allowed {
            ("the audit log took too long to record the command", WithheldReason::JournalSlow)
        } else {
            ("this host lost its quorum while the audit log was written", WithheldReason::QuorumLost)
        };
        let what = format!("sending the order to fence device {}", self.device_name(order.device));
        self.record_withheld_step(
            purpose.host(),
            (what, WithheldStep::DeviceOrder),
            (why.to_owned(), reason),
        );
    }

    fn dispatch(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        let cuts_power =
            order.command == DeviceCommand::Off && self.device_effect(order.device) == FenceEffect::Power;
        let earlier_off = cuts_power.then(|| self.note_off_sent(purpose, order.device)).flatten();
        if cuts_power || matches!((purpose, order.command), (OrderPurpose::Fence(_), DeviceCommand::Off)) {
            // SAFE-8: the fence counts also if this process does not live to see its result.
            self.save_state();
        }
        if self.is_peer_firewall(order.device) && !matches!(purpose, OrderPurpose::PeerFirewall(_)) {
            return self.order_all_firewalls(purpose, order);
        }
        let stands = self.stands_until(purpose, order.command);
        let id = self.send_to_device(purpose.host(), order.device, order.command, order.deadline, stands);
        let LadderOrder { device, command, attempt, .. } = order;
        self.fences.in_flight.insert(
            id,
            InFlightOrder {
                purpose,
                device,
                command,
                attempt,
                sent_at: self.now,
                earlier_power_off: earlier_off,
                has_outlived_quorum: false,
            },
        );
    }

    pub(super) fn fence_mut(
        &mut self,
        purpose: OrderPurpose,
        device: DeviceId,
    ) -> Option<&mut palisade_ladder::Fence> {
        let effect = self.device_effect(device);
        match purpose {
            OrderPurpose::Fence(victim) => self.fences.running.get_mut(&victim)?.fence_mut(effect),
            OrderPurpose::Restore(host, effect) => {
                self.fences.restores.get_mut(&(host, effect))?.running_attempt.as_mut()
            }
            OrderPurpose::ColdStart(_) | OrderPurpose::PeerFirewall(_) => None,
        }
    }

    pub(in crate::engine) fn send_to_device(
        &mut self,
        host: HostId,
        device: DeviceId,
        command: DeviceCommand,
        deadline: Time,
        stands: Option<Time>,
    ) -> DeviceOrderId {
        self.fences.next_order_id += 1;
        let id = DeviceOrderId(self.fences.next_order_id);
        let send_until = match command {
            // SAFE-2: without a quorum it may not be sent at all.
            DeviceCommand::Off | DeviceCommand::On => Some(stands.unwrap_or(self.now)),
            DeviceCommand::Read | DeviceCommand::VerifyPath => None,
        };
        let order = DeviceOrder { id, device, host, command, deadline, send_until };
        self.actions.push_back(EngineAction::SendDeviceOrder(order));
        id
    }

    /// PROTOCOL, "Sites", rule 12: a reading of a device that only the site of `neighbour` reaches.
    pub(in crate::engine) fn read_device_via(
        &mut self,
        neighbour: HostId,
        host: HostId,
        device: DeviceId,
        deadline: Time,
    ) -> DeviceOrderId {
        self.fences.next_order_id += 1;
        let id = DeviceOrderId(self.fences.next_order_id);
        let order =
            DeviceOrder { id, device, host, command: DeviceCommand::Read, deadline, send_until: None };
        self.actions.push_back(EngineAction::ReadDeviceVia { neighbour, order });
        id
    }

    /// SAFE-2: until when an order under way that switches may be put on the wire, as things are now; none if it may not any more.
    #[must_use]
    pub fn order_valid_until(&self, id: DeviceOrderId) -> Option<Time> {
        let flight = self.fences.in_flight.get(&id)?;
        let stands =
            !flight.has_outlived_quorum && self.may_switch(flight.purpose, flight.device, flight.command);
        stands.then(|| self.stands_until(flight.purpose, flight.command)).flatten()
    }

    /// Whether other hosts say that they are members, and so may write to the shared disks.
    #[must_use]
    pub fn has_other_members(&self) -> bool {
        self.peers.all().filter_map(|peer| peer.last_accepted.as_ref()).any(|last| {
            last.heartbeat.from.host != self.me.host
                && matches!(
                    last.heartbeat.presence,
                    MemberPresence::Admitted | MemberPresence::AgentRestarting
                )
        })
    }

    /// The life that an order under way is about.
    #[must_use]
    pub fn order_target(&self, id: DeviceOrderId) -> Option<Incarnation> {
        self.fences.in_flight.get(&id).map(|flight| self.order_subject(flight.purpose))
    }

    /// How far this host's right to switch reaches: its quorum, or in a cold start the witness's consent to an off. To open its own
    /// paths, before it is anybody's peer, it needs nobody: that lasts as long as the order.
    fn stands_until(&self, purpose: OrderPurpose, command: DeviceCommand) -> Option<Time> {
        let opens_own = matches!(purpose, OrderPurpose::Restore(host, FenceEffect::Storage | FenceEffect::Network)
            if host == self.me.host && self.is_self_unfencing(host) && !self.is_admitted());
        if let OrderPurpose::PeerFirewall(who) = purpose {
            self.firewall_order_valid_until(who, command)
        } else if opens_own {
            Some(Time(u64::MAX))
        } else if matches!(purpose, OrderPurpose::ColdStart(host) if self.may_confirm_off(host))
            || matches!(purpose, OrderPurpose::Restore(host, FenceEffect::Power) if self.may_power_on_without_quorum(host))
        {
            Some(self.now.after(self.timing().lease))
        } else if command == DeviceCommand::Off && !self.is_admitted() {
            self.cold_start.consent_until()
        } else {
            self.quorum.held_until()
        }
    }

    /// A device answered an order, or its deadline passed.
    pub fn handle_device_answer(
        &mut self,
        order: DeviceOrderId,
        answer: Result<DeviceResponse, DeviceError>,
        now: Time,
    ) {
        self.begin_input(now);
        if !self.apply_cold_start_reading(order, &answer)
            && let Some(flight) = self.fences.in_flight.remove(&order)
        {
            let InFlightOrder { purpose, device, command, attempt, sent_at: sent, .. } = flight;
            if command == DeviceCommand::Off && self.device_effect(device) == FenceEffect::Power {
                self.note_off_answered(&flight, &answer);
            } else if command == DeviceCommand::Read {
                self.note_reading(device, reading_from_answer(&answer), sent);
            }
            let event = record::OrderAnswered {
                victim: self.named_incarnation(self.order_subject(purpose)),
                device: self.device_name(device),
                command,
                answer: describe_answer(&answer),
                took_ms: self.now.since(sent).0,
                answer_code: Some((&answer).into()),
            };
            let told = match purpose {
                OrderPurpose::PeerFirewall(who) => self.apply_firewall_answer(who, command, &answer),
                OrderPurpose::Fence(_) | OrderPurpose::Restore(..) | OrderPurpose::ColdStart(_) => {
                    self.is_news(device, &answer)
                }
            };
            if told {
                self.record(event);
            }
            let now = self.now;
            if let (OrderPurpose::ColdStart(host), DeviceCommand::Off) = (purpose, command) {
                self.cold_start.apply_off_answer(host, device, &answer, now);
            }
            if let Some(chain) = self.fence_mut(purpose, device) {
                chain.handle_answer(device, command, attempt, answer, now);
            }
            // The proof is taken before anything else happens: what it releases should not wait for another input.
            self.drive_fences();
        }
        self.run_state_machines();
    }

    /// Records a reading of `off` that was taken outside a fence. Such readings are too frequent to record each one.
    pub(in crate::engine) fn record_off_reading(&mut self, victim: Incarnation, device: DeviceId) {
        let answer = Ok(DeviceResponse::Reading(DeviceReading::Off));
        self.record(record::OrderAnswered {
            victim: self.named_incarnation(victim),
            device: self.device_name(device),
            command: DeviceCommand::Read,
            answer: describe_answer(&answer),
            took_ms: 0,
            answer_code: Some((&answer).into()),
        });
    }

    /// Whether an answer belongs in the journal. A slow BMC is read ten times a second.
    fn is_news(&mut self, device: DeviceId, answer: &Result<DeviceResponse, DeviceError>) -> bool {
        if let Ok(DeviceResponse::Reading(reads @ (DeviceReading::On | DeviceReading::Unknown))) = answer {
            return self.fences.recorded_readings.insert(device, *reads) != Some(*reads);
        }
        self.fences.recorded_readings.remove(&device);
        true
    }

    /// A fence path was tried without harm: it works, or why not.
    pub fn handle_fence_path_test(
        &mut self,
        device: DeviceId,
        result: Result<VerifiedFencePath, DeviceError>,
        now: Time,
    ) {
        self.begin_input(now);
        if let Err(DeviceError::NotReserved { .. }) = result {
            self.renew_reservation(device);
        }
        let path = self.fences.path_tests.entry(device).or_default();
        path.tested_at = Some(self.now);
        let (error, reads) = match result {
            Ok(proven) if proven.may_fence => {
                path.last_success_at = Some(self.now);
                path.has_read_on = proven.reading == DeviceReading::On;
                (None, Some(proven.reading))
            }
            Ok(_) => (Some("the configured account lacks permission to fence hosts".to_owned()), None),
            Err(failure) => (Some(failure.to_string()), None),
        };
        path.error.clone_from(&error);
        let what = error.map(|error| {
            format!(
                "fence device {} does not work: {error}. For a hint, run `palisade check fences`",
                self.device_name(device)
            )
        });
        self.alarms.set(&mut self.actions, (device, AlarmCode::FencePathFailed), what);
        if reads.is_some() {
            // It has shown the configured identity.
            self.alarms.clear(&mut self.actions, (device, AlarmCode::DeviceIdentityMismatch));
        }
        if let Some(configured) = self.cluster.devices.get(usize::from(device.0))
            && configured.effect == FenceEffect::Power
        {
            let host = configured.target_host;
            let asked = Time(self.now.0.saturating_sub(configured.answer_timeout.0));
            let reading = reads.unwrap_or(DeviceReading::Unknown);
            self.note_reading(device, reading, asked);
            self.note_tested_power(host, reading);
        }
        let what = reads.and_then(|reads| self.contradicts(device, reads));
        self.alarms.set(&mut self.actions, (device, AlarmCode::DeviceContradicts), what);
        self.run_state_machines();
    }

    /// A device that reads off what a member of the view surely has is not that member's, or has kept it from an earlier life. One that
    /// reads on what it was proven to have taken was opened by somebody else: a restart of nftables flushes its rules.
    fn contradicts(&self, device: DeviceId, reads: DeviceReading) -> Option<String> {
        let (name, configured) = (self.device_name(device), self.cluster.devices.get(usize::from(device.0))?);
        let host = self.host_name(configured.target_host);
        let is_cut = |who| self.electorate.is_living_voter(who) && self.electorate.is_isolated(who);
        if reads == DeviceReading::On
            && configured.effect != FenceEffect::Power
            && self.electorate.incarnations_of(configured.target_host).any(is_cut)
        {
            return Some(format!(
                "fence device {name} does not isolate {host} any more, so {host} may damage shared data. Power {host} off by hand, then run {}",
                self.confirm_off_command(configured.target_host)
            ));
        }
        let member = self.quorum.view().iter().any(|who| who.host == configured.target_host);
        let what = match configured.effect {
            FenceEffect::Power => {
                format!(
                    "fence device {name} reports {host} as off, but {host} is running: check the device's address and each power feed of {host}"
                )
            }
            FenceEffect::Storage | FenceEffect::Network => {
                format!(
                    "fence device {name} still isolates {host}, which is a member: on {host}, run `systemctl stop palisade`, then `systemctl start palisade`"
                )
            }
        };
        (member && reads == DeviceReading::Off).then_some(what)
    }

    /// Whether a cold start may send this host an order at all.
    pub(in crate::engine) fn may_send_cold_start_order(&self, host: HostId) -> bool {
        self.cluster.fencing.mode == FencingMode::Enforce
            && self.health.journal_error().is_none()
            && !self.is_disarmed()
            && !self.is_kept_out_for_maintenance(host)
            && self.cluster.can_reach_power_devices(self.me.host, host)
    }

    /// Whether a cold start's order for this host waits for the journal or for its answer.
    pub(in crate::engine) fn has_cold_start_order(&self, host: HostId) -> bool {
        let purpose = OrderPurpose::ColdStart(host);
        self.fences.orders_awaiting_journal.values().any(|intended| intended.purpose == purpose)
            || self.fences.in_flight.values().any(|flight| flight.purpose == purpose)
    }

    /// A cold start's off: intent first.
    pub(in crate::engine) fn power_off_for_cold_start(
        &mut self,
        host: HostId,
        is_meant: impl Fn(DeviceId) -> bool,
    ) {
        let purpose = OrderPurpose::ColdStart(host);
        let devices: Vec<(DeviceId, Time)> = self
            .reachable_fence_devices(host, FenceEffect::Power)
            .filter(|(id, _)| is_meant(*id))
            .map(|(id, device)| (id, self.now.after(device.power_timeout)))
            .collect();
        for (device, deadline) in devices {
            self.record_order_intent(
                purpose,
                LadderOrder { device, command: DeviceCommand::Off, deadline, attempt: 1 },
            );
        }
    }

    pub(in crate::engine) fn device_name(&self, device: DeviceId) -> String {
        self.cluster
            .devices
            .get(usize::from(device.0))
            .map_or_else(|| format!("device {}", device.0), |device| device.name.clone())
    }
}
