//! Chooses the hosts to fence, and drives each fence to its end.
//!
//! A member is *lost* when it is outside this host's *view*, the set of fully connected members, and is not
//! proven dead. The *coordinator*, which is the host with the lowest id in a view that has quorum, fences
//! lost members. A fence targets one *incarnation*: one membership of a host, until it reboots or leaves.
//!
//! Each fence tries to power its victim off. If the victim also has devices that isolate it from storage or
//! the network, a second [`Fence`] may run alongside. A [`Fence`] decides which command goes to which device.
//! This module decides when a fence starts and when it is given up.
//!
//! While the victim may not be powered off, for example because the fence budget is spent, it gets a
//! *read-only* fence ([`FenceStartMode::OnlyIfOff`]). Such a fence can prove that a host is already off, but
//! sends no power-off order to a host that reads `on`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use palisade_config::{Device, FencingMode, PowerAfterFence};
use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{
    AbandonedFence, AfterFence, DeviceCommand, DeviceId, Fence, FenceEffect, FenceLevel, FencePlan,
    FenceStartMode,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{HostId, Incarnation, Time};

use super::orders::DeviceGroup;
use super::{FenceAuthority, OrderPurpose, RunningFence};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, FenceReason, WithheldReason, WithheldStep};

/// No automatic fence starts while this many fences have yet to prove their victims off.
const MAX_CONCURRENT_FENCES: usize = 4;

impl Engine {
    /// Advances everything that concerns fencing. The engine calls this after each input.
    pub(in crate::engine) fn run_fences(&mut self) {
        self.update_shadow_mode_alarm();
        self.track_reconnecting_members();
        self.run_fence_delays();
        self.give_up_unwanted_fences();
        self.give_up_isolations();
        self.wake_when_restart_holds_end();
        self.run_power_states();
        self.read_power_ahead();
        self.open_closed_paths();
        self.unfence_self();
        self.rejoin_if_paths_are_closed();
        self.update_quarantine_alarms();
        self.start_automatic_fences();
        self.drive_fences();
        self.watch_returning_hosts();
        self.run_peer_firewalls();
    }

    fn update_shadow_mode_alarm(&mut self) {
        if self.is_fencing_in_shadow_mode() {
            let message =
                "fencing is in shadow mode: no host is fenced. To end shadow mode, run `palisade enforce`";
            self.alarms.raise(&mut self.actions, AlarmCode::FencingShadowed, message.to_owned());
        } else {
            self.alarms.clear(&mut self.actions, AlarmCode::FencingShadowed);
        }
    }

    /// Whether fencing is in shadow mode, in which the agent records what it would do, but switches no
    /// device.
    pub(super) fn is_fencing_in_shadow_mode(&self) -> bool {
        self.cluster.fencing.mode == FencingMode::Shadow
    }
}

// Which members have to be fenced.
impl Engine {
    /// Whether `member` is lost and has to be fenced. A member that is still joining is exempt for
    /// `join_timeout`, and one that is restarting its agent is exempt for `restart_hold`.
    pub(in crate::engine) fn needs_fencing(&self, member: Incarnation) -> bool {
        let view = self.quorum.view();
        if !self.electorate.is_living_voter(member) || view.contains(&member) || member == self.me {
            return false;
        }
        // If the host is back as a new incarnation, its heartbeats prove that the old incarnation is dead. A
        // fence would only power off the new incarnation.
        if view.iter().any(|connected| connected.host == member.host) {
            return false;
        }
        let join_deadline = self.join_timeout_start(member).after(self.timing().join_timeout);
        if self.now < join_deadline && self.is_heard_joining(member) {
            return false;
        }
        self.restart_hold_end(member).is_none_or(|hold_end| self.now >= hold_end)
    }

