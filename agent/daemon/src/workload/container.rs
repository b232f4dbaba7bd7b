//! Parts that are a container or a Compose project, of root's Docker or Podman.
//!
//! The engine says which containers a part has, and their cgroups say whether they run. So the agent can read and kill the containers even
//! while the engine hangs or restarts.
//!
//! SAFE-9: with a restart policy, the engine would start a container at boot, on every host that has ever run it. The agent removes the
//! policy from each container before it starts it, and whenever it finds one later. It never changes the Compose file.

mod compose;
mod docker;
mod engine;
mod inspection;
mod original_settings;
mod podman;
mod processes;
mod project;
mod start;
mod stop;
mod wrapper;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part::{self, ContainerEngine, ContainerSet};
use palisade_os::sync::lock;
use tokio::time::Instant;

pub use compose::{DEFAULT_FILES, base_arguments, compose_command, has_default_name};
pub use original_settings::{OriginalRestartPolicy, OriginalSettings};
pub use wrapper::{WrappedContainers, parse_unit, wrapping_units};

use super::cgroup::Cgroup;
use super::driver::{
    PartBackend, PartContext, PartDriver, PartSettings, ProcessTracking, SharedDriverState, StartError,
};
use super::helper_program::HelperProgram;
use super::parts::join_all;
use super::unit::UnitDriver;
use super::{Autostart, DriverOwner, ObservedState, STATUS_TIMEOUT, WorkloadOptions};
use engine::{ContainerClient, ContainerEngineError};
use inspection::Container;

/// How long an engine may take to notice that the process of a container has ended.
const CATCH_UP: Duration = Duration::from_secs(2);
/// The time between two questions to an engine that is about to have a better answer.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long each answer of an engine may take during a kill. Three of them fit into `KILL_BUDGET`.
const QUERY_TIMEOUT_DURING_KILL: Duration = Duration::from_millis(1300);

/// Whether this engine is installed on this host.
#[must_use]
pub fn is_installed(engine: ContainerEngine) -> bool {
    match engine {
        ContainerEngine::Docker => docker::is_installed(),
        ContainerEngine::Podman => podman::is_installed(),
    }
}

/// Removes the restart policies of containers that the cluster is about to take over, and stops the containers.
///
/// # Errors
/// The engine has failed, or a container still runs.
pub async fn take_over(set: ContainerSet, options: WorkloadOptions) -> Result<(), String> {
    let driver = ContainerDriver::new(Arc::new(SharedDriverState::new(options)), set, "take-over");
    if driver.engine.state_if_not_installed().is_none() {
        driver.remove_restart_policies(&driver.read_containers(STATUS_TIMEOUT).await?).await?;
        driver.stop().await?;
    }
    let state = driver.status().await;
    if state == ObservedState::Stopped {
        Ok(())
    } else {
        Err(format!("after its stop, {} is {state}", driver.container_set))
    }
}

struct ContainerDriver {
    host: Arc<SharedDriverState>,
    container_set: ContainerSet,
    engine: Box<dyn ContainerClient>,
    compose: HelperProgram,
    start_timeout: Duration,
    /// From the configuration. Without a value, each container has its own time-out.
    stop_timeout: Option<Duration>,
    /// This file lists the services that the last start of a project has created. It outlasts a restart of the agent.
    services_file: PathBuf,
    memory: Mutex<Memory>,
}

/// The results of earlier readings.
#[derive(Default)]
struct Memory {
    /// The containers as the engine has last described them. `None` if it has never answered.
    containers: Option<Vec<Container>>,
    /// The cgroups that had processes when the part was last found running.
    running_cgroups: Vec<Cgroup>,
    /// A start has not ended, so the engine may still carry it out.
    is_start_pending: bool,
    /// A run of Compose was interrupted or has timed out, so its processes may still exist.
    compose_may_be_running: bool,
    wrapping_units: BTreeSet<String>,
}

impl PartSettings for part::Podman {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        connect(ContainerSet::Single(ContainerEngine::Podman, self.container.clone()), &of)
    }
}

impl PartSettings for part::Docker {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        connect(ContainerSet::Single(ContainerEngine::Docker, self.container.clone()), &of)
    }
}

