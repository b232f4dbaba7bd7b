//! Isolates a lost host by having every other host block it in its own firewall.
//!
//! The *coordinator*, the host that runs fences, announces the block in its heartbeats. Each host installs
//! the rules, reads them back, and reports the block as verified in its own heartbeats. The victim counts as
//! isolated only when all hosts have done so. As with any fence device, `Off` means blocked and `On` means
//! unblocked.
//!
//! A block is aimed at one *incarnation*, which is one membership of a host until it reboots or leaves. The
//! block stays until that incarnation is dead, even if the fence is given up, because some host may already
//! rely on the isolation. The full rules are in `witness/proto/PROTOCOL.md`, "Isolation".

use std::collections::BTreeSet;

use palisade_config::Device;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceId, DeviceReading, DeviceResponse, LadderOrder};
use palisade_proto::message::{IncarnationSet, MemberPresence};
use palisade_proto::mutant::{self, Mutant};
use palisade_proto::wire::PEER_FIREWALL_VERSION;
use palisade_proto::{Duration, Heartbeat, HostId, Incarnation, Time};
use serde::{Deserialize, Serialize};

use super::{NEVER_EXPIRES, OrderPurpose, is_placeholder, placeholder_incarnation};
use crate::engine::Engine;
use crate::engine::alarms::AlarmKey;
use crate::engine::workloads::echoes_seq;
use crate::record::AlarmCode;

/// How often an installed block is read back. Another program may flush the firewall at any time.
const RECHECK_INTERVAL: Duration = Duration::secs(1);
/// A block counts as verified only for this long after it was last read back.
const MAX_READING_AGE: Duration = Duration::secs(3);
/// The delay before a failed change of the rules is retried. The delay doubles with each failure, up to
/// [`MAX_RETRY_DELAY`].
const INITIAL_RETRY_DELAY: Duration = Duration::secs(1);
const MAX_RETRY_DELAY: Duration = Duration::secs(60);

/// The state of the local firewall's rules against one other host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct PeerFirewall {
    /// The incarnation that is or was blocked. This is a placeholder while a new agent checks for leftover
    /// rules.
    incarnation: Incarnation,
    /// Whether the host has to be blocked. If not, this entry is dropped once the rules have been removed.
    should_block: bool,
    /// `None` if the firewall has not been read since the last change.
    last_reading: Option<DeviceReading>,
    /// When a reading last showed the wanted state.
    read_at: Time,
    /// When the next command is due.
    due_at: Time,
    retry_delay: Duration,
    /// Whether a change has been sent since a reading last showed the wanted state.
    has_switched: bool,
    /// Set while a command is waiting for its answer.
    answer_deadline: Option<Time>,
}

impl PeerFirewall {
    fn blocking(target: Incarnation, now: Time) -> Self {
        Self {
            incarnation: target,
            should_block: true,
            last_reading: None,
            read_at: now,
            due_at: now,
            retry_delay: INITIAL_RETRY_DELAY,
            has_switched: false,
            answer_deadline: None,
        }
    }

    /// Creates an entry that removes any rules against `host` that an earlier agent process has left behind.
    fn cleanup(host: HostId, now: Time) -> Self {
        Self { should_block: false, ..Self::blocking(placeholder_incarnation(host), now) }
    }

    fn has_incarnation(&self) -> bool {
        !is_placeholder(self.incarnation)
    }

    /// Whether the block is wanted, and has recently been read back from the firewall.
    fn is_verified(&self, now: Time) -> bool {
        self.should_block
            && self.last_reading == Some(DeviceReading::Off)
            && now < self.read_at.after(MAX_READING_AGE)
    }

