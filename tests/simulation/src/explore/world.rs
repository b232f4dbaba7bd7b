//! The model checker's world: the real engines, surrounded by modelled machines, network, witness and BMCs.
//!
//! Time advances in steps of [`STEP_MS`], and all clocks agree. In each step, every host gets one tick, in
//! the order of host ids. Packets arrive at once unless an injected fault (a *deviation*) delays them.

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
/// The maximum number of packets that a link holds back.
const MAX_HELD: usize = 3;
/// A step with more inputs than this is considered a livelock.
const MAX_INPUTS: usize = 10_000;

/// The witness's decision logic, sized for up to 4 hosts.
pub(super) type Witness = Arbiter<4, 8>;

/// An input for a host or the witness. The inputs of one step are delivered in the order of their creation.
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

    /// Whether this input is discarded when the receiving agent process ends.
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

/// An event that is due in a later step.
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

/// What a link does with the packets that are sent over it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) enum LinkState {
    #[default]
    Open,
    Cut,
    /// Holds packets back until they are released.
    Held,
    /// Delays packets by this many steps. The link returns to `Open` at the end of the current step.
    #[serde(rename = "Late")]
    Delayed(u64),
}

/// The state of one machine. This is a reduced form of the random simulation's `SimMachine`.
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
    /// The standby replica is ready to accept an incoming live migration.
    #[serde(rename = "is_open")]
    pub(super) is_replica_open: bool,
    /// The number of steps after a planned exit until the agent starts again.
    #[serde(rename = "back_after")]
    pub(super) agent_returns_after: Option<u64>,
    /// The BMC executes the next power-off this many steps late.
    #[serde(rename = "late_off")]
    pub(super) power_off_delay: Option<u64>,
    /// The BMC answers the next command this many steps late.
    #[serde(rename = "late_answer")]
    pub(super) bmc_answer_delay: Option<u64>,
    /// The BMC ignores all commands.
    #[serde(rename = "no_bmc")]
    pub(super) is_bmc_down: bool,
    /// The next reading of the BMC says `off`, even if the host has power.
    #[serde(rename = "reads_off")]
    pub(super) next_reading_says_off: bool,
    /// Whether the host is off because an agent powered it off.
    #[serde(rename = "is_cut")]
    pub(super) is_off_by_order: bool,
    /// The host has lost its power, and never gets it back.
    pub(super) stays_off: bool,
    #[serde(skip)]
    pub(super) boot_count: u64,
    #[serde(skip)]
    pub(super) process_count: u64,
}

/// The whole state of the world except for the engines.
#[derive(Clone, Serialize)]
pub(super) struct WorldState {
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
    /// The replicas of the first workload's data. Empty if that workload is not replicated.
    #[serde(rename = "copies")]
    pub(super) replicas: Vec<ModelReplica>,
    #[serde(rename = "acknowledged")]
    pub(super) acknowledged_writes: Vec<u8>,
    pub(super) migration: Option<Migration>,
    /// Whether a false power reading has been injected. A history may have only one.
    pub(super) has_wrong_reading: bool,
    #[serde(skip)]
    pub(super) step_count: u64,
    #[serde(skip)]
    pub(super) was_powered_off: Vec<bool>,
}

/// A saved world, from which the search can continue.
pub(super) struct WorldSnapshot {
    state: WorldState,
    engines: Vec<Option<Vec<u8>>>,
}

/// A cluster and everything around it.
pub(super) struct ModelWorld {
    pub(super) state: WorldState,
    pub(super) engines: Vec<Option<Engine>>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) queue: VecDeque<NodeInput>,
    pub(super) failure: Option<String>,
    /// The trace, or `None` if tracing is off.
    pub(super) trace_lines: Option<Vec<String>>,
}

/// Returns the cluster settings for a scene. The timeouts are short, but still pass validation.
pub(super) fn scene_setup(
    &Scene { host_count, has_witness, has_replication, has_migrating_guest, fence_delay_ms, .. }: &Scene,
) -> ClusterSetup {
    ClusterSetup {
        fence_delay_ms,
        has_guests: has_migrating_guest,
        replica_count: if has_replication { host_count } else { 0 },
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
        ..ClusterSetup::with_defaults(host_count, has_witness, false)
    }
}

