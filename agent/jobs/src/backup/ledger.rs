//! What the cluster knows of a backup beyond its repositories: their ids, the sizes, which backups are
//! proven, and how each job ended. It is a note, so every member has it, and it goes on with the workload on
//! the next host.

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

/// Where the agent keeps the notes.
const NOTES_DIR: &str = "/var/lib/palisade/notes";
/// The most times of proven backups, and of incomplete ones, for each repository (SAFE-12): a note must stay
/// small.
const TIMES_MAX: usize = 53;
/// The most noted backups of a tool that cannot name the cluster. Further ones are kept.
const CLAIMED_MAX: usize = 2000;
/// The most machines that the cluster remembers having had.
const MACHINES_MAX: usize = 256;
/// The most bytes of all inventories in a ledger, which is enough for about 900 backups.
const INVENTORIES_BYTES_MAX: usize = 32 << 10;
/// The inventories never fill a ledger beyond this size. A ledger that is too large for a note would fail
/// every backup.
const FILLED_BYTES_MAX: usize = NOTE_BYTES_MAX / 4 * 3;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupLedger {
    /// The machines that have been hosts, so that the backups of a replaced host stay this cluster's.
    machines: BTreeSet<String>,
    /// By the name under which the backups stand in a repository.
    series: BTreeMap<String, BackupSeries>,
    /// The last runs of the jobs that follow the workload, by their names.
    jobs: BTreeMap<String, JobRecord>,
    /// See [`BackupListing`].
    listed: BTreeMap<String, Vec<ListedBackup>>,
    scope: Option<BackupScope>,
    /// Why the note cannot be read, if a later release has written it.
    #[serde(skip)]
    newer: Option<String>,
}

/// The backups of a workload, or of one host.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct BackupSeries {
    pub(super) sizes: SizeHistory,
    /// The users that own the saved directories, with their numbers.
    #[serde(rename = "users")]
    pub(super) owner_uids: BTreeMap<String, u32>,
    /// By the place, once a backup was stored there.
    pub(super) repositories: BTreeMap<String, Stored>,
}

/// The backups in one place. They are named by their times, which stay the same when a tool gives an adopted
/// backup a new id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    /// The repositories that may be there: disks can take turns.
    #[serde(rename = "ids")]
    pub(super) repository_ids: BTreeSet<String>,
    /// The mount point on which a directory was last.
    #[serde(rename = "mount")]
    pub(super) last_mount_point: Option<PathBuf>,
    /// The newest backup, and the begin of the run that has made it.
    #[serde(rename = "last_ms")]
    pub(super) last_backup_and_run_ms: Option<(u64, u64)>,
    proven_ms: BTreeSet<u64>,
    /// The backup that has last passed a proof. It is kept even if a later proof fails, because that may be
    /// the fault of the `check`.
    #[serde(rename = "last_passed_ms")]
    pub(super) last_restore_tested_ms: Option<u64>,
    incomplete_ms: BTreeSet<u64>,
    /// The failed runs whose backups could not be looked up. A backup with such a time is incomplete.
    pub(super) failed_runs_ms: Vec<RangeInclusive<u64>>,
    pub(super) holds: RetentionHolds,
    /// The backups whose last proof has failed.
    unproven_ms: BTreeSet<u64>,
    /// Damage was last found at this time, so no proof counts that the repository has of an earlier backup.
    doubted_until_ms: u64,
    /// By the repository's id, which is empty if it could not be read. It lasts until all of the repository
    /// has been read without an error.
    pub(super) damage: BTreeMap<String, Damage>,
    /// Whether the repository may lack a change of the marks.
    #[serde(rename = "has_new_marks")]
    pub(super) has_unstored_marks: bool,
    /// The newest backup has this image of a guest, which was copied while the guest wrote to it.
    pub(super) live_image: Option<PathBuf>,
    /// The backups that are this cluster's although they cannot say so, by [`fingerprint`].
    claimed: BTreeSet<String>,
    /// By the repository's id, which is empty for a tool that has none.
    pub(super) inventories: BTreeMap<String, BackupInventory>,
}

impl Stored {
    pub(super) fn record_failed_run(&mut self, run_ms: RangeInclusive<u64>) {
        self.failed_runs_ms.push(run_ms);
        self.failed_runs_ms.drain(..self.failed_runs_ms.len().saturating_sub(TIMES_MAX));
    }

