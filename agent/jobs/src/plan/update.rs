//! The steps that update a host, as far as no command of an operator does them.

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
use obstacles::UpdateObstacle;

/// The script that runs apt or dnf.
const SCRIPT: &str = "/usr/lib/palisade/update";
/// This file exists from an update that needs a reboot until that reboot.
const WANTS_REBOOT: &str = "/run/palisade/jobs/wants-reboot";
/// After a move or a boot, the hosts need some seconds to agree, and to test their devices and workloads.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);
/// A host that still runs this program so long after the order has not begun to reboot.
const LEAVES: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The programs that this host needs for its own update.
pub(super) fn required_programs(cluster: &Cluster) -> Vec<&str> {
    let own = [&cluster.update.update_command, &cluster.update.check_command]
        .into_iter()
        .flatten()
        .filter_map(|words| words.first());
    own.map(String::as_str).chain(["systemd-run", SCRIPT]).collect()
}

pub(super) fn needs_reboot() -> bool {
    Path::new(WANTS_REBOOT).exists()
}

/// Whether the step has to run on the host that it is about.
pub(super) fn runs_on_updated_host(host: &str, step: UpdateStep, plan: &PlanRun, status: &Status) -> bool {
    let has_begun = plan.steps.get(plan.step_index).is_some_and(|noted| noted.state == StepState::Begun);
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
    /// The result of a step, with words for the run. `None`: a command does the step.
    pub(super) fn execute(&self, step: UpdateStep) -> Option<Result<Option<String>, JobError>> {
        let done = match step {
            UpdateStep::Check => {
                self.until(SETTLE_TIMEOUT, || against_leaving(self.executor.cluster, self.host, true))
            }
            UpdateStep::Recheck => {
                self.until(SETTLE_TIMEOUT, || against_leaving(self.executor.cluster, self.host, false))
            }
            UpdateStep::Install => return Some(self.install()),
            UpdateStep::Reboot => self.reboot(),
            UpdateStep::AwaitRejoin => {
                self.until(Duration::from_millis(self.executor.cluster.update.boot_timeout.0), || {
                    Ok(pending(OrderEffect::Member(self.host))?
                        .map(UpdateObstacle::TransientFault)
                        .into_iter()
                        .collect())
                })
            }
            UpdateStep::Verify => self.verify(),
            UpdateStep::Drain | UpdateStep::Undrain | UpdateStep::MoveWorkloadsHome => return None,
        };
        Some(done.map(|()| None))
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.executor.cluster.update.timeout.0)
    }

    /// Waits until `read` finds no obstacle. A fault may last for `patience`.
    fn until(
        &self,
        patience: Duration,
        read: impl Fn() -> Result<Vec<UpdateObstacle>, String>,
    ) -> Result<(), JobError> {
        let (begun, mut worked) = (Instant::now(), Instant::now());
        loop {
            let found = read().unwrap_or_else(|why| vec![UpdateObstacle::TransientFault(why)]);
            if found.is_empty() {
                return Ok(());
            }
            let words = found.iter().map(UpdateObstacle::description).collect::<Vec<_>>().join(". ");
            if found.iter().any(|one| matches!(one, UpdateObstacle::OngoingWork(_)))
                && begun.elapsed() < self.timeout()
            {
                worked = Instant::now();
            }
            if worked.elapsed() > patience
                || found.iter().any(|one| matches!(one, UpdateObstacle::NeedsOperator(_)))
            {
                return Err(words.into());
            }
            self.executor.job_run.report_step(&words);
            self.executor.job_run.pause(POLL_INTERVAL)?;
        }
    }

    fn install(&self) -> Result<Option<String>, JobError> {
        let StepExecutor { cluster, plan_run: plan, job_run: run } = self.executor;
        let system = [SCRIPT, "install"].map(str::to_owned);
        let words = cluster.update.update_command.as_deref().unwrap_or(&system);
        let said = installer::run(
            run,
            &format!("run {} of plan {}", plan.number, plan.plan),
            words,
            self.timeout(),
        )?;
        let is_needed = self
            .executor
            .run_program(&[SCRIPT, "needs-reboot"].map(str::to_owned), SETTLE_TIMEOUT)??
            .is_some();
        match (cluster.update.reboot_policy, is_needed) {
            (RebootPolicy::Never, true) => {
                return Ok(Some("it needs a reboot, which `reboot = \"never\"` leaves to you".to_owned()));
            }
            (RebootPolicy::Always, _) | (RebootPolicy::IfNeeded, true) => {
                std::fs::write(WANTS_REBOOT, "").map_err(with_path(Path::new(WANTS_REBOOT)))?
            }
            (RebootPolicy::Never | RebootPolicy::IfNeeded, false) => {}
        }
        Ok(said)
    }

    /// The shutdown ends this process, and another host goes on with the plan.
    fn reboot(&self) -> Result<(), JobError> {
        let run = self.executor.job_run;
        if run.run_checked(&mut systemctl(&["is-enabled", "--quiet", "palisade"])).is_err() {
            return Err(format!(
                "the agent would not start at the boot. Run `systemctl enable palisade` on {}",
                self.host
            )
            .into());
        }
        // The updates may have taken an hour.
        self.until(SETTLE_TIMEOUT, || against_leaving(self.executor.cluster, self.host, false))?;
        run.run_checked(&mut systemctl(&["reboot", "--no-block"]))?;
        self.until(LEAVES, || {
            Ok(vec![UpdateObstacle::TransientFault(format!("{} has not begun to reboot", self.host))])
        })
    }

    fn verify(&self) -> Result<(), JobError> {
        let StepExecutor { cluster, job_run: run, .. } = self.executor;
        let is_ready =
            || self.until(SETTLE_TIMEOUT, || Ok(obstacles::host_obstacles(cluster, &agent::status()?)));
        is_ready()?;
        // Without a reboot, a standby still runs the previous version of PostgreSQL.
        let (me, status) = (cluster.host_named(self.host).map(|host| host.id), agent::status()?);
        let databases = cluster.workloads.iter().filter(|workload| {
            me.is_some_and(|me| workload.hosts.contains(&me))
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
        is_ready()
    }
}

/// What keeps the update of a host from going on. `is_first`: the plan has not drained the host yet.
fn against_leaving(cluster: &Cluster, host: &str, is_first: bool) -> Result<Vec<UpdateObstacle>, String> {
    let status = agent::status()?;
    let members = status.view.iter().map(|host| agent::status_at(host)).collect::<Result<Vec<_>, _>>()?;
    let mut found = obstacles::cluster_obstacles(host, &members, is_first);
    let mut forecast =
        request_forecast(Path::new(AGENT_SOCKET), HostsToLose::Host(host), DepartureKind::Leave);
    // Only a reboot stops an unprotected guest.
    if let (Ok(forecast), RebootPolicy::Never) = (&mut forecast, cluster.update.reboot_policy) {
        forecast.unprotected_guests.clear();
    }
    found.extend(
        RebootVerdict::from_forecast(host, forecast)
            .objections
            .into_iter()
            .map(UpdateObstacle::TransientFault),
    );
    // A move or a reboot would end a backup.
    let saving = agent::send(&routes::running_backups().for_host(host))?.jobs;
    found.extend(
        saving.into_iter().map(|job| UpdateObstacle::OngoingWork(format!("{job} is running on {host}"))),
    );
    Ok(found)
}

/// What the first step of a host's update would stop at now, a sentence each. Work that the step only waits for is left out.
#[must_use]
pub fn describe_obstacles(cluster: &Cluster, host: &str) -> Vec<String> {
    let found =
        against_leaving(cluster, host, true).unwrap_or_else(|why| vec![UpdateObstacle::TransientFault(why)]);
    found
        .iter()
        .filter(|one| !matches!(one, UpdateObstacle::OngoingWork(_)))
        .map(|one| one.description().to_owned())
        .collect()
}

/// Why an effect is not there.
fn pending(mut effect: OrderEffect<'_>) -> Result<Option<String>, String> {
    Ok(match effect.progress(&agent::status()?) {
        EffectProgress::Done(_) => None,
        EffectProgress::Failed(why) | EffectProgress::Pending(why) | EffectProgress::Stuck(why) => Some(why),
    })
}
