//! Implements `palisade restore` and its synonym `palisade backup restore`.
//!
//! The data is first fetched into a staging area, while the workload keeps running. Only then is it swapped
//! with the current data, which is renamed and kept. A *live restore* instead starts a guest (VM) directly
//! from its backup, and copies its disks in the background.

mod devices;
mod live;
mod live_copy;
mod replicated;
mod unmounts;
mod volumes;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;

use clap::Args;
use clap::builder::ArgPredicate;
use live::ManagedWorkload;
use palisade_client::jobs::JobFiles;
use palisade_client::time;
use palisade_guests::backup::overlay;
use palisade_jobs::JobRun;
use palisade_jobs::backup::live_restore::LiveRestore;
use palisade_jobs::backup::restore::{PlannedRestore, RESTORE_JOB, RestoreRequest};
use palisade_jobs::backup::{BackupSnapshot, FetchResult, LocalBackup};

use crate::backups::selection::BackupSelection;
use crate::backups::{BackupContext, operator_reason, show_progress};
use crate::command::{CommandError, CommandResult, io_error, print};
use crate::config_files::JOURNAL_PATH;
use crate::terminal;

/// Restore data from a backup. The command shows what it will do, and asks before it changes anything.
///
/// Existing data is never overwritten. With --replace, the workload is stopped, its data is renamed and stays on the same disk until you delete
/// it, and the workload is started with the restored data. If it fails to start or fails its health check, the previous data is put back. The
/// previous content of a VM's block device is kept in a file.
#[derive(Debug, Args)]
#[command(after_help = examples!("restore shop --as /srv/restored", "restore shop --at '2h ago' --replace", "restore erp --live"))]
pub(crate) struct Options {
    /// The backup's name in the configuration, or the name of a VM that was removed.
    name: String,
    #[command(flatten)]
    choice: BackupSelection,
    /// Restore only this file or directory of the backup, or this disk of a VM: its target, such as vda, or its path.
    #[arg(long, value_name = "PATH")]
    only: Option<PathBuf>,
    /// Restore into this directory, and leave the current files untouched. A VM saved by restic is restored as a second VM.
    #[arg(long = "as", value_name = "DIR", conflicts_with = "replace")]
    other: Option<PathBuf>,
    /// Replace the current files with the restored ones. The current files are renamed and kept.
    #[arg(
        long,
        default_value_if("to", ArgPredicate::IsPresent, "true"),
        default_value_if("live", "true", "true")
    )]
    replace: bool,
    /// Like --replace, but start the VM immediately from its backup, and copy its disks in the background.
    #[arg(long, conflicts_with_all = ["other", "only", "no_start"])]
    live: bool,
    /// Like --replace, but put the VM's disks and state in this directory, for example after its storage was lost.
    #[arg(long, value_name = "DIR", conflicts_with_all = ["other", "only"], value_parser = parse_guest_folder)]
    to: Option<PathBuf>,
    /// With --replace of a VM on block devices: the directory for the restored images, and for the previous content of the devices.
    #[arg(long, value_name = "DIR", default_value = "/var/lib/libvirt/images")]
    images: PathBuf,
    /// Restore what a damaged repository still has, and report what is missing: all intact data with restic, everything before a gap with pgbackrest.
    #[arg(long)]
    salvage: bool,
    /// With virtnbdbackup: use the paths and the definition in the backup, even if they are not sealed with a current key of this cluster.
    #[arg(long, conflicts_with = "other")]
    trust_backup: bool,
    /// Leave the workload stopped afterwards.
    #[arg(long, conflicts_with = "other")]
    no_start: bool,
    /// The reason, for the audit log.
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// Parses `--to` into an absolute, normalised path. The path goes into the guest's definition, so it must
/// mean the same on every host.
fn parse_guest_folder(text: &str) -> Result<PathBuf, String> {
    let folder = std::path::absolute(text).map_err(|error| error.to_string())?;
    if folder.iter().any(|name| name == "..") {
        return Err("write a path without `..`".to_owned());
    }
    Ok(folder.components().collect())
}

