//! Drives workload parts that are a single container or a Compose project. The container engine is Docker or
//! Podman, running as root.
//!
//! The engine reports which containers belong to a part, and their cgroups show whether they are running. The
//! agent can therefore monitor and kill containers even while the engine hangs or restarts.
//!
//! SAFE-9: with a restart policy, the engine would start a container at boot, on every host that has ever run
//! it. The agent removes the policy from each container before it starts it, and whenever it finds one later.
//! The Compose file is never changed.

mod compose;
mod docker;
mod early_exit;
mod engine;
mod images;
mod inspection;
mod original_settings;
mod podman;
mod processes;
mod project;
mod renamed;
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
use super::helper_program::{HelperKind, HelperProgram};
use super::parts::join_all;
use super::unit::UnitDriver;
use super::{Autostart, CanStart, DriverOwner, ObservedState, STATUS_TIMEOUT, WorkloadOptions};
use engine::{ContainerClient, ContainerEngineError};
use images::ImageCheck;
use inspection::Container;

/// How long an engine may take to notice that the process of a container has ended.
const EXIT_NOTICE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay between two polls while waiting for an engine or a container to change its state.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// The timeout for each engine request during a kill. It is short enough for three requests to fit within the
/// time limit of a kill.
const QUERY_TIMEOUT_DURING_KILL: Duration = Duration::from_millis(1300);

/// Whether this engine is installed on this host.
#[must_use]
pub fn is_installed(engine: ContainerEngine) -> bool {
    match engine {
        ContainerEngine::Docker => docker::is_installed(),
        ContainerEngine::Podman => podman::is_installed(),
    }
}

/// Removes the restart policies of containers that the cluster is about to take over, and stops the
/// containers.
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
    shared: Arc<SharedDriverState>,
    container_set: ContainerSet,
    engine: Box<dyn ContainerClient>,
    compose: HelperProgram,
    /// Runs the programs of [`images`], which must not interfere with a start.
    checker: HelperProgram,
    start_timeout: Duration,
    /// The configured stop timeout. If `None`, each container's own timeout applies.
    stop_timeout: Option<Duration>,
    /// The file that lists the services created by the last start of the Compose project. It survives a
    /// restart of the agent.
    services_file: PathBuf,
    /// The file that lists the IDs under which a single container was last seen running. See [`renamed`].
    running_ids_file: PathBuf,
    cache: Mutex<ContainerCache>,
}

/// What the driver remembers from earlier operations.
#[derive(Default)]
struct ContainerCache {
    /// The containers as last reported by the engine, or `None` if the engine has never answered.
    containers: Option<Vec<Container>>,
    /// The cgroups that had processes when the part was last found running.
    running_cgroups: Vec<Cgroup>,
    /// Whether a start request has not completed, so that the engine may still carry it out.
    is_start_pending: bool,
    /// Whether a run of Compose was interrupted or has timed out, so that its processes may still exist.
    compose_may_be_running: bool,
    /// The systemd units that were last found to start these containers.
    wrapping_units: BTreeSet<String>,
    image_check: ImageCheck,
    /// When the project was started, unless that start has waited for it to settle. See [`early_exit`].
    started_at: Option<Instant>,
    /// How long the containers have to keep running before the next start is complete.
    settle_time: Option<Duration>,
}

impl PartSettings for part::Podman {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        create_container_driver(
            ContainerSet::Single(ContainerEngine::Podman, self.container.clone()),
            &context,
        )
    }
}

impl PartSettings for part::Docker {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        create_container_driver(
            ContainerSet::Single(ContainerEngine::Docker, self.container.clone()),
            &context,
        )
    }
}

impl PartSettings for part::Compose {
    fn create_driver(&self, context: PartContext<'_>) -> PartDriver {
        create_container_driver(ContainerSet::Project(self.clone()), &context)
    }
}

fn create_container_driver(set: ContainerSet, context: &PartContext<'_>) -> PartDriver {
    PartDriver::from(ContainerDriver {
        start_timeout: context.timeouts().start,
        stop_timeout: context.part.stop_timeout,
        ..ContainerDriver::new(context.shared.clone(), set, &context.part_tag)
    })
}

#[async_trait]
impl PartBackend for ContainerDriver {
    async fn start(&self) -> Result<(), StartError> {
        self.start_containers().await
    }

    /// The start of a project can be interrupted, because Compose may wait for minutes until a container is
    /// healthy.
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
        if self.is_still_running() {
            return ObservedState::Running;
        }
        if let Some(state) = self.engine.state_if_not_installed() {
            return state;
        }

        let containers = match self.read_settled_containers().await {
            Ok(containers) => containers,
            Err(error) => return self.state_without_engine(&error),
        };
        if self.shared.options.owner == DriverOwner::Agent
            && let Err(reason) = self.remove_restart_policies(&containers).await
        {
            // The next autostart check raises an alarm for this.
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

    async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) {
        let cgroups = self.cache().running_cgroups.clone();
        // If a watch fails, the periodic status poll still detects the exit.
        drop(join_all(cgroups.iter().map(|cgroup| cgroup.watch_for_exit(on_exit))).await);
    }

