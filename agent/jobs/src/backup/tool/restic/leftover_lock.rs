//! Makes sure that a repository lock is removed even if restic is killed or the host loses power.
//!
//! Before a restic command takes a lock, Palisade writes a *note* to disk, and clears it once restic has
//! unlocked. The `clean-up` job removes the locks for all notes that remain. Sending restic a signal would
//! not be enough: restic 0.14 keeps its lock on SIGTERM, and also on SIGINT during the first 200 ms of the
//! lock.
//!
//! A note is stored under its own name, not under that of the running job. This lets the job clean up its
//! temporary files while it still holds the lock. It also keeps an unreachable repository from delaying the
//! job's next run, which begins with such a cleanup.

use std::fs::File;

use palisade_client::jobs::JobFiles;
use serde::{Deserialize, Serialize};

use super::Restic;
use crate::backup::LocalBackup;
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::program::JobProgramExit;
use crate::run::JobRun;

/// The prefix of a note's name.
pub(crate) const NOTE_PREFIX: &str = "restic-lock-";
/// The maximum number of notes. Any further command runs without a note, and a lock that it leaves behind is
/// removed only when it blocks a backup.
const MAX_NOTES: usize = 64;
/// The exit statuses after which restic has cleaned up ("Scripting" in its manual). A panic gives 2, and
/// SIGINT 130.
const ORDERLY_EXIT_STATUSES: [i32; 6] = [0, 1, 3, 10, 11, 12];

/// A repository in which this host may have left a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeftoverLock {
    /// The name of the backup.
    backup: String,
    #[serde(rename = "place")]
    location: String,
}

impl LeftoverLock {
    /// Tries once to remove the lock. A failure only prints a warning, because an unreachable repository has
    /// its own alarm, and a backup removes any stale lock that blocks it.
    pub(crate) fn remove(&self) {
        if let Err(error) = self.try_remove() {
            eprintln!("warning: an interrupted run may have left a lock in {}: {error}", self.location);
        }
    }

    fn try_remove(&self) -> Result<(), JobError> {
        let cluster = crate::load_config()?;
        let Some(backup) = cluster.backups.iter().find(|backup| backup.name == self.backup) else {
            return Ok(());
        };
        // The host name is left empty, because it only matters for making a backup.
        self.remove_in(&LocalBackup::new(&cluster, backup, ""))
    }

    fn remove_in(&self, backup: &LocalBackup) -> Result<(), JobError> {
        let repositories = &backup.settings.repositories;
        let run = JobRun::for_quick_queries();
        match repositories.iter().find(|repository| repository.location == self.location) {
            Some(repository) => Restic { backup, repository }.remove_own_locks(&run),
            None => Ok(()),
        }
    }

    /// Writes a note under the first free name. Call this before starting the command. Failures are ignored,
    /// because a full disk must not prevent a restore.
    pub(super) fn record(&self) -> LockNote {
        for name in (0..MAX_NOTES).map(|number| format!("{NOTE_PREFIX}{number}")) {
            let files = JobFiles(&name);
            let Ok(Some(file_lock)) = files.try_begin_run() else { continue };
            let is_free = files.read_leftovers::<Leftover>().is_ok_and(|leftovers| leftovers.is_empty());
            if is_free {
                return match files.write_leftovers(&[Leftover::ResticLock(self.clone())]) {
                    Ok(()) => LockNote::Written { name, _file_lock: file_lock },
                    Err(_) => LockNote::NotWritten,
                };
            }
        }
        LockNote::NotWritten
    }
}

/// The note of a running command. If it is dropped without being cleared, the `clean-up` job looks for the
/// lock.
#[must_use]
pub(super) enum LockNote {
    Written {
        name: String,
        /// Keeps the `clean-up` job away while the command runs.
        _file_lock: File,
    },
    NotWritten,
}

impl LockNote {
    /// Clears the note if restic's exit status and error output show that it has removed its lock.
    pub(super) fn clear_if_unlocked(self, status: Option<i32>, errors: &[String]) {
        let is_unlocked = status.is_some_and(|status| ORDERLY_EXIT_STATUSES.contains(&status))
            && !errors.iter().any(|line| line.contains("error while unlocking"));
        if is_unlocked && let Self::Written { name, .. } = &self {
            // If this fails, the `clean-up` job merely queries the repository once more.
            drop(JobFiles(name).write_leftovers::<Leftover>(&[]));
        }
    }
}

