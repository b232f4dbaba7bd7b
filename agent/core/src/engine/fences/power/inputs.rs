//! Feeds the power state of each host with this host's orders, the devices' readings and the other hosts' heartbeats.
//!
//! Heartbeats name the orders under way, so that their victim leaves the cluster before it goes off, and is not admitted again meanwhile.

use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceEffect};
use palisade_proto::message::{MemberPresence, PendingPowerOffs};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{POWER_DEBT_VERSION, POWER_OFFS_VERSION};
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};

use super::state::{HostPower, HostPowerState};
use crate::admin::host_bit;
use crate::engine::Engine;
use crate::engine::cold_start::CONFIRMING_READINGS;
use crate::engine::fences::{FenceAuthority, InFlightOrder, OrderPurpose};
use crate::persisted::{LocalPowerOff, PeerPowerOffs};
use crate::record::AlarmCode;

// This host's orders, and readings.
impl Engine {
    pub(in crate::engine) fn power_timeout(&self, host: HostId) -> Duration {
        crate::owed_power_on::power_timeout(&self.cluster, host)
    }

    /// Whether an order to power off that is sent now obliges the cluster to power the host on again.
    pub(in crate::engine::fences) fn would_require_power_on(&self, purpose: OrderPurpose) -> bool {
        self.reading_before_order(purpose) != Some(DeviceReading::Off) || self.is_powering_on(purpose.host())
    }

    fn reading_before_order(&self, purpose: OrderPurpose) -> Option<DeviceReading> {
        match purpose {
            OrderPurpose::Fence(victim) => self.fences.running.get(&victim)?.power_fence.last_reading(),
            OrderPurpose::ColdStart(host) => self.cold_start.last_reading(host),
            OrderPurpose::Restore(..) | OrderPurpose::PeerFirewall(_) => None,
        }
    }

    /// An order to power off is about to be sent. Returns the earlier order at the same device.
    pub(in crate::engine::fences) fn note_off_sent(
        &mut self,
        purpose: OrderPurpose,
        device: DeviceId,
    ) -> Option<LocalPowerOff> {
        let victim = self.order_subject(purpose);
        let reading = self.reading_before_order(purpose);
        let may_find_power = reading != Some(DeviceReading::Off);
        // A member that an operator fences keeps running, because the operator waits for the proof by its power.
        let may_expect = may_find_power && !self.quorum.view().contains(&victim);
        let order = LocalPowerOff {
            victim,
            device,
            sent_at: self.now,
            may_act_until: self.now.after(self.power_timeout(victim.host)),
            must_leave_if_accepted: may_expect,
            victim_must_leave: may_expect
                && (reading == Some(DeviceReading::On) || self.is_working_fence_agent(device)),
            is_repeated: may_find_power && self.reported_orders().is_possible(victim.host),
            may_find_power,
            cuts_power: self.would_require_power_on(purpose),
        };
        self.has_unsent_changes = true;
        self.fences.power.host_mut(victim.host).note_order_sent(order)
    }

    /// A fence agent is not read before its order, so its last test stands in for that reading.
    fn is_working_fence_agent(&self, device: DeviceId) -> bool {
        let verifies =
            self.cluster.devices.get(usize::from(device.0)).is_some_and(|it| it.kind.verifies_own_commands());
        verifies
            && self
                .fences
                .path_tests
                .get(&device)
                .is_some_and(|path| path.has_read_on && path.error.is_none())
    }

    pub(in crate::engine::fences) fn note_off_answered(
        &mut self,
        flight: &InFlightOrder,
        answer: &Result<DeviceResponse, DeviceError>,
    ) {
        let host = flight.purpose.host();
        let until = self.now.after(self.power_timeout(host));
        self.fences.power.host_mut(host).note_order_answered(
            flight.device,
            answer,
            flight.earlier_power_off,
            until,
        );
        self.has_unsent_changes = true;
    }

    /// A fence device has answered a reading that was `asked` at that time. A failure counts as `Unknown`.
    pub(in crate::engine) fn note_reading(&mut self, device: DeviceId, reading: DeviceReading, asked: Time) {
        let Some(configured) = self.cluster.devices.get(usize::from(device.0)) else { return };
        let host = configured.target_host;
        if configured.effect != FenceEffect::Power || host == self.me.host {
            return;
        }
        if reading == DeviceReading::On {
            self.fences.power.host_mut(host).note_device_reads_on(device, asked, self.now);
            self.cold_start.forget_off_readings(host, device);
        }
        self.note_reading_in_delay(host, device, reading, asked);
        // A PDU behind a BMC reads `on` while the host is off.
        if !self.first_level_devices(host).iter().any(|(first, _)| *first == device) {
            return;
        }
        let is_expected_to_join = self.is_out_of_cluster(host) && !self.has_left(host);
        self.fences.power.host_mut(host).note_reading(reading, asked, is_expected_to_join);
    }