impl PartSettings for part::Compose {
    fn create_driver(&self, of: PartContext<'_>) -> PartDriver {
        connect(ContainerSet::Project(self.clone()), &of)
    }
}

fn connect(set: ContainerSet, of: &PartContext<'_>) -> PartDriver {
    PartDriver::from(ContainerDriver {
        start_timeout: of.timeouts().start,
        stop_timeout: of.part.stop_timeout,
        ..ContainerDriver::new(of.host.clone(), set, &of.part_tag)
    })
}

#[async_trait]
impl PartBackend for ContainerDriver {
    async fn start(&self) -> Result<(), StartError> {
        self.start_containers().await
    }

    /// Compose may wait for minutes until a container is healthy.
    fn can_interrupt_start(&self) -> bool {
        matches!(self.container_set, ContainerSet::Project(_))
    }

    async fn stop(&self) -> Result<(), String> {
        self.stop_containers().await
    }

    async fn kill(&self) -> Result<(), String> {
        self.kill_containers().await
    }

    async fn status(&self) -> ObservedState {
        if self.still_runs() {
            return ObservedState::Running;
        }
        if let Some(state) = self.engine.state_if_not_installed() {
            return state;
        }
        let containers = match self.read_settled_containers().await {
            Ok(containers) => containers,
            Err(error) => return self.state_without_engine(&error),
        };
        if self.host.options.owner == DriverOwner::Agent
            && let Err(reason) = self.remove_restart_policies(&containers).await
        {
            // The next reading of the autostart raises the alarm.
            tracing::debug!(why = reason, "cannot remove a restart policy");
        }
        let state = self.combined_state(&containers).await;
        if state == ObservedState::Running {
            let running =
                containers.iter().filter(|container| container.observed_state() == ObservedState::Running);
            let cgroups: Option<Vec<Cgroup>> = running.map(|container| container.cgroup().cloned()).collect();
            self.cache().running_cgroups = cgroups.unwrap_or_default();
        }
        state
    }

    async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) {
        let cgroups = self.cache().running_cgroups.clone();
        // After an error, the regular looks notice the end.
        drop(join_all(cgroups.iter().map(|cgroup| cgroup.watch_for_exit(ended))).await);
    }

    async fn state_after_kill(&self) -> ObservedState {
        if let Some(state) = self.engine.state_if_not_installed() {
            return state;
        }
        // Podman's answer is the only proof, so it gets all the time that the kill has left.
        let limit = match self.container_set.engine() {
            ContainerEngine::Docker => QUERY_TIMEOUT_DURING_KILL,
            ContainerEngine::Podman => STATUS_TIMEOUT,
        };
        let containers = match self.read_containers_unless_stopped(limit).await {
            Ok(containers) => containers,
            Err(error) => return self.state_without_engine(&error),
        };
        let state = project::combined_state(&containers, None, |_| true);
        // Docker's daemon cleans up by itself, and starts nothing that has no restart policy.
        let is_only_late = matches!(state, ObservedState::StoppedWithLeftovers { .. })
            && self.container_set.engine() == ContainerEngine::Docker
            && containers.iter().all(|container| container.restart_policy.is_none());
        if is_only_late { ObservedState::Stopped } else { state }
    }

    /// SAFE-9: a container may start by its restart policy, or by a unit. Such a unit may create the container only when it starts.
    async fn autostart(&self) -> Autostart {
        if self.engine.state_if_not_installed().is_some() {
            return Autostart::NotInstalled { missing: self.container_set.engine().to_string() };
        }
        let containers = self.read_containers(STATUS_TIMEOUT).await;
        if let Some(started) = self.autostart_by_unit(containers.as_deref().unwrap_or_default()).await {
            return started;
        }
        let containers = match (containers, self.container_set.engine()) {
            (Ok(containers), _) => containers,
            // The daemon starts nothing while it is down, as early in a boot. The agent reads the policies as soon as it answers.
            (Err(error), ContainerEngine::Docker) => return Autostart::StartBlocked { reason: error.into() },
            (Err(error), ContainerEngine::Podman) => return Autostart::Unknown { reason: error.into() },
        };
        if let Some(started) = self.autostart_by_policy(&containers).await {
            return started;
        }
        match &self.container_set {
            ContainerSet::Single(..) if containers.is_empty() => {
                Autostart::NotInstalled { missing: self.container_set.to_string() }
            }
            ContainerSet::Project(compose) if self.host.is_program_missing(compose.file.clone()).await => {
                Autostart::NotInstalled { missing: compose.file.display().to_string() }
            }
            ContainerSet::Single(..) | ContainerSet::Project(_) => Autostart::Off,
        }
    }
}

