//! Handles a part whose stop program cannot release a resource, such as a file system that is in use.
//!
//! The part has no processes that the agent could kill. The parts after it have already stopped, and no other
//! host may start them (SAFE-1). The stop is therefore reported as *blocked*, so that the engine starts
//! the workload again on this host.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::{CommandDriver, program_name};
use crate::workload::ObservedState;
use crate::workload::driver::StartError;
use crate::workload::unit::mount_users;

/// A resource that a part provides, and that can outlast the part's processes.
pub(super) struct HeldResource {
    /// The mounted directory, if the resource is known to be a file system.
    mount_point: Option<String>,
    /// Whether the resource has outlasted the last stop.
    is_stop_blocked: AtomicBool,
}

impl HeldResource {
    pub(super) fn is_stop_blocked(&self) -> bool {
        self.is_stop_blocked.load(Ordering::Relaxed)
    }

    fn set_stop_blocked(&self, is_blocked: bool) {
        self.is_stop_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Returns the state of the part, given the `state` that its status program reports.
    pub(super) fn interpret(&self, state: ObservedState) -> ObservedState {
        if state == ObservedState::Stopped {
            self.set_stop_blocked(false);
        }
        if !self.is_stop_blocked() {
            return state;
        }
        let description = match &self.mount_point {
            Some(directory) => format!("{directory} is still mounted"),
            None => "its stop program has failed".to_owned(),
        };
        ObservedState::StoppedWithLeftovers { description }
    }

    pub(super) async fn describe(&self, driver: &CommandDriver) -> String {
        match &self.mount_point {
            Some(directory) => mount_users::describe(&driver.shared, &driver.unit(), directory).await,
            None => format!("{} cannot stop its part", program_name(&driver.stop_argv)),
        }
    }
}

impl CommandDriver {
    /// Marks the part as one that may hold a resource. A container is not such a resource, because it keeps
    /// running.
    pub(in crate::workload) fn holding_resource(mut self, mount_point: Option<String>) -> Self {
        if !self.uses_container_client() {
            self.held_resource = Some(HeldResource { mount_point, is_stop_blocked: false.into() });
        }
        self
    }

    /// Stops the part. If that cannot release its resource, the stop is marked as blocked instead of failing.
    pub(super) async fn stop_or_mark_blocked(&self) -> Result<(), String> {
        let started_at = Instant::now();
        let mut result = self.stop_part().await;
        let Some(resource) = &self.held_resource else { return result };
        // A stop that is only slow can still finish in the background of a kill. An unmount that is retried
        // until its timeout cannot.
        let may_be_slow = || resource.mount_point.is_none() && started_at.elapsed() >= self.timeouts().stop;
        if may_be_slow() || !self.runs_without_processes().await {
            return result;
        }
        // systemd hides a failure of the stop program, and skips that program if the unit's start has failed.
        if result.is_ok() {
            result = self.run_stop(self.timeouts().stop).await;
        }
        if result.is_err() && !may_be_slow() && self.runs_without_processes().await {
            resource.set_stop_blocked(true);
            return Ok(());
        }
        result
    }

    pub(super) async fn start_after_blocked_stop(&self) -> Result<(), StartError> {
        // A stop program that an earlier kill has left running could release the resource again.
        self.await_background_stop(Duration::MAX).await?;
        if let Some(resource) = &self.held_resource {
            resource.set_stop_blocked(false);
        }
        let result = self.start_part().await;
        // A start program may fail because its work is already done, as `mount` does.
        if result.is_err() && self.runs_without_processes().await { Ok(()) } else { result }
    }

    async fn runs_without_processes(&self) -> bool {
        self.read_state(self.timeouts().status).await == ObservedState::Running
            && self.has_processes().is_ok_and(|has_processes| !has_processes)
    }
}
