//! Undoes a fence: powers a host on again, or opens its *paths* to shared storage or the network.
//!
//! A *restore* switches the host's devices on, and is retried with a growing delay until they read `on`. A
//! device may still execute an order that it never answered, so a restore neither starts nor counts as
//! finished until such orders have *settled*, which means that their time has run out.
//!
//! A host's paths have to be open before it is admitted to the cluster. The `power` module decides when a
//! host is powered on. An *incarnation* is one membership of a host, until it reboots or leaves.

use palisade_config::FencingMode;
use palisade_ladder::attempt::SETTLE_DEADLINE_FACTOR;
use palisade_ladder::{AbandonedFence, Fence, FenceEffect, FenceOutcome, FenceStartMode};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::{Duration, HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::power::stays_off_alarm_key;
use super::{OrderPurpose, placeholder_incarnation};
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::record::AlarmCode;
use crate::status::ManualFenceState;

/// The delay before a failed attempt is retried. The delay doubles with each failure, up to
/// [`MAX_RETRY_DELAY`].
const INITIAL_RETRY_DELAY: Duration = Duration::secs(5);
const MAX_RETRY_DELAY: Duration = Duration::secs(60);

/// A restore that has not succeeded yet.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PendingRestore {
    /// The incarnation that the restore is for. This is a placeholder if the host's next incarnation is not
    /// known yet, as in a power-on.
    pub(super) incarnation: Incarnation,
    /// `None` while the restore waits for its next attempt.
    pub(super) running_attempt: Option<Fence>,
    retry_at: Time,
    retry_delay: Duration,
    /// The last device error of the current or most recent attempt.
    pub(super) last_error: Option<String>,
}

impl PendingRestore {
    pub(super) fn new(incarnation: Incarnation, first_attempt_at: Time) -> Self {
        Self {
            incarnation,
            running_attempt: None,
            retry_at: first_attempt_at,
            retry_delay: INITIAL_RETRY_DELAY,
            last_error: None,
        }
    }

    /// Ends the running attempt, and returns the time of the next one.
    fn schedule_retry(&mut self, now: Time) -> Time {
        self.running_attempt = None;
        self.retry_at = now.after(self.retry_delay);
        self.retry_delay = Duration(self.retry_delay.0.saturating_mul(2)).min(MAX_RETRY_DELAY);
        self.retry_at
    }
}

impl Engine {
    /// Schedules a restore of the devices of `host` that have the given `effect`.
    pub(super) fn begin_restore(&mut self, host: HostId, effect: FenceEffect, incarnation: Incarnation) {
        if effect == FenceEffect::Power && !self.cluster.can_reach_power_devices(self.me.host, host) {
            return;
        }
        if effect != FenceEffect::Power && self.is_self_unfencing(host) {
            // The host opens its own paths when it rejoins.
            self.fences.hosts_with_closed_paths.remove(&host);
            return;
        }
        // An existing restore can be reused for this incarnation. That restore began after all earlier
        // incarnations had died, so no fence against them can switch the devices off again.
        if let Some(restore) = self.fences.restores.get_mut(&(host, effect)) {
            restore.incarnation = incarnation;
            return;
        }

        let first_attempt_at = match effect {
            FenceEffect::Power => self.now,
            FenceEffect::Storage | FenceEffect::Network => {
                self.previous_coordinator_orders_settle_at(host, effect)
            }
        };
        self.fences.restores.insert((host, effect), PendingRestore::new(incarnation, first_attempt_at));
    }

    /// Cancels a restore and its outstanding orders. If the host still has to be powered on, or its paths are
    /// still closed, a new restore is started later.
    pub(super) fn drop_restore(&mut self, host: HostId, effect: FenceEffect) {
        let Some(restore) = self.fences.restores.remove(&(host, effect)) else { return };

        let mut all_settled_at = self.now;
        if let Some(attempt) = restore.running_attempt {
            let AbandonedFence { in_flight, settles_at, .. } = attempt.abandon(self.now);
            all_settled_at = all_settled_at.max(settles_at);
            self.cancel_device_orders(OrderPurpose::Restore(host, effect), effect.into(), &in_flight);
        }
        self.note_unanswered_order(host, effect, all_settled_at);
        self.alarms.clear(&mut self.actions, restore_alarm_key(host, effect));

        // If the incarnation is still trying to join, `ensure_paths_open` will start a new restore. If it is
        // gone, remember that the paths are closed, so that `open_closed_paths` starts one instead.
        let is_gone =
            self.electorate.is_dead(restore.incarnation) || self.heartbeat_of(restore.incarnation).is_none();
        if effect != FenceEffect::Power && is_gone {
            self.fences.hosts_with_closed_paths.insert(host);
        }
    }