    pub(super) fn is_heard_joining(&self, member: Incarnation) -> bool {
        self.recent_heartbeat_of(member)
            .is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Joining)
    }

    /// Returns the time until which `member` is not fenced because its agent may be restarting.
    ///
    /// This period, the *restart hold*, normally begins when the member announces its restart. Agents that
    /// restart together, as in an upgrade, miss each other's announcements. So a member that this process has
    /// never had in its view gets the same hold, starting when this process began to count it as a voter.
    pub(in crate::engine) fn restart_hold_end(&self, member: Incarnation) -> Option<Time> {
        let mut hold_start = None;
        if self.heartbeat_of(member).is_some() && !mutant::is_active(Mutant::IgnoreRestartHold) {
            hold_start = self.peers.get(member.host).and_then(|peer| peer.restart_announced_at);
        }
        let may_have_missed_announcement = self.quorum.outside_since(member).is_none()
            && !self.is_heard_joining(member)
            && !mutant::is_active(Mutant::FenceNeverHeardMemberImmediately);
        if may_have_missed_announcement {
            hold_start = hold_start.max(Some(self.join_timeout_start(member)));
        }
        Some(hold_start?.after(self.timing().restart_hold))
    }

    fn wake_when_restart_holds_end(&mut self) {
        let hold_ends: Vec<Time> = self
            .electorate
            .living_voters()
            .filter(|member| !self.quorum.view().contains(member))
            .filter_map(|member| self.restart_hold_end(member))
            .collect();
        for hold_end in hold_ends {
            self.wake_at(hold_end);
        }
    }

    /// Gives lost members time to reconnect once there is a sign that they can.
    ///
    /// When a network partition heals, one side may regain quorum through the witness before the two sides
    /// have exchanged heartbeats. A healthy member can also drop out of the view because a newly started
    /// agent has not heard it yet. A member gets this extra time once each time it is lost, and a fence that
    /// is already running continues.
    fn track_reconnecting_members(&mut self) {
        let lost_members: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|member| !self.quorum.view().contains(member) && *member != self.me)
            .collect();
        self.lost_hosts.heard_again_at.retain(|member, _| lost_members.contains(member));

        for member in lost_members {
            let entry = self.lost_hosts.heard_again_at.get(&member).copied();
            if self.recent_heartbeat_of(member).is_none() {
                self.lost_hosts.heard_again_at.entry(member).or_insert(None);
                continue;
            }
            let starts_grace_period = match entry {
                // The member was silent, and this may be the first time that it is heard again.
                Some(heard_again_at) => heard_again_at.is_none(),
                None => self.are_missing_links_due_to_agent_start(member),
            };
            if starts_grace_period {
                self.lost_hosts.heard_again_at.insert(member, Some(self.now));
            }
        }
    }

    /// Handles the first answer of the witness (the external tie-breaker) after a silence. This host may have
    /// been the one that was cut off, so the members that it lost get time to reconnect too.
    pub(in crate::engine) fn note_witness_returned(&mut self) {
        for heard_again_at in self.lost_hosts.heard_again_at.values_mut() {
            heard_again_at.get_or_insert(self.now);
        }
    }

    fn reconnect_deadline(&self, member: Incarnation) -> Option<Time> {
        let heard_again_at = self.lost_hosts.heard_again_at.get(&member).copied().flatten()?;
        Some(heard_again_at.after(self.timing().suspect_after))
    }

    /// Whether every missing link between `member` and our view has a newly started agent at one end. Such an
    /// agent is still in its *silent period*, in which it cannot vote and may not have heard all hosts.
    fn are_missing_links_due_to_agent_start(&self, member: Incarnation) -> bool {
        let Some(member_heartbeat) = self.recent_heartbeat_of(member) else { return false };
        self.quorum.view().iter().filter(|peer| **peer != self.me).all(|peer| {
            let Some(peer_heartbeat) = self.recent_heartbeat_of(*peer) else { return false };
            let are_linked = peer_heartbeat.recently_heard.contains(member)
                && member_heartbeat.recently_heard.contains(*peer);
            are_linked || peer_heartbeat.in_silent_period || member_heartbeat.in_silent_period
        })
    }

    /// Returns since when this process has counted `member` as a voter.
    fn join_timeout_start(&self, member: Incarnation) -> Time {
        self.peers.join_timeout_start(member).unwrap_or(self.started_at)
    }

    /// Returns when `member` left the view. If it was never in it, this is when we began to count it as a
    /// voter.
    pub(super) fn member_lost_at(&self, member: Incarnation) -> Time {
        self.quorum.outside_since(member).unwrap_or_else(|| self.join_timeout_start(member))
    }

    /// Whether the host of `victim` has come back as another incarnation.
    pub(super) fn hears_other_incarnation(&self, victim: Incarnation) -> bool {
        self.last_accepted(victim.host).is_some_and(|last| {
            let sender = last.heartbeat.from;
            sender != victim
                && !self.electorate.is_dead(sender)
                && last.heartbeat.presence != MemberPresence::Left
        })
    }
}