    /// The host is proven off. An order that was never answered can still take effect until `settled_at`.
    pub(in crate::engine) fn note_off_proven(&mut self, host: HostId, settled_at: Time) {
        self.fences.power.host_mut(host).note_proven_off(settled_at, self.now);
    }

    pub(in crate::engine::fences) fn run_power_states(&mut self) {
        self.run_quorum_gap();
        let now = self.now;
        self.fences
            .power
            .peer_reports
            .retain(|report| now < report.may_act_until || report.pending_power_offs.power_on_owed_mask != 0);
        if self.expects_power_off(self.me.host) && !mutant::is_active(Mutant::OffIgnored) {
            self.leave_for_power_off();
        }
        let orders: Vec<LocalPowerOff> = self.own_orders().copied().collect();
        for order in orders {
            self.follow_order(order);
        }
        self.run_power_on();
    }

    /// Follows an order until the host is off or the order's time is over, even if its fence has been given up.
    fn follow_order(&mut self, order: LocalPowerOff) {
        let host = order.victim.host;
        let is_victim_heard =
            self.electorate.is_living_voter(order.victim) && self.fresh_heartbeat_of(order.victim).is_some();
        if (is_victim_heard || self.hears_other_incarnation(order.victim))
            && let Some(heard) = self.last_accepted(host).map(|last| last.received_at)
        {
            self.fences.power.host_mut(host).note_victim_heard(order.victim, heard);
        }
        let mut flights = self.fences.in_flight.values();
        if flights.any(|flight| flight.device == order.device && flight.command == DeviceCommand::Off) {
            // The device may act at any time until it has answered.
            let until = self.now.after(self.power_timeout(host));
            for own in &mut self.fences.power.host_mut(host).pending_power_offs {
                if own.device == order.device {
                    own.may_act_until = until;
                }
            }
            return;
        }
        // A fence reads the device by itself. After a repeated order, an `off` does not show which order has worked.
        let needs_readings = order.victim_must_leave && !order.is_repeated && !self.has_running_fence(host);
        let is_off = needs_readings && self.poll_power_off(host, order.sent_at, CONFIRMING_READINGS);
        if !is_off && self.now < order.may_act_until {
            return self.wake_at(order.may_act_until);
        }
        self.fences.power.host_mut(host).end_order(order.device, self.now);
        self.has_unsent_changes = true;
        if is_off {
            self.record_off_reading(order.victim, order.device);
        }
    }

    fn own_orders(&self) -> impl Iterator<Item = &LocalPowerOff> {
        self.fences.power.hosts.values().flat_map(|power| &power.pending_power_offs)
    }

    /// Whether an order other than the one that has been seen to work could still cut the power of this host.
    pub(in crate::engine::fences) fn has_repeated_power_off(&self, host: HostId) -> bool {
        self.own_orders().any(|order| order.victim.host == host && order.is_repeated)
    }

    /// Whether an earlier order of this host may have powered this incarnation off.
    pub(in crate::engine::fences) fn has_ordered_off(&self, who: Incarnation) -> bool {
        self.own_orders().any(|order| order.victim == who && order.victim_must_leave)
    }

    /// Whether an order of this host to power this incarnation off can still take effect.
    pub(in crate::engine::fences) fn has_pending_power_off(&self, who: Incarnation) -> bool {
        self.own_orders().any(|order| order.victim == who && self.now < order.may_act_until)
    }

    /// Whether a device has received an order for this host that has not been seen to take effect.
    pub(in crate::engine) fn expects_power_off(&self, host: HostId) -> bool {
        self.pending_power_offs().is_expected(host)
    }

    /// Whether the fence of a lost host only waits for its BMC, so that no person is needed.
    pub(in crate::engine) fn awaits_power_off(&self, host: HostId) -> bool {
        self.expects_power_off(host) && !self.alarms.is_active((host, AlarmCode::FenceFailed))
    }

    /// Whether an operator's fence of a member has sent its order.
    pub(in crate::engine) fn has_manual_fence_sent_order(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| running.authority == FenceAuthority::Operator)
            && self.own_offs().is_possible(who.host)
    }

    pub(super) fn own_offs(&self) -> PendingPowerOffs {
        let mut expected = 0;
        let mut possible = 0;
        for order in self.fences.power.hosts.values().flat_map(|power| power.orders_under_way(self.now)) {
            let hosts = if order.victim_must_leave { &mut expected } else { &mut possible };
            *hosts |= host_bit(order.victim.host);
        }
        PendingPowerOffs::from_orders(expected, possible)
    }

    fn reported_orders(&self) -> PendingPowerOffs {
        let reports = self.fences.power.peer_reports.iter().filter(|report| self.now < report.may_act_until);
        reports.fold(PendingPowerOffs::default(), |all, report| merge_orders(all, report.pending_power_offs))
    }

    /// The orders of all hosts.
    pub(in crate::engine::fences) fn pending_power_offs(&self) -> PendingPowerOffs {
        merge_orders(self.own_offs(), self.reported_orders())
    }
}

