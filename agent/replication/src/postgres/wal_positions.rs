//! Records how much WAL this replica has seen on the other hosts.
//!
//! If a host later has less, it was rolled back, for example to a snapshot of its disk. That also rolls back
//! everything that Palisade has stored on it, so only another host can notice. This protects acknowledged
//! writes (SAFE-13).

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

/// How often the positions are saved while they only grow. A power failure loses the updates of at most this
/// period.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of entries in `SeenPositions::resumed`.
const RESUMED_MAX: usize = 100;

/// The content of [`WAL_POSITIONS_FILE`]. The file is in the data directory, so that it is rolled back
/// together with the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SeenPositions {
    /// The host that wrote the file. A newly rebuilt replica has a copy of its primary's file, which must be
    /// ignored.
    host: Option<HostId>,
    /// The latest WAL position that this replica has seen on each of the other hosts.
    pub(super) seen_on: BTreeMap<HostId, WalPosition>,
    /// The host from which all WAL of this standby has come.
    #[serde(rename = "source")]
    pub(super) wal_source: Option<HostId>,
    /// Whether a primary has turned out to lack WAL that this replica has seen on it.
    #[serde(rename = "is_ahead")]
    pub(super) is_ahead_of_primary: bool,
    /// Whether this replica was last a primary whose commits waited for no standby.
    #[serde(default)]
    #[serde(rename = "was_alone")]
    pub(super) was_unreplicated_primary: bool,
    /// The time of the last commit that this standby has replayed, by the clock of `wal_source`.
    pub(super) newest_write_ms: Option<u64>,
    /// The positions and times (Unix milliseconds) at which this host resumed as the primary without a new
    /// timeline. PostgreSQL's history does not record that.
    resumed: Vec<(WalPosition, u64)>,
}

/// When changed positions are written to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SaveUrgency {
    /// Every [`SAVE_INTERVAL`] while they only grow, and otherwise at once.
    WhenDue,
    AtOnce,
    /// Immediately, waiting until the write has finished or failed.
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

    /// Returns the position that a primary on `host` must have reached. A replica that is known to be ahead
    /// expects any primary to have what it saw on another host.
    pub(super) fn expected_position_of(&self, host: HostId) -> Option<&WalPosition> {
        match self.seen_on.get(&host) {
            None if self.is_ahead_of_primary => self.seen_on.values().next(),
            seen => seen,
        }
    }

    /// Whether this host has lost WAL. That is the case if another host saw it at `seen` at the time
    /// `seen_ms`, and it later resumed as the primary from an earlier position.
    pub(super) fn was_rolled_back(&self, seen: &WalPosition, seen_ms: u64) -> bool {
        self.resumed.iter().any(|(position, resumed_ms)| position.is_before(seen) && *resumed_ms > seen_ms)
    }

    /// On a primary, records the position that a standby has replayed. The recorded position never decreases,
    /// even if the standby was rolled back.
    pub(super) fn record_standby(&mut self, host: HostId, position: WalPosition) {
        self.wal_source = None;
        self.is_ahead_of_primary = false;
        if self.seen_on.get(&host).is_none_or(|previous| !position.is_before(previous)) {
            self.seen_on.insert(host, position);
        }
    }

    /// On a standby, records the position received from the primary on `host`. At first, that WAL may belong
    /// to an earlier timeline.
    pub(super) fn record_primary(&mut self, host: HostId, position: WalPosition) {
        let seen = if self.wal_source == Some(host) { self.seen_on.get(&host) } else { None };
        if seen.is_none_or(|seen| !position.is_before(seen)) {
            self.begin_to_follow(host, position);
        }
    }

    /// Records that `host` has all WAL of this standby. The positions of other hosts are forgotten, because
    /// they may have been rewound to follow `host` too.
    pub(super) fn begin_to_follow(&mut self, host: HostId, position: WalPosition) {
        self.seen_on = [(host, position)].into();
        self.wal_source = Some(host);
        self.is_ahead_of_primary = false;
        self.was_unreplicated_primary = false;
    }

    /// On a standby, advances the position seen on `wal_source` to the end of the locally replayed WAL, all
    /// of which came from that host. The source may have started a new timeline since the last reading.
    pub(super) fn record_own_replay(&mut self, timeline: u32, replayed: Lsn) {
        let seen = self.wal_source.and_then(|source| self.seen_on.get_mut(&source));
        if let Some(seen) = seen.filter(|seen| seen.timeline <= timeline && seen.lsn < replayed.0) {
            seen.timeline = timeline;
            seen.lsn = replayed.0;
        }
    }

    fn has_only_grown_since(&self, earlier: &Self) -> bool {
        let timeline = |(host, seen): (&HostId, &WalPosition)| (*host, seen.timeline);
        self.wal_source == earlier.wal_source
            && self.is_ahead_of_primary == earlier.is_ahead_of_primary
            && self.was_unreplicated_primary == earlier.was_unreplicated_primary
            && self.resumed == earlier.resumed
            && self.seen_on.iter().map(timeline).eq(earlier.seen_on.iter().map(timeline))
    }
}

