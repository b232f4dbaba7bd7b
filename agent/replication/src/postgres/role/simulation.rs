//! Seeded histories of two hosts, in which the keeper is killed between any two steps, hosts lose their power, a primary is restored from
//! a snapshot, and an operator replaces the data. The roles are the real ones. PostgreSQL, the disks and the agents are fakes.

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

/// `PALISADE_HISTORIES=0..100000` chooses others, as the system test `keeper-histories` does.
const SEEDS: Range<u64> = 0..1000;
const FAULTS: usize = 8;
/// The turns in which a cluster gets well again.
const CALM_TURNS: usize = 4000;

#[derive(Default)]
struct Host {
    disk: FakeDisk,
    /// With the writes that were acknowledged at its time.
    snapshot: Option<(FakeDisk, BTreeSet<u32>)>,
    /// The WAL of the replicas that were kept aside.
    set_aside_wal: Vec<FakeWalRecord>,
    server: Option<FakeServer>,
    keeper: Option<FakeKeeper>,
    /// `None`: the host has no power.
    agent: Option<FakeAgent>,
}

struct SimulatedCluster {
    hosts: [Host; 2],
    now: Instant,
    random: u64,
    /// The last number that a record, a process or a life has got.
    number: u32,
    acknowledged_writes: BTreeSet<u32>,
    was_rolled_back: bool,
    /// An operator has ordered a rebuild.
    was_rebuilt: bool,
    /// The positions that a step waits for are written only some time later.
    delays_position_writes: bool,
    /// A host has rebooted at the end of a rebuild, and has not learned of which generation its data is. It keeps that data with an alarm.
    has_unknown_generation: bool,
    /// New data begins no generation, as in release 0.5.
    ignores_generations: bool,
    /// What has happened, for the message of a failure.
    story: Option<Vec<String>>,
}

type InvariantResult = Result<(), String>;

fn host_id(at: usize) -> HostId {
    HostId::new(u8::try_from(at).unwrap()).unwrap()
}

