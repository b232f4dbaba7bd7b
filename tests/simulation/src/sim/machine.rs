//! The state of one simulated machine: its power, clock, agent process, workloads, watchdog and fence
//! devices.
//!
//! The tags I5 and I7 refer to the invariants in `witness/proto/PROTOCOL.md`.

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

/// The phase of a workload on one machine, from the order to start it until it has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunPhase {
    Starting,
    Running,
    /// The start has failed, and the agent is removing what is left of the workload.
    CleaningUp,
    Stopping,
    Killing,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SimWorkloadRun {
    pub(super) phase: RunPhase,
    /// The id of the operation in progress. Completion events with another id are stale.
    pub(super) awaited_step: u64,
    /// The workload was started without the agent, so a second instance is not the cluster's fault.
    pub(super) is_stray: bool,
    /// The workload's program may be running.
    pub(super) has_program: bool,
    /// The machine holds the workload's virtual IP, and counts as serving it even while frozen.
    pub(super) has_address: bool,
    /// The workload runs but does not respond.
    pub(super) hangs: bool,
}

pub(super) struct AgentProcess {
    pub(super) id: u64,
    pub(super) started_at: Micros,
    /// When this process sent its first heartbeat.
    pub(super) first_heartbeat_at: Option<Micros>,
    pub(super) engine: Engine,
    /// The true time of the next scheduled tick.
    pub(super) next_tick_at: Micros,
    /// The true time at which the last quorum ended, or at which the current quorum will expire.
    pub(super) unquorate_since: Micros,
    /// When this process last became a member. The time that its workloads may run without a quorum is
    /// counted from here at the earliest.
    pub(super) admitted_at: Option<Micros>,
    /// The intents that were submitted to the journal and are not durable yet.
    pub(super) intents: BTreeMap<JournalTicket, JournaledIntent>,
    /// The state of the health probes, if any are configured.
    pub(super) probes: Option<HostProbes>,
    /// Whether the engine has received the first probe results.
    pub(super) has_sampled: bool,
    /// The intent that has just become durable. Only set while the engine handles that notification.
    pub(super) durable_intent: Option<JournaledIntent>,
}

/// An action that must be recorded in the journal before it is carried out (SAFE-5 in
/// `agent/ARCHITECTURE.md`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum JournaledIntent {
    /// Send this command to the fence device of the named host.
    FenceOrder(DeviceCommand, String),
    /// Start this workload.
    StartWorkload(WorkloadId),
}

pub(super) struct SimWatchdog {
    pub(super) timeout: Micros,
    pub(super) last_feed_id: u64,
    /// The time until which a separate task (the *feeder*) may feed the watchdog. Only set if the watchdog
    /// has a short timeout.
    pub(super) deadline: Option<Micros>,
    pub(super) has_feeder: bool,
}

pub(super) struct SimBmc {
    pub(super) mode: BmcMode,
    /// Answers "already off" or "already on" to a command that would change nothing.
    pub(super) rejects_redundant_switch: bool,
}

