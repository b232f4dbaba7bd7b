//! `palisade backup files`.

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

/// List or fetch files inside the backup of a virtual machine, without restoring its disks. This needs the package guestfish.
#[derive(Debug, Args)]
#[command(after_help = examples!("backup files erp /etc", "backup files erp /etc/fstab --at yesterday --as /root/restored"))]
pub(crate) struct Options {
    /// The backup's name in the configuration, or that of a guest.
    name: String,
    /// A file or directory of the guest.
    #[arg(default_value = "/", value_parser = absolute)]
    path: String,
    /// Copy it into a new directory below this one, instead of listing it.
    #[arg(long = "as", value_name = "DIR")]
    folder: Option<PathBuf>,
    /// Open only this file system, such as /dev/sdb1 for the first partition of the second disk, or /dev/GROUP/VOLUME.
    #[arg(long, value_name = "DEVICE")]
    filesystem: Option<String>,
    #[command(flatten)]
    choice: BackupSelection,
}

fn absolute(path: &str) -> Result<String, String> {
    if !path.starts_with('/') || path.split('/').any(|name| name == "..") {
        return Err(
            "write an absolute path without `..`, such as /etc/fstab, or /Users for C:\\Users".to_owned()
        );
    }
    Ok(PathBuf::from(path).components().collect::<PathBuf>().display().to_string())
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let backup = BackupContext::load()?.find_stored(&options.name)?;
    let run = JobRun::begin(RESTORE_JOB)?;
    let run = run.ok_or_else(|| CommandError::failed("another restore is under way on this host"))?;
    run.clean_up_interrupted()?.iter().for_each(|left| eprintln!("warning: {left}"));
    let ended = read(options, &backup, &run);
    let cleaned = run.clean_up();
    ended?;
    cleaned?;
    Ok(ExitCode::SUCCESS)
}

fn read(
    Options { name, path, folder, filesystem, choice }: &Options,
    backup: &LocalBackup,
    run: &JobRun<'_>,
) -> Result<(), CommandError> {
    let (at, which) = choice.resolve(backup)?;
    let files = GuestFiles::open(backup, at, which, filesystem.as_deref(), run)
        .map_err(|why| CommandError::failed(why.to_string()))?;
    let time = time::format_utc(files.snapshot.time);
    eprintln!("reading the backup of {time} in {}", files.snapshot.repository);
    files.remarks.iter().for_each(|remark| eprintln!("{remark}"));
    let Some(folder) = folder else {
        print(&files.list(path).map_err(|why| CommandError::failed(why.to_string()))?);
        return Ok(());
    };
    let folder = std::path::absolute(folder).map_err(|error| io_error("--as", &error))?;
    let copy = files
        .fetch(path, &folder)
        .map_err(|why| CommandError::failed(format!("nothing was restored: {why}")))?;
    print(&format!("the copy of {path} is {}\n", copy.display()));
    let record = format!(
        "{} was fetched from the backup {name} of {time}, {}",
        to_reason_line(path),
        operator_reason(None)
    );
    backup
        .write_to_journal(&record)
        .unwrap_or_else(|why| eprintln!("warning: this restore is not in the audit log: {why}"));
    Ok(())
}
