//! Decides when a job is due, and which of the due jobs may start now. This module does no I/O.

use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::civil::Date;
use jiff::tz::TimeZone;
use palisade_client::jobs::{DualTimestamp, JobRecord};
use palisade_config::WeeklyTimes;
use palisade_os::time::from_unix_ms;

use crate::job::JobLane;

/// A failed job runs again after this time, unless its next regular run is sooner.
const RETRY_DELAY: Duration = Duration::from_secs(600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The most backups, restore tests and checks that run on a host at once. More would compete for the same
/// disks, and all finish late. Short jobs have a separate limit of the same size.
const MAX_CONCURRENT_JOBS: usize = 2;
/// How long a backup waits for another backup to the same repository to finish. The lock of the running
/// backup would prevent the new one from deleting old backups.
const MAX_REPOSITORY_WAIT: Duration = Duration::from_secs(3600);

/// When a job runs.
#[derive(Clone, Copy)]
pub(crate) enum JobSchedule<'a> {
    /// At a fixed interval, which is not affected by daylight saving or by steps of the clock.
    Every(Duration),
    /// At certain times of day.
    AtTimes {
        times: &'a WeeklyTimes,
        zone: &'a TimeZone,
        /// How long the job has been waiting for its first run. With `None`, the first run is due at once.
        first_run_wait: Option<Duration>,
    },
}

/// Returns how long a job that is not running has been due, or `None` if it is not due. Runs missed while the
/// host was off are made up by a single run.
///
/// `Duration::MAX` means that the job is due at once, because it has never run or the time since its last run
/// is unknown.
pub(crate) fn overdue_by(
    record: &JobRecord,
    schedule: JobSchedule<'_>,
    now: &DualTimestamp,
) -> Option<Duration> {
    let wall_clock = from_unix_ms(now.unix_ms);
    let since_last_start = match (&record.last_started_at, schedule) {
        (Some(started_at), _) => now.since(started_at),
        (None, JobSchedule::AtTimes { times, zone, first_run_wait: Some(waited) }) => {
            return age_of_earliest_scheduled_time(times, waited, wall_clock, zone);
        }
        (None, JobSchedule::AtTimes { first_run_wait: None, .. } | JobSchedule::Every(_)) => None,
    };
    let Some(since_last_start) = since_last_start else { return Some(Duration::MAX) };

    let regular_run = match schedule {
        JobSchedule::Every(interval) => since_last_start.checked_sub(interval),
        JobSchedule::AtTimes { times, zone, .. } => {
            overdue_by_times(times, since_last_start, wall_clock, zone)
        }
    };
    regular_run.max(retry_overdue_by(record, since_last_start, now))
}

/// Returns how long the retry of a failed or interrupted run has been due.
fn retry_overdue_by(record: &JobRecord, since_last_start: Duration, now: &DualTimestamp) -> Option<Duration> {
    let failed_run = record.last_outcome(false).filter(|outcome| outcome.failure.is_some())?;
    let was_interrupted = record.outcome.is_none();
    let ran_in_this_boot = record.last_started_at.as_ref().is_some_and(|start| start.boot_id == now.boot_id);
    if was_interrupted || ran_in_this_boot {
        since_last_start.checked_sub(RETRY_DELAY + Duration::from_millis(failed_run.took_ms))
    } else {
        // A job that failed on another host or before a reboot may well succeed now, so retry at once.
        Some(since_last_start)
    }
}

/// Returns how long a job that runs at times of day has been due.
pub(crate) fn overdue_by_times(
    times: &WeeklyTimes,
    since_last_start: Duration,
    now: SystemTime,
    zone: &TimeZone,
) -> Option<Duration> {
    // Half a day is subtracted from the minimum interval, because each run starts a little after its
    // scheduled time. With the full interval, the next scheduled time would be missed.
    let min_gap = times
        .min_interval
        .map_or(Duration::ZERO, |interval| Duration::from_millis(interval.0).saturating_sub(DAY / 2));
    age_of_earliest_scheduled_time(times, since_last_start.checked_sub(min_gap)?, now, zone)
}