    async fn state_after_kill(&self) -> ObservedState {
        if let Some(state) = self.engine.state_if_not_installed() {
            return state;
        }
        // Only Podman itself can confirm that its containers have stopped, so it gets all of the time that
        // remains for the kill.
        let timeout = match self.container_set.engine() {
            ContainerEngine::Docker => QUERY_TIMEOUT_DURING_KILL,
            ContainerEngine::Podman => STATUS_TIMEOUT,
        };
        let containers = match self.read_containers_unless_stopped(timeout).await {
            Ok(containers) => containers,
            Err(error) => return self.state_without_engine(&error),
        };
        let state = project::combined_state(&containers, None, |_| true);
        // Docker may still list a killed container as running. That is harmless without a restart policy,
        // because the daemon cleans up by itself and will not start the container again.
        let has_only_stale_entries = matches!(state, ObservedState::StoppedWithLeftovers { .. })
            && self.container_set.engine() == ContainerEngine::Docker
            && containers.iter().all(|container| container.restart_policy.is_none());
        if has_only_stale_entries { ObservedState::Stopped } else { state }
    }

    /// SAFE-9: checks whether a restart policy or a systemd unit could start a container without the agent.
    /// Units are checked even if no container exists, because a unit may create one when it starts.
    async fn autostart(&self) -> Autostart {
        if self.engine.state_if_not_installed().is_some() {
            return Autostart::NotInstalled { missing: self.container_set.engine().to_string() };
        }
        let containers = self.read_containers(STATUS_TIMEOUT).await;
        if let Some(autostart) = self.autostart_by_unit(containers.as_deref().unwrap_or_default()).await {
            return autostart;
        }
        let containers = match (containers, self.container_set.engine()) {
            (Ok(containers), _) => containers,
            // Docker cannot start anything while its daemon is down, for example early during boot. The agent
            // checks the policies as soon as the daemon answers.
            (Err(error), ContainerEngine::Docker) => return Autostart::StartBlocked { reason: error.into() },
            (Err(error), ContainerEngine::Podman) => return Autostart::Unknown { reason: error.into() },
        };
        if let Some(autostart) = self.autostart_by_policy(&containers).await {
            return autostart;
        }

        match &self.container_set {
            ContainerSet::Single(..) if containers.is_empty() => {
                Autostart::NotInstalled { missing: self.container_set.to_string() }
            }
            ContainerSet::Project(compose) if self.shared.is_file_missing(compose.file.clone()).await => {
                Autostart::NotInstalled { missing: compose.file.display().to_string() }
            }
            ContainerSet::Project(compose) => {
                self.check_images(compose).await;
                Autostart::Off
            }
            ContainerSet::Single(..) => Autostart::Off,
        }
    }

    fn can_start(&self) -> CanStart {
        self.cache().image_check.result.clone()
    }
}

impl ContainerDriver {
    /// `tag` identifies the part in the names of units and files.
    fn new(shared: Arc<SharedDriverState>, set: ContainerSet, tag: &str) -> Self {
        let helper_program = |program: &str| {
            let unit = format!("palisade-workload-{tag}-{program}.service");
            HelperProgram::new(
                shared.clone(),
                unit,
                format!("Palisade: {program} for {set}"),
                HelperKind::ServiceClient,
            )
        };
        let engine: Box<dyn ContainerClient> = match set.engine() {
            ContainerEngine::Docker => Box::new(docker::DockerClient { container_set: set.clone() }),
            ContainerEngine::Podman => Box::new(podman::PodmanClient {
                container_set: set.clone(),
                program: helper_program("podman"),
            }),
        };
        let run_file =
            |kind: &str| shared.options.run_dir.join(format!("{kind}-{tag}-{set}").replace(' ', "-"));
        Self {
            engine,
            compose: helper_program("compose"),
            checker: helper_program("check"),
            start_timeout: STATUS_TIMEOUT,
            stop_timeout: None,
            services_file: run_file("services"),
            running_ids_file: run_file("running-ids"),
            cache: Mutex::default(),
            shared,
            container_set: set,
        }
    }