impl ContainerDriver {
    /// `tag` identifies the part in the names of units and files.
    fn new(host: Arc<SharedDriverState>, set: ContainerSet, tag: &str) -> Self {
        let helper = |program: &str| {
            let unit = format!("palisade-workload-{tag}-{program}.service");
            HelperProgram::new(host.clone(), unit, format!("Palisade: {program} for {set}"), true)
        };
        let engine: Box<dyn ContainerClient> = match set.engine() {
            ContainerEngine::Docker => Box::new(docker::DockerClient { container_set: set.clone() }),
            ContainerEngine::Podman => {
                Box::new(podman::PodmanClient { container_set: set.clone(), program: helper("podman") })
            }
        };
        Self {
            engine,
            compose: helper("compose"),
            start_timeout: STATUS_TIMEOUT,
            stop_timeout: None,
            services_file: host.options.run_dir.join(format!("services-{tag}-{set}").replace(' ', "-")),
            memory: Mutex::default(),
            host,
            container_set: set,
        }
    }

    fn cache(&self) -> MutexGuard<'_, Memory> {
        lock(&self.memory)
    }

    /// Whether every container that ran at the last look still has processes. This costs no question to the engine.
    fn still_runs(&self) -> bool {
        let mut memory = self.cache();
        if !memory.running_cgroups.iter().all(|cgroup| cgroup.is_populated().unwrap_or(false)) {
            memory.running_cgroups.clear();
        }
        !memory.running_cgroups.is_empty()
    }

    async fn read_containers(&self, limit: Duration) -> Result<Vec<Container>, ContainerEngineError> {
        Ok(self.remember(self.engine.containers(limit).await?))
    }

    async fn read_containers_unless_stopped(
        &self,
        limit: Duration,
    ) -> Result<Vec<Container>, ContainerEngineError> {
        Ok(self.remember(self.engine.containers_unless_stopped(limit).await?))
    }

    fn remember(&self, containers: Vec<Container>) -> Vec<Container> {
        let mut memory = self.cache();
        memory.containers = Some(containers.clone());
        memory.is_start_pending = false;
        containers
    }

    /// The agent often notices the end of a container before the engine does, and only the engine knows its exit status.
    async fn read_settled_containers(&self) -> Result<Vec<Container>, ContainerEngineError> {
        let deadline = Instant::now() + CATCH_UP;
        loop {
            let containers = self.read_containers_unless_stopped(STATUS_TIMEOUT).await?;
            let is_behind = containers.iter().any(|container| {
                matches!(container.observed_state(), ObservedState::StoppedWithLeftovers { .. })
            });
            if !is_behind || Instant::now() >= deadline {
                return Ok(containers);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn combined_state(&self, containers: &[Container]) -> ObservedState {
        // Without the list, every container of the project has to run.
        let services: Option<Vec<String>> = std::fs::read_to_string(&self.services_file)
            .ok()
            .map(|text| text.lines().map(str::to_owned).collect());
        let mut original = OriginalSettings::default();
        if containers.iter().any(project::has_succeeded)
            && containers.iter().any(|one| one.cgroup().is_some())
        {
            let set = self.container_set.clone();
            // A failed reading must not restart a project whose init container has finished.
            original =
                self.host.system_files.run(move || OriginalSettings::read(&set)).await.unwrap_or_default();
        }
        project::combined_state(containers, services.as_deref(), |container| {
            original.restarts_after_clean_exit(container)
        })
    }

    /// SAFE-1: without an answer of Docker's daemon, the part counts as stopped only if no process can belong to it.
    fn state_without_engine(&self, error: &ContainerEngineError) -> ObservedState {
        let unknown = ObservedState::Unknown { reason: error.to_string() };
        let may_still_start =
            self.cache().is_start_pending && matches!(error, ContainerEngineError::Failed(_));
        if self.container_set.engine() == ContainerEngine::Podman || may_still_start {
            return unknown;
        }
        let Ok(running) = processes::running_containers() else { return unknown };
        match &self.cache().containers {
            Some(known) => match known.iter().find(|container| running.contains_key(&container.id)) {
                None => ObservedState::Stopped,
                Some(_) if known.len() == 1 => ObservedState::Running,
                Some(_) => unknown,
            },
            None if running.is_empty() => ObservedState::Stopped,
            None => unknown,
        }
    }

    /// SAFE-9: leaves these containers without a restart policy.
    async fn remove_restart_policies(&self, containers: &[Container]) -> Result<(), String> {
        if containers.iter().all(|container| container.restart_policy.is_none()) {
            return Ok(());
        }
        self.save_restart_policies(containers).await;
        for container in containers {
            let Some(policy) = &container.restart_policy else { continue };
            if let Err(error) = self.engine.remove_restart_policy(container).await {
                return Err(cannot_remove_policy(container, policy, &error.to_string()));
            }
            tracing::info!(container = container.name, policy, "removed the restart policy of a container");
        }
        Ok(())
    }

    /// A full disk must not leave a policy in force, so a failure is only logged.
    async fn save_restart_policies(&self, containers: &[Container]) {
        let (set, containers) = (self.container_set.clone(), containers.to_vec());
        let save = move || OriginalSettings::update(&set, |settings| settings.note_policies(&containers));
        if let Err(reason) = self.host.system_files.run(save).await {
            tracing::warn!(why = reason, "cannot save the restart policies of {}", self.container_set);
        }
    }

    /// The agent removes the policies. A command only finds out whether the agent will be able to.
    async fn autostart_by_policy(&self, containers: &[Container]) -> Option<Autostart> {
        let (container, policy) =
            containers.iter().find_map(|one| Some((one, one.restart_policy.as_ref()?)))?;
        match self.host.options.owner {
            DriverOwner::Agent => self
                .remove_restart_policies(containers)
                .await
                .err()
                .map(|what| Autostart::On { description: what }),
            DriverOwner::CliCommand => match self.engine.can_change_restart_policy().await {
                Ok(true) => None,
                Ok(false) => Some(Autostart::On {
                    description: cannot_remove_policy(container, policy, "that needs Podman 5.1"),
                }),
                Err(error) => Some(Autostart::Unknown { reason: error.into() }),
            },
        }
    }

    async fn autostart_by_unit(&self, containers: &[Container]) -> Option<Autostart> {
        if !matches!(self.host.process_tracking, ProcessTracking::SystemdUnits) {
            return None;
        }
        let set = self.container_set.clone();
        // While the disk does not answer, the units of the last reading are checked.
        if let Ok(units) = self.host.system_files.run(move || wrapping_units(&set)).await {
            self.cache().wrapping_units = units;
        }
        let mut units = self.cache().wrapping_units.clone();
        units.extend(containers.iter().filter_map(|container| container.unit.clone()));
        if let ContainerSet::Single(ContainerEngine::Podman, name) = &self.container_set {
            // `podman generate systemd` names its units like this.
            let names = containers.iter().map(|container| &container.id).chain([name]);
            units.extend(names.map(|name| format!("container-{name}.service")));
        }
        for unit in units {
            match UnitDriver::new(self.host.clone(), &unit, None, None).autostart().await {
                Autostart::Off | Autostart::NotInstalled { .. } | Autostart::StartBlocked { .. } => {}
                started @ (Autostart::On { .. } | Autostart::Unknown { .. }) => return Some(started),
            }
        }
        None
    }
}

fn cannot_remove_policy(container: &Container, policy: &str, reason: &str) -> String {
    format!(
        "container {} has the restart policy {policy}, which cannot be removed: {reason}. Create the container again without a restart policy, so that only the agent starts it",
        container.name
    )
}

#[cfg(test)]
mod tests;
