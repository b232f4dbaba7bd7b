//! Shares the restores that are in progress, so that `palisade status`, `palisade backup list` and the web UI
//! can show them on every host.
//!
//! Each host's job scheduler lists that host's restores in a note (see [`crate::notes`]). A status contains
//! only the *head* (metadata) of each note, so the list is stored as JSON in the head's `summary`. These
//! notes are only for display, and no decision depends on them.

use std::io;

use serde::{Deserialize, Serialize};

use crate::Status;
use crate::jobs::{self, JobFiles, JobProgress};
use crate::notes::NoteHead;
use crate::restore::RESTORE_JOB;
use crate::status::NoteState;

/// The prefix of a note's name. The id of the host follows it.
const NOTE_PREFIX: &str = "restores-";
/// The prefix of the lock that `palisade restore` holds while it restores a backup. The name of the backup
/// follows it.
///
/// The lock of [`RESTORE_JOB`] is not enough, because it does not identify the backup, and
/// `palisade backup files` holds it too.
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
    /// Whether this is a live restore, in which a virtual machine runs from its backup while the disks are
    /// copied.
    pub is_live: bool,
    /// The current step and its byte counts.
    pub progress: JobProgress,
    /// Why a live restore does not advance. An ordinary restore reports its failure to the operator who has
    /// started it.
    pub trouble: Option<LiveRestoreTrouble>,
}

/// Why a live restore needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum LiveRestoreTrouble {
    /// The last run of the restore's job has failed, and no later run has copied anything.
    Failed {
        /// The failure of that run.
        reason: String,
    },
    /// The job is not running.
    NotRunning,
    /// The job is running, but is not copying anything.
    Stalled {
        /// The time since the last progress.
        minutes: u64,
    },
    /// The restoring host is not connected, so the progress is the last one that was reported.
    HostMissing,
}

impl RunningRestore {
    /// Returns a title such as `live restore of backup erp on a`.
    #[must_use]
    pub fn title(&self) -> String {
        let kind = if self.is_live { "live restore" } else { "restore" };
        // A machine that is not in the configuration has no name.
        let host = if self.host.is_empty() { "this host" } else { &self.host };
        format!("{kind} of backup {} on {host}", self.backup)
    }
}

impl LiveRestoreTrouble {
    /// Returns the words that follow the restore's title in a sentence.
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

/// Returns the name of the note that lists the restores of a host.
#[must_use]
pub fn note_name(host_id: u8) -> String {
    format!("{NOTE_PREFIX}{host_id}")
}

/// Creates the head of a note that lists `restores`. The head has neither `runs_on` nor an alarm, so release
/// 0.5.0 stores the note without acting on it.
#[must_use]
pub fn to_note_head(restores: &[RunningRestore]) -> NoteHead {
    // Strings and numbers can always be serialised.
    let summary = serde_json::to_string(restores).unwrap_or_default();
    NoteHead { state: NoteState::Normal, summary, ..NoteHead::default() }
}

/// Returns the restores that a note lists, or none if the note is unreadable, as one from a later release may
/// be.
#[must_use]
pub fn from_note_head(head: &NoteHead) -> Vec<RunningRestore> {
    serde_json::from_str(&head.summary).unwrap_or_default()
}

/// Returns the restores of all hosts, as far as `status` knows them.
#[must_use]
pub fn in_cluster(status: &Status) -> Vec<RunningRestore> {
    let mut restores = Vec::new();
    for head in status.notes.iter().filter(|head| head.name.starts_with(NOTE_PREFIX)) {
        for restore in from_note_head(head) {
            if restore.host == status.host || status.view.contains(&restore.host) {
                restores.push(restore);
            } else if resumes_when_host_returns(&restore, status) {
                restores.push(RunningRestore { trouble: Some(LiveRestoreTrouble::HostMissing), ..restore });
            }
        }
    }
    restores
}

/// Whether a restore on an unreachable host will resume when that host returns.
///
/// Only a live restore does, and only if no operator has meanwhile removed the host or restored the virtual
/// machine elsewhere.
fn resumes_when_host_returns(restore: &RunningRestore, status: &Status) -> bool {
    let workload = restore.workload.as_ref().and_then(|name| status.workload_named(name));
    let runs_elsewhere = |host: &str| host != restore.host;
    restore.is_live
        && status.host_named(&restore.host).is_some()
        && workload.is_some_and(|workload| !workload.running_host().is_some_and(runs_elsewhere))
}

/// Returns the name of the lock that is held during an ordinary restore of `backup`.
#[must_use]
pub fn lock_name(backup: &str) -> String {
    format!("{LOCK_PREFIX}{backup}")
}

/// Returns the backup that `palisade restore` is restoring on this host, and the progress. Only root can read
/// this.
///
/// # Errors
/// Fails if /run/palisade cannot be read.
pub fn read_local_command() -> io::Result<Option<(String, JobProgress)>> {
    let Some(progress) = JobFiles(RESTORE_JOB).progress() else { return Ok(None) };
    let held_lock = jobs::jobs_since_boot(LOCK_PREFIX)?.into_iter().find(|lock| JobFiles(lock).is_running());
    Ok(held_lock.and_then(|lock| Some((lock.strip_prefix(LOCK_PREFIX)?.to_owned(), progress))))
}