    /// Returns the next command for the firewall, or `None` once unwanted rules are known to be gone.
    fn next_command(&self) -> Option<DeviceCommand> {
        match (self.should_block, self.last_reading) {
            (false, Some(DeviceReading::On)) => None,
            (_, None) | (true, Some(DeviceReading::Off)) => Some(DeviceCommand::Read),
            (true, Some(DeviceReading::On | DeviceReading::Unknown)) => Some(DeviceCommand::Off),
            (false, Some(DeviceReading::Off | DeviceReading::Unknown)) => Some(DeviceCommand::On),
        }
    }

    /// Whether a command for `target` is obsolete, because this entry has changed since the command was sent.
    fn is_outdated(&self, target: Incarnation, command: DeviceCommand) -> bool {
        let opposite_command = if self.should_block { DeviceCommand::On } else { DeviceCommand::Off };
        self.incarnation != target || command == opposite_command
    }

    fn apply_reading(&mut self, reading: DeviceReading, now: Time) {
        let wanted_reading = if self.should_block { DeviceReading::Off } else { DeviceReading::On };
        self.last_reading = Some(reading);
        self.due_at = now;
        if reading == wanted_reading {
            self.read_at = now;
            self.retry_delay = INITIAL_RETRY_DELAY;
            self.has_switched = false;
            if self.should_block {
                self.due_at = now.after(RECHECK_INTERVAL);
            }
        } else if self.has_switched {
            self.back_off(now);
        }
    }

    /// Discards the last reading, and schedules a new one for `due_at`.
    fn read_again_at(&mut self, due_at: Time) {
        self.last_reading = None;
        self.due_at = due_at;
    }

    /// Forgets all progress, and starts again with a reading.
    fn restart(&mut self, now: Time) {
        self.read_again_at(now);
        self.retry_delay = INITIAL_RETRY_DELAY;
        self.has_switched = false;
    }

    fn back_off(&mut self, now: Time) {
        self.due_at = now.after(self.retry_delay);
        self.retry_delay = Duration(self.retry_delay.0.saturating_mul(2)).min(MAX_RETRY_DELAY);
    }
}

// Deciding which hosts the local firewall blocks.
impl Engine {
    /// Returns the configured device that represents the firewall rules with which all other hosts block
    /// `host`.
    fn peer_firewall_device(&self, host: HostId) -> Option<(DeviceId, &Device)> {
        self.fence_devices_with_ids()
            .find(|(_, device)| device.target_host == host && device.kind.is_peer_firewall())
    }

    pub(super) fn is_peer_firewall(&self, device: DeviceId) -> bool {
        self.fence_device_config(device).is_some_and(|config| config.kind.is_peer_firewall())
    }

    /// At startup, takes over the blocks that the previous agent process has `saved`. Any other rules that it
    /// has left behind are removed.
    pub(in crate::engine) fn restore_firewall_blocks(&mut self, saved: &[Incarnation]) {
        for device in &self.cluster.devices {
            let host = device.target_host;
            if device.kind.is_peer_firewall() && host != self.me.host {
                self.fences.peer_firewalls.insert(host, PeerFirewall::cleanup(host, self.now));
            }
        }
        for target in saved {
            self.fences.peer_firewalls.insert(target.host, PeerFirewall::blocking(*target, self.now));
        }
    }

    /// Returns the incarnations that the local firewall has to block.
    pub(in crate::engine) fn wanted_firewall_blocks(&self) -> impl Iterator<Item = Incarnation> {
        let firewalls = self.fences.peer_firewalls.values();
        firewalls.filter(|firewall| firewall.should_block).map(|firewall| firewall.incarnation)
    }

    /// Returns two lists for the heartbeat: all local blocks, and those that are verified. Both are empty
    /// while we hear an older agent that could not parse them.
    pub(in crate::engine) fn advertised_firewall_blocks(&self) -> (IncarnationSet, IncarnationSet) {
        if self.heard_peers().any(|peer| peer.heartbeat.max_wire_version < PEER_FIREWALL_VERSION) {
            return Default::default();
        }
        let blocks = self.fences.peer_firewalls.values().filter(|firewall| firewall.has_incarnation());
        let verified_blocks = blocks.clone().filter(|firewall| firewall.is_verified(self.now));
        (
            blocks.map(|firewall| firewall.incarnation).collect(),
            verified_blocks.map(|firewall| firewall.incarnation).collect(),
        )
    }

