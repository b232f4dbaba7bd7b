//! The cgroup2 of a workload whose processes the agent has started: its path, whether it has processes, and how to kill all of them.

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

/// The time between two checks whether a killed cgroup is empty. It usually is after some milliseconds.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Where cgroup2 is mounted: alone (unified), or beside the old hierarchies (hybrid).
pub(super) fn mount_point() -> Option<PathBuf> {
    let is_cgroup2 =
        |path: &&str| statfs(*path).is_ok_and(|found| found.filesystem_type() == CGROUP2_SUPER_MAGIC);
    ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].iter().copied().find(is_cgroup2).map(PathBuf::from)
}

/// The parent of the agent's cgroup. Workloads get cgroups beside the agent's, so that they do not end with it. If the agent runs in the
/// root cgroup, the cgroups of workloads are directly below the root.
pub(super) fn agent_parent_dir() -> Option<PathBuf> {
    let own = fs::read_to_string("/proc/self/cgroup").ok()?;
    let path = own.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let parent = parent_in(&mount_point()?, path)?;
    access(&parent, AccessFlags::W_OK).is_ok().then_some(parent)
}

fn parent_in(mount: &Path, own: &str) -> Option<PathBuf> {
    // The path is outside the agent's cgroup namespace, so the agent cannot write there.
    if own.split('/').any(|part| part == "..") {
        return None;
    }
    match own.rsplit_once('/') {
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
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(self.named(error)),
            Ok(()) | Err(_) => {}
        }
        OpenOptions::new().write(true).open(self.0.join("cgroup.procs")).map_err(|error| self.named(error))
    }

    /// Whether a process is in this cgroup or below. A cgroup that does not exist has none.
    pub(super) fn is_populated(&self) -> io::Result<bool> {
        match fs::read_to_string(self.0.join("cgroup.events")) {
            Ok(events) => Ok(events.lines().any(|line| line == "populated 1")),
            Err(error) if gone(&error) => Ok(false),
            Err(error) => Err(self.named(error)),
        }
    }

    /// Sends SIGKILL to all processes, and waits until they are gone. Returns `Ok(true)` if they are gone within `limit`.
    pub(super) async fn kill(&self, limit: Duration) -> io::Result<bool> {
        let emptied = async {
            loop {
                self.signal()?;
                for _ in 0..50 {
                    if !self.is_populated()? {
                        return Ok(());
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            }
        };
        match tokio::time::timeout(limit, emptied).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) => Err(error),
            Err(_) => Ok(false),
        }
    }

    /// Lets stopped processes go on. Otherwise they would ignore the signal of a stop program.
    pub(super) fn continue_processes(&self) {
        // The stop goes on in any case.
        drop(self.signal_each(Signal::SIGCONT));
    }

    /// Calls `ended` whenever the last process has ended. Returns only with an error. The kernel announces a change of `cgroup.events` by
    /// POLLPRI ("Core Interface Files" in its cgroup-v2.rst).
    pub(super) async fn watch_for_exit(&self, ended: &(dyn Fn() + Sync)) -> io::Result<()> {
        let events = File::open(self.0.join("cgroup.events"))?;
        // SAFETY: the file owns its descriptor, and is never replaced.
        let events = unsafe { AsyncFd::register_with_interest(events, Interest::PRIORITY) }?;
        let mut had_processes = false;
        loop {
            // Only a read of this descriptor lets the next change be announced.
            let read = events.get_ref().read_at(&mut [0; 64], 0);
            let has_processes = self.is_populated()?;
            if std::mem::replace(&mut had_processes, has_processes) && !has_processes {
                ended();
            }
            read?;
            events.ready(Interest::PRIORITY).await?.clear_ready();
        }
    }

    /// Removes the cgroup if it has no processes and no cgroups below. Use it only for cgroups that the agent has created, because systemd
    /// would wait forever for the end of a cgroup that another program has removed.
    pub(super) fn remove(&self) {
        match remove_empty_folder(&self.0) {
            Ok(()) => {}
            Err(error) if gone(&error) => {}
            Err(error) => tracing::debug!(path = %self.0.display(), %error, "cannot remove an empty cgroup"),
        }
    }

    fn signal(&self) -> io::Result<()> {
        match fs::write(self.0.join("cgroup.kill"), "1") {
            Ok(()) => Ok(()),
            Err(_) if !self.0.exists() => Ok(()),
            // The file is missing before Linux 5.14, and read-only for a service with ProtectControlGroups=.
            Err(error) => {
                tracing::debug!(path = %self.0.display(), %error, "cannot use cgroup.kill. The processes are killed one by one");
                self.signal_each(Signal::SIGKILL)
            }
        }
    }

    /// Signals each process by itself, also in the cgroups below. It misses processes that are started meanwhile.
    pub(super) fn signal_each(&self, signal: Signal) -> io::Result<()> {
        let procs = match fs::read_to_string(self.0.join("cgroup.procs")) {
            Ok(procs) => procs,
            Err(error) if gone(&error) => return Ok(()),
            Err(error) => return Err(self.named(error)),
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
            Err(failed) if gone(&failed.error) => Ok(()),
            Err(failed) => Err(failed.into()),
        }
    }

    fn named(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.0.display()))
    }
}

/// A cgroup that is removed under an open or half-done access answers ENODEV.
fn gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(nix::libc::ENODEV)
}

/// Sends SIGKILL to every process whose environment contains `mark`, for hosts without a writable cgroup2. Returns `Ok(true)` when no such
/// process is left.
pub(super) async fn kill_by_env_marker(mark: &str, limit: Duration) -> io::Result<bool> {
    let emptied = async {
        while signal_marked(mark)? > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    match tokio::time::timeout(limit, emptied).await {
        Ok(result) => result.map(|()| true),
        Err(_) => Ok(false),
    }
}

fn signal_marked(mark: &str) -> io::Result<usize> {
    let processes = processes_with_env_marker(mark)?;
    for pid in &processes {
        // An error means that the process is already gone.
        let _ = kill(*pid, Signal::SIGKILL);
    }
    Ok(processes.len())
}

/// The processes whose environment contains `mark`.
pub(super) fn processes_with_env_marker(mark: &str) -> io::Result<Vec<Pid>> {
    let mut marked = Vec::new();
    for pid in host::process_ids()? {
        // A process that ends while it is looked at has no environment to read; nor has a zombie.
        let Ok(environment) = fs::read(format!("/proc/{pid}/environ")) else { continue };
        if environment.split(|byte| *byte == 0).any(|variable| variable == mark.as_bytes()) {
            marked.push(Pid::from_raw(pid));
        }
    }
    Ok(marked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn workloads_live_beside_the_agent() {
        let parent = |own| parent_in(Path::new("/sys/fs/cgroup"), own);
        assert_eq!(parent(""), Some("/sys/fs/cgroup".into()));
        assert_eq!(parent("agent"), Some("/sys/fs/cgroup".into()));
        assert_eq!(parent("hosts/a/agent"), Some("/sys/fs/cgroup/hosts/a".into()));
        assert_eq!(parent("../a"), None);
    }
}
