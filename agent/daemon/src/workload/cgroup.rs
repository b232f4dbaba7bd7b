//! Tracks and kills the processes of a workload through its cgroup (version 2).
//!
//! A cgroup contains every descendant of a workload's processes, so an empty cgroup proves that none is left.
//! On a host without a writable cgroup hierarchy, the agent falls back to finding the processes by an
//! environment variable.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use nix::unistd::{AccessFlags, Pid, access};
use palisade_os::destroy::remove_empty_folder;
use palisade_os::{file, host};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// How often a killed cgroup is checked for remaining processes. It is usually empty within milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// SIGKILL is sent again after this many checks, to catch processes that were forked meanwhile.
const POLLS_PER_KILL: u32 = 50;

/// Returns the mount point of cgroup2, which differs between the unified and the hybrid layout.
pub(super) fn mount_point() -> Option<PathBuf> {
    let is_cgroup2 =
        |path: &&str| statfs(*path).is_ok_and(|stats| stats.filesystem_type() == CGROUP2_SUPER_MAGIC);
    ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].iter().copied().find(is_cgroup2).map(PathBuf::from)
}

/// Returns the parent of the agent's cgroup, if it is writable. Workloads get cgroups next to the agent's, so
/// that they are not killed with it. If the agent runs in the root cgroup, this returns the root.
pub(super) fn agent_parent_dir() -> Option<PathBuf> {
    let agent_cgroup = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = agent_cgroup.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let parent = parent_in(&mount_point()?, path)?;
    if access(&parent, AccessFlags::W_OK).is_ok() { Some(parent) } else { None }
}

fn parent_in(mount: &Path, agent_cgroup: &str) -> Option<PathBuf> {
    // A path with `..` lies outside the agent's cgroup namespace, where the agent cannot write.
    if agent_cgroup.split('/').any(|part| part == "..") {
        return None;
    }
    match agent_cgroup.rsplit_once('/') {
        Some((parent, _)) => Some(mount.join(parent)),
        None => Some(mount.to_owned()),
    }
}

