//! `palisade restore`.

mod live;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::mpsc;
use std::time::SystemTime;

use clap::Args;
use palisade_client::jobs::JobFiles;
use palisade_jobs::backup::{BackupHere, Fetched};
use palisade_jobs::backup::restore::{RESTORE, Restore, Wanted};
use palisade_jobs::{Run, time};

use crate::backups::{Backups, show_progress};
use crate::command::{Ended, Failure, failed, print};
use crate::terminal;
use live::LiveWorkload;

/// Restore data from a backup. The command shows what it will do, and asks before it changes anything.
///
/// Existing data is never overwritten. With --replace, the workload is stopped, its data is renamed and stays on the same disk until you delete
/// it, and the workload is started with the restored data. If it does not start or answer, the previous data comes back.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The backup's name in the configuration.
    name: String,
    /// Restore the last backup from this time or before, such as 2026-12-24T15:30+01:00. With pgbackrest, restore the data of exactly this
    /// time. By default, the newest data.
    #[arg(long, value_name = "TIME", value_parser = moment)]
    at: Option<SystemTime>,
    /// Restore only this file or directory of the backup.
    #[arg(long, value_name = "PATH")]
    only: Option<PathBuf>,
    /// Restore into this directory, and leave the present files alone.
    #[arg(long = "as", value_name = "DIR", conflicts_with = "replace")]
    other: Option<PathBuf>,
    /// Put the restored files in the place of the present ones, which are renamed.
    #[arg(long)]
    replace: bool,
    /// Leave the workload stopped afterwards.
    #[arg(long, conflicts_with = "other")]
    no_start: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

fn moment(text: &str) -> Result<SystemTime, String> {
    time::parse(text).ok_or_else(|| {
        "write date, time and offset, such as 2026-12-24T15:30+01:00, or 2026-12-24T14:30Z for UTC".to_owned()
    })
}

pub(crate) fn run(options: &Options) -> Ended {
    let backups = Backups::of_this_host()?;
    let backup = backups.named(&options.name)?;
    let live = if options.other.is_none() { LiveWorkload::of(&backups, &backup)? } else { None };
    let run = Run::begin(RESTORE).map_err(Failure::failed)?;
    let run = run.ok_or_else(|| Failure::failed("another restore is under way on this host"))?;
    run.clean_up().map_err(Failure::failed)?;
    let ended = restore(options, &backup, live.as_ref(), &run);
    match run.clean_up() {
        Ok(_) => ended,
        Err(why) => Err(Failure::failed(
            ended.map_or_else(|failure| format!("{}. {why}", failure.message), |_| why.clone()),
        )),
    }
}

/// Tries the repositories in turn.
fn restore(options: &Options, backup: &BackupHere, live: Option<&LiveWorkload<'_>>, run: &Run<'_>) -> Ended {
    let other = options
        .other
        .as_deref()
        .map(std::path::absolute)
        .transpose()
        .map_err(|error| failed("--as", &error))?;
    let wanted = Wanted { at: options.at, only: options.only.as_deref(), below: other.as_deref() };
    let mut last = String::new();
    for (tried, restore) in Restore::of_each(backup, wanted, run).enumerate() {
        if tried > 0 {
            eprintln!("warning: {last}. Trying the second repository");
            run.clean_up().map_err(Failure::failed)?;
        }
        let fetched = match restore {
            Ok(restore) => {
                agree(options, backup, &restore, live)?;
                with_progress(|| restore.fetch(run)).map(|fetched| (restore, fetched))
            }
            Err(why) => Err(why),
        };
        let (restore, Fetched { reached, gap, advice }) = match fetched {
            Ok(fetched) => fetched,
            Err(why) => {
                last = why.to_string();
                continue;
            }
        };
        if let Some(gap) = gap {
            terminal::accept(&[gap], options.yes)?;
        }
        match live {
            Some(live) => live.replace(&restore, !options.no_start, run)?,
            None => drop(restore.put_in_place(run, || Ok(())).map_err(Failure::failed)?),
        }
        print(&format!("restored the data of {}\n", time::shown(reached)));
        advice.iter().for_each(|advice| print(&format!("{advice}\n")));
        return Ok(ExitCode::SUCCESS);
    }
    Err(Failure::failed(format!("nothing was restored: {last}")))
}

/// Says what will happen, and asks.
fn agree(
    options: &Options,
    backup: &BackupHere,
    restore: &Restore<'_>,
    live: Option<&LiveWorkload<'_>>,
) -> Result<(), Failure> {
    let time = time::shown(restore.snapshot.time);
    if let Some(there) = restore.paths.iter().find(|place| place.kept.is_some()).filter(|_| !options.replace)
    {
        let there = there.target.display();
        return Err(Failure::failed(match options.other {
            Some(_) => format!("{there} exists, and was not changed. Choose an empty directory"),
            None => format!(
                "{there} exists, and was not changed. To put the backup of {time} in its place, add --replace. To restore to another place, add --as DIR"
            ),
        }));
    }
    live.map_or(Ok(()), |live| live.check_mounts(restore))?;
    let log = match options.at {
        _ if !backup.settings.archives() => String::new(),
        Some(at) => format!(", with the writes until {}", time::shown(at)),
        None => ", with all later writes that the archive has".to_owned(),
    };
    print(&format!("The backup of {time} will be restored from {}{log}:\n", restore.snapshot.repository));
    if !restore.snapshot.complete {
        print("  Warning: files are missing or damaged in this backup\n");
    }
    for place in &restore.paths {
        let kept = place.kept.as_deref().map(Path::display);
        let kept = kept.map(|kept| format!("\n    The present files are kept as {kept}"));
        print(&format!("  {}{}\n", place.target.display(), kept.unwrap_or_default()));
    }
    live.iter().for_each(|live| print(&live.in_words(!options.no_start)));
    if !options.yes && !terminal::agrees("Type yes to continue: ")? {
        return Err(Failure::failed("nothing was restored, because you did not answer yes"));
    }
    Ok(())
}

fn with_progress<T>(work: impl FnOnce() -> T) -> T {
    let (ended, end) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || show_progress(&JobFiles(RESTORE), &end));
        let done = work();
        drop(ended);
        done
    })
}