    fn cache(&self) -> MutexGuard<'_, ContainerCache> {
        lock(&self.cache)
    }

    /// Whether every container that was running at the last poll still has processes. This check only reads
    /// cgroups, and does not query the engine.
    fn is_still_running(&self) -> bool {
        let mut cache = self.cache();
        if !cache.running_cgroups.iter().all(|cgroup| cgroup.is_populated().unwrap_or(false)) {
            cache.running_cgroups.clear();
        }
        !cache.running_cgroups.is_empty()
    }

    async fn read_containers(&self, timeout: Duration) -> Result<Vec<Container>, ContainerEngineError> {
        let named = self.engine.containers(timeout).await?;
        Ok(self.cache_containers(self.with_renamed_containers(named, timeout).await?))
    }

    async fn read_containers_unless_stopped(
        &self,
        timeout: Duration,
    ) -> Result<Vec<Container>, ContainerEngineError> {
        let named = self.engine.containers_unless_stopped(timeout).await?;
        Ok(self.cache_containers(self.with_renamed_containers(named, timeout).await?))
    }

    fn cache_containers(&self, containers: Vec<Container>) -> Vec<Container> {
        let mut cache = self.cache();
        cache.containers = Some(containers.clone());
        cache.is_start_pending = false;
        containers
    }

    /// Reads the containers, giving the engine time to catch up. The agent often notices that a container has
    /// exited before the engine does, but only the engine knows the exit status.
    async fn read_settled_containers(&self) -> Result<Vec<Container>, ContainerEngineError> {
        let deadline = Instant::now() + EXIT_NOTICE_TIMEOUT;
        loop {
            let containers = self.read_containers_unless_stopped(STATUS_TIMEOUT).await?;
            let has_stale_entries = containers.iter().any(|container| {
                matches!(container.observed_state(), ObservedState::StoppedWithLeftovers { .. })
            });
            if !has_stale_entries || Instant::now() >= deadline {
                return Ok(containers);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn combined_state(&self, containers: &[Container]) -> ObservedState {
        let mut original = OriginalSettings::default();
        if containers.iter().any(project::has_succeeded)
            && containers.iter().any(|container| container.cgroup().is_some())
        {
            // The original restart policies show which containers are meant to keep running.
            original = self.original_settings().await;
        }
        // If the list of services cannot be read, every container of the project has to run.
        let state = project::combined_state(containers, self.saved_services().as_deref(), |container| {
            original.restarts_after_clean_exit(container)
        });
        if matches!(state, ObservedState::PartlyRunning { .. }) {
            self.note_early_exit(containers).await;
        }
        state
    }

    fn saved_services(&self) -> Option<Vec<String>> {
        let text = std::fs::read_to_string(&self.services_file).ok()?;
        Some(text.lines().map(str::to_owned).collect())
    }

    /// If the settings cannot be read, assumes that there were no restart policies. Otherwise a project would
    /// be restarted merely because its init container has finished.
    async fn original_settings(&self) -> OriginalSettings {
        let set = self.container_set.clone();
        self.shared.system_files.run(move || OriginalSettings::read(&set)).await.unwrap_or_default()
    }

    /// Determines the state of the part when the engine does not answer.
    ///
    /// SAFE-1: a Docker part counts as stopped only if no running process can belong to it. The state of a
    /// Podman part is unknown.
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

    /// SAFE-9: removes the restart policies of `containers`, so that only the agent starts them.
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

    /// Saves the policies so that they can be restored later. A failure is only logged, because a full disk
    /// must not prevent their removal.
    async fn save_restart_policies(&self, containers: &[Container]) {
        let set = self.container_set.clone();
        let containers = containers.to_vec();
        let save = move || OriginalSettings::update(&set, |settings| settings.note_policies(&containers));
        if let Err(reason) = self.shared.system_files.run(save).await {
            tracing::warn!(why = reason, "cannot save the restart policies of {}", self.container_set);
        }
    }

    /// Returns `Autostart::On` if a container has a restart policy that cannot be removed. The agent tries to
    /// remove the policies, whereas a CLI command only checks whether the agent would be able to.
    async fn autostart_by_policy(&self, containers: &[Container]) -> Option<Autostart> {
        let (container, policy) =
            containers.iter().find_map(|container| Some((container, container.restart_policy.as_ref()?)))?;
        match self.shared.options.owner {
            DriverOwner::Agent => match self.remove_restart_policies(containers).await {
                Ok(()) => None,
                Err(description) => Some(Autostart::On { description }),
            },
            DriverOwner::CliCommand => match self.engine.can_change_restart_policy().await {
                Ok(true) => None,
                Ok(false) => Some(Autostart::On {
                    description: cannot_remove_policy(container, policy, "this requires Podman 5.1"),
                }),
                Err(error) => Some(Autostart::Unknown { reason: error.into() }),
            },
        }
    }

    /// Returns the autostart setting of a systemd unit that may start the containers without the agent, if
    /// there is such a unit.
    async fn autostart_by_unit(&self, containers: &[Container]) -> Option<Autostart> {
        if !matches!(self.shared.process_tracking, ProcessTracking::SystemdUnits) {
            return None;
        }
        let set = self.container_set.clone();
        // If the unit files cannot be read, fall back to the units that were found last time.
        if let Ok(units) = self.shared.system_files.run(move || wrapping_units(&set)).await {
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
            match UnitDriver::new(self.shared.clone(), &unit, None, None).autostart().await {
                Autostart::Off | Autostart::NotInstalled { .. } | Autostart::StartBlocked { .. } => {}
                autostart @ (Autostart::On { .. } | Autostart::Unknown { .. }) => return Some(autostart),
            }
        }
        None
    }
}

fn cannot_remove_policy(container: &Container, policy: &str, reason: &str) -> String {
    format!(
        "container {} has the restart policy {policy}, which cannot be removed: {reason}. Recreate the container without a restart policy, so that only the agent starts it",
        container.name
    )
}

#[cfg(test)]
mod tests;
