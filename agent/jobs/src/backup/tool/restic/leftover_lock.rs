//! Notes each command of restic that takes a lock, so that the job `clean-up` removes the lock after a kill or a power failure.
//!
//! A signal is not enough: restic 0.14 keeps its lock at SIGTERM, and also at SIGINT in the first 200 ms of the lock. The note has a name of
//! its own, not that of the run. So the run may clean up while it has the lock, and the next run never waits for this repository.

use std::fs::File;

use palisade_client::jobs::JobFiles;
use serde::{Deserialize, Serialize};

use super::Restic;
use crate::backup::LocalBackup;
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::program::JobProgramExit;
use crate::run::JobRun;

/// Begins the name of a note.
pub(crate) const NOTE_PREFIX: &str = "restic-lock-";
/// The most notes at a time. A further lock that is left stays until it is in the way of a backup.
const NOTES_MAX: usize = 64;
/// The exit statuses with which restic ends in good order ("Scripting" in its manual). A panic has 2, and SIGINT has 130.
const ORDERLY: [i32; 6] = [0, 1, 3, 10, 11, 12];

/// A repository in which this host may have left a lock.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeftoverLock {
    backup: String,
    place: String,
}

impl LeftoverLock {
    /// Tries once, and raises no alarm: a repository that is away has its own, and a backup removes a stale lock that is in its way.
    pub(crate) fn remove(&self) {
        let removed = crate::load_config().map_err(JobError::from).and_then(|cluster| {
            let backup = cluster.backups.iter().find(|backup| backup.name == self.backup);
            // The host only matters for a new backup.
            backup.map_or(Ok(()), |backup| self.remove_in(&LocalBackup::new(&cluster, backup, "")))
        });
        if let Err(why) = removed {
            eprintln!("warning: an interrupted run may have left a lock in {}: {why}", self.place);
        }
    }

    fn remove_in(&self, backup: &LocalBackup) -> Result<(), JobError> {
        let repository = backup.settings.repositories.iter().find(|one| one.location == self.place);
        let run = JobRun::for_quick_queries();
        repository.map_or(Ok(()), |repository| Restic { backup, repository }.remove_own_locks(&run))
    }

    /// Call this before the command starts. The command also runs without a note: a full disk must not prevent a restore.
    pub(super) fn record(&self) -> LockNote {
        for name in (0..NOTES_MAX).map(|number| format!("{NOTE_PREFIX}{number}")) {
            let files = JobFiles(&name);
            let Ok(Some(held)) = files.try_begin_run() else { continue };
            if files.read_leftovers::<Leftover>().is_ok_and(|earlier| earlier.is_empty()) {
                let is_noted = files.write_leftovers(&[Leftover::ResticLock(self.clone())]).is_ok();
                return LockNote(is_noted.then_some((name, held)));
            }
        }
        LockNote(None)
    }
}

/// The note of a command that runs. If this is just dropped, the job `clean-up` looks for the command's lock.
#[must_use]
pub(super) struct LockNote(Option<(String, File)>);

impl LockNote {
    /// Takes the note back if restic has removed its lock.
    pub(super) fn clear_if_unlocked(self, status: Option<i32>, errors: &[String]) {
        let is_unlocked = status.is_some_and(|status| ORDERLY.contains(&status))
            && !errors.iter().any(|line| line.contains("error while unlocking"));
        if let Some((name, _held)) = self.0.filter(|_| is_unlocked) {
            // A note that stays only costs a question.
            drop(JobFiles(&name).write_leftovers::<Leftover>(&[]));
        }
    }
}

