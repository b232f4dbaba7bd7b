//! The administrator's programs `before` and `after` of a backup.

use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::LocalBackup;
use crate::job::JobError;
use crate::leftovers::Leftover;
use crate::program;
use crate::run::JobRun;

/// `after` also runs when the time of the backup is over, so it has a limit of its own.
const AFTER_LIMIT: Duration = Duration::from_secs(3600);

/// The program `after`, while it is owed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AfterHook {
    backup: String,
    words: Vec<String>,
}

impl AfterHook {
    /// Runs it once. Returns why it has failed.
    pub(crate) fn run(&self, result: &str) -> Option<String> {
        let mut command = command(&self.words, &self.backup);
        let ended =
            JobRun::for_queries().run_within(AFTER_LIMIT, command.env("PALISADE_RESULT", result), b"");
        let why = ended.and_then(|(ended, _)| Ok(ended.check_success()?)).err()?;
        Some(format!("`after` of backup {} has failed: {why}", self.backup))
    }
}

fn command(words: &[String], backup: &str) -> Command {
    let mut command = program::command_from_argv(words);
    command.env("PALISADE_BACKUP", backup);
    command
}

/// Runs `before`, then `save`, and `after` in any case. `save` says whether it has succeeded. Returns why `after` has failed.
pub(super) fn run_with_hooks(
    backup: &LocalBackup,
    run: &JobRun<'_>,
    save: impl FnOnce() -> Result<bool, JobError>,
) -> Result<Option<String>, JobError> {
    let name = &backup.settings.name;
    let after = backup.settings.post_command.clone().map(|words| AfterHook { backup: name.clone(), words });
    after.iter().try_for_each(|after| run.register_leftover(Leftover::AfterHook(after.clone())))?;
    let before = |words: &Vec<String>| {
        run.report_step("running `before`");
        run.run_checked(&mut command(words, name))
            .map_err(|why| why.with_prefix("nothing was saved, because `before` has failed"))
    };
    let saved = backup.settings.pre_command.iter().try_for_each(before).and_then(|()| save());
    let Some(after) = after else { return saved.map(|_| None) };
    run.report_step("running `after`");
    let failure = after.run(if matches!(saved, Ok(true)) { "saved" } else { "failed" });
    run.unregister_leftover(&Leftover::AfterHook(after))?;
    saved.map(|_| failure)
}
