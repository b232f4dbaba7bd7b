//! The part kinds `podman` and `docker`: a container that exists under the same name on each host. This
//! module also has the types that these kinds share with `compose`.

use std::fmt;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use super::{Compose, ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition, PartKind};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// The default start and stop timeouts. A container has its own stop timeout (`--stop-timeout`).
const CONTAINER_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), None];

/// The program that runs the containers, as root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerEngine {
    /// Docker, which has a daemon.
    Docker,
    /// Podman, which has no daemon.
    Podman,
}

impl ContainerEngine {
    /// The engine's command, which is also its name in the configuration.
    #[must_use]
    pub fn command(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }

    /// Builds the instructions for finding and stopping containers that were started without the agent. The
    /// containers are running if `ps --format <ps_format>` prints the line `running_output`. Unlike
    /// `inspect`, `ps` fails only if the engine cannot answer.
    pub(super) fn hand_over_instructions(
        self,
        description: String,
        ps_format: &str,
        running_output: &str,
        stop_command: String,
    ) -> HandOverInstructions {
        let running_file = match self {
            Self::Docker => Some("/run/docker.pid".to_owned()),
            Self::Podman => None,
        };
        let status_command = [self.command(), "ps", "--format", ps_format].map(str::to_owned).to_vec();
        HandOverInstructions {
            description,
            status_command,
            running_output: running_output.to_owned(),
            running_file,
            stop_command,
        }
    }

    fn hand_over_container(self, name: &str) -> HandOverInstructions {
        let stop_command = format!("{} stop {name}", self.command());
        self.hand_over_instructions(format!("container {name}"), "{{.Names}}", name, stop_command)
    }
}

impl fmt::Display for ContainerEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Docker => "Docker",
            Self::Podman => "Podman",
        })
    }
}

/// The containers that belong to one part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ContainerSet {
    /// The container with this name.
    Single(ContainerEngine, String),
    /// All containers of a Compose project.
    Project(Compose),
}

impl ContainerSet {
    /// The engine that runs the containers.
    #[must_use]
    pub fn engine(&self) -> ContainerEngine {
        match self {
            Self::Single(engine, _) => *engine,
            Self::Project(compose) => compose.engine,
        }
    }
}

impl fmt::Display for ContainerSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Single(_, name) => write!(f, "container {name}"),
            Self::Project(compose) => write!(f, "Compose project {}", compose.project),
        }
    }
}

impl PartKind {
    /// The containers of this part, if a container engine runs it.
    #[must_use]
    pub fn containers(&self) -> Option<ContainerSet> {
        match self {
            Self::Podman(part) => Some(ContainerSet::Single(ContainerEngine::Podman, part.container.clone())),
            Self::Docker(part) => Some(ContainerSet::Single(ContainerEngine::Docker, part.container.clone())),
            Self::Compose(part) => Some(ContainerSet::Project(part.clone())),
            Self::Systemd(_)
            | Self::Libvirt(_)
            | Self::Ocf(_)
            | Self::Command(_)
            | Self::Address(_)
            | Self::Postgres(_)
            | Self::Drbd(_)
            | Self::CustomReplica(_) => None,
        }
    }
}

/// A Podman container that runs as root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Podman {
    /// The container's name: `[a-zA-Z0-9][a-zA-Z0-9_.-]*`.
    pub container: String,
}

/// A Docker container that runs as root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Docker {
    /// The container's name: `[a-zA-Z0-9][a-zA-Z0-9_.-]*`.
    pub container: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    container: SpannedText,
}

/// Reads the name of a container or a project. The engine would mistake a name that begins with a hyphen for
/// an option.
pub(super) fn read_container_name(
    text: &SpannedText,
    subject: &str,
    reader: &ConfigReader<'_>,
) -> Result<String, ConfigError> {
    let name = reader.read_safe_name(text, subject)?;
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        let message = format!("`{name}` is not a valid {subject} name");
        return Err(reader.error(text.span(), message, "begin the name with a letter or a digit"));
    }
    Ok(name)
}

impl PartDefinition for Podman {
    const NAME: &'static str = "podman";
    const SHORTHAND_SETTING: Option<&'static str> = Some("container");
    const EXAMPLE: &'static str = "{ container = \"web\" }";
    const DESCRIPTION: &'static str =
        "a Podman container that exists on all `hosts`. The agent disables its restart policy";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = CONTAINER_TIMEOUTS;

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self { container: read_container_name(&raw.container, "container", reader)? })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let resource = ExclusiveResource::container(Self::NAME, raw.container.get_ref());
        ExclusiveResources { span: raw.container.span(), resources: vec![resource] }
    }

    fn title(&self) -> String {
        self.container.clone()
    }

    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        Some(ContainerEngine::Podman.hand_over_container(&self.container))
    }
}

impl PartDefinition for Docker {
    const NAME: &'static str = "docker";
    const SHORTHAND_SETTING: Option<&'static str> = Some("container");
    const EXAMPLE: &'static str = "{ container = \"web\" }";
    const DESCRIPTION: &'static str =
        "a Docker container that exists on all `hosts`. The agent disables its restart policy";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = CONTAINER_TIMEOUTS;

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self { container: read_container_name(&raw.container, "container", reader)? })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let resource = ExclusiveResource::container(Self::NAME, raw.container.get_ref());
        ExclusiveResources { span: raw.container.span(), resources: vec![resource] }
    }

    fn title(&self) -> String {
        self.container.clone()
    }

    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        Some(ContainerEngine::Docker.hand_over_container(&self.container))
    }
}

#[cfg(test)]
mod tests {
    use crate::Cluster;

    const BASE_CONFIG: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    #[test]
    fn container_names_must_be_valid_and_unique() {
        let parse = |names: &[&str]| {
            let workload = |(id, name): (usize, &&str)| {
                format!(
                    "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\npodman = {{ container = \"{name}\" }}\n"
                )
            };
            let workloads: String = names.iter().enumerate().map(workload).collect();
            Cluster::parse(&format!("{BASE_CONFIG}{workloads}"), "x")
        };
        assert!(parse(&["web", "db_1.a-b"]).unwrap().hazards.is_empty());
        let with_duplicate = parse(&["web", "web"]).unwrap();
        assert!(
            with_duplicate.hazards[0]
                .error()
                .message()
                .starts_with("container `web` is already used in line")
        );
        for name in ["", "--all", ".web", "a b", "a/b", "a\u{e9}"] {
            let error = parse(&[name]).unwrap_err();
            assert!(error.message().contains("is not a valid container name"), "{name}: {error}");
        }
    }
}
