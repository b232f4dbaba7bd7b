//! The locks of a restic repository. Only restic decides which locks are stale: a lock has just the name of its host, and a host of
//! another cluster may have the name of a dead one.

use std::process::Command;
use std::time::{Duration, Instant};

use palisade_client::jobs::Cause;
use serde::Deserialize;

use super::{Failure, Restic, failure_of};
use crate::job::Stopped;
use crate::program::Ended;
use crate::run::Run;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The most locks that are read (SAFE-12).
const LOCKS_MAX: usize = 16;

/// The answer of `restic cat lock`.
#[derive(Deserialize)]
struct Lock {
    time: String,
    /// The real name of the machine, not `--host`.
    hostname: String,
    pid: u32,
}

impl Restic<'_> {
    /// Runs a command of restic that needs a lock, and waits so long for it. `line` also gets the lines of its standard error.
    pub(super) fn when_unlocked(
        &self,
        run: &Run<'_>,
        patience: Duration,
        command: &mut Command,
        line: &mut dyn FnMut(&str),
    ) -> Result<Ended, Stopped> {
        let begun = Instant::now();
        let mut last_attempt = false;
        loop {
            let ended = run.with_errors(command, line)?;
            if ended.status.success() || failure_of(&ended) != Failure::Locked {
                return Ok(ended);
            }
            // Removes the locks of dead processes of this host, and those that are older than 30 min.
            self.ask(&["unlock"], run)?;
            match self.locks(run)?.first() {
                Some(Lock { time, hostname, pid }) if last_attempt => {
                    let time = crate::time::parse(time).map_or_else(|| time.clone(), crate::time::shown);
                    return Err(Stopped::failed(
                        Cause::Locked,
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

    fn locks(&self, run: &Run<'_>) -> Result<Vec<Lock>, Stopped> {
        let ids = self.ask(&["list", "locks", "--quiet"], run)?;
        if ids.lines().count() > LOCKS_MAX {
            let why = format!("the repository is locked by more than {LOCKS_MAX} programs. Let them end");
            return Err(Stopped::failed(Cause::Locked, why));
        }
        // A lock that has ended since it was listed cannot be read.
        Ok(ids.lines().filter_map(|id| self.ask_json(&["cat", "lock", id], run).ok()).collect())
    }
}
