//! Waits for the locks of a restic repository, and removes stale ones without harming other programs.
//!
//! `restic unlock` removes all locks older than 30 minutes, and those that carry this host's name but whose
//! process does not exist here. The second rule is dangerous, because a machine in another cluster may have
//! the same host name.
//!
//! So Palisade records the process ids of its own restic commands, and runs `unlock` only while no other
//! program has a lock with this host's name. If the repository is a local directory, Palisade deletes its own
//! lock files directly.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use palisade_client::jobs::JobFailureCause;
use palisade_os::destroy::OwnershipCheck;
use serde::Deserialize;

use super::{Restic, ResticFailure, classify_failure};
use crate::job::JobError;
use crate::program::JobProgramExit;
use crate::run::JobRun;
use crate::with_path;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often to try to unlock. An attempt fails if another command takes a new lock in the meantime.
const MAX_UNLOCK_ATTEMPTS: usize = 3;
/// SAFE-12: bounds the work that a repository with very many locks can cause.
const MAX_LOCKS: usize = 1024;
/// restic renews its locks every 5 minutes, and considers any lock of this age stale.
const STALE_AGE: Duration = Duration::from_secs(30 * 60);
/// Holds the process ids of this host's most recent locking restic commands, as little-endian `u32` values.
const OWN_PIDS_FILE: &str = "/var/lib/palisade/restic-processes";
const MAX_OWN_PIDS: usize = 64;

/// The output of `restic cat lock`.
#[derive(Deserialize)]
struct ResticLock {
    time: String,
    /// The machine's host name. restic's `--host` option does not affect it.
    hostname: String,
    pid: u32,
}

