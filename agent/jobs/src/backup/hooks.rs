//! The administrator's programs `before` and `after` of a backup.

use std::process::Command;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::BackupHere;
use crate::job::Stopped;
use crate::leftovers::Leftover;
use crate::program;
use crate::run::Run;

/// `after` also runs when the time of the backup is over, so it has a limit of its own.
const AFTER_LIMIT: Duration = Duration::from_secs(3600);

/// The program `after`, while it is owed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct After {
    backup: String,
    words: Vec<String>,
}

impl After {
    /// Runs it once. Returns why it has failed.
    pub(crate) fn run(&self, result: &str) -> Option<String> {
        let mut command = command(&self.words, &self.backup);
        let ended = Run::for_questions().within(AFTER_LIMIT, command.env("PALISADE_RESULT", result), b"");
        let why = ended.and_then(|(ended, _)| Ok(ended.succeeded()?)).err()?;
        Some(format!("`after` of backup {} has failed: {why}", self.backup))
    }
}

fn command(words: &[String], backup: &str) -> Command {
    let mut command = program::command_from_argv(words);
    command.env("PALISADE_BACKUP", backup);
    command
}

/// Runs `before`, then `save`, and `after` in any case. `save` says whether it has succeeded. Returns why `after` has failed.
pub(super) fn around(
    backup: &BackupHere,
    run: &Run<'_>,
    save: impl FnOnce() -> Result<bool, Stopped>,
) -> Result<Option<String>, Stopped> {
    let name = &backup.settings.name;
    let after = backup.settings.post_command.clone().map(|words| After { backup: name.clone(), words });
    after.iter().try_for_each(|after| run.will_remove(Leftover::After(after.clone())))?;
    let before = |words: &Vec<String>| {
        run.step("running `before`");
        run.does(&mut command(words, name))
            .map_err(|why| why.beginning_with("nothing was saved, because `before` has failed"))
    };
    let saved = backup.settings.pre_command.iter().try_for_each(before).and_then(|()| save());
    let Some(after) = after else { return saved.map(|_| None) };
    run.step("running `after`");
    let failure = after.run(if matches!(saved, Ok(true)) { "saved" } else { "failed" });
    run.leave(&Leftover::After(after))?;
    saved.map(|_| failure)
}
