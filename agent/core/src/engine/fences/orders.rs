//! Sends commands to fence devices, and routes their answers back.
//!
//! A command to a device is called an *order*. A reading is sent at once. An order that switches a device
//! goes through three steps, so that it is never sent without a journal record, or after the quorum has
//! expired:
//!
//! 1. The intent is written to the journal, and the order waits until the record is on disk.
//! 2. The authorization is checked again, because it may have lapsed during the write.
//! 3. The order is handed to the device driver with an expiry time, after which it must not be transmitted.
//!
//! An *incarnation* is one membership of a host, until it reboots or leaves. A *cold start* is the forming of
//! a cluster by hosts that find none running.

use palisade_config::{Device, FencingMode};
use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, Fence, FenceEffect, LadderOrder,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time};

use super::outcomes::describe_answer;
use super::{
    FenceAuthority, InFlightOrder, NEVER_EXPIRES, OrderAwaitingJournal, OrderPurpose,
    placeholder_incarnation, reading_from_answer,
};
use crate::action::{DeviceOrder, DeviceOrderId, EngineAction, JournalTicket};
use crate::engine::Engine;
use crate::record::{self, WithheldReason, WithheldStep};

/// The two kinds of devices that a fence drives independently of each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeviceGroup {
    Power,
    Isolation,
}

impl From<FenceEffect> for DeviceGroup {
    fn from(effect: FenceEffect) -> Self {
        match effect {
            FenceEffect::Power => Self::Power,
            FenceEffect::Storage | FenceEffect::Network => Self::Isolation,
        }
    }
}

// Sending orders.
impl Engine {
    /// Submits an order. SAFE-5: an order that switches a device is held back until its intent is in the
    /// journal. A reading changes nothing, so it is sent at once.
    pub(super) fn submit_device_order(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        match order.command {
            DeviceCommand::Off | DeviceCommand::On => self.record_order_intent(purpose, order),
            DeviceCommand::Read | DeviceCommand::VerifyPath => self.dispatch_order(purpose, order),
        }
    }

    fn record_order_intent(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        let intent = record::OrderIntended {
            victim: self.named_incarnation(self.order_subject(purpose)),
            device: self.device_name(order.device),
            command: order.command,
            attempt: order.attempt,
            owes_power_on: self.is_power_off_order(order.device, order.command)
                && self.would_require_power_on(purpose),
        };
        let ticket = self.record_intent(intent);

        // The new order replaces an earlier attempt that is still waiting for the journal.
        self.fences
            .orders_awaiting_journal
            .retain(|_, waiting| waiting.purpose != purpose || waiting.order.device != order.device);
        if mutant::is_active(Mutant::SendOrderBeforeJournaling) {
            self.send_order_if_authorized(purpose, order);
            return;
        }
        self.fences.orders_awaiting_journal.insert(ticket, OrderAwaitingJournal { purpose, order });
    }

    /// Continues with the order whose intent has reached the disk. Returns whether one was waiting for
    /// `ticket`.
    pub(in crate::engine) fn on_fence_intent_durable(&mut self, ticket: JournalTicket) -> bool {
        let Some(waiting) = self.fences.orders_awaiting_journal.remove(&ticket) else { return false };
        self.send_order_if_authorized(waiting.purpose, waiting.order);
        true
    }