    /// Installs the blocks that `heartbeat` announces, if it comes from the coordinator.
    ///
    /// SAFE-2: a member obeys only the coordinator of its own view, and only while it has quorum itself. A
    /// joining host has neither a view nor quorum, so it obeys any host that claims to be a coordinator.
    pub(in crate::engine) fn follow_firewall_orders(&mut self, heartbeat: &Heartbeat) {
        if heartbeat.firewall_blocks.is_empty()
            || heartbeat.config_digest != self.config_digest
            || heartbeat.presence != MemberPresence::Admitted
            || self.is_fencing_in_shadow_mode()
            || self.exit_state.has_begun()
        {
            return;
        }
        let is_joining = self.membership.presence() == MemberPresence::Joining;
        let is_from_coordinator = if is_joining {
            claims_to_be_coordinator(heartbeat)
        } else {
            self.quorum.view().first() == Some(&heartbeat.from)
                && heartbeat.lineage == self.membership.cold_start_id()
                && self.is_quorate(self.now)
        };
        if !is_from_coordinator {
            return;
        }

        for target in heartbeat.firewall_blocks.iter() {
            // The list also contains old blocks that the coordinator is still removing. So block only a
            // target that still has to be fenced.
            let is_lost = if is_joining {
                !heartbeat.view.contains(target) && !heartbeat.dead.contains(target)
            } else {
                self.needs_fencing(target)
            };
            if is_lost && target.host != self.me.host {
                self.add_firewall_block(target);
            }
        }
    }

    fn add_firewall_block(&mut self, target: Incarnation) {
        let existing = self.fences.peer_firewalls.get(&target.host);
        let is_already_wanted =
            existing.is_some_and(|firewall| firewall.should_block && firewall.incarnation == target);
        if is_already_wanted || self.peer_firewall_device(target.host).is_none() {
            return;
        }

        let firewall = PeerFirewall {
            // With `Unknown`, the rules are installed at once, without a reading first.
            last_reading: Some(DeviceReading::Unknown),
            answer_deadline: existing.and_then(|firewall| firewall.answer_deadline),
            ..PeerFirewall::blocking(target, self.now)
        };
        self.fences.peer_firewalls.insert(target.host, firewall);
        self.has_unsent_changes = true;
        // After a restart, the agent has to know which incarnation the rules are aimed at.
        self.save_state();
    }

    /// Blocks every isolated member, including those whose isolation this host has only heard about.
    fn block_isolated_members(&mut self) {
        if self.membership.presence() == MemberPresence::Left || self.is_fencing_in_shadow_mode() {
            return;
        }
        let isolated: Vec<Incarnation> = self
            .electorate
            .isolated()
            .filter(|member| member.host != self.me.host && self.electorate.is_living_voter(*member))
            .collect();
        for member in isolated {
            self.add_firewall_block(member);
        }
    }

    fn lift_obsolete_firewall_blocks(&mut self) {
        let obsolete: Vec<Incarnation> =
            self.wanted_firewall_blocks().filter(|target| self.is_firewall_block_obsolete(*target)).collect();
        if obsolete.is_empty() {
            return;
        }
        for firewall in self.fences.peer_firewalls.values_mut() {
            if firewall.should_block && obsolete.contains(&firewall.incarnation) {
                firewall.should_block = false;
                firewall.restart(self.now);
            }
        }
        self.has_unsent_changes = true;
        self.save_state();
    }