impl Options {
    fn request<'a>(
        &'a self,
        backup: &'a LocalBackup,
        target_folder: Option<&'a Path>,
    ) -> Result<RestoreRequest<'a>, CommandError> {
        let (point_in_time, filter) = self.choice.resolve(backup)?;
        Ok(RestoreRequest {
            point_in_time,
            only_path: self.only.as_deref(),
            target_folder,
            new_guest_folder: self.to.as_deref(),
            image_folder: Some(&self.images),
            is_live: self.live,
            skips_damaged_data: self.salvage,
            trusts_backup: self.trust_backup,
            filter,
        })
    }
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let context = BackupContext::load()?;
    let backup = context.find_stored(&options.name)?;
    if options.other.is_none() && context.removed_guest(&options.name).is_some() {
        return Err(CommandError::usage(format!(
            "cluster.toml no longer has a backup `{}`, so there is nothing to replace. To restore it as a new VM, use --as DIR",
            options.name
        )));
    }
    if options.salvage
        && !options.replace
        && options.other.is_none()
        && let Some(unfinished) = LiveRestore::read(&backup.settings.name)?
    {
        return live_copy::skip_damaged_data(unfinished, options.yes);
    }
    let workload = if options.other.is_none() {
        ManagedWorkload::for_backup(&context, &backup, options.reason.as_deref())?
    } else {
        None
    };
    if options.live && workload.is_none() {
        return Err(CommandError::failed(
            "--live needs a virtual machine that the agent on this host can start. Use --replace",
        ));
    }
    let run = JobRun::begin(RESTORE_JOB)?;
    let run = run.ok_or_else(|| CommandError::failed("another restore is in progress on this host"))?;
    for leftover in run.clean_up_interrupted()? {
        eprintln!("warning: {leftover}");
    }
    let result = restore(options, &backup, workload.as_ref(), context.status.is_some(), &run);
    let cleanup_result = run.clean_up();
    // Release the lock, so that other restores can start while a live restore copies its disks.
    drop(run);
    match cleanup_result {
        Ok(_) if options.live && result.is_ok() => live_copy::follow(&backup.settings.name),
        Ok(_) => result,
        Err(error) => Err(CommandError::failed(
            result.map_or_else(|failure| format!("{}. {error}", failure.message), |_| error.clone()),
        )),
    }
}

/// Restores from the first repository, and falls back to the second if planning or fetching fails.
fn restore(
    options: &Options,
    backup: &LocalBackup,
    workload: Option<&ManagedWorkload<'_>>,
    has_agent: bool,
    run: &JobRun<'_>,
) -> CommandResult {
    let target_folder = options
        .other
        .as_deref()
        .map(std::path::absolute)
        .transpose()
        .map_err(|error| io_error("--as", &error))?;
    let request = options.request(backup, target_folder.as_deref())?;
    let mut last_error = String::new();
    let mut first_error_suffix = String::new();
    for (attempt, restore) in PlannedRestore::for_each_repository(backup, request, run).enumerate() {
        if attempt > 0 {
            eprintln!("warning: {last_error}. Trying the second repository");
            first_error_suffix = format!(". With the first repository: {last_error}");
            run.clean_up()?;
        }
        let restore = match restore {
            Ok(restore) => restore,
            Err(error) => {
                last_error = error.to_string();
                continue;
            }
        };
        if has_agent
            && options.replace
            && restore.paths.iter().any(|path| Path::new(JOURNAL_PATH).starts_with(&path.target))
        {
            return Err(CommandError::failed(format!(
                "the agent is writing to {JOURNAL_PATH}. Restore other files with --only, restore everything elsewhere with --as DIR, or stop the agent first"
            )));
        }
        confirm_restore(options, &restore, workload)?;
        let _announcement = crate::running_restores::RestoreAnnouncement::begin(&options.name);
        let record =
            |outcome: String| write_audit_record(options, backup, &restore, target_folder.as_ref(), &outcome);
        record(format!("started, {}", operator_reason(options.reason.as_deref())));
        match with_progress(|| restore.fetch(run)) {
            Ok(fetched) => {
                let result = put_in_place(options, &restore, &fetched, workload, run);
                record(match &result {
                    Ok(_) if options.live => "started the VM from the backup".to_owned(),
                    Ok(_) => {
                        format!("restored the data from {}", time::format_utc(fetched.restored_to_time))
                    }
                    Err(failure) => format!("failed: {}", failure.message),
                });
                return result;
            }
            Err(error) => last_error = error.to_string(),
        }
        record(format!("failed: {last_error}"));
    }
    Err(CommandError::failed(format!("nothing was restored: {last_error}{first_error_suffix}")))
}

/// Records the progress of a restore in the audit log. `target_folder` is the value of `--as`.
fn write_audit_record(
    options: &Options,
    backup: &LocalBackup,
    restore: &PlannedRestore<'_>,
    target_folder: Option<&PathBuf>,
    outcome: &str,
) {
    let BackupSnapshot { repository, .. } = &restore.snapshot;
    let id = restore.snapshot.short_id();
    let destination = target_folder
        .or(options.to.as_ref())
        .map_or_else(|| "its place".to_owned(), |folder| folder.display().to_string());
    let text = format!(
        "the restore of backup {} (snapshot {id} in {repository}) into {destination} {outcome}",
        options.name
    );
    if let Err(error) = backup.write_to_journal(&text) {
        eprintln!("warning: this restore is not in the audit log: {error}");
    }
}

