//! Tracks the unfinished live restores (`palisade restore --live`) on this host.
//!
//! In a live restore, a virtual machine starts immediately, and reads from its backup whatever has not been
//! copied to its disks yet. Each restore has a record in [`RECORDS_FOLDER`] until the copy is complete, and
//! its own job, which does the copying and reports the progress.

use std::path::{Path, PathBuf};

use palisade_os::file::{self, ReadError};

/// The folder that holds one file for each unfinished live restore.
pub const RECORDS_FOLDER: &str = "/var/lib/palisade/live-restores";
/// The prefix of a live restore's job name. The name of the backup follows it.
pub const JOB_PREFIX: &str = "live-restore-";
const RECORD_SUFFIX: &str = ".json";

/// Returns the name of the job that serves `backup` to its virtual machine and copies the disks.
#[must_use]
pub fn job_name(backup: &str) -> String {
    format!("{JOB_PREFIX}{backup}")
}

/// Returns the path of the record of a live restore from `backup`.
#[must_use]
pub fn record_path(backup: &str) -> PathBuf {
    Path::new(RECORDS_FOLDER).join(format!("{backup}{RECORD_SUFFIX}"))
}

/// Returns the names of the backups whose live restore is unfinished on this host.
///
/// # Errors
/// Fails if the folder cannot be read.
pub fn unfinished_backups() -> Result<Vec<String>, ReadError> {
    let names = file::list_names(Path::new(RECORDS_FOLDER))?;
    Ok(names.iter().filter_map(|name| name.strip_suffix(RECORD_SUFFIX)).map(str::to_owned).collect())
}
