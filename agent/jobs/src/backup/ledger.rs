//! The *ledger*: what the cluster knows about a backup beyond the content of its repositories.
//!
//! This includes the ids of the repositories, the sizes of the snapshots, the results of restore tests, and
//! the outcome of each job. The ledger is stored as a *note*, a small document that is replicated to all
//! cluster members, so it is still available after a workload has failed over. The snapshots of one workload
//! or one host form a *series*.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use palisade_client::backups::{BackupListing, BackupScope, LEDGER_NOTE_PREFIX, ListedBackup};
use palisade_client::format_versions;
use palisade_client::jobs::{JobFiles, JobRecord};
use palisade_client::notes::{NOTE_BYTES_MAX, Note, NoteHead};
use palisade_client::status::NoteState;
use palisade_config::Backup;
use serde::{Deserialize, Serialize};

use super::inventory::BackupInventory;
use super::retention_hold::RetentionHolds;
use super::selection::is_default_candidate;
use super::shrink_detection::SizeHistory;
use super::tool::{RepositoryIdentity, RepositoryTool};
use super::{BackupSnapshot, LocalBackup, SnapshotOwner};
use crate::notes::{self, NoteChange, NoteContent, NoteError, RequiredHosts};
use crate::run::JobRun;

/// The folder in which the agent stores the notes.
const NOTES_DIR: &str = "/var/lib/palisade/notes";
/// The maximum length of each list of snapshot times, which bounds the ledger's size (SAFE-12).
const TIMES_MAX: usize = 53;
/// The maximum number of snapshots that the ledger *claims*, that is, records as this cluster's own because
/// the backup tool cannot store their origin. Any further snapshots stay unclaimed, and so are never deleted.
const CLAIMED_MAX: usize = 2000;
/// The maximum number of current and former hosts that the ledger remembers.
const MACHINES_MAX: usize = 256;
/// The maximum total size of a ledger's *inventories*, the lists of snapshots that each repository should
/// contain. This is enough for about 900 backups.
const INVENTORIES_BYTES_MAX: usize = 32 << 10;
/// The inventories are thinned out to keep the whole ledger below this size. If the ledger became too large
/// for a note, every backup would fail.
const LEDGER_BYTES_MAX: usize = NOTE_BYTES_MAX / 4 * 3;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupLedger {
    /// The machine ids of all current and former hosts, so that the backups of a replaced host still belong
    /// to this cluster.
    machines: BTreeSet<String>,
    /// Keyed by the name under which the snapshots are stored in a repository.
    series: BTreeMap<String, BackupSeries>,
    /// The latest run of each job that moves between hosts with the workload, by job name.
    jobs: BTreeMap<String, JobRecord>,
    /// The newest restorable snapshots by repository location, which clients read as a [`BackupListing`].
    listed: BTreeMap<String, Vec<ListedBackup>>,
    scope: Option<BackupScope>,
    /// The error message if the note cannot be read because a later release has written it.
    #[serde(skip)]
    format_error: Option<String>,
}

/// The snapshots of one workload, or of one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupSeries {
    pub(super) sizes: SizeHistory,
    /// The uid of each user who owns a saved directory, by user name.
    #[serde(rename = "users")]
    pub(super) owner_uids: BTreeMap<String, u32>,
    /// Keyed by location. A repository gets an entry when it is first used.
    pub(super) repositories: BTreeMap<String, RepositoryState>,
}

