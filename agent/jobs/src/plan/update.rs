//! The steps of a host's update that no operator command covers: the checks before and after, the
//! installation and the reboot.
//!
//! Most of these steps poll until no [`UpdateObstacle`] is left, so that a rolling update takes a host out
//! only while the rest of the cluster is healthy.

mod installer;
mod obstacles;

use std::path::Path;
use std::time::{Duration, Instant};

use palisade_client::forecast::{HostsToLose, request_forecast};
use palisade_client::order_effect::{EffectProgress, OrderEffect};
use palisade_client::plans::{PlanRun, StepState};
use palisade_client::status::DepartureKind;
use palisade_client::verdict::RebootVerdict;
use palisade_client::{AGENT_SOCKET, Status, routes};
use palisade_config::{Cluster, PartKind, RebootPolicy, UpdateStep};
use palisade_os::systemd::systemctl;

use super::step::StepExecutor;
use crate::job::JobError;
use crate::{agent, with_path};
use obstacles::{UpdateObstacle, UpdatePhase};

/// The script that runs apt or dnf.
const UPDATE_SCRIPT: &str = "/usr/lib/palisade/update";
/// Created by an update that needs a reboot. The reboot removes the file, because it is in /run.
const REBOOT_REQUIRED_FILE: &str = "/run/palisade/jobs/wants-reboot";
/// After a move or a boot, the hosts need some time to agree, and to test their devices and workloads.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// If this process is still running this long after the reboot was ordered, the reboot has not started.
const REBOOT_START_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the programs that a host needs for its own update.
pub(super) fn required_programs(cluster: &Cluster) -> Vec<&str> {
    let configured = [&cluster.update.update_command, &cluster.update.check_command]
        .into_iter()
        .flatten()
        .filter_map(|argv| argv.first());
    configured.map(String::as_str).chain(["systemd-run", UPDATE_SCRIPT]).collect()
}

pub(super) fn needs_reboot() -> bool {
    Path::new(REBOOT_REQUIRED_FILE).exists()
}

/// Whether the step has to run on the host that is being updated. A reboot that has begun is finished by
/// another host once the updated one has left.
pub(super) fn runs_on_updated_host(host: &str, step: UpdateStep, plan: &PlanRun, status: &Status) -> bool {
    let has_begun =
        plan.steps.get(plan.step_index).is_some_and(|step_run| step_run.state == StepState::Begun);
    match step {
        UpdateStep::Install | UpdateStep::Verify => true,
        UpdateStep::Reboot => !has_begun || status.view.iter().any(|member| member == host),
        UpdateStep::Check
        | UpdateStep::Drain
        | UpdateStep::Recheck
        | UpdateStep::AwaitRejoin
        | UpdateStep::Undrain
        | UpdateStep::MoveWorkloadsHome => false,
    }
}

/// The update of one host.
pub(super) struct HostUpdate<'a> {
    pub(super) executor: StepExecutor<'a>,
    pub(super) host: &'a str,
    pub(super) reason: &'a str,
}

