//! One machine: its power, its boot, its `/run`, its watchdog, its BMC, the workloads that run on it, and the agent's process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use palisade_core::action::JournalTicket;
use palisade_core::engine::Engine;
use palisade_core::health::HostProbes;
use palisade_core::persisted::PersistedState;
use palisade_ladder::DeviceCommand;
use palisade_proto::{HostId, Incarnation, WorkloadId};

use super::bmc_behavior::{BmcReadingsByHost, PowerOffCause};
use super::event::SimEvent;
use super::faults::BmcMode;
use super::probe_failures::PROBE_COUNT;
use super::{DriftingClock, Micros, ms};

/// What a workload does on a machine. Present from the moment its start is ordered until its stop is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunPhase {
    Starting,
    Running,
    /// Its start has failed, and the agent's shell ends what is left of it.
    CleaningUp,
    Stopping,
    Killing,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SimWorkloadRun {
    pub(super) phase: RunPhase,
    /// Which order's end is awaited.
    pub(super) awaited_step: u64,
    /// The machine started it by itself: what else runs at the same time is not the agents' doing.
    pub(super) is_stray: bool,
    /// Its program runs, or may.
    pub(super) has_program: bool,
    /// The machine has its address. Its kernel answers for it, also while the machine is frozen.
    pub(super) has_address: bool,
    /// It runs, and does not answer.
    pub(super) hangs: bool,
}

pub(super) struct AgentProcess {
    pub(super) id: u64,
    /// When it said its first word.
    pub(super) first_heartbeat_at: Option<Micros>,
    pub(super) engine: Engine,
    /// The tick that is scheduled, in true time.
    pub(super) next_tick_at: Micros,
    /// Since when it has not been quorate, as the world sees it.
    pub(super) unquorate_since: Micros,
    /// When it has last become a member. Its `grace` begins no earlier.
    pub(super) admitted_at: Option<Micros>,
    /// Intents that it has handed to its journal.
    pub(super) intents: BTreeMap<JournalTicket, JournaledIntent>,
    /// What it makes of its probes, where there are any.
    pub(super) probes: Option<HostProbes>,
    /// Whether its engine has heard of them.
    pub(super) has_sampled: bool,
    /// The intent whose record has just become durable, while the engine hears of it.
    pub(super) durable_intent: Option<JournaledIntent>,
}

/// What a journal was told before it is done (SAFE-5).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum JournaledIntent {
    /// To send this to the device that fences the host of this name.
    FenceOrder(DeviceCommand, String),
    /// To start this.
    StartWorkload(WorkloadId),
}

pub(super) struct SimWatchdog {
    pub(super) timeout: Micros,
    pub(super) last_feed_id: u64,
    /// With a short time-out: until when it may be fed.
    pub(super) deadline: Option<Micros>,
    pub(super) has_feeder: bool,
}

pub(super) struct SimBmc {
    pub(super) mode: BmcMode,
    /// Refuses an off (or on) with "already so".
    pub(super) rejects_redundant_switch: bool,
}

/// One machine.
pub(super) struct SimMachine {
    pub(super) has_power: bool,
    /// Since when.
    pub(super) power_since: Micros,
    /// When it last lost its power.
    pub(super) power_lost_at: Micros,
    /// The order that took it, if I5 covers that order.
    pub(super) cut_by: Option<PowerOffCause>,
    /// The order that took it, if I7 covers that order.
    pub(super) switched_off_by: Option<PowerOffCause>,
    /// The hosts in whose view it has been again after their order to power it off.
    pub(super) seen_rejoined_by: BTreeSet<usize>,
    /// An operator has ever confirmed it off, or asked for its maintenance.
    pub(super) is_kept_off: bool,
    /// The host's BMC has reported another host's identity, so agents no longer use that BMC.
    pub(super) had_wrong_identity: bool,
    /// When its agent last knew that fencing is disarmed.
    pub(super) disarmed_at: Micros,
    /// The hosts whose power this one owes by its journal.
    pub(super) journal_pending_power_on: BTreeSet<HostId>,
    pub(super) bmc_readers: BmcReadingsByHost,
    /// Its board is beyond repair: it never has power again.
    pub(super) is_broken: bool,
    /// Counts boots; names the boot id.
    pub(super) boot_count: u64,
    pub(super) clock: DriftingClock,
    /// The operating system is up.
    pub(super) is_up: bool,
    pub(super) is_frozen: bool,
    /// Until when its words come a second time, and how much later.
    pub(super) heartbeat_echo: Option<(Micros, Micros)>,
    /// It freezes for so long when it is about to feed its watchdog.
    pub(super) freezes_at_feed: Option<Micros>,
    /// It freezes for so long while the intent of its next fence is written.
    pub(super) freezes_at_intent: Option<Micros>,
    /// What every boot of it starts, whatever the agent thinks of it.
    pub(super) autostarts: Option<WorkloadId>,
    /// The feed that it was about to do comes when it thaws.
    pub(super) feeds_at_thaw: bool,
    /// What waits for a thaw.
    pub(super) deferred_events: VecDeque<SimEvent>,
    pub(super) saved_state: Option<PersistedState>,
    /// The journal's last word on what operators want of hosts; it outlives a boot.
    pub(super) journal_admin_state: Option<palisade_core::record::Event>,
    pub(super) journal_says_admitted: bool,
    pub(super) journal_fails: bool,
    pub(super) tickets_awaiting_disk: Vec<JournalTicket>,
    pub(super) starts_fail: bool,
    /// Its kernel does not let go of addresses.
    pub(super) keeps_addresses: bool,
    /// Since when each probe fails: what it looks at does not care about boots.
    pub(super) probe_failing_since: [Option<Micros>; PROBE_COUNT],
    /// Lives of which its agent can know that a fence cut their power.
    pub(super) known_fenced_incarnations: BTreeSet<String>,
    /// Its supervisor starts the agent again when it ends.
    pub(super) should_restart_agent: bool,
    pub(super) process: Option<AgentProcess>,
    /// When the last one ended.
    pub(super) process_ended_at: Micros,
    /// How many further actions are carried out before the process dies.
    pub(super) crash_after_actions: Option<(usize, Micros)>,
    /// When the agent comes back from a planned end.
    pub(super) agent_returns_at: Option<Micros>,
    /// The life of the last process of this boot.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) workload_runs: BTreeMap<WorkloadId, SimWorkloadRun>,
    pub(super) watchdog: Option<SimWatchdog>,
    pub(super) bmc: SimBmc,
    /// The hosts whose BMCs it cannot reach.
    pub(super) unreachable_bmcs: BTreeSet<usize>,
    /// The device that cuts its network or its storage, where there is one.
    pub(super) isolation_device: SimBmc,
    pub(super) is_isolation_path_open: bool,
    /// Whom its own firewall keeps out.
    pub(super) firewalled_hosts: BTreeSet<usize>,
}

