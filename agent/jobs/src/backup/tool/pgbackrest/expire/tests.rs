//! Tests that retention never deletes WAL or backups that point-in-time recovery still needs.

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
const SEGMENT_BYTES: u64 = 16 << 20;

#[test]
fn wal_is_kept_from_the_newest_deleted_or_oldest_needed_backup_onwards() {
    let fulls = ["b", "d", "f", "h"];
    assert_eq!(full_backups_keeping_wal(&fulls, "a", &["h"]), 4);
    assert_eq!(full_backups_keeping_wal(&fulls, "c", &["h"]), 3);
    assert_eq!(full_backups_keeping_wal(&fulls, "g", &["h"]), 2);
    assert_eq!(full_backups_keeping_wal(&fulls, "g", &["b", "h"]), 4);
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Scheduled,
    Manual,
    Pinned,
    /// A restore to an earlier time. The backup that follows it may fail.
    Restore {
        hours_back: u64,
        is_followed_by_backup: bool,
    },
}

/// A simulated database and its repository. Time advances in whole hours.
struct Simulation {
    backup: LocalBackup,
    ledger: BackupLedger,
    timelines: Timelines,
    /// For each hour, the end of the WAL and the *parent* hour, whose data the database started from. That is
    /// the previous hour, except after a restore.
    hours: Vec<(WalPoint, u64)>,
    /// The backups in the repository, each with the hour in which it was made.
    stored: Vec<(u64, BackupSnapshot)>,
    /// The WAL before this hour has been deleted.
    first_wal_hour: u64,
    needs_full: bool,
    /// The hour of each manual or pinned backup, and the hour until which it must be kept.
    held_backups: Vec<(u64, u64)>,
}

fn time_of_hour(hour: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(hour * HOUR_S)
}

impl Simulation {
    fn now(&self) -> u64 {
        self.hours.len() as u64 - 1
    }

    fn wal_end_at(&self, hour: u64) -> WalPoint {
        self.hours[hour as usize].0
    }

    fn advance_hour(&mut self, from: u64, timeline: u32) {
        self.hours
            .push((WalPoint { timeline, position: self.wal_end_at(from).position + SEGMENT_BYTES }, from));
    }

    fn restore(&mut self, hour: u64) {
        let WalPoint { timeline, position } = self.wal_end_at(hour);
        let new_timeline = self.wal_end_at(self.now()).timeline + 1;
        self.advance_hour(hour, new_timeline);
        let reason =
            format!("before; restored by Palisade at {}", time::format_utc(time_of_hour(self.now())));
        self.timelines.add_history_file(
            new_timeline,
            &format!("{timeline}\t{:X}/{:X}\t{reason}", position >> 32, position as u32),
        );
        self.needs_full = true;
    }

    fn save(&mut self, hold: Option<(RetentionHold, u64)>) {
        let now = self.now();
        let id = format!("{now:05}");
        let last = self.stored.last().and_then(|(_, last)| last.chain.clone());
        let can_continue_chain =
            |full: &String| !self.needs_full && full.parse::<u64>().unwrap() + WEEK_HOURS > now;
        let new = BackupSnapshot {
            chain: last.filter(can_continue_chain).or(Some(id.clone())),
            ..snapshot(&id, time_of_hour(now))
        };
        self.needs_full = false;
        if let Some((hold, hours)) = hold {
            self.ledger.repository_entry_mut(&self.backup, &new.repository).holds.set(&new, hold);
            self.held_backups.push((now, now + hours));
        }
        self.stored.push((now, new));
        self.expire();
    }

