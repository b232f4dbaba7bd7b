//! What the adversary may do at the beginning of a step. Each counts as one deviation, whatever it sets off.

use core::fmt;

use super::world::{LinkState, ModelWorld, ScheduledEvent};
use palisade_core::Engine;

use crate::sim::HOST_NAMES;

/// The group of a host that the scene does not have.
pub(super) const NO_GROUP: u8 = u8::MAX;
/// How long a short trouble lasts, in steps: longer than `suspect`, so that a view changes.
pub(super) const SHORT_FAULT_STEPS: u64 = 6;
/// How long a long one lasts: longer than a fence, a boot and a return take together.
pub(super) const LONG_FAULT_STEPS: u64 = 20;

/// One deviation from what happens by itself. Hosts are given by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deviation {
    /// From now on hosts of different groups do not reach each other.
    Partition([u8; 4]),
    /// One way loses everything for a few steps.
    CutLinkBriefly(usize, usize),
    /// A host receives nothing for so many steps, and is heard.
    DropIncoming(usize, u64),
    /// One way loses everything until it is mended or released.
    CutLink(usize, usize),
    /// A way is open again.
    RestoreLink(usize, usize),
    /// What is sent on one way in this step arrives so many steps later.
    DelayPackets(usize, usize, u64),
    /// What is sent on one way is kept from now on, the first three packets.
    HoldPackets(usize, usize),
    /// What was kept arrives now, in order, and the way is open again.
    ReleaseHeldPackets(usize, usize),
    /// Only the first packet that was kept arrives now; the way stays as it is.
    ReleaseFirstPacket(usize, usize),
    /// A host does not reach the witness for a few steps.
    WitnessUnreachable(usize),
    /// What a host asks the witness in this step arrives so many steps later.
    DelayWitnessRequest(usize, u64),
    /// What the witness answers a host in this step arrives so many steps later.
    DelayWitnessAnswer(usize, u64),
    /// The witness's process is gone and starts anew after so many steps.
    WitnessRestart(u64),
    /// Power is lost and comes back after so many steps.
    Reboot(usize, u64),
    /// Power is lost until somebody gives it back.
    PowerLoss(usize),
    /// Power is lost for good. The last host that could run is spared.
    PermanentPowerLoss(usize),
    /// Power is given back.
    PowerOn(usize),
    /// The agent's process dies and is started again after so many steps.
    AgentCrash(usize, u64),
    /// A planned restart of the agent; it is down for so many steps.
    AgentRestart(usize, u64),
    /// A planned leave; the agent is started again so many steps after its end.
    Leave(usize, u64),
    /// The host stands still for so many steps.
    Freeze(usize, u64),
    /// The host's BMC acknowledges the next off at once and carries it out so many steps later.
    DelayPowerOff(usize, u64),
    /// The host's BMC answers the next order or reading so many steps late.
    DelayBmcAnswer(usize, u64),
    /// The host's BMC neither does nor answers anything for so many steps.
    BmcOutage(usize, u64),
    /// The next reading of the host's BMC says `off`.
    FalseOffReading(usize),
    /// An operator moves the guest away from this host.
    MoveGuest(usize),
}

