//! Walls: a host is cut from the network of every other one, by the firewall of each. The coordinator orders it in its heartbeats,
//! each host reads its own firewall back in its own, and only all of them together are a proof.
//!
//! A wall is against one life. Once up it stays until that life is dead, whatever becomes of the order: somebody may hold the proof
//! by then (PROTOCOL, "Isolation": "It is never opened again for that incarnation").

use std::collections::BTreeSet;

use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, LadderOrder};
use palisade_proto::message::{IncarnationSet, MemberPresence};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::PEER_FIREWALL_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time, mutant};

use super::outcomes::answer_in_words;
use super::{FIREWALL_REST, PeerFirewall, Purpose};
use crate::config::{Device, FencingMode};
use crate::engine::Engine;
use crate::engine::alarms::Key;
use crate::record::{self, AlarmCode};

/// Whoever flushes the rules of a host takes the wall down with them: so often a wall that stands is read again.
const WATCH: Duration = Duration::secs(1);

impl Engine {
    /// The device by which every other host keeps this one out.
    fn wall_device(&self, host: HostId) -> Option<(DeviceId, &Device)> {
        (0u16..)
            .map(DeviceId)
            .zip(&self.cluster.devices)
            .find(|(_, device)| device.target_host == host && device.kind.is_peer_firewall())
    }

    pub(super) fn is_wall(&self, device: DeviceId) -> bool {
        self.cluster.devices.get(usize::from(device.0)).is_some_and(|device| device.kind.is_peer_firewall())
    }

    /// Takes over the rules that an earlier process has left in the firewall, before anything else is known.
    pub(in crate::engine) fn remember_walls(&mut self, saved: &[Incarnation]) {
        let now = self.now;
        let hosts: Vec<HostId> = self
            .cluster
            .devices
            .iter()
            .filter(|device| device.kind.is_peer_firewall())
            .map(|device| device.target_host)
            .collect();
        for host in hosts.into_iter().filter(|host| *host != self.me.host) {
            self.fences.walls.insert(host, PeerFirewall::unknown(host, now));
        }
        for who in saved {
            self.fences.walls.insert(who.host, PeerFirewall::restored(*who, now));
        }
    }

    /// The lives that this host's firewall is to keep out: for `/run`.
    pub(in crate::engine) fn wanted_walls(&self) -> impl Iterator<Item = Incarnation> {
        self.fences.walls.values().filter(|wall| wall.wanted).map(|wall| wall.against)
    }

    /// The walls for the heartbeat. Empty while a host is heard that could not read them.
    pub(in crate::engine) fn told_walls(&self) -> (IncarnationSet, IncarnationSet) {
        let old = self.heard().any(|accepted| accepted.heartbeat.max_wire_version < PEER_FIREWALL_VERSION);
        let walls = || self.fences.walls.values().filter(|wall| !old && wall.is_named());
        let walled = walls().filter(|wall| wall.stands(self.now)).map(|wall| wall.against).collect();
        (walls().map(|wall| wall.against).collect(), walled)
    }

    /// SAFE-2: an order counts if it is the coordinator's, of a view in which this host stands and with a quorum of its own. A host
    /// that is not taken in yet has neither, and follows whoever coordinates.
    pub(in crate::engine) fn follow_walls(&mut self, heartbeat: &Heartbeat) {
        if heartbeat.firewall_blocks.is_empty()
            || heartbeat.config_digest != self.digest
            || heartbeat.presence != MemberPresence::Admitted
            || self.shadows()
            || self.departure.has_begun()
        {
            return;
        }
        let joins = self.membership.presence() == MemberPresence::Joining;
        let coordinates = match joins {
            false => {
                self.quorum.view().first() == Some(&heartbeat.from)
                    && heartbeat.lineage == self.membership.found()
                    && self.is_quorate(self.now)
            }
            true => is_coordinators(heartbeat),
        };
        if !coordinates {
            return;
        }
        for who in heartbeat.firewall_blocks.iter().filter(|who| who.host != self.me.host).collect::<Vec<_>>()
        {
            // A member fences nobody whom it would not fence itself: what is said may be a wall that only still stands.
            let lost = match joins {
                true => !heartbeat.view.contains(who) && !heartbeat.dead.contains(who),
                false => self.is_victim(who),
            };
            if lost {
                self.raise_wall(who);
            }
        }
    }

