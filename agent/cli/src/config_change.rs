//! The steps with which a command changes `cluster.toml` on all hosts.
//!
//! 1. Read this host's file: [`load_config_to_push`], or [`load_config_with_text`] if the command reports earlier edits through [`confirm_changes`].
//! 2. Edit its text and validate the result: [`apply_edit`], or [`edit_config_with_diff`] and [`edit_or_advise_manual_push`], which also word the errors.
//! 3. Show the difference and ask: [`confirm_changes`]. A command that describes the change in its own words calls [`terminal::require_confirmation`].
//! 4. Push the new file, and roll all hosts back if one of them fails: [`push_with_files`] and its shorthands.

pub(crate) mod outdated_hosts;
mod push;

use palisade_agent::run::active_config;
use palisade_config::{ConfigEditor, ConfigError, ConfigWithText};

pub(crate) use self::push::{
    ConfirmPush, StagingReports, bundle_files, distribute, missing_key_message, push, push_with_files,
    push_without_asking,
};
use crate::command::{CommandError, print};
use crate::config_files::{CONFIG_PATH, load_config_with_text};
use crate::terminal;

/// A new `cluster.toml`, and the lines by which it differs from the present one.
pub(crate) struct ConfigChange {
    pub(crate) config: ConfigWithText,
    pub(crate) diff: String,
}

/// Why an edit has not produced a valid configuration.
pub(crate) enum EditError {
    /// The present text cannot be parsed as TOML.
    InvalidToml,
    /// The edited text is not a valid configuration.
    InvalidResult(ConfigError),
}

/// The file that a command changes and pushes. Earlier edits go with it, so the operator hears what protection they take away.
/// The command's own question covers these warnings too, and comes after it has checked its arguments.
pub(crate) fn load_config_to_push() -> Result<ConfigWithText, CommandError> {
    let file = load_config_with_text()?;
    let losses =
        active_config().map(|used| used.cluster().protection_losses(file.cluster())).unwrap_or_default();
    for loss in losses {
        eprintln!("warning: this also pushes an earlier edit of cluster.toml, by which {loss}");
    }
    Ok(file)
}

/// Applies `change` to the text of `before`, and validates the result. Error messages call the edited text `file_name`.
pub(crate) fn apply_edit(
    before: &ConfigWithText,
    file_name: &str,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<ConfigChange, EditError> {
    let mut edit = ConfigEditor::parse(before.text()).ok_or(EditError::InvalidToml)?;
    change(&mut edit);
    let written = ConfigWithText::parse(&edit.edited_text(), file_name).map_err(EditError::InvalidResult)?;
    Ok(ConfigChange { config: written, diff: edit.diff() })
}

/// Returns the configuration after one change, and the lines that differ. The error is a reason for the caller's own message.
pub(crate) fn edit_config_with_diff(
    before: &ConfigWithText,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<(ConfigWithText, String), String> {
    match apply_edit(before, CONFIG_PATH, change) {
        Ok(ConfigChange { config: written, diff: lines }) => Ok((written, lines)),
        Err(EditError::InvalidToml) => Err("cluster.toml cannot be changed".to_owned()),
        Err(EditError::InvalidResult(error)) => Err(error.to_string()),
    }
}

/// Changes the text of `cluster.toml`. If that fails, the operator is told to edit and push the file by hand.
pub(crate) fn edit_or_advise_manual_push(
    before: &ConfigWithText,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<ConfigChange, CommandError> {
    edit_or_advise(before, "Change the file by hand, then run `palisade push`", change)
}

/// Changes the text of `cluster.toml`. If that fails, the error message ends with `advice`.
pub(crate) fn edit_or_advise(
    before: &ConfigWithText,
    advice: &str,
    change: impl FnOnce(&mut ConfigEditor<'_>),
) -> Result<ConfigChange, CommandError> {
    apply_edit(before, "the new cluster.toml", change).map_err(|error| {
        let why = match error {
            EditError::InvalidToml => "it is not valid TOML".to_owned(),
            EditError::InvalidResult(error) => error.to_string(),
        };
        CommandError::usage(format!("this command cannot change {CONFIG_PATH}: {why}\n{advice}"))
    })
}

/// Shows the changes and what they bring with them, and asks once. `before` is the file of this host without the changes.
pub(crate) fn confirm_changes(
    before: &ConfigWithText,
    lines: &str,
    effects: &[String],
    reports: &StagingReports,
    yes: bool,
) -> Result<(), CommandError> {
    let mut told = String::new();
    if !lines.is_empty() {
        told += &format!("{CONFIG_PATH} changes on every host:\n{lines}");
    }
    if active_config().is_some_and(|used| used.text() != before.text()) {
        told += &format!(
            "{CONFIG_PATH} on this host has other changes that are not in use yet. They are copied to every host too\n"
        );
    }
    effects.iter().for_each(|effect| told += &format!("{effect}\n"));
    for (host, workload) in &reports.running_without_agent {
        told += &format!(
            "{workload} runs on {host}. It will be stopped there, because only the cluster may start it\n"
        );
    }
    reports.protection_losses.iter().for_each(|loss| told += &format!("warning: {loss}\n"));
    print(&told);
    if told.is_empty() || yes || terminal::ask_for_yes("Type yes to continue: ")? {
        Ok(())
    } else {
        Err(CommandError::failed("you did not answer yes"))
    }
}
