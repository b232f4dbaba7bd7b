//! Powers a host on again after an order has switched it off, even if the fence that sent the order never finishes.
//!
//! This obligation is a *power debt*. Debts are saved across restarts and advertised in heartbeats, so that other members can take them
//! over. A host that was off before any order, or that an operator has confirmed off, is owed nothing, because a technician may be working
//! on it.

use std::collections::BTreeSet;

use palisade_ladder::{DeviceReading, FenceEffect};
use palisade_proto::message::MemberPresence;
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};

use super::state::HostPowerState;
use crate::admin::host_bit;
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::engine::cold_start::CONFIRMING_READINGS;
use crate::engine::fences::FenceAuthority;
use crate::engine::fences::returning_hosts::RETURN_TIMEOUT;
use crate::record::{AlarmCode, WithheldReason, WithheldStep};
use palisade_config::{FencingMode, PowerAfterFence};

/// A debt younger than this is safe to keep even if another member may have paid it: no server is powered on, boots and is switched off
/// by a person in so short a time.
const RECENT_DEBT_MAX_AGE: Duration = Duration::secs(60);
/// The transit time that is assumed for a heartbeat with an old echo.
const STALE_HEARTBEAT_MAX_DELAY: Duration = Duration::secs(60);

impl Engine {
    pub(super) fn run_power_on(&mut self) {
        self.inherit_power_debts();
        let states: Vec<(HostId, HostPowerState)> = self
            .fences
            .power
            .hosts
            .iter()
            .filter(|(_, power)| {
                power.state != HostPowerState::Untouched || power.late_power_off_until.is_some()
            })
            .map(|(host, power)| (*host, power.state))
            .collect();
        for (host, state) in states {
            match state {
                HostPowerState::PowerOnDue(from) => self.pay_power_debt(host, from),
                HostPowerState::PoweredOn(since) => self.watch_powered_host(host, since),
                HostPowerState::AwaitsMains => self.power_on_if_mains_returned(host),
                // The host has returned by itself, and the order that found it off may still strike.
                HostPowerState::Untouched if self.is_heard_alive(host) => {
                    self.fences.power.host_mut(host).state = HostPowerState::PoweredOn(self.now);
                }
                HostPowerState::Untouched | HostPowerState::ConfirmedOff => {
                    self.fences.power.host_mut(host).late_power_off_until.take_if(|until| self.now >= *until);
                }
            }
        }
    }

    fn is_heard_alive(&self, host: HostId) -> bool {
        self.current_heartbeat(host).is_some_and(|heartbeat| {
            heartbeat.presence != MemberPresence::Left && !self.electorate.is_dead(heartbeat.from)
        })
    }

    fn pay_power_debt(&mut self, host: HostId, from: Time) {
        if self.pending_power_offs().is_possible(host) {
            return self.fences.power.schedule_power_on(host, self.now);
        }
        let is_wanted = self.lost_hosts.allowed_to_return.contains(&host)
            || self.cluster.fencing.after_off == PowerAfterFence::On;
        let can_switch =
            self.cluster.host(host).is_some() && self.cluster.can_reach_power_devices(self.me.host, host);
        let has_failed =
            self.fences.restores.get(&(host, FenceEffect::Power)).is_some_and(|it| it.last_error.is_some());
        if self.is_kept_out_for_maintenance(host) {
            self.leave_unpaid(host, "the host is in maintenance", WithheldReason::Maintenance);
        } else if has_failed && self.is_owed_power_on_in_doubt(host) && self.now >= from.after(RETURN_TIMEOUT)
        {
            self.leave_unpaid(host, "its fence device has failed for too long", WithheldReason::NotConfirmed);
            let message = format!(
                "{0} stays off, because its fence device could not power it on: once the device works, run `palisade unfence {0}`",
                self.host_name(host)
            );
            self.alarms.raise(&mut self.actions, stays_off_alarm_key(host), message);
        } else if !is_wanted || !can_switch {
            self.drop_restore(host, FenceEffect::Power);
            self.fences.power.host_mut(host).cancel_owed_power_on();
        } else if self.has_shown_power(host, from) {
            self.note_powered_on(host);
        } else if self.now < from {
            // An order that was never answered may lie in the device's queue.
            self.wake_at(from);
        } else if self.current_heartbeat(host).is_none()
            && !self.is_quarantined(host)
            && self.may_power_on(host)
        {
            self.begin_restore(host, FenceEffect::Power, Incarnation::new(host, [0; 8]));
        }
    }

