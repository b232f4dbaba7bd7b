//! Restored files take the place of the present ones, by renaming alone. So it is quick, and can be taken
//! back. It is never taken back once the workload may have written to the restored files.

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

/// The names of data that a restore has set aside, as patterns of restic. A backup leaves them out.
pub(super) const SET_ASIDE_PATTERNS: [&str; 2] = [
    "*before-restore-of-[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]T*Z*",
    "*failed-restore-of-[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9]T*Z*",
];
/// In the name of the previous data.
const BEFORE: &str = "before-restore-of-";
/// In the name of restored data that the workload has changed, and that was taken back.
const FAILED_RESTORE_PREFIX: &str = "failed-restore-of-";
/// So many bytes of a name are kept in front of these words. A name has at most 255.
const NAME_MAX: usize = 200;

/// All renamings of one restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoreSwap {
    #[serde(default)]
    pub(super) exchanges: Vec<FileExchange>,
    /// What version 0.3 has noted instead.
    #[serde(flatten)]
    earlier: legacy::LegacyRenames,
    /// The workload whose files these are.
    pub(super) workload: Option<String>,
    /// The PostgreSQL cluster whose standby must not run meanwhile.
    pub(super) database: Option<LiveDatabase>,
}

impl RestoreSwap {
    pub(super) fn new(
        exchanges: Vec<FileExchange>,
        workload: Option<String>,
        database: Option<LiveDatabase>,
    ) -> Self {
        Self { exchanges, earlier: legacy::LegacyRenames::default(), workload, database }
    }

    /// Renames everything. The caller has noted this swap as a leftover, so a half-done one is taken back.
    pub(super) fn apply(&self) -> Result<(), String> {
        // The restored data must be on the disk before it has its name, and the names before the workload
        // starts.
        self.exchanges.iter().try_for_each(FileExchange::sync)?;
        self.exchanges.iter().try_for_each(FileExchange::apply)?;
        self.exchanges.iter().try_for_each(FileExchange::sync)
    }

    /// Takes back what was renamed, however far that had got. Returns why all files stay as they are instead.
    ///
    /// # Errors
    /// The workload is left with a part of the previous files. The caller tries again later.
    pub(crate) fn undo(&self) -> Result<Option<String>, String> {
        // An agent that does not answer may run the workload.
        let is_asked = self.workload.is_some()
            && !palisade_client::is_agent_absent(Path::new(palisade_client::AGENT_SOCKET));
        let status = is_asked.then(crate::agent::status).transpose()?;
        let workload =
            status.as_ref().zip(self.workload.as_ref()).and_then(|(all, name)| all.workload_named(name));
        let is_running = workload.is_some_and(|workload| !workload.busy_hosts.is_empty());
        // A standby is not stopped for files that stay.
        let _held = if is_running || self.may_be_used(false) { None } else { self.hold_standby_stopped()? };
        self.undo_unless_running(is_running)
    }

    /// Keeps the standby from running, and so from writing, until the file is closed.
    pub(super) fn hold_standby_stopped(&self) -> Result<Option<File>, String> {
        self.database.as_ref().map(LiveDatabase::hold_standby_stopped).transpose()
    }

    /// As [`Self::undo`], for a caller that [holds](Self::hold_standby_stopped) the standby.
    pub(super) fn undo_unless_running(&self, is_running: bool) -> Result<Option<String>, String> {
        let layout = MountLayout::read()?;
        self.exchanges.iter().try_for_each(|exchange| exchange.check_mounted(&layout))?;
        if self.may_be_used(is_running) {
            return self.left_as_it_is();
        }
        self.earlier.undo()?;
        self.exchanges.iter().rev().try_for_each(FileExchange::undo)?;
        Ok(None)
    }

    fn may_be_used(&self, is_running: bool) -> bool {
        let mut begun = self.exchanges.iter().filter(|exchange| exchange.has_begun());
        self.earlier.has_placed()
            || is_running && self.earlier.has_begun()
            || begun.any(|exchange| is_running || exchange.has_outside_changes())
    }

    fn left_as_it_is(&self) -> Result<Option<String>, String> {
        let (mut targets, mut kept) = (self.earlier.targets(), self.earlier.set_aside_paths());
        targets.extend(self.exchanges.iter().map(|exchange| exchange.target.clone()));
        kept.extend(self.exchanges.iter().filter_map(FileExchange::set_aside_path));
        let (targets, is_empty, kept) = (format_paths(&targets), kept.is_empty(), format_paths(&kept));
        let said = format!(
            "a restore to {targets} was interrupted. It was not taken back, because the files may have been used since"
        );
        match self.earlier.is_complete() && self.exchanges.iter().all(FileExchange::is_complete) {
            _ if is_empty => Ok(Some(format!("{said}. Check that they are complete"))),
            true => Ok(Some(format!(
                "{said}. All restored files are in their place. The previous files are in {kept}"
            ))),
            false => Err(format!(
                "{said}. They can be a mix of restored and previous files. Stop the workload, and move the previous files back from {kept}, or run `palisade restore` again. This message ends when you have moved or deleted {kept}"
            )),
        }
    }
}

/// A free name for the present content, which tells what has taken its place. A mount point keeps it inside.
pub(super) fn set_aside_name(target: &Path, is_mount: bool, time: SystemTime) -> PathBuf {
    unused_name(target, is_mount, BEFORE, time)
}

fn unused_name(target: &Path, is_mount: bool, words: &str, time: SystemTime) -> PathBuf {
    let time = time::format_utc(time);
    let (folder, name) = if is_mount {
        (target, String::new())
    } else {
        let name = target.file_name().unwrap_or_default().to_string_lossy();
        let begin = name.get(..name.floor_char_boundary(NAME_MAX)).unwrap_or_default();
        (target.parent().unwrap_or(target), format!("{begin}."))
    };
    let named = |number: u32| {
        let number = if number == 1 { String::new() } else { format!("-{number}") };
        folder.join(format!("{name}{words}{time}{number}"))
    };
    (1..u32::MAX).map(named).find(|path| !exists(path)).unwrap_or_else(|| named(1))
}

/// Whether an entry of a mount point is not a part of the data: the file system keeps it there, or a restore
/// has made it.
pub(super) fn is_reserved_entry(name: &OsStr) -> bool {
    let is_set_aside = |words: &&str| {
        let time = name.to_str().and_then(|name| name.split_once(words)?.1.split_inclusive('Z').next());
        time.and_then(time::parse).is_some()
    };
    name == "lost+found"
        || name.as_bytes().starts_with(STAGE_PREFIX.as_bytes())
        || [BEFORE, FAILED_RESTORE_PREFIX].iter().any(is_set_aside)
}

/// FNV-1a. Its results are stored, so they must be the same in every release.
pub(super) fn checksum(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |sum, byte| (sum ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}
