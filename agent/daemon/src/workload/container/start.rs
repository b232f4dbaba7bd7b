//! Starts a container or a Compose project. Restart policies are removed first, so that the engine can never
//! start a container without the agent (SAFE-9).

use std::collections::BTreeSet;
use std::time::Duration;

use palisade_config::part::{Compose, ContainerSet};
use palisade_os::file::{self, Durability, FileAccess};
use tokio::time::Instant;

use super::super::driver::StartError;
use super::super::helper_program::HelperError;
use super::super::{ObservedState, STATUS_TIMEOUT};
use super::compose::{compose_command, start_arguments};
use super::engine::CLEANUP_TIMEOUT;
use super::inspection::{Container, ContainerState};
use super::{ContainerDriver, RETRY_DELAY};

/// How long a start waits for an engine that is still coming up. After that, it is better to try another
/// host.
const ENGINE_STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

impl ContainerDriver {
    pub(super) async fn start_containers(&self) -> Result<(), StartError> {
        let deadline = Instant::now() + self.start_timeout;
        if self.engine.state_if_not_installed() == Some(ObservedState::Stopped) {
            return Err(StartError::NotBegun(format!(
                "{} is not installed on this host",
                self.container_set.engine()
            )));
        }

        self.cache().running_cgroups.clear();
        let containers = self.wait_for_engine().await?;
        // An engine refuses to start a container that it still believes to be running.
        let stale: Vec<&Container> = containers
            .iter()
            .filter(|container| {
                matches!(container.observed_state(), ObservedState::StoppedWithLeftovers { .. })
            })
            .collect();
        if !stale.is_empty() {
            self.engine.stop(&stale, Some(Duration::ZERO), CLEANUP_TIMEOUT).await.map_err(String::from)?;
        }

        match &self.container_set {
            ContainerSet::Single(..) => self.start_single(&containers, deadline).await,
            ContainerSet::Project(compose) => Ok(self.start_project(compose, deadline).await?),
        }
    }

    async fn wait_for_engine(&self) -> Result<Vec<Container>, String> {
        let deadline = Instant::now() + ENGINE_STARTUP_TIMEOUT.min(self.start_timeout);
        loop {
            match self.read_containers(STATUS_TIMEOUT).await {
                Ok(containers) => return Ok(containers),
                Err(error) if Instant::now() >= deadline => return Err(error.into()),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn start_single(&self, containers: &[Container], deadline: Instant) -> Result<(), StartError> {
        let Some(container) = containers.first() else {
            return Err(StartError::NotBegun(format!("there is no {} on this host", self.container_set)));
        };
        if container.state == ContainerState::Stopping {
            let name = &container.name;
            // Podman leaves a container in this state if its monitor process, conmon, was killed. SAFE-1: a
            // container that an administrator is stopping has the same state, but is still running.
            return Err(if container.observed_state() == ObservedState::Stopped {
                StartError::NotBegun(format!(
                    "Podman cannot start container {name} again, because its conmon process was killed. Remove the container, and create it again"
                ))
            } else {
                StartError::Failed(format!("container {name} is being stopped"))
            });
        }
        self.remove_restart_policies(containers).await?;
        self.cache().is_start_pending = true;
        self.engine.start(container, self.time_left(deadline)?).await.map_err(String::from)?;
        self.cache().is_start_pending = false;
        Ok(())
    }

    /// Creates the containers exactly as the Compose file specifies, removes their restart policies, and then
    /// starts them. Disabling the policies in an override file would be simpler, but an administrator's own
    /// `docker compose up` would then recreate every container.
    async fn start_project(&self, compose: &Compose, deadline: Instant) -> Result<(), String> {
        // If the file is missing, Compose would search the parent directories for another one.
        if self.shared.is_file_missing(compose.file.clone()).await {
            return Err(format!("{} does not exist on this host", compose.file.display()));
        }

        let configured_services = self.run_compose(compose, &["config", "--services"], deadline).await?;
        let create_output = self.run_compose(compose, &["up", "--no-start"], deadline).await?;
        let containers = self.read_containers(STATUS_TIMEOUT).await?;
        let services = required_services(&configured_services, &containers);
        if services.is_empty() {
            return Err(format!("Compose did not create any containers: {}", last_line(&create_output)));
        }

        self.remove_restart_policies(&containers).await?;
        self.save_services(&services)?;
        self.cache().is_start_pending = true;
        let output = self.run_compose(compose, &start_arguments(compose, &services), deadline).await?;
        self.cache().is_start_pending = false;

        let settle_time = self.cache().settle_time.take();
        match settle_time {
            Some(settle_time) => self.restart_until_settled(settle_time, deadline).await?,
            None => self.cache().started_at = Some(Instant::now()),
        }

        // podman-compose exits with 0 even if a container does not start.
        let containers = self.read_settled_containers().await?;
        match self.combined_state(&containers).await {
            ObservedState::Running => Ok(()),
            state @ (ObservedState::Stopped
            | ObservedState::Paused
            | ObservedState::StoppedWithLeftovers { .. }
            | ObservedState::PartlyRunning { .. }
            | ObservedState::Unknown { .. }
            | ObservedState::StatusProgramMissing { .. }) => Err(format!(
                "after its start, {} was {state}. Compose's last message: {}",
                self.container_set,
                last_line(&output)
            )),
        }
    }

    fn save_services(&self, services: &[&str]) -> Result<(), String> {
        let text = services.join("\n");
        file::replace(&self.services_file, text.as_bytes(), FileAccess::Private, Durability::ProcessCrash)
            .map_err(file::with_path(&self.services_file))
    }

    /// Runs Compose with `arguments`, and returns its output if it succeeds.
    async fn run_compose(
        &self,
        compose: &Compose,
        arguments: &[&str],
        deadline: Instant,
    ) -> Result<String, String> {
        let command = compose_command(compose.engine, &compose.file, Some(&compose.project), arguments);
        let describe_failure = |reason: &str| {
            format!("`compose {}` failed in {}: {reason}", arguments.join(" "), compose.folder().display())
        };
        let timeout = self.time_left(deadline)?;
        self.cache().compose_may_be_running = true;
        let result = self.compose.run(&command, &[], timeout).await;
        self.cache().compose_may_be_running = result.is_err();
        match result {
            Ok((0, output)) => Ok(output),
            Ok((status, output)) => {
                Err(describe_failure(&format!("exit status {status}: {}", last_line(&output))))
            }
            Err(HelperError::Missing(program)) => Err(describe_failure(&format!("cannot run {program}"))),
            Err(HelperError::Failed(reason)) => Err(describe_failure(&reason)),
        }
    }

    pub(super) fn time_left(&self, deadline: Instant) -> Result<Duration, String> {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(format!(
                "{} did not start within {} s",
                self.container_set,
                self.start_timeout.as_secs()
            ));
        }
        Ok(remaining)
    }
}

/// Returns the services that have to run, which are those that are in the Compose file and have a container.
/// Both conditions matter: a service may be scaled to 0, and a container may be left over from a service that
/// was removed from the file.
fn required_services<'a>(configured_services: &str, containers: &'a [Container]) -> Vec<&'a str> {
    let created = containers.iter().filter_map(|container| container.service.as_deref());
    let services: BTreeSet<&str> =
        created.filter(|service| configured_services.lines().any(|line| line == *service)).collect();
    Vec::from_iter(services)
}

/// Returns the last line of `output`, which is where Compose prints the cause of a failure.
pub(super) fn last_line(output: &str) -> &str {
    output.trim_end().lines().last().unwrap_or_default().trim()
}