    /// Whether `target` is known to have ended, so that it no longer has to be blocked.
    fn is_firewall_block_obsolete(&self, target: Incarnation) -> bool {
        let is_living = self.electorate.is_living_voter(target);
        match self.membership.presence() {
            // A joining host may not know the members yet, so it waits until a coordinator reports the end of
            // `target`.
            MemberPresence::Joining => {
                let reports_end = |heartbeat: &Heartbeat| {
                    let is_known =
                        heartbeat.firewall_blocks.contains(target) || heartbeat.electorate.contains(target);
                    heartbeat.dead.contains(target) || !is_known
                };
                !is_living && self.heartbeats_of_coordinators().any(reports_end)
            }
            MemberPresence::Admitted | MemberPresence::AgentRestarting
                if mutant::is_active(Mutant::RemoveFirewallBlockWhenOrderEnds) =>
            {
                let is_still_ordered = self
                    .heartbeats_of_coordinators()
                    .any(|heartbeat| heartbeat.firewall_blocks.contains(target))
                    || self.fences.running.contains_key(&target)
                    || self.electorate.is_isolated(target);
                !is_living || !is_still_ordered
            }
            MemberPresence::Admitted | MemberPresence::AgentRestarting => !is_living,
            // This host's next incarnation inherits the block, and decides once it hears a coordinator.
            MemberPresence::Left => false,
        }
    }

    /// Returns the recent heartbeats of peers that have our configuration and claim to be the coordinator.
    fn heartbeats_of_coordinators(&self) -> impl Iterator<Item = &Heartbeat> {
        self.heard_peers().map(|peer| &*peer.heartbeat).filter(|heartbeat| {
            heartbeat.config_digest == self.config_digest && claims_to_be_coordinator(heartbeat)
        })
    }
}

// Keeping the local firewall in the wanted state.
impl Engine {
    pub(super) fn run_peer_firewalls(&mut self) {
        if self.fences.peer_firewalls.is_empty() && self.electorate.isolated().next().is_none() {
            return;
        }
        self.block_isolated_members();
        self.lift_obsolete_firewall_blocks();
        let hosts: Vec<HostId> = self.fences.peer_firewalls.keys().copied().collect();
        for host in hosts {
            self.drive_firewall_rules(host);
        }
    }

    /// Sends the next command about the rules against `host`, if one is due.
    fn drive_firewall_rules(&mut self, host: HostId) {
        let now = self.now;
        let device = self.peer_firewall_device(host).map(|(id, config)| (id, config.answer_timeout));
        let Some(firewall) = self.fences.peer_firewalls.get_mut(&host) else { return };
        let Some((device, answer_timeout)) = device else {
            let message = format!(
                "this host's firewall still blocks {}, whose `nft` device was removed from the configuration: run `nft delete table inet palisade`",
                self.host_name(host)
            );
            self.alarms.raise(&mut self.actions, firewall_alarm_key(host), message);
            return;
        };

        firewall.answer_deadline.take_if(|deadline| now >= *deadline);
        let wait_until = firewall.answer_deadline.unwrap_or(firewall.due_at);
        if now < wait_until {
            self.wake_at(wait_until);
            return;
        }

        let target = firewall.incarnation;
        let Some(command) = firewall.next_command() else {
            self.fences.peer_firewalls.remove(&host);
            self.alarms.clear(&mut self.actions, firewall_alarm_key(host));
            self.has_unsent_changes = true;
            return;
        };
        let is_allowed = match command {
            DeviceCommand::Off => self.may_install_firewall_block(target),
            DeviceCommand::On => self.may_remove_firewall_block(target),
            DeviceCommand::Read | DeviceCommand::VerifyPath => true,
        };
        if !is_allowed {
            self.postpone_firewall_order(host);
            return;
        }

        let deadline = now.after(answer_timeout);
        let retry_at = deadline.after(INITIAL_RETRY_DELAY);
        if let Some(firewall) = self.fences.peer_firewalls.get_mut(&host) {
            firewall.answer_deadline = Some(retry_at);
            firewall.has_switched |= command != DeviceCommand::Read;
        }
        self.wake_at(retry_at);
        let order = LadderOrder { device, command, deadline, attempt: 1 };
        self.submit_device_order(OrderPurpose::PeerFirewall(target), order);
    }

