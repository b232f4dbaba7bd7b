//! How restic makes a backup, and which of its complaints leave the backup incomplete.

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

/// The inputs of the agent's decisions, a part of the journal: large, and replaced while they are read.
const RECORDING: &str = "/var/lib/palisade/journal/recording";
/// By this exit status, restic says that it has saved only a part.
const SOME_UNREAD: i32 = 3;
/// Another backup may be removing unused data from the same repository.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(600);
/// So many of the files that could not be read are named.
const UNREAD_MAX: usize = 4;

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
        during: Phase,
        #[serde(default)]
        item: String,
    },
    #[serde(other)]
    Other,
}

/// The part of a backup in which a file could not be read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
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
    pub(super) fn require(said: Option<Self>) -> Result<Self, String> {
        said.ok_or_else(|| "restic has not said which snapshot it has made".to_owned())
    }
}

impl Restic<'_> {
    /// `restic backup` with all that names the origin of the backup.
    pub(super) fn backup_command(&self, earlier: &[BackupSnapshot]) -> Result<Command, String> {
        let (host, tags, stages) =
            (&self.backup.name_in_repository, self.origin_tags(), format!("--exclude={STAGE_PREFIX}*"));
        let mut command =
            self.command(&["backup", "--json", "--cleanup-cache", "--host", host, "--tag", &tags, &stages])?;
        let sizes = BackupLedger::read(self.backup).series(self.backup).sizes;
        let is_emptied = !sources::emptied_folders(&self.backup.paths, &sizes).is_empty();
        // A later tag needs the repository for itself.
        command.args(is_emptied.then_some(["--tag", SHRUNK_MARK]).into_iter().flatten());
        command.args(self.backup.is_manual.then_some(["--tag", MANUAL_MARK]).into_iter().flatten());
        let is_sound = sizes.deletion_hold_reason().is_none()
            && !is_emptied
            && earlier.last().is_none_or(|last| last.complete);
        command.args(
            (self.repository.append_only && is_sound).then_some(["--tag", EXPIRES_TAG]).into_iter().flatten(),
        );
        Ok(command)
    }

    /// Marks a snapshot. The cluster also notes it by itself, since an append-only server or a lock may refuse the mark.
    pub(super) fn mark_incomplete(&self, id: &str, why: &str) -> JobError {
        if let Ok(mut tag) = self.command(&["tag", "--add", INCOMPLETE_MARK, "--remove", EXPIRES_TAG, id]) {
            drop(self.with_lock_recorded(|| Ok(JobRun::for_quick_queries().query_repository(&mut tag)?.0)));
        }
        format!("the backup is incomplete: {why}").into()
    }

    /// Notes that the running backup is incomplete before restic stores it, because the job may be killed in between. restic dates a snapshot
    /// by its own start.
    fn note_unread(&self, begun_ms: u64) {
        let run_ms = begun_ms..=time::now_ms();
        // It is noted again after the run.
        drop(BackupLedger::update(self.backup, None, |ledger| {
            let stored = ledger.repository_entry_mut(self.backup, &self.repository.location);
            stored.record_failed_run(run_ms.clone());
            stored.has_unstored_marks = true;
        }));
    }

    pub(super) fn back_up(
        &self,
        earlier: &[BackupSnapshot],
        run: &JobRun<'_>,
    ) -> Result<SavedBackup, JobError> {
        let (paths, mut command) = (&self.backup.paths, self.backup_command(earlier)?);
        // By itself, restic would compare the files with the last backup of any cluster.
        let parent =
            earlier.iter().rfind(|one| one.age().is_some()).map(|last| format!("--parent={}", last.id));
        let damage = BackupLedger::read(self.backup).damage(self.backup, self);
        command.args(damage.map(|_| "--force".to_owned()).or(parent));
        let own = [RECORDING].into_iter().chain(SET_ASIDE_PATTERNS);
        command.args(
            self.backup
                .settings
                .exclude
                .iter()
                .map(String::as_str)
                .chain(own)
                .map(|pattern| format!("--exclude={pattern}")),
        );
        command.arg("--").args(paths);

        let (mut saved, mut unread, mut has_vanished) = (None, Vec::new(), false);
        let begun_ms = time::now_ms();
        let ended =
            self.run_when_unlocked(run, LOCK_TIMEOUT, &mut command, &mut |line| match serde_json::from_str(
                line,
            ) {
                Ok(BackupOutputLine::Status { bytes_done, total_bytes }) => {
                    run.report_progress(SAVING_STEP, bytes_done, total_bytes)
                }
                Ok(BackupOutputLine::Summary(summary)) => saved = Some(summary),
                // The scan only counts the bytes.
                Ok(BackupOutputLine::Error { during: Phase::Scan, .. }) => {}
                Ok(BackupOutputLine::Error { error, item, .. }) if is_gone(&error, &item) => {
                    has_vanished = true
                }
                Ok(BackupOutputLine::Error { error, item, .. }) => {
                    if unread.is_empty() {
                        self.note_unread(begun_ms);
                    }
                    unread.extend((unread.len() < UNREAD_MAX).then(|| why_unread(&error, &item, line)));
                }
                Ok(BackupOutputLine::Other) | Err(_) => {}
            })?;
        let is_partial = ended.status.code() == Some(SOME_UNREAD);
        if !is_partial || saved.is_none() {
            self.check_exit(&ended)?;
        }
        let saved = BackupSummary::require(saved)?;
        if is_partial && !has_vanished && unread.is_empty() {
            unread.extend(
                ended
                    .stderr_lines
                    .iter()
                    .map(|line| plain_error_text(line))
                    .chain(["restic could not read all files".to_owned()]),
            );
        }
        // restic ends with status 0 if a source has vanished meanwhile.
        unread.extend(sources::check_exist(paths).err());
        if !unread.is_empty() {
            return Err(self.mark_incomplete(&saved.snapshot_id, &unread.join(". ")));
        }
        Ok(SavedBackup {
            id: saved.snapshot_id,
            bytes: saved.total_bytes_processed,
            added_bytes: Some(saved.data_added),
            ..SavedBackup::default()
        })
    }
}

/// Whether Palisade excludes this from every backup.
pub(super) fn is_builtin_exclude(pattern: &str) -> bool {
    pattern.starts_with(STAGE_PREFIX) || pattern == RECORDING || SET_ASIDE_PATTERNS.contains(&pattern)
}

/// Whether a file was deleted between the reading of its directory and its own turn. A backup a moment later would lack it too.
fn is_gone(error: &Value, item: &str) -> bool {
    // In JSON, a name that is not UTF-8 has lost some letters.
    let is_missing = || {
        !item.contains('\u{fffd}')
            && Path::new(item).symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound)
    };
    match error.get("Err").and_then(Value::as_i64) {
        Some(number) => number == i64::from(nix::libc::ENOENT),
        None => !item.is_empty() && is_missing(),
    }
}

/// Version 0.14 has the number of the system's error, or nothing at all.
fn why_unread(error: &Value, item: &str, line: &str) -> String {
    match error.get("Err").and_then(Value::as_i64).and_then(|number| number.try_into().ok()) {
        Some(number) => format!("{item}: {}", std::io::Error::from_raw_os_error(number)),
        None if error.get("message").is_some() => plain_error_text(line),
        None => format!("{item} cannot be read"),
    }
}