// Starting fences.
impl Engine {
    fn start_automatic_fences(&mut self) {
        // Normally only the coordinator fences. Other members do so only if each site can reach just its own
        // power devices.
        if !self.is_coordinator(self.now) && !self.cluster.fencing.power_devices_site_local {
            self.lost_hosts.withheld_fence_victims.clear();
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
            return;
        }

        let mut victims = self.members_due_for_fencing();
        if victims.is_empty() {
            self.lost_hosts.withheld_fence_victims.clear();
            self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            return;
        }

        // SAFE-5: every order is recorded before it is sent, so nothing is fenced without a working journal.
        if let Some(error) = self.health.journal_error() {
            let message = format!(
                "automatic fencing has stopped, because the audit log cannot be written ({error}): check the disk of /var/lib/palisade"
            );
            self.alarms.raise(&mut self.actions, AlarmCode::FencingSuspended, message);
            return;
        }
        self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);

        if self.is_fencing_in_shadow_mode() {
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            let explanation = "fencing is in shadow mode, so unreachable hosts are not fenced";
            self.record_withheld_fences(victims, explanation, WithheldReason::ShadowMode);
            return;
        }
        if self.is_disarmed() {
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            let explanation = "an operator has disarmed fencing";
            self.record_withheld_fences(victims, explanation, WithheldReason::Disarmed);
            return;
        }

