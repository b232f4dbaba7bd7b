//! Kills a `follow` program that has outlived the process that started it.
//!
//! `follow` is the administrator's program that copies data from the primary. It is started by the replica's
//! *keeper* process. If the keeper crashes, an orphaned `follow` could overwrite the data after this host has
//! been promoted, and so destroy acknowledged writes (SAFE-13). Each keeper therefore records the process in
//! a file, which the next keeper checks.

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palisade_os::file::{ReadError, read_text_or_empty};
use palisade_os::host;

use crate::files::with_path;

/// Records in `file` that `follow` is running as `pid`, which also leads its process group.
pub(super) fn record_pid(file: &Path, pid: u32) -> Result<(), String> {
    fs::write(file, process_identity(pid.cast_signed())?.unwrap_or_default()).map_err(with_path(file))
}

/// Kills the recorded `follow` and its process group if it is still running. If `follow` has finished, any
/// server that it started keeps running. An error means that it is unknown whether `follow` is running.
pub(super) fn kill_recorded(file: &Path) -> Result<(), String> {
    let recorded = read_text_or_empty(file)?;
    if let Some((pid, _)) = recorded.split_once(' ')
        && let Ok(pid) = pid.parse()
        && process_identity(pid)?.as_ref() == Some(&recorded)
    {
        eprintln!("`follow` outlived the previous keeper process. Killing it");
        // The process may have exited in the meantime.
        let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
    }
    Ok(())
}

/// Returns the ID and start time of a process, which together are unique within a boot. Returns `None` if the
/// process has exited or is a zombie. See proc(5), fields 3 and 22 of `stat`.
fn process_identity(pid: i32) -> Result<Option<String>, ReadError> {
    let stat = host::read_process_file(pid, "stat")?;
    let fields = stat.rsplit_once(") ").map(|(_, fields)| fields).filter(|fields| !fields.starts_with('Z'));
    let start_time = fields.and_then(|fields| fields.split(' ').nth(19));
    Ok(start_time.map(|start_time| format!("{pid} {start_time}")))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn safe_13_an_unreadable_pid_file_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(kill_recorded(dir.path()).is_err());
    }

    #[test]
    fn safe_13_only_the_recorded_process_group_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("follow");
        kill_recorded(&file).unwrap();
        let mut follow = Command::new("sh");
        follow.args(["-c", "sleep 120 & read line; echo $line; wait; echo survived"]).process_group(0);
        let mut follow = follow.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(follow.stdout.take().unwrap()).lines();

        // The record names an earlier process that had the same ID, so nothing is killed.
        fs::write(&file, format!("{} 1", follow.id())).unwrap();
        kill_recorded(&file).unwrap();
        std::io::Write::write_all(follow.stdin.as_mut().unwrap(), b"runs\n").unwrap();
        assert_eq!(output.next().unwrap().unwrap(), "runs");

        record_pid(&file, follow.id()).unwrap();
        kill_recorded(&file).unwrap();
        // The output ends only when `sleep` has ended too.
        assert!(output.next().is_none());
        assert_eq!(follow.wait().unwrap().signal(), Some(9));
    }
}