    fn raise_wall(&mut self, who: Incarnation) {
        let now = self.now;
        let stands = self.fences.walls.get(&who.host).is_some_and(|wall| wall.wanted && wall.against == who);
        if stands || self.wall_device(who.host).is_none() {
            return;
        }
        let asked = self.fences.walls.get(&who.host).and_then(|wall| wall.asked);
        // It is put up without a look first.
        let wall =
            PeerFirewall { reads: Some(DeviceReading::Unknown), asked, ..PeerFirewall::restored(who, now) };
        self.fences.walls.insert(who.host, wall);
        self.dirty = true;
        // A restart of the agent must know whom the rules are against.
        self.save();
    }

    /// Lives for which there is no reason any more.
    fn lower_walls(&mut self) {
        let wanted: Vec<Incarnation> = self.wanted_walls().collect();
        let over: Vec<Incarnation> = wanted.into_iter().filter(|who| self.is_wall_over(*who)).collect();
        let now = self.now;
        let walls = self.fences.walls.values_mut();
        for wall in walls.filter(|wall| wall.wanted && over.contains(&wall.against)) {
            wall.turn(false, now);
        }
        if !over.is_empty() {
            self.dirty = true;
            self.save();
        }
    }

    /// Whether the life that a wall is against is over.
    fn is_wall_over(&self, who: Incarnation) -> bool {
        let said = || {
            self.heard().map(|accepted| &*accepted.heartbeat).filter(|said| said.config_digest == self.digest)
        };
        let mut coordinators = said().filter(|said| is_coordinators(said));
        match self.membership.presence() {
            // Nobody heard is no word that it is dead; and one that is counted by now is as good as a member.
            MemberPresence::Joining => {
                let over = |said: &Heartbeat| {
                    said.dead.contains(who)
                        || !(said.firewall_blocks.contains(who) || said.electorate.contains(who))
                };
                !self.electorate.is_living(who) && coordinators.any(over)
            }
            MemberPresence::Admitted | MemberPresence::AgentRestarting
                if mutant::is_active(Mutant::WallFallsWithOrder) =>
            {
                let ordered = coordinators.any(|said| said.firewall_blocks.contains(who))
                    || self.fences.running.contains_key(&who)
                    || self.electorate.is_cut(who);
                !self.electorate.is_living(who) || !ordered
            }
            MemberPresence::Admitted | MemberPresence::AgentRestarting => !self.electorate.is_living(who),
            // The next life keeps it until it has heard.
            MemberPresence::Left => false,
        }
    }

    /// Does what is due about each wall of this host.
    pub(super) fn run_walls(&mut self) {
        if self.fences.walls.is_empty() && self.electorate.cut().next().is_none() {
            return;
        }
        // Whoever is cut is kept out by everybody, also by those who learned it from others.
        let cut =
            self.electorate.cut().filter(|who| who.host != self.me.host && self.electorate.is_living(*who));
        let cut: Vec<Incarnation> =
            cut.filter(|_| self.membership.presence() != MemberPresence::Left && !self.shadows()).collect();
        cut.into_iter().for_each(|who| self.raise_wall(who));
        self.lower_walls();
        let hosts: Vec<HostId> = self.fences.walls.keys().copied().collect();
        hosts.into_iter().for_each(|host| self.keep_wall(host));
    }

