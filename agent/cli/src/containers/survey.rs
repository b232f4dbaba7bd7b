//! Examines the containers that an operator wants to protect, on one host and with each installed engine. Nothing is changed here.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use palisade_agent::workload::container::{self, DEFAULT_FILES, WrappedContainers, has_default_name};
use palisade_config::part::{Compose, ContainerEngine, ContainerSet};
use palisade_os::file;
use palisade_os::systemd::unit_text;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::compose_file::ComposeFile;
use super::engine::{self, is_true_at, string_at};
use super::local_mounts::{ContainerMount, ContainerVolume};
use super::unit_settings;
use crate::hand_back::shell_quote;

/// The length of the name that an engine gives to an anonymous volume.
const ANONYMOUS_NAME_LENGTH: usize = 64;

/// A value of `--container` or `--compose`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ContainerSource {
    Container(String),
    ComposeFile(PathBuf),
}

impl fmt::Display for ContainerSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Container(name) => write!(f, "container {name}"),
            Self::ComposeFile(file) => write!(f, "the project of {}", file.display()),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContainerSurvey {
    /// One for each subject and each installed engine.
    pub(crate) findings: Vec<EngineFinding>,
    #[serde(rename = "wrappers")]
    pub(crate) wrapper_units: Vec<WrapperUnit>,
}

/// Whether an engine has containers of a subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ContainerPresence {
    NotFound,
    Stopped,
    Running,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EngineFinding {
    #[serde(rename = "subject")]
    pub(crate) source: ContainerSource,
    pub(crate) engine: ContainerEngine,
    pub(crate) presence: ContainerPresence,
    /// The name of a Compose project.
    pub(crate) project: Option<String>,
    /// Why this engine cannot run the subject as a workload on this host.
    pub(crate) obstacle: Option<String>,
    /// The folders and volumes that only this host has.
    pub(crate) local_data: BTreeSet<String>,
    /// The images that a start would have to download or build.
    pub(crate) missing_images: BTreeSet<String>,
    /// The units that start the containers.
    #[serde(rename = "units")]
    pub(crate) wrapper_units: BTreeSet<String>,
}

/// A value of `--unit` that starts containers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WrapperUnit {
    pub(crate) unit: String,
    /// The options of `workload add` that protect the containers themselves. `None` if the unit is the better way.
    #[serde(rename = "better_options")]
    pub(crate) suggested_add_options: Option<String>,
}

pub(crate) fn survey(subjects: &[ContainerSource], units: &[String]) -> Result<ContainerSurvey, String> {
    let mut survey = ContainerSurvey::default();
    for engine in [ContainerEngine::Docker, ContainerEngine::Podman] {
        if container::is_installed(engine) {
            survey.findings.extend(subjects.iter().map(|subject| EngineFinding::examine(subject, engine)));
        }
    }
    for unit in units {
        let text = unit_text(unit)?;
        let wrapped = container::parse_unit(unit, &text);
        if !wrapped.is_empty() {
            // Quadlet runs the container inside the unit's own cgroup, where the agent sees and kills it.
            let better_options =
                if text.contains("--cgroups=split") { None } else { Some(options_for(&wrapped)) };
            survey
                .wrapper_units
                .push(WrapperUnit { unit: unit.clone(), suggested_add_options: better_options });
        }
    }
    Ok(survey)
}

/// Fails if a unit gives Compose a setting that the agent would not.
fn check_unit_settings(unit: &str, file: &Path) -> Result<(), String> {
    let folder = file.parent().unwrap_or(file);
    let mut project_text = file::read_text_or_empty(file)?;
    for other in
        file::list(folder)?.iter().filter(|other| other.to_string_lossy().contains("compose.override."))
    {
        project_text += &file::read_text_or_empty(other)?;
    }
    match unit_settings::first_lost_setting(&unit_text(unit)?, folder, &project_text) {
        Some(setting) => Err(format!(
            "{unit} gives Compose {setting}, which the cluster would not. {}",
            env_file_remedy(folder)
        )),
        None => Ok(()),
    }
}

