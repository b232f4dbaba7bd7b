//! The search of the model checker: visits every history of a *scene* (a small cluster and its allowed
//! faults), up to a maximum number of injected faults (*deviations*).
//!
//! From each state, the world runs without faults until it reaches a state that the search has already
//! visited with the same number of deviations or fewer. Each new state on the way is saved as a job, and a
//! worker later tries every deviation from it. When a history enters a cycle, all faults are repaired and the
//! cluster must recover.
//!
//! The invariants I4 and I6 are defined in `witness/proto/PROTOCOL.md`.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex};

use palisade_config::Cluster;

use super::fingerprint::FingerprintBuffers;
use super::scene::Scene;
use super::world::{ModelWorld, WorldSnapshot, scene_setup};
use super::{Counterexample, SearchBounds, SearchResult};
use crate::sim::HOST_NAMES;

/// The maximum number of steps from a deviation to a known state, and from a repair to recovery.
const MAX_STEPS_TO_SETTLE: u64 = 1500;
/// The set of visited states is split into this many shards, to reduce lock contention.
const SHARDS: u64 = 64;
/// With more queued jobs than this, workers prefer the jobs with the most deviations. Those create the fewest
/// new jobs, which limits memory use.
const LONG_QUEUE_LENGTH: usize = 20_000;

/// A linked list of the deviations that led to a state, newest first. `index` refers to the scene's list of
/// allowed deviations.
struct DeviationPath {
    previous: Option<Arc<DeviationPath>>,
    step_number: u64,
    index: usize,
}

struct Job {
    snapshot: WorldSnapshot,
    path: Option<Arc<DeviationPath>>,
}

#[derive(Default)]
struct Jobs {
    /// The queued jobs, indexed by the number of deviations used so far.
    waiting: Vec<Vec<Job>>,
    busy_workers: usize,
}

struct Search<'s> {
    scene: &'s Scene,
    cluster: Arc<Cluster>,
    bounds: SearchBounds,
    seen: Vec<Mutex<HashMap<u64, u8>>>,
    /// Fingerprints of the states that are known to recover.
    recovering_states: Mutex<HashSet<u64>>,
    jobs: Mutex<Jobs>,
    jobs_changed: Condvar,
    stop: AtomicBool,
    states: AtomicU64,
    transitions: AtomicU64,
    max_depth: AtomicU64,
    failure: Mutex<Option<Counterexample>>,
}

/// Explores a scene.
#[must_use]
pub fn run(scene: &Scene, bounds: SearchBounds) -> SearchResult {
    let cluster = scene_setup(scene).to_config();
    let search = Search {
        scene,
        cluster,
        bounds,
        seen: (0..SHARDS).map(|_| Mutex::default()).collect(),
        recovering_states: Mutex::default(),
        jobs: Mutex::new(Jobs {
            waiting: (0..=bounds.max_deviations).map(|_| Vec::new()).collect(),
            busy_workers: 0,
        }),
        jobs_changed: Condvar::new(),
        stop: AtomicBool::new(false),
        states: AtomicU64::new(0),
        transitions: AtomicU64::new(0),
        max_depth: AtomicU64::new(0),
        failure: Mutex::default(),
    };
    search.begin();
    std::thread::scope(|scope| {
        for _ in 0..bounds.threads.max(1) {
            scope.spawn(|| search.work());
        }
    });
    let failure = search.failure.into_inner().expect("nobody panicked");
    SearchResult {
        states: search.states.into_inner(),
        transitions: search.transitions.into_inner(),
        max_depth: search.max_depth.into_inner(),
        is_exhaustive: !search.stop.into_inner(),
        failure,
    }
}