    /// Backups share their data, and the tools do not say which of them the damage concerns. So none stays
    /// proven.
    fn note_verdict(&mut self, id: &str, verdict: RepositoryVerdict<'_>, now_ms: u64) {
        match verdict {
            RepositoryVerdict::Sound => return self.damage.retain(|of, _| of != id && !of.is_empty()),
            RepositoryVerdict::MaybeDamaged => {}
            RepositoryVerdict::Damaged(text) => {
                // A fault keeps the time at which it was first found, unless a backup was proven in between.
                let earlier = self
                    .damage
                    .get(id)
                    .filter(|earlier| earlier.description == text && self.proven_ms.is_empty());
                let found_ms = earlier.map_or(now_ms, |earlier| earlier.found_ms);
                self.damage.insert(id.to_owned(), Damage { found_ms, description: text.to_owned() });
            }
        }
        self.last_restore_tested_ms = self.last_restore_tested_ms.or(self.proven_ms.last().copied());
        self.doubted_until_ms = std::mem::take(&mut self.proven_ms).into_iter().fold(now_ms, u64::max);
        self.has_unstored_marks = true;
    }
}

/// What a reading of a repository has shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RepositoryVerdict<'a> {
    /// All of it was read without an error.
    Sound,
    /// Data is missing, which another program may have just replaced.
    MaybeDamaged,
    Damaged(&'a str),
}

