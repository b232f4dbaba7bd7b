//! Giving back: power that a fence cut in vain, and paths that are to be open before a host is taken in.

use palisade_ladder::attempt::SETTLE_DEADLINES;
use palisade_ladder::{Abandoned, Effect, Fence, Opening, Outcome};
use palisade_proto::message::Presence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{Duration, HostId, Incarnation, Time, mutant};

use super::power_failure::WITH_THE_MAINS;
use super::{Purpose, RESTORE_REST_MAX, Restore};
use crate::admin::bit;
use crate::config::{AfterOff, FencingMode};
use crate::engine::Engine;
use crate::engine::alarms::Key;
use crate::record::AlarmCode;

/// A host that was fenced should have booted by then. Servers with much memory need up to ten minutes.
pub(super) const BACK_WITHIN: Duration = Duration::secs(15 * 60);

impl Engine {
    /// Says that a host stays as it was found, and the way out; as words for the record.
    pub(super) fn leave_off(&mut self, host: HostId) -> String {
        let name = self.name(host).to_owned();
        let why = "the host was already off before the fence, and a technician may be working on it";
        let way_out = format!("to power the host on, run `palisade unfence {name}`");
        let what = format!(
            "{name} stays off, because it was already off before the fence, and a technician may be working on it. To power it on, run `palisade unfence \
             {name}`"
        );
        self.alarms.raise_for(&mut self.actions, power_alarm(host), what);
        format!("{why}; {way_out}")
    }

    /// An operator lets a host return: it gets its power back, and is taken in when it speaks.
    pub(in crate::engine) fn let_return(&mut self, host: HostId) {
        self.lost.pardoned.insert(host);
        self.lost.counts_from.insert(host, self.now);
        self.lost.quarantined.remove(&host);
        self.fences.offs.confirmed.remove(&host);
        if let Some(settled_at) = self.lost.power_owed.remove(&host).filter(|at| *at != WITH_THE_MAINS) {
            self.note_unsettled(host, Effect::Power, settled_at);
        }
        self.power_on(host);
        if let Some(effect) = self.isolation_of(host) {
            self.begin_restore(host, effect, Incarnation::new(host, [0; 8]));
        }
    }

    /// A life of that host is counted: it is up, whatever was owed to it.
    pub(in crate::engine) fn is_up(&mut self, host: HostId) {
        self.lost.pardoned.remove(&host);
        self.lost.quarantined.remove(&host);
        self.note_has_power(host);
        self.lost.powered.remove(&host);
        self.lost.expected_back.remove(&host);
        self.alarms.clear(&mut self.actions, power_alarm(host));
        self.alarms.clear(&mut self.actions, (host, AlarmCode::HostNotBack));
    }

    /// A host that has its power back and does not return is an alarm of the coordinator. Every host counts the time, so that the next
    /// coordinator need not begin anew.
    pub(super) fn tell_who_is_not_back(&mut self) {
        let there = self.electorate.living().fold(bit(self.me.host), |there, who| there | bit(who.host));
        let cluster = std::sync::Arc::clone(&self.cluster);
        let missing = cluster.hosts.iter().filter(|host| there & bit(host.id) == 0);
        for (host, name) in missing.map(|host| (host.id, &host.name)) {
            let alarm = (host, AlarmCode::HostNotBack);
            if !self.is_expected_back(host) {
                self.lost.expected_back.remove(&host);
                self.alarms.clear(&mut self.actions, alarm);
                continue;
            }
            let due = self.lost.expected_back.entry(host).or_insert(self.now).after(BACK_WITHIN);
            if self.now < due {
                self.wake_at(due);
            } else if self.is_coordinator(self.now) {
                let speaks =
                    self.accepted(host).is_some_and(|last| self.hears(last.heartbeat.from).is_some());
                let minutes = BACK_WITHIN.0 / 60_000;
                let what = match speaks {
                    true => format!(
                        "{name} was fenced and runs again, but has not rejoined the cluster within {minutes} min. Run `palisade status` on {name}"
                    ),
                    false => format!(
                        "{name} was fenced and has not returned within {minutes} min. Check its power and its console"
                    ),
                };
                self.alarms.raise_for(&mut self.actions, alarm, what);
            } else if self.leaves_alarms_to_another() {
                self.alarms.clear(&mut self.actions, alarm);
            }
        }
    }

