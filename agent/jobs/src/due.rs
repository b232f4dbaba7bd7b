//! Decides when a job is due, and which of the due ones begin now. It reads no clock and no file.

use std::cmp::Reverse;
use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use jiff::tz::TimeZone;
use palisade_client::jobs::{DualTimestamp, JobRecord};
use palisade_config::WeeklyTimes;
use palisade_os::time::from_unix_ms;

use crate::job::JobLane;

/// A job that failed runs again after this time, if its next run is not sooner.
const RETRY_DELAY: Duration = Duration::from_secs(600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// So many backups, proofs and checks run on a host at a time. More would only share the same disks, and all end late.
const AT_A_TIME: usize = 2;
/// A backup waits at most so long for another one in the same repository, whose lock would keep it from deleting.
const FOR_REPOSITORY: Duration = Duration::from_secs(3600);

/// When a job runs.
#[derive(Clone, Copy)]
pub(crate) enum JobSchedule<'a> {
    /// It counts the time since its last run: neither a clock that jumps nor daylight saving changes that.
    Every(Duration),
    /// `idle`: for how long the job has waited for its first run. `None`: that is due at once.
    AtTimes { times: &'a WeeklyTimes, zone: &'a TimeZone, idle: Option<Duration> },
}

/// For how long a job that does not run at present has been due. A host that was off runs the job once.
pub(crate) fn overdue_by(record: &JobRecord, when: JobSchedule<'_>, now: &DualTimestamp) -> Option<Duration> {
    let clock = from_unix_ms(now.unix_ms);
    let passed = match (&record.last_started_at, when) {
        (Some(begun), _) => now.since(begun),
        (None, JobSchedule::AtTimes { times, zone, idle: Some(idle) }) => {
            return since_time_of_day(times, idle, clock, zone);
        }
        (None, JobSchedule::AtTimes { idle: None, .. } | JobSchedule::Every(_)) => None,
    };
    let Some(passed) = passed else { return Some(Duration::MAX) };
    let regular = match when {
        JobSchedule::Every(every) => passed.checked_sub(every),
        JobSchedule::AtTimes { times, zone, .. } => overdue_by_times(times, passed, clock, zone),
    };
    let again = record.last_outcome(false).filter(|end| end.failure.is_some()).and_then(|end| {
        // What has failed on another host, or before a reboot, may well succeed here.
        let is_own = record.outcome.is_none()
            || record.last_started_at.as_ref().is_some_and(|begun| begun.boot_id == now.boot_id);
        passed.checked_sub(if is_own {
            RETRY_DELAY + Duration::from_millis(end.took_ms)
        } else {
            Duration::ZERO
        })
    });
    regular.max(again)
}

/// For how long a job with times of day has been due, whose last run began so long ago.
pub(crate) fn overdue_by_times(
    times: &WeeklyTimes,
    passed: Duration,
    now: SystemTime,
    zone: &TimeZone,
) -> Option<Duration> {
    // Half a day less, because the last run began a little after its time.
    let rest = times
        .min_interval
        .map_or(Duration::ZERO, |every| Duration::from_millis(every.0).saturating_sub(DAY / 2));
    since_time_of_day(times, passed.checked_sub(rest)?, now, zone)
}

/// How long ago the first of the `times` was that lies within the last stretch of time. A time that the clocks skip counts an hour later,
/// and one that they repeat counts once.
fn since_time_of_day(
    times: &WeeklyTimes,
    within: Duration,
    now: SystemTime,
    zone: &TimeZone,
) -> Option<Duration> {
    let now = Timestamp::try_from(now).ok()?;
    let days = std::iter::successors(Some(zone.to_datetime(now).date()), |day| day.yesterday().ok()).take(8);
    let days = days.filter(|day| {
        times
            .weekdays
            .iter()
            .any(|wanted| i16::from(*wanted) == i16::from(day.weekday().to_monday_zero_offset()))
    });
    let of_day = |day: jiff::civil::Date| {
        let at = move |minute: &u16| {
            Some(day.at((minute / 60).try_into().ok()?, (minute % 60).try_into().ok()?, 0, 0))
        };
        times.minutes_of_day.iter().filter_map(at).filter_map(|time| zone.to_timestamp(time).ok())
    };
    days.flat_map(of_day)
        .filter_map(|time| Duration::try_from(now.duration_since(time)).ok())
        .filter(|ago| *ago < within)
        .max()
}

/// Of the jobs that are due, with how long, the positions of those that begin now beside the `running` ones. The most overdue one comes first.
pub(crate) fn select_next(due: &[(JobLane, Duration)], running: &[JobLane]) -> Vec<usize> {
    let mut order: Vec<_> = due.iter().enumerate().collect();
    order.sort_by_key(|(_, (lane, overdue))| (Reverse(*overdue), !matches!(lane, JobLane::BackupTo(_))));
    let (mut busy, mut begin): (Vec<&JobLane>, _) = (running.iter().collect(), Vec::new());
    for (at, (lane, overdue)) in order {
        let count = |counts: &dyn Fn(&JobLane) -> bool| busy.iter().filter(|other| counts(other)).count();
        let has_room = count(&|other| matches!(other, JobLane::BackupTo(_) | JobLane::HeavyRead)) < AT_A_TIME;
        let may_begin = match lane {
            JobLane::Immediate => true,
            JobLane::Short => count(&|other| *other == JobLane::Short) < AT_A_TIME,
            // Proofs take hours, and must leave room for backups.
            JobLane::HeavyRead => has_room && count(&|other| *other == JobLane::HeavyRead) == 0,
            JobLane::BackupTo(places) => {
                let shares = |other: &JobLane| matches!(other, JobLane::BackupTo(others) if others.iter().any(|place| places.contains(place)));
                has_room && (count(&shares) == 0 || (FOR_REPOSITORY..Duration::MAX).contains(overdue))
            }
        };
        if may_begin {
            busy.push(lane);
            begin.push(at);
        }
    }
    begin
}

#[cfg(test)]
mod tests;
