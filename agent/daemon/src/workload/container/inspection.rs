//! Parses the output of a container engine's `inspect` command, and determines the state of the container.
//!
//! An engine may notice late, or never, that a container has exited. The existence of the container's process
//! therefore takes precedence over the state that the engine reports.

use std::collections::BTreeMap;
use std::io::ErrorKind::NotFound;
use std::path::PathBuf;
use std::time::Duration;

use nix::libc::ESRCH;
use palisade_config::part::ContainerEngine;
use serde::Deserialize;

use super::super::ObservedState;
use super::super::cgroup::{Cgroup, mount_point};

pub(super) const SERVICE_LABEL: &str = "com.docker.compose.service";
/// The label that is `True` for the containers of `docker compose run`.
pub(super) const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";
/// The label that lists a service's dependencies, such as
/// `db:service_started:false,cache:service_healthy:false`.
pub(super) const DEPENDS_ON_LABEL: &str = "com.docker.compose.depends_on";
pub(super) const UNIT_LABEL: &str = "PODMAN_SYSTEMD_UNIT";

/// Docker's timeout for the stop of a container that has none of its own.
const DEFAULT_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The upper bound for stop timeouts. It also applies to an unlimited timeout, which Docker reports as -1 and
/// Podman as a huge number.
const STOP_TIMEOUT_MAX: Duration = Duration::from_hours(24);

palisade_core::states! {
    /// The state of a container, as Docker or Podman lists it.
    pub(super) ContainerState {
        Created = "created",
        Exited = "exited",
        Dead = "dead",
        Stopping = "stopping",
        Running = "running",
        Restarting = "restarting",
        Paused = "paused",
        Initialized = "initialized",
        Stopped = "stopped",
        Removing = "removing",
    }
}

