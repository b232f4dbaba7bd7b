//! Orders to power off that may still take effect (PROTOCOL, "Orders under way"). An order cannot be recalled, and a BMC needs up to 20 s.
//!
//! Decides: which hosts are told of such an order, when this host leaves for one, and when it must not send one itself (I5). Never: that a
//! host is dead.

use std::collections::BTreeSet;

use palisade_ladder::attempt::{SETTLE_DEADLINES, may_have_acted};
use palisade_ladder::{Command, DeviceId, Effect, Failure, Reading, Response};
use palisade_proto::message::{Offs, Presence};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::OFFS_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};

use super::outcomes::answer_in_words;
use super::{Authority, Flight, Purpose};
use crate::admin::bit;
use crate::engine::Engine;
use crate::engine::cold::CONFIRMING;
use crate::engine::workloads::echoes;
use crate::persisted::{HeardOffs, OwnOff};
use crate::record::{self, AlarmCode};

impl Engine {
    /// How long an order to power this host off can take effect.
    pub(in crate::engine) fn power_timeout(&self, host: HostId) -> Duration {
        let takes = |device: &crate::config::Device| {
            device.power_timeout.max(device.deadline.times(SETTLE_DEADLINES))
        };
        let power = self.cluster.devices_of(host).filter(|device| device.effect == Effect::Power);
        power.map(takes).max().unwrap_or_default()
    }

    /// An order to power off is about to leave. Returns the order that it follows at this device.
    pub(super) fn note_off_sent(&mut self, purpose: Purpose, device: DeviceId) -> Option<OwnOff> {
        let (victim, reads) = (self.whom(purpose), self.reads_before_off(purpose));
        let before = self.take_own_off(victim.host, device);
        let verifies =
            self.cluster.devices.get(usize::from(device.0)).is_some_and(|device| device.kind.verifies());
        let works = self.fences.paths.get(&device).is_some_and(|path| path.read_on && path.error.is_none());
        // An operator who fences a member waits for the proof by its power, and a host that reads off has nothing to give up.
        let may_expect = reads != Some(Reading::Off) && !self.quorum.view().contains(&victim);
        let is_expected = may_expect && (reads == Some(Reading::On) || (verifies && works));
        self.fences.offs.own.push(OwnOff {
            victim,
            device,
            sent: self.now,
            until: self.now.after(self.power_timeout(victim.host)),
            may_expect,
            is_expected: is_expected || before.is_some_and(|before| before.is_expected),
        });
        self.dirty = true;
        before
    }

    fn reads_before_off(&self, purpose: Purpose) -> Option<Reading> {
        match purpose {
            Purpose::Fence(victim) => self.fences.running.get(&victim)?.power.reads(),
            Purpose::Cold(host) => self.cold.last_reading(host),
            Purpose::Restore(..) | Purpose::PeerFirewall(_) => None,
        }
    }

    fn take_own_off(&mut self, host: HostId, device: DeviceId) -> Option<OwnOff> {
        let own = &mut self.fences.offs.own;
        let at = own.iter().position(|off| (off.victim.host, off.device) == (host, device))?;
        Some(own.remove(at))
    }

    pub(super) fn note_off_answered(&mut self, flight: &Flight, answer: &Result<Response, Failure>) {
        let Some(off) = self.take_own_off(flight.purpose.host(), flight.device) else { return };
        let until = self.now.after(self.power_timeout(off.victim.host));
        self.fences.offs.own.extend(match answer {
            Ok(Response::AlreadySo) => flight.earlier_off,
            Err(failure) if !may_have_acted(failure) => flight.earlier_off,
            Ok(_) => Some(OwnOff { until, is_expected: off.is_expected || off.may_expect, ..off }),
            Err(_) => Some(OwnOff { until, ..off }),
        });
        self.dirty = true;
    }

    /// The host is proven off. An order that was never answered can still take effect until `settled_at`.
    pub(super) fn note_off_proven(&mut self, host: HostId, settled_at: Time) {
        for off in self.fences.offs.own.iter_mut().filter(|off| off.victim.host == host) {
            (off.until, off.is_expected) = (off.until.min(settled_at), false);
        }
    }

