//! One round of measurement in a drill.
//!
//! A round starts the clients, injects the fault or starts the failback, and waits until every workload has
//! recovered or run out of time. The results are then stored in the drill's note. A real fault during the
//! round aborts the drill.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use palisade_client::drills::{
    Drill, DrillEvent, DrillKind, TestWrites, TestWritesStage, WorkloadMeasurement,
};
use palisade_client::status::WorkloadStatus;
use palisade_client::{Status, format_seconds, join_with_and};
use palisade_config::{Cluster, Workload};
use palisade_os::time::duration_ms;

use super::attempts::ClientAttempts;
use super::client::DrillClients;
use super::client_check::{self, ClientCheck};
use super::verdict::{DrillImpact, RoundObservation, WatchedWorkload};
use super::{add_event, fault, new_event, read_drill, update_drill, writes};
use crate::agent;
use crate::job::JobError;
use crate::run::JobRun;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A drill or fault that has not started within this time of its order is abandoned.
pub(super) const MAX_ORDER_AGE: Duration = Duration::from_secs(30);
/// How long the clients run before the fault. If any client has not finished an attempt by then, the wait is
/// extended to [`FIRST_ANSWER_TIMEOUT`].
const WARM_UP: Duration = Duration::from_secs(1);
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(8);
/// A workload without a recovery target has failed if it is not back within this time. This also limits how
/// long a fault may take to have an effect.
const DEFAULT_RECOVERY_TIMEOUT: Duration = Duration::from_secs(600);
/// A workload is watched this long after its recovery target, so that the report can say by how much it
/// missed the target.
const WATCH_BEYOND_TARGET: Duration = Duration::from_secs(20);
/// How long a site's workloads may take to move. This is long, because a live migration copies all of a
/// guest's memory.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// SAFE-12: the number of workloads in a report is bounded. The worst results are kept.
const MAX_MEASUREMENTS: usize = 100;

pub(super) struct DrillRound<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) drill: &'a Drill,
    pub(super) run: &'a JobRun<'a>,
    /// Whether this round measures the return of a site's workloads instead of the fault.
    pub(super) is_failback: bool,
}

