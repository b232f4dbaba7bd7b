//! How much WAL this copy has seen on the other hosts. A host that has less later was rolled back, as by a snapshot of its disk, which also
//! rolls back all that Palisade has stored there (SAFE-13).

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use palisade_client::format_versions::REPLICA_FILE;
use palisade_core::status::WalPosition;
use palisade_os::file::{self, Durability, FileAccess};
use palisade_postgres::Lsn;
use palisade_postgres::files::WAL_POSITIONS_FILE;
use palisade_proto::HostId;
use serde::{Deserialize, Serialize};

/// How often positions are stored that only grow. After a power failure, a primary has forgotten at most this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// So many starts without a new timeline are remembered.
const RESUMED_MAX: usize = 100;

/// The content of [`WAL_POSITIONS_FILE`]. It lies in the data directory, so that it is rolled back together with the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SeenPositions {
    /// The host that has written the file. A new copy still has the file of its primary.
    host: Option<HostId>,
    pub(super) seen_on: BTreeMap<HostId, WalPosition>,
    /// All WAL of this standby has come from that host.
    #[serde(rename = "source")]
    pub(super) wal_source: Option<HostId>,
    /// A primary has turned out to lack WAL that this copy has seen there.
    #[serde(rename = "is_ahead")]
    pub(super) is_ahead_of_primary: bool,
    /// This copy was last a primary whose commits waited for no other copy.
    #[serde(default)]
    #[serde(rename = "was_alone")]
    pub(super) was_unreplicated_primary: bool,
    /// The last commit that this standby has applied, by the clock of `wal_source`.
    pub(super) newest_write_ms: Option<u64>,
    /// Where and when this host has gone on as the primary without a new timeline. PostgreSQL's history has no line about that.
    resumed: Vec<(WalPosition, u64)>,
}

/// When changed positions go to the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaveUrgency {
    /// Every [`SAVE_INTERVAL`] while they only grow, and otherwise at once.
    WhenDue,
    AtOnce,
    /// Before the next step, unless the disk refuses them.
    AndWait,
}

impl SeenPositions {
    pub(super) fn new(host: HostId) -> Self {
        Self { host: Some(host), ..Self::default() }
    }

    pub(super) fn resume_at(&mut self, position: WalPosition, now_ms: u64) {
        self.resumed.push((position, now_ms));
        self.resumed.drain(..self.resumed.len().saturating_sub(RESUMED_MAX));
    }

    /// The position that a primary on this host must have had.
    pub(super) fn expected_position_of(&self, host: HostId) -> Option<&WalPosition> {
        self.seen_on.get(&host).or_else(|| self.seen_on.values().find(|_| self.is_ahead_of_primary))
    }

    /// Whether this host has gone on from an earlier position, after it had been at `seen`.
    pub(super) fn was_rolled_back(&self, seen: &WalPosition, seen_ms: u64) -> bool {
        self.resumed.iter().any(|(at, at_ms)| at.is_before(seen) && *at_ms > seen_ms)
    }

    /// This primary sees that a standby has applied so much. A standby that was rolled back does not lower the position.
    pub(super) fn record_standby(&mut self, host: HostId, position: WalPosition) {
        (self.wal_source, self.is_ahead_of_primary) = (None, false);
        if self.seen_on.get(&host).is_none_or(|before| !position.is_before(before)) {
            self.seen_on.insert(host, position);
        }
    }

    /// This standby receives WAL from `host`, at first maybe that of an earlier timeline.
    pub(super) fn record_primary(&mut self, host: HostId, position: WalPosition) {
        let seen = self.seen_on.get(&host).filter(|_| self.wal_source == Some(host));
        if seen.is_none_or(|seen| !position.is_before(seen)) {
            self.begin_to_follow(host, position);
        }
    }

    /// `host` has all WAL of this standby. A third host may have been rewound to follow that host too, so it is forgotten.
    pub(super) fn begin_to_follow(&mut self, host: HostId, position: WalPosition) {
        (self.seen_on, self.wal_source, self.is_ahead_of_primary) =
            ([(host, position)].into(), Some(host), false);
        self.was_unreplicated_primary = false;
    }

    /// This standby has applied so much of the WAL on its disk. Its source may have begun a timeline since the last reading.
    pub(super) fn record_own_replay(&mut self, timeline: u32, replayed: Lsn) {
        let seen = self.wal_source.and_then(|source| self.seen_on.get_mut(&source));
        if let Some(seen) = seen.filter(|seen| seen.timeline <= timeline && seen.lsn < replayed.0) {
            seen.timeline = timeline;
            seen.lsn = replayed.0;
        }
    }

    fn has_only_grown_since(&self, earlier: &Self) -> bool {
        let timeline = |(host, seen): (&HostId, &WalPosition)| (*host, seen.timeline);
        (self.wal_source, self.is_ahead_of_primary, self.was_unreplicated_primary, &self.resumed)
            == (
                earlier.wal_source,
                earlier.is_ahead_of_primary,
                earlier.was_unreplicated_primary,
                &earlier.resumed,
            )
            && self.seen_on.iter().map(timeline).eq(earlier.seen_on.iter().map(timeline))
    }
}