/// What is known about the repository at one location. Snapshots are identified by their time, because restic
/// changes their id when their tags change.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RepositoryState {
    /// The ids of the repositories accepted at this location. There can be several if disks are rotated.
    #[serde(rename = "ids")]
    pub(super) repository_ids: BTreeSet<String>,
    /// For a repository in a directory, the mount point of its file system at the last backup.
    #[serde(rename = "mount")]
    pub(super) last_mount_point: Option<PathBuf>,
    #[serde(rename = "last_ms")]
    pub(super) last_backup: Option<LastBackup>,
    /// The snapshots that have passed a restore test.
    #[serde(rename = "proven_ms")]
    passed_test_ms: BTreeSet<u64>,
    /// The snapshot that most recently passed a restore test. Retention keeps it even if it fails a later
    /// test, because that failure may be caused by the administrator's `check` program.
    #[serde(rename = "last_passed_ms")]
    pub(super) last_restore_tested_ms: Option<u64>,
    incomplete_ms: BTreeSet<u64>,
    /// The time spans of failed runs after which the repository could not be listed. Any snapshot from such a
    /// span counts as incomplete.
    pub(super) failed_runs_ms: Vec<RangeInclusive<u64>>,
    /// When the save began that is still running, or that ended before its snapshot was checked.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) unfinished_save_since_ms: Option<u64>,
    pub(super) holds: RetentionHolds,
    /// The snapshots that failed their latest restore test.
    #[serde(rename = "unproven_ms")]
    failed_test_ms: BTreeSet<u64>,
    /// When damage was last found. For snapshots up to this time, a "restore tested" mark (a tag stored with
    /// the snapshot in the repository) is ignored.
    #[serde(rename = "doubted_until_ms")]
    tests_void_until_ms: u64,
    /// Keyed by repository id, or by an empty string if the id could not be read. An entry stays until the
    /// whole repository has been read without an error.
    pub(super) damage: BTreeMap<String, RepositoryDamage>,
    /// Whether the ledger may have changes to snapshot marks that are not yet written to the repository.
    #[serde(rename = "has_new_marks")]
    pub(super) has_unstored_marks: bool,
    /// A disk image in the newest snapshot that was copied while its guest was writing to it.
    pub(super) live_image: Option<PathBuf>,
    /// The [`fingerprint`] of each snapshot that belongs to this cluster, but does not record that itself.
    claimed: BTreeSet<String>,
    /// Keyed by repository id, or by an empty string for a repository without one.
    pub(super) inventories: BTreeMap<String, BackupInventory>,
}

/// The snapshot that was most recently saved to a repository.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub(super) struct LastBackup {
    pub(super) time_ms: u64,
    /// When the job run began. One run saves a snapshot to each repository.
    pub(super) run_started_ms: u64,
}

impl From<(u64, u64)> for LastBackup {
    fn from((time_ms, run_started_ms): (u64, u64)) -> Self {
        Self { time_ms, run_started_ms }
    }
}

impl From<LastBackup> for (u64, u64) {
    fn from(last: LastBackup) -> Self {
        (last.time_ms, last.run_started_ms)
    }
}

impl RepositoryState {
    pub(super) fn record_failed_run(&mut self, run_ms: RangeInclusive<u64>) {
        self.failed_runs_ms.push(run_ms);
        self.failed_runs_ms.drain(..self.failed_runs_ms.len().saturating_sub(TIMES_MAX));
    }

    /// Updates the recorded damage according to `verdict`. Snapshots share data, and the tools do not report
    /// which of them are affected by damage. Any damage therefore voids the restore tests of all snapshots.
    fn apply_verdict(&mut self, repository_id: &str, verdict: RepositoryVerdict<'_>, now_ms: u64) {
        match verdict {
            RepositoryVerdict::Sound => {
                self.damage.retain(|id, _| id != repository_id && !id.is_empty());
                return;
            }
            RepositoryVerdict::MaybeDamaged => {}
            RepositoryVerdict::Damaged(description) => {
                // Known damage keeps its original time, unless a restore test has passed since.
                let found_ms = match self.damage.get(repository_id) {
                    Some(known) if known.description == description && self.passed_test_ms.is_empty() => {
                        known.found_ms
                    }
                    Some(_) | None => now_ms,
                };
                let damage = RepositoryDamage { found_ms, description: description.to_owned() };
                self.damage.insert(repository_id.to_owned(), damage);
            }
        }

        self.last_restore_tested_ms = self.last_restore_tested_ms.or(self.passed_test_ms.last().copied());
        self.tests_void_until_ms =
            std::mem::take(&mut self.passed_test_ms).into_iter().fold(now_ms, u64::max);
        self.has_unstored_marks = true;
    }

