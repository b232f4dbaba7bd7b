//! Finds systemd units that wrap containers, meaning that they start them by running Docker, Podman or
//! Compose.
//!
//! Such a unit could start a workload's containers without the agent (SAFE-9). Only the commands in the unit
//! file itself are examined, not the scripts that they run.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use palisade_config::part::{ContainerEngine, ContainerSet};
use palisade_os::file::{self, ReadError};

use super::compose::has_default_name;

/// The folder that holds the administrator's own units, and the symlinks to all enabled units.
const UNIT_FOLDER: &str = "/etc/systemd/system";

/// The containers that one command of a unit starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrappedContainers {
    /// `docker compose up` or `start`.
    ComposeProject {
        /// The folder in which Compose looks for its file.
        folder: PathBuf,
        /// The first value of `--file`.
        file: Option<PathBuf>,
        /// The value of `--project-name`.
        name: Option<String>,
    },
    /// `docker start NAME`.
    StartsExisting(ContainerEngine, String),
    /// `docker run`, with the value of `--name`.
    RunsNew(ContainerEngine, Option<String>),
}

impl WrappedContainers {
    fn matches(&self, set: &ContainerSet) -> bool {
        match (self, set) {
            (Self::ComposeProject { name: Some(name), .. }, ContainerSet::Project(compose)) => {
                *name == compose.project
            }
            (Self::ComposeProject { file: Some(file), .. }, ContainerSet::Project(compose)) => {
                *file == compose.file
            }
            (Self::ComposeProject { folder, .. }, ContainerSet::Project(compose)) => {
                folder == compose.folder() && has_default_name(&compose.file)
            }
            (
                Self::StartsExisting(engine, name) | Self::RunsNew(engine, Some(name)),
                ContainerSet::Single(wanted_engine, wanted_name),
            ) => engine == wanted_engine && name == wanted_name,
            (Self::ComposeProject { .. } | Self::RunsNew(_, None), ContainerSet::Single(..))
            | (Self::StartsExisting(..) | Self::RunsNew(..), ContainerSet::Project(_)) => false,
        }
    }
}

/// Returns the units on this host that start the containers in `set`, whether or not they are enabled.
///
/// # Errors
/// The folder of the units cannot be read.
pub fn wrapping_units(set: &ContainerSet) -> Result<BTreeSet<String>, String> {
    let mut paths = Vec::new();
    for entry in file::entries(Path::new(UNIT_FOLDER)) {
        let path = match entry {
            Ok(entry) => entry.path(),
            Err(read_error) if read_error.error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(read_error) => return Err(read_error.into()),
        };
        if path.extension().is_some_and(|extension| extension == "wants") && path.is_dir() {
            paths.extend(file::list(&path)?);
        } else {
            paths.push(path);
        }
    }
    let mut units = BTreeSet::new();
    for path in paths {
        let Some(unit) = path.file_name().and_then(|name| name.to_str()) else { continue };
        if !unit.ends_with(".service") || unit.ends_with("@.service") || !path.is_file() {
            continue;
        }
        // Unreadable files are skipped, because an unprivileged user may be checking a configuration.
        let text = file::read_if_exists(&path).or_else(ReadError::default_if_denied)?.unwrap_or_default();
        if parse_unit(unit, &String::from_utf8_lossy(&text)).iter().any(|wrapped| wrapped.matches(set)) {
            units.insert(unit.to_owned());
        }
    }
    Ok(units)
}

/// Returns the containers that a unit starts, given the name of the unit and the text of its file.
#[must_use]
pub fn parse_unit(unit: &str, text: &str) -> Vec<WrappedContainers> {
    let stem = unit.trim_end_matches(".service");
    let instance = stem.split_once('@').map_or("", |(_, instance)| instance);
    let text = text.replace("\r\n", "\n").replace("\\\n", " ");
    let text = text.replace("%i", instance).replace("%I", instance).replace("%N", stem).replace("%n", unit);
    let settings = || {
        text.lines().filter_map(|line| line.split_once('=')).map(|(key, value)| (key.trim(), value.trim()))
    };
    let working_directory = settings().rfind(|(key, _)| *key == "WorkingDirectory");
    let working_directory = working_directory.map_or("/", |(_, folder)| folder.trim_start_matches('-'));
    let mut wrapped = Vec::new();
    for (_, line) in settings().filter(|(key, _)| key.starts_with("ExecStart")) {
        let mut folder = PathBuf::from(working_directory);
        // The line may invoke a shell with several commands.
        for command in line.split([';', '&', '|']) {
            let words: Vec<&str> =
                command.split_whitespace().map(|word| word.trim_matches(['"', '\''])).collect();
            if let [.., "cd", target] = words.as_slice() {
                folder.push(target);
            }
            wrapped.extend(wrapped_by_command(&words, &folder));
        }
    }
    wrapped
}

