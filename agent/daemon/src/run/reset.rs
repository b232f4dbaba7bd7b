//! Resets the state of this boot for `palisade destroy`, so that an agent of a new cluster inherits nothing from the old one.

use std::path::Path;

use palisade_core::persisted::PersistedState;
use palisade_os::config_file::accepted;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::with_path;

use super::start::{RUN_DIR, STATE_FILE};
use crate::identity;
use crate::state_file::StateFile;

/// The files in [`RUN_DIR`] that keep the configuration, alarms and orders across restarts of the agent.
const CLUSTER_FILES: [&str; 5] = ["configuration", "since", "losses", "split-brains", "waiting-orders"];

/// Checks that no agent of this boot has ended as a member, such as by a crash.
///
/// # Errors
/// The reason why its workloads may still run, and the way out.
pub fn check_has_left() -> Result<(), String> {
    let has_left = |saved: &PersistedState| saved.has_left || (!saved.admitted && !saved.watchdog_armed);
    let why = match load(&state_file()?) {
        Ok(saved) if saved.as_ref().is_none_or(has_left) => return Ok(()),
        Ok(_) => "the agent has ended without leaving the cluster".to_owned(),
        Err(why) => why,
    };
    Err(format!(
        "{why}, so its workloads may still run. Run `systemctl start palisade`, or reboot this host, then run the same command again"
    ))
}

/// Drops all that the agent knows about its cluster in this boot. Only the number of its life stays, because other hosts may remember the
/// earlier lives as dead. Call this only while no agent runs.
///
/// # Errors
/// A file cannot be read, written or removed.
pub fn forget_cluster() -> Result<(), String> {
    let file = state_file()?;
    if let Some(saved) = load(&file)? {
        let empty = PersistedState { has_left: true, ..PersistedState::new(saved.incarnation_number) };
        let content = serde_json::to_vec(&empty).map_err(with_path(Path::new(STATE_FILE)))?;
        file.save(&content).map_err(with_path(Path::new(STATE_FILE)))?;
    }
    for path in CLUSTER_FILES.map(|name| Path::new(RUN_DIR).join(name)) {
        PrivateFiles.remove(&path).map_err(with_path(&path))?;
    }
    accepted::clear_rejected().map_err(with_path(Path::new(RUN_DIR)))
}

fn state_file() -> Result<StateFile, String> {
    let boot = identity::boot_id().map_err(|error| error.to_string())?;
    Ok(StateFile::new(Path::new(STATE_FILE), &boot))
}

fn load(file: &StateFile) -> Result<Option<PersistedState>, String> {
    let content = file.load().map_err(|error| error.to_string())?;
    content
        .map(|content| serde_json::from_slice(&content).map_err(with_path(Path::new(STATE_FILE))))
        .transpose()
}
