use std::time::Duration;

use proptest::prelude::*;

use super::*;
use crate::backup::ledger::BackupLedger;
use crate::backup::shrink_detection::SizeSample;
use crate::backup::testing::{backup, snapshot};
use crate::backup::{BackupOrigin, LocalBackup};

#[test]
fn the_last_good_backup_of_each_period_stays_with_its_chain() {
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
    // A mark for each backup: incomplete, proven, unclaimed.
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
        let marked = |(at, (id, time)): (usize, (&str, &str))| BackupSnapshot {
            chain: chains.get(at..=at).map(str::to_owned),
            complete: marks.get(at..=at) != Some("i"),
            restore_tested: marks.get(at..=at) == Some("p"),
            owner: if marks.get(at..=at) == Some("u") {
                SnapshotOwner::Unclaimed
            } else {
                SnapshotOwner::Own
            },
            ..snapshot(id, time::parse(time).unwrap())
        };
        let snapshots: Vec<BackupSnapshot> = times.into_iter().enumerate().map(marked).collect();
        let now = time::parse("2026-12-24T00:00Z").unwrap();
        let outdated =
            find_outdated(&snapshots, &backup.settings.retention.unwrap(), &BackupSeries::default(), now);
        assert_eq!(
            outdated.iter().map(|one| &*one.id).collect::<String>(),
            expected,
            "{rule} {chains} {marks}"
        );
    }
}

/// What happens to a backup with two repositories.
#[derive(Clone, Copy, Debug)]
enum Event {
    Good,
    Empty,
    Incomplete,
    /// The host's clock is a week ahead.
    FutureDated,
    OfOtherCluster,
    OfTwinCluster,
    OfEarlierVersion,
    Proof,
    Accepted,
}

/// The repositories, and what is true of them apart from the code under test.
struct History {
    backup: LocalBackup,
    ledger: BackupLedger,
    stored: [Vec<BackupSnapshot>; 2],
    foreign: BTreeSet<String>,
    with_data: BTreeSet<String>,
    proven: BTreeSet<String>,
    /// The size of the last complete backup, and the one that an operator expects.
    last: u64,
    expected: u64,
    is_held: bool,
    deleted: usize,
}

impl History {
    fn add(&mut self, at: usize, event: Event, now: SystemTime, begins_chain: bool) {
        let id = format!("{at}-{}", time::unix_seconds(now));
        let own = self.backup.origin.clone();
        let maker = match event {
            Event::OfOtherCluster => Some(BackupOrigin { cluster: "other".to_owned(), ..own }),
            Event::OfTwinCluster => Some(BackupOrigin { machine_id: "other".to_owned(), ..own }),
            Event::OfEarlierVersion => None,
            Event::Good | Event::Empty | Event::Incomplete | Event::FutureDated => Some(own),
            Event::Proof | Event::Accepted => return,
        };
        let is_own = maker.as_ref() == Some(&self.backup.origin);
        let ahead = Duration::from_secs(if matches!(event, Event::FutureDated) { 7 * DAY_S + 1 } else { 0 });
        let last = self.stored[at].last().filter(|_| !begins_chain);
        let new = BackupSnapshot {
            origin: maker,
            owner: SnapshotOwner::Unclaimed,
            complete: !matches!(event, Event::Incomplete),
            chain: Some(last.map_or(id.as_str(), chain_id).to_owned()),
            repository: self.backup.settings.repositories[at].location.clone(),
            ..snapshot(&id, now + ahead)
        };
        if !is_own {
            self.foreign.insert(id);
        } else if new.complete {
            self.last = if matches!(event, Event::Empty) { 0 } else { 1 << 20 };
            self.is_held |= self.last < self.expected;
            self.expected = self.expected.max(self.last);
            self.with_data.extend((self.last > 0).then_some(id));
            self.ledger.repository_entry_mut(&self.backup, &new.repository).last_backup_and_run_ms =
                Some((new.time_ms(), 0));
            self.ledger
                .series_mut(&self.backup)
                .sizes
                .record(SizeSample::new(&new, self.last, Vec::new()), &[]);
        }
        self.stored[at].push(new);
    }

