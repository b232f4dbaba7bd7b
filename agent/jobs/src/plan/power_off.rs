//! Shuts this host down, either for a plan (the job `power-off`) or for the local `upsmon`, the UPS monitor
//! of Network UPS Tools ([`shut_down_for_ups`]).
//!
//! The agent first stops the workloads, without changing their desired state. So the cluster starts them
//! again when the power returns, whatever has become of the plan's run.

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

const JOB_NAME: &str = "power-off";
/// The time for stopping the workloads when an operator orders the power-down. Mains power is available then,
/// so this is long enough for each workload to use its own stop timeout.
pub(super) const MAINS_STOP_TIMEOUT: Duration = Duration::from_secs(3600);
/// The time that the agent needs to kill the workloads at the deadline, or to answer again after a restart.
const AGENT_MARGIN: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const UPS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Created when systemd is told to shut this host down. The file disappears at the next boot.
const SHUTDOWN_ORDERED_FILE: &str = "/run/palisade/jobs/shuts-down";
/// Created when this host's `upsmon` calls [`shut_down_for_ups`]. The job then leaves the shutdown to that
/// call. A shutdown may have to remove `upsmon`'s `POWERDOWNFLAG` file from /etc, and the job is not allowed
/// to write there.
const UPSMON_ORDERED_FILE: &str = "/run/palisade/jobs/upsmon-has-ordered";
/// How long a host stays on so that the notification can be sent. This is enough for two members to try.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(15);
/// If the host is still running this long after the order to shut down, the order is repeated.
const SHUTDOWN_RETRY_AFTER: Duration = Duration::from_secs(60);

/// Whether a marker file is so recent that its shutdown may still be in progress.
fn is_recent(file: &str) -> bool {
    let age = std::fs::metadata(file).and_then(|file| file.modified()).map(|time| time.elapsed());
    matches!(age, Ok(Ok(age)) if age < SHUTDOWN_RETRY_AFTER)
}

pub(super) struct PowerOffJob {
    /// The names of the notes (replicated documents) that store the running plans.
    pub(super) running_plan_notes: Vec<String>,
    pub(super) channels: Vec<NotifyChannel>,
}

impl PowerOffJob {
    /// Finds a run that wants this host off. The run records the incarnation (one boot) of each host, so it
    /// does not apply to a host that has rebooted since.
    fn run_requesting_shutdown(&self, status: &Status) -> Option<PlanRun> {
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
        JOB_NAME
    }