impl Restic<'_> {
    pub(super) fn leftover_lock(&self) -> LeftoverLock {
        LeftoverLock { backup: self.backup.settings.name.clone(), location: self.repository.location.clone() }
    }

    /// Keeps a note while `run_restic` runs a restic command that takes a lock.
    pub(super) fn with_lock_recorded(
        &self,
        run_restic: impl FnOnce() -> Result<JobProgramExit, JobError>,
    ) -> Result<JobProgramExit, JobError> {
        let note = self.leftover_lock().record();
        let exit = run_restic()?;
        note.clear_if_unlocked(exit.status.code(), &exit.stderr_lines);
        Ok(exit)
    }
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use nix::mount::{MsFlags, mount};
    use nix::sched::{CloneFlags, unshare};
    use palisade_client::jobs::interrupted_jobs;
    use palisade_os::wait;

    use super::*;
    use crate::backup::tool::RepositoryTool as _;

    fn run_shell(script: &str) -> String {
        let output = Command::new("/bin/sh").args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Isolates this thread's mounts and host name, and creates an empty repository in /run/first.
    fn backup_on_new_host(location: &str) -> LocalBackup {
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        run_shell(&format!(
            "mount -t tmpfs tmpfs /run; cp -r '{}/../../tests/backups/quick-restic' /run/first
             mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/cache; mkdir /var/lib/palisade
             cd /run/first; mkdir data index locks snapshots; umask 077; echo secret >/run/password",
            env!("CARGO_MANIFEST_DIR")
        ));
        std::env::set_current_dir("/run").unwrap();

        let mut backup = crate::backup::testing::backup("");
        backup.settings.repositories[0].location = location.to_owned();
        backup.settings.repositories[0].password =
            Some(palisade_config::SecretRef::File("/run/password".into()));
        backup
    }

    fn lock_files() -> Vec<String> {
        let files = palisade_testing::read_dir("/run/first/locks").unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| !name.contains("tmp")).collect()
    }

    fn wait_for_locks(count: usize) {
        assert!(wait::until_true(Duration::from_secs(60), Duration::from_millis(10), || lock_files().len()
            == count));
    }

    /// Kills the restic process that Palisade started last, as happens when its parent dies.
    fn kill_last_restic() {
        run_shell("kill -KILL $(tail -c 4 /var/lib/palisade/restic-processes | od -An -tu4)");
    }

    /// Waits until the most recently started restic writes to its standard output. Until then it is still
    /// reading the other locks, and would retry for seconds if one of them were removed.
    fn wait_until_last_restic_prints() {
        let read_syscalls =
            "cat /proc/$(($(tail -c 4 /var/lib/palisade/restic-processes | od -An -tu4)))/task/*/syscall";
        let stdout_write = format!("{} 0x1 ", nix::libc::SYS_write);
        let is_printing = || run_shell(read_syscalls).lines().any(|call| call.starts_with(&stdout_write));
        assert!(wait::until_true(Duration::from_secs(60), Duration::from_millis(10), is_printing));
    }

    fn leave_own_lock(restic: &Restic<'_>) {
        let count_before = lock_files().len();
        let lock = restic.lock_for_reading();
        wait_for_locks(count_before + 1);
        kill_last_restic();
        drop(lock);
    }

    /// Leaves the lock of a restic process that Palisade did not start, on a machine named `host`.
    fn leave_foreign_lock(host: &str) {
        let count_before = lock_files().len();
        let own_hostname = nix::unistd::gethostname().unwrap();
        nix::unistd::sethostname(host).unwrap();
        let mut other = Command::new("restic");
        other.args(["--no-cache", "-r", "/run/first", "-p", "/run/password", "backup", "--stdin"]);
        let mut other = other.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        wait_for_locks(count_before + 1);
        other.kill().unwrap();
        other.wait().unwrap();
        nix::unistd::sethostname(own_hostname).unwrap();
    }

    /// Simulates the `clean-up` job. Returns the number of notes that it found.
    fn clean_up(backup: &LocalBackup) -> usize {
        let names = interrupted_jobs();
        for files in names.iter().map(|name| JobFiles(name)) {
            let [Leftover::ResticLock(lock)] = &files.read_leftovers().unwrap()[..] else {
                panic!("{names:?}")
            };
            drop(lock.remove_in(backup));
            files.write_leftovers::<Leftover>(&[]).unwrap();
        }
        names.len()
    }

    #[test]
    #[ignore = "needs root and restic"]
    fn safe_14_clean_up_removes_only_the_locks_of_our_own_killed_restic() {
        // A relative path is treated like a remote repository, where lock files cannot be deleted directly.
        for (location, locks_left_with_same_hostname) in [("/run/first", 2), ("first", 3)] {
            let backup = &backup_on_new_host(location);
            let restic = Restic { backup, repository: &backup.settings.repositories[0] };
            nix::unistd::sethostname("a").unwrap();
            leave_foreign_lock("b");
            let foreign_locks = lock_files();

            let held_lock = restic.lock_for_reading();
            wait_for_locks(2);
            wait_until_last_restic_prints();
            leave_own_lock(&restic);
            assert_eq!((clean_up(backup), lock_files().len()), (1, 2), "{location}: a reader");
            drop(held_lock);
            assert_eq!(
                (clean_up(backup), lock_files()),
                (0, foreign_locks.clone()),
                "{location}: an orderly end"
            );

            let mut save = restic.command(&["backup", "--stdin"]).unwrap();
            let (input, _pipe_writer) = std::io::pipe().unwrap();
            let mut kill_once_locked = || {
                if lock_files().len() == 2 {
                    kill_last_restic();
                }
                Ok(())
            };
            let run = JobRun::for_queries();
            drop(restic.with_lock_recorded(|| {
                run.run_with_input(&mut save, input.into(), &mut |_| {}, &mut kill_once_locked)
            }));
            assert_eq!((clean_up(backup), lock_files()), (1, foreign_locks), "{location}: a backup");

            leave_foreign_lock("a");
            let foreign_locks = lock_files();
            leave_own_lock(&restic);
            assert_eq!(
                (clean_up(backup), lock_files().len()),
                (1, locks_left_with_same_hostname),
                "{location}: a namesake"
            );
            assert!(foreign_locks.iter().all(|lock| lock_files().contains(lock)), "{location}");
        }
    }
}
