//! The job `backup-NAME` saves a snapshot to each repository, and then applies the retention policy.
//!
//! A run has three phases: it inspects each repository, saves to those in which a backup is due, and deletes
//! old snapshots. A failure in one repository does not stop the others. The results are recorded in the
//! *ledger*, the cluster's shared record of a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use palisade_client::format_duration;
use palisade_client::jobs::JobFailureCause;
use palisade_config::Schedule;
use palisade_os::time::duration_ms;

use super::ledger::{BackupLedger, LastBackup};
use super::retention_hold::{MANUAL_HOLD_DAYS, RetentionHold};
use super::shrink_detection::SizeSample;
use super::tool::{self, BackupSnapshot, RepositoryIdentity, RepositoryTool, SavedBackup};
use super::{
    LocalBackup, SnapshotOwner, expire, format_size, guest, hooks, new_guest_repository, repository,
    snapshot_marks, sources, vanished,
};
use crate::failure::JobFailure;
use crate::job::{JobError, JobOutput};
use crate::run::JobRun;
use crate::{due, time};

/// The progress label for the step in which the tool reads the data.
pub(super) const SAVING_STEP: &str = "saving";
/// The number of earlier snapshots that are measured if the ledger has no size on record.
const BASELINE_SAMPLES: usize = 4;

/// How far a run has got with one repository. The lists hold all snapshots in the repository.
enum RepositoryPhase {
    Due {
        identity: RepositoryIdentity,
        earlier: Vec<BackupSnapshot>,
    },
    /// The new snapshot is saved, but retention has not been applied yet.
    Saved {
        snapshots: Vec<BackupSnapshot>,
        summary: String,
    },
    Finished(Result<JobOutput, JobError>),
}

impl RepositoryPhase {
    /// Confines a failure to its repository. The whole run is aborted only if the job is no longer assigned
    /// to this host.
    fn from_result(result: Result<Self, JobError>) -> Result<Self, JobError> {
        match result {
            Err(error @ JobError::Failed(_)) => Ok(Self::Finished(Err(error))),
            Ok(_) | Err(JobError::NoLongerAssigned(_)) => result,
        }
    }

    fn has_failed(&self) -> bool {
        matches!(self, Self::Finished(Err(_)))
    }
}

/// The state of one run of the job.
struct BackupRun<'a> {
    backup: &'a LocalBackup,
    run: &'a JobRun<'a>,
    ledger: BackupLedger,
    started_ms: u64,
    /// The error message for each repository with an unknown id, by location. Such a repository still gets a
    /// snapshot, which is better than none, but nothing is deleted from it.
    unknown_repositories: BTreeMap<String, String>,
    warnings: Vec<JobFailure>,
}

pub(super) fn run(backup: &LocalBackup, run: &JobRun<'_>) -> Result<JobOutput, JobError> {
    run.report_step("querying the repository");
    let is_manual = run.is_requested_by_operator && !backup.take_next_is_routine();
    let backup = &LocalBackup { is_manual, ..backup.clone() };
    let tools = tool::tools_for(backup);
    let mut backup_run = BackupRun {
        backup,
        run,
        ledger: BackupLedger::read(backup),
        started_ms: time::now_ms(),
        unknown_repositories: BTreeMap::new(),
        warnings: Vec::new(),
    };

    let mut phases = Vec::new();
    for tool in &tools {
        phases.push(RepositoryPhase::from_result(backup_run.inspect(tool.as_ref()))?);
    }

    let has_work = phases.iter().any(|phase| {
        matches!(phase, RepositoryPhase::Due { .. }) || backup_run.should_retry_after_hook(phase)
    });
    let hook_error = if has_work {
        hooks::run_with_hooks(backup, run, || backup_run.save_all(&tools, &mut phases))?
    } else {
        None
    };

    backup_run.expire(&tools, &mut phases);
    backup_run.into_result(phases, hook_error)
}

