//! This host's probes: what it says of itself, and whether a failure is its own or shared.

use std::cmp::Reverse;

use heapless::Vec as Few;
use palisade_proto::message::{FailedProbeId, HealthClass, MAX_FAILED_PROBES};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::PROBES_AND_ADMIN_VERSION;
use palisade_proto::{Duration, Incarnation, Time, WorkloadId, mutant};

use super::ProbeState;
use crate::engine::Engine;
use crate::health::{ProbeVerdict, UnhealthyProbe};
use crate::record::{self, AlarmCode};
use palisade_config::{Cluster, FailurePolicy, Probe, ProbeId, ProbeKind};

/// For so long after it was not served in time a host takes itself for worse than others: what it missed was its own doing.
const BLAME: Duration = Duration::secs(10);

/// In a heartbeat: the host has no failing probe, but an alarm. No probe has this id.
const ATTENTION: FailedProbeId = 0;
/// In a heartbeat: a part shows that the host is about to fail. An earlier version takes it for a probe that it does not know.
const ABOUT_TO_FAIL: FailedProbeId = 1;

impl Engine {
    /// Which of this host's probes are not plainly healthy: all of them, each time.
    pub fn handle_unhealthy_probes(&mut self, unhealthy_probes: Vec<UnhealthyProbe>, now: Time) {
        self.begin_input(now);
        let first = !self.health.has_probe_results;
        let known: Vec<(UnhealthyProbe, Probe)> = unhealthy_probes
            .into_iter()
            .filter_map(|unhealthy| Some((unhealthy.clone(), self.cluster.probe(unhealthy.probe)?.clone())))
            .collect();
        let healthy: Vec<ProbeId> = self
            .health
            .unhealthy_probes
            .keys()
            .copied()
            .filter(|id| !known.iter().any(|(unhealthy, _)| unhealthy.probe == *id))
            .collect();
        for id in healthy {
            if let (Some(before), Some(probe)) =
                (self.health.unhealthy_probes.remove(&id), self.cluster.probe(id).cloned())
            {
                self.turned(&probe, before.unhealthy.verdict, ProbeVerdict::Healthy, String::new());
                self.alarms.clear(&mut self.actions, (probe.id, AlarmCode::CommonCauseFailure));
            }
        }
        for (unhealthy, probe) in known {
            let told = self
                .health
                .unhealthy_probes
                .get(&unhealthy.probe)
                .is_some_and(|before| before.unhealthy.has_sample);
            let before = self
                .health
                .unhealthy_probes
                .get(&unhealthy.probe)
                .map(|before| (before.unhealthy.verdict, before.actionable_at));
            let verdict = before.map_or(ProbeVerdict::Healthy, |(verdict, _)| verdict);
            let due = before.filter(|(verdict, _)| *verdict == unhealthy.verdict).map(|(_, due)| due);
            let due = due.unwrap_or_else(|| {
                self.now.after(self.hold(&probe, first || verdict == ProbeVerdict::Unknown))
            });
            self.health
                .unhealthy_probes
                .insert(unhealthy.probe, ProbeState { unhealthy: unhealthy.clone(), actionable_at: due });
            if unhealthy.has_sample {
                let told = if told { verdict } else { ProbeVerdict::Healthy };
                self.turned(&probe, told, unhealthy.verdict, unhealthy.reason);
            }
        }
        self.health.has_probe_results = true;
        self.has_unsent_changes = true;
        self.run_state_machines();
    }

    /// Forgets the probes and workloads that the new configuration does not have.
    pub(in crate::engine) fn forget_removed_probes(&mut self, new: &Cluster) {
        let ended: Vec<WorkloadId> =
            self.health.stuck_workloads.iter().filter(|id| new.workload(*id).is_none()).collect();
        for id in ended {
            self.health.stuck_workloads.remove(id);
        }
        self.health.unhealthy_probes.retain(|id, _| new.probe(*id).is_some());
    }

