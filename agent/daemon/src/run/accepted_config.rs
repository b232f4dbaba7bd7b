//! Chooses the configuration with which the agent starts, and remembers the active one until the next boot.
//!
//! If a cluster member's agent does not come back after a restart, the other hosts power that member off. A
//! bad edit of the configuration file must not cause that, so a restarted agent falls back to the
//! configuration that it was using. After a reboot or a clean stop, the agent uses the file if it is valid,
//! and otherwise a copy of the last accepted configuration from the disk. A boot also ignores an
//! [isolating edit](isolating_edit).

pub(super) mod isolating_edit;

use std::path::Path;

use palisade_config::{Cluster, ConfigWithText};
use palisade_os::config_file::{self, accepted};

use super::AgentSetup;
use super::start::{RUN_DIR, check_removed_hosts_at_start, load_previous_state};
use crate::identity;
use crate::state_file::StateFile;

const FILE_NAME: &str = "configuration";

/// The file in `/run` that holds the text of the active configuration.
pub(super) struct AcceptedConfig(StateFile);

/// The configuration with which the agent starts.
pub(super) struct StartupConfig {
    pub(super) setup: AgentSetup,
    /// If `setup` is a fallback, the reason why the configuration file could not be used.
    pub(super) file_error: Option<String>,
}

/// A configuration file that differs from the last accepted configuration, and with which this host has not
/// been a member yet. The operator may have edited the file without pushing it.
pub(super) struct UntriedEdit {
    pub(super) file_text: String,
    pub(super) last_accepted: ConfigWithText,
}

impl UntriedEdit {
    /// Returns the edit if `in_use`, the file at `path`, has one that may have to be undone.
    pub(super) fn find(path: &Path, in_use: &ConfigWithText) -> Option<Self> {
        let last_accepted = accepted::fallback_for(path)?;
        if !is_revertible_edit(last_accepted.cluster(), in_use.cluster()) {
            return None;
        }
        Some(Self { file_text: in_use.text().to_owned(), last_accepted })
    }
}

/// Whether hosts with `new` cannot form a cluster with hosts that have `old`, and a reload could undo the
/// difference. A higher revision is never undone, because it comes from a push that another host has missed.
fn is_revertible_edit(old: &Cluster, new: &Cluster) -> bool {
    new.revision <= old.revision && old.digest() != new.digest() && old.check_reload_from(new).is_ok()
}

/// Returns the configuration that this host's agent is using. The file may have been edited since it was
/// loaded.
pub fn active_config() -> Option<ConfigWithText> {
    AcceptedConfig::new().ok()?.load()
}

impl AcceptedConfig {
    pub(super) fn new() -> Result<Self, String> {
        let boot = identity::boot_id().map_err(|error| error.to_string())?;
        Ok(Self(StateFile::new(&Path::new(RUN_DIR).join(FILE_NAME), &boot)))
    }

    /// Loads the file at `path`, or falls back to the previous configuration if the file cannot be used.
    pub(super) fn load_setup(&self, path: &Path) -> Result<StartupConfig, String> {
        let active = self.load();
        let loaded = AgentSetup::load(path).and_then(|setup| {
            check_removed_hosts_at_start(path, &setup.cluster)?;
            Ok(setup)
        });
        let file_error = match (loaded, &active) {
            (Ok(setup), None) => return Ok(isolating_edit::choose_after_boot_or_stop(setup, path)),
            (Ok(setup), Some(previous)) => match check_transition(&setup.cluster, previous.cluster()) {
                Ok(()) => return Ok(isolating_edit::choose_after_restart(setup, previous, path)),
                Err(reason) => format!("{}: {reason}", path.display()),
            },
            (Err(error), _) => error,
        };
        let previous = active.or_else(|| load_fallback_from_disk(path));
        let Some(Ok(setup)) = previous.map(|previous| AgentSetup::from_config(previous, path)) else {
            return Err(file_error);
        };
        tracing::error!("still using the previous configuration: {file_error}");
        Ok(StartupConfig { setup, file_error: Some(file_error) })
    }

    pub(super) fn load(&self) -> Option<ConfigWithText> {
        let text = String::from_utf8(self.0.load().ok()??).ok()?;
        ConfigWithText::parse(&text, "the previous configuration").ok()
    }

    pub(super) fn store(&self, config: ConfigWithText) {
        if let Err(error) = accepted::clear_rejected() {
            tracing::warn!(%error, "cannot remove the marker for a rejected configuration file from {RUN_DIR}");
        }
        if let Err(error) = self.0.save(String::from(config).as_bytes()) {
            tracing::warn!(%error, "cannot save the configuration to {RUN_DIR}/{FILE_NAME}, so a restart will need a valid configuration file");
        }
    }

    /// Forgets the active configuration after this host has left the cluster, so that the next start uses the
    /// file.
    pub(super) fn remove(&self) {
        if let Err(error) = self.0.remove() {
            tracing::warn!(%error, "cannot remove {RUN_DIR}/{FILE_NAME}, so the next start may use the previous configuration");
        }
    }
}

/// Records that the agent has rejected the configuration file with this `text`, so that `palisade-jobs` and
/// the command line use the same fallback as the agent.
pub(super) fn mark_rejected(text: &str) {
    if let Err(error) = accepted::mark_rejected(text) {
        tracing::warn!(%error, "cannot mark the configuration file as rejected, so jobs and commands may still use it");
    }
}

/// Checks that this host can switch from `previous` to `new` without leaving the cluster.
fn check_transition(new: &Cluster, previous: &Cluster) -> Result<(), String> {
    new.check_reload_from(previous)?;
    match load_previous_state() {
        Some(state) => state.check_config_change(previous, new),
        None => Ok(()),
    }
}

/// Returns the last accepted configuration from the disk, as a fallback for the file at `path`. Returns
/// `None` if that file is valid but does not list this machine, because the host has then been removed on
/// purpose.
fn load_fallback_from_disk(path: &Path) -> Option<ConfigWithText> {
    if config_file::load(path).is_ok_and(|cluster| identity::find_local_host(&cluster).is_none()) {
        return None;
    }
    accepted::fallback_for(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(name: &str, revision: u32, workload_id: u8) -> Cluster {
        let text = format!(
            "[cluster]\nname = '{name}'\nrevision = {revision}\nkeys = [{{ id = 1, file = '/k' }}]\n\
             [[host]]\nid = 1\nname = 'a'\nmachine = '4c4c4544-0051-3510-8052-b4c04f4d3131'\nlinks = ['10.0.0.1:7411']\n\
             [[workload]]\nid = {workload_id}\nname = 'db'\nhosts = ['a']\nsystemd = 'db.service'\n"
        );
        Cluster::parse(&text, "cluster.toml").unwrap()
    }

    #[test]
    fn only_an_edit_that_was_not_pushed_can_be_reverted() {
        let old = cluster("lab", 1, 1);
        for (case, new, is_revertible) in [
            ("unchanged", cluster("lab", 1, 1), false),
            ("edited", cluster("lab", 1, 2), true),
            ("pushed while a host was off", cluster("lab", 2, 2), false),
            ("renamed", cluster("shop", 1, 2), false),
        ] {
            assert_eq!(is_revertible_edit(&old, &new), is_revertible, "{case}");
        }
    }
}