/// Fails if a running container was started with `--profile` or `--env-file`, because the agent would drop or change it.
fn check_start_options<'a>(
    container: &Value,
    folder: &Path,
    mut services: impl Iterator<Item = &'a str>,
) -> Result<(), String> {
    let name = string_at(container, "/Name").trim_start_matches('/');
    let service = string_at(container, "/Config/Labels/com.docker.compose.service");
    let is_one_off = string_at(container, "/Config/Labels/com.docker.compose.oneoff") == "True";
    if !service.is_empty() && !is_one_off && services.all(|known| known != service) {
        return Err(format!(
            "container {name} runs, but Compose would not start its service {service}. Stop it, or set COMPOSE_PROFILES in {}",
            folder.join(".env").display()
        ));
    }
    let mut files = label(container, ".environment_file").split(',').filter(|path| !path.is_empty());
    match files.find(|path| folder.join(path) != folder.join(".env")) {
        Some(path) => Err(format!(
            "container {name} was started with the variables in {path}, which the cluster would not use. {}",
            env_file_remedy(folder)
        )),
        None => Ok(()),
    }
}

fn env_file_remedy(folder: &Path) -> String {
    format!(
        "Move that setting to {}, where a profile is COMPOSE_PROFILES, and start the project again without it",
        folder.join(".env").display()
    )
}

fn options_for(wrapped: &[WrappedContainers]) -> String {
    let option = |wrapped: &WrappedContainers| match wrapped {
        WrappedContainers::ComposeProject { folder, file, .. } => {
            let file = file.clone().or_else(|| default_file(folder));
            format!(
                "--compose {}",
                file.map_or_else(|| "FILE".to_owned(), |file| shell_quote(&file.to_string_lossy()))
            )
        }
        WrappedContainers::StartsExisting(_, name) => format!("--container {name}"),
        WrappedContainers::RunsNew(..) => "--compose FILE".to_owned(),
    };
    let mut options: Vec<String> = wrapped.iter().map(option).collect();
    options.dedup();
    options.join(" ")
}

/// The file that Compose uses in this folder.
fn default_file(folder: &Path) -> Option<PathBuf> {
    DEFAULT_FILES.iter().map(|name| folder.join(name)).find(|file| file.exists())
}

impl EngineFinding {
    pub(crate) fn new(subject: ContainerSource, engine: ContainerEngine) -> Self {
        Self {
            source: subject,
            engine,
            presence: ContainerPresence::NotFound,
            project: None,
            obstacle: None,
            local_data: BTreeSet::new(),
            missing_images: BTreeSet::new(),
            wrapper_units: BTreeSet::new(),
        }
    }

    fn examine(subject: &ContainerSource, engine: ContainerEngine) -> Self {
        let mut finding = Self::new(subject.clone(), engine);
        let result = match subject {
            ContainerSource::Container(name) => finding.examine_container(name),
            ContainerSource::ComposeFile(file) => finding.examine_project(file),
        };
        finding.obstacle = result.err();
        finding
    }

    fn examine_container(&mut self, name: &str) -> Result<(), String> {
        let mut containers = engine::inspect_matching(self.engine, &format!("name={name}"))?;
        containers.retain(|container| string_at(container, "/Name").trim_start_matches('/') == name);
        self.note_presence(&containers);
        let container =
            containers.first().ok_or_else(|| format!("{} has no container {name}", self.engine))?;
        if is_true_at(container, "/HostConfig/AutoRemove") {
            return Err(format!("container {name} is deleted when it stops. Create it again without `--rm`"));
        }
        if !["", "no", "never"].contains(&string_at(container, "/HostConfig/RestartPolicy/Name")) {
            self.check_policy_can_be_removed(&format!("Create container {name} again with `--restart=no`"))?;
        }
        self.wrapper_units = container::wrapping_units(&ContainerSet::Single(self.engine, name.to_owned()))?;
        let mounts = container.pointer("/Mounts").and_then(Value::as_array).into_iter().flatten();
        self.note_data(mounts.filter_map(|mount| writable_mount(name, mount)).collect())
    }