impl DrillRound<'_> {
    /// Calls `trigger`, which injects the fault or starts the failback, and measures the effect. `trigger`
    /// returns `Some(reason)` if the drill has failed, and an error if the drill has to be aborted.
    pub(super) fn measure(
        &self,
        trigger: impl FnOnce() -> Result<Option<String>, JobError>,
    ) -> Result<(), JobError> {
        let before = agent::status()?;
        let (mut watched, checks) = self.workloads_to_watch(&before);
        let machine = self.cluster.drills.client_machine.as_deref();
        let clients = DrillClients::start(&checks, machine);
        self.begin_writes(&watched, &before)?;
        self.warm_up_clients(&mut watched, &clients, machine.unwrap_or(&before.host))?;

        let trigger_failure = trigger()?;
        let mut events = Vec::new();
        let recovery = self.wait_for_recovery(&before, &watched, &clients, &mut events);

        // Discard the results of clients that could not have seen their workload.
        if let Some(reason) = clients.remote_problem() {
            for workload in &mut watched {
                workload.clients = Err(reason.clone());
            }
        }
        let after = agent::status()?;
        let attempts = clients.map_attempts(ClientAttempts::clone);
        if machine.is_none() {
            for workload in &mut watched {
                if let Some(reason) = workload.unreachable_reason(&after) {
                    workload.clients = Err(reason);
                }
            }
        }

        let writes = self.end_writes()?;
        let lost_hosts = self.lost_hosts(&before);
        let mut measurements = Vec::new();
        let mut failure = trigger_failure;
        if let Ok(recovery_failure) = &recovery {
            measurements.extend(watched.iter().filter_map(|watched| {
                watched.measure(&RoundObservation {
                    attempts: &attempts,
                    writes: writes.get(&watched.workload.name),
                    status_after: &after,
                    lost_hosts: &lost_hosts,
                    client_machine: machine,
                    no_ingress_reason: clients.no_ingress_reason.as_deref(),
                })
            }));
            failure = failure.or_else(|| recovery_failure.clone());
        }
        self.store_results(measurements, &events, failure.as_deref())?;
        recovery.map(drop)
    }

    fn store_results(
        &self,
        mut measurements: Vec<WorkloadMeasurement>,
        events: &[DrillEvent],
        failure: Option<&str>,
    ) -> Result<(), String> {
        for measurement in &mut measurements {
            measurement.is_failback = self.is_failback;
        }
        measurements.sort_by_key(|measurement| std::cmp::Reverse(measurement.verdict));
        // The drill of a site has two rounds, which share the limit.
        measurements.truncate(if self.drill.fault.site().is_some() {
            MAX_MEASUREMENTS / 2
        } else {
            MAX_MEASUREMENTS
        });

        update_drill(self.drill.number, |drill, _| {
            for event in events {
                add_event(drill, event.clone());
            }
            drill.workloads.retain(|measurement| measurement.is_failback != self.is_failback);
            drill.workloads.extend(measurements.iter().cloned());
            if drill.failure.is_none() {
                drill.failure = failure.map(str::to_owned);
            }
            drill.test_writes.clear();
            Ok(())
        })?;
        Ok(())
    }

    /// Returns the managed workloads that are running, and the checks of all their clients.
    fn workloads_to_watch<'s>(&'s self, before: &'s Status) -> (Vec<WatchedWorkload<'s>>, Vec<ClientCheck>) {
        let mut watched = Vec::new();
        let mut all_checks = Vec::new();
        for workload in &self.cluster.workloads {
            let is_watched = |state: &&WorkloadStatus| {
                state.running_host().is_some() && state.unmanaged_remaining_ms.is_none()
            };
            let Some(state) = before.workload_named(&workload.name).filter(is_watched) else {
                continue;
            };
            let checks = ClientCheck::for_workload(workload);
            let clients = if checks.is_empty() {
                Err("it has neither an HTTP or TCP `check` nor a `client` or a `program` in its `target`"
                    .to_owned())
            } else {
                Ok((all_checks.len()..).zip(checks.iter().cloned()).collect())
            };
            all_checks.extend(checks);
            watched.push(WatchedWorkload {
                workload,
                status_before: state,
                impact: self.expected_impact(workload, state, before),
                clients,
            });
        }
        (watched, all_checks)
    }

    fn expected_impact(&self, workload: &Workload, state: &WorkloadStatus, before: &Status) -> DrillImpact {
        let fault = &self.drill.fault;
        let hosts = fault.hosts(before);
        let runs_on_affected_host = state.running_host().is_some_and(|host| hosts.contains(&host));
        let has_affected_replica = state
            .replication
            .as_ref()
            .is_some_and(|replication| hosts.iter().any(|host| replication.replica_on(host).is_some()));
        if self.is_failback {
            let moves_home = !runs_on_affected_host && state.home_site.as_ref() == Some(&fault.target);
            return if moves_home { DrillImpact::Moved } else { DrillImpact::Unaffected };
        }
        match fault.kind {
            DrillKind::Workload if workload.name == fault.target => DrillImpact::Killed,
            DrillKind::Host | DrillKind::SiteCut if runs_on_affected_host => DrillImpact::Killed,
            DrillKind::Host | DrillKind::SiteCut if has_affected_replica => DrillImpact::LosesReplica,
            DrillKind::Site if runs_on_affected_host => DrillImpact::Moved,
            DrillKind::Host
            | DrillKind::Link
            | DrillKind::Workload
            | DrillKind::Site
            | DrillKind::SiteCut => DrillImpact::Unaffected,
        }
    }

    /// Lets the clients run before the fault. A workload that does not answer them now is not measured.
    fn warm_up_clients(
        &self,
        watched: &mut [WatchedWorkload<'_>],
        clients: &DrillClients,
        client_machine: &str,
    ) -> Result<(), JobError> {
        let started_at = Instant::now();
        let lacks_results = || {
            clients.remote_problem().is_some()
                || clients.map_attempts(|attempts| attempts.start_and_answer_ms.is_empty()).contains(&true)
        };
        while started_at.elapsed() < WARM_UP
            || (lacks_results() && started_at.elapsed() < FIRST_ANSWER_TIMEOUT)
        {
            self.run.pause(POLL_INTERVAL)?;
        }
        // A fault that no client observes would only do harm.
        if let Some(problem) = clients.remote_problem() {
            return Err(problem.into());
        }

        let is_steady = clients.map_attempts(ClientAttempts::is_steady);
        for workload in watched {
            let failing_checks: Vec<&ClientCheck> = workload
                .clients
                .iter()
                .flatten()
                .filter(|(client_index, _)| is_steady.get(*client_index) != Some(&true))
                .map(|(_, check)| check)
                .collect();
            if !failing_checks.is_empty() {
                workload.clients = Err(format!(
                    "before the fault, {client_machine} got no answer to {}",
                    client_check::describe(failing_checks.into_iter())
                ));
            }
        }
        clients.reset_attempts();
        Ok(())
    }

    /// Requests test writes (numbered rows that reveal lost writes) to each affected database, and waits
    /// until they have started.
    fn begin_writes(&self, watched: &[WatchedWorkload<'_>], before: &Status) -> Result<(), JobError> {
        let requests: BTreeMap<String, TestWrites> = watched
            .iter()
            .filter(|watched| {
                watched.impact != DrillImpact::Unaffected && writes::database(watched.workload).is_some()
            })
            .map(|watched| (watched.workload.name.clone(), self.choose_writer(watched, before)))
            .collect();
        if requests.is_empty() {
            return Ok(());
        }
        self.change_writes(
            |writes| writes.clone_from(&requests),
            |stage| !matches!(stage, TestWritesStage::Requested | TestWritesStage::Prepared),
        )?;
        Ok(())
    }

    /// Chooses a host that has a replica and survives the fault, preferably not the current primary.
    fn choose_writer(&self, watched: &WatchedWorkload<'_>, before: &Status) -> TestWrites {
        let lost_hosts = self.lost_hosts(before);
        let hosts = watched.workload.hosts.iter().filter_map(|id| Some(&self.cluster.host(*id)?.name));
        let survivors =
            hosts.filter(|host| before.view.contains(host) && !lost_hosts.contains(&host.as_str()));
        match survivors.max_by_key(|host| watched.status_before.running_host() != Some(host)) {
            Some(host) => TestWrites { writer_host: host.clone(), stage: TestWritesStage::Requested },
            None => TestWrites {
                writer_host: String::new(),
                stage: TestWritesStage::Failed("no other host has a replica".to_owned()),
            },
        }
    }

    /// Stops the test writes, and returns their results by workload.
    fn end_writes(&self) -> Result<BTreeMap<String, TestWrites>, JobError> {
        if read_drill(self.drill.number)?.test_writes.is_empty() {
            return Ok(BTreeMap::new());
        }
        let stop = |all_writes: &mut BTreeMap<String, TestWrites>| {
            for writes in all_writes.values_mut() {
                if writes.stage == TestWritesStage::Writing {
                    writes.stage = TestWritesStage::Stopping;
                }
            }
        };
        self.change_writes(stop, |stage| *stage != TestWritesStage::Stopping)
    }

    /// Changes the stages of the writes, and waits for a limited time until all writers have reacted.
    fn change_writes(
        &self,
        apply: impl Fn(&mut BTreeMap<String, TestWrites>),
        has_reacted: impl Fn(&TestWritesStage) -> bool,
    ) -> Result<BTreeMap<String, TestWrites>, JobError> {
        let started_at = Instant::now();
        let mut drill = update_drill(self.drill.number, |drill, _| {
            apply(&mut drill.test_writes);
            Ok(())
        })?;
        while !drill.test_writes.values().all(|writes| has_reacted(&writes.stage))
            && started_at.elapsed() < writes::SETTLE_TIMEOUT * 2
        {
            self.run.pause(POLL_INTERVAL)?;
            drill = read_drill(self.drill.number)?;
        }
        Ok(drill.test_writes)
    }

    /// The hosts that the fault takes out of the cluster.
    fn lost_hosts<'s>(&'s self, before: &'s Status) -> Vec<&'s str> {
        let loses_hosts =
            matches!(self.drill.fault.kind, DrillKind::Host | DrillKind::Link | DrillKind::SiteCut);
        if loses_hosts && !self.is_failback { self.drill.fault.hosts(before) } else { Vec::new() }
    }

    /// Waits until the fault has taken effect and each workload has recovered or run out of time. Lost hosts
    /// are not waited for. Returns `Some(reason)` if the drill as a whole has failed. The failures of single
    /// workloads are judged later.
    fn wait_for_recovery(
        &self,
        before: &Status,
        watched: &[WatchedWorkload<'_>],
        clients: &DrillClients,
        events: &mut Vec<DrillEvent>,
    ) -> Result<Option<String>, JobError> {
        let drill = self.drill;
        let lost_hosts = self.lost_hosts(before);
        let started_at = Instant::now();
        let mut took_effect_at = None;
        let mut previous_status = before.clone();
        let effect_timeout = match drill.fault.kind {
            DrillKind::Site => MOVE_TIMEOUT,
            DrillKind::SiteCut => fault::site_isolation_duration(self.cluster) + MAX_ORDER_AGE,
            DrillKind::Host | DrillKind::Link | DrillKind::Workload => DEFAULT_RECOVERY_TIMEOUT,
        };

        loop {
            self.run.pause(POLL_INTERVAL)?;
            let current_status = agent::status()?;
            let current_drill = read_drill(drill.number)?;
            events.extend(events_between(&previous_status, &current_status, drill, &lost_hosts));
            previous_status = current_status.clone();
            if let Some(reason) = current_drill
                .abort_reason
                .or_else(|| unrelated_fault(before, &current_status, &lost_hosts, watched))
            {
                return Err(reason.into());
            }
            if !current_drill.has_fault_begun && started_at.elapsed() > MAX_ORDER_AGE {
                let hosts = join_with_and(&lost_hosts);
                return Err(format!(
                    "the fault has not begun on {hosts}. See `journalctl -u palisade-jobs` there"
                )
                .into());
            }

            let have_hosts_left =
                lost_hosts.iter().all(|host| drill.has_incarnation_ended(host, &current_status));
            let has_taken_effect = match drill.fault.kind {
                _ if self.is_failback => true,
                DrillKind::Host => have_hosts_left || current_drill.has_fault_ended,
                DrillKind::Link if have_hosts_left => {
                    return Ok(Some(format!(
                        "{} left the cluster when one of its links was cut",
                        drill.fault.target
                    )));
                }
                DrillKind::Link => current_drill.has_fault_ended,
                // The workload still appears to run for a moment after the kill.
                DrillKind::Workload => started_at.elapsed() > WARM_UP * 2,
                DrillKind::Site => current_status
                    .workloads
                    .iter()
                    .flat_map(|workload| &workload.busy_hosts)
                    .all(|host| current_status.site_of(host) != drill.fault.site()),
                DrillKind::SiteCut => have_hosts_left,
            };
            if has_taken_effect && took_effect_at.is_none() {
                took_effect_at = Some(Instant::now());
            }
            let Some(took_effect_at) = took_effect_at else {
                if started_at.elapsed() > effect_timeout {
                    return Ok(Some(format!(
                        "the drill had no effect within {}",
                        format_seconds(duration_ms(effect_timeout))
                    )));
                }
                continue;
            };

            if self.are_all_settled(watched, clients, &current_status, took_effect_at) {
                return Ok(None);
            }
        }
    }

    /// Whether every workload has either recovered or used up its time to do so.
    fn are_all_settled(
        &self,
        watched: &[WatchedWorkload<'_>],
        clients: &DrillClients,
        current_status: &Status,
        took_effect_at: Instant,
    ) -> bool {
        let is_steady = clients.map_attempts(ClientAttempts::is_steady);
        let are_clients_reporting = clients.remote_problem().is_none();
        watched.iter().all(|watched| {
            let is_running =
                current_status.workload_named(&watched.workload.name).is_some_and(|state| !state.is_down());
            let is_answering = are_clients_reporting
                && watched
                    .clients
                    .iter()
                    .flatten()
                    .all(|(client_index, _)| is_steady.get(*client_index) == Some(&true));
            let is_unreachable = self.cluster.drills.client_machine.is_none()
                && watched.unreachable_reason(current_status).is_some();
            let timeout = match watched.workload.recovery_target.max_downtime {
                Some(target) => Duration::from_millis(target.0) + WATCH_BEYOND_TARGET,
                None => DEFAULT_RECOVERY_TIMEOUT,
            };
            (is_running && (is_answering || is_unreachable)) || took_effect_at.elapsed() > timeout
        })
    }
}

/// Describes a failure of a host or workload that the drill has not caused.
fn unrelated_fault(
    before: &Status,
    current_status: &Status,
    lost_hosts: &[&str],
    watched: &[WatchedWorkload<'_>],
) -> Option<String> {
    let mut other_members = before.view.iter().filter(|host| !lost_hosts.contains(&host.as_str()));
    if let Some(host) = other_members.find(|host| !current_status.view.contains(host)) {
        return Some(format!("host {host} has failed too"));
    }

    let should_keep_running = |watched: &&WatchedWorkload<'_>| {
        matches!(watched.impact, DrillImpact::Unaffected | DrillImpact::LosesReplica)
            && watched.status_before.running_host().is_none_or(|host| !lost_hosts.contains(&host))
    };
    let is_down = |watched: &&WatchedWorkload<'_>| {
        current_status.quorate
            && current_status.workload_named(&watched.workload.name).is_some_and(WorkloadStatus::is_down)
    };
    let failed = watched.iter().filter(should_keep_running).find(is_down)?;
    Some(format!("workload {} has failed too", failed.workload.name))
}

/// Returns an event for each step that the cluster has taken between two polls.
fn events_between(
    previous_status: &Status,
    current_status: &Status,
    drill: &Drill,
    lost_hosts: &[&str],
) -> Vec<DrillEvent> {
    let mut events = Vec::new();
    for host in lost_hosts {
        let is_member = |status: &Status| status.view.iter().any(|member| member == host);
        if is_member(previous_status) && !is_member(current_status) {
            events.push(new_event(&format!("the other hosts detected the loss of {host}")));
        }
        if !drill.has_incarnation_ended(host, previous_status)
            && drill.has_incarnation_ended(host, current_status)
        {
            events.push(new_event(&format!("{host} is confirmed off")));
        }
    }
    for (old, new) in previous_status.workloads.iter().zip(&current_status.workloads) {
        if old.running_host() != new.running_host()
            && let Some(host) = new.running_host()
        {
            events.push(new_event(&format!("{} runs on {host}", old.name)));
        }
    }
    events
}
