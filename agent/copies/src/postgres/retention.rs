//! How much WAL a server keeps for the other copies. A host that returns needs all WAL since it has left, or a copy of all data.

use std::fs;
use std::sync::atomic::Ordering;

use super::server::Server;
use super::session::Session;
use crate::files::disk_bytes;

/// So much is kept while every copy follows: enough for a restart, and for `pg_rewind` after a takeover.
pub(super) const USUAL_MIB: u64 = 1024;

/// Chooses `wal_keep_size` for the room that the disk has now. True if the settings have to be written again.
pub(super) fn adjust(server: &Server, session: &mut Session, is_needed: bool) -> Result<bool, String> {
    let folder = server.data.join("pg_wal");
    let files = fs::read_dir(&folder).into_iter().flatten().flatten();
    let used: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
    let (free, size) = disk_bytes(&folder)?;
    let [between_checkpoints] =
        session.polled_row("select (pg_size_bytes(current_setting('max_wal_size')) >> 20)::text")?;
    let wanted = wanted_mib(
        (used + free) >> 20,
        size >> 20,
        between_checkpoints.parse().unwrap_or(USUAL_MIB),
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

/// `room` is what the WAL has and could still get. A fifth of the disk stays free, and twice what PostgreSQL writes until it next removes files.
fn wanted_mib(room: u64, disk: u64, between_checkpoints: u64, is_needed: bool) -> u64 {
    let usual = USUAL_MIB.min(room / 2).max(1);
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
    }
}
