//! Which restores of `palisade restore --live` are unfinished on this host.
//!
//! Such a virtual machine already runs, and reads from its backup whatever has not been copied into its disks yet. Each restore has a
//! record in [`RECORDS_FOLDER`] until that copy has ended, and a job of its own that does the work and reports the progress.

use std::path::{Path, PathBuf};

use palisade_os::file::{self, ReadError};

/// Has one file for each backup whose live restore is unfinished.
pub const RECORDS_FOLDER: &str = "/var/lib/palisade/live-restores";
/// Begins the name of each job, and is followed by the name of the backup.
pub const JOB_PREFIX: &str = "live-restore-";
const RECORD_SUFFIX: &str = ".json";

/// The name of the job that serves this backup to its virtual machine, and copies the disks.
#[must_use]
pub fn job_name(backup: &str) -> String {
    format!("{JOB_PREFIX}{backup}")
}

/// The file with the record of a live restore from this backup.
#[must_use]
pub fn record_path(backup: &str) -> PathBuf {
    Path::new(RECORDS_FOLDER).join(format!("{backup}{RECORD_SUFFIX}"))
}

/// The names of the backups whose live restore is unfinished on this host.
///
/// # Errors
/// The folder cannot be read.
pub fn unfinished_backups() -> Result<Vec<String>, ReadError> {
    let names = file::list_names(Path::new(RECORDS_FOLDER))?;
    Ok(names.iter().filter_map(|name| name.strip_suffix(RECORD_SUFFIX)).map(str::to_owned).collect())
}
