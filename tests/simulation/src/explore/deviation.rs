//! The faults that the model checker can inject at the start of a step.
//!
//! Each injected fault is one *deviation* from the fault-free course of events, however many consequences it
//! has. A *link* is one direction between two hosts, and a BMC is the controller that switches a host's
//! power.

use core::fmt;

use super::world::{LinkState, ModelWorld, ScheduledEvent};
use palisade_core::Engine;

use crate::sim::HOST_NAMES;

/// The partition group of a host that does not exist in the scene.
pub(super) const NO_GROUP: u8 = u8::MAX;
/// The length of a short fault. This exceeds the time after which a silent host is suspected, so the other
/// hosts notice the fault.
pub(super) const SHORT_FAULT_STEPS: u64 = 6;
/// The length of a long fault. This is enough time for a host to be fenced, to boot and to rejoin.
pub(super) const LONG_FAULT_STEPS: u64 = 20;

/// A fault or repair. Hosts are identified by index, links by sender and receiver, and times are in steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deviation {
    /// Assigns each host to a group. Hosts in different groups cannot reach each other.
    Partition([u8; 4]),
    /// A link drops all packets for a few steps.
    CutLinkBriefly(usize, usize),
    /// A host receives nothing for the given time, but can still send.
    DropIncoming(usize, u64),
    /// A link drops all packets until it is restored.
    CutLink(usize, usize),
    /// Restores a link that was cut.
    RestoreLink(usize, usize),
    /// Delays the packets that are sent over a link in this step.
    DelayPackets(usize, usize, u64),
    /// A link holds back the next three packets, and drops the later ones.
    HoldPackets(usize, usize),
    /// Delivers the held packets in order, and restores the link.
    ReleaseHeldPackets(usize, usize),
    /// Delivers only the first held packet. The link keeps its state.
    ReleaseFirstPacket(usize, usize),
    /// A host does not reach the witness for a few steps.
    WitnessUnreachable(usize),
    /// Delays the requests that a host sends to the witness in this step.
    DelayWitnessRequest(usize, u64),
    /// Delays the answers that the witness sends to a host in this step.
    DelayWitnessAnswer(usize, u64),
    /// The witness process dies, and starts again after the given time.
    WitnessRestart(u64),
    /// A host loses power, and boots after the given time.
    Reboot(usize, u64),
    /// A host loses power until it is powered on again.
    PowerLoss(usize),
    /// A host loses power permanently. This never happens to the last host that could run.
    PermanentPowerLoss(usize),
    /// Powers a host on.
    PowerOn(usize),
    /// An agent crashes, and is started again after the given time.
    AgentCrash(usize, u64),
    /// An agent restarts in an orderly way, and is down for the given time.
    AgentRestart(usize, u64),
    /// An agent leaves the cluster, and is started again the given time after it has exited.
    Leave(usize, u64),
    /// A host freezes for the given time.
    Freeze(usize, u64),
    /// A host's BMC acknowledges the next power-off at once, but executes it only after the given time.
    DelayPowerOff(usize, u64),
    /// A host's BMC delays its answer to the next command.
    DelayBmcAnswer(usize, u64),
    /// A host's BMC ignores all commands for the given time.
    BmcOutage(usize, u64),
    /// A host's BMC wrongly reports `off` at the next reading.
    FalseOffReading(usize),
    /// An operator moves the VM away from this host.
    MoveGuest(usize),
}

