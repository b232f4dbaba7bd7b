//! What the cluster knows of a backup beyond its repositories: their ids, the sizes, which backups are proven, and how each job ended. It is
//! a note, so every member has it, and it goes on with the workload on the next host.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use palisade_client::backups::{BackupListing, BackupScope, LEDGER_NOTE_PREFIX, ListedBackup};
use palisade_client::format_versions;
use palisade_client::jobs::{JobFiles, JobRecord};
use palisade_client::notes::{Note, NoteHead};
use palisade_client::status::NoteState;
use palisade_core::config::Backup;
use serde::{Deserialize, Serialize};

use super::choice::is_offered;
use super::hold::Holds;
use super::shrink::Sizes;
use super::tool::{Identity, Tool};
use super::{BackupHere, Owner, Snapshot};
use crate::notes::{self, Change, Content, Needs, Unchanged};
use crate::run::Run;

/// Where the agent keeps the notes.
const NOTES_DIR: &str = "/var/lib/palisade/notes";
/// The most times of proven backups, and of incomplete ones, for each repository (SAFE-12): a note must stay small.
const TIMES_MAX: usize = 53;
/// The most noted backups of a tool that cannot name the cluster. Further ones are kept.
const CLAIMED_MAX: usize = 2000;
/// The most machines that the cluster remembers having had.
const MACHINES_MAX: usize = 256;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Ledger {
    /// The machines that have been hosts, so that the backups of a replaced host stay this cluster's.
    machines: BTreeSet<String>,
    /// By the name under which the backups stand in a repository.
    series: BTreeMap<String, Series>,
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
pub(super) struct Series {
    pub(super) sizes: Sizes,
    /// The users that own the saved directories, with their numbers.
    pub(super) users: BTreeMap<String, u32>,
    /// By the place, once a backup was stored there.
    pub(super) repositories: BTreeMap<String, Stored>,
}

/// The backups in one place. They are named by their times, which stay the same when a tool gives an adopted backup a new id.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stored {
    /// The repositories that may be there: disks can take turns.
    pub(super) ids: BTreeSet<String>,
    /// The mount point on which a directory was last.
    pub(super) mount: Option<PathBuf>,
    /// The newest backup, and the begin of the run that has made it.
    pub(super) last_ms: Option<(u64, u64)>,
    proven_ms: BTreeSet<u64>,
    /// The backup that has last passed a proof. It is kept even if a later proof fails, because that may be the fault of the `check`.
    pub(super) last_passed_ms: Option<u64>,
    incomplete_ms: BTreeSet<u64>,
    /// The failed runs whose backups could not be looked up. A backup with such a time is incomplete.
    pub(super) failed_runs_ms: Vec<RangeInclusive<u64>>,
    pub(super) holds: Holds,
    /// The backups whose last proof has failed.
    unproven_ms: BTreeSet<u64>,
    /// Damage was last found at this time, so no proof counts that the repository has of an earlier backup.
    doubted_until_ms: u64,
    /// By the repository's id, which is empty if it could not be read. It lasts until all of the repository has been read without an error.
    pub(super) damage: BTreeMap<String, Damage>,
    /// Whether the repository may lack a change of the marks.
    pub(super) has_new_marks: bool,
    /// The newest backup has this image of a guest, which was copied while the guest wrote to it.
    pub(super) live_image: Option<PathBuf>,
    /// The backups that are this cluster's although they cannot say so, by [`fingerprint`].
    claimed: BTreeSet<String>,
}

impl Stored {
    pub(super) fn note_failed_run(&mut self, run_ms: RangeInclusive<u64>) {
        self.failed_runs_ms.push(run_ms);
        self.failed_runs_ms.drain(..self.failed_runs_ms.len().saturating_sub(TIMES_MAX));
    }

    /// Backups share their data, and the tools do not say which of them the damage concerns. So none stays proven.
    fn note_verdict(&mut self, id: &str, verdict: Verdict<'_>, now_ms: u64) {
        match verdict {
            Verdict::Sound => return self.damage.retain(|of, _| of != id && !of.is_empty()),
            Verdict::Doubtful => {}
            Verdict::Damaged(text) => {
                // A fault keeps the time at which it was first found, unless a backup was proven in between.
                let earlier =
                    self.damage.get(id).filter(|earlier| earlier.text == text && self.proven_ms.is_empty());
                let found_ms = earlier.map_or(now_ms, |earlier| earlier.found_ms);
                self.damage.insert(id.to_owned(), Damage { found_ms, text: text.to_owned() });
            }
        }
        self.last_passed_ms = self.last_passed_ms.or(self.proven_ms.last().copied());
        self.doubted_until_ms = std::mem::take(&mut self.proven_ms).into_iter().fold(now_ms, u64::max);
        self.has_new_marks = true;
    }
}

/// What a reading of a repository has shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    /// All of it was read without an error.
    Sound,
    /// Data is missing, which another program may have just replaced.
    Doubtful,
    Damaged(&'a str),
}