/// Finds the earliest of `times` within the `window` that ends now, and returns how long ago it was. The
/// search goes back one week at most. If daylight saving skips a time, the job is due an hour later. If a
/// time occurs twice, the job is due only once.
fn age_of_earliest_scheduled_time(
    times: &WeeklyTimes,
    window: Duration,
    now: SystemTime,
    zone: &TimeZone,
) -> Option<Duration> {
    let now = Timestamp::try_from(now).ok()?;
    let today = zone.to_datetime(now).date();
    std::iter::successors(Some(today), |day| day.yesterday().ok())
        .take(8)
        .filter(|day| is_scheduled_day(times, *day))
        .flat_map(|day| {
            times.minutes_of_day.iter().filter_map(move |minute| timestamp_at(day, *minute, zone))
        })
        .filter_map(|time| Duration::try_from(now.duration_since(time)).ok())
        .filter(|age| *age < window)
        .max()
}

fn is_scheduled_day(times: &WeeklyTimes, day: Date) -> bool {
    let weekday = i16::from(day.weekday().to_monday_zero_offset());
    times.weekdays.iter().any(|scheduled| i16::from(*scheduled) == weekday)
}

fn timestamp_at(day: Date, minute_of_day: u16, zone: &TimeZone) -> Option<Timestamp> {
    let hour = (minute_of_day / 60).try_into().ok()?;
    let minute = (minute_of_day % 60).try_into().ok()?;
    zone.to_timestamp(day.at(hour, minute, 0, 0)).ok()
}

/// Chooses the jobs that start now, and returns their indices in `due`. Each entry of `due` has the lane of a
/// job (the class of jobs with which it shares a concurrency limit), and how long the job has been due. The
/// most overdue job comes first, and backups win ties.
pub(crate) fn select_next(due: &[(JobLane, Duration)], running: &[JobLane]) -> Vec<usize> {
    let mut by_priority: Vec<_> = due.iter().enumerate().collect();
    by_priority
        .sort_by_key(|(_, (lane, overdue))| (Reverse(*overdue), !matches!(lane, JobLane::BackupTo(_))));

    let mut busy: Vec<&JobLane> = running.iter().collect();
    let mut selected = Vec::new();
    for (index, (lane, overdue)) in by_priority {
        if may_start(lane, *overdue, &busy) {
            busy.push(lane);
            selected.push(index);
        }
    }
    selected
}

/// Whether a job in `lane` may start while jobs in the `busy` lanes are running.
fn may_start(lane: &JobLane, overdue: Duration, busy: &[&JobLane]) -> bool {
    let heavy_jobs = busy.iter().filter(|other| matches!(other, JobLane::BackupTo(_) | JobLane::HeavyRead));
    let has_heavy_slot = heavy_jobs.count() < MAX_CONCURRENT_JOBS;
    match lane {
        JobLane::Immediate => true,
        JobLane::Short => {
            busy.iter().filter(|other| matches!(other, JobLane::Short)).count() < MAX_CONCURRENT_JOBS
        }
        // Restore tests take hours, and must leave a slot for backups.
        JobLane::HeavyRead => has_heavy_slot && !busy.contains(&&JobLane::HeavyRead),
        JobLane::BackupTo(locations) => {
            let is_repository_busy = busy.iter().any(|other| writes_to_any(other, locations));
            // `Duration::MAX` means "due at once", and says nothing about how long the job has waited.
            let has_waited_long_enough = (MAX_REPOSITORY_WAIT..Duration::MAX).contains(&overdue);
            has_heavy_slot && (!is_repository_busy || has_waited_long_enough)
        }
    }
}

fn writes_to_any(lane: &JobLane, locations: &[String]) -> bool {
    matches!(lane, JobLane::BackupTo(targets) if targets.iter().any(|target| locations.contains(target)))
}

#[cfg(test)]
mod tests;
