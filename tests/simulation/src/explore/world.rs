//! The world around the real engines: machines, network, witness, BMCs, and the step by which time passes.
//!
//! Everything happens on a grid of [`STEP_MS`]: in each step every host looks at its clock once, in the order of ids, and what
//! is sent arrives at once unless a deviation has put it off. All clocks read the same.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use palisade_config::{Cluster, Workload};
use palisade_core::Engine;
use palisade_core::action::{DeviceOrderId, JournalTicket, ReplicaReport, WorkloadReport};
use palisade_core::persisted::PersistedState;
use palisade_ladder::{DeviceCommand, DeviceError, DeviceResponse};
use palisade_proto::{
    Arbiter, ClockDrift, Duration, Heartbeat, Incarnation, Time, WitnessAnswer, WitnessRequest,
    WitnessRequestKind, WorkloadId,
};
use serde::Serialize;

use super::deviation::{Deviation, LONG_FAULT_STEPS};
use super::guest::Migration;
use super::invariants::WitnessLease;
use super::replication::{ModelReplica, REPLICATED_WORKLOAD};
use super::scene::Scene;
use crate::sim::{ClusterSetup, HOST_NAMES};

/// The length of a step: one heartbeat interval.
pub(super) const STEP_MS: u64 = 100;
/// The most packets that are kept of one way while it is held.
const MAX_HELD: usize = 3;
/// The most inputs of one step; beyond it something spins.
const MAX_INPUTS: usize = 10_000;

/// The witness of up to 4 hosts.
pub(super) type Witness = Arbiter<4, 8>;

/// What reaches a node. Those of one instant are taken in the order in which they arose.
#[derive(Clone, Debug, Serialize)]
pub(super) enum NodeInput {
    Packet {
        to: usize,
        heartbeat: Arc<Heartbeat>,
    },
    Ask(Arc<WitnessRequest>),
    #[serde(rename = "Answer")]
    WitnessAnswer {
        to: usize,
        answer: WitnessAnswer,
    },
    #[serde(rename = "Durable")]
    JournalDurable {
        to: usize,
        ticket: JournalTicket,
    },
    #[serde(rename = "Done")]
    WorkloadDone {
        to: usize,
        id: WorkloadId,
        report: WorkloadReport,
    },
    #[serde(rename = "BmcSays")]
    BmcAnswer {
        to: usize,
        order: DeviceOrderId,
        answer: Result<DeviceResponse, DeviceError>,
    },
    #[serde(rename = "Copy")]
    ReplicaReport {
        to: usize,
        report: ReplicaReport,
    },
}

impl NodeInput {
    fn host(&self) -> Option<usize> {
        match self {
            Self::Packet { to, .. }
            | Self::WitnessAnswer { to, .. }
            | Self::JournalDurable { to, .. }
            | Self::WorkloadDone { to, .. }
            | Self::ReplicaReport { to, .. }
            | Self::BmcAnswer { to, .. } => Some(*to),
            Self::Ask(_) => None,
        }
    }

    /// Whether it dies with the process that it is for.
    fn dies_with_process(&self) -> bool {
        matches!(
            self,
            Self::JournalDurable { .. }
                | Self::WorkloadDone { .. }
                | Self::BmcAnswer { .. }
                | Self::ReplicaReport { .. }
        )
    }
}

/// What happens by itself later.
#[derive(Clone, Debug, Serialize)]
pub(super) enum ScheduledEvent {
    Input(NodeInput),
    Boot(usize),
    StartAgent(usize),
    Thaw(usize),
    WitnessStarts,
    #[serde(rename = "WitnessWayBack")]
    WitnessLinkRestored(usize),
    #[serde(rename = "WayBack")]
    LinkRestored {
        from: usize,
        to: usize,
    },
    #[serde(rename = "BmcBack")]
    BmcRestored(usize),
    #[serde(rename = "SeeGuest")]
    PollGuest(usize),
    MigrationEnds,
    #[serde(rename = "BmcActs")]
    BmcExecutes {
        #[serde(rename = "by")]
        sender: usize,
        order: DeviceOrderId,
        host: usize,
        command: DeviceCommand,
    },
}