    fn examine_project(&mut self, file: &Path) -> Result<(), String> {
        let folder = file.parent().unwrap_or(file);
        let all = engine::inspect_matching(self.engine, &format!("label={}", Compose::PROJECT_LABEL))?;
        let from_file: Vec<Value> = all
            .iter()
            .filter(|container| files_of(container).iter().any(|own| own == file))
            .cloned()
            .collect();
        self.note_presence(&from_file);
        check_file(file)?;
        let config = ComposeFile::parse(&engine::query_compose(self.engine, file, &["config"])?)?;
        // Unlike `config`, this needs the engine.
        engine::query_compose(self.engine, file, &["ps", "-q"])?;
        let environment = file::read_text_or_empty(&folder.join(".env"))?;
        let project = project_name(&from_file, config.project_name(folder, &environment), file)?;
        for container in all.iter().filter(|container| label(container, "") == project) {
            check_origin(container, file, &environment)?;
        }
        self.check_policy_can_be_removed("Use Docker on these hosts")?;
        let compose = Compose { file: file.to_owned(), project: project.clone(), engine: self.engine };
        self.wrapper_units = container::wrapping_units(&ContainerSet::Project(compose))?;
        for unit in &self.wrapper_units {
            check_unit_settings(unit, file)?;
        }
        let services = config.services(folder, &project);
        for container in from_file.iter().filter(|container| is_true_at(container, "/State/Running")) {
            check_start_options(container, folder, services.iter().map(|service| service.name))?;
        }
        let mut mounts = Vec::new();
        for service in services {
            mounts.extend(service.mounts);
            let Some(image) = service.image else { continue };
            let Ok(descriptions) = engine::inspect(self.engine, "image", &[image]) else {
                self.missing_images.insert(image.to_owned());
                continue;
            };
            // The engine makes an anonymous volume for each `VOLUME` of the image that the file leaves out.
            let declared =
                descriptions.iter().filter_map(|image| image.pointer("/Config/Volumes")?.as_object());
            for target in declared.flat_map(serde_json::Map::keys) {
                if !service.mount_targets.iter().any(|own| Path::new(own) == Path::new(target)) {
                    mounts.push(ContainerMount::Anonymous {
                        container: service.name.to_owned(),
                        target: target.clone(),
                    });
                }
            }
        }
        self.project = Some(project);
        self.note_data(mounts)
    }

    fn note_presence(&mut self, containers: &[Value]) {
        if containers.iter().any(|container| is_true_at(container, "/State/Running")) {
            self.presence = ContainerPresence::Running;
        } else if !containers.is_empty() {
            self.presence = ContainerPresence::Stopped;
        }
    }

    fn check_policy_can_be_removed(&self, remedy: &str) -> Result<(), String> {
        if engine::query(self.engine, &["update", "--help"])?.contains("--restart") {
            return Ok(());
        }
        Err(format!(
            "this version of Podman cannot remove a restart policy. {remedy}, or install Podman 5.1 or later"
        ))
    }

    /// A volume that exists has the options that it was created with, whatever a file says now.
    fn note_data(&mut self, mounts: Vec<ContainerMount>) -> Result<(), String> {
        let existing = engine::query(self.engine, &["volume", "ls", "--quiet"])?;
        for mut mount in mounts {
            if let ContainerMount::Volume(volume) = &mut mount
                && existing.lines().any(|name| name == volume.name)
                && let Some(description) = engine::inspect(self.engine, "volume", &[&volume.name])?.first()
            {
                string_at(description, "/Options/type").clone_into(&mut volume.file_system);
                string_at(description, "/Options/device").clone_into(&mut volume.device);
            }
            self.local_data.extend(mount.local_data_name());
        }
        Ok(())
    }
}

fn writable_mount(container: &str, mount: &Value) -> Option<ContainerMount> {
    if !is_true_at(mount, "/RW") {
        return None;
    }
    let name = string_at(mount, "/Name").to_owned();
    match string_at(mount, "/Type") {
        "bind" => Some(ContainerMount::Path(string_at(mount, "/Source").into())),
        "volume" if name.len() == ANONYMOUS_NAME_LENGTH => Some(ContainerMount::Anonymous {
            container: container.to_owned(),
            target: string_at(mount, "/Destination").to_owned(),
        }),
        "volume" => Some(ContainerMount::Volume(ContainerVolume {
            name,
            file_system: String::new(),
            device: String::new(),
        })),
        _ => None,
    }
}