        // The hosts with the most workloads go first.
        victims.sort_by_key(|victim| {
            Reverse(self.heartbeat_of(*victim).map_or(0, |heartbeat| heartbeat.busy_workloads.len()))
        });
        victims.retain(|victim| !self.is_rechecking_power_off(victim.host));
        self.start_fences_of(victims);
        let budget_alarm = self.describe_spent_budget();
        self.alarms.set(&mut self.actions, AlarmCode::FenceBudgetSpent, budget_alarm);
    }

    /// Returns the lost members that this host has to fence, and is no longer waiting for.
    fn members_due_for_fencing(&mut self) -> Vec<Incarnation> {
        let mut victims: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|member| self.needs_fencing(*member) && self.is_responsible_for_fence(*member))
            .collect();
        victims.retain(|victim| !self.should_wait_for_return(*victim));
        victims
    }

    fn start_fences_of(&mut self, victims: Vec<Incarnation>) {
        for victim in victims {
            if let Some(wait_until) = self.reconnect_deadline(victim).max(self.other_site_grace_end(victim))
                && self.now < wait_until
                && !self.fences.running.contains_key(&victim)
            {
                self.wake_at(wait_until);
                continue;
            }

            let may_power_off = self.fence_delay_end(victim).is_none()
                && self.has_fence_budget(victim)
                && self.is_any_member_sure_to_stay_on();
            if let Some(fence) = self.fences.running.get(&victim) {
                // A read-only fence is replaced as soon as the victim may be powered off.
                let needs_replacing = may_power_off
                    && fence.start_mode == FenceStartMode::OnlyIfOff
                    && !fence.power_fence.has_proven();
                if !needs_replacing {
                    continue;
                }
                self.abandon_fence(victim);
            }
            if self.concurrent_fence_count() >= MAX_CONCURRENT_FENCES {
                break;
            }

            let start_mode =
                if may_power_off { FenceStartMode::ReadFirst } else { FenceStartMode::OnlyIfOff };
            let (reason_text, reason) = self.fence_reason(victim);
            self.start_fence(victim, FenceAuthority::Coordinator, start_mode, reason_text, reason);
        }
    }

    /// Counts the fences that have no proof yet. The fence of an isolated host keeps trying to power the host
    /// off, but must not hold up other fences.
    fn concurrent_fence_count(&self) -> usize {
        self.fences
            .running
            .iter()
            .filter(|(victim, fence)| {
                !fence.power_fence.has_proven()
                    && !self.electorate.is_isolated_under(**victim, self.config_digest)
            })
            .count()
    }

    /// Records, once per victim, the fence that would have been ordered and why it was not.
    fn record_withheld_fences(
        &mut self,
        victims: Vec<Incarnation>,
        explanation: &str,
        reason: WithheldReason,
    ) {
        self.lost_hosts.withheld_fence_victims.retain(|recorded| victims.contains(recorded));
        for victim in victims {
            let is_new = self.lost_hosts.withheld_fence_victims.insert(victim);
            if !is_new {
                continue;
            }
            let (reason_text, fence_reason) = self.fence_reason(victim);
            self.record(record::FenceDecided {
                victim: self.named_incarnation(victim),
                reason_text,
                reason: Some(fence_reason),
            });
            let action = format!("sending `off` to {}", self.describe_fence_devices(victim.host));
            self.record_withheld_step(
                victim.host,
                (action, WithheldStep::DeviceOrder),
                (explanation.to_owned(), reason),
            );
        }
    }

    fn describe_fence_devices(&self, host: HostId) -> String {
        let mut devices: Vec<(u8, &str)> =
            self.cluster.devices_of(host).map(|device| (device.level, device.name.as_str())).collect();
        devices.sort_unstable();
        let descriptions: Vec<String> =
            devices.iter().map(|(level, name)| format!("{name} (level {level})")).collect();
        descriptions.join(", ")
    }

    /// Records the decision to fence `victim`, and starts the fence. [`Self::drive_fences`] sends its orders.
    pub(in crate::engine) fn start_fence(
        &mut self,
        victim: Incarnation,
        authority: FenceAuthority,
        start_mode: FenceStartMode,
        reason_text: String,
        reason: FenceReason,
    ) {
        // An earlier fence of this incarnation may still be powering the host on again.
        self.abandon_fence(victim);

        // An order to an unreachable device could arrive just when the device and its host come back. So an
        // automatic fence waits until such a device has answered a reading.
        let must_wait_for_reading = authority == FenceAuthority::Coordinator
            && start_mode == FenceStartMode::ReadFirst
            && self.has_silent_fence_device(victim);
        let power_start_mode =
            if must_wait_for_reading { FenceStartMode::OnlyAfterReading } else { start_mode };
        let plan = FencePlan {
            follows_earlier_off: self.has_ordered_off(victim),
            ..self.fence_plan(victim.host, FenceEffect::Power, power_start_mode)
        };

        self.fences.power.clear_confirmed_off(victim.host);
        self.forget_read_ahead_result(victim.host);
        self.fences.recorded_readings.clear();
        if authority != FenceAuthority::Coordinator {
            self.note_manual_fence(victim);
        }
        self.record(record::FenceDecided {
            victim: self.named_incarnation(victim),
            reason_text,
            reason: Some(reason),
        });
        let fence = RunningFence {
            power_fence: Fence::new(victim, plan, self.now),
            isolation_fence: None,
            authority,
            start_mode,
            failed_power_level: None,
            last_failures: String::new(),
        };
        self.fences.running.insert(victim, fence);
    }

    /// Builds the plan for switching the devices of `host` that have the given `effect`. The devices are
    /// grouped into levels, which are tried in ascending order.
    pub(super) fn fence_plan(
        &self,
        host: HostId,
        effect: FenceEffect,
        mut start_mode: FenceStartMode,
    ) -> FencePlan {
        // A slow device would not finish the initial reading in time, so that reading would only delay the
        // fence.
        let all_read_quickly =
            self.reachable_fence_devices(host, effect).all(|(_, device)| device.kind.has_fast_read());
        if start_mode == FenceStartMode::ReadFirst && !all_read_quickly {
            start_mode = FenceStartMode::CutAtOnce;
        }

        // A reading from before the fence (see `read_power_ahead`) can serve as the first of the two required
        // `off` readings. A read-only fence uses it only if the two readings are so far apart that a single
        // glitch of the device cannot affect both.
        let outlasts_glitch = self.read_ahead_lead_time() >= MAX_FALSE_OFF_DURATION;
        let may_use_earlier_reading =
            start_mode != FenceStartMode::OnlyIfOff || (self.timing().fence_delay.0 > 0 && outlasts_glitch);

        let mut levels: BTreeMap<u8, FenceLevel> = BTreeMap::new();
        for (id, device) in self.reachable_fence_devices(host, effect) {
            let has_read_on = self.fences.path_tests.get(&id).is_some_and(|test| test.has_read_on);
            let mut planned_device = device.to_planned(id, has_read_on);
            planned_device.read_off_before_fence =
                may_use_earlier_reading && self.has_read_off_ahead(host, id);
            levels.entry(device.level).or_default().devices.push(planned_device);
        }

        FencePlan {
            effect,
            levels: levels.into_values().collect(),
            start_mode,
            after_off: match self.cluster.fencing.after_off {
                PowerAfterFence::On => AfterFence::SwitchBackOn,
                PowerAfterFence::Off => AfterFence::StayOff,
            },
            order_deadline: self.timing().order_deadline,
            follows_earlier_off: false,
        }
    }

    /// Returns the devices of `host` that have the given `effect`, and that this host can reach.
    pub(in crate::engine) fn reachable_fence_devices(
        &self,
        host: HostId,
        effect: FenceEffect,
    ) -> impl Iterator<Item = (DeviceId, &Device)> {
        self.fence_devices_with_ids().filter(move |(_, device)| {
            device.target_host == host
                && device.effect == effect
                && self.cluster.can_reach_device(self.me.host, device)
        })
    }
}

