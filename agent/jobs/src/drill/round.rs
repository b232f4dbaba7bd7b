//! One measurement of a drill: the clients begin, something is done to the cluster, and the clients ask until everything is back.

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
use super::{add_event, fault, new_event, read, update, writes};
use crate::agent;
use crate::job::JobError;
use crate::run::JobRun;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// An order that has waited for longer is not carried out, and neither is a fault.
pub(super) const MAX_ORDER_AGE: Duration = Duration::from_secs(30);
/// The clients ask for so long before the fault. A client without an answer by then has [`FIRST_ANSWER`].
const BEFORE: Duration = Duration::from_secs(1);
const FIRST_ANSWER: Duration = Duration::from_secs(8);
/// A workload without a target has failed if it is not back by then. The same holds for a fault without an end.
const RECOVERY: Duration = Duration::from_secs(600);
/// A workload with a target is watched for so much longer, so that the report can say by how much it has missed the target.
const OVERTIME: Duration = Duration::from_secs(20);
/// Guests migrate with their memory.
pub(super) const MOVE_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// The most workloads of a round, the worst first (SAFE-12).
const MEASURED_MAX: usize = 100;

pub(super) struct DrillRound<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) drill: &'a Drill,
    pub(super) run: &'a JobRun<'a>,
    /// The workloads of a site move home again.
    pub(super) is_failback: bool,
}

