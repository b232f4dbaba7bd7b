//! The locks of a restic repository. A lock has just the name of its host, and a host of another cluster may have the same name.
//!
//! `restic unlock` removes the locks that are older than 30 min, and those with this host's name whose process does not exist here. So this
//! host notes the processes of its own restic, and lets `unlock` run only while no other program has a lock with its name. In a
//! directory, it deletes the files of its own locks by itself.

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
/// The locks are read so often if other commands keep taking new ones meanwhile.
const ATTEMPTS_MAX: usize = 3;
/// The most locks that are read (SAFE-12).
const LOCKS_MAX: usize = 1024;
/// restic renews its lock every 5 min, and takes every lock of this age for stale.
const STALE_AGE: Duration = Duration::from_secs(30 * 60);
/// The process ids of this host's last commands of restic that take a lock, with four bytes each.
const OWN_PROCESSES: &str = "/var/lib/palisade/restic-processes";
const OWN_PROCESSES_MAX: usize = 64;

/// The answer of `restic cat lock`.
#[derive(Deserialize)]
struct Lock {
    time: String,
    /// The real name of the machine, not `--host`.
    hostname: String,
    pid: u32,
}

impl Lock {
    /// What may be done to it on the host with this name. `own` are the processes that Palisade has started there.
    fn fate(&self, host: &str, own: &[u32], process: impl Fn(u32) -> Process, now: SystemTime) -> Fate {
        let age = crate::time::parse(&self.time).and_then(|time| now.duration_since(time).ok());
        let is_old = age.is_some_and(|age| age > STALE_AGE);
        match ((self.hostname == host).then(|| process(self.pid)), own.contains(&self.pid)) {
            (Some(Process::Other), true) if !is_old => Fate::OwnWithReusedId,
            (Some(Process::Gone | Process::Other), true) => Fate::Own,
            (None | Some(_), _) if is_old => Fate::Expired,
            (None | Some(Process::Restic), _) => Fate::Stays,
            (Some(Process::Gone | Process::Other), false) => Fate::InDanger,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Stays,
    /// A dead command of Palisade has left it, and `unlock` removes it.
    Own,
    /// A dead command of Palisade has left it, but its id is in use again, as after a boot. `unlock` would keep the lock, and send SIGHUP
    /// to that process.
    OwnWithReusedId,
    /// It may be another program's, and is older than [`STALE_AGE`].
    Expired,
    /// A program on another machine may hold it. `unlock` would remove it, or send SIGHUP to an unrelated process here.
    InDanger,
}

/// What has a process id on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Process {
    Gone,
    /// It is restic, or that cannot be ruled out.
    Restic,
    /// Another program, or a thread.
    Other,
}

impl Process {
    fn of(pid: u32) -> Self {
        let folder = PathBuf::from(format!("/proc/{pid}"));
        let read = |name| fs::read(folder.join(name)).map(|text| String::from_utf8_lossy(&text).into_owned());
        match read("status") {
            Err(_) if !folder.exists() => Self::Gone,
            Err(_) => Self::Restic,
            Ok(status) if !status.contains(&format!("\nTgid:\t{pid}\n")) => Self::Other,
            Ok(status) if status.lines().next().is_some_and(|name| name.contains("restic")) => Self::Restic,
            // A script with the name restic may start a program with another name.
            Ok(_) if read("environ").is_ok_and(|all| !all.contains("RESTIC_REPOSITORY=")) => Self::Other,
            Ok(_) => Self::Restic,
        }
    }
}

/// SAFE-14: the file of a lock that was just read as that of a dead command of Palisade. Its name is the hash of its content.
struct OwnLock(PathBuf);

impl OwnLock {
    fn of(directory: &Path, id: &str, fate: Fate) -> Option<Self> {
        let is_own = match fate {
            Fate::Own | Fate::OwnWithReusedId => true,
            Fate::Stays | Fate::Expired | Fate::InDanger => false,
        };
        let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
        (is_own && is_id).then(|| Self(directory.join("locks").join(id)))
    }
}

impl OwnershipCheck for OwnLock {
    fn owns(&self, path: &Path) -> bool {
        path == self.0
    }
}

fn own_processes() -> Vec<u32> {
    let bytes = fs::read(OWN_PROCESSES).unwrap_or_default();
    bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect()
}

/// Lets the command note its process on the disk before restic runs. If that fails, a lock that it leaves behind stays for [`STALE_AGE`].
pub(super) fn record_process(command: &mut Command) {
    let Ok(file) = OpenOptions::new().create(true).append(true).open(OWN_PROCESSES) else { return };
    let own = own_processes();
    if own.len() > OWN_PROCESSES_MAX {
        let (older, newer) = own.split_at(own.len() / 2);
        // A restore may outlast many other commands.
        let living = older.iter().filter(|pid| Process::of(**pid) == Process::Restic);
        let kept: Vec<u8> = living.chain(newer).flat_map(|pid| pid.to_le_bytes()).collect();
        drop(file.set_len(0).and_then(|()| (&file).write_all(&kept)));
    }
    let note = move || {
        drop((&file).write(&std::process::id().to_le_bytes()).and_then(|_| file.sync_data()));
        Ok(())
    };
    // SAFETY: between fork and exec, this makes only the system calls getpid, write and fdatasync.
    unsafe { command.pre_exec(note) };
}

impl Restic<'_> {
    /// SAFE-14: removes the locks of this host's dead commands, and all that are older than [`STALE_AGE`]. False: that has to wait.
    pub(super) fn remove_stale_locks(&self, run: &JobRun<'_>) -> Result<bool, JobError> {
        let (ids, fates) = self.delete_own_files(run)?;
        if ![Fate::Own, Fate::OwnWithReusedId, Fate::Expired].iter().any(|fate| fates.contains(fate)) {
            return Ok(true);
        }
        self.unlock(&ids, &fates, run)
    }

