//! Replaces live files with restored ones using only renames, which is quick and can be undone.
//!
//! All renames of one restore form a *swap*, which is stored on disk before it is applied, so that it can be
//! undone after a crash. The previous files are *set aside* under a new name. An interrupted swap is never
//! undone once the workload may have written to the restored files.

mod exchange;
mod legacy;
#[cfg(test)]
mod tests;

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

use super::database::LiveDatabase;
use super::restore::STAGE_PREFIX;
use super::restore_paths::format_paths;
use crate::mounts::{MountLayout, exists};
use crate::time;
pub(super) use exchange::FileExchange;

/// restic patterns that match data which a restore has set aside. Backups exclude such data.
pub(super) const SET_ASIDE_PATTERNS: [&str; 2] = [
    "*before-restore-of-[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]T*Z*",
    "*failed-restore-of-[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]T*Z*",
];
/// The marker in the name of data that a restore has set aside.
const BEFORE_RESTORE_PREFIX: &str = "before-restore-of-";
/// The marker in the name of restored data that was rolled back after the workload had changed it.
const FAILED_RESTORE_PREFIX: &str = "failed-restore-of-";
/// The original name is cut to this length, so that the marker and a time fit into the limit of 255 bytes.
const NAME_BYTES_MAX: usize = 200;

/// All renames of one restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreSwap {
    #[serde(default)]
    pub(super) exchanges: Vec<FileExchange>,
    /// The renames in the format of version 0.3, which had no `exchanges`.
    #[serde(flatten)]
    legacy: legacy::LegacyRenames,
    /// The workload whose files these are.
    pub(super) workload: Option<String>,
    /// The PostgreSQL cluster whose standby must be stopped while the files are renamed.
    pub(super) database: Option<LiveDatabase>,
}

impl RestoreSwap {
    pub(super) fn new(
        exchanges: Vec<FileExchange>,
        workload: Option<String>,
        database: Option<LiveDatabase>,
    ) -> Self {
        Self { exchanges, legacy: legacy::LegacyRenames::default(), workload, database }
    }

    /// Performs all renames. The caller must have registered this swap as a leftover (a cleanup task stored
    /// on disk), so that an interrupted swap is undone.
    pub(super) fn apply(&self) -> Result<(), String> {
        // The restored data must be on disk before it is renamed, and the renames before the workload starts.
        self.exchanges.iter().try_for_each(FileExchange::sync)?;
        self.exchanges.iter().try_for_each(FileExchange::apply)?;
        self.exchanges.iter().try_for_each(FileExchange::sync)
    }

    /// Undoes the renames that have happened. If the files may have been used since, they are left alone, and
    /// a message for the operator is returned.
    ///
    /// # Errors
    /// Fails if the workload may be left with a mix of restored and previous files. The caller tries again
    /// later.
    pub(crate) fn undo(&self) -> Result<Option<String>, String> {
        let is_running = self.is_workload_running()?;
        // There is no need to stop the standby if the files will be left alone.
        let _standby_lock =
            if is_running || self.may_have_been_used(false) { None } else { self.hold_standby_stopped()? };
        self.undo_unless_running(is_running)
    }