impl ResticLock {
    /// Classifies the lock from the point of view of `host`, on which Palisade has started the processes
    /// `own_pids`.
    fn classify(
        &self,
        host: &str,
        own_pids: &[u32],
        process_kind: impl Fn(u32) -> ProcessKind,
        now: SystemTime,
    ) -> LockState {
        let age = crate::time::parse(&self.time).and_then(|time| now.duration_since(time).ok());
        let is_expired = age.is_some_and(|age| age > STALE_AGE);
        if self.hostname != host {
            return if is_expired { LockState::Expired } else { LockState::Active };
        }

        let is_own_pid = own_pids.contains(&self.pid);
        match process_kind(self.pid) {
            ProcessKind::Other if is_own_pid && !is_expired => LockState::OwnStaleWithReusedPid,
            ProcessKind::Gone | ProcessKind::Other if is_own_pid => LockState::OwnStale,
            ProcessKind::Gone | ProcessKind::Other | ProcessKind::Restic if is_expired => LockState::Expired,
            ProcessKind::Gone | ProcessKind::Other => LockState::ForeignWithSameHostname,
            ProcessKind::Restic => LockState::Active,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LockState {
    /// The lock may be in use, and `unlock` keeps it.
    Active,
    /// One of Palisade's commands died and left the lock. `unlock` removes it.
    OwnStale,
    /// One of Palisade's commands left the lock, but its process id is in use again, for example after a
    /// reboot. `unlock` would keep the lock, and send SIGHUP to the unrelated process.
    OwnStaleWithReusedPid,
    /// The lock may belong to another program, but is older than [`STALE_AGE`].
    Expired,
    /// A program on another machine with this host's name may hold the lock. `unlock` would remove it, or
    /// send SIGHUP to an unrelated process here.
    ForeignWithSameHostname,
}

impl LockState {
    fn is_own_stale(self) -> bool {
        match self {
            Self::OwnStale | Self::OwnStaleWithReusedPid => true,
            Self::Active | Self::Expired | Self::ForeignWithSameHostname => false,
        }
    }
}

/// The result of [`Restic::scan_and_delete_own_locks`].
struct LockScan {
    /// The ids of all locks that were listed.
    ids: Vec<String>,
    /// The states of the locks that were not deleted.
    remaining: Vec<LockState>,
}

impl LockScan {
    fn has(&self, state: LockState) -> bool {
        self.remaining.contains(&state)
    }

    fn has_own_stale(&self) -> bool {
        self.remaining.iter().any(|state| state.is_own_stale())
    }
}

/// The kind of process that has a given id on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProcessKind {
    Gone,
    /// The process is restic, or that cannot be ruled out.
    Restic,
    /// Another program, or a thread.
    Other,
}

impl ProcessKind {
    fn from_pid(pid: u32) -> Self {
        let folder = PathBuf::from(format!("/proc/{pid}"));
        let read = |name| fs::read(folder.join(name)).map(|text| String::from_utf8_lossy(&text).into_owned());
        let Ok(status) = read("status") else {
            return if folder.exists() { Self::Restic } else { Self::Gone };
        };

        let is_thread = !status.contains(&format!("\nTgid:\t{pid}\n"));
        if is_thread {
            return Self::Other;
        }
        if status.lines().next().is_some_and(|name_line| name_line.contains("restic")) {
            return Self::Restic;
        }
        // A wrapper script named restic may start a program with another name, so check the environment too.
        match read("environ") {
            Ok(environment) if !environment.contains("RESTIC_REPOSITORY=") => Self::Other,
            Ok(_) | Err(_) => Self::Restic,
        }
    }
}

/// SAFE-14: permission to delete a lock file that one of Palisade's dead commands left behind. The file
/// cannot have changed since it was read, because its name is the hash of its content.
struct OwnLock(PathBuf);

impl OwnLock {
    fn new(directory: &Path, id: &str, state: LockState) -> Option<Self> {
        let is_valid_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !state.is_own_stale() || !is_valid_id {
            return None;
        }
        Some(Self(directory.join("locks").join(id)))
    }
}

impl OwnershipCheck for OwnLock {
    fn owns(&self, path: &Path) -> bool {
        path == self.0
    }
}

fn read_own_pids() -> Vec<u32> {
    let bytes = fs::read(OWN_PIDS_FILE).unwrap_or_default();
    bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect()
}

/// Makes the command record its process id on disk before restic starts. If that fails, a lock that the
/// command leaves behind stays for [`STALE_AGE`].
pub(super) fn record_process(command: &mut Command) {
    let Ok(file) = OpenOptions::new().create(true).append(true).open(OWN_PIDS_FILE) else { return };
    let own_pids = read_own_pids();
    if own_pids.len() > MAX_OWN_PIDS {
        let (older, newer) = own_pids.split_at(own_pids.len() / 2);
        // Drop the older half, except for commands that are still running, such as a long restore.
        let still_running = older.iter().filter(|pid| ProcessKind::from_pid(**pid) == ProcessKind::Restic);
        let kept: Vec<u8> = still_running.chain(newer).flat_map(|pid| pid.to_le_bytes()).collect();
        drop(file.set_len(0).and_then(|()| (&file).write_all(&kept)));
    }

    let append_pid = move || {
        drop((&file).write(&std::process::id().to_le_bytes()).and_then(|_| file.sync_data()));
        Ok(())
    };
    // SAFETY: between fork and exec, this makes only the system calls getpid, write and fdatasync.
    unsafe { command.pre_exec(append_pid) };
}

impl Restic<'_> {
    /// SAFE-14: removes the locks of this host's dead commands, and all locks older than [`STALE_AGE`].
    /// Returns `false` if that is not safe at the moment.
    pub(super) fn remove_stale_locks(&self, run: &JobRun<'_>) -> Result<bool, JobError> {
        let scan = self.scan_and_delete_own_locks(run)?;
        if !scan.has_own_stale() && !scan.has(LockState::Expired) {
            return Ok(true);
        }
        self.unlock_if_safe(&scan, run)
    }

    /// SAFE-14: removes the locks of this host's dead commands, and no others.
    pub(super) fn remove_own_locks(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        for _ in 0..MAX_UNLOCK_ATTEMPTS {
            let scan = self.scan_and_delete_own_locks(run)?;
            if !scan.has_own_stale() {
                return Ok(());
            }
            if !scan.has(LockState::Expired) && self.unlock_if_safe(&scan, run)? {
                return Ok(());
            }
        }
        let message = "`restic unlock` would also affect another program. A later backup removes the lock";
        Err(JobError::failed(JobFailureCause::Locked, message.to_owned()))
    }

    /// Classifies all locks. If the repository is a local directory, this also deletes our own stale lock
    /// files.
    fn scan_and_delete_own_locks(&self, run: &JobRun<'_>) -> Result<LockScan, JobError> {
        let hostname_file = "/proc/sys/kernel/hostname";
        let host = fs::read_to_string(hostname_file).map_err(|error| format!("{hostname_file}: {error}"))?;
        let ids = self.lock_ids(run)?;
        let own_pids = read_own_pids();

        let mut remaining = Vec::new();
        for (id, lock) in self.read_locks(&ids, run) {
            let state = lock.classify(host.trim_end(), &own_pids, ProcessKind::from_pid, SystemTime::now());
            match self.repository.local_directory().and_then(|directory| OwnLock::new(directory, &id, state))
            {
                Some(file) => file.remove(&file.0).map_err(with_path(&file.0))?,
                None => remaining.push(state),
            }
        }
        Ok(LockScan { ids, remaining })
    }

    /// Runs `restic unlock`, unless it could harm another program. Returns whether it was run.
    fn unlock_if_safe(&self, scan: &LockScan, run: &JobRun<'_>) -> Result<bool, JobError> {
        if scan.has(LockState::ForeignWithSameHostname) || scan.has(LockState::OwnStaleWithReusedPid) {
            return Ok(false);
        }
        // A program renews its lock under a new id, so the scan may have missed that lock.
        if self.lock_ids(run)?.iter().any(|id| !scan.ids.contains(id)) {
            return Ok(false);
        }
        self.query(&["unlock"], run)?;
        Ok(true)
    }

    /// Runs a restic command that needs a lock, and retries for about `timeout` while the repository is
    /// locked. `on_line` gets the lines of both standard output and standard error.
    pub(super) fn run_when_unlocked(
        &self,
        run: &JobRun<'_>,
        timeout: Duration,
        command: &mut Command,
        on_line: &mut dyn FnMut(&str),
    ) -> Result<JobProgramExit, JobError> {
        let started_at = Instant::now();
        let mut is_last_attempt = false;
        loop {
            let exit = self.with_lock_recorded(|| run.run_with_stderr(command, on_line))?;
            if exit.status.success() || classify_failure(&exit) != ResticFailure::Locked {
                return Ok(exit);
            }

            self.remove_stale_locks(run)?;
            match self.read_locks(&self.lock_ids(run)?, run).next() {
                Some((_, ResticLock { time, hostname, pid })) if is_last_attempt => {
                    let time = crate::time::parse(&time).map_or(time, crate::time::format_utc);
                    return Err(JobError::failed(
                        JobFailureCause::Locked,
                        format!(
                            "the repository is locked by process {pid} on {hostname} (last seen at {time}). Wait for that program to finish. If it is no longer running, the lock expires after 30 min"
                        ),
                    ));
                }
                None if is_last_attempt => return Ok(exit),
                Some(_) => run.pause(RETRY_DELAY)?,
                None => {}
            }
            is_last_attempt = started_at.elapsed() > timeout;
        }
    }

    fn lock_ids(&self, run: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        let ids = self.query(&["list", "locks", "--quiet"], run)?;
        if ids.lines().count() > MAX_LOCKS {
            let message = format!(
                "the repository has more than {MAX_LOCKS} locks. Run `restic unlock` while no backup is running"
            );
            return Err(JobError::failed(JobFailureCause::Locked, message));
        }
        Ok(ids.lines().map(str::to_owned).collect())
    }

    /// Reads the locks, trying each twice. Like restic, this skips those that cannot be read: locks that were
    /// released after the listing, and the empty files of interrupted uploads.
    fn read_locks(&self, ids: &[String], run: &JobRun<'_>) -> impl Iterator<Item = (String, ResticLock)> {
        let read = move |id: &String| self.query_json(&["cat", "lock", id], run);
        ids.iter().filter_map(move |id| {
            let lock = read(id).or_else(|_| read(id)).ok()?;
            Some((id.clone(), lock))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_lock_with_our_hostname_is_ours_only_if_we_started_its_process() {
        let now = crate::time::parse("2026-12-30T12:00:00Z").unwrap();
        let process = |pid| match pid {
            9 => ProcessKind::Restic,
            10 | 11 => ProcessKind::Other,
            _ => ProcessKind::Gone,
        };
        for (time, hostname, pid, state) in [
            ("2026-12-30T12:58:00.123456789+01:00", "b", 7, LockState::OwnStale),
            ("2026-12-30T12:58:00.123456789+01:00", "b", 8, LockState::ForeignWithSameHostname),
            ("2026-12-30T12:05:00Z", "b", 8, LockState::ForeignWithSameHostname),
            ("2026-12-30T11:29:00Z", "b", 8, LockState::Expired),
            ("2026-12-30T11:29:00Z", "a", 7, LockState::Expired),
            ("2026-12-30T11:58:00Z", "b", 10, LockState::OwnStaleWithReusedPid),
            ("2026-12-30T11:29:00Z", "b", 10, LockState::OwnStale),
            ("2026-12-30T11:58:00Z", "b", 11, LockState::ForeignWithSameHostname),
            ("2026-12-30T11:58:00Z", "b", 9, LockState::Active),
            ("2026-12-30T11:58:00Z", "a", 7, LockState::Active),
        ] {
            let lock = ResticLock { time: time.to_owned(), hostname: hostname.to_owned(), pid };
            assert_eq!(lock.classify("b", &[7, 9, 10], process, now), state, "{time} {hostname} {pid}");
        }
    }
}
