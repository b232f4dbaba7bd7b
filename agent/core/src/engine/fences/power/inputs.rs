//! Tracks the power-off orders that may still take effect, both our own and those of other hosts.
//!
//! A power-off order cannot be recalled, and a BMC may take many seconds to execute it. The order is
//! *pending* until its victim reads `off` or the device's `power_timeout` has passed. Heartbeats list the
//! pending orders, so that a victim can leave the cluster before it goes off, and is not admitted again in
//! the meantime. A power-off is *expected* if the device read `on` before the order or has accepted it.
//! Otherwise it is only *possible*.
//!
//! This module feeds orders, device readings and heartbeats into each host's [`HostPower`] state machine.
//! That state machine also tracks whether a power-on is *owed*: whether the cluster may have switched the
//! host off, and so has to power it on again. The `power_on` module carries that out.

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

// This host's own orders and readings.
impl Engine {
    /// Returns how long the devices of `host` may take to execute a power-off order.
    pub(in crate::engine) fn power_timeout(&self, host: HostId) -> Duration {
        crate::owed_power_on::power_timeout(&self.cluster, host)
    }

    /// Whether the host would have to be powered on again after a power-off order that is sent now. That is
    /// the case unless the host is known to be off already, and we are not in the middle of powering it on.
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

    /// Starts tracking a power-off order that is about to be sent. Returns the pending order that it
    /// replaces.
    pub(in crate::engine::fences) fn note_power_off_sent(
        &mut self,
        purpose: OrderPurpose,
        device: DeviceId,
    ) -> Option<LocalPowerOff> {
        let victim = self.order_subject(purpose);
        let reading = self.reading_before_order(purpose);
        let may_find_power = reading != Some(DeviceReading::Off);
        // Only an operator fences a victim that is still connected with us, and does so to test the fence
        // device. So such a victim is not asked to leave the cluster before it goes off.
        let must_leave_if_accepted = may_find_power && !self.quorum.view().contains(&victim);
        let is_known_on = reading == Some(DeviceReading::On) || self.did_fence_agent_last_read_on(device);
        let order = LocalPowerOff {
            victim,
            device,
            sent_at: self.now,
            may_act_until: self.now.after(self.power_timeout(victim.host)),
            must_leave_if_accepted,
            victim_must_leave: must_leave_if_accepted && is_known_on,
            is_repeated: may_find_power && self.power_offs_of_peers().is_possible(victim.host),
            may_find_power,
            cuts_power: self.would_require_power_on(purpose),
        };
        self.has_unsent_changes = true;
        self.fences.power.host_mut(victim.host).note_order_sent(order)
    }

    /// Whether `device` is an external fence agent that read `on` in its last test. Such an agent is too slow
    /// to be read before an order, so the test result is used instead.
    fn did_fence_agent_last_read_on(&self, device: DeviceId) -> bool {
        let is_fence_agent =
            self.fence_device_config(device).is_some_and(|config| config.kind.verifies_own_commands());
        let last_test = self.fences.path_tests.get(&device);
        is_fence_agent && last_test.is_some_and(|test| test.has_read_on && test.error.is_none())
    }

    pub(in crate::engine::fences) fn note_power_off_answered(
        &mut self,
        order: &InFlightOrder,
        answer: &Result<DeviceResponse, DeviceError>,
    ) {
        let host = order.purpose.host();
        let may_act_until = self.now.after(self.power_timeout(host));
        let power = self.fences.power.host_mut(host);
        power.note_order_answered(order.device, answer, order.earlier_power_off, may_act_until);
        self.has_unsent_changes = true;
    }

