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

use super::{FenceAuthority, OrderPurpose, RunningFence};
use crate::action::{DeviceOrderId, EngineAction};
use crate::engine::Engine;
use crate::record::{self, AlarmCode, FenceReason, WithheldReason, WithheldStep};
use palisade_config::{Device, FencingMode, PowerAfterFence};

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
        self.run_fence_delays();
        self.give_up_unwanted();
        self.run_power_states();
        self.read_power_ahead();
        self.open_closed_paths();
        self.unfence_self();
        self.report_quarantine();
        self.start_fences();
        self.drive_fences();
        self.watch_returning_hosts();
        self.run_peer_firewalls();
    }

    /// PROTOCOL, "Acting": "The coordinator of a quorate view fences every member of E\D not in V (except un-admitted ones it
    /// hears, within join_timeout, and those `AgentRestarting`, within restart_hold)."
    pub(in crate::engine) fn needs_fencing(&self, who: Incarnation) -> bool {
        if !self.electorate.is_living_voter(who) || self.quorum.view().contains(&who) || who == self.me {
            return false;
        }
        // Another life of that host stands in the view: its power is not ours to cut, and its heartbeat proves the old one dead.
        if self.quorum.view().iter().any(|member| member.host == who.host) {
            return false;
        }
        let timely = self.now < self.counted_since(who).after(self.timing().join_timeout);
        !(timely && self.hears_joining(who)) && self.restart_hold_end(who).is_none_or(|end| self.now >= end)
    }

    fn hears_joining(&self, who: Incarnation) -> bool {
        self.recent_heartbeat_of(who).is_some_and(|heartbeat| heartbeat.presence == MemberPresence::Joining)
    }

    /// "The coordinator does not fence x until restart_hold [...] after it first accepted `AgentRestarting`". A process in whose view a
    /// member has never stood cannot know whether that has said `AgentRestarting`: agents that are restarted together, as an upgrade
    /// does, miss one another's word. So it waits as long from its own beginning on.
    pub(in crate::engine) fn restart_hold_end(&self, who: Incarnation) -> Option<Time> {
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
            .living_voters()
            .filter(|who| !self.quorum.view().contains(who) && *who != self.me)
            .collect();
        self.lost_hosts.heard_again_at.retain(|who, _| outside.contains(who));
        for who in outside {
            let silent = self.recent_heartbeat_of(who).is_none();
            match self.lost_hosts.heard_again_at.get(&who) {
                // Lost without a word, so far.
                None if silent => {
                    self.lost_hosts.heard_again_at.insert(who, None);
                }
                Some(None) if !silent => {
                    self.lost_hosts.heard_again_at.insert(who, Some(self.now));
                }
                None if self.lacks_only_new_links(who) => {
                    self.lost_hosts.heard_again_at.insert(who, Some(self.now));
                }
                Some(_) | None => {}
            }
        }
    }

    /// The witness answers again after a silence. Possibly this host was cut off and is back, and the witness is the first that it can reach.
    /// Then the hosts that it lost meanwhile may be the next.
    pub(in crate::engine) fn note_witness_returned(&mut self) {
        self.lost_hosts.heard_again_at.values_mut().for_each(|again| *again = again.or(Some(self.now)));
    }

    fn links_until(&self, who: Incarnation) -> Option<Time> {
        (*self.lost_hosts.heard_again_at.get(&who)?).map(|again| again.after(self.timing().suspect_after))
    }

    /// Whether a reachable host lacks only links to processes that have just begun, its own process among them. Such a process has not
    /// heard all hosts yet, and the view may hold it in the place of a host that it cannot hear.
    fn lacks_only_new_links(&self, who: Incarnation) -> bool {
        let Some(its) = self.recent_heartbeat_of(who) else { return false };
        self.quorum.view().iter().filter(|member| **member != self.me).all(|member| {
            let Some(said) = self.recent_heartbeat_of(*member) else { return false };
            said.in_silent_period
                || its.in_silent_period
                || (said.recently_heard.contains(who) && its.recently_heard.contains(*member))
        })
    }

    /// Since when this process has counted a member: since it learned of it, or since it began.
    pub(super) fn counted_since(&self, who: Incarnation) -> Time {
        self.peers.counted_since(who).unwrap_or(self.started_at)
    }

    fn give_up_unwanted(&mut self) {
        let unwanted: Vec<Incarnation> = self
            .fences
            .running
            .iter()
            .filter(|(who, running)| {
                !running.power_fence.has_proven()
                    && !self.is_fence_wanted(**who, &running.authority)
                    && !self.reads_back(**who)
            })
            .map(|(who, _)| *who)
            .collect();
        unwanted.into_iter().for_each(|who| self.give_up_fence(who));
        for who in self.fences.running.keys().copied().filter(|who| self.reads_back(*who)).collect::<Vec<_>>()
        {
            let flights = self
                .fences
                .in_flight
                .values_mut()
                .filter(|flight| flight.purpose == OrderPurpose::Fence(who));
            // SAFE-2: what has not left yet does not leave under the next quorum either.
            flights.for_each(|flight| flight.has_outlived_quorum = true);
        }
        self.give_up_isolations();
        let outside = self.electorate.living_voters().filter(|who| !self.quorum.view().contains(who));
        let holds: Vec<Time> = outside.filter_map(|who| self.restart_hold_end(who)).collect();
        holds.into_iter().for_each(|end| self.wake_at(end));
    }

    fn give_up_fence(&mut self, who: Incarnation) {
        let authority = self.fences.running.get(&who).map(|running| running.authority.clone());
        self.abandon_fence(who);
        let what = format!("completing the fence of {}", self.host_name(who.host));
        let is_automatic = authority == Some(FenceAuthority::Coordinator);
        let is_of_outsider = authority == Some(FenceAuthority::OperatorForNonMember);
        let (why, reason) = match () {
            () if is_of_outsider && !self.is_out_of_cluster(who.host) => {
                ("the host has joined again", WithheldReason::HostReturned)
            }
            () if !is_of_outsider && self.electorate.is_dead(who) => {
                ("the host is confirmed off", WithheldReason::AlreadyDead)
            }
            () if is_automatic && self.quorum.view().contains(&who) => {
                ("the host is reachable again", WithheldReason::HostReturned)
            }
            () if is_automatic && self.is_disarmed() => {
                ("an operator has disarmed fencing", WithheldReason::Disarmed)
            }
            () if !self.is_quorate(self.now) => ("this host has lost its quorum", WithheldReason::QuorumLost),
            () => ("this host is no longer the coordinator", WithheldReason::NotCoordinator),
        };
        self.record_withheld_step(who.host, (what, WithheldStep::Fence), (why.to_owned(), reason));
    }

    /// Whether a fence goes on without a quorum: its order has been sent, and the readings after it change nothing.
    fn reads_back(&self, who: Incarnation) -> bool {
        !self.is_quorate(self.now)
            && self.is_admitted()
            && !self.exit_state.has_begun()
            && self.has_pending_power_off(who)
            && self.electorate.is_living_voter(who)
            && !mutant::is_active(Mutant::ReadingsNeedQuorum)
    }

    pub(super) fn is_fence_wanted(&self, who: Incarnation, authority: &FenceAuthority) -> bool {
        match authority {
            FenceAuthority::Coordinator => {
                self.is_responsible_for_fence(who) && self.needs_fencing(who) && !self.is_disarmed()
            }
            FenceAuthority::Operator => {
                self.is_quorate(self.now) && !self.is_about_to_leave() && self.electorate.is_living_voter(who)
            }
            FenceAuthority::OperatorForNonMember => {
                self.is_quorate(self.now) && !self.is_about_to_leave() && self.is_out_of_cluster(who.host)
            }
        }
    }

    pub(super) fn abandon_fence(&mut self, who: Incarnation) {
        self.note_fence_end(who);
        self.abandon_isolation(who);
        let Some(running) = self.fences.running.remove(&who) else { return };
        // The alarm is outdated: the host is back or dead, or the next fence reports its own result.
        for code in [AlarmCode::FenceFailed, AlarmCode::IsolationFailed] {
            self.alarms.clear(&mut self.actions, (who.host, code));
        }
        let cut_in_vain = running.power_fence.may_have_cut() && !running.power_fence.has_proven();
        let AbandonedFence { in_flight, settles_at: settled_at, .. } = running.power_fence.abandon(self.now);
        if cut_in_vain && running.authority != FenceAuthority::OperatorForNonMember {
            self.spend_budget(who);
        }
        self.note_unanswered_order(who.host, FenceEffect::Power, settled_at);
        self.cancel_device_orders(OrderPurpose::Fence(who), true, &in_flight);
    }

    /// Withdraws the orders that were not sent yet, either for power or for isolation, and forgets the orders sent to these devices.
    pub(super) fn cancel_device_orders(
        &mut self,
        purpose: OrderPurpose,
        power: bool,
        in_flight: &[DeviceId],
    ) {
        let cluster = &self.cluster;
        let is_power = |device: DeviceId| {
            let device = cluster.devices.get(usize::from(device.0));
            device.is_none_or(|device| device.effect == FenceEffect::Power)
        };
        self.fences
            .orders_awaiting_journal
            .retain(|_, intended| intended.purpose != purpose || is_power(intended.order.device) != power);
        let is_meant = |device: DeviceId| in_flight.contains(&device);
        let cancelled: Vec<DeviceOrderId> = self
            .fences
            .in_flight
            .iter()
            .filter(|(_, flight)| flight.purpose == purpose && is_meant(flight.device))
            .map(|(id, _)| *id)
            .collect();
        for id in cancelled {
            self.fences.in_flight.remove(&id);
            self.actions.push_back(EngineAction::CancelDeviceOrder(id));
        }
    }

    /// Whether the host has come back by itself.
    pub(super) fn hears_other_incarnation(&self, who: Incarnation) -> bool {
        self.last_accepted(who.host).is_some_and(|last| {
            let now = last.heartbeat.from;
            now != who && !self.electorate.is_dead(now) && last.heartbeat.presence != MemberPresence::Left
        })
    }

    fn start_fences(&mut self) {
        if !self.is_coordinator(self.now) && !self.cluster.fencing.power_devices_site_local {
            self.lost_hosts.shadow_fenced.clear();
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            return self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
        }
        let mut victims: Vec<Incarnation> = self
            .electorate
            .living_voters()
            .filter(|who| self.needs_fencing(*who) && self.is_responsible_for_fence(*who))
            .collect();
        victims.retain(|who| !self.may_still_return(*who));
        if victims.is_empty() {
            self.lost_hosts.shadow_fenced.clear();
            self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
            return self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
        }
        // SAFE-5: "If the journal cannot be written, automatic fencing stops and says so".
        if let Some(error) = self.health.journal_error().cloned() {
            let what = format!(
                "automatic fencing has stopped, because the audit log cannot be written ({error}): check the disk of /var/lib/palisade"
            );
            return self.alarms.raise(&mut self.actions, AlarmCode::FencingSuspended, what);
        }
        self.alarms.clear(&mut self.actions, AlarmCode::FencingSuspended);
        if self.cluster.fencing.mode == FencingMode::Shadow {
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            let why = "fencing is in shadow mode, so lost hosts are not fenced";
            return self.tell_shadows(victims, why, WithheldReason::ShadowMode);
        }
        if self.is_disarmed() {
            self.alarms.clear(&mut self.actions, AlarmCode::FenceBudgetSpent);
            let why = "an operator has disarmed fencing";
            return self.tell_shadows(victims, why, WithheldReason::Disarmed);
        }
        victims.sort_by_key(|who| {
            std::cmp::Reverse(self.heartbeat_of(*who).map_or(0, |heartbeat| heartbeat.busy_workloads.len()))
        });
        for who in victims {
            let links = self
                .links_until(who)
                .max(self.other_site_spared_until(who))
                .filter(|until| self.now < *until);
            if let Some(until) = links.filter(|_| !self.fences.running.contains_key(&who)) {
                self.wake_at(until);
                continue;
            }
            let may_cut = self.fence_delay_end(who).is_none()
                && self.has_fence_budget(who)
                && self.will_one_host_stay_on();
            let opening = if may_cut { FenceStartMode::ReadFirst } else { FenceStartMode::OnlyIfOff };
            match self.fences.running.get(&who) {
                // A fence that could only look may cut now.
                Some(running)
                    if running.start_mode == FenceStartMode::OnlyIfOff
                        && may_cut
                        && !running.power_fence.has_proven() =>
                {
                    self.abandon_fence(who)
                }
                Some(_) => continue,
                None => {}
            }
            // An isolated host waits for its power, and takes no other host's place.
            let waits = |who: &Incarnation| self.electorate.is_isolated_under(*who, self.config_digest);
            let running = self.fences.running.iter();
            let under_way =
                running.filter(|(who, running)| !running.power_fence.has_proven() && !waits(who)).count();
            if under_way >= MAX_AT_ONCE {
                break;
            }
            let (because, reason) = self.fence_reason(who);
            self.start_fence(who, FenceAuthority::Coordinator, opening, because, reason);
        }
        let what = self.describe_spent_budget();
        self.alarms.set(&mut self.actions, AlarmCode::FenceBudgetSpent, what);
    }

    /// Records the fences that were not ordered, and why, once for each victim.
    fn tell_shadows(&mut self, victims: Vec<Incarnation>, why: &str, hindrance: WithheldReason) {
        self.lost_hosts.shadow_fenced.retain(|who| victims.contains(who));
        for who in victims {
            if !self.lost_hosts.shadow_fenced.insert(who) {
                continue;
            }
            let (because, reason) = self.fence_reason(who);
            self.record(record::FenceDecided {
                victim: self.named_incarnation(who),
                reason_text: because,
                reason: Some(reason),
            });
            let mut devices: Vec<(u8, &str)> = self
                .cluster
                .devices_of(who.host)
                .map(|device| (device.level, device.name.as_str()))
                .collect();
            devices.sort_unstable();
            let devices: Vec<String> =
                devices.iter().map(|(level, name)| format!("{name} (level {level})")).collect();
            let what = format!("sending `off` to {}", devices.join(", "));
            self.record_withheld_step(
                who.host,
                (what, WithheldStep::DeviceOrder),
                (why.to_owned(), hindrance),
            );
        }
    }

    pub(in crate::engine) fn start_fence(
        &mut self,
        who: Incarnation,
        authority: FenceAuthority,
        opening: FenceStartMode,
        because: String,
        reason: FenceReason,
    ) {
        // An earlier fence of this life may still be giving its power back.
        self.abandon_fence(who);
        // An order to a silent device could arrive just when the device and its host return.
        let is_blind = authority == FenceAuthority::Coordinator
            && opening == FenceStartMode::ReadFirst
            && self.has_silent_fence_device(who);
        let power_opening = if is_blind { FenceStartMode::OnlyAfterReading } else { opening };
        let plan = FencePlan {
            follows_earlier_off: self.has_ordered_off(who),
            ..self.fence_plan(who.host, FenceEffect::Power, power_opening)
        };
        self.fences.power.clear_confirmed_off(who.host);
        self.forget_reading_ahead(who.host);
        self.fences.recorded_readings.clear();
        if authority != FenceAuthority::Coordinator {
            self.note_manual_fence(who);
        }
        let victim = self.named_incarnation(who);
        self.record(record::FenceDecided { victim, reason_text: because, reason: Some(reason) });
        let power = Fence::new(who, plan, self.now);
        let (isolation, power_failed, setbacks) = (None, None, String::new());
        let running = RunningFence {
            power_fence: power,
            isolation_fence: isolation,
            authority,
            start_mode: opening,
            failed_power_level: power_failed,
            last_failures: setbacks,
        };
        self.fences.running.insert(who, running);
    }

    pub(in crate::engine) fn is_fencing(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| !running.power_fence.has_proven())
    }

    /// Whether a fence of this incarnation has sent an order to power off, and waits for its effect.
    pub(in crate::engine) fn is_switching_off(&self, who: Incarnation) -> bool {
        self.is_fencing(who) && self.has_pending_power_off(who)
    }

    /// Whether a fence of any incarnation of this host is running, or is still powering the host on again.
    pub(in crate::engine) fn has_running_fence(&self, host: HostId) -> bool {
        self.fences.running.keys().any(|who| who.host == host)
    }

    /// Ends a fence that may only look: whether there was one.
    pub(in crate::engine) fn abandon_read_only_fence(&mut self, who: Incarnation) -> bool {
        let looks = self.has_read_only_fence(who);
        if looks {
            self.abandon_fence(who);
        }
        looks
    }

    pub(super) fn has_read_only_fence(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| running.start_mode == FenceStartMode::OnlyIfOff)
    }

    /// Of the devices that this host can reach.
    pub(in crate::engine) fn reachable_fence_devices(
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

    pub(super) fn device_effect(&self, device: DeviceId) -> FenceEffect {
        self.cluster.devices.get(usize::from(device.0)).map_or(FenceEffect::Power, |device| device.effect)
    }

    pub(super) fn fence_plan(&self, host: HostId, effect: FenceEffect, opening: FenceStartMode) -> FencePlan {
        let mut levels: BTreeMap<u8, FenceLevel> = BTreeMap::new();
        let reads_soon =
            self.reachable_fence_devices(host, effect).all(|(_, device)| device.kind.has_fast_read());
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
        for (id, device) in self.reachable_fence_devices(host, effect) {
            let read_on = self.fences.path_tests.get(&id).is_some_and(|path| path.has_read_on);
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
            if self.is_kept_out_for_maintenance(who.host) && self.electorate.is_dead(who) {
                self.abandon_fence(who);
                continue;
            }
            self.begin_isolation(who);
            // An outcome may begin something (giving the power back) that orders in the same turn.
            let beside = self.isolation_effect(who.host).unwrap_or(FenceEffect::Storage);
            while self.drive_fence(who, FenceEffect::Power) || self.drive_fence(who, beside) {
                self.begin_isolation(who);
            }
            let Some(running) = self.fences.running.get(&who) else { continue };
            // Nothing waits for the fence of a host that is not a member, so it must not strike long after the operator has given up.
            let has_failed = running.authority == FenceAuthority::OperatorForNonMember
                && running.failed_power_level == Some(u8::MAX);
            if running.power_fence.is_done() || has_failed {
                self.abandon_fence(who);
                continue;
            }
            let wakes: Vec<Time> = [&running.power_fence]
                .into_iter()
                .chain(&running.isolation_fence)
                .filter_map(Fence::next_wakeup)
                .collect();
            wakes.into_iter().for_each(|at| self.wake_at(at));
        }
        self.drive_restores();
    }

    /// One order or outcome of one chain of a fence; false when there is neither.
    fn drive_fence(&mut self, who: Incarnation, effect: FenceEffect) -> bool {
        let now = self.now;
        let Some(chain) = self.fences.running.get_mut(&who).and_then(|running| running.fence_mut(effect))
        else {
            return false;
        };
        if let Some(order) = chain.poll_order(now) {
            if order.command == DeviceCommand::Off && effect == FenceEffect::Power && !self.is_quorate(now) {
                self.withdraw_order(who, order.device);
                self.give_up_fence(who);
                return false;
            }
            self.record_order_intent(OrderPurpose::Fence(who), order);
            return true;
        }
        if let Some(outcome) = chain.poll_outcome() {
            self.apply_fence_outcome(who, effect, outcome);
            return true;
        }
        false
    }

    fn withdraw_order(&mut self, who: Incarnation, device: DeviceId) {
        if let Some(running) = self.fences.running.get_mut(&who) {
            running.power_fence.withdraw(device, self.now);
        }
    }

    /// The configuration changed: device ids mean something else now.
    pub(in crate::engine) fn forget_devices(&mut self) {
        let running: Vec<Incarnation> = self.fences.running.keys().copied().collect();
        running.into_iter().for_each(|who| self.abandon_fence(who));
        let restores: Vec<(HostId, FenceEffect)> = self.fences.restores.keys().copied().collect();
        restores.into_iter().for_each(|(host, effect)| self.drop_restore(host, effect));
        self.fences.unfenced_incarnations.clear();
        // Orders to the devices of the previous configuration are awaited as if another host had sent them.
        self.lost_hosts.coordinator_since = None;
        self.fences.orders_awaiting_journal.clear();
        self.fences.in_flight.clear();
        self.fences.path_tests.clear();
        self.recheck_firewalls();
        self.cold_start.forget_devices();
    }
}
