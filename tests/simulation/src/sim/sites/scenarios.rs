//! Scripted failures in a cluster with two sites, each with a time limit for the recovery.
//!
//! The seed chooses the scenario, the number of hosts at each site, the preferred site and the latency. The
//! link between the sites and the path to the broker lose 1 % of all packets.

use palisade_proto::WorkloadId;

use super::SimSites;
use crate::sim::machine::RunPhase;
use crate::sim::world::SimWorld;
use crate::sim::{BmcMode, ClusterSetup, Fault, HOST_NAMES, Micros, NetworkConditions, Rng, SimReport, ms};

/// How often a scenario checks the condition that it is waiting for.
const POLL_INTERVAL: Micros = ms(50);

/// The number of hosts at each site.
const SITE_SIZES: [[usize; 2]; 7] = [[1, 1], [2, 1], [1, 2], [2, 2], [3, 2], [2, 3], [3, 3]];

/// The measured time, or a description of the failure.
type Outcome = Result<Micros, String>;

struct Scenario {
    /// What happens, and what is measured.
    name: &'static str,
    /// The minimum number of hosts at each site.
    min_hosts_per_site: usize,
    /// Whether BMCs are reachable only from their own site. With `None`, the seed decides.
    has_site_local_bmcs: Option<bool>,
    script: fn(&mut ScenarioWorld) -> Outcome,
}

const SCENARIOS: [Scenario; 9] = [
    Scenario {
        name: "a site dies with its BMCs: all runs again",
        min_hosts_per_site: 1,
        has_site_local_bmcs: None,
        script: site_dies,
    },
    Scenario {
        name: "the same, a host of the other site in maintenance",
        min_hosts_per_site: 2,
        has_site_local_bmcs: None,
        script: site_dies_during_maintenance,
    },
    Scenario {
        name: "the link breaks: all runs again",
        min_hosts_per_site: 1,
        has_site_local_bmcs: None,
        script: link_breaks,
    },
    Scenario {
        name: "the link returns: all are members",
        min_hosts_per_site: 1,
        has_site_local_bmcs: None,
        script: link_returns,
    },
    Scenario {
        name: "a cut shorter than `grace`: all are members",
        min_hosts_per_site: 1,
        has_site_local_bmcs: Some(false),
        script: brief_link_outage,
    },
    Scenario {
        name: "one host dies, BMCs only from their site",
        min_hosts_per_site: 2,
        has_site_local_bmcs: Some(true),
        script: host_dies,
    },
    Scenario {
        name: "a host hangs after a site was fenced",
        min_hosts_per_site: 2,
        has_site_local_bmcs: Some(false),
        script: host_hangs_after_site_fence,
    },
    Scenario {
        name: "`site away`: all has moved, once",
        min_hosts_per_site: 2,
        has_site_local_bmcs: None,
        script: site_is_drained,
    },
    Scenario {
        name: "the link breaks, and the loser confirms",
        min_hosts_per_site: 1,
        has_site_local_bmcs: None,
        script: losing_site_confirms_wrongly,
    },
];

/// The result of one scenario.
pub struct ScenarioResult {
    /// What happened, and what was measured.
    pub name: &'static str,
    /// The round-trip time between the sites, and to the witness.
    pub round_trip_ms: u64,
    /// The measured time, or `None` if the scenario failed.
    pub duration: Option<Micros>,
    /// The report of the whole history.
    pub report: SimReport,
}

