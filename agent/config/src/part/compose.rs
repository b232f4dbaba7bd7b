//! The part kind `compose`: a Docker or Podman Compose project, whose Compose file exists on each host.

use std::path::{Path, PathBuf};

use palisade_proto::Duration;
use serde::Deserialize;

use super::container::read_container_name;
use super::{ContainerEngine, ExclusiveResource, ExclusiveResources, HandOverInstructions, PartDefinition};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;

/// A Compose project that runs as root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compose {
    /// The absolute path of the Compose file.
    pub file: PathBuf,
    /// The name of the project. The containers are found by this name, so they can be stopped even if the
    /// file is damaged or missing.
    pub project: String,
    /// The engine that runs the containers.
    pub engine: ContainerEngine,
}

impl Compose {
    /// The label by which both engines mark the containers of a project.
    pub const PROJECT_LABEL: &'static str = "com.docker.compose.project";

    /// The directory that contains the Compose file.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.file.parent().unwrap_or(&self.file)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table with `file` and `project`")]
pub(crate) struct Raw {
    file: SpannedText,
    project: SpannedText,
    engine: Option<SpannedText>,
}

impl PartDefinition for Compose {
    const NAME: &'static str = "compose";
    const EXAMPLE: &'static str =
        "{ file = \"/opt/wiki/compose.yaml\", project = \"wiki\", engine = \"docker\" }";
    const DESCRIPTION: &'static str = "a Compose project whose `file` is on all `hosts`. `project` is its name in `docker compose ls`. `engine` is \"docker\" (the default) or \"podman\". The agent disables its restart policies";
    /// A start may download images and wait for the health checks of containers. Each container has its own
    /// stop timeout.
    const DEFAULT_TIMEOUTS: [Option<Duration>; 2] = [Some(Duration::secs(300)), None];

    type Raw = Raw;

    fn from_raw(raw: &Raw, reader: &ConfigReader<'_>) -> Result<Self, ConfigError> {
        let engines =
            [ContainerEngine::Docker, ContainerEngine::Podman].map(|engine| (engine.command(), engine));
        let engine = match &raw.engine {
            Some(text) => reader.read_choice(text, "engine", &engines)?,
            None => ContainerEngine::Docker,
        };
        let project = read_container_name(&raw.project, "project", reader)?;
        Ok(Self { file: reader.read_absolute_path(&raw.file)?, project, engine })
    }

    fn exclusive_resources(raw: &Raw) -> ExclusiveResources {
        let project = raw.project.get_ref();
        let resource = ExclusiveResource::new(
            Self::NAME,
            project,
            format!("Compose project `{project}`"),
            "project name",
        );
        ExclusiveResources { span: raw.project.span(), resources: vec![resource] }
    }

    fn title(&self) -> String {
        self.project.clone()
    }

    fn hand_over_instructions(&self) -> Option<HandOverInstructions> {
        let project = &self.project;
        let label = Self::PROJECT_LABEL;
        let (format, stop_command) = match self.engine {
            ContainerEngine::Docker => {
                (format!("{{{{.Label \"{label}\"}}}}"), format!("docker compose -p {project} stop"))
            }
            ContainerEngine::Podman => (
                format!("{{{{index .Labels \"{label}\"}}}}"),
                format!("podman stop --filter label={label}={project}"),
            ),
        };
        Some(self.engine.hand_over_instructions(
            format!("Compose project {project}"),
            &format,
            project,
            stop_command,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cluster, PartKind};

    fn parse(tables: &[&str]) -> Result<Cluster, ConfigError> {
        let mut text =
            "[cluster]\nname = 'x'\nkeys = [ { id = 1, file = '/k' } ]\n[[host]]\nid = 0\nname = 'a'\n\
            machine = '4c4c4544-0051-3510-8052-b4c04f4d3130'\nlinks = ['10.0.0.1:1']\n"
                .to_owned();
        for (id, table) in tables.iter().enumerate() {
            text +=
                &format!("[[workload]]\nid = {id}\nname = 'w{id}'\nhosts = ['a']\ncompose = {{ {table} }}\n");
        }
        Cluster::parse(&text, "x")
    }

    #[test]
    fn compose_settings_are_parsed_and_validated() {
        let wiki = "file = '/opt/wiki/compose.yaml', project = 'wiki'";
        let expected = Compose {
            file: "/opt/wiki/compose.yaml".into(),
            project: "wiki".to_owned(),
            engine: ContainerEngine::Docker,
        };
        assert_eq!(parse(&[wiki]).unwrap().workloads[0].parts[0].kind, PartKind::Compose(expected));
        let with_duplicate = parse(&[wiki, "file = '/srv/wiki/compose.yaml', project = 'wiki'"]).unwrap();
        assert!(
            with_duplicate.hazards[0].error().message().starts_with("Compose project `wiki` is already used")
        );
        for (table, expected_text) in [
            ("file = 'compose.yaml', project = 'wiki'", "absolute"),
            ("file = '/compose.yaml'", "project"),
            ("file = '/compose.yaml', project = '-f'", "not a valid project name"),
            ("file = '/compose.yaml', project = 'wiki', engine = 'lxc'", "lxc"),
        ] {
            let error = parse(&[table]).unwrap_err().to_string();
            assert!(error.contains(expected_text), "{table}: {error}");
        }
    }
}
