//! The command line of Compose. Compose only creates and starts the containers of a project. The engine reads and stops them, so neither
//! depends on the Compose file.

use std::path::Path;

use palisade_config::part::{Compose, ContainerEngine};

use super::docker::SOCKET;
use super::podman::PODMAN;

/// The names by which Compose finds its file, the preferred one first.
pub const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The places of `podman-compose`. It is preferred, because the other provider of `podman compose` needs Podman's socket.
const PODMAN_COMPOSE: [&str; 2] = ["/usr/bin/podman-compose", "/usr/local/bin/podman-compose"];

/// Whether Compose finds this file by itself. Only then does it also read the override file beside it.
#[must_use]
pub fn has_default_name(file: &Path) -> bool {
    DEFAULT_FILES.iter().any(|name| file.ends_with(name))
}

/// The words that an administrator would type in the folder of the file, up to the subcommand. Without a `project`, Compose chooses the name.
#[must_use]
pub fn base_arguments(engine: ContainerEngine, file: &Path, project: Option<&str>) -> Vec<String> {
    let mut words = match engine {
        ContainerEngine::Docker => vec!["docker", "compose"],
        ContainerEngine::Podman => match PODMAN_COMPOSE.into_iter().find(|path| Path::new(path).exists()) {
            Some(program) => vec![program],
            None => vec![PODMAN, "compose"],
        },
    };
    let path = file.to_string_lossy();
    if !has_default_name(file) {
        words.extend(["-f", &path]);
    }
    if let Some(project) = project {
        words.extend(["-p", project]);
    }
    words.into_iter().map(str::to_owned).collect()
}

/// The whole command, which runs Compose as root would in the folder of the file. The agent and the commands use the same environment, so
/// that variables in the file have the same values for both.
#[must_use]
pub fn compose_command(
    engine: ContainerEngine,
    file: &Path,
    project: Option<&str>,
    arguments: &[&str],
) -> Vec<String> {
    let folder = file.parent().unwrap_or(file).display();
    let mut command = vec![
        "/usr/bin/env".to_owned(),
        "--ignore-environment".to_owned(),
        format!("--chdir={folder}"),
        format!("PWD={folder}"),
        "HOME=/root".to_owned(),
        "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/snap/bin".to_owned(),
    ];
    if engine == ContainerEngine::Docker {
        // Root's current Docker context may point to another host.
        command.push(format!("DOCKER_HOST=unix://{SOCKET}"));
    }
    command.extend(base_arguments(engine, file, project));
    command.extend(arguments.iter().map(|word| (*word).to_owned()));
    command
}

/// The subcommand that starts existing containers in the order of `depends_on`. The `start` of podman-compose ignores the conditions there.
pub(super) fn start_arguments(compose: &Compose) -> &'static [&'static str] {
    match compose.engine {
        ContainerEngine::Docker => &["start"],
        ContainerEngine::Podman => &["up", "--detach", "--no-recreate", "--no-build"],
    }
}
