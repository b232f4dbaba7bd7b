//! `palisade web tokens`.

use std::process::ExitCode;
use std::time::SystemTime;

use clap::Args;

use super::files::Folder;
use crate::command::{Ended, print, table};

/// List the tokens, without their secrets.
#[derive(Debug, Args)]
pub(crate) struct Options {}

pub(crate) fn run(_: &Options) -> Ended {
    let mut rows = vec![["NAME", "ROLE", "VALID UNTIL"].map(str::to_owned).to_vec()];
    for token in Folder::open()?.tokens()?.tokens {
        let expired = if token.expires_at() <= SystemTime::now() { " (expired)" } else { "" };
        let until = format!("{}{expired}", humantime::format_rfc3339_seconds(token.expires_at()));
        rows.push(vec![token.name, token.role.to_string(), until]);
    }
    print(&table(&rows));
    Ok(ExitCode::SUCCESS)
}
