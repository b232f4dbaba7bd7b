//! One machine: its power, its boot, its `/run`, its watchdog, its BMC, the workloads that run on it, and the agent's process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palisade_core::action::JournalTicket;
use palisade_core::engine::Engine;
use palisade_core::health::HostProbes;
use palisade_core::persisted::PersistedState;
use palisade_ladder::DeviceCommand;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::ailing::PROBES;
use super::chassis::{CutBy, Readers};
use super::event::Event;
use super::faults::BmcMode;
use super::{Clock, Micros, ms};

/// What a workload does on a machine. Present from the moment its start is ordered until its stop is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Starting,
    Running,
    /// Its start has failed, and the agent's shell ends what is left of it.
    Clearing,
    Stopping,
    Killing,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    pub(super) phase: Phase,
    /// Which order's end is awaited.
    pub(super) step: u64,
    /// The machine started it by itself: what else runs at the same time is not the agents' doing.
    pub(super) stray: bool,
    /// Its program runs, or may.
    pub(super) program: bool,
    /// The machine has its address. Its kernel answers for it, also while the machine is frozen.
    pub(super) address: bool,
    /// It runs, and does not answer.
    pub(super) hangs: bool,
}

pub(super) struct Process {
    pub(super) id: u64,
    /// When it said its first word.
    pub(super) spoke: Option<Micros>,
    pub(super) engine: Engine,
    /// The tick that is scheduled, in true time.
    pub(super) tick: Micros,
    /// Since when it has not been quorate, as the world sees it.
    pub(super) unquorate_since: Micros,
    /// When it has last become a member. Its `grace` begins no earlier.
    pub(super) admitted_at: Option<Micros>,
    /// Intents that it has handed to its journal.
    pub(super) intents: BTreeMap<JournalTicket, Intent>,
    /// What it makes of its probes, where there are any.
    pub(super) board: Option<HostProbes>,
    /// Whether its engine has heard of them.
    pub(super) sampled: bool,
    /// The intent whose record has just become durable, while the engine hears of it.
    pub(super) durable: Option<Intent>,
}

/// What a journal was told before it is done (SAFE-5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// To send this to the device that fences the host of this name.
    Order(DeviceCommand, String),
    /// To start this.
    Start(WorkloadId),
}

pub(super) struct Dog {
    pub(super) timeout: Micros,
    pub(super) fed: u64,
    /// With a short time-out: until when it may be fed.
    pub(super) deadline: Option<Micros>,
    pub(super) has_feeder: bool,
}

pub(super) struct Bmc {
    pub(super) mode: BmcMode,
    /// Refuses an off (or on) with "already so".
    pub(super) says_already: bool,
}

/// One machine.
pub(super) struct Machine {
    pub(super) power: bool,
    /// Since when.
    pub(super) power_since: Micros,
    /// When it last lost its power.
    pub(super) power_lost: Micros,
    /// The order that took it, if I5 covers that order.
    pub(super) cut_by: Option<CutBy>,
    /// The order that took it, if I7 covers that order.
    pub(super) switched_off_by: Option<CutBy>,
    /// The hosts in whose view it has been again after their order to power it off.
    pub(super) was_back_at: BTreeSet<usize>,
    /// An operator has ever confirmed it off, or asked for its maintenance.
    pub(super) is_kept_off: bool,
    /// The host's BMC has reported another host's identity, so agents no longer use that BMC.
    pub(super) had_wrong_identity: bool,
    /// When its agent last knew that fencing is disarmed.
    pub(super) disarmed_at: Micros,
    /// The hosts whose power this one owes by its journal.
    pub(super) journal_owes: BTreeSet<HostId>,
    pub(super) readers: Readers,
    /// Its board is beyond repair: it never has power again.
    pub(super) broken: bool,
    /// Counts boots; names the boot id.
    pub(super) boot: u64,
    pub(super) clock: Clock,
    /// The operating system is up.
    pub(super) up: bool,
    pub(super) frozen: bool,
    /// Until when its words come a second time, and how much later.
    pub(super) echo: Option<(Micros, Micros)>,
    /// It freezes for so long when it is about to feed its watchdog.
    pub(super) freezes_at_feed: Option<Micros>,
    /// It freezes for so long while the intent of its next fence is written.
    pub(super) freezes_at_intent: Option<Micros>,
    /// What every boot of it starts, whatever the agent thinks of it.
    pub(super) autostarts: Option<WorkloadId>,
    /// The feed that it was about to do comes when it thaws.
    pub(super) feeds_at_thaw: bool,
    /// What waits for a thaw.
    pub(super) deferred: VecDeque<Event>,
    pub(super) run_dir: Option<PersistedState>,
    /// The journal's last word on what operators want of hosts; it outlives a boot.
    pub(super) journal_admin_state: Option<palisade_core::record::Event>,
    pub(super) journal_says_admitted: bool,
    pub(super) journal_fails: bool,
    pub(super) waiting_for_disk: Vec<JournalTicket>,
    pub(super) starts_fail: bool,
    /// Its kernel does not let go of addresses.
    pub(super) keeps_addresses: bool,
    /// Since when each probe fails: what it looks at does not care about boots.
    pub(super) fails: [Option<Micros>; PROBES],
    /// Lives of which its agent can know that a fence cut their power.
    pub(super) knows_fenced: BTreeSet<String>,
    /// Its supervisor starts the agent again when it ends.
    pub(super) agent_wanted: bool,
    pub(super) process: Option<Process>,
    /// When the last one ended.
    pub(super) process_gone: Micros,
    /// How many further actions are carried out before the process dies.
    pub(super) dies_after: Option<(usize, Micros)>,
    /// When the agent comes back from a planned end.
    pub(super) comes_back: Option<Micros>,
    /// The life of the last process of this boot.
    pub(super) me: Option<Incarnation>,
    pub(super) runs: BTreeMap<WorkloadId, Run>,
    pub(super) dog: Option<Dog>,
    pub(super) bmc: Bmc,
    /// The hosts whose BMCs it cannot reach.
    pub(super) unreached_bmcs: BTreeSet<usize>,
    /// The device that cuts its network or its storage, where there is one.
    pub(super) path: Bmc,
    pub(super) path_open: bool,
    /// Whom its own firewall keeps out.
    pub(super) walls: BTreeSet<usize>,
}