/// What becomes of what is sent on a way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) enum LinkState {
    #[default]
    Open,
    Cut,
    /// Kept until it is released.
    Held,
    /// Put off by so many steps; for one step.
    #[serde(rename = "Late")]
    Delayed(u64),
}

/// One machine. See the simulation's for the meanings.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct ModelMachine {
    #[serde(rename = "power")]
    pub(super) has_power: bool,
    #[serde(rename = "up")]
    pub(super) is_up: bool,
    #[serde(rename = "frozen")]
    pub(super) is_frozen: bool,
    #[serde(rename = "deferred")]
    pub(super) deferred_inputs: Vec<NodeInput>,
    #[serde(rename = "run_dir")]
    pub(super) saved_state: Option<PersistedState>,
    pub(super) journal_says_admitted: bool,
    #[serde(rename = "me")]
    pub(super) incarnation: Option<Incarnation>,
    #[serde(rename = "runs")]
    pub(super) running_workloads: BTreeSet<WorkloadId>,
    /// Its copy is open for a guest that migrates.
    #[serde(rename = "is_open")]
    pub(super) is_replica_open: bool,
    /// When the agent comes back from a planned end.
    #[serde(rename = "back_after")]
    pub(super) agent_returns_after: Option<u64>,
    /// Its BMC carries the next off out so many steps late.
    #[serde(rename = "late_off")]
    pub(super) power_off_delay: Option<u64>,
    /// Its BMC answers the next off or reading so many steps late.
    #[serde(rename = "late_answer")]
    pub(super) bmc_answer_delay: Option<u64>,
    /// Its BMC is not there.
    #[serde(rename = "no_bmc")]
    pub(super) is_bmc_down: bool,
    /// The next reading of its BMC says `off`, whatever is so.
    #[serde(rename = "reads_off")]
    pub(super) next_reading_says_off: bool,
    /// An order has taken its power.
    #[serde(rename = "is_cut")]
    pub(super) is_off_by_order: bool,
    /// The host has lost its power, and never gets it back.
    pub(super) stays_off: bool,
    #[serde(skip)]
    pub(super) boot_count: u64,
    #[serde(skip)]
    pub(super) process_count: u64,
}

/// Everything but the engines.
#[derive(Clone, Serialize)]
pub(super) struct Body {
    pub(super) now: Time,
    pub(super) machines: Vec<ModelMachine>,
    /// Hosts of different groups do not reach each other.
    #[serde(rename = "groups")]
    pub(super) partition_groups: Vec<u8>,
    #[serde(rename = "ways")]
    pub(super) links: Vec<Vec<LinkState>>,
    #[serde(rename = "ask_ways")]
    pub(super) witness_request_links: Vec<LinkState>,
    #[serde(rename = "answer_ways")]
    pub(super) witness_answer_links: Vec<LinkState>,
    pub(super) witness: Option<Witness>,
    #[serde(rename = "held")]
    pub(super) held_packets: Vec<(usize, usize, Arc<Heartbeat>)>,
    #[serde(rename = "agenda")]
    pub(super) scheduled_events: Vec<(Time, ScheduledEvent)>,
    #[serde(rename = "leases")]
    pub(super) witness_leases: Vec<WitnessLease>,
    /// Of the first workload's data, if the hosts copy it, with the writes that clients know as acknowledged.
    #[serde(rename = "copies")]
    pub(super) replicas: Vec<ModelReplica>,
    #[serde(rename = "acknowledged")]
    pub(super) acknowledged_writes: Vec<u8>,
    pub(super) migration: Option<Migration>,
    /// A history has one wrong reading at most.
    pub(super) has_wrong_reading: bool,
    #[serde(skip)]
    pub(super) step_count: u64,
    #[serde(skip)]
    pub(super) was_powered_off: Vec<bool>,
}

/// A world, put down.
pub(super) struct WorldSnapshot {
    body: Body,
    engines: Vec<Option<Vec<u8>>>,
}