/// Runs the scenario that `seed` selects.
#[must_use]
pub fn run(seed: u64, tracing: bool) -> ScenarioResult {
    let mut rng = Rng::new(seed);
    let scenario = &SCENARIOS[(seed % SCENARIOS.len() as u64) as usize];
    let site_sizes: Vec<[usize; 2]> = SITE_SIZES
        .into_iter()
        .filter(|sizes| sizes.iter().all(|n| *n >= scenario.min_hosts_per_site))
        .collect();
    let ([north, south], round_trip) = (rng.pick(&site_sizes), rng.pick(&[40, 200]));
    let (hosts, preferred) = (north + south, rng.index(2));
    let sites = SimSites {
        south_hosts: (1 << hosts) - (1 << north),
        preferred_site: Some(preferred),
        has_site_local_bmcs: scenario.has_site_local_bmcs.unwrap_or(rng.chance(500)),
        has_pinned_workload: false,
        has_async_replication: false,
    };
    let mut setup = ClusterSetup {
        watchdog_timeout_s: Some(10),
        workload_count: hosts,
        sites: Some(sites),
        ..ClusterSetup::with_defaults(hosts, true, false)
    };
    if round_trip == 200 {
        let wan = palisade_config::Timing::for_profile(palisade_config::TimingProfile::Wan);
        (setup.heartbeat_ms, setup.lease_ms, setup.suspect_ms) =
            (wan.heartbeat_interval.0, wan.lease.0, wan.suspect_after.0);
    }
    let boots: Vec<Micros> = (0..hosts).map(|_| rng.below(ms(300))).collect();
    let conditions = NetworkConditions::long_distance(round_trip, 10);
    let timeline =
        vec![(0, Fault::SiteNetworkChanges(conditions)), (0, Fault::BrokerNetworkChanges(conditions))];
    let mut world = SimWorld::new(setup, &boots, timeline, rng.fork(1), tracing);
    world.has_time_limits = true;
    let mut cluster = ScenarioWorld { world, sites, hosts, preferred, rng };
    let outcome = cluster.form_cluster().and_then(|()| (scenario.script)(&mut cluster));
    if let Err(problem) = &outcome {
        cluster
            .world
            .fail(format!("Story: {north}+{south} hosts, {round_trip} ms, {}: {problem}", scenario.name));
    }
    let elapsed = outcome.ok().filter(|_| cluster.world.report.failure.is_none());
    ScenarioResult {
        name: scenario.name,
        round_trip_ms: round_trip,
        duration: elapsed,
        report: cluster.world.run(0),
    }
}

fn site_dies(cluster: &mut ScenarioWorld) -> Outcome {
    let site = cluster.rng.index(2);
    let (other_site_workloads, elapsed) = (cluster.workloads_at(1 - site), cluster.lose_site(site)?);
    cluster.require_uninterrupted(&other_site_workloads)?;
    cluster.inject_at_site(site, |host| Fault::BmcModeChanges { host, mode: BmcMode::Healthy(ms(10)) });
    cluster.inject_at_site(site, |host| Fault::PowerLoss { host, back_after: Some(ms(500)) });
    cluster.wait("the site has not returned", 20_000, ScenarioWorld::is_healthy)?;
    cluster.advance_by(ms(3000));
    require(cluster.workloads_at(site).is_empty(), "a workload went home by itself")?;
    Ok(elapsed)
}

fn site_dies_during_maintenance(cluster: &mut ScenarioWorld) -> Outcome {
    let site = cluster.rng.index(2);
    let host = cluster.pick_host_at(1 - site);
    cluster.world.apply_fault(Fault::OperatorSetsMaintenance { issued_on: host, host, begins: true });
    cluster.advance_by(ms(10_000));
    cluster.lose_site(site)
}

fn link_breaks(cluster: &mut ScenarioWorld) -> Outcome {
    let (preferred, boots) = (cluster.preferred, cluster.boot_counts());
    let preferred_site_workloads = cluster.workloads_at(preferred);
    cluster.cut_link(true);
    let elapsed =
        cluster.wait("not all run at the preferred site", 8000, |cluster| cluster.all_run_at(preferred))?;
    cluster.advance_by(ms(12_000));
    cluster.require_uninterrupted(&preferred_site_workloads)?;
    require(
        cluster.boot_counts() == boots && cluster.world.report.power_cuts == 0,
        "a host was reset or powered off",
    )?;
    Ok(elapsed)
}