impl SimulatedCluster {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            hosts: Default::default(),
            now: Instant::now(),
            random: seed,
            number: 0,
            acknowledged_writes: BTreeSet::new(),
            was_rolled_back: false,
            was_rebuilt: false,
            delays_position_writes: false,
            has_unknown_generation: false,
            ignores_generations: false,
            story: None,
        };
        world.hosts[0].disk = FakeDisk::origin(ReplicaFile::for_origin(host_id(0)));
        (0..2).for_each(|at| world.boot(at));
        world
    }

    /// SplitMix64.
    fn random_below(&mut self, limit: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ self.random >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ mixed >> 31) % limit as u64).unwrap()
    }

    fn next_number(&mut self) -> u32 {
        self.number += 1;
        self.number
    }

    fn trace(&mut self, at: usize, what: impl FnOnce() -> String) {
        self.story.iter_mut().zip([what]).for_each(|(story, what)| story.push(format!("{at}: {}", what())));
    }

    fn boot(&mut self, at: usize) {
        if self.has_missed_generation(at) {
            self.boot(1 - at);
        }
        if self.hosts[at].agent.is_none() {
            self.hosts[at].agent = Some(FakeAgent::new(host_id(at), self.next_number()));
        }
    }

    fn cut_power(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        (host.server, host.keeper, host.agent) = (None, None, None);
        if self.has_missed_generation(1 - at) {
            self.cut_power(1 - at);
        }
    }

    /// Each part of one host may do one thing.
    fn turn(&mut self) -> InvariantResult {
        let at = self.random_below(2);
        self.now += Duration::from_millis(60);
        self.record_unknown_generation(at);
        self.run_agent(at);
        self.run_keeper(at)?;
        self.run_server(0)?;
        self.run_server(1)
    }

    fn fault(&mut self) {
        let (at, kind) = (self.random_below(2), self.random_below(17));
        let was_primary = self.hosts[at].disk.has_primary_data();
        self.trace(at, || format!("FAULT {kind}"));
        match kind {
            0..3 => self.hosts[at].keeper = None,
            3 => self.hosts[at].server = None,
            4 | 5 => self.cut_power(at),
            6 => (0..2).for_each(|at| self.cut_power(at)),
            7 => self.hosts[at].agent.iter_mut().for_each(FakeAgent::stop_workload),
            8 | 9 => {
                self.hosts[at].snapshot =
                    Some((self.hosts[at].disk.clone(), self.acknowledged_writes.clone()))
            }
            12 | 13 => self.restore(at),
            14 => self.set_up(at),
            15 => self.accept_loss(at),
            16 => self.order_rebuild(at),
            // A standby that is rolled back loses nothing that its primary lacks.
            _ if !was_primary => {}
            _ => {
                self.cut_power(1 - at);
                if let Some((snapshot, mut acknowledged)) = self.hosts[at].snapshot.take() {
                    self.cut_power(at);
                    self.hosts[at].disk = snapshot;
                    self.was_rolled_back = true;
                    // No disk knows any more of a commit that has ended since, without the other host.
                    acknowledged.extend(self.hosts[1 - at].disk.wal.iter().map(|record| record.number));
                    self.acknowledged_writes.retain(|number| acknowledged.contains(number));
                }
            }
        }
    }

    fn play(&mut self) -> InvariantResult {
        for _ in 0..FAULTS {
            let longest = [10, 40, 120][self.random_below(3)];
            for _ in 0..self.random_below(longest) {
                if self.random_below(12) == 0 {
                    let at = self.random_below(2);
                    self.boot(at);
                }
                self.turn()?;
            }
            self.fault();
        }
        (0..2).for_each(|at| self.boot(at));
        // Only an operator ends the wait of a replica that is ahead.
        for turn in 0..if self.was_rolled_back { CALM_TURNS / 20 } else { CALM_TURNS } {
            self.turn()?;
            if turn == CALM_TURNS / 2 {
                self.start_only_replica();
            }
            self.rebuild_unknown_generation();
            if self.is_healthy() {
                return Ok(());
            }
        }
        if self.was_rolled_back { Ok(()) } else { Err("the cluster does not get well again".to_owned()) }
    }

    /// SAFE-13: a primary has every write that was acknowledged before, unless a snapshot has taken it away.
    fn acknowledge(&mut self, at: usize, number: u32) -> InvariantResult {
        let has_all = || {
            self.hosts[at]
                .disk
                .wal
                .iter()
                .filter(|one| self.acknowledged_writes.contains(&one.number))
                .count()
        };
        if !self.was_rolled_back && has_all() != self.acknowledged_writes.len() {
            return Err(format!("host {at} goes on without an acknowledged write"));
        }
        self.acknowledged_writes.insert(number);
        Ok(())
    }

    /// SAFE-13, SAFE-14: the data of this host is about to be replaced.
    fn check_discard(&self, at: usize) -> InvariantResult {
        let other = &self.hosts[1 - at];
        let elsewhere =
            other.disk.wal.iter().chain(&other.set_aside_wal).chain(&self.hosts[at].set_aside_wal);
        let elsewhere: BTreeSet<u32> = elsewhere.map(|record| record.number).collect();
        let is_last = |number: &u32| self.acknowledged_writes.contains(number) && !elsewhere.contains(number);
        let lost = self.hosts[at].disk.wal.iter().map(|record| record.number).find(is_last);
        lost.map_or(Ok(()), |number| Err(format!("host {at} discards the acknowledged write {number}")))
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
        let mut world = SimulatedCluster::new(seed);
        if let Err(why) = world.play() {
            let mut again = SimulatedCluster { story: Some(Vec::new()), ..SimulatedCluster::new(seed) };
            drop(again.play());
            let story = again.story.unwrap();
            panic!("seed {seed}: {why}\n{}", story[..story.len().min(400)].join("\n"));
        }
        writes += world.acknowledged_writes.len() as u64;
    }
    assert!(writes > (seeds.end - seeds.start) * 5, "only {writes} writes were acknowledged");
}

#[test]
fn safe_13_the_histories_notice_a_source_that_is_stored_after_the_first_commit() {
    let fails =
        |seed| SimulatedCluster { delays_position_writes: true, ..SimulatedCluster::new(seed) }.play().err();
    assert!((0..10_000).filter_map(fails).any(|why| why.contains("discards")));
}

#[test]
fn safe_13_the_histories_notice_new_data_without_a_generation() {
    let fails =
        |seed| SimulatedCluster { ignores_generations: true, ..SimulatedCluster::new(seed) }.play().err();
    assert!((0..1000).filter_map(fails).any(|why| why.contains("acknowledged write")));
}