/// The file with the positions. A thread writes it, because the keeper has to notice a disk that hangs.
pub(super) struct PositionsFile {
    path: PathBuf,
    saved: SeenPositions,
    writer: Option<(Instant, JoinHandle<()>)>,
}

impl PositionsFile {
    pub(super) fn new(data: &Path) -> Self {
        Self { path: data.join(WAL_POSITIONS_FILE), saved: SeenPositions::default(), writer: None }
    }

    pub(super) fn read(&mut self, me: HostId) -> SeenPositions {
        // A damaged file knows no more than a missing one.
        let read = REPLICA_FILE.read::<SeenPositions>(&self.path).ok().flatten();
        self.saved = read.filter(|read| read.host == Some(me)).unwrap_or_else(|| SeenPositions::new(me));
        self.saved.clone()
    }

    /// Returns whether nothing is left to store.
    pub(super) fn save(&mut self, positions: &SeenPositions, saving: SaveUrgency) -> bool {
        if saving == SaveUrgency::AndWait {
            while !self.save(positions, SaveUrgency::AtOnce) {
                drop(self.writer.take().map(|(_, thread)| thread.join()));
            }
        }
        let is_writing = self.writer.as_ref().is_some_and(|(_, thread)| !thread.is_finished());
        if is_writing || *positions == self.saved {
            return !is_writing;
        }
        let is_due = self.writer.as_ref().is_none_or(|(at, _)| at.elapsed() > SAVE_INTERVAL);
        if saving == SaveUrgency::AtOnce || is_due || !positions.has_only_grown_since(&self.saved) {
            self.saved = positions.clone();
            let (path, bytes) = (self.path.clone(), REPLICA_FILE.encode(positions));
            let write = move || {
                let written = REPLICA_FILE.check_file_version(&path).and_then(|()| {
                    file::replace(&path, &bytes?, FileAccess::Mode(0o600), Durability::PowerFailure)
                });
                written.unwrap_or_else(|error| eprintln!("cannot write {}: {error}", path.display()));
            };
            self.writer = Some((Instant::now(), std::thread::spawn(write)));
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(timeline: u32, lsn: u64) -> WalPosition {
        WalPosition { system_identifier: "7".to_owned(), timeline, lsn }
    }

    #[test]
    fn safe_13_a_host_is_credited_only_with_wal_that_it_has_had() {
        let [b, c] = [1, 2].map(|number| HostId::new(number).unwrap());
        let mut positions = SeenPositions::default();
        positions.record_standby(c, at(1, 50));
        positions.record_standby(c, at(1, 20));
        positions.record_own_replay(1, Lsn(70));
        assert_eq!(positions.seen_on, [(c, at(1, 50))].into(), "a previous primary has WAL of its own");
        positions.record_primary(b, at(2, 40));
        positions.record_own_replay(2, Lsn(60));
        positions.record_own_replay(2, Lsn(10));
        positions.record_own_replay(3, Lsn(50));
        assert_eq!(positions.seen_on, [(b, at(2, 60))].into());
        positions.record_own_replay(3, Lsn(90));
        assert_eq!(positions.seen_on, [(b, at(3, 90))].into(), "the primary has started again after a crash");
    }

    #[test]
    fn safe_13_wal_that_has_arrived_between_two_looks_belongs_to_the_primary() {
        let (primary, mut positions) = (HostId::new(0).unwrap(), SeenPositions::default());
        positions.begin_to_follow(primary, at(3, 40));
        positions.record_primary(primary, at(2, 45));
        positions.record_own_replay(3, Lsn(60));
        assert_eq!(positions.seen_on, [(primary, at(3, 60))].into());
    }

    #[test]
    fn safe_13_only_a_later_start_from_an_earlier_position_has_gone_back() {
        for (lsn, ms, expected) in [(40, 999, false), (50, 1001, false), (40, 1001, true)] {
            let mut positions = SeenPositions::default();
            positions.resume_at(at(1, lsn), ms);
            assert_eq!(positions.was_rolled_back(&at(1, 50), 1000), expected, "{lsn} {ms}");
        }
    }

    #[test]
    fn a_copy_reads_only_its_own_file() {
        let [a, b] = [0, 1].map(|number| HostId::new(number).unwrap());
        let data = tempfile::tempdir().unwrap();
        let mut stored = PositionsFile::new(data.path());
        let mut positions = stored.read(a);
        positions.record_primary(b, at(2, 40));
        stored.save(&positions, SaveUrgency::AndWait);
        assert_eq!(
            std::fs::read_to_string(data.path().join(WAL_POSITIONS_FILE)).unwrap(),
            r#"{"format":1,"host":0,"seen_on":{"1":{"system":"7","timeline":2,"lsn":40}},"source":1,"is_ahead":false,"was_alone":false,"newest_write_ms":null,"resumed":[]}"#
        );
        assert_eq!(stored.read(a), positions);
        assert!(stored.read(b).seen_on.is_empty());
    }
}
