//! Helpers for files and disk space, whose errors include the path.

use std::fs;
use std::path::Path;

pub(crate) use palisade_os::file::with_path;
use palisade_os::file::{self, Durability, FileAccess};

/// Replaces the file atomically and durably, unless it already contains `text`.
pub(crate) fn write_if_changed(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    if fs::read_to_string(path).is_ok_and(|old| old == text) {
        return Ok(());
    }
    file::replace(path, text.as_bytes(), FileAccess::Mode(mode), Durability::PowerFailure)
        .map_err(with_path(path))
}

pub(crate) fn sync_folder(folder: &Path) -> Result<(), String> {
    file::sync_folder(folder).map_err(with_path(folder))
}

/// Returns the available space on the file system that holds `folder`.
pub(crate) fn free_bytes(folder: &Path) -> Result<u64, String> {
    Ok(free_and_total_bytes(folder)?.0)
}

/// Returns the available space and the total size of the file system that holds `folder`.
pub(crate) fn free_and_total_bytes(folder: &Path) -> Result<(u64, u64), String> {
    let stats =
        nix::sys::statvfs::statvfs(folder).map_err(|error| format!("{}: {error}", folder.display()))?;
    #[allow(clippy::useless_conversion, reason = "the numbers are smaller on 32-bit systems")]
    let bytes = |blocks| u64::from(blocks).saturating_mul(u64::from(stats.fragment_size()));
    Ok((bytes(stats.blocks_available()), bytes(stats.blocks())))
}