    fn interval(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    /// No limit, because each shutdown has its own deadline.
    fn time_limit(&self) -> Duration {
        ON_DEMAND_INTERVAL
    }

    fn assignment(&self, _: &Status) -> JobAssignment {
        JobAssignment::Assigned
    }

    fn should_start(&self, _: bool) -> bool {
        !is_recent(SHUTDOWN_ORDERED_FILE)
            && !is_recent(UPSMON_ORDERED_FILE)
            && agent::status().is_ok_and(|status| self.run_requesting_shutdown(&status).is_some())
    }

    fn retry_delay(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn run(&self, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
        let status = agent::status()?;
        let Some(plan) = self.run_requesting_shutdown(&status) else {
            return Ok("no plan requires this host to shut down".to_owned().into());
        };

        let mut shutdown =
            Shutdown::new(plan.ups_stop_timeout_ms.map(Duration::from_millis), &plan.reason, &self.channels);
        let mut is_shutdown_requested = true;
        let decision = shutdown.stop_workloads(run, |ups_state| {
            // A restarting agent does not answer for a moment, which must not be taken for the end of the
            // plan.
            let requesting_run = agent::status().ok().map(|_| self.run_requesting_shutdown(&status));
            is_shutdown_requested = !matches!(requesting_run, Some(None));
            match (ups_state, requesting_run.flatten()) {
                _ if !is_shutdown_requested => Some("the plan was ended"),
                (Some(ups_state), _) if !ups_state.is_critical => Some("its UPS battery is not low"),
                (None, Some(plan)) if plan.ups_has_mains => Some("mains power is back"),
                (Some(_) | None, _) => None,
            }
        })?;

        let reason = match decision {
            ShutdownDecision::ShutDown => return Ok(shutdown.power_off_or_reboot(run)?.into()),
            ShutdownDecision::LeaveToUpsmon => {
                return Ok("upsmon is shutting this host down".to_owned().into());
            }
            ShutdownDecision::StayOn(reason) => reason,
        };
        let text = format!("{} stays on, because {reason}", status.host);
        if is_shutdown_requested {
            update_power_down_run(&format!("plan {}: {text}", plan.plan), |plan| {
                drop(plan.shutdown_incarnations.remove(&status.host))
            })?;
        }
        Ok(text.into())
    }
}

/// Shuts this host down for its own `upsmon`, and returns a description of what the host does. This needs no
/// quorum, no other host and no running scheduler.
///
/// # Errors
/// systemd did not receive the order to shut down.
pub fn shut_down_for_ups(cluster: &Cluster, reason: &str) -> Result<String, String> {
    let ups_stop_timeout = Duration::from_millis(cluster.power_down_timeout.0);
    let mut shutdown = Shutdown::new(Some(ups_stop_timeout), reason, &cluster.notify_channels);
    // If the file cannot be written, the job powers the host off instead.
    drop(std::fs::write(UPSMON_ORDERED_FILE, ""));
    shutdown.awaits_upsmon = false;
    shutdown.order_workloads_stopped();

    // Tell the other hosts from a separate thread. Hosts that have lost power do not answer, and this host
    // must not wait for them.
    let owned_cluster = cluster.clone();
    let owned_reason = reason.to_owned();
    std::thread::spawn(move || {
        if let Err(error) = begin_ups_shutdown_run(&owned_cluster, &owned_reason) {
            eprintln!("palisade: the other hosts were not notified: {error}");
        }
    });

    // The job `power-off` may already be running because of another host's order, and may decide to leave
    // this host on. But `upsmon` orders a shutdown only once. So wait until the job releases its lock, and
    // then shut down in any case.
    let run = loop {
        match JobRun::begin(JOB_NAME) {
            Ok(Some(run)) => break run,
            Ok(None) if shutdown.started_at.elapsed() < ups_stop_timeout + AGENT_MARGIN => {
                wait::pause(POLL_INTERVAL)
            }
            Ok(None) | Err(_) => break JobRun::for_queries(),
        }
    };
    shutdown.has_agent_accepted = false;
    shutdown
        .stop_workloads(&run, |_| None)
        .and_then(|_| shutdown.power_off_or_reboot(&run))
        .map_err(|error| error.to_string())
}

/// Starts a run that shuts down the members at this site, unless a run already covers this host.
fn begin_ups_shutdown_run(cluster: &Cluster, reason: &str) -> Result<(), String> {
    let plan = super::find_plan(cluster, POWER_DOWN_PLAN)?;
    let operator = format!("root on {}", agent::status()?.host);
    let order =
        rules::PlanOrder { plan: &plan, restore_point: None, operator: &operator, reason, time_ms: now_ms() };
    notes::update(&note_name(POWER_DOWN_PLAN), RequiredHosts::LocalOnly, |last, status| {
        order.new_ups_shutdown_run(last, cluster.power_down_timeout.0, status)
    })?;
    Ok(())
}

/// Changes a run that is waiting for hosts to shut down. No quorum is needed, because its steps are safe to
/// repeat.
fn update_power_down_run(text: &str, apply: impl Fn(&mut PlanRun)) -> Result<(), String> {
    notes::update(&note_name(POWER_DOWN_PLAN), RequiredHosts::LocalOnly, |plan: Option<PlanRun>, _| {
        let mut plan =
            plan.filter(|plan| !plan.shutdown_incarnations.is_empty()).ok_or("the plan has moved on")?;
        apply(&mut plan);
        Ok(NoteChange::journaled(plan, text.to_owned()))
    })?;
    Ok(())
}

enum ShutdownDecision {
    ShutDown,
    LeaveToUpsmon,
    StayOn(&'static str),
}

/// A shutdown of this host that is in progress.
struct Shutdown<'a> {
    /// The time that the UPS leaves for stopping the workloads. `None` if an operator ordered the shutdown,
    /// in which case the UPS is ignored.
    ups_stop_timeout: Option<Duration>,
    reason: String,
    started_at: Instant,
    /// Whether the agent has accepted the order to stop the workloads.
    has_agent_accepted: bool,
    /// The last successful reading of the UPS.
    ups_state: Option<ups::UpsState>,
    /// Whether the order came from elsewhere, so that the local `upsmon` may still order a shutdown too.
    awaits_upsmon: bool,
    channels: &'a [NotifyChannel],
}

impl<'a> Shutdown<'a> {
    fn new(ups_stop_timeout: Option<Duration>, reason: &str, channels: &'a [NotifyChannel]) -> Self {
        let reason = truncate_line(reason, palisade_client::order::REASON_CHARS_MAX);
        Self {
            ups_stop_timeout,
            reason,
            started_at: Instant::now(),
            has_agent_accepted: false,
            ups_state: None,
            awaits_upsmon: true,
            channels,
        }
    }

    fn time_left(&self) -> Duration {
        self.ups_stop_timeout.unwrap_or(MAINS_STOP_TIMEOUT).saturating_sub(self.started_at.elapsed())
    }

    fn order_workloads_stopped(&mut self) {
        let body = OrderBody {
            duration_ms: duration_ms(self.time_left()).max(1),
            ..OrderBody::new("", &self.reason)
        };
        self.has_agent_accepted = agent::send_order(OrderKind::PowerDown, &body, None).is_ok();
    }

    /// Has the agent stop the workloads, and waits until the host may go down. `reason_to_stay_on` is called
    /// at each poll, and can cancel the shutdown.
    fn stop_workloads(
        &mut self,
        run: &JobRun<'_>,
        mut reason_to_stay_on: impl FnMut(Option<&ups::UpsState>) -> Option<&'static str>,
    ) -> Result<ShutdownDecision, JobError> {
        let mut last_answer_at = Instant::now();
        let mut next_ups_reading = Instant::now();
        let mut is_ready = false;
        loop {
            if is_ready || Instant::now() >= next_ups_reading {
                self.read_ups();
                next_ups_reading = Instant::now() + UPS_POLL_INTERVAL;
            }
            if self.awaits_upsmon && is_recent(UPSMON_ORDERED_FILE) {
                return Ok(ShutdownDecision::LeaveToUpsmon);
            }
            if let Some(reason) = reason_to_stay_on(self.ups_state.as_ref()) {
                if self.has_agent_accepted {
                    agent::send_order(OrderKind::EndPowerDown, &OrderBody::new("", reason), None)?;
                }
                return Ok(ShutdownDecision::StayOn(reason));
            }
            if is_ready {
                return Ok(ShutdownDecision::ShutDown);
            }

            if !self.has_agent_accepted {
                self.order_workloads_stopped();
            }
            run.pause(POLL_INTERVAL)?;
            let state = agent::status().ok().and_then(|status| status.power_down);
            if state.is_some() {
                last_answer_at = Instant::now();
            }
            // If the agent does not answer or is of an earlier release, the system shutdown stops the
            // workloads.
            is_ready = (state.is_some_and(|state| state.is_ready) || last_answer_at.elapsed() > AGENT_MARGIN)
                && !self.must_stay_on_longer();
        }
    }

    /// Whether the host has to stay on although its workloads have stopped, for `upsmon` or for a
    /// notification.
    ///
    /// `upsmon` has to write its `POWERDOWNFLAG` file first. Otherwise the UPS would not switch its outlets
    /// off and on again, which is what restarts the hosts. If `upsmon` takes longer than its configured
    /// delays, it is assumed to have failed.
    fn must_stay_on_longer(&self) -> bool {
        let elapsed = self.started_at.elapsed();
        let waits_for_upsmon = self.awaits_upsmon
            && self
                .ups_state
                .as_ref()
                .is_some_and(|ups_state| elapsed < ups_state.shutdown_order_delay + AGENT_MARGIN);
        let may_notify = self
            .ups_stop_timeout
            .is_some_and(|ups_stop_timeout| elapsed < ups_stop_timeout.min(NOTIFY_TIMEOUT));
        waits_for_upsmon || (may_notify && notify::ups_incident::is_shutdown_notice_unsent(self.channels))
    }

    /// Reads the state of the UPS. If this host is the one that controls the UPS's outlets (the primary), it
    /// also records in the plan's run when mains power goes or returns. Hosts that monitor no UPS read it
    /// there.
    fn read_ups(&mut self) {
        if self.ups_stop_timeout.is_none() {
            return;
        }
        let Some(ups_state) = ups::read() else { return };
        let ups::UpsState { has_mains, is_primary, .. } = ups_state;
        let had_mains = self.ups_state.replace(ups_state).is_some_and(|before| before.has_mains);
        if self.has_agent_accepted && is_primary && has_mains != had_mains {
            let text = format!(
                "plan {POWER_DOWN_PLAN}: mains power is {}",
                if had_mains { "gone again" } else { "back" }
            );
            // A failure is ignored: hosts that do not hear of the change shut down, which is safe.
            std::thread::spawn(move || {
                drop(update_power_down_run(&text, |plan| plan.ups_has_mains = has_mains))
            });
        }
    }

    /// Powers the host off, or reboots it if mains power is back. With mains power, the UPS keeps its outlets
    /// on, so nothing would start the host again after a power-off. The host cannot simply keep running
    /// either, because `upsmon` has exited and `upsd` still reports a forced shutdown (`FSD`).
    fn power_off_or_reboot(&self, run: &JobRun<'_>) -> Result<String, JobError> {
        let should_reboot =
            self.ups_state.as_ref().is_some_and(|ups| ups.has_mains && ups.remove_powerdown_flag());
        let (verb, text) = if should_reboot {
            ("reboot", "this host is rebooting, because its UPS has mains power")
        } else {
            ("poweroff", "this host is shutting down")
        };
        // If the file cannot be written, the order is merely repeated.
        drop(std::fs::write(SHUTDOWN_ORDERED_FILE, verb));
        run.run_checked(&mut systemctl(&[verb, "--no-block"]))?;
        Ok(text.to_owned())
    }
}
