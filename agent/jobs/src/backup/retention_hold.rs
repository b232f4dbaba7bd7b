//! Protects backups from retention at an operator's request.
//!
//! A backup that an operator has started by hand is kept for a week, and a *pinned* backup until it is
//! unpinned. These holds are recorded in the ledger (the cluster's shared record of a backup), and copied to
//! the repository as marks such as restic tags.

use std::time::{Duration, SystemTime};

use palisade_client::jobs::JobFiles;
use palisade_config::BackupTask;
use serde::{Deserialize, Serialize};

use super::ledger::BackupLedger;
use super::tool::{self, restic};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner, repository, snapshot_marks};
use crate::job::JobError;
use crate::run::JobRun;
use crate::time;

/// How long a manual backup is kept. Operators make one before a risky change, and usually notice within this
/// time if the change has gone wrong.
pub(super) const MANUAL_HOLD_DAYS: u64 = 7;
pub(super) const MANUAL_HOLD_DURATION: Duration = Duration::from_secs(MANUAL_HOLD_DAYS * 24 * 3600);
/// The maximum number of pins per repository, which bounds the ledger's size (SAFE-12).
const PINS_MAX: usize = 64;
/// The maximum number of other holds per repository. This is enough for one manual backup every hour.
const OTHER_HOLDS_MAX: usize = 200;
const NOTE_BYTES_MAX: usize = 120;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RetentionHold {
    #[serde(rename = "by_hand")]
    Manual,
    /// The backup is pinned, with the operator's comment.
    Pinned(String),
    /// The hold has been lifted. This overrides any mark of that hold that is still stored in the repository.
    Released,
}

/// Pairs the time of a snapshot with its hold. The least recently changed entry comes first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RetentionHolds(Vec<(u64, RetentionHold)>);

impl RetentionHolds {
    pub(super) fn set(&mut self, snapshot: &BackupSnapshot, hold: RetentionHold) {
        self.0.retain(|(time_ms, _)| *time_ms != snapshot.time_ms());
        self.0.push((snapshot.time_ms(), hold));
        let oldest_unpinned = self.0.iter().position(|(_, hold)| !matches!(hold, RetentionHold::Pinned(_)));
        if let Some(oldest_unpinned) = oldest_unpinned
            && self.0.len() - self.pin_count() > OTHER_HOLDS_MAX
        {
            self.0.remove(oldest_unpinned);
        }
    }

    fn pin_count(&self) -> usize {
        self.0.iter().filter(|(_, hold)| matches!(hold, RetentionHold::Pinned(_))).count()
    }

    /// Sets whether `snapshot` is manual or pinned. Without an entry, the marks in the repository decide.
    pub(super) fn apply_to_snapshot(&self, snapshot: &mut BackupSnapshot) {
        let marks = snapshot.stored_marks.unwrap_or_default();
        snapshot.manual = marks.manual;
        snapshot.pin_note = if marks.pinned { Some(String::new()) } else { None };

        let entry = self.0.iter().find(|(time_ms, _)| *time_ms == snapshot.time_ms());
        match entry.map(|(_, hold)| hold) {
            None => {}
            Some(RetentionHold::Manual) => snapshot.manual = true,
            Some(RetentionHold::Pinned(note)) => snapshot.pin_note = Some(note.clone()),
            Some(RetentionHold::Released) => {
                snapshot.manual = false;
                snapshot.pin_note = None;
            }
        }
    }
}

impl BackupSnapshot {
    /// For a manual backup that is still protected at `now`, returns when the protection ends.
    #[must_use]
    pub fn kept_until(&self, now: SystemTime) -> Option<SystemTime> {
        self.time.checked_add(MANUAL_HOLD_DURATION).filter(|until| self.manual && *until > now)
    }
}

impl LocalBackup {
    /// Returns the name of a pseudo-job. A run request under this name serves as a flag that makes the next
    /// manual backup *routine*, meaning that retention treats it like a scheduled one.
    fn routine_request_name(&self) -> String {
        format!("{}+routine", BackupTask::Save.job_name(&self.settings.name))
    }

