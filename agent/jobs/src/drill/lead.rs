//! The job `drill-lead`: leads a drill from a host that its fault spares, and writes the report.
//!
//! If this job is killed, the next run aborts the drill, waits until everything is back, and writes the report. If the host is lost, the
//! coordinator does so.

use std::process::Command;
use std::time::{Duration, Instant};

use palisade_client::drills::{Drill, DrillKind, DrillStage, DrillVerdict};
use palisade_client::notices::NotifyEvent;
use palisade_client::status::{HostState, SiteState};
use palisade_client::{OrderBody, Status};
use palisade_config::{Cluster, OrderKind};
use palisade_os::time::duration_ms;

use super::round::{DrillRound, MAX_ORDER_AGE, MOVE_TIMEOUT, POLL_INTERVAL};
use super::{abort, add_event, fault, new_event, note_name, order, preflight, read, update};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::time::now_ms;
use crate::{agent, notes, notify};

/// For so long after `fence_delay`, the members do not count a fence of the fault's host.
const EXEMPT: Duration = Duration::from_secs(300);
/// An agent accepts no longer exemption.
const EXEMPT_MAX: Duration = Duration::from_secs(600);
/// Servers with much memory need ten minutes to boot.
const RETURN: Duration = Duration::from_secs(900);
/// A fenced host that is still off after so long is powered on: the coordinator may have been lost between `off` and `on`.
const STILL_OFF: Duration = Duration::from_secs(20);
/// A backup may have begun just before the drill. No other one begins meanwhile, so the drill does not wait for longer.
const BACKUP: Duration = Duration::from_secs(900);

pub(super) struct DrillLeadJob {
    pub(super) cluster: Cluster,
    pub(super) drill_number: u32,
}

impl Job for DrillLeadJob {
    fn name(&self) -> &str {
        "drill-lead"
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn time_limit(&self) -> Duration {
        Duration::from_secs(25 * 3600)
    }

    fn assignment(&self, status: &Status) -> JobAssignment {
        notes::assign_to_note_host(
            status.newest_drill().filter(|head| head.drill_number() == Some(self.drill_number)),
            status,
        )
    }

    fn should_start(&self, _: bool) -> bool {
        true
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let drill = update(self.drill_number, |drill, status| {
            let leader = std::mem::replace(&mut drill.led_by, status.host.clone());
            let is_late = now_ms().saturating_sub(drill.began_ms) > duration_ms(MAX_ORDER_AGE);
            match drill.stage {
                _ if leader != status.host && !notes::is_host_dead_or_departed(&leader, status) => {
                    return Err(format!("host {leader} leads the drill"));
                }
                _ if leader != status.host => {
                    abort(drill, &format!("host {leader}, which led the drill, was lost"))
                }
                DrillStage::Ordered if !is_late => drill.stage = DrillStage::Preparing,
                DrillStage::Ordered
                | DrillStage::Preparing
                | DrillStage::InjectingFault
                | DrillStage::Recovering
                | DrillStage::Ended => {
                    abort(drill, &format!("the program that led the drill on {leader} was interrupted"));
                }
            }
            Ok(())
        })?;
        if drill.stage == DrillStage::Preparing {
            match self.measure(&drill, run) {
                Err(JobError::Failed(why)) => drop(update(self.drill_number, |drill, _| {
                    abort(drill, &why.message);
                    Ok(())
                })?),
                ended => ended?,
            }
        }
        self.end(run).map(|drill| drill.summary().into())
    }
}

impl DrillLeadJob {
    /// From the first client to the last answer. A failure aborts the drill.
    fn measure(&self, drill: &Drill, run: &JobRun<'_>) -> Result<(), JobError> {
        self.wait_for_backups(drill, run)?;
        let round = |is_return| DrillRound { cluster: &self.cluster, drill, run, is_failback: is_return };
        round(false).measure(|| Ok(self.cause_fault(drill).map(|()| None)?))?;
        if let Some(site) = drill.fault.site() {
            for host in drill.site_incarnations.keys() {
                self.note_host(&self.wait_for(host, drill, run)?)?;
            }
            round(true).measure(|| self.bring_home(site, run))?;
        }
        update(self.drill_number, |drill, _| {
            drill.stage = DrillStage::Recovering;
            Ok(())
        })?;
        Ok(())
    }

    fn wait_for_backups(&self, drill: &Drill, run: &JobRun<'_>) -> Result<(), JobError> {
        let (begun, mut told) = (Instant::now(), Vec::new());
        loop {
            let backups = preflight::running_backups(&drill.fault, &agent::status()?);
            if backups.is_empty()
                || begun.elapsed() > BACKUP
                || read(self.drill_number)?.stage != DrillStage::Preparing
            {
                return Ok(());
            }
            if told != backups {
                self.tell(&format!("the drill waits, because {}", backups.join(", and ")))?;
                told = backups;
            }
            run.pause(POLL_INTERVAL * 10)?;
        }
    }

    fn tell(&self, text: &str) -> Result<(), String> {
        update(self.drill_number, |drill, _| {
            add_event(drill, new_event(text));
            Ok(())
        })
        .map(drop)
    }

    /// Notes what has become of a host of the fault.
    fn note_host(&self, result: &Result<String, String>) -> Result<(), String> {
        update(self.drill_number, |drill, _| {
            let (Ok(text) | Err(text)) = result;
            add_event(drill, new_event(text));
            drill.failure = result.clone().err().or(drill.failure.take());
            drill.has_fault_ended = true;
            Ok(())
        })
        .map(drop)
    }

