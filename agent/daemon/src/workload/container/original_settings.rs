//! Records how the host started the containers of a part before Palisade took them over.
//!
//! The saved settings are needed to hand the containers back to the host. They also distinguish a
//! long-running container from one that is meant to run once and exit.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use palisade_config::part::ContainerSet;
use palisade_os::file::{self, Durability, FileAccess};
use serde::{Deserialize, Serialize};

use super::inspection::Container;

const SETTINGS_DIR: &str = "/var/lib/palisade/containers";

/// The settings that Palisade has turned off on this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalSettings {
    /// The removed restart policies, keyed by container name.
    #[serde(default)]
    pub restart_policies: BTreeMap<String, OriginalRestartPolicy>,
    /// The systemd units that were enabled and started the containers.
    #[serde(default)]
    pub units: BTreeSet<String>,
}

/// The restart policy that a container was created with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalRestartPolicy {
    /// The id of the container. The saved policy does not apply to a later container of the same name.
    id: String,
    /// The value of the option `--restart`.
    pub policy: String,
}

impl OriginalSettings {
    /// Reads the saved settings for `set`. The result is empty if Palisade has not changed any.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn read(set: &ContainerSet) -> Result<Self, String> {
        let path = path(set);
        match file::read_if_exists(&path)? {
            Some(json) => serde_json::from_slice(&json).map_err(file::with_path(&path)),
            None => Ok(Self::default()),
        }
    }

    /// Applies `change` to the saved settings for `set`. An unreadable file is replaced.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn update(set: &ContainerSet, change: impl FnOnce(&mut Self)) -> Result<(), String> {
        let before = Self::read(set).ok();
        let mut settings = before.clone().unwrap_or_default();
        change(&mut settings);
        if before.as_ref() == Some(&settings) {
            return Ok(());
        }
        let path = path(set);
        let json = serde_json::to_vec(&settings).map_err(file::with_path(&path))?;
        std::fs::create_dir_all(SETTINGS_DIR).map_err(file::with_path(Path::new(SETTINGS_DIR)))?;
        file::replace(&path, &json, FileAccess::Private, Durability::PowerFailure)
            .map_err(file::with_path(&path))
    }

    /// Records the current restart policies, and drops those of containers that have been replaced.
    pub(super) fn note_policies(&mut self, containers: &[Container]) {
        self.restart_policies
            .retain(|_, original| containers.iter().any(|container| container.id == original.id));
        for container in containers {
            if let Some(policy) = container.restart_policy.clone() {
                self.restart_policies.insert(
                    container.name.clone(),
                    OriginalRestartPolicy { id: container.id.clone(), policy },
                );
            }
        }
    }

    /// Returns the restart policy that the container was created with.
    pub(super) fn restart_policy<'a>(&'a self, container: &'a Container) -> Option<&'a String> {
        let original =
            self.restart_policies.get(&container.name).filter(|original| original.id == container.id);
        container.restart_policy.as_ref().or(original.map(|original| &original.policy))
    }

    /// Whether the engine would have restarted this container even after an exit with status 0.
    pub(super) fn restarts_after_clean_exit(&self, container: &Container) -> bool {
        self.restart_policy(container).is_some_and(|policy| !policy.starts_with("on-failure"))
    }
}

fn path(set: &ContainerSet) -> PathBuf {
    let engine = set.engine().command();
    Path::new(SETTINGS_DIR).join(match set {
        ContainerSet::Single(_, name) => format!("{engine}-container-{name}.json"),
        ContainerSet::Project(compose) => format!("{engine}-project-{}.json", compose.project),
    })
}
