//! Podman, through its command. Podman has no daemon, and each command may wait for a lock.

use std::path::Path;
use std::time::Duration;

use async_trait::async_trait;
use palisade_config::part::{Compose, ContainerEngine, ContainerSet};
use tokio::time::Instant;

use super::super::helper_program::{HelperError, HelperProgram};
use super::super::process::EnvVar;
use super::super::{ObservedState, STATUS_TIMEOUT};
use super::engine::{ContainerClient, ContainerEngineError, whole_seconds};
use super::inspection::{
    Container, ContainerState, DEPENDS_ON_LABEL, ONE_OFF_LABEL, SERVICE_LABEL, UNIT_LABEL,
};

pub(super) const PODMAN: &str = "/usr/bin/podman";
/// This folder exists if Podman has run since the host has booted.
const RUN_DIR: &str = "/run/libpod";
/// The agent keeps only 16 KiB of a program's output.
const INSPECTED_AT_ONCE: usize = 12;

pub(super) struct PodmanClient {
    pub(super) container_set: ContainerSet,
    pub(super) program: HelperProgram,
}

pub(super) fn is_installed() -> bool {
    Path::new(PODMAN).exists()
}

/// With the id of a unit, Podman would leave conmon in that unit's cgroup, and not give it one of its own.
fn without_unit() -> EnvVar {
    ("INVOCATION_ID".into(), String::new())
}

#[async_trait]
impl ContainerClient for PodmanClient {
    fn state_if_not_installed(&self) -> Option<ObservedState> {
        if is_installed() {
            None
        } else if Path::new(RUN_DIR).exists() {
            Some(ObservedState::StatusProgramMissing { program: PODMAN.to_owned() })
        } else {
            Some(ObservedState::Stopped)
        }
    }

    async fn containers(&self, limit: Duration) -> Result<Vec<Container>, ContainerEngineError> {
        let deadline = Instant::now() + limit;
        let listed = self.list(limit).await?;
        self.inspect(&listed, deadline).await
    }

    async fn containers_unless_stopped(
        &self,
        limit: Duration,
    ) -> Result<Vec<Container>, ContainerEngineError> {
        let deadline = Instant::now() + limit;
        let listed = self.list(limit).await?;
        if listed.iter().all(|(_, state)| matches!(state, ContainerState::Created | ContainerState::Exited)) {
            return Ok(Vec::new());
        }
        self.inspect(&listed, deadline).await
    }

    async fn start(&self, container: &Container, limit: Duration) -> Result<(), ContainerEngineError> {
        self.run(&["start", &container.id], limit).await.map(drop)
    }

    async fn stop(
        &self,
        containers: &[&Container],
        grace: Option<Duration>,
        limit: Duration,
    ) -> Result<(), ContainerEngineError> {
        let time = grace.map(|grace| format!("--time={}", whole_seconds(grace)));
        let mut arguments = vec!["stop", "--ignore"];
        arguments.extend(time.as_deref());
        arguments.extend(containers.iter().map(|container| container.id.as_str()));
        self.run(&arguments, limit).await.map(drop)
    }

    /// The option is new in Podman 5.1.
    async fn can_change_restart_policy(&self) -> Result<bool, ContainerEngineError> {
        Ok(self.run(&["update", "--help"], STATUS_TIMEOUT).await?.contains("--restart"))
    }

    async fn remove_restart_policy(&self, container: &Container) -> Result<(), ContainerEngineError> {
        self.run(&["update", "--restart=no", &container.id], STATUS_TIMEOUT).await.map(drop)
    }
}

impl PodmanClient {
    /// The id and the state of each container.
    async fn list(&self, limit: Duration) -> Result<Vec<(String, ContainerState)>, ContainerEngineError> {
        let filter = match &self.container_set {
            ContainerSet::Single(_, name) => format!("name=^{}$", name.replace('.', "[.]")),
            ContainerSet::Project(compose) => format!("label={}={}", Compose::PROJECT_LABEL, compose.project),
        };
        let arguments =
            ["ps", "--all", "--no-trunc", "--filter", &filter, "--format", "listed {{.ID}} {{.State}}"];
        let output = self.run(&arguments, limit).await?;
        // The output may also contain warnings.
        let entries = output.lines().filter_map(|line| line.strip_prefix("listed ")?.split_once(' '));
        Ok(entries.map(|(id, state)| (id.to_owned(), state.into())).collect())
    }

    async fn inspect(
        &self,
        listed: &[(String, ContainerState)],
        deadline: Instant,
    ) -> Result<Vec<Container>, ContainerEngineError> {
        let format = inspect_format();
        let mut containers = Vec::new();
        for chunk in listed.chunks(INSPECTED_AT_ONCE) {
            let mut arguments = vec!["container", "inspect", "--format", &format];
            arguments.extend(chunk.iter().map(|(id, _)| id.as_str()));
            // systemd takes a time-out of zero for none.
            let limit = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            let output = self.run(&arguments, limit).await?;
            for line in output.lines().filter(|line| line.starts_with('{')) {
                containers.push(
                    Container::parse(ContainerEngine::Podman, line).map_err(ContainerEngineError::Failed)?,
                );
            }
        }
        if containers.len() != listed.len() {
            return Err(ContainerEngineError::Failed(format!(
                "Podman's description of {} is incomplete",
                self.container_set
            )));
        }
        Ok(containers)
    }

    /// Returns the output of a command that has succeeded.
    async fn run(&self, arguments: &[&str], limit: Duration) -> Result<String, ContainerEngineError> {
        let argv: Vec<String> = [PODMAN].iter().chain(arguments).map(|word| (*word).to_owned()).collect();
        let reason = match self.program.run(&argv, &[without_unit()], limit).await {
            Ok((0, output)) => return Ok(output),
            Ok((status, output)) => format!(
                "podman {} for {}: exit status {status}: {}",
                arguments.first().unwrap_or(&""),
                self.container_set,
                output.lines().last().unwrap_or_default()
            ),
            Err(HelperError::Missing(program)) => {
                format!("cannot run {program}. Install Podman (Debian: podman)")
            }
            Err(HelperError::Failed(reason)) => reason,
        };
        Err(ContainerEngineError::Failed(reason))
    }
}

/// A template that prints one line of JSON for each container, with only the fields that [`Container::parse`] reads.
fn inspect_format() -> String {
    let labels = [SERVICE_LABEL, ONE_OFF_LABEL, DEPENDS_ON_LABEL, UNIT_LABEL]
        .map(|label| format!(r#""{label}":{{{{json (index .Config.Labels "{label}")}}}}"#));
    [
        r#"{"Id":{{json .ID}},"Name":{{json .Name}},"Dependencies":{{json .Dependencies}},"#,
        r#""State":{"Status":{{json .State.Status}},"Pid":{{.State.Pid}},"ExitCode":{{.State.ExitCode}} },"#,
        r#""HostConfig":{"RestartPolicy":{{json .HostConfig.RestartPolicy}} },"#,
        r#""Config":{"StopTimeout":{{.Config.StopTimeout}},"Labels":{"#,
        &labels.join(","),
        " } } }",
    ]
    .concat()
}
