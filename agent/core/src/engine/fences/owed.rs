//! Power that an order has taken, and that is owed to its host (PROTOCOL, "Owed power").
//!
//! Decides: who owes it, and when it is given back or owed no more. Never: powers on a host that was off before any order.

use std::collections::{BTreeMap, BTreeSet};

use palisade_ladder::Effect;
use palisade_proto::message::Presence;
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::OWED_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};

use super::Authority;
use super::power_failure::WITH_THE_MAINS;
use super::restore::{BACK_WITHIN, power_alarm};
use crate::admin::bit;
use crate::config::AfterOff;
use crate::engine::Engine;
use crate::persisted::HeardOffs;
use crate::record::{Hindrance, WithheldStep};

/// Within this time, no server gets its power back, boots, and is switched off again by a person.
const RECENT_DEBT: Duration = Duration::secs(60);

impl Engine {
    /// For the state file: all hosts that are owed their power, also by a fence or a cold start under way.
    pub(in crate::engine) fn owed_power(&self) -> BTreeMap<HostId, Time> {
        let fences = self.fences.running.iter().filter(|(_, running)| running.power.has_cut());
        let fenced = fences.map(|(who, running)| (who.host, running.power.settled_at()));
        let forced = self.cold.forced().into_iter().map(|host| (host, Time(0)));
        fenced.chain(forced).chain(self.lost.power_owed.clone()).collect()
    }

    /// For the heartbeat. Each member knows by itself what a power failure has taken.
    pub(super) fn told_owed(&self) -> u32 {
        let is_told = |at: &Time| *at != WITH_THE_MAINS && !mutant::on(Mutant::OwedUntold);
        let owed =
            self.owed_power().into_iter().filter(|(host, at)| is_told(at) && !self.is_quarantined(*host));
        owed.fold(0, |hosts, (host, _)| hosts | bit(host))
    }

    /// This life is admitted. A cluster that has run meanwhile has taken over what earlier lives owed, unless it has never heard
    /// of that. So a recent debt stays.
    pub(in crate::engine) fn owe_power_as_member(&mut self) {
        if self.cold.lock() != self.membership.found() {
            let own = self.own_offs();
            // The first life of a boot has its debts from the journal, without their age.
            let (knows_age, now) = (self.life > 0, self.now);
            let is_recent = |at: Time| knows_age && now < at.after(RECENT_DEBT);
            self.lost
                .power_owed
                .retain(|host, at| *at == WITH_THE_MAINS || own.names(*host) || is_recent(*at));
            self.fences.offs.heard.iter_mut().for_each(|heard| heard.offs.owed = 0);
        }
        self.cold.forced().into_iter().for_each(|host| self.lost.owe_power(host, self.now));
    }

    /// Takes over what dead members owed. Without a quorum, this host cannot prove a death, so a member's silence is enough.
    fn inherit_owed_power(&mut self) {
        if !self.is_admitted() {
            return;
        }
        let is_gone = |heard: &HeardOffs| {
            !self.electorate.is_living(heard.from) || (self.is_in_gap() && self.hears(heard.from).is_none())
        };
        let owing = self.fences.offs.heard.iter().filter(|heard| heard.offs.owed != 0 && is_gone(heard));
        let gone: Vec<Incarnation> = owing.map(|heard| heard.from).collect();
        let gone = self.fences.offs.heard.iter_mut().filter(|heard| gone.contains(&heard.from));
        let owed =
            gone.fold(0, |owed, heard| owed | std::mem::take(&mut heard.offs.owed)) & !bit(self.me.host);
        for host in self.cluster.hosts.iter().filter(|host| owed & bit(host.id) != 0) {
            self.lost.owe_power(host.id, self.now);
        }
    }