    fn keep_wall(&mut self, host: HostId) {
        let now = self.now;
        let device = self.wall_device(host).map(|(id, device)| (id, device.answer_timeout));
        let Some(wall) = self.fences.walls.get_mut(&host) else { return };
        let Some((device, deadline)) = device else {
            let what = format!(
                "this host's firewall still blocks {}, whose `nft` device was removed from the configuration: run `nft delete table inet palisade`",
                self.name(host)
            );
            return self.alarms.raise_for(&mut self.actions, wall_alarm(host), what);
        };
        if let Some(until) = wall.asked.filter(|until| now < *until) {
            return self.wake_at(until);
        }
        wall.asked = None;
        if now < wall.due {
            let due = wall.due;
            return self.wake_at(due);
        }
        let (against, wanted) = (wall.against, wall.wanted);
        let command = match (wanted, wall.reads) {
            (false, Some(DeviceReading::On)) => {
                self.fences.walls.remove(&host);
                self.alarms.clear(&mut self.actions, wall_alarm(host));
                self.dirty = true;
                return;
            }
            (_, None) | (true, Some(DeviceReading::Off)) => DeviceCommand::Read,
            (true, Some(DeviceReading::On | DeviceReading::Unknown)) => DeviceCommand::Off,
            (false, Some(DeviceReading::Off | DeviceReading::Unknown)) => DeviceCommand::On,
        };
        let may = match command {
            DeviceCommand::Off => self.may_wall(against),
            // Of what an earlier life has left nobody here knows more than those who are members.
            DeviceCommand::On => {
                against.id.0 != [0; 8]
                    || self.membership.presence() != MemberPresence::Joining
                    || self.hears_coordinator()
            }
            DeviceCommand::Read | DeviceCommand::VerifyPath => true,
        };
        if !may {
            return self.wait_with_wall(host, self.timing().heartbeat_interval);
        }
        let deadline = now.after(deadline);
        if let Some(wall) = self.fences.walls.get_mut(&host) {
            wall.asked = Some(deadline.after(FIREWALL_REST));
            wall.switched |= command != DeviceCommand::Read;
        }
        self.wake_at(deadline.after(FIREWALL_REST));
        self.intend(Purpose::PeerFirewall(against), LadderOrder { device, command, deadline, attempt: 1 });
    }

    fn wait_with_wall(&mut self, host: HostId, pause: Duration) {
        let due = self.now.after(pause);
        if let Some(wall) = self.fences.walls.get_mut(&host) {
            (wall.due, wall.asked) = (due, None);
        }
        self.wake_at(due);
    }

    fn shadows(&self) -> bool {
        self.cluster.fencing.mode == FencingMode::Shadow
    }

    fn hears_coordinator(&self) -> bool {
        let mut said = self.heard().map(|accepted| &accepted.heartbeat);
        said.any(|said| is_coordinators(said) && said.config_digest == self.digest)
    }

    /// SAFE-2: whether this host may put up the wall now: while it takes the life for lost and has a quorum, or once that life is cut
    /// for good. Whoever is not a member yet follows the coordinator that it hears.
    fn may_wall(&self, who: Incarnation) -> bool {
        if self.membership.presence() == MemberPresence::Joining || self.shadows() {
            return !self.shadows();
        }
        let quorate = self.is_quorate(self.now) || mutant::is_active(Mutant::WallUnasked);
        let lost = quorate && !self.quorum.view().contains(&who);
        self.electorate.is_living(who) && (lost || self.electorate.is_cut(who))
    }

    pub(super) fn may_switch_wall(&self, who: Incarnation, command: DeviceCommand) -> bool {
        let wall = self.fences.walls.get(&who.host).filter(|wall| wall.against == who);
        match command {
            DeviceCommand::Off => wall.is_some_and(|wall| wall.wanted) && self.may_wall(who),
            DeviceCommand::On => wall.is_some_and(|wall| !wall.wanted),
            DeviceCommand::Read | DeviceCommand::VerifyPath => false,
        }
    }

    /// How far the right to switch it reaches: opening needs none, and neither does what is cut for good.
    pub(super) fn wall_stands_until(&self, who: Incarnation, command: DeviceCommand) -> Option<Time> {
        match command {
            DeviceCommand::Off
                if self.membership.presence() != MemberPresence::Joining && !self.electorate.is_cut(who) =>
            {
                self.quorum.until()
            }
            DeviceCommand::Off | DeviceCommand::On | DeviceCommand::Read | DeviceCommand::VerifyPath => {
                Some(Time(u64::MAX))
            }
        }
    }

    /// It was not sent: the quorum was lost, or the journal was slow.
    pub(super) fn withdraw_wall(&mut self, who: Incarnation) {
        self.wait_with_wall(who.host, self.timing().heartbeat_interval);
    }

