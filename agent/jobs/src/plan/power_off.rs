//! Shuts this host down: the job `power-off` when a plan says so, and [`shut_down_for_ups`] when its own `upsmon` does.
//!
//! The agent stops the workloads. No step changes what operators want to run, so the cluster starts the workloads by itself whenever the
//! power returns, whatever has become of the run.

use std::time::{Duration, Instant};

use palisade_client::plans::{PlanRun, PlanRunState};
use palisade_client::{OrderBody, Status};
use palisade_config::{Cluster, NotifyChannel, OrderKind, POWER_DOWN_PLAN};
use palisade_os::systemd::systemctl;
use palisade_os::time::duration_ms;
use palisade_os::wait;

use super::{note_name, rules, ups};
use crate::job::{Job, JobAssignment, JobError, JobOutput, ON_DEMAND_INTERVAL};
use crate::notes::{self, NoteChange, RequiredHosts};
use crate::run::JobRun;
use crate::time::now_ms;
use crate::{agent, notify, truncate_line};

const JOB: &str = "power-off";
/// An operator's power-down has mains, so each workload gets its own time to stop.
pub(super) const MAINS_STOP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The agent kills the workloads at the deadline, and a restarted agent answers again, within this time.
const MARGIN: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const UPS_INTERVAL: Duration = Duration::from_secs(1);
/// This file exists once this host was told to shut down. A boot removes it.
const ORDERED: &str = "/run/palisade/jobs/shuts-down";
/// This file exists once this host's `upsmon` has given its order. The job then leaves the shutdown to that command, because it may not
/// write to /etc, where the `POWERDOWNFLAG` is.
const ORDERED_BY_UPSMON: &str = "/run/palisade/jobs/upsmon-has-ordered";
/// So long after its order, a host stays on for the notification. Two members can try by then.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(15);
/// A host that still runs so long after that has not shut down, and is told again.
const SHUTS_DOWN: Duration = Duration::from_secs(60);

/// Whether this file stands for an order that may still be under way.
fn is_recent(file: &str) -> bool {
    let age = std::fs::metadata(file).and_then(|file| file.modified()).map(|time| time.elapsed());
    matches!(age, Ok(Ok(age)) if age < SHUTS_DOWN)
}

pub(super) struct PowerOffJob {
    /// The notes of the plans that are running.
    pub(super) running_plan_notes: Vec<String>,
    pub(super) channels: Vec<NotifyChannel>,
}

impl PowerOffJob {
    /// The run names the life that it means, so it is void for a host that has booted since.
    fn wanted_by(&self, status: &Status) -> Option<PlanRun> {
        let mut plans =
            self.running_plan_notes.iter().filter_map(|note| notes::read::<PlanRun>(note).ok().flatten());
        plans.find(|plan| {
            plan.state == PlanRunState::Running
                && !plan.is_undoing
                && plan.shutdown_incarnations.get(&status.host) == Some(&status.incarnation)
        })
    }
}