    /// SAFE-14: removes the locks of this host's dead commands, and no other one.
    pub(super) fn remove_own_locks(&self, run: &JobRun<'_>) -> Result<(), JobError> {
        for _ in 0..ATTEMPTS_MAX {
            let (ids, fates) = self.delete_own_files(run)?;
            if !fates.contains(&Fate::Own) && !fates.contains(&Fate::OwnWithReusedId) {
                return Ok(());
            }
            if !fates.contains(&Fate::Expired) && self.unlock(&ids, &fates, run)? {
                return Ok(());
            }
        }
        let why = "`restic unlock` would also affect another program. A later backup removes the lock";
        Err(JobError::failed(JobFailureCause::Locked, why.to_owned()))
    }

    /// Reads all locks, and deletes this host's dead ones if the repository is a directory. Returns all ids, and the fates of the other locks.
    fn delete_own_files(&self, run: &JobRun<'_>) -> Result<(Vec<String>, Vec<Fate>), JobError> {
        let name = "/proc/sys/kernel/hostname";
        let host = fs::read_to_string(name).map_err(|error| format!("{name}: {error}"))?;
        let (ids, own, mut fates) = (self.lock_ids(run)?, own_processes(), Vec::new());
        for (id, lock) in self.locks(&ids, run) {
            let fate = lock.fate(host.trim_end(), &own, Process::of, SystemTime::now());
            match self.repository.local_directory().and_then(|directory| OwnLock::of(directory, &id, fate)) {
                Some(file) => file.remove(&file.0).map_err(with_path(&file.0))?,
                None => fates.push(fate),
            }
        }
        Ok((ids, fates))
    }

    /// Runs `restic unlock`, unless it could harm another program. Returns whether it has run.
    fn unlock(&self, ids: &[String], fates: &[Fate], run: &JobRun<'_>) -> Result<bool, JobError> {
        let does_harm = fates.contains(&Fate::InDanger) || fates.contains(&Fate::OwnWithReusedId);
        // A program renews its lock under a new id.
        if does_harm || self.lock_ids(run)?.iter().any(|id| !ids.contains(id)) {
            return Ok(false);
        }
        self.query(&["unlock"], run).map(|_| true)
    }

