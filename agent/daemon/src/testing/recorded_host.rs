//! A simulated host that produces recordings for tests.
//!
//! The *engine* is the state machine that makes all of the agent's decisions, and a *recording* is a log of
//! its inputs from which they can be replayed. This module runs a real engine on a simulated clock, as host
//! `a` in a cluster of three hosts. Hosts `b` and `c` are simulated by the heartbeats that healthy members
//! would send.

use std::path::Path;
use std::sync::Arc;

use palisade_config::ConfigWithText;
use palisade_core::action::{EngineAction, JournalTicket, WorkloadReport, WorkloadRunState};
use palisade_core::persisted::{
    PersistedState, StartupDecision, StartupFacts, StateFileContent, decide_startup, incarnation_id,
};
use palisade_core::record::Event;
use palisade_core::{Engine, EngineInput};
use palisade_proto::message::{DesiredWorkloads, HealthClass, HeartbeatEcho, MemberPresence, VoteGrant};
use palisade_proto::{
    ClockDrift, ColdStartId, Duration, Heartbeat, HostId, Incarnation, Time, WorkloadId, WorkloadSet,
};

use crate::journal::{self, Journal};
use crate::recording::{RecordedEngine, Recorder, RecordingOptions};

const START_MS: u64 = 1_000_000;
const BOOT_ID: [u8; 16] = [7; 16];
const HEARTBEAT_INTERVAL_MS: u64 = 100;
/// The simulated time that it takes to write a record to the audit log.
const JOURNAL_WRITE_MS: u64 = 3;

/// Returns the configuration of a cluster with the hosts `a`, `b` and `c`, and one workload.
pub fn config_text(extra_settings: &str) -> String {
    let mut text =
        format!("[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{extra_settings}");
    for (id, name) in ["a", "b", "c"].into_iter().enumerate() {
        text += &format!(
            "[[host]]\nid = {id}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-0000000000{id:02x}\"\n\
             links = [\"10.0.0.{}:7411\"]\n[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\n\
             address = \"10.0.1.{}:623\"\nuser = \"u\"\npassword = {{ file = \"/p\" }}\nguid = \"a123456789abcdefa123456789abcd{id:02x}\"\n",
            id + 1,
            id + 1,
        );
    }
    text + "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\"]\n[workload.command]\nstart = [\"/s\"]\n\
            stop = [\"/s\"]\nstatus = [\"/s\"]\n"
}

/// Returns the incarnation of a host, which identifies one of its memberships in the cluster. In these tests,
/// each host has only one.
pub fn incarnation(host: u8) -> Incarnation {
    Incarnation { host: HostId::new(host).unwrap(), id: incarnation_id(BOOT_ID, 0) }
}

/// The simulated host `a`, with its engine and its clock.
pub struct RecordedHost {
    pub(crate) engine: RecordedEngine,
    /// The events that the engine has produced for the audit log since the recording began.
    pub events: Vec<Event>,
    /// The simulated time of each of `events`.
    event_times_ms: Vec<u64>,
    /// The number of inputs since the recording began.
    pub input_count: u64,
    now: u64,
    /// The sequence number of the last heartbeat that host `a` has sent.
    seq: u64,
    /// The records for which the engine awaits confirmation that they are on the disk.
    pending_tickets: Vec<JournalTicket>,
}

impl RecordedHost {
    /// Starts host `a` as a member whose agent has just restarted, and writes its recording to `dir`.
    pub fn in_dir(dir: &Path) -> Self {
        Self::start("", Recorder::open(RecordingOptions::new(dir), Arc::default()).unwrap())
    }

    pub(crate) fn start(extra_settings: &str, recorder: Recorder) -> Self {
        let config = ConfigWithText::parse(&config_text(extra_settings), "test").unwrap();
        let cluster = config.cluster().clone();
        let mut saved = PersistedState::new(0);
        saved.admitted = true;
        saved.cold_start_id = Some(ColdStartId { decider: incarnation(0), epoch: 1 });
        saved.electorate = (0..3).map(incarnation).collect();
        let startup_facts = StartupFacts {
            host: HostId::new(0).unwrap(),
            boot_id: BOOT_ID,
            machine_id: cluster.host(HostId::new(0).unwrap()).unwrap().machine_id.bytes(),
            first_seq: START_MS * 1000,
            state_file: StateFileContent::Found(Box::new(saved)),
            was_admitted_this_boot: false,
        };
        let StartupDecision::Proceed { incarnation: me, state: saved, is_resumed } =
            decide_startup(&startup_facts)
        else {
            panic!("the saved state should allow the agent to start")
        };
        let mut engine = Engine::new(cluster, &startup_facts, me, *saved, is_resumed, Time(START_MS));
        while engine.poll_action().is_some() {}
        let mut host = Self {
            engine: RecordedEngine::new(engine, config, recorder),
            events: Vec::new(),
            event_times_ms: Vec::new(),
            input_count: 0,
            now: START_MS,
            seq: START_MS * 1000,
            pending_tickets: Vec::new(),
        };
        host.handle(EngineInput::WorkloadReport(
            WorkloadId(0),
            WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        ));
        host
    }