    fn turned(&mut self, probe: &Probe, from: ProbeVerdict, to: ProbeVerdict, why: String) {
        let alarm = (probe.id, AlarmCode::ProbeFailed);
        // That nothing was known yet, and then is as it should be, is nothing to tell.
        if matches!((from, to), (ProbeVerdict::Unknown, ProbeVerdict::Healthy)) {
            return self.alarms.clear(&mut self.actions, alarm);
        }
        let (name, host) = (&probe.name, self.host_name(self.me.host));
        let told = matches!(&probe.kind, ProbeKind::ClusterProbe(asked) if asked.has_engine_alarm());
        let what = match to {
            ProbeVerdict::Failed if told => None,
            ProbeVerdict::Failed => Some(format!("probe {name} has failed on {host}: {why}")),
            // It would lead to something, and cannot.
            ProbeVerdict::Unknown if probe.on_failure > FailurePolicy::Report => {
                Some(format!("probe {name} has no result on {host}: {why}"))
            }
            ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Unknown => None,
        };
        // A verdict that stands may have another reason by now: its alarm tells that one.
        if from == to {
            if let Some(what) = what.filter(|_| !why.is_empty() && self.alarms.is_active(alarm)) {
                self.alarms.raise(&mut self.actions, alarm, what);
            }
            return;
        }
        self.alarms.set(&mut self.actions, alarm, what);
        let (probe, level) = (probe.name.clone(), probe.level);
        self.record(record::Probe { probe, level, verdict: to, reason: why });
    }

    /// The health that this host reports. A host that may not be armed, or that is to give its workloads away, cannot serve.
    pub(in crate::engine) fn own_health(&self) -> HealthClass {
        if self.must_not_be_armed() || self.host_drain_reason().is_some() {
            return HealthClass::Failed;
        }
        let stalled = self.health.last_stall_at.is_some_and(|at| self.now < at.after(BLAME));
        let failed_probes = self.unhealthy_probes().any(|(probe, unhealthy)| {
            unhealthy.verdict != ProbeVerdict::Healthy && probe.affects_host_health()
        });
        if stalled || failed_probes {
            self.health.class.max(HealthClass::Degraded)
        } else {
            self.health.class
        }
    }

    /// Whether a probe fails or is degraded. A single failed look is not enough.
    fn is_ailing(&self) -> bool {
        self.health.unhealthy_probes.values().any(|state| state.unhealthy.verdict != ProbeVerdict::Healthy)
    }

    /// Every input begins here. A host whose loop did not run for long was starved itself, so missed heartbeats may be its own fault.
    /// It blames itself before its peers, but only in its rank: no lease lasts longer for it.
    pub(in crate::engine) fn detect_stall(&mut self) {
        if self.now.since(self.next_wakeup).0 > self.timing().suspect_after.0 / 2 {
            self.health.last_stall_at = Some(self.now);
        }
    }

    /// The failures that the heartbeat names. Empty while a host is reachable whose version cannot read them.
    pub(in crate::engine) fn failed_probes_to_send(&self) -> Few<FailedProbeId, MAX_FAILED_PROBES> {
        if self.hears_older_agent(PROBES_AND_ADMIN_VERSION) {
            return Few::new();
        }
        let mut ailing: Vec<(Reverse<FailurePolicy>, FailedProbeId)> = self
            .cluster
            .probes
            .iter()
            .filter(|probe| probe.runs_on(self.me.host) && probe.is_announced())
            .filter(|probe| {
                !self.health.has_probe_results
                    || self
                        .health
                        .unhealthy_probes
                        .get(&probe.id)
                        .is_some_and(|state| state.unhealthy.is_failing())
            })
            .map(|probe| (Reverse(probe.on_failure), probe.announced_id.0))
            .collect();
        ailing.sort_unstable();
        let mut told = Few::new();
        for (_, failed_probe) in ailing {
            // One cause may show by several probes; past the last that fits, who reads it knows that there may be more.
            if !told.contains(&failed_probe) && told.push(failed_probe).is_err() {
                break;
            }
        }
        if self.health.is_about_to_fail {
            // The failures that have filled the list matter more.
            let _ = told.push(ABOUT_TO_FAIL);
        }
        if told.is_empty() && self.needs_attention() {
            // There is room in what is empty.
            let _ = told.push(ATTENTION);
        }
        told
    }

