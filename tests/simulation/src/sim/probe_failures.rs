//! Probes of hosts that fail: the real board of each agent, fed with samples of what is really so; and what no host may do for a
//! cause that it shares with half of them.

use palisade_config::ProbeKind;
use palisade_core::engine::Engine;
use palisade_core::health::{CapacitySample, HostProbes, ProbeSample};
use palisade_core::record::{self, Event as Record, WorkloadChangeReason};
use palisade_proto::HostId;

use super::event::SimEvent;
use super::faults::{Fault, FaultTimeline};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// Probes that can fail: `p0` drains, `p1` fences.
pub(super) const PROBE_COUNT: usize = 2;
/// How often each is looked at.
pub(super) const PROBE_INTERVAL_MS: u64 = 400;

/// Probes as the configuration has them.
pub(super) fn probe_config() -> String {
    let probe = |(at, policy): (usize, &str)| {
        format!(
            "[[probe]]\nname = \"p{at}\"\nkind = \"tcp\"\naddress = \"10.0.2.{}:1\"\nevery = \"{PROBE_INTERVAL_MS}ms\"\n\
             timeout = \"{PROBE_INTERVAL_MS}ms\"\non_failure = \"{policy}\"\n",
            at + 1
        )
    };
    [(0, "drain"), (1, "fence")].map(probe).concat()
}

/// What fails on one host, on some, or on all of them at once, and is mended; agents that start anew beside it, and operators who
/// drain hosts, move workloads and disarm the cluster.
pub(super) fn add_probe_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    line: &mut FaultTimeline,
) {
    let mut at = begin;
    while at < begin + length {
        let (probe, stays) =
            (rng.index(PROBE_COUNT), ms(rng.log_range(PROBE_INTERVAL_MS, PROBE_INTERVAL_MS * 20)));
        let share = rng.pick(&[0, 0, 500, 1000]);
        let one = rng.index(setup.host_count);
        for host in (0..setup.host_count).filter(|host| *host == one || rng.chance(share)).collect::<Vec<_>>()
        {
            line.push((at, Fault::ProbeFails { host, probe, fails: true }));
            line.push((at + stays, Fault::ProbeFails { host, probe, fails: false }));
        }
        if rng.chance(300) {
            let (host, down) = (rng.index(setup.host_count), ms(rng.log_range(5, setup.lease_ms / 4)));
            let restart = at + rng.below(stays);
            line.push((restart, Fault::AgentRestart { host, downtime: down }));
        }
        if rng.chance(150) {
            let (on, host) = (rng.index(setup.host_count), rng.index(setup.host_count));
            line.push((at, Fault::OperatorDrains { issued_on: on, host, drain: true }));
            line.push((at + stays, Fault::OperatorDrains { issued_on: on, host, drain: false }));
        }
        if rng.chance(150) {
            let (on, length) = (rng.index(setup.host_count), ms(rng.log_range(50, setup.lease_ms * 8)));
            line.push((at + rng.below(stays), Fault::OperatorDisarms { issued_on: on, duration: length }));
        }
        if rng.chance(200) {
            let (workload, to) = (rng.index(setup.workload_count), rng.index(setup.host_count));
            let (to, moved) = (rng.chance(500).then_some(to), at + rng.below(stays));
            // Asked on every host: whoever does not run it refuses.
            line.extend(
                (0..setup.host_count).map(|on| (moved, Fault::OperatorMoves { issued_on: on, workload, to })),
            );
        }
        at += stays + ms(rng.log_range(PROBE_INTERVAL_MS, PROBE_INTERVAL_MS * 30));
    }
}

impl SimWorld {
    pub(super) fn new_host_probes(&self, host: usize) -> Option<HostProbes> {
        let id = HostId::new(host as u8).expect("few hosts");
        self.setup.has_probes.then(|| HostProbes::default().reconfigured(&self.cluster, id))
    }