/// Replays one history of a scene. Each entry of `path` is a step and an index into the scene's allowed
/// deviations. Returns the trace and the violation, if any.
#[must_use]
pub fn replay(scene: &Scene, path: &[(u64, usize)]) -> (Vec<String>, Option<String>) {
    let cluster = scene_setup(scene).to_config();
    let mut world = scene.initial_world(&cluster, true);
    let first_step = world.state.step_count;
    let last_deviation_step = path.iter().map(|(step_number, _)| *step_number).max().unwrap_or(0);
    let mut buffers = FingerprintBuffers::default();
    let mut seen_states = HashSet::new();
    let mut steps = 0;
    while world.failure.is_none() {
        let step_number = world.state.step_count - first_step;
        let deviation = path
            .iter()
            .find(|(deviation_step, _)| *deviation_step == step_number)
            .and_then(|(_, index)| scene.allowed_deviations.get(*index));
        world.step(deviation.copied());
        check_spared_hosts(scene, &mut world);
        if step_number < last_deviation_step {
            continue;
        }
        steps += 1;
        if !seen_states.insert(world.fingerprint(&mut buffers)) || steps > MAX_STEPS_TO_SETTLE {
            check_recovery(&mut world, &mut buffers, &Mutex::default());
            break;
        }
    }
    (world.trace_lines.take().unwrap_or_default(), world.failure)
}

/// Checks that none of the hosts that must never be fenced (`spared_hosts`) was fenced, and that the workload
/// kept running if the scene requires that.
fn check_spared_hosts(scene: &Scene, world: &mut ModelWorld) {
    let must_keep_running = scene.fence_delay_ms > 0 && !scene.spared_hosts.is_empty();
    if must_keep_running && world.state.machines.iter().all(|machine| machine.running_workloads.is_empty()) {
        world.fail("I6: the workload has stopped in a disturbance that the settings bear".to_owned());
    }
    if let Some(host) = scene.spared_hosts.iter().find(|host| world.state.was_powered_off[**host]) {
        world.fail(format!(
            "I4: {} was fenced, and nothing that happened should cost it its power",
            HOST_NAMES[*host]
        ));
    }
}

/// I4: repairs all faults, runs until the state repeats, and checks that the cluster has recovered. Returns
/// the number of steps.
fn check_recovery(
    world: &mut ModelWorld,
    buffers: &mut FingerprintBuffers,
    recovering_states: &Mutex<HashSet<u64>>,
) -> u64 {
    if !world.is_repaired() {
        world.trace(|| "=== everything is mended".to_owned());
        world.repair_all();
    }
    let mut visited_in_order = Vec::new();
    let mut visited = HashSet::new();
    loop {
        let fingerprint = world.fingerprint(buffers);
        if recovering_states.lock().expect("nobody panicked").contains(&fingerprint) {
            break;
        }
        if !visited.insert(fingerprint) || visited_in_order.len() as u64 > MAX_STEPS_TO_SETTLE {
            if let Some(problem) = world.liveness_problem() {
                world.fail(format!("I4: everything is mended, and for good {problem}"));
                return visited_in_order.len() as u64;
            }
            break;
        }
        visited_in_order.push(fingerprint);
        world.step(None);
        if world.failure.is_some() {
            return visited_in_order.len() as u64;
        }
    }
    let steps = visited_in_order.len() as u64;
    recovering_states.lock().expect("nobody panicked").extend(visited_in_order);
    steps
}

