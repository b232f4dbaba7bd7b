//! Receives the results of this host's health probes, derives the health that it reports, and detects
//! failures that many hosts share.
//!
//! A *sample* is the result of one run of a probe, and a *verdict* is the conclusion from several samples in
//! a row.
//!
//! If a shared component such as a switch fails, the same probe fails on many hosts, and moving workloads
//! would not help. To recognize such a *common failure*, each host lists a probe in its heartbeats as soon as
//! one sample fails. The host acts only after it has reached a verdict, and after a further delay that lets
//! its peers report the same failure. Probes that check the same component have the same *cause*, and share
//! one id in heartbeats.

use std::cmp::Reverse;
use std::sync::Arc;

use palisade_proto::message::{FailedProbeId, HealthClass, MAX_FAILED_PROBES};
use palisade_proto::mutant::Mutant;
use palisade_proto::wire::PROBES_AND_ADMIN_VERSION;
use palisade_proto::{Duration, Incarnation, Time, WorkloadId, mutant};

use super::ProbeState;
use crate::engine::Engine;
use crate::health::{ProbeVerdict, UnhealthyProbe};
use crate::record::{self, AlarmCode};
use palisade_config::{Cluster, FailurePolicy, Probe, ProbeId, ProbeKind};

/// How long a host reports itself as degraded after its agent has stalled.
const STALL_PENALTY_DURATION: Duration = Duration::secs(10);

/// A reserved id in a heartbeat's list of failed probes, which says that the host has an alarm although no
/// probe is failing.
const NEEDS_ATTENTION_ID: FailedProbeId = 0;
/// A reserved id in a heartbeat's list of failed probes, which says that the host's hardware is about to
/// fail. An older agent treats it as the id of an unknown probe.
const ABOUT_TO_FAIL_ID: FailedProbeId = 1;

/// The number of probe intervals that a peer may need to sample a probe and report the result.
const PEER_REPORT_INTERVALS: u32 = 3;

/// The extent of a failure that this host shares with its peers. Both counts include this host.
pub(super) struct CommonFailure {
    failing_hosts: usize,
    /// The number of reachable hosts that run a probe with this cause.
    probing_hosts: usize,
}

// Receiving results.
impl Engine {
    /// Handles the complete list of probes that are not healthy at present. All other probes are healthy.
    pub fn handle_unhealthy_probes(&mut self, unhealthy_probes: Vec<UnhealthyProbe>, now: Time) {
        self.begin_input(now);
        let cluster = Arc::clone(&self.cluster);
        let results: Vec<(&Probe, UnhealthyProbe)> = unhealthy_probes
            .into_iter()
            .filter_map(|unhealthy| Some((cluster.probe(unhealthy.probe)?, unhealthy)))
            .collect();

        let recovered_probes: Vec<ProbeId> = self
            .health
            .unhealthy_probes
            .keys()
            .copied()
            .filter(|id| !results.iter().any(|(_, unhealthy)| unhealthy.probe == *id))
            .collect();
        for id in recovered_probes {
            if let Some(previous) = self.health.unhealthy_probes.remove(&id)
                && let Some(probe) = cluster.probe(id)
            {
                self.report_probe_verdict(
                    probe,
                    previous.unhealthy.verdict,
                    ProbeVerdict::Healthy,
                    String::new(),
                );
                self.alarms.clear(&mut self.actions, (probe.id, AlarmCode::CommonCauseFailure));
            }
        }
        for (probe, unhealthy) in results {
            self.store_unhealthy_probe(probe, unhealthy);
        }

        self.health.has_probe_results = true;
        self.has_unsent_changes = true;
        self.run_state_machines();
    }

