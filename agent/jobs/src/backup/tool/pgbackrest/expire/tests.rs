use std::time::Duration;

use proptest::prelude::*;

use super::super::timelines::{SegmentSize, Timelines, WalPoint};
use super::*;
use crate::backup::ledger::BackupLedger;
use crate::backup::retention_hold::RetentionHold;
use crate::backup::testing::{backup, snapshot};
use crate::backup::tool::BackupSnapshot;
use crate::backup::{LocalBackup, retention};

const HOUR_S: u64 = 3600;
const WEEK_HOURS: u64 = 7 * 24;
/// The database writes one segment in each hour.
const SEGMENT: u64 = 16 << 20;

#[test]
fn only_the_log_before_a_deleted_backup_goes_and_never_that_of_a_foreign_one() {
    let fulls = ["b", "d", "f", "h"];
    assert_eq!(full_backups_keeping_wal(&fulls, "a", &["h"]), 4);
    assert_eq!(full_backups_keeping_wal(&fulls, "c", &["h"]), 3);
    assert_eq!(full_backups_keeping_wal(&fulls, "g", &["h"]), 2);
    assert_eq!(full_backups_keeping_wal(&fulls, "g", &["b", "h"]), 4);
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Scheduled,
    ByHand,
    Pinned,
    /// Back by so many hours. The backup that follows it may fail.
    Restore(u64, bool),
}

/// A fake database with its repository.
struct Year {
    backup: LocalBackup,
    ledger: BackupLedger,
    timelines: Timelines,
    /// For each hour: the end of the log, and the hour from whose data it has gone on.
    hours: Vec<(WalPoint, u64)>,
    /// Each with its hour.
    stored: Vec<(u64, BackupSnapshot)>,
    /// The log before this hour is deleted.
    log_from: u64,
    needs_full: bool,
    /// The hour of each backup that an operator counts on, and until when.
    counted_on: Vec<(u64, u64)>,
}

fn moment(hour: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(hour * HOUR_S)
}

impl Year {
    fn now(&self) -> u64 {
        self.hours.len() as u64 - 1
    }

    fn end(&self, hour: u64) -> WalPoint {
        self.hours[hour as usize].0
    }

    fn go_on(&mut self, from: u64, timeline: u32) {
        self.hours.push((WalPoint { timeline, position: self.end(from).position + SEGMENT }, from));
    }

    fn restore(&mut self, hour: u64) {
        let WalPoint { timeline, position } = self.end(hour);
        let new = self.end(self.now()).timeline + 1;
        self.go_on(hour, new);
        let reason = format!("before; restored by Palisade at {}", time::format_utc(moment(self.now())));
        self.timelines.add_history_file(
            new,
            &format!("{timeline}\t{:X}/{:X}\t{reason}", position >> 32, position as u32),
        );
        self.needs_full = true;
    }

    fn save(&mut self, hold: Option<(RetentionHold, u64)>) {
        let now = self.now();
        let id = format!("{now:05}");
        let last = self.stored.last().and_then(|(_, last)| last.chain.clone());
        let goes_on = |full: &String| !self.needs_full && full.parse::<u64>().unwrap() + WEEK_HOURS > now;
        let new =
            BackupSnapshot { chain: last.filter(goes_on).or(Some(id.clone())), ..snapshot(&id, moment(now)) };
        self.needs_full = false;
        if let Some((hold, hours)) = hold {
            self.ledger.repository_entry_mut(&self.backup, &new.repository).holds.set(&new, hold);
            self.counted_on.push((now, now + hours));
        }
        self.stored.push((now, new));
        self.expire();
    }

    fn expire(&mut self) {
        let ends: Vec<_> = self.stored.iter().map(|(hour, _)| (self.end(*hour), hour * HOUR_S)).collect();
        self.timelines.backup_ends.clone_from(&ends);
        let since = self.now().saturating_sub(WEEK_HOURS) * HOUR_S;
        let bases =
            self.timelines.base_backups_since(since, &ends, SegmentSize::from_bytes(SEGMENT).unwrap());
        let promised = self.stored.iter().filter(|(hour, _)| bases.contains(&self.end(*hour)));
        let (ids, chains): (Vec<_>, Vec<_>) =
            promised.map(|(_, one)| (one.id.clone(), one.chain.clone().unwrap())).unzip();
        let all = self
            .ledger
            .annotate_snapshots(&self.backup, self.stored.iter().map(|(_, one)| one.clone()).collect());
        let series = self.ledger.series(&self.backup);
        let mut outdated = retention::find_outdated(
            &all,
            &self.backup.settings.retention.unwrap(),
            &series,
            moment(self.now()),
        );
        outdated.exclude(&ids);
        let Some(newest) = outdated.last() else { return };
        self.stored.retain(|(_, one)| outdated.iter().all(|gone| gone.id != one.id));
        let mut fulls: Vec<&str> = self.stored.iter().filter_map(|(_, one)| one.chain.as_deref()).collect();
        fulls.dedup();
        let with_log = full_backups_keeping_wal(
            &fulls,
            &newest.id,
            &chains.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        self.log_from = self.log_from.max(fulls[fulls.len().saturating_sub(with_log)].parse().unwrap());
    }

    fn check_promises(&self) {
        let stored: std::collections::BTreeSet<u64> = self.stored.iter().map(|(hour, _)| *hour).collect();
        let first = self.now().saturating_sub(WEEK_HOURS);
        // Each of the other hours follows from one of these.
        for wanted in (first..=self.now()).filter(|hour| self.hours[*hour as usize].1 < first) {
            let mut hour = wanted;
            while !stored.contains(&hour) {
                assert!(hour > self.log_from, "hour {wanted} is lost in hour {}", self.now());
                hour = self.hours[hour as usize].1;
            }
        }
        assert!(self.log_from <= first, "the log begins in hour {} of {}", self.log_from, self.now());
        assert!(self.counted_on.iter().all(|(hour, until)| stored.contains(hour) || *until <= self.now()));
    }
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        80 => Just(Event::Scheduled),
        8 => Just(Event::ByHand),
        1 => Just(Event::Pinned),
        8 => (1..WEEK_HOURS, any::<bool>()).prop_map(|(hours, is_saved)| Event::Restore(hours, is_saved)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: ProptestConfig::default().cases / 16, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn in_a_year_of_backups_and_restores_each_promised_time_can_be_restored(
        (daily, monthly) in (1u32..15, 0u32..4),
        steps in prop::collection::vec((events(), 1u64..48), 380),
    ) {
        let backup = backup(&format!("keep = {{ daily = {daily}, monthly = {monthly} }}"));
        let hours = vec![(WalPoint { timeline: 1, position: SEGMENT }, 0)];
        let (ledger, timelines, stored, counted_on) = Default::default();
        let mut year = Year { backup, ledger, timelines, hours, stored, log_from: 0, needs_full: true, counted_on };
        year.save(None);
        for (event, hours) in steps {
            (0..hours).for_each(|_| year.go_on(year.now(), year.end(year.now()).timeline));
            match event {
                Event::Scheduled => year.save(None),
                Event::ByHand => year.save(Some((RetentionHold::Manual, WEEK_HOURS))),
                Event::Pinned => year.save(Some((RetentionHold::Pinned(String::new()), 1000 * WEEK_HOURS))),
                Event::Restore(hours, is_saved) => {
                    year.restore(year.now().saturating_sub(hours));
                    if is_saved {
                        year.save(None);
                    }
                }
            }
            year.check_promises();
        }
        prop_assert!(year.stored.len() < 200 && year.log_from > year.now() / 2, "retention has stopped");
    }
}