    /// The health of a member for a choice among those that may take a workload. One that is about to fail comes last.
    pub(in crate::engine) fn health_for_placement(&self, on: Incarnation) -> HealthClass {
        let is_about_to_fail = match on == self.me {
            true => self.health.is_about_to_fail,
            false => self.heartbeat_of(on).is_some_and(|said| said.failed_probes.contains(&ABOUT_TO_FAIL)),
        };
        if is_about_to_fail { HealthClass::Failed } else { self.health_of(on) }
    }

    /// Whether an operator should look at this host, because of a failure that the other hosts do not have.
    pub(in crate::engine) fn needs_attention(&self) -> bool {
        self.health.has_external_alarms || self.is_ailing() || self.alarms.has_host_specific_alarm()
    }

    /// Whether a host is reachable that cannot read this wire version.
    pub(in crate::engine) fn hears_older_agent(&self, version: u8) -> bool {
        self.heard_peers().any(|accepted| accepted.heartbeat.max_wire_version < version)
    }

    /// The probes that look at the same thing as this one, itself among them.
    fn of_cause(&self, probe: &Probe) -> impl Iterator<Item = &Probe> {
        let cause = probe.announced_id;
        self.cluster.probes.iter().filter(move |other| other.announced_id == cause)
    }

    /// SAFE-8: "never a host because half or more of the hosts fail the same probe", or one of the same cause. Counted are the
    /// reachable hosts that run the probe, this one among them. One host alone shares no failure. Hosts report a first failure, but act only
    /// on a verdict: so a common failure shows on each host before one of them has a verdict.
    pub(super) fn common_failure_counts(&self, probe: &Probe) -> Option<(usize, usize)> {
        if mutant::is_active(Mutant::CommonCauseDrains) {
            return None;
        }
        let (mut looking, mut failing) = (1, 1);
        for accepted in self.heard_peers() {
            let said = &accepted.heartbeat;
            if self.of_cause(probe).any(|other| other.runs_on(said.from.host)) {
                looking += 1;
                // A host with another configuration may not run this probe. A host whose list of failures is full may have left it out.
                let untold = said.config_digest != self.config_digest || said.failed_probes.is_full();
                failing += usize::from(untold || said.failed_probes.contains(&probe.announced_id.0));
            }
        }
        (failing >= 2 && failing * 2 >= looking).then_some((failing, looking))
    }

    /// For so long after its own verdict a host has heard of every other whether it fails, too, or does not hear it: two intervals
    /// and a time-out until each has looked and has told, less those that its own row took, and what it takes to hear or to lose one.
    /// A row that begins when nothing is known yet takes no time to speak of: looks come sooner then. Of a cause the probe that looks
    /// least often counts.
    fn hold(&self, probe: &Probe, quick: bool) -> Duration {
        let slowest = self.of_cause(probe).map(|probe| probe.interval).max().unwrap_or(probe.interval);
        let row = if quick {
            0
        } else {
            probe.interval.0.saturating_mul(u64::from(probe.failure_threshold.min(3)))
        };
        let rest = slowest.0.saturating_mul(3).saturating_sub(row);
        Duration(rest.saturating_add(self.timing().suspect_after.0))
    }

    pub(super) fn report_common_causes(&mut self) {
        let cluster = std::sync::Arc::clone(&self.cluster);
        for probe in &cluster.probes {
            let Some(state) = self.health.unhealthy_probes.get(&probe.id) else { continue };
            let shared =
                self.common_failure_counts(probe).filter(|_| state.unhealthy.verdict == ProbeVerdict::Failed);
            let what = shared.map(|(failing, looking)| {
                let name = match probe.common_cause.as_deref() {
                    Some(cause) => format!("{} (cause: {cause})", probe.name),
                    None => probe.name.clone(),
                };
                format!("probe {name} fails on {failing} of {looking} hosts, so no host moves its workloads. Check what these hosts share, such as a switch")
            });
            self.alarms.set(&mut self.actions, (probe.id, AlarmCode::CommonCauseFailure), what);
        }
    }

    /// The probes of this host that are not healthy, for `status`.
    pub(in crate::engine) fn unhealthy_probes(&self) -> impl Iterator<Item = (&Probe, &UnhealthyProbe)> {
        let known = |state: &'_ ProbeState| self.cluster.probe(state.unhealthy.probe);
        self.health.unhealthy_probes.values().filter_map(move |state| Some((known(state)?, &state.unhealthy)))
    }
}
