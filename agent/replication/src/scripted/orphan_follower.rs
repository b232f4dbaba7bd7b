//! A `follow` that has outlived its keeper. The next keeper must end it, or it could overwrite the data after a promotion (SAFE-13).

use std::fs;
use std::path::Path;

use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use palisade_os::file::{ReadError, read_text_or_empty};
use palisade_os::host;

use crate::files::with_path;

/// Notes in this file that the process leads the group of a running `follow`.
pub(super) fn record_pid(file: &Path, pid: u32) -> Result<(), String> {
    fs::write(file, identity(pid.cast_signed())?.unwrap_or_default()).map_err(with_path(file))
}

/// Kills the recorded `follow` with its group, if it still runs. A server that a finished `follow` has left behind goes on.
/// An error means that it is unknown whether `follow` still runs.
pub(super) fn kill_recorded(file: &Path) -> Result<(), String> {
    let recorded = read_text_or_empty(file)?;
    if let Some((pid, _)) = recorded.split_once(' ')
        && let Ok(pid) = pid.parse()
        && identity(pid)?.as_ref() == Some(&recorded)
    {
        eprintln!("`follow` has outlived the previous keeper, and is killed");
        // It may have ended in this moment.
        let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
    }
    Ok(())
}

/// The number of a running process and the time of its start, which no other process of this boot has (proc(5), fields 3 and 22).
fn identity(pid: i32) -> Result<Option<String>, ReadError> {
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
    fn safe_13_an_unreadable_record_does_not_prove_that_follow_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        assert!(kill_recorded(dir.path()).is_err());
    }

    #[test]
    fn safe_13_only_the_recorded_follow_is_killed_and_its_children_with_it() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("follow");
        kill_recorded(&file).unwrap();
        let mut follow = Command::new("sh");
        follow.args(["-c", "sleep 120 & read line; echo $line; wait; echo survived"]).process_group(0);
        let mut follow = follow.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(follow.stdout.take().unwrap()).lines();
        // An earlier process with the same number.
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
