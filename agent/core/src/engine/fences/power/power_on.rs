//! Powers a fenced host on again, even if the fence that switched it off never finishes.
//!
//! With `after_off = "on"`, a fence powers its victim off and back on. It can be interrupted in between, for
//! example because the fencing host loses quorum or crashes. So once a host has sent a power-off order, it
//! *owes* the victim a power-on until the victim has power again. Owed power-ons are saved across restarts
//! and advertised in heartbeats, so that other members can take them over.
//!
//! A host that was off before any order, or that an operator has confirmed off, is not powered on, because a
//! technician may be working on it. The full rules are in `witness/proto/PROTOCOL.md`, "Power".
//!
//! An *incarnation* is one membership of a host, which lasts until it reboots or leaves. A host is in a
//! *quorum gap* once it has lacked quorum for so long that other hosts may have had one without it.

use std::collections::BTreeSet;

use palisade_config::FencingMode;
use palisade_ladder::{DeviceReading, FenceEffect};
use palisade_proto::message::MemberPresence;
use palisade_proto::wire::POWER_DEBT_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};

use super::state::HostPowerState;
use crate::admin::host_bit;
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::engine::cold_start::CONFIRMING_READINGS;
use crate::engine::fences::returning_hosts::RETURN_TIMEOUT;
use crate::engine::fences::{FenceAuthority, placeholder_incarnation};
use crate::record::{AlarmCode, WithheldReason, WithheldStep};
use crate::status::ManualFenceState;

/// The maximum age of an owed power-on that this host keeps when it rejoins the cluster.
///
/// Another member may already have powered the victim on, and a person may have shut it down since. Powering
/// it on again would then be wrong. This limit is too short for a boot and a shutdown.
const MAX_AGE_KEPT_ON_REJOIN: Duration = Duration::secs(60);

/// The transit time assumed for a heartbeat that shows signs of having been delayed.
const STALE_HEARTBEAT_MAX_DELAY: Duration = Duration::secs(60);

