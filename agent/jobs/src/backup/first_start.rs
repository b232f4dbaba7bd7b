//! Makes a restored workload start on the host that has the restored files.
//!
//! The requirement is stored in a *note*, a small document that is replicated to all cluster members. Each
//! agent reads the note through `palisade_client::restore` before it starts the workload.

use palisade_client::Status;
use palisade_client::notes::NoteHead;
use palisade_client::restore::{RESTORED_NOTE_PREFIX, workload_awaiting_start};
use palisade_client::status::NoteState;
use serde::{Deserialize, Serialize};

use crate::notes::{self, NoteChange, NoteContent, RequiredHosts};

#[derive(Clone, Serialize, Deserialize)]
struct FirstStart {
    /// Whether the workload has yet to start for the first time since its restore.
    is_awaited: bool,
}

impl NoteContent for FirstStart {
    fn head(&self) -> NoteHead {
        NoteHead {
            state: if self.is_awaited { NoteState::Held } else { NoteState::Normal },
            ..NoteHead::default()
        }
    }
}

/// Sets or clears the requirement that the next start of a stopped workload happens on this host.
///
/// # Errors
/// Fails if the agent does not accept the note.
pub fn require_start_on_this_host(workload: &str, is_awaited: bool) -> Result<(), String> {
    let change = |_, _: &Status| Ok(NoteChange::unjournaled(FirstStart { is_awaited }));
    notes::update(&format!("{RESTORED_NOTE_PREFIX}{workload}"), RequiredHosts::LocalOnly, change)
        .map(drop)
        .map_err(String::from)
}

/// Clears the requirement for workloads that now run on this host, or are no longer configured.
pub(super) fn clear_for_running(status: &Status) {
    for name in status.notes.iter().filter_map(workload_awaiting_start) {
        if status.workload_named(name).is_none_or(|workload| workload.running_host() == Some(&status.host)) {
            // After a failure, the next poll tries again.
            drop(require_start_on_this_host(name, false));
        }
    }
}
