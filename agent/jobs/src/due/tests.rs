use palisade_client::jobs::RunOutcome;
use palisade_config::Schedule;

use super::*;
use crate::time;

#[test]
fn a_job_runs_once_at_its_time_and_sooner_after_a_failure() {
    const HOUR: u64 = 3_600_000;
    let moment = |boot: &str, unix_ms: u64, up_ms: u64| DualTimestamp {
        unix_ms,
        boot_id: boot.to_owned(),
        uptime_ms: up_ms,
    };
    let begun = moment("one", 100 * HOUR, HOUR);
    let ended = |failure: Option<&str>| {
        let failure = failure.map(str::to_owned);
        let end = RunOutcome { took_ms: 60_000, failure, ..RunOutcome::default() };
        JobRecord { last_started_at: Some(begun.clone()), outcome: Some(end), ..JobRecord::default() }
    };
    let interrupted = JobRecord { last_started_at: Some(begun.clone()), ..JobRecord::default() };
    let after = |minutes: u64| moment("one", 7, HOUR + minutes * 60_000);
    for (record, now, due, case) in [
        (JobRecord::default(), after(0), true, "it has never run"),
        (ended(None), after(59), false, "too early"),
        (ended(None), after(60), true, "in time, whatever the clock says"),
        (ended(None), moment("two", 100 * HOUR + 1, 5), false, "a quick reboot"),
        (ended(None), moment("two", 900 * HOUR, 5), true, "the host was off for weeks"),
        (ended(None), moment("two", 7, 5), true, "the clock went back over a reboot"),
        (ended(Some("no")), after(10), false, "just failed"),
        (ended(Some("no")), moment("two", 100 * HOUR + 1, 5), true, "it has failed on another host"),
        (ended(Some("no")), after(11), true, "ten minutes after the failure"),
        (
            interrupted.clone(),
            moment("two", 100 * HOUR + 60_000, 5),
            false,
            "the host restarted in the middle",
        ),
        (interrupted, moment("two", 100 * HOUR + 600_000, 5), true, "ten minutes after that"),
    ] {
        assert_eq!(
            overdue_by(&record, JobSchedule::Every(Duration::from_millis(HOUR)), &now).is_some(),
            due,
            "{case}"
        );
    }
}

#[test]
fn a_time_of_day_comes_once_on_its_days_also_when_the_clocks_change() {
    let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
    // 2026-03-29 and 2026-10-25 are the Sundays on which the clocks change. The runs are in UTC.
    for (settings, from, days, runs) in [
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
        let first = time::unix_seconds(time::parse(&format!("{from}T12:00Z")).unwrap()) * 1000;
        let (mut record, mut begun) = (JobRecord::default(), Vec::new());
        for up_ms in (0..days * 86_400_000).step_by(1_800_000) {
            let now =
                DualTimestamp { unix_ms: first + up_ms + 3000, boot_id: String::new(), uptime_ms: up_ms };
            if overdue_by(
                &record,
                JobSchedule::AtTimes {
                    times: &times,
                    zone: &berlin,
                    idle: Some(Duration::from_millis(up_ms)),
                },
                &now,
            )
            .is_some()
            {
                begun.push(time::format_utc_ms(now.unix_ms)[5..16].to_owned());
                record =
                    JobRecord { last_started_at: Some(now), outcome: Some(RunOutcome::default()), ..record };
            }
        }
        assert_eq!(begun.join(" "), runs, "{settings}");
    }
}

#[test]
fn two_jobs_run_at_a_time_and_the_most_overdue_one_first() {
    // A capital is a backup into the repository of that letter. `r` reads, `b` is brief, and `o` begins at once. Each has its minutes.
    let lane = |letter: char| match letter {
        'r' => JobLane::HeavyRead,
        'b' => JobLane::Short,
        'o' => JobLane::Immediate,
        place => JobLane::BackupTo(vec![place.to_string()]),
    };
    for (running, due, begin) in [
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
            begin,
            "{running} {due}"
        );
    }
}
