//! Backs up files with `restic backup`, and decides from its output whether the backup is complete.
//!
//! restic stores a snapshot even if it could not read some files. Such a snapshot is marked as incomplete,
//! both by a tag and in the *ledger*, which is the cluster's own record of a backup.

use std::io::ErrorKind;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

use super::forget::EXPIRES_TAG;
use super::{BackupSnapshot, Restic, SavedBackup, plain_error_text};
use crate::backup::ledger::BackupLedger;
use crate::backup::restore::STAGE_PREFIX;
use crate::backup::save::SAVING_STEP;
use crate::backup::snapshot_marks::{INCOMPLETE_MARK, MANUAL_MARK, SHRUNK_MARK};
use crate::backup::sources;
use crate::backup::swap::SET_ASIDE_PATTERNS;
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// The file in which the agent records its inputs for later replay. It is never backed up, because it is
/// large and is replaced while being read.
const RECORDING_PATH: &str = "/var/lib/palisade/journal/recording";
/// restic's exit status if it created a snapshot but could not read all files.
const EXIT_INCOMPLETE: i32 = 3;
/// How long to wait for the repository's lock. This is long enough for another backup to finish pruning the
/// same repository.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(600);
const MAX_REPORTED_READ_ERRORS: usize = 4;

/// A line of `restic backup --json`.
#[derive(Deserialize)]
#[serde(tag = "message_type", rename_all = "snake_case")]
pub(super) enum BackupOutputLine {
    Status {
        #[serde(default)]
        bytes_done: u64,
        #[serde(default)]
        total_bytes: u64,
    },
    Summary(BackupSummary),
    Error {
        #[serde(default)]
        error: Value,
        #[serde(default)]
        during: BackupPhase,
        #[serde(default)]
        item: String,
    },
    #[serde(other)]
    Other,
}

/// The phase of a backup in which a file could not be read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum BackupPhase {
    Scan,
    #[default]
    #[serde(other)]
    Archival,
}

#[derive(Deserialize)]
pub(super) struct BackupSummary {
    pub(super) snapshot_id: String,
    total_bytes_processed: u64,
    pub(super) data_added: u64,
}

impl BackupSummary {
    pub(super) fn require(summary: Option<Self>) -> Result<Self, String> {
        summary.ok_or_else(|| "restic did not report which snapshot it made".to_owned())
    }
}

/// Collects the results of `restic backup` from its output.
#[derive(Default)]
struct BackupReport {
    summary: Option<BackupSummary>,
    read_errors: Vec<String>,
    /// Whether a file was deleted during the backup. restic reports that as an error, but it is harmless.
    has_vanished_files: bool,
}

