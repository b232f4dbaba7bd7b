//! Drives one engine with a virtual clock, and checks each action that the engine requests.
//!
//! The SAFE tags refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::sync::{Arc, OnceLock};

use palisade_config::Cluster;
use palisade_core::Engine;
use palisade_core::action::{DeviceOrder, EngineAction, JournalTicket, WorkloadAction};
use palisade_core::persisted::{
    PersistedState, StartupDecision, StartupFacts, StateFileContent, decide_startup,
};
use palisade_core::record::{self, Event};
use palisade_ladder::DeviceCommand;
use palisade_proto::fuzz::FuzzInput;
use palisade_proto::wire::{MAX_MESSAGE, decode_heartbeat, encode_heartbeat};
use palisade_proto::{ColdStartId, Heartbeat, HostId, Incarnation, Time, WitnessRequest};

const START_MS: u64 = 1_000_000;
/// The maximum number of actions that one input may cause. This leaves room for a heartbeat, a state save,
/// and a few journal records for each of the 3 hosts and 2 workloads.
const MAX_ACTIONS_PER_INPUT: usize = 512;
/// The number of ticks allowed while the clock advances, in addition to one tick per millisecond.
const BASE_TICK_ALLOWANCE: u64 = 64;
/// A run ends after this many ticks, because fuzz inputs that only advance time are slow and find no bugs.
const MAX_TICKS: u64 = 1024;

/// An action that the engine has announced in its journal. The engine may only carry out the action once that
/// record is durable (SAFE-5).
#[derive(Clone, PartialEq, Eq)]
enum Intent {
    Order { device: String, command: DeviceCommand },
    Start { workload: u8 },
}

/// The engine under test, together with its clock and its outstanding requests.
pub(super) struct EngineHarness {
    pub(super) engine: Engine,
    pub(super) witness_requests: Vec<WitnessRequest>,
    pub(super) last_seq: u64,
    pub(super) disk_hangs: bool,
    exited: bool,
    pub(super) cluster: Arc<Cluster>,
    now_ms: u64,
    ticks: u64,
    orders: Vec<DeviceOrder>,
    pending_records: Vec<(JournalTicket, Option<Intent>)>,
    durable_intents: Vec<Intent>,
}

fn cluster() -> Arc<Cluster> {
    static CLUSTER: OnceLock<Arc<Cluster>> = OnceLock::new();
    let parse = || {
        let mut text = "[cluster]\nname = \"t\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
             [witness]\nbroker = \"mqtt://10.0.0.9\"\nkeys = [ { id = 1, file = \"/w\" } ]\n\
             [watchdog]\ndevice = \"/dev/watchdog0\"\ntimeout = \"10s\"\nruns_while_frozen = true\n\
             [[storage]]\nname = \"s\"\npath = \"/s\"\n\
             [[probe]]\nname = \"gate\"\nkind = \"gateway\"\naddress = \"10.0.0.9\"\non_failure = \"fence\"\n"
            .to_owned();
        for id in 0..3 {
            let (name, n) = (["a", "b", "c"][id], id + 1);
            text += &format!(
                "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-0000000000{n:02x}\"\n\
                 links = [\"10.0.0.{n}:7411\"]\n[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\n\
                 address = \"10.0.1.{n}:623\"\nuser = \"u\"\npassword = {{ file = \"/p\" }}\n\
                 guid = \"a123456789abcdefa123456789abcd{n:02x}\"\n\
                 [[device]]\nname = \"net-{name}\"\nkind = \"nft\"\non = \"survivors\"\nfences = \"{name}\"\n\
                 level = 2\nrace = true\naddresses = [\"10.0.0.{n}\"]\n"
            );
        }
        for (id, hosts) in [(0, "\"a\", \"b\""), (1, "\"a\", \"b\", \"c\"")] {
            text += &format!(
                "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [{hosts}]\nstorage = [\"s\"]\n[workload.command]\n\
                 start = [\"/s\"]\nstop = [\"/s\"]\nstatus = [\"/s\"]\n"
            );
        }
        Arc::new(Cluster::parse(&text, "test").unwrap_or_else(|error| panic!("{error}")))
    };
    Arc::clone(CLUSTER.get_or_init(parse))
}

impl EngineHarness {
    /// Picks the id of a configured probe, or an id that is not configured.
    pub(super) fn pick_probe(&self, bytes: &mut FuzzInput<'_>) -> u32 {
        let index = usize::from(bytes.read_u8() % 8);
        self.cluster.probes.get(index).map_or(7, |probe| probe.id.0)
    }

