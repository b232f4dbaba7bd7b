//! Feeds the power state of each host with this host's orders, the devices' readings and the other hosts' heartbeats.
//!
//! Heartbeats name the orders under way, so that their victim leaves the cluster before it goes off, and is not admitted again meanwhile.

use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, FenceEffect};
use palisade_proto::message::{MemberPresence, PendingPowerOffs};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{POWER_DEBT_VERSION, POWER_OFFS_VERSION};
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};

use super::state::{HostPower, PowerState};
use crate::admin::bit;
use crate::engine::Engine;
use crate::engine::cold::CONFIRMING;
use crate::engine::fences::{Authority, Flight, Purpose};
use crate::persisted::{HeardOffs, OwnOff};
use crate::record::AlarmCode;

// This host's orders, and readings.
impl Engine {
    pub(in crate::engine) fn power_timeout(&self, host: HostId) -> Duration {
        crate::owed_power::power_timeout(&self.cluster, host)
    }

    /// Whether an order to power off that is sent now obliges the cluster to power the host on again.
    pub(in crate::engine::fences) fn would_cut_power(&self, purpose: Purpose) -> bool {
        self.reading_before_order(purpose) != Some(DeviceReading::Off)
            || self.may_be_powered_on(purpose.host())
    }

    fn reading_before_order(&self, purpose: Purpose) -> Option<DeviceReading> {
        match purpose {
            Purpose::Fence(victim) => self.fences.running.get(&victim)?.power.last_reading(),
            Purpose::Cold(host) => self.cold.last_reading(host),
            Purpose::Restore(..) | Purpose::PeerFirewall(_) => None,
        }
    }

    /// An order to power off is about to be sent. Returns the earlier order at the same device.
    pub(in crate::engine::fences) fn note_off_sent(
        &mut self,
        purpose: Purpose,
        device: DeviceId,
    ) -> Option<OwnOff> {
        let victim = self.whom(purpose);
        let reading = self.reading_before_order(purpose);
        let may_find_power = reading != Some(DeviceReading::Off);
        // A member that an operator fences keeps running, because the operator waits for the proof by its power.
        let may_expect = may_find_power && !self.quorum.view().contains(&victim);
        let order = OwnOff {
            victim,
            device,
            sent: self.now,
            until: self.now.after(self.power_timeout(victim.host)),
            may_expect,
            is_expected: may_expect
                && (reading == Some(DeviceReading::On) || self.is_working_fence_agent(device)),
            is_repeated: may_find_power && self.reported_orders().is_possible(victim.host),
            may_find_power,
            cuts_power: self.would_cut_power(purpose),
        };
        self.dirty = true;
        self.fences.power.host_mut(victim.host).order_sent(order)
    }

    /// A fence agent is not read before its order, so its last test stands in for that reading.
    fn is_working_fence_agent(&self, device: DeviceId) -> bool {
        let verifies =
            self.cluster.devices.get(usize::from(device.0)).is_some_and(|it| it.kind.verifies_own_commands());
        verifies && self.fences.paths.get(&device).is_some_and(|path| path.read_on && path.error.is_none())
    }

    pub(in crate::engine::fences) fn note_off_answered(
        &mut self,
        flight: &Flight,
        answer: &Result<DeviceResponse, DeviceError>,
    ) {
        let host = flight.purpose.host();
        let until = self.now.after(self.power_timeout(host));
        self.fences.power.host_mut(host).order_answered(flight.device, answer, flight.earlier_off, until);
        self.dirty = true;
    }

    /// A fence device has answered a reading that was `asked` at that time. A failure counts as `Unknown`.
    pub(in crate::engine) fn note_reading(&mut self, device: DeviceId, reading: DeviceReading, asked: Time) {
        let Some(configured) = self.cluster.devices.get(usize::from(device.0)) else { return };
        let host = configured.target_host;
        if configured.effect != FenceEffect::Power || host == self.me.host {
            return;
        }
        if reading == DeviceReading::On {
            self.fences.power.host_mut(host).device_reads_on(device, asked, self.now);
        }
        self.note_reading_in_delay(host, device, reading, asked);
        // A PDU behind a BMC reads `on` while the host is off.
        if !self.first_level(host).iter().any(|(first, _)| *first == device) {
            return;
        }
        let is_expected_to_join = self.is_out(host) && !self.has_left(host);
        self.fences.power.host_mut(host).reading(reading, asked, is_expected_to_join);
    }

    /// The host is proven off. An order that was never answered can still take effect until `settled_at`.
    pub(in crate::engine) fn note_off_proven(&mut self, host: HostId, settled_at: Time) {
        self.fences.power.host_mut(host).proven_off(settled_at, self.now);
    }