impl HostUpdate<'_> {
    /// Executes a step, and returns an optional line for its result. Returns `None` for steps that a CLI
    /// command implements.
    pub(super) fn execute(&self, step: UpdateStep) -> Option<Result<Option<String>, JobError>> {
        let result = match step {
            UpdateStep::Check => self.wait_until_host_may_leave(UpdatePhase::BeforeDrain),
            UpdateStep::Recheck => self.wait_until_host_may_leave(UpdatePhase::AfterDrain),
            UpdateStep::Install => return Some(self.install()),
            UpdateStep::Reboot => self.reboot(),
            UpdateStep::AwaitRejoin => {
                let boot_timeout = Duration::from_millis(self.executor.cluster.update.boot_timeout.0);
                self.wait_until_clear(boot_timeout, || obstacles_to_rejoining(self.host))
            }
            UpdateStep::Verify => self.verify(),
            UpdateStep::Drain | UpdateStep::Undrain | UpdateStep::MoveWorkloadsHome => return None,
        };
        Some(result.map(|()| None))
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.executor.cluster.update.timeout.0)
    }

    fn wait_until_host_may_leave(&self, phase: UpdatePhase) -> Result<(), JobError> {
        self.wait_until_clear(SETTLE_TIMEOUT, || {
            obstacles_to_leaving(self.executor.cluster, self.host, phase)
        })
    }

    /// Polls until there is no obstacle. Fails at once if an operator is needed, and otherwise after
    /// `fault_timeout`. While an obstacle is [`UpdateObstacle::OngoingWork`], the timeout keeps being
    /// restarted, until the update's own timeout has passed.
    fn wait_until_clear(
        &self,
        fault_timeout: Duration,
        find_obstacles: impl Fn() -> Result<Vec<UpdateObstacle>, String>,
    ) -> Result<(), JobError> {
        let started_at = Instant::now();
        let mut fault_wait_started_at = Instant::now();
        loop {
            let obstacles =
                find_obstacles().unwrap_or_else(|reason| vec![UpdateObstacle::TransientFault(reason)]);
            if obstacles.is_empty() {
                return Ok(());
            }

            let description =
                obstacles.iter().map(UpdateObstacle::description).collect::<Vec<_>>().join(". ");
            let has_ongoing_work =
                obstacles.iter().any(|obstacle| matches!(obstacle, UpdateObstacle::OngoingWork(_)));
            let needs_operator =
                obstacles.iter().any(|obstacle| matches!(obstacle, UpdateObstacle::NeedsOperator(_)));
            if has_ongoing_work && started_at.elapsed() < self.timeout() {
                fault_wait_started_at = Instant::now();
            }
            if fault_wait_started_at.elapsed() > fault_timeout || needs_operator {
                return Err(description.into());
            }
            self.executor.job_run.report_step(&description);
            self.executor.job_run.pause(POLL_INTERVAL)?;
        }
    }

    fn install(&self) -> Result<Option<String>, JobError> {
        let StepExecutor { cluster, plan_run: plan, job_run: run } = self.executor;
        let default_command = [UPDATE_SCRIPT, "install"].map(str::to_owned);
        let argv = cluster.update.update_command.as_deref().unwrap_or(&default_command);
        let last_line =
            installer::run(run, &format!("run {} of plan {}", plan.number, plan.plan), argv, self.timeout())?;

        // The script prints something only if a reboot is needed.
        let is_reboot_needed = self
            .executor
            .run_program(&[UPDATE_SCRIPT, "needs-reboot"].map(str::to_owned), SETTLE_TIMEOUT)??
            .is_some();
        match (cluster.update.reboot_policy, is_reboot_needed) {
            (RebootPolicy::Never, true) => {
                return Ok(Some("it needs a reboot, which `reboot = \"never\"` leaves to you".to_owned()));
            }
            (RebootPolicy::Always, _) | (RebootPolicy::IfNeeded, true) => {
                std::fs::write(REBOOT_REQUIRED_FILE, "")
                    .map_err(with_path(Path::new(REBOOT_REQUIRED_FILE)))?
            }
            (RebootPolicy::Never | RebootPolicy::IfNeeded, false) => {}
        }
        Ok(last_line)
    }

    /// Reboots this host. Never returns on success: the shutdown ends this process, and another host
    /// continues the plan.
    fn reboot(&self) -> Result<(), JobError> {
        let run = self.executor.job_run;
        if run.run_checked(&mut systemctl(&["is-enabled", "--quiet", "palisade"])).is_err() {
            return Err(format!(
                "the agent would not start at boot. Run `systemctl enable palisade` on {}",
                self.host
            )
            .into());
        }
        // Check again, because the installation may have taken an hour.
        self.wait_until_host_may_leave(UpdatePhase::AfterDrain)?;
        run.run_checked(&mut systemctl(&["reboot", "--no-block"]))?;
        self.wait_until_clear(REBOOT_START_TIMEOUT, || {
            Ok(vec![UpdateObstacle::TransientFault(format!("{} has not started rebooting", self.host))])
        })
    }

    fn verify(&self) -> Result<(), JobError> {
        let StepExecutor { cluster, job_run: run, .. } = self.executor;
        let wait_until_ready = || {
            self.wait_until_clear(SETTLE_TIMEOUT, || {
                Ok(obstacles::host_obstacles(cluster, &agent::status()?))
            })
        };
        wait_until_ready()?;

        // Without a reboot, a standby still runs the previous version of PostgreSQL, so restart it.
        let host_id = cluster.host_named(self.host).map(|host| host.id);
        let status = agent::status()?;
        let databases = cluster.workloads.iter().filter(|workload| {
            host_id.is_some_and(|host_id| workload.hosts.contains(&host_id))
                && workload.parts.iter().any(|part| matches!(part.kind, PartKind::Postgres(_)))
                && status.workload_named(&workload.name).is_some_and(|state| state.should_run())
        });
        for database in databases {
            let mut restart = crate::palisade_command()?;
            restart.args([
                "copy",
                "restart",
                &database.name,
                "--standby",
                self.host,
                "--reason",
                self.reason,
            ]);
            run.run_within(self.timeout(), &mut restart, b"")?.0.check_success()?;
        }

        if let Some(check) = &cluster.update.check_command {
            self.executor.run_program(check, self.timeout())??;
        }
        wait_until_ready()
    }
}

