//! `palisade web tokens`: lists the access tokens of the web UI and the HTTP API.

use std::process::ExitCode;
use std::time::SystemTime;

use clap::Args;

use super::files::SettingsFolder;
use crate::command::{CommandResult, format_table, print};

/// List the tokens, without their secrets.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> CommandResult {
    let mut rows = vec![["NAME", "ROLE", "VALID UNTIL"].map(str::to_owned).to_vec()];
    for token in SettingsFolder::open()?.read_tokens()?.tokens {
        let expired = if token.expires_at() <= SystemTime::now() { " (expired)" } else { "" };
        let until = format!("{}{expired}", humantime::format_rfc3339_seconds(token.expires_at()));
        rows.push(vec![token.name, token.role.to_string(), until]);
    }
    print(&format_table(&rows));
    Ok(ExitCode::SUCCESS)
}