    /// Runs a command of restic that needs a lock, and waits so long for it. `line` also gets the lines of its standard error.
    pub(super) fn run_when_unlocked(
        &self,
        run: &JobRun<'_>,
        patience: Duration,
        command: &mut Command,
        line: &mut dyn FnMut(&str),
    ) -> Result<JobProgramExit, JobError> {
        let begun = Instant::now();
        let mut last_attempt = false;
        loop {
            let ended = self.with_lock_recorded(|| run.run_with_stderr(command, line))?;
            if ended.status.success() || classify_failure(&ended) != ResticFailure::Locked {
                return Ok(ended);
            }
            self.remove_stale_locks(run)?;
            match self.locks(&self.lock_ids(run)?, run).next() {
                Some((_, Lock { time, hostname, pid })) if last_attempt => {
                    let time = crate::time::parse(&time).map_or(time, crate::time::format_utc);
                    return Err(JobError::failed(
                        JobFailureCause::Locked,
                        format!(
                            "the repository is locked by process {pid} on {hostname} (last seen at {time}). Let that program end. If it no longer runs, the lock ends after 30 min"
                        ),
                    ));
                }
                None if last_attempt => return Ok(ended),
                Some(_) => run.pause(RETRY_DELAY)?,
                None => {}
            }
            last_attempt = begun.elapsed() > patience;
        }
    }

    fn lock_ids(&self, run: &JobRun<'_>) -> Result<Vec<String>, JobError> {
        let ids = self.query(&["list", "locks", "--quiet"], run)?;
        if ids.lines().count() > LOCKS_MAX {
            let why = format!(
                "the repository has more than {LOCKS_MAX} locks. Run `restic unlock` while no host makes a backup"
            );
            return Err(JobError::failed(JobFailureCause::Locked, why));
        }
        Ok(ids.lines().map(str::to_owned).collect())
    }

    /// Leaves out a lock that has ended since it was listed, and the empty file of an interrupted upload. restic ignores these too.
    fn locks(&self, ids: &[String], run: &JobRun<'_>) -> impl Iterator<Item = (String, Lock)> {
        let read = move |id: &String| self.query_json(&["cat", "lock", id], run);
        ids.iter().filter_map(move |id| Some((id.clone(), read(id).or_else(|_| read(id)).ok()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_14_a_lock_with_the_name_of_this_host_is_ours_only_by_its_process() {
        let now = crate::time::parse("2026-12-30T12:00:00Z").unwrap();
        let process = |pid| match pid {
            9 => Process::Restic,
            10 | 11 => Process::Other,
            _ => Process::Gone,
        };
        for (time, hostname, pid, fate) in [
            ("2026-12-30T12:58:00.123456789+01:00", "b", 7, Fate::Own),
            ("2026-12-30T12:58:00.123456789+01:00", "b", 8, Fate::InDanger),
            ("2026-12-30T12:05:00Z", "b", 8, Fate::InDanger),
            ("2026-12-30T11:29:00Z", "b", 8, Fate::Expired),
            ("2026-12-30T11:29:00Z", "a", 7, Fate::Expired),
            ("2026-12-30T11:58:00Z", "b", 10, Fate::OwnWithReusedId),
            ("2026-12-30T11:29:00Z", "b", 10, Fate::Own),
            ("2026-12-30T11:58:00Z", "b", 11, Fate::InDanger),
            ("2026-12-30T11:58:00Z", "b", 9, Fate::Stays),
            ("2026-12-30T11:58:00Z", "a", 7, Fate::Stays),
        ] {
            let lock = Lock { time: time.to_owned(), hostname: hostname.to_owned(), pid };
            assert_eq!(lock.fate("b", &[7, 9, 10], process, now), fate, "{time} {hostname} {pid}");
        }
    }
}
