//! Simulates failing health probes. Each agent runs the real probe evaluation on simulated samples.
//!
//! If a probe fails on half of the hosts or more, the cause is probably not in the hosts. This file checks
//! that no host drains or reboots itself for such a common cause.

use palisade_config::ProbeKind;
use palisade_core::engine::Engine;
use palisade_core::health::{CapacitySample, HostProbes, ProbeSample};
use palisade_core::record::{self, Event as Record, WorkloadChangeReason};
use palisade_proto::HostId;

use super::event::SimEvent;
use super::faults::{Fault, FaultTimeline};
use super::world::SimWorld;
use super::{ClusterSetup, HOST_NAMES, Micros, Rng, ms};

/// The number of probes that can fail. A failure of `p0` drains the host, and a failure of `p1` fences it.
pub(super) const PROBE_COUNT: usize = 2;
/// The interval between two samples.
pub(super) const PROBE_INTERVAL_MS: u64 = 400;

/// Returns the probes' sections of the configuration file.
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

/// Makes probes fail temporarily on one, several or all hosts. Meanwhile agents restart, and operators drain
/// hosts, move workloads and disarm fencing.
pub(super) fn add_probe_failures(
    rng: &mut Rng,
    setup: &ClusterSetup,
    begin: Micros,
    length: Micros,
    timeline: &mut FaultTimeline,
) {
    let mut at = begin;
    while at < begin + length {
        let (probe, duration) =
            (rng.index(PROBE_COUNT), ms(rng.log_range(PROBE_INTERVAL_MS, PROBE_INTERVAL_MS * 20)));
        let affected_permille = rng.pick(&[0, 0, 500, 1000]);
        let one = rng.index(setup.host_count);
        for host in (0..setup.host_count)
            .filter(|host| *host == one || rng.chance(affected_permille))
            .collect::<Vec<_>>()
        {
            timeline.push((at, Fault::ProbeFails { host, probe, fails: true }));
            timeline.push((at + duration, Fault::ProbeFails { host, probe, fails: false }));
        }
        if rng.chance(300) {
            let (host, downtime) = (rng.index(setup.host_count), ms(rng.log_range(5, setup.lease_ms / 4)));
            let restart = at + rng.below(duration);
            timeline.push((restart, Fault::AgentRestart { host, downtime }));
        }
        if rng.chance(150) {
            let (issued_on, host) = (rng.index(setup.host_count), rng.index(setup.host_count));
            timeline.push((at, Fault::OperatorDrains { issued_on, host, drain: true }));
            timeline.push((at + duration, Fault::OperatorDrains { issued_on, host, drain: false }));
        }
        if rng.chance(150) {
            let (issued_on, length) =
                (rng.index(setup.host_count), ms(rng.log_range(50, setup.lease_ms * 8)));
            timeline.push((at + rng.below(duration), Fault::OperatorDisarms { issued_on, duration: length }));
        }
        if rng.chance(200) {
            let (workload, to) = (rng.index(setup.workload_count), rng.index(setup.host_count));
            let (to, move_at) = (rng.chance(500).then_some(to), at + rng.below(duration));
            // The order is sent to every host, and only the host that runs the workload accepts it.
            timeline.extend(
                (0..setup.host_count)
                    .map(|issued_on| (move_at, Fault::OperatorMoves { issued_on, workload, to })),
            );
        }
        at += duration + ms(rng.log_range(PROBE_INTERVAL_MS, PROBE_INTERVAL_MS * 30));
    }
}

impl SimWorld {
    pub(super) fn new_host_probes(&self, host: usize) -> Option<HostProbes> {
        let id = HostId::new(host as u8).expect("few hosts");
        self.setup.has_probes.then(|| HostProbes::default().reconfigured(&self.cluster, id))
    }

    /// Samples all probes of `host`, and schedules the next round.
    pub(super) fn sample_probes(&mut self, host: usize, process: u64) {
        if !self.is_current_process(host, process) {
            return;
        }
        let (failing_since, now) =
            (self.machines[host].probe_failing_since, self.machines[host].clock.time(self.now));
        let has_disk = self.machines[host].is_isolation_path_open;
        let Some(agent) = &mut self.machines[host].process else { return };
        let Some(host_probes) = &mut agent.probes else { return };
        let probes: Vec<_> = host_probes.probes().map(|probe| (probe.id, probe.clone())).collect();
        let mut changed = false;
        for (id, probe) in probes {
            let failing =
                (0..PROBE_COUNT).any(|at| failing_since[at].is_some() && probe.name == format!("p{at}"));
            let sample = match &probe.kind {
                _ if failing => ProbeSample::Refused("drawn".to_owned()),
                ProbeKind::Storage(_) if has_disk => ProbeSample::FileWritten { took_us: 1 },
                ProbeKind::Storage(_) => ProbeSample::Refused("it is cut off".to_owned()),
                ProbeKind::Capacity(_) => ProbeSample::Capacity(CapacitySample::default()),
                ProbeKind::ClusterProbe(query) => {
                    ProbeSample::Cluster(agent.engine.status(now).answer_probe(*query))
                }
                ProbeKind::Clock(_) => ProbeSample::Clock { synchronised: true, max_error_us: 0 },
                _ => ProbeSample::Answered { took_us: 1 },
            };
            changed |= host_probes.add_sample(id, &sample, now);
        }
        // The first result is always reported, because the host's health is unknown until then.
        if changed || !std::mem::replace(&mut agent.has_sampled, true) {
            let unhealthy_probes = host_probes.unhealthy_probes();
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

    /// SAFE-8: a host must not reboot or evacuate because of a probe that fails on half of the hosts or more.
    pub(super) fn check_common_cause(&mut self, host: usize, event: &Record) {
        let reason = match event {
            Record::Reboots(record::Reboots { reason }) => reason,
            Record::Workload(record::Workload {
                reason: Some(WorkloadChangeReason::Evacuated { reason, .. }),
                ..
            }) => reason,
            _ => return,
        };
        let Some(probe) = (0..PROBE_COUNT).find(|at| reason.contains(&format!("p{at} has failed"))) else {
            return;
        };
        // Anything that happened before this time has had enough time to become known to `host`.
        let propagation_cutoff =
            self.now.saturating_sub(ms(PROBE_INTERVAL_MS + self.setup.suspect_ms + self.setup.heartbeat_ms));
        // `host` has certainly heard from each agent that has been sending for a while, even a non-member. It
        // may also have heard from agents that have just started or ended, so those count towards the total.
        let process = |peer: usize| self.machines[peer].process.as_ref();
        let was_heard = |peer: usize| {
            peer == host
                || process(peer)
                    .and_then(|process| process.first_heartbeat_at)
                    .is_some_and(|sent_at| sent_at < propagation_cutoff)
        };
        let may_have_been_heard = |peer: usize| {
            process(peer).is_some() || self.machines[peer].process_ended_at >= propagation_cutoff
        };
        let all_hosts = 0..self.machines.len();
        let total_count =
            all_hosts.clone().filter(|peer| was_heard(*peer) || may_have_been_heard(*peer)).count();
        let has_failing_probe = |peer: usize| {
            peer == host
                || self.machines[peer].probe_failing_since[probe]
                    .is_some_and(|since| since < propagation_cutoff)
        };
        let failing = all_hosts.filter(|peer| was_heard(*peer) && has_failing_probe(*peer)).count();
        if self.checks_common_cause && failing >= 2 && failing * 2 >= total_count {
            self.fail(format!(
                "SAFE-8: {} acts on p{probe}, which fails on {failing} of {} hosts: {reason}",
                HOST_NAMES[host], total_count
            ));
        }
    }
}
