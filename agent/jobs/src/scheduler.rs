//! The scheduler: the resident process that starts each job when it is due, or when the cluster's state or a
//! *note* calls for it. Notes are small documents that all hosts replicate.
//!
//! Each run is a separate process, so the scheduler itself never runs a job's programs. Its loop also drives
//! the watchers for incidents, backups and scheduled drills.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use palisade_client::jobs::{DualTimestamp, JobFiles, JobScheduling, become_scheduler};
use palisade_client::notes::JOBS_SOCKET;
use palisade_client::status_watch::{self, StatusWatcher};
use palisade_client::{CONFIG_PATH, Status};
use palisade_config::Cluster;
use palisade_os::time::duration_ms;

use crate::agent::status;
use crate::due::{self, JobSchedule};
use crate::job::JobLane;
use crate::start::start;
use crate::{Job, JobAssignment, backup, drill, jobs, load_config, notes, notify, orders, time};

/// How often the scheduler checks whether a job is due. After a failover, the workload's new host starts its
/// jobs within this time.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often the notes of the members are compared while the members stay the same.
const NOTE_SYNC_INTERVAL: Duration = Duration::from_secs(300);
/// How often they are compared after a failure, and while a host is working on a note. That host's job may be
/// killed after it has sent its last change to only some members.
const SHORT_NOTE_SYNC_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the scheduler until the process is killed.
pub(crate) fn run() -> Result<(), String> {
    let lock = become_scheduler().map_err(|error| error.to_string())?;
    let Some(_held_lock) = lock else {
        return Err("another process is already scheduling the jobs on this host".to_owned());
    };
    let (wake, wake_receiver) = mpsc::sync_channel(1);
    let mut starter = JobStarter::new(wake.clone());
    let events = spawn_wake_sources(wake_receiver);
    orders::serve(wake).map_err(|error| format!("{JOBS_SOCKET}: {error}"))?;

    let mut config = ConfigWatcher::default();
    let mut note_sync = NoteSync::default();
    let mut incidents = notify::IncidentWatcher::default();
    let mut backups = backup::BackupWatcher::default();
    let mut next_poll = Instant::now();
    loop {
        let mut pause = POLL_INTERVAL;
        // Without its agent, a host cannot know what it has to run.
        if let Some(cluster) = config.cluster()
            && let Ok(status) = note_sync.sync_and_read_status()
        {
            let report = |error: String| eprintln!("palisade-jobs: {error}");
            if incidents.poll(cluster, &status).map_err(report) == Ok(true) || Instant::now() >= next_poll {
                next_poll = Instant::now() + POLL_INTERVAL;
                drill::schedule::poll(cluster, &status).unwrap_or_else(report);
                backups.poll(cluster, &status);
                starter.start_due_jobs(cluster, &status);
            }
            pause = if incidents.is_idle {
                next_poll.saturating_duration_since(Instant::now()).max(notify::POLL_INTERVAL)
            } else {
                notify::POLL_INTERVAL
            };
        }
        if events.recv_timeout(pause) == Ok(WakeReason::JobsMayBeDue) {
            next_poll = Instant::now();
        }
    }
}

/// Why the scheduler wakes before its next regular poll.
#[derive(PartialEq)]
enum WakeReason {
    /// A note has changed, or a run has ended, so a job may have to start.
    JobsMayBeDue,
    /// The status has changed, so somebody may have to be notified.
    StatusChanged,
}

/// Merges wake-ups from this process and changes of the agent's status into one channel.
fn spawn_wake_sources(wake_receiver: mpsc::Receiver<()>) -> mpsc::Receiver<WakeReason> {
    let (sender, events) = mpsc::sync_channel(0);
    let status_sender = sender.clone();
    let mut status_watcher = StatusWatcher::new(status_watch::TRIGGER_FILE);
    std::thread::spawn(move || wake_receiver.iter().try_for_each(|()| sender.send(WakeReason::JobsMayBeDue)));
    std::thread::spawn(move || {
        while status_sender.send(WakeReason::StatusChanged).is_ok() {
            status_watcher.wait(Duration::MAX);
        }
    });
    events
}

/// Starts runs and keeps track of them. The maps and the set are keyed by job name.
struct JobStarter {
    last_started_at: BTreeMap<String, Instant>,
    first_seen_at: BTreeMap<String, Instant>,
    /// The jobs whose run has been started and has not ended. Checking a job's lock is not enough, because a
    /// run that has just started has not taken the lock yet.
    unfinished_runs: BTreeSet<String>,
    end_sender: mpsc::Sender<String>,
    end_receiver: mpsc::Receiver<String>,
}

