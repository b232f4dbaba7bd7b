//! A randomized simulation of one guest on two hosts. Each host has a *keeper*, the process that saves the
//! guest's state, which may be killed between any two steps. Only the host that holds the *claim* on the
//! state may save it.
//!
//! The agent starts, stops and migrates the guest. Meanwhile the guest changes, steps fail, and an operator
//! starts an outdated copy by hand. The [`GuestMachine`]s are real. libvirt, the storage and the agent are
//! fakes. The fakes do whatever a `GuestMachine` asks, so a wrong decision shows up as a violated invariant.

mod agent;
mod keeper;

use std::ops::Range;
use std::time::{Duration, Instant};

use self::agent::AgentPhase;
use self::keeper::FakeKeeper;

/// `PALISADE_HISTORIES=0..100000` selects other seeds.
const SEEDS: Range<u64> = 0..1000;
const TURNS_WITH_FAULTS: usize = 1500;
/// The turns without faults, after which everything has to be saved.
const TURNS_WITHOUT_FAULTS: usize = 1000;
const TURN: Duration = Duration::from_millis(50);

/// Describes the property that a history has violated.
type InvariantResult = Result<(), String>;

fn ensure(is_satisfied: bool, violation: &str) -> InvariantResult {
    if is_satisfied { Ok(()) } else { Err(violation.to_owned()) }
}

/// The versions of a guest's definition and firmware files. A higher number is newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct GuestVersions {
    definition: u32,
    firmware: u32,
}

/// The saved state on the shared storage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FakeState {
    claim_token: u32,
    versions: GuestVersions,
    has_current_seal: bool,
}

#[derive(Default)]
struct FakeHost {
    /// The versions of the guest in this host's libvirt. `None` if the guest is not defined.
    guest: Option<GuestVersions>,
    qemu_pid: Option<u32>,
    is_started_by_hand: bool,
    /// The token of the last claim that this host has taken.
    claim_token: Option<u32>,
    /// `None` between a kill and the restart.
    keeper: Option<FakeKeeper>,
    /// The keeper takes no step before this time, as if its storage hung.
    stalled_until: Option<Instant>,
}

struct SimulatedCluster {
    hosts: [FakeHost; 2],
    state: FakeState,
    agent: AgentPhase,
    now: Instant,
    random: u64,
    /// The last number that was used for a version, a token or a process.
    last_number: u32,
    has_faults: bool,
    /// What has happened, for the message of a failure.
    events: Vec<String>,
}

impl SimulatedCluster {
    /// Begins with a stopped guest that host 0 has adopted.
    fn new(seed: u64) -> Self {
        let versions = GuestVersions::default();
        let first_host = FakeHost { guest: Some(versions), claim_token: Some(0), ..FakeHost::default() };
        Self {
            hosts: [first_host, FakeHost::default()],
            state: FakeState { claim_token: 0, versions, has_current_seal: true },
            agent: AgentPhase::Stopped,
            now: Instant::now(),
            random: seed,
            last_number: 0,
            has_faults: true,
            events: Vec::new(),
        }
    }

    /// Returns a pseudorandom number below `limit`, using SplitMix64.
    fn random_below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.random;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((bits ^ (bits >> 31)) % limit as u64).unwrap()
    }

    /// Returns true once in `odds` calls on average, but never once fault injection has ended.
    fn rarely(&mut self, odds: usize) -> bool {
        self.has_faults && self.random_below(odds) == 0
    }

    fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    fn holds_claim(&self, host: usize) -> bool {
        self.hosts[host].claim_token == Some(self.state.claim_token)
    }

    /// Changes a host's libvirt, and wakes its keeper as inotify would.
    fn change_libvirt(&mut self, host: usize, description: &str, change: impl FnOnce(&mut FakeHost)) {
        self.events.push(format!("host {host}: {description}"));
        change(&mut self.hosts[host]);
        if let Some(keeper) = &mut self.hosts[host].keeper {
            keeper.has_file_event = true;
        }
    }

    fn run(&mut self) -> InvariantResult {
        for turn in 0..TURNS_WITH_FAULTS + TURNS_WITHOUT_FAULTS {
            self.has_faults = turn < TURNS_WITH_FAULTS;
            self.now += TURN;
            self.run_agent();
            for host in 0..2 {
                self.inject_faults(host);
                self.run_keeper(host)?;
            }
        }
        self.check_convergence()
    }

    fn inject_faults(&mut self, host: usize) {
        if self.rarely(150) {
            self.events.push(format!("host {host}: the keeper is killed"));
            self.hosts[host].keeper = None;
        }
        if self.rarely(150) {
            self.hosts[host].stalled_until = Some(self.now + Duration::from_secs(3));
        }
        if self.rarely(1000) {
            self.events.push("the cluster's key is replaced".to_owned());
            self.state.has_current_seal = false;
        }

        // Start a copy by hand only while the keeper is idle. The real keeper cannot detect a manual start
        // that happens between the agent's answer and taking the claim.
        let is_keeper_idle = self.hosts[host].keeper.as_ref().is_none_or(FakeKeeper::is_idle);
        let runs_elsewhere = self.agent == AgentPhase::Running(1 - host) && self.holds_claim(1 - host);
        if runs_elsewhere && is_keeper_idle && self.hosts[host].qemu_pid.is_none() && self.rarely(50) {
            let pid = self.next_number();
            self.change_libvirt(host, "an outdated copy is started by hand", |host| {
                host.guest = Some(GuestVersions::default());
                host.qemu_pid = Some(pid);
                host.is_started_by_hand = true;
            });
        }
    }

    fn check_convergence(&self) -> InvariantResult {
        let AgentPhase::Running(host) = self.agent else { return Err("the guest does not run".to_owned()) };
        ensure(self.holds_claim(host), "the guest's host has not taken the claim")?;
        ensure(self.hosts[host].guest == Some(self.state.versions), "a change was never saved")?;
        ensure(self.state.has_current_seal, "the state was never sealed with the new key")?;
        ensure(self.hosts[1 - host].guest.is_none(), "the other host keeps an outdated definition")?;
        let is_agent_informed =
            self.hosts[host].keeper.as_ref().is_some_and(|keeper| !keeper.has_pending_notification);
        ensure(is_agent_informed, "the agent was never notified of a change")
    }
}

#[test]
fn saved_state_stays_correct_under_random_faults() {
    let seeds = std::env::var("PALISADE_HISTORIES").map_or(SEEDS, |seeds| {
        let (first, end) = seeds.split_once("..").expect("PALISADE_HISTORIES is a range, such as 0..10000");
        first.parse().unwrap()..end.parse().unwrap()
    });
    for seed in seeds {
        let mut cluster = SimulatedCluster::new(seed);
        if let Err(violation) = cluster.run() {
            let last_events = &cluster.events[cluster.events.len().saturating_sub(40)..];
            panic!("seed {seed}: {violation}\n{}", last_events.join("\n"));
        }
    }
}
