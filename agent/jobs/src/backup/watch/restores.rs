//! Publishes the restores that are running on this host, so that all hosts can show them.
//!
//! The list is stored in a *note*, a small document that is replicated to all cluster members and read by
//! `palisade_client::running_restores`. It is derived from locks and records on disk, so a killed command
//! drops off the list by itself. An idle host writes nothing.

use std::collections::BTreeMap;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use palisade_client::jobs::{DualTimestamp, JobFiles, JobProgress, JobRecord};
use palisade_client::notes::NoteHead;
use palisade_client::running_restores::{self, LiveRestoreTrouble, RunningRestore};
use palisade_client::{Status, live_restore, truncate_line};
use palisade_config::Cluster;
use serde::{Deserialize, Serialize};

use crate::notes::{self, NoteChange, NoteContent, RequiredHosts};

/// The minimum time between two writes of the note if only the progress has changed, since each write wakes
/// the job scheduler. The value is just below the scheduler's polling interval, so that each regular poll can
/// write.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(4);
/// No trouble is reported for this long after a live restore appears. Its job needs that time to start, and
/// to replace the job record of any earlier restore.
const START_GRACE: Duration = Duration::from_secs(10);
/// A live restore that copies nothing for this long needs an operator. Its virtual machine may hang
/// meanwhile.
const STALL_LIMIT: Duration = Duration::from_secs(180);
/// Limits the length of a failure message, because every status reply carries it (SAFE-12).
const FAILURE_BYTES_MAX: usize = 400;
/// Limits the restores in a note, so that the note stays below `NOTE_BYTES_MAX` (SAFE-12).
const RESTORES_MAX: usize = 48;

#[derive(Clone, Serialize, Deserialize)]
struct RestoresNote {
    restores: Vec<RunningRestore>,
}

impl NoteContent for RestoresNote {
    fn head(&self) -> NoteHead {
        running_restores::to_note_head(&self.restores)
    }
}

#[derive(Default)]
pub(super) struct RestorePublisher {
    /// Keyed by the name of the backup.
    live: BTreeMap<String, LiveRestoreTracker>,
    /// The thread that last wrote the note, and when it started. Writing in a thread keeps an unresponsive
    /// member from blocking the scheduler.
    last_write: Option<(JoinHandle<()>, Instant)>,
}

impl RestorePublisher {
    pub(super) fn poll(&mut self, cluster: &Cluster, status: &Status) {
        let Some(host) = status.host_named(&status.host) else { return };
        // If reading fails, the note keeps its previous list.
        let Ok(restores) = self.read_restores(cluster, &status.host) else { return };
        let name = running_restores::note_name(host.id);
        let head = status.notes.iter().find(|head| head.name == name);
        let published = head.map(running_restores::from_note_head).unwrap_or_default();
        if restores == published {
            return;
        }
        if let Some((thread, started_at)) = &self.last_write {
            let is_too_soon =
                started_at.elapsed() < PROGRESS_INTERVAL && differ_only_in_progress(&restores, &published);
            if is_too_soon || !thread.is_finished() {
                return;
            }
        }
        let write = move || {
            let note = RestoresNote { restores };
            let change = |_, _: &Status| Ok(NoteChange::unjournaled(note.clone()));
            // After a failure, the next poll tries again.
            drop(notes::update(&name, RequiredHosts::LocalOnly, change));
        };
        self.last_write = thread::Builder::new().spawn(write).ok().map(|thread| (thread, Instant::now()));
    }

    fn read_restores(&mut self, cluster: &Cluster, host: &str) -> Result<Vec<RunningRestore>, String> {
        let describe = |backup: String, progress: JobProgress| {
            let settings = cluster.backups.iter().find(|settings| settings.name == backup);
            let workload = settings.and_then(|settings| cluster.workload(settings.workload?));
            RunningRestore {
                backup,
                workload: workload.map(|workload| workload.name.clone()),
                host: host.to_owned(),
                is_live: false,
                // `unchanged_ms` is omitted. It grows with every poll, so the note would have to be rewritten
                // constantly.
                progress: JobProgress { unchanged_ms: None, ..progress },
                trouble: None,
            }
        };
        let mut restores = Vec::new();
        let command = running_restores::read_local_command().map_err(|error| error.to_string())?;
        if let Some((backup, progress)) = command {
            restores.push(describe(backup, progress));
        }

        let unfinished = live_restore::unfinished_backups().map_err(|error| error.to_string())?;
        self.live.retain(|backup, _| unfinished.contains(backup));
        let now = Instant::now();
        for backup in unfinished {
            let job = live_restore::job_name(&backup);
            let progress = JobFiles(&job).progress();
            // An unreadable job record is ignored, because the job's next run replaces it.
            let record = JobFiles(&job).read_record().unwrap_or_default();
            // The restore may have finished since it was listed. Its job has then exited normally, and must
            // not be reported as `NotRunning`.
            if !live_restore::record_path(&backup).exists() {
                continue;
            }
            let tracker = self.live.entry(backup.clone()).or_insert_with(|| LiveRestoreTracker::new(now));
            let trouble = tracker.assess(progress.as_ref(), &record, now);
            let progress = progress.unwrap_or_else(|| JobProgress {
                step: "waiting for its job to start".to_owned(),
                ..JobProgress::default()
            });
            restores.push(RunningRestore { is_live: true, trouble, ..describe(backup, progress) });
        }
        if restores.len() > RESTORES_MAX {
            restores.sort_by_key(|restore| restore.trouble.is_none());
            restores.truncate(RESTORES_MAX);
        }
        Ok(restores)
    }
}