impl Job for PowerOffJob {
    fn name(&self) -> &str {
        JOB
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    /// Each order has its own deadline.
    fn time_limit(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, _: bool) -> bool {
        !is_recent(ORDERED)
            && !is_recent(ORDERED_BY_UPSMON)
            && agent::status().is_ok_and(|status| self.wanted_by(&status).is_some())
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let status = agent::status()?;
        let Some(plan) = self.wanted_by(&status) else {
            return Ok("no plan wants this host off".to_owned().into());
        };
        let mut shutdown =
            Shutdown::new(plan.ups_stop_timeout_ms.map(Duration::from_millis), &plan.reason, &self.channels);
        let mut is_wanted = true;
        let next = shutdown.prepare(run, |supply| {
            // An agent that restarts does not answer for a moment.
            let wanted = agent::status().ok().map(|_| self.wanted_by(&status));
            is_wanted = !matches!(wanted, Some(None));
            match (supply, wanted.flatten()) {
                _ if !is_wanted => Some("the plan was ended"),
                (Some(supply), _) if !supply.is_critical => Some("its UPS is not empty"),
                (None, Some(plan)) if plan.ups_has_mains => Some("the mains are back"),
                (Some(_) | None, _) => None,
            }
        })?;
        let why = match next {
            Next::ShutDown => return Ok(shutdown.order(run)?.into()),
            Next::LeaveToUpsmon => return Ok("upsmon shuts this host down".to_owned().into()),
            Next::StayOn(why) => why,
        };
        let text = format!("{} stays on, because {why}", status.host);
        if is_wanted {
            change(&format!("plan {}: {text}", plan.plan), |plan| {
                drop(plan.shutdown_incarnations.remove(&status.host))
            })?;
        }
        Ok(text.into())
    }
}

/// The order of `upsmon` on this host. It needs no quorum, no other host and no `palisade-jobs`. Returns what becomes of this host.
///
/// # Errors
/// The host was not told to shut down.
pub fn shut_down_for_ups(cluster: &Cluster, reason: &str) -> Result<String, String> {
    let within = Duration::from_millis(cluster.power_down_timeout.0);
    let mut shutdown = Shutdown::new(Some(within), reason, &cluster.notify_channels);
    // Without the file, the job goes on, and powers the host off.
    drop(std::fs::write(ORDERED_BY_UPSMON, ""));
    shutdown.awaits_upsmon = false;
    shutdown.tell_agent();
    let (of_run, its_reason) = (cluster.clone(), reason.to_owned());
    // Hosts that have lost their power do not answer, and this one must not wait for them.
    std::thread::spawn(move || {
        if let Err(why) = tell_other_hosts(&of_run, &its_reason) {
            eprintln!("palisade: the other hosts were not told: {why}");
        }
    });
    // The job may have begun at the order of another host, and may leave this host on. But `upsmon` has ended, and gives no second order.
    let run = loop {
        match JobRun::begin(JOB) {
            Ok(Some(run)) => break run,
            Ok(None) if shutdown.begun.elapsed() < within + MARGIN => wait::pause(POLL_INTERVAL),
            Ok(None) | Err(_) => break JobRun::for_queries(),
        }
    };
    shutdown.is_told = false;
    shutdown.prepare(&run, |_| None).and_then(|_| shutdown.order(&run)).map_err(|why| why.to_string())
}

/// Begins a run for the members at this site, unless one is under way for this host.
fn tell_other_hosts(cluster: &Cluster, reason: &str) -> Result<(), String> {
    let (plan, by) =
        (super::find_plan(cluster, POWER_DOWN_PLAN)?, format!("root on {}", agent::status()?.host));
    let order =
        rules::PlanOrder { plan: &plan, restore_point: None, operator: &by, reason, time_ms: now_ms() };
    notes::update(&note_name(POWER_DOWN_PLAN), RequiredHosts::LocalOnly, |last, status| {
        order.new_ups_shutdown_run(last, cluster.power_down_timeout.0, status)
    })?;
    Ok(())
}

/// Changes a run that waits for hosts to shut down. Its steps may be repeated, so this needs no quorum.
fn change(text: &str, apply: impl Fn(&mut PlanRun)) -> Result<(), String> {
    notes::update(&note_name(POWER_DOWN_PLAN), RequiredHosts::LocalOnly, |plan: Option<PlanRun>, _| {
        let mut plan =
            plan.filter(|plan| !plan.shutdown_incarnations.is_empty()).ok_or("the plan has gone on")?;
        apply(&mut plan);
        Ok(NoteChange::journaled(plan, text.to_owned()))
    })?;
    Ok(())
}

enum Next {
    ShutDown,
    LeaveToUpsmon,
    StayOn(&'static str),
}

/// The shutdown of this host.
struct Shutdown<'a> {
    /// `None`: an operator wants it, whatever the UPS reports.
    within: Option<Duration>,
    reason: String,
    begun: Instant,
    /// Whether the agent has taken the order.
    is_told: bool,
    /// The last answer of the UPS.
    supply: Option<ups::UpsState>,
    /// The order has come from another host, and this host's `upsmon` may still have to give its own.
    awaits_upsmon: bool,
    channels: &'a [NotifyChannel],
}

impl<'a> Shutdown<'a> {
    fn new(within: Option<Duration>, reason: &str, channels: &'a [NotifyChannel]) -> Self {
        let reason = truncate_line(reason, palisade_client::order::REASON_CHARS_MAX);
        Self {
            within,
            reason,
            begun: Instant::now(),
            is_told: false,
            supply: None,
            awaits_upsmon: true,
            channels,
        }
    }