    fn expire(&mut self) {
        let ends: Vec<_> =
            self.stored.iter().map(|(hour, _)| (self.wal_end_at(*hour), hour * HOUR_S)).collect();
        self.timelines.backup_ends.clone_from(&ends);
        let since = self.now().saturating_sub(WEEK_HOURS) * HOUR_S;
        let bases =
            self.timelines.base_backups_since(since, &ends, SegmentSize::from_bytes(SEGMENT_BYTES).unwrap());
        let needed = self.stored.iter().filter(|(hour, _)| bases.contains(&self.wal_end_at(*hour)));
        let (ids, chains): (Vec<_>, Vec<_>) =
            needed.map(|(_, snapshot)| (snapshot.id.clone(), snapshot.chain.clone().unwrap())).unzip();
        let all = self.ledger.annotate_snapshots(
            &self.backup,
            self.stored.iter().map(|(_, snapshot)| snapshot.clone()).collect(),
        );
        let series = self.ledger.series(&self.backup);
        let mut outdated = retention::find_outdated(
            &all,
            &self.backup.settings.retention.unwrap(),
            &series,
            time_of_hour(self.now()),
        );
        outdated.exclude(&ids);
        let Some(newest) = outdated.last() else { return };
        self.stored.retain(|(_, snapshot)| outdated.iter().all(|deleted| deleted.id != snapshot.id));
        let mut fulls: Vec<&str> =
            self.stored.iter().filter_map(|(_, snapshot)| snapshot.chain.as_deref()).collect();
        fulls.dedup();
        let count_with_wal = full_backups_keeping_wal(
            &fulls,
            &newest.id,
            &chains.iter().map(String::as_str).collect::<Vec<_>>(),
        );
        self.first_wal_hour =
            self.first_wal_hour.max(fulls[fulls.len().saturating_sub(count_with_wal)].parse().unwrap());
    }

    fn check_guarantees(&self) {
        let stored: std::collections::BTreeSet<u64> = self.stored.iter().map(|(hour, _)| *hour).collect();
        let first = self.now().saturating_sub(WEEK_HOURS);
        // Only hours whose parent lies before the recovery window are checked. All other hours in the window
        // descend from one of those, and can be restored if it can.
        for wanted in (first..=self.now()).filter(|hour| self.hours[*hour as usize].1 < first) {
            let mut hour = wanted;
            while !stored.contains(&hour) {
                assert!(hour > self.first_wal_hour, "hour {wanted} is lost in hour {}", self.now());
                hour = self.hours[hour as usize].1;
            }
        }
        assert!(
            self.first_wal_hour <= first,
            "the log begins in hour {} of {}",
            self.first_wal_hour,
            self.now()
        );
        assert!(self.held_backups.iter().all(|(hour, until)| stored.contains(hour) || *until <= self.now()));
    }
}

fn events() -> impl Strategy<Value = Event> {
    prop_oneof![
        80 => Just(Event::Scheduled),
        8 => Just(Event::Manual),
        1 => Just(Event::Pinned),
        8 => (1..WEEK_HOURS, any::<bool>()).prop_map(|(hours_back, is_followed_by_backup)| Event::Restore { hours_back, is_followed_by_backup }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, cases: ProptestConfig::default().cases / 16, max_shrink_iters: 0, ..ProptestConfig::default() })]

    #[test]
    fn the_recovery_window_stays_restorable_through_a_year_of_backups_and_restores(
        (daily, monthly) in (1u32..15, 0u32..4),
        steps in prop::collection::vec((events(), 1u64..48), 380),
    ) {
        let backup = backup(&format!("keep = {{ daily = {daily}, monthly = {monthly} }}"));
        let hours = vec![(WalPoint { timeline: 1, position: SEGMENT_BYTES }, 0)];
        let (ledger, timelines, stored, held_backups) = Default::default();
        let mut simulation = Simulation { backup, ledger, timelines, hours, stored, first_wal_hour: 0, needs_full: true, held_backups };
        simulation.save(None);
        for (event, hours) in steps {
            for _ in 0..hours {
                simulation.advance_hour(simulation.now(), simulation.wal_end_at(simulation.now()).timeline);
            }
            match event {
                Event::Scheduled => simulation.save(None),
                Event::Manual => simulation.save(Some((RetentionHold::Manual, WEEK_HOURS))),
                Event::Pinned => simulation.save(Some((RetentionHold::Pinned(String::new()), 1000 * WEEK_HOURS))),
                Event::Restore { hours_back, is_followed_by_backup } => {
                    simulation.restore(simulation.now().saturating_sub(hours_back));
                    if is_followed_by_backup {
                        simulation.save(None);
                    }
                }
            }
            simulation.check_guarantees();
        }
        prop_assert!(simulation.stored.len() < 200 && simulation.first_wal_hour > simulation.now() / 2, "retention has stopped");
    }
}
