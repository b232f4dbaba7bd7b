//! Builds Compose command lines.
//!
//! Compose is only used to create and start the containers of a project. They are inspected and stopped
//! through the container engine, so those operations work without the Compose file.

use std::path::Path;

use palisade_config::part::{Compose, ContainerEngine};

use super::docker::SOCKET;
use super::podman::PODMAN;

/// The file names that Compose looks for by default, in order of preference.
pub const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// Where `podman-compose` may be installed. It is preferred over `podman compose`, which may delegate to
/// Docker Compose and then needs Podman's API socket.
const PODMAN_COMPOSE_PATHS: [&str; 2] = ["/usr/bin/podman-compose", "/usr/local/bin/podman-compose"];

/// Whether Compose finds this file by itself. Only then does it also read the override file in the same
/// directory.
#[must_use]
pub fn has_default_name(file: &Path) -> bool {
    DEFAULT_FILES.iter().any(|name| file.ends_with(name))
}

/// Returns the command line up to the subcommand, as an administrator would type it in the directory of
/// `file`. If `project` is `None`, Compose chooses the project name.
#[must_use]
pub fn base_arguments(engine: ContainerEngine, file: &Path, project: Option<&str>) -> Vec<String> {
    let mut command = match engine {
        ContainerEngine::Docker => vec!["docker", "compose"],
        ContainerEngine::Podman => {
            match PODMAN_COMPOSE_PATHS.into_iter().find(|path| Path::new(path).exists()) {
                Some(program) => vec![program],
                None => vec![PODMAN, "compose"],
            }
        }
    };
    let path = file.to_string_lossy();
    if !has_default_name(file) {
        command.extend(["-f", &path]);
    }
    if let Some(project) = project {
        command.extend(["-p", project]);
    }
    command.into_iter().map(str::to_owned).collect()
}

/// Returns the full command line that runs Compose in the directory of `file`. The environment is fixed, so
/// that variables in the file have the same values for the agent and for CLI commands.
#[must_use]
pub fn compose_command(
    engine: ContainerEngine,
    file: &Path,
    project: Option<&str>,
    arguments: &[&str],
) -> Vec<String> {
    let mut command = environment_prefix(engine, file);
    command.extend(base_arguments(engine, file, project));
    command.extend(arguments.iter().map(|argument| (*argument).to_owned()));
    command
}

/// Returns the beginning of a command line, which runs a program with a fixed environment in the directory
/// of `file`.
pub(super) fn environment_prefix(engine: ContainerEngine, file: &Path) -> Vec<String> {
    let directory = file.parent().unwrap_or(file).display();
    let mut command = vec![
        "/usr/bin/env".to_owned(),
        "--ignore-environment".to_owned(),
        format!("--chdir={directory}"),
        format!("PWD={directory}"),
        "HOME=/root".to_owned(),
        "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin".to_owned(),
    ];
    if engine == ContainerEngine::Docker {
        // Root's current Docker context may point to another host.
        command.push(format!("DOCKER_HOST=unix://{SOCKET}"));
    }
    command
}

/// The subcommand that starts existing containers in the order of `depends_on`. The `start` of podman-compose
/// ignores the conditions in `depends_on`, so `up` is used for Podman.
///
/// Docker's `start` has to be given the `services`. Otherwise it starts every container of the project, even
/// that of a service which was renamed or removed in the Compose file, or whose profile is not active.
pub(super) fn start_arguments<'a>(compose: &Compose, services: &[&'a str]) -> Vec<&'a str> {
    match compose.engine {
        ContainerEngine::Docker => [&["start", "--"], services].concat(),
        ContainerEngine::Podman => vec!["up", "--detach", "--no-recreate", "--no-build"],
    }
}
