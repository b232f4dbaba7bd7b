//! Runs the programs that an administrator has configured as `before` and `after` for a backup.
//!
//! `after` typically undoes what `before` did, so it must run even if the backup fails or is killed. The
//! program is therefore recorded on disk as a *leftover*, a pending cleanup task. If this process dies before
//! running it, the cleanup job does so.

use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::LocalBackup;
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::program;
use crate::run::JobRun;

/// The time limit for `after`. It is separate from the backup's limit, because `after` also runs when the
/// backup has timed out.
const AFTER_HOOK_TIMEOUT: Duration = Duration::from_secs(3600);

/// An `after` program that has yet to run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AfterHook {
    backup: String,
    #[serde(rename = "words")]
    argv: Vec<String>,
}

impl AfterHook {
    /// Runs the program, passing it the `result` of the backup. Returns an error message if it fails.
    pub(crate) fn run(&self, result: &str) -> Option<String> {
        let mut command = command(&self.argv, &self.backup);
        let outcome =
            JobRun::for_queries().run_within(AFTER_HOOK_TIMEOUT, command.env("PALISADE_RESULT", result), b"");
        let error = outcome.and_then(|(exit, _)| Ok(exit.check_success()?)).err()?;
        Some(format!("the `after` hook of backup {} failed: {error}", self.backup))
    }
}

fn command(argv: &[String], backup: &str) -> Command {
    let mut command = program::command_from_argv(argv);
    command.env("PALISADE_BACKUP", backup);
    command
}

/// Runs `before`, then `save`, and finally `after`, even if the others fail. `save` returns whether all
/// repositories received a backup. Returns an error message if only `after` fails.
pub(super) fn run_with_hooks(
    backup: &LocalBackup,
    run: &JobRun<'_>,
    save: impl FnOnce() -> Result<bool, JobError>,
) -> Result<Option<String>, JobError> {
    let name = &backup.settings.name;
    let after = backup.settings.post_command.clone().map(|argv| AfterHook { backup: name.clone(), argv });
    if let Some(after) = &after {
        run.register_leftover(Leftover::AfterHook(after.clone()))?;
    }

    let run_before = || {
        let Some(argv) = &backup.settings.pre_command else { return Ok(()) };
        run.report_step("running `before`");
        run.run_checked(&mut command(argv, name))
            .map_err(|error| error.with_prefix("nothing was saved, because the `before` hook failed"))
    };
    let saved = run_before().and_then(|()| save());

    let Some(after) = after else { return saved.map(|_| None) };
    run.report_step("running `after`");
    let failure = after.run(if matches!(saved, Ok(true)) { "saved" } else { "failed" });
    run.unregister_leftover(&Leftover::AfterHook(after))?;
    saved.map(|_| failure)
}
