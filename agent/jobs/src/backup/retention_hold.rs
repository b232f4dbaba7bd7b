//! The backups that an operator counts on, whatever `keep` says: one that was made by hand stays for a week,
//! and a pinned one for good.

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

/// A failed change is usually noticed within so many days.
pub(super) const MANUAL_HOLD_DAYS: u64 = 7;
pub(super) const MANUAL_HOLD_DURATION: Duration = Duration::from_secs(MANUAL_HOLD_DAYS * 24 * 3600);
/// For each repository, the ledger has so many pins, and so many other holds (SAFE-12). The latter suffice
/// for a backup each hour.
const PINS_MAX: usize = 64;
const OTHERS_MAX: usize = 200;
/// The most bytes of a pin's note.
const NOTE_MAX: usize = 120;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum RetentionHold {
    #[serde(rename = "by_hand")]
    Manual,
    /// With the operator's note.
    Pinned(String),
    /// The repository may still have the marks of an earlier hold.
    Released,
}

/// By the time of each backup, the oldest change first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct RetentionHolds(Vec<(u64, RetentionHold)>);

impl RetentionHolds {
    pub(super) fn set(&mut self, snapshot: &BackupSnapshot, hold: RetentionHold) {
        self.0.retain(|(time_ms, _)| *time_ms != snapshot.time_ms());
        self.0.push((snapshot.time_ms(), hold));
        let oldest = self.0.iter().position(|(_, hold)| !matches!(hold, RetentionHold::Pinned(_)));
        if let Some(oldest) = oldest
            && self.0.len() - self.pins() > OTHERS_MAX
        {
            self.0.remove(oldest);
        }
    }

    fn pins(&self) -> usize {
        self.0.iter().filter(|(_, hold)| matches!(hold, RetentionHold::Pinned(_))).count()
    }

    /// Without an entry here, the marks in the repository count.
    pub(super) fn apply_to_snapshot(&self, snapshot: &mut BackupSnapshot) {
        let marks = snapshot.stored_marks.unwrap_or_default();
        let hold = self.0.iter().find(|(time_ms, _)| *time_ms == snapshot.time_ms());
        (snapshot.manual, snapshot.pin_note) = match hold.map(|(_, hold)| hold) {
            None => (marks.manual, marks.pinned.then(String::new)),
            Some(RetentionHold::Manual) => (true, marks.pinned.then(String::new)),
            Some(RetentionHold::Pinned(note)) => (marks.manual, Some(note.clone())),
            Some(RetentionHold::Released) => (false, None),
        };
    }
}

impl BackupSnapshot {
    /// Until when it stays because an operator has made it, if that is after `now`.
    #[must_use]
    pub fn kept_until(&self, now: SystemTime) -> Option<SystemTime> {
        self.time.checked_add(MANUAL_HOLD_DURATION).filter(|until| self.manual && *until > now)
    }
}

impl LocalBackup {
    /// The name of the request to treat the next run like a scheduled one. No job has this name.
    fn routine_request(&self) -> String {
        format!("{}+routine", BackupTask::Save.job_name(&self.settings.name))
    }

    /// Says whether `keep` treats the next backup that an operator asks for like a scheduled one.
    ///
    /// # Errors
    /// /run is full.
    pub fn set_next_is_routine(&self, is_routine: bool) -> std::io::Result<()> {
        self.take_next_is_routine();
        if is_routine { JobFiles(&self.routine_request()).request_run() } else { Ok(()) }
    }

    pub(super) fn take_next_is_routine(&self) -> bool {
        JobFiles(&self.routine_request()).take_run_request()
    }

    /// Pins the backup with this `id`, or the newest one in each repository. Without a `note`, it leaves them
    /// to `keep` instead. Returns the result for each repository. `by` names the operator for the audit log.
    #[must_use]
    pub fn set_pin(
        &self,
        id: Option<&str>,
        note: Option<&str>,
        by: &str,
    ) -> Vec<Result<BackupSnapshot, JobError>> {
        let run = JobRun::for_queries();
        let note = note.map(|note| crate::truncate_line(note, NOTE_MAX));
        let set = |tool: &dyn tool::RepositoryTool| {
            let list = || repository::list_snapshots(self, tool, &BackupLedger::read(self), &run);
            let mut all = list()?;
            all.retain(|one| {
                id.map_or(one.owner == SnapshotOwner::Own && one.complete, |id| one.matches_id(id))
            });
            let Some(one) = all.pop() else { return Ok(None) };
            if let (Some(id), false) = (id, all.is_empty()) {
                return Err(
                    format!("the ids of several backups begin with `{id}`. Write more of the id").into()
                );
            }
            if tool.repository().append_only {
                return Err(restic::server_pin_hint(&one, note.is_some()).into());
            }
            self.note_pin(&one, note.as_deref(), by)?;
            snapshot_marks::store(self, &run);
            let changed = list()?.into_iter().find(|now| now.time == one.time && now.pin_note == note);
            Ok(Some(changed.ok_or_else(|| format!("backup {} has just been deleted", one.short_id()))?))
        };
        tool::tools_for(self).iter().filter_map(|tool| set(tool.as_ref()).transpose()).collect()
    }

    fn note_pin(&self, one: &BackupSnapshot, note: Option<&str>, by: &str) -> Result<(), String> {
        let BackupSnapshot { repository, .. } = one;
        let name = &self.settings.name;
        let pins = BackupLedger::read(self).repository_entry_mut(self, repository).holds.pins();
        if note.is_some() && one.pin_note.is_none() && pins >= PINS_MAX {
            return Err(format!(
                "{repository} has {PINS_MAX} pinned backups, which is the limit. Run `palisade backup unpin {name} ID` for one of them"
            ));
        }
        let (hold, change) = match note {
            Some(note) => (RetentionHold::Pinned(note.to_owned()), format!("pinned ({note})")),
            None => (RetentionHold::Released, "unpinned".to_owned()),
        };
        let record =
            format!("the backup {name} of {} in {repository} was {change}, {by}", time::format_utc(one.time));
        BackupLedger::update(self, Some(&record), |ledger| {
            let stored = ledger.repository_entry_mut(self, repository);
            stored.holds.set(one, hold.clone());
            stored.has_unstored_marks |= one.stored_marks.is_some();
        })
        .map(drop)
    }
}