    /// Combines the marks that the repository stores for `snapshot` with what the ledger knows. The caller
    /// must already have determined `snapshot.owner`.
    fn annotate(&self, snapshot: &mut BackupSnapshot, sizes: &SizeHistory) {
        let time_ms = snapshot.time_ms();
        let marks = snapshot.stored_marks.unwrap_or_default();
        self.holds.apply_to_snapshot(snapshot);

        let may_be_ours = matches!(snapshot.owner, SnapshotOwner::Own | SnapshotOwner::Unclaimed);
        let is_from_failed_run = may_be_ours && self.failed_runs_ms.iter().any(|run| run.contains(&time_ms));
        if marks.incomplete || self.incomplete_ms.contains(&time_ms) || is_from_failed_run {
            snapshot.complete = false;
        }

        let is_mark_valid = time_ms > self.tests_void_until_ms && !self.failed_test_ms.contains(&time_ms);
        let is_tested_by_mark = (snapshot.restore_tested || marks.restore_tested) && is_mark_valid;
        let is_tested_by_ledger =
            snapshot.owner != SnapshotOwner::OtherCluster && self.passed_test_ms.contains(&time_ms);
        snapshot.restore_tested = snapshot.complete && (is_tested_by_mark || is_tested_by_ledger);

        let is_shrunk_by_mark = marks.shrunk && !sizes.is_accepted(time_ms);
        let is_shrunk_by_ledger = snapshot.owner == SnapshotOwner::Own && sizes.is_shrunk(time_ms);
        snapshot.shrunk = is_shrunk_by_mark || is_shrunk_by_ledger;
    }
}

/// The condition of a repository, as found by reading from it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepositoryVerdict<'a> {
    /// The whole repository was read without an error.
    Sound,
    /// Data is missing, but another program may just have repacked it.
    MaybeDamaged,
    Damaged(&'a str),
}

/// Damage that was found while reading from a repository.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct RepositoryDamage {
    /// When the damage was first found.
    pub(super) found_ms: u64,
    /// The error message, including advice for the operator.
    #[serde(rename = "text")]
    pub(super) description: String,
}

impl NoteContent for BackupLedger {
    fn head(&self) -> NoteHead {
        let hold = self.series.values().find_map(|series| series.sizes.deletion_hold_reason());
        let state = if hold.is_some() { NoteState::Held } else { NoteState::Normal };
        NoteHead { state, summary: hold.unwrap_or_default().to_owned(), ..NoteHead::default() }
    }
}

impl BackupLedger {
    /// Returns the newest version that any member has. If the agent is unreachable, this reads the copy on
    /// this host's disk, because a restore has to work without an agent.
    pub(super) fn read(backup: &LocalBackup) -> Self {
        let name = note_name(&backup.settings);
        let result = match notes::read_newest(&name) {
            Ok(ledger) => Ok(ledger),
            Err(NoteError::Refused(error)) => Err(error),
            Err(NoteError::Unreachable(_)) => format_versions::NOTE
                .read_if_intact::<Note<Self>>(&Path::new(NOTES_DIR).join(format!("{name}.json")))
                .map(|note| note.map(|note| note.content))
                .map_err(|error| error.to_string()),
        };
        match result {
            Ok(ledger) => ledger.unwrap_or_default(),
            Err(error) => Self { format_error: Some(error), ..Self::default() },
        }
    }

    /// Fails if a later release has written the ledger. This release cannot read such a ledger, and must then
    /// not make, select or delete any backup.
    pub(super) fn check_format(&self) -> Result<(), String> {
        self.format_error.clone().map_or(Ok(()), Err)
    }

    /// Applies `change` to the newest version, sends the result to all members, and returns it. Each member
    /// writes `audit_message` to its audit log.
    pub(super) fn update(
        backup: &LocalBackup,
        audit_message: Option<&str>,
        mut change: impl FnMut(&mut Self),
    ) -> Result<Self, String> {
        let result = notes::update(
            &note_name(&backup.settings),
            RequiredHosts::LocalOnly,
            |ledger: Option<Self>, _| {
                let mut ledger = ledger.unwrap_or_default();
                let free_slots = MACHINES_MAX.saturating_sub(ledger.machines.len());
                ledger.machines.extend(backup.machine_ids.iter().take(free_slots).cloned());
                change(&mut ledger);
                Ok(match audit_message {
                    Some(text) => NoteChange::journaled(ledger, text.to_owned()),
                    None => NoteChange::unjournaled(ledger),
                })
            },
        );
        result.map_err(|error| {
            format!(
                "the agent did not accept the record of backup {}: {}",
                backup.settings.name,
                String::from(error)
            )
        })
    }