    /// Whether the workload is running on any host. Fails if an agent exists but does not answer, because it
    /// may be running the workload.
    fn is_workload_running(&self) -> Result<bool, String> {
        let Some(name) = &self.workload else { return Ok(false) };
        if palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET)) {
            return Ok(false);
        }
        let status = crate::agent::status()?;
        Ok(status.workload_named(name).is_some_and(|workload| !workload.busy_hosts.is_empty()))
    }

    /// Keeps the standby stopped, so that it cannot write, until the returned file is closed.
    pub(super) fn hold_standby_stopped(&self) -> Result<Option<File>, String> {
        self.database.as_ref().map(LiveDatabase::hold_standby_stopped).transpose()
    }

    /// Like [`Self::undo`], for a caller that has already stopped the standby with
    /// [`Self::hold_standby_stopped`]. `is_running` tells whether the workload is running.
    pub(super) fn undo_unless_running(&self, is_running: bool) -> Result<Option<String>, String> {
        let layout = MountLayout::read()?;
        self.exchanges.iter().try_for_each(|exchange| exchange.check_mounted(&layout))?;
        if self.may_have_been_used(is_running) {
            return self.describe_refused_undo();
        }
        self.legacy.undo()?;
        self.exchanges.iter().rev().try_for_each(FileExchange::undo)?;
        Ok(None)
    }

    /// Whether the workload may have used the files since the swap began.
    fn may_have_been_used(&self, is_running: bool) -> bool {
        let mut begun = self.exchanges.iter().filter(|exchange| exchange.has_begun());
        self.legacy.has_filled_any_target()
            || (is_running && self.legacy.has_begun())
            || begun.any(|exchange| is_running || exchange.has_outside_changes())
    }

    /// Describes a swap that cannot be undone. The result is an error for as long as the swap is incomplete
    /// and previous files remain set aside.
    fn describe_refused_undo(&self) -> Result<Option<String>, String> {
        let mut targets = self.legacy.targets();
        targets.extend(self.exchanges.iter().map(|exchange| exchange.target.clone()));
        let mut set_aside_paths = self.legacy.set_aside_paths();
        set_aside_paths.extend(self.exchanges.iter().filter_map(FileExchange::set_aside_path));
        let is_complete = self.legacy.is_complete() && self.exchanges.iter().all(FileExchange::is_complete);

        let targets = format_paths(&targets);
        let set_aside = format_paths(&set_aside_paths);
        let message = format!(
            "a restore to {targets} was interrupted. It was not rolled back, because the files may have been used since"
        );
        if set_aside_paths.is_empty() {
            Ok(Some(format!("{message}. Check that they are complete")))
        } else if is_complete {
            Ok(Some(format!(
                "{message}. All restored files are in place. The previous files are in {set_aside}"
            )))
        } else {
            Err(format!(
                "{message}. They may be a mix of restored and previous files. Stop the workload, and move the previous files back from {set_aside}, or run `palisade restore` again. This message clears when you have moved or deleted {set_aside}"
            ))
        }
    }
}

/// Returns an unused path for the current content of `target`. The name includes the `time` of the data that
/// replaces it. For a mount point, the path lies inside the target.
pub(super) fn set_aside_name(target: &Path, is_mount_point: bool, time: SystemTime) -> PathBuf {
    unused_name(target, is_mount_point, BEFORE_RESTORE_PREFIX, time)
}

fn unused_name(target: &Path, is_mount_point: bool, marker: &str, time: SystemTime) -> PathBuf {
    let time = time::format_utc(time);
    let (folder, name) = if is_mount_point {
        (target, String::new())
    } else {
        let name = target.file_name().unwrap_or_default().to_string_lossy();
        let shortened = name.get(..name.floor_char_boundary(NAME_BYTES_MAX)).unwrap_or_default();
        (target.parent().unwrap_or(target), format!("{shortened}."))
    };
    let candidate = |number: u32| {
        let number = if number == 1 { String::new() } else { format!("-{number}") };
        folder.join(format!("{name}{marker}{time}{number}"))
    };
    (1..u32::MAX).map(candidate).find(|path| !exists(path)).unwrap_or_else(|| candidate(1))
}

/// Whether a directory entry belongs to the file system or to a restore, rather than to the workload's data.
pub(super) fn is_reserved_entry(name: &OsStr) -> bool {
    let is_set_aside = |marker: &&str| {
        let time = name.to_str().and_then(|name| name.split_once(marker)?.1.split_inclusive('Z').next());
        time.and_then(time::parse).is_some()
    };
    name == "lost+found"
        || name.as_bytes().starts_with(STAGE_PREFIX.as_bytes())
        || [BEFORE_RESTORE_PREFIX, FAILED_RESTORE_PREFIX].iter().any(is_set_aside)
}

/// Computes the FNV-1a hash. Results are stored, so they must not change between releases.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