    fn store_unhealthy_probe(&mut self, probe: &Probe, unhealthy: UnhealthyProbe) {
        let previous = self.health.unhealthy_probes.get(&unhealthy.probe);
        let previous_verdict = previous.map_or(ProbeVerdict::Healthy, |previous| previous.unhealthy.verdict);
        let actionable_at = match previous {
            Some(previous) if previous_verdict == unhealthy.verdict => previous.actionable_at,
            Some(_) | None => {
                let is_first_verdict =
                    !self.health.has_probe_results || previous_verdict == ProbeVerdict::Unknown;
                self.now.after(self.delay_before_acting(probe, is_first_verdict))
            }
        };
        // Nothing is reported about a probe before its first sample, so its last reported verdict is taken to
        // be `Healthy` until then.
        let was_reported = previous.is_some_and(|previous| previous.unhealthy.has_sample);
        let reported_verdict = if was_reported { previous_verdict } else { ProbeVerdict::Healthy };

        let unhealthy_since = previous.map_or(self.now, |previous| previous.unhealthy_since);
        let state = ProbeState { unhealthy: unhealthy.clone(), actionable_at, unhealthy_since };
        self.health.unhealthy_probes.insert(unhealthy.probe, state);
        if unhealthy.has_sample {
            self.report_probe_verdict(probe, reported_verdict, unhealthy.verdict, unhealthy.reason);
        }
    }

    /// Returns how long this host waits after a verdict, so that every peer with the same failure has time to
    /// report it.
    ///
    /// The wait is based on the slowest probe with the same cause. The time that this host took to reach its
    /// verdict is subtracted. Nothing is subtracted for a probe's first verdict, because its first samples
    /// are taken in quick succession.
    fn delay_before_acting(&self, probe: &Probe, is_first_verdict: bool) -> Duration {
        let slowest_interval =
            self.probes_with_same_cause(probe).map(|other| other.interval).max().unwrap_or(probe.interval);
        let time_until_peers_report = slowest_interval.times(u64::from(PEER_REPORT_INTERVALS));
        let elapsed_intervals =
            if is_first_verdict { 0 } else { probe.failure_threshold.min(PEER_REPORT_INTERVALS) };
        let elapsed = probe.interval.times(u64::from(elapsed_intervals));
        let remaining_ms = time_until_peers_report.0.saturating_sub(elapsed.0);
        Duration(remaining_ms.saturating_add(self.timing().suspect_after.0))
    }

    /// Updates the alarm about a probe, and writes a journal record if its verdict has changed.
    fn report_probe_verdict(&mut self, probe: &Probe, old: ProbeVerdict, new: ProbeVerdict, reason: String) {
        let key = (probe.id, AlarmCode::ProbeFailed);
        // A probe normally goes from unknown to healthy after a start, which is not worth a record.
        if old == ProbeVerdict::Unknown && new == ProbeVerdict::Healthy {
            self.alarms.clear(&mut self.actions, key);
            return;
        }

        let message = self.probe_alarm_message(probe, new, &reason);
        if old == new {
            // The reason may have changed, so the message of an active alarm is refreshed.
            if let Some(message) = message
                && !reason.is_empty()
                && self.alarms.is_active(key)
            {
                self.alarms.raise(&mut self.actions, key, message);
            }
            return;
        }
        self.alarms.set(&mut self.actions, key, message);
        self.record(record::Probe { probe: probe.name.clone(), level: probe.level, verdict: new, reason });
    }

    /// Returns the message for the alarm about a probe, or `None` if this verdict calls for no alarm.
    fn probe_alarm_message(&self, probe: &Probe, verdict: ProbeVerdict, reason: &str) -> Option<String> {
        let name = &probe.name;
        let host = self.host_name(self.me.host);
        let has_dedicated_alarm =
            matches!(&probe.kind, ProbeKind::ClusterProbe(kind) if kind.has_engine_alarm());
        match verdict {
            ProbeVerdict::Failed if has_dedicated_alarm => None,
            ProbeVerdict::Failed => Some(format!("probe {name} has failed on {host}: {reason}")),
            // A probe that should trigger an action gives no protection while it has no result.
            ProbeVerdict::Unknown if probe.on_failure > FailurePolicy::Report => {
                Some(format!("probe {name} has no result on {host}: {reason}"))
            }
            ProbeVerdict::Healthy | ProbeVerdict::Degraded | ProbeVerdict::Unknown => None,
        }
    }