    pub(in crate::engine::fences) fn run_power_states(&mut self) {
        self.run_quorum_gap();
        let now = self.now;
        self.fences.power.reports.retain(|report| now < report.until || report.offs.power_on_owed_mask != 0);
        if self.expects_off(self.me.host) && !mutant::is_active(Mutant::OffIgnored) {
            self.leave_for_power_off();
        }
        let orders: Vec<OwnOff> = self.own_orders().copied().collect();
        for order in orders {
            self.follow_order(order);
        }
        self.run_power_on();
    }

    /// Follows an order until the host is off or the order's time is over, even if its fence has been given up.
    fn follow_order(&mut self, order: OwnOff) {
        let host = order.victim.host;
        let is_victim_heard =
            self.electorate.is_living(order.victim) && self.current_word_of(order.victim).is_some();
        if (is_victim_heard || self.hears_another_life(order.victim))
            && let Some(heard) = self.accepted(host).map(|last| last.at)
        {
            self.fences.power.host_mut(host).victim_answers(order.victim, heard);
        }
        let mut flights = self.fences.flights.values();
        if flights.any(|flight| flight.device == order.device && flight.command == DeviceCommand::Off) {
            // The device may act at any time until it has answered.
            let until = self.now.after(self.power_timeout(host));
            for own in &mut self.fences.power.host_mut(host).orders {
                if own.device == order.device {
                    own.until = until;
                }
            }
            return;
        }
        // A fence reads the device by itself. After a repeated order, an `off` does not show which order has worked.
        let needs_readings = order.is_expected && !order.is_repeated && !self.has_running_fence(host);
        let is_off = needs_readings && self.reads_off(host, order.sent, CONFIRMING);
        if !is_off && self.now < order.until {
            return self.wake_at(order.until);
        }
        self.fences.power.host_mut(host).order_ended(order.device, self.now);
        self.dirty = true;
        if is_off {
            self.record_off_reading(order.victim, order.device);
        }
    }

    fn own_orders(&self) -> impl Iterator<Item = &OwnOff> {
        self.fences.power.hosts.values().flat_map(|power| &power.orders)
    }

    /// Whether an order other than the one that has been seen to work could still cut the power of this host.
    pub(in crate::engine::fences) fn has_repeated_order(&self, host: HostId) -> bool {
        self.own_orders().any(|order| order.victim.host == host && order.is_repeated)
    }

    /// Whether an earlier order of this host may have powered this incarnation off.
    pub(in crate::engine::fences) fn has_ordered_off(&self, who: Incarnation) -> bool {
        self.own_orders().any(|order| order.victim == who && order.is_expected)
    }

    /// Whether an order of this host to power this incarnation off can still take effect.
    pub(in crate::engine::fences) fn has_off_under_way(&self, who: Incarnation) -> bool {
        self.own_orders().any(|order| order.victim == who && self.now < order.until)
    }

    /// Whether a device has received an order for this host that has not been seen to take effect.
    pub(in crate::engine) fn expects_off(&self, host: HostId) -> bool {
        self.offs_under_way().is_expected(host)
    }

    /// Whether the fence of a lost host only waits for its BMC, so that no person is needed.
    pub(in crate::engine) fn awaits_power_off(&self, host: HostId) -> bool {
        self.expects_off(host) && !self.alarms.stands((host, AlarmCode::FenceFailed))
    }

    /// Whether an operator's fence of a member has sent its order.
    pub(in crate::engine) fn is_fenced_by_hand(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| running.authority == Authority::Operator)
            && self.own_offs().is_possible(who.host)
    }

    pub(super) fn own_offs(&self) -> PendingPowerOffs {
        let mut expected = 0;
        let mut possible = 0;
        for order in self.fences.power.hosts.values().flat_map(|power| power.orders_under_way(self.now)) {
            let hosts = if order.is_expected { &mut expected } else { &mut possible };
            *hosts |= bit(order.victim.host);
        }
        PendingPowerOffs::from_orders(expected, possible)
    }

    fn reported_orders(&self) -> PendingPowerOffs {
        let reports = self.fences.power.reports.iter().filter(|report| self.now < report.until);
        reports.fold(PendingPowerOffs::default(), |all, report| merge_orders(all, report.offs))
    }

    /// The orders of all hosts.
    pub(in crate::engine::fences) fn offs_under_way(&self) -> PendingPowerOffs {
        merge_orders(self.own_offs(), self.reported_orders())
    }
}