// Driving running fences.
impl Engine {
    /// Sends the orders that are due, and applies the outcomes, for all fences and for all restores, which
    /// undo fences.
    pub(super) fn drive_fences(&mut self) {
        let victims: Vec<Incarnation> = self.fences.running.keys().copied().collect();
        for victim in victims {
            self.drive_fence(victim);
        }
        self.drive_restores();
    }

    fn drive_fence(&mut self, victim: Incarnation) {
        // This check comes first, because the fence could otherwise power on a host that is in maintenance.
        if self.is_kept_out_for_maintenance(victim.host) && self.electorate.is_dead(victim) {
            self.abandon_fence(victim);
            return;
        }

        // An outcome can make further orders due, such as the power-on after the victim is proven off.
        self.begin_isolation_if_due(victim);
        let isolation_effect = self.isolation_effect(victim.host).unwrap_or(FenceEffect::Storage);
        while self.step_fence(victim, FenceEffect::Power) || self.step_fence(victim, isolation_effect) {
            self.begin_isolation_if_due(victim);
        }

        let Some(fence) = self.fences.running.get(&victim) else { return };
        // The fence of a non-member is not retried. No workload waits for it, and a late retry could power
        // the host off when the operator no longer expects that.
        let has_failed_for_good =
            fence.authority == FenceAuthority::OperatorForNonMember && fence.has_power_fence_failed();
        if fence.power_fence.is_done() || has_failed_for_good {
            self.abandon_fence(victim);
            return;
        }

        let power_wakeup = fence.power_fence.next_wakeup();
        let isolation_wakeup = fence.isolation_fence.as_ref().and_then(Fence::next_wakeup);
        for wakeup in [power_wakeup, isolation_wakeup].into_iter().flatten() {
            self.wake_at(wakeup);
        }
    }