    /// Whether the host has sent a heartbeat after `from`. A heartbeat of a fenced incarnation has only been delayed.
    fn has_shown_power(&self, host: HostId, from: Time) -> bool {
        let (Some(last), Some(heartbeat)) = (self.last_accepted(host), self.current_heartbeat(host)) else {
            return false;
        };
        let was_fenced = self
            .electorate
            .deaths()
            .iter()
            .any(|death| death.incarnation == heartbeat.from && death.was_fenced);
        let echo = heartbeat.echo_of(self.me.host).filter(|echo| echo.sender == self.me);
        let is_stale =
            self.is_admitted() && echo.is_some_and(|echo| !self.view_support.is_recent(echo.seq, self.now));
        let longest_delay = if is_stale { STALE_HEARTBEAT_MAX_DELAY } else { self.timing().suspect_after };
        !was_fenced && last.received_at >= from.after(longest_delay)
    }

    /// SAFE-2: whether this host may send the order to power another one on.
    pub(in crate::engine::fences) fn may_power_on(&self, host: HostId) -> bool {
        let is_lost_member = self.electorate.living_voters().any(|who| who.host == host);
        let has_authority =
            (self.is_quorate(self.now) && !is_lost_member) || self.may_power_on_without_quorum(host);
        has_authority
            && self.fences.power.is_power_on_owed(host)
            && self.cluster.fencing.mode == FencingMode::Enforce
            && !self.has_running_fence(host)
            && !self.is_kept_out_for_maintenance(host)
            && !self.quorum.view().iter().any(|who| who.host == host)
    }

    /// SAFE-2: whether this host gives power back without a quorum, because only the return of that host can bring a quorum back.
    pub(in crate::engine::fences) fn may_power_on_without_quorum(&self, host: HostId) -> bool {
        // SAFE-4: other hosts may be fencing a member, and do not read one feed again while they switch the next one.
        let mut levels = BTreeSet::new();
        let has_one_feed = self
            .reachable_fence_devices(host, FenceEffect::Power)
            .all(|(_, device)| levels.insert(device.level));
        let absent = self.electorate.living_voters().filter(|who| !self.quorum.view().contains(who));
        let may_be_running = absent.filter(|who| !self.fences.power.is_power_on_owed(who.host)).count();
        let others_may_have_quorum =
            may_be_running >= self.quorum_threshold().min_votes(self.cluster.witness.is_some());
        self.is_in_quorum_gap()
            && !others_may_have_quorum
            && !self.exit_state.has_begun()
            && self.fences.power.is_power_on_owed(host)
            && (has_one_feed || self.is_out_of_cluster(host))
    }

    /// Whether the order may never have arrived, because the host fell silent together with its device, as when its cord is pulled.
    pub(in crate::engine::fences) fn is_owed_power_on_in_doubt(&self, host: HostId) -> bool {
        let last_death = self.electorate.deaths().iter().rfind(|death| death.incarnation.host == host);
        let has_left =
            self.last_accepted(host).is_some_and(|last| last.heartbeat.presence == MemberPresence::Left);
        let was_fenced =
            self.is_out_of_cluster(host) && (has_left || last_death.is_some_and(|death| death.was_fenced));
        self.fences.power.is_power_on_owed(host)
            && !self.lost_hosts.allowed_to_return.contains(&host)
            && !was_fenced
    }

    /// Ends a debt without paying it. The record also ends the debt for the next boot.
    fn leave_unpaid(&mut self, host: HostId, why: &str, reason: WithheldReason) {
        if self.fences.power.is_power_on_owed(host) {
            self.withhold_power_on(host, why.to_owned(), reason);
        }
    }

    pub(in crate::engine::fences) fn withhold_power_on(
        &mut self,
        host: HostId,
        why: String,
        reason: WithheldReason,
    ) {
        let what = format!("powering {} on again", self.host_name(host));
        self.record_withheld_step(host, (what, WithheldStep::RestorePower), (why, reason));
        self.drop_restore(host, FenceEffect::Power);
        self.fences.power.host_mut(host).cancel_owed_power_on();
    }

    /// The host has its power again: its devices read `on` after the order to power on, or it has sent a heartbeat.
    pub(in crate::engine::fences) fn note_powered_on(&mut self, host: HostId) {
        self.drop_restore(host, FenceEffect::Power);
        self.note_restore_end(host, FenceEffect::Power, true);
        self.fences.power.host_mut(host).state = HostPowerState::PoweredOn(self.now);
        self.cold_start.forget_readings(host);
    }

    /// An incarnation of this host has become a voter, so the host has power, unless an order can still take it.
    pub(in crate::engine::fences) fn note_host_counted(&mut self, host: HostId) {
        match self.fences.power.state(host) {
            HostPowerState::PowerOnDue(from)
                if self.now < from || self.pending_power_offs().is_possible(host) =>
            {
                self.drop_restore(host, FenceEffect::Power);
            }
            HostPowerState::PowerOnDue(_) => self.note_powered_on(host),
            HostPowerState::AwaitsMains | HostPowerState::ConfirmedOff => {
                self.fences.power.host_mut(host).state = HostPowerState::Untouched;
            }
            HostPowerState::Untouched | HostPowerState::PoweredOn(_) => {}
        }
    }