    pub fn handle(&mut self, input: EngineInput) {
        self.input_count += 1;
        drop(self.engine.handle(input, Time(self.now)));
        while let Some(action) = self.engine.poll_action() {
            if let EngineAction::SendHeartbeat(heartbeat) = action {
                self.seq = heartbeat.seq;
            } else if let EngineAction::Record { ticket, event } = action {
                self.pending_tickets.extend(ticket);
                self.events.push(*event);
                self.event_times_ms.push(self.now);
            }
        }
    }

    /// Advances the clock by `ms`, while completing writes to the audit log and firing the engine's timers.
    pub fn wait(&mut self, ms: u64) {
        let end = self.now + ms;
        loop {
            for ticket in std::mem::take(&mut self.pending_tickets) {
                self.now += JOURNAL_WRITE_MS;
                self.handle(EngineInput::RecordDurable(ticket));
            }
            let wakeup = self.engine.next_wakeup().0;
            if wakeup > end {
                break;
            }
            self.now = self.now.max(wakeup);
            self.handle(EngineInput::Tick);
        }
        self.now = self.now.max(end);
    }

    /// Advances the clock by `ms`, while the hosts in `senders` send regular heartbeats that vote for host
    /// `a`.
    pub fn run_for(&mut self, ms: u64, senders: &[u8]) {
        for _ in 0..ms / HEARTBEAT_INTERVAL_MS {
            self.wait(HEARTBEAT_INTERVAL_MS);
            for host in senders {
                let heartbeat = self.heartbeat_from(incarnation(*host));
                self.handle(EngineInput::Heartbeat(Arc::new(heartbeat)));
            }
        }
    }

    fn heartbeat_from(&self, from: Incarnation) -> Heartbeat {
        let me = incarnation(0);
        let all_members = || (0..3).map(incarnation).collect();
        let machine_id = self.engine.cluster().host(from.host).unwrap().machine_id.bytes();
        Heartbeat {
            from,
            seq: self.now * 1000,
            machine_id,
            max_wire_version: 1,
            presence: MemberPresence::Admitted,
            in_silent_period: false,
            quorate: true,
            lineage: self.engine.cold_start_id(),
            config_digest: self.engine.cluster().digest(),
            lease: Duration::secs(1),
            drift: ClockDrift { ppm: 10_000 },
            electorate: all_members(),
            dead: Default::default(),
            fenced: Default::default(),
            isolated: Default::default(),
            failed_probes: Default::default(),
            admin_orders: Default::default(),
            firewall_blocks: Default::default(),
            verified_firewall_blocks: Default::default(),
            view: all_members(),
            recently_heard: all_members(),
            echoes: [HeartbeatEcho { sender: me, seq: self.seq }].into_iter().collect(),
            grants: [VoteGrant { grantee: me, seq: self.seq }].into_iter().collect(),
            cold_start_lock: None,
            busy_workloads: WorkloadSet::EMPTY,
            refused_workloads: WorkloadSet::EMPTY,
            known_workloads: WorkloadSet::EMPTY,
            awaited_claim_echoes: Default::default(),
            placements: Default::default(),
            desired_workloads: DesiredWorkloads::default(),
            health: HealthClass::Healthy,
            guest_memory_units: 0,
            watchdog_bound: Duration::ms(0),
            fenced_secs_ago: Default::default(),
            neighbour_info: Default::default(),
            replica_notices: Default::default(),
            notice_ages: Default::default(),
            pending_power_offs: Default::default(),
            storage_loss: Default::default(),
            doubts: Default::default(),
            restore_notes_version: 0,
        }
    }

    /// Writes the events to an audit log in `dir`, except for the one at the index `left_out`. The records
    /// get their simulated times, so that they match the recording.
    pub fn write_journal(&self, dir: &Path, left_out: Option<usize>) {
        let options = journal::JournalWriterOptions::new(dir.to_owned(), "a", incarnation(0).id.0);
        let (mut journal, _durable) = Journal::open(options).unwrap();
        for (index, (event, boot_ms)) in self.events.iter().zip(&self.event_times_ms).enumerate() {
            if Some(index) != left_out {
                journal.try_append_at(event, None, *boot_ms).unwrap();
            }
        }
        crate::testing::run_async(async { journal.close().await.unwrap() });
    }

    /// Flushes and closes the recording.
    pub fn finish(self) {
        crate::testing::run_async(async {
            self.engine.close().await.expect("the thread that writes the recording ended too early")
        });
    }
}