    /// Gives the power back, unless the host has it, is still to be fenced, or is to stay off.
    pub(super) fn return_owed_power(&mut self) {
        self.inherit_owed_power();
        for host in self.lost.power_owed.keys().copied().collect::<Vec<_>>() {
            let Some(from) = self.lost.owed_from(host) else { continue };
            if self.offs_under_way().names(host) {
                self.lost.owe_power(host, self.now);
                continue;
            }
            let is_wanted =
                self.lost.pardoned.contains(&host) || self.cluster.fencing.after_off == AfterOff::On;
            let is_ours = is_wanted
                && self.cluster.host(host).is_some()
                && self.cluster.reaches_power(self.me.host, host);
            // A host that has spoken well after the last order has its power. A heartbeat of a fenced life has only been delayed.
            let spoke = self.accepted(host).filter(|last| self.hears(last.heartbeat.from).is_some());
            let is_fenced =
                |who| self.electorate.deaths().iter().any(|death| death.who == who && death.fenced);
            let has_power = spoke.is_some_and(|last| {
                last.at >= from.after(self.longest_delay(&last.heartbeat)) && !is_fenced(last.heartbeat.from)
            });
            let is_silent = spoke.is_none();
            let has_failed =
                self.fences.restores.get(&(host, Effect::Power)).is_some_and(|it| it.failed.is_some());
            if self.keeps_out(host) {
                self.leave_unpaid(host, "the host is in maintenance", Hindrance::Maintenance);
            } else if self.is_debt_in_doubt(host) && has_failed && self.now >= from.after(BACK_WITHIN) {
                self.leave_unpaid(host, "its fence device has failed for too long", Hindrance::NotConfirmed);
                let what = format!(
                    "{0} stays off, because its fence device could not power it on: once the device works, run `palisade unfence {0}`",
                    self.name(host)
                );
                self.alarms.raise_for(&mut self.actions, power_alarm(host), what);
            } else if !is_ours || has_power {
                self.owe_nothing(host);
            } else if self.now < from {
                // An order that was never answered may lie in the device's queue.
                self.wake_at(from);
            } else if is_silent && !self.is_quarantined(host) && self.may_restore(host, Effect::Power) {
                self.begin_restore(host, Effect::Power, Incarnation::new(host, [0; 8]));
            }
        }
    }

    /// How long a heartbeat may have been on its way. One that echoes no recent heartbeat of this member can be older than the order.
    fn longest_delay(&self, said: &Heartbeat) -> Duration {
        let echo = said.echo_of(self.me.host).filter(|echo| echo.of == self.me && self.is_admitted());
        let is_late = echo.is_some_and(|echo| !self.support.is_recent(echo.seq, self.now));
        if is_late { RECENT_DEBT } else { self.timing().suspect }
    }

    /// SAFE-2: whether this host gives power back although it has no quorum. Only the return of that host may bring a quorum back.
    pub(super) fn pays_without_quorum(&self, host: HostId) -> bool {
        // SAFE-4: other hosts may be fencing it. They do not read one feed again while they switch the next one.
        let mut levels = BTreeSet::new();
        let has_one_feed =
            self.devices_of(host, Effect::Power).all(|(_, device)| levels.insert(device.level));
        // Hosts that can have a quorum without this one decide by themselves.
        let is_away =
            |who: &Incarnation| !self.quorum.view().contains(who) && self.lost.owed_from(who.host).is_none();
        let others = self.electorate.living().filter(is_away).count();
        self.is_in_gap()
            && others < self.needed().least(self.cluster.witness.is_some())
            && !self.departure.has_begun()
            && self.lost.owed_from(host).is_some()
            && (has_one_feed || self.is_out(host))
    }

    /// Whether the order may never have arrived: the host went silent with its device, as when its cord is pulled.
    pub(super) fn is_debt_in_doubt(&self, host: HostId) -> bool {
        let last = self.electorate.deaths().iter().rfind(|death| death.who.host == host);
        let has_left = self.accepted(host).is_some_and(|last| last.heartbeat.presence == Presence::Left);
        let is_fenced = self.is_out(host) && (has_left || last.is_some_and(|death| death.fenced));
        self.lost.owed_from(host).is_some() && !self.lost.pardoned.contains(&host) && !is_fenced
    }

    /// The record also ends the debt for the next boot.
    fn leave_unpaid(&mut self, host: HostId, why: &str, reason: Hindrance) {
        if self.lost.owed_from(host).is_some() {
            let what = format!("powering {} on again", self.name(host));
            self.withhold(host, (what, WithheldStep::PowerBack), (why.to_owned(), reason));
        }
        self.owe_nothing(host);
    }

    fn owe_nothing(&mut self, host: HostId) {
        self.drop_restore(host, Effect::Power);
        self.lost.power_owed.remove(&host);
    }

    /// A life of this host is counted, so it has its power, unless an order can still take that.
    pub(super) fn note_has_power(&mut self, host: HostId) {
        let owed =
            self.lost.owed_from(host).filter(|from| self.now < *from || self.offs_under_way().names(host));
        self.owe_nothing(host);
        self.lost.power_owed.extend(owed.map(|from| (host, from)));
        self.fences.offs.confirmed.remove(&host);
    }