fn link_returns(cluster: &mut ScenarioWorld) -> Outcome {
    let preferred_site_workloads = cluster.workloads_at(cluster.preferred);
    cluster.cut_link(true);
    let length = ms(cluster.rng.log_range(3000, 30_000));
    cluster.advance_by(length);
    cluster.cut_link(false);
    // A host that lost its quorum during the outage may still be about to leave the cluster, so wait before
    // checking.
    cluster.advance_by(ms(3000));
    let elapsed = cluster.wait("not all are members", 12_000, ScenarioWorld::is_healthy)?;
    cluster.require_uninterrupted(&preferred_site_workloads)?;
    Ok(elapsed + ms(3000))
}

fn brief_link_outage(cluster: &mut ScenarioWorld) -> Outcome {
    cluster.cut_link(true);
    let length = ms(cluster.rng.range(500, cluster.world.setup.grace_ms - 1));
    cluster.advance_by(length);
    cluster.cut_link(false);
    let elapsed = cluster.wait("not all are members", 15_000, ScenarioWorld::is_healthy)?;
    cluster.advance_by(ms(10_000));
    require(cluster.world.report.power_cuts == 0, "a host was powered off")?;
    Ok(elapsed)
}

fn host_dies(cluster: &mut ScenarioWorld) -> Outcome {
    let host = cluster.rng.index(cluster.hosts);
    cluster.world.apply_fault(Fault::PowerLoss { host, back_after: None });
    let elapsed = cluster.wait(
        "its workload does not run",
        2500 + cluster.world.setup.suspect_ms,
        ScenarioWorld::all_run,
    )?;
    cluster.advance_by(ms(5000));
    require(!cluster.world.machines[host].has_power, "a host that was already off was powered on")?;
    Ok(elapsed)
}

fn host_hangs_after_site_fence(cluster: &mut ScenarioWorld) -> Outcome {
    let site = cluster.rng.index(2);
    cluster.inject_at_site(site, |host| Fault::Freeze { host, duration: ms(600_000) });
    cluster.wait("the site was not fenced", 9500, |cluster| cluster.all_run_at(1 - site))?;
    cluster.wait("the site has not returned", 45_000, ScenarioWorld::is_healthy)?;
    cluster.advance_by(ms(3000));
    let (host, cuts) = (cluster.rng.index(cluster.hosts), cluster.world.report.power_cuts);
    cluster.world.apply_fault(Fault::Freeze { host, duration: ms(600_000) });
    cluster.wait("the host was not powered off", 5000, |cluster| cluster.world.report.power_cuts > cuts)
}

fn site_is_drained(cluster: &mut ScenarioWorld) -> Outcome {
    let (site, issued_on) = (cluster.rng.index(2), cluster.rng.index(cluster.hosts));
    cluster.world.apply_fault(Fault::OperatorOrdersSite { issued_on, site, is_away: true });
    let elapsed = cluster.wait("not all have moved", 10_000, |cluster| cluster.all_run_at(1 - site))?;
    require(cluster.world.start_counts.values().all(|starts| *starts == 1), "a workload moved twice")?;
    // After a link failure, the site that has the workloads must keep running, even if it is not the
    // preferred site.
    cluster.world.start_counts.clear();
    cluster.cut_link(true);
    cluster.advance_by(ms(10_000));
    cluster.require_uninterrupted(&cluster.workloads().collect::<Vec<_>>())?;
    Ok(elapsed)
}

fn losing_site_confirms_wrongly(cluster: &mut ScenarioWorld) -> Outcome {
    let preferred = cluster.preferred;
    cluster.cut_link(true);
    let elapsed =
        cluster.wait("not all run at the preferred site", 8000, |cluster| cluster.all_run_at(preferred))?;
    for _ in 0..8 {
        for victim in cluster.sites.hosts_at(preferred, cluster.hosts) {
            cluster.inject_at_site(1 - preferred, |issued_on| Fault::OperatorConfirmsWrongly {
                issued_on,
                victim,
            });
        }
        let pause = ms(cluster.rng.log_range(500, 25_000));
        cluster.advance_by(pause);
    }
    require(cluster.all_run_at(preferred), "a workload left the preferred site")?;
    Ok(elapsed)
}

fn require(holds: bool, failure_message: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(failure_message.to_owned()) }
}

/// The simulated cluster that a scenario acts on.
struct ScenarioWorld {
    world: SimWorld,
    sites: SimSites,
    hosts: usize,
    preferred: usize,
    rng: Rng,
}