impl Restic<'_> {
    pub(super) fn leftover_lock(&self) -> LeftoverLock {
        LeftoverLock { backup: self.backup.settings.name.clone(), place: self.repository.location.clone() }
    }

    /// `command` runs a command of restic that takes a lock.
    pub(super) fn with_lock_recorded(
        &self,
        command: impl FnOnce() -> Result<JobProgramExit, JobError>,
    ) -> Result<JobProgramExit, JobError> {
        let note = self.leftover_lock().record();
        // The intent is on the disk.
        command().inspect(|ended| note.clear_if_unlocked(ended.status.code(), &ended.stderr_lines))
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

    fn shell(script: &str) -> String {
        let output = Command::new("/bin/sh").args(["-ec", script]).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Gives this thread a host of its own, with an empty repository in /run/first.
    fn backup_on_new_host(place: &str) -> LocalBackup {
        unshare(CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        shell(&format!(
            "mount -t tmpfs tmpfs /run; cp -r '{}/../../tests/backups/quick-restic' /run/first
             mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/cache; mkdir /var/lib/palisade
             cd /run/first; mkdir data index locks snapshots; umask 077; echo secret >/run/password",
            env!("CARGO_MANIFEST_DIR")
        ));
        std::env::set_current_dir("/run").unwrap();
        let mut backup = crate::backup::testing::backup("");
        backup.settings.repositories[0].location = place.to_owned();
        backup.settings.repositories[0].password =
            Some(palisade_config::SecretRef::File("/run/password".into()));
        backup
    }

    fn locks() -> Vec<String> {
        let files = palisade_testing::read_dir("/run/first/locks").unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        names.filter(|name| !name.contains("tmp")).collect()
    }

    fn wait_for_locks(count: usize) {
        assert!(
            wait::until_true(Duration::from_secs(60), Duration::from_millis(10), || locks().len() == count)
        );
    }

    /// Kills the last restic that Palisade has started, as the end of its parent does.
    fn kill_own() {
        shell("kill -KILL $(tail -c 4 /var/lib/palisade/restic-processes | od -An -tu4)");
    }

    /// Until then it still reads the other locks, and would retry for seconds if one of them were removed.
    fn wait_until_own_prints() {
        let calls =
            "cat /proc/$(($(tail -c 4 /var/lib/palisade/restic-processes | od -An -tu4)))/task/*/syscall";
        let write = format!("{} 0x1 ", nix::libc::SYS_write);
        let prints = || shell(calls).lines().any(|call| call.starts_with(&write));
        assert!(wait::until_true(Duration::from_secs(60), Duration::from_millis(10), prints));
    }

    fn leave_own_lock(restic: &Restic<'_>) {
        let (before, lock) = (locks().len(), restic.lock_for_reading());
        wait_for_locks(before + 1);
        kill_own();
        drop(lock);
    }

    fn leave_foreign_lock(host: &str) {
        let (before, own_name) = (locks().len(), nix::unistd::gethostname().unwrap());
        nix::unistd::sethostname(host).unwrap();
        let mut other = Command::new("restic");
        other.args(["--no-cache", "-r", "/run/first", "-p", "/run/password", "backup", "--stdin"]);
        let mut other = other.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        wait_for_locks(before + 1);
        other.kill().unwrap();
        other.wait().unwrap();
        nix::unistd::sethostname(own_name).unwrap();
    }

    /// Does what the job `clean-up` does, with this configuration. Returns the number of notes.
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
    fn safe_14_the_lock_of_a_killed_restic_is_removed_and_no_other() {
        // A relative path is treated as a server is.
        for (place, beside_namesake) in [("/run/first", 2), ("first", 3)] {
            let backup = &backup_on_new_host(place);
            let restic = Restic { backup, repository: &backup.settings.repositories[0] };
            nix::unistd::sethostname("a").unwrap();
            leave_foreign_lock("b");
            let foreign = locks();

            let living = restic.lock_for_reading();
            wait_for_locks(2);
            wait_until_own_prints();
            leave_own_lock(&restic);
            assert_eq!((clean_up(backup), locks().len()), (1, 2), "{place}: a reader");
            drop(living);
            assert_eq!((clean_up(backup), locks()), (0, foreign.clone()), "{place}: an orderly end");

            let mut save = restic.command(&["backup", "--stdin"]).unwrap();
            let (input, _open) = std::io::pipe().unwrap();
            let mut look = || {
                if locks().len() == 2 {
                    kill_own();
                }
                Ok(())
            };
            let run = JobRun::for_queries();
            drop(
                restic.with_lock_recorded(|| {
                    run.run_with_input(&mut save, input.into(), &mut |_| {}, &mut look)
                }),
            );
            assert_eq!((clean_up(backup), locks()), (1, foreign), "{place}: a backup");

            leave_foreign_lock("a");
            let foreign = locks();
            leave_own_lock(&restic);
            assert_eq!((clean_up(backup), locks().len()), (1, beside_namesake), "{place}: a namesake");
            assert!(foreign.iter().all(|lock| locks().contains(lock)), "{place}");
        }
    }
}
