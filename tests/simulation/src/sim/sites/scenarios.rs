//! Known events in a cluster with two sites, and how soon it must be over them. The seed chooses the story, the number of hosts at each site,
//! the preferred site and the distance. The link and the way to the broker lose 1 % of the packets.

use palisade_proto::WorkloadId;

use super::SimSites;
use crate::sim::machine::RunPhase;
use crate::sim::world::SimWorld;
use crate::sim::{BmcMode, ClusterSetup, Fault, HOST_NAMES, Micros, NetworkConditions, Rng, SimReport, ms};

/// How often a story looks whether what it waits for has happened.
const LOOK_EVERY: Micros = ms(50);

/// The number of hosts at each site.
const SHAPES: [[usize; 2]; 7] = [[1, 1], [2, 1], [1, 2], [2, 2], [3, 2], [2, 3], [3, 3]];

/// What a story measures.
type Outcome = Result<Micros, String>;

struct Story {
    /// What happens, and what is measured.
    name: &'static str,
    /// The fewest hosts at each site.
    least: usize,
    /// Whether BMCs are reached only from their own site; `None`: either.
    switch_own_power: Option<bool>,
    happen: fn(&mut Stage) -> Outcome,
}

const STORIES: [Story; 9] = [
    Story {
        name: "a site dies with its BMCs: all runs again",
        least: 1,
        switch_own_power: None,
        happen: site_dies,
    },
    Story {
        name: "the same, a host of the other site in maintenance",
        least: 2,
        switch_own_power: None,
        happen: site_dies_beside_maintenance,
    },
    Story { name: "the link breaks: all runs again", least: 1, switch_own_power: None, happen: link_breaks },
    Story {
        name: "the link returns: all are members",
        least: 1,
        switch_own_power: None,
        happen: link_returns,
    },
    Story {
        name: "a cut shorter than `grace`: all are members",
        least: 1,
        switch_own_power: Some(false),
        happen: short_cut,
    },
    Story {
        name: "one host dies, BMCs only from their site",
        least: 2,
        switch_own_power: Some(true),
        happen: host_dies,
    },
    Story {
        name: "a host hangs after a site was fenced",
        least: 2,
        switch_own_power: Some(false),
        happen: budget_is_left,
    },
    Story { name: "`site away`: all has moved, once", least: 2, switch_own_power: None, happen: site_away },
    Story {
        name: "the link breaks, and the loser confirms",
        least: 1,
        switch_own_power: None,
        happen: loser_confirms,
    },
];

/// One story as it went.
pub struct Told {
    /// What happened, and what was measured.
    pub name: &'static str,
    /// In ms: the round trip between the sites, and to the witness.
    pub round_trip_ms: u64,
    /// The time that was measured, unless the story failed.
    pub duration: Option<Micros>,
    /// The whole history.
    pub report: SimReport,
}

