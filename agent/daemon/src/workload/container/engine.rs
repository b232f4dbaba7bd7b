//! The operations that the driver needs from a container engine.

use std::fmt;
use std::time::Duration;

use async_trait::async_trait;

use super::super::ObservedState;
use super::inspection::Container;

/// How long an engine may take to kill a container that has not stopped in time, and to remove its mounts and its network.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) enum ContainerEngineError {
    /// The engine's daemon does not run, so it is not working on an earlier request either.
    DaemonNotRunning(String),
    /// The engine has not answered, or has answered with an error.
    Failed(String),
}

impl fmt::Display for ContainerEngineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::DaemonNotRunning(reason) | Self::Failed(reason)) = self;
        f.write_str(reason)
    }
}

impl From<ContainerEngineError> for String {
    fn from(error: ContainerEngineError) -> Self {
        error.to_string()
    }
}

/// An engine, restricted to the containers of one part.
#[async_trait]
pub(super) trait ContainerClient: Send + Sync {
    /// The state of the containers if the engine is not installed. `None` if it is.
    fn state_if_not_installed(&self) -> Option<ObservedState>;

    /// All containers of the part, also the stopped ones.
    async fn containers(&self, limit: Duration) -> Result<Vec<Container>, ContainerEngineError>;

    /// Like [`Self::containers`], but may return none if all are stopped. A standby host asks this all the time, so it has to be cheap.
    async fn containers_unless_stopped(
        &self,
        limit: Duration,
    ) -> Result<Vec<Container>, ContainerEngineError> {
        self.containers(limit).await
    }

    async fn start(&self, container: &Container, limit: Duration) -> Result<(), ContainerEngineError>;

    /// Stops these containers at the same time. Each is killed after `grace`, or else after its own time-out.
    async fn stop(
        &self,
        containers: &[&Container],
        grace: Option<Duration>,
        limit: Duration,
    ) -> Result<(), ContainerEngineError>;

    /// Whether this version of the engine can change the restart policy of a container.
    async fn can_change_restart_policy(&self) -> Result<bool, ContainerEngineError>;

    async fn remove_restart_policy(&self, container: &Container) -> Result<(), ContainerEngineError>;
}

/// A time-out in the whole seconds that both engines take.
pub(super) fn whole_seconds(time: Duration) -> u128 {
    time.as_millis().div_ceil(1000)
}