/// A cluster and everything around it.
pub(super) struct ModelWorld {
    pub(super) state: Body,
    pub(super) engines: Vec<Option<Engine>>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) queue: VecDeque<NodeInput>,
    pub(super) failure: Option<String>,
    /// What happened, line by line, if it is told.
    pub(super) trace_lines: Option<Vec<String>>,
}

/// The timings of every scene: short, and each relation that the configuration checks holds.
pub(super) fn scene_setup(
    &Scene {
        host_count: hosts,
        has_witness: witness,
        has_replication: copies_data,
        has_migrating_guest: is_guest,
        fence_delay_ms: fence_delay,
        ..
    }: &Scene,
) -> ClusterSetup {
    ClusterSetup {
        fence_delay_ms: fence_delay,
        has_guests: is_guest,
        replica_count: if copies_data { hosts } else { 0 },
        heartbeat_ms: STEP_MS,
        lease_ms: 4 * STEP_MS,
        suspect_ms: 410,
        rejoin_hold_ms: 500,
        join_timeout_ms: 1000,
        boot_wait_ms: 200,
        restart_hold_ms: 2400,
        grace_ms: 1000,
        fence_budget: 31,
        bmc_deadline_ms: 500,
        power_timeout_ms: (LONG_FAULT_STEPS + 2) * STEP_MS,
        ..ClusterSetup::with_defaults(hosts, witness, false)
    }
}

impl ModelWorld {
    /// Nothing has power yet.
    pub(super) fn new(cluster: &Arc<Cluster>, tells: bool) -> Self {
        let hosts = cluster.hosts.len();
        let mut world = Self {
            state: Body {
                now: Time(1_000_000),
                machines: vec![ModelMachine::default(); hosts],
                partition_groups: vec![0; hosts],
                links: vec![vec![LinkState::Open; hosts]; hosts],
                witness_request_links: vec![LinkState::Open; hosts],
                witness_answer_links: vec![LinkState::Open; hosts],
                witness: None,
                held_packets: Vec::new(),
                scheduled_events: Vec::new(),
                witness_leases: Vec::new(),
                replicas: if cluster.workload(REPLICATED_WORKLOAD).is_some_and(Workload::is_replicated) {
                    ModelReplica::initial_replicas(hosts)
                } else {
                    Vec::new()
                },
                acknowledged_writes: Vec::new(),
                migration: None,
                has_wrong_reading: false,
                step_count: 0,
                was_powered_off: vec![false; hosts],
            },
            engines: (0..hosts).map(|_| None).collect(),
            cluster: Arc::clone(cluster),
            queue: VecDeque::new(),
            failure: None,
            trace_lines: tells.then(Vec::new),
        };
        world.start_witness();
        world
    }

    pub(super) fn host_count(&self) -> usize {
        self.engines.len()
    }

    /// Puts the world down. Only between two steps, when every action is polled.
    pub(super) fn snapshot(&self) -> WorldSnapshot {
        let put_down = |engine: &Option<Engine>| {
            engine.as_ref().map(|engine| postcard::to_stdvec(engine).expect("an engine is plain data"))
        };
        WorldSnapshot { body: self.state.clone(), engines: self.engines.iter().map(put_down).collect() }
    }

    /// Goes back to a snapshot.
    pub(super) fn restore(&mut self, snapshot: &WorldSnapshot) {
        self.state = snapshot.body.clone();
        self.failure = None;
        self.queue.clear();
        let cluster = &self.cluster;
        let pick_up = |bytes: &Option<Vec<u8>>| {
            bytes.as_ref().map(|bytes| {
                let engine: Engine = postcard::from_bytes(bytes).expect("what was written is read");
                engine.with_cluster(Arc::clone(cluster))
            })
        };
        self.engines = snapshot.engines.iter().map(pick_up).collect();
    }