    /// Reads a host that was powered on once more when the last order can no longer strike, and owes the power anew if the host is off.
    fn watch_powered_host(&mut self, host: HostId, powered_on: Time) {
        let Some(until) = self.fences.power.host_mut(host).late_power_off_until else {
            if !self.is_out_of_cluster(host) {
                self.fences.power.host_mut(host).state = HostPowerState::Untouched;
            }
            return;
        };
        if self.now < until {
            return self.wake_at(until);
        }
        let has_spoken_since = |time| self.last_accepted(host).is_some_and(|last| last.received_at >= time);
        let was_shut_down = self.has_left(host) && has_spoken_since(powered_on);
        let has_power = has_spoken_since(until.after(self.timing().suspect_after));
        // A fence reads the power by itself. Without one, a host that is found off this late was switched off by a person.
        let is_being_fenced = self.has_running_fence(host);
        let is_too_late = !is_being_fenced && self.now >= until.after(self.power_timeout(host));
        if was_shut_down || has_power || is_too_late {
            self.fences.power.host_mut(host).late_power_off_until = None;
            self.has_unsent_changes = true;
        } else if !is_being_fenced
            && self.current_heartbeat(host).is_none()
            && self.poll_power_off(host, until, CONFIRMING_READINGS)
        {
            self.fences.power.host_mut(host).late_power_off_until = None;
            self.fences.power.schedule_power_on(host, self.now);
            self.has_unsent_changes = true;
        }
    }

    /// Whether a host that is not a member has power, by a reading here or because another member has completed its fence.
    pub(in crate::engine) fn is_rebooting(&self, host: HostId) -> bool {
        let Some(power) = self.fences.power.hosts.get(&host) else { return self.may_still_be_booting(host) };
        match power.state {
            HostPowerState::PoweredOn(_) => power.last_reading != Some(DeviceReading::Off),
            HostPowerState::Untouched => {
                let is_contradicted =
                    matches!(power.last_reading, Some(DeviceReading::Off | DeviceReading::Unknown));
                self.may_still_be_booting(host) && !is_contradicted && !self.is_power_on_owed_by_any(host)
            }
            HostPowerState::PowerOnDue(_) | HostPowerState::AwaitsMains | HostPowerState::ConfirmedOff => {
                false
            }
        }
    }

    /// Whether the cluster leaves this host off, at least for now.
    pub(in crate::engine::fences) fn is_kept_off(&self, host: HostId) -> bool {
        match self.fences.power.state(host) {
            HostPowerState::PowerOnDue(_) | HostPowerState::AwaitsMains | HostPowerState::ConfirmedOff => {
                true
            }
            HostPowerState::Untouched | HostPowerState::PoweredOn(_) => {
                self.fences.power.is_power_on_owed(host)
            }
        }
    }
}

// Debts of other hosts, and operators' confirmations.
impl Engine {
    /// Takes over the debts of dead members. Without a quorum this host cannot fence a member, so the member's silence is enough.
    fn inherit_power_debts(&mut self) {
        if !self.is_admitted() {
            return;
        }
        let mut inherited = 0;
        let mut reports = std::mem::take(&mut self.fences.power.peer_reports);
        for report in reports.iter_mut().filter(|report| report.pending_power_offs.power_on_owed_mask != 0) {
            if !self.electorate.is_living_voter(report.sender)
                || (self.is_in_quorum_gap() && self.recent_heartbeat_of(report.sender).is_none())
            {
                inherited |= std::mem::take(&mut report.pending_power_offs.power_on_owed_mask);
            }
        }
        self.fences.power.peer_reports = reports;
        inherited &= !host_bit(self.me.host);
        for host in self.cluster.hosts.iter().filter(|host| inherited & host_bit(host.id) != 0) {
            self.fences.power.schedule_power_on(host.id, self.now);
        }
    }

    /// This incarnation is admitted. A cluster that has kept running has taken over the debts of earlier incarnations, except for recent
    /// ones, of which it may never have heard.
    pub(in crate::engine) fn drop_inherited_power_ons(&mut self) {
        let took_part_in_cold_start = self.cold_start.lock() == self.membership.cold_start_id();
        if took_part_in_cold_start {
            return;
        }
        for power in self.fences.power.hosts.values_mut() {
            let HostPowerState::PowerOnDue(from) = power.state else { continue };
            // The first incarnation after a boot reads debts from the journal, which does not give their age.
            let is_age_known = self.incarnation_number > 0 || power.late_power_off_until.is_some();
            let is_recent = is_age_known && self.now < from.after(RECENT_DEBT_MAX_AGE);
            if !is_recent && power.orders_under_way(self.now).next().is_none() {
                power.cancel_owed_power_on();
            }
        }
        for report in &mut self.fences.power.peer_reports {
            report.pending_power_offs.power_on_owed_mask = 0;
        }
    }

