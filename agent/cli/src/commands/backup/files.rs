//! `palisade backup files`: lists or fetches files inside the backup of a virtual machine.
//!
//! Opening the backup's disk images needs temporary resources. The command therefore runs as a restore job,
//! which prevents concurrent restores on this host and tracks what has to be cleaned up.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use palisade_client::time;
use palisade_jobs::JobRun;
use palisade_jobs::backup::restore::RESTORE_JOB;
use palisade_jobs::backup::{GuestFiles, LocalBackup};

use crate::backups::selection::BackupSelection;
use crate::backups::{BackupContext, operator_reason, to_reason_line};
use crate::command::{CommandError, CommandResult, io_error, print};

/// List or extract files from the backup of a VM, without restoring its disks.
///
/// Requires the guestfish package.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup files erp /etc", "backup files erp /etc/fstab --at yesterday --as /root/restored"))]
pub(crate) struct Options {
    /// The backup's name in the configuration, or the name of a VM.
    name: String,
    /// A file or directory inside the VM.
    #[arg(default_value = "/", value_parser = parse_absolute_path)]
    path: String,
    /// Extract the path into a new subdirectory of DIR, instead of listing it.
    #[arg(long = "as", value_name = "DIR")]
    folder: Option<PathBuf>,
    /// Open only this file system, such as /dev/sdb1 for the first partition of the second disk, or /dev/GROUP/VOLUME.
    #[arg(long, value_name = "DEVICE")]
    filesystem: Option<String>,
    #[command(flatten)]
    choice: BackupSelection,
}

fn parse_absolute_path(path: &str) -> Result<String, String> {
    if !path.starts_with('/') || path.split('/').any(|component| component == "..") {
        return Err(
            "use an absolute path without `..`, such as /etc/fstab, or /Users for C:\\Users".to_owned()
        );
    }
    Ok(PathBuf::from(path).components().collect::<PathBuf>().display().to_string())
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let backup = BackupContext::load()?.find_stored(&options.name)?;
    let Some(job) = JobRun::begin(RESTORE_JOB)? else {
        return Err(CommandError::failed("another restore is in progress on this host"));
    };
    for warning in job.clean_up_interrupted()? {
        eprintln!("warning: {warning}");
    }

    // The cleanup also runs after a failure. If both fail, the first error is the one to report.
    let result = list_or_fetch(options, &backup, &job);
    let cleanup_result = job.clean_up();
    result?;
    cleanup_result?;
    Ok(ExitCode::SUCCESS)
}

fn list_or_fetch(options: &Options, backup: &LocalBackup, job: &JobRun<'_>) -> Result<(), CommandError> {
    let Options { name, path, folder, filesystem, choice } = options;
    let (restore_point, source) = choice.resolve(backup)?;
    let files = GuestFiles::open(backup, restore_point, source, filesystem.as_deref(), job)
        .map_err(|error| CommandError::failed(error.to_string()))?;
    let time = time::format_utc(files.snapshot.time);
    eprintln!("reading the backup of {time} in {}", files.snapshot.repository);
    for remark in &files.remarks {
        eprintln!("{remark}");
    }

    let Some(folder) = folder else {
        print(&files.list(path).map_err(|error| CommandError::failed(error.to_string()))?);
        return Ok(());
    };
    let folder = std::path::absolute(folder).map_err(|error| io_error("--as", &error))?;
    let fetched_path = files
        .fetch(path, &folder)
        .map_err(|error| CommandError::failed(format!("nothing was restored: {error}")))?;
    print(&format!("{path} was restored to {}\n", fetched_path.display()));

    let audit_record = format!(
        "{} was fetched from the backup {name} of {time}, {}",
        to_reason_line(path),
        operator_reason(None)
    );
    if let Err(error) = backup.write_to_journal(&audit_record) {
        eprintln!("warning: this restore is not in the audit log: {error}");
    }
    Ok(())
}