    pub(super) fn series(&self, backup: &LocalBackup) -> BackupSeries {
        self.series.get(&backup.name_in_repository).cloned().unwrap_or_default()
    }

    pub(super) fn series_mut(&mut self, backup: &LocalBackup) -> &mut BackupSeries {
        self.series.entry(backup.name_in_repository.clone()).or_default()
    }

    /// Returns the state of the repository at `location`, creating it if necessary. This also drops the state
    /// of repositories that are no longer configured.
    pub(super) fn repository_entry_mut(
        &mut self,
        backup: &LocalBackup,
        location: &str,
    ) -> &mut RepositoryState {
        let repositories = &mut self.series_mut(backup).repositories;
        repositories.retain(|known, _| is_configured(backup, known));
        repositories.entry(location.to_owned()).or_default()
    }

    /// Returns the machine ids of all current and former hosts.
    pub(super) fn machines(&self, backup: &LocalBackup) -> BTreeSet<String> {
        self.machines.union(&backup.machine_ids).cloned().collect()
    }

    /// Fills in the owner and the other known properties of each snapshot, and sorts them oldest first.
    pub(super) fn annotate_snapshots(
        &self,
        backup: &LocalBackup,
        mut snapshots: Vec<BackupSnapshot>,
    ) -> Vec<BackupSnapshot> {
        let series = self.series(backup);
        let machines = self.machines(backup);
        let empty_state = RepositoryState::default();
        for snapshot in &mut snapshots {
            let state = series.repositories.get(&snapshot.repository).unwrap_or(&empty_state);
            if let Some(origin) = &snapshot.origin {
                snapshot.owner = origin.owner(&backup.origin.cluster, &machines);
            }
            if !state.claimed.is_empty() && state.claimed.contains(&fingerprint(snapshot)) {
                snapshot.owner = SnapshotOwner::Own;
            }
            state.annotate(snapshot, &series.sizes);
        }
        let state = snapshots.first().and_then(|first| series.repositories.get(&first.repository));
        let unchecked = state.and_then(|state| state.find_unchecked(&snapshots));
        if let Some(snapshot) = unchecked.and_then(|index| snapshots.get_mut(index)) {
            snapshot.complete = false;
            snapshot.restore_tested = false;
        }
        snapshots.sort_by_key(|snapshot| snapshot.time);
        snapshots
    }

    /// Updates the listing that clients show for the repository at `location`. `snapshots` must be sorted
    /// oldest first.
    pub(super) fn record_listing(
        &mut self,
        backup: &LocalBackup,
        location: &str,
        snapshots: &[BackupSnapshot],
    ) {
        let restorable = snapshots.iter().rev().filter(|snapshot| {
            snapshot.complete && is_default_candidate(snapshot, backup.settings.tool.paths())
        });
        let to_listed = |snapshot: &BackupSnapshot| ListedBackup {
            id: snapshot.short_id().to_owned(),
            time_ms: snapshot.time_ms(),
            is_restore_tested: snapshot.restore_tested,
            has_shrunk: snapshot.shrunk,
        };
        self.scope = Some(BackupScope {
            repositories: backup
                .settings
                .repositories
                .iter()
                .map(|repository| repository.location.clone())
                .collect(),
            paths: restorable.clone().next().map(|newest| newest.paths.clone()).unwrap_or_default(),
            has_wal_archive: backup.settings.archives_wal(),
        });
        self.listed.retain(|known, _| is_configured(backup, known));
        self.listed.insert(
            location.to_owned(),
            restorable.take(BackupListing::MAX_BACKUPS).map(to_listed).collect(),
        );
    }

    pub(super) fn inventory(
        &self,
        backup: &LocalBackup,
        location: &str,
        identity: &RepositoryIdentity,
    ) -> BackupInventory {
        let state =
            self.series.get(&backup.name_in_repository).and_then(|series| series.repositories.get(location));
        state.and_then(|state| state.inventories.get(inventory_key(identity))).cloned().unwrap_or_default()
    }

