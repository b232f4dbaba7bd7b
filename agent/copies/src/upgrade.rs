//! The file beside the data in a major upgrade of PostgreSQL. The data directory changes, and the history of takeovers goes on (SAFE-13).

use std::path::Path;

use palisade_proto::HostId;
use palisade_proto::copies::CopyState;

use crate::copy_file::CopyFile;

fn read(data: &Path, host: HostId) -> Result<CopyFile, String> {
    CopyFile::read(data, host, data.join("PG_VERSION").exists())
}

/// Marks the empty data in `new` as a partial copy. With its register, the host counts as one that has kept its disk, so the upgraded copy
/// can also start after a reboot.
///
/// # Errors
/// The file cannot be written.
pub fn mark_empty(old: &Path, new: &Path, host: HostId) -> Result<(), String> {
    CopyFile::new(host, CopyState::Partial, read(old, host)?.register).write(new)
}

/// Lets the upgraded data in `new` count as the data in `old` did.
///
/// # Errors
/// The file cannot be written, or `old` is not the usable copy of a primary.
pub fn mark_upgraded(old: &Path, new: &Path, host: HostId) -> Result<(), String> {
    let file = read(old, host)?;
    if file.state != CopyState::Usable || file.register.by.is_none_or(|by| by.host != host) {
        return Err(format!("{} is not the data of the last primary", old.display()));
    }
    file.write(new)
}

/// Lets a copy count as partial, so that it is made anew.
///
/// # Errors
/// The file cannot be written.
pub fn mark_outdated(data: &Path, host: HostId) -> Result<(), String> {
    mark_empty(data, data, host)
}

/// Whether a host could start this data.
///
/// # Errors
/// A later release has written the file.
pub fn is_usable(data: &Path, host: HostId) -> Result<bool, String> {
    Ok(read(data, host)?.state == CopyState::Usable)
}

/// Whether the data in `new` may have writes that `old` lacks. A new register is on the disk before each start.
///
/// # Errors
/// A later release has written one of the files.
pub fn may_have_writes(old: &Path, new: &Path, host: HostId) -> Result<bool, String> {
    Ok(is_usable(new, host)? && read(new, host)?.register != read(old, host)?.register)
}