impl DrillRound<'_> {
    /// `act` returns why the drill has failed. An error aborts the drill.
    pub(super) fn measure(
        &self,
        act: impl FnOnce() -> Result<Option<String>, JobError>,
    ) -> Result<(), JobError> {
        let (before, number) = (agent::status()?, self.drill.number);
        let (mut watched, questions) = self.watched(&before);
        let machine = self.cluster.drills.client_machine.as_deref();
        let clients = DrillClients::start(&questions, machine);
        self.begin_writes(&watched, &before)?;
        self.try_clients(&mut watched, &clients, machine.unwrap_or(&before.host))?;
        let (mut failure, mut events) = (act()?, Vec::new());
        let followed = self.follow(&before, &watched, &clients, &mut events);
        if let Some(why) = clients.remote_problem() {
            watched.iter_mut().for_each(|one| one.clients = Err(why.clone()));
        }
        let (after, attempts) = (agent::status()?, clients.map_attempts(ClientAttempts::clone));
        for one in watched.iter_mut().filter(|_| machine.is_none()) {
            one.clients = one.unreachable_reason(&after).map_or(one.clients.clone(), Err);
        }
        let (writes, lost) = (self.end_writes()?, self.lost_hosts(&before));
        let seen = |one: &WatchedWorkload<'_>| RoundObservation {
            attempts: &attempts,
            writes: writes.get(&one.workload.name),
            status_after: &after,
            lost_hosts: &lost,
            client_machine: machine,
            no_ingress_reason: clients.no_ingress_reason.as_deref(),
        };
        let measured = watched.iter().filter_map(|one| one.measure(&seen(one))).filter(|_| followed.is_ok());
        let mut measured: Vec<WorkloadMeasurement> =
            measured.map(|one| WorkloadMeasurement { is_failback: self.is_failback, ..one }).collect();
        measured.sort_by_key(|one| std::cmp::Reverse(one.verdict));
        measured.truncate(if self.drill.fault.site().is_some() { MEASURED_MAX / 2 } else { MEASURED_MAX });
        failure = failure.or(followed.as_ref().ok().cloned().flatten());
        update(number, |drill, _| {
            events.iter().for_each(|event| add_event(drill, event.clone()));
            drill.workloads.retain(|one| one.is_failback != self.is_failback);
            drill.workloads.extend(measured.iter().cloned());
            drill.failure = drill.failure.take().or_else(|| failure.clone());
            drill.test_writes.clear();
            Ok(())
        })?;
        followed.map(drop)
    }

    /// The running workloads, and the questions of all their clients.
    fn watched<'s>(&'s self, before: &'s Status) -> (Vec<WatchedWorkload<'s>>, Vec<ClientCheck>) {
        let (mut watched, mut all) = (Vec::new(), Vec::new());
        for workload in &self.cluster.workloads {
            let is_watched = |state: &&WorkloadStatus| {
                state.running_host().is_some() && state.unmanaged_remaining_ms.is_none()
            };
            let Some(state) = before.workload_named(&workload.name).filter(is_watched) else {
                continue;
            };
            let questions = ClientCheck::for_workload(workload);
            let clients = match questions.is_empty() {
                true => Err(
                    "it has neither a `check` by HTTP or TCP, nor a `client` or a `program` in its `target`"
                        .to_owned(),
                ),
                false => Ok((all.len()..).zip(questions.iter().cloned()).collect()),
            };
            all.extend(questions);
            watched.push(WatchedWorkload {
                workload,
                status_before: state,
                impact: self.blow(workload, state, before),
                clients,
            });
        }
        (watched, all)
    }

    fn blow(&self, workload: &Workload, state: &WorkloadStatus, before: &Status) -> DrillImpact {
        let (fault, hosts) = (&self.drill.fault, self.drill.fault.hosts(before));
        let is_there = state.running_host().is_some_and(|host| hosts.contains(&host));
        let has_copy_there = state
            .replication
            .as_ref()
            .is_some_and(|copies| hosts.iter().any(|host| copies.replica_on(host).is_some()));
        match fault.kind {
            _ if self.is_failback && !is_there && state.home_site.as_ref() == Some(&fault.target) => {
                DrillImpact::Moved
            }
            _ if self.is_failback => DrillImpact::Unaffected,
            DrillKind::Workload if workload.name == fault.target => DrillImpact::Killed,
            DrillKind::Host | DrillKind::SiteCut if is_there => DrillImpact::Killed,
            DrillKind::Host | DrillKind::SiteCut if has_copy_there => DrillImpact::LosesReplica,
            DrillKind::Site if is_there => DrillImpact::Moved,
            DrillKind::Host
            | DrillKind::Link
            | DrillKind::Workload
            | DrillKind::Site
            | DrillKind::SiteCut => DrillImpact::Unaffected,
        }
    }

    /// A workload that does not answer before the fault is not measured.
    fn try_clients(
        &self,
        watched: &mut [WatchedWorkload<'_>],
        clients: &DrillClients,
        from: &str,
    ) -> Result<(), JobError> {
        let begun = Instant::now();
        let is_silent = || {
            clients.remote_problem().is_some()
                || clients.map_attempts(|attempts| attempts.start_and_answer_ms.is_empty()).contains(&true)
        };
        while begun.elapsed() < BEFORE || (is_silent() && begun.elapsed() < FIRST_ANSWER) {
            self.run.pause(POLL_INTERVAL)?;
        }
        // A fault that no client sees would only do harm.
        clients.remote_problem().map_or(Ok(()), Err)?;
        let answers = clients.map_attempts(ClientAttempts::is_steady);
        for one in watched {
            let silent: Vec<&ClientCheck> = one
                .clients
                .iter()
                .flatten()
                .filter(|(at, _)| answers.get(*at) != Some(&true))
                .map(|(_, question)| question)
                .collect();
            if !silent.is_empty() {
                one.clients = Err(format!(
                    "beforehand, {from} got no answer to {}",
                    client_check::describe(silent.into_iter())
                ));
            }
        }
        clients.reset_attempts();
        Ok(())
    }

    /// Each affected database gets a writer: a host with a copy that the fault spares.
    fn begin_writes(&self, watched: &[WatchedWorkload<'_>], before: &Status) -> Result<(), JobError> {
        let lost = self.lost_hosts(before);
        let wanted = watched
            .iter()
            .filter(|one| one.impact != DrillImpact::Unaffected && writes::database(one.workload).is_some());
        let wanted = wanted.map(|one| {
            let hosts = one.workload.hosts.iter().filter_map(|id| Some(&self.cluster.host(*id)?.name));
            let spared = hosts.filter(|host| before.view.contains(host) && !lost.contains(&host.as_str()));
            let writes = match spared.max_by_key(|host| one.status_before.running_host() != Some(host)) {
                Some(host) => TestWrites { writer_host: host.clone(), stage: TestWritesStage::Requested },
                None => TestWrites {
                    writer_host: String::new(),
                    stage: TestWritesStage::Failed("no other host has a replica".to_owned()),
                },
            };
            (one.workload.name.clone(), writes)
        });
        let wanted: BTreeMap<String, TestWrites> = wanted.collect();
        if wanted.is_empty() {
            return Ok(());
        }
        self.change_writes(
            |writes| writes.clone_from(&wanted),
            |stage| !matches!(stage, TestWritesStage::Requested | TestWritesStage::Prepared),
        )
        .map(drop)
    }

    fn end_writes(&self) -> Result<BTreeMap<String, TestWrites>, JobError> {
        if read(self.drill.number)?.test_writes.is_empty() {
            return Ok(BTreeMap::new());
        }
        let stop = |all: &mut BTreeMap<String, TestWrites>| {
            all.values_mut()
                .filter(|one| one.stage == TestWritesStage::Writing)
                .for_each(|one| one.stage = TestWritesStage::Stopping);
        };
        self.change_writes(stop, |stage| *stage != TestWritesStage::Stopping)
    }

    /// Changes the stages, and waits for a while until all of them have gone on.
    fn change_writes(
        &self,
        apply: impl Fn(&mut BTreeMap<String, TestWrites>),
        has_gone_on: impl Fn(&TestWritesStage) -> bool,
    ) -> Result<BTreeMap<String, TestWrites>, JobError> {
        let begun = Instant::now();
        let mut drill = update(self.drill.number, |drill, _| {
            apply(&mut drill.test_writes);
            Ok(())
        })?;
        while !drill.test_writes.values().all(|one| has_gone_on(&one.stage))
            && begun.elapsed() < writes::SETTLE_TIMEOUT * 2
        {
            self.run.pause(POLL_INTERVAL)?;
            drill = read(self.drill.number)?;
        }
        Ok(drill.test_writes)
    }

    /// The hosts that the fault takes out of the cluster.
    fn lost_hosts<'s>(&'s self, before: &'s Status) -> Vec<&'s str> {
        let is_lost = matches!(self.drill.fault.kind, DrillKind::Host | DrillKind::Link | DrillKind::SiteCut);
        if is_lost && !self.is_failback { self.drill.fault.hosts(before) } else { Vec::new() }
    }

    /// Until all is back but the lost hosts. Returns why the drill has failed, apart from the workloads.
    fn follow(
        &self,
        before: &Status,
        watched: &[WatchedWorkload<'_>],
        clients: &DrillClients,
        events: &mut Vec<DrillEvent>,
    ) -> Result<Option<String>, JobError> {
        let (drill, lost) = (self.drill, self.lost_hosts(before));
        let (begun, mut over_since, mut last) = (Instant::now(), None, before.clone());
        let limit = match drill.fault.kind {
            DrillKind::Site => MOVE_TIMEOUT,
            DrillKind::SiteCut => fault::site_isolation_duration(self.cluster) + MAX_ORDER_AGE,
            DrillKind::Host | DrillKind::Link | DrillKind::Workload => RECOVERY,
        };
        loop {
            self.run.pause(POLL_INTERVAL)?;
            let (now, noted) = (agent::status()?, read(drill.number)?);
            events.extend(changes(&last, &now, drill, &lost));
            last = now.clone();
            if let Some(why) = noted.abort_reason.or_else(|| real_fault(before, &now, &lost, watched)) {
                return Err(why.into());
            }
            if !noted.has_fault_begun && begun.elapsed() > MAX_ORDER_AGE {
                let hosts = join_with_and(&lost);
                return Err(format!(
                    "the fault has not begun on {hosts}. See `journalctl -u palisade-jobs` there"
                )
                .into());
            }
            let are_lost = lost.iter().all(|host| drill.has_incarnation_ended(host, &now));
            let is_over = match drill.fault.kind {
                _ if self.is_failback => true,
                DrillKind::Host => are_lost || noted.has_fault_ended,
                DrillKind::Link if are_lost => {
                    return Ok(Some(format!("{} was lost with one of its links", drill.fault.target)));
                }
                DrillKind::Link => noted.has_fault_ended,
                // Until the kill has taken effect, the workload seems to run on.
                DrillKind::Workload => begun.elapsed() > BEFORE * 2,
                DrillKind::Site => now
                    .workloads
                    .iter()
                    .flat_map(|one| &one.busy_hosts)
                    .all(|host| now.site_of(host) != drill.fault.site()),
                DrillKind::SiteCut => are_lost,
            };
            over_since = over_since.or(is_over.then(Instant::now));
            let Some(since) = over_since else {
                if begun.elapsed() > limit {
                    return Ok(Some(format!(
                        "the drill had no effect within {}",
                        format_seconds(duration_ms(limit))
                    )));
                }
                continue;
            };
            let (steady, are_heard) =
                (clients.map_attempts(ClientAttempts::is_steady), clients.remote_problem().is_none());
            let is_decided = |one: &WatchedWorkload<'_>| {
                let runs = now.workload_named(&one.workload.name).is_some_and(|state| !state.is_down());
                let answers =
                    are_heard && one.clients.iter().flatten().all(|(at, _)| steady.get(*at) == Some(&true));
                let patience = one
                    .workload
                    .recovery_target
                    .max_downtime
                    .map_or(RECOVERY, |target| Duration::from_millis(target.0) + OVERTIME);
                let is_in_vain =
                    self.cluster.drills.client_machine.is_none() && one.unreachable_reason(&now).is_some();
                (runs && (answers || is_in_vain)) || since.elapsed() > patience
            };
            if watched.iter().all(is_decided) {
                return Ok(None);
            }
        }
    }
}

/// A fault that is not the drill's.
fn real_fault(
    before: &Status,
    now: &Status,
    lost: &[&str],
    watched: &[WatchedWorkload<'_>],
) -> Option<String> {
    let mut others = before.view.iter().filter(|host| !lost.contains(&host.as_str()));
    let host = others.find(|host| !now.view.contains(host)).map(|host| format!("host {host} has failed too"));
    let is_down = |one: &&WatchedWorkload<'_>| {
        now.quorate && now.workload_named(&one.workload.name).is_some_and(WorkloadStatus::is_down)
    };
    let is_spared = |one: &&WatchedWorkload<'_>| {
        matches!(one.impact, DrillImpact::Unaffected | DrillImpact::LosesReplica)
            && one.status_before.running_host().is_none_or(|host| !lost.contains(&host))
    };
    host.or_else(|| {
        watched
            .iter()
            .filter(is_spared)
            .find(is_down)
            .map(|one| format!("workload {} has failed too", one.workload.name))
    })
}

/// The steps of the cluster between two looks.
fn changes(last: &Status, now: &Status, drill: &Drill, lost: &[&str]) -> Vec<DrillEvent> {
    let mut texts = Vec::new();
    for host in lost {
        let is_member = |status: &Status| status.view.iter().any(|member| member == host);
        texts.extend(
            (is_member(last) && !is_member(now))
                .then(|| format!("the other hosts have noticed the loss of {host}")),
        );
        texts.extend(
            (!drill.has_incarnation_ended(host, last) && drill.has_incarnation_ended(host, now))
                .then(|| format!("{host} is confirmed off")),
        );
    }
    for (old, new) in last
        .workloads
        .iter()
        .zip(&now.workloads)
        .filter(|(old, new)| old.running_host() != new.running_host())
    {
        texts.extend(new.running_host().map(|host| format!("{} runs on {host}", old.name)));
    }
    texts.iter().map(|text| new_event(text)).collect()
}