impl ScenarioWorld {
    /// Waits until the cluster has formed. A random extra wait varies the phase of the heartbeats.
    fn form_cluster(&mut self) -> Result<(), String> {
        self.wait("the cluster has not formed", 40_000, Self::is_healthy)?;
        let extra_wait = ms(6000) + self.rng.below(ms(1000));
        self.advance_by(extra_wait);
        self.world.start_counts.clear();
        Ok(())
    }

    fn advance_by(&mut self, length: Micros) {
        let until = self.world.now + length;
        self.world.advance(until);
        self.world.now = until;
    }

    /// Runs until `done` holds, and returns the elapsed time. Fails with `failure_message` after
    /// `timeout_ms`.
    fn wait(&mut self, failure_message: &str, timeout_ms: u64, done: impl Fn(&Self) -> bool) -> Outcome {
        let started_at = self.world.now;
        while !done(self) {
            require(
                self.world.now - started_at < ms(timeout_ms),
                &format!("after {timeout_ms} ms, {failure_message}"),
            )?;
            self.advance_by(POLL_INTERVAL);
        }
        Ok(self.world.now - started_at)
    }

    fn inject_at_site(&mut self, site: usize, fault: impl Fn(usize) -> Fault) {
        self.sites.hosts_at(site, self.hosts).for_each(|host| self.world.apply_fault(fault(host)));
    }

    fn pick_host_at(&mut self, site: usize) -> usize {
        let site_hosts: Vec<usize> = self.sites.hosts_at(site, self.hosts).collect();
        self.rng.pick(&site_hosts)
    }

    fn cut_link(&mut self, cut: bool) {
        self.world.trace(|| format!("--- the link is {}", if cut { "cut" } else { "back" }));
        for (one, other) in self.sites.cross_site_pairs(self.hosts) {
            self.world.apply_fault(Fault::OneWayCut { from: one, to: other, is_cut: cut });
            self.world.apply_fault(Fault::OneWayCut { from: other, to: one, is_cut: cut });
        }
    }

    fn lose_site(&mut self, site: usize) -> Outcome {
        self.inject_at_site(site, |host| Fault::BmcModeChanges { host, mode: BmcMode::Dead });
        self.inject_at_site(site, |host| Fault::PowerLoss { host, back_after: None });
        self.wait("not all run at the other site", 40_000, |cluster| cluster.all_run_at(1 - site))
    }

    fn workloads(&self) -> impl Iterator<Item = WorkloadId> {
        self.world.cluster.workloads.iter().map(|workload| workload.id)
    }

    fn runs_on(&self, id: WorkloadId) -> Option<usize> {
        let runs = |host: &usize| {
            let machine = &self.world.machines[*host];
            !machine.is_frozen
                && machine.workload_runs.get(&id).is_some_and(|run| run.phase == RunPhase::Running)
        };
        (0..self.hosts).find(runs)
    }

    fn workloads_at(&self, site: usize) -> Vec<WorkloadId> {
        self.workloads()
            .filter(|id| self.runs_on(*id).is_some_and(|host| self.sites.site_of(host) == site))
            .collect()
    }

    fn all_run(&self) -> bool {
        self.workloads().all(|id| self.runs_on(id).is_some())
    }

    fn all_run_at(&self, site: usize) -> bool {
        self.workloads_at(site).len() == self.hosts
    }

    fn is_healthy(&self) -> bool {
        self.world.liveness_problem().is_none()
    }

    fn boot_counts(&self) -> Vec<u64> {
        self.world.machines.iter().map(|machine| if machine.is_up { machine.boot_count } else { 0 }).collect()
    }

    fn require_uninterrupted(&self, workloads: &[WorkloadId]) -> Result<(), String> {
        for id in workloads {
            let host = self.runs_on(*id).ok_or_else(|| format!("w{id} runs nowhere"))?;
            require(
                !self.world.start_counts.contains_key(id),
                &format!("w{id} was started again, on {}", HOST_NAMES[host]),
            )?;
        }
        Ok(())
    }
}