    /// Notes that an order to the devices of `host` that have the given `effect` may still take effect until
    /// `settles_at`.
    pub(super) fn note_unanswered_order(&mut self, host: HostId, effect: FenceEffect, settles_at: Time) {
        let until = self.fences.unanswered_orders_until.entry((host, effect)).or_insert(settles_at);
        *until = (*until).max(settles_at);
    }

    /// Returns the time at which our unanswered orders to the devices of `host` that have the given `effect`
    /// will have settled.
    pub(super) fn unanswered_orders_settle_at(&self, host: HostId, effect: FenceEffect) -> Time {
        self.fences.unanswered_orders_until.get(&(host, effect)).copied().unwrap_or_default()
    }

    /// Opens the paths that this host has closed, as soon as that is allowed.
    pub(super) fn open_closed_paths(&mut self) {
        self.fences.unanswered_orders_until.retain(|_, until| self.now < *until);
        let hosts: Vec<HostId> = self.fences.hosts_with_closed_paths.iter().copied().collect();
        for host in hosts {
            let Some(effect) = self.isolation_effect(host) else { continue };
            if self.may_restore(host, effect) && !self.fences.restores.contains_key(&(host, effect)) {
                self.begin_restore(host, effect, placeholder_incarnation(host));
            }
        }
    }

    /// Whether this host may switch on the devices of `host` that have the given `effect` (rule SAFE-2 in
    /// `agent/ARCHITECTURE.md`).
    ///
    /// Paths stay closed while `host` has a living incarnation, because other hosts may be relying on its
    /// isolation. Only the *coordinator*, the host in charge of fencing, opens the paths of another host.
    pub(super) fn may_restore(&self, host: HostId, effect: FenceEffect) -> bool {
        match effect {
            FenceEffect::Power => self.may_power_on(host),
            FenceEffect::Storage | FenceEffect::Network if self.is_self_unfencing(host) => {
                host == self.me.host && self.may_unfence_self()
            }
            FenceEffect::Storage | FenceEffect::Network => {
                let are_all_dead =
                    self.electorate.incarnations_of(host).all(|member| self.electorate.is_dead(member));
                self.is_coordinator(self.now)
                    && self.cluster.fencing.mode == FencingMode::Enforce
                    && (are_all_dead || mutant::is_active(Mutant::RestoreAccessOfIsolatedIncarnation))
            }
        }
    }

    pub(super) fn drive_restores(&mut self) {
        let restores: Vec<(HostId, FenceEffect)> = self.fences.restores.keys().copied().collect();
        for (host, effect) in restores {
            if !self.may_restore(host, effect) {
                self.drop_restore(host, effect);
                continue;
            }
            self.start_restore_attempt_if_due(host, effect);
            while self.step_restore_attempt(host, effect) {}
            self.finish_restore_attempt_if_done(host, effect);
        }

        // Forget the opened paths of incarnations that are gone.
        let mut unfenced = std::mem::take(&mut self.fences.unfenced_incarnations);
        unfenced.retain(|incarnation| *incarnation == self.me || self.heartbeat_of(*incarnation).is_some());
        self.fences.unfenced_incarnations = unfenced;
    }

    fn start_restore_attempt_if_due(&mut self, host: HostId, effect: FenceEffect) {
        let Some(restore) = self.fences.restores.get(&(host, effect)) else { return };
        if restore.running_attempt.is_some() {
            return;
        }
        // A reading of `on` would mean nothing while an earlier order can still switch the device off.
        let due_at = restore.retry_at.max(self.unanswered_orders_settle_at(host, effect));
        if self.now < due_at {
            self.wake_at(due_at);
            return;
        }

        let plan = self.fence_plan(host, effect, FenceStartMode::ReadFirst);
        if let Some(restore) = self.fences.restores.get_mut(&(host, effect)) {
            restore.running_attempt = Some(Fence::for_restore(restore.incarnation, plan, self.now));
            restore.last_error = None;
        }
    }

    /// Handles the next order or outcome of the running attempt. Returns whether there may be more to do.
    fn step_restore_attempt(&mut self, host: HostId, effect: FenceEffect) -> bool {
        let Some(restore) = self.fences.restores.get_mut(&(host, effect)) else { return false };
        let Some(attempt) = &mut restore.running_attempt else { return false };
        if let Some(order) = attempt.poll_order(self.now) {
            self.submit_device_order(OrderPurpose::Restore(host, effect), order);
            return true;
        }

        let Some(outcome) = attempt.poll_outcome() else { return false };
        if let FenceOutcome::AccessNotRestored { device, failure } = outcome {
            let error = format!("{}: {failure}", self.device_name(device));
            if let Some(restore) = self.fences.restores.get_mut(&(host, effect)) {
                restore.last_error = Some(error);
            }
        }
        true
    }

