//! Starts the run of a job as a process apart from the one that wants it.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::Sender;

pub use palisade_client::job_processes::unit_name;
use palisade_client::job_processes::{MARKER_VARIABLE, marker_value, uses_systemd_units};
use palisade_client::notes::NoteHead;
use palisade_os::systemd::systemctl;

/// Starts a run, and sends the job's name to `ended` when the run has ended.
///
/// With systemd, the run is a unit of its own: with little weight for processor and disk, and with a cgroup, so that no process is left when
/// the run ends or is killed. The run goes on if this process ends.
///
/// # Errors
/// The program is missing.
pub fn start(job: &str, ended: Sender<String>) -> io::Result<()> {
    let mut command = if uses_systemd_units() {
        systemctl(&["start", "--wait", &unit_name(job)])
    } else {
        let mut command = Command::new(program_path()?);
        command.args(["run", job]).process_group(0);
        if job.starts_with(NoteHead::PLAN_PREFIX) {
            // By this mark, the agent finds the run when the host leaves.
            command.env(MARKER_VARIABLE, marker_value(job));
        }
        command
    };
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let job = job.to_owned();
    std::thread::spawn(move || {
        // The run leaves its result in its record. Nobody may wait for its end any more.
        drop(child.wait());
        drop(ended.send(job));
    });
    Ok(())
}

/// The program of this crate, which lies beside the command line.
pub(crate) fn program_path() -> io::Result<std::path::PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("palisade-jobs"))
}
