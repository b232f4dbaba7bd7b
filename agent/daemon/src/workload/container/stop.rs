//! Stops and kills the containers of a part, even if their engine does not answer.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_config::part::{ContainerEngine, ContainerSet};
use tokio::time::Instant;

use super::super::cgroup::Cgroup;
use super::super::driver::EXIT_TIMEOUT;
use super::super::parts::join_all;
use super::super::{ObservedState, STATUS_TIMEOUT};
use super::engine::{CLEANUP_TIMEOUT, ContainerEngineError};
use super::inspection::{Container, ContainerProcess};
use super::{ContainerDriver, QUERY_TIMEOUT_DURING_KILL, RETRY_DELAY, processes, project};

impl ContainerDriver {
    pub(super) async fn stop_containers(&self) -> Result<(), String> {
        self.cache().running_cgroups.clear();
        if self.cache().compose_may_be_running {
            self.abort_compose().await;
        }
        if self.engine.state_if_not_installed() == Some(ObservedState::Stopped) {
            return Ok(());
        }

        let deadline = self.stop_timeout.map(|timeout| Instant::now() + timeout);
        let result = match self.read_containers(STATUS_TIMEOUT).await {
            Ok(containers) => self.stop_through_engine(&containers, deadline).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(()) => Ok(()),
            // When the host shuts down, Docker's daemon may end before the agent does.
            Err(error) if self.container_set.engine() == ContainerEngine::Docker => {
                self.stop_by_signal(&error, deadline).await
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn stop_through_engine(
        &self,
        containers: &[Container],
        deadline: Option<Instant>,
    ) -> Result<(), ContainerEngineError> {
        for group in project::stop_order(containers) {
            let grace = deadline.map(time_until);
            let timeout = grace.unwrap_or_else(|| longest_stop_timeout(&group)) + CLEANUP_TIMEOUT;
            self.engine.stop(&group, grace, timeout).await?;
        }
        Ok(())
    }

    /// Stops the containers without the engine: sends SIGTERM to the last known containers, and waits for
    /// them to exit.
    async fn stop_by_signal(
        &self,
        error: &ContainerEngineError,
        deadline: Option<Instant>,
    ) -> Result<(), String> {
        let containers = self.cache().containers.clone().unwrap_or_default();
        for group in project::stop_order(&containers) {
            for container in &group {
                // Look the process up again, because its PID may have been reused.
                if let ContainerProcess::InContainer { pid, .. } = container.process
                    && let ContainerProcess::InContainer { pid, .. } =
                        ContainerProcess::find(&container.id, pid)
                {
                    // An error means that the process has just exited.
                    let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
                }
            }

            let deadline = deadline.unwrap_or_else(|| Instant::now() + longest_stop_timeout(&group));
            let has_processes = |cgroup: &Cgroup| cgroup.is_populated().unwrap_or(true);
            while group.iter().filter_map(|container| container.cgroup()).any(has_processes) {
                if Instant::now() >= deadline {
                    return Err(format!("{} did not stop in time: {error}", self.container_set));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
        if self.state_without_engine(error) == ObservedState::Stopped {
            Ok(())
        } else {
            Err(error.to_string())
        }
    }

    /// SAFE-3: kills the processes before contacting the engine, because the engine may hang. `Ok` does not
    /// prove that the containers are gone, so the caller checks their state afterwards.
    pub(super) async fn kill_containers(&self) -> Result<(), String> {
        self.cache().running_cgroups.clear();
        let known = self.cache().containers.clone().unwrap_or_default();
        let cgroups: Vec<Cgroup> = known.iter().filter_map(|container| container.cgroup().cloned()).collect();
        tokio::join!(kill_cgroups(&cgroups), self.abort_compose());
        if self.engine.state_if_not_installed().is_some() {
            return Ok(());
        }

        if let Err(error) = self.kill_through_engine().await {
            tracing::warn!(%error, "{} did not stop {}. Killing its processes", self.container_set.engine(), self.container_set);
            if self.container_set.engine() == ContainerEngine::Docker {
                // A container may have started since the engine last reported its state.
                let mut running = processes::running_containers()?;
                let cgroups: Vec<Cgroup> =
                    known.iter().filter_map(|container| running.remove(&container.id)?).collect();
                kill_cgroups(&cgroups).await;
            }
        }
        Ok(())
    }

    /// Kills any containers that the agent did not know about, and makes the engine clean up after all of
    /// them.
    async fn kill_through_engine(&self) -> Result<(), ContainerEngineError> {
        let containers = self.read_containers_unless_stopped(QUERY_TIMEOUT_DURING_KILL).await?;
        let remaining = project::stop_order(&containers).concat();
        if remaining.is_empty() {
            return Ok(());
        }
        let cgroups: Vec<Cgroup> =
            remaining.iter().filter_map(|container| container.cgroup().cloned()).collect();
        let (_, stop_result) = tokio::join!(
            kill_cgroups(&cgroups),
            self.engine.stop(&remaining, Some(Duration::ZERO), QUERY_TIMEOUT_DURING_KILL)
        );
        stop_result
    }

    /// SAFE-1: kills Compose, which would otherwise keep starting containers after an interrupted start.
    async fn abort_compose(&self) {
        if matches!(self.container_set, ContainerSet::Project(_)) {
            self.compose.abort().await;
        }
    }
}

async fn kill_cgroups(cgroups: &[Cgroup]) {
    let results = join_all(cgroups.iter().map(|cgroup| cgroup.kill(EXIT_TIMEOUT))).await;
    for error in results.into_iter().filter_map(Result::err) {
        tracing::warn!(%error, "cannot kill the processes of a container");
    }
}

fn longest_stop_timeout(containers: &[&Container]) -> Duration {
    containers.iter().map(|container| container.stop_timeout).max().unwrap_or_default()
}

fn time_until(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}
