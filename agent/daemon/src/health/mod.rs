//! Runs this host's health probes, and reports their results to the engine (the agent's decision logic).
//!
//! A *probe* is a configured test, such as a ping or a write to a storage, and a *sample* is the result of
//! one run of it. Each probe has a task that takes samples. [`HostProbes`] grades them, and the engine is
//! notified when the set of unhealthy probes changes. The *parts* of the host (drives, fans, file systems and
//! so on) are checked by a separate program, which `rounds` starts.
//!
//! This module only measures and reports. No other code waits for it, so a probe that hangs cannot delay the
//! agent.

pub mod bmc;
mod capacity;
mod clock;
mod cluster;
mod command;
mod gateway;
mod guest_agent;
mod hang_guard;
mod http;
mod job;
mod libvirt;
mod mount;
mod part_findings;
mod part_records;
mod postgres;
mod process;
mod rounds;
mod sampler;
mod storage;
mod tcp;
mod unit;
mod upsc;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use palisade_client::health::{PartAlarm, summary};
use palisade_client::inventory::{HostUsage, Utilization};
use palisade_config::job::JobStatus;
use palisade_config::{Cluster, Probe, ProbeId, ProbeKind};
use palisade_core::EngineInput;
use palisade_core::action::StorageHealth;
use palisade_core::health::{HealthLevelReport, HostProbes, ProbeSample, ProbeVerdict};
use palisade_core::status::Status;
use palisade_os::sync::lock;
use palisade_proto::message::HealthClass;
use palisade_proto::{HostId, Time};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::api::ApiRequest;
use crate::identity::boottime_ms;

pub(crate) use hang_guard::HangGuard;
pub(crate) use mount::{MountState, StorageMount};
pub(crate) use postgres::PSQL;
pub(crate) use sampler::ProbeContext;

/// The capacity of the queue of reloaded configurations. Reloads happen one at a time, so a few are enough.
pub(crate) const MAX_QUEUED_RELOADS: usize = 4;
/// The capacity of the queue to the agent's main loop. This is enough for a few results of each probe.
pub(crate) const MAX_QUEUED_ENGINE_INPUTS: usize = 4 * MAX_QUEUED_SAMPLES;
/// The capacity of the queue of ungraded samples. Each probe takes only one sample at a time.
const MAX_QUEUED_SAMPLES: usize = 64;
/// The longest interval between the samples of a probe that has no verdict (overall result) yet.
const UNKNOWN_VERDICT_INTERVAL: Duration = Duration::from_secs(1);
/// How long the probes that check the whole cluster wait after a reload, so that the other hosts have time to
/// load the new configuration too.
const CLUSTER_PROBE_RELOAD_DELAY: Duration = Duration::from_secs(5);

/// The last status that the probes have read for each job of this host, by the job's name.
pub(crate) type JobStatuses = BTreeMap<String, JobStatus>;

/// The states of all probes and parts of this host.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedHealth {
    probes: Arc<Mutex<HostProbes>>,
    pub(crate) part_findings: part_findings::PartFindings,
}