fn differ_only_in_progress(new: &[RunningRestore], old: &[RunningRestore]) -> bool {
    let without_progress =
        |restore: &RunningRestore| RunningRestore { progress: JobProgress::default(), ..restore.clone() };
    new.iter().map(without_progress).eq(old.iter().map(without_progress))
}

/// Follows one live restore across the runs of its job. The job itself cannot tell how long it has been
/// stuck, because each new run and each new step resets the job's stall timer.
struct LiveRestoreTracker {
    first_seen: Instant,
    last_advanced: Instant,
    /// The byte count of the latest step that reported one.
    done_bytes: Option<u64>,
    /// The start time of the job run that most recently made progress.
    last_advancing_run_start: Option<DualTimestamp>,
}

impl LiveRestoreTracker {
    fn new(now: Instant) -> Self {
        Self { first_seen: now, last_advanced: now, done_bytes: None, last_advancing_run_start: None }
    }

    /// Updates the tracker, and returns the problem if the restore needs an operator. `progress` is `None`
    /// while the job is not running.
    fn assess(
        &mut self,
        progress: Option<&JobProgress>,
        record: &JobRecord,
        now: Instant,
    ) -> Option<LiveRestoreTrouble> {
        if let Some(progress) = progress.filter(|progress| progress.total_bytes > 0) {
            if self.done_bytes.is_some_and(|before| progress.done_bytes > before) {
                self.last_advanced = now;
                self.last_advancing_run_start.clone_from(&record.last_started_at);
            }
            self.done_bytes = Some(progress.done_bytes);
        }
        if now.duration_since(self.first_seen) < START_GRACE {
            return None;
        }

        // The job record shows the previous run's failure throughout the next run, which may take hours. The
        // failure is therefore ignored once the current run has made progress.
        let has_recovered = progress.is_some() && self.last_advancing_run_start == record.last_started_at;
        let failure = record.last_outcome(progress.is_some()).and_then(|outcome| outcome.failure);
        if !has_recovered && let Some(reason) = failure {
            return Some(LiveRestoreTrouble::Failed { reason: truncate_line(&reason, FAILURE_BYTES_MAX) });
        }
        let Some(progress) = progress else { return Some(LiveRestoreTrouble::NotRunning) };
        // The tracker only covers the time since this process started. The job's own stall timer may go back
        // further, so the larger value is used.
        let stall_reported_by_job = Duration::from_millis(progress.unchanged_ms.unwrap_or(0));
        let stalled_for = now.duration_since(self.last_advanced).max(stall_reported_by_job);
        if stalled_for < STALL_LIMIT {
            return None;
        }
        Some(LiveRestoreTrouble::Stalled { minutes: stalled_for.as_secs() / 60 })
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::jobs::RunOutcome;

    use super::*;

    /// Returns the job record during the given run, assuming that all earlier runs have failed.
    fn record_of_run(number: u64) -> JobRecord {
        let failed = RunOutcome { failure: Some("no room".to_owned()), ..RunOutcome::default() };
        JobRecord {
            last_started_at: Some(DualTimestamp { unix_ms: number, boot_id: String::new(), uptime_ms: 0 }),
            previous_outcome: if number > 1 { Some(failed) } else { None },
            ..JobRecord::default()
        }
    }

    #[test]
    fn a_failed_stalled_or_unstarted_live_restore_is_reported() {
        let copied =
            |done_bytes| Some(JobProgress { done_bytes, total_bytes: 100, ..JobProgress::default() });
        let waiting = || Some(JobProgress::default());
        let failed = || Some(LiveRestoreTrouble::Failed { reason: "no room".to_owned() });
        let stalled = |minutes| Some(LiveRestoreTrouble::Stalled { minutes });
        let failed_run_record = JobRecord { outcome: record_of_run(2).previous_outcome, ..record_of_run(1) };
        let started_at = Instant::now();
        let mut tracker = LiveRestoreTracker::new(started_at);
        for (second, progress, record, expected, case) in [
            (0, None, JobRecord::default(), None, "the job is about to start"),
            (15, None, JobRecord::default(), Some(LiveRestoreTrouble::NotRunning), "it never starts"),
            (20, copied(0), record_of_run(1), None, "it starts"),
            (100, copied(10), record_of_run(1), None, "it advances"),
            (200, waiting(), record_of_run(1), None, "it waits briefly"),
            (290, copied(10), record_of_run(1), stalled(3), "another step is not progress"),
            (350, waiting(), record_of_run(1), stalled(4), "it waits for long"),
            (355, copied(20), record_of_run(1), None, "it goes on"),
            (360, None, failed_run_record, failed(), "it fails"),
            (365, copied(20), record_of_run(2), failed(), "a new run has copied nothing yet"),
            (370, copied(30), record_of_run(2), None, "the new run advances"),
            (375, copied(5), record_of_run(3), failed(), "the next run counts from the beginning"),
            (380, copied(6), record_of_run(3), None, "that run advances too"),
        ] {
            let now = started_at + Duration::from_secs(second);
            assert_eq!(tracker.assess(progress.as_ref(), &record, now), expected, "{case}");
        }
    }
}