    /// Handles the next order or outcome of the power fence or the isolation fence of `victim`. Returns
    /// whether there may be more to do.
    fn step_fence(&mut self, victim: Incarnation, effect: FenceEffect) -> bool {
        let now = self.now;
        let Some(fence) = self.fences.running.get_mut(&victim).and_then(|running| running.fence_mut(effect))
        else {
            return false;
        };
        if let Some(order) = fence.poll_order(now) {
            let is_power_off = order.command == DeviceCommand::Off && effect == FenceEffect::Power;
            if is_power_off && !self.is_quorate(now) {
                self.withdraw_power_order(victim, order.device);
                self.give_up_fence(victim);
                return false;
            }
            self.submit_device_order(OrderPurpose::Fence(victim), order);
            return true;
        }
        if let Some(outcome) = fence.poll_outcome() {
            self.apply_fence_outcome(victim, effect, outcome);
            return true;
        }
        false
    }

    fn withdraw_power_order(&mut self, victim: Incarnation, device: DeviceId) {
        if let Some(fence) = self.fences.running.get_mut(&victim) {
            fence.power_fence.withdraw(device, self.now);
        }
    }

    /// Whether a fence of `victim` is running and has not proven it off yet.
    pub(in crate::engine) fn is_fencing(&self, victim: Incarnation) -> bool {
        self.fences.running.get(&victim).is_some_and(|fence| !fence.power_fence.has_proven())
    }

    /// Whether a fence of `victim` has sent a power-off order, and is waiting for it to take effect.
    pub(in crate::engine) fn is_switching_off(&self, victim: Incarnation) -> bool {
        self.is_fencing(victim) && self.has_pending_power_off(victim)
    }

    /// Whether any incarnation of `host` has a fence, including one that is powering the host on again.
    pub(in crate::engine) fn has_running_fence(&self, host: HostId) -> bool {
        self.fences.running.keys().any(|victim| victim.host == host)
    }

    pub(super) fn has_read_only_fence(&self, victim: Incarnation) -> bool {
        self.fences.running.get(&victim).is_some_and(|fence| fence.start_mode == FenceStartMode::OnlyIfOff)
    }
}

// Ending fences.
impl Engine {
    /// Whether the conditions under which `authority` may fence `victim` still hold.
    pub(super) fn is_fence_wanted(&self, victim: Incarnation, authority: &FenceAuthority) -> bool {
        match authority {
            FenceAuthority::Coordinator => {
                self.is_responsible_for_fence(victim) && self.needs_fencing(victim) && !self.is_disarmed()
            }
            FenceAuthority::Operator => {
                self.is_quorate(self.now)
                    && !self.is_about_to_leave()
                    && self.electorate.is_living_voter(victim)
            }
            FenceAuthority::OperatorForNonMember => {
                self.is_quorate(self.now) && !self.is_about_to_leave() && self.is_out_of_cluster(victim.host)
            }
        }
    }

    /// Whether the fence of `victim` continues although quorum is lost. Once its power-off order has been
    /// sent, a fence only reads the device, which is harmless.
    fn is_verifying_without_quorum(&self, victim: Incarnation) -> bool {
        !self.is_quorate(self.now)
            && self.is_admitted()
            && !self.exit_state.has_begun()
            && self.has_pending_power_off(victim)
            && self.electorate.is_living_voter(victim)
            && !mutant::is_active(Mutant::AbandonSentFenceOnQuorumLoss)
    }

    fn give_up_unwanted_fences(&mut self) {
        let unwanted: Vec<Incarnation> = self
            .fences
            .running
            .iter()
            .filter(|(victim, fence)| {
                !fence.power_fence.has_proven()
                    && !self.is_fence_wanted(**victim, &fence.authority)
                    && !self.is_verifying_without_quorum(**victim)
            })
            .map(|(victim, _)| *victim)
            .collect();
        for victim in unwanted {
            self.give_up_fence(victim);
        }

        // SAFE-2: the quorum that authorized these orders is gone. If an order is still queued in the driver,
        // it must not be transmitted, even if quorum returns.
        let without_quorum: Vec<Incarnation> = self
            .fences
            .running
            .keys()
            .copied()
            .filter(|victim| self.is_verifying_without_quorum(*victim))
            .collect();
        for victim in without_quorum {
            for order in self.fences.in_flight.values_mut() {
                if order.purpose == OrderPurpose::Fence(victim) {
                    order.has_outlived_quorum = true;
                }
            }
        }
    }

