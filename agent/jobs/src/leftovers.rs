//! Temporary things that a run creates and has to remove again.
//!
//! A run records each [`Leftover`] on disk before creating it, so that it can be removed even after the run
//! is killed or the host loses power.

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

/// How long to keep retrying while the file system of a staging folder is not mounted. The file system may
/// have moved to another host with its workload.
const STAGING_MOUNT_WAIT_MS: u64 = 24 * 3600 * 1000;

/// Something that must not outlast its run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Leftover {
    /// A private folder with all its content, or one of Palisade's files in the configuration of PostgreSQL.
    #[serde(rename = "Path")]
    PrivatePath(#[serde(with = "any_path")] PathBuf),
    /// A file that another program has made for the run, in a folder that others use too.
    File(#[serde(with = "any_path")] PathBuf, CreatedFile),
    /// The VM of a restore test. Only release 0.3.0 recorded this kind of leftover.
    #[serde(rename = "Guest")]
    RestoreTestGuest(String),
    /// This VM's frozen file systems and its backup job in libvirt, which blocks the next backup and live
    /// migration.
    GuestBackup(String),
    /// Restored files that are replacing the current ones.
    Swap(RestoreSwap),
    /// A restore has stopped this workload.
    #[serde(rename = "Stopped")]
    StoppedWorkload(String),
    /// The firewall rules of a drill. The kernel disables them after their timeout in any case.
    DrillRules,
    /// A backup's `after` hook, which has to run to undo what the `before` hook did.
    #[serde(rename = "After")]
    AfterHook(AfterHook),
    /// A lock in a restic repository, which blocks pruning and tagging.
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
    /// Removes the leftover if it exists. Returns a warning for the operator, if there is one.
    pub(crate) fn remove(&self) -> Result<Option<String>, String> {
        match self {
            Self::PrivatePath(path) if PrivateFiles.owns(path) || !exists(path) => remove(path)?,
            Self::PrivatePath(path) => match GeneratedFiles(path.parent().unwrap_or(path)).claim(path) {
                Ok(file) => file.remove().map_err(with_path(path))?,
                // Release 0.3 recorded paths that an administrator may have reused since.
                Err(_) => {
                    return Ok(Some(format!(
                        "an interrupted run may have left {}. If so, delete it",
                        path.display()
                    )));
                }
            },
            Self::File(path, created) if created.owns(path) => {
                created.remove(path).map_err(with_path(path))?
            }
            Self::File(..) => {}
            Self::RestoreTestGuest(name) => guest::destroy(name)?,
            Self::GuestBackup(name) => guest::thaw_and_end_backup(name)?,
            Self::DrillRules => crate::drill::fault::remove_rules()?,
            Self::ResticLock(lock) => lock.remove(),
            Self::AfterHook(hook) => return Ok(hook.run("interrupted")),
            Self::Swap(swap) => return swap.undo(),
            Self::StagingFolder { path, mount_point, since_ms } => {
                if exists(path) || MountLayout::read()?.mount_point_of(path) == *mount_point {
                    return remove(path).map(|()| None);
                }
                let message = format!(
                    "a restore left {} on the file system {}, which is not mounted as it was. Mount it again, or delete the directory on the host that has mounted it",
                    path.display(),
                    mount_point.display()
                );
                return if time::now_ms().abs_diff(*since_ms) < STAGING_MOUNT_WAIT_MS {
                    Err(message)
                } else {
                    Ok(Some(message))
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

/// Removes a file or a whole folder from one of Palisade's private locations, if it exists.
pub(crate) fn remove(path: &Path) -> Result<(), String> {
    PrivateFiles.remove_all(path).map_err(with_path(path))
}

/// Kills all processes whose environment marks them as belonging to the run `run_name`. Under systemd, they
/// end with the job's unit, but `palisade restore` has no unit.
pub(crate) fn kill_marked_processes(run_name: &str) {
    for pid in job_processes::marked_pids(run_name).unwrap_or_default() {
        // The process may have exited already.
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
    fn only_processes_with_the_exact_marker_are_killed() {
        let run = format!("test-{}", std::process::id());
        let mut children =
            [marker_value(&run), marker_value("another"), format!("{run}@1:1")].map(|marker| {
                let mut shell = Command::new("/bin/sh");
                shell
                    .args(["-c", "echo; read line"])
                    .env(MARKER_VARIABLE, marker)
                    .stdin(Stdio::piped())
                    .stdout(Stdio::piped());
                let mut child = shell.spawn().unwrap();
                // Wait for output, because the kernel shows the environment only once the shell has started.
                std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut [0]).unwrap();
                child
            });
        kill_marked_processes(&run);
        let signals = children.each_mut().map(|child| child.wait().unwrap().signal());
        assert_eq!(signals, [Some(Signal::SIGKILL as i32), None, None]);
    }
}