    fn send_order_if_authorized(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        // SAFE-2: the quorum is checked immediately before each device command.
        let is_authorized = if let OrderPurpose::Fence(victim) = purpose
            && mutant::is_active(Mutant::SkipQuorumRecheckBeforeOrder)
        {
            self.fences.running.contains_key(&victim)
        } else {
            self.may_switch(purpose, order.device, order.command)
        };
        let now = self.now;
        let is_in_time = now < order.deadline;
        if is_authorized && is_in_time {
            self.dispatch_order(purpose, order);
            return;
        }

        if let OrderPurpose::PeerFirewall(target) = purpose {
            self.postpone_firewall_order(target.host);
        }
        let Some(fence) = self.fence_mut(purpose, order.device) else { return };
        // Withdraw the order only before its deadline. After that, the fence has already counted the order as
        // unanswered, and may have issued a new one.
        if is_in_time {
            fence.withdraw(order.device, now);
        }

        let (explanation, reason) = if is_authorized {
            ("the audit log took too long to record the command", WithheldReason::JournalSlow)
        } else {
            ("this host lost quorum while the audit log was written", WithheldReason::QuorumLost)
        };
        let action = format!("sending the command to fence device {}", self.device_name(order.device));
        self.record_withheld_step(
            purpose.host(),
            (action, WithheldStep::DeviceOrder),
            (explanation.to_owned(), reason),
        );
    }

    fn dispatch_order(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        let LadderOrder { device, command, attempt, deadline } = order;
        let is_power_off = self.is_power_off_order(device, command);
        let earlier_power_off = if is_power_off { self.note_power_off_sent(purpose, device) } else { None };
        if is_power_off || matches!((purpose, command), (OrderPurpose::Fence(_), DeviceCommand::Off)) {
            // SAFE-8: the fence must count towards the limit on automatic fences even if the agent crashes
            // before the answer.
            self.save_state();
        }

        // The firewalls of all hosts together act as one device, which is controlled through heartbeats.
        if self.is_peer_firewall(device) && !matches!(purpose, OrderPurpose::PeerFirewall(_)) {
            self.order_all_firewalls(purpose, order);
            return;
        }

        let authorized_until = self.order_authorized_until(purpose, command);
        let id = self.send_to_device(purpose.host(), device, command, deadline, authorized_until);
        let in_flight = InFlightOrder {
            purpose,
            device,
            command,
            attempt,
            sent_at: self.now,
            earlier_power_off,
            has_outlived_quorum: false,
        };
        self.fences.in_flight.insert(id, in_flight);
    }

    /// Hands an order to the driver of `device`. `authorized_until` applies only to orders that switch.
    pub(in crate::engine) fn send_to_device(
        &mut self,
        host: HostId,
        device: DeviceId,
        command: DeviceCommand,
        deadline: Time,
        authorized_until: Option<Time>,
    ) -> DeviceOrderId {
        let id = self.allocate_device_order_id();
        let send_until = match command {
            // SAFE-2: an order without authorization expires at once, so the driver never transmits it.
            DeviceCommand::Off | DeviceCommand::On => Some(authorized_until.unwrap_or(self.now)),
            DeviceCommand::Read | DeviceCommand::VerifyPath => None,
        };
        let order = DeviceOrder { id, device, host, command, deadline, send_until };
        self.actions.push_back(EngineAction::SendDeviceOrder(order));
        id
    }

    /// Asks `neighbour` to read a device that can be reached only from its site.
    pub(in crate::engine) fn read_device_via(
        &mut self,
        neighbour: HostId,
        host: HostId,
        device: DeviceId,
        deadline: Time,
    ) -> DeviceOrderId {
        let id = self.allocate_device_order_id();
        let order =
            DeviceOrder { id, device, host, command: DeviceCommand::Read, deadline, send_until: None };
        self.actions.push_back(EngineAction::ReadDeviceVia { neighbour, order });
        id
    }

    fn allocate_device_order_id(&mut self) -> DeviceOrderId {
        self.fences.next_order_id += 1;
        DeviceOrderId(self.fences.next_order_id)
    }

    /// Cancels the orders for `purpose`: those to `group` that still wait for the journal, and those that are
    /// in flight to `busy_devices`.
    pub(super) fn cancel_device_orders(
        &mut self,
        purpose: OrderPurpose,
        group: DeviceGroup,
        busy_devices: &[DeviceId],
    ) {
        let mut waiting_orders = std::mem::take(&mut self.fences.orders_awaiting_journal);
        waiting_orders.retain(|_, waiting| {
            waiting.purpose != purpose || DeviceGroup::from(self.device_effect(waiting.order.device)) != group
        });
        self.fences.orders_awaiting_journal = waiting_orders;

        let cancelled: Vec<DeviceOrderId> = self
            .fences
            .in_flight
            .iter()
            .filter(|(_, order)| order.purpose == purpose && busy_devices.contains(&order.device))
            .map(|(id, _)| *id)
            .collect();
        for id in cancelled {
            self.fences.in_flight.remove(&id);
            self.actions.push_back(EngineAction::CancelDeviceOrder(id));
        }
    }
}