/// The story of this seed.
#[must_use]
pub fn run(seed: u64, tracing: bool) -> Told {
    let mut rng = Rng::new(seed);
    let story = &STORIES[(seed % STORIES.len() as u64) as usize];
    let shapes: Vec<[usize; 2]> =
        SHAPES.into_iter().filter(|shape| shape.iter().all(|n| *n >= story.least)).collect();
    let ([north, south], round_trip) = (rng.pick(&shapes), rng.pick(&[40, 200]));
    let (hosts, preferred) = (north + south, rng.index(2));
    let sites = SimSites {
        south_hosts: (1 << hosts) - (1 << north),
        preferred_site: Some(preferred),
        has_site_local_bmcs: story.switch_own_power.unwrap_or(rng.chance(500)),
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
    let far = NetworkConditions::long_distance(round_trip, 10);
    let line = vec![(0, Fault::SiteNetworkChanges(far)), (0, Fault::BrokerNetworkChanges(far))];
    let mut world = SimWorld::new(setup, &boots, line, rng.fork(1), tracing);
    world.has_time_limits = true;
    let mut stage = Stage { world, sites, hosts, preferred, rng };
    let outcome = stage.begin().and_then(|()| (story.happen)(&mut stage));
    if let Err(what) = &outcome {
        stage.world.fail(format!("Story: {north}+{south} hosts, {round_trip} ms, {}: {what}", story.name));
    }
    let took = outcome.ok().filter(|_| stage.world.report.failure.is_none());
    Told { name: story.name, round_trip_ms: round_trip, duration: took, report: stage.world.run(0) }
}

fn site_dies(stage: &mut Stage) -> Outcome {
    let site = stage.rng.index(2);
    let (others, took) = (stage.workloads_at(1 - site), stage.lose_site(site)?);
    stage.were_not_interrupted(&others)?;
    stage.each_at(site, |host| Fault::BmcModeChanges { host, mode: BmcMode::Healthy(ms(10)) });
    stage.each_at(site, |host| Fault::PowerLoss { host, back_after: Some(ms(500)) });
    stage.wait("the site has not returned", 20_000, Stage::is_whole)?;
    stage.pass(ms(3000));
    require(stage.workloads_at(site).is_empty(), "a workload went home by itself")?;
    Ok(took)
}

fn site_dies_beside_maintenance(stage: &mut Stage) -> Outcome {
    let site = stage.rng.index(2);
    let host = stage.any_at(1 - site);
    stage.world.apply_fault(Fault::OperatorSetsMaintenance { issued_on: host, host, begins: true });
    stage.pass(ms(10_000));
    stage.lose_site(site)
}

fn link_breaks(stage: &mut Stage) -> Outcome {
    let (preferred, boots) = (stage.preferred, stage.boots());
    let own = stage.workloads_at(preferred);
    stage.cut_link(true);
    let took = stage.wait("not all run at the preferred site", 8000, |stage| stage.all_run_at(preferred))?;
    stage.pass(ms(12_000));
    stage.were_not_interrupted(&own)?;
    require(stage.boots() == boots && stage.world.report.power_cuts == 0, "a host was reset or powered off")?;
    Ok(took)
}

fn link_returns(stage: &mut Stage) -> Outcome {
    let own = stage.workloads_at(stage.preferred);
    stage.cut_link(true);
    let length = ms(stage.rng.log_range(3000, 30_000));
    stage.pass(length);
    stage.cut_link(false);
    // A host may still be about to leave.
    stage.pass(ms(3000));
    let took = stage.wait("not all are members", 12_000, Stage::is_whole)?;
    stage.were_not_interrupted(&own)?;
    Ok(took + ms(3000))
}

fn short_cut(stage: &mut Stage) -> Outcome {
    stage.cut_link(true);
    let length = ms(stage.rng.range(500, stage.world.setup.grace_ms - 1));
    stage.pass(length);
    stage.cut_link(false);
    let took = stage.wait("not all are members", 15_000, Stage::is_whole)?;
    stage.pass(ms(10_000));
    require(stage.world.report.power_cuts == 0, "a host was powered off")?;
    Ok(took)
}

fn host_dies(stage: &mut Stage) -> Outcome {
    let host = stage.rng.index(stage.hosts);
    stage.world.apply_fault(Fault::PowerLoss { host, back_after: None });
    let took =
        stage.wait("its workload does not run", 2500 + stage.world.setup.suspect_ms, Stage::all_run)?;
    stage.pass(ms(5000));
    require(!stage.world.machines[host].has_power, "a host that was already off was powered on")?;
    Ok(took)
}

fn budget_is_left(stage: &mut Stage) -> Outcome {
    let site = stage.rng.index(2);
    stage.each_at(site, |host| Fault::Freeze { host, duration: ms(600_000) });
    stage.wait("the site was not fenced", 9500, |stage| stage.all_run_at(1 - site))?;
    stage.wait("the site has not returned", 45_000, Stage::is_whole)?;
    stage.pass(ms(3000));
    let (host, cuts) = (stage.rng.index(stage.hosts), stage.world.report.power_cuts);
    stage.world.apply_fault(Fault::Freeze { host, duration: ms(600_000) });
    stage.wait("the host was not powered off", 5000, |stage| stage.world.report.power_cuts > cuts)
}

fn site_away(stage: &mut Stage) -> Outcome {
    let (site, on) = (stage.rng.index(2), stage.rng.index(stage.hosts));
    stage.world.apply_fault(Fault::OperatorOrdersSite { issued_on: on, site, is_away: true });
    let took = stage.wait("not all have moved", 10_000, |stage| stage.all_run_at(1 - site))?;
    require(stage.world.start_counts.values().all(|starts| *starts == 1), "a workload moved twice")?;
    // The site that has the workloads goes on, whichever is preferred.
    stage.world.start_counts.clear();
    stage.cut_link(true);
    stage.pass(ms(10_000));
    stage.were_not_interrupted(&stage.workloads().collect::<Vec<_>>())?;
    Ok(took)
}

fn loser_confirms(stage: &mut Stage) -> Outcome {
    let preferred = stage.preferred;
    stage.cut_link(true);
    let took = stage.wait("not all run at the preferred site", 8000, |stage| stage.all_run_at(preferred))?;
    for _ in 0..8 {
        for victim in stage.sites.hosts_at(preferred, stage.hosts) {
            stage.each_at(1 - preferred, |on| Fault::OperatorConfirmsWrongly { issued_on: on, victim });
        }
        let pause = ms(stage.rng.log_range(500, 25_000));
        stage.pass(pause);
    }
    require(stage.all_run_at(preferred), "a workload left the preferred site")?;
    Ok(took)
}

fn require(holds: bool, otherwise: &str) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.to_owned()) }
}