impl Restic<'_> {
    /// Builds a `restic backup` command with the tags for this backup, but without any paths.
    pub(super) fn backup_command(&self, earlier: &[BackupSnapshot]) -> Result<Command, String> {
        let host = &self.backup.name_in_repository;
        let origin_tags = self.origin_tags();
        let exclude_staging = format!("--exclude={STAGE_PREFIX}*");
        let mut command = self.command(&[
            "backup",
            "--json",
            "--cleanup-cache",
            "--host",
            host,
            "--tag",
            &origin_tags,
            &exclude_staging,
        ])?;

        // These tags are set right away, because adding a tag later needs an exclusive lock.
        let sizes = BackupLedger::read(self.backup).series(self.backup).sizes;
        let has_emptied_folder = !sources::emptied_folders(&self.backup.paths, &sizes).is_empty();
        if has_emptied_folder {
            command.args(["--tag", SHRUNK_MARK]);
        }
        if self.backup.is_manual {
            command.args(["--tag", MANUAL_MARK]);
        }
        let is_healthy = sizes.deletion_hold_reason().is_none()
            && !has_emptied_folder
            && earlier.last().is_none_or(|last| last.complete);
        if self.repository.append_only && is_healthy {
            command.args(["--tag", EXPIRES_TAG]);
        }
        Ok(command)
    }

    /// Tags a snapshot as incomplete, and returns the error to report. An append-only server or a lock may
    /// prevent the tagging, which is ignored because the ledger records the failed run too.
    pub(super) fn mark_incomplete(&self, id: &str, reason: &str) -> JobError {
        if let Ok(mut tag) = self.command(&["tag", "--add", INCOMPLETE_MARK, "--remove", EXPIRES_TAG, id]) {
            drop(self.with_lock_recorded(|| Ok(JobRun::for_quick_queries().query_repository(&mut tag)?.0)));
        }
        format!("the backup is incomplete: {reason}").into()
    }

    /// Records in the ledger that the running backup is incomplete. This happens before restic stores the
    /// snapshot, because the job may be killed in between. The ledger stores the time span of the run so far.
    /// That span covers the snapshot, because restic dates a snapshot at its own start.
    fn record_incomplete_run(&self, started_ms: u64) {
        let run_ms = started_ms..=time::now_ms();
        // A failure is ignored, because the run is recorded again when it ends.
        drop(BackupLedger::update(self.backup, None, |ledger| {
            let entry = ledger.repository_entry_mut(self.backup, &self.repository.location);
            entry.record_failed_run(run_ms.clone());
            entry.has_unstored_marks = true;
        }));
    }

    pub(super) fn back_up(
        &self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let mut command = self.file_backup_command(earlier)?;
        let mut report = BackupReport::default();
        let started_ms = time::now_ms();
        let exit = self.run_when_unlocked(run, LOCK_TIMEOUT, &mut command, &mut |line| {
            self.handle_output_line(line, &mut report, started_ms, run);
        })?;

        let BackupReport { summary, mut read_errors, has_vanished_files } = report;
        let is_partial = exit.status.code() == Some(EXIT_INCOMPLETE);
        if !is_partial || summary.is_none() {
            self.check_exit(&exit)?;
        }
        let summary = BackupSummary::require(summary)?;

        if is_partial && !has_vanished_files && read_errors.is_empty() {
            read_errors.extend(exit.stderr_lines.iter().map(|line| plain_error_text(line)));
            read_errors.push("restic could not read all files".to_owned());
        }
        // restic exits with status 0 if one of the configured paths has disappeared in the meantime.
        if let Err(error) = sources::check_exist(&self.backup.paths) {
            read_errors.push(error);
        }
        if !read_errors.is_empty() {
            return Err(self.mark_incomplete(&summary.snapshot_id, &read_errors.join(". ")));
        }

        Ok(SavedBackup {
            id: summary.snapshot_id,
            bytes: summary.total_bytes_processed,
            added_bytes: Some(summary.data_added),
            ..SavedBackup::default()
        })
    }

    /// Extends the [`Self::backup_command`] with the parent snapshot, the exclude patterns and the paths.
    fn file_backup_command(&self, earlier: &[BackupSnapshot]) -> Result<Command, String> {
        let mut command = self.backup_command(earlier)?;

        // By default, restic would use the newest snapshot of any cluster as the parent. Snapshots that are
        // dated in the future have no age, and are skipped.
        let parent = earlier.iter().rfind(|snapshot| snapshot.age().is_some());
        if BackupLedger::read(self.backup).damage(self.backup, self).is_some() {
            // Read all files again instead of relying on data in a damaged repository.
            command.arg("--force");
        } else if let Some(parent) = parent {
            command.arg(format!("--parent={}", parent.id));
        }

        let configured_excludes = self.backup.settings.exclude.iter().map(String::as_str);
        for pattern in configured_excludes.chain([RECORDING_PATH]).chain(SET_ASIDE_PATTERNS) {
            command.arg(format!("--exclude={pattern}"));
        }
        command.arg("--").args(&self.backup.paths);
        Ok(command)
    }

    fn handle_output_line(&self, line: &str, report: &mut BackupReport, started_ms: u64, run: &JobRun<'_>) {
        match serde_json::from_str(line) {
            Ok(BackupOutputLine::Status { bytes_done, total_bytes }) => {
                run.report_progress(SAVING_STEP, bytes_done, total_bytes);
            }
            Ok(BackupOutputLine::Summary(summary)) => report.summary = Some(summary),
            // The scan only estimates the total size, so its errors do not affect the backup.
            Ok(BackupOutputLine::Error { during: BackupPhase::Scan, .. }) => {}
            Ok(BackupOutputLine::Error { error, item, .. }) if has_file_vanished(&error, &item) => {
                report.has_vanished_files = true;
            }
            Ok(BackupOutputLine::Error { error, item, .. }) => {
                if report.read_errors.is_empty() {
                    self.record_incomplete_run(started_ms);
                }
                if report.read_errors.len() < MAX_REPORTED_READ_ERRORS {
                    report.read_errors.push(describe_read_error(&error, &item, line));
                }
            }
            Ok(BackupOutputLine::Other) | Err(_) => {}
        }
    }
}

/// Whether Palisade adds this exclude pattern to every backup.
pub(super) fn is_builtin_exclude(pattern: &str) -> bool {
    pattern.starts_with(STAGE_PREFIX) || pattern == RECORDING_PATH || SET_ASIDE_PATTERNS.contains(&pattern)
}

/// Whether the file `item` was deleted after restic had listed its directory. That does not make the backup
/// incomplete, because a backup made a moment later would lack the file too.
fn has_file_vanished(error: &Value, item: &str) -> bool {
    if let Some(errno) = error.get("Err").and_then(Value::as_i64) {
        return errno == i64::from(nix::libc::ENOENT);
    }
    // A name that is not valid UTF-8 has lost bytes in restic's JSON, so it cannot be looked up.
    let is_exact_name = !item.is_empty() && !item.contains(char::REPLACEMENT_CHARACTER);
    is_exact_name
        && Path::new(item).symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

/// Newer versions of restic report a message. Version 0.14 reports only the errno, or no details at all.
fn describe_read_error(error: &Value, item: &str, line: &str) -> String {
    match error.get("Err").and_then(Value::as_i64).and_then(|errno| errno.try_into().ok()) {
        Some(errno) => format!("{item}: {}", std::io::Error::from_raw_os_error(errno)),
        None if error.get("message").is_some() => plain_error_text(line),
        None => format!("{item} cannot be read"),
    }
}