    /// An operator says that a host is off, and may be at the open machine: no earlier order powers it on.
    pub(in crate::engine) fn forget_power_of(&mut self, host: HostId) {
        let running: Vec<Incarnation> =
            self.fences.running.keys().copied().filter(|who| who.host == host).collect();
        running.into_iter().for_each(|who| self.abandon(who));
        self.leave_unpaid(host, "an operator may be working on the host", Hindrance::Dead);
        self.fences.offs.heard.iter_mut().for_each(|heard| heard.offs.owed &= !bit(host));
        self.fences.offs.late.remove(&host);
        self.note_off_proven(host, Time(u64::MAX));
    }

    /// An operator's word is the proof of a death. The other members have to know that.
    pub(in crate::engine) fn note_confirmed(&mut self, host: HostId) {
        self.forget_power_of(host);
        self.cold.forget_forced(host);
        self.dirty |= self.fences.offs.confirmed.insert(host);
    }

    /// Takes the confirmations of which a host tells for the first time. `before` is its previous heartbeat.
    pub(in crate::engine) fn hear_of_confirmations(&mut self, said: &Heartbeat, before: Option<&Heartbeat>) {
        let new = said.offs.confirmed & !before.map_or(0, |before| before.offs.confirmed);
        let is_meant = |host: &HostId| {
            let mut lives = self.electorate.living().filter(|who| who.host == *host);
            new & bit(*host) != 0 && *host != self.me.host && lives.all(|who| said.dead.contains(who))
        };
        let hosts: Vec<HostId> = self.cluster.hosts.iter().map(|host| host.id).filter(is_meant).collect();
        for host in hosts {
            // A host that joins passes on no old confirmation.
            if self.is_admitted() { self.note_confirmed(host) } else { self.forget_power_of(host) }
        }
        // A new debt needs a new confirmation.
        let owed = said.offs.owed & !before.map_or(0, |before| before.offs.owed);
        self.fences.offs.confirmed.retain(|host| owed & bit(*host) == 0);
    }

    /// Beside an older agent, no confirmation is told, so each silent death of which a member tells may rest on one.
    pub(in crate::engine) fn may_be_confirmed_by(&self, said: &Heartbeat, dead: Incarnation) -> bool {
        let has_left = self.heartbeat_of(dead).is_some_and(|last| last.presence == Presence::Left);
        self.knows_older_agent(OWED_VERSION)
            && !said.fenced.contains(dead)
            && !has_left
            && !self.hears_another_life(dead)
    }

    /// Whether this host or another member is going to power a host on.
    pub(in crate::engine) fn is_owed_by_any(&self, host: HostId) -> bool {
        self.owed_power().contains_key(&host)
            || self.may_be_struck_late(host)
            || self.fences.offs.heard.iter().any(|heard| heard.offs.owed & bit(host) != 0)
    }

    /// Whether an order of this cluster may have taken the power that this life lacks: the present fence's, an earlier one's, or one
    /// of a coordinator that is gone. A host that was off before any order was switched off by a person, who may be at the open machine.
    pub(super) fn may_have_cut(&self, who: Incarnation) -> bool {
        let running = self.fences.running.get(&who);
        let was_member = running.is_none_or(|running| running.authority != Authority::OperatorOfOutsider);
        running.is_some_and(|running| running.power.has_cut())
            || self.lost.owed_from(who.host).is_some()
            || self.may_be_struck_late(who.host)
            || (was_member
                && (self.has_spent_budget(who) || self.is_exempt(who) || self.may_be_fenced_by_another(who)))
    }

    /// A coordinator can fail between an order and the heartbeat that tells of it. Its successor then knows only that the coordinator
    /// had enough hosts for a quorum without the victim. A restarted agent that has not heard the victim assumes the same of its previous
    /// process.
    fn may_be_fenced_by_another(&self, who: Incarnation) -> bool {
        let lost = self.quorum.outside_since(who);
        if lost.is_none() && self.peers.counted_since(who).is_none() {
            return true;
        }
        let suspect = self.timing().suspect;
        let peers = self.peers.all().filter_map(|peer| peer.accepted.as_ref());
        peers.filter(|last| lost.is_none_or(|lost| last.at.after(suspect) >= lost)).any(|last| {
            let (said, view) = (&last.heartbeat, &last.heartbeat.view);
            said.from != who
                && self.switcher_among(view.iter(), who.host) == Some(said.from)
                && !view.contains(who)
                && said.electorate.contains(who)
                && view.len() >= self.cluster.needed(said.electorate.iter().map(|who| who.host)).least(true)
        })
    }
}