    /// Sets whether retention treats the next manually started backup like a scheduled one.
    ///
    /// # Errors
    /// Fails if /run is full.
    pub fn set_next_is_routine(&self, is_routine: bool) -> std::io::Result<()> {
        self.take_next_is_routine();
        if is_routine { JobFiles(&self.routine_request_name()).request_run() } else { Ok(()) }
    }

    pub(super) fn take_next_is_routine(&self) -> bool {
        JobFiles(&self.routine_request_name()).take_run_request()
    }

    /// Pins the snapshot with the given `id`, or by default the newest one in each repository. Without a
    /// `note`, the snapshot is unpinned instead. Returns a result for each repository that has such a
    /// snapshot. `attribution` names the operator for the audit log.
    #[must_use]
    pub fn set_pin(
        &self,
        id: Option<&str>,
        note: Option<&str>,
        attribution: &str,
    ) -> Vec<Result<BackupSnapshot, JobError>> {
        let run = JobRun::for_queries();
        let note = note.map(|note| crate::truncate_line(note, NOTE_BYTES_MAX));
        tool::tools_for(self)
            .iter()
            .filter_map(|tool| {
                self.set_pin_in_repository(tool.as_ref(), id, note.as_deref(), attribution, &run).transpose()
            })
            .collect()
    }

    /// Returns the updated snapshot, or `None` if the repository has no matching one.
    fn set_pin_in_repository(
        &self,
        tool: &dyn tool::RepositoryTool,
        id: Option<&str>,
        note: Option<&str>,
        attribution: &str,
        run: &JobRun<'_>,
    ) -> Result<Option<BackupSnapshot>, JobError> {
        let list_snapshots = || repository::list_snapshots(self, tool, &BackupLedger::read(self), run);
        let mut candidates = list_snapshots()?;
        candidates.retain(|snapshot| match id {
            Some(id) => snapshot.matches_id(id),
            None => snapshot.owner == SnapshotOwner::Own && snapshot.complete,
        });
        let Some(snapshot) = candidates.pop() else { return Ok(None) };
        if let Some(id) = id
            && !candidates.is_empty()
        {
            return Err(format!("several backup IDs begin with `{id}`. Give a longer prefix").into());
        }
        if tool.repository().append_only {
            return Err(restic::server_pin_hint(&snapshot, note.is_some()).into());
        }

        self.record_pin(&snapshot, note, attribution)?;
        snapshot_marks::store(self, run);

        // Storing the mark may have changed the snapshot's id.
        let updated = list_snapshots()?
            .into_iter()
            .find(|listed| listed.time == snapshot.time && listed.pin_note.as_deref() == note);
        Ok(Some(updated.ok_or_else(|| format!("backup {} has just been deleted", snapshot.short_id()))?))
    }

    fn record_pin(
        &self,
        snapshot: &BackupSnapshot,
        note: Option<&str>,
        attribution: &str,
    ) -> Result<(), String> {
        let BackupSnapshot { repository, .. } = snapshot;
        let name = &self.settings.name;
        let pin_count = BackupLedger::read(self).repository_entry_mut(self, repository).holds.pin_count();
        if note.is_some() && snapshot.pin_note.is_none() && pin_count >= PINS_MAX {
            return Err(format!(
                "{repository} has {PINS_MAX} pinned backups, which is the limit. Run `palisade backup unpin {name} ID` for one of them"
            ));
        }
        let (hold, change) = match note {
            Some(note) => (RetentionHold::Pinned(note.to_owned()), format!("pinned ({note})")),
            None => (RetentionHold::Released, "unpinned".to_owned()),
        };
        let audit_message = format!(
            "the backup {name} of {} in {repository} was {change}, {attribution}",
            time::format_utc(snapshot.time)
        );
        BackupLedger::update(self, Some(&audit_message), |ledger| {
            let state = ledger.repository_entry_mut(self, repository);
            state.holds.set(snapshot, hold.clone());
            state.has_unstored_marks |= snapshot.stored_marks.is_some();
        })
        .map(drop)
    }
}
