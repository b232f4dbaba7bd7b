//! The status of one job of `palisade-jobs` on one host. The job's probe grades this status, and
//! `palisade status --json` and telemetry publish it.

use serde::{Deserialize, Serialize};

/// A run counts as stalled after this long without progress. The time is long enough for a backup server to
/// restart.
const STALLED_MS: u64 = 15 * 60_000;

/// The status of a job on one host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// The job's name, such as `backup-shop`.
    pub name: String,
    /// The workload that the job belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<String>,
    /// How often the job should run.
    #[serde(rename = "every_ms")]
    pub interval_ms: u64,
    /// Why this host does not run the job at present.
    #[serde(rename = "not_here")]
    pub not_run_here_reason: Option<String>,
    /// The progress of the current run, if there is one.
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
    /// A human-readable summary of the last run.
    pub result: Option<String>,
    /// The measurements of the last restore test that passed.
    #[serde(rename = "proof")]
    pub last_restore_test: Option<PassedRestoreTest>,
}

/// The progress of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobProgress {
    /// The current step.
    pub step: String,
    /// The number of bytes processed so far.
    pub done_bytes: u64,
    /// The number of bytes to process, or zero if it is unknown.
    pub total_bytes: u64,
    /// The time since `done_bytes` last changed. Absent in a step that counts no bytes.
    pub unchanged_ms: Option<u64>,
}

/// A restore test that has passed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassedRestoreTest {
    /// When the test began, in milliseconds since the Unix epoch.
    #[serde(rename = "time_ms")]
    pub started_unix_ms: u64,
    /// The backup tool's identifier for the restored backup.
    pub snapshot: String,
    /// The age of the restored data, which is how much a real restore would have lost.
    #[serde(rename = "loss_ms")]
    pub data_age_ms: u64,
    /// The time from the start of the restore until the restored data passed its check.
    pub recovery_ms: u64,
}

/// The causes of failure that monitoring distinguishes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobFailureCause {
    /// The repository does not answer.
    Unreachable,
    /// A disk is full.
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
    /// Returns how long the run has made no progress, if that is long enough to count as stalled.
    #[must_use]
    pub fn stalled_ms(&self) -> Option<u64> {
        self.progress.as_ref()?.unchanged_ms.filter(|ms| *ms >= STALLED_MS)
    }
}
