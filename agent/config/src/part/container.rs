//! `podman` and `docker`: a container that exists on each host, by its name. Also the terms that these kinds share with `compose`.

use std::fmt;

use palisade_proto::Duration;
use serde::{Deserialize, Serialize};

use super::{Compose, ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition, PartKind};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// A container has its own time-out for a stop (`--stop-timeout`).
const TIME_OUTS: [Option<Duration>; 2] = [Some(Duration::secs(30)), None];

/// The program that runs the containers of root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerEngine {
    /// Docker, which has a daemon.
    Docker,
    /// Podman, which has none.
    Podman,
}

impl ContainerEngine {
    /// The name of its command, which is also its name in the configuration.
    #[must_use]
    pub fn command(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }

    /// A part runs if `ps` prints the line `runs` in this format. Unlike `inspect`, `ps` fails only if the engine cannot answer.
    pub(super) fn hand_over_instructions(
        self,
        what: String,
        format: &str,
        runs: &str,
        end: String,
    ) -> HandOverInstructions {
        let file = match self {
            Self::Docker => Some("/run/docker.pid".to_owned()),
            Self::Podman => None,
        };
        let ask = [self.command(), "ps", "--format", format].map(str::to_owned).to_vec();
        HandOverInstructions {
            description: what,
            status_command: ask,
            running_output: runs.to_owned(),
            running_file: file,
            stop_command: end,
        }
    }

    fn hand_over_container(self, name: &str) -> HandOverInstructions {
        let end = format!("{} stop {name}", self.command());
        self.hand_over_instructions(format!("container {name}"), "{{.Names}}", name, end)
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

/// A container of root's Podman.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Podman {
    /// Its name: `[a-zA-Z0-9][a-zA-Z0-9_.-]*`.
    pub container: String,
}

/// A container of root's Docker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Docker {
    /// Its name: `[a-zA-Z0-9][a-zA-Z0-9_.-]*`.
    pub container: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Raw {
    container: SpannedText,
}

/// Checks the name of a container or a project. The engine would take a name that begins with a hyphen for an option.
pub(super) fn read_container_name(
    text: &SpannedText,
    what: &str,
    source: &ConfigReader<'_>,
) -> Result<String, ConfigError> {
    let name = source.read_safe_name(text, what)?;
    if !name.starts_with(|first: char| first.is_ascii_alphanumeric()) {
        let what = format!("`{name}` is not a valid {what} name");
        return Err(source.error(text.span(), what, "begin the name with a letter or a digit"));
    }
    Ok(name)
}

impl PartDefinition for Podman {
    const NAME: &'static str = "podman";
    const SHORTHAND_SETTING: Option<&'static str> = Some("container");
    const EXAMPLE: &'static str = "{ container = \"web\" }";
    const DESCRIPTION: &'static str =
        "a Podman container that exists on each host in `hosts`. The agent turns its restart policy off";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = TIME_OUTS;

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self { container: read_container_name(&raw.container, "container", source)? })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let thing = ExclusiveResource::container(Self::NAME, raw.container.get_ref());
        ExclusiveResources { span: raw.container.span(), resources: vec![thing] }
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
        "a Docker container that exists on each host in `hosts`. The agent turns its restart policy off";
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = TIME_OUTS;

    type Raw = Raw;

    fn from_raw(raw: &Raw, source: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        Ok(Self { container: read_container_name(&raw.container, "container", source)? })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let thing = ExclusiveResource::container(Self::NAME, raw.container.get_ref());
        ExclusiveResources { span: raw.container.span(), resources: vec![thing] }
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

    const HOST: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n[[host]]\nid = 0\nname = \"a\"\n\
        machine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.1:1\"]\n";

    #[test]
    fn a_container_has_a_name_that_podman_accepts_and_one_workload() {
        let parsed = |names: &[&str]| {
            let workload = |(id, name): (usize, &&str)| {
                format!(
                    "[[workload]]\nid = {id}\nname = \"w{id}\"\nhosts = [\"a\"]\npodman = {{ container = \"{name}\" }}\n"
                )
            };
            let workloads: String = names.iter().enumerate().map(workload).collect();
            Cluster::parse(&format!("{HOST}{workloads}"), "x")
        };
        assert!(parsed(&["web", "db_1.a-b"]).unwrap().hazards.is_empty());
        let twice = parsed(&["web", "web"]).unwrap();
        assert!(twice.hazards[0].error().message().starts_with("container `web` is already used in line"));
        for name in ["", "--all", ".web", "a b", "a/b", "a\u{e9}"] {
            let error = parsed(&[name]).unwrap_err();
            assert!(error.message().contains("is not a valid container name"), "{name}: {error}");
        }
    }
}