impl BackupRun<'_> {
    /// Identifies and lists a repository, and decides whether a backup is due there.
    fn inspect(&mut self, tool: &dyn RepositoryTool) -> Result<RepositoryPhase, JobError> {
        let Self { backup, run, ledger, unknown_repositories, warnings, .. } = self;
        if backup.settings.is_guest_backup() {
            new_guest_repository::create_repository(backup, tool, ledger, run)?;
        }

        let identify = || repository::identify(backup, tool, ledger, run);
        let (identity, earlier) = match tool.as_sync() {
            Some(tool) => {
                run.in_parallel(identify, |run| repository::list_snapshots(backup, tool, ledger, run))?
            }
            None => (identify()?, repository::list_snapshots(backup, tool, ledger, run)?),
        };
        if let Some(reason) =
            repository::unknown_repository_reason(&identity, backup, tool.repository(), ledger)
        {
            unknown_repositories.insert(tool.repository().location.clone(), reason);
        }
        warnings.extend(vanished::check(backup, tool, &identity, ledger, &earlier, run));

        // The time of the last backup is taken from the repository rather than the ledger, because the
        // previous host may have died between saving a snapshot and recording it.
        let newest = earlier.iter().rfind(|snapshot| {
            snapshot.owner == SnapshotOwner::Own && snapshot.complete && snapshot.age().is_some()
        });
        if let Some(age) = newest.and_then(BackupSnapshot::age)
            && !run.is_requested_by_operator
            && is_recent(age, &backup.settings.schedule)
        {
            let summary = format!(
                "the last backup was made {} ago, so the next one is not due yet",
                format_duration(duration_ms(age))
            );
            return Ok(RepositoryPhase::Finished(Ok(JobOutput {
                done_elsewhere_ago: Some(age),
                ..summary.into()
            })));
        }
        Ok(RepositoryPhase::Due { identity, earlier })
    }

    /// Whether to inspect a failed repository again after the backup's `before` hook, which may mount the
    /// repository or wake its server.
    fn should_retry_after_hook(&self, phase: &RepositoryPhase) -> bool {
        self.backup.settings.pre_command.is_some() && phase.has_failed()
    }

    /// Saves to each repository in which a backup is due. Returns whether no repository has failed.
    fn save_all(
        &mut self,
        tools: &[Box<dyn RepositoryTool + '_>],
        phases: &mut [RepositoryPhase],
    ) -> Result<bool, JobError> {
        let mut has_repository_appeared = false;
        for (tool, phase) in tools.iter().zip(phases.iter_mut()) {
            if self.should_retry_after_hook(phase) {
                *phase = RepositoryPhase::from_result(self.inspect(tool.as_ref()))?;
                has_repository_appeared |= !phase.has_failed();
            }
            if let RepositoryPhase::Due { identity, earlier } = phase {
                *phase = RepositoryPhase::from_result(self.save(tool.as_ref(), identity, earlier))?;
            }
        }
        // Deleting can take long, so it normally waits until the `after` hook has resumed the service. If the
        // `before` hook had to make a repository available, however, `after` may remove it again, so old
        // snapshots are deleted now.
        if has_repository_appeared {
            self.expire(tools, phases);
        }
        Ok(!phases.iter().any(RepositoryPhase::has_failed))
    }

    /// Saves a snapshot to one repository, confirms that it exists, and records it in the ledger.
    fn save(
        &mut self,
        tool: &dyn RepositoryTool,
        identity: &RepositoryIdentity,
        earlier: &[BackupSnapshot],
    ) -> Result<RepositoryPhase, JobError> {
        let Self { backup, run, .. } = *self;
        check_sources(tool, run).map_err(|error| error.with_prefix("nothing was saved"))?;
        let mut sizes = self.ledger.series(backup).sizes;
        if sizes.baseline.is_none() {
            sizes.baseline = estimate_baseline(backup, tool, earlier, run);
        }
        let mut emptied_folders = sources::emptied_folders(&backup.paths, &sizes);

        run.report_progress(SAVING_STEP, 0, 0);
        let own: Vec<BackupSnapshot> =
            earlier.iter().filter(|snapshot| snapshot.owner == SnapshotOwner::Own).cloned().collect();
        let since_ms = self.earliest_snapshot_ms(earlier);
        // A failure is ignored, because a backup without a record is better than none.
        drop(BackupLedger::update(backup, None, |ledger| {
            ledger.begin_save(backup, &tool.repository().location, earlier, since_ms);
        }));
        let saved = tool.save(&own, run).map_err(|error| {
            self.record_failed_save(tool, earlier, &error);
            self.expire_if_full(tool, earlier, error)
        })?;

        // The backup counts as saved only once the repository lists it.
        run.report_step("querying the repository");
        let snapshots = tool.snapshots(run)?;
        let snapshot =
            snapshots.iter().rfind(|listed| listed.id == saved.id || listed.short_id() == saved.id);
        let snapshot =
            snapshot.ok_or_else(|| format!("the repository does not list the new backup {}", saved.id))?;
        let identity =
            if *identity == RepositoryIdentity::WithoutId { tool.identity(run)? } else { identity.clone() };

        // A file system may also have been unmounted while the tool was running.
        let mut newly_emptied = sources::emptied_folders(&backup.paths, &sizes);
        newly_emptied.retain(|folder| !emptied_folders.contains(folder));
        emptied_folders.append(&mut newly_emptied);
        let size = SizeSample {
            disk_bytes: saved.disk_bytes.clone(),
            ..SizeSample::new(snapshot, saved.bytes, sources::non_empty_folders(&backup.paths))
        };
        let live_image = guest::live_images(backup.settings.tool.paths()).map(|images| {
            images.into_iter().find(|image| tool.has_file(snapshot, image, run).unwrap_or(true))
        });

        self.ledger = BackupLedger::update(backup, None, |ledger| {
            let series = ledger.series_mut(backup);
            if series.sizes.baseline.is_none() {
                series.sizes.baseline.clone_from(&sizes.baseline);
            }
            series.sizes.record(size.clone(), &emptied_folders);
            series.owner_uids = sources::owning_users(backup.settings.tool.paths());
            // If libvirt does not answer, the previous value stays.
            if let Ok(live_image) = &live_image {
                ledger
                    .repository_entry_mut(backup, &tool.repository().location)
                    .live_image
                    .clone_from(live_image);
            }
            self.record_snapshot(ledger, tool, &identity, snapshot, &snapshots);
        })
        .map_err(|error| format!("snapshot {} was saved, but {error}", saved.id))?;
        run.history.borrow_mut().last_backup = Some((saved.id.clone(), saved.bytes));

        let summary = describe_saved(backup, &saved, snapshot);
        self.warnings.extend(saved.warning.map(JobFailure::from));
        Ok(RepositoryPhase::Saved { snapshots: self.ledger.annotate_snapshots(backup, snapshots), summary })
    }

    /// Records the `new` snapshot in the ledger. `snapshots` lists the whole repository, including the new
    /// one.
    fn record_snapshot(
        &self,
        ledger: &mut BackupLedger,
        tool: &dyn RepositoryTool,
        identity: &RepositoryIdentity,
        new: &BackupSnapshot,
        snapshots: &[BackupSnapshot],
    ) {
        let backup = self.backup;
        let location = &tool.repository().location;
        let is_known_repository = !self.unknown_repositories.contains_key(location);

        let state = ledger.repository_entry_mut(backup, location);
        state.unfinished_save_since_ms = None;
        if backup.is_manual {
            state.holds.set(new, RetentionHold::Manual);
        }
        // Snapshots from the time span of a failed run count as incomplete. If the clock has been set back,
        // the new snapshot may fall into such a span, which is then dropped.
        state.failed_runs_ms.retain(|span| !span.contains(&new.time_ms()));

        let lacks_marks = ledger
            .annotate_snapshots(backup, snapshots.to_vec())
            .iter()
            .any(snapshot_marks::has_unstored_marks);
        let state = ledger.repository_entry_mut(backup, location);
        state.has_unstored_marks |= lacks_marks && !tool.repository().append_only;
        state.last_backup = Some(LastBackup { time_ms: new.time_ms(), run_started_ms: self.started_ms });
        if is_known_repository && let RepositoryIdentity::Id(id) = identity {
            state.repository_ids.insert(id.clone());
            state.last_mount_point = repository::mount_point(tool.repository());
        }

        if new.origin.as_ref() != Some(&backup.origin) {
            ledger.claim_snapshots(backup, location, std::slice::from_ref(new), snapshots);
        }
        if is_known_repository {
            let listed = ledger.annotate_snapshots(backup, snapshots.to_vec());
            ledger.record_inventory(backup, location, identity, &listed);
        }
    }

    /// Applies the retention policy to each repository that has a new snapshot. This must wait until all of
    /// them are saved, because a shrunk snapshot in one repository also suspends deletion in the other.
    fn expire(&self, tools: &[Box<dyn RepositoryTool + '_>], phases: &mut [RepositoryPhase]) {
        for (tool, phase) in tools.iter().zip(phases) {
            let RepositoryPhase::Saved { snapshots, summary } = phase else { continue };
            let location = &tool.repository().location;

            let damage_warning = self.damage_warning(tool.as_ref(), snapshots);
            let may_delete = damage_warning.is_none() && !self.unknown_repositories.contains_key(location);
            let deletion_result = if may_delete {
                expire::run(self.backup, tool.as_ref(), snapshots, &self.ledger, summary, self.run)
            } else {
                Ok(())
            };
            if self.backup.workload.is_some() {
                // A failure is harmless: only the web page reads this listing, and the next backup rewrites
                // it.
                drop(BackupLedger::update(self.backup, None, |ledger| {
                    ledger.record_listing(self.backup, location, snapshots)
                }));
            }

            let retention_warning = match deletion_result {
                Ok(()) => expire::future_date_warning(snapshots).map(JobFailure::from),
                Err(error) => Some(error.into_failure()),
            };
            let state = self.ledger.series(self.backup).repositories.remove(location).unwrap_or_default();
            let live_image_warning = state.live_image.map(|image| sources::live_image_warning(&image).into());
            let warning = JobFailure::combine_all(
                [damage_warning, live_image_warning, retention_warning].into_iter().flatten(),
            );
            let summary = format!("{summary}{}", expire::describe_unclaimed(self.backup, snapshots));
            *phase = RepositoryPhase::Finished(Ok(JobOutput { warning, ..summary.into() }));
        }
    }

    /// Returns a warning if the new snapshot may share data with a damaged one.
    fn damage_warning(&self, tool: &dyn RepositoryTool, snapshots: &[BackupSnapshot]) -> Option<JobFailure> {
        let damage = self.ledger.damage(self.backup, tool)?;
        // Some tools store chains, each of which begins with a full backup. A new chain shares no data with a
        // damaged one.
        if snapshots.iter().any(|snapshot| snapshot.chain.is_some()) {
            return None;
        }
        let message = format!(
            "this backup may not be restorable, and no old ones are deleted, until `palisade backup verify {}` has passed: {}",
            self.backup.settings.name, damage.description
        );
        Some(JobFailure::new(JobFailureCause::Corrupt, message))
    }

    /// Applies the retention policy if the backup has failed because the repository is full. Retention
    /// normally follows a successful backup, so lowering `keep` would otherwise never free any space. Returns
    /// `error`, extended by the outcome.
    fn expire_if_full(
        &self,
        tool: &dyn RepositoryTool,
        earlier: &[BackupSnapshot],
        mut error: JobError,
    ) -> JobError {
        let Self { backup, run, ledger, .. } = self;
        let location = &tool.repository().location;
        if let JobError::Failed(JobFailure { cause: JobFailureCause::Full, message: text }) = &mut error
            && !self.unknown_repositories.contains_key(location)
            && ledger.damage(backup, tool).is_none()
        {
            run.history.borrow_mut().pruned_day.remove(location);
            expire::run(backup, tool, &mut earlier.to_vec(), ledger, text, run)
                .unwrap_or_else(|expiry_error| eprintln!("warning: {expiry_error}"));
            if earlier.iter().any(|snapshot| {
                snapshot.pin_note.is_some() || snapshot.kept_until(SystemTime::now()).is_some()
            }) {
                let name = &backup.settings.name;
                *text += &format!(
                    ". To let retention delete a manual or pinned backup, run `palisade backup unpin {name} ID`"
                );
            }
        }
        error
    }

    /// Returns the earliest date that a snapshot of this run can have. A tool may date its snapshots in whole
    /// seconds, so the start of the run is rounded down, but not so far that it covers an `earlier` snapshot.
    fn earliest_snapshot_ms(&self, earlier: &[BackupSnapshot]) -> u64 {
        let now_ms = time::now_ms();
        let after_earlier_ms =
            earlier.iter().map(|snapshot| snapshot.time_ms() + 1).filter(|ms| *ms <= now_ms);
        after_earlier_ms.fold(self.started_ms / 1000 * 1000, u64::max)
    }

    /// Marks as incomplete whatever a failed tool has written, since it may be listed like any other
    /// snapshot.
    fn record_failed_save(&self, tool: &dyn RepositoryTool, earlier: &[BackupSnapshot], error: &JobError) {
        let JobError::Failed(_) = error else { return };
        // An error from the ledger is ignored, so that it does not hide the failure of the backup.
        let update_ledger =
            |change: &dyn Fn(&mut BackupLedger)| drop(BackupLedger::update(self.backup, None, change));
        let ended_ms = time::now_ms();

        // An unexpectedly empty listing is not trusted, because the repository's file system may have been
        // unmounted.
        let listing = tool.snapshots(&JobRun::for_quick_queries()).ok();
        let Some(snapshots) = listing.filter(|snapshots| !snapshots.is_empty() || earlier.is_empty()) else {
            // Without a listing, the time span of the run is recorded.
            let started_ms = self.earliest_snapshot_ms(earlier);
            update_ledger(&|ledger| {
                let state = ledger.repository_entry_mut(self.backup, &tool.repository().location);
                state.record_failed_run(started_ms..=ended_ms);
                state.unfinished_save_since_ms = None;
                state.has_unstored_marks |= earlier.iter().any(|snapshot| snapshot.stored_marks.is_some());
            });
            return;
        };

        let known: BTreeSet<_> = earlier.iter().map(|snapshot| (&snapshot.id, snapshot.time)).collect();
        let mut new_snapshots = Vec::new();
        for snapshot in &snapshots {
            let may_be_from_this_host = snapshot.owner != SnapshotOwner::Manual
                && snapshot.origin.as_ref().is_none_or(|origin| *origin == self.backup.origin);
            let is_new = !known.contains(&(&snapshot.id, snapshot.time));
            if may_be_from_this_host && is_new && snapshot.complete {
                new_snapshots.push(snapshot);
            }
        }
        update_ledger(&|ledger| {
            for snapshot in &new_snapshots {
                ledger.record_incomplete(self.backup, snapshot);
            }
            ledger.repository_entry_mut(self.backup, &tool.repository().location).unfinished_save_since_ms =
                None;
        });
    }

    /// Combines the results of all repositories with the warnings of the run.
    fn into_result(
        self,
        phases: Vec<RepositoryPhase>,
        hook_error: Option<String>,
    ) -> Result<JobOutput, JobError> {
        let mut phases = phases.into_iter();
        let result = self.backup.for_each_repository(|tool| {
            let Some(RepositoryPhase::Finished(result)) = phases.next() else {
                return Err("nothing was saved".to_owned().into());
            };
            let output = result?;
            let Some(reason) = self.unknown_repositories.get(&tool.repository().location) else {
                return Ok(output);
            };
            let failure = JobFailure::from(format!("{reason}. {}", output.summary));
            Err(output.warning.into_iter().fold(failure, JobFailure::combine).into())
        });

        let mut warnings = Vec::new();
        warnings.extend(expire::shrink_warning(self.backup, &self.ledger));
        warnings.extend(hook_error.map(JobFailure::from));
        warnings.extend(self.warnings);
        match result {
            Ok(output) => {
                warnings.extend(output.warning);
                Ok(JobOutput { warning: JobFailure::combine_all(warnings), ..output })
            }
            Err(JobError::Failed(failure)) => {
                Err(warnings.into_iter().fold(failure, JobFailure::combine).into())
            }
            Err(error @ JobError::NoLongerAssigned(_)) => Err(error),
        }
    }
}

/// Whether a snapshot of this age makes the next scheduled backup unnecessary.
fn is_recent(age: Duration, schedule: &Schedule) -> bool {
    match schedule {
        // A snapshot is dated after the start of its run, so it is not quite one interval old at the next
        // run.
        Schedule::Every(interval) => age < Duration::from_millis(interval.0).mul_f32(0.9),
        Schedule::At(times) => {
            due::overdue_by_times(times, age, SystemTime::now(), &time::local_zone()).is_none()
        }
    }
}

fn check_sources(tool: &dyn RepositoryTool, run: &JobRun<'_>) -> Result<(), JobError> {
    let paths = tool.source_paths(run)?;
    sources::check_exist(&paths)?;
    Ok(sources::check_separate_storage(&paths, tool.repository())?)
}

/// Finds a size to compare the new snapshot with if the ledger has none, as after an upgrade or the loss of
/// all hosts. This takes the largest of several samples, because the latest snapshots may already be empty.
fn estimate_baseline(
    backup: &LocalBackup,
    tool: &dyn RepositoryTool,
    earlier: &[BackupSnapshot],
    run: &JobRun<'_>,
) -> Option<SizeSample> {
    let is_comparable = |snapshot: &&BackupSnapshot| {
        snapshot.is_complete_and_unshrunk()
            && matches!(snapshot.owner, SnapshotOwner::Own | SnapshotOwner::Unclaimed)
    };
    let newest_first: Vec<&BackupSnapshot> = earlier.iter().filter(is_comparable).rev().collect();
    let samples = newest_first.iter().step_by(newest_first.len().div_ceil(BASELINE_SAMPLES).max(1));
    let (largest, bytes) = samples
        .filter_map(|snapshot| Some((snapshot, tool.data_bytes(snapshot, run)?)))
        .max_by_key(|(_, bytes)| *bytes)?;

    let newest = newest_first.first()?;
    let has_lost_content =
        |path: &&PathBuf| sources::has_content(path) == Some(false) && tool.has_content(newest, path, run);
    Some(SizeSample::new(largest, bytes, backup.paths.iter().filter(has_lost_content).cloned().collect()))
}

fn describe_saved(backup: &LocalBackup, saved: &SavedBackup, snapshot: &BackupSnapshot) -> String {
    let added = saved
        .added_bytes
        .map(|bytes| format!(", of which {} are new", format_size(bytes)))
        .unwrap_or_default();
    let mut summary =
        format!("saved {} in snapshot {}{added}", format_size(saved.bytes), snapshot.short_id());
    if let Some(bytes) = saved.read_bytes {
        summary += &format!(", after reading {}", format_size(bytes));
    }
    if backup.is_manual && backup.settings.retention.is_some() {
        summary += &format!(". It is kept for at least {MANUAL_HOLD_DAYS} days");
    }
    summary
}
