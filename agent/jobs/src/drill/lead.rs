//! The job `drill-lead`: leads a drill from a host that the fault does not affect, and writes the report.
//!
//! If the job is killed, its next run aborts the drill, waits until the affected host is back, and writes the
//! report. If the leading host is lost, the coordinator takes over and does the same.

use std::time::{Duration, Instant};

use palisade_client::drills::{Drill, DrillKind, DrillStage, DrillVerdict};
use palisade_client::notices::NotifyEvent;
use palisade_client::status::{HostState, SiteState};
use palisade_client::{OrderBody, Status};
use palisade_config::{Cluster, OrderKind};
use palisade_os::time::duration_ms;

use super::round::{DrillRound, MAX_ORDER_AGE, MOVE_TIMEOUT, POLL_INTERVAL};
use super::{abort, add_event, fault, new_event, note_name, order, preflight, read_drill, update_drill};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::run::JobRun;
use crate::time::now_ms;
use crate::{agent, notes, notify};

/// How long the fence of the drilled host is exempt from the fence budget (the limit on the number of
/// fences), in addition to `fence_delay`.
const EXEMPTION_AFTER_FENCE_DELAY: Duration = Duration::from_secs(300);
/// The longest exemption that an agent accepts.
const MAX_EXEMPTION: Duration = Duration::from_secs(600);
/// Servers with a lot of memory need ten minutes to boot.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(900);
/// A fenced host that is still off after this time is powered on, because the coordinator may have been lost
/// between powering the host off and powering it on again.
const POWER_ON_AFTER: Duration = Duration::from_secs(20);
/// How long a drill waits for a backup that started just before it. The wait is limited, because the drill
/// holds up all other backups.
const MAX_BACKUP_WAIT: Duration = Duration::from_secs(900);

/// What became of a host that the fault affected, with a sentence for the report.
enum HostOutcome {
    Back(String),
    Missing(String),
}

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
        let drill = update_drill(self.drill_number, |drill, status| {
            let previous_leader = std::mem::replace(&mut drill.led_by, status.host.clone());
            let is_late = now_ms().saturating_sub(drill.began_ms) > duration_ms(MAX_ORDER_AGE);
            match drill.stage {
                _ if previous_leader != status.host
                    && !notes::is_host_outside_cluster(&previous_leader, status) =>
                {
                    return Err(format!("host {previous_leader} is leading the drill"));
                }
                _ if previous_leader != status.host => abort(
                    drill,
                    &format!("host {previous_leader}, which was leading the drill, left the cluster"),
                ),
                DrillStage::Ordered if !is_late => drill.stage = DrillStage::Preparing,
                DrillStage::Ordered
                | DrillStage::Preparing
                | DrillStage::InjectingFault
                | DrillStage::Recovering
                | DrillStage::Ended => {
                    abort(
                        drill,
                        &format!(
                            "the program that was leading the drill on {previous_leader} was interrupted"
                        ),
                    );
                }
            }
            Ok(())
        })?;

        if drill.stage == DrillStage::Preparing {
            match self.measure(&drill, run) {
                Err(JobError::Failed(error)) => drop(update_drill(self.drill_number, |drill, _| {
                    abort(drill, &error.message);
                    Ok(())
                })?),
                result => result?,
            }
        }
        self.finish_drill(run).map(|drill| drill.summary().into())
    }
}

impl DrillLeadJob {
    /// Injects the fault and measures the recovery, and for a site also the failback. A failure aborts the
    /// drill.
    fn measure(&self, drill: &Drill, run: &JobRun<'_>) -> Result<(), JobError> {
        self.wait_for_backups(drill, run)?;
        let round = |is_failback| DrillRound { cluster: &self.cluster, drill, run, is_failback };
        round(false).measure(|| Ok(self.inject_fault(drill).map(|()| None)?))?;
        if let Some(site) = drill.fault.site() {
            for host in drill.site_incarnations.keys() {
                self.record_host_outcome(&self.wait_for_host(host, drill, run)?)?;
            }
            round(true).measure(|| self.fail_back_site(site, run))?;
        }
        update_drill(self.drill_number, |drill, _| {
            drill.stage = DrillStage::Recovering;
            Ok(())
        })?;
        Ok(())
    }

