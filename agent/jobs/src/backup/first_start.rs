//! The note by which a restored service starts on the host that has its restored files. Each agent reads it by `palisade_client::restore`.

use palisade_client::Status;
use palisade_client::notes::NoteHead;
use palisade_client::restore::{RESTORED_NOTE_PREFIX, workload_awaiting_start};
use palisade_client::status::NoteState;
use serde::{Deserialize, Serialize};

use crate::notes::{self, Change, Content, Needs};

#[derive(Clone, Serialize, Deserialize)]
struct FirstStart {
    is_awaited: bool,
}

impl Content for FirstStart {
    fn head(&self) -> NoteHead {
        NoteHead {
            state: if self.is_awaited { NoteState::Held } else { NoteState::Normal },
            ..NoteHead::default()
        }
    }
}

/// Says whether the next start of a stopped workload has to be on this host.
///
/// # Errors
/// The agent does not take the note.
pub fn set(workload: &str, is_awaited: bool) -> Result<(), String> {
    let change = |_, _: &Status| Ok(Change::silent(FirstStart { is_awaited }));
    notes::change(&format!("{RESTORED_NOTE_PREFIX}{workload}"), Needs::Nothing, change)
        .map(drop)
        .map_err(String::from)
}

/// Ends the wait for the workloads that run on this host, or are no longer configured.
pub(super) fn end_for_running(status: &Status) {
    for name in status.notes.iter().filter_map(workload_awaiting_start) {
        if status.workload_named(name).is_none_or(|workload| workload.running_host() == Some(&status.host)) {
            // The next look tries again.
            drop(set(name, false));
        }
    }
}
