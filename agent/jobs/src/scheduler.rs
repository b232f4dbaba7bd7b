//! Starts each job at its time and in its turn, or when a note or the state of the cluster calls for it. It runs no program of a job by itself.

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

/// How often this program looks whether a job is due. After a failover, the next host begins within this time.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often the notes of the members are compared while the members stay the same.
const CATCH_UP: Duration = Duration::from_secs(300);

/// Runs until the process is ended.
pub(crate) fn run() -> Result<(), String> {
    let lock = become_scheduler().map_err(|error| error.to_string())?;
    let Some(_for_ever) = lock else {
        return Err("another process already starts the jobs of this host".to_owned());
    };
    let (wake, woken) = mpsc::sync_channel(1);
    let mut starter = Starter::new(wake.clone());
    let events = events(woken);
    orders::serve(wake).map_err(|error| format!("{JOBS_SOCKET}: {error}"))?;
    let (mut file, mut members, mut watch) =
        (Watched::default(), Members::default(), notify::IncidentWatcher::default());
    let mut backups = backup::BackupWatcher::default();
    let mut next_look = Instant::now();
    loop {
        let mut pause = POLL_INTERVAL;
        // Without its agent, a host cannot know what it has to run.
        if let Some(cluster) = file.cluster()
            && let Ok(status) = members.status()
        {
            let report = |trouble: String| eprintln!("palisade-jobs: {trouble}");
            if watch.poll(cluster, &status).map_err(report) == Ok(true) || Instant::now() >= next_look {
                next_look = Instant::now() + POLL_INTERVAL;
                drill::schedule::poll(cluster, &status).unwrap_or_else(report);
                backups.poll(cluster, &status);
                starter.look(cluster, &status);
            }
            pause = if watch.is_idle {
                next_look.saturating_duration_since(Instant::now()).max(notify::POLL_INTERVAL)
            } else {
                notify::POLL_INTERVAL
            };
        }
        if events.recv_timeout(pause) == Ok(Event::Work) {
            next_look = Instant::now();
        }
    }
}

/// What ends a pause.
#[derive(PartialEq)]
enum Event {
    /// A note has changed, or a run has ended, so a job may have to start.
    Work,
    /// The status has changed, so somebody may have to be notified.
    News,
}

fn events(woken: mpsc::Receiver<()>) -> mpsc::Receiver<Event> {
    let (sender, events) = mpsc::sync_channel(0);
    let (of_agent, mut news) = (sender.clone(), StatusWatcher::new(status_watch::TRIGGER_FILE));
    std::thread::spawn(move || woken.iter().try_for_each(|()| sender.send(Event::Work)));
    std::thread::spawn(move || {
        while of_agent.send(Event::News).is_ok() {
            news.wait(Duration::MAX);
        }
    });
    events
}

/// The runs that this process starts.
struct Starter {
    /// When each job was started last.
    started: BTreeMap<String, Instant>,
    /// Since when each job has been known.
    known: BTreeMap<String, Instant>,
    /// The runs that have not ended. One that has just been started does not have its lock yet.
    under_way: BTreeSet<String>,
    ends: mpsc::Sender<String>,
    ended: mpsc::Receiver<String>,
}

impl Starter {
    fn new(wake: mpsc::SyncSender<()>) -> Self {
        let ((ends, all_ends), (pass_on, ended)) = (mpsc::channel(), mpsc::channel());
        std::thread::spawn(move || {
            for job in all_ends {
                // If the second channel is full, the scheduler is about to look.
                let _ = (pass_on.send(job), wake.try_send(()));
            }
        });
        Self { started: BTreeMap::new(), known: BTreeMap::new(), under_way: BTreeSet::new(), ends, ended }
    }