impl ModelWorld {
    /// Whether `deviation` would have any effect in the current state.
    pub(super) fn can_deviate(&self, deviation: Deviation) -> bool {
        let state = &self.state;
        let is_agent_running = |host: usize| self.engines[host].is_some() && !state.machines[host].is_frozen;
        let is_boot_pending = |host: usize| {
            state.scheduled_events.iter().any(
                |(_, event)| matches!(event, ScheduledEvent::Boot(booting_host) if *booting_host == host),
            )
        };
        match deviation {
            Deviation::Partition(groups) => {
                state.partition_groups.iter().zip(groups).any(|(current, requested)| *current != requested)
            }
            Deviation::CutLinkBriefly(from, to)
            | Deviation::CutLink(from, to)
            | Deviation::DelayPackets(from, to, _)
            | Deviation::HoldPackets(from, to) => {
                state.links[from][to] == LinkState::Open && state.machines[from].is_up
            }
            Deviation::DropIncoming(host, _) => {
                (0..self.host_count()).all(|from| state.links[from][host] == LinkState::Open)
                    && state.machines[host].is_up
            }
            Deviation::RestoreLink(from, to) => state.links[from][to] == LinkState::Cut,
            Deviation::ReleaseHeldPackets(from, to) | Deviation::ReleaseFirstPacket(from, to) => {
                state.machines[to].is_up
                    && state
                        .held_packets
                        .iter()
                        .any(|(sender, receiver, _)| (*sender, *receiver) == (from, to))
            }
            Deviation::WitnessUnreachable(host) | Deviation::DelayWitnessRequest(host, _) => {
                state.witness_request_links[host] == LinkState::Open && self.engines[host].is_some()
            }
            Deviation::DelayWitnessAnswer(host, _) => {
                state.witness_answer_links[host] == LinkState::Open && self.engines[host].is_some()
            }
            Deviation::WitnessRestart(_) => state.witness.is_some(),
            Deviation::Reboot(host, _) => state.machines[host].has_power && !is_boot_pending(host),
            Deviation::PowerLoss(host) => state.machines[host].has_power,
            Deviation::PermanentPowerLoss(host) => {
                state.machines[host].has_power
                    && state.machines.iter().filter(|machine| !machine.stays_off).count() > 1
            }
            Deviation::PowerOn(host) => !state.machines[host].has_power && !is_boot_pending(host),
            Deviation::AgentCrash(host, _) | Deviation::AgentRestart(host, _) | Deviation::Leave(host, _) => {
                is_agent_running(host)
            }
            Deviation::Freeze(host, _) => state.machines[host].is_up && !state.machines[host].is_frozen,
            Deviation::DelayPowerOff(host, _) => state.machines[host].power_off_delay.is_none(),
            Deviation::DelayBmcAnswer(host, _) => state.machines[host].bmc_answer_delay.is_none(),
            Deviation::FalseOffReading(host) => !state.has_wrong_reading && state.machines[host].has_power,
            Deviation::MoveGuest(host) => {
                is_agent_running(host) && !state.machines[host].running_workloads.is_empty()
            }
            Deviation::BmcOutage(host, _) => !state.machines[host].is_bmc_down,
        }
    }