impl ModelWorld {
    /// Creates a world in which all hosts are off.
    pub(super) fn new(cluster: &Arc<Cluster>, is_tracing: bool) -> Self {
        let hosts = cluster.hosts.len();
        let mut world = Self {
            state: WorldState {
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
            trace_lines: is_tracing.then(Vec::new),
        };
        world.start_witness();
        world
    }

    pub(super) fn host_count(&self) -> usize {
        self.engines.len()
    }

    /// Saves the world. Must only be called between steps, when the engines have no pending actions.
    pub(super) fn snapshot(&self) -> WorldSnapshot {
        let serialize = |engine: &Option<Engine>| {
            engine.as_ref().map(|engine| postcard::to_vec(engine).expect("an engine is plain data"))
        };
        WorldSnapshot { state: self.state.clone(), engines: self.engines.iter().map(serialize).collect() }
    }

    /// Goes back to a snapshot.
    pub(super) fn restore(&mut self, snapshot: &WorldSnapshot) {
        self.state = snapshot.state.clone();
        self.failure = None;
        self.queue.clear();
        let cluster = &self.cluster;
        let deserialize = |bytes: &Option<Vec<u8>>| {
            bytes.as_ref().map(|bytes| {
                let engine: Engine = postcard::from_bytes(bytes).expect("what was written is read");
                engine.with_cluster(Arc::clone(cluster))
            })
        };
        self.engines = snapshot.engines.iter().map(deserialize).collect();
    }

    /// Runs one step, starting with the injection of `deviation`.
    pub(super) fn step(&mut self, deviation: Option<Deviation>) {
        self.state.now = self.state.now.after(Duration(STEP_MS));
        self.state.step_count += 1;
        self.trace(|| "--".to_owned());
        if let Some(deviation) = deviation {
            self.trace(|| format!("=== {deviation}"));
            self.apply_deviation(deviation);
        }
        self.run_due_events();
        self.drain_queue();
        for host in 0..self.host_count() {
            if !self.state.machines[host].is_frozen {
                self.with_engine(host, Engine::handle_tick);
                self.drain_queue();
            }
        }
        for link in self
            .state
            .links
            .iter_mut()
            .flatten()
            .chain(&mut self.state.witness_request_links)
            .chain(&mut self.state.witness_answer_links)
        {
            if matches!(link, LinkState::Delayed(_)) {
                *link = LinkState::Open;
            }
        }
        self.replicate();
        self.check_between_steps();
    }

    pub(super) fn trace(&mut self, line: impl FnOnce() -> String) {
        if let Some(lines) = &mut self.trace_lines {
            lines.push(format!("{:>4} {}", self.state.step_count, line()));
        }
    }

    pub(super) fn fail(&mut self, violation: String) {
        if self.failure.is_none() {
            self.trace(|| format!("FAILURE: {violation}"));
            self.failure = Some(violation);
        }
    }

    pub(super) fn schedule(&mut self, steps: u64, event: ScheduledEvent) {
        let at = self.state.now.after(Duration(steps * STEP_MS));
        self.state.scheduled_events.push((at, event));
    }

    fn run_due_events(&mut self) {
        let now = self.state.now;
        let due: Vec<ScheduledEvent> = self
            .state
            .scheduled_events
            .extract_if(.., |(at, _)| *at <= now)
            .map(|(_, event)| event)
            .collect();
        for event in due {
            match event {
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
                ScheduledEvent::BmcExecutes { sender, order, host, command } => {
                    self.execute_bmc_command(sender, order, host, command, false)
                }
            }
            self.drain_queue();
        }
    }

    /// Delivers queued inputs until none are left.
    pub(super) fn drain_queue(&mut self) {
        let mut delivered = 0;
        while let Some(input) = self.queue.pop_front() {
            delivered += 1;
            if delivered > MAX_INPUTS {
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
                NodeInput::Ask(request) => self.deliver_to_witness(&request),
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

    /// Discards the answers that were meant for the agent process on `host`, which has ended. Packets are
    /// kept, because the next process can receive them.
    pub(super) fn forget_inputs_of(&mut self, host: usize) {
        let is_stale = |input: &NodeInput| input.host() == Some(host) && input.dies_with_process();
        self.queue.retain(|input| !is_stale(input));
        self.state.machines[host].deferred_inputs.retain(|input| !is_stale(input));
        self.state
            .scheduled_events
            .retain(|(_, event)| !matches!(event, ScheduledEvent::Input(input) if is_stale(input)));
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
                    let held_count = self
                        .state
                        .held_packets
                        .iter()
                        .filter(|(sender, receiver, _)| (*sender, *receiver) == (from, to))
                        .count();
                    if held_count < MAX_HELD {
                        self.state.held_packets.push((from, to, Arc::clone(heartbeat)));
                    }
                }
                LinkState::Delayed(steps) => self.schedule(steps, ScheduledEvent::Input(packet)),
            }
        }
    }

    pub(super) fn send_witness_request(&mut self, from: usize, request: WitnessRequest) {
        let request = NodeInput::Ask(Arc::new(request));
        self.send_over_link(self.state.witness_request_links[from], request);
    }

    fn send_over_link(&mut self, link: LinkState, input: NodeInput) {
        match link {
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

    fn deliver_to_witness(&mut self, request: &WitnessRequest) {
        let now = self.state.now;
        let Some(witness) = &mut self.state.witness else { return };
        // This witness always consents to a cold start, because a cold start must be safe without a witness.
        // The random simulation covers a witness that refuses.
        if request.kind == WitnessRequestKind::ColdStartConsent {
            witness.note_reconnect(Time(0));
        }
        let Ok(verdict) = witness.handle(request, now) else { return };
        self.trace(|| {
            format!(
                "witness: {:?} of {} for {}: {verdict:?}",
                request.kind,
                format_incarnation(request.from),
                format_incarnations(request.view.iter())
            )
        });
        if verdict == palisade_proto::WitnessVerdict::Granted {
            self.check_witness_grant(request);
        }
        // The engines ignore the witness's start id and sequence number.
        let answer = WitnessAnswer {
            witness_start_id: [0; 8],
            seq: 0,
            requester: request.from,
            request_seq: request.seq,
            verdict,
        };
        let to = request.from.host.index();
        self.send_over_link(self.state.witness_answer_links[to], NodeInput::WitnessAnswer { to, answer });
    }
}

/// Formats an incarnation (one run of a host) as the host's name and the start of its id, such as `b/1f3a`.
pub(super) fn format_incarnation(incarnation: Incarnation) -> String {
    format!(
        "{}/{:02x}{:02x}",
        HOST_NAMES[incarnation.host.index() % HOST_NAMES.len()],
        incarnation.id.0[0],
        incarnation.id.0[1]
    )
}

pub(super) fn format_incarnations(incarnations: impl IntoIterator<Item = Incarnation>) -> String {
    let names: Vec<String> = incarnations.into_iter().map(format_incarnation).collect();
    format!("{{{}}}", names.join(" "))
}
