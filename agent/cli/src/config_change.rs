//! The steps that a command takes to change `cluster.toml` on all hosts.
//!
//! 1. Read the local file with [`load_config_to_push`]. Use [`load_config_with_text`] instead if
//!    [`confirm_changes`] will report the file's pending edits.
//! 2. Edit the text and validate the result with [`apply_edit`]. [`edit_config_with_diff`] and
//!    [`edit_or_advise_manual_push`] do the same, and also turn errors into messages.
//! 3. Show the diff and ask for confirmation with [`confirm_changes`]. A command that describes the change
//!    itself calls [`terminal::require_confirmation`].
//! 4. Push the new file with [`push_with_files`] or one of its wrappers. If any host fails, all hosts are
//!    rolled back.

mod base;
mod lock;
pub(crate) mod new_workloads;
pub(crate) mod outdated_hosts;
mod push;

use palisade_agent::run::active_config;
use palisade_config::{ConfigEditor, ConfigError, ConfigWithText};

pub(crate) use self::base::ConfigBase;
pub(crate) use self::lock::{PushLock, is_locked_locally};
pub(crate) use self::push::{
    ConfirmPush, StagingReports, bundle_files, distribute, missing_key_message, push, push_with_files,
    push_without_asking,
};
use crate::command::{CommandError, print};
use crate::config_files::{CONFIG_PATH, load_config_with_text};
use crate::terminal;

/// An edited `cluster.toml`, and its diff against the current one.
pub(crate) struct ConfigChange {
    pub(crate) config: ConfigWithText,
    pub(crate) diff: String,
}

/// Why an edit has not produced a valid configuration.
pub(crate) enum EditError {
    /// The current text cannot be parsed as TOML.
    InvalidToml,
    /// The edited text is not a valid configuration.
    InvalidResult(ConfigError),
}

/// Loads the local `cluster.toml` for a command that will edit and push it.
///
/// The file may contain edits that have not been pushed yet, and they would be pushed too. This prints a
/// warning for each safeguard (such as fencing or failover) that those edits would disable, so that the
/// operator sees it before the command asks for confirmation.
pub(crate) fn load_config_to_push() -> Result<ConfigWithText, CommandError> {
    let file = load_config_with_text()?;
    let losses =
        active_config().map(|active| active.cluster().protection_losses(file.cluster())).unwrap_or_default();
    for loss in losses {
        eprintln!("warning: this also pushes an earlier edit of cluster.toml. With that edit, {loss}");
    }
    Ok(file)
}

/// Applies `change` to the text of `before`, and validates the result. Error messages call the edited text
/// `file_name`.
pub(crate) fn apply_edit(
    before: &ConfigWithText,
    file_name: &str,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<ConfigChange, EditError> {
    let mut editor = ConfigEditor::parse(before.text()).ok_or(EditError::InvalidToml)?;
    change(&mut editor);
    let config = ConfigWithText::parse(&editor.edited_text(), file_name).map_err(EditError::InvalidResult)?;
    Ok(ConfigChange { config, diff: editor.diff() })
}

/// Returns the edited configuration and its diff. The error is a reason to embed in the caller's own message.
pub(crate) fn edit_config_with_diff(
    before: &ConfigWithText,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<(ConfigWithText, String), String> {
    match apply_edit(before, CONFIG_PATH, change) {
        Ok(ConfigChange { config, diff }) => Ok((config, diff)),
        Err(EditError::InvalidToml) => Err("cluster.toml cannot be changed".to_owned()),
        Err(EditError::InvalidResult(error)) => Err(error.to_string()),
    }
}

/// Changes the text of `cluster.toml`. If that fails, the operator is told to edit and push the file by hand.
pub(crate) fn edit_or_advise_manual_push(
    before: &ConfigWithText,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<ConfigChange, CommandError> {
    edit_or_advise(before, "Edit the file by hand, then run `palisade push`", change)
}

/// Changes the text of `cluster.toml`. If that fails, the error message ends with `advice`.
pub(crate) fn edit_or_advise(
    before: &ConfigWithText,
    advice: &str,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<ConfigChange, CommandError> {
    apply_edit(before, "the new cluster.toml", change).map_err(|error| {
        let reason = match error {
            EditError::InvalidToml => "it is not valid TOML".to_owned(),
            EditError::InvalidResult(error) => error.to_string(),
        };
        CommandError::usage(format!("this command cannot change {CONFIG_PATH}: {reason}\n{advice}"))
    })
}

/// Shows the diff and its consequences, and asks for confirmation unless there is nothing to show. `before`
/// is the local file without the change.
pub(crate) fn confirm_changes(
    before: &ConfigWithText,
    diff: &str,
    effects: &[String],
    reports: &StagingReports,
    assume_yes: bool,
) -> Result<(), CommandError> {
    let mut summary = String::new();
    if !diff.is_empty() {
        summary += &format!("{CONFIG_PATH} changes on every host:\n{diff}");
    }
    if active_config().is_some_and(|active| active.text() != before.text()) {
        summary += &format!(
            "{CONFIG_PATH} on this host has other changes that are not in use yet. They will be copied to every host too\n"
        );
    }
    for effect in effects {
        summary += &format!("{effect}\n");
    }
    for (host, workload) in &reports.running_without_agent {
        summary += &format!(
            "{workload} runs on {host}. It will be stopped there, because only the cluster may start it\n"
        );
    }
    for loss in &reports.protection_losses {
        summary += &format!("warning: {loss}\n");
    }
    print(&summary);
    if summary.is_empty() || assume_yes || terminal::ask_for_yes("Type yes to continue: ")? {
        Ok(())
    } else {
        Err(CommandError::failed("you did not answer yes"))
    }
}