    /// Whether an earlier order of this host may have powered this life off.
    pub(super) fn has_ordered_off(&self, who: Incarnation) -> bool {
        self.fences.offs.own.iter().any(|off| off.victim == who && off.is_expected)
    }

    /// Takes the orders of which another host tells. They outlast its life.
    pub(in crate::engine) fn hear_of_offs(&mut self, said: &Heartbeat) {
        let (others, me) = (!bit(said.from.host), self.me);
        let offs = Offs { expected: said.offs.expected & others, possible: said.offs.possible & others };
        let named = self.cluster.hosts.iter().filter(|host| offs.names(host.id));
        let until = named.map(|host| self.now.after(self.power_timeout(host.id))).max();
        let known = &mut self.fences.offs;
        known.heard.retain(|heard| heard.from != said.from);
        known.heard.extend(until.map(|until| HeardOffs { from: said.from, offs, until }));
        if known.gap_end.is_some_and(|(_, seq)| echoes(said, me, seq)) || said.presence == Presence::Left {
            known.unheard.remove(&said.from);
        }
    }

    /// Whether a device has got an order for this host that has not been seen to take effect.
    pub(in crate::engine) fn expects_off(&self, host: HostId) -> bool {
        self.offs_under_way().expects(host)
    }

    /// Whether the fence of a lost host only waits for its BMC, so that no person is needed.
    pub(in crate::engine) fn awaits_power_off(&self, host: HostId) -> bool {
        self.expects_off(host) && !self.alarms.stands((host, AlarmCode::FenceFailed))
    }

    /// Whether an operator's fence of a member has sent its order.
    pub(in crate::engine) fn is_fenced_by_hand(&self, who: Incarnation) -> bool {
        self.fences.running.get(&who).is_some_and(|running| running.authority == Authority::Operator)
            && self.own_offs().names(who.host)
    }

    fn own_offs(&self) -> Offs {
        let own = || self.fences.offs.own.iter().filter(|off| self.now < off.until);
        let hosts = |is_expected| {
            own()
                .filter(|off| off.is_expected == is_expected)
                .fold(0, |hosts, off| hosts | bit(off.victim.host))
        };
        Offs { expected: hosts(true), possible: hosts(false) }
    }

    fn offs_under_way(&self) -> Offs {
        let heard = self.fences.offs.heard.iter().filter(|heard| self.now < heard.until);
        heard.fold(self.own_offs(), |all, HeardOffs { offs, .. }| Offs {
            expected: all.expected | offs.expected,
            possible: all.possible | offs.possible,
        })
    }

    /// Whether this host has been without a quorum for so long that other hosts may have had one.
    pub(super) fn is_in_gap(&self) -> bool {
        // A majority waits for a lease when it drops a host that is still heard. No order for all of it fits into that time.
        let (view, voters) = (self.quorum.view().len(), self.electorate.counted().len());
        let gap = self.timing().suspect.times(if view < voters && view * 2 > voters { 2 } else { 1 });
        self.is_admitted() && self.quorum.lost_since().is_some_and(|since| self.now >= since.after(gap))
    }

    /// The quorum is back. Until the other members have been heard, any of them may have ordered this host off.
    pub(in crate::engine) fn note_gap_end(&mut self) {
        self.note_gap();
        let known = &mut self.fences.offs;
        if !known.unheard.is_empty() && known.gap_end.is_none() {
            known.gap_end = Some((self.now, self.next_seq));
            self.dirty = true;
        }
    }

    /// A member that dies during the gap may have sent an order before.
    pub(in crate::engine) fn note_gap(&mut self) {
        if self.is_in_gap() && !self.replays_older_fences {
            self.begin_gap();
        }
    }