    /// Whether this host or another member is going to power a host on.
    pub(in crate::engine) fn is_power_on_owed_by_any(&self, host: HostId) -> bool {
        self.is_powering_on(host)
            || self.fences.power.state(host) == HostPowerState::AwaitsMains
            || self
                .fences
                .power
                .peer_reports
                .iter()
                .any(|report| report.pending_power_offs.power_on_owed_mask & host_bit(host) != 0)
    }

    /// An operator may be at the open machine, so no earlier order powers this host on.
    pub(in crate::engine) fn cancel_power_on(&mut self, host: HostId) {
        let victims: Vec<Incarnation> =
            self.fences.running.keys().copied().filter(|who| who.host == host).collect();
        for victim in victims {
            self.abandon_fence(victim);
        }
        self.leave_unpaid(host, "an operator may be working on the host", WithheldReason::AlreadyDead);
        self.fences.power.host_mut(host).prevent_power_on();
        for report in &mut self.fences.power.peer_reports {
            report.pending_power_offs.power_on_owed_mask &= !host_bit(host);
        }
    }

    /// An operator's confirmation counts. Heartbeats pass it on to the other members.
    pub(in crate::engine) fn note_confirmed_off(&mut self, host: HostId) {
        self.cancel_power_on(host);
        self.fences.power.host_mut(host).state = HostPowerState::ConfirmedOff;
        self.has_unsent_changes = true;
    }

    /// Beside an older agent, heartbeats carry no confirmations, so any unexplained death that a member reports may rest on one.
    pub(in crate::engine) fn may_be_operator_confirmed(
        &self,
        heartbeat: &Heartbeat,
        dead: Incarnation,
    ) -> bool {
        let has_left = self.heartbeat_of(dead).is_some_and(|last| last.presence == MemberPresence::Left);
        self.knows_older_agent(POWER_DEBT_VERSION)
            && !heartbeat.fenced.contains(dead)
            && !has_left
            && !self.hears_other_incarnation(dead)
    }

    /// Whether an order of this cluster, and not a person, may have switched this incarnation off.
    pub(in crate::engine::fences) fn may_have_powered_off(&self, who: Incarnation) -> bool {
        let fence = self.fences.running.get(&who);
        if self.is_powering_on(who.host) || fence.is_some_and(|fence| fence.power_fence.may_have_cut()) {
            return true;
        }
        let was_member = fence.is_none_or(|fence| fence.authority != FenceAuthority::OperatorForNonMember);
        was_member
            && (self.has_spent_budget(who)
                || self.is_exempt_from_budget(who)
                || self.may_be_fenced_by_another(who))
    }

    /// The lost members that no other host can have ordered off.
    pub(in crate::engine) fn lost_without_foreign_order(&self) -> BTreeSet<Incarnation> {
        let lost = self
            .electorate
            .living_voters()
            .filter(|who| *who != self.me && self.recent_heartbeat_of(*who).is_none());
        lost.filter(|who| !self.quorum.view().contains(who) && !self.may_be_fenced_by_another(*who)).collect()
    }

    /// A coordinator can fail between an order and the heartbeat that reports it. Its successor then knows only that the coordinator had
    /// enough hosts for a quorum without the victim. A restarted agent that has not heard the victim relies on what its predecessor has saved.
    fn may_be_fenced_by_another(&self, who: Incarnation) -> bool {
        let lost = self.quorum.outside_since(who);
        if lost.is_none() && self.peers.counted_since(who).is_none() {
            return !self.fences.power.lost_before_restart.contains(&who);
        }
        let suspect = self.timing().suspect_after;
        let peers = self.peers.all().filter_map(|peer| peer.last_accepted.as_ref());
        peers.filter(|last| lost.is_none_or(|lost| last.received_at.after(suspect) >= lost)).any(|last| {
            let peer = &last.heartbeat;
            let needed = self.cluster.votes_needed(peer.electorate.iter().map(|voter| voter.host));
            peer.from != who
                && self.power_switcher_among(peer.view.iter(), who.host) == Some(peer.from)
                && peer.electorate.contains(who)
                && !peer.view.contains(who)
                && peer.view.len() >= needed.min_votes(true)
        })
    }
}

/// The key of the alarm about a host that stays off.
pub(in crate::engine::fences) fn stays_off_alarm_key(host: HostId) -> AlarmKey {
    (host, AlarmCode::HostStaysOff).into()
}
