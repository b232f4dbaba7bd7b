//! For tests: host a of three, its engine recorded, with peers that say what well-behaved members say.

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

const BEGIN_MS: u64 = 1_000_000;
const BOOT: [u8; 16] = [7; 16];

/// The configuration of hosts a, b and c, with a workload.
pub fn config_text(extra: &str) -> String {
    let mut text = format!("[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n{extra}");
    for (n, name) in ["a", "b", "c"].into_iter().enumerate() {
        text += &format!(
            "[[host]]\nid = {n}\nname = \"{name}\"\nmachine = \"4c4c4544-0051-3510-8052-0000000000{n:02x}\"\n\
             links = [\"10.0.0.{}:7411\"]\n[[device]]\nname = \"bmc-{name}\"\nkind = \"ipmi\"\nfences = \"{name}\"\n\
             address = \"10.0.1.{}:623\"\nuser = \"u\"\npassword = {{ file = \"/p\" }}\nguid = \"a123456789abcdefa123456789abcd{n:02x}\"\n",
            n + 1,
            n + 1,
        );
    }
    text + "[[workload]]\nid = 0\nname = \"db\"\nhosts = [\"a\", \"b\"]\n[workload.command]\nstart = [\"/s\"]\n\
            stop = [\"/s\"]\nstatus = [\"/s\"]\n"
}

/// A host in the one life that it has in these tests.
pub fn incarnation(host: u8) -> Incarnation {
    Incarnation { host: HostId::new(host).unwrap(), id: incarnation_id(BOOT, 0) }
}

/// Host a, on its way.
pub struct RecordedHost {
    pub(crate) engine: RecordedEngine,
    /// Everything that it decided since the recording began.
    pub events: Vec<Event>,
    /// When it decided each, by its own clock.
    decided_ms: Vec<u64>,
    /// Inputs since then.
    pub input_count: u64,
    now: u64,
    seq: u64,
    waiting: Vec<JournalTicket>,
}

impl RecordedHost {
    /// An admitted member that has just started, recorded in `dir`.
    pub fn in_dir(dir: &Path) -> Self {
        Self::start("", Recorder::open(RecordingOptions::new(dir), Arc::default()).unwrap())
    }

    pub(crate) fn start(extra: &str, recorder: Recorder) -> Self {
        let written = ConfigWithText::parse(&config_text(extra), "test").unwrap();
        let cluster = written.cluster().clone();
        let mut saved = PersistedState::new(0);
        saved.admitted = true;
        saved.cold_start_id = Some(ColdStartId { decider: incarnation(0), epoch: 1 });
        saved.electorate = (0..3).map(incarnation).collect();
        let birth = StartupFacts {
            host: HostId::new(0).unwrap(),
            boot_id: BOOT,
            machine_id: cluster.host(HostId::new(0).unwrap()).unwrap().machine_id.bytes(),
            first_seq: BEGIN_MS * 1000,
            state_file: StateFileContent::Found(Box::new(saved)),
            was_admitted_this_boot: false,
        };
        let StartupDecision::Proceed { incarnation: me, state: saved, is_resumed: resumed } =
            decide_startup(&birth)
        else {
            panic!("must reboot")
        };
        let mut engine = Engine::new(cluster, &birth, me, *saved, resumed, Time(BEGIN_MS));
        while engine.poll_action().is_some() {}
        let mut flight = Self {
            engine: RecordedEngine::new(engine, written, recorder),
            events: Vec::new(),
            decided_ms: Vec::new(),
            input_count: 0,
            now: BEGIN_MS,
            seq: BEGIN_MS * 1000,
            waiting: Vec::new(),
        };
        flight.handle(EngineInput::WorkloadReport(
            WorkloadId(0),
            WorkloadReport::StateObserved(WorkloadRunState::Stopped),
        ));
        flight
    }

    pub fn handle(&mut self, input: EngineInput) {
        self.input_count += 1;
        drop(self.engine.handle(input, Time(self.now)));
        while let Some(action) = self.engine.poll_action() {
            if let EngineAction::SendHeartbeat(heartbeat) = action {
                self.seq = heartbeat.seq;
            } else if let EngineAction::Record { ticket, event } = action {
                self.waiting.extend(ticket);
                self.events.push(*event);
                self.decided_ms.push(self.now);
            }
        }
    }

    /// Lets time pass; the journal takes 3 ms for a record.
    pub fn wait(&mut self, ms: u64) {
        let end = self.now + ms;
        loop {
            for ticket in std::mem::take(&mut self.waiting) {
                self.now += 3;
                self.handle(EngineInput::RecordDurable(ticket));
            }
            let wake = self.engine.next_wakeup().0;
            if wake > end {
                break;
            }
            self.now = self.now.max(wake);
            self.handle(EngineInput::Tick);
        }
        self.now = self.now.max(end);
    }

    /// These hosts speak each 100 ms, and grant what is asked.
    pub fn run_for(&mut self, ms: u64, speakers: &[u8]) {
        for _ in 0..ms / 100 {
            self.wait(100);
            for host in speakers {
                let word = self.word(incarnation(*host));
                self.handle(EngineInput::Heartbeat(Arc::new(word)));
            }
        }
    }

    fn word(&self, from: Incarnation) -> Heartbeat {
        let (me, all) = (incarnation(0), || (0..3).map(incarnation).collect());
        let machine = self.engine.cluster().host(from.host).unwrap().machine_id.bytes();
        Heartbeat {
            from,
            seq: self.now * 1000,
            machine_id: machine,
            max_wire_version: 1,
            presence: MemberPresence::Admitted,
            in_silent_period: false,
            quorate: true,
            lineage: self.engine.cold_start_id(),
            config_digest: self.engine.cluster().digest(),
            lease: Duration::secs(1),
            drift: ClockDrift { ppm: 10_000 },
            electorate: all(),
            dead: Default::default(),
            fenced: Default::default(),
            isolated: Default::default(),
            failed_probes: Default::default(),
            admin_orders: Default::default(),
            firewall_blocks: Default::default(),
            verified_firewall_blocks: Default::default(),
            view: all(),
            recently_heard: all(),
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
        }
    }

    /// Writes its decisions into a journal in `dir`, but for one. The records have the flight's clock, as the recording has, and never the
    /// uptime of this machine.
    pub fn write_journal(&self, dir: &Path, left_out: Option<usize>) {
        let options = journal::JournalWriterOptions::new(dir.to_owned(), "a", incarnation(0).id.0);
        let (mut journal, _durable) = Journal::open(options).unwrap();
        for (at, (event, boot_ms)) in self.events.iter().zip(&self.decided_ms).enumerate() {
            if Some(at) != left_out {
                journal.try_append_at(event, None, *boot_ms).unwrap();
            }
        }
        crate::testing::run_async(async { journal.close().await.unwrap() });
    }

    /// Lands: what waits is written.
    pub fn finish(self) {
        crate::testing::run_async(async {
            self.engine.close().await.expect("the thread that writes the recording ended too early")
        });
    }
}