// Authorization.
impl Engine {
    /// SAFE-2: whether this host is authorized to switch `device` at this moment.
    fn may_switch(&self, purpose: OrderPurpose, device: DeviceId, command: DeviceCommand) -> bool {
        match (purpose, command) {
            (OrderPurpose::Fence(victim), DeviceCommand::Off) => {
                self.may_switch_off_for_fence(victim, device)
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
                self.may_power_off_silent_host(host) || self.may_confirm_off(host)
            }
            (OrderPurpose::PeerFirewall(target), command) => self.may_switch_firewall(target, command),
            (OrderPurpose::Restore(..), DeviceCommand::Off)
            | (OrderPurpose::ColdStart(_), DeviceCommand::On)
            | (_, DeviceCommand::Read | DeviceCommand::VerifyPath) => false,
        }
    }

    fn may_switch_off_for_fence(&self, victim: Incarnation, device: DeviceId) -> bool {
        let Some(fence) = self.fences.running.get(&victim) else { return false };
        let may_use_device = if self.device_effect(device) == FenceEffect::Power {
            // An automatic fence must never leave the cluster without a powered host. A read-only fence is
            // always safe in this respect, because it sends a power-off order only to a host that is already
            // off.
            fence.authority != FenceAuthority::Coordinator
                || self.has_read_only_fence(victim)
                || self.is_any_member_sure_to_stay_on()
        } else {
            !self.is_power_only_fence(fence)
        };
        may_use_device && self.is_fence_wanted(victim, &fence.authority)
    }

    /// Returns the time at which the authorization for an order expires. For most orders, this is the end of
    /// the current quorum.
    fn order_authorized_until(&self, purpose: OrderPurpose, command: DeviceCommand) -> Option<Time> {
        let one_lease_from_now = self.now.after(self.timing().lease);
        match purpose {
            OrderPurpose::PeerFirewall(target) => self.firewall_order_valid_until(target, command),
            // A joining host needs no quorum to restore its own access to storage or the network.
            OrderPurpose::Restore(host, FenceEffect::Storage | FenceEffect::Network)
                if host == self.me.host && self.is_self_unfencing(host) && !self.is_admitted() =>
            {
                Some(NEVER_EXPIRES)
            }
            OrderPurpose::ColdStart(host)
                if self.may_confirm_off(host) || self.may_power_off_without_witness(host) =>
            {
                Some(one_lease_from_now)
            }
            OrderPurpose::Restore(host, FenceEffect::Power) if self.may_power_on_without_quorum(host) => {
                Some(one_lease_from_now)
            }
            OrderPurpose::Fence(_) | OrderPurpose::Restore(..) | OrderPurpose::ColdStart(_) => {
                if command == DeviceCommand::Off && !self.is_admitted() {
                    // There is no quorum during a cold start. The consent of the witness (the external
                    // tie-breaker) takes its place.
                    self.cold_start.consent_until()
                } else {
                    self.quorum.held_until()
                }
            }
        }
    }

    /// SAFE-2: returns the time until which the driver may transmit an in-flight order that switches a
    /// device, or `None` if the order is no longer authorized.
    #[must_use]
    pub fn order_valid_until(&self, id: DeviceOrderId) -> Option<Time> {
        let order = self.fences.in_flight.get(&id)?;
        if order.has_outlived_quorum || !self.may_switch(order.purpose, order.device, order.command) {
            return None;
        }
        self.order_authorized_until(order.purpose, order.command)
    }