    /// This host's own firewall has answered. False if nothing is new: that is not written down.
    pub(super) fn take_wall_answer(
        &mut self,
        who: Incarnation,
        command: DeviceCommand,
        answer: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        let (now, heartbeat) = (self.now, self.timing().heartbeat_interval);
        let name = self.name(who.host).to_owned();
        let Some(wall) = self.fences.walls.get_mut(&who.host) else { return false };
        wall.asked = None;
        let before = (wall.stands(now), wall.reads);
        // One that was raised or lowered meanwhile is looked at anew.
        let current = wall.against == who
            && (command != DeviceCommand::Off || wall.wanted)
            && (command != DeviceCommand::On || !wall.wanted);
        let should = if wall.wanted { DeviceReading::Off } else { DeviceReading::On };
        match answer {
            _ if !current => (wall.reads, wall.due) = (None, now),
            Ok(DeviceResponse::Reading(reading)) if *reading == should => {
                (wall.reads, wall.read_at, wall.rest, wall.switched) =
                    (Some(should), now, FIREWALL_REST, false);
                wall.due = if wall.wanted { now.after(WATCH) } else { now };
            }
            Ok(DeviceResponse::Reading(reading)) => {
                (wall.reads, wall.due) = (Some(*reading), now);
                if wall.switched {
                    wall.tire(now);
                }
            }
            Ok(
                DeviceResponse::Acknowledged
                | DeviceResponse::AlreadyInState
                | DeviceResponse::PathVerified(_),
            ) => {
                (wall.reads, wall.due) = (None, now);
            }
            Err(DeviceError::Cancelled) => (wall.reads, wall.due) = (None, now.after(heartbeat)),
            Err(_) => {
                (wall.reads, wall.switched) = (None, false);
                wall.tire(now);
            }
        }
        let news = before.1 != wall.reads && (wall.is_named() || wall.reads != Some(DeviceReading::On));
        let (after, due) = (wall.stands(now), wall.due);
        self.dirty |= before.0 != after;
        self.wake_at(due);
        let what = answer.as_ref().err().filter(|failure| **failure != DeviceError::Cancelled);
        let what = what.map(|failure| {
            format!("this host cannot change its firewall rules for {name}: {failure}. Check that nftables is installed")
        });
        self.alarms.set(&mut self.actions, wall_alarm(who.host), what);
        command != DeviceCommand::Read || (answer.is_ok() && news)
    }

    /// Carries out an order for the firewalls of all hosts. The coordinator's own firewall is one of them.
    pub(super) fn order_walls(&mut self, purpose: Purpose, order: LadderOrder) {
        let host = purpose.host();
        let answer = match (purpose, order.command) {
            (Purpose::Fence(victim), DeviceCommand::Off) => {
                self.raise_wall(victim);
                Ok(DeviceResponse::Acknowledged)
            }
            (Purpose::Restore(..), DeviceCommand::On) => Ok(DeviceResponse::Acknowledged),
            (Purpose::Fence(victim), DeviceCommand::Read) => {
                Ok(DeviceResponse::Reading(self.walls_read(victim)))
            }
            (Purpose::Restore(..), DeviceCommand::Read) => Ok(DeviceResponse::Reading(self.walls_open(host))),
            (Purpose::Fence(_), DeviceCommand::On | DeviceCommand::VerifyPath)
            | (Purpose::Restore(..), DeviceCommand::Off | DeviceCommand::VerifyPath)
            | (Purpose::Cold(_) | Purpose::PeerFirewall(_), _) => Err(DeviceError::Cancelled),
        };
        if matches!(order.command, DeviceCommand::Off | DeviceCommand::On) {
            // SAFE-4: only what a host says after it has heard of this order is a reading of it.
            self.fences.wall_orders.insert(host, self.next_seq);
            self.dirty = true;
        }
        let wanted = match purpose {
            Purpose::Restore(..) => DeviceReading::On,
            Purpose::Fence(_) | Purpose::Cold(_) | Purpose::PeerFirewall(_) => DeviceReading::Off,
        };
        let answers = !matches!(&answer, Ok(DeviceResponse::Reading(reading)) if *reading != wanted);
        if answers {
            let event = record::OrderAnswered {
                victim: self.host_life(self.whom(purpose)),
                device: self.device_name(order.device),
                command: order.command,
                answer: answer_in_words(&answer),
                took_ms: 0,
                code: Some((&answer).into()),
            };
            self.record(event);
        }
        let now = self.now;
        if let Some(chain) = self.chain_of(purpose, order.device) {
            chain.handle_answer(order.device, order.command, order.attempt, answer, now);
        }
    }