    pub(super) fn inventory_mut(
        &mut self,
        backup: &LocalBackup,
        location: &str,
        identity: &RepositoryIdentity,
    ) -> &mut BackupInventory {
        self.repository_entry_mut(backup, location)
            .inventories
            .entry(inventory_key(identity).to_owned())
            .or_default()
    }

    /// Records the snapshots that a repository is expected to contain from now on. The available space is
    /// divided equally among all inventories.
    pub(super) fn record_inventory(
        &mut self,
        backup: &LocalBackup,
        location: &str,
        identity: &RepositoryIdentity,
        listed: &[BackupSnapshot],
    ) {
        self.inventory_mut(backup, location, identity).record(listed);
        let total_bytes = serde_json::to_vec(self).map_or(0, |bytes| bytes.len());
        let states = self.series.values_mut().flat_map(|series| series.repositories.values_mut());
        let inventories: Vec<&mut BackupInventory> =
            states.flat_map(|state| state.inventories.values_mut()).collect();
        let other_bytes =
            total_bytes.saturating_sub(inventories.iter().map(|inventory| inventory.stored_bytes()).sum());
        let available_bytes = LEDGER_BYTES_MAX.saturating_sub(other_bytes).min(INVENTORIES_BYTES_MAX);
        let bytes_each = available_bytes / inventories.len().max(1);
        for inventory in inventories {
            inventory.thin_out(bytes_each);
        }
    }

    /// Records the result of a restore test, which replaces any earlier result for that snapshot.
    pub(super) fn record_restore_test(
        &mut self,
        backup: &LocalBackup,
        snapshot: &BackupSnapshot,
        has_passed: bool,
    ) {
        let time_ms = snapshot.time_ms();
        let state = self.repository_entry_mut(backup, &snapshot.repository);
        if has_passed || snapshot.restore_tested {
            state.last_restore_tested_ms = Some(time_ms);
        }
        if has_passed {
            state.failed_test_ms.remove(&time_ms);
            add_time(&mut state.passed_test_ms, snapshot);
        } else {
            state.passed_test_ms.remove(&time_ms);
            add_time(&mut state.failed_test_ms, snapshot);
        }
        state.has_unstored_marks |=
            snapshot.stored_marks.is_some_and(|marks| marks.restore_tested != has_passed);

        for listed in self.listed.get_mut(&snapshot.repository).into_iter().flatten() {
            if listed.time_ms == time_ms {
                listed.is_restore_tested = has_passed;
            }
        }
    }

    /// Records a verdict in the ledger of every backup that uses the repository.
    pub(super) fn record_verdict(
        backup: &LocalBackup,
        tool: &dyn RepositoryTool,
        verdict: RepositoryVerdict<'_>,
    ) -> Result<(), String> {
        let location = &tool.repository().location;
        let repository_id = read_repository_id(tool);
        let known_ids = Self::read(backup).repository_entry_mut(backup, location).repository_ids.clone();
        // With a local path, each host may have a different repository at the same location.
        let is_same_repository = |state: &RepositoryState| {
            state.repository_ids == known_ids || !state.repository_ids.is_disjoint(&known_ids)
        };

        for settings in [&backup.settings].into_iter().chain(&backup.backups_sharing_repository) {
            Self::update(&LocalBackup { settings: settings.clone(), ..backup.clone() }, None, |ledger| {
                if settings.name == backup.settings.name {
                    // Create the entry if it does not exist yet.
                    ledger.repository_entry_mut(backup, location);
                }
                for series in ledger.series.values_mut() {
                    if let Some(state) = series.repositories.get_mut(location)
                        && is_same_repository(state)
                    {
                        state.apply_verdict(&repository_id, verdict, crate::time::now_ms());
                    }
                }
                if verdict != RepositoryVerdict::Sound {
                    for listed in ledger.listed.get_mut(location).into_iter().flatten() {
                        listed.is_restore_tested = false;
                    }
                }
            })?;
        }
        Ok(())
    }