fn wrapped_by_command(words: &[&str], folder: &Path) -> Vec<WrappedContainers> {
    let mut rest = words;
    while let [word, arguments @ ..] = rest {
        match word.trim_start_matches('-').rsplit('/').next() {
            Some("docker") => return wrapped_by_engine(ContainerEngine::Docker, arguments, folder),
            Some("podman") => return wrapped_by_engine(ContainerEngine::Podman, arguments, folder),
            Some("docker-compose" | "podman-compose") => return wrapped_by_compose(arguments, folder),
            Some(_) | None => rest = arguments,
        }
    }
    Vec::new()
}

fn wrapped_by_engine(engine: ContainerEngine, arguments: &[&str], folder: &Path) -> Vec<WrappedContainers> {
    match arguments.strip_prefix(&["container"]).unwrap_or(arguments) {
        ["compose", rest @ ..] => wrapped_by_compose(rest, folder),
        ["start", rest @ ..] => {
            let names = rest.iter().filter(|word| !word.starts_with('-'));
            names.map(|name| WrappedContainers::StartsExisting(engine, (*name).to_owned())).collect()
        }
        ["run", rest @ ..] => {
            vec![WrappedContainers::RunsNew(engine, option_value(rest, &["--name"]).map(str::to_owned))]
        }
        _ => Vec::new(),
    }
}

fn wrapped_by_compose(arguments: &[&str], folder: &Path) -> Vec<WrappedContainers> {
    let is_subcommand = |word: &&str| ["up", "start", "exec", "run"].contains(word);
    let options = match arguments.iter().position(is_subcommand).map(|index| arguments.split_at(index)) {
        Some((options, ["up" | "start", ..])) => options,
        Some(_) | None => return Vec::new(),
    };
    vec![WrappedContainers::ComposeProject {
        folder: option_value(options, &["--project-directory"])
            .map_or_else(|| folder.to_owned(), |directory| folder.join(directory)),
        file: option_value(options, &["-f", "--file"]).map(|file| folder.join(file)),
        name: option_value(options, &["-p", "--project-name"]).map(str::to_owned),
    }]
}

/// Returns the first value of an option that is written as `--name VALUE` or `--name=VALUE`.
fn option_value<'a>(words: &[&'a str], names: &[&str]) -> Option<&'a str> {
    words.iter().enumerate().find_map(|(index, word)| match word.split_once('=') {
        Some((name, value)) if names.contains(&name) => Some(value),
        None if names.contains(word) => words.get(index + 1).copied(),
        Some(_) | None => None,
    })
}

#[cfg(test)]
mod tests {
    use palisade_config::part::Compose;

    use super::*;

    fn unit_starts(unit: &str, text: &str, set: &ContainerSet) -> bool {
        parse_unit(unit, text).iter().any(|wrapped| wrapped.matches(set))
    }

    #[test]
    fn safe_9_a_unit_that_starts_a_project_is_recognised() {
        let file = "/opt/wiki/compose.yaml".into();
        let wiki = ContainerSet::Project(Compose {
            file,
            project: "wiki".to_owned(),
            engine: ContainerEngine::Docker,
        });
        for text in [
            "ExecStart=/usr/bin/docker compose up -d\r\nWorkingDirectory=/opt/wiki/\r\n",
            "WorkingDirectory=/opt/%i\nExecStart=-/usr/local/bin/docker-compose \\\n  up",
            "ExecStart=/usr/bin/docker compose --file=/opt/wiki/compose.yaml up",
            "ExecStart=/usr/bin/docker compose --project-directory /opt/wiki up",
            "ExecStart=docker compose -p wiki start",
            "ExecStart=/bin/sh -c 'cd /opt/wiki && docker compose pull && docker compose up -d'",
        ] {
            assert!(unit_starts("compose@wiki.service", text, &wiki), "{text}");
        }
        for text in [
            "WorkingDirectory=/opt/shop\nExecStart=/usr/bin/docker compose up -d",
            "WorkingDirectory=/opt/wiki\nExecStart=/usr/bin/docker compose -p test up -d",
            "WorkingDirectory=/opt/wiki\nExecStart=/usr/bin/docker compose exec app backup start",
            "WorkingDirectory=/opt/wiki\n#ExecStart=/usr/bin/docker compose up\nExecStop=/usr/bin/docker compose down",
        ] {
            assert!(!unit_starts("other.service", text, &wiki), "{text}");
        }
    }

    #[test]
    fn safe_9_a_unit_that_starts_a_container_is_recognised() {
        let web = ContainerSet::Single(ContainerEngine::Docker, "web".to_owned());
        for (command, expected) in [
            ("/usr/bin/docker start -a web", true),
            ("/usr/bin/docker container run --rm --name %N nginx", true),
            ("/usr/bin/podman start web", false),
            ("/usr/bin/docker exec web start", false),
            ("/usr/bin/docker run --name db web", false),
        ] {
            assert_eq!(
                unit_starts("web.service", &format!("ExecStart={command}"), &web),
                expected,
                "{command}"
            );
        }
    }
}
