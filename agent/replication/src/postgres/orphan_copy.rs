//! Kills a `pg_basebackup` or `pg_rewind` that has outlived the keeper that started it.
//!
//! The *keeper* is the process that manages this host's replica on behalf of Palisade's agent. After a crash,
//! the next keeper begins its own rebuild in the same folders. The orphan would overwrite the new files with
//! older content, or delete them when it fails.

use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_os::{host, wait};

use super::old_replica::STAGING_FOLDER;

/// How long a killed program may take to exit, for example because it is flushing a file.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Kills the programs that are rebuilding the replica in `data_folder`, and waits until they have exited.
pub(super) fn kill_all(data_folder: &Path) -> Result<(), String> {
    // The command lines are searched, because `pg_basebackup` forks a second process for the WAL.
    let mut orphans = host::process_ids()?;
    orphans.retain(|pid| is_rebuilding(*pid, data_folder));
    for pid in &orphans {
        eprintln!("process {pid} of a rebuild outlived the previous keeper process. Killing it");
        // The process may have exited in the meantime.
        let _ = kill(Pid::from_raw(*pid), Signal::SIGKILL);
    }

    let have_exited = || !orphans.iter().any(|pid| is_rebuilding(*pid, data_folder));
    if wait::until_true(EXIT_TIMEOUT, POLL_INTERVAL, have_exited) {
        return Ok(());
    }
    Err(format!("a program of an earlier rebuild is still writing to {}", data_folder.display()))
}

fn is_rebuilding(pid: i32, data_folder: &Path) -> bool {
    // The keeper runs as root at this point, so a command line is unreadable only if its process has exited.
    let command_line = host::read_process_file(pid, "cmdline").unwrap_or_default();
    let arguments: Vec<&str> = command_line.split('\0').collect();
    match arguments.as_slice() {
        [program, "--pgdata", folder, "--dbname", ..] => {
            program.ends_with("/pg_basebackup") && Path::new(folder) == data_folder.join(STAGING_FOLDER)
        }
        [program, "--target-pgdata", folder, "--source-server", ..] => {
            program.ends_with("/pg_rewind") && Path::new(folder) == data_folder
        }
        _ => false,
    }
}