impl SharedHealth {
    /// Locks the states of the probes. The caller must release the lock promptly.
    pub(crate) fn lock_probes(&self) -> MutexGuard<'_, HostProbes> {
        lock(&self.probes)
    }

    /// Returns the current processor and memory usage, and the last results of the probes. This does not
    /// access any disk.
    pub(crate) fn usage(&self) -> HostUsage {
        let cpu_ticks =
            std::fs::read_to_string("/proc/stat").ok().and_then(|stat| Utilization::from_proc_stat(&stat));
        let memory = capacity::memory_usage();
        let states = self.lock_probes();
        let probe_values = states.last_measurements().map(|(name, value)| (name.to_owned(), value)).collect();
        let probes = states.level_reports(Self::now()).into_iter().flat_map(|level| level.probes).collect();
        drop(states);
        // Read this flag before the part reports. In the opposite order, the BMC's event log could be read in
        // between. The flag would then say that the log has been read, but the reports would lack its
        // findings.
        let awaits_event_log = self.part_findings.awaits_event_log();
        HostUsage {
            cpu_ticks,
            memory,
            probe_values,
            probes,
            parts: self.part_findings.lock().part_reports(Self::now()),
            awaits_event_log,
        }
    }

    /// Adds to `status` the parts that have lost redundancy, and those that are not being checked.
    pub(crate) fn add_parts_status(&self, status: &mut Status) {
        status.host_parts = summary::parts_status(&self.part_findings.lock().part_reports(Self::now()));
    }

    /// Returns a report for each probe level (a category such as liveness or capacity). Each check of the
    /// host's parts is listed like a probe.
    pub(crate) fn levels(&self) -> Vec<HealthLevelReport> {
        let mut levels = self.lock_probes().level_reports(Self::now());
        for (check_level, mut report) in self.part_findings.lock().probe_reports(Self::now()) {
            if levels.iter().flat_map(|level| &level.probes).any(|probe| probe.name == report.name) {
                report.name += " (built-in)";
            }
            for level in levels.iter_mut().filter(|level| level.level == check_level) {
                // An unknown verdict is not passed on to the level, because most hosts lack the hardware or
                // the tools for at least one check.
                if report.verdict == ProbeVerdict::Failed
                    || (report.verdict == ProbeVerdict::Degraded && level.verdict != ProbeVerdict::Failed)
                {
                    level.verdict = report.verdict;
                }
                level.probes.push(report.clone());
            }
        }
        levels
    }

    /// Returns the current time on the clock that timestamps samples and findings (`CLOCK_BOOTTIME`).
    pub(crate) fn now() -> Time {
        Time(boottime_ms())
    }
}