    /// Abandons the fence of `victim`, and records why it was not completed.
    fn give_up_fence(&mut self, victim: Incarnation) {
        let authority = self.fences.running.get(&victim).map(|fence| fence.authority.clone());
        self.abandon_fence(victim);

        let is_automatic = authority == Some(FenceAuthority::Coordinator);
        let is_for_non_member = authority == Some(FenceAuthority::OperatorForNonMember);
        let (explanation, reason) = if is_for_non_member && !self.is_out_of_cluster(victim.host) {
            ("the host has joined again", WithheldReason::HostReturned)
        } else if !is_for_non_member && self.electorate.is_dead(victim) {
            ("the host is confirmed off", WithheldReason::AlreadyDead)
        } else if is_automatic && self.quorum.view().contains(&victim) {
            ("the host is reachable again", WithheldReason::HostReturned)
        } else if is_automatic && self.is_disarmed() {
            ("an operator has disarmed fencing", WithheldReason::Disarmed)
        } else if !self.is_quorate(self.now) {
            ("this host has lost quorum", WithheldReason::QuorumLost)
        } else {
            ("this host is no longer the coordinator", WithheldReason::NotCoordinator)
        };
        let action = format!("completing the fence of {}", self.host_name(victim.host));
        self.record_withheld_step(
            victim.host,
            (action, WithheldStep::Fence),
            (explanation.to_owned(), reason),
        );
    }

    /// Removes the fence of `victim`, whether or not it has finished, and cancels its outstanding orders.
    pub(super) fn abandon_fence(&mut self, victim: Incarnation) {
        self.note_manual_fence_end(victim);
        self.abandon_isolation(victim);
        let Some(fence) = self.fences.running.remove(&victim) else { return };

        // These alarms are outdated: the host is back or dead, or the next fence will report its own result.
        for code in [AlarmCode::FenceFailed, AlarmCode::IsolationFailed] {
            self.alarms.clear(&mut self.actions, (victim.host, code));
        }

        let may_have_cut_without_proof = fence.power_fence.may_have_cut() && !fence.power_fence.has_proven();
        let AbandonedFence { in_flight, settles_at, .. } = fence.power_fence.abandon(self.now);
        if may_have_cut_without_proof && fence.authority != FenceAuthority::OperatorForNonMember {
            self.spend_budget(victim);
        }
        self.note_unanswered_order(victim.host, FenceEffect::Power, settles_at);
        self.cancel_device_orders(OrderPurpose::Fence(victim), DeviceGroup::Power, &in_flight);
    }

    /// Abandons the fence of `victim` if it is read-only. Returns whether there was such a fence.
    pub(in crate::engine) fn abandon_read_only_fence(&mut self, victim: Incarnation) -> bool {
        let is_read_only = self.has_read_only_fence(victim);
        if is_read_only {
            self.abandon_fence(victim);
        }
        is_read_only
    }

    /// Drops all state that refers to devices. Device ids are indexes into the configuration, so they lose
    /// their meaning when it is reloaded.
    pub(in crate::engine) fn forget_devices(&mut self) {
        let victims: Vec<Incarnation> = self.fences.running.keys().copied().collect();
        for victim in victims {
            self.abandon_fence(victim);
        }
        let restores: Vec<(HostId, FenceEffect)> = self.fences.restores.keys().copied().collect();
        for (host, effect) in restores {
            self.drop_restore(host, effect);
        }

        self.fences.unfenced_incarnations.clear();
        // We lose track of our earlier orders here. So, like a new coordinator, we must wait until they can
        // no longer take effect before we end the isolation of any host.
        self.lost_hosts.coordinator_since = None;
        self.fences.orders_awaiting_journal.clear();
        self.fences.in_flight.clear();
        self.fences.path_tests.clear();
        self.recheck_firewalls();
        self.cold_start.forget_devices();
    }
}