/// The fields that the agent needs from the output of `inspect`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Inspection {
    id: String,
    name: String,
    state: InspectedState,
    config: InspectedConfig,
    host_config: InspectedHostConfig,
    dependencies: Option<Vec<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedState {
    status: ContainerState,
    pid: i32,
    exit_code: i64,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedConfig {
    labels: Option<BTreeMap<String, String>>,
    stop_timeout: Option<serde_json::Number>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedHostConfig {
    restart_policy: Option<InspectedPolicy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedPolicy {
    name: String,
    maximum_retry_count: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) engine: ContainerEngine,
    pub(super) id: String,
    pub(super) name: String,
    pub(super) state: ContainerState,
    pub(super) process: ContainerProcess,
    pub(super) exit_code: i64,
    pub(super) stop_timeout: Duration,
    /// The restart policy in the syntax of `--restart`, or `None` if the engine never restarts the container.
    pub(super) restart_policy: Option<String>,
    /// The service of a Compose project that this container runs.
    pub(super) service: Option<String>,
    /// The service names or IDs of the containers that this container depends on.
    pub(super) dependencies: Vec<String>,
    /// The systemd unit that Podman associates with the container.
    pub(super) unit: Option<String>,
}

/// The first process of a container.
#[derive(Clone, Debug)]
pub(super) enum ContainerProcess {
    /// The process exists. Its cgroup is known on hosts with cgroup2.
    InContainer {
        pid: i32,
        cgroup: Option<Cgroup>,
    },
    /// A process with this PID exists, but is not known to be in one of the container's cgroups.
    PidOutsideContainer(i32),
    Gone,
}

impl Container {
    /// Parses the JSON of one container, and looks for its process.
    pub(super) fn parse(engine: ContainerEngine, json: &str) -> Result<Self, String> {
        let Inspection { id, name, state, config, host_config, dependencies } = serde_json::from_str(json)
            .map_err(|error| format!("{engine}'s description of a container cannot be read: {error}"))?;
        let labels = config.labels.unwrap_or_default();
        let label = |name: &str| labels.get(name).filter(|value| !value.is_empty()).cloned();
        let mut dependencies = dependencies.unwrap_or_default();
        if let Some(services) = label(DEPENDS_ON_LABEL) {
            dependencies
                .extend(services.split(',').filter_map(|entry| entry.split(':').next()).map(str::to_owned));
        }
        let stop_timeout = match config.stop_timeout {
            Some(seconds) => Duration::from_secs(seconds.as_u64().unwrap_or(u64::MAX)).min(STOP_TIMEOUT_MAX),
            None => DEFAULT_STOP_TIMEOUT,
        };
        let is_one_off = label(ONE_OFF_LABEL).as_deref() == Some("True");
        Ok(Self {
            engine,
            process: ContainerProcess::find(&id, state.pid),
            id,
            name: name.trim_start_matches('/').to_owned(),
            state: state.status,
            exit_code: state.exit_code,
            stop_timeout,
            restart_policy: host_config.restart_policy.and_then(InspectedPolicy::into_restart_argument),
            service: if is_one_off { None } else { label(SERVICE_LABEL) },
            dependencies,
            unit: label(UNIT_LABEL),
        })
    }

    /// Returns the container's cgroup, provided that it was seen to contain processes.
    ///
    /// SAFE-1: a cgroup that the agent cannot see, such as one in another cgroup namespace, must not be
    /// returned. It would look empty although the container is running, and killing it would have no effect.
    pub(super) fn cgroup(&self) -> Option<&Cgroup> {
        match &self.process {
            ContainerProcess::InContainer { cgroup, .. } => cgroup.as_ref(),
            ContainerProcess::PidOutsideContainer(_) | ContainerProcess::Gone => None,
        }
    }

    /// Combines the state that the engine reports with the state of the process. The two can disagree: Podman
    /// learns of an exit from conmon, its monitor process, and keeps reporting the container as running if
    /// conmon was killed.
    pub(super) fn observed_state(&self) -> ObservedState {
        let Self { engine, name, state, .. } = self;
        match (&self.process, state) {
            (ContainerProcess::InContainer { .. }, _) => ObservedState::Running,
            (_, ContainerState::Created | ContainerState::Exited | ContainerState::Dead)
            | (ContainerProcess::Gone, ContainerState::Stopping) => ObservedState::Stopped,
            (ContainerProcess::PidOutsideContainer(pid), _) => ObservedState::Unknown {
                reason: format!(
                    "cannot tell whether container {name} is running, because process {pid} is not in a cgroup of the container. Recreate the container with cgroups enabled"
                ),
            },
            (
                ContainerProcess::Gone,
                ContainerState::Running
                | ContainerState::Restarting
                | ContainerState::Paused
                | ContainerState::Initialized
                | ContainerState::Stopped
                | ContainerState::Removing,
            ) => ObservedState::StoppedWithLeftovers {
                description: format!("{engine} still lists container {name} as `{state}`"),
            },
            (ContainerProcess::Gone, ContainerState::Other(other)) => ObservedState::Unknown {
                reason: format!("{engine} reports an unknown state of container {name}: {other:?}"),
            },
        }
    }
}

impl InspectedPolicy {
    fn into_restart_argument(self) -> Option<String> {
        match (self.name.as_str(), self.maximum_retry_count) {
            ("" | "no" | "never", _) => None,
            (_, 0) => Some(self.name),
            (name, retries) => Some(format!("{name}:{retries}")),
        }
    }
}

impl ContainerProcess {
    pub(super) fn find(id: &str, pid: i32) -> Self {
        match std::fs::read_to_string(format!("/proc/{pid}/cgroup")) {
            Ok(cgroups) if cgroups.contains(id) => {
                Self::InContainer { pid, cgroup: visible_cgroup(id, &cgroups) }
            }
            Err(error) if error.kind() == NotFound || error.raw_os_error() == Some(ESRCH) => Self::Gone,
            // SAFE-1: a process that cannot be identified may still belong to the container.
            Ok(_) | Err(_) => Self::PidOutsideContainer(pid),
        }
    }
}

/// The cgroup of a container, if it has processes. `cgroups` is the content of `/proc/PID/cgroup`.
pub(super) fn visible_cgroup(id: &str, cgroups: &str) -> Option<Cgroup> {
    let cgroup = Cgroup::new(mount_point()?.join(cgroup_path(id, cgroups)?));
    if cgroup.is_populated().unwrap_or(false) { Some(cgroup) } else { None }
}

/// Returns the cgroup path up to the component that contains the container ID. Any cgroups below that may
/// have been created by the container itself.
fn cgroup_path(id: &str, cgroups: &str) -> Option<PathBuf> {
    let path = cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let depth = path.split('/').position(|name| name.contains(id))?;
    Some(path.split('/').take(depth + 1).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inspect(state: &str, pid: u32, stop_timeout: &str) -> Container {
        let json = format!(
            r#"{{"Id":"c0ffee","Name":"/web","State":{{"Status":"{state}","Pid":{pid},"ExitCode":0}},
            "Config":{{"StopTimeout":{stop_timeout},"Labels":{{"{DEPENDS_ON_LABEL}":"db:service_started:false,cache:service_healthy:true"}}}},
            "HostConfig":{{"RestartPolicy":{{"Name":"on-failure","MaximumRetryCount":3}}}}}}"#
        );
        Container::parse(ContainerEngine::Docker, &json).unwrap()
    }

    #[test]
    fn maps_engine_states_to_observed_states() {
        let observed = |state, pid| inspect(state, pid, "10").observed_state();
        for state in ["created", "exited", "dead", "stopping"] {
            assert_eq!(observed(state, 0), ObservedState::Stopped, "{state}");
        }
        for state in ["running", "restarting", "paused", "initialized", "stopped", "removing"] {
            assert!(matches!(observed(state, 0), ObservedState::StoppedWithLeftovers { .. }), "{state}");
        }
        assert!(matches!(observed("new-word", 0), ObservedState::Unknown { .. }));
        // SAFE-1: the container is not reported as stopped while a process exists that may belong to it.
        for state in ["running", "stopping"] {
            assert!(matches!(observed(state, std::process::id()), ObservedState::Unknown { .. }), "{state}");
        }
    }

    #[test]
    fn parses_container_settings() {
        let container = inspect("exited", 0, "null");
        assert_eq!(container.name, "web");
        assert_eq!(container.stop_timeout, DEFAULT_STOP_TIMEOUT);
        assert_eq!(container.restart_policy.as_deref(), Some("on-failure:3"));
        assert_eq!(container.dependencies, ["db", "cache"]);
        for unlimited in ["-1", &u64::MAX.to_string()] {
            assert_eq!(inspect("exited", 0, unlimited).stop_timeout, STOP_TIMEOUT_MAX);
        }
    }

    #[test]
    fn cgroup_path_ends_at_the_container_id() {
        let cgroups = "1:name=systemd:/\n0::/machine.slice/libpod-c0ffee.scope/container\n";
        assert_eq!(cgroup_path("c0ffee", cgroups), Some("machine.slice/libpod-c0ffee.scope".into()));
        // SAFE-1: an invisible cgroup is not returned, because it would make the container look dead.
        assert!(visible_cgroup("c0ffee", cgroups).is_none());
    }
}
