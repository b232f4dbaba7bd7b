//! Health probes: measures what the configuration names, passes the samples to the board that grades them, and reports to the engine what
//! is not healthy. This code decides nothing, and no other code waits for it.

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

use palisade_client::health::summary;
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
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::api::ApiRequest;
use crate::identity::boottime_ms;

pub(crate) use hang_guard::HangGuard;
pub(crate) use mount::{MountState, StorageMount};
pub(crate) use postgres::PSQL;
pub(crate) use sampler::ProbeContext;

/// Configurations that may wait for the probes: reloads come one by one.
pub(crate) const MAX_QUEUED_RELOADS: usize = 4;
/// Findings that may wait for the run loop: a few of each probe.
pub(crate) const MAX_QUEUED_FINDINGS: usize = 4 * SAMPLES_MAX;
/// Samples that may wait for their grade: every probe takes one sample at a time.
const SAMPLES_MAX: usize = 64;
/// A probe whose state is not known yet measures this often, even if it measures rarely afterwards.
const SOON: Duration = Duration::from_secs(1);
/// After a reload the other hosts take the new configuration within moments. Until then, the cluster is not what it will be.
const FOLLOW: Duration = Duration::from_secs(5);

/// The jobs of this host, as their probes last saw them.
pub(crate) type JobStatuses = BTreeMap<String, JobStatus>;

/// The states of all probes and parts of this host.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedHealth {
    board: Arc<Mutex<HostProbes>>,
    pub(crate) part_findings: part_findings::PartFindings,
}