    /// SAFE-4: off is what this host and every other one that could serve the victim has read back, after the order.
    fn walls_read(&self, victim: Incarnation) -> DeviceReading {
        let mine = self.fences.walls.get(&victim.host).filter(|wall| wall.against == victim);
        match mine {
            None => DeviceReading::On,
            Some(wall) if wall.stands(self.now) && self.walls_lack(victim).is_empty() => DeviceReading::Off,
            Some(_) => DeviceReading::Unknown,
        }
    }

    /// Who has not said since the order that it keeps this life out: members, and whoever else is heard.
    pub(super) fn walls_lack(&self, victim: Incarnation) -> Vec<HostId> {
        if mutant::is_active(Mutant::WallOfOneProves) {
            return Vec::new();
        }
        let ordered = self.fences.wall_orders.get(&victim.host);
        let says = |heartbeat: &Heartbeat| {
            let echo = heartbeat.echo_of(self.me.host).filter(|echo| echo.sender == self.me);
            let knows = echo.is_some_and(|echo| ordered.is_some_and(|ordered| echo.seq >= *ordered));
            // A peer that reads another configuration keeps out other addresses.
            let alike = heartbeat.config_digest == self.digest;
            knows && alike && heartbeat.verified_firewall_blocks.contains(victim)
        };
        let members = self.electorate.living().filter(|who| *who != self.me && who.host != victim.host);
        let silent = members.filter(|who| !self.hears(*who).is_some_and(says)).map(|who| who.host);
        let others = self.heard().map(|accepted| &accepted.heartbeat).filter(|other| {
            other.presence != MemberPresence::Left && other.from.host != victim.host && !says(other)
        });
        let lack: BTreeSet<HostId> = silent.chain(others.map(|other| other.from.host)).collect();
        lack.into_iter().collect()
    }

    /// On is what nobody who is counted says anything against, this host included, and after the order.
    fn walls_open(&self, host: HostId) -> DeviceReading {
        let mine = self.fences.walls.get(&host);
        if mine
            .is_some_and(|wall| wall.is_named() || wall.reads.is_some_and(|reads| reads != DeviceReading::On))
        {
            return DeviceReading::Unknown;
        }
        let ordered = self.fences.wall_orders.get(&host);
        let open = |heartbeat: &Heartbeat| {
            let echo = heartbeat.echo_of(self.me.host).filter(|echo| echo.sender == self.me);
            echo.is_some_and(|echo| ordered.is_some_and(|ordered| echo.seq >= *ordered))
                && heartbeat.config_digest == self.digest
                && heartbeat.firewall_blocks.iter().all(|who| who.host != host)
        };
        let mut members = self.electorate.living().filter(|who| *who != self.me && who.host != host);
        match members.all(|who| self.heartbeat_of(who).is_some_and(open)) {
            true => DeviceReading::On,
            false => DeviceReading::Unknown,
        }
    }

    /// The configuration changed: what was asked of the devices of before is not awaited.
    pub(super) fn look_at_walls_anew(&mut self) {
        let now = self.now;
        self.fences.wall_orders.clear();
        for wall in self.fences.walls.values_mut() {
            wall.turn(wall.wanted, now);
            wall.asked = None;
        }
    }
}

/// Whether the host that sent it calls itself the coordinator of a quorate view.
fn is_coordinators(heartbeat: &Heartbeat) -> bool {
    heartbeat.presence == MemberPresence::Admitted
        && heartbeat.quorate
        && heartbeat.view.iter().next() == Some(heartbeat.from)
}

fn wall_alarm(host: HostId) -> Key {
    (host, AlarmCode::PeerFirewallFailed).into()
}