/// One machine.
pub(super) struct SimMachine {
    pub(super) has_power: bool,
    /// When the machine was last powered on.
    pub(super) power_since: Micros,
    /// When the machine last lost power.
    pub(super) power_lost_at: Micros,
    /// The order that powered the machine off, if I5 (one host always stays on) applies to that order.
    pub(super) cause_for_stay_on_check: Option<PowerOffCause>,
    /// The order that powered the machine off, if I7 (a fenced host is powered on again) applies to that
    /// order.
    pub(super) cause_for_power_on_check: Option<PowerOffCause>,
    /// The hosts that have seen this machine rejoin after they powered it off.
    pub(super) seen_rejoined_by: BTreeSet<usize>,
    /// An operator has at some time confirmed this machine as off, or ordered its maintenance.
    pub(super) is_kept_off: bool,
    /// The host's BMC has reported another host's identity, so agents no longer use that BMC.
    pub(super) had_wrong_identity: bool,
    /// The time until which this machine's agent last regarded fencing as disarmed.
    pub(super) last_disarmed_until: Micros,
    /// The hosts that this machine still has to power on, according to its journal.
    pub(super) journal_pending_power_on: BTreeSet<HostId>,
    pub(super) bmc_readers: BmcReadingsByHost,
    /// The hardware has failed permanently, so the machine never gets power again.
    pub(super) is_broken: bool,
    /// The number of boots so far, from which the boot id is derived.
    pub(super) boot_count: u64,
    pub(super) clock: DriftingClock,
    /// The operating system is up.
    pub(super) is_up: bool,
    pub(super) is_frozen: bool,
    /// The time until which this machine's packets are duplicated, and the delay of the duplicates.
    pub(super) heartbeat_echo: Option<(Micros, Micros)>,
    /// If set, the machine freezes for this long just before its next watchdog feed.
    pub(super) freezes_at_feed: Option<Micros>,
    /// If set, the machine freezes for this long while the intent of its next fence is written.
    pub(super) freezes_at_intent: Option<Micros>,
    /// A workload that starts at every boot, without the agent.
    pub(super) autostarts: Option<WorkloadId>,
    /// The machine froze just before a watchdog feed, which will happen when it thaws.
    pub(super) feeds_at_thaw: bool,
    /// The events that arrived while the machine was frozen.
    pub(super) deferred_events: VecDeque<SimEvent>,
    pub(super) saved_state: Option<PersistedState>,
    /// The latest journal record of the operators' drain, maintenance and disarm orders. This survives a
    /// reboot.
    pub(super) journal_admin_state: Option<palisade_core::record::Event>,
    pub(super) journal_says_admitted: bool,
    pub(super) journal_fails: bool,
    pub(super) tickets_awaiting_disk: Vec<JournalTicket>,
    pub(super) starts_fail: bool,
    /// Removing a virtual IP fails.
    pub(super) keeps_addresses: bool,
    /// The time since which each probe has been failing. The cause is external, so it survives a reboot.
    pub(super) probe_failing_since: [Option<Micros>; PROBE_COUNT],
    /// The ids of the incarnations that this machine's agent knows to have been powered off by a fence.
    pub(super) known_fenced_incarnations: BTreeSet<String>,
    /// Whether the service manager restarts the agent after it exits.
    pub(super) should_restart_agent: bool,
    pub(super) process: Option<AgentProcess>,
    /// When the last agent process ended.
    pub(super) process_ended_at: Micros,
    /// A pending crash: the number of actions until the agent dies, and its downtime afterwards.
    pub(super) crash_after_actions: Option<(usize, Micros)>,
    /// The delay after a planned exit until the agent starts again.
    pub(super) agent_returns_after: Option<Micros>,
    /// The incarnation of the most recent agent process since the boot.
    pub(super) incarnation: Option<Incarnation>,
    pub(super) workload_runs: BTreeMap<WorkloadId, SimWorkloadRun>,
    pub(super) watchdog: Option<SimWatchdog>,
    pub(super) bmc: SimBmc,
    /// The hosts whose BMCs this machine cannot reach.
    pub(super) unreachable_bmcs: BTreeSet<usize>,
    /// The device that cuts this machine's network or storage, if the cluster has such devices.
    pub(super) isolation_device: SimBmc,
    pub(super) is_isolation_path_open: bool,
    /// The hosts that this machine's firewall blocks.
    pub(super) firewalled_hosts: BTreeSet<usize>,
}

impl SimMachine {
    pub(super) fn new(ppm: i64) -> Self {
        Self {
            has_power: false,
            power_since: 0,
            power_lost_at: 0,
            cause_for_stay_on_check: None,
            cause_for_power_on_check: None,
            seen_rejoined_by: BTreeSet::new(),
            is_kept_off: false,
            had_wrong_identity: false,
            last_disarmed_until: 0,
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
            agent_returns_after: None,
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

    /// Clears the state that a power loss or a reset destroys.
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
        self.agent_returns_after = None;
        self.incarnation = None;
        self.workload_runs.clear();
        self.keeps_addresses = false;
        self.firewalled_hosts.clear();
        self.watchdog = None;
        self.should_restart_agent = true;
    }

    /// Returns the current incarnation and its saved state, unless the machine is down or has left the
    /// cluster.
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
