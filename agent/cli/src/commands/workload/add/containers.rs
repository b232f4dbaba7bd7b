//! Turns `--container` and `--compose` into parts, by the findings of the hosts. Nothing is read or changed here.

use std::collections::BTreeSet;

use palisade_client::join_with_and;
use palisade_config::part::ContainerEngine;
use palisade_config::quote_toml;

use crate::containers::{ContainerSource, ContainerSurvey, EngineFinding};

/// The surveys of the hosts that may run the workload, by the names of the hosts.
pub(super) type HostSurveys<'a> = [(&'a str, &'a ContainerSurvey)];

/// A container or a Compose project, with the engine that will run it.
pub(super) struct ContainerPart<'a> {
    subject: ContainerSource,
    engine: ContainerEngine,
    /// For each host. `None` if the engine is not installed there.
    findings: Vec<(&'a str, Option<&'a EngineFinding>)>,
}

impl<'a> ContainerPart<'a> {
    /// Chooses the engine that already has the containers, and otherwise the one that more hosts have. If that does not decide, a project
    /// gets Docker, and a container gets Podman.
    pub(super) fn new(subject: ContainerSource, surveys: &HostSurveys<'a>) -> Self {
        let findings_of = |engine: ContainerEngine| -> Vec<(&'a str, Option<&'a EngineFinding>)> {
            let is_wanted = |finding: &&EngineFinding| finding.source == subject && finding.engine == engine;
            surveys.iter().map(|(host, survey)| (*host, survey.findings.iter().find(is_wanted))).collect()
        };
        let rank = |engine: ContainerEngine| {
            let findings: Vec<&EngineFinding> =
                findings_of(engine).into_iter().filter_map(|(_, finding)| finding).collect();
            (findings.iter().map(|finding| finding.presence).max(), findings.len())
        };
        let (preferred, other) = match subject {
            ContainerSource::Container(_) => (ContainerEngine::Podman, ContainerEngine::Docker),
            ContainerSource::ComposeFile(_) => (ContainerEngine::Docker, ContainerEngine::Podman),
        };
        let engine = if rank(other) > rank(preferred) { other } else { preferred };
        Self { findings: findings_of(engine), engine, subject }
    }

    /// The reasons why hosts cannot run this part of the workload.
    pub(super) fn obstacles(&self, workload: &str) -> Vec<String> {
        let mut obstacles = Vec::new();
        for (host, finding) in &self.findings {
            let why = match finding {
                None if self.found().next().is_none() => {
                    Some("neither Docker nor Podman is installed".to_owned())
                }
                None => Some(format!("{} is not installed", self.engine)),
                Some(finding) => finding.obstacle.clone(),
            };
            obstacles.extend(why.map(|why| format!("{workload} cannot run on {host}: {why}")));
        }
        let projects: BTreeSet<String> = self.found().filter_map(|finding| finding.project.clone()).collect();
        if projects.len() > 1 {
            obstacles.push(format!(
                "{} has different names on the hosts: {}. Give it the same `name` on each host",
                self.subject,
                join_with_and(&Vec::from_iter(projects))
            ));
        }
        obstacles
    }

    /// The entry in the workload's `parts`.
    pub(super) fn config_entry(&self) -> String {
        let engine = self.engine.command();
        match &self.subject {
            ContainerSource::Container(name) => format!("{engine} = {}", quote_toml(name)),
            ContainerSource::ComposeFile(file) => format!(
                "compose = {{ file = {}, project = {}, engine = \"{engine}\" }}",
                quote_toml(&file.to_string_lossy()),
                quote_toml(self.project())
            ),
        }
    }

    pub(super) fn title(&self) -> String {
        match &self.subject {
            ContainerSource::Container(name) => format!("container {name}"),
            ContainerSource::ComposeFile(_) => format!("Compose project {}", self.project()),
        }
    }

    /// The units that start the containers now.
    pub(super) fn wrapper_units(&self) -> BTreeSet<String> {
        self.found().flat_map(|finding| finding.wrapper_units.clone()).collect()
    }

    pub(super) fn host_local_data(&self) -> BTreeSet<String> {
        self.found().flat_map(|finding| finding.local_data.clone()).collect()
    }

    /// A warning for each host that would have to download images during a failover.
    pub(super) fn image_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (host, finding) in &self.findings {
            let images: Vec<String> =
                finding.iter().flat_map(|finding| finding.missing_images.clone()).collect();
            if !images.is_empty() {
                warnings.push(format!(
                    "{host} has to download {} at its first start, which is slow and may fail. Run `{} compose pull` on {host}",
                    join_with_and(&images),
                    self.engine.command()
                ));
            }
        }
        warnings
    }

    /// Before the hosts have answered, any valid name lets the other options be checked.
    fn project(&self) -> &str {
        self.found().find_map(|finding| finding.project.as_deref()).unwrap_or("not-known-yet")
    }

    fn found(&self) -> impl Iterator<Item = &EngineFinding> {
        self.findings.iter().filter_map(|(_, finding)| *finding)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::containers::ContainerPresence;

    #[test]
    fn the_engine_that_has_the_containers_is_chosen() {
        use ContainerEngine::{Docker, Podman};
        use ContainerPresence::{NotFound, Running, Stopped};
        let container = ContainerSource::Container("web".to_owned());
        let project = ContainerSource::ComposeFile("/opt/wiki/compose.yaml".into());
        for (subject, found, expected) in [
            (&container, &[(Docker, Stopped), (Podman, NotFound)][..], Docker),
            (&container, &[(Docker, Stopped), (Podman, Stopped)], Podman),
            (&container, &[(Docker, Running), (Podman, Stopped)], Docker),
            (&project, &[(Docker, NotFound), (Podman, NotFound)], Docker),
            (&project, &[(Docker, NotFound), (Podman, Stopped)], Podman),
            (&project, &[(Podman, NotFound)], Podman),
        ] {
            let finding = |(engine, presence): &(_, _)| EngineFinding {
                presence: *presence,
                ..EngineFinding::new(subject.clone(), *engine)
            };
            let survey = ContainerSurvey {
                findings: found.iter().map(finding).collect(),
                ..ContainerSurvey::default()
            };
            let bare = ContainerSurvey::default();
            let part = ContainerPart::new(subject.clone(), &[("a", &survey), ("b", &bare)]);
            assert_eq!(part.engine, expected, "{subject}: {found:?}");
            assert_eq!(part.obstacles("w"), [format!("w cannot run on b: {expected} is not installed")]);
        }
    }
}