impl Search<'_> {
    fn begin(&self) {
        let mut world = self.scene.initial_world(&self.cluster, false);
        if let Some(violation) = world.failure.take() {
            return self.report_failure(violation, None);
        }
        self.run_until_known_state(&mut world, &mut FingerprintBuffers::default(), 0, None);
    }

    fn work(&self) {
        let mut world = ModelWorld::new(&self.cluster, false);
        let mut buffers = FingerprintBuffers::default();
        while let Some((deviations_used, job)) = self.next_job() {
            for (index, deviation) in self.scene.allowed_deviations.iter().enumerate() {
                if self.stop.load(Ordering::Relaxed) {
                    break;
                }
                world.restore(&job.snapshot);
                if !self.scene.allows(*deviation, &world) {
                    continue;
                }
                let step_number = world.state.step_count - self.scene.setup_steps();
                let path = Arc::new(DeviationPath { previous: job.path.clone(), step_number, index });
                world.step(Some(*deviation));
                self.transitions.fetch_add(1, Ordering::Relaxed);
                self.run_until_known_state(&mut world, &mut buffers, deviations_used + 1, Some(&path));
            }
            self.jobs.lock().expect("nobody panicked").busy_workers -= 1;
            self.jobs_changed.notify_all();
        }
    }

    fn next_job(&self) -> Option<(u8, Job)> {
        let mut jobs = self.jobs.lock().expect("nobody panicked");
        loop {
            if self.stop.load(Ordering::Relaxed) {
                return None;
            }
            let is_queue_long = jobs.waiting.iter().map(Vec::len).sum::<usize>() > LONG_QUEUE_LENGTH;
            let has_jobs = |level: &usize| !jobs.waiting[*level].is_empty();
            let level = if is_queue_long {
                (0..jobs.waiting.len()).rev().find(has_jobs)
            } else {
                (0..jobs.waiting.len()).find(has_jobs)
            };
            if let Some(level) = level {
                jobs.busy_workers += 1;
                let job = jobs.waiting[level].pop()?;
                return Some((level as u8, job));
            }
            if jobs.busy_workers == 0 {
                self.jobs_changed.notify_all();
                return None;
            }
            jobs = self.jobs_changed.wait(jobs).expect("nobody panicked");
        }
    }

    /// Runs the world without further deviations until it reaches a known state, and queues a job for each
    /// new state.
    fn run_until_known_state(
        &self,
        world: &mut ModelWorld,
        buffers: &mut FingerprintBuffers,
        deviations_used: u8,
        path: Option<&Arc<DeviationPath>>,
    ) {
        let mut visited_in_this_run = HashSet::new();
        for _ in 0..MAX_STEPS_TO_SETTLE {
            check_spared_hosts(self.scene, world);
            if let Some(violation) = world.failure.take() {
                return self.report_failure(violation, path);
            }
            let fingerprint = world.fingerprint(buffers);
            if self.was_seen(fingerprint, deviations_used) {
                if visited_in_this_run.contains(&fingerprint) {
                    let steps = check_recovery(world, buffers, &self.recovering_states);
                    self.transitions.fetch_add(steps, Ordering::Relaxed);
                    if let Some(violation) = world.failure.take() {
                        self.report_failure(violation, path);
                    }
                }
                return;
            }
            visited_in_this_run.insert(fingerprint);
            self.max_depth.fetch_max(world.state.step_count - self.scene.setup_steps(), Ordering::Relaxed);
            if deviations_used < self.bounds.max_deviations {
                let job = Job { snapshot: world.snapshot(), path: path.cloned() };
                self.jobs.lock().expect("nobody panicked").waiting[usize::from(deviations_used)].push(job);
                self.jobs_changed.notify_one();
            }
            if self.stop.load(Ordering::Relaxed) {
                return;
            }
            world.step(None);
            self.transitions.fetch_add(1, Ordering::Relaxed);
        }
        self.report_failure(
            format!("{MAX_STEPS_TO_SETTLE} steps without coming to a state that was seen"),
            path,
        );
    }

    /// Records a visit to a state. Returns whether the state was already visited with at most
    /// `deviations_used` deviations.
    fn was_seen(&self, fingerprint: u64, deviations_used: u8) -> bool {
        let mut seen = self.seen[(fingerprint % SHARDS) as usize].lock().expect("nobody panicked");
        match seen.get_mut(&fingerprint) {
            Some(fewest_deviations) if *fewest_deviations <= deviations_used => true,
            Some(fewest_deviations) => {
                *fewest_deviations = deviations_used;
                false
            }
            None => {
                seen.insert(fingerprint, deviations_used);
                if self.states.fetch_add(1, Ordering::Relaxed) + 1 >= self.bounds.max_states {
                    self.halt();
                }
                false
            }
        }
    }

    fn halt(&self) {
        self.stop.store(true, Ordering::Relaxed);
        self.jobs_changed.notify_all();
    }

    fn report_failure(&self, violation: String, path: Option<&Arc<DeviationPath>>) {
        let mut steps = Vec::new();
        let mut next_node = path;
        while let Some(path) = next_node {
            steps.push((path.step_number, path.index));
            next_node = path.previous.as_ref();
        }
        steps.reverse();
        let mut failure = self.failure.lock().expect("nobody panicked");
        if failure.as_ref().is_none_or(|other| other.deviations.len() > steps.len()) {
            *failure = Some(Counterexample { violation, deviations: steps });
        }
        self.halt();
    }
}