/// What a proof or a check has found.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Damage {
    /// When it was first found.
    pub(super) found_ms: u64,
    /// With the way out.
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
    /// The newest version that a member has. Without an agent, that on this host's disk: a restore must work
    /// then, too.
    pub(super) fn read(backup: &LocalBackup) -> Self {
        let name = note_name(&backup.settings);
        let on_disk = || {
            format_versions::NOTE
                .read_if_intact::<Note<Self>>(&Path::new(NOTES_DIR).join(format!("{name}.json")))
        };
        let read = match notes::read_newest(&name) {
            Ok(ledger) => Ok(ledger),
            Err(NoteError::Refused(newer)) => Err(newer),
            Err(NoteError::Unreachable(_)) => {
                on_disk().map(|note| note.map(|note| note.content)).map_err(|newer| newer.to_string())
            }
        };
        read.map_or_else(|newer| Self { newer: Some(newer), ..Self::default() }, Option::unwrap_or_default)
    }

    /// Fails if a later release has written the ledger. Without its content, no backup may be made, chosen or
    /// deleted.
    pub(super) fn check_format(&self) -> Result<(), String> {
        self.newer.clone().map_or(Ok(()), Err)
    }

    /// Changes the newest version on all members, and returns it. Their journals get the `record`.
    pub(super) fn update(
        backup: &LocalBackup,
        record: Option<&str>,
        mut change: impl FnMut(&mut Self),
    ) -> Result<Self, String> {
        let changed = notes::update(
            &note_name(&backup.settings),
            RequiredHosts::LocalOnly,
            |ledger: Option<Self>, _| {
                let mut ledger = ledger.unwrap_or_default();
                let room = MACHINES_MAX.saturating_sub(ledger.machines.len());
                ledger.machines.extend(backup.machine_ids.iter().take(room).cloned());
                change(&mut ledger);
                Ok(match record {
                    Some(text) => NoteChange::journaled(ledger, text.to_owned()),
                    None => NoteChange::unjournaled(ledger),
                })
            },
        );
        changed.map_err(|why| {
            format!(
                "the agent has not taken the record of backup {}: {}",
                backup.settings.name,
                String::from(why)
            )
        })
    }

    pub(super) fn series(&self, backup: &LocalBackup) -> BackupSeries {
        self.series.get(&backup.name_in_repository).cloned().unwrap_or_default()
    }

    pub(super) fn series_mut(&mut self, backup: &LocalBackup) -> &mut BackupSeries {
        self.series.entry(backup.name_in_repository.clone()).or_default()
    }

    pub(super) fn repository_entry_mut(&mut self, backup: &LocalBackup, place: &str) -> &mut Stored {
        let repositories = &mut self.series_mut(backup).repositories;
        repositories.retain(|known, _| backup.settings.repositories.iter().any(|one| one.location == *known));
        repositories.entry(place.to_owned()).or_default()
    }

    /// The machines that this cluster has or had.
    pub(super) fn machines(&self, backup: &LocalBackup) -> BTreeSet<String> {
        self.machines.union(&backup.machine_ids).cloned().collect()
    }

    /// Adds to the backups of a repository whose they are, and what is known of them. The oldest one comes
    /// first.
    pub(super) fn annotate_snapshots(
        &self,
        backup: &LocalBackup,
        mut snapshots: Vec<BackupSnapshot>,
    ) -> Vec<BackupSnapshot> {
        let (series, machines, unknown) = (self.series(backup), self.machines(backup), Stored::default());
        for one in &mut snapshots {
            let (stored, time_ms) =
                (series.repositories.get(&one.repository).unwrap_or(&unknown), one.time_ms());
            one.owner =
                one.origin.as_ref().map_or(one.owner, |maker| maker.owner(&backup.origin.cluster, &machines));
            if !stored.claimed.is_empty() && stored.claimed.contains(&fingerprint(one)) {
                one.owner = SnapshotOwner::Own;
            }
            stored.holds.apply_to_snapshot(one);
            let marks = one.stored_marks.unwrap_or_default();
            let still_holds = time_ms > stored.doubted_until_ms && !stored.unproven_ms.contains(&time_ms);
            one.restore_tested = ((one.restore_tested || marks.restore_tested) && still_holds)
                || (one.owner != SnapshotOwner::OtherCluster && stored.proven_ms.contains(&time_ms));
            one.complete &= !marks.incomplete && !stored.incomplete_ms.contains(&time_ms);
            one.complete &= matches!(one.owner, SnapshotOwner::Manual | SnapshotOwner::OtherCluster)
                || !stored.failed_runs_ms.iter().any(|run| run.contains(&time_ms));
            one.restore_tested &= one.complete;
            one.shrunk = (marks.shrunk && !series.sizes.is_accepted(time_ms))
                || (one.owner == SnapshotOwner::Own && series.sizes.is_shrunk(time_ms));
        }
        snapshots.sort_by_key(|one| one.time);
        snapshots
    }

    /// `all` are the backups in the repository at `place`, the oldest first.
    pub(super) fn record_listing(&mut self, backup: &LocalBackup, place: &str, all: &[BackupSnapshot]) {
        let usable = all
            .iter()
            .rev()
            .filter(|one| one.complete && is_default_candidate(one, backup.settings.tool.paths()));
        let listed = |one: &BackupSnapshot| ListedBackup {
            id: one.short_id().to_owned(),
            time_ms: one.time_ms(),
            is_restore_tested: one.restore_tested,
            has_shrunk: one.shrunk,
        };
        self.scope = Some(BackupScope {
            repositories: backup.settings.repositories.iter().map(|one| one.location.clone()).collect(),
            paths: usable.clone().next().map(|newest| newest.paths.clone()).unwrap_or_default(),
            has_wal_archive: backup.settings.archives_wal(),
        });
        self.listed.retain(|known, _| backup.settings.repositories.iter().any(|one| one.location == *known));
        self.listed.insert(place.to_owned(), usable.take(BackupListing::MAX_BACKUPS).map(listed).collect());
    }

    pub(super) fn inventory(
        &self,
        backup: &LocalBackup,
        place: &str,
        identity: &RepositoryIdentity,
    ) -> BackupInventory {
        let stored =
            self.series.get(&backup.name_in_repository).and_then(|series| series.repositories.get(place));
        stored.and_then(|stored| stored.inventories.get(inventory_key(identity))).cloned().unwrap_or_default()
    }

    pub(super) fn inventory_mut(
        &mut self,
        backup: &LocalBackup,
        place: &str,
        identity: &RepositoryIdentity,
    ) -> &mut BackupInventory {
        self.repository_entry_mut(backup, place)
            .inventories
            .entry(inventory_key(identity).to_owned())
            .or_default()
    }

    /// Notes the backups that a repository is expected to have from now on. All inventories get the same
    /// share of the room.
    pub(super) fn record_inventory(
        &mut self,
        backup: &LocalBackup,
        place: &str,
        identity: &RepositoryIdentity,
        listed: &[BackupSnapshot],
    ) {
        self.inventory_mut(backup, place, identity).record(listed);
        let total_bytes = serde_json::to_vec(self).map_or(0, |bytes| bytes.len());
        let places = self.series.values_mut().flat_map(|series| series.repositories.values_mut());
        let inventories: Vec<&mut BackupInventory> =
            places.flat_map(|stored| stored.inventories.values_mut()).collect();
        let other_bytes = total_bytes.saturating_sub(inventories.iter().map(|one| one.stored_bytes()).sum());
        let room = FILLED_BYTES_MAX.saturating_sub(other_bytes).min(INVENTORIES_BYTES_MAX);
        let share = room / inventories.len().max(1);
        for inventory in inventories {
            inventory.thin_out(share);
        }
    }

    /// The newest proof of a backup counts.
    pub(super) fn record_restore_test(
        &mut self,
        backup: &LocalBackup,
        snapshot: &BackupSnapshot,
        has_passed: bool,
    ) {
        let Stored {
            proven_ms,
            unproven_ms,
            has_unstored_marks: has_new_marks,
            last_restore_tested_ms: last_passed_ms,
            ..
        } = self.repository_entry_mut(backup, &snapshot.repository);
        if has_passed || snapshot.restore_tested {
            *last_passed_ms = Some(snapshot.time_ms());
        }
        let (now, before) = if has_passed { (proven_ms, unproven_ms) } else { (unproven_ms, proven_ms) };
        before.remove(&snapshot.time_ms());
        add_time(now, snapshot);
        *has_new_marks |= snapshot.stored_marks.is_some_and(|stored| stored.restore_tested != has_passed);
        let listed = self.listed.get_mut(&snapshot.repository).into_iter().flatten();
        listed
            .filter(|one| one.time_ms == snapshot.time_ms())
            .for_each(|one| one.is_restore_tested = has_passed);
    }

    /// Notes a verdict for all backups in a repository.
    pub(super) fn record_verdict(
        backup: &LocalBackup,
        tool: &dyn RepositoryTool,
        verdict: RepositoryVerdict<'_>,
    ) -> Result<(), String> {
        let (place, id) = (&tool.repository().location, id_of(tool));
        let ids = Self::read(backup).repository_entry_mut(backup, place).repository_ids.clone();
        for settings in [&backup.settings].into_iter().chain(&backup.backups_sharing_repository) {
            Self::update(&LocalBackup { settings: settings.clone(), ..backup.clone() }, None, |ledger| {
                if settings.name == backup.settings.name {
                    ledger.repository_entry_mut(backup, place);
                }
                // Each host may have a repository of its own in that place.
                let there =
                    ledger.series.values_mut().filter_map(|series| series.repositories.get_mut(place));
                for stored in there
                    .filter(|stored| stored.repository_ids == ids || !stored.repository_ids.is_disjoint(&ids))
                {
                    stored.note_verdict(&id, verdict, crate::time::now_ms());
                }
                ledger
                    .listed
                    .get_mut(place)
                    .into_iter()
                    .flatten()
                    .for_each(|one| one.is_restore_tested &= verdict == RepositoryVerdict::Sound);
            })?;
        }
        Ok(())
    }

    /// The damage of the repository that is at its place now.
    pub(super) fn damage(&self, backup: &LocalBackup, tool: &dyn RepositoryTool) -> Option<Damage> {
        let all = self.series(backup).repositories.remove(&tool.repository().location)?.damage;
        let id = (!all.is_empty()).then(|| id_of(tool))?;
        all.into_iter().find(|(of, _)| *of == id || of.is_empty() || id.is_empty()).map(|(_, damage)| damage)
    }

    pub(super) fn record_incomplete(&mut self, backup: &LocalBackup, snapshot: &BackupSnapshot) {
        let stored = self.repository_entry_mut(backup, &snapshot.repository);
        add_time(&mut stored.incomplete_ms, snapshot);
        stored.has_unstored_marks |= snapshot.stored_marks.is_some();
    }

    /// Notes that the `new` backups are this cluster's, and forgets those that are no longer among `all`.
    pub(super) fn claim_snapshots(
        &mut self,
        backup: &LocalBackup,
        place: &str,
        new: &[BackupSnapshot],
        all: &[BackupSnapshot],
    ) {
        let stored = self.repository_entry_mut(backup, place);
        if stored.claimed.len() + new.len() > CLAIMED_MAX {
            let there: BTreeSet<String> = all.iter().map(fingerprint).collect();
            stored.claimed.retain(|one| there.contains(one));
        }
        let room = CLAIMED_MAX.saturating_sub(stored.claimed.len());
        stored.claimed.extend(new.iter().take(room).map(fingerprint));
    }

    /// Notes the end of a job's run, so that the next host of the workload goes on from there.
    pub(super) fn record_job_run(&mut self, job: &str, record: &JobRecord) -> u64 {
        let serial = self
            .jobs
            .get(job)
            .map_or(0, |known| known.finished_run_count)
            .max(record.finished_run_count)
            .saturating_add(1);
        self.jobs.insert(job.to_owned(), JobRecord { finished_run_count: serial, ..record.clone() });
        serial
    }

    /// Lets the programs of this host see the runs of the other hosts.
    pub(super) fn import_job_records(&self, backup: &LocalBackup) {
        let shared = backup.settings.tasks().filter(|task| backup.follows_workload(*task));
        for job in shared.map(|task| task.job_name(&backup.settings.name)) {
            if let Some(Err(error)) =
                self.jobs.get(&job).map(|record| JobFiles(&job).write_shared_record(record))
            {
                eprintln!("warning: the last run of {job} on another host is not shown: {error}");
            }
        }
    }
}

/// The name of the note.
pub(super) fn note_name(backup: &Backup) -> String {
    format!("{LEDGER_NOTE_PREFIX}{}", backup.name)
}

fn inventory_key(identity: &RepositoryIdentity) -> &str {
    match identity {
        RepositoryIdentity::Id(id) => id,
        RepositoryIdentity::WithoutId | RepositoryIdentity::Missing => "",
    }
}

fn id_of(tool: &dyn RepositoryTool) -> String {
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

/// A short name for a backup whose own name may be long, or be used again: the FNV-1a hash of its name and
/// its time.
fn fingerprint(snapshot: &BackupSnapshot) -> String {
    let bytes = snapshot.id.bytes().chain(snapshot.time_ms().to_le_bytes());
    let hash = bytes
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    format!("{hash:016x}")
}