// Heartbeats.
impl Engine {
    /// Returns the field `pending_power_offs` of this host's heartbeat.
    pub(in crate::engine) fn advertised_power_offs(&self) -> PendingPowerOffs {
        if self.knows_older_agent(POWER_OFFS_VERSION) || mutant::is_active(Mutant::OffUntold) {
            return PendingPowerOffs::default();
        }
        let PendingPowerOffs { expected_off_mask: mut expected, possibly_off_mask: mut possible, .. } =
            self.own_offs();
        if self.exit_state.is_for_power_off() {
            expected |= host_bit(self.me.host);
        }
        if self.quorum.view().len() > 1 && self.may_lose_power(self.me) {
            possible |= host_bit(self.me.host);
        }
        let mut offs = PendingPowerOffs::from_orders(expected, possible);
        if self.knows_older_agent(POWER_DEBT_VERSION) {
            return offs;
        }
        for (host, power) in &self.fences.power.hosts {
            if power.state == HostPowerState::ConfirmedOff {
                offs.confirmed_off_mask |= host_bit(*host);
            } else if power.is_power_on_owed()
                && !self.is_quarantined(*host)
                && !mutant::is_active(Mutant::OwedUntold)
            {
                offs.power_on_owed_mask |= host_bit(*host);
            }
        }
        offs.no_exclusion_for_ms = self.advertised_vote_history_ms();
        offs
    }

    /// Takes the orders, debts and confirmations of a heartbeat. `previous` is the last heartbeat of the same incarnation.
    pub(in crate::engine) fn learn_power_states(
        &mut self,
        heartbeat: &Heartbeat,
        previous: Option<&Heartbeat>,
    ) {
        self.store_report(heartbeat);
        self.note_heartbeat_in_gap(heartbeat);
        let known = previous.map(|previous| previous.pending_power_offs).unwrap_or_default();
        let new_confirmations = heartbeat.pending_power_offs.confirmed_off_mask & !known.confirmed_off_mask;
        let new_debts = heartbeat.pending_power_offs.power_on_owed_mask & !known.power_on_owed_mask;
        if new_confirmations | new_debts == 0 {
            return;
        }
        let others: Vec<HostId> =
            self.cluster.hosts.iter().map(|host| host.id).filter(|id| *id != self.me.host).collect();
        for host in others {
            let mut members = self.electorate.living_voters().filter(|who| who.host == host);
            let is_confirmed =
                new_confirmations & host_bit(host) != 0 && members.all(|who| heartbeat.dead.contains(who));
            drop(members);
            if is_confirmed && self.is_admitted() {
                self.note_confirmed_off(host);
            } else if is_confirmed {
                // A host that is still joining must not pass on a confirmation that may be old.
                self.cancel_power_on(host);
            }
            if new_debts & host_bit(host) != 0 {
                self.fences.power.clear_confirmed_off(host);
            }
        }
    }

    fn store_report(&mut self, heartbeat: &Heartbeat) {
        let others = !host_bit(heartbeat.from.host);
        let mut offs = PendingPowerOffs::from_orders(
            heartbeat.pending_power_offs.expected_off_mask & others,
            heartbeat.pending_power_offs.possibly_off_mask & others,
        );
        // A member has already taken over the debts of a dead incarnation. A joining host may have to form the next cluster.
        let may_inherit_debts = if self.is_admitted() {
            self.electorate.is_living_voter(heartbeat.from)
        } else {
            heartbeat.presence != MemberPresence::Joining
        };
        if may_inherit_debts {
            offs.power_on_owed_mask = heartbeat.pending_power_offs.power_on_owed_mask;
        }
        let victims = self.cluster.hosts.iter().filter(|host| offs.is_possible(host.id));
        let longest = victims.map(|host| self.power_timeout(host.id)).max();
        let reports = &mut self.fences.power.peer_reports;
        reports.retain(|report| report.sender != heartbeat.from);
        if longest.is_some() || offs.power_on_owed_mask != 0 {
            reports.push(PeerPowerOffs {
                sender: heartbeat.from,
                pending_power_offs: offs,
                may_act_until: self.now.after(longest.unwrap_or_default()),
            });
        }
    }

    /// Whether this host is powering another one on, or has just done so and may have to repeat it.
    pub(super) fn is_powering_on(&self, host: HostId) -> bool {
        self.fences.power.is_power_on_owed(host)
            || self.fences.power.hosts.get(&host).is_some_and(HostPower::may_lose_power_again)
    }
}

fn merge_orders(first: PendingPowerOffs, second: PendingPowerOffs) -> PendingPowerOffs {
    PendingPowerOffs::from_orders(
        first.expected_off_mask | second.expected_off_mask,
        first.possibly_off_mask | second.possibly_off_mask,
    )
}