    /// Forgets the probes and workloads that the new configuration does not have.
    pub(in crate::engine) fn forget_removed_probes_and_workloads(&mut self, new: &Cluster) {
        let removed_workloads: Vec<WorkloadId> =
            self.health.stuck_workloads.iter().filter(|id| new.workload(*id).is_none()).collect();
        for id in removed_workloads {
            self.health.stuck_workloads.remove(id);
        }
        self.health.unhealthy_probes.retain(|id, _| new.probe(*id).is_some());
    }

    /// Records a stall if the engine is called much later than its requested wakeup time, for example because
    /// the host is overloaded.
    ///
    /// Missed heartbeats are then probably this host's own fault. So this host reports itself as degraded for
    /// a while, which makes the cluster prefer other hosts whenever it ranks them by health. The validity of
    /// this host's votes is not affected.
    pub(in crate::engine) fn detect_stall(&mut self) {
        if self.now.since(self.next_wakeup).0 > self.timing().suspect_after.0 / 2 {
            self.health.last_stall_at = Some(self.now);
        }
    }
}

// Reporting this host's health.
impl Engine {
    /// Returns the health that this host reports. A host that must not join, or that must give all its
    /// workloads away, counts as failed.
    pub(in crate::engine) fn own_health(&self) -> HealthClass {
        if self.must_not_join() || self.has_host_wide_failure() {
            return HealthClass::Failed;
        }

        let has_stalled_recently = self
            .health
            .last_stall_at
            .is_some_and(|stalled_at| self.now < stalled_at.after(STALL_PENALTY_DURATION));
        let has_unhealthy_probe = self.unhealthy_probes().any(|(probe, unhealthy)| {
            unhealthy.verdict != ProbeVerdict::Healthy && probe.affects_host_health()
        });
        if has_stalled_recently || has_unhealthy_probe {
            self.health.class.max(HealthClass::Degraded)
        } else {
            self.health.class
        }
    }

    /// Returns the list of failed probes for this host's heartbeat. The list stays empty while a peer is too
    /// old to read it.
    pub(in crate::engine) fn failed_probes_to_send(&self) -> heapless::Vec<FailedProbeId, MAX_FAILED_PROBES> {
        if self.hears_older_agent(PROBES_AND_ADMIN_VERSION) {
            return heapless::Vec::new();
        }

        // Until the first results arrive, every probe is listed. Otherwise, a peer could conclude that a
        // common failure affects that peer alone.
        let may_be_failing = |probe: &Probe| {
            !self.health.has_probe_results
                || self
                    .health
                    .unhealthy_probes
                    .get(&probe.id)
                    .is_some_and(|state| state.unhealthy.is_failing())
        };
        // The probes with the most drastic policy come first, in case not all of them fit.
        let mut failures: Vec<(Reverse<FailurePolicy>, FailedProbeId)> = self
            .cluster
            .probes
            .iter()
            .filter(|probe| probe.runs_on(self.me.host) && probe.is_announced() && may_be_failing(probe))
            .map(|probe| (Reverse(probe.on_failure), probe.announced_id.0))
            .collect();
        failures.sort_unstable();

        // Ids that do not fit are dropped. The receivers of a full list assume that any other probe may be
        // failing too.
        let mut ids = heapless::Vec::new();
        for (_, id) in failures {
            if !ids.contains(&id) {
                let _ = ids.push(id);
            }
        }
        if self.health.is_about_to_fail {
            let _ = ids.push(ABOUT_TO_FAIL_ID);
        }
        if ids.is_empty() && self.needs_attention() {
            let _ = ids.push(NEEDS_ATTENTION_ID);
        }
        ids
    }

    /// Returns the health by which `member` is ranked as a host for a workload. A member that is about to
    /// fail ranks last.
    pub(in crate::engine) fn health_for_placement(&self, member: Incarnation) -> HealthClass {
        let is_about_to_fail = if member == self.me {
            self.health.is_about_to_fail
        } else {
            self.heartbeat_of(member)
                .is_some_and(|heartbeat| heartbeat.failed_probes.contains(&ABOUT_TO_FAIL_ID))
        };
        if is_about_to_fail { HealthClass::Failed } else { self.health_of(member) }
    }

