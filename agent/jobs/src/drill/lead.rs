//! The job `drill-lead`: leads a drill from a host that its fault spares, and writes the report.
//!
//! If this job is killed, the next run aborts the drill, waits until everything is back, and writes the report. If the host is lost, the
//! coordinator does so.

use std::time::{Duration, Instant};

use palisade_client::drills::{Drill, DrillEvent, DrillKind, DrillVerdict, Measured, Stage};
use palisade_client::jobs::ms;
use palisade_client::notices::NotifyEvent;
use palisade_client::status::{HostState, WorkloadStatus};
use palisade_client::{OrderBody, Status, seconds};
use palisade_core::config::{Cluster, Verb};

use super::client::{Attempts, Clients, Service};
use super::verdict::Watched;
use super::{abort, add_event, change, event, fault, note, order, outlook, read};
use crate::job::{Job, ON_DEMAND, RunsHere, Stopped, Succeeded};
use crate::run::Run;
use crate::time::now_ms;
use crate::{agent, notes, notify};

const LOOK: Duration = Duration::from_millis(100);
/// The clients ask for so long before the fault.
const BEFORE: Duration = Duration::from_secs(1);
/// An order that has waited for longer is not carried out, and neither is a fault.
const LATE: Duration = Duration::from_secs(30);
/// For so long, the members do not count a fence of the fault's host.
const EXEMPT: Duration = Duration::from_secs(300);
/// A workload that is not back by then has failed, unless its target allows more.
const RECOVERY: Duration = Duration::from_secs(600);
/// Servers with much memory need ten minutes to boot.
const RETURN: Duration = Duration::from_secs(900);
/// A fenced host that is still off after so long is powered on: the coordinator may have been lost between `off` and `on`.
const STILL_OFF: Duration = Duration::from_secs(20);
/// The most workloads of a report, the worst first (SAFE-12).
const MEASURED_MAX: usize = 100;

pub(super) struct Lead {
    pub(super) cluster: Cluster,
    pub(super) number: u32,
}

impl Job for Lead {
    fn name(&self) -> &str {
        "drill-lead"
    }

    fn every(&self) -> Duration {
        ON_DEMAND
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(25 * 3600)
    }

    fn runs_here(&self, status: &Status) -> RunsHere {
        notes::where_it_runs(status.newest_drill().filter(|head| head.drill() == Some(self.number)), status)
    }

    fn begins(&self, _: bool) -> bool {
        true
    }

    fn pause(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &Run<'_>) -> Result<Succeeded, Stopped> {
        let drill = change(self.number, |drill, status| {
            let leader = std::mem::replace(&mut drill.led_by, status.host.clone());
            let is_late = now_ms().saturating_sub(drill.began_ms) > ms(LATE);
            match drill.stage {
                _ if leader != status.host && !notes::is_gone(&leader, status) => {
                    return Err(format!("host {leader} leads the drill"));
                }
                _ if leader != status.host => {
                    abort(drill, &format!("host {leader}, which led the drill, was lost"))
                }
                Stage::Ordered if !is_late => drill.stage = Stage::Preparing,
                Stage::Ordered | Stage::Preparing | Stage::Fault | Stage::Ending | Stage::Ended => {
                    abort(drill, &format!("the program that led the drill on {leader} was interrupted"));
                }
            }
            Ok(())
        })?;
        if drill.stage == Stage::Preparing {
            match self.measure(&drill, run) {
                Err(Stopped::Failed(why)) => drop(change(self.number, |drill, _| {
                    abort(drill, &why.text);
                    Ok(())
                })?),
                ended => ended?,
            }
        }
        self.end(run).map(|drill| drill.summary().into())
    }
}

impl Lead {
    /// From the first client to the last answer. A failure aborts the drill.
    fn measure(&self, drill: &Drill, run: &Run<'_>) -> Result<(), Stopped> {
        let before = agent::status()?;
        let (mut watched, mut services) = (Vec::new(), Vec::new());
        for workload in &self.cluster.workloads {
            let Some(state) = before.workload_named(&workload.name).filter(|state| state.runs_on().is_some())
            else {
                continue;
            };
            let is_hit = match drill.fault.kind {
                DrillKind::Host => state.runs_on() == drill.fault.host(),
                DrillKind::Link => false,
                DrillKind::Workload => workload.name == drill.fault.about,
            };
            let client = Service::of(workload).map(|service| {
                services.push(service.clone());
                (services.len() - 1, service)
            });
            let client = client.ok_or_else(|| {
                "it has neither a `check` by HTTP or TCP, nor a `client` in its `target`".to_owned()
            });
            let lost_copy = state.copies.as_ref().and_then(|copies| copies.of(&drill.fault.about));
            let loses_copy = drill.fault.kind == DrillKind::Host && !is_hit && lost_copy.is_some();
            watched.push(Watched { workload, before: state, is_hit, loses_copy, client });
        }
        let clients = Clients::start(services);
        run.pause(BEFORE)?;
        let answers = clients.each(Attempts::is_steady);
        for one in &mut watched {
            if let Some((_, service)) =
                one.client.as_ref().ok().filter(|(at, _)| answers.get(*at) != Some(&true))
            {
                one.client = Err(format!("before the fault, {} got no answer to {service}", before.host));
            }
        }
        clients.begin_anew();
        self.cause_fault(drill)?;
        let (mut events, mut failure) = (Vec::new(), None);
        let followed =
            self.follow(drill, &before, &watched, &clients, &mut events, run).map(|found| failure = found);
        let (after, attempts) = (agent::status()?, clients.each(Attempts::clone));
        let mut measured: Vec<Measured> = watched
            .iter()
            .filter_map(|one| one.measured(&attempts, &after))
            .filter(|_| followed.is_ok())
            .collect();
        measured.sort_by_key(|one| std::cmp::Reverse(one.verdict));
        measured.truncate(MEASURED_MAX);
        change(self.number, |drill, _| {
            events.iter().for_each(|event| add_event(drill, event.clone()));
            // The loss of another host also fails the fault's own host, so it comes first.
            if let Err(why) = &followed {
                abort(drill, &why.to_string());
            }
            (drill.stage, drill.workloads) = (Stage::Ending, measured.clone());
            drill.failure = drill.failure.take().or_else(|| failure.clone());
            Ok(())
        })?;
        Ok(())
    }