impl Machine {
    pub(super) fn new(ppm: i64) -> Self {
        Self {
            power: false,
            power_since: 0,
            power_lost: 0,
            cut_by: None,
            switched_off_by: None,
            was_back_at: BTreeSet::new(),
            is_kept_off: false,
            had_wrong_identity: false,
            disarmed_at: 0,
            journal_owes: BTreeSet::new(),
            readers: Readers::default(),
            broken: false,
            boot: 0,
            clock: Clock::new(0, ppm),
            up: false,
            frozen: false,
            echo: None,
            freezes_at_feed: None,
            freezes_at_intent: None,
            autostarts: None,
            feeds_at_thaw: false,
            deferred: VecDeque::new(),
            run_dir: None,
            journal_admin_state: None,
            journal_says_admitted: false,
            journal_fails: false,
            waiting_for_disk: Vec::new(),
            starts_fail: false,
            keeps_addresses: false,
            fails: [None; PROBES],
            knows_fenced: BTreeSet::new(),
            agent_wanted: true,
            process: None,
            process_gone: 0,
            dies_after: None,
            comes_back: None,
            me: None,
            runs: BTreeMap::new(),
            dog: None,
            bmc: Bmc { mode: BmcMode::Fine(ms(10)), says_already: false },
            path: Bmc { mode: BmcMode::Fine(ms(10)), says_already: false },
            unreached_bmcs: BTreeSet::new(),
            path_open: true,
            walls: BTreeSet::new(),
        }
    }

    /// Everything that a loss of power or a reset takes with it.
    pub(super) fn lose_state(&mut self, now: Micros) {
        self.process_gone = self.process.as_ref().map_or(self.process_gone, |_| now);
        self.up = false;
        self.frozen = false;
        self.feeds_at_thaw = false;
        self.deferred.clear();
        self.run_dir = None;
        self.journal_says_admitted = false;
        self.waiting_for_disk.clear();
        self.process = None;
        self.dies_after = None;
        self.comes_back = None;
        self.me = None;
        self.runs.clear();
        self.keeps_addresses = false;
        self.walls.clear();
        self.dog = None;
        self.agent_wanted = true;
    }

    /// The truth about lives: the incarnation that can still do something, if any.
    pub(super) fn living(&self) -> Option<(Incarnation, &PersistedState)> {
        let saved = self.run_dir.as_ref().filter(|saved| self.up && !saved.has_left)?;
        Some((self.me?, saved))
    }

    pub(super) fn boot_id(&self, host: usize) -> [u8; 16] {
        let mut id = [0; 16];
        id[0] = host as u8 + 1;
        id[8..].copy_from_slice(&self.boot.to_be_bytes());
        id
    }
}