/// The file with the positions. It is written on a thread, so that a hung disk does not block the caller,
/// which has to detect such a disk.
pub(super) struct PositionsFile {
    path: PathBuf,
    saved: SeenPositions,
    writer: Option<(Instant, JoinHandle<()>)>,
}

impl PositionsFile {
    pub(super) fn new(data: &Path) -> Self {
        Self { path: data.join(WAL_POSITIONS_FILE), saved: SeenPositions::default(), writer: None }
    }

    pub(super) fn read(&mut self, local_host: HostId) -> SeenPositions {
        // A damaged file is treated like a missing one.
        let stored = REPLICA_FILE.read::<SeenPositions>(&self.path).ok().flatten();
        self.saved = stored
            .filter(|stored| stored.host == Some(local_host))
            .unwrap_or_else(|| SeenPositions::new(local_host));
        self.saved.clone()
    }

    /// Starts a write if one is needed and due. Returns whether nothing is left to write.
    pub(super) fn save(&mut self, positions: &SeenPositions, urgency: SaveUrgency) -> bool {
        if urgency == SaveUrgency::AndWait {
            while !self.save(positions, SaveUrgency::AtOnce) {
                if let Some((_, thread)) = self.writer.take() {
                    drop(thread.join());
                }
            }
        }

        let is_writing = self.writer.as_ref().is_some_and(|(_, thread)| !thread.is_finished());
        if is_writing || *positions == self.saved {
            return !is_writing;
        }

        let is_due = self.writer.as_ref().is_none_or(|(started_at, _)| started_at.elapsed() > SAVE_INTERVAL);
        if urgency == SaveUrgency::AtOnce || is_due || !positions.has_only_grown_since(&self.saved) {
            self.saved = positions.clone();
            let path = self.path.clone();
            let bytes = REPLICA_FILE.encode(positions);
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

    fn position(timeline: u32, lsn: u64) -> WalPosition {
        WalPosition { system_identifier: "7".to_owned(), timeline, lsn }
    }

    #[test]
    fn safe_13_replayed_wal_is_attributed_only_to_its_source() {
        let [b, c] = [1, 2].map(|number| HostId::new(number).unwrap());
        let mut positions = SeenPositions::default();
        positions.record_standby(c, position(1, 50));
        positions.record_standby(c, position(1, 20));
        positions.record_own_replay(1, Lsn(70));
        assert_eq!(positions.seen_on, [(c, position(1, 50))].into(), "a previous primary has WAL of its own");
        positions.record_primary(b, position(2, 40));
        positions.record_own_replay(2, Lsn(60));
        positions.record_own_replay(2, Lsn(10));
        positions.record_own_replay(3, Lsn(50));
        assert_eq!(positions.seen_on, [(b, position(2, 60))].into());
        positions.record_own_replay(3, Lsn(90));
        assert_eq!(
            positions.seen_on,
            [(b, position(3, 90))].into(),
            "the primary has started again after a crash"
        );
    }

    #[test]
    fn safe_13_wal_received_between_readings_is_attributed_to_the_primary() {
        let primary = HostId::new(0).unwrap();
        let mut positions = SeenPositions::default();
        positions.begin_to_follow(primary, position(3, 40));
        positions.record_primary(primary, position(2, 45));
        positions.record_own_replay(3, Lsn(60));
        assert_eq!(positions.seen_on, [(primary, position(3, 60))].into());
    }

    #[test]
    fn safe_13_only_a_later_start_from_an_earlier_position_is_a_rollback() {
        for (lsn, ms, expected) in [(40, 999, false), (50, 1001, false), (40, 1001, true)] {
            let mut positions = SeenPositions::default();
            positions.resume_at(position(1, lsn), ms);
            assert_eq!(positions.was_rolled_back(&position(1, 50), 1000), expected, "{lsn} {ms}");
        }
    }

    #[test]
    fn a_replica_ignores_the_file_of_another_host() {
        let [a, b] = [0, 1].map(|number| HostId::new(number).unwrap());
        let data = tempfile::tempdir().unwrap();
        let mut stored = PositionsFile::new(data.path());
        let mut positions = stored.read(a);
        positions.record_primary(b, position(2, 40));
        stored.save(&positions, SaveUrgency::AndWait);
        assert_eq!(
            std::fs::read_to_string(data.path().join(WAL_POSITIONS_FILE)).unwrap(),
            r#"{"format":1,"host":0,"seen_on":{"1":{"system":"7","timeline":2,"lsn":40}},"source":1,"is_ahead":false,"was_alone":false,"newest_write_ms":null,"resumed":[]}"#
        );
        assert_eq!(stored.read(a), positions);
        assert!(stored.read(b).seen_on.is_empty());
    }
}