fn check_file(file: &Path) -> Result<(), String> {
    let shown = file.display();
    if !file::exists(file)? {
        return Err(format!("{shown} does not exist. Copy the project's folder to this host"));
    }
    if file.is_dir() {
        return Err(format!("{shown} is a folder. Name the Compose file in it"));
    }
    if file.starts_with("/tmp") || file.starts_with("/var/tmp") {
        return Err(format!("{shown} is in a temporary folder. Move the project, for example to /opt"));
    }
    match file.parent().and_then(default_file) {
        Some(preferred) if has_default_name(file) && preferred != file => {
            Err(format!("Compose prefers {} to {shown}. Rename one of them", preferred.display()))
        }
        Some(_) | None => Ok(()),
    }
}

/// Containers that were started with `--project-name` keep that name, and with it their volumes.
fn project_name(containers: &[Value], default: String, file: &Path) -> Result<String, String> {
    let names: BTreeSet<&str> = containers.iter().map(|container| label(container, "")).collect();
    match Vec::from_iter(names).as_slice() {
        [] => Ok(default),
        [name] => Ok((*name).to_owned()),
        names => Err(format!(
            "the projects {} all use {}. Remove the containers of all but one",
            names.join(", "),
            file.display()
        )),
    }
}

/// Fails if a container was made from a file that the agent would not read, because its next start would then replace the container.
fn check_origin(container: &Value, file: &Path, environment: &str) -> Result<(), String> {
    let is_read = |other: &PathBuf| {
        let name = other.file_name().unwrap_or_default().to_string_lossy();
        let is_listed =
            environment.lines().any(|line| line.contains("COMPOSE_FILE=") && line.contains(&*name));
        let is_override = other.parent() == file.parent() && name.contains("compose.override.");
        other == file || (has_default_name(file) && (is_override || is_listed))
    };
    match files_of(container).into_iter().find(|other| !is_read(other)) {
        Some(other) => Err(format!(
            "the containers of project {} were made from {}, which Compose does not read with {}. Merge the files, or remove these containers",
            label(container, ""),
            other.display(),
            file.display()
        )),
        None => Ok(()),
    }
}

/// The Compose files from which a container was made. podman-compose notes relative paths.
fn files_of(container: &Value) -> Vec<PathBuf> {
    let folder = Path::new(label(container, ".working_dir"));
    let files = label(container, ".config_files").split(',').filter(|file| !file.is_empty());
    files.map(|file| folder.join(file)).collect()
}

/// The label `com.docker.compose.project` with this suffix.
fn label<'a>(container: &'a Value, suffix: &str) -> &'a str {
    string_at(container, &format!("/Config/Labels/{}{suffix}", Compose::PROJECT_LABEL))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn container(project: &str, files: &str) -> Value {
        serde_json::json!({ "Config": { "Labels": {
            "com.docker.compose.project": project,
            "com.docker.compose.project.working_dir": "/opt/wiki",
            "com.docker.compose.project.config_files": files,
        } } })
    }

    #[test]
    fn containers_from_other_files_are_not_replaced() {
        let file = Path::new("/opt/wiki/compose.yaml");
        for (files, environment, is_accepted) in [
            ("compose.yaml,compose.override.yaml", "", true),
            ("/opt/wiki/compose.yaml,/opt/wiki/prod.yaml", "COMPOSE_FILE=compose.yaml:prod.yaml", true),
            ("/opt/wiki/compose.yaml,/opt/wiki/prod.yaml", "", false),
            ("/srv/wiki/compose.yaml", "", false),
        ] {
            assert_eq!(
                check_origin(&container("wiki", files), file, environment).is_ok(),
                is_accepted,
                "{files}"
            );
        }
    }

    #[test]
    fn a_project_keeps_the_name_of_its_containers() {
        let name = |containers: &[Value]| project_name(containers, "wiki".to_owned(), Path::new("/f"));
        assert_eq!(name(&[]).unwrap(), "wiki");
        assert_eq!(name(&[container("docs", "")]).unwrap(), "docs");
        assert!(name(&[container("docs", ""), container("test", "")]).is_err());
    }
}
