//! `palisade web revoke`: deletes an access token of the web UI and the HTTP API.

use std::process::ExitCode;

use clap::Args;
use palisade_client::join_with_and;

use super::files::SettingsFolder;
use crate::command::{CommandError, CommandResult, print};

/// Revoke a token, and immediately log out the browsers that use it.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The name of the token.
    name: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    let folder = SettingsFolder::open()?;
    let name = &options.name;
    let mut store = folder.read_tokens()?;
    let Some(index) = store.tokens.iter().position(|token| token.name.eq_ignore_ascii_case(name)) else {
        let token_names: Vec<&str> = store.tokens.iter().map(|token| token.name.as_str()).collect();
        return Err(CommandError::usage(format!(
            "there is no token `{name}`. Existing tokens: {}",
            join_with_and(&token_names)
        )));
    };
    store.tokens.remove(index);
    folder.write_tokens(&store)?;
    print(&format!("the token for {name} was revoked\n"));
    Ok(ExitCode::SUCCESS)
}
