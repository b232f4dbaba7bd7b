use palisade_client::jobs::RunOutcome;
use palisade_config::Schedule;

use super::*;
use crate::time;

#[test]
fn job_is_due_after_its_interval_or_sooner_after_a_failure() {
    const HOUR: u64 = 3_600_000;
    let timestamp = |boot: &str, unix_ms: u64, uptime_ms: u64| DualTimestamp {
        unix_ms,
        boot_id: boot.to_owned(),
        uptime_ms,
    };
    let started_at = timestamp("one", 100 * HOUR, HOUR);
    let finished_record = |failure: Option<&str>| {
        let failure = failure.map(str::to_owned);
        let outcome = RunOutcome { took_ms: 60_000, failure, ..RunOutcome::default() };
        JobRecord {
            last_started_at: Some(started_at.clone()),
            outcome: Some(outcome),
            ..JobRecord::default()
        }
    };
    let interrupted = JobRecord { last_started_at: Some(started_at.clone()), ..JobRecord::default() };
    let minutes_later = |minutes: u64| timestamp("one", 7, HOUR + minutes * 60_000);
    for (record, now, is_due, case) in [
        (JobRecord::default(), minutes_later(0), true, "it has never run"),
        (finished_record(None), minutes_later(59), false, "too early"),
        (finished_record(None), minutes_later(60), true, "in time, whatever the clock says"),
        (finished_record(None), timestamp("two", 100 * HOUR + 1, 5), false, "a quick reboot"),
        (finished_record(None), timestamp("two", 900 * HOUR, 5), true, "the host was off for weeks"),
        (finished_record(None), timestamp("two", 7, 5), true, "the clock went back over a reboot"),
        (finished_record(Some("no")), minutes_later(10), false, "just failed"),
        (
            finished_record(Some("no")),
            timestamp("two", 100 * HOUR + 1, 5),
            true,
            "it has failed on another host",
        ),
        (finished_record(Some("no")), minutes_later(11), true, "ten minutes after the failure"),
        (
            interrupted.clone(),
            timestamp("two", 100 * HOUR + 60_000, 5),
            false,
            "the host restarted in the middle",
        ),
        (interrupted, timestamp("two", 100 * HOUR + 600_000, 5), true, "ten minutes after that"),
    ] {
        assert_eq!(
            overdue_by(&record, JobSchedule::Every(Duration::from_millis(HOUR)), &now).is_some(),
            is_due,
            "{case}"
        );
    }
}

#[test]
fn time_of_day_fires_once_per_scheduled_day_across_daylight_saving() {
    let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
    // 2026-03-29 and 2026-10-25 are the Sundays on which the clocks change. The expected start times are in
    // UTC.
    for (settings, first_day, days, expected_starts) in [
        ("at = \"02:30\"", "2026-03-27", 3, "03-28T01:30 03-29T01:30 03-30T00:30"),
        ("at = \"02:30\"", "2026-10-23", 3, "10-24T00:30 10-25T00:30 10-26T01:30"),
        (
            "at = [\"2:00\", \"14:00\"]\ndays = [\"Monday\", \"thu\"]",
            "2026-12-20",
            7,
            "12-21T01:00 12-21T13:00 12-24T01:00 12-24T13:00",
        ),
        ("at = \"00:00\"\ndays = [\"sun\"]\nevery = \"14d\"", "2026-12-01", 20, "12-05T23:00 12-19T23:00"),
    ] {
        let Schedule::At(times) = crate::backup::testing::backup(settings).settings.schedule else {
            panic!("{settings}")
        };
        let first_ms = time::unix_seconds(time::parse(&format!("{first_day}T12:00Z")).unwrap()) * 1000;
        let mut record = JobRecord::default();
        let mut starts = Vec::new();
        for uptime_ms in (0..days * 86_400_000).step_by(1_800_000) {
            let now =
                DualTimestamp { unix_ms: first_ms + uptime_ms + 3000, boot_id: String::new(), uptime_ms };
            let first_run_wait = Some(Duration::from_millis(uptime_ms));
            let schedule = JobSchedule::AtTimes { times: &times, zone: &berlin, first_run_wait };
            if overdue_by(&record, schedule, &now).is_some() {
                starts.push(time::format_utc_ms(now.unix_ms)[5..16].to_owned());
                record =
                    JobRecord { last_started_at: Some(now), outcome: Some(RunOutcome::default()), ..record };
            }
        }
        assert_eq!(starts.join(" "), expected_starts, "{settings}");
    }
}

#[test]
fn most_overdue_jobs_start_first_within_the_lane_limits() {
    // Each letter is a lane. A capital letter is a backup to the repository of that name. The number is how
    // many minutes the job is overdue.
    let lane = |letter: char| match letter {
        'r' => JobLane::HeavyRead,
        'b' => JobLane::Short,
        'o' => JobLane::Immediate,
        repository => JobLane::BackupTo(vec![repository.to_string()]),
    };
    for (running, due, expected) in [
        ("", "A1 B3 C2", vec![1, 2]),
        ("Z", "A1 B3 C2", vec![1]),
        ("Zr", "A1 o0 b0", vec![1, 2]),
        ("", "r9 r8 A1", vec![0, 2]),
        ("Z", "r1 A1", vec![1]),
        ("A", "A9 B1", vec![1]),
        ("A", "A61 B1", vec![0]),
        ("b", "b1 b2", vec![1]),
    ] {
        let job = |word: &str| {
            (lane(word.chars().next().unwrap()), Duration::from_secs(60 * word[1..].parse::<u64>().unwrap()))
        };
        let jobs: Vec<_> = due.split(' ').map(job).collect();
        assert_eq!(
            select_next(&jobs, &running.chars().map(lane).collect::<Vec<_>>()),
            expected,
            "{running} {due}"
        );
    }
}