    /// Applies a reading of another host's power device. Callers pass `Unknown` if the device has failed.
    pub(in crate::engine) fn note_reading(
        &mut self,
        device: DeviceId,
        reading: DeviceReading,
        requested_at: Time,
    ) {
        let Some(config) = self.fence_device_config(device) else { return };
        let host = config.target_host;
        if config.effect != FenceEffect::Power || host == self.me.host {
            return;
        }
        if reading == DeviceReading::On {
            self.fences.power.host_mut(host).note_device_reads_on(device, requested_at, self.now);
            self.cold_start.forget_off_readings(host, device);
            for fence in self.fences.running.values_mut() {
                fence.power_fence.handle_on_reading(device);
            }
        }
        self.note_reading_of_absent_host(host, device, reading, requested_at);

        // Only the devices that a fence tries first show the state of the host. A fallback such as a switched
        // outlet reads `on` even when the BMC has powered the host off.
        if self.is_first_level_device(host, device) {
            let is_expected_to_join = self.is_out_of_cluster(host) && !self.has_left(host);
            self.fences.power.host_mut(host).note_reading(reading, requested_at, is_expected_to_join);
        }
    }

    /// Notes that `host` is proven off. An unanswered order can still take effect until `settles_at`.
    pub(in crate::engine) fn note_host_proven_off(&mut self, host: HostId, settles_at: Time) {
        self.fences.power.host_mut(host).note_proven_off(settles_at, self.now);
    }

    pub(in crate::engine::fences) fn run_power_states(&mut self) {
        self.run_quorum_gap();
        self.fences.power.peer_reports.retain(|report| {
            self.now < report.may_act_until || report.pending_power_offs.power_on_owed_mask != 0
        });
        if self.expects_power_off(self.me.host)
            && !mutant::is_active(Mutant::StayMemberDespitePendingPowerOff)
        {
            self.leave_for_power_off();
        }
        let orders: Vec<LocalPowerOff> = self.own_power_off_orders().copied().collect();
        for order in orders {
            self.follow_power_off_order(order);
        }
        self.run_power_on();
    }

    /// Tracks an order until the host is off or the order has expired, even if its fence has been given up.
    fn follow_power_off_order(&mut self, order: LocalPowerOff) {
        let host = order.victim.host;
        let is_victim_heard =
            self.electorate.is_living_voter(order.victim) && self.fresh_heartbeat_of(order.victim).is_some();
        if (is_victim_heard || self.hears_other_incarnation(order.victim))
            && let Some(heard_at) = self.last_accepted(host).map(|last| last.received_at)
        {
            self.fences.power.host_mut(host).note_victim_heard(order.victim, heard_at);
        }

        // The order does not begin to expire until the device has answered.
        let is_unanswered = self
            .fences
            .in_flight
            .values()
            .any(|in_flight| in_flight.device == order.device && in_flight.command == DeviceCommand::Off);
        if is_unanswered {
            let may_act_until = self.now.after(self.power_timeout(host));
            for pending in &mut self.fences.power.host_mut(host).pending_power_offs {
                if pending.device == order.device {
                    pending.may_act_until = may_act_until;
                }
            }
            return;
        }

        // A running fence reads the device itself. If the host was sent several orders, readings are of no
        // use: `off` would show that one order has been executed, but another could still follow.
        let needs_readings = order.victim_must_leave && !order.is_repeated && !self.has_running_fence(host);
        let is_off = needs_readings && self.poll_power_off(host, order.sent_at, CONFIRMING_READINGS);
        if !is_off && self.now < order.may_act_until {
            self.wake_at(order.may_act_until);
            return;
        }
        self.fences.power.host_mut(host).end_order(order.device, self.now);
        self.has_unsent_changes = true;
        if is_off {
            self.record_off_reading(order.victim, order.device);
        }
    }

    fn own_power_off_orders(&self) -> impl Iterator<Item = &LocalPowerOff> {
        self.fences.power.hosts.values().flat_map(|power| &power.pending_power_offs)
    }

    /// Whether `host` has been sent more than one order, so that it could be powered off a second time.
    pub(in crate::engine::fences) fn has_repeated_power_off(&self, host: HostId) -> bool {
        self.own_power_off_orders().any(|order| order.victim.host == host && order.is_repeated)
    }

    /// Whether we expect one of our earlier orders to power `victim` off.
    pub(in crate::engine::fences) fn has_ordered_off(&self, victim: Incarnation) -> bool {
        self.own_power_off_orders().any(|order| order.victim == victim && order.victim_must_leave)
    }

