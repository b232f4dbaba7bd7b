//! Switches a host's power or its paths back on, and repeats that until the devices read `on`.
//!
//! Paths have to be open before a host is admitted. When power is due is decided in `power`.

use palisade_ladder::attempt::SETTLE_DEADLINE_FACTOR;
use palisade_ladder::{AbandonedFence, Fence, FenceEffect, FenceOutcome, FenceStartMode};
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, HostId, Incarnation, Time, mutant};

use super::power::stays_off_alarm_key;
use super::{MAX_RESTORE_RETRY_DELAY, OrderPurpose, PendingRestore};
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::record::AlarmCode;
use palisade_config::FencingMode;

impl Engine {
    pub(super) fn begin_restore(&mut self, host: HostId, effect: FenceEffect, whom: Incarnation) {
        let key = (host, effect);
        if effect == FenceEffect::Power && !self.cluster.can_reach_power_devices(self.me.host, host) {
            return;
        }
        if effect != FenceEffect::Power && self.is_self_unfencing(host) {
            // Its next life does, before it is taken in.
            self.fences.hosts_with_closed_paths.remove(&host);
            return;
        }
        // One that is under way began after every earlier life was dead: it serves this one as well.
        if let Some(restore) = self.fences.restores.get_mut(&key) {
            restore.incarnation = whom;
            return;
        }
        let again_at = match effect {
            FenceEffect::Power => self.now,
            FenceEffect::Storage | FenceEffect::Network => self.settled_before_us(host, effect),
        };
        self.fences.restores.insert(key, PendingRestore::new(whom, again_at));
    }

    /// Ends the restoration. The power stays owed to the host, and unanswered orders are awaited before anything relies on the result.
    pub(super) fn drop_restore(&mut self, host: HostId, effect: FenceEffect) {
        let Some(PendingRestore { running_attempt: fence, incarnation: whom, .. }) =
            self.fences.restores.remove(&(host, effect))
        else {
            return;
        };
        let mut settled_at = self.now;
        if let Some(fence) = fence {
            let AbandonedFence { in_flight, settles_at: at, .. } = fence.abandon(self.now);
            settled_at = settled_at.max(at);
            self.cancel_device_orders(
                OrderPurpose::Restore(host, effect),
                effect == FenceEffect::Power,
                &in_flight,
            );
        }
        self.note_unanswered_order(host, effect, settled_at);
        self.alarms.clear(&mut self.actions, restore_alarm(host, effect));
        match effect {
            FenceEffect::Power => {}
            FenceEffect::Storage | FenceEffect::Network
                if self.electorate.is_dead(whom) || self.heartbeat_of(whom).is_none() =>
            {
                self.fences.hosts_with_closed_paths.insert(host);
            }
            FenceEffect::Storage | FenceEffect::Network => {}
        }
    }

    pub(super) fn note_unanswered_order(&mut self, host: HostId, effect: FenceEffect, settled_at: Time) {
        let until = self.fences.unanswered_orders_until.entry((host, effect)).or_insert(settled_at);
        *until = (*until).max(settled_at);
    }

    /// Paths that this host closed are opened once their life is dead, also when this host could not at that time.
    pub(super) fn open_closed_paths(&mut self) {
        let now = self.now;
        self.fences.unanswered_orders_until.retain(|_, until| now < *until);
        let closed: Vec<HostId> = self.fences.hosts_with_closed_paths.iter().copied().collect();
        for host in closed {
            let Some(effect) = self.isolation_effect(host) else { continue };
            if self.may_restore(host, effect) && !self.fences.restores.contains_key(&(host, effect)) {
                self.begin_restore(host, effect, Incarnation::new(host, [0; 8]));
            }
        }
    }

    /// SAFE-2, and PROTOCOL "Isolation": "It is never opened again for that incarnation": not while a life of that host may be
    /// counted as cut.
    pub(super) fn may_restore(&self, host: HostId, effect: FenceEffect) -> bool {
        match effect {
            FenceEffect::Power => self.may_power_on(host),
            FenceEffect::Storage | FenceEffect::Network if self.is_self_unfencing(host) => {
                host == self.me.host && self.may_unfence_self()
            }
            FenceEffect::Storage | FenceEffect::Network => {
                self.is_coordinator(self.now)
                    && self.cluster.fencing.mode == FencingMode::Enforce
                    && (self.electorate.incarnations_of(host).all(|who| self.electorate.is_dead(who))
                        || mutant::is_active(Mutant::CutOpenedAgain))
            }
        }
    }

    pub(super) fn drive_restores(&mut self) {
        let under_way: Vec<(HostId, FenceEffect)> = self.fences.restores.keys().copied().collect();
        for (host, effect) in under_way {
            if !self.may_restore(host, effect) {
                self.drop_restore(host, effect);
                continue;
            }
            self.begin_again(host, effect);
            while self.drive_restore(host, effect) {}
            self.end_restore(host, effect);
        }
        let opened: Vec<Incarnation> =
            self.fences.unfenced_incarnations.iter().copied().filter(|who| *who != self.me).collect();
        for who in opened.into_iter().filter(|who| self.heartbeat_of(*who).is_none()).collect::<Vec<_>>() {
            self.fences.unfenced_incarnations.remove(&who);
        }
    }

