use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::backup::ledger::{BackupLedger, LastBackup};
use crate::backup::shrink_detection::SizeSample;
use crate::backup::testing::{backup, snapshot};
use crate::backup::{BackupOrigin, LocalBackup};

#[test]
fn the_newest_good_backup_of_each_period_is_kept_with_its_chain() {
    // 2026-12-20 is a Sunday, and the clocks of Europe went back at 2026-10-25T01:00Z.
    let times = [
        ("a", "2025-12-31T23:59Z"),
        ("b", "2026-10-25T02:30+02:00"),
        ("c", "2026-10-25T02:30+01:00"),
        ("d", "2026-12-20T23:00Z"),
        ("e", "2026-12-21T08:00Z"),
        ("f", "2026-12-22T08:00Z"),
        ("g", "2026-12-22T08:30Z"),
    ];
    // `chains` and `marks` have one letter per backup. The marks are `i` for incomplete, `p` for a passed
    // restore test, and `u` for unclaimed. `expected` lists the outdated backups.
    for (rule, chains, marks, expected) in [
        ("last = 2", "", "", "abcde"),
        ("hourly = 5", "", "", "af"),
        ("daily = 2", "", "", "abcdf"),
        ("weekly = 2", "", "", "abcef"),
        ("monthly = 2", "", "", "abdef"),
        ("yearly = 7, last = 1", "", "", "bcdef"),
        ("last = 1", "abbddff", "", "abcde"),
        ("daily = 2", "abbddff", "", "abc"),
        ("daily = 2", "", "......i", "abcdg"),
        ("daily = 2", "", "....i..", "abcf"),
        ("last = 1", "", ".p.p...", "abcef"),
        ("last = 1", "abbddff", ".u.....", "ade"),
    ] {
        let backup = backup(&format!("keep = {{ {rule} }}"));
        let marked_snapshot = |(index, (id, time)): (usize, (&str, &str))| BackupSnapshot {
            chain: chains.get(index..=index).map(str::to_owned),
            complete: marks.get(index..=index) != Some("i"),
            restore_tested: marks.get(index..=index) == Some("p"),
            owner: if marks.get(index..=index) == Some("u") {
                SnapshotOwner::Unclaimed
            } else {
                SnapshotOwner::Own
            },
            ..snapshot(id, time::parse(time).unwrap())
        };
        let snapshots: Vec<BackupSnapshot> = times.into_iter().enumerate().map(marked_snapshot).collect();
        let now = time::parse("2026-12-24T00:00Z").unwrap();
        let outdated =
            find_outdated(&snapshots, &backup.settings.retention.unwrap(), &BackupSeries::default(), now);
        assert_eq!(
            outdated.iter().map(|snapshot| &*snapshot.id).collect::<String>(),
            expected,
            "{rule} {chains} {marks}"
        );
    }
}

/// An event in the history of a backup with two repositories.
#[derive(Clone, Copy, Debug)]
enum BackupEvent {
    Good,
    Empty,
    Incomplete,
    /// The host's clock is a week ahead.
    FutureDated,
    FromOtherCluster,
    FromClusterWithSameName,
    FromEarlierVersion,
    RestoreTest,
    SizeAccepted,
}

/// The content of the repositories, and facts about it that are tracked independently of the code under test.
struct RetentionModel {
    backup: LocalBackup,
    ledger: BackupLedger,
    snapshots_by_repository: [Vec<BackupSnapshot>; 2],
    foreign_ids: BTreeSet<String>,
    non_empty_ids: BTreeSet<String>,
    restore_tested: BTreeSet<String>,
    /// The size of the last complete backup.
    last_bytes: u64,
    /// The size that an operator expects.
    expected_bytes: u64,
    is_deletion_held: bool,
    deleted: usize,
}

impl RetentionModel {
    fn add(&mut self, index: usize, event: BackupEvent, now: SystemTime, begins_chain: bool) {
        let id = format!("{index}-{}", time::unix_seconds(now));
        let own = self.backup.origin.clone();
        let origin = match event {
            BackupEvent::FromOtherCluster => Some(BackupOrigin { cluster: "other".to_owned(), ..own }),
            BackupEvent::FromClusterWithSameName => {
                Some(BackupOrigin { machine_id: "other".to_owned(), ..own })
            }
            BackupEvent::FromEarlierVersion => None,
            BackupEvent::Good | BackupEvent::Empty | BackupEvent::Incomplete | BackupEvent::FutureDated => {
                Some(own)
            }
            BackupEvent::RestoreTest | BackupEvent::SizeAccepted => return,
        };
        let is_own = origin.as_ref() == Some(&self.backup.origin);
        let ahead = Duration::from_secs(if matches!(event, BackupEvent::FutureDated) {
            7 * SECONDS_PER_DAY + 1
        } else {
            0
        });
        let last = if begins_chain { None } else { self.snapshots_by_repository[index].last() };
        let new = BackupSnapshot {
            origin,
            owner: SnapshotOwner::Unclaimed,
            complete: !matches!(event, BackupEvent::Incomplete),
            chain: Some(last.map_or(id.as_str(), chain_id).to_owned()),
            repository: self.backup.settings.repositories[index].location.clone(),
            ..snapshot(&id, now + ahead)
        };
        if !is_own {
            self.foreign_ids.insert(id);
        } else if new.complete {
            self.last_bytes = if matches!(event, BackupEvent::Empty) { 0 } else { 1 << 20 };
            self.is_deletion_held |= self.last_bytes < self.expected_bytes;
            self.expected_bytes = self.expected_bytes.max(self.last_bytes);
            if self.last_bytes > 0 {
                self.non_empty_ids.insert(id);
            }
            self.ledger.repository_entry_mut(&self.backup, &new.repository).last_backup =
                Some(LastBackup { time_ms: new.time_ms(), run_started_ms: 0 });
            self.ledger
                .series_mut(&self.backup)
                .sizes
                .record(SizeSample::new(&new, self.last_bytes, Vec::new()), &[]);
        }
        self.snapshots_by_repository[index].push(new);
    }