// Carrying out owed power-ons.
impl Engine {
    /// Takes the next step for each host that has to be powered on, or has just been.
    pub(super) fn run_power_on(&mut self) {
        self.inherit_owed_power_ons();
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
                HostPowerState::PowerOnDue(due_at) => self.process_owed_power_on(host, due_at),
                HostPowerState::PoweredOn(powered_on_at) => self.watch_powered_host(host, powered_on_at),
                HostPowerState::AwaitsMains => self.power_on_if_mains_returned(host),
                // The host has come back without our help, but our last order may still take effect late.
                HostPowerState::Untouched if self.is_sending_heartbeats(host) => {
                    self.fences.power.host_mut(host).state = HostPowerState::PoweredOn(self.now);
                }
                HostPowerState::Untouched | HostPowerState::ConfirmedOff => {
                    self.fences.power.host_mut(host).late_power_off_until.take_if(|until| self.now >= *until);
                }
            }
        }
    }

    fn is_sending_heartbeats(&self, host: HostId) -> bool {
        self.current_heartbeat(host).is_some_and(|heartbeat| {
            heartbeat.presence != MemberPresence::Left && !self.electorate.is_dead(heartbeat.from)
        })
    }

    /// Starts the owed power-on of `host` if it is due, or drops it if it is no longer needed.
    fn process_owed_power_on(&mut self, host: HostId, due_at: Time) {
        if self.pending_power_offs().is_possible(host) {
            // A power-off order can still take effect, so postpone the power-on.
            self.fences.power.schedule_power_on(host, self.now);
        } else if self.is_kept_out_for_maintenance(host) {
            self.withhold_power_on_if_owed(host, "the host is in maintenance", WithheldReason::Maintenance);
        } else if self.should_give_up_power_on(host, due_at) {
            self.give_up_power_on(host);
        } else if !self.is_responsible_for_power_on(host) {
            self.clear_owed_power_on(host);
        } else if self.has_sent_heartbeat_since(host, due_at) {
            self.note_powered_on(host);
        } else if self.now < due_at {
            // An unanswered power-off order may still be queued in the device.
            self.wake_at(due_at);
        } else if self.current_heartbeat(host).is_none()
            && !self.is_quarantined(host)
            && self.may_power_on(host)
        {
            self.begin_restore(host, FenceEffect::Power, placeholder_incarnation(host));
        }
    }

    fn is_responsible_for_power_on(&self, host: HostId) -> bool {
        self.should_be_powered_on(host)
            && self.cluster.host(host).is_some()
            && self.cluster.can_reach_power_devices(self.me.host, host)
    }

    /// Whether `host` is sending heartbeats, and the latest one must have been sent after `since`.
    fn has_sent_heartbeat_since(&self, host: HostId, since: Time) -> bool {
        let Some(last) = self.last_accepted(host) else { return false };
        let Some(heartbeat) = self.current_heartbeat(host) else { return false };
        // A heartbeat from an incarnation that is known to be fenced can only be a delayed one.
        let was_fenced = self
            .electorate
            .deaths()
            .iter()
            .any(|death| death.incarnation == heartbeat.from && death.was_fenced);
        !was_fenced && last.received_at >= since.after(self.max_transit_time(heartbeat))
    }

    /// Returns how long `heartbeat` may have been in transit. Each heartbeat echoes the last one that its
    /// sender received from us, so an old echo suggests a delay.
    fn max_transit_time(&self, heartbeat: &Heartbeat) -> Duration {
        if let Some(echo) = heartbeat.echo_of(self.me.host)
            && echo.sender == self.me
            && self.is_admitted()
            && !self.view_support.is_recent(echo.seq, self.now)
        {
            return STALE_HEARTBEAT_MAX_DELAY;
        }
        self.timing().suspect_after
    }

    /// SAFE-2: whether this host may send the order to power `host` on. This normally needs quorum, and has
    /// to wait while the host is still a member, because it may yet have to be fenced.
    pub(in crate::engine::fences) fn may_power_on(&self, host: HostId) -> bool {
        let is_member = self.electorate.living_voters().any(|member| member.host == host);
        let has_authority =
            (self.is_quorate(self.now) && !is_member) || self.may_power_on_without_quorum(host);
        has_authority
            && self.fences.power.is_power_on_owed(host)
            && self.cluster.fencing.mode == FencingMode::Enforce
            && !self.has_running_fence(host)
            && !self.is_kept_out_for_maintenance(host)
            && !self.quorum.view().iter().any(|member| member.host == host)
    }

    /// SAFE-2: whether this host may carry out the owed power-on of `host` during a quorum gap. This is
    /// allowed because quorum may be impossible until `host` is back.
    pub(in crate::engine::fences) fn may_power_on_without_quorum(&self, host: HostId) -> bool {
        // SAFE-4: hosts that we cannot reach may be fencing `host`, one power feed after the other. If we
        // switched the first feed back on in the meantime, they would not notice, and would wrongly conclude
        // that `host` is off.
        let may_spoil_another_fence = self.has_redundant_power_feeds(host) && !self.is_out_of_cluster(host);
        self.is_in_quorum_gap()
            && !self.could_absent_members_have_quorum()
            && !self.exit_state.has_begun()
            && self.fences.power.is_power_on_owed(host)
            && !may_spoil_another_fence
    }

    /// Whether `host` has several power devices on one fencing level, which means one for each power supply.
    fn has_redundant_power_feeds(&self, host: HostId) -> bool {
        let mut seen_levels = BTreeSet::new();
        for (_, device) in self.reachable_fence_devices(host, FenceEffect::Power) {
            if !seen_levels.insert(device.level) {
                return true;
            }
        }
        false
    }

    /// Whether the members that we cannot reach, not counting those that we have powered off, are enough for
    /// a quorum.
    fn could_absent_members_have_quorum(&self) -> bool {
        let possibly_running = self.electorate.living_voters().filter(|member| {
            !self.quorum.view().contains(member) && !self.fences.power.is_power_on_owed(member.host)
        });
        let has_witness = self.cluster.witness.is_some();
        possibly_running.count() >= self.quorum_threshold().min_votes(has_witness)
    }

    /// Whether we owe `host` a power-on only because of a power-off order that may never have reached its
    /// device. This happens when a host and its BMC go silent together, for example because the power cord
    /// was pulled.
    pub(in crate::engine::fences) fn may_have_missed_power_off(&self, host: HostId) -> bool {
        let has_left =
            self.last_accepted(host).is_some_and(|last| last.heartbeat.presence == MemberPresence::Left);
        let is_known_down =
            self.is_out_of_cluster(host) && (has_left || self.was_last_incarnation_fenced(host));
        self.fences.power.is_power_on_owed(host)
            && !self.lost_hosts.allowed_to_return.contains(&host)
            && !is_known_down
    }

    /// Whether to stop retrying a failed power-on. The retries stop only if our power-off order may never
    /// have reached the device, and the power-on is overdue by [`RETURN_TIMEOUT`].
    fn should_give_up_power_on(&self, host: HostId, due_at: Time) -> bool {
        let restore = self.fences.restores.get(&(host, FenceEffect::Power));
        let has_failed = restore.is_some_and(|restore| restore.last_error.is_some());
        has_failed && self.may_have_missed_power_off(host) && self.now >= due_at.after(RETURN_TIMEOUT)
    }

    fn give_up_power_on(&mut self, host: HostId) {
        self.withhold_power_on_if_owed(
            host,
            "its fence device has failed for too long",
            WithheldReason::NotConfirmed,
        );
        let message = format!(
            "{0} stays off, because its fence device could not power it on: once the device works, run `palisade unfence {0}`",
            self.host_name(host)
        );
        self.alarms.raise(&mut self.actions, stays_off_alarm_key(host), message);
    }

    /// Calls [`Self::withhold_power_on`] if we owe `host` a power-on.
    fn withhold_power_on_if_owed(&mut self, host: HostId, explanation: &str, reason: WithheldReason) {
        if self.fences.power.is_power_on_owed(host) {
            self.withhold_power_on(host, explanation, reason);
        }
    }

    /// Leaves `host` off, and records why. After a reboot, the agent reads its owed power-ons from the
    /// journal, and this record tells it that this one was cancelled.
    pub(in crate::engine::fences) fn withhold_power_on(
        &mut self,
        host: HostId,
        explanation: &str,
        reason: WithheldReason,
    ) {
        let action = format!("powering {} on again", self.host_name(host));
        self.record_withheld_step(
            host,
            (action, WithheldStep::RestorePower),
            (explanation.to_owned(), reason),
        );
        self.clear_owed_power_on(host);
    }

    fn clear_owed_power_on(&mut self, host: HostId) {
        self.drop_restore(host, FenceEffect::Power);
        self.fences.power.host_mut(host).cancel_owed_power_on();
    }
}

