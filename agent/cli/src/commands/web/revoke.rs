//! `palisade web revoke`.

use std::process::ExitCode;

use clap::Args;
use palisade_client::join_with_and;

use super::files::SettingsFolder;
use crate::command::{CommandError, CommandResult, print};

/// Revoke a token. Browsers that have logged in with it are logged out at once.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The name of the token.
    name: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let (folder, name) = (SettingsFolder::open()?, &options.name);
    let mut all = folder.read_tokens()?;
    let Some(at) = all.tokens.iter().position(|token| token.name.eq_ignore_ascii_case(name)) else {
        let known: Vec<&str> = all.tokens.iter().map(|token| token.name.as_str()).collect();
        return Err(CommandError::usage(format!(
            "there is no token `{name}`. Known: {}",
            join_with_and(&known)
        )));
    };
    all.tokens.remove(at);
    folder.write_tokens(&all)?;
    print(&format!("the token of {name} is revoked\n"));
    Ok(ExitCode::SUCCESS)
}