    /// One step, with what the adversary does at its beginning.
    pub(super) fn step(&mut self, deviation: Option<Deviation>) {
        self.state.now = self.state.now.after(Duration(STEP_MS));
        self.state.step_count += 1;
        self.trace(|| "--".to_owned());
        if let Some(deviation) = deviation {
            self.trace(|| format!("=== {deviation}"));
            self.apply_deviation(deviation);
        }
        self.run_agenda();
        self.drain_queue();
        for host in 0..self.host_count() {
            if !self.state.machines[host].is_frozen {
                self.with_engine(host, Engine::handle_tick);
                self.drain_queue();
            }
        }
        for way in self
            .state
            .links
            .iter_mut()
            .flatten()
            .chain(&mut self.state.witness_request_links)
            .chain(&mut self.state.witness_answer_links)
        {
            if matches!(way, LinkState::Delayed(_)) {
                *way = LinkState::Open;
            }
        }
        self.replicate();
        self.check_between_steps();
    }

    pub(super) fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(told) = &mut self.trace_lines {
            told.push(format!("{:>4} {}", self.state.step_count, line()));
        }
    }

    pub(super) fn fail(&mut self, what: String) {
        if self.failure.is_none() {
            self.trace(|| format!("FAILURE: {what}"));
            self.failure = Some(what);
        }
    }

    pub(super) fn schedule(&mut self, steps: u64, later: ScheduledEvent) {
        let at = self.state.now.after(Duration(steps * STEP_MS));
        self.state.scheduled_events.push((at, later));
    }

    fn run_agenda(&mut self) {
        let now = self.state.now;
        let due: Vec<ScheduledEvent> = self
            .state
            .scheduled_events
            .extract_if(.., |(at, _)| *at <= now)
            .map(|(_, later)| later)
            .collect();
        for later in due {
            match later {
                ScheduledEvent::Input(input) => self.queue.push_back(input),
                ScheduledEvent::Boot(host) => self.boot(host),
                ScheduledEvent::StartAgent(host) => self.start_agent(host),
                ScheduledEvent::Thaw(host) => self.thaw(host),
                ScheduledEvent::WitnessStarts => self.start_witness(),
                ScheduledEvent::WitnessLinkRestored(host) => {
                    self.state.witness_request_links[host] = LinkState::Open;
                    self.state.witness_answer_links[host] = LinkState::Open;
                }
                ScheduledEvent::BmcRestored(host) => self.state.machines[host].is_bmc_down = false,
                ScheduledEvent::PollGuest(host) => self.poll_guest(host),
                ScheduledEvent::MigrationEnds => self.end_migration(),
                ScheduledEvent::LinkRestored { from, to } => self.state.links[from][to] = LinkState::Open,
                ScheduledEvent::BmcExecutes { sender: by, order, host, command } => {
                    self.execute_bmc_command(by, order, host, command, false)
                }
            }
            self.drain_queue();
        }
    }

    /// Takes what arose until nothing is left.
    pub(super) fn drain_queue(&mut self) {
        let mut taken = 0;
        while let Some(input) = self.queue.pop_front() {
            taken += 1;
            if taken > MAX_INPUTS {
                return self.fail("one step does not end: something spins".to_owned());
            }
            if let Some(host) = input.host()
                && self.state.machines[host].is_frozen
            {
                self.state.machines[host].deferred_inputs.push(input);
                continue;
            }
            match input {
                NodeInput::Packet { to, heartbeat } => {
                    self.with_engine(to, |engine, now| engine.handle_heartbeat(heartbeat, now));
                }
                NodeInput::Ask(ask) => self.witness_hears(&ask),
                NodeInput::WitnessAnswer { to, answer } => {
                    self.with_engine(to, |engine, now| engine.handle_witness_answer(&answer, now))
                }
                NodeInput::JournalDurable { to, ticket } => {
                    self.with_engine(to, |engine, now| engine.handle_record_durable(ticket, now))
                }
                NodeInput::WorkloadDone { to, id, report } => {
                    self.with_engine(to, |engine, now| engine.handle_workload_report(id, report, now));
                }
                NodeInput::ReplicaReport { to, report } => {
                    self.with_engine(to, |engine, now| {
                        engine.handle_replica_report(REPLICATED_WORKLOAD, report, now)
                    });
                }
                NodeInput::BmcAnswer { to, order, answer } => {
                    self.with_engine(to, |engine, now| engine.handle_device_answer(order, answer, now));
                }
            }
        }
    }

    /// What a process waited for means nothing to the next one; packets do.
    pub(super) fn forget_inputs_of(&mut self, host: usize) {
        let stale = |input: &NodeInput| input.host() == Some(host) && input.dies_with_process();
        self.queue.retain(|input| !stale(input));
        self.state.machines[host].deferred_inputs.retain(|input| !stale(input));
        self.state
            .scheduled_events
            .retain(|(_, later)| !matches!(later, ScheduledEvent::Input(input) if stale(input)));
    }

    // The network.

    pub(super) fn send(&mut self, from: usize, heartbeat: &Arc<Heartbeat>) {
        for to in (0..self.host_count()).filter(|to| *to != from) {
            if self.state.partition_groups[from] != self.state.partition_groups[to] {
                continue;
            }
            let packet = NodeInput::Packet { to, heartbeat: Arc::clone(heartbeat) };
            match self.state.links[from][to] {
                LinkState::Open if self.state.machines[to].is_up => self.queue.push_back(packet),
                LinkState::Open | LinkState::Cut => {}
                LinkState::Held => {
                    let kept =
                        self.state.held_packets.iter().filter(|(f, t, _)| (*f, *t) == (from, to)).count();
                    if kept < MAX_HELD {
                        self.state.held_packets.push((from, to, Arc::clone(heartbeat)));
                    }
                }
                LinkState::Delayed(steps) => self.schedule(steps, ScheduledEvent::Input(packet)),
            }
        }
    }

    pub(super) fn send_witness_request(&mut self, from: usize, ask: WitnessRequest) {
        let ask = NodeInput::Ask(Arc::new(ask));
        self.through(self.state.witness_request_links[from], ask);
    }

    fn through(&mut self, way: LinkState, input: NodeInput) {
        match way {
            LinkState::Open => self.queue.push_back(input),
            LinkState::Cut | LinkState::Held => {}
            LinkState::Delayed(steps) => self.schedule(steps, ScheduledEvent::Input(input)),
        }
    }

    // The witness.

    pub(super) fn start_witness(&mut self) {
        if self.cluster.witness.is_some() {
            let timing = &self.cluster.timing;
            let drift: ClockDrift = timing.clock_drift;
            self.state.witness = Some(Witness::new(self.state.now, timing.lease, drift));
            self.trace(|| "witness: starts".to_owned());
        }
    }

    fn witness_hears(&mut self, ask: &WitnessRequest) {
        let now = self.state.now;
        let Some(witness) = &mut self.state.witness else { return };
        // This witness never forbids a cold start, which has to be safe without it. The simulation has the one that does.
        if ask.kind == WitnessRequestKind::ColdStartConsent {
            witness.note_reconnect(Time(0));
        }
        let Ok(verdict) = witness.handle(ask, now) else { return };
        self.trace(|| {
            format!(
                "witness: {:?} of {} for {}: {verdict:?}",
                ask.kind,
                format_incarnation(ask.from),
                format_incarnations(ask.view.iter())
            )
        });
        if verdict == palisade_proto::WitnessVerdict::Granted {
            self.check_witness_grant(ask);
        }
        // Nobody looks at the witness's life or counter.
        let answer = WitnessAnswer {
            witness_start_id: [0; 8],
            seq: 0,
            requester: ask.from,
            request_seq: ask.seq,
            verdict,
        };
        let to = ask.from.host.index();
        self.through(self.state.witness_answer_links[to], NodeInput::WitnessAnswer { to, answer });
    }
}

/// `b/1f3a`: a host's letter and enough of its life.
pub(super) fn format_incarnation(who: Incarnation) -> String {
    format!("{}/{:02x}{:02x}", HOST_NAMES[who.host.index() % HOST_NAMES.len()], who.id.0[0], who.id.0[1])
}

pub(super) fn format_incarnations(who: impl IntoIterator<Item = Incarnation>) -> String {
    let names: Vec<String> = who.into_iter().map(format_incarnation).collect();
    format!("{{{}}}", names.join(" "))
}