/// A world in which a story acts.
struct Stage {
    world: SimWorld,
    sites: SimSites,
    hosts: usize,
    preferred: usize,
    rng: Rng,
}

impl Stage {
    /// The cluster forms, and is at any point of its heartbeats.
    fn begin(&mut self) -> Result<(), String> {
        self.wait("the cluster has not formed", 40_000, Self::is_whole)?;
        let quiet = ms(6000) + self.rng.below(ms(1000));
        self.pass(quiet);
        self.world.start_counts.clear();
        Ok(())
    }

    fn pass(&mut self, length: Micros) {
        let until = self.world.now + length;
        self.world.advance(until);
        self.world.now = until;
    }

    /// How long it took until `done`.
    fn wait(&mut self, otherwise: &str, most_ms: u64, done: impl Fn(&Self) -> bool) -> Outcome {
        let since = self.world.now;
        while !done(self) {
            require(self.world.now - since < ms(most_ms), &format!("after {most_ms} ms, {otherwise}"))?;
            self.pass(LOOK_EVERY);
        }
        Ok(self.world.now - since)
    }

    fn each_at(&mut self, site: usize, fault: impl Fn(usize) -> Fault) {
        self.sites.hosts_at(site, self.hosts).for_each(|host| self.world.apply_fault(fault(host)));
    }

    fn any_at(&mut self, site: usize) -> usize {
        let there: Vec<usize> = self.sites.hosts_at(site, self.hosts).collect();
        self.rng.pick(&there)
    }

    fn cut_link(&mut self, cut: bool) {
        self.world.trace(|| format!("--- the link is {}", if cut { "cut" } else { "back" }));
        for (one, other) in self.sites.cross_site_pairs(self.hosts) {
            self.world.apply_fault(Fault::OneWayCut { from: one, to: other, is_cut: cut });
            self.world.apply_fault(Fault::OneWayCut { from: other, to: one, is_cut: cut });
        }
    }

    fn lose_site(&mut self, site: usize) -> Outcome {
        self.each_at(site, |host| Fault::BmcModeChanges { host, mode: BmcMode::Dead });
        self.each_at(site, |host| Fault::PowerLoss { host, back_after: None });
        self.wait("not all run at the other site", 40_000, |stage| stage.all_run_at(1 - site))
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

    fn is_whole(&self) -> bool {
        self.world.liveness_problem().is_none()
    }

    fn boots(&self) -> Vec<u64> {
        self.world.machines.iter().map(|machine| if machine.is_up { machine.boot_count } else { 0 }).collect()
    }

    fn were_not_interrupted(&self, workloads: &[WorkloadId]) -> Result<(), String> {
        for id in workloads {
            let on = self.runs_on(*id).ok_or_else(|| format!("w{id} runs nowhere"))?;
            require(
                !self.world.start_counts.contains_key(id),
                &format!("w{id} was started again, on {}", HOST_NAMES[on]),
            )?;
        }
        Ok(())
    }
}