    pub(super) fn apply_deviation(&mut self, deviation: Deviation) {
        match deviation {
            Deviation::Partition(groups) => {
                self.state.partition_groups = groups.into_iter().take(self.host_count()).collect()
            }
            Deviation::CutLinkBriefly(from, to) => {
                self.state.links[from][to] = LinkState::Cut;
                self.schedule(SHORT_FAULT_STEPS, ScheduledEvent::LinkRestored { from, to });
            }
            Deviation::DropIncoming(to, steps) => {
                for from in (0..self.host_count()).filter(|from| *from != to) {
                    self.state.links[from][to] = LinkState::Cut;
                    self.schedule(steps, ScheduledEvent::LinkRestored { from, to });
                }
            }
            Deviation::CutLink(from, to) => self.state.links[from][to] = LinkState::Cut,
            Deviation::RestoreLink(from, to) => self.state.links[from][to] = LinkState::Open,
            Deviation::DelayPackets(from, to, steps) => {
                self.state.links[from][to] = LinkState::Delayed(steps)
            }
            Deviation::HoldPackets(from, to) => self.state.links[from][to] = LinkState::Held,
            Deviation::ReleaseHeldPackets(from, to) => {
                self.state.links[from][to] = LinkState::Open;
                let released: Vec<_> = self
                    .state
                    .held_packets
                    .extract_if(.., |(sender, receiver, _)| (*sender, *receiver) == (from, to))
                    .collect();
                released.into_iter().for_each(|(_, to, heartbeat)| self.deliver_heartbeat(to, heartbeat));
            }
            Deviation::ReleaseFirstPacket(from, to) => {
                if let Some(first) = self
                    .state
                    .held_packets
                    .iter()
                    .position(|(sender, receiver, _)| (*sender, *receiver) == (from, to))
                {
                    let (_, to, heartbeat) = self.state.held_packets.remove(first);
                    self.deliver_heartbeat(to, heartbeat);
                }
            }
            Deviation::WitnessUnreachable(host) => {
                self.state.witness_request_links[host] = LinkState::Cut;
                self.state.witness_answer_links[host] = LinkState::Cut;
                self.schedule(SHORT_FAULT_STEPS, ScheduledEvent::WitnessLinkRestored(host));
            }
            Deviation::DelayWitnessRequest(host, steps) => {
                self.state.witness_request_links[host] = LinkState::Delayed(steps)
            }
            Deviation::DelayWitnessAnswer(host, steps) => {
                self.state.witness_answer_links[host] = LinkState::Delayed(steps)
            }
            Deviation::WitnessRestart(steps) => {
                self.state.witness = None;
                self.schedule(steps, ScheduledEvent::WitnessStarts);
            }
            Deviation::Reboot(host, steps) => {
                self.lose_power(host);
                self.state.machines[host].has_power = true;
                self.schedule(steps, ScheduledEvent::Boot(host));
            }
            Deviation::PowerLoss(host) => self.lose_power(host),
            Deviation::PermanentPowerLoss(host) => {
                self.state.machines[host].stays_off = true;
                self.lose_power(host);
            }
            Deviation::PowerOn(host) => self.power_on(host),
            Deviation::FalseOffReading(host) => {
                (self.state.machines[host].next_reading_says_off, self.state.has_wrong_reading) = (true, true)
            }
            Deviation::MoveGuest(host) => self.operator_moves(host),
            Deviation::AgentCrash(host, steps) => self.kill_agent(host, Some(steps)),
            Deviation::AgentRestart(host, steps) => {
                self.state.machines[host].agent_returns_after = Some(steps);
                self.with_engine(host, Engine::handle_restart);
            }
            Deviation::Leave(host, steps) => {
                self.state.machines[host].agent_returns_after = Some(steps);
                self.with_engine(host, |engine, now| engine.handle_leave("stopped", now));
            }
            Deviation::Freeze(host, steps) => {
                self.state.machines[host].is_frozen = true;
                self.schedule(steps, ScheduledEvent::Thaw(host));
            }
            Deviation::DelayPowerOff(host, steps) => self.state.machines[host].power_off_delay = Some(steps),
            Deviation::DelayBmcAnswer(host, steps) => {
                self.state.machines[host].bmc_answer_delay = Some(steps)
            }
            Deviation::BmcOutage(host, steps) => {
                self.state.machines[host].is_bmc_down = true;
                self.schedule(steps, ScheduledEvent::BmcRestored(host));
            }
        }
    }

    fn deliver_heartbeat(&mut self, to: usize, heartbeat: std::sync::Arc<palisade_proto::Heartbeat>) {
        self.queue.push_back(super::world::NodeInput::Packet { to, heartbeat });
    }

    /// Repairs all faults. This includes powering hosts on and starting agents that are not running.
    pub(super) fn repair_all(&mut self) {
        self.state.partition_groups.fill(0);
        self.state.links.iter_mut().flatten().for_each(|link| *link = LinkState::Open);
        self.state.witness_request_links.fill(LinkState::Open);
        self.state.witness_answer_links.fill(LinkState::Open);
        self.state.held_packets.clear();
        if self.state.witness.is_none() {
            self.start_witness();
        }
        for host in 0..self.host_count() {
            self.state.machines[host].power_off_delay = None;
            self.state.machines[host].bmc_answer_delay = None;
            self.state.machines[host].is_bmc_down = false;
            let is_booting = self.state.scheduled_events.iter().any(
                |(_, event)| matches!(event, ScheduledEvent::Boot(booting_host) if *booting_host == host),
            );
            if !self.state.machines[host].has_power && !is_booting {
                self.power_on(host);
            }
            if self.state.machines[host].is_up && self.engines[host].is_none() {
                self.schedule(1, ScheduledEvent::StartAgent(host));
            }
        }
    }