impl SimMachine {
    pub(super) fn new(ppm: i64) -> Self {
        Self {
            has_power: false,
            power_since: 0,
            power_lost_at: 0,
            cut_by: None,
            switched_off_by: None,
            seen_rejoined_by: BTreeSet::new(),
            is_kept_off: false,
            had_wrong_identity: false,
            disarmed_at: 0,
            journal_pending_power_on: BTreeSet::new(),
            bmc_readers: BmcReadingsByHost::default(),
            is_broken: false,
            boot_count: 0,
            clock: DriftingClock::new(0, ppm),
            is_up: false,
            is_frozen: false,
            heartbeat_echo: None,
            freezes_at_feed: None,
            freezes_at_intent: None,
            autostarts: None,
            feeds_at_thaw: false,
            deferred_events: VecDeque::new(),
            saved_state: None,
            journal_admin_state: None,
            journal_says_admitted: false,
            journal_fails: false,
            tickets_awaiting_disk: Vec::new(),
            starts_fail: false,
            keeps_addresses: false,
            probe_failing_since: [None; PROBE_COUNT],
            known_fenced_incarnations: BTreeSet::new(),
            should_restart_agent: true,
            process: None,
            process_ended_at: 0,
            crash_after_actions: None,
            agent_returns_at: None,
            incarnation: None,
            workload_runs: BTreeMap::new(),
            watchdog: None,
            bmc: SimBmc { mode: BmcMode::Healthy(ms(10)), rejects_redundant_switch: false },
            isolation_device: SimBmc { mode: BmcMode::Healthy(ms(10)), rejects_redundant_switch: false },
            unreachable_bmcs: BTreeSet::new(),
            is_isolation_path_open: true,
            firewalled_hosts: BTreeSet::new(),
        }
    }

    /// Everything that a loss of power or a reset takes with it.
    pub(super) fn lose_state(&mut self, now: Micros) {
        self.process_ended_at = self.process.as_ref().map_or(self.process_ended_at, |_| now);
        self.is_up = false;
        self.is_frozen = false;
        self.feeds_at_thaw = false;
        self.deferred_events.clear();
        self.saved_state = None;
        self.journal_says_admitted = false;
        self.tickets_awaiting_disk.clear();
        self.process = None;
        self.crash_after_actions = None;
        self.agent_returns_at = None;
        self.incarnation = None;
        self.workload_runs.clear();
        self.keeps_addresses = false;
        self.firewalled_hosts.clear();
        self.watchdog = None;
        self.should_restart_agent = true;
    }

    /// The truth about lives: the incarnation that can still do something, if any.
    pub(super) fn live_incarnation(&self) -> Option<(Incarnation, &PersistedState)> {
        let saved = self.saved_state.as_ref().filter(|saved| self.is_up && !saved.has_left)?;
        Some((self.incarnation?, saved))
    }

    pub(super) fn boot_id(&self, host: usize) -> [u8; 16] {
        let mut id = [0; 16];
        id[0] = host as u8 + 1;
        id[8..].copy_from_slice(&self.boot_count.to_be_bytes());
        id
    }
}
