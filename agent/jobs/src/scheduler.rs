//! Starts each job at its time, or when a note or the state of the cluster calls for it. It runs no program of a job by itself.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use palisade_client::jobs::{JobFiles, JobPlan, JobRecord, Moment, become_scheduler, ms};
use palisade_client::notes::JOBS_SOCKET;
use palisade_client::{CONFIG, Status};
use palisade_core::config::Cluster;

use crate::agent::status;
use crate::start::start;
use crate::{Job, RunsHere, configuration, drill, jobs, notes, notify, orders};

/// How often this program looks whether a job is due. After a failover, the next host begins within this time.
const LOOK: Duration = Duration::from_secs(5);
/// How often the notes of the members are compared while the members stay the same.
const CATCH_UP: Duration = Duration::from_secs(300);
/// A job that failed runs again after this time, if its next run is not sooner.
const AGAIN: Duration = Duration::from_secs(600);

/// Runs until the process is ended.
pub(crate) fn run() -> Result<(), String> {
    let lock = become_scheduler().map_err(|error| error.to_string())?;
    let Some(_for_ever) = lock else {
        return Err("another process already starts the jobs of this host".to_owned());
    };
    let (wake, news) = mpsc::sync_channel(1);
    orders::serve(wake).map_err(|error| format!("{JOBS_SOCKET}: {error}"))?;
    let (mut file, mut members, mut watch) =
        (Watched::default(), Members::default(), notify::Watch::default());
    let mut started = BTreeMap::new();
    loop {
        // Without its agent, a host cannot know what it has to run.
        if let Some(cluster) = file.cluster()
            && let Ok(status) = members.status()
        {
            for trouble in [watch.look(cluster, &status), drill::schedule::look(cluster, &status)]
                .into_iter()
                .filter_map(Result::err)
            {
                eprintln!("palisade-jobs: {trouble}");
            }
            start_jobs(cluster, &status, &mut started);
        }
        // The end of a run does not make the scheduler look at once. A changed note does.
        let _ = news.recv_timeout(LOOK);
    }
}

fn start_jobs(cluster: &Cluster, status: &Status, started: &mut BTreeMap<String, Instant>) {
    for job in jobs(cluster, status) {
        let not_here = match job.runs_here(status) {
            RunsHere::Yes => None,
            RunsHere::No(why) => Some(why),
            RunsHere::Unknown => continue,
        };
        if is_wanted(job.as_ref(), not_here, started) {
            started.insert(job.name().to_owned(), Instant::now());
            if let Err(error) = start(job.name(), mpsc::channel().0) {
                eprintln!("palisade-jobs: {} cannot start: {error}", job.name());
            }
        }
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
        let pause = if notes::catch_up(&now) { CATCH_UP } else { CATCH_UP / 10 };
        (self.lives, self.next) = (lives, Some(Instant::now() + pause));
        status()
    }
}

/// Whether a job has to start now. Its plan tells other programs whether this host runs it.
fn is_wanted(job: &dyn Job, not_here: Option<String>, started: &BTreeMap<String, Instant>) -> bool {
    let files = JobFiles(job.name());
    let plan = JobPlan { every_ms: ms(job.every()), not_here };
    if files.plan().ok().flatten().as_ref() != Some(&plan)
        && let Err(error) = files.keep_plan(&plan)
    {
        eprintln!("palisade-jobs: {error}");
    }
    // A run that has succeeded may be needed again at once.
    let has_succeeded = |at: &Instant| {
        let succeeded = files.record().ok().and_then(|record| Moment::now().since(&record.succeeded?));
        succeeded.is_some_and(|ago| ago <= at.elapsed())
    };
    let is_new = started.get(job.name()).is_some_and(|at| at.elapsed() < job.pause() && !has_succeeded(at));
    // The lock before the record: a run that ends in between has a result there. A record that cannot be read is replaced by the next run.
    plan.not_here.is_none()
        && !is_new
        && !files.runs()
        && (files.is_asked()
            || job.begins(is_due(&files.record().unwrap_or_default(), job.every(), &Moment::now())))
}

/// Whether a job that does not run at present should. It counts the time since its last run: neither a clock that jumps nor daylight saving
/// changes that, and a host that was off runs the job once.
fn is_due(record: &JobRecord, every: Duration, now: &Moment) -> bool {
    let Some(begun) = &record.begun else { return true };
    let wait = if record.last_end(false).is_some_and(|end| end.failure.is_some()) {
        let took = record.ended.as_ref().map_or(0, |end| end.took_ms);
        every.min(AGAIN + Duration::from_millis(took))
    } else {
        every
    };
    now.since(begun).is_none_or(|passed| passed >= wait)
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
        let found = fs::metadata(CONFIG).ok();
        let seen = found.map(|file| (file.ino(), file.mtime(), file.mtime_nsec(), file.size()));
        if seen != self.seen {
            self.seen = seen;
            match configuration() {
                Ok(cluster) => self.cluster = Some(cluster),
                Err(error) => eprintln!("palisade-jobs: still using the previous configuration: {error}"),
            }
        }
        self.cluster.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use palisade_client::jobs::RunEnd;

    use super::*;

    #[test]
    fn a_job_runs_once_at_its_time_and_sooner_after_a_failure() {
        const HOUR: u64 = 3_600_000;
        let moment = |boot: &str, unix_ms: u64, up_ms: u64| Moment { unix_ms, boot: boot.to_owned(), up_ms };
        let begun = moment("one", 100 * HOUR, HOUR);
        let ended = |failure: Option<&str>| {
            let failure = failure.map(str::to_owned);
            let end = RunEnd { took_ms: 60_000, failure, ..RunEnd::default() };
            JobRecord { begun: Some(begun.clone()), ended: Some(end), ..JobRecord::default() }
        };
        let interrupted = JobRecord { begun: Some(begun.clone()), ..JobRecord::default() };
        let after = |minutes: u64| moment("one", 7, HOUR + minutes * 60_000);
        for (record, now, due, case) in [
            (JobRecord::default(), after(0), true, "it has never run"),
            (ended(None), after(59), false, "too early"),
            (ended(None), after(60), true, "in time, whatever the clock says"),
            (ended(None), moment("two", 100 * HOUR + 1, 5), false, "a quick reboot"),
            (ended(None), moment("two", 900 * HOUR, 5), true, "the host was off for weeks"),
            (ended(None), moment("two", 7, 5), true, "the clock went back over a reboot"),
            (ended(Some("no")), after(10), false, "just failed"),
            (ended(Some("no")), after(11), true, "ten minutes after the failure"),
            (
                interrupted.clone(),
                moment("two", 100 * HOUR + 60_000, 5),
                false,
                "the host restarted in the middle",
            ),
            (interrupted, moment("two", 100 * HOUR + 600_000, 5), true, "ten minutes after that"),
        ] {
            assert_eq!(is_due(&record, Duration::from_millis(HOUR), &now), due, "{case}");
        }
    }
}