    /// Tries again after one heartbeat interval, because the order for `host` could not be sent.
    pub(super) fn postpone_firewall_order(&mut self, host: HostId) {
        let due_at = self.now.after(self.timing().heartbeat_interval);
        if let Some(firewall) = self.fences.peer_firewalls.get_mut(&host) {
            firewall.due_at = due_at;
            firewall.answer_deadline = None;
        }
        self.wake_at(due_at);
    }

    /// SAFE-2: whether this host may block `target`. A member may do so while it has quorum without `target`,
    /// or once `target` is isolated. A joining host relies on the coordinator that ordered the block.
    fn may_install_firewall_block(&self, target: Incarnation) -> bool {
        if self.is_fencing_in_shadow_mode() {
            return false;
        }
        if self.membership.presence() == MemberPresence::Joining {
            return true;
        }
        let is_quorate =
            self.is_quorate(self.now) || mutant::is_active(Mutant::AddFirewallBlockWithoutQuorum);
        let is_lost = is_quorate && !self.quorum.view().contains(&target);
        self.electorate.is_living_voter(target) && (is_lost || self.electorate.is_isolated(target))
    }

    /// Whether the rules against `target` may be removed. A joining host keeps leftover rules until it hears
    /// a coordinator, because only a coordinator can tell it whether they are still needed.
    fn may_remove_firewall_block(&self, target: Incarnation) -> bool {
        !is_placeholder(target)
            || self.membership.presence() != MemberPresence::Joining
            || self.heartbeats_of_coordinators().next().is_some()
    }

    /// Whether an order to change the local firewall is still wanted and authorized.
    pub(super) fn may_switch_firewall(&self, target: Incarnation, command: DeviceCommand) -> bool {
        let Some(firewall) = self.fences.peer_firewalls.get(&target.host) else { return false };
        if firewall.incarnation != target {
            return false;
        }
        match command {
            DeviceCommand::Off => firewall.should_block && self.may_install_firewall_block(target),
            DeviceCommand::On => !firewall.should_block,
            DeviceCommand::Read | DeviceCommand::VerifyPath => false,
        }
    }

    /// Returns when the authorization for an order to the local firewall expires. Quorum is needed only when
    /// a member blocks a host that is not isolated yet.
    pub(super) fn firewall_order_valid_until(
        &self,
        target: Incarnation,
        command: DeviceCommand,
    ) -> Option<Time> {
        let needs_quorum = command == DeviceCommand::Off
            && self.membership.presence() != MemberPresence::Joining
            && !self.electorate.is_isolated(target);
        if needs_quorum { self.quorum.held_until() } else { Some(NEVER_EXPIRES) }
    }

    /// Applies an answer of the local firewall. Returns whether the answer is worth recording in the journal.
    pub(super) fn apply_firewall_answer(
        &mut self,
        target: Incarnation,
        command: DeviceCommand,
        answer: &Result<DeviceResponse, DeviceError>,
    ) -> bool {
        let now = self.now;
        let heartbeat_interval = self.timing().heartbeat_interval;
        let Some(firewall) = self.fences.peer_firewalls.get_mut(&target.host) else { return false };
        let was_verified = firewall.is_verified(now);
        let previous_reading = firewall.last_reading;

        firewall.answer_deadline = None;
        match answer {
            _ if firewall.is_outdated(target, command) => firewall.read_again_at(now),
            Ok(DeviceResponse::Reading(reading)) => firewall.apply_reading(*reading, now),
            Ok(
                DeviceResponse::Acknowledged
                | DeviceResponse::AlreadyInState
                | DeviceResponse::PathVerified(_),
            ) => firewall.read_again_at(now),
            Err(DeviceError::Cancelled) => firewall.read_again_at(now.after(heartbeat_interval)),
            Err(_) => {
                firewall.last_reading = None;
                firewall.has_switched = false;
                firewall.back_off(now);
            }
        }

        let found_no_leftovers =
            !firewall.has_incarnation() && firewall.last_reading == Some(DeviceReading::On);
        let is_new_reading = firewall.last_reading != previous_reading && !found_no_leftovers;
        self.has_unsent_changes |= firewall.is_verified(now) != was_verified;
        let due_at = firewall.due_at;
        self.wake_at(due_at);

        match answer {
            Ok(_) | Err(DeviceError::Cancelled) => {
                self.alarms.clear(&mut self.actions, firewall_alarm_key(target.host));
            }
            Err(error) => {
                let name = self.host_name(target.host);
                let message = format!(
                    "this host cannot change its firewall rules for {name}: {error}. Check that nftables is installed"
                );
                self.alarms.raise(&mut self.actions, firewall_alarm_key(target.host), message);
            }
        }
        command != DeviceCommand::Read || (answer.is_ok() && is_new_reading)
    }