    /// Whether a host that is not a member has its power, by a reading or by the last fence.
    pub(in crate::engine) fn is_rebooting(&self, host: HostId) -> bool {
        self.lost.powered.contains(&host)
            || self.lost.expected_back.get(&host).is_some_and(|since| self.now < since.after(BACK_WITHIN))
    }

    /// Whether a fence ended the last life of that host, and nothing that is known keeps the next one from beginning. What does is an
    /// alarm of its own, or what an operator wants.
    fn is_expected_back(&self, host: HostId) -> bool {
        let last = self.electorate.deaths().iter().rfind(|death| death.who.host == host);
        let is_wanted = self.cluster.fencing.after_off == AfterOff::On || self.lost.pardoned.contains(&host);
        last.is_some_and(|death| death.fenced)
            && is_wanted
            && !self.has_left(host)
            && !self.keeps_out(host)
            && !self.is_quarantined(host)
            && !self.lost.power_owed.contains_key(&host)
            && !self.fences.restores.contains_key(&(host, Effect::Power))
            && !self.fences.running.keys().any(|who| who.host == host)
            && !self.alarms.stands(power_alarm(host))
    }

    fn is_to_be_fenced(&self, host: HostId) -> bool {
        let outside = self.electorate.living().filter(|who| !self.quorum.view().contains(who));
        outside.chain(self.fences.running.keys().copied()).any(|who| who.host == host)
    }

    /// Whether the host has left by its own will, and not for an order to power it off.
    pub(in crate::engine) fn has_left(&self, host: HostId) -> bool {
        let said = self.accepted(host).map(|last| &last.heartbeat);
        said.is_some_and(|said| said.presence == Presence::Left && !said.offs.expects(host))
    }

    pub(super) fn begin_restore(&mut self, host: HostId, effect: Effect, whom: Incarnation) {
        let key = (host, effect);
        if effect == Effect::Power && !self.cluster.reaches_power(self.me.host, host) {
            return;
        }
        if effect != Effect::Power && self.opens_itself(host) {
            // Its next life does, before it is taken in.
            self.fences.closed.remove(&host);
            return;
        }
        // One that is under way began after every earlier life was dead: it serves this one as well.
        if let Some(restore) = self.fences.restores.get_mut(&key) {
            restore.whom = whom;
            return;
        }
        let again_at = match effect {
            Effect::Power => self.now,
            Effect::Storage | Effect::Network => self.settled_before_us(host, effect),
        };
        self.fences.restores.insert(key, Restore::new(whom, again_at));
    }

    /// Ends the restoration. The power stays owed to the host, and unanswered orders are awaited before anything relies on the result.
    pub(super) fn drop_restore(&mut self, host: HostId, effect: Effect) {
        let Some(Restore { fence, whom, .. }) = self.fences.restores.remove(&(host, effect)) else { return };
        let mut settled_at = self.now;
        if let Some(fence) = fence {
            let Abandoned { in_flight, settled_at: at, .. } = fence.abandon(self.now);
            settled_at = settled_at.max(at);
            self.cancel(Purpose::Restore(host, effect), effect == Effect::Power, &in_flight);
        }
        self.note_unsettled(host, effect, settled_at);
        self.alarms.clear(&mut self.actions, restore_alarm(host, effect));
        match effect {
            Effect::Power => {
                self.lost.owe_power(host, settled_at);
            }
            Effect::Storage | Effect::Network
                if self.electorate.is_dead(whom) || self.heartbeat_of(whom).is_none() =>
            {
                self.fences.closed.insert(host);
            }
            Effect::Storage | Effect::Network => {}
        }
    }

    pub(super) fn note_unsettled(&mut self, host: HostId, effect: Effect, settled_at: Time) {
        let until = self.fences.unsettled.entry((host, effect)).or_insert(settled_at);
        *until = (*until).max(settled_at);
    }

