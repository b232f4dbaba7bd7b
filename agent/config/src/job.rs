//! The state of a job of `palisade-jobs` on one host, as its probe grades it, and as `palisade status --json` and telemetry show it.

use serde::{Deserialize, Serialize};

/// A run hangs if its progress has not changed for so many ms. A server that restarts is back sooner.
const STALLED_MS: u64 = 15 * 60_000;

/// A job on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// Its name, such as `backup-shop`.
    pub name: String,
    /// The workload that it looks after.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// How often it should run.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// Why this host does not run it at present.
    #[serde(rename = "not_here")]
    pub not_run_here_reason: Option<String>,
    /// Absent while no run is under way.
    pub progress: Option<JobProgress>,
    /// How long ago the last successful run began.
    #[serde(rename = "succeeded_ms")]
    pub last_success_ago_ms: Option<u64>,
    /// Why the last run failed.
    pub failure: Option<String>,
    /// What is wrong although the last run succeeded.
    pub warning: Option<String>,
    /// The kind of the failure or warning.
    pub cause: Option<JobFailureCause>,
    /// The result of the last run in words.
    pub result: Option<String>,
    /// What the last successful proof by restoring has measured.
    #[serde(rename = "proof")]
    pub last_restore_test: Option<PassedRestoreTest>,
}

/// How far a run is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobProgress {
    /// What it does now.
    pub step: String,
    /// So many bytes are done.
    pub done_bytes: u64,
    /// Of so many; zero: not known.
    pub total_bytes: u64,
    /// For how long `done_bytes` has not changed. Absent in a step that counts no bytes.
    pub unchanged_ms: Option<u64>,
}

/// A backup that was restored and has answered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassedRestoreTest {
    /// When the proof began, in ms since 1970.
    #[serde(rename = "time_ms")]
    pub started_unix_ms: u64,
    /// The backup, as the tool names it.
    pub snapshot: String,
    /// How old the restored data was: so much would have been lost.
    #[serde(rename = "loss_ms")]
    pub data_age_ms: u64,
    /// From the begin of the restore to the answer of the copy.
    pub recovery_ms: u64,
}

/// The kinds of trouble that monitoring tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobFailureCause {
    /// The repository does not answer.
    Unreachable,
    /// A disk has no room.
    Full,
    /// The password does not open the repository.
    #[serde(rename = "password")]
    WrongPassword,
    /// Another program has locked the repository.
    Locked,
    /// A backup is less than half as large as the one before.
    #[serde(rename = "shrank")]
    BackupShrank,
    /// Stored or live data is damaged.
    Corrupt,
    /// The run makes no progress.
    Stalled,
    /// Anything else.
    #[serde(other)]
    Other,
}

impl JobStatus {
    /// For how many ms the run has made no progress, if that is too long.
    #[must_use]
    pub fn stalled_ms(&self) -> Option<u64> {
        self.progress.as_ref()?.unchanged_ms.filter(|ms| *ms >= STALLED_MS)
    }
}