    /// Creates the engine of host `a`. Depending on `bytes`, the host is either not yet admitted to the
    /// cluster, or is a member with `b` and `c` as fellow voters.
    pub(super) fn new(bytes: &mut FuzzInput<'_>) -> Self {
        let cluster = cluster();
        let host = HostId::new(0).unwrap();
        let mut saved = PersistedState::new(bytes.read_u8().into());
        let state_bits = bytes.read_u8();
        let machine = cluster.host(host).unwrap().machine_id.bytes();
        let startup_facts = |saved: &PersistedState| StartupFacts {
            host,
            boot_id: [7; 16],
            machine_id: machine,
            first_seq: START_MS * 1000,
            state_file: StateFileContent::Found(Box::new(saved.clone())),
            was_admitted_this_boot: false,
        };
        if !state_bits.is_multiple_of(4) {
            let StartupDecision::Proceed { incarnation: me, .. } = decide_startup(&startup_facts(&saved))
            else {
                unreachable!("it is there")
            };
            saved.admitted = true;
            saved.cold_start_id = Some(super::heartbeats::FOUNDING_COLD_START);
            saved.electorate =
                vec![me, super::heartbeats::incarnation(1, 0), super::heartbeats::incarnation(2, 0)];
            saved.claims = if state_bits & 8 == 0 { Vec::new() } else { vec![palisade_proto::WorkloadId(1)] };
            saved.quorum_lost_since = (state_bits & 16 == 0).then_some(Time(START_MS - 500));
        }
        let startup_facts = startup_facts(&saved);
        let StartupDecision::Proceed { incarnation: me, state: saved, is_resumed } =
            decide_startup(&startup_facts)
        else {
            unreachable!("it is there")
        };
        let engine =
            Engine::new(Arc::clone(&cluster), &startup_facts, me, *saved, is_resumed, Time(START_MS));
        let mut harness = Self {
            engine,
            witness_requests: Vec::new(),
            last_seq: 0,
            disk_hangs: false,
            exited: false,
            cluster,
            now_ms: START_MS,
            ticks: 0,
            orders: Vec::new(),
            pending_records: Vec::new(),
            durable_intents: Vec::new(),
        };
        harness.drain_actions();
        harness
    }

    pub(super) fn now(&self) -> Time {
        Time(self.now_ms)
    }

    pub(super) fn cold_start_id(&self) -> Option<ColdStartId> {
        self.engine.cold_start_id().or(Some(super::heartbeats::FOUNDING_COLD_START))
    }

    /// Advances the clock and delivers each tick when it is due, as the daemon's run loop does.
    pub(super) fn advance_time(&mut self, step_ms: u64) {
        let (end, ticks_before) = (self.now_ms + step_ms, self.ticks);
        while !self.is_over() && self.engine.next_wakeup().0 <= end {
            self.now_ms = self.now_ms.max(self.engine.next_wakeup().0);
            self.tick();
            let ticks = self.ticks - ticks_before;
            assert!(ticks <= BASE_TICK_ALLOWANCE + step_ms, "{ticks} ticks in {step_ms} ms");
        }
        self.now_ms = end;
    }

    /// Advances the clock without any ticks in between, as if the whole host had been frozen.
    pub(super) fn freeze(&mut self, frozen_ms: u64) {
        self.now_ms += frozen_ms;
        self.tick();
    }

    fn tick(&mut self) {
        self.ticks += 1;
        self.engine.handle_tick(self.now());
        self.drain_actions();
        assert!(self.exited || self.engine.next_wakeup() > self.now(), "the clock stands still");
    }

    /// Whether the agent has exited or the run has used up its ticks.
    pub(super) fn is_over(&self) -> bool {
        self.exited || self.ticks >= MAX_TICKS
    }

    pub(super) fn receive_heartbeat(&mut self, heartbeat: Heartbeat) {
        self.engine.handle_heartbeat(Arc::new(heartbeat), self.now());
    }

    /// Reports to the engine that the pending journal record at `index` has reached the disk.
    pub(super) fn confirm_durable(&mut self, index: usize) {
        if index < self.pending_records.len() {
            let (ticket, intent) = self.pending_records.remove(index);
            self.durable_intents.extend(intent);
            self.engine.handle_record_durable(ticket, self.now());
        }
    }

    pub(super) fn take_order(&mut self, index: usize) -> Option<DeviceOrder> {
        (index < self.orders.len()).then(|| self.orders.remove(index))
    }

