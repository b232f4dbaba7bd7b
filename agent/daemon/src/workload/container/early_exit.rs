//! Starts a Compose project whose containers rely on their restart policies to wait for each other.
//!
//! Many applications exit if their database is not ready yet, and expect the engine to start them again. The
//! agent has removed that policy, and restarting the whole project would only repeat the race. So after such
//! an exit, the next start keeps the other containers running and restarts only those that fail.

use std::time::Duration;

use tokio::time::Instant;

use super::ContainerDriver;
use super::inspection::{Container, ContainerState};

/// A container that fails within this time after the start of its project may have lost that race.
const EARLY_EXIT_WINDOW: Duration = Duration::from_secs(60);
/// How much longer than in the failed attempt the containers have to run before the start is complete.
const SETTLE_MARGIN: Duration = Duration::from_secs(5);
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// The exit statuses of a container that has finished, or that was ended by SIGKILL or SIGTERM.
const STOP_EXIT_CODES: [i64; 3] = [0, 137, 143];

impl ContainerDriver {
    /// Makes the next start wait for the project to settle, if a container has failed soon after this one.
    pub(super) async fn note_early_exit(&self, containers: &[Container]) {
        let Some(started_at) = self.cache().started_at.take() else { return };
        let uptime = started_at.elapsed();
        if uptime < EARLY_EXIT_WINDOW && !self.restartable_containers(containers).await.is_empty() {
            self.cache().settle_time = Some(uptime + SETTLE_MARGIN);
        }
    }

    /// Restarts the containers that fail, until none has failed for `settle_time`.
    pub(super) async fn restart_until_settled(
        &self,
        settle_time: Duration,
        deadline: Instant,
    ) -> Result<(), String> {
        let mut last_start = Instant::now();
        while last_start.elapsed() < settle_time {
            tokio::time::sleep(RESTART_DELAY).await;
            let containers = self.read_settled_containers().await?;
            for container in self.restartable_containers(&containers).await {
                let timeout = self.time_left(deadline).map_err(|reason| {
                    format!(
                        "{reason}: container {} exited with status {}",
                        container.name, container.exit_code
                    )
                })?;
                self.cache().is_start_pending = true;
                self.engine.start(container, timeout).await?;
                self.cache().is_start_pending = false;
                last_start = Instant::now();
            }
        }
        Ok(())
    }

    /// Returns the containers that have failed, and that their original restart policy would restart.
    async fn restartable_containers<'a>(&self, containers: &'a [Container]) -> Vec<&'a Container> {
        let services = self.saved_services().unwrap_or_default();
        let original = self.original_settings().await;
        containers
            .iter()
            .filter(|container| {
                container.state == ContainerState::Exited
                    && !STOP_EXIT_CODES.contains(&container.exit_code)
                    && container.service.as_ref().is_some_and(|service| services.contains(service))
                    && original.restart_policy(container).is_some()
            })
            .collect()
    }
}
