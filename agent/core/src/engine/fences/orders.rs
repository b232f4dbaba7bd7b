//! How an order reaches a device: intent on the disk, the quorum checked, then sent; and what comes back.

use palisade_ladder::{
    DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceEffect, LadderOrder,
    VerifiedFencePath,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{HostId, Incarnation, Time, mutant};

use super::outcomes::answer_in_words;
use super::{Authority, Flight, Intended, Purpose, Running, reading_of};
use crate::action::{Action, DeviceOrder, OrderId, Ticket};
use crate::config::FencingMode;
use crate::engine::Engine;
use crate::record::{self, AlarmCode, Hindrance, WithheldStep};

impl Engine {
    /// SAFE-5: the intent is on the disk before a command that changes anything leaves. A reading changes nothing and waits
    /// for nothing.
    pub(super) fn intend(&mut self, purpose: Purpose, order: LadderOrder) {
        match order.command {
            DeviceCommand::Off | DeviceCommand::On => {
                let event = record::OrderIntended {
                    victim: self.host_life(self.whom(purpose)),
                    device: self.device_name(order.device),
                    command: order.command,
                    attempt: order.attempt,
                    owes_power: order.command == DeviceCommand::Off
                        && self.effect_of(order.device) == FenceEffect::Power
                        && self.would_cut_power(purpose),
                };
                let ticket = self.record_intent(event);
                self.fences.intended.retain(|_, intended| {
                    intended.purpose != purpose || intended.order.device != order.device
                });
                if mutant::is_active(Mutant::OrderUnintended) {
                    return self.send_order(purpose, order);
                }
                self.fences.intended.insert(ticket, Intended { purpose, order });
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => self.dispatch(purpose, order),
        }
    }

    /// Who stands in the records about an order.
    pub(super) fn whom(&self, purpose: Purpose) -> Incarnation {
        match purpose {
            Purpose::Fence(victim) | Purpose::PeerFirewall(victim) => victim,
            Purpose::Restore(host, effect) => {
                let restore = self.fences.restores.get(&(host, effect));
                restore.map_or(Incarnation::new(host, [0; 8]), |restore| restore.whom)
            }
            Purpose::Cold(host) => {
                let member = self.electorate.living().find(|who| who.host == host && self.is_admitted());
                member.unwrap_or(Incarnation::new(host, [0; 8]))
            }
        }
    }

    /// An intent is durable: check the quorum, send. True if the ticket was a fence's.
    pub(in crate::engine) fn fence_durable(&mut self, ticket: Ticket) -> bool {
        let Some(Intended { purpose, order }) = self.fences.intended.remove(&ticket) else { return false };
        self.send_order(purpose, order);
        true
    }

    /// SAFE-2: whether an order that switches may be sent now.
    fn may_switch(&self, purpose: Purpose, device: DeviceId, command: DeviceCommand) -> bool {
        match (purpose, command) {
            (Purpose::Fence(victim), DeviceCommand::Off) => {
                let is_power = self.effect_of(device) == FenceEffect::Power;
                let running = self
                    .fences
                    .running
                    .get(&victim)
                    .filter(|running| is_power || !self.only_switches(running));
                let is_harmless = |running: &&Running| {
                    !is_power
                        || running.authority != Authority::Coordinator
                        || self.only_looks(victim)
                        || self.one_stays_on()
                };
                running.filter(is_harmless).is_some_and(|running| self.is_wanted(victim, &running.authority))
            }
            (Purpose::Fence(victim), DeviceCommand::On) => {
                self.fences.running.contains_key(&victim) && self.is_quorate(self.now)
            }
            (Purpose::Restore(host, FenceEffect::Storage), DeviceCommand::On)
                if host == self.me.host && self.is_admitted() =>
            {
                self.may_renew_reservation()
            }
            (Purpose::Restore(host, effect), DeviceCommand::On) => self.may_restore(host, effect),
            (Purpose::Cold(host), DeviceCommand::Off) => {
                self.holds_consent(host) || self.may_confirm_off(host)
            }
            (Purpose::PeerFirewall(who), command) => self.may_switch_wall(who, command),
            (Purpose::Restore(..), DeviceCommand::Off)
            | (Purpose::Cold(_), DeviceCommand::On)
            | (_, DeviceCommand::Read | DeviceCommand::VerifyPath) => false,
        }
    }

    fn send_order(&mut self, purpose: Purpose, order: LadderOrder) {
        // SAFE-2: the quorum is checked immediately before each device command.
        let allowed = match purpose {
            Purpose::Fence(victim) if mutant::is_active(Mutant::StaleQuorum) => {
                self.fences.running.contains_key(&victim)
            }
            Purpose::Fence(_) | Purpose::Restore(..) | Purpose::Cold(_) | Purpose::PeerFirewall(_) => {
                self.may_switch(purpose, order.device, order.command)
            }
        };
        if allowed && self.now < order.deadline {
            return self.dispatch(purpose, order);
        }
        if let Purpose::PeerFirewall(who) = purpose {
            self.withdraw_wall(who);
        }
        let now = self.now;
        // Past its deadline the fence has counted it as unanswered, and may have another one in flight by now.
        let chain = self.chain_of(purpose, order.device);
        let Some(chain) = chain else { return };
        if now < order.deadline {
            chain.withdraw(order.device, now);
        }
        let (why, reason) = if allowed {
            ("the audit log took too long to record the command", Hindrance::JournalSlow)
        } else {
            ("this host lost its quorum while the audit log was written", Hindrance::QuorumLost)
        };
        let what = format!("sending the order to fence device {}", self.device_name(order.device));
        self.withhold(purpose.host(), (what, WithheldStep::Order), (why.to_owned(), reason));
    }

    fn dispatch(&mut self, purpose: Purpose, order: LadderOrder) {
        let cuts_power =
            order.command == DeviceCommand::Off && self.effect_of(order.device) == FenceEffect::Power;
        let earlier_off = cuts_power.then(|| self.note_off_sent(purpose, order.device)).flatten();
        if cuts_power || matches!((purpose, order.command), (Purpose::Fence(_), DeviceCommand::Off)) {
            // SAFE-8: the fence counts also if this process does not live to see its result.
            self.save();
        }
        if self.is_wall(order.device) && !matches!(purpose, Purpose::PeerFirewall(_)) {
            return self.order_walls(purpose, order);
        }
        let stands = self.stands_until(purpose, order.command);
        let id = self.send_to_device(purpose.host(), order.device, order.command, order.deadline, stands);
        let LadderOrder { device, command, attempt, .. } = order;
        self.fences.flights.insert(
            id,
            Flight { purpose, device, command, attempt, sent: self.now, earlier_off, is_void: false },
        );
    }

    pub(super) fn chain_of(
        &mut self,
        purpose: Purpose,
        device: DeviceId,
    ) -> Option<&mut palisade_ladder::Fence> {
        let effect = self.effect_of(device);
        match purpose {
            Purpose::Fence(victim) => self.fences.running.get_mut(&victim)?.chain(effect),
            Purpose::Restore(host, effect) => self.fences.restores.get_mut(&(host, effect))?.fence.as_mut(),
            Purpose::Cold(_) | Purpose::PeerFirewall(_) => None,
        }
    }

    pub(in crate::engine) fn send_to_device(
        &mut self,
        host: HostId,
        device: DeviceId,
        command: DeviceCommand,
        deadline: Time,
        stands: Option<Time>,
    ) -> OrderId {
        self.fences.next_order += 1;
        let id = OrderId(self.fences.next_order);
        let send_until = match command {
            // SAFE-2: without a quorum it may not be sent at all.
            DeviceCommand::Off | DeviceCommand::On => Some(stands.unwrap_or(self.now)),
            DeviceCommand::Read | DeviceCommand::VerifyPath => None,
        };
        let order = DeviceOrder { id, device, host, command, deadline, send_until };
        self.actions.push_back(Action::Device(order));
        id
    }

    /// PROTOCOL, "Sites", rule 12: a reading of a device that only the site of `neighbour` reaches.
    pub(in crate::engine) fn read_through(
        &mut self,
        neighbour: HostId,
        host: HostId,
        device: DeviceId,
        deadline: Time,
    ) -> OrderId {
        self.fences.next_order += 1;
        let id = OrderId(self.fences.next_order);
        let order =
            DeviceOrder { id, device, host, command: DeviceCommand::Read, deadline, send_until: None };
        self.actions.push_back(Action::ReadThrough { neighbour, order });
        id
    }

    /// SAFE-2: until when an order under way that switches may be put on the wire, as things are now; none if it may not any more.
    #[must_use]
    pub fn order_stands_until(&self, id: OrderId) -> Option<Time> {
        let flight = self.fences.flights.get(&id)?;
        let stands = !flight.is_void && self.may_switch(flight.purpose, flight.device, flight.command);
        stands.then(|| self.stands_until(flight.purpose, flight.command)).flatten()
    }

    /// Whether other hosts say that they are members, and so may write to the shared disks.
    #[must_use]
    pub fn has_members_beside_us(&self) -> bool {
        self.peers.all().filter_map(|peer| peer.accepted.as_ref()).any(|last| {
            last.heartbeat.from.host != self.me.host
                && matches!(
                    last.heartbeat.presence,
                    MemberPresence::Admitted | MemberPresence::AgentRestarting
                )
        })
    }

    /// The life that an order under way is about.
    #[must_use]
    pub fn order_whom(&self, id: OrderId) -> Option<Incarnation> {
        self.fences.flights.get(&id).map(|flight| self.whom(flight.purpose))
    }

    /// How far this host's right to switch reaches: its quorum, or in a cold start the witness's consent to an off. To open its own
    /// paths, before it is anybody's peer, it needs nobody: that lasts as long as the order.
    fn stands_until(&self, purpose: Purpose, command: DeviceCommand) -> Option<Time> {
        let opens_own = matches!(purpose, Purpose::Restore(host, FenceEffect::Storage | FenceEffect::Network)
            if host == self.me.host && self.opens_itself(host) && !self.is_admitted());
        if let Purpose::PeerFirewall(who) = purpose {
            self.wall_stands_until(who, command)
        } else if opens_own {
            Some(Time(u64::MAX))
        } else if matches!(purpose, Purpose::Cold(host) if self.may_confirm_off(host))
            || matches!(purpose, Purpose::Restore(host, FenceEffect::Power) if self.pays_without_quorum(host))
        {
            Some(self.now.after(self.timing().lease))
        } else if command == DeviceCommand::Off && !self.is_admitted() {
            self.cold.consent_until()
        } else {
            self.quorum.until()
        }
    }

    /// A device answered an order, or its deadline passed.
    pub fn handle_device(&mut self, order: OrderId, answer: Result<DeviceResponse, DeviceError>, now: Time) {
        self.begin(now);
        if !self.take_cold_reading(order, &answer)
            && let Some(flight) = self.fences.flights.remove(&order)
        {
            let Flight { purpose, device, command, attempt, sent, .. } = flight;
            if command == DeviceCommand::Off && self.effect_of(device) == FenceEffect::Power {
                self.note_off_answered(&flight, &answer);
            } else if command == DeviceCommand::Read {
                self.note_reading(device, reading_of(&answer), sent);
            }
            let event = record::OrderAnswered {
                victim: self.host_life(self.whom(purpose)),
                device: self.device_name(device),
                command,
                answer: answer_in_words(&answer),
                took_ms: self.now.since(sent).0,
                code: Some((&answer).into()),
            };
            let told = match purpose {
                Purpose::PeerFirewall(who) => self.take_wall_answer(who, command, &answer),
                Purpose::Fence(_) | Purpose::Restore(..) | Purpose::Cold(_) => self.is_news(device, &answer),
            };
            if told {
                self.record(event);
            }
            let now = self.now;
            if let (Purpose::Cold(host), DeviceCommand::Off) = (purpose, command) {
                self.cold.take_order(host, device, &answer, now);
            }
            if let Some(chain) = self.chain_of(purpose, device) {
                chain.handle_answer(device, command, attempt, answer, now);
            }
            // The proof is taken before anything else happens: what it releases should not wait for another input.
            self.drive_fences();
        }
        self.settle();
    }

    /// Records a reading of `off` that was taken outside a fence. Such readings are too frequent to record each one.
    pub(in crate::engine) fn record_off_reading(&mut self, victim: Incarnation, device: DeviceId) {
        let answer = Ok(DeviceResponse::Reading(DeviceReading::Off));
        self.record(record::OrderAnswered {
            victim: self.host_life(victim),
            device: self.device_name(device),
            command: DeviceCommand::Read,
            answer: answer_in_words(&answer),
            took_ms: 0,
            code: Some((&answer).into()),
        });
    }

    /// Whether an answer belongs in the journal. A slow BMC is read ten times a second.
    fn is_news(&mut self, device: DeviceId, answer: &Result<DeviceResponse, DeviceError>) -> bool {
        if let Ok(DeviceResponse::Reading(reads @ (DeviceReading::On | DeviceReading::Unknown))) = answer {
            return self.fences.recorded.insert(device, *reads) != Some(*reads);
        }
        self.fences.recorded.remove(&device);
        true
    }

    /// A fence path was tried without harm: it works, or why not.
    pub fn handle_fence_path(
        &mut self,
        device: DeviceId,
        result: Result<VerifiedFencePath, DeviceError>,
        now: Time,
    ) {
        self.begin(now);
        if let Err(DeviceError::NotReserved { .. }) = result {
            self.renew_reservation(device);
        }
        let path = self.fences.paths.entry(device).or_default();
        path.tested = Some(self.now);
        let (error, reads) = match result {
            Ok(proven) if proven.may_fence => {
                path.proven = Some(self.now);
                path.read_on = proven.reading == DeviceReading::On;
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
            self.alarms.clear(&mut self.actions, (device, AlarmCode::DeviceIdentity));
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
        self.settle();
    }

    /// A device that reads off what a member of the view surely has is not that member's, or has kept it from an earlier life. One that
    /// reads on what it was proven to have taken was opened by somebody else: a restart of nftables flushes its rules.
    fn contradicts(&self, device: DeviceId, reads: DeviceReading) -> Option<String> {
        let (name, configured) = (self.device_name(device), self.cluster.devices.get(usize::from(device.0))?);
        let host = self.name(configured.target_host);
        let is_cut = |who| self.electorate.is_living(who) && self.electorate.is_cut(who);
        if reads == DeviceReading::On
            && configured.effect != FenceEffect::Power
            && self.electorate.of_host(configured.target_host).any(is_cut)
        {
            return Some(format!(
                "fence device {name} does not isolate {host} any more, so {host} may damage shared data. Power {host} off by hand, then run {}",
                self.confirm_command(configured.target_host)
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
    pub(in crate::engine) fn may_order_cold(&self, host: HostId) -> bool {
        self.cluster.fencing.mode == FencingMode::Enforce
            && self.health.journal_failing().is_none()
            && !self.is_disarmed()
            && !self.keeps_out(host)
            && self.cluster.can_reach_power_devices(self.me.host, host)
    }

    /// Whether a cold start's order for this host waits for the journal or for its answer.
    pub(in crate::engine) fn is_ordering_cold(&self, host: HostId) -> bool {
        let purpose = Purpose::Cold(host);
        self.fences.intended.values().any(|intended| intended.purpose == purpose)
            || self.fences.flights.values().any(|flight| flight.purpose == purpose)
    }

    /// A cold start's off: intent first.
    pub(in crate::engine) fn cold_off(&mut self, host: HostId, is_meant: impl Fn(DeviceId) -> bool) {
        let purpose = Purpose::Cold(host);
        let devices: Vec<(DeviceId, Time)> = self
            .devices_of(host, FenceEffect::Power)
            .filter(|(id, _)| is_meant(*id))
            .map(|(id, device)| (id, self.now.after(device.power_timeout)))
            .collect();
        for (device, deadline) in devices {
            self.intend(purpose, LadderOrder { device, command: DeviceCommand::Off, deadline, attempt: 1 });
        }
    }

    pub(in crate::engine) fn device_name(&self, device: DeviceId) -> String {
        self.cluster
            .devices
            .get(usize::from(device.0))
            .map_or_else(|| format!("device {}", device.0), |device| device.name.clone())
    }
}
