//! A randomized simulation of two hosts, which checks that no acknowledged write is lost (SAFE-13).
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. Each seed
//! produces one *history*, in which keepers are killed between any two steps, hosts lose power, a primary's
//! disk is rolled back to a snapshot, and an operator replaces the data. The keeper's state machine is the
//! real one. PostgreSQL, the disks and the agents are fakes.
//!
//! The hosts have the indexes 0 and 1, so `1 - index` is the other host. A new *generation* of the data
//! begins whenever an operator deliberately gives up writes, for example by restoring a backup.

mod agent;
mod keeper;
mod operator;
mod server;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

use palisade_proto::HostId;

use self::agent::FakeAgent;
use self::keeper::FakeKeeper;
use self::server::{FakeDisk, FakeServer, FakeWalRecord};
use crate::replica_file::ReplicaFile;

/// The default seeds. Set `PALISADE_HISTORIES=0..100000` to run others, as the system test `keeper-histories`
/// does.
const SEEDS: Range<u64> = 0..1000;
const FAULTS_PER_HISTORY: usize = 8;
/// The number of turns without faults in which the cluster has to recover.
const RECOVERY_TURNS: usize = 4000;

#[derive(Default)]
struct SimulatedHost {
    disk: FakeDisk,
    /// A snapshot of the disk, and the writes that had been acknowledged when it was taken.
    snapshot: Option<(FakeDisk, BTreeSet<u32>)>,
    /// The WAL of old replicas that were set aside instead of being deleted.
    set_aside_wal: Vec<FakeWalRecord>,
    server: Option<FakeServer>,
    keeper: Option<FakeKeeper>,
    /// `None` while the host is powered off.
    agent: Option<FakeAgent>,
}

struct SimulatedCluster {
    hosts: [SimulatedHost; 2],
    now: Instant,
    random_state: u64,
    /// The last unique ID that was given to a WAL record, a process or an agent.
    last_id: u32,
    acknowledged_writes: BTreeSet<u32>,
    was_rolled_back: bool,
    /// Whether an operator has ordered a rebuild.
    was_rebuilt: bool,
    /// Injects a bug: [`SaveUrgency::AndWait`](crate::postgres::wal_positions::SaveUrgency::AndWait) does not
    /// wait for the write.
    delays_position_writes: bool,
    /// Whether a host has rebooted at the end of a rebuild, before it learned the generation of its data.
    /// Such a host keeps that data and raises an alarm.
    has_unknown_generation: bool,
    /// Injects a bug of Palisade 0.5: replacing the data does not begin a new generation.
    ignores_generations: bool,
    /// The log of events for a failure message, or `None` if tracing is off.
    event_log: Option<Vec<String>>,
}

type InvariantResult = Result<(), String>;

fn host_id(index: usize) -> HostId {
    HostId::new(u8::try_from(index).unwrap()).unwrap()
}

impl SimulatedCluster {
    fn new(seed: u64) -> Self {
        let mut cluster = Self {
            hosts: Default::default(),
            now: Instant::now(),
            random_state: seed,
            last_id: 0,
            acknowledged_writes: BTreeSet::new(),
            was_rolled_back: false,
            was_rebuilt: false,
            delays_position_writes: false,
            has_unknown_generation: false,
            ignores_generations: false,
            event_log: None,
        };
        cluster.hosts[0].disk = FakeDisk::origin(ReplicaFile::for_origin(host_id(0)));
        cluster.boot(0);
        cluster.boot(1);
        cluster
    }