// After the power-on.
impl Engine {
    /// Notes that `host` has power again, as shown by its devices or by a heartbeat.
    pub(in crate::engine::fences) fn note_powered_on(&mut self, host: HostId) {
        self.drop_restore(host, FenceEffect::Power);
        self.note_unfence_result(host, ManualFenceState::On);
        self.fences.power.host_mut(host).state = HostPowerState::PoweredOn(self.now);
        self.cold_start.forget_readings(host);
    }

    /// Updates the power state of a host that has become a voter, and so evidently has power. A power-on
    /// remains owed to that host only if a power-off order can still take effect.
    pub(in crate::engine::fences) fn update_power_state_on_join(&mut self, host: HostId) {
        match self.fences.power.state(host) {
            HostPowerState::PowerOnDue(due_at)
                if self.now < due_at || self.pending_power_offs().is_possible(host) =>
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

    /// Checks that a host stays on after we have powered it on.
    ///
    /// A BMC can execute a power-off order late or twice. So once the last order has expired, this reads the
    /// power of a host that is still silent, and schedules another power-on if the host is off.
    fn watch_powered_host(&mut self, host: HostId, powered_on_at: Time) {
        let Some(risk_ends_at) = self.fences.power.host_mut(host).late_power_off_until else {
            if !self.is_out_of_cluster(host) {
                self.fences.power.host_mut(host).state = HostPowerState::Untouched;
            }
            return;
        };
        if self.now < risk_ends_at {
            self.wake_at(risk_ends_at);
            return;
        }

        let was_heard_since = |time| self.last_accepted(host).is_some_and(|last| last.received_at >= time);
        let was_shut_down = self.has_left(host) && was_heard_since(powered_on_at);
        let has_kept_power = was_heard_since(risk_ends_at.after(self.timing().suspect_after));
        // A running fence reads the power itself. Without one, we stop checking after a while, because a host
        // that is found off that late has probably been switched off by a person.
        let is_being_fenced = self.has_running_fence(host);
        let is_too_late = !is_being_fenced && self.now >= risk_ends_at.after(self.power_timeout(host));
        if was_shut_down || has_kept_power || is_too_late {
            self.fences.power.host_mut(host).late_power_off_until = None;
            self.has_unsent_changes = true;
        } else if !is_being_fenced
            && self.current_heartbeat(host).is_none()
            && self.poll_power_off(host, risk_ends_at, CONFIRMING_READINGS)
        {
            self.fences.power.host_mut(host).late_power_off_until = None;
            self.fences.power.schedule_power_on(host, self.now);
            self.has_unsent_changes = true;
        }
    }

    /// Whether `host`, which is not a member, is probably booting. Either we have seen it get power, or
    /// another member has fenced it recently and nothing suggests that it is still off.
    pub(in crate::engine) fn is_rebooting(&self, host: HostId) -> bool {
        let Some(power) = self.fences.power.hosts.get(&host) else { return self.may_still_be_booting(host) };
        match power.state {
            HostPowerState::PoweredOn(_) => power.last_reading != Some(DeviceReading::Off),
            HostPowerState::Untouched => {
                let may_be_off =
                    matches!(power.last_reading, Some(DeviceReading::Off | DeviceReading::Unknown));
                self.may_still_be_booting(host) && !may_be_off && !self.is_power_on_owed_by_any(host)
            }
            HostPowerState::PowerOnDue(_) | HostPowerState::AwaitsMains | HostPowerState::ConfirmedOff => {
                false
            }
        }
    }

    /// Whether `host` cannot be expected to boot yet, because it is waiting for a power-on or is confirmed
    /// off.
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

// Passing owed power-ons between hosts.
impl Engine {
    /// Takes over the power-ons that other members still owed when they died or fell silent.
    fn inherit_owed_power_ons(&mut self) {
        if !self.is_admitted() {
            return;
        }
        let mut inherited_mask = 0;
        let mut reports = std::mem::take(&mut self.fences.power.peer_reports);
        for report in &mut reports {
            let owed_mask = &mut report.pending_power_offs.power_on_owed_mask;
            if *owed_mask != 0 && self.is_peer_presumed_dead(report.sender) {
                inherited_mask |= std::mem::take(owed_mask);
            }
        }
        self.fences.power.peer_reports = reports;

        for host in &self.cluster.hosts {
            if inherited_mask & host_bit(host.id) != 0 && host.id != self.me.host {
                self.fences.power.schedule_power_on(host.id, self.now);
            }
        }
    }

    fn is_peer_presumed_dead(&self, peer: Incarnation) -> bool {
        // Without quorum we cannot prove that a member is dead, so its silence has to be enough.
        !self.electorate.is_living_voter(peer)
            || (self.is_in_quorum_gap() && self.recent_heartbeat_of(peer).is_none())
    }

    /// Drops the owed power-ons that are no longer up to this host once it is admitted.
    ///
    /// A cluster that kept running has taken over the power-ons that our earlier incarnations owed, so we
    /// keep only those that it may not have heard of. If the cluster is newly formed, we keep them all.
    pub(in crate::engine) fn prune_owed_power_ons_on_admission(&mut self) {
        let took_part_in_cold_start = self.cold_start.lock() == self.membership.cold_start_id();
        if took_part_in_cold_start {
            return;
        }
        for power in self.fences.power.hosts.values_mut() {
            let HostPowerState::PowerOnDue(due_at) = power.state else { continue };
            // The first incarnation after a boot reads its owed power-ons from the journal, and does not know
            // their age.
            let is_age_known = self.incarnation_number > 0 || power.late_power_off_until.is_some();
            let is_recent = is_age_known && self.now < due_at.after(MAX_AGE_KEPT_ON_REJOIN);
            if !is_recent && power.unexpired_orders(self.now).next().is_none() {
                power.cancel_owed_power_on();
            }
        }
        for report in &mut self.fences.power.peer_reports {
            report.pending_power_offs.power_on_owed_mask = 0;
        }
    }

    /// Whether this host or another member may still power `host` on.
    pub(in crate::engine) fn is_power_on_owed_by_any(&self, host: HostId) -> bool {
        let mut peer_reports = self.fences.power.peer_reports.iter();
        self.is_powering_on(host)
            || self.fences.power.state(host) == HostPowerState::AwaitsMains
            || peer_reports.any(|report| report.pending_power_offs.power_on_owed_mask & host_bit(host) != 0)
    }
}

// Hosts that an operator has confirmed off with `palisade confirm`.
impl Engine {
    /// Cancels all fences of `host`, and any power-on that is owed to it, because the operator may be working
    /// on the host.
    pub(in crate::engine) fn cancel_power_on(&mut self, host: HostId) {
        let victims: Vec<Incarnation> =
            self.fences.running.keys().copied().filter(|victim| victim.host == host).collect();
        for victim in victims {
            self.abandon_fence(victim);
        }
        self.withhold_power_on_if_owed(
            host,
            "an operator may be working on the host",
            WithheldReason::AlreadyDead,
        );
        self.fences.power.host_mut(host).prevent_power_on();
        for report in &mut self.fences.power.peer_reports {
            report.pending_power_offs.power_on_owed_mask &= !host_bit(host);
        }
    }

    /// Keeps `host` off, and advertises the confirmation so that the other members cancel their power-ons
    /// too.
    pub(in crate::engine) fn note_confirmed_off(&mut self, host: HostId) {
        self.cancel_power_on(host);
        self.fences.power.host_mut(host).state = HostPowerState::ConfirmedOff;
        self.has_unsent_changes = true;
    }

    /// Whether a death reported in `heartbeat` has to be treated as an operator's confirmation. While the
    /// cluster has an agent older than [`POWER_DEBT_VERSION`], no host advertises confirmations, so any death
    /// with no other explanation may be one.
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
}

// Finding out who switched a host off.
impl Engine {
    /// Whether `victim`, which has just been found off, may be off because of an order from this cluster. If
    /// not, a person switched it off, and it must stay off.
    pub(in crate::engine::fences) fn may_have_powered_off(&self, victim: Incarnation) -> bool {
        let fence = self.fences.running.get(&victim);
        if self.is_powering_on(victim.host) || fence.is_some_and(|fence| fence.power_fence.may_have_cut()) {
            return true;
        }

        // The remaining evidence applies only to members.
        if fence.is_some_and(|fence| fence.authority == FenceAuthority::OperatorForNonMember) {
            return false;
        }
        let was_fenced_recently = self.has_spent_budget(victim);
        // A fence in a failover drill (a test that an operator has started) is not counted among the recent
        // fences, so check for it separately.
        let is_drill_target = self.is_exempt_from_budget(victim);
        was_fenced_recently || is_drill_target || self.may_be_fenced_by_another(victim)
    }

    /// Returns the silent members that no other host can have powered off. This is saved for the next agent
    /// process.
    pub(in crate::engine) fn lost_members_not_fenced_by_peers(&self) -> BTreeSet<Incarnation> {
        self.electorate
            .living_voters()
            .filter(|member| *member != self.me && self.recent_heartbeat_of(*member).is_none())
            .filter(|member| !self.quorum.view().contains(member) && !self.may_be_fenced_by_another(*member))
            .collect()
    }

    /// Whether another host was in a position to send a power-off order to `victim`. We cannot rely on
    /// heartbeats to tell us of such an order, because its sender may have crashed before advertising it.
    fn may_be_fenced_by_another(&self, victim: Incarnation) -> bool {
        let left_view_at = self.quorum.outside_since(victim);
        // This process saw the victim neither join nor drop out, so it relies on what the previous process
        // saved.
        if left_view_at.is_none() && self.peers.join_timeout_start(victim).is_none() {
            return !self.fences.power.lost_before_restart.contains(&victim);
        }

        let suspect_after = self.timing().suspect_after;
        self.peers.all().filter_map(|peer| peer.last_accepted.as_ref()).any(|last| {
            let went_silent_before_victim =
                left_view_at.is_some_and(|left_view_at| last.received_at.after(suspect_after) < left_view_at);
            !went_silent_before_victim && self.sender_could_fence(&last.heartbeat, victim)
        })
    }

    /// Whether `heartbeat` shows that its sender had lost `victim`, was the host in charge of powering it
    /// off, and had enough hosts for a quorum, assuming that it got the witness's vote.
    fn sender_could_fence(&self, heartbeat: &Heartbeat, victim: Incarnation) -> bool {
        let view = &heartbeat.view;
        let had_lost_victim = heartbeat.electorate.contains(victim) && !view.contains(victim);
        let was_in_charge = self.power_switcher_among(view.iter(), victim.host) == Some(heartbeat.from);
        let threshold = self.cluster.votes_needed(heartbeat.electorate.iter().map(|voter| voter.host));
        let had_enough_hosts = view.len() >= threshold.min_votes(true);
        heartbeat.from != victim && had_lost_victim && was_in_charge && had_enough_hosts
    }
}

/// Returns the key of the alarm that says that `host` is not powered on again.
pub(in crate::engine::fences) fn stays_off_alarm_key(host: HostId) -> AlarmKey {
    (host, AlarmCode::HostStaysOff).into()
}