    fn finish_restore_attempt_if_done(&mut self, host: HostId, effect: FenceEffect) {
        let Some(restore) = self.fences.restores.get_mut(&(host, effect)) else { return };
        let Some(attempt) = &restore.running_attempt else { return };
        if !attempt.is_done() {
            if let Some(wakeup) = attempt.next_wakeup() {
                self.wake_at(wakeup);
            }
            return;
        }

        let attempt_settles_at = attempt.settles_at();
        if let Some(error) = restore.last_error.clone() {
            let retry_at = restore.schedule_retry(self.now);
            self.wake_at(retry_at);
            self.note_unanswered_order(host, effect, attempt_settles_at);
            self.report_failed_restore(host, effect, &error);
            return;
        }

        // Wait until all unanswered orders have settled. Otherwise, a device could execute an `on` order
        // late, and so undo the host's next fence.
        let incarnation = restore.incarnation;
        let settles_at = attempt_settles_at.max(self.unanswered_orders_settle_at(host, effect));
        if self.now < settles_at {
            self.wake_at(settles_at);
            return;
        }
        self.complete_restore(host, effect, incarnation);
    }

    fn report_failed_restore(&mut self, host: HostId, effect: FenceEffect, error: &str) {
        if effect == FenceEffect::Power {
            self.note_unfence_result(host, ManualFenceState::PowerOnFailed);
            // If the host may never have received our power-off order, it may not need the power-on, so raise
            // no alarm yet. The `power` module raises one if the attempts keep failing.
            if self.may_have_missed_power_off(host) {
                return;
            }
        }
        let name = self.host_name(host);
        let message = match effect {
            FenceEffect::Power => format!("{name} cannot be powered on again ({error}): power it on by hand"),
            FenceEffect::Storage | FenceEffect::Network => format!(
                "{name} cannot rejoin the cluster, because its isolation cannot be ended ({error}): repair the fence device"
            ),
        };
        self.alarms.raise(&mut self.actions, restore_alarm_key(host, effect), message);
    }

    fn complete_restore(&mut self, host: HostId, effect: FenceEffect, incarnation: Incarnation) {
        self.fences.restores.remove(&(host, effect));
        self.alarms.clear(&mut self.actions, restore_alarm_key(host, effect));
        match effect {
            FenceEffect::Power => {
                self.note_powered_on(host);
                self.alarms.clear(&mut self.actions, stays_off_alarm_key(host));
            }
            FenceEffect::Storage | FenceEffect::Network => {
                self.fences.unfenced_incarnations.insert(incarnation);
                self.fences.hosts_with_closed_paths.remove(&host);
                self.has_unsent_changes |= incarnation == self.me;
            }
        }
    }

    /// Starts opening the paths of the joining host `candidate` if they may still be closed. Returns `true`
    /// if its admission does not have to wait for that.
    ///
    /// Some hosts open their own paths, with [`Engine::unfence_self`]. For such a host, this always returns
    /// `true`.
    pub(in crate::engine) fn ensure_paths_open(&mut self, candidate: Incarnation) -> bool {
        let Some(effect) = self.isolation_effect(candidate.host) else { return true };
        if self.is_fencing_in_shadow_mode()
            || self.is_self_unfencing(candidate.host)
            || self.fences.unfenced_incarnations.contains(&candidate)
        {
            return true;
        }
        self.begin_restore(candidate.host, effect, candidate);
        self.drive_restores();
        false
    }

    /// Returns the time after which no order that a previous coordinator sent to the devices of `host` can
    /// take effect.
    ///
    /// Isolation by the other hosts' firewalls needs no such wait, because each of those hosts reports its
    /// blocking rules in its heartbeats until it has removed them.
    fn previous_coordinator_orders_settle_at(&self, host: HostId, effect: FenceEffect) -> Time {
        let longest_timeout = self
            .reachable_fence_devices(host, effect)
            .filter(|(_, device)| !device.kind.is_peer_firewall())
            .map(|(_, device)| device.answer_timeout)
            .max();
        let Some(longest_timeout) = longest_timeout else { return self.now };
        let in_charge_since =
            self.lost_hosts.coordinator_since.max(self.quorum.held_since()).unwrap_or(self.now);
        in_charge_since.after(self.timing().rejoin_hold.max(order_lifetime(longest_timeout)))
    }
}

/// Returns how long after it was sent an order may still take effect: the time for the answer, plus the time
/// that an unanswered order needs to settle.
pub(super) fn order_lifetime(answer_timeout: Duration) -> Duration {
    answer_timeout.times(SETTLE_DEADLINE_FACTOR + 1)
}

fn restore_alarm_key(host: HostId, effect: FenceEffect) -> AlarmKey {
    let code = match effect {
        FenceEffect::Power => AlarmCode::PowerNotRestored,
        FenceEffect::Storage => AlarmCode::StorageNotRestored,
        FenceEffect::Network => AlarmCode::NetworkNotRestored,
    };
    (host, code).into()
}