/// Returns the obstacles to taking `host` out of the cluster.
fn obstacles_to_leaving(
    cluster: &Cluster,
    host: &str,
    phase: UpdatePhase,
) -> Result<Vec<UpdateObstacle>, String> {
    let status = agent::status()?;
    let members = status.view.iter().map(|host| agent::status_at(host)).collect::<Result<Vec<_>, _>>()?;
    let mut obstacles = obstacles::cluster_obstacles(host, &members, phase);

    let mut forecast =
        request_forecast(Path::new(AGENT_SOCKET), HostsToLose::Host(host), DepartureKind::Leave);
    // Guests that the cluster does not manage are only stopped by a reboot, so they are no obstacle if the
    // update never reboots.
    if let (Ok(forecast), RebootPolicy::Never) = (&mut forecast, cluster.update.reboot_policy) {
        forecast.unprotected_guests.clear();
    }
    obstacles.extend(
        RebootVerdict::from_forecast(host, forecast)
            .objections
            .into_iter()
            .map(UpdateObstacle::TransientFault),
    );

    // A move or a reboot would interrupt a running backup.
    let backup_jobs = agent::send(&routes::running_backups().for_host(host))?.jobs;
    obstacles.extend(
        backup_jobs.into_iter().map(|job| UpdateObstacle::OngoingWork(format!("{job} is running on {host}"))),
    );
    Ok(obstacles)
}

/// Describes what would currently make the first step of a host's update fail. Work that the step would
/// merely wait for is left out.
#[must_use]
pub fn describe_obstacles(cluster: &Cluster, host: &str) -> Vec<String> {
    let obstacles = obstacles_to_leaving(cluster, host, UpdatePhase::BeforeDrain)
        .unwrap_or_else(|reason| vec![UpdateObstacle::TransientFault(reason)]);
    obstacles
        .iter()
        .filter(|obstacle| !matches!(obstacle, UpdateObstacle::OngoingWork(_)))
        .map(|obstacle| obstacle.description().to_owned())
        .collect()
}

fn obstacles_to_rejoining(host: &str) -> Result<Vec<UpdateObstacle>, String> {
    Ok(match OrderEffect::Member(host).progress(&agent::status()?) {
        EffectProgress::Done(_) => Vec::new(),
        EffectProgress::Failed(reason) | EffectProgress::Pending(reason) | EffectProgress::Stuck(reason) => {
            vec![UpdateObstacle::TransientFault(reason)]
        }
    })
}