/// A cgroup that may or may not exist.
#[derive(Clone, Debug)]
pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    pub(super) fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    /// Creates the cgroup, and opens the file to which a process writes `0` to enter it.
    pub(super) fn open_procs_file(&self) -> io::Result<File> {
        match fs::create_dir(&self.0) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(self.with_path(error)),
            Ok(()) | Err(_) => {}
        }
        OpenOptions::new()
            .write(true)
            .open(self.0.join("cgroup.procs"))
            .map_err(|error| self.with_path(error))
    }

    /// Whether this cgroup or any of its descendants contains a process. A cgroup that does not exist has
    /// none.
    pub(super) fn is_populated(&self) -> io::Result<bool> {
        match fs::read_to_string(self.0.join("cgroup.events")) {
            Ok(events) => Ok(events.lines().any(|line| line == "populated 1")),
            Err(error) if is_gone(&error) => Ok(false),
            Err(error) => Err(self.with_path(error)),
        }
    }

    /// Sends SIGKILL to all processes, and waits until they are gone. Returns `Ok(true)` if they are gone
    /// within `limit`.
    pub(super) async fn kill(&self, limit: Duration) -> io::Result<bool> {
        let kill_until_empty = async {
            loop {
                self.send_sigkill()?;
                for _ in 0..POLLS_PER_KILL {
                    if !self.is_populated()? {
                        return Ok(());
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        match tokio::time::timeout(limit, kill_until_empty).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Sends SIGCONT to all processes. A process that was suspended with SIGSTOP would otherwise not react to
    /// its stop program.
    pub(super) fn continue_processes(&self) {
        // An error is ignored, because the stop proceeds anyway.
        drop(self.signal_each(Signal::SIGCONT));
    }

    /// Calls `on_exit` whenever the last process has exited. Returns only on an error. The kernel signals a
    /// change of `cgroup.events` with POLLPRI (see "Core Interface Files" in its cgroup-v2.rst).
    pub(super) async fn watch_for_exit(&self, on_exit: &(dyn Fn() + Sync)) -> io::Result<()> {
        let events = File::open(self.0.join("cgroup.events"))?;
        // SAFETY: the file owns its descriptor, and is never replaced.
        let events = unsafe { AsyncFd::register_with_interest(events, Interest::PRIORITY) }?;
        let mut had_processes = false;
        loop {
            // The kernel signals the next change only after this descriptor has been read.
            let read = events.get_ref().read_at(&mut [0; 64], 0);
            let has_processes = self.is_populated()?;
            if had_processes && !has_processes {
                on_exit();
            }
            had_processes = has_processes;
            read?;
            events.ready(Interest::PRIORITY).await?.clear_ready();
        }
    }

    /// Removes the cgroup if it has no processes and no child cgroups. Use this only for cgroups that the
    /// agent has created. If the agent removed a cgroup that belongs to systemd, systemd would wait forever
    /// for that cgroup to become empty.
    pub(super) fn remove(&self) {
        match remove_empty_folder(&self.0) {
            Ok(()) => {}
            Err(error) if is_gone(&error) => {}
            Err(error) => tracing::debug!(path = %self.0.display(), %error, "cannot remove an empty cgroup"),
        }
    }

    fn send_sigkill(&self) -> io::Result<()> {
        match fs::write(self.0.join("cgroup.kill"), "1") {
            Ok(()) => Ok(()),
            Err(_) if !self.0.exists() => Ok(()),
            // The file is missing before Linux 5.14, and read-only for a service with ProtectControlGroups=.
            Err(error) => {
                tracing::debug!(path = %self.0.display(), %error, "cannot use cgroup.kill. Killing the processes one by one");
                self.signal_each(Signal::SIGKILL)
            }
        }
    }

    /// Sends the signal to each process individually, including those in child cgroups. Processes that are
    /// forked meanwhile are missed.
    pub(super) fn signal_each(&self, signal: Signal) -> io::Result<()> {
        let procs = match fs::read_to_string(self.0.join("cgroup.procs")) {
            Ok(procs) => procs,
            Err(error) if is_gone(&error) => return Ok(()),
            Err(error) => return Err(self.with_path(error)),
        };
        for pid in procs.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 0) {
            // An error means that the process is already gone.
            let _ = kill(Pid::from_raw(pid), signal);
        }
        match file::list(&self.0) {
            Ok(paths) => paths
                .into_iter()
                .filter(|path| path.is_dir())
                .try_for_each(|path| Self(path).signal_each(signal)),
            Err(failed) if is_gone(&failed.error) => Ok(()),
            Err(failed) => Err(failed.into()),
        }
    }

    fn with_path(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.0.display()))
    }
}

/// Whether the error means that the cgroup does not exist. The kernel returns ENODEV if it is removed during
/// an access.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(nix::libc::ENODEV)
}

/// Sends SIGKILL to every process whose environment contains `marker`, for hosts without a writable cgroup2.
/// Returns `Ok(true)` when no such process is left.
pub(super) async fn kill_by_env_marker(marker: &str, limit: Duration) -> io::Result<bool> {
    let kill_until_empty = async {
        while kill_marked_processes(marker)? > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    match tokio::time::timeout(limit, kill_until_empty).await {
        Ok(result) => result.map(|()| true),
        Err(_) => Ok(false),
    }
}

fn kill_marked_processes(marker: &str) -> io::Result<usize> {
    let processes = processes_with_env_marker(marker)?;
    for pid in &processes {
        // An error means that the process is already gone.
        let _ = kill(*pid, Signal::SIGKILL);
    }
    Ok(processes.len())
}

/// The processes whose environment contains `marker`.
pub(super) fn processes_with_env_marker(marker: &str) -> io::Result<Vec<Pid>> {
    let mut marked = Vec::new();
    for pid in host::process_ids()? {
        // The environment of a zombie, or of a process that has just exited, cannot be read.
        let Ok(environment) = fs::read(format!("/proc/{pid}/environ")) else { continue };
        if environment.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes()) {
            marked.push(Pid::from_raw(pid));
        }
    }
    Ok(marked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workload_cgroups_are_siblings_of_the_agents_cgroup() {
        let parent = |agent_cgroup| parent_in(Path::new("/sys/fs/cgroup"), agent_cgroup);
        assert_eq!(parent(""), Some("/sys/fs/cgroup".into()));
        assert_eq!(parent("agent"), Some("/sys/fs/cgroup".into()));
        assert_eq!(parent("hosts/a/agent"), Some("/sys/fs/cgroup/hosts/a".into()));
        assert_eq!(parent("../a"), None);
    }
}