impl JobStarter {
    fn new(wake: mpsc::SyncSender<()>) -> Self {
        let (end_sender, ended_jobs) = mpsc::channel();
        let (forward, end_receiver) = mpsc::channel();
        std::thread::spawn(move || {
            for job in ended_jobs {
                let _ = forward.send(job);
                // If the channel is full, the scheduler is about to wake anyway.
                let _ = wake.try_send(());
            }
        });
        Self {
            last_started_at: BTreeMap::new(),
            first_seen_at: BTreeMap::new(),
            unfinished_runs: BTreeSet::new(),
            end_sender,
            end_receiver,
        }
    }

    fn start_due_jobs(&mut self, cluster: &Cluster, status: &Status) {
        for job in self.end_receiver.try_iter() {
            self.unfinished_runs.remove(&job);
        }

        let mut running_lanes = Vec::new();
        let mut due_jobs = Vec::new();
        let mut due_lanes = Vec::new();
        let is_drill_running = status.newest_drill().is_some_and(|drill| drill.runs_on.is_some());
        for job in jobs(cluster, status) {
            // Check the lock before reading the record, so that the result of a run that ends in between is
            // seen.
            let is_running = self.unfinished_runs.contains(job.name()) || JobFiles(job.name()).is_running();
            if is_running {
                running_lanes.push(job.lane());
            }
            match job.assignment(status) {
                JobAssignment::Assigned => match self.overdue_by(job.as_ref()) {
                    Some(overdue) if !is_running => {
                        if is_drill_running && matches!(job.lane(), JobLane::BackupTo(_)) {
                            // The drill's fault would interrupt the backup.
                            publish_scheduling(job.as_ref(), SchedulingState::Queued);
                        } else {
                            due_lanes.push((job.lane(), overdue));
                            due_jobs.push(job);
                        }
                    }
                    Some(_) | None => publish_scheduling(job.as_ref(), SchedulingState::NotQueued),
                },
                JobAssignment::NotAssigned(reason) => {
                    publish_scheduling(job.as_ref(), SchedulingState::Skipped(reason))
                }
                JobAssignment::Unknown if matches!(JobFiles(job.name()).read_scheduling(), Ok(None)) => {
                    let reason = "the agent does not know yet what this host runs".to_owned();
                    publish_scheduling(job.as_ref(), SchedulingState::Skipped(reason));
                }
                JobAssignment::Unknown => {}
            }
        }

        let selected = due::select_next(&due_lanes, &running_lanes);
        for (index, job) in due_jobs.iter().enumerate() {
            if selected.contains(&index) {
                publish_scheduling(job.as_ref(), SchedulingState::NotQueued);
                self.last_started_at.insert(job.name().to_owned(), Instant::now());
                match start(job.name(), self.end_sender.clone()) {
                    Ok(()) => drop(self.unfinished_runs.insert(job.name().to_owned())),
                    Err(error) => eprintln!("palisade-jobs: {} cannot start: {error}", job.name()),
                }
            } else {
                publish_scheduling(job.as_ref(), SchedulingState::Queued);
            }
        }
    }

    /// Returns how long a job has been waiting to start, or `None` if it should not start.
    fn overdue_by(&mut self, job: &dyn Job) -> Option<Duration> {
        let files = JobFiles(job.name());
        let now = DualTimestamp::now();
        let zone = time::local_zone();
        // A record that cannot be read is replaced by the next run.
        let record = files.read_record().unwrap_or_default();

        if let Some(started_at) = self.last_started_at.get(job.name())
            && started_at.elapsed() < job.retry_delay()
        {
            // The delay does not apply after a success, because the job may be needed again at once.
            let since_success = record.last_success_at.as_ref().and_then(|success| now.since(success));
            let has_succeeded = since_success.is_some_and(|age| age <= started_at.elapsed());
            if !has_succeeded {
                return None;
            }
        }

        let time_since_first_seen =
            self.first_seen_at.entry(job.name().to_owned()).or_insert_with(Instant::now).elapsed();
        // A first backup does not wait for its time of day.
        let first_run_wait =
            if matches!(job.lane(), JobLane::BackupTo(_)) { None } else { Some(time_since_first_seen) };
        let schedule = match job.times_of_day() {
            Some(times) => JobSchedule::AtTimes { times, zone: &zone, first_run_wait },
            None => JobSchedule::Every(job.interval()),
        };
        let overdue = due::overdue_by(&record, schedule, &now);

        if files.is_run_requested() {
            Some(Duration::MAX)
        } else if job.should_start(overdue.is_some()) {
            Some(overdue.unwrap_or_default())
        } else {
            None
        }
    }
}