    fn newest(&self, index: usize, predicate: impl Fn(&BackupSnapshot) -> bool) -> Option<BackupSnapshot> {
        let own = self.snapshots_by_repository[index]
            .iter()
            .filter(|snapshot| !self.foreign_ids.contains(&snapshot.id));
        own.filter(|snapshot| predicate(snapshot)).max_by_key(|snapshot| snapshot.time).cloned()
    }

    fn pass_restore_test(&mut self, index: usize) {
        if let Some(newest) = self.newest(index, |snapshot| snapshot.complete) {
            self.ledger.record_restore_test(&self.backup, &newest, true);
            self.restore_tested.insert(newest.id);
        }
    }

    fn apply_retention(&mut self, index: usize, now: SystemTime) {
        let listed =
            self.ledger.annotate_snapshots(&self.backup, self.snapshots_by_repository[index].clone());
        let series = self.ledger.series(&self.backup);
        let outdated = find_outdated(&listed, &self.backup.settings.retention.unwrap(), &series, now);
        let deleted_ids: BTreeSet<String> = outdated.iter().map(|snapshot| snapshot.id.clone()).collect();
        assert!(deleted_ids.is_empty() || !self.is_deletion_held, "deleted after a shrink");
        assert!(deleted_ids.is_disjoint(&self.foreign_ids), "a foreign backup");
        let protected = [
            ("complete", self.newest(index, |snapshot| snapshot.complete)),
            ("proven", self.newest(index, |snapshot| self.restore_tested.contains(&snapshot.id))),
            ("with data", self.newest(index, |snapshot| self.non_empty_ids.contains(&snapshot.id))),
        ];
        for (kind, newest) in protected {
            assert!(
                newest.is_none_or(|snapshot| !deleted_ids.contains(&snapshot.id)),
                "the newest backup that is {kind}"
            );
        }
        let affected_chains: BTreeSet<String> = self.snapshots_by_repository[index]
            .extract_if(.., |snapshot| deleted_ids.contains(&snapshot.id))
            .map(|snapshot| chain_id(&snapshot).to_owned())
            .collect();
        assert!(
            self.snapshots_by_repository[index]
                .iter()
                .all(|snapshot| !affected_chains.contains(chain_id(snapshot))),
            "a part of a chain"
        );
        self.deleted += deleted_ids.len();
    }
}

fn events() -> impl Strategy<Value = BackupEvent> {
    let others = [
        BackupEvent::Incomplete,
        BackupEvent::FromOtherCluster,
        BackupEvent::FromClusterWithSameName,
        BackupEvent::FromEarlierVersion,
        BackupEvent::RestoreTest,
    ];
    prop_oneof![
        16 => Just(BackupEvent::Good),
        12 => prop::sample::select(others.to_vec()),
        3 => Just(BackupEvent::Empty),
        3 => Just(BackupEvent::SizeAccepted),
        1 => Just(BackupEvent::FutureDated),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn retention_never_deletes_a_foreign_backup_or_the_last_good_one(
        (last, daily, weekly) in (1u32..4, 0u32..4, 0u32..3),
        // Each step has an event, the hours since the previous step, the availability of each repository, and
        // whether it begins a chain.
        steps in prop::collection::vec((events(), 1u64..60, prop::array::uniform2(prop::bool::weighted(0.85)), prop::bool::weighted(0.7)), 1..80),
    ) {
        let backup = backup(&format!("keep = {{ last = {last}, daily = {daily}, weekly = {weekly} }}"));
        let (ledger, snapshots_by_repository, foreign_ids, non_empty_ids, restore_tested) = Default::default();
        let mut model = RetentionModel { backup, ledger, snapshots_by_repository, foreign_ids, non_empty_ids, restore_tested, last_bytes: 0, expected_bytes: 0, is_deletion_held: false, deleted: 0 };
        let mut now = time::parse("2026-01-01T00:00Z").unwrap();
        // Every history ends with three weeks of good backups whose size is accepted, so deletion must
        // resume.
        let daily_step = |event| (event, 24, [true; 2], true);
        let end = [daily_step(BackupEvent::Good), daily_step(BackupEvent::SizeAccepted)].into_iter().chain([daily_step(BackupEvent::Good); 21]);
        for (event, hours, is_available, begins_chain) in steps.into_iter().chain(end) {
            now += Duration::from_secs(hours * 3600);
            if matches!(event, BackupEvent::SizeAccepted) && model.is_deletion_held {
                model.ledger.series_mut(&model.backup).sizes.accept_last_size();
                model.expected_bytes = model.last_bytes;
                model.is_deletion_held = false;
                // Once an operator has accepted an empty backup, the earlier non-empty ones may be deleted.
                if model.last_bytes == 0 {
                    model.non_empty_ids.clear();
                }
            }
            let available = || (0..2).filter(|index| is_available[*index]);
            available().for_each(|index| model.add(index, event, now, begins_chain));
            if matches!(event, BackupEvent::RestoreTest) {
                available().for_each(|index| model.pass_restore_test(index));
            }
            available().for_each(|index| model.apply_retention(index, now));
        }
        prop_assert!(model.deleted >= 20, "only {} were deleted", model.deleted);
    }
}
