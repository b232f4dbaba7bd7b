//! Starts a run of a job in a separate process.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::mpsc::Sender;

pub use palisade_client::job_processes::unit_name;
use palisade_client::job_processes::{MARKER_VARIABLE, marker_value, uses_systemd_units};
use palisade_client::notes::NoteHead;
use palisade_os::systemd::systemctl;

/// Starts a run, and sends the job's name to `end_sender` when the run has ended. The run continues if this
/// process exits.
///
/// Under systemd, each run is a unit of its own. The unit has a low CPU and I/O weight, and its cgroup
/// ensures that no process is left when the run ends or is killed.
///
/// # Errors
/// The program is missing.
pub fn start(job: &str, end_sender: Sender<String>) -> io::Result<()> {
    let mut command = if uses_systemd_units() {
        systemctl(&["start", "--wait", &unit_name(job)])
    } else {
        let mut command = Command::new(program_path()?);
        command.args(["run", job]).process_group(0);
        if job.starts_with(NoteHead::PLAN_PREFIX) {
            // The agent uses the marker to find the plan's processes when the host leaves the cluster.
            command.env(MARKER_VARIABLE, marker_value(job));
        }
        command
    };
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?;
    let job = job.to_owned();
    std::thread::spawn(move || {
        // The result is in the run's record, and the receiver may be gone, so both errors are ignored.
        drop(child.wait());
        drop(end_sender.send(job));
    });
    Ok(())
}

/// The path of `palisade-jobs`. The current program may also be the CLI, which is in the same folder.
pub(crate) fn program_path() -> io::Result<std::path::PathBuf> {
    Ok(std::env::current_exe()?.with_file_name("palisade-jobs"))
}