    /// Reads all rules again after a reload of the configuration, which discards the orders in flight.
    pub(super) fn recheck_firewalls(&mut self) {
        self.fences.firewall_order_seqs.clear();
        for firewall in self.fences.peer_firewalls.values_mut() {
            firewall.restart(self.now);
            firewall.answer_deadline = None;
        }
    }
}

// On the coordinator: presenting the firewalls of all hosts to a fence as a single device.
impl Engine {
    /// Executes an order of a fence, or of a restore that undoes a fence, and answers it at once. A change is
    /// passed on in our heartbeats, and a reading is derived from the heartbeats of the other hosts.
    pub(super) fn order_all_firewalls(&mut self, purpose: OrderPurpose, order: LadderOrder) {
        let host = purpose.host();
        let answer = match (purpose, order.command) {
            (OrderPurpose::Fence(victim), DeviceCommand::Off) => {
                self.add_firewall_block(victim);
                Ok(DeviceResponse::Acknowledged)
            }
            // Each host lifts its block by itself when it learns that the incarnation is dead.
            (OrderPurpose::Restore(..), DeviceCommand::On) => Ok(DeviceResponse::Acknowledged),
            (OrderPurpose::Fence(victim), DeviceCommand::Read) => {
                Ok(DeviceResponse::Reading(self.firewall_reading_for_fence(victim)))
            }
            (OrderPurpose::Restore(..), DeviceCommand::Read) => {
                Ok(DeviceResponse::Reading(self.firewall_reading_for_restore(host)))
            }
            (OrderPurpose::Fence(_), DeviceCommand::On | DeviceCommand::VerifyPath)
            | (OrderPurpose::Restore(..), DeviceCommand::Off | DeviceCommand::VerifyPath)
            | (OrderPurpose::ColdStart(_) | OrderPurpose::PeerFirewall(_), _) => Err(DeviceError::Cancelled),
        };
        if matches!(order.command, DeviceCommand::Off | DeviceCommand::On) {
            // SAFE-4: a proof needs a reading from after the order. So a peer's report counts only if the
            // peer had received our next heartbeat when it sent the report.
            self.fences.firewall_order_seqs.insert(host, self.next_seq);
            self.has_unsent_changes = true;
        }

        // The device is polled until it reaches the wanted state. The readings before that are not recorded.
        let wanted_reading =
            if matches!(purpose, OrderPurpose::Restore(..)) { DeviceReading::On } else { DeviceReading::Off };
        let is_still_waiting =
            matches!(&answer, Ok(DeviceResponse::Reading(reading)) if *reading != wanted_reading);
        if !is_still_waiting {
            let subject = self.order_subject(purpose);
            self.record(self.answer_record(subject, order.device, order.command, &answer, Duration(0)));
        }

        let now = self.now;
        if let Some(fence) = self.fence_mut(purpose, order.device) {
            fence.handle_answer(order.device, order.command, order.attempt, answer, now);
        }
    }