    /// A new process of a member does not know for how long its host has been without a quorum.
    pub(in crate::engine) fn begin_gap(&mut self) {
        let others: BTreeSet<Incarnation> =
            self.electorate.counted().iter().copied().filter(|who| *who != self.me).collect();
        let has_left =
            |who: &Incarnation| self.heartbeat_of(*who).is_some_and(|said| said.presence == Presence::Left);
        let others: Vec<Incarnation> = others.into_iter().filter(|who| !has_left(who)).collect();
        self.fences.offs.unheard.extend(others);
        self.fences.offs.gap_end = None;
    }

    /// Whether an order to power this member off may be under way.
    fn may_lose_power(&self, who: Incarnation) -> bool {
        let says_so = match who == self.me {
            true => !self.fences.offs.unheard.is_empty() && !mutant::on(Mutant::OffAfterGap),
            false => self.heartbeat_of(who).is_some_and(|said| said.offs.names(who.host)),
        };
        says_so || self.offs_under_way().names(who.host)
    }

    /// I5: whether a host of the view is sure to keep its power, so that this host may power another one off.
    pub(in crate::engine) fn one_stays_on(&self) -> bool {
        self.quorum.view().iter().any(|who| !self.may_lose_power(*who))
    }

    /// For the heartbeat.
    pub(in crate::engine) fn told_offs(&self) -> Offs {
        if self.knows_older_agent(OFFS_VERSION) || mutant::on(Mutant::OffUntold) {
            return Offs::default();
        }
        let Offs { expected, possible } = self.own_offs();
        let itself = |is_so: bool| if is_so { bit(self.me.host) } else { 0 };
        Offs {
            expected: expected | itself(self.departure.is_for_power_off()),
            possible: possible | itself(self.quorum.view().len() > 1 && self.may_lose_power(self.me)),
        }
    }

    pub(super) fn run_offs(&mut self) {
        self.note_gap();
        let (now, takes) = (self.now, self.power_timeout(self.me.host));
        let known = &mut self.fences.offs;
        known.heard.retain(|heard| now < heard.until);
        if known.gap_end.take_if(|(at, _)| now >= at.after(takes) || known.unheard.is_empty()).is_some() {
            known.unheard.clear();
            self.dirty = true;
        }
        if self.expects_off(self.me.host) && !mutant::on(Mutant::OffIgnored) {
            self.leave_for_power_off();
        }
        for off in self.fences.offs.own.clone() {
            self.watch_off(off);
        }
    }

    /// Follows an order whose fence was given up, until the host is off or the time is over. Then the host is owed its power.
    fn watch_off(&mut self, off: OwnOff) {
        let host = off.victim.host;
        let is_awaited = self
            .fences
            .flights
            .values()
            .any(|flight| (flight.device, flight.command) == (off.device, Command::Off));
        if is_awaited {
            // The device may act at any time until it has answered.
            let until = self.now.after(self.power_timeout(host));
            let own = self
                .fences
                .offs
                .own
                .iter_mut()
                .filter(|own| own.device == off.device && own.victim == off.victim);
            return own.for_each(|own| own.until = until);
        }
        let is_fenced = self.fences.running.keys().any(|who| who.host == host);
        let is_off = off.is_expected && !is_fenced && self.reads_off(host, off.sent, CONFIRMING);
        if !is_off && self.now < off.until {
            return self.wake_at(off.until);
        }
        self.take_own_off(host, off.device);
        self.dirty = true;
        if is_off {
            let answer = Ok(Response::Reads(Reading::Off));
            self.record(record::OrderAnswered {
                victim: self.host_life(off.victim),
                device: self.device_name(off.device),
                command: Command::Read,
                answer: answer_in_words(&answer),
                took_ms: 0,
                code: Some((&answer).into()),
            });
        }
        // A host that was silent all the time may have been confirmed dead by an operator, who may be at the open machine.
        let last = self.accepted(host).filter(|last| last.at >= off.sent);
        if off.is_expected && last.is_some_and(|last| self.hears(last.heartbeat.from).is_none()) {
            self.lost.owe_power(host, self.now);
        }
    }
}