    /// Whether this host has a problem of its own that an operator should look at. A single failed sample is
    /// not enough.
    pub(in crate::engine) fn needs_attention(&self) -> bool {
        let has_unhealthy_verdict = self
            .health
            .unhealthy_probes
            .values()
            .any(|state| state.unhealthy.verdict != ProbeVerdict::Healthy);
        self.health.has_external_alarms || has_unhealthy_verdict || self.alarms.has_host_specific_alarm()
    }

    /// Whether any reachable peer runs an agent that is too old to read wire format `version`.
    pub(in crate::engine) fn hears_older_agent(&self, version: u8) -> bool {
        self.heard_peers().any(|accepted| accepted.heartbeat.max_wire_version < version)
    }

    /// Returns the configuration and the last result of each probe that is not healthy.
    pub(in crate::engine) fn unhealthy_probes(&self) -> impl Iterator<Item = (&Probe, &UnhealthyProbe)> {
        self.health
            .unhealthy_probes
            .values()
            .filter_map(|state| Some((self.cluster.probe(state.unhealthy.probe)?, &state.unhealthy)))
    }
}

// Detecting common failures.
impl Engine {
    /// Assuming that `probe` fails on this host, returns the extent of the failure if it is a common one.
    ///
    /// SAFE-8: a host must not act on a common failure. A failure is common if it affects at least two hosts,
    /// and at least half of the reachable hosts that run a probe with that cause.
    pub(super) fn common_failure(&self, probe: &Probe) -> Option<CommonFailure> {
        if mutant::is_active(Mutant::DrainOnClusterWideFault) {
            return None;
        }

        let mut probing_hosts = 1;
        let mut failing_hosts = 1;
        for accepted in self.heard_peers() {
            let heartbeat = &accepted.heartbeat;
            if !self.probes_with_same_cause(probe).any(|other| other.runs_on(heartbeat.from.host)) {
                continue;
            }
            probing_hosts += 1;
            // A peer with another configuration may not run this probe, and a peer whose list is full may
            // have left it out. Both count as failing, which is the cautious assumption.
            let is_result_unknown =
                heartbeat.config_digest != self.config_digest || heartbeat.failed_probes.is_full();
            if is_result_unknown || heartbeat.failed_probes.contains(&probe.announced_id.0) {
                failing_hosts += 1;
            }
        }

        let is_common = failing_hosts >= 2 && failing_hosts * 2 >= probing_hosts;
        if is_common { Some(CommonFailure { failing_hosts, probing_hosts }) } else { None }
    }

    /// Returns the probes that check the same component as `probe`, including `probe` itself.
    fn probes_with_same_cause(&self, probe: &Probe) -> impl Iterator<Item = &Probe> {
        let cause = probe.announced_id;
        self.cluster.probes.iter().filter(move |other| other.announced_id == cause)
    }

    pub(super) fn update_common_failure_alarms(&mut self) {
        let cluster = Arc::clone(&self.cluster);
        for probe in &cluster.probes {
            let Some(state) = self.health.unhealthy_probes.get(&probe.id) else { continue };
            let has_failed = state.unhealthy.verdict == ProbeVerdict::Failed;
            let failure = if has_failed { self.common_failure(probe) } else { None };
            let message = failure.map(|failure| failure.describe(probe));
            self.alarms.set(&mut self.actions, (probe.id, AlarmCode::CommonCauseFailure), message);
        }
    }
}

impl CommonFailure {
    fn describe(&self, probe: &Probe) -> String {
        let Self { failing_hosts, probing_hosts } = self;
        let name = match probe.common_cause.as_deref() {
            Some(cause) => format!("{} (cause: {cause})", probe.name),
            None => probe.name.clone(),
        };
        format!(
            "probe {name} fails on {failing_hosts} of {probing_hosts} hosts, so no host moves its workloads. Check what these hosts share, such as a switch"
        )
    }
}