    /// Whether any other host last reported that it is a member, and so may be writing to the shared disks.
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

    /// Returns the incarnation that an in-flight order is aimed at.
    #[must_use]
    pub fn order_target(&self, id: DeviceOrderId) -> Option<Incarnation> {
        self.fences.in_flight.get(&id).map(|order| self.order_subject(order.purpose))
    }

    /// Returns the incarnation that journal records show for an order with this `purpose`.
    pub(super) fn order_subject(&self, purpose: OrderPurpose) -> Incarnation {
        let incarnation = match purpose {
            OrderPurpose::Fence(victim) | OrderPurpose::PeerFirewall(victim) => Some(victim),
            OrderPurpose::Restore(host, effect) => {
                self.fences.restores.get(&(host, effect)).map(|restore| restore.incarnation)
            }
            OrderPurpose::ColdStart(host) if self.is_admitted() => {
                self.electorate.living_voters().find(|member| member.host == host)
            }
            OrderPurpose::ColdStart(_) => None,
        };
        incarnation.unwrap_or(placeholder_incarnation(purpose.host()))
    }
}

// Handling answers.
impl Engine {
    /// Handles a device's answer to an order, or the expiry of the order's deadline.
    pub fn handle_device_answer(
        &mut self,
        order: DeviceOrderId,
        answer: Result<DeviceResponse, DeviceError>,
        now: Time,
    ) {
        self.begin_input(now);
        let was_polled_reading = self.apply_polled_reading(order, &answer);
        if !was_polled_reading && let Some(in_flight) = self.fences.in_flight.remove(&order) {
            self.apply_order_answer(in_flight, answer);
            // The answer may prove that the victim is off or isolated. Advance the fences first, so that the
            // failover can start without waiting for the next input.
            self.drive_fences();
        }
        self.run_state_machines();
    }

    fn apply_order_answer(&mut self, order: InFlightOrder, answer: Result<DeviceResponse, DeviceError>) {
        let InFlightOrder { purpose, device, command, attempt, sent_at, .. } = order;
        let now = self.now;
        if self.is_power_off_order(device, command) {
            self.note_power_off_answered(&order, &answer);
        } else if command == DeviceCommand::Read {
            self.note_reading(device, reading_from_answer(&answer), sent_at);
        }

        let event =
            self.answer_record(self.order_subject(purpose), device, command, &answer, now.since(sent_at));
        let is_worth_recording = match purpose {
            OrderPurpose::PeerFirewall(target) => self.apply_firewall_answer(target, command, &answer),
            OrderPurpose::Fence(_) | OrderPurpose::Restore(..) | OrderPurpose::ColdStart(_) => {
                self.note_answer_for_journal(device, &answer)
            }
        };
        if is_worth_recording {
            self.record(event);
        }

        if let (OrderPurpose::ColdStart(host), DeviceCommand::Off) = (purpose, command) {
            self.cold_start.apply_power_off_answer(host, device, &answer, now);
        }
        if let Some(fence) = self.fence_mut(purpose, device) {
            fence.handle_answer(device, command, attempt, answer, now);
        }
    }

    /// Returns the fence or restore attempt that an order belongs to.
    pub(super) fn fence_mut(&mut self, purpose: OrderPurpose, device: DeviceId) -> Option<&mut Fence> {
        match purpose {
            OrderPurpose::Fence(victim) => {
                let effect = self.device_effect(device);
                self.fences.running.get_mut(&victim)?.fence_mut(effect)
            }
            OrderPurpose::Restore(host, effect) => {
                self.fences.restores.get_mut(&(host, effect))?.running_attempt.as_mut()
            }
            OrderPurpose::ColdStart(_) | OrderPurpose::PeerFirewall(_) => None,
        }
    }

