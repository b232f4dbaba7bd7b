//! Chooses the configuration with which the agent starts, and keeps the one that is in force for this boot.
//!
//! A restart goes on with the configuration in force if the file cannot replace it, because a host whose agent does not return is fenced.
//! After a boot or a stop, a valid file always wins, and only an invalid one is replaced by the copy on the disk.

use std::path::Path;

use palisade_config::{Cluster, ConfigWithText};
use palisade_os::config_file::{self, accepted};

use super::AgentSetup;
use super::start::{RUN_DIR, load_previous_state};
use crate::identity;
use crate::state_file::StateFile;

const FILE: &str = "configuration";

pub(super) struct AcceptedConfig(StateFile);

/// The configuration that this host's agent uses. The file may have been edited since.
pub fn active_config() -> Option<ConfigWithText> {
    AcceptedConfig::new().ok()?.load()
}

impl AcceptedConfig {
    pub(super) fn new() -> Result<Self, String> {
        let boot = identity::boot_id().map_err(|error| error.to_string())?;
        Ok(Self(StateFile::new(&Path::new(RUN_DIR).join(FILE), &boot)))
    }

    /// The configuration with which the agent starts. If that is not the one in `config`, the fault of that file comes with it.
    pub(super) fn load_setup(&self, config: &Path) -> Result<(AgentSetup, Option<String>), String> {
        let in_force = self.load();
        let fault = match (AgentSetup::load(config), &in_force) {
            (Ok(setup), None) => return Ok((setup, None)),
            (Ok(setup), Some(before)) => match may_follow(&setup.cluster, before.cluster()) {
                Ok(()) => return Ok((setup, None)),
                Err(why) => format!("{}: {why}", config.display()),
            },
            (Err(fault), _) => fault,
        };
        let previous = in_force.or_else(|| last_accepted(config));
        let Some(Ok(setup)) = previous.map(|previous| AgentSetup::from_config(previous, config)) else {
            return Err(fault);
        };
        tracing::error!("still using the previous configuration: {fault}");
        Ok((setup, Some(fault)))
    }

    pub(super) fn load(&self) -> Option<ConfigWithText> {
        let text = String::from_utf8(self.0.load().ok()??).ok()?;
        ConfigWithText::parse(&text, "the previous configuration").ok()
    }

    pub(super) fn store(&self, written: ConfigWithText) {
        if let Err(error) = accepted::clear_rejected() {
            tracing::warn!(%error, "cannot remove the mark of a rejected configuration file from {RUN_DIR}");
        }
        if let Err(error) = self.0.save(String::from(written).as_bytes()) {
            tracing::warn!(%error, "cannot save the configuration to {RUN_DIR}/{FILE}, so a restart will need a valid configuration file");
        }
    }

    /// This life has left: the next one begins with what the file says then.
    pub(super) fn remove(&self) {
        if let Err(error) = self.0.remove() {
            tracing::warn!(%error, "cannot remove {RUN_DIR}/{FILE}, so the next start may use the previous configuration");
        }
    }
}

/// Makes jobs and commands use the same configuration as the agent, which could not start with this text.
pub(super) fn mark_rejected(text: &str) {
    if let Err(error) = accepted::mark_rejected(text) {
        tracing::warn!(%error, "cannot mark the configuration file as rejected, so jobs and commands may still use it");
    }
}

/// Fails if a process of the same life cannot change from `before` to `new`.
fn may_follow(new: &Cluster, before: &Cluster) -> Result<(), String> {
    new.check_reload_from(before)?;
    load_previous_state().map_or(Ok(()), |saved| saved.check_config_change(before, new))
}

/// The copy on the disk, if it may take the place of `config`. A valid file without this machine means that the host was removed.
fn last_accepted(config: &Path) -> Option<ConfigWithText> {
    if config_file::load(config).is_ok_and(|cluster| identity::find_local_host(&cluster).is_none()) {
        return None;
    }
    accepted::fallback_for(config)
}