    /// Whether one of our orders to power `victim` off can still take effect.
    pub(in crate::engine::fences) fn has_pending_power_off(&self, victim: Incarnation) -> bool {
        self.own_power_off_orders().any(|order| order.victim == victim && self.now < order.may_act_until)
    }

    /// Whether a pending order from any host is expected to power `host` off.
    pub(in crate::engine) fn expects_power_off(&self, host: HostId) -> bool {
        self.pending_power_offs().is_expected(host)
    }

    /// Whether the fence of `host` is only waiting for a slow device, so that no operator has to step in.
    pub(in crate::engine) fn awaits_power_off(&self, host: HostId) -> bool {
        self.expects_power_off(host) && !self.alarms.is_active((host, AlarmCode::FenceFailed))
    }

    /// Whether an operator's fence of the member `victim` has sent its power-off order.
    pub(in crate::engine) fn has_manual_fence_sent_order(&self, victim: Incarnation) -> bool {
        self.fences.running.get(&victim).is_some_and(|fence| fence.authority == FenceAuthority::Operator)
            && self.own_power_offs().is_possible(victim.host)
    }

    fn own_power_offs(&self) -> PendingPowerOffs {
        let mut expected_mask = 0;
        let mut possible_mask = 0;
        for order in self.fences.power.hosts.values().flat_map(|power| power.unexpired_orders(self.now)) {
            if order.victim_must_leave {
                expected_mask |= host_bit(order.victim.host);
            } else {
                possible_mask |= host_bit(order.victim.host);
            }
        }
        PendingPowerOffs::from_orders(expected_mask, possible_mask)
    }

    fn power_offs_of_peers(&self) -> PendingPowerOffs {
        self.fences
            .power
            .peer_reports
            .iter()
            .filter(|report| self.now < report.may_act_until)
            .map(|report| report.pending_power_offs)
            .fold(PendingPowerOffs::default(), merge_orders)
    }

    /// Returns the pending orders of all hosts, including this one.
    pub(in crate::engine::fences) fn pending_power_offs(&self) -> PendingPowerOffs {
        merge_orders(self.own_power_offs(), self.power_offs_of_peers())
    }

    /// Whether we owe `host` a power-on, or have just powered it on and may have to repeat that because a
    /// late order can still switch it off.
    pub(super) fn is_powering_on(&self, host: HostId) -> bool {
        self.fences.power.is_power_on_owed(host)
            || self.fences.power.hosts.get(&host).is_some_and(HostPower::may_lose_power_again)
    }
}

// Exchanging orders, owed power-ons and operators' confirmations in heartbeats.
impl Engine {
    /// Returns the field `pending_power_offs` of this host's heartbeat.
    pub(in crate::engine) fn advertised_power_offs(&self) -> PendingPowerOffs {
        if self.knows_older_agent(POWER_OFFS_VERSION)
            || mutant::is_active(Mutant::OmitPendingPowerOffsFromHeartbeat)
        {
            return PendingPowerOffs::default();
        }

        // A host sets its own bit in these masks to report that it may be about to lose power.
        let PendingPowerOffs { mut expected_off_mask, mut possibly_off_mask, .. } = self.own_power_offs();
        if self.exit_state.is_for_power_off() {
            expected_off_mask |= host_bit(self.me.host);
        }
        if self.quorum.view().len() > 1 && self.may_lose_power(self.me) {
            possibly_off_mask |= host_bit(self.me.host);
        }
        let mut advertised = PendingPowerOffs::from_orders(expected_off_mask, possibly_off_mask);
        if self.knows_older_agent(POWER_DEBT_VERSION) {
            return advertised;
        }

        for (host, power) in &self.fences.power.hosts {
            if power.state == HostPowerState::ConfirmedOff {
                advertised.confirmed_off_mask |= host_bit(*host);
            } else if power.is_power_on_owed()
                && !self.is_quarantined(*host)
                && !mutant::is_active(Mutant::SkipInheritingPendingPowerOns)
            {
                advertised.power_on_owed_mask |= host_bit(*host);
            }
        }
        advertised.no_exclusion_for_ms = self.advertised_vote_history_ms();
        advertised
    }