    /// The shell looks at everything once, and again later.
    pub(super) fn sample_probes(&mut self, host: usize, process: u64) {
        if !self.is_current_process(host, process) {
            return;
        }
        let (fails, now) =
            (self.machines[host].probe_failing_since, self.machines[host].clock.time(self.now));
        let disk = self.machines[host].is_isolation_path_open;
        let Some(running) = &mut self.machines[host].process else { return };
        let Some(board) = &mut running.probes else { return };
        let probes: Vec<_> = board.probes().map(|probe| (probe.id, probe.clone())).collect();
        let mut changed = false;
        for (id, probe) in probes {
            let failing = (0..PROBE_COUNT).any(|at| fails[at].is_some() && probe.name == format!("p{at}"));
            let sample = match &probe.kind {
                _ if failing => ProbeSample::Refused("drawn".to_owned()),
                ProbeKind::Storage(_) if disk => ProbeSample::FileWritten { took_us: 1 },
                ProbeKind::Storage(_) => ProbeSample::Refused("it is cut off".to_owned()),
                ProbeKind::Capacity(_) => ProbeSample::Capacity(CapacitySample::default()),
                ProbeKind::ClusterProbe(asked) => {
                    ProbeSample::Cluster(running.engine.status(now).answer_probe(*asked))
                }
                ProbeKind::Clock(_) => ProbeSample::Clock { synchronised: true, max_error_us: 0 },
                _ => ProbeSample::Answered { took_us: 1 },
            };
            changed |= board.add_sample(id, &sample, now);
        }
        // The first is told in any case: until then nobody may rely on this host.
        if changed || !std::mem::replace(&mut running.has_sampled, true) {
            let unhealthy_probes = board.unhealthy_probes();
            self.with_engine(host, |engine: &mut Engine, now| {
                engine.handle_unhealthy_probes(unhealthy_probes, now)
            });
        }
        self.queue.push(self.now + ms(PROBE_INTERVAL_MS), SimEvent::SampleProbes { host, process });
    }

    pub(super) fn set_probe_failing(&mut self, host: usize, probe: usize, fails: bool) {
        let since = &mut self.machines[host].probe_failing_since[probe];
        *since = fails.then(|| since.unwrap_or(self.now));
    }

    /// SAFE-8: "never a host because half or more of the hosts fail the same probe".
    pub(super) fn check_common_cause(&mut self, host: usize, event: &Record) {
        let why = match event {
            Record::Reboots(record::Reboots { reason: why }) => why,
            Record::Workload(record::Workload {
                reason: Some(WorkloadChangeReason::Evacuated { reason: why, .. }),
                ..
            }) => why,
            _ => return,
        };
        let Some(probe) = (0..PROBE_COUNT).find(|at| why.contains(&format!("p{at} has failed"))) else {
            return;
        };
        // Told and heard by now, or not heard at all.
        let told =
            self.now.saturating_sub(ms(PROBE_INTERVAL_MS + self.setup.suspect_ms + self.setup.heartbeat_ms));
        // Whoever has spoken for a while is heard: also one that is not taken in yet. Whoever has not, or ran an agent a moment ago, may be
        // heard, and then counts among those that look.
        let process = |at: usize| self.machines[at].process.as_ref();
        let heard = |at: usize| {
            at == host
                || process(at).and_then(|process| process.first_heartbeat_at).is_some_and(|at| at < told)
        };
        let may_be = |at: usize| process(at).is_some() || self.machines[at].process_ended_at >= told;
        let all = 0..self.machines.len();
        let looking = all.clone().filter(|at| heard(*at) || may_be(*at)).count();
        let fails = |at: usize| {
            at == host || self.machines[at].probe_failing_since[probe].is_some_and(|since| since < told)
        };
        let failing = all.filter(|at| heard(*at) && fails(*at)).count();
        if self.expects_no_common_cause && failing >= 2 && failing * 2 >= looking {
            self.fail(format!(
                "SAFE-8: {} acts on p{probe}, which fails on {failing} of {} hosts: {why}",
                HOST_NAMES[host], looking
            ));
        }
    }
}
