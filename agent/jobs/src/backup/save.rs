//! The job `backup-NAME`: makes a backup in each repository, and then has the old ones deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use palisade_client::format_duration;
use palisade_client::jobs::JobFailureCause;
use palisade_config::Schedule;
use palisade_os::time::duration_ms;

use super::ledger::BackupLedger;
use super::retention_hold::{MANUAL_HOLD_DAYS, RetentionHold};
use super::shrink_detection::SizeSample;
use super::tool::{self, BackupSnapshot, RepositoryIdentity, RepositoryTool};
use super::{
    LocalBackup, SnapshotOwner, expire, format_size, guest, hooks, new_guest_repository, repository,
    snapshot_marks, sources, vanished,
};
use crate::failure::JobFailure;
use crate::job::{JobError, JobOutput};
use crate::run::JobRun;
use crate::{due, time};

/// The step in which the data is read.
pub(super) const SAVING_STEP: &str = "saving";
/// If no size is on record, so many earlier backups are measured.
const SAMPLES: usize = 4;

/// A repository in the course of a run.
enum Turn {
    /// It has these backups, and needs another one.
    Due(RepositoryIdentity, Vec<BackupSnapshot>),
    /// It has these backups, with the new one.
    Saved(Vec<BackupSnapshot>, String),
    Ended(Result<JobOutput, JobError>),
}

impl Turn {
    fn has_failed(&self) -> bool {
        matches!(self, Self::Ended(Err(_)))
    }
}

struct Saving<'a> {
    backup: &'a LocalBackup,
    run: &'a JobRun<'a>,
    ledger: BackupLedger,
    begun_ms: u64,
    /// Why a repository does not count, by its place. It gets its backup, which is better than none, but
    /// nothing is deleted there.
    unknown: BTreeMap<String, String>,
    warnings: Vec<JobFailure>,
}

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    run.report_step("asking the repository");
    let backup = &LocalBackup {
        is_manual: run.is_requested_by_operator && !backup.take_next_is_routine(),
        ..backup.clone()
    };
    let (tools, mut saving) = (
        tool::tools_for(backup),
        Saving {
            backup,
            run,
            ledger: BackupLedger::read(backup),
            begun_ms: time::now_ms(),
            unknown: BTreeMap::new(),
            warnings: Vec::new(),
        },
    );
    let mut turns =
        tools.iter().map(|tool| or_ended(saving.look(tool.as_ref()))).collect::<Result<Vec<_>, _>>()?;
    let mut warnings: Vec<JobFailure> = Vec::new();
    // `before` may mount a repository, or wake its server.
    let may_appear = |turn: &Turn| backup.settings.pre_command.is_some() && turn.has_failed();
    if turns.iter().any(|turn| matches!(turn, Turn::Due(..)) || may_appear(turn)) {
        warnings.extend(
            hooks::run_with_hooks(backup, run, || {
                let mut has_appeared = false;
                for (tool, turn) in tools.iter().zip(&mut turns) {
                    if may_appear(turn) {
                        *turn = or_ended(saving.look(tool.as_ref()))?;
                        has_appeared |= !turn.has_failed();
                    }
                    if let Turn::Due(identity, earlier) = turn {
                        *turn = or_ended(saving.save(tool.as_ref(), identity, earlier))?;
                    }
                }
                // Otherwise `after` comes first: it may end a pause of the service, and deleting can take
                // long.
                if has_appeared {
                    saving.expire(&tools, &mut turns);
                }
                Ok(!turns.iter().any(Turn::has_failed))
            })?
            .map(JobFailure::from),
        );
    }
    saving.expire(&tools, &mut turns);
    let mut turns = turns.into_iter();
    let ended = backup.for_each_repository(|tool| match turns.next() {
        Some(Turn::Ended(Ok(JobOutput { summary: result, warning, .. })))
            if let Some(why) = saving.unknown.get(&tool.repository().location) =>
        {
            Err(warning
                .into_iter()
                .fold(JobFailure::from(format!("{why}. {result}")), JobFailure::combine)
                .into())
        }
        Some(Turn::Ended(ended)) => ended,
        Some(Turn::Due(..) | Turn::Saved(..)) | None => Err("nothing was saved".to_owned().into()),
    });
    warnings.append(&mut saving.warnings);
    warnings.splice(..0, expire::shrink_warning(backup, &saving.ledger));
    match ended {
        Ok(succeeded) => {
            warnings.extend(succeeded.warning);
            Ok(JobOutput { warning: JobFailure::combine_all(warnings), ..succeeded })
        }
        Err(JobError::Failed(why)) => Err(warnings.into_iter().fold(why, JobFailure::combine).into()),
        Err(elsewhere @ JobError::NoLongerAssigned(_)) => Err(elsewhere),
    }
}