    /// Paths that this host closed are opened once their life is dead, also when this host could not at that time.
    pub(super) fn open_closed_paths(&mut self) {
        let now = self.now;
        self.fences.unsettled.retain(|_, until| now < *until);
        let closed: Vec<HostId> = self.fences.closed.iter().copied().collect();
        for host in closed {
            let Some(effect) = self.isolation_of(host) else { continue };
            if self.may_restore(host, effect) && !self.fences.restores.contains_key(&(host, effect)) {
                self.begin_restore(host, effect, Incarnation::new(host, [0; 8]));
            }
        }
    }

    /// SAFE-2, and PROTOCOL "Isolation": "It is never opened again for that incarnation": not while a life of that host may be
    /// counted as cut.
    pub(super) fn may_restore(&self, host: HostId, effect: Effect) -> bool {
        match effect {
            Effect::Power => {
                let is_fenced = self.fences.running.keys().any(|who| who.host == host);
                ((self.is_quorate(self.now) && !self.is_to_be_fenced(host))
                    || (self.pays_without_quorum(host) && !is_fenced))
                    && self.cluster.fencing.mode == FencingMode::Enforce
                    && !self.stays_away(host)
                    && !self.keeps_out(host)
                    && !self.quorum.view().iter().any(|who| who.host == host)
            }
            Effect::Storage | Effect::Network if self.opens_itself(host) => {
                host == self.me.host && self.may_open_own_paths()
            }
            Effect::Storage | Effect::Network => {
                self.is_coordinator(self.now)
                    && self.cluster.fencing.mode == FencingMode::Enforce
                    && (self.electorate.of_host(host).all(|who| self.electorate.is_dead(who))
                        || mutant::on(Mutant::CutOpenedAgain))
            }
        }
    }

    pub(super) fn drive_restores(&mut self) {
        let under_way: Vec<(HostId, Effect)> = self.fences.restores.keys().copied().collect();
        for (host, effect) in under_way {
            if !self.may_restore(host, effect) {
                let stays_away = self.stays_away(host);
                self.drop_restore(host, effect);
                if stays_away && effect == Effect::Power {
                    self.lost.power_owed.remove(&host);
                }
                continue;
            }
            self.begin_again(host, effect);
            while self.drive_restore(host, effect) {}
            self.end_restore(host, effect);
        }
        let opened: Vec<Incarnation> =
            self.fences.opened.iter().copied().filter(|who| *who != self.me).collect();
        for who in opened.into_iter().filter(|who| self.heartbeat_of(*who).is_none()).collect::<Vec<_>>() {
            self.fences.opened.remove(&who);
        }
    }

    fn begin_again(&mut self, host: HostId, effect: Effect) {
        let (now, key) = (self.now, (host, effect));
        let Some(restore) = self.fences.restores.get(&key).filter(|restore| restore.fence.is_none()) else {
            return;
        };
        // An order to close a path or to switch off may still be on its way, so a reading now would be too early.
        let settled_at = self.fences.unsettled.get(&key).copied().unwrap_or(Time(0));
        let (whom, again_at) = (restore.whom, restore.again_at.max(settled_at));
        if now < again_at {
            return self.wake_at(again_at);
        }
        let fence = Fence::restore(whom, self.plan(host, effect, Opening::LookFirst), now);
        if let Some(restore) = self.fences.restores.get_mut(&key) {
            (restore.fence, restore.failed) = (Some(fence), None);
        }
    }

    fn drive_restore(&mut self, host: HostId, effect: Effect) -> bool {
        let (now, key) = (self.now, (host, effect));
        let Some(fence) = self.fences.restores.get_mut(&key).and_then(|restore| restore.fence.as_mut())
        else {
            return false;
        };
        if let Some(order) = fence.poll_order(now) {
            self.intend(Purpose::Restore(host, effect), order);
            return true;
        }
        let Some(outcome) = fence.poll_outcome() else { return false };
        if let Outcome::NotRestored { device, setback } = outcome {
            let failed = format!("{}: {setback}", self.device_name(device));
            if let Some(restore) = self.fences.restores.get_mut(&key) {
                restore.failed = Some(failed);
            }
        }
        true
    }