impl SharedHealth {
    /// Locks the states. The caller must drop the guard at once.
    pub(crate) fn lock_probes(&self) -> MutexGuard<'_, HostProbes> {
        lock(&self.board)
    }

    /// Processor and memory now, and the last results of the probes. It waits for no disk.
    pub(crate) fn usage(&self) -> HostUsage {
        let processor =
            std::fs::read_to_string("/proc/stat").ok().and_then(|stat| Utilization::from_proc_stat(&stat));
        let (memory, board) = (capacity::memory_usage(), self.lock_probes());
        let values = board.last_measurements().map(|(name, value)| (name.to_owned(), value)).collect();
        let probes = board.level_reports(Self::now()).into_iter().flat_map(|level| level.probes).collect();
        drop(board);
        // Read before the parts, so that the end of the wait never comes without the findings of the log.
        let awaits_event_log = self.part_findings.awaits_event_log();
        HostUsage {
            cpu_ticks: processor,
            memory,
            probe_values: values,
            probes,
            parts: self.part_findings.lock().part_reports(Self::now()),
            awaits_event_log,
        }
    }

    /// Adds which parts have lost redundancy, and which are not being checked.
    pub(crate) fn add_parts_status(&self, status: &mut Status) {
        status.host_parts = summary::parts_status(&self.part_findings.lock().part_reports(Self::now()));
    }

    /// The four levels, in which each check of the host's parts stands beside the probes.
    pub(crate) fn levels(&self) -> Vec<HealthLevelReport> {
        let mut levels = self.lock_probes().level_reports(Self::now());
        for (of_check, mut report) in self.part_findings.lock().probe_reports(Self::now()) {
            if levels.iter().flat_map(|level| &level.probes).any(|probe| probe.name == report.name) {
                report.name += " (built-in)";
            }
            for level in levels.iter_mut().filter(|level| level.level == of_check) {
                // Most hosts lack the means for some check, which does not make the whole level unknown.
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

    /// The clock by which the states are timed.
    pub(crate) fn now() -> Time {
        Time(boottime_ms())
    }
}

/// Runs the probes until `reloads` closes. Each configuration from `reloads` replaces the previous one. The host's parts are checked if the
/// file of the configuration is given.
pub(crate) async fn run(
    mut cluster: Arc<Cluster>,
    config: Option<PathBuf>,
    me: HostId,
    health: SharedHealth,
    requests: mpsc::Sender<ApiRequest>,
    mut reloads: mpsc::Receiver<Arc<Cluster>>,
    findings: mpsc::Sender<EngineInput>,
    jobs: tokio::sync::watch::Sender<JobStatuses>,
) {
    let mut guards: BTreeMap<ProbeId, HangGuard> = BTreeMap::new();
    let mut follow = Duration::ZERO;
    let (configured, clusters) = tokio::sync::watch::channel(cluster.clone());
    if let Some(config) = config {
        let host = cluster.host(me).map_or("", |host| &host.name).to_owned();
        tokio::task::spawn_local(part_records::run(health.part_findings.clone(), host, requests.clone()));
        tokio::task::spawn_local(rounds::run(clusters, me, config, health.clone()));
    }
    let mut alarms = health.part_findings.alarms();
    // What the engine knows of this host's class, and of a sign that it is about to fail.
    let mut told = (HealthClass::Healthy, false);
    loop {
        guards.retain(|id, _| cluster.probe(*id).is_some());
        jobs.send_replace(JobStatuses::new());
        let host = cluster.host(me).map_or("", |host| &host.name).to_owned();
        health.part_findings.configure(host.clone(), cluster.host_checks.drains_failing_host);
        let arranged = std::mem::take(&mut *health.lock_probes()).reconfigured(&cluster, me);
        *health.lock_probes() = arranged;
        let (samples, mut sampled) = mpsc::channel(SAMPLES_MAX);
        // The tasks end when this is dropped. A measurement that is under way goes on to its end or its time-out.
        let mut tasks = JoinSet::new();
        for probe in cluster.probes.iter().filter(|probe| probe.runs_on(me)) {
            // A measurement that hangs keeps its guard, also over a reload. So the same probe does not hang twice.
            let guard = guards.entry(probe.id).or_default().clone();
            let mut context =
                ProbeContext::new(guard, host.clone(), health.part_findings.clone(), requests.clone());
            context.mount = probe.storage().and_then(|name| StorageMount::new(&cluster, name));
            let is_of_cluster = matches!(&probe.kind, ProbeKind::ClusterProbe(_));
            let wait = if is_of_cluster { follow } else { Duration::ZERO };
            tasks.spawn_local(watch(probe.clone(), wait, context, health.clone(), samples.clone()));
        }
        drop(samples);
        // The first state of each storage is always reported, because the engine may know another one from the previous configuration.
        let mut storages: Vec<Option<StorageHealth>> = vec![None; cluster.storages.len()];
        let unhealthy_probes = health.lock_probes().unhealthy_probes();
        if findings.send(EngineInput::UnhealthyProbes(unhealthy_probes)).await.is_err() {
            return;
        }
        loop {
            let (id, sample) = tokio::select! {
                reloaded = reloads.recv() => match reloaded {
                    Some(reloaded) => {
                        cluster = reloaded;
                        configured.send_replace(cluster.clone());
                        follow = FOLLOW;
                        break;
                    }
                    None => return,
                },
                Some(sample) = sampled.recv() => sample,
                Ok(()) = alarms.changed() => {
                    // Placement prefers other hosts. The probes report what is not healthy by themselves.
                    let is_degraded = alarms.borrow().iter().any(|alarm| alarm.affects_placement);
                    let class = if is_degraded { HealthClass::Degraded } else { HealthClass::Healthy };
                    let repels = alarms.borrow().iter().any(|alarm| alarm.blocks_placement);
                    if std::mem::replace(&mut told, (class, repels)) != (class, repels) {
                        for news in [EngineInput::Health(class, 0), EngineInput::AboutToFail(repels)] {
                            if findings.send(news).await.is_err() {
                                return;
                            }
                        }
                    }
                    continue;
                }
            };
            let mut news = Vec::new();
            if health.lock_probes().add_sample(id, &sample, SharedHealth::now()) {
                news.push(EngineInput::UnhealthyProbes(health.lock_probes().unhealthy_probes()));
            }
            for job in sample.jobs() {
                jobs.send_modify(|jobs| drop(jobs.insert(job.name.clone(), job.clone())));
            }
            if let Some(at) = storage_of(&cluster, id)
                && let Some(slot) = storages.get_mut(at)
                && let now = StorageHealth::from(&sample)
                && *slot != Some(now.clone())
            {
                *slot = Some(now.clone());
                // A configuration has at most 256 storages.
                news.push(EngineInput::StorageHealth(u32::try_from(at).unwrap_or(u32::MAX), now));
            }
            for news in news {
                if findings.send(news).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// Repeats the measurement of one probe. It comes sooner while the state of the probe is not known.
async fn watch(
    probe: Probe,
    wait: Duration,
    mut context: ProbeContext,
    health: SharedHealth,
    samples: mpsc::Sender<(ProbeId, ProbeSample)>,
) {
    let every = Duration::from_millis(probe.interval.0);
    sleep(wait.min(every)).await;
    let mut soon = interval(every.min(SOON));
    soon.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut later = interval(every);
    later.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut no_means = false;
    loop {
        let unknown =
            health.lock_probes().verdict(probe.id).is_none_or(|verdict| verdict == ProbeVerdict::Unknown);
        if unknown && !no_means {
            soon.tick().await;
            later.reset();
        } else {
            later.tick().await;
        }
        let sample = context.sample(&probe).await;
        no_means = probe.is_unavailable(&sample);
        if samples.send((probe.id, sample)).await.is_err() {
            return;
        }
    }
}

/// The position in the configuration of the storage that the probe checks.
fn storage_of(cluster: &Cluster, id: ProbeId) -> Option<usize> {
    let name = cluster.probe(id)?.storage()?;
    cluster.storages.iter().position(|storage| storage.name == name)
}

/// A host whose gateway does not answer and whose disk fills up.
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
    let arranged = HostProbes::default().reconfigured(&cluster, HostId::new(0).unwrap());
    *health.lock_probes() = arranged;
    for minute in 0..60u32 {
        let at = Time(u64::from(minute) * 60_000);
        let take = |name: &str, sample: &ProbeSample| {
            health.lock_probes().add_sample(ProbeId::from_name(name), sample, at)
        };
        let busy = if minute == 59 { 900 } else { 200 };
        take(
            "capacity",
            &ProbeSample::Capacity(CapacitySample {
                load_permille: Some(busy),
                disk_permille: [("/var".to_owned(), 800 + minute)].into(),
                ..CapacitySample::default()
            }),
        );
        take("page", &ProbeSample::Http { status: 200, took_us: 3_000 });
        take("gateway", &ProbeSample::Refused("10.0.0.1: no answer to ping".to_owned()));
    }
    health
}

#[cfg(test)]
mod tests {
    use tokio::task::LocalSet;

    use super::*;
    use crate::testing::{TempDir, run_async as block_on};

    /// The engine may hold another state, of the configuration before: what is seen first is told, whatever it is.
    #[test]
    fn a_storage_is_told_of_anew_after_a_reload() {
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
            let (reload, reloads) = mpsc::channel(1);
            let (findings, mut found) = mpsc::channel(SAMPLES_MAX);
            let (requests, _) = mpsc::channel(1);
            let me = HostId::new(0).unwrap();
            let probing = run(
                cluster.clone(),
                None,
                me,
                SharedHealth::default(),
                requests,
                reloads,
                findings,
                tokio::sync::watch::channel(JobStatuses::new()).0,
            );
            let test = async move {
                for _ in 0..3 {
                    while !matches!(
                        found.recv().await.unwrap(),
                        EngineInput::StorageHealth(0, StorageHealth::Healthy)
                    ) {}
                    reload.send(cluster.clone()).await.unwrap();
                }
            };
            LocalSet::new().run_until(async { tokio::join!(probing, test) }).await;
        });
    }
}