    fn wait_for_backups(&self, drill: &Drill, run: &JobRun<'_>) -> Result<(), JobError> {
        let started_at = Instant::now();
        let mut reported_backups = Vec::new();
        loop {
            let backups = preflight::running_backups(&drill.fault, &agent::status()?);
            if backups.is_empty()
                || started_at.elapsed() > MAX_BACKUP_WAIT
                || read_drill(self.drill_number)?.stage != DrillStage::Preparing
            {
                return Ok(());
            }
            if reported_backups != backups {
                self.record_event(&format!("the drill is waiting, because {}", backups.join(", and ")))?;
                reported_backups = backups;
            }
            run.pause(POLL_INTERVAL * 10)?;
        }
    }

    fn record_event(&self, text: &str) -> Result<(), String> {
        update_drill(self.drill_number, |drill, _| {
            add_event(drill, new_event(text));
            Ok(())
        })
        .map(drop)
    }

    fn record_host_outcome(&self, outcome: &HostOutcome) -> Result<(), String> {
        update_drill(self.drill_number, |drill, _| {
            let (HostOutcome::Back(text) | HostOutcome::Missing(text)) = outcome;
            add_event(drill, new_event(text));
            if let HostOutcome::Missing(reason) = outcome {
                drill.failure = Some(reason.clone());
            }
            drill.has_fault_ended = true;
            Ok(())
        })
        .map(drop)
    }

    /// Repeats the preflight checks, exempts the drilled host from the fence budget, and starts the fault.
    fn inject_fault(&self, drill: &Drill) -> Result<(), String> {
        let status = agent::status()?;
        let objections = preflight::evaluate_ignoring_running_drill(&self.cluster, &drill.fault, &status)?
            .refusal_reasons();
        if !objections.is_empty() {
            return Err(order::describe_objections(&objections));
        }

        let body = OrderBody::new(&drill.fault.target, &format!("drill {}", self.drill_number));
        let exemption_ms =
            duration_ms(MAX_EXEMPTION.min(EXEMPTION_AFTER_FENCE_DELAY + fault::fence_delay(&self.cluster)));
        if drill.fault.host().is_some() {
            for host in &status.view {
                let body =
                    OrderBody { duration_ms: exemption_ms, ..OrderBody::new(&body.subject, &body.reason) };
                agent::send_order(OrderKind::Exempt, &body, Some(host))
                    .map_err(|error| format!("{host} cannot be notified of the drill: {error}"))?;
            }
        }

        let order = match drill.fault.kind {
            DrillKind::Workload => Some((OrderKind::Kill, format!("{} is killed", body.subject))),
            DrillKind::Site => {
                Some((OrderKind::SiteAway, format!("the workloads leave site {}", body.subject)))
            }
            // The job `drill-fault` injects these faults.
            DrillKind::Host | DrillKind::Link | DrillKind::SiteCut => None,
        };
        update_drill(self.drill_number, |drill, _| {
            if drill.stage != DrillStage::Preparing {
                return Err("it was stopped before the fault was injected".to_owned());
            }
            drill.stage = DrillStage::InjectingFault;
            if let Some((_, text)) = &order {
                drill.has_fault_begun = true;
                drill.has_fault_ended = true;
                add_event(drill, new_event(text));
            }
            Ok(())
        })?;
        if let Some((kind, _)) = order {
            agent::send_order(kind, &body, None)?;
        }
        Ok(())
    }

    /// Runs `palisade site back`, which waits for replicas and backups. Returns `Some(reason)` if that
    /// command fails.
    fn fail_back_site(&self, site: &str, run: &JobRun<'_>) -> Result<Option<String>, JobError> {
        if let Some(abort_reason) = read_drill(self.drill_number)?.abort_reason {
            return Err(abort_reason.into());
        }
        self.record_event(&format!("the workloads of site {site} fail back"))?;
        let mut command = crate::palisade_command()?;
        let reason = format!("drill {}", self.drill_number);
        command.args(["site", "back", site, "--reason", &reason]);
        let (exit, _) = run.run_within(MOVE_TIMEOUT, &mut command, b"")?;
        Ok(exit.check_success().err())
    }