    /// Returns a pseudorandom number below `limit`, using the SplitMix64 generator.
    fn random_below(&mut self, limit: usize) -> usize {
        self.random_state = self.random_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random_state ^ self.random_state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ mixed >> 31) % limit as u64).unwrap()
    }

    fn next_id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn trace(&mut self, index: usize, describe: impl FnOnce() -> String) {
        if let Some(log) = &mut self.event_log {
            log.push(format!("{index}: {}", describe()));
        }
    }

    fn boot(&mut self, index: usize) {
        if self.could_start_with_old_generation(index) {
            self.boot(1 - index);
        }
        if self.hosts[index].agent.is_none() {
            self.hosts[index].agent = Some(FakeAgent::new(host_id(index), self.next_id()));
        }
    }

    fn cut_power(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        host.server = None;
        host.keeper = None;
        host.agent = None;
        if self.could_start_with_old_generation(1 - index) {
            self.cut_power(1 - index);
        }
    }

    /// Advances the agent and the keeper of a random host, and both servers, by one step.
    fn turn(&mut self) -> InvariantResult {
        let index = self.random_below(2);
        self.now += Duration::from_millis(60);
        self.record_unknown_generation(index);
        self.run_agent(index);
        self.run_keeper(index)?;
        self.run_server(0)?;
        self.run_server(1)
    }

    fn inject_fault(&mut self) {
        let index = self.random_below(2);
        let kind = self.random_below(17);
        self.trace(index, || format!("FAULT {kind}"));
        match kind {
            0..3 => self.hosts[index].keeper = None,
            3 => self.hosts[index].server = None,
            4 | 5 => self.cut_power(index),
            6 => {
                self.cut_power(0);
                self.cut_power(1);
            }
            7 => {
                if let Some(agent) = &mut self.hosts[index].agent {
                    agent.stop_workload();
                }
            }
            8 | 9 => {
                self.hosts[index].snapshot =
                    Some((self.hosts[index].disk.clone(), self.acknowledged_writes.clone()))
            }
            12 | 13 => self.restore(index),
            14 => self.set_up_replication_again(index),
            15 => self.accept_loss(index),
            16 => self.order_rebuild(index),
            _ => self.roll_back_primary(index),
        }
    }

    /// Powers both hosts off, and restores the last snapshot of a primary's disk.
    fn roll_back_primary(&mut self, index: usize) {
        // Rolling back a standby loses nothing that its primary does not have.
        if !self.hosts[index].disk.has_primary_data() {
            return;
        }
        self.cut_power(1 - index);
        if let Some((snapshot, mut surviving_writes)) = self.hosts[index].snapshot.take() {
            self.cut_power(index);
            self.hosts[index].disk = snapshot;
            self.was_rolled_back = true;
            // A later commit that never reached the other host is on no disk now, so no software could save
            // it.
            surviving_writes.extend(self.hosts[1 - index].disk.wal.iter().map(|record| record.number));
            self.acknowledged_writes.retain(|number| surviving_writes.contains(number));
        }
    }

    /// Runs one history: a series of faults, followed by a period in which the cluster has to recover.
    fn run_history(&mut self) -> InvariantResult {
        for _ in 0..FAULTS_PER_HISTORY {
            let max_turns = [10, 40, 120][self.random_below(3)];
            for _ in 0..self.random_below(max_turns) {
                if self.random_below(12) == 0 {
                    let index = self.random_below(2);
                    self.boot(index);
                }
                self.turn()?;
            }
            self.inject_fault();
        }
        self.boot(0);
        self.boot(1);
        // After a rollback, a replica may be ahead of the primary and wait for an operator, so recovery is
        // not required.
        let recovery_turns = if self.was_rolled_back { RECOVERY_TURNS / 20 } else { RECOVERY_TURNS };
        for turn in 0..recovery_turns {
            self.turn()?;
            if turn == RECOVERY_TURNS / 2 {
                self.start_sole_usable_replica();
            }
            self.rebuild_replica_of_unknown_generation();
            if self.is_healthy() {
                return Ok(());
            }
        }
        if self.was_rolled_back { Ok(()) } else { Err("the cluster does not get well again".to_owned()) }
    }

    /// Records that a write was acknowledged, and checks SAFE-13: the primary must have every earlier
    /// acknowledged write, unless a snapshot was restored.
    fn acknowledge(&mut self, index: usize, number: u32) -> InvariantResult {
        let count_acknowledged_on_disk = || {
            self.hosts[index]
                .disk
                .wal
                .iter()
                .filter(|record| self.acknowledged_writes.contains(&record.number))
                .count()
        };
        if !self.was_rolled_back && count_acknowledged_on_disk() != self.acknowledged_writes.len() {
            return Err(format!("host {index} goes on without an acknowledged write"));
        }
        self.acknowledged_writes.insert(number);
        Ok(())
    }

    /// Checks SAFE-13 and SAFE-14 before this host's data is replaced: it must not hold the only copy of an
    /// acknowledged write.
    fn check_discard(&self, index: usize) -> InvariantResult {
        let other = &self.hosts[1 - index];
        let elsewhere =
            other.disk.wal.iter().chain(&other.set_aside_wal).chain(&self.hosts[index].set_aside_wal);
        let elsewhere: BTreeSet<u32> = elsewhere.map(|record| record.number).collect();
        let is_only_copy =
            |number: &u32| self.acknowledged_writes.contains(number) && !elsewhere.contains(number);
        let lost = self.hosts[index].disk.wal.iter().map(|record| record.number).find(is_only_copy);
        lost.map_or(Ok(()), |number| Err(format!("host {index} discards the acknowledged write {number}")))
    }
}

#[test]
fn safe_13_no_history_loses_an_acknowledged_write() {
    let seeds = std::env::var("PALISADE_HISTORIES").map_or(SEEDS, |seeds| {
        let (first, end) = seeds.split_once("..").expect("PALISADE_HISTORIES is a range, such as 0..10000");
        first.parse().unwrap()..end.parse().unwrap()
    });
    let mut writes = 0;
    for seed in seeds.clone() {
        let mut cluster = SimulatedCluster::new(seed);
        if let Err(violation) = cluster.run_history() {
            let mut traced = SimulatedCluster { event_log: Some(Vec::new()), ..SimulatedCluster::new(seed) };
            drop(traced.run_history());
            let event_log = traced.event_log.unwrap();
            panic!("seed {seed}: {violation}\n{}", event_log[..event_log.len().min(400)].join("\n"));
        }
        writes += cluster.acknowledged_writes.len() as u64;
    }
    assert!(writes > (seeds.end - seeds.start) * 5, "only {writes} writes were acknowledged");
}

#[test]
fn safe_13_the_simulation_detects_positions_that_are_saved_too_late() {
    let find_violation = |seed| {
        SimulatedCluster { delays_position_writes: true, ..SimulatedCluster::new(seed) }.run_history().err()
    };
    assert!((0..10_000).filter_map(find_violation).any(|violation| violation.contains("discards")));
}

#[test]
fn safe_13_the_simulation_detects_replaced_data_without_a_new_generation() {
    let find_violation = |seed| {
        SimulatedCluster { ignores_generations: true, ..SimulatedCluster::new(seed) }.run_history().err()
    };
    assert!((0..1000).filter_map(find_violation).any(|violation| violation.contains("acknowledged write")));
}
