//! The restores that are under way in a cluster, as `palisade status`, `palisade backup list` and the web UI show them.
//!
//! The scheduler of each host lists the restores of that host in a note of its own. A status has only the heads of the notes, and the verdict
//! is made from a status alone, so the list is stored as JSON in the `summary` of the head. No decision depends on these notes.

use std::io;

use serde::{Deserialize, Serialize};

use crate::Status;
use crate::jobs::{self, JobFiles, JobProgress};
use crate::notes::NoteHead;
use crate::restore::RESTORE_JOB;
use crate::status::NoteState;

/// This prefix and the id of a host make the name of that host's note.
const NOTE_PREFIX: &str = "restores-";
/// This prefix and the name of a backup make the name of a lock, which `palisade restore` holds while it restores that backup. The lock of
/// [`RESTORE_JOB`] does not name the backup, and `palisade backup files` holds it too.
const LOCK_PREFIX: &str = "restoring-";

/// One restore that is under way.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunningRestore {
    /// The name of the backup.
    pub backup: String,
    /// The workload of that backup, if it has one.
    pub workload: Option<String>,
    /// The host that gets the data.
    pub host: String,
    /// Whether the virtual machine runs from its backup meanwhile.
    pub is_live: bool,
    /// The step, and its bytes.
    pub progress: JobProgress,
    /// Why a live restore does not advance. An ordinary restore reports its failure to the operator who has started it.
    pub trouble: Option<LiveRestoreTrouble>,
}

/// Why a live restore needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum LiveRestoreTrouble {
    /// The last run of its job has failed, and no later run has copied anything.
    Failed {
        /// The failure of that run.
        reason: String,
    },
    /// The job does not run.
    NotRunning,
    /// The job runs, but copies nothing.
    Stalled {
        /// The time since the last progress.
        minutes: u64,
    },
    /// The restoring host is not connected, so the progress is the last one that was reported.
    HostMissing,
}

impl RunningRestore {
    /// Such as `live restore of backup erp on a`.
    #[must_use]
    pub fn title(&self) -> String {
        let kind = if self.is_live { "live restore" } else { "restore" };
        // A machine that the configuration does not know has no name.
        let host = if self.host.is_empty() { "this host" } else { &self.host };
        format!("{kind} of backup {} on {host}", self.backup)
    }
}

impl LiveRestoreTrouble {
    /// The words that follow the title of the restore in a sentence.
    #[must_use]
    pub fn predicate(&self) -> &'static str {
        match self {
            Self::Failed { .. } => "has failed",
            Self::NotRunning => "does not run",
            Self::Stalled { .. } => "makes no progress",
            Self::HostMissing => "is interrupted",
        }
    }
}

/// The name of the note of the host with this id.
#[must_use]
pub fn note_name(host_id: u8) -> String {
    format!("{NOTE_PREFIX}{host_id}")
}

/// The head of a note that lists these restores. It has no `runs_on` and no alarm, so release 0.5.0 only stores it.
#[must_use]
pub fn to_note_head(restores: &[RunningRestore]) -> NoteHead {
    // Strings and numbers can always be serialised.
    let summary = serde_json::to_string(restores).unwrap_or_default();
    NoteHead { state: NoteState::Normal, summary, ..NoteHead::default() }
}

/// The restores that a note lists. The note of a later release may be unreadable, and then shows nothing.
#[must_use]
pub fn from_note_head(head: &NoteHead) -> Vec<RunningRestore> {
    serde_json::from_str(&head.summary).unwrap_or_default()
}

/// The restores of all hosts, as far as this status knows them.
#[must_use]
pub fn in_cluster(status: &Status) -> Vec<RunningRestore> {
    let mut restores = Vec::new();
    for head in status.notes.iter().filter(|head| head.name.starts_with(NOTE_PREFIX)) {
        for restore in from_note_head(head) {
            if restore.host == status.host || status.view.contains(&restore.host) {
                restores.push(restore);
            } else if waits_for_its_host(&restore, status) {
                restores.push(RunningRestore { trouble: Some(LiveRestoreTrouble::HostMissing), ..restore });
            }
        }
    }
    restores
}

/// An ordinary restore ends with its host. A live restore resumes when the host returns, unless an operator has meanwhile removed the host
/// or restored the virtual machine elsewhere.
fn waits_for_its_host(restore: &RunningRestore, status: &Status) -> bool {
    let workload = restore.workload.as_ref().and_then(|name| status.workload_named(name));
    let runs_elsewhere = |host: &str| host != restore.host;
    restore.is_live
        && status.host_named(&restore.host).is_some()
        && workload.is_some_and(|workload| !workload.running_host().is_some_and(runs_elsewhere))
}

/// The name of the lock that shows an ordinary restore of this backup.
#[must_use]
pub fn lock_name(backup: &str) -> String {
    format!("{LOCK_PREFIX}{backup}")
}

/// The backup that `palisade restore` is restoring on this host, and its progress. Only root can read this.
///
/// # Errors
/// /run/palisade cannot be read.
pub fn read_local_command() -> io::Result<Option<(String, JobProgress)>> {
    let Some(progress) = JobFiles(RESTORE_JOB).progress() else { return Ok(None) };
    let held = jobs::of_this_boot(LOCK_PREFIX)?.into_iter().find(|lock| JobFiles(lock).is_running());
    Ok(held.and_then(|lock| Some((lock.strip_prefix(LOCK_PREFIX)?.to_owned(), progress))))
}