    /// Polls the engine until it has no more actions, and checks each action.
    pub(super) fn drain_actions(&mut self) {
        let mut count = 0;
        while let Some(action) = self.engine.poll_action() {
            count += 1;
            assert!(count <= MAX_ACTIONS_PER_INPUT, "one input draws {count} actions and more");
            self.handle_action(action);
            if !self.disk_hangs {
                self.confirm_durable(0);
            }
        }
    }

    fn handle_action(&mut self, action: EngineAction) {
        match action {
            EngineAction::SendHeartbeat(heartbeat) => self.check_sent_heartbeat(&heartbeat),
            EngineAction::AskWitness(request) => {
                assert_eq!(request.from, self.engine.me());
                self.witness_requests.push(*request);
            }
            EngineAction::Record { ticket, event } => {
                palisade_proto::fuzz::assert_printable(&event);
                let intent = match *event {
                    Event::OrderIntended(record::OrderIntended { device, command, .. }) => {
                        Some(Intent::Order { device, command })
                    }
                    Event::StartIntended(record::StartIntended { workload, .. }) => {
                        Some(Intent::Start { workload: workload.id.0 })
                    }
                    _ => None,
                };
                self.pending_records.extend(ticket.map(|ticket| (ticket, intent)));
            }
            EngineAction::SendDeviceOrder(order) => self.check_device_order(order),
            EngineAction::CancelDeviceOrder(id) => self.orders.retain(|order| order.id != id),
            EngineAction::Workload { id, action: WorkloadAction::Start | WorkloadAction::Restart { .. } } => {
                self.consume_intent(&Intent::Start { workload: id.0 })
            }
            EngineAction::Exit(_) => self.exited = true,
            EngineAction::SaveState(_)
            | EngineAction::Workload { .. }
            | EngineAction::ArmWatchdog
            | EngineAction::Replica { .. }
            | EngineAction::FeedWatchdog
            | EngineAction::PublishLeft(_)
            | EngineAction::FlushDisks(_)
            | EngineAction::Reboot { .. }
            | EngineAction::DisarmWatchdog
            | EngineAction::ReadDeviceVia { .. } => {}
        }
    }

    fn check_sent_heartbeat(&mut self, heartbeat: &Heartbeat) {
        assert!(heartbeat.from == self.engine.me() && heartbeat.seq > self.last_seq, "a nonce twice");
        self.last_seq = heartbeat.seq;
        let mut message = [0; MAX_MESSAGE];
        let len = encode_heartbeat(heartbeat, &mut message)
            .unwrap_or_else(|error| panic!("{error}: {heartbeat:?}"));
        let decoded = decode_heartbeat(heartbeat.from, heartbeat.seq, &message[..len]).unwrap();
        assert_eq!(
            (&decoded.view, &decoded.electorate, &decoded.cold_start_lock),
            (&heartbeat.view, &heartbeat.electorate, &heartbeat.cold_start_lock)
        );
    }

    /// Checks that a power order is sent with a valid quorum (SAFE-2) and after its intent is durable
    /// (SAFE-5).
    fn check_device_order(&mut self, order: DeviceOrder) {
        if matches!(order.command, DeviceCommand::Off | DeviceCommand::On) {
            let until = order.send_until.expect("a power order without an end to its standing");
            assert!(until > self.now(), "{:?} of host {} without standing", order.command, order.host);
            let device = self.cluster.devices.get(usize::from(order.device.0)).unwrap().name.clone();
            self.consume_intent(&Intent::Order { device, command: order.command });
        }
        assert!(
            order.host != self.engine.me().host || order.command != DeviceCommand::Off,
            "it fences itself"
        );
        self.orders.push(order);
    }

    fn consume_intent(&mut self, intent: &Intent) {
        let index = self.durable_intents.iter().position(|durable| durable == intent);
        self.durable_intents.remove(index.expect("it acts before its intent is durable"));
    }

    /// Checks that the engine's read-only queries are consistent. For example, a running engine must not
    /// regard itself as dead.
    pub(super) fn check_read_only_queries(&self) {
        let status = self.engine.status(self.now());
        assert_eq!(status.hosts.len(), self.cluster.hosts.len());
        assert!(
            self.exited || self.engine.dead_incarnations().all(|dead| dead != self.engine.me()),
            "dead and alive"
        );
        let is_coordinator = self.engine.is_coordinator(self.now());
        assert!(!is_coordinator || self.engine.is_quorate(self.now()), "SAFE-2: who acts has a quorum");
        let holders: Vec<Incarnation> = self.engine.granted_leases().map(|(holder, ..)| holder).collect();
        assert!(
            holders
                .iter()
                .all(|incarnation| holders.iter().filter(|other| *other == incarnation).count() == 1)
        );
    }
}
