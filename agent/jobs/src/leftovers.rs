//! The things that a run makes for a while. The run notes each on the disk beforehand, so that it is removed also after a kill or a power failure.

use std::path::{Path, PathBuf};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use palisade_client::job_processes;
use palisade_os::destroy::{CreatedFile, OwnershipCheck as _, PrivateFiles};
use palisade_postgres::files::GeneratedFiles;
use serde::{Deserialize, Serialize};

use crate::backup::hooks::AfterHook;
use crate::backup::swap::RestoreSwap;
use crate::backup::{LeftoverLock, guest};
use crate::mounts::{MountLayout, exists};
use crate::{any_path, time, with_path};

/// A host waits so long for the file system of a stage. The workload may have taken it to another host.
const STAGE_WAIT_MS: u64 = 24 * 3600 * 1000;

/// Something that must not outlast its run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Leftover {
    /// A private folder with all its content, or one of Palisade's files in the configuration of PostgreSQL.
    #[serde(rename = "Path")]
    PrivatePath(#[serde(with = "any_path")] PathBuf),
    /// A file that another program has made for the run, in a folder that others use too.
    File(#[serde(with = "any_path")] PathBuf, CreatedFile),
    /// The virtual machine of a proof of release 0.3.0.
    #[serde(rename = "Guest")]
    RestoreTestGuest(String),
    /// libvirt's backup job of this virtual machine, which prevents the next backup and a live migration, and its frozen file systems.
    GuestBackup(String),
    /// Restored files that are taking the place of the present ones.
    Swap(RestoreSwap),
    /// A restore has stopped this workload.
    #[serde(rename = "Stopped")]
    StoppedWorkload(String),
    /// The firewall rules of a drill. They have no effect after their time-out.
    DrillRules,
    /// The program `after` of a backup, which undoes what `before` has done.
    #[serde(rename = "After")]
    AfterHook(AfterHook),
    /// The lock of a command of restic, which prevents a prune and a new tag.
    ResticLock(LeftoverLock),
    /// The folder into which a restore writes, on a file system that may be unmounted meanwhile.
    #[serde(rename = "Stage")]
    StagingFolder {
        #[serde(with = "any_path")]
        path: PathBuf,
        #[serde(with = "any_path")]
        #[serde(rename = "mount")]
        mount_point: PathBuf,
        since_ms: u64,
    },
}

impl Leftover {
    /// Removes it, if it is there. Returns what an operator has to know.
    pub(crate) fn remove(&self) -> Result<Option<String>, String> {
        match self {
            Self::PrivatePath(path) if PrivateFiles.owns(path) || !exists(path) => remove(path)?,
            Self::PrivatePath(path) => match GeneratedFiles(path.parent().unwrap_or(path)).claim(path) {
                Ok(file) => file.remove().map_err(with_path(path))?,
                // Release 0.3 has noted paths that an administrator may have used since.
                Err(_) => {
                    return Ok(Some(format!(
                        "an interrupted run may have left {}. If so, delete it",
                        path.display()
                    )));
                }
            },
            Self::File(path, made) if made.owns(path) => made.remove(path).map_err(with_path(path))?,
            Self::File(..) => {}
            Self::RestoreTestGuest(name) => guest::destroy(name)?,
            Self::GuestBackup(name) => guest::thaw_and_end_backup(name)?,
            Self::DrillRules => crate::drill::fault::remove_rules()?,
            Self::ResticLock(lock) => lock.remove(),
            Self::AfterHook(after) => return Ok(after.run("interrupted")),
            Self::Swap(swap) => return swap.undo(),
            Self::StagingFolder { path, mount_point: mount, since_ms } => {
                if exists(path) || MountLayout::read()?.mount_point_of(path) == *mount {
                    return remove(path).map(|()| None);
                }
                let said = format!(
                    "a restore has left {} on the file system {}, which is not mounted as it was. Mount it again, or delete the folder on the host that has mounted it",
                    path.display(),
                    mount.display()
                );
                return if time::now_ms().abs_diff(*since_ms) < STAGE_WAIT_MS {
                    Err(said)
                } else {
                    Ok(Some(said))
                };
            }
            Self::StoppedWorkload(name) => {
                return Ok(Some(format!(
                    "a restore was interrupted after it had stopped workload {name}. If the workload is still stopped, run `palisade restore` again, or `palisade workload start {name}`"
                )));
            }
        }
        Ok(None)
    }
}

/// Removes a file or a whole folder from a private place, if it is there.
pub(crate) fn remove(path: &Path) -> Result<(), String> {
    PrivateFiles.remove_all(path).map_err(with_path(path))
}

/// Kills the processes that the programs of a run have started. Under systemd they end with the job's unit, but `palisade restore` has none.
pub(crate) fn kill_marked_processes(run: &str) {
    for pid in job_processes::marked_pids(run).unwrap_or_default() {
        // It may have ended by itself.
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use palisade_client::job_processes::{MARKER_VARIABLE, marker_value};

    use super::*;

    #[test]
    fn only_the_processes_of_this_run_and_this_installation_are_killed() {
        let run = format!("test-{}", std::process::id());
        let mut children = [marker_value(&run), marker_value("another"), format!("{run}@1:1")].map(|mark| {
            let mut shell = Command::new("/bin/sh");
            shell
                .args(["-c", "echo; read line"])
                .env(MARKER_VARIABLE, mark)
                .stdin(Stdio::piped())
                .stdout(Stdio::piped());
            let mut child = shell.spawn().unwrap();
            // The kernel shows its variables only when it has started.
            std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
            child
        });
        kill_marked_processes(&run);
        let signals = children.each_mut().map(|child| child.wait().unwrap().signal());
        assert_eq!(signals, [Some(Signal::SIGKILL as i32), None, None]);
    }
}