    fn cause_fault(&self, drill: &Drill) -> Result<(), String> {
        let status = agent::status()?;
        let objections = outlook::without_the_newest(&self.cluster, &drill.fault, &status)?.objections;
        if !objections.is_empty() {
            return Err(order::in_words(&objections));
        }
        let body = OrderBody::new(&drill.fault.about, &format!("drill {}", self.number));
        let is_workload = drill.fault.kind == DrillKind::Workload;
        for host in status.view.iter().filter(|_| !is_workload) {
            let body = OrderBody { length_ms: ms(EXEMPT), ..OrderBody::new(&body.host, &body.reason) };
            agent::order(Verb::Exempt, &body, Some(host))
                .map_err(|why| format!("{host} cannot be told of the drill: {why}"))?;
        }
        change(self.number, |drill, _| {
            if drill.stage != Stage::Preparing {
                return Err("it was ended before its fault".to_owned());
            }
            drill.stage = Stage::Fault;
            if is_workload {
                (drill.has_fault_begun, drill.has_fault_ended) = (true, true);
                add_event(drill, event(&format!("{} is killed", body.host)));
            }
            Ok(())
        })?;
        if is_workload { agent::order(Verb::Kill, &body, None).map(drop) } else { Ok(()) }
    }

    /// Until all is back but the fenced host. Returns why the drill has failed, apart from the workloads.
    fn follow(
        &self,
        drill: &Drill,
        before: &Status,
        watched: &[Watched<'_>],
        clients: &Clients,
        events: &mut Vec<DrillEvent>,
        run: &Run<'_>,
    ) -> Result<Option<String>, Stopped> {
        let targets = watched
            .iter()
            .filter_map(|one| one.workload.target.recovery)
            .map(|target| Duration::from_millis(target.0));
        let (begun, limit, mut last) =
            (Instant::now(), targets.fold(RECOVERY, Duration::max), before.clone());
        loop {
            run.pause(LOOK)?;
            let (now, noted) = (agent::status()?, read(self.number)?);
            events.extend(changes(&last, &now, drill));
            last = now.clone();
            if let Some(why) = noted.aborted.or_else(|| real_fault(before, &now, drill, watched)) {
                return Err(why.into());
            }
            if !noted.has_fault_begun && begun.elapsed() > LATE {
                return Err(format!(
                    "{0} has not begun the fault. See `journalctl -u palisade-jobs` on {0}",
                    drill.fault.about
                )
                .into());
            }
            let is_lost = has_ended(drill, &now);
            let is_over = match drill.fault.kind {
                DrillKind::Host => is_lost || noted.has_fault_ended,
                DrillKind::Link if is_lost => {
                    return Ok(Some(format!("{} was lost with one of its links", drill.fault.about)));
                }
                DrillKind::Link => noted.has_fault_ended,
                // Until the kill has taken effect, the workload seems to run on.
                DrillKind::Workload => begun.elapsed() > BEFORE * 2,
            };
            let steady = clients.each(Attempts::is_steady);
            let is_back = |one: &Watched<'_>| {
                let runs = now.workload_named(&one.workload.name).is_some_and(|state| !state.is_down());
                runs && one.client.as_ref().ok().is_none_or(|(at, _)| steady.get(*at) == Some(&true))
            };
            if (is_over && watched.iter().all(is_back)) || begun.elapsed() > limit {
                return Ok((!is_over).then(|| format!("the fault had no end within {}", seconds(ms(limit)))));
            }
        }
    }