    /// Whether no fault is in effect.
    pub(super) fn is_repaired(&self) -> bool {
        let state = &self.state;
        let links = state
            .links
            .iter()
            .flatten()
            .chain(&state.witness_request_links)
            .chain(&state.witness_answer_links);
        state.partition_groups.iter().all(|group| *group == 0)
            && links.into_iter().all(|link| *link == LinkState::Open)
            && state.held_packets.is_empty()
            && (state.witness.is_some() || self.cluster.witness.is_none())
            && state.machines.iter().all(|machine| {
                let is_bmc_healthy = machine.power_off_delay.is_none()
                    && machine.bmc_answer_delay.is_none()
                    && !machine.is_bmc_down;
                (machine.is_up || machine.stays_off) && is_bmc_healthy
            })
            && self
                .engines
                .iter()
                .zip(&state.machines)
                .all(|(engine, machine)| engine.is_some() || machine.stays_off)
    }
}

/// The short form that traces use, such as `part a|bc|` or `power on b`.
impl fmt::Display for Deviation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name_of = |host: usize| HOST_NAMES[host % HOST_NAMES.len()];
        match *self {
            Self::Partition(groups) => {
                f.write_str("part ")?;
                (0..4u8).try_for_each(|group| {
                    let members: String = (0..4).filter(|host| groups[*host] == group).map(name_of).collect();
                    if members.is_empty() { Ok(()) } else { write!(f, "{members}|") }
                })
            }
            Self::CutLinkBriefly(from, to) => {
                write!(f, "deaf {}>{} for {SHORT_FAULT_STEPS}", name_of(from), name_of(to))
            }
            Self::CutLink(from, to) => write!(f, "cut {}>{}", name_of(from), name_of(to)),
            Self::RestoreLink(from, to) => write!(f, "mend {}>{}", name_of(from), name_of(to)),
            Self::DelayPackets(from, to, steps) => {
                write!(f, "late {}>{} by {steps}", name_of(from), name_of(to))
            }
            Self::HoldPackets(from, to) => write!(f, "hold {}>{}", name_of(from), name_of(to)),
            Self::ReleaseHeldPackets(from, to) => write!(f, "release {}>{}", name_of(from), name_of(to)),
            Self::ReleaseFirstPacket(from, to) => write!(f, "leak {}>{}", name_of(from), name_of(to)),
            Self::DropIncoming(host, steps) => write!(f, "{} receives nothing for {steps}", name_of(host)),
            Self::WitnessUnreachable(host) => {
                write!(f, "no witness for {} for {SHORT_FAULT_STEPS}", name_of(host))
            }
            Self::DelayWitnessRequest(host, steps) => write!(f, "ask of {} late by {steps}", name_of(host)),
            Self::DelayWitnessAnswer(host, steps) => write!(f, "answer to {} late by {steps}", name_of(host)),
            Self::WitnessRestart(steps) => write!(f, "witness restarts, down {steps}"),
            Self::Reboot(host, steps) => write!(f, "reboot {}, off {steps}", name_of(host)),
            Self::FalseOffReading(host) => write!(f, "BMC of {} reads off once", name_of(host)),
            Self::MoveGuest(host) => write!(f, "move from {}", name_of(host)),
            Self::PermanentPowerLoss(host) => write!(f, "{} stays off", name_of(host)),
            Self::PowerLoss(host) => write!(f, "power loss {}", name_of(host)),
            Self::PowerOn(host) => write!(f, "power on {}", name_of(host)),
            Self::AgentCrash(host, steps) => write!(f, "crash {}, down {steps}", name_of(host)),
            Self::AgentRestart(host, steps) => write!(f, "restart {}, down {steps}", name_of(host)),
            Self::Leave(host, steps) => write!(f, "leave {}, back after {steps}", name_of(host)),
            Self::Freeze(host, steps) => write!(f, "freeze {} for {steps}", name_of(host)),
            Self::DelayPowerOff(host, steps) => write!(f, "off of {} late by {steps}", name_of(host)),
            Self::BmcOutage(host, steps) => write!(f, "no BMC of {} for {steps}", name_of(host)),
            Self::DelayBmcAnswer(host, steps) => {
                write!(f, "BMC of {} answers late by {steps}", name_of(host))
            }
        }
    }
}
