//! Whom the coordinator fences, and how a fence goes on: its power, and beside it or after it one way of isolation.

use std::collections::BTreeMap;

use palisade_ladder::attempt::MAX_FALSE_OFF_DURATION;
use palisade_ladder::{
    AbandonedFence, AfterFence, DeviceCommand, DeviceId, Fence, FenceEffect, FenceLevel, FencePlan,
    FenceStartMode,
};
use palisade_proto::message::MemberPresence;
use palisade_proto::mutant::Mutant;
use palisade_proto::{HostId, Incarnation, Time, mutant};

use super::{Authority, Purpose, Running};
use crate::action::{Action, OrderId};
use crate::config::{Device, FencingMode, PowerAfterFence};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, FenceReason, Hindrance, WithheldStep};

/// The most victims fenced at once, most workloads first (ARCHITECTURE, "Proof").
const MAX_AT_ONCE: usize = 4;

impl Engine {
    pub(in crate::engine) fn run_fences(&mut self) {
        let shadow = self.cluster.fencing.mode == FencingMode::Shadow;
        let what = shadow.then(|| {
            "fencing is in shadow mode: no host is fenced. To end shadow mode, run `palisade enforce`"
                .to_owned()
        });
        self.alarms.set(&mut self.actions, AlarmCode::FencingShadowed, what);
        self.note_heard_again();
        self.run_delays();
        self.give_up_unwanted();
        self.run_power_states();
        self.read_ahead();
        self.open_closed_paths();
        self.open_own_paths();
        self.tell_quarantine();
        self.start_fences();
        self.drive_fences();
        self.watch_returning_hosts();
        self.run_walls();
    }

    /// PROTOCOL, "Acting": "The coordinator of a quorate view fences every member of E\D not in V (except un-admitted ones it
    /// hears, within join_timeout, and those `away`, within restart_hold)."
    pub(in crate::engine) fn is_victim(&self, who: Incarnation) -> bool {
        if !self.electorate.is_living(who) || self.quorum.view().contains(&who) || who == self.me {
            return false;
        }
        // Another life of that host stands in the view: its power is not ours to cut, and its heartbeat proves the old one dead.
        if self.quorum.view().iter().any(|member| member.host == who.host) {
            return false;
        }
        let timely = self.now < self.counted_since(who).after(self.timing().join_timeout);
        !(timely && self.hears_joining(who)) && self.hold_ends(who).is_none_or(|end| self.now >= end)
    }