    /// Applies the pending orders and owed power-ons in `heartbeat`, and the confirmations by operators that
    /// a host is off. `previous` is its sender's previous heartbeat.
    pub(in crate::engine) fn learn_power_states(
        &mut self,
        heartbeat: &Heartbeat,
        previous: Option<&Heartbeat>,
    ) {
        self.store_peer_power_report(heartbeat);
        self.note_heartbeat_in_gap(heartbeat);

        let known = previous.map(|previous| previous.pending_power_offs).unwrap_or_default();
        let new_confirmations = heartbeat.pending_power_offs.confirmed_off_mask & !known.confirmed_off_mask;
        let newly_owed = heartbeat.pending_power_offs.power_on_owed_mask & !known.power_on_owed_mask;
        if new_confirmations == 0 && newly_owed == 0 {
            return;
        }

        let other_hosts: Vec<HostId> =
            self.cluster.hosts.iter().map(|host| host.id).filter(|host| *host != self.me.host).collect();
        for host in other_hosts {
            if new_confirmations & host_bit(host) != 0 {
                self.apply_peer_off_confirmation(heartbeat, host);
            }
            // A newly owed power-on means that the cluster has switched the host off again. An operator's
            // earlier confirmation is then outdated, and must not keep the host off.
            if newly_owed & host_bit(host) != 0 {
                self.fences.power.clear_confirmed_off(host);
            }
        }
    }

    /// Applies the report in `heartbeat` that an operator has confirmed `host` to be off.
    fn apply_peer_off_confirmation(&mut self, heartbeat: &Heartbeat, host: HostId) {
        let has_rejoined = self
            .electorate
            .living_voters()
            .any(|member| member.host == host && !heartbeat.dead.contains(member));
        if has_rejoined {
            return;
        }
        if self.is_admitted() {
            self.note_confirmed_off(host);
        } else {
            // While we are joining, the confirmation may be an old one. Obey it, but do not pass it on.
            self.cancel_power_on(host);
        }
    }

    /// Replaces the stored orders and owed power-ons of the sender of `heartbeat`.
    fn store_peer_power_report(&mut self, heartbeat: &Heartbeat) {
        let reported = heartbeat.pending_power_offs;
        // The sender sets its own bit to say that it may lose power itself, so that bit is not an order.
        let other_hosts_mask = !host_bit(heartbeat.from.host);
        let mut stored = PendingPowerOffs::from_orders(
            reported.expected_off_mask & other_hosts_mask,
            reported.possibly_off_mask & other_hosts_mask,
        );

        // A member has already taken over the power-ons that a dead sender owed, so it does not store them
        // again. A joining host stores those of current and former members, because it may have to carry them
        // out if it forms the next cluster.
        let may_inherit_power_ons = if self.is_admitted() {
            self.electorate.is_living_voter(heartbeat.from)
        } else {
            heartbeat.presence != MemberPresence::Joining
        };
        if may_inherit_power_ons {
            stored.power_on_owed_mask = reported.power_on_owed_mask;
        }

        let victims = self.cluster.hosts.iter().filter(|host| stored.is_possible(host.id));
        let longest_timeout = victims.map(|host| self.power_timeout(host.id)).max();
        let reports = &mut self.fences.power.peer_reports;
        reports.retain(|report| report.sender != heartbeat.from);
        if longest_timeout.is_some() || stored.power_on_owed_mask != 0 {
            reports.push(PeerPowerOffs {
                sender: heartbeat.from,
                pending_power_offs: stored,
                may_act_until: self.now.after(longest_timeout.unwrap_or_default()),
            });
        }
    }
}

fn merge_orders(first: PendingPowerOffs, second: PendingPowerOffs) -> PendingPowerOffs {
    PendingPowerOffs::from_orders(
        first.expected_off_mask | second.expected_off_mask,
        first.possibly_off_mask | second.possibly_off_mask,
    )
}