    fn cause_fault(&self, drill: &Drill) -> Result<(), String> {
        let status = agent::status()?;
        let objections = preflight::evaluate_running(&self.cluster, &drill.fault, &status)?.refusal_reasons();
        if !objections.is_empty() {
            return Err(order::describe_objections(&objections));
        }
        let body = OrderBody::new(&drill.fault.target, &format!("drill {}", self.drill_number));
        let length_ms = duration_ms(EXEMPT_MAX.min(EXEMPT + fault::fence_delay(&self.cluster)));
        for host in status.view.iter().filter(|_| drill.fault.host().is_some()) {
            let body = OrderBody { duration_ms: length_ms, ..OrderBody::new(&body.subject, &body.reason) };
            agent::send_order(OrderKind::Exempt, &body, Some(host))
                .map_err(|why| format!("{host} cannot be told of the drill: {why}"))?;
        }
        let order = match drill.fault.kind {
            DrillKind::Workload => Some((OrderKind::Kill, format!("{} is killed", body.subject))),
            DrillKind::Site => {
                Some((OrderKind::SiteAway, format!("the workloads leave site {}", body.subject)))
            }
            // The job `drill-fault` causes these.
            DrillKind::Host | DrillKind::Link | DrillKind::SiteCut => None,
        };
        update(self.drill_number, |drill, _| {
            if drill.stage != DrillStage::Preparing {
                return Err("it was ended before its fault".to_owned());
            }
            drill.stage = DrillStage::InjectingFault;
            if let Some((_, text)) = &order {
                (drill.has_fault_begun, drill.has_fault_ended) = (true, true);
                add_event(drill, new_event(text));
            }
            Ok(())
        })?;
        order.map_or(Ok(()), |(verb, _)| agent::send_order(verb, &body, None).map(drop))
    }

    /// By the command of an operator, which waits for copies and backups. Returns why it has failed.
    fn bring_home(&self, site: &str, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        read(self.drill_number)?.abort_reason.map_or(Ok(()), Err)?;
        self.tell(&format!("the workloads of site {site} fail back"))?;
        let own = std::env::current_exe().map_err(|error| error.to_string())?.with_file_name("palisade");
        let reason = format!("drill {}", self.drill_number);
        let (ended, _) = run.run_within(
            MOVE_TIMEOUT,
            Command::new(own).args(["site", "back", site, "--reason", &reason]),
            b"",
        )?;
        Ok(ended.check_success().err())
    }

    /// Waits for the fault's host, ends its exemption, and writes the report.
    fn end(&self, run: &JobRun<'_>) -> Result<Drill, JobError> {
        let drill = read(self.drill_number)?;
        if let Some(host) = drill.fault.host().filter(|_| drill.has_fault_begun) {
            self.note_host(&self.wait_for(host, &drill, run)?)?;
        }
        let status = agent::status()?;
        if let Some(host) = drill.fault.host() {
            for member in &status.view {
                // It also ends by itself.
                drop(agent::send_order(
                    OrderKind::EndExempt,
                    &OrderBody::new(host, &format!("drill {} is over", self.drill_number)),
                    Some(member),
                ));
            }
        }
        let is_away =
            |site: &&str| status.sites.iter().any(|one| one.name == *site && one.state == SiteState::Drained);
        if let Some(site) = drill.fault.site().filter(|site| drill.has_fault_begun && is_away(site)) {
            agent::send_order(
                OrderKind::SiteBack,
                &OrderBody::new(site, &format!("drill {} is over", self.drill_number)),
                None,
            )?;
            self.tell(&format!(
                "site {site} may run workloads again. To fail them back, run `palisade site back {site}`"
            ))?;
        }
        let drill = update(self.drill_number, |drill, _| {
            if !drill.has_fault_begun {
                add_event(drill, new_event("no fault was caused"));
            }
            drill.test_writes.clear();
            let failed = drill.failure.iter().map(|_| DrillVerdict::Failed);
            let aborted = drill.abort_reason.iter().map(|_| DrillVerdict::Aborted);
            let worst = drill.workloads.iter().map(|one| one.verdict).chain(failed).chain(aborted).max();
            (drill.stage, drill.verdict, drill.ended_ms) =
                (DrillStage::Ended, worst.or(Some(DrillVerdict::Passed)), Some(now_ms()));
            Ok(())
        })?;
        // A drill with an alarm is sent as an incident.
        if notes::NoteContent::head(&drill).alarm.is_none() {
            notify::post_message(
                &self.cluster,
                NotifyEvent::Drill,
                &note_name(self.drill_number),
                &drill.summary(),
            )?;
        }
        Ok(drill)
    }

    /// What has become of the fault's host, or why it is not back.
    fn wait_for(
        &self,
        host: &str,
        drill: &Drill,
        run: &JobRun<'_>,
    ) -> Result<Result<String, String>, JobError> {
        let (begun, mut powered) = (Instant::now(), Instant::now());
        loop {
            let (status, noted) = (
                agent::status().unwrap_or_default(),
                read(self.drill_number).unwrap_or_else(|_| drill.clone()),
            );
            let state = status.host_named(host).map(|host| &host.state);
            match (state, drill.has_incarnation_ended(host, &status)) {
                // It need not have booted: a host also leaves by itself when it hears of its fence.
                (Some(HostState::Member), true) => return Ok(Ok(format!("{host} is a member again"))),
                // A host that has just fallen silent still counts as a member.
                (Some(HostState::Member), false)
                    if noted.has_fault_ended
                        || begun.elapsed() > fault::max_silence_duration(&self.cluster) =>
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
                    drop(agent::send_order(
                        OrderKind::Unfence,
                        &OrderBody::new(host, &format!("drill {} has powered it off", self.drill_number)),
                        None,
                    ));
                }
                _ => {}
            }
            run.pause(POLL_INTERVAL * 2)?;
        }
    }
}
