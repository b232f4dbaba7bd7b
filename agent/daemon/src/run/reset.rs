//! Resets the state that the agent keeps in `/run`, for `palisade destroy`, so that an agent of a new cluster
//! inherits nothing from the old one.

use std::path::Path;

use palisade_core::persisted::PersistedState;
use palisade_os::config_file::accepted;
use palisade_os::destroy::{OwnershipCheck as _, PrivateFiles};
use palisade_os::file::with_path;

use super::start::{RUN_DIR, STATE_FILE};
use crate::identity;
use crate::state_file::StateFile;

/// The files in [`RUN_DIR`] that preserve the configuration, alarms and operators' orders across restarts of
/// the agent.
const CLUSTER_FILES: [&str; 5] = ["configuration", "since", "losses", "split-brains", "waiting-orders"];

/// Checks that the last agent process has left the cluster cleanly, and has not crashed while this host was a
/// member.
///
/// # Errors
/// Returns a message for the operator if this host may still be running workloads.
pub fn check_has_left() -> Result<(), String> {
    let reason = match load_state(&state_file()?) {
        Ok(Some(state)) if !is_outside_cluster(&state) => {
            "the agent exited without leaving the cluster".to_owned()
        }
        Ok(Some(_) | None) => return Ok(()),
        Err(error) => error,
    };
    Err(format!(
        "{reason}, so its workloads may still be running. Run `systemctl start palisade`, or reboot this host, then run the same command again"
    ))
}

/// Discards everything that the agent has learned about its cluster during this boot. Must only be called
/// while no agent is running.
///
/// The incarnation number, which counts how often this host has joined a cluster during this boot, is kept.
/// Other hosts may have recorded the earlier numbers as dead, so those must not be reused.
///
/// # Errors
/// Fails if a file cannot be read, written or removed.
pub fn forget_cluster() -> Result<(), String> {
    let file = state_file()?;
    if let Some(state) = load_state(&file)? {
        let empty_state = PersistedState { has_left: true, ..PersistedState::new(state.incarnation_number) };
        let content = serde_json::to_vec(&empty_state).map_err(with_path(Path::new(STATE_FILE)))?;
        file.save(&content).map_err(with_path(Path::new(STATE_FILE)))?;
    }
    for path in CLUSTER_FILES.map(|name| Path::new(RUN_DIR).join(name)) {
        PrivateFiles.remove(&path).map_err(with_path(&path))?;
    }
    accepted::clear_rejected().map_err(with_path(Path::new(RUN_DIR)))
}

fn is_outside_cluster(state: &PersistedState) -> bool {
    state.has_left || (!state.admitted && !state.watchdog_armed)
}

fn state_file() -> Result<StateFile, String> {
    let boot = identity::boot_id().map_err(|error| error.to_string())?;
    Ok(StateFile::new(Path::new(STATE_FILE), &boot))
}

fn load_state(file: &StateFile) -> Result<Option<PersistedState>, String> {
    let Some(content) = file.load().map_err(|error| error.to_string())? else { return Ok(None) };
    serde_json::from_slice(&content).map(Some).map_err(with_path(Path::new(STATE_FILE)))
}