/// What a proof or a check has found.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Damage {
    /// When it was first found.
    pub(super) found_ms: u64,
    /// With the way out.
    pub(super) text: String,
}

impl Content for Ledger {
    fn head(&self) -> NoteHead {
        let hold = self.series.values().find_map(|series| series.sizes.hold());
        let state = if hold.is_some() { NoteState::Held } else { NoteState::Normal };
        NoteHead { state, summary: hold.unwrap_or_default().to_owned(), ..NoteHead::default() }
    }
}

impl Ledger {
    /// The newest version that a member has. Without an agent, that on this host's disk: a restore must work then, too.
    pub(super) fn read(backup: &BackupHere) -> Self {
        let name = note(&backup.settings);
        let on_disk = || {
            format_versions::NOTE
                .read_if_intact::<Note<Self>>(&Path::new(NOTES_DIR).join(format!("{name}.json")))
        };
        let read = match notes::newest(&name) {
            Ok(ledger) => Ok(ledger),
            Err(Unchanged::Refused(newer)) => Err(newer),
            Err(Unchanged::Unreachable(_)) => {
                on_disk().map(|note| note.map(|note| note.content)).map_err(|newer| newer.to_string())
            }
        };
        read.map_or_else(|newer| Self { newer: Some(newer), ..Self::default() }, Option::unwrap_or_default)
    }

    /// Fails if a later release has written the ledger. Without its content, no backup may be made, chosen or deleted.
    pub(super) fn check_format(&self) -> Result<(), String> {
        self.newer.clone().map_or(Ok(()), Err)
    }

    /// Changes the newest version on all members, and returns it. Their journals get the `record`.
    pub(super) fn change(
        backup: &BackupHere,
        record: Option<&str>,
        mut change: impl FnMut(&mut Self),
    ) -> Result<Self, String> {
        let changed = notes::change(&note(&backup.settings), Needs::Nothing, |ledger: Option<Self>, _| {
            let mut ledger = ledger.unwrap_or_default();
            let room = MACHINES_MAX.saturating_sub(ledger.machines.len());
            ledger.machines.extend(backup.machines.iter().take(room).cloned());
            change(&mut ledger);
            Ok(match record {
                Some(text) => Change::told(ledger, text.to_owned()),
                None => Change::silent(ledger),
            })
        });
        changed.map_err(|why| {
            format!(
                "the agent has not taken the record of backup {}: {}",
                backup.settings.name,
                String::from(why)
            )
        })
    }

    pub(super) fn series(&self, backup: &BackupHere) -> Series {
        self.series.get(&backup.owner).cloned().unwrap_or_default()
    }

    pub(super) fn series_mut(&mut self, backup: &BackupHere) -> &mut Series {
        self.series.entry(backup.owner.clone()).or_default()
    }

    pub(super) fn stored_mut(&mut self, backup: &BackupHere, place: &str) -> &mut Stored {
        let repositories = &mut self.series_mut(backup).repositories;
        repositories.retain(|known, _| backup.settings.repositories.iter().any(|one| one.location == *known));
        repositories.entry(place.to_owned()).or_default()
    }

    /// The machines that this cluster has or had.
    pub(super) fn machines(&self, backup: &BackupHere) -> BTreeSet<String> {
        self.machines.union(&backup.machines).cloned().collect()
    }

    /// Adds to the backups of a repository whose they are, and what is known of them. The oldest one comes first.
    pub(super) fn marked(&self, backup: &BackupHere, mut snapshots: Vec<Snapshot>) -> Vec<Snapshot> {
        let (series, machines, unknown) = (self.series(backup), self.machines(backup), Stored::default());
        for one in &mut snapshots {
            let (stored, time_ms) =
                (series.repositories.get(&one.repository).unwrap_or(&unknown), one.time_ms());
            one.owner =
                one.maker.as_ref().map_or(one.owner, |maker| maker.owner(&backup.maker.cluster, &machines));
            if !stored.claimed.is_empty() && stored.claimed.contains(&fingerprint(one)) {
                one.owner = Owner::Own;
            }
            stored.holds.apply(one);
            let marks = one.stored_marks.unwrap_or_default();
            let still_holds = time_ms > stored.doubted_until_ms && !stored.unproven_ms.contains(&time_ms);
            one.proven = ((one.proven || marks.proven) && still_holds)
                || (one.owner != Owner::OtherCluster && stored.proven_ms.contains(&time_ms));
            one.complete &= !marks.incomplete && !stored.incomplete_ms.contains(&time_ms);
            one.complete &= matches!(one.owner, Owner::Manual | Owner::OtherCluster)
                || !stored.failed_runs_ms.iter().any(|run| run.contains(&time_ms));
            one.proven &= one.complete;
            one.shrunk = (marks.shrunk && !series.sizes.is_accepted(time_ms))
                || (one.owner == Owner::Own && series.sizes.is_shrunk(time_ms));
        }
        snapshots.sort_by_key(|one| one.time);
        snapshots
    }