    /// Starts the jobs whose turn it is.
    fn look(&mut self, cluster: &Cluster, status: &Status) {
        for job in self.ended.try_iter() {
            self.under_way.remove(&job);
        }
        let (mut running, mut waiting, mut overdue) = (Vec::new(), Vec::new(), Vec::new());
        let is_drilled = status.newest_drill().is_some_and(|drill| drill.runs_on.is_some());
        for job in jobs(cluster, status) {
            // The lock before the record: a run that ends in between has a result there.
            let runs = self.under_way.contains(job.name()) || JobFiles(job.name()).is_running();
            running.extend(runs.then(|| job.lane()));
            match job.assignment(status) {
                JobAssignment::Assigned => match self.overdue(job.as_ref()).filter(|_| !runs) {
                    // The fault of a drill would interrupt it.
                    Some(_) if is_drilled && matches!(job.lane(), JobLane::BackupTo(_)) => {
                        keep_plan(job.as_ref(), None, true)
                    }
                    Some(time) => {
                        overdue.push((job.lane(), time));
                        waiting.push(job);
                    }
                    None => keep_plan(job.as_ref(), None, false),
                },
                JobAssignment::NotAssigned(why) => keep_plan(job.as_ref(), Some(why), false),
                JobAssignment::Unknown if matches!(JobFiles(job.name()).read_scheduling(), Ok(None)) => {
                    keep_plan(
                        job.as_ref(),
                        Some("the agent does not know yet what this host runs".to_owned()),
                        false,
                    );
                }
                JobAssignment::Unknown => {}
            }
        }
        let next = due::select_next(&overdue, &running);
        for (at, job) in waiting.iter().enumerate() {
            keep_plan(job.as_ref(), None, !next.contains(&at));
            if next.contains(&at) {
                self.started.insert(job.name().to_owned(), Instant::now());
                match start(job.name(), self.ends.clone()) {
                    Ok(()) => drop(self.under_way.insert(job.name().to_owned())),
                    Err(error) => eprintln!("palisade-jobs: {} cannot start: {error}", job.name()),
                }
            }
        }
    }

    /// For how long a job has wanted to begin. `None`: it does not.
    fn overdue(&mut self, job: &dyn Job) -> Option<Duration> {
        let (files, now, zone) = (JobFiles(job.name()), DualTimestamp::now(), time::local_zone());
        // A record that cannot be read is replaced by the next run.
        let record = files.read_record().unwrap_or_default();
        // A run that has succeeded may be needed again at once.
        let has_succeeded = |at: &Instant| {
            record
                .last_success_at
                .as_ref()
                .and_then(|begun| now.since(begun))
                .is_some_and(|ago| ago <= at.elapsed())
        };
        if self
            .started
            .get(job.name())
            .is_some_and(|at| at.elapsed() < job.retry_delay() && !has_succeeded(at))
        {
            return None;
        }
        let idle = self.known.entry(job.name().to_owned()).or_insert_with(Instant::now).elapsed();
        // A first backup does not wait for its time of day.
        let idle = Some(idle).filter(|_| !matches!(job.lane(), JobLane::BackupTo(_)));
        let when = job.times_of_day().map_or(JobSchedule::Every(job.interval()), |times| {
            JobSchedule::AtTimes { times, zone: &zone, idle }
        });
        let overdue = due::overdue_by(&record, when, &now);
        match files.is_run_requested() {
            true => Some(Duration::MAX),
            false => job.should_start(overdue.is_some()).then(|| overdue.unwrap_or_default()),
        }
    }
}

/// Tells other programs whether this host runs a job, and whether the job waits for its turn.
fn keep_plan(job: &dyn Job, not_here: Option<String>, is_queued: bool) {
    let (files, plan) = (
        JobFiles(job.name()),
        JobScheduling {
            interval_ms: duration_ms(job.interval()),
            skip_reason: not_here,
            is_queued,
            workload: job.workload().map(str::to_owned),
        },
    );
    if files.read_scheduling().ok().flatten().as_ref() != Some(&plan)
        && let Err(error) = files.write_scheduling(&plan)
    {
        eprintln!("palisade-jobs: {error}");
    }
}

/// The members whose notes this host has fetched.
#[derive(Default)]
struct Members {
    lives: Vec<Option<String>>,
    next: Option<Instant>,
}

impl Members {
    /// The status, after this host has fetched the notes that it may have missed.
    fn status(&mut self) -> Result<Status, String> {
        let now = status()?;
        let lives: Vec<_> = now.view.iter().map(|host| now.host_named(host)?.incarnation.clone()).collect();
        if lives == self.lives && self.next.is_some_and(|next| Instant::now() < next) {
            return Ok(now);
        }
        let pause = if notes::fetch_newer_notes(&now) { CATCH_UP } else { CATCH_UP / 10 };
        (self.lives, self.next) = (lives, Some(Instant::now() + pause));
        status()
    }
}

/// The configuration, which is read again when its file changes.
#[derive(Default)]
struct Watched {
    seen: Option<(u64, i64, i64, u64)>,
    cluster: Option<Cluster>,
}

impl Watched {
    /// The last one that was valid.
    fn cluster(&mut self) -> Option<&Cluster> {
        let found = fs::metadata(CONFIG_PATH).ok();
        let seen = found.map(|file| (file.ino(), file.mtime(), file.mtime_nsec(), file.size()));
        if seen != self.seen {
            self.seen = seen;
            match load_config() {
                Ok(cluster) => self.cluster = Some(cluster),
                Err(error) => eprintln!("palisade-jobs: still using the previous configuration: {error}"),
            }
        }
        self.cluster.as_ref()
    }
}