/// Runs the probes until `reloads` closes. Each configuration from `reloads` replaces the previous one.
///
/// The host's parts are checked only if `config_path` is given, because the program that checks them needs
/// the configuration file.
pub(crate) async fn run(
    mut cluster: Arc<Cluster>,
    config_path: Option<PathBuf>,
    me: HostId,
    health: SharedHealth,
    requests: mpsc::Sender<ApiRequest>,
    mut reloads: mpsc::Receiver<Arc<Cluster>>,
    engine_inputs: mpsc::Sender<EngineInput>,
    jobs: watch::Sender<JobStatuses>,
) {
    let mut guards: BTreeMap<ProbeId, HangGuard> = BTreeMap::new();
    let mut cluster_probe_delay = Duration::ZERO;
    let (cluster_sender, cluster_receiver) = watch::channel(cluster.clone());
    if let Some(config_path) = config_path {
        let host = host_name(&cluster, me);
        tokio::task::spawn_local(part_records::run(health.part_findings.clone(), host, requests.clone()));
        tokio::task::spawn_local(rounds::run(cluster_receiver, me, config_path, health.clone()));
    }
    let mut part_alarms = health.part_findings.alarms();
    let mut reported_placement = PlacementHealth::HEALTHY;

    // Each iteration runs the probes of one configuration.
    loop {
        guards.retain(|id, _| cluster.probe(*id).is_some());
        jobs.send_replace(JobStatuses::new());
        let host = host_name(&cluster, me);
        health.part_findings.configure(host.clone(), cluster.host_checks.drains_failing_host);
        let reconfigured = std::mem::take(&mut *health.lock_probes()).reconfigured(&cluster, me);
        *health.lock_probes() = reconfigured;

        let (sample_sender, mut samples) = mpsc::channel(MAX_QUEUED_SAMPLES);
        // Dropping this set aborts the tasks. A thread or program that one of them has started keeps running
        // until it ends or times out.
        let mut tasks = JoinSet::new();
        for probe in cluster.probes.iter().filter(|probe| probe.runs_on(me)) {
            // The hang guards outlive a reload, so that a probe that still hangs is not started a second
            // time.
            let guard = guards.entry(probe.id).or_default().clone();
            let mut context =
                ProbeContext::new(guard, host.clone(), health.part_findings.clone(), requests.clone());
            context.mount = probe.storage().and_then(|name| StorageMount::new(&cluster, name));
            let is_cluster_probe = matches!(&probe.kind, ProbeKind::ClusterProbe(_));
            let delay = if is_cluster_probe { cluster_probe_delay } else { Duration::ZERO };
            tasks.spawn_local(run_probe(
                probe.clone(),
                delay,
                context,
                health.clone(),
                sample_sender.clone(),
            ));
        }
        drop(sample_sender);

        // The first state of each storage is always reported, because the engine may still have a different
        // one from the previous configuration.
        let mut reported_storages: Vec<Option<StorageHealth>> = vec![None; cluster.storages.len()];
        let unhealthy_probes = health.lock_probes().unhealthy_probes();
        if engine_inputs.send(EngineInput::UnhealthyProbes(unhealthy_probes)).await.is_err() {
            return;
        }

        loop {
            let (id, sample) = tokio::select! {
                reloaded = reloads.recv() => {
                    let Some(reloaded) = reloaded else { return };
                    cluster = reloaded;
                    cluster_sender.send_replace(cluster.clone());
                    cluster_probe_delay = CLUSTER_PROBE_RELOAD_DELAY;
                    break;
                }
                Some(sample) = samples.recv() => sample,
                Ok(()) = part_alarms.changed() => {
                    let placement = PlacementHealth::from_alarms(&part_alarms.borrow());
                    if placement != reported_placement {
                        reported_placement = placement;
                        for input in placement.engine_inputs() {
                            if engine_inputs.send(input).await.is_err() {
                                return;
                            }
                        }
                    }
                    continue;
                }
            };
            let mut inputs = Vec::new();
            if health.lock_probes().add_sample(id, &sample, SharedHealth::now()) {
                inputs.push(EngineInput::UnhealthyProbes(health.lock_probes().unhealthy_probes()));
            }
            for job in sample.jobs() {
                jobs.send_modify(|jobs| drop(jobs.insert(job.name.clone(), job.clone())));
            }
            inputs.extend(update_storage_health(&mut reported_storages, &cluster, id, &sample));
            for input in inputs {
                if engine_inputs.send(input).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// How the alarms about this host's parts affect the placement of workloads.
#[derive(Clone, Copy, PartialEq, Eq)]
struct PlacementHealth {
    /// If the host is degraded, the cluster prefers other hosts.
    class: HealthClass,
    is_about_to_fail: bool,
}

impl PlacementHealth {
    /// The state that the engine assumes until it gets a report.
    const HEALTHY: Self = Self { class: HealthClass::Healthy, is_about_to_fail: false };

    fn from_alarms(alarms: &[PartAlarm]) -> Self {
        let is_degraded = alarms.iter().any(|alarm| alarm.affects_placement);
        Self {
            class: if is_degraded { HealthClass::Degraded } else { HealthClass::Healthy },
            is_about_to_fail: alarms.iter().any(|alarm| alarm.blocks_placement),
        }
    }

    fn engine_inputs(self) -> [EngineInput; 2] {
        // The second field of `Health` is unused. It remains so that old recordings can be replayed.
        [EngineInput::Health(self.class, 0), EngineInput::AboutToFail(self.is_about_to_fail)]
    }
}

/// Samples one probe repeatedly until `samples` closes, more often while the probe has no verdict.
async fn run_probe(
    probe: Probe,
    initial_delay: Duration,
    mut context: ProbeContext,
    health: SharedHealth,
    samples: mpsc::Sender<(ProbeId, ProbeSample)>,
) {
    let probe_interval = Duration::from_millis(probe.interval.0);
    sleep(initial_delay.min(probe_interval)).await;
    let mut fast_timer = interval(probe_interval.min(UNKNOWN_VERDICT_INTERVAL));
    fast_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut regular_timer = interval(probe_interval);
    regular_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // If the probe cannot measure at all, for example because a program is missing, quick retries do not
    // help.
    let mut is_unavailable = false;
    loop {
        let is_unknown =
            health.lock_probes().verdict(probe.id).is_none_or(|verdict| verdict == ProbeVerdict::Unknown);
        if is_unknown && !is_unavailable {
            fast_timer.tick().await;
            regular_timer.reset();
        } else {
            regular_timer.tick().await;
        }
        let sample = context.sample(&probe).await;
        is_unavailable = probe.is_unavailable(&sample);
        if samples.send((probe.id, sample)).await.is_err() {
            return;
        }
    }
}

/// If `sample` changes the health of a storage, stores the new state in `reported` and returns the input that
/// notifies the engine.
fn update_storage_health(
    reported: &mut [Option<StorageHealth>],
    cluster: &Cluster,
    probe_id: ProbeId,
    sample: &ProbeSample,
) -> Option<EngineInput> {
    let name = cluster.probe(probe_id)?.storage()?;
    let index = cluster.storages.iter().position(|storage| storage.name == name)?;
    let previous = reported.get_mut(index)?;
    let current = StorageHealth::from(sample);
    if previous.as_ref() == Some(&current) {
        return None;
    }
    *previous = Some(current.clone());
    // The conversion cannot fail, because a configuration has at most 256 storages.
    Some(EngineInput::StorageHealth(u32::try_from(index).unwrap_or(u32::MAX), current))
}

fn host_name(cluster: &Cluster, id: HostId) -> String {
    cluster.host(id).map_or("", |host| &host.name).to_owned()
}

/// Returns the health of an example host, whose gateway does not answer and whose disk is filling up.
#[cfg(test)]
pub(crate) fn example_health() -> SharedHealth {
    use palisade_core::health::CapacitySample;

    let text = "[cluster]\nname = \"edge-a\"\nkeys = [ { id = 1, file = \"/k\" } ]\n\
        [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
        [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n\
        [[probe]]\nname = \"gateway\"\nkind = \"gateway\"\naddress = \"10.0.0.1\"\n\
        [[probe]]\nname = \"page\"\nkind = \"http\"\nurl = \"http://127.0.0.1:8080/ready\"\n";
    let cluster = Cluster::parse(text, "example").unwrap();
    let health = SharedHealth::default();
    let probes = HostProbes::default().reconfigured(&cluster, HostId::new(0).unwrap());
    *health.lock_probes() = probes;
    for minute in 0..60u32 {
        let time = Time(u64::from(minute) * 60_000);
        let add_sample = |name: &str, sample: &ProbeSample| {
            health.lock_probes().add_sample(ProbeId::from_name(name), sample, time)
        };
        let load = if minute == 59 { 900 } else { 200 };
        add_sample(
            "capacity",
            &ProbeSample::Capacity(CapacitySample {
                load_permille: Some(load),
                disk_permille: [("/var".to_owned(), 800 + minute)].into(),
                ..CapacitySample::default()
            }),
        );
        add_sample("page", &ProbeSample::Http { status: 200, took_us: 3_000 });
        add_sample("gateway", &ProbeSample::Refused("10.0.0.1: no answer to ping".to_owned()));
    }
    health
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;
    use crate::testing::{TempDir, run_async as block_on};

    /// The engine may still have a state from the previous configuration, so the first sample must be
    /// reported even if nothing has changed.
    #[test]
    fn storage_health_is_reported_again_after_a_reload() {
        let dir = TempDir::new();
        let text = format!(
            "[cluster]\nname = \"t\"\nkeys = [ {{ id = 1, file = \"/k\" }} ]\n\
             [[host]]\nid = 0\nname = \"a\"\nmachine = \"00000001-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:1\"]\n\
             [[host]]\nid = 1\nname = \"b\"\nmachine = \"00000002-0000-0000-0000-000000000001\"\nlinks = [\"127.0.0.1:2\"]\n\
             [[storage]]\nname = \"s\"\npath = \"{}\"\n",
            dir.path().display()
        );
        let cluster = Arc::new(Cluster::parse(&text, "t").unwrap());
        block_on(async {
            let (reload_sender, reloads) = mpsc::channel(1);
            let (input_sender, mut inputs) = mpsc::channel(MAX_QUEUED_SAMPLES);
            let (requests, _) = mpsc::channel(1);
            let me = HostId::new(0).unwrap();
            let probing = run(
                cluster.clone(),
                None,
                me,
                SharedHealth::default(),
                requests,
                reloads,
                input_sender,
                watch::channel(JobStatuses::new()).0,
            );
            let test = async move {
                for _ in 0..3 {
                    while !matches!(
                        inputs.recv().await.unwrap(),
                        EngineInput::StorageHealth(0, StorageHealth::Healthy)
                    ) {}
                    reload_sender.send(cluster.clone()).await.unwrap();
                }
            };
            LocalSet::new().run_until(async { tokio::join!(probing, test) }).await;
        });
    }
}
