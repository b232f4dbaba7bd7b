//! Chooses how much WAL a server retains for the other replicas (`wal_keep_size`).
//!
//! A host that returns after an absence needs all WAL since it left, or else a full copy of the data. While a
//! standby is absent or far behind, the server therefore retains as much as the disk safely allows.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;

use palisade_os::file;

use super::lineage::is_wal_segment;
use super::server::LocalServer;
use super::session::LocalSession;
use crate::files::free_and_total_bytes;

/// The amount that is retained while every replica follows. It is enough for a restart, and for `pg_rewind`
/// after a takeover.
pub(super) const DEFAULT_KEEP_MIB: u64 = 1024;
/// The number of hexadecimal digits at the start of a segment's name that give its timeline.
const TIMELINE_DIGITS: usize = 8;

/// Chooses `wal_keep_size` for the current free space. `needs_old_wal` means that a standby is absent or far
/// behind. Returns whether the settings have to be written again.
pub(super) fn adjust_keep_size(
    server: &LocalServer,
    session: &mut LocalSession,
    needs_old_wal: bool,
) -> Result<bool, String> {
    let folder = server.data_folder.join("pg_wal");
    // PostgreSQL may remove a segment after the listing.
    let name_and_size =
        |path: &PathBuf| Some((path.file_name()?.to_str()?.to_owned(), path.metadata().ok()?.len()));
    let used = distinct_segment_bytes(file::list(&folder)?.iter().filter_map(name_and_size));
    let (free, disk_bytes) = free_and_total_bytes(&folder)?;
    let [max_wal_size] =
        session.prepared_row("select (pg_size_bytes(current_setting('max_wal_size')) >> 20)::text")?;

    let new_mib = compute_keep_size_mib(
        (used + free) >> 20,
        disk_bytes >> 20,
        max_wal_size.parse().unwrap_or(DEFAULT_KEEP_MIB),
        needs_old_wal,
    );

    // Small changes are ignored, because each change costs a reload.
    let current_mib = server.kept_wal_mib();
    let has_changed = new_mib.abs_diff(current_mib) > current_mib / 16;
    if has_changed {
        server.kept_wal_mib.store(new_mib, Ordering::Relaxed);
    }
    Ok(has_changed)
}

/// Returns the amount of WAL in these files, as `wal_keep_size` counts it. Each takeover leaves a second
/// segment for the same position, which uses space but is not counted.
fn distinct_segment_bytes(files: impl Iterator<Item = (String, u64)>) -> u64 {
    let segments = files.filter(|(name, _)| is_wal_segment(name));
    let by_position: BTreeMap<String, u64> =
        segments.map(|(mut name, bytes)| (name.split_off(TIMELINE_DIGITS), bytes)).collect();
    by_position.values().sum()
}

/// Computes `wal_keep_size` in MiB. `available_mib` is the current size of the WAL plus the free space.
///
/// Some space is always left free: a fifth of the disk, plus twice `max_wal_size`, because PostgreSQL removes
/// old WAL only at checkpoints.
fn compute_keep_size_mib(available_mib: u64, disk_mib: u64, max_wal_mib: u64, needs_old_wal: bool) -> u64 {
    let default_mib = DEFAULT_KEEP_MIB.min(available_mib / 2).max(1);
    let max_mib = available_mib.saturating_sub(disk_mib / 5 + 2 * max_wal_mib);
    if needs_old_wal { default_mib.max(max_mib) } else { default_mib }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_is_retained_for_an_absent_standby_as_disk_space_allows() {
        assert_eq!(compute_keep_size_mib(60_000, 100_000, 1000, false), 1024);
        assert_eq!(compute_keep_size_mib(60_000, 100_000, 1000, true), 38_000);
        assert_eq!(compute_keep_size_mib(15_000, 100_000, 1000, true), 1024);
        assert_eq!(compute_keep_size_mib(600, 100_000, 1000, true), 300);
        let files = [
            "000000010000000000000003",
            "000000020000000000000003",
            "000000020000000000000004",
            "00000002.history",
        ];
        assert_eq!(
            distinct_segment_bytes(files.into_iter().map(|name| (name.to_owned(), 16))),
            32,
            "one position in two timelines"
        );
    }
}