    fn end_restore(&mut self, host: HostId, effect: Effect) {
        let (now, key) = (self.now, (host, effect));
        let alarm = restore_alarm(host, effect);
        let Some(restore) = self.fences.restores.get_mut(&key) else { return };
        let Some(fence) = &restore.fence else { return };
        if !fence.is_done() {
            if let Some(at) = fence.wake() {
                self.wake_at(at);
            }
            return;
        }
        let settled_at = fence.settled_at();
        if let Some(failed) = restore.failed.clone() {
            restore.fence = None;
            restore.again_at = now.after(restore.rest);
            restore.rest = Duration(restore.rest.0.saturating_mul(2).min(RESTORE_REST_MAX.0));
            let again_at = restore.again_at;
            self.wake_at(again_at);
            self.note_unsettled(host, effect, settled_at);
            self.note_restore_ends(host, effect, false);
            if effect == Effect::Power && self.is_debt_in_doubt(host) {
                return;
            }
            let name = self.name(host);
            let what = match effect {
                Effect::Power => format!("{name} cannot be powered on again ({failed}): power it on by hand"),
                Effect::Storage | Effect::Network => {
                    format!(
                        "{name} cannot rejoin the cluster, because its isolation cannot be ended ({failed}): repair the fence device"
                    )
                }
            };
            return self.alarms.raise_for(&mut self.actions, alarm, what);
        }
        // "no open of unknown outcome may be outstanding then"
        let earlier = self.fences.unsettled.get(&key).copied().unwrap_or(Time(0));
        let settled_at = settled_at.max(earlier);
        if now < settled_at {
            return self.wake_at(settled_at);
        }
        if effect != Effect::Power {
            let whom = restore.whom;
            self.fences.opened.insert(whom);
            self.dirty |= whom == self.me;
            self.fences.closed.remove(&host);
        }
        self.fences.restores.remove(&key);
        self.note_restore_ends(host, effect, true);
        self.alarms.clear(&mut self.actions, alarm);
        if effect == Effect::Power {
            self.lost.power_owed.remove(&host);
            self.lost.powered.extend(Some(host).filter(|host| self.is_out(*host)));
            self.alarms.clear(&mut self.actions, power_alarm(host));
        }
    }

    /// PROTOCOL, "Isolation": "x's path is opened (unfence) once [...] and has completed before x says admitted". Here by the
    /// coordinator, before it takes x in, where the devices are not x's own (see [`Engine::open_own_paths`]). What a coordinator
    /// before it sent has settled by then.
    pub(in crate::engine) fn opens_paths_of(&mut self, x: Incarnation) -> bool {
        let Some(effect) = self.isolation_of(x.host) else { return true };
        let shadow = self.cluster.fencing.mode == FencingMode::Shadow;
        if shadow || self.opens_itself(x.host) || self.fences.opened.contains(&x) {
            return true;
        }
        self.begin_restore(x.host, effect, x);
        self.drive_restores();
        false
    }

    /// From when on nothing that a coordinator before this one sent to those devices can execute any more. What hosts do about their
    /// own firewalls they say themselves, until it is done.
    fn settled_before_us(&self, host: HostId, effect: Effect) -> Time {
        let began = self.lost.coordinates_since.max(self.quorum.since()).unwrap_or(self.now);
        let sent = self.devices_of(host, effect).filter(|(_, device)| !device.kind.is_wall());
        let Some(longest) = sent.map(|(_, device)| device.deadline).max() else { return self.now };
        let settles = longest.times(SETTLE_DEADLINES + 1);
        began.after(self.timing().rejoin_hold.max(settles))
    }
}

/// The key of the alarm about a host that stays off.
pub(super) fn power_alarm(host: HostId) -> Key {
    (host, AlarmCode::HostStaysOff).into()
}

fn restore_alarm(host: HostId, effect: Effect) -> Key {
    let what = match effect {
        Effect::Power => AlarmCode::PowerNotRestored,
        Effect::Storage => AlarmCode::StorageNotRestored,
        Effect::Network => AlarmCode::NetworkNotRestored,
    };
    (host, what).into()
}