    fn begin_again(&mut self, host: HostId, effect: FenceEffect) {
        let (now, key) = (self.now, (host, effect));
        let Some(restore) =
            self.fences.restores.get(&key).filter(|restore| restore.running_attempt.is_none())
        else {
            return;
        };
        // An order to close a path or to switch off may still be on its way, so a reading now would be too early.
        let settled_at = self.fences.unanswered_orders_until.get(&key).copied().unwrap_or(Time(0));
        let (whom, again_at) = (restore.incarnation, restore.retry_at.max(settled_at));
        if now < again_at {
            return self.wake_at(again_at);
        }
        let fence = Fence::for_restore(whom, self.fence_plan(host, effect, FenceStartMode::ReadFirst), now);
        if let Some(restore) = self.fences.restores.get_mut(&key) {
            (restore.running_attempt, restore.last_error) = (Some(fence), None);
        }
    }

    fn drive_restore(&mut self, host: HostId, effect: FenceEffect) -> bool {
        let (now, key) = (self.now, (host, effect));
        let Some(fence) =
            self.fences.restores.get_mut(&key).and_then(|restore| restore.running_attempt.as_mut())
        else {
            return false;
        };
        if let Some(order) = fence.poll_order(now) {
            self.record_order_intent(OrderPurpose::Restore(host, effect), order);
            return true;
        }
        let Some(outcome) = fence.poll_outcome() else { return false };
        if let FenceOutcome::AccessNotRestored { device, failure: setback } = outcome {
            let failed = format!("{}: {setback}", self.device_name(device));
            if let Some(restore) = self.fences.restores.get_mut(&key) {
                restore.last_error = Some(failed);
            }
        }
        true
    }

    fn end_restore(&mut self, host: HostId, effect: FenceEffect) {
        let (now, key) = (self.now, (host, effect));
        let alarm = restore_alarm(host, effect);
        let Some(restore) = self.fences.restores.get_mut(&key) else { return };
        let Some(fence) = &restore.running_attempt else { return };
        if !fence.is_done() {
            if let Some(at) = fence.next_wakeup() {
                self.wake_at(at);
            }
            return;
        }
        let settled_at = fence.settles_at();
        if let Some(failed) = restore.last_error.clone() {
            restore.running_attempt = None;
            restore.retry_at = now.after(restore.retry_delay);
            restore.retry_delay =
                Duration(restore.retry_delay.0.saturating_mul(2).min(MAX_RESTORE_RETRY_DELAY.0));
            let again_at = restore.retry_at;
            self.wake_at(again_at);
            self.note_unanswered_order(host, effect, settled_at);
            self.note_restore_end(host, effect, false);
            if effect == FenceEffect::Power && self.is_owed_power_on_in_doubt(host) {
                return;
            }
            let name = self.host_name(host);
            let what = match effect {
                FenceEffect::Power => {
                    format!("{name} cannot be powered on again ({failed}): power it on by hand")
                }
                FenceEffect::Storage | FenceEffect::Network => {
                    format!(
                        "{name} cannot rejoin the cluster, because its isolation cannot be ended ({failed}): repair the fence device"
                    )
                }
            };
            return self.alarms.raise(&mut self.actions, alarm, what);
        }
        // "no open of unknown outcome may be outstanding then"
        let earlier = self.fences.unanswered_orders_until.get(&key).copied().unwrap_or(Time(0));
        let settled_at = settled_at.max(earlier);
        if now < settled_at {
            return self.wake_at(settled_at);
        }
        if effect != FenceEffect::Power {
            let whom = restore.incarnation;
            self.fences.unfenced_incarnations.insert(whom);
            self.has_unsent_changes |= whom == self.me;
            self.fences.hosts_with_closed_paths.remove(&host);
        }
        self.fences.restores.remove(&key);
        self.alarms.clear(&mut self.actions, alarm);
        if effect == FenceEffect::Power {
            self.note_powered_on(host);
            self.alarms.clear(&mut self.actions, stays_off_alarm_key(host));
        }
    }

    /// PROTOCOL, "Isolation": "x's path is opened (unfence) once [...] and has completed before x says admitted". Here by the
    /// coordinator, before it takes x in, where the devices are not x's own (see [`Engine::unfence_self`]). What a coordinator
    /// before it sent has settled by then.
    pub(in crate::engine) fn ensure_paths_open(&mut self, x: Incarnation) -> bool {
        let Some(effect) = self.isolation_effect(x.host) else { return true };
        let shadow = self.cluster.fencing.mode == FencingMode::Shadow;
        if shadow || self.is_self_unfencing(x.host) || self.fences.unfenced_incarnations.contains(&x) {
            return true;
        }
        self.begin_restore(x.host, effect, x);
        self.drive_restores();
        false
    }

    /// From when on nothing that a coordinator before this one sent to those devices can execute any more. What hosts do about their
    /// own firewalls they say themselves, until it is done.
    fn settled_before_us(&self, host: HostId, effect: FenceEffect) -> Time {
        let began = self.lost_hosts.coordinator_since.max(self.quorum.held_since()).unwrap_or(self.now);
        let sent =
            self.reachable_fence_devices(host, effect).filter(|(_, device)| !device.kind.is_peer_firewall());
        let Some(longest) = sent.map(|(_, device)| device.answer_timeout).max() else { return self.now };
        let settles = longest.times(SETTLE_DEADLINE_FACTOR + 1);
        began.after(self.timing().rejoin_hold.max(settles))
    }
}

fn restore_alarm(host: HostId, effect: FenceEffect) -> AlarmKey {
    let what = match effect {
        FenceEffect::Power => AlarmCode::PowerNotRestored,
        FenceEffect::Storage => AlarmCode::StorageNotRestored,
        FenceEffect::Network => AlarmCode::NetworkNotRestored,
    };
    (host, what).into()
}