    fn time_left(&self) -> Duration {
        self.within.unwrap_or(MAINS_STOP_TIMEOUT).saturating_sub(self.begun.elapsed())
    }

    fn tell_agent(&mut self) {
        let body = OrderBody {
            duration_ms: duration_ms(self.time_left()).max(1),
            ..OrderBody::new("", &self.reason)
        };
        self.is_told = agent::send_order(OrderKind::PowerDown, &body, None).is_ok();
    }

    /// Waits until the workloads have stopped. `stays` may give a reason that keeps the host on.
    fn prepare(
        &mut self,
        run: &JobRun<'_>,
        mut stays: impl FnMut(Option<&ups::UpsState>) -> Option<&'static str>,
    ) -> Result<Next, JobError> {
        let (mut answered, mut next_reading, mut is_ready) = (Instant::now(), Instant::now(), false);
        loop {
            if is_ready || Instant::now() >= next_reading {
                self.read_ups();
                next_reading = Instant::now() + UPS_INTERVAL;
            }
            if self.awaits_upsmon && is_recent(ORDERED_BY_UPSMON) {
                return Ok(Next::LeaveToUpsmon);
            }
            if let Some(why) = stays(self.supply.as_ref()) {
                if self.is_told {
                    agent::send_order(OrderKind::EndPowerDown, &OrderBody::new("", why), None)?;
                }
                return Ok(Next::StayOn(why));
            }
            if is_ready {
                return Ok(Next::ShutDown);
            }
            if !self.is_told {
                self.tell_agent();
            }
            run.pause(POLL_INTERVAL)?;
            let state = agent::status().ok().and_then(|status| status.power_down);
            answered = if state.is_some() { Instant::now() } else { answered };
            // Without an answer, or with an agent of an earlier release, the shutdown itself stops the workloads.
            is_ready =
                (state.is_some_and(|state| state.is_ready) || answered.elapsed() > MARGIN) && !self.waits();
        }
    }

    /// Whether the host stays on although its workloads have stopped. Without the flag of its `upsmon`, the UPS would never switch its
    /// outlets off and on. An `upsmon` that is late has failed.
    fn waits(&self) -> bool {
        let passed = self.begun.elapsed();
        let for_upsmon = self.awaits_upsmon
            && self.supply.as_ref().is_some_and(|supply| passed < supply.shutdown_order_delay + MARGIN);
        let may_notify = self.within.is_some_and(|within| passed < within.min(NOTIFY_TIMEOUT));
        for_upsmon || (may_notify && notify::ups_incident::is_shutdown_notice_unsent(self.channels))
    }

    /// Hosts that monitor no UPS follow the reading of the primary, which decides whether the outlets keep their power.
    fn read_ups(&mut self) {
        let Some(supply) = self.within.and_then(|_| ups::read()) else { return };
        let (has_mains, is_primary) = (supply.has_mains, supply.is_primary);
        let had_mains = self.supply.replace(supply).is_some_and(|before| before.has_mains);
        if self.is_told && is_primary && has_mains != had_mains {
            let text = format!(
                "plan {POWER_DOWN_PLAN}: the mains are {}",
                if had_mains { "gone again" } else { "back" }
            );
            // They shut down if they do not hear of it.
            std::thread::spawn(move || drop(change(&text, |plan| plan.ups_has_mains = has_mains)));
        }
    }

    /// With mains, nothing would power the host on again. But it has to boot: `upsmon` has ended, and `upsd` keeps the mark `FSD`.
    fn order(&self, run: &JobRun<'_>) -> Result<String, JobError> {
        let (verb, text) = match self
            .supply
            .as_ref()
            .is_some_and(|supply| supply.has_mains && supply.remove_powerdown_flag())
        {
            true => ("reboot", "this host reboots, because its UPS has mains"),
            false => ("poweroff", "this host shuts down"),
        };
        // Without the file, the order is only repeated.
        drop(std::fs::write(ORDERED, verb));
        run.run_checked(&mut systemctl(&[verb, "--no-block"]))?;
        Ok(text.to_owned())
    }
}