    fn newest(&self, at: usize, is_wanted: impl Fn(&BackupSnapshot) -> bool) -> Option<BackupSnapshot> {
        let own = self.stored[at].iter().filter(|one| !self.foreign.contains(&one.id));
        own.filter(|one| is_wanted(one)).max_by_key(|one| one.time).cloned()
    }

    fn prove(&mut self, at: usize) {
        if let Some(newest) = self.newest(at, |one| one.complete) {
            self.ledger.record_restore_test(&self.backup, &newest, true);
            self.proven.insert(newest.id);
        }
    }

    fn apply_keep(&mut self, at: usize, now: SystemTime) {
        let listed = self.ledger.annotate_snapshots(&self.backup, self.stored[at].clone());
        let series = self.ledger.series(&self.backup);
        let outdated = find_outdated(&listed, &self.backup.settings.retention.unwrap(), &series, now);
        let gone: BTreeSet<String> = outdated.iter().map(|one| one.id.clone()).collect();
        assert!(gone.is_empty() || !self.is_held, "deleted after a shrink");
        assert!(gone.is_disjoint(&self.foreign), "a foreign backup");
        let guarded = [
            ("complete", self.newest(at, |one| one.complete)),
            ("proven", self.newest(at, |one| self.proven.contains(&one.id))),
            ("with data", self.newest(at, |one| self.with_data.contains(&one.id))),
        ];
        for (kind, newest) in guarded {
            assert!(newest.is_none_or(|one| !gone.contains(&one.id)), "the newest backup that is {kind}");
        }
        let broken: BTreeSet<String> = self.stored[at]
            .extract_if(.., |one| gone.contains(&one.id))
            .map(|one| chain_id(&one).to_owned())
            .collect();
        assert!(self.stored[at].iter().all(|one| !broken.contains(chain_id(one))), "a part of a chain");
        self.deleted += gone.len();
    }
}

fn events() -> impl Strategy<Value = Event> {
    let others = [
        Event::Incomplete,
        Event::OfOtherCluster,
        Event::OfTwinCluster,
        Event::OfEarlierVersion,
        Event::Proof,
    ];
    prop_oneof![
        16 => Just(Event::Good),
        12 => prop::sample::select(others.to_vec()),
        3 => Just(Event::Empty),
        3 => Just(Event::Accepted),
        1 => Just(Event::FutureDated),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn retention_never_deletes_a_foreign_backup_nor_the_last_good_one(
        (last, daily, weekly) in (1u32..4, 0u32..4, 0u32..3),
        // Each with the hours before it, the repositories that are there, and whether it is a full backup.
        steps in prop::collection::vec((events(), 1u64..60, prop::array::uniform2(prop::bool::weighted(0.85)), prop::bool::weighted(0.7)), 1..80),
    ) {
        let backup = backup(&format!("keep = {{ last = {last}, daily = {daily}, weekly = {weekly} }}"));
        let (ledger, stored, foreign, with_data, proven) = Default::default();
        let mut history = History { backup, ledger, stored, foreign, with_data, proven, last: 0, expected: 0, is_held: false, deleted: 0 };
        let mut now = time::parse("2026-01-01T00:00Z").unwrap();
        // Afterwards, old backups must go again: three weeks of good ones, whose size is accepted.
        let calm = |event| (event, 24, [true; 2], true);
        let end = [calm(Event::Good), calm(Event::Accepted)].into_iter().chain([calm(Event::Good); 21]);
        for (event, hours, are_there, begins_chain) in steps.into_iter().chain(end) {
            now += Duration::from_secs(hours * 3600);
            if matches!(event, Event::Accepted) && history.is_held {
                history.ledger.series_mut(&history.backup).sizes.accept_last_size();
                (history.expected, history.is_held) = (history.last, false);
                // An operator who accepts an empty backup gives up the data.
                history.with_data.retain(|_| history.last > 0);
            }
            let there = || (0..2).filter(|at| are_there[*at]);
            there().for_each(|at| history.add(at, event, now, begins_chain));
            there().filter(|_| matches!(event, Event::Proof)).for_each(|at| history.prove(at));
            there().for_each(|at| history.apply_keep(at, now));
        }
        prop_assert!(history.deleted >= 20, "only {} were deleted", history.deleted);
    }
}