    /// Returns the known damage of the repository that is currently at the tool's location.
    pub(super) fn damage(&self, backup: &LocalBackup, tool: &dyn RepositoryTool) -> Option<RepositoryDamage> {
        let damage_by_id = self.series(backup).repositories.remove(&tool.repository().location)?.damage;
        if damage_by_id.is_empty() {
            return None;
        }
        // An empty id means that the id could not be read, either now or when the damage was recorded. It
        // matches any repository.
        let current_id = read_repository_id(tool);
        let may_be_current = |id: &str| id == current_id || id.is_empty() || current_id.is_empty();
        damage_by_id.into_iter().find(|(id, _)| may_be_current(id)).map(|(_, damage)| damage)
    }

    pub(super) fn record_incomplete(&mut self, backup: &LocalBackup, snapshot: &BackupSnapshot) {
        let state = self.repository_entry_mut(backup, &snapshot.repository);
        add_time(&mut state.incomplete_ms, snapshot);
        state.has_unstored_marks |= snapshot.stored_marks.is_some();
    }

    /// Records that the `new` snapshots belong to this cluster. If there are too many claims, those for
    /// snapshots that are no longer `listed` are dropped first.
    pub(super) fn claim_snapshots(
        &mut self,
        backup: &LocalBackup,
        location: &str,
        new: &[BackupSnapshot],
        listed: &[BackupSnapshot],
    ) {
        let state = self.repository_entry_mut(backup, location);
        if state.claimed.len() + new.len() > CLAIMED_MAX {
            let existing: BTreeSet<String> = listed.iter().map(fingerprint).collect();
            state.claimed.retain(|claim| existing.contains(claim));
        }
        let free_slots = CLAIMED_MAX.saturating_sub(state.claimed.len());
        state.claimed.extend(new.iter().take(free_slots).map(fingerprint));
    }

    /// Records a finished run, so that the workload's next host continues from it. Returns the number of runs
    /// on all hosts together.
    pub(super) fn record_job_run(&mut self, job: &str, record: &JobRecord) -> u64 {
        let run_count = self
            .jobs
            .get(job)
            .map_or(0, |known| known.finished_run_count)
            .max(record.finished_run_count)
            .saturating_add(1);
        self.jobs.insert(job.to_owned(), JobRecord { finished_run_count: run_count, ..record.clone() });
        run_count
    }

    /// Copies the job records to this host's disk, so that local programs see the runs on other hosts.
    pub(super) fn import_job_records(&self, backup: &LocalBackup) {
        let shared = backup.settings.tasks().filter(|task| backup.follows_workload(*task));
        for job in shared.map(|task| task.job_name(&backup.settings.name)) {
            if let Some(record) = self.jobs.get(&job)
                && let Err(error) = JobFiles(&job).write_shared_record(record)
            {
                eprintln!("warning: the last run of {job} on another host is not shown: {error}");
            }
        }
    }
}

/// Returns the name of the note that holds the ledger.
pub(super) fn note_name(backup: &Backup) -> String {
    format!("{LEDGER_NOTE_PREFIX}{}", backup.name)
}

fn is_configured(backup: &LocalBackup, location: &str) -> bool {
    backup.settings.repositories.iter().any(|repository| repository.location == location)
}

fn inventory_key(identity: &RepositoryIdentity) -> &str {
    match identity {
        RepositoryIdentity::Id(id) => id,
        RepositoryIdentity::WithoutId | RepositoryIdentity::Missing => "",
    }
}

/// Returns the repository's id, or an empty string if the repository has none or does not answer.
fn read_repository_id(tool: &dyn RepositoryTool) -> String {
    if let Ok(RepositoryIdentity::Id(id)) = tool.identity(&JobRun::for_quick_queries()) {
        id
    } else {
        String::new()
    }
}

fn add_time(times: &mut BTreeSet<u64>, snapshot: &BackupSnapshot) {
    times.insert(snapshot.time_ms());
    if times.len() > TIMES_MAX {
        times.pop_first();
    }
}

/// Identifies a snapshot by the FNV-1a hash of its id and time. The id alone may be long, or may be reused.
fn fingerprint(snapshot: &BackupSnapshot) -> String {
    let bytes = snapshot.id.bytes().chain(snapshot.time_ms().to_le_bytes());
    let hash = bytes
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    format!("{hash:016x}")
}