impl ModelWorld {
    /// Whether this would do anything now.
    pub(super) fn can_deviate(&self, deviation: Deviation) -> bool {
        let body = &self.state;
        let runs = |host: usize| self.engines[host].is_some() && !body.machines[host].is_frozen;
        let awaited = |host: usize| {
            body.scheduled_events
                .iter()
                .any(|(_, later)| matches!(later, ScheduledEvent::Boot(of) if *of == host))
        };
        match deviation {
            Deviation::Partition(groups) => {
                body.partition_groups.iter().zip(groups).any(|(now, then)| *now != then)
            }
            Deviation::CutLinkBriefly(from, to)
            | Deviation::CutLink(from, to)
            | Deviation::DelayPackets(from, to, _)
            | Deviation::HoldPackets(from, to) => {
                body.links[from][to] == LinkState::Open && body.machines[from].is_up
            }
            Deviation::DropIncoming(host, _) => {
                (0..self.host_count()).all(|from| body.links[from][host] == LinkState::Open)
                    && body.machines[host].is_up
            }
            Deviation::RestoreLink(from, to) => body.links[from][to] == LinkState::Cut,
            Deviation::ReleaseHeldPackets(from, to) | Deviation::ReleaseFirstPacket(from, to) => {
                body.machines[to].is_up && body.held_packets.iter().any(|(f, t, _)| (*f, *t) == (from, to))
            }
            Deviation::WitnessUnreachable(host) | Deviation::DelayWitnessRequest(host, _) => {
                body.witness_request_links[host] == LinkState::Open && self.engines[host].is_some()
            }
            Deviation::DelayWitnessAnswer(host, _) => {
                body.witness_answer_links[host] == LinkState::Open && self.engines[host].is_some()
            }
            Deviation::WitnessRestart(_) => body.witness.is_some(),
            Deviation::Reboot(host, _) => body.machines[host].has_power && !awaited(host),
            Deviation::PowerLoss(host) => body.machines[host].has_power,
            Deviation::PermanentPowerLoss(host) => {
                body.machines[host].has_power
                    && body.machines.iter().filter(|machine| !machine.stays_off).count() > 1
            }
            Deviation::PowerOn(host) => !body.machines[host].has_power && !awaited(host),
            Deviation::AgentCrash(host, _) | Deviation::AgentRestart(host, _) | Deviation::Leave(host, _) => {
                runs(host)
            }
            Deviation::Freeze(host, _) => body.machines[host].is_up && !body.machines[host].is_frozen,
            Deviation::DelayPowerOff(host, _) => body.machines[host].power_off_delay.is_none(),
            Deviation::DelayBmcAnswer(host, _) => body.machines[host].bmc_answer_delay.is_none(),
            Deviation::FalseOffReading(host) => !body.has_wrong_reading && body.machines[host].has_power,
            Deviation::MoveGuest(host) => runs(host) && !body.machines[host].running_workloads.is_empty(),
            Deviation::BmcOutage(host, _) => !body.machines[host].is_bmc_down,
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
                let all: Vec<_> =
                    self.state.held_packets.extract_if(.., |(f, t, _)| (*f, *t) == (from, to)).collect();
                all.into_iter().for_each(|(_, to, heartbeat)| self.arrives(to, heartbeat));
            }
            Deviation::ReleaseFirstPacket(from, to) => {
                if let Some(first) =
                    self.state.held_packets.iter().position(|(f, t, _)| (*f, *t) == (from, to))
                {
                    let (_, to, heartbeat) = self.state.held_packets.remove(first);
                    self.arrives(to, heartbeat);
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

    fn arrives(&mut self, to: usize, heartbeat: std::sync::Arc<palisade_proto::Heartbeat>) {
        self.queue.push_back(super::world::NodeInput::Packet { to, heartbeat });
    }

    /// Everything that is out of order is put in order; whoever has no power or agent gets it back.
    pub(super) fn repair_all(&mut self) {
        self.state.partition_groups.fill(0);
        self.state.links.iter_mut().flatten().for_each(|way| *way = LinkState::Open);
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
            let booting = self
                .state
                .scheduled_events
                .iter()
                .any(|(_, later)| matches!(later, ScheduledEvent::Boot(of) if *of == host));
            if !self.state.machines[host].has_power && !booting {
                self.power_on(host);
            }
            if self.state.machines[host].is_up && self.engines[host].is_none() {
                self.schedule(1, ScheduledEvent::StartAgent(host));
            }
        }
    }

    /// Whether nothing is out of order.
    pub(super) fn is_repaired(&self) -> bool {
        let body = &self.state;
        let ways =
            body.links.iter().flatten().chain(&body.witness_request_links).chain(&body.witness_answer_links);
        body.partition_groups.iter().all(|group| *group == 0)
            && ways.into_iter().all(|way| *way == LinkState::Open)
            && body.held_packets.is_empty()
            && (body.witness.is_some() || self.cluster.witness.is_none())
            && body.machines.iter().all(|machine| {
                let bmc = machine.power_off_delay.is_none()
                    && machine.bmc_answer_delay.is_none()
                    && !machine.is_bmc_down;
                (machine.is_up || machine.stays_off) && bmc
            })
            && self
                .engines
                .iter()
                .zip(&body.machines)
                .all(|(engine, machine)| engine.is_some() || machine.stays_off)
    }
}

/// `part a|bc`, `crash b`: short, and the same in scenes and traces.
impl fmt::Display for Deviation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let n = |host: usize| HOST_NAMES[host % HOST_NAMES.len()];
        match *self {
            Self::Partition(groups) => {
                f.write_str("part ")?;
                (0..4u8).try_for_each(|group| {
                    let members: String = (0..4).filter(|host| groups[*host] == group).map(n).collect();
                    if members.is_empty() { Ok(()) } else { write!(f, "{members}|") }
                })
            }
            Self::CutLinkBriefly(from, to) => write!(f, "deaf {}>{} for {SHORT_FAULT_STEPS}", n(from), n(to)),
            Self::CutLink(from, to) => write!(f, "cut {}>{}", n(from), n(to)),
            Self::RestoreLink(from, to) => write!(f, "mend {}>{}", n(from), n(to)),
            Self::DelayPackets(from, to, steps) => write!(f, "late {}>{} by {steps}", n(from), n(to)),
            Self::HoldPackets(from, to) => write!(f, "hold {}>{}", n(from), n(to)),
            Self::ReleaseHeldPackets(from, to) => write!(f, "release {}>{}", n(from), n(to)),
            Self::ReleaseFirstPacket(from, to) => write!(f, "leak {}>{}", n(from), n(to)),
            Self::DropIncoming(host, steps) => write!(f, "{} receives nothing for {steps}", n(host)),
            Self::WitnessUnreachable(host) => write!(f, "no witness for {} for {SHORT_FAULT_STEPS}", n(host)),
            Self::DelayWitnessRequest(host, steps) => write!(f, "ask of {} late by {steps}", n(host)),
            Self::DelayWitnessAnswer(host, steps) => write!(f, "answer to {} late by {steps}", n(host)),
            Self::WitnessRestart(steps) => write!(f, "witness restarts, down {steps}"),
            Self::Reboot(host, steps) => write!(f, "reboot {}, off {steps}", n(host)),
            Self::FalseOffReading(host) => write!(f, "BMC of {} reads off once", n(host)),
            Self::MoveGuest(host) => write!(f, "move from {}", n(host)),
            Self::PermanentPowerLoss(host) => write!(f, "{} stays off", n(host)),
            Self::PowerLoss(host) => write!(f, "power loss {}", n(host)),
            Self::PowerOn(host) => write!(f, "power on {}", n(host)),
            Self::AgentCrash(host, steps) => write!(f, "crash {}, down {steps}", n(host)),
            Self::AgentRestart(host, steps) => write!(f, "restart {}, down {steps}", n(host)),
            Self::Leave(host, steps) => write!(f, "leave {}, back after {steps}", n(host)),
            Self::Freeze(host, steps) => write!(f, "freeze {} for {steps}", n(host)),
            Self::DelayPowerOff(host, steps) => write!(f, "off of {} late by {steps}", n(host)),
            Self::BmcOutage(host, steps) => write!(f, "no BMC of {} for {steps}", n(host)),
            Self::DelayBmcAnswer(host, steps) => write!(f, "BMC of {} answers late by {steps}", n(host)),
        }
    }
}