    /// Waits for the drilled host to come back, and ends its exemption from the fence budget. After the drill
    /// of a site, undrains that site instead. Then writes the report.
    fn finish_drill(&self, run: &JobRun<'_>) -> Result<Drill, JobError> {
        let drill = read_drill(self.drill_number)?;
        if drill.has_fault_begun
            && let Some(host) = drill.fault.host()
        {
            self.record_host_outcome(&self.wait_for_host(host, &drill, run)?)?;
        }

        let status = agent::status()?;
        if let Some(host) = drill.fault.host() {
            for member in &status.view {
                // A failure is ignored, because the exemption also expires by itself.
                drop(agent::send_order(
                    OrderKind::EndExempt,
                    &OrderBody::new(host, &format!("drill {} is over", self.drill_number)),
                    Some(member),
                ));
            }
        }
        let is_drained = |site: &&str| {
            status
                .sites
                .iter()
                .any(|site_status| site_status.name == *site && site_status.state == SiteState::Drained)
        };
        if drill.has_fault_begun
            && let Some(site) = drill.fault.site()
            && is_drained(&site)
        {
            agent::send_order(
                OrderKind::SiteBack,
                &OrderBody::new(site, &format!("drill {} is over", self.drill_number)),
                None,
            )?;
            self.record_event(&format!(
                "site {site} may run workloads again. To fail them back, run `palisade site back {site}`"
            ))?;
        }

        let drill = update_drill(self.drill_number, |drill, _| {
            if !drill.has_fault_begun {
                add_event(drill, new_event("no fault was injected"));
            }
            drill.test_writes.clear();
            drill.stage = DrillStage::Ended;
            drill.verdict = Some(overall_verdict(drill));
            drill.ended_ms = Some(now_ms());
            Ok(())
        })?;
        // If the drill raises an alarm, operators are notified of that alarm, and need no second message.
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

    /// Waits until a host that the fault affected is a member again, or until it is clear that it will not
    /// be.
    fn wait_for_host(&self, host: &str, drill: &Drill, run: &JobRun<'_>) -> Result<HostOutcome, JobError> {
        let started_at = Instant::now();
        let mut power_on_wait_started_at = Instant::now();
        loop {
            let status = agent::status().unwrap_or_default();
            let current_drill = read_drill(self.drill_number).unwrap_or_else(|_| drill.clone());
            let state = status.host_named(host).map(|host| &host.state);
            match (state, drill.has_incarnation_ended(host, &status)) {
                // A new incarnation does not prove a reboot, because a host also leaves the cluster and
                // rejoins when it learns that it is being fenced.
                (Some(HostState::Member), true) => {
                    return Ok(HostOutcome::Back(format!("{host} is a member again")));
                }
                // A host that has just fallen silent is still listed as a member, so wait until the fault is
                // over.
                (Some(HostState::Member), false)
                    if current_drill.has_fault_ended
                        || started_at.elapsed() > fault::max_silence_duration(&self.cluster) =>
                {
                    return Ok(HostOutcome::Back(format!("{host} was not powered off, and is a member")));
                }
                _ if started_at.elapsed() > REJOIN_TIMEOUT || current_drill.is_dismissed => {
                    let state = state.map_or("unknown", HostState::name);
                    return Ok(HostOutcome::Missing(format!(
                        "{host} has not come back: its state is `{state}`. Run `palisade why {host}` to see what happened"
                    )));
                }
                (Some(HostState::Dead), _) if power_on_wait_started_at.elapsed() > POWER_ON_AFTER => {
                    // Move the start time past the end of this loop, so that the order is sent only once.
                    power_on_wait_started_at = Instant::now() + REJOIN_TIMEOUT;
                    // A failure is ignored here, because it shows in the host's state.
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

/// Returns the worst verdict of the workloads and of the drill itself.
fn overall_verdict(drill: &Drill) -> DrillVerdict {
    let mut verdicts: Vec<DrillVerdict> = drill.workloads.iter().map(|workload| workload.verdict).collect();
    if drill.failure.is_some() {
        verdicts.push(DrillVerdict::Failed);
    }
    if drill.abort_reason.is_some() {
        verdicts.push(DrillVerdict::Aborted);
    }
    verdicts.into_iter().max().unwrap_or(DrillVerdict::Passed)
}