/// A failure ends only the turn of its repository.
fn or_ended(turn: Result<Turn, JobError>) -> Result<Turn, JobError> {
    match turn {
        Err(failed @ JobError::Failed(_)) => Ok(Turn::Ended(Err(failed))),
        Ok(_) | Err(JobError::NoLongerAssigned(_)) => turn,
    }
}

impl Saving<'_> {
    fn look(&mut self, tool: &dyn RepositoryTool) -> Result<Turn, JobError> {
        let Self { backup, run, ledger, unknown, warnings, .. } = self;
        if backup.settings.is_guest_backup() {
            new_guest_repository::create_repository(backup, tool, ledger, run)?;
        }
        let (find, place) = (|| repository::identify(backup, tool, ledger, run), &tool.repository().location);
        let (identity, earlier) = match tool.as_sync() {
            Some(tool) => {
                run.in_parallel(find, |run| repository::list_snapshots(backup, tool, ledger, run))?
            }
            None => (find()?, repository::list_snapshots(backup, tool, ledger, run)?),
        };
        unknown.extend(
            repository::unknown_repository_reason(&identity, backup, tool.repository(), ledger)
                .map(|why| (place.clone(), why)),
        );
        warnings.extend(vanished::check(backup, tool, &identity, ledger, &earlier, run));
        // The repository tells also if the last host died before it could tell the others.
        let last = earlier
            .iter()
            .rfind(|one| one.owner == SnapshotOwner::Own && one.complete && one.age().is_some());
        let is_recent = |age: &Duration| match &backup.settings.schedule {
            // The next run of this host is never quite an interval after its own backup.
            Schedule::Every(every) => *age < Duration::from_millis(every.0).mul_f32(0.9),
            Schedule::At(times) => {
                due::overdue_by_times(times, *age, SystemTime::now(), &time::local_zone()).is_none()
            }
        };
        Ok(
            match last
                .and_then(BackupSnapshot::age)
                .filter(|age| !run.is_requested_by_operator && is_recent(age))
            {
                Some(age) => {
                    let result = format!(
                        "the last backup was made {} ago, so the next one is not due yet",
                        format_duration(duration_ms(age))
                    );
                    Turn::Ended(Ok(JobOutput { done_elsewhere_ago: Some(age), ..result.into() }))
                }
                None => Turn::Due(identity, earlier),
            },
        )
    }

    fn save(
        &mut self,
        tool: &dyn RepositoryTool,
        identity: &RepositoryIdentity,
        earlier: &[BackupSnapshot],
    ) -> Result<Turn, JobError> {
        let (backup, run, place) = (self.backup, self.run, &tool.repository().location);
        let checked = tool.source_paths(run).and_then(|paths| {
            Ok(sources::check_exist(&paths)
                .and_then(|()| sources::check_separate_storage(&paths, tool.repository()))?)
        });
        checked.map_err(|why| why.with_prefix("nothing was saved"))?;
        let mut sizes = self.ledger.series(backup).sizes;
        let usual = sizes.baseline.take().or_else(|| largest(backup, tool, earlier, run));
        sizes.baseline.clone_from(&usual);
        let mut empty = sources::emptied_folders(&backup.paths, &sizes);

        run.report_progress(SAVING_STEP, 0, 0);
        let own: Vec<BackupSnapshot> =
            earlier.iter().filter(|one| one.owner == SnapshotOwner::Own).cloned().collect();
        let saved = tool.save(&own, run).map_err(|why| {
            self.note_failed(tool, earlier, &why);
            self.make_room(tool, earlier, why)
        })?;
        // The tool's word proves nothing.
        run.report_step("asking the repository");
        let all = tool.snapshots(run)?;
        let new = all.iter().rfind(|one| one.id == saved.id || one.short_id() == saved.id);
        let new = new.ok_or_else(|| format!("the repository does not list the new backup {}", saved.id))?;
        let identity =
            if *identity == RepositoryIdentity::WithoutId { tool.identity(run)? } else { identity.clone() };
        empty.extend(
            sources::emptied_folders(&backup.paths, &sizes)
                .into_iter()
                .filter(|path| !empty.contains(path))
                .collect::<Vec<_>>(),
        );

        let measured = SizeSample {
            disk_bytes: saved.disk_bytes,
            ..SizeSample::new(new, saved.bytes, sources::non_empty_folders(&backup.paths))
        };
        let live_image = guest::live_images(backup.settings.tool.paths())
            .map(|images| images.into_iter().find(|image| tool.has_file(new, image, run).unwrap_or(true)));
        self.ledger = BackupLedger::update(backup, None, |ledger| {
            let series = ledger.series_mut(backup);
            series.sizes.baseline = series.sizes.baseline.take().or_else(|| usual.clone());
            series.sizes.record(measured.clone(), &empty);
            series.owner_uids = sources::owning_users(backup.settings.tool.paths());
            if backup.is_manual {
                ledger.repository_entry_mut(backup, place).holds.set(new, RetentionHold::Manual);
            }
            // The clock may have been set back.
            ledger
                .repository_entry_mut(backup, place)
                .failed_runs_ms
                .retain(|run| !run.contains(&new.time_ms()));
            let lacks_marks =
                ledger.annotate_snapshots(backup, all.clone()).iter().any(snapshot_marks::has_unstored_marks);
            let stored = ledger.repository_entry_mut(backup, place);
            stored.has_unstored_marks |= lacks_marks && !tool.repository().append_only;
            // If libvirt does not answer, the last reading holds.
            stored.live_image = live_image.clone().unwrap_or_else(|_| stored.live_image.take());
            stored.last_backup_and_run_ms = Some((new.time_ms(), self.begun_ms));
            if let (RepositoryIdentity::Id(id), false) = (&identity, self.unknown.contains_key(place)) {
                stored.repository_ids.insert(id.clone());
                stored.last_mount_point = repository::mount_point(tool.repository());
            }
            if new.origin.as_ref() != Some(&backup.origin) {
                ledger.claim_snapshots(backup, place, std::slice::from_ref(new), &all);
            }
            if !self.unknown.contains_key(place) {
                let listed = ledger.annotate_snapshots(backup, all.clone());
                ledger.record_inventory(backup, place, &identity, &listed);
            }
        })
        .map_err(|why| format!("snapshot {} was saved, but {why}", saved.id))?;
        run.history.borrow_mut().last_backup = Some((saved.id.clone(), saved.bytes));
        let added = saved
            .added_bytes
            .map(|bytes| format!(", of which {} are new", format_size(bytes)))
            .unwrap_or_default();
        let mut result = format!("saved {} in snapshot {}{added}", format_size(saved.bytes), new.short_id());
        result.extend(saved.read_bytes.map(|bytes| format!(", after reading {}", format_size(bytes))));
        self.warnings.extend(saved.warning.map(JobFailure::from));
        if backup.is_manual && backup.settings.retention.is_some() {
            result += &format!(". It stays for at least {MANUAL_HOLD_DAYS} days");
        }
        Ok(Turn::Saved(self.ledger.annotate_snapshots(backup, all), result))
    }

    /// Only after all repositories have their backup, because a shrink in one of them also holds the
    /// deletions in the other one.
    fn expire(&self, tools: &[Box<dyn RepositoryTool + '_>], turns: &mut [Turn]) {
        for (tool, turn) in tools.iter().zip(turns) {
            let Turn::Saved(all, result) = turn else { continue };
            let stored = self
                .ledger
                .series(self.backup)
                .repositories
                .remove(&tool.repository().location)
                .unwrap_or_default();
            // A new chain shares no data with a damaged one.
            let damage = self.ledger.damage(self.backup, tool.as_ref());
            let damage = damage.filter(|_| all.iter().all(|one| one.chain.is_none())).map(|damage| {
                let text = format!(
                    "this backup may not be restorable, and no old ones are deleted, until `palisade backup verify {}` has passed: {}",
                    self.backup.settings.name, damage.description
                );
                JobFailure::new(JobFailureCause::Corrupt, text)
            });
            let deletes = damage.is_none() && !self.unknown.contains_key(&tool.repository().location);
            let deleted =
                deletes.then(|| expire::run(self.backup, tool.as_ref(), all, &self.ledger, result, self.run));
            if self.backup.workload.is_some() {
                // Only the page reads this list, and the next backup writes it anew.
                drop(BackupLedger::update(self.backup, None, |ledger| {
                    ledger.record_listing(self.backup, &tool.repository().location, all)
                }));
            }
            let warning = deleted
                .and_then(Result::err)
                .map(JobError::into_failure)
                .or_else(|| expire::future_date_warning(all).map(JobFailure::from));
            let live = stored.live_image.map(|image| sources::live_image_warning(&image).into());
            let warning = JobFailure::combine_all(damage.into_iter().chain(live).chain(warning));
            let result = format!("{result}{}", expire::describe_unclaimed(self.backup, all));
            *turn = Turn::Ended(Ok(JobOutput { warning, ..result.into() }));
        }
    }

    /// In a full repository, no backup would succeed to let a lowered `keep` take effect.
    fn make_room(
        &self,
        tool: &dyn RepositoryTool,
        earlier: &[BackupSnapshot],
        mut stopped: JobError,
    ) -> JobError {
        let (Self { backup, run, ledger, .. }, place) = (self, &tool.repository().location);
        if let JobError::Failed(JobFailure { cause: JobFailureCause::Full, message: text }) = &mut stopped
            && !self.unknown.contains_key(place)
            && ledger.damage(backup, tool).is_none()
        {
            run.history.borrow_mut().pruned_day.remove(place);
            expire::run(backup, tool, &mut earlier.to_vec(), ledger, text, run)
                .unwrap_or_else(|why| eprintln!("warning: {why}"));
            if earlier.iter().any(|one| one.pin_note.is_some() || one.kept_until(SystemTime::now()).is_some())
            {
                let name = &backup.settings.name;
                *text += &format!(
                    ". To let retention delete a backup that an operator has made or pinned, run `palisade backup unpin {name} ID`"
                );
            }
        }
        stopped
    }

    /// A tool that has failed may list what it has written so far as a backup like any other.
    fn note_failed(&self, tool: &dyn RepositoryTool, earlier: &[BackupSnapshot], why: &JobError) {
        let JobError::Failed(_) = why else { return };
        let known: BTreeSet<_> = earlier.iter().map(|one| (&one.id, one.time)).collect();
        // That the backup has failed is told even if the ledger takes no note.
        let note = |change: &dyn Fn(&mut BackupLedger)| drop(BackupLedger::update(self.backup, None, change));
        let ended_ms = time::now_ms();
        let all = tool.snapshots(&JobRun::for_quick_queries()).ok();
        // A mount point without its file system may be listed as an empty repository.
        let Some(all) = all.filter(|all| !all.is_empty() || earlier.is_empty()) else {
            // A tool may date its backups in whole seconds.
            let after_earlier = earlier.iter().map(|one| one.time_ms() + 1).filter(|ms| *ms <= ended_ms);
            let begun_ms = after_earlier.fold(self.begun_ms / 1000 * 1000, u64::max);
            return note(&|ledger| {
                let stored = ledger.repository_entry_mut(self.backup, &tool.repository().location);
                stored.record_failed_run(begun_ms..=ended_ms);
                stored.has_unstored_marks |= earlier.iter().any(|one| one.stored_marks.is_some());
            });
        };
        let is_ours = |one: &&BackupSnapshot| {
            one.owner != SnapshotOwner::Manual
                && one.origin.as_ref().is_none_or(|maker| *maker == self.backup.origin)
        };
        for new in
            all.iter().filter(is_ours).filter(|one| one.complete && !known.contains(&(&one.id, one.time)))
        {
            note(&|ledger| ledger.record_incomplete(self.backup, new));
        }
    }
}

/// What a new backup is compared with after an upgrade, or after the loss of all hosts. The last backups may
/// be empty already.
fn largest(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    earlier: &[BackupSnapshot],
    run: &JobRun<'_>,
) -> Option<SizeSample> {
    let ours = earlier.iter().filter(|one| {
        one.is_complete_and_unshrunk() && matches!(one.owner, SnapshotOwner::Own | SnapshotOwner::Unclaimed)
    });
    let ours: Vec<&BackupSnapshot> = ours.rev().collect();
    let samples = ours.iter().step_by(ours.len().div_ceil(SAMPLES).max(1));
    let (largest, bytes) =
        samples.filter_map(|one| Some((one, tool.data_bytes(one, run)?))).max_by_key(|(_, bytes)| *bytes)?;
    let newest = ours.first()?;
    let was_filled =
        |path: &&PathBuf| sources::has_content(path) == Some(false) && tool.has_content(newest, path, run);
    Some(SizeSample::new(largest, bytes, backup.paths.iter().filter(was_filled).cloned().collect()))
}
