//! `palisade notify test`: sends a test notification from this host through one channel or all of them.

use std::path::Path;
use std::process::ExitCode;

use clap::Args;
use palisade_jobs::notify::request_test;

use crate::backups::run_job;
use crate::command::{CommandError, CommandResult};
use crate::config_files::{CONFIG_PATH, load_config_without_fallback};
use crate::hosts::combine_errors;
use crate::orders::unknown_name_error;

/// Send a test notification from this host, and show the server's response.
///
/// The notification looks like a real outage. Run this command on every host.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The channel's name in the configuration. By default, all channels.
    channel: Option<String>,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let mut channels = load_config_without_fallback(Path::new(CONFIG_PATH))?.notify_channels;
    let channel_names: Vec<String> = channels.iter().map(|channel| channel.name.clone()).collect();
    if channel_names.is_empty() {
        return Err(CommandError::usage(format!(
            "no notification channel is configured. Add a [[notify]] to {CONFIG_PATH}"
        )));
    }
    if let Some(name) = &options.channel {
        channels.retain(|channel| channel.name == *name);
        if channels.is_empty() {
            return Err(unknown_name_error("channel", name, &channel_names));
        }
    }

    let mut failures = Vec::new();
    for channel in &channels {
        if let Err(error) = run_job(&channel.job_name(), || request_test(channel)) {
            failures.push(error.message);
        }
    }
    if failures.is_empty() { Ok(ExitCode::SUCCESS) } else { Err(combine_errors(&failures)) }
}