/// Moves the fetched data to its destination, and prints the result.
fn put_in_place(
    options: &Options,
    restore: &PlannedRestore<'_>,
    fetched: &FetchResult,
    workload: Option<&ManagedWorkload<'_>>,
    run: &JobRun<'_>,
) -> CommandResult {
    terminal::confirm_losses(fetched.gap_reason.as_ref().map(ToString::to_string).as_slice(), options.yes)?;
    match workload {
        Some(workload) => workload.replace(restore, !options.no_start, run)?,
        None => drop(restore.put_in_place(run, || Ok(())).map_err(CommandError::failed)?),
    }
    restore.end_replaced_live_restores()?;
    let data_time = time::format_utc(fetched.restored_to_time);
    if restore.is_live() {
        print(&format!("the VM is running from the backup of {data_time}\n"));
        return Ok(ExitCode::SUCCESS);
    }
    print(&format!("restored the data of {data_time}\n"));
    if options.other.is_some() {
        for path in &restore.paths {
            print(&format!("{} was restored to {}\n", path.backup_path.display(), path.target.display()));
        }
    }
    let side_restore_advice = restore
        .prepare_side_restore(run)
        .map_err(|error| CommandError::failed(format!("the files are restored, but {error}")))?;
    for advice in fetched.hint.iter().chain(&side_restore_advice) {
        print(&format!("{advice}\n"));
    }
    Ok(ExitCode::SUCCESS)
}

/// Checks that the restore is possible, shows what it will do, and asks for confirmation.
fn confirm_restore(
    options: &Options,
    restore: &PlannedRestore<'_>,
    workload: Option<&ManagedWorkload<'_>>,
) -> Result<(), CommandError> {
    check_preconditions(options, restore, workload)?;
    print_plan(options, restore, workload);
    if !options.yes && !terminal::ask_for_yes("Type yes to continue: ")? {
        return Err(CommandError::failed("nothing was restored, because you did not answer yes"));
    }
    Ok(())
}

fn check_preconditions(
    options: &Options,
    restore: &PlannedRestore<'_>,
    workload: Option<&ManagedWorkload<'_>>,
) -> Result<(), CommandError> {
    if !options.replace
        && let Some(occupied) = restore.paths.iter().find(|path| path.set_aside_path.is_some())
    {
        let target = occupied.target.display();
        let time = time::format_utc(restore.snapshot.time);
        return Err(CommandError::failed(match options.other {
            Some(_) => format!("{target} already exists, and was not changed. Choose an empty directory"),
            None => format!(
                "{target} already exists, and was not changed. To replace it with the backup of {time}, add --replace. To restore elsewhere, add --as DIR"
            ),
        }));
    }

    let will_start = workload.is_some() && !options.no_start;
    devices::check(restore, options.replace, will_start)?;
    if let Some(workload) = workload {
        if let Some(lost_volumes) = &workload.lost_volumes {
            lost_volumes.check(restore)?;
        }
        workload.check_mounts(restore, will_start)?;
    }

    if let Some(obstacle) = &restore.start_obstacle {
        if will_start {
            return Err(CommandError::failed(format!(
                "nothing was restored, because the VM in this backup could not start here: {obstacle}. To restore it anyway, add --no-start. To keep the current definition, restore each disk with --only"
            )));
        }
        eprintln!("warning: the VM in this backup cannot start here: {obstacle}");
    }
    Ok(())
}

fn print_plan(options: &Options, restore: &PlannedRestore<'_>, workload: Option<&ManagedWorkload<'_>>) {
    let plan = restore.plan();
    print(&format!("{}:\n", plan.headline()));
    print(&devices::describe(restore, &options.images));
    for path in restore.paths.iter().filter(|path| !path.is_for_device) {
        let kept = path.set_aside_path.as_deref().map(Path::display);
        let kept = kept.map(|kept| format!("\n    The current files will be kept as {kept}"));
        print(&format!("  {}{}\n", path.target.display(), kept.unwrap_or_default()));
        if overlay::raw_file_of(&path.target).is_some() {
            let raw_file = path.live_path.display();
            print(&format!(
                "    The VM moves from there to {raw_file}, whose current content will be kept next to it\n"
            ));
        }
    }

    print(plan.describe_restore_test());
    print(if plan.is_restore_tested {
        "\n"
    } else {
        " To use the newest backup that has passed one, add --proven\n"
    });
    for remark in &restore.remarks {
        print(&format!("{remark}\n"));
    }
    if let Some(workload) = workload {
        if let Some(lost_volumes) = &workload.lost_volumes {
            print(&lost_volumes.describe());
        }
        print(&workload.describe(restore, !options.no_start));
    }
}

/// Runs `work` while a second thread shows the restore's progress bar.
fn with_progress<T>(work: impl FnOnce() -> T) -> T {
    let (sender, receiver) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || show_progress(&JobFiles(RESTORE_JOB), &receiver));
        let result = work();
        drop(sender);
        result
    })
}