    /// Returns the combined reading of all firewalls for the fence of `victim`.
    ///
    /// SAFE-4: the result is `Off` only if this host and all others have read the block back after the order.
    fn firewall_reading_for_fence(&self, victim: Incarnation) -> DeviceReading {
        let local =
            self.fences.peer_firewalls.get(&victim.host).filter(|firewall| firewall.incarnation == victim);
        match local {
            None => DeviceReading::On,
            Some(firewall)
                if firewall.is_verified(self.now) && self.hosts_not_blocking(victim).is_empty() =>
            {
                DeviceReading::Off
            }
            Some(_) => DeviceReading::Unknown,
        }
    }

    /// Returns the hosts that still have to confirm that they block `victim`. All members have to, and so
    /// does any other host that we hear, unless it has left.
    pub(super) fn hosts_not_blocking(&self, victim: Incarnation) -> Vec<HostId> {
        if mutant::is_active(Mutant::AcceptSingleFirewallBlockAsProof) {
            return Vec::new();
        }
        let confirms_block = |heartbeat: &Heartbeat| {
            self.is_reply_to_firewall_order(heartbeat, victim.host)
                && heartbeat.verified_firewall_blocks.contains(victim)
        };
        let members = self
            .electorate
            .living_voters()
            .filter(|member| {
                *member != self.me && !self.recent_heartbeat_of(*member).is_some_and(confirms_block)
            })
            .map(|member| member.host);
        let heard_hosts = self
            .heard_peers()
            .filter(|peer| {
                peer.heartbeat.presence != MemberPresence::Left && !confirms_block(&peer.heartbeat)
            })
            .map(|peer| peer.heartbeat.from.host);
        let missing: BTreeSet<HostId> =
            members.chain(heard_hosts).filter(|host| *host != victim.host).collect();
        missing.into_iter().collect()
    }

    /// Returns the combined reading of all firewalls while `host` is being unblocked. The result is `On` only
    /// if this host has no rules against `host`, and all other members have reported the same after the
    /// order.
    fn firewall_reading_for_restore(&self, host: HostId) -> DeviceReading {
        let may_block_locally = self.fences.peer_firewalls.get(&host).is_some_and(|firewall| {
            firewall.has_incarnation()
                || firewall.last_reading.is_some_and(|reading| reading != DeviceReading::On)
        });
        if may_block_locally {
            return DeviceReading::Unknown;
        }

        let confirms_no_block = |heartbeat: &Heartbeat| {
            self.is_reply_to_firewall_order(heartbeat, host)
                && heartbeat.firewall_blocks.iter().all(|blocked| blocked.host != host)
        };
        let have_all_confirmed = self
            .electorate
            .living_voters()
            .filter(|member| *member != self.me && member.host != host)
            .all(|member| self.heartbeat_of(member).is_some_and(confirms_no_block));
        if have_all_confirmed { DeviceReading::On } else { DeviceReading::Unknown }
    }

    /// Whether `heartbeat` was sent after its sender received our last order about `host`. A sender with a
    /// different configuration does not count, because it may be blocking the wrong addresses.
    fn is_reply_to_firewall_order(&self, heartbeat: &Heartbeat, host: HostId) -> bool {
        let Some(order_seq) = self.fences.firewall_order_seqs.get(&host) else { return false };
        echoes_seq(heartbeat, self.me, *order_seq) && heartbeat.config_digest == self.config_digest
    }
}

/// Whether the sender reports that it has quorum, and the lowest id in its view.
fn claims_to_be_coordinator(heartbeat: &Heartbeat) -> bool {
    heartbeat.presence == MemberPresence::Admitted
        && heartbeat.quorate
        && heartbeat.view.iter().next() == Some(heartbeat.from)
}

fn firewall_alarm_key(host: HostId) -> AlarmKey {
    (host, AlarmCode::PeerFirewallFailed).into()
}