enum SchedulingState {
    /// This host does not run the job, for the given reason.
    Skipped(String),
    /// The job is due, but has to wait for other jobs or for a drill.
    Queued,
    /// The job is running, starting or not due.
    NotQueued,
}

/// Writes the job's scheduling state to the file that other programs read, if it has changed.
fn publish_scheduling(job: &dyn Job, state: SchedulingState) {
    let files = JobFiles(job.name());
    let scheduling = JobScheduling {
        interval_ms: duration_ms(job.interval()),
        is_queued: matches!(state, SchedulingState::Queued),
        skip_reason: match state {
            SchedulingState::Skipped(reason) => Some(reason),
            SchedulingState::Queued | SchedulingState::NotQueued => None,
        },
        workload: job.workload().map(str::to_owned),
    };
    if files.read_scheduling().ok().flatten().as_ref() != Some(&scheduling)
        && let Err(error) = files.write_scheduling(&scheduling)
    {
        eprintln!("palisade-jobs: {error}");
    }
}

/// Fetches the notes that this host has missed, at intervals and whenever the membership changes.
#[derive(Default)]
struct NoteSync {
    /// The members at the time of the last sync.
    member_incarnations: Vec<Option<String>>,
    /// The time of the last sync, and whether all its requests succeeded.
    last_sync: Option<(Instant, bool)>,
}

impl NoteSync {
    /// Syncs the notes if that is due, and returns a status that includes their latest versions.
    fn sync_and_read_status(&mut self) -> Result<Status, String> {
        let current = status()?;
        let incarnations: Vec<_> =
            current.view.iter().map(|host| current.host_named(host)?.incarnation.clone()).collect();
        if incarnations == self.member_incarnations && !self.is_due(&current, Instant::now()) {
            return Ok(current);
        }

        let is_complete = notes::fetch_newer_notes(&current);
        self.member_incarnations = incarnations;
        self.last_sync = Some((Instant::now(), is_complete));
        status()
    }

    fn is_due(&self, status: &Status, now: Instant) -> bool {
        let Some((synced_at, was_complete)) = self.last_sync else { return true };
        let is_settled = was_complete && status.notes.iter().all(|head| head.runs_on.is_none());
        now >= synced_at + if is_settled { NOTE_SYNC_INTERVAL } else { SHORT_NOTE_SYNC_INTERVAL }
    }
}

/// The configuration, which is read again when its file changes.
#[derive(Default)]
struct ConfigWatcher {
    /// The inode, modification time (seconds and nanoseconds) and size of the file when it was last read.
    file_stamp: Option<(u64, i64, i64, u64)>,
    cluster: Option<Cluster>,
}

impl ConfigWatcher {
    /// Returns the last valid configuration.
    fn cluster(&mut self) -> Option<&Cluster> {
        let metadata = fs::metadata(CONFIG_PATH).ok();
        let file_stamp = metadata.map(|file| (file.ino(), file.mtime(), file.mtime_nsec(), file.size()));
        if file_stamp != self.file_stamp {
            self.file_stamp = file_stamp;
            match load_config() {
                Ok(cluster) => self.cluster = Some(cluster),
                Err(error) => eprintln!("palisade-jobs: still using the previous configuration: {error}"),
            }
        }
        self.cluster.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::notes::NoteHead;

    use super::*;

    #[test]
    fn notes_are_compared_sooner_after_a_failure_and_during_an_activity() {
        let synced_at = Instant::now();
        for (was_complete, runs_on, is_due) in
            [(true, None, false), (false, None, true), (true, Some("c"), true)]
        {
            let sync = NoteSync { last_sync: Some((synced_at, was_complete)), ..NoteSync::default() };
            let head = NoteHead { runs_on: runs_on.map(str::to_owned), ..NoteHead::default() };
            let status = Status { notes: vec![head], ..Status::default() };
            assert!(!sync.is_due(&status, synced_at));
            assert_eq!(sync.is_due(&status, synced_at + SHORT_NOTE_SYNC_INTERVAL), is_due);
            assert!(sync.is_due(&status, synced_at + NOTE_SYNC_INTERVAL));
        }
    }
}
