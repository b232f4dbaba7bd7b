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

use super::outcomes::describe_answer;
use super::{FIREWALL_RETRY_DELAY, OrderPurpose, PeerFirewall};
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::record::{self, AlarmCode};
use palisade_config::{Device, FencingMode};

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

    pub(super) fn is_peer_firewall(&self, device: DeviceId) -> bool {
        self.cluster.devices.get(usize::from(device.0)).is_some_and(|device| device.kind.is_peer_firewall())
    }

    /// Takes over the rules that an earlier process has left in the firewall, before anything else is known.
    pub(in crate::engine) fn restore_firewall_blocks(&mut self, saved: &[Incarnation]) {
        let now = self.now;
        let hosts: Vec<HostId> = self
            .cluster
            .devices
            .iter()
            .filter(|device| device.kind.is_peer_firewall())
            .map(|device| device.target_host)
            .collect();
        for host in hosts.into_iter().filter(|host| *host != self.me.host) {
            self.fences.peer_firewalls.insert(host, PeerFirewall::unknown(host, now));
        }
        for who in saved {
            self.fences.peer_firewalls.insert(who.host, PeerFirewall::restored(*who, now));
        }
    }

    /// The lives that this host's firewall is to keep out: for `/run`.
    pub(in crate::engine) fn wanted_firewall_blocks(&self) -> impl Iterator<Item = Incarnation> {
        self.fences.peer_firewalls.values().filter(|wall| wall.should_block).map(|wall| wall.incarnation)
    }

    /// The walls for the heartbeat. Empty while a host is heard that could not read them.
    pub(in crate::engine) fn advertised_firewall_blocks(&self) -> (IncarnationSet, IncarnationSet) {
        let old =
            self.heard_peers().any(|accepted| accepted.heartbeat.max_wire_version < PEER_FIREWALL_VERSION);
        let walls = || self.fences.peer_firewalls.values().filter(|wall| !old && wall.has_incarnation());
        let walled = walls().filter(|wall| wall.is_blocking(self.now)).map(|wall| wall.incarnation).collect();
        (walls().map(|wall| wall.incarnation).collect(), walled)
    }

    /// SAFE-2: an order counts if it is the coordinator's, of a view in which this host stands and with a quorum of its own. A host
    /// that is not taken in yet has neither, and follows whoever coordinates.
    pub(in crate::engine) fn follow_firewall_orders(&mut self, heartbeat: &Heartbeat) {
        if heartbeat.firewall_blocks.is_empty()
            || heartbeat.config_digest != self.config_digest
            || heartbeat.presence != MemberPresence::Admitted
            || self.shadows()
            || self.exit_state.has_begun()
        {
            return;
        }
        let joins = self.membership.presence() == MemberPresence::Joining;
        let coordinates = match joins {
            false => {
                self.quorum.view().first() == Some(&heartbeat.from)
                    && heartbeat.lineage == self.membership.cold_start_id()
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
                false => self.needs_fencing(who),
            };
            if lost {
                self.raise_wall(who);
            }
        }
    }

    fn raise_wall(&mut self, who: Incarnation) {
        let now = self.now;
        let stands = self
            .fences
            .peer_firewalls
            .get(&who.host)
            .is_some_and(|wall| wall.should_block && wall.incarnation == who);
        if stands || self.wall_device(who.host).is_none() {
            return;
        }
        let asked = self.fences.peer_firewalls.get(&who.host).and_then(|wall| wall.answer_deadline);
        // It is put up without a look first.
        let wall = PeerFirewall {
            last_reading: Some(DeviceReading::Unknown),
            answer_deadline: asked,
            ..PeerFirewall::restored(who, now)
        };
        self.fences.peer_firewalls.insert(who.host, wall);
        self.has_unsent_changes = true;
        // A restart of the agent must know whom the rules are against.
        self.save_state();
    }

    /// Lives for which there is no reason any more.
    fn lower_walls(&mut self) {
        let wanted: Vec<Incarnation> = self.wanted_firewall_blocks().collect();
        let over: Vec<Incarnation> = wanted.into_iter().filter(|who| self.is_wall_over(*who)).collect();
        let now = self.now;
        let walls = self.fences.peer_firewalls.values_mut();
        for wall in walls.filter(|wall| wall.should_block && over.contains(&wall.incarnation)) {
            wall.set_should_block(false, now);
        }
        if !over.is_empty() {
            self.has_unsent_changes = true;
            self.save_state();
        }
    }

    /// Whether the life that a wall is against is over.
    fn is_wall_over(&self, who: Incarnation) -> bool {
        let said = || {
            self.heard_peers()
                .map(|accepted| &*accepted.heartbeat)
                .filter(|said| said.config_digest == self.config_digest)
        };
        let mut coordinators = said().filter(|said| is_coordinators(said));
        match self.membership.presence() {
            // Nobody heard is no word that it is dead; and one that is counted by now is as good as a member.
            MemberPresence::Joining => {
                let over = |said: &Heartbeat| {
                    said.dead.contains(who)
                        || !(said.firewall_blocks.contains(who) || said.electorate.contains(who))
                };
                !self.electorate.is_living_voter(who) && coordinators.any(over)
            }
            MemberPresence::Admitted | MemberPresence::AgentRestarting
                if mutant::is_active(Mutant::WallFallsWithOrder) =>
            {
                let ordered = coordinators.any(|said| said.firewall_blocks.contains(who))
                    || self.fences.running.contains_key(&who)
                    || self.electorate.is_isolated(who);
                !self.electorate.is_living_voter(who) || !ordered
            }
            MemberPresence::Admitted | MemberPresence::AgentRestarting => {
                !self.electorate.is_living_voter(who)
            }
            // The next life keeps it until it has heard.
            MemberPresence::Left => false,
        }
    }

    /// Does what is due about each wall of this host.
    pub(super) fn run_peer_firewalls(&mut self) {
        if self.fences.peer_firewalls.is_empty() && self.electorate.isolated().next().is_none() {
            return;
        }
        // Whoever is cut is kept out by everybody, also by those who learned it from others.
        let cut = self
            .electorate
            .isolated()
            .filter(|who| who.host != self.me.host && self.electorate.is_living_voter(*who));
        let cut: Vec<Incarnation> =
            cut.filter(|_| self.membership.presence() != MemberPresence::Left && !self.shadows()).collect();
        cut.into_iter().for_each(|who| self.raise_wall(who));
        self.lower_walls();
        let hosts: Vec<HostId> = self.fences.peer_firewalls.keys().copied().collect();
        hosts.into_iter().for_each(|host| self.keep_wall(host));
    }

    fn keep_wall(&mut self, host: HostId) {
        let now = self.now;
        let device = self.wall_device(host).map(|(id, device)| (id, device.answer_timeout));
        let Some(wall) = self.fences.peer_firewalls.get_mut(&host) else { return };
        let Some((device, deadline)) = device else {
            let what = format!(
                "this host's firewall still blocks {}, whose `nft` device was removed from the configuration: run `nft delete table inet palisade`",
                self.host_name(host)
            );
            return self.alarms.raise(&mut self.actions, wall_alarm(host), what);
        };
        if let Some(until) = wall.answer_deadline.filter(|until| now < *until) {
            return self.wake_at(until);
        }
        wall.answer_deadline = None;
        if now < wall.due_at {
            let due = wall.due_at;
            return self.wake_at(due);
        }
        let (against, wanted) = (wall.incarnation, wall.should_block);
        let command = match (wanted, wall.last_reading) {
            (false, Some(DeviceReading::On)) => {
                self.fences.peer_firewalls.remove(&host);
                self.alarms.clear(&mut self.actions, wall_alarm(host));
                self.has_unsent_changes = true;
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
        if let Some(wall) = self.fences.peer_firewalls.get_mut(&host) {
            wall.answer_deadline = Some(deadline.after(FIREWALL_RETRY_DELAY));
            wall.has_switched |= command != DeviceCommand::Read;
        }
        self.wake_at(deadline.after(FIREWALL_RETRY_DELAY));
        self.record_order_intent(
            OrderPurpose::PeerFirewall(against),
            LadderOrder { device, command, deadline, attempt: 1 },
        );
    }

    fn wait_with_wall(&mut self, host: HostId, pause: Duration) {
        let due = self.now.after(pause);
        if let Some(wall) = self.fences.peer_firewalls.get_mut(&host) {
            (wall.due_at, wall.answer_deadline) = (due, None);
        }
        self.wake_at(due);
    }

    fn shadows(&self) -> bool {
        self.cluster.fencing.mode == FencingMode::Shadow
    }

    fn hears_coordinator(&self) -> bool {
        let mut said = self.heard_peers().map(|accepted| &accepted.heartbeat);
        said.any(|said| is_coordinators(said) && said.config_digest == self.config_digest)
    }

    /// SAFE-2: whether this host may put up the wall now: while it takes the life for lost and has a quorum, or once that life is cut
    /// for good. Whoever is not a member yet follows the coordinator that it hears.
    fn may_wall(&self, who: Incarnation) -> bool {
        if self.membership.presence() == MemberPresence::Joining || self.shadows() {
            return !self.shadows();
        }
        let quorate = self.is_quorate(self.now) || mutant::is_active(Mutant::WallUnasked);
        let lost = quorate && !self.quorum.view().contains(&who);
        self.electorate.is_living_voter(who) && (lost || self.electorate.is_isolated(who))
    }

    pub(super) fn may_switch_firewall(&self, who: Incarnation, command: DeviceCommand) -> bool {
        let wall = self.fences.peer_firewalls.get(&who.host).filter(|wall| wall.incarnation == who);
        match command {
            DeviceCommand::Off => wall.is_some_and(|wall| wall.should_block) && self.may_wall(who),
            DeviceCommand::On => wall.is_some_and(|wall| !wall.should_block),
            DeviceCommand::Read | DeviceCommand::VerifyPath => false,
        }
    }

    /// How far the right to switch it reaches: opening needs none, and neither does what is cut for good.
    pub(super) fn firewall_order_valid_until(
        &self,
        who: Incarnation,
        command: DeviceCommand,
    ) -> Option<Time> {
        match command {
            DeviceCommand::Off
                if self.membership.presence() != MemberPresence::Joining
                    && !self.electorate.is_isolated(who) =>
            {
                self.quorum.held_until()
            }
            DeviceCommand::Off | DeviceCommand::On | DeviceCommand::Read | DeviceCommand::VerifyPath => {
                Some(Time(u64::MAX))
            }
        }
    }

    /// It was not sent: the quorum was lost, or the journal was slow.
    pub(super) fn withdraw_firewall_order(&mut self, who: Incarnation) {
        self.wait_with_wall(who.host, self.timing().heartbeat_interval);
    }

    /// This host's own firewall has answered. False if nothing is new: that is not written down.
    pub(super) fn apply_firewall_answer(
        &mut self,
        who: Incarnation,
        command: DeviceCommand,
        answer: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        let (now, heartbeat) = (self.now, self.timing().heartbeat_interval);
        let name = self.host_name(who.host).to_owned();
        let Some(wall) = self.fences.peer_firewalls.get_mut(&who.host) else { return false };
        wall.answer_deadline = None;
        let before = (wall.is_blocking(now), wall.last_reading);
        // One that was raised or lowered meanwhile is looked at anew.
        let current = wall.incarnation == who
            && (command != DeviceCommand::Off || wall.should_block)
            && (command != DeviceCommand::On || !wall.should_block);
        let should = if wall.should_block { DeviceReading::Off } else { DeviceReading::On };
        match answer {
            _ if !current => (wall.last_reading, wall.due_at) = (None, now),
            Ok(DeviceResponse::Reading(reading)) if *reading == should => {
                (wall.last_reading, wall.read_at, wall.retry_delay, wall.has_switched) =
                    (Some(should), now, FIREWALL_RETRY_DELAY, false);
                wall.due_at = if wall.should_block { now.after(WATCH) } else { now };
            }
            Ok(DeviceResponse::Reading(reading)) => {
                (wall.last_reading, wall.due_at) = (Some(*reading), now);
                if wall.has_switched {
                    wall.back_off(now);
                }
            }
            Ok(
                DeviceResponse::Acknowledged
                | DeviceResponse::AlreadyInState
                | DeviceResponse::PathVerified(_),
            ) => {
                (wall.last_reading, wall.due_at) = (None, now);
            }
            Err(DeviceError::Cancelled) => (wall.last_reading, wall.due_at) = (None, now.after(heartbeat)),
            Err(_) => {
                (wall.last_reading, wall.has_switched) = (None, false);
                wall.back_off(now);
            }
        }
        let news = before.1 != wall.last_reading
            && (wall.has_incarnation() || wall.last_reading != Some(DeviceReading::On));
        let (after, due) = (wall.is_blocking(now), wall.due_at);
        self.has_unsent_changes |= before.0 != after;
        self.wake_at(due);
        let what = answer.as_ref().err().filter(|failure| **failure != DeviceError::Cancelled);
        let what = what.map(|failure| {
            format!("this host cannot change its firewall rules for {name}: {failure}. Check that nftables is installed")
        });
        self.alarms.set(&mut self.actions, wall_alarm(who.host), what);
        command != DeviceCommand::Read || (answer.is_ok() && news)
    }

    /// Carries out an order for the firewalls of all hosts. The coordinator's own firewall is one of them.
    pub(super) fn order_all_firewalls(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        let host = purpose.host();
        let answer = match (purpose, order.command) {
            (OrderPurpose::Fence(victim), DeviceCommand::Off) => {
                self.raise_wall(victim);
                Ok(DeviceResponse::Acknowledged)
            }
            (OrderPurpose::Restore(..), DeviceCommand::On) => Ok(DeviceResponse::Acknowledged),
            (OrderPurpose::Fence(victim), DeviceCommand::Read) => {
                Ok(DeviceResponse::Reading(self.walls_read(victim)))
            }
            (OrderPurpose::Restore(..), DeviceCommand::Read) => {
                Ok(DeviceResponse::Reading(self.walls_open(host)))
            }
            (OrderPurpose::Fence(_), DeviceCommand::On | DeviceCommand::VerifyPath)
            | (OrderPurpose::Restore(..), DeviceCommand::Off | DeviceCommand::VerifyPath)
            | (OrderPurpose::ColdStart(_) | OrderPurpose::PeerFirewall(_), _) => Err(DeviceError::Cancelled),
        };
        if matches!(order.command, DeviceCommand::Off | DeviceCommand::On) {
            // SAFE-4: only what a host says after it has heard of this order is a reading of it.
            self.fences.firewall_order_seqs.insert(host, self.next_seq);
            self.has_unsent_changes = true;
        }
        let wanted = match purpose {
            OrderPurpose::Restore(..) => DeviceReading::On,
            OrderPurpose::Fence(_) | OrderPurpose::ColdStart(_) | OrderPurpose::PeerFirewall(_) => {
                DeviceReading::Off
            }
        };
        let answers = !matches!(&answer, Ok(DeviceResponse::Reading(reading)) if *reading != wanted);
        if answers {
            let event = record::OrderAnswered {
                victim: self.named_incarnation(self.order_subject(purpose)),
                device: self.device_name(order.device),
                command: order.command,
                answer: describe_answer(&answer),
                took_ms: 0,
                answer_code: Some((&answer).into()),
            };
            self.record(event);
        }
        let now = self.now;
        if let Some(chain) = self.fence_mut(purpose, order.device) {
            chain.handle_answer(order.device, order.command, order.attempt, answer, now);
        }
    }

    /// SAFE-4: off is what this host and every other one that could serve the victim has read back, after the order.
    fn walls_read(&self, victim: Incarnation) -> DeviceReading {
        let mine = self.fences.peer_firewalls.get(&victim.host).filter(|wall| wall.incarnation == victim);
        match mine {
            None => DeviceReading::On,
            Some(wall) if wall.is_blocking(self.now) && self.hosts_not_blocking(victim).is_empty() => {
                DeviceReading::Off
            }
            Some(_) => DeviceReading::Unknown,
        }
    }

    /// Who has not said since the order that it keeps this life out: members, and whoever else is heard.
    pub(super) fn hosts_not_blocking(&self, victim: Incarnation) -> Vec<HostId> {
        if mutant::is_active(Mutant::WallOfOneProves) {
            return Vec::new();
        }
        let ordered = self.fences.firewall_order_seqs.get(&victim.host);
        let says = |heartbeat: &Heartbeat| {
            let echo = heartbeat.echo_of(self.me.host).filter(|echo| echo.sender == self.me);
            let knows = echo.is_some_and(|echo| ordered.is_some_and(|ordered| echo.seq >= *ordered));
            // A peer that reads another configuration keeps out other addresses.
            let alike = heartbeat.config_digest == self.config_digest;
            knows && alike && heartbeat.verified_firewall_blocks.contains(victim)
        };
        let members =
            self.electorate.living_voters().filter(|who| *who != self.me && who.host != victim.host);
        let silent =
            members.filter(|who| !self.recent_heartbeat_of(*who).is_some_and(says)).map(|who| who.host);
        let others = self.heard_peers().map(|accepted| &accepted.heartbeat).filter(|other| {
            other.presence != MemberPresence::Left && other.from.host != victim.host && !says(other)
        });
        let lack: BTreeSet<HostId> = silent.chain(others.map(|other| other.from.host)).collect();
        lack.into_iter().collect()
    }

    /// On is what nobody who is counted says anything against, this host included, and after the order.
    fn walls_open(&self, host: HostId) -> DeviceReading {
        let mine = self.fences.peer_firewalls.get(&host);
        if mine.is_some_and(|wall| {
            wall.has_incarnation() || wall.last_reading.is_some_and(|reads| reads != DeviceReading::On)
        }) {
            return DeviceReading::Unknown;
        }
        let ordered = self.fences.firewall_order_seqs.get(&host);
        let open = |heartbeat: &Heartbeat| {
            let echo = heartbeat.echo_of(self.me.host).filter(|echo| echo.sender == self.me);
            echo.is_some_and(|echo| ordered.is_some_and(|ordered| echo.seq >= *ordered))
                && heartbeat.config_digest == self.config_digest
                && heartbeat.firewall_blocks.iter().all(|who| who.host != host)
        };
        let mut members = self.electorate.living_voters().filter(|who| *who != self.me && who.host != host);
        match members.all(|who| self.heartbeat_of(who).is_some_and(open)) {
            true => DeviceReading::On,
            false => DeviceReading::Unknown,
        }
    }

    /// The configuration changed: what was asked of the devices of before is not awaited.
    pub(super) fn recheck_firewalls(&mut self) {
        let now = self.now;
        self.fences.firewall_order_seqs.clear();
        for wall in self.fences.peer_firewalls.values_mut() {
            wall.set_should_block(wall.should_block, now);
            wall.answer_deadline = None;
        }
    }
}

/// Whether the host that sent it calls itself the coordinator of a quorate view.
fn is_coordinators(heartbeat: &Heartbeat) -> bool {
    heartbeat.presence == MemberPresence::Admitted
        && heartbeat.quorate
        && heartbeat.view.iter().next() == Some(heartbeat.from)
}

fn wall_alarm(host: HostId) -> AlarmKey {
    (host, AlarmCode::PeerFirewallFailed).into()
}