// Heartbeats.
impl Engine {
    /// Returns the field `offs` of this host's heartbeat.
    pub(in crate::engine) fn advertised_offs(&self) -> PendingPowerOffs {
        if self.knows_older_agent(POWER_OFFS_VERSION) || mutant::is_active(Mutant::OffUntold) {
            return PendingPowerOffs::default();
        }
        let PendingPowerOffs { expected_off_mask: mut expected, possibly_off_mask: mut possible, .. } =
            self.own_offs();
        if self.departure.is_for_power_off() {
            expected |= bit(self.me.host);
        }
        if self.quorum.view().len() > 1 && self.may_lose_power(self.me) {
            possible |= bit(self.me.host);
        }
        let mut offs = PendingPowerOffs::from_orders(expected, possible);
        if self.knows_older_agent(POWER_DEBT_VERSION) {
            return offs;
        }
        for (host, power) in &self.fences.power.hosts {
            if power.state == PowerState::ConfirmedOff {
                offs.confirmed_off_mask |= bit(*host);
            } else if power.is_owed() && !self.is_quarantined(*host) && !mutant::is_active(Mutant::OwedUntold)
            {
                offs.power_on_owed_mask |= bit(*host);
            }
        }
        offs.no_exclusion_for_ms = self.advertised_votes_ms();
        offs
    }

    /// Takes the orders, debts and confirmations of a heartbeat. `previous` is the last heartbeat of the same incarnation.
    pub(in crate::engine) fn hear_of_power(&mut self, heartbeat: &Heartbeat, previous: Option<&Heartbeat>) {
        self.store_report(heartbeat);
        self.hear_in_quorum_gap(heartbeat);
        let known = previous.map(|previous| previous.pending_power_offs).unwrap_or_default();
        let new_confirmations = heartbeat.pending_power_offs.confirmed_off_mask & !known.confirmed_off_mask;
        let new_debts = heartbeat.pending_power_offs.power_on_owed_mask & !known.power_on_owed_mask;
        if new_confirmations | new_debts == 0 {
            return;
        }
        let others: Vec<HostId> =
            self.cluster.hosts.iter().map(|host| host.id).filter(|id| *id != self.me.host).collect();
        for host in others {
            let mut members = self.electorate.living().filter(|who| who.host == host);
            let is_confirmed =
                new_confirmations & bit(host) != 0 && members.all(|who| heartbeat.dead.contains(who));
            drop(members);
            if is_confirmed && self.is_admitted() {
                self.note_confirmed(host);
            } else if is_confirmed {
                // A host that is still joining must not pass on a confirmation that may be old.
                self.forget_power_of(host);
            }
            if new_debts & bit(host) != 0 {
                self.fences.power.end_confirmation(host);
            }
        }
    }

    fn store_report(&mut self, heartbeat: &Heartbeat) {
        let others = !bit(heartbeat.from.host);
        let mut offs = PendingPowerOffs::from_orders(
            heartbeat.pending_power_offs.expected_off_mask & others,
            heartbeat.pending_power_offs.possibly_off_mask & others,
        );
        // A member has already taken over the debts of a dead incarnation. A joining host may have to form the next cluster.
        let may_inherit_debts = if self.is_admitted() {
            self.electorate.is_living(heartbeat.from)
        } else {
            heartbeat.presence != MemberPresence::Joining
        };
        if may_inherit_debts {
            offs.power_on_owed_mask = heartbeat.pending_power_offs.power_on_owed_mask;
        }
        let victims = self.cluster.hosts.iter().filter(|host| offs.is_possible(host.id));
        let longest = victims.map(|host| self.power_timeout(host.id)).max();
        let reports = &mut self.fences.power.reports;
        reports.retain(|report| report.from != heartbeat.from);
        if longest.is_some() || offs.power_on_owed_mask != 0 {
            reports.push(HeardOffs {
                from: heartbeat.from,
                offs,
                until: self.now.after(longest.unwrap_or_default()),
            });
        }
    }

    /// Whether this host is powering another one on, or has just done so and may have to repeat it.
    pub(super) fn may_be_powered_on(&self, host: HostId) -> bool {
        self.fences.power.is_owed(host)
            || self.fences.power.hosts.get(&host).is_some_and(HostPower::may_be_struck_again)
    }
}

fn merge_orders(first: PendingPowerOffs, second: PendingPowerOffs) -> PendingPowerOffs {
    PendingPowerOffs::from_orders(
        first.expected_off_mask | second.expected_off_mask,
        first.possibly_off_mask | second.possibly_off_mask,
    )
}