    /// Returns whether `answer` belongs in the journal. A slow BMC is read ten times a second until it
    /// reports `off`, so repeated readings of `on` or `unknown` are left out.
    fn note_answer_for_journal(
        &mut self,
        device: DeviceId,
        answer: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        if let Ok(DeviceResponse::Reading(reading @ (DeviceReading::On | DeviceReading::Unknown))) = answer {
            let previous = self.fences.recorded_readings.insert(device, *reading);
            return previous != Some(*reading);
        }
        self.fences.recorded_readings.remove(&device);
        true
    }

    /// Records that `device` has read `off` while it was polled outside a fence. Polled readings are too
    /// frequent for the journal, so only the final one, which confirms that the host is off, is recorded.
    pub(in crate::engine) fn record_off_reading(&mut self, victim: Incarnation, device: DeviceId) {
        let answer = Ok(DeviceResponse::Reading(DeviceReading::Off));
        self.record(self.answer_record(victim, device, DeviceCommand::Read, &answer, Duration(0)));
    }

    pub(super) fn answer_record(
        &self,
        victim: Incarnation,
        device: DeviceId,
        command: DeviceCommand,
        answer: &Result<DeviceResponse, DeviceError>,
        elapsed: Duration,
    ) -> record::OrderAnswered {
        record::OrderAnswered {
            victim: self.named_incarnation(victim),
            device: self.device_name(device),
            command,
            answer: describe_answer(answer),
            took_ms: elapsed.0,
            answer_code: Some(answer.into()),
        }
    }
}

// Orders of a cold start.
impl Engine {
    /// Whether a cold start may send any power-off order for `host`.
    pub(in crate::engine) fn may_send_cold_start_order(&self, host: HostId) -> bool {
        self.cluster.fencing.mode == FencingMode::Enforce
            && self.health.journal_error().is_none()
            && !self.is_disarmed()
            && !self.is_kept_out_for_maintenance(host)
            && self.cluster.can_reach_power_devices(self.me.host, host)
    }

    /// Whether a cold start's order for `host` is waiting for the journal or for its answer.
    pub(in crate::engine) fn has_cold_start_order(&self, host: HostId) -> bool {
        let purpose = OrderPurpose::ColdStart(host);
        self.fences.orders_awaiting_journal.values().any(|waiting| waiting.purpose == purpose)
            || self.fences.in_flight.values().any(|order| order.purpose == purpose)
    }

    /// Submits a power-off order to each power device of `host` that `is_selected` accepts.
    pub(in crate::engine) fn power_off_for_cold_start(
        &mut self,
        host: HostId,
        is_selected: impl Fn(DeviceId) -> bool,
    ) {
        let orders: Vec<LadderOrder> = self
            .reachable_fence_devices(host, FenceEffect::Power)
            .filter(|(id, _)| is_selected(*id))
            .map(|(id, device)| LadderOrder {
                device: id,
                command: DeviceCommand::Off,
                deadline: self.now.after(device.power_timeout),
                attempt: 1,
            })
            .collect();
        for order in orders {
            self.submit_device_order(OrderPurpose::ColdStart(host), order);
        }
    }
}

// Looking up devices. A device's id is its index in the configuration.
impl Engine {
    pub(in crate::engine) fn fence_devices_with_ids(&self) -> impl Iterator<Item = (DeviceId, &Device)> {
        (0u16..).map(DeviceId).zip(&self.cluster.devices)
    }

    pub(in crate::engine) fn fence_device_config(&self, device: DeviceId) -> Option<&Device> {
        self.cluster.devices.get(usize::from(device.0))
    }

    pub(in crate::engine) fn device_name(&self, device: DeviceId) -> String {
        match self.fence_device_config(device) {
            Some(config) => config.name.clone(),
            None => format!("device {}", device.0),
        }
    }

    fn device_effect(&self, device: DeviceId) -> FenceEffect {
        self.fence_device_config(device).map_or(FenceEffect::Power, |config| config.effect)
    }

    fn is_power_off_order(&self, device: DeviceId, command: DeviceCommand) -> bool {
        command == DeviceCommand::Off && self.device_effect(device) == FenceEffect::Power
    }
}