    /// `all` are the backups in the repository at `place`, the oldest first.
    pub(super) fn note_listed(&mut self, backup: &BackupHere, place: &str, all: &[Snapshot]) {
        let usable =
            all.iter().rev().filter(|one| one.complete && is_offered(one, backup.settings.tool.paths()));
        let listed = |one: &Snapshot| ListedBackup {
            id: one.short_id().to_owned(),
            time_ms: one.time_ms(),
            is_restore_tested: one.proven,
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

    /// The newest proof of a backup counts.
    pub(super) fn note_proof(&mut self, backup: &BackupHere, snapshot: &Snapshot, has_passed: bool) {
        let Stored { proven_ms, unproven_ms, has_new_marks, last_passed_ms, .. } =
            self.stored_mut(backup, &snapshot.repository);
        if has_passed || snapshot.proven {
            *last_passed_ms = Some(snapshot.time_ms());
        }
        let (now, before) = if has_passed { (proven_ms, unproven_ms) } else { (unproven_ms, proven_ms) };
        before.remove(&snapshot.time_ms());
        add_time(now, snapshot);
        *has_new_marks |= snapshot.stored_marks.is_some_and(|stored| stored.proven != has_passed);
        let listed = self.listed.get_mut(&snapshot.repository).into_iter().flatten();
        listed
            .filter(|one| one.time_ms == snapshot.time_ms())
            .for_each(|one| one.is_restore_tested = has_passed);
    }

    /// Notes a verdict for all backups in a repository.
    pub(super) fn note_verdict(
        backup: &BackupHere,
        tool: &dyn Tool,
        verdict: Verdict<'_>,
    ) -> Result<(), String> {
        let (place, id) = (&tool.repository().location, id_of(tool));
        let ids = Self::read(backup).stored_mut(backup, place).ids.clone();
        for settings in [&backup.settings].into_iter().chain(&backup.neighbours) {
            Self::change(&BackupHere { settings: settings.clone(), ..backup.clone() }, None, |ledger| {
                if settings.name == backup.settings.name {
                    ledger.stored_mut(backup, place);
                }
                // Each host may have a repository of its own in that place.
                let there =
                    ledger.series.values_mut().filter_map(|series| series.repositories.get_mut(place));
                for stored in there.filter(|stored| stored.ids == ids || !stored.ids.is_disjoint(&ids)) {
                    stored.note_verdict(&id, verdict, crate::time::now_ms());
                }
                ledger
                    .listed
                    .get_mut(place)
                    .into_iter()
                    .flatten()
                    .for_each(|one| one.is_restore_tested &= verdict == Verdict::Sound);
            })?;
        }
        Ok(())
    }

    /// The damage of the repository that is at its place now.
    pub(super) fn damage(&self, backup: &BackupHere, tool: &dyn Tool) -> Option<Damage> {
        let all = self.series(backup).repositories.remove(&tool.repository().location)?.damage;
        let id = (!all.is_empty()).then(|| id_of(tool))?;
        all.into_iter().find(|(of, _)| *of == id || of.is_empty() || id.is_empty()).map(|(_, damage)| damage)
    }

    pub(super) fn note_incomplete(&mut self, backup: &BackupHere, snapshot: &Snapshot) {
        let stored = self.stored_mut(backup, &snapshot.repository);
        add_time(&mut stored.incomplete_ms, snapshot);
        stored.has_new_marks |= snapshot.stored_marks.is_some();
    }

    /// Notes that the `new` backups are this cluster's, and forgets those that are no longer among `all`.
    pub(super) fn claim(&mut self, backup: &BackupHere, place: &str, new: &[Snapshot], all: &[Snapshot]) {
        let stored = self.stored_mut(backup, place);
        if stored.claimed.len() + new.len() > CLAIMED_MAX {
            let there: BTreeSet<String> = all.iter().map(fingerprint).collect();
            stored.claimed.retain(|one| there.contains(one));
        }
        let room = CLAIMED_MAX.saturating_sub(stored.claimed.len());
        stored.claimed.extend(new.iter().take(room).map(fingerprint));
    }

    /// Notes the end of a job's run, so that the next host of the workload goes on from there.
    pub(super) fn share(&mut self, job: &str, record: &JobRecord) -> u64 {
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
    pub(super) fn show_runs(&self, backup: &BackupHere) {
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
pub(super) fn note(backup: &Backup) -> String {
    format!("{LEDGER_NOTE_PREFIX}{}", backup.name)
}

fn id_of(tool: &dyn Tool) -> String {
    if let Ok(Identity::Id(id)) = tool.identity(&Run::for_quick_questions()) { id } else { String::new() }
}

fn add_time(times: &mut BTreeSet<u64>, snapshot: &Snapshot) {
    times.insert(snapshot.time_ms());
    if times.len() > TIMES_MAX {
        times.pop_first();
    }
}

/// A short name for a backup whose own name may be long, or be used again: the FNV-1a hash of its name and its time.
fn fingerprint(snapshot: &Snapshot) -> String {
    let bytes = snapshot.id.bytes().chain(snapshot.time_ms().to_le_bytes());
    let hash = bytes
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    format!("{hash:016x}")
}