    /// Waits for the fault's host, ends its exemption, and writes the report.
    fn end(&self, run: &Run<'_>) -> Result<Drill, Stopped> {
        let drill = read(self.number)?;
        let result = drill
            .fault
            .host()
            .filter(|_| drill.has_fault_begun)
            .map(|host| self.wait_for(host, &drill, run))
            .transpose()?;
        let status = agent::status()?;
        if let Some(host) = drill.fault.host() {
            for member in &status.view {
                // It also ends by itself.
                drop(agent::order(
                    Verb::EndExempt,
                    &OrderBody::new(host, &format!("drill {} is over", self.number)),
                    Some(member),
                ));
            }
        }
        let drill = change(self.number, |drill, _| {
            match &result {
                Some(Ok(text)) => add_event(drill, event(text)),
                Some(Err(why)) => {
                    add_event(drill, event(why));
                    drill.failure = Some(why.clone());
                }
                None if !drill.has_fault_begun => add_event(drill, event("no fault was caused")),
                None => {}
            }
            let failed = drill.failure.iter().map(|_| DrillVerdict::Failed);
            let aborted = drill.aborted.iter().map(|_| DrillVerdict::Aborted);
            let worst = drill.workloads.iter().map(|one| one.verdict).chain(failed).chain(aborted).max();
            (drill.stage, drill.verdict, drill.ended_ms) =
                (Stage::Ended, worst.or(Some(DrillVerdict::Passed)), Some(now_ms()));
            Ok(())
        })?;
        // A drill with an alarm is sent as an incident.
        if notes::Content::head(&drill).alarm.is_none() {
            notify::post(&self.cluster, NotifyEvent::Drill, &note(self.number), &drill.summary())?;
        }
        Ok(drill)
    }

    /// What has become of the fault's host, or why it is not back.
    fn wait_for(&self, host: &str, drill: &Drill, run: &Run<'_>) -> Result<Result<String, String>, Stopped> {
        let (begun, mut powered) = (Instant::now(), Instant::now());
        loop {
            let (status, noted) =
                (agent::status().unwrap_or_default(), read(self.number).unwrap_or_else(|_| drill.clone()));
            let state = status.host_named(host).map(|host| &host.state);
            match (state, has_ended(drill, &status)) {
                (Some(HostState::Member), true) => {
                    return Ok(Ok(format!("{host} has booted, and is a member again")));
                }
                // A host that has just fallen silent still counts as a member.
                (Some(HostState::Member), false)
                    if noted.has_fault_ended || begun.elapsed() > fault::SILENCE =>
                {
                    return Ok(Ok(format!("{host} was not powered off, and is a member")));
                }
                _ if begun.elapsed() > RETURN || noted.is_dismissed => {
                    let state = state.map_or("unknown", HostState::name);
                    return Ok(Err(format!(
                        "{host} has not come back: its state is `{state}`. `palisade why {host}` shows what happened"
                    )));
                }
                (Some(HostState::Dead), _) if powered.elapsed() > STILL_OFF => {
                    powered = Instant::now() + RETURN;
                    // The result shows in the state of the host.
                    drop(agent::order(
                        Verb::Unfence,
                        &OrderBody::new(host, &format!("drill {} has powered it off", self.number)),
                        None,
                    ));
                }
                _ => {}
            }
            run.pause(LOOK * 2)?;
        }
    }
}

/// Whether the life that the fault was for is over.
fn has_ended(drill: &Drill, status: &Status) -> bool {
    let host = drill.fault.host().and_then(|host| status.host_named(host));
    host.is_some_and(|host| {
        host.incarnation != drill.incarnation || matches!(host.state, HostState::Dead | HostState::Left)
    })
}

/// A fault that is not the drill's.
fn real_fault(before: &Status, now: &Status, drill: &Drill, watched: &[Watched<'_>]) -> Option<String> {
    let mut others = before.view.iter().filter(|host| Some(host.as_str()) != drill.fault.host());
    let lost = others.find(|host| !now.view.contains(host)).map(|host| format!("host {host} has failed too"));
    let is_down = |one: &&Watched<'_>| {
        now.quorate && now.workload_named(&one.workload.name).is_some_and(WorkloadStatus::is_down)
    };
    let spared = || watched.iter().filter(|one| !one.is_hit && one.before.runs_on() != drill.fault.host());
    lost.or_else(|| {
        spared().find(is_down).map(|one| format!("workload {} has failed too", one.workload.name))
    })
}

/// The steps of the cluster between two looks.
fn changes(last: &Status, now: &Status, drill: &Drill) -> Vec<DrillEvent> {
    let mut texts = Vec::new();
    if let Some(host) = drill.fault.host() {
        let is_member = |status: &Status| status.view.iter().any(|member| member == host);
        texts.extend(
            (is_member(last) && !is_member(now))
                .then(|| format!("the other hosts have noticed the loss of {host}")),
        );
        texts.extend(
            (!has_ended(drill, last) && has_ended(drill, now)).then(|| format!("{host} is proven dead")),
        );
    }
    for (old, new) in
        last.workloads.iter().zip(&now.workloads).filter(|(old, new)| old.runs_on() != new.runs_on())
    {
        texts.extend(new.runs_on().map(|host| format!("{} runs on {host}", old.name)));
    }
    texts.iter().map(|text| event(text)).collect()
}
