//! Orders to power off that may still take effect (PROTOCOL, "Orders under way"). An order cannot be recalled, and a BMC needs up to 20 s.
//!
//! Decides: which hosts are told of such an order, and when this host leaves for one. Never: that a host is dead.

use palisade_ladder::attempt::may_have_acted;
use palisade_ladder::{Command, DeviceId, Failure, Reading, Response};
use palisade_proto::message::{Offs, Presence};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::{OFFS_VERSION, OWED_VERSION};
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
        crate::owed_power::power_timeout(&self.cluster, host)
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
        let follows = before.is_some() || self.heard_offs().names(victim.host);
        let is_repeated =
            (follows && reads != Some(Reading::Off)) || before.is_some_and(|before| before.is_repeated);
        self.fences.offs.own.push(OwnOff {
            is_repeated,
            victim,
            device,
            sent: self.now,
            until: self.now.after(self.power_timeout(victim.host)),
            may_expect,
            is_expected: is_expected || before.is_some_and(|before| before.is_expected),
        });
        self.expect_late_off(victim.host, reads != Some(Reading::Off));
        self.dirty = true;
        before
    }

    pub(super) fn reads_before_off(&self, purpose: Purpose) -> Option<Reading> {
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
        self.expect_late_off(off.victim.host, false);
        self.dirty = true;
    }

    /// The host is proven off. An order that was never answered can still take effect until `settled_at`.
    pub(super) fn note_off_proven(&mut self, host: HostId, settled_at: Time) {
        for off in self.fences.offs.own.iter_mut().filter(|off| off.victim.host == host) {
            (off.until, off.is_expected) =
                (if off.is_repeated { off.until } else { off.until.min(settled_at) }, false);
        }
    }

    /// Whether another order than the one that has been seen to work could still take the power of this host.
    pub(super) fn may_strike_again(&self, host: HostId) -> bool {
        self.fences.offs.own.iter().any(|off| off.victim.host == host && off.is_repeated)
    }

    /// Whether an earlier order of this host may have powered this life off.
    pub(super) fn has_ordered_off(&self, who: Incarnation) -> bool {
        self.fences.offs.own.iter().any(|off| off.victim == who && off.is_expected)
    }

    /// Whether an order of this host to power this life off can still take effect.
    pub(super) fn has_off_under_way(&self, who: Incarnation) -> bool {
        self.fences.offs.own.iter().any(|off| off.victim == who && self.now < off.until)
    }

    /// Takes the orders of which another host tells. They outlast its life.
    pub(in crate::engine) fn hear_of_offs(&mut self, said: &Heartbeat) {
        let (others, me) = (!bit(said.from.host), self.me);
        let orders = Offs::orders(said.offs.expected & others, said.offs.possible & others);
        // A member has taken over the debts of a dead life already. A host that joins may have to form the next cluster.
        let counts = if self.is_admitted() {
            self.electorate.is_living(said.from)
        } else {
            said.presence != Presence::Joining
        };
        let offs = Offs { owed: if counts { said.offs.owed } else { 0 }, ..orders };
        let named = self.cluster.hosts.iter().filter(|host| offs.names(host.id));
        let until = named.map(|host| self.now.after(self.power_timeout(host.id))).max();
        let until = until.or((offs.owed != 0).then_some(self.now));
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

    pub(super) fn own_offs(&self) -> Offs {
        let own = || self.fences.offs.own.iter().filter(|off| self.now < off.until);
        let hosts = |is_expected| {
            own()
                .filter(|off| off.is_expected == is_expected)
                .fold(0, |hosts, off| hosts | bit(off.victim.host))
        };
        Offs::orders(hosts(true), hosts(false))
    }

    pub(super) fn offs_under_way(&self) -> Offs {
        let (own, heard) = (self.own_offs(), self.heard_offs());
        Offs::orders(own.expected | heard.expected, own.possible | heard.possible)
    }

    fn heard_offs(&self) -> Offs {
        let heard = self.fences.offs.heard.iter().filter(|heard| self.now < heard.until);
        heard.fold(Offs::default(), |all, HeardOffs { offs, .. }| {
            Offs::orders(all.expected | offs.expected, all.possible | offs.possible)
        })
    }

    /// For the heartbeat.
    pub(in crate::engine) fn told_offs(&self) -> Offs {
        if self.knows_older_agent(OFFS_VERSION) || mutant::on(Mutant::OffUntold) {
            return Offs::default();
        }
        let Offs { expected, possible, .. } = self.own_offs();
        let itself = |is_so: bool| if is_so { bit(self.me.host) } else { 0 };
        let orders = Offs::orders(
            expected | itself(self.departure.is_for_power_off()),
            possible | itself(self.quorum.view().len() > 1 && self.may_lose_power(self.me)),
        );
        if self.knows_older_agent(OWED_VERSION) {
            return orders;
        }
        let confirmed = self.fences.offs.confirmed.iter().fold(0, |hosts, host| hosts | bit(*host));
        Offs { owed: self.told_owed(), confirmed, voted_ms: self.told_votes_ms(), ..orders }
    }

    pub(super) fn run_offs(&mut self) {
        self.run_doubt();
        let now = self.now;
        self.fences.offs.heard.retain(|heard| now < heard.until || heard.offs.owed != 0);
        if self.expects_off(self.me.host) && !mutant::on(Mutant::OffIgnored) {
            self.leave_for_power_off();
        }
        for off in self.fences.offs.own.clone() {
            self.watch_off(off);
        }
    }

    /// Follows an order whose fence was given up, until the host is off or the time is over.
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
        let is_off =
            off.is_expected && !off.is_repeated && !is_fenced && self.reads_off(host, off.sent, CONFIRMING);
        if !is_off && self.now < off.until {
            return self.wake_at(off.until);
        }
        self.take_own_off(host, off.device);
        self.dirty = true;
        // If this host has stood still, the heartbeats that it reads now are from before the order took effect.
        if self.lost.owed_from(host).is_some() {
            self.lost.owe_power(host, self.now);
        }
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
    }
}
