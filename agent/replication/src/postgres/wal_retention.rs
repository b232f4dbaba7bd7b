//! How much WAL a server keeps for the other copies. A host that returns needs all WAL since it has left, or a copy of all data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use palisade_os::file;

use super::lineage::is_wal_segment;
use super::server::LocalServer;
use super::session::LocalSession;
use crate::files::free_and_total_bytes;

/// So much is kept while every copy follows: enough for a restart, and for `pg_rewind` after a takeover.
pub(super) const DEFAULT_KEEP_MIB: u64 = 1024;
/// The name of a segment begins with its timeline.
const TIMELINE_DIGITS: usize = 8;

/// Chooses `wal_keep_size` for the room that the disk has now. True if the settings have to be written again.
pub(super) fn adjust_keep_size(
    server: &LocalServer,
    session: &mut LocalSession,
    is_needed: bool,
) -> Result<bool, String> {
    let folder = server.data_folder.join("pg_wal");
    // PostgreSQL may remove a segment after the listing.
    let size = |path: &PathBuf| Some((path.file_name()?.to_str()?.to_owned(), path.metadata().ok()?.len()));
    let used = span_bytes(file::list(&folder)?.iter().filter_map(size));
    let (free, size) = free_and_total_bytes(&folder)?;
    let [between_checkpoints] =
        session.prepared_row("select (pg_size_bytes(current_setting('max_wal_size')) >> 20)::text")?;
    let wanted = wanted_mib(
        (used + free) >> 20,
        size >> 20,
        between_checkpoints.parse().unwrap_or(DEFAULT_KEEP_MIB),
        is_needed,
    );
    // Each change costs a reload.
    let kept = server.kept_wal_mib();
    let has_changed = wanted.abs_diff(kept) > kept / 16;
    if has_changed {
        server.kept_wal_mib.store(wanted, Ordering::Relaxed);
    }
    Ok(has_changed)
}

/// How much WAL these files have, as `wal_keep_size` counts it. Each takeover leaves another file for the same position, which takes room
/// and does not count.
fn span_bytes(files: impl Iterator<Item = (String, u64)>) -> u64 {
    let segments = files.filter(|(name, _)| is_wal_segment(name));
    let by_position: BTreeMap<String, u64> =
        segments.map(|(mut name, bytes)| (name.split_off(TIMELINE_DIGITS), bytes)).collect();
    by_position.values().sum()
}

/// `room` is what the WAL has and could still get. A fifth of the disk stays free, and twice what PostgreSQL writes until it next removes files.
fn wanted_mib(room: u64, disk: u64, between_checkpoints: u64, is_needed: bool) -> u64 {
    let usual = DEFAULT_KEEP_MIB.min(room / 2).max(1);
    let allowed = room.saturating_sub(disk / 5 + 2 * between_checkpoints);
    if is_needed { usual.max(allowed) } else { usual }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_host_gets_as_much_wal_as_the_disk_allows() {
        assert_eq!(wanted_mib(60_000, 100_000, 1000, false), 1024);
        assert_eq!(wanted_mib(60_000, 100_000, 1000, true), 38_000);
        assert_eq!(wanted_mib(15_000, 100_000, 1000, true), 1024);
        assert_eq!(wanted_mib(600, 100_000, 1000, true), 300);
        let files = [
            "000000010000000000000003",
            "000000020000000000000003",
            "000000020000000000000004",
            "00000002.history",
        ];
        assert_eq!(
            span_bytes(files.into_iter().map(|name| (name.to_owned(), 16))),
            32,
            "one position in two timelines"
        );
    }
}