    fn hears_joining(&self, who: Incarnation) -> bool {
        self.hears(who).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Joining)
    }

    /// "The coordinator does not fence x until restart_hold [...] after it first accepted `away`". A process in whose view a
    /// member has never stood cannot know whether that has said `away`: agents that are restarted together, as an upgrade
    /// does, miss one another's word. So it waits as long from its own beginning on.
    pub(in crate::engine) fn hold_ends(&self, who: Incarnation) -> Option<Time> {
        let away = self.peers.get(who.host).and_then(|peer| peer.away_since);
        let said =
            away.filter(|_| self.heartbeat_of(who).is_some() && !mutant::is_active(Mutant::HoldIgnored));
        let unknown = self.quorum.outside_since(who).is_none()
            && !self.hears_joining(who)
            && !mutant::is_active(Mutant::UnknownsFenced);
        let since = said.max(unknown.then(|| self.counted_since(who)));
        Some(since?.after(self.timing().restart_hold))
    }

    /// A host that is reachable again has not had the time to receive our heartbeats: where a split heals, the witness may answer one side
    /// before the two are linked. The same holds for a host that left the view in favour of a process that has just begun. The hold is
    /// given once for each loss of a host. A fence that has begun does not wait for it.
    fn note_heard_again(&mut self) {
        let outside: Vec<Incarnation> = self
            .electorate
            .living()
            .filter(|who| !self.quorum.view().contains(who) && *who != self.me)
            .collect();
        self.lost.heard_again.retain(|who, _| outside.contains(who));
        for who in outside {
            let silent = self.hears(who).is_none();
            match self.lost.heard_again.get(&who) {
                // Lost without a word, so far.
                None if silent => {
                    self.lost.heard_again.insert(who, None);
                }
                Some(None) if !silent => {
                    self.lost.heard_again.insert(who, Some(self.now));
                }
                None if self.lacks_only_new_links(who) => {
                    self.lost.heard_again.insert(who, Some(self.now));
                }
                Some(_) | None => {}
            }
        }
    }

    /// The witness answers again after a silence. Possibly this host was cut off and is back, and the witness is the first that it can reach.
    /// Then the hosts that it lost meanwhile may be the next.
    pub(in crate::engine) fn note_witness_again(&mut self) {
        self.lost.heard_again.values_mut().for_each(|again| *again = again.or(Some(self.now)));
    }

    fn links_until(&self, who: Incarnation) -> Option<Time> {
        (*self.lost.heard_again.get(&who)?).map(|again| again.after(self.timing().suspect_after))
    }

    /// Whether a reachable host lacks only links to processes that have just begun, its own process among them. Such a process has not
    /// heard all hosts yet, and the view may hold it in the place of a host that it cannot hear.
    fn lacks_only_new_links(&self, who: Incarnation) -> bool {
        let Some(its) = self.hears(who) else { return false };
        self.quorum.view().iter().filter(|member| **member != self.me).all(|member| {
            let Some(said) = self.hears(*member) else { return false };
            said.in_silent_period
                || its.in_silent_period
                || (said.recently_heard.contains(who) && its.recently_heard.contains(*member))
        })
    }

    /// Since when this process has counted a member: since it learned of it, or since it began.
    pub(super) fn counted_since(&self, who: Incarnation) -> Time {
        self.peers.counted_since(who).unwrap_or(self.started)
    }

    fn give_up_unwanted(&mut self) {
        let unwanted: Vec<Incarnation> = self
            .fences
            .running
            .iter()
            .filter(|(who, running)| {
                !running.power.has_proven()
                    && !self.is_wanted(**who, &running.authority)
                    && !self.reads_back(**who)
            })
            .map(|(who, _)| *who)
            .collect();
        unwanted.into_iter().for_each(|who| self.give_up_fence(who));
        for who in self.fences.running.keys().copied().filter(|who| self.reads_back(*who)).collect::<Vec<_>>()
        {
            let flights =
                self.fences.flights.values_mut().filter(|flight| flight.purpose == Purpose::Fence(who));
            // SAFE-2: what has not left yet does not leave under the next quorum either.
            flights.for_each(|flight| flight.is_void = true);
        }
        self.give_up_isolations();
        let outside = self.electorate.living().filter(|who| !self.quorum.view().contains(who));
        let holds: Vec<Time> = outside.filter_map(|who| self.hold_ends(who)).collect();
        holds.into_iter().for_each(|end| self.wake_at(end));
    }

    fn give_up_fence(&mut self, who: Incarnation) {
        let authority = self.fences.running.get(&who).map(|running| running.authority.clone());
        self.abandon(who);
        let what = format!("completing the fence of {}", self.name(who.host));
        let is_automatic = authority == Some(Authority::Coordinator);
        let is_of_outsider = authority == Some(Authority::OperatorOfOutsider);
        let (why, reason) = match () {
            () if is_of_outsider && !self.is_out(who.host) => {
                ("the host has joined again", Hindrance::Returned)
            }
            () if !is_of_outsider && self.electorate.is_dead(who) => {
                ("the host is confirmed off", Hindrance::Dead)
            }
            () if is_automatic && self.quorum.view().contains(&who) => {
                ("the host is reachable again", Hindrance::Returned)
            }
            () if is_automatic && self.is_disarmed() => {
                ("an operator has disarmed fencing", Hindrance::Disarmed)
            }
            () if !self.is_quorate(self.now) => ("this host has lost its quorum", Hindrance::QuorumLost),
            () => ("this host is no longer the coordinator", Hindrance::NotCoordinator),
        };
        self.withhold(who.host, (what, WithheldStep::Fence), (why.to_owned(), reason));
    }

    /// Whether a fence goes on without a quorum: its order has been sent, and the readings after it change nothing.
    fn reads_back(&self, who: Incarnation) -> bool {
        !self.is_quorate(self.now)
            && self.is_admitted()
            && !self.departure.has_begun()
            && self.has_off_under_way(who)
            && self.electorate.is_living(who)
            && !mutant::is_active(Mutant::ReadingsNeedQuorum)
    }

    pub(super) fn is_wanted(&self, who: Incarnation, authority: &Authority) -> bool {
        match authority {
            Authority::Coordinator => self.is_to_fence(who) && self.is_victim(who) && !self.is_disarmed(),
            Authority::Operator => {
                self.is_quorate(self.now) && !self.is_about_to_leave() && self.electorate.is_living(who)
            }
            Authority::OperatorOfOutsider => {
                self.is_quorate(self.now) && !self.is_about_to_leave() && self.is_out(who.host)
            }
        }
    }

    pub(super) fn abandon(&mut self, who: Incarnation) {
        self.note_fence_ends(who);
        self.abandon_isolation(who);
        let Some(running) = self.fences.running.remove(&who) else { return };
        // The alarm is outdated: the host is back or dead, or the next fence reports its own result.
        for code in [AlarmCode::FenceFailed, AlarmCode::IsolationFailed] {
            self.alarms.clear(&mut self.actions, (who.host, code));
        }
        let cut_in_vain = running.power.may_have_cut() && !running.power.has_proven();
        let AbandonedFence { in_flight, settles_at: settled_at, .. } = running.power.abandon(self.now);
        if cut_in_vain && running.authority != Authority::OperatorOfOutsider {
            self.spend_budget(who);
        }
        self.note_unsettled(who.host, FenceEffect::Power, settled_at);
        self.cancel(Purpose::Fence(who), true, &in_flight);
    }

    /// Withdraws the orders that were not sent yet, either for power or for isolation, and forgets the orders sent to these devices.
    pub(super) fn cancel(&mut self, purpose: Purpose, power: bool, in_flight: &[DeviceId]) {
        let cluster = &self.cluster;
        let is_power = |device: DeviceId| {
            let device = cluster.devices.get(usize::from(device.0));
            device.is_none_or(|device| device.effect == FenceEffect::Power)
        };
        self.fences
            .intended
            .retain(|_, intended| intended.purpose != purpose || is_power(intended.order.device) != power);
        let is_meant = |device: DeviceId| in_flight.contains(&device);
        let cancelled: Vec<OrderId> = self
            .fences
            .flights
            .iter()
            .filter(|(_, flight)| flight.purpose == purpose && is_meant(flight.device))
            .map(|(id, _)| *id)
            .collect();
        for id in cancelled {
            self.fences.flights.remove(&id);
            self.actions.push_back(Action::CancelDevice(id));
        }
    }

    /// Whether the host has come back by itself.
    pub(super) fn hears_another_life(&self, who: Incarnation) -> bool {
        self.accepted(who.host).is_some_and(|last| {
            let now = last.heartbeat.from;
            now != who && !self.electorate.is_dead(now) && last.heartbeat.presence != MemberPresence::Left
        })
    }

    fn start_fences(&mut self) {
        if !self.is_coordinator(self.now) && !self.cluster.fencing.power_devices_site_local {
            self.lost.shadowed.clear();
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            return self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
        }
        let mut victims: Vec<Incarnation> =
            self.electorate.living().filter(|who| self.is_victim(*who) && self.is_to_fence(*who)).collect();
        victims.retain(|who| !self.may_still_return(*who));
        if victims.is_empty() {
            self.lost.shadowed.clear();
            self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
            return self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
        }
        // SAFE-5: "If the journal cannot be written, automatic fencing stops and says so".
        if let Some(error) = self.health.journal_failing().cloned() {
            let what = format!(
                "automatic fencing has stopped, because the audit log cannot be written ({error}): check the disk of /var/lib/palisade"
            );
            return self.alarms.raise_for(&mut self.actions, AlarmCode::FencingSuspended, what);
        }
        self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
        if self.cluster.fencing.mode == FencingMode::Shadow {
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            let why = "fencing is in shadow mode, so lost hosts are not fenced";
            return self.tell_shadows(victims, why, Hindrance::ShadowMode);
        }
        if self.is_disarmed() {
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            let why = "an operator has disarmed fencing";
            return self.tell_shadows(victims, why, Hindrance::Disarmed);
        }
        victims.sort_by_key(|who| {
            std::cmp::Reverse(self.heartbeat_of(*who).map_or(0, |heartbeat| heartbeat.busy_workloads.len()))
        });
        for who in victims {
            let links = self.links_until(who).max(self.spared_until(who)).filter(|until| self.now < *until);
            if let Some(until) = links.filter(|_| !self.fences.running.contains_key(&who)) {
                self.wake_at(until);
                continue;
            }
            let may_cut = self.delay_ends(who).is_none() && self.budget_left(who) && self.one_stays_on();
            let opening = if may_cut { FenceStartMode::ReadFirst } else { FenceStartMode::OnlyIfOff };
            match self.fences.running.get(&who) {
                // A fence that could only look may cut now.
                Some(running)
                    if running.opening == FenceStartMode::OnlyIfOff
                        && may_cut
                        && !running.power.has_proven() =>
                {
                    self.abandon(who)
                }
                Some(_) => continue,
                None => {}
            }
            // An isolated host waits for its power, and takes no other host's place.
            let waits = |who: &Incarnation| self.electorate.is_cut_under(*who, self.digest);
            let running = self.fences.running.iter();
            let under_way =
                running.filter(|(who, running)| !running.power.has_proven() && !waits(who)).count();
            if under_way >= MAX_AT_ONCE {
                break;
            }
            let (because, reason) = self.why_fence(who);
            self.start_fence(who, Authority::Coordinator, opening, because, reason);
        }
        let what = self.why_budget_spares();
        self.alarms.set(&mut self.actions, AlarmCode::FenceBudgetSpent, what);
    }

    /// Records the fences that were not ordered, and why, once for each victim.
    fn tell_shadows(&mut self, victims: Vec<Incarnation>, why: &str, hindrance: Hindrance) {
        self.lost.shadowed.retain(|who| victims.contains(who));
        for who in victims {
            if !self.lost.shadowed.insert(who) {
                continue;
            }
            let (because, reason) = self.why_fence(who);
            self.record(record::FenceDecided { victim: self.host_life(who), because, reason: Some(reason) });
            let mut devices: Vec<(u8, &str)> = self
                .cluster
                .devices_of(who.host)
                .map(|device| (device.level, device.name.as_str()))
                .collect();
            devices.sort_unstable();
            let devices: Vec<String> =
                devices.iter().map(|(level, name)| format!("{name} (level {level})")).collect();
            let what = format!("sending `off` to {}", devices.join(", "));
            self.withhold(who.host, (what, WithheldStep::Order), (why.to_owned(), hindrance));
        }
    }

    pub(in crate::engine) fn start_fence(
        &mut self,
        who: Incarnation,
        authority: Authority,
        opening: FenceStartMode,
        because: String,
        reason: FenceReason,
    ) {
        // An earlier fence of this life may still be giving its power back.
        self.abandon(who);
        // An order to a silent device could arrive just when the device and its host return.
        let is_blind = authority == Authority::Coordinator
            && opening == FenceStartMode::ReadFirst
            && self.has_silent_device(who);
        let power_opening = if is_blind { FenceStartMode::OnlyAfterReading } else { opening };
        let plan = FencePlan {
            follows_earlier_off: self.has_ordered_off(who),
            ..self.plan(who.host, FenceEffect::Power, power_opening)
        };
        self.fences.power.end_confirmation(who.host);
        self.forget_reading_ahead(who.host);
        self.fences.recorded.clear();
        if authority != Authority::Coordinator {
            self.note_manual_fence(who);
        }
        let victim = self.host_life(who);
        self.record(record::FenceDecided { victim, because, reason: Some(reason) });
        let power = Fence::new(who, plan, self.now);
        let (isolation, power_failed, setbacks) = (None, None, String::new());
        let running = Running { power, isolation, authority, opening, power_failed, setbacks };
        self.fences.running.insert(who, running);
    }

    pub(in crate::engine) fn is_fencing(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| !running.power.has_proven())
    }

    /// Whether a fence of this incarnation has sent an order to power off, and waits for its effect.
    pub(in crate::engine) fn is_switching_off(&self, who: Incarnation) -> bool {
        self.is_fencing(who) && self.has_off_under_way(who)
    }

    /// Whether a fence of any incarnation of this host is running, or is still powering the host on again.
    pub(in crate::engine) fn has_running_fence(&self, host: HostId) -> bool {
        self.fences.running.keys().any(|who| who.host == host)
    }

    /// Ends a fence that may only look: whether there was one.
    pub(in crate::engine) fn stop_looking(&mut self, who: Incarnation) -> bool {
        let looks = self.only_looks(who);
        if looks {
            self.abandon(who);
        }
        looks
    }

    pub(super) fn only_looks(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| running.opening == FenceStartMode::OnlyIfOff)
    }

    /// Of the devices that this host can reach.
    pub(in crate::engine) fn devices_of(
        &self,
        host: HostId,
        effect: FenceEffect,
    ) -> impl Iterator<Item = (DeviceId, &Device)> {
        (0u16..).map(DeviceId).zip(&self.cluster.devices).filter(move |(_, device)| {
            device.target_host == host
                && device.effect == effect
                && self.cluster.can_reach_device(self.me.host, device)
        })
    }

    pub(super) fn effect_of(&self, device: DeviceId) -> FenceEffect {
        self.cluster.devices.get(usize::from(device.0)).map_or(FenceEffect::Power, |device| device.effect)
    }

    pub(super) fn plan(&self, host: HostId, effect: FenceEffect, opening: FenceStartMode) -> FencePlan {
        let mut levels: BTreeMap<u8, FenceLevel> = BTreeMap::new();
        let reads_soon = self.devices_of(host, effect).all(|(_, device)| device.kind.has_fast_read());
        // A look that is cut off tells nothing, and costs its time.
        let opening = match opening {
            FenceStartMode::ReadFirst if !reads_soon => FenceStartMode::CutAtOnce,
            FenceStartMode::ReadFirst
            | FenceStartMode::CutAtOnce
            | FenceStartMode::OnlyIfOff
            | FenceStartMode::OnlyAfterReading => opening,
        };
        // During the delay, the reading ahead is the first of two, unless one error of the device could last for both.
        let outlasts_error = self.timing().suspect_after.0 * 2 / 5 >= MAX_FALSE_OFF_DURATION.0;
        let may_hurry =
            opening != FenceStartMode::OnlyIfOff || (self.timing().fence_delay.0 > 0 && outlasts_error);
        for (id, device) in self.devices_of(host, effect) {
            let read_on = self.fences.paths.get(&id).is_some_and(|path| path.read_on);
            let mut planned = device.to_planned(id, read_on);
            planned.read_off_before_fence = may_hurry && self.has_read_off_ahead(host, id);
            levels.entry(device.level).or_default().devices.push(planned);
        }
        let after_off = match self.cluster.fencing.after_off {
            PowerAfterFence::On => AfterFence::SwitchBackOn,
            PowerAfterFence::Off => AfterFence::StayOff,
        };
        let order_deadline = self.timing().order_deadline;
        FencePlan {
            effect,
            levels: levels.into_values().collect(),
            start_mode: opening,
            after_off,
            order_deadline,
            follows_earlier_off: false,
        }
    }

    pub(super) fn drive_fences(&mut self) {
        let victims: Vec<Incarnation> = self.fences.running.keys().copied().collect();
        for who in victims {
            // It may have got its power back in this very turn else.
            if self.keeps_out(who.host) && self.electorate.is_dead(who) {
                self.abandon(who);
                continue;
            }
            self.begin_isolation(who);
            // An outcome may begin something (giving the power back) that orders in the same turn.
            let beside = self.isolation_of(who.host).unwrap_or(FenceEffect::Storage);
            while self.drive_fence(who, FenceEffect::Power) || self.drive_fence(who, beside) {
                self.begin_isolation(who);
            }
            let Some(running) = self.fences.running.get(&who) else { continue };
            // Nothing waits for the fence of a host that is not a member, so it must not strike long after the operator has given up.
            let has_failed =
                running.authority == Authority::OperatorOfOutsider && running.power_failed == Some(u8::MAX);
            if running.power.is_done() || has_failed {
                self.abandon(who);
                continue;
            }
            let wakes: Vec<Time> = [&running.power]
                .into_iter()
                .chain(&running.isolation)
                .filter_map(Fence::next_wakeup)
                .collect();
            wakes.into_iter().for_each(|at| self.wake_at(at));
        }
        self.drive_restores();
    }

    /// One order or outcome of one chain of a fence; false when there is neither.
    fn drive_fence(&mut self, who: Incarnation, effect: FenceEffect) -> bool {
        let now = self.now;
        let Some(chain) = self.fences.running.get_mut(&who).and_then(|running| running.chain(effect)) else {
            return false;
        };
        if let Some(order) = chain.poll_order(now) {
            if order.command == DeviceCommand::Off && effect == FenceEffect::Power && !self.is_quorate(now) {
                self.withdraw_order(who, order.device);
                self.give_up_fence(who);
                return false;
            }
            self.intend(Purpose::Fence(who), order);
            return true;
        }
        if let Some(outcome) = chain.poll_outcome() {
            self.take_outcome(who, effect, outcome);
            return true;
        }
        false
    }

    fn withdraw_order(&mut self, who: Incarnation, device: DeviceId) {
        if let Some(running) = self.fences.running.get_mut(&who) {
            running.power.withdraw(device, self.now);
        }
    }

    /// The configuration changed: device ids mean something else now.
    pub(in crate::engine) fn forget_devices(&mut self) {
        let running: Vec<Incarnation> = self.fences.running.keys().copied().collect();
        running.into_iter().for_each(|who| self.abandon(who));
        let restores: Vec<(HostId, FenceEffect)> = self.fences.restores.keys().copied().collect();
        restores.into_iter().for_each(|(host, effect)| self.drop_restore(host, effect));
        self.fences.opened.clear();
        // Orders to the devices of the previous configuration are awaited as if another host had sent them.
        self.lost.coordinates_since = None;
        self.fences.intended.clear();
        self.fences.flights.clear();
        self.fences.paths.clear();
        self.look_at_walls_anew();
        self.cold.forget_devices();
    }
}
