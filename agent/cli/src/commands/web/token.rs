//! `palisade web token`: creates an access token for the web UI and the HTTP API.
//!
//! Only a hash of the secret is stored, so the secret is printed once and cannot be shown again.

use std::process::ExitCode;

use clap::Args;
use palisade_client::order::is_valid_name;
use palisade_client::tokens::{TOKENS_MAX, Token, TokenRole, hash_secret, new_secret};
use palisade_os::time::unix_now;

use super::files::SettingsFolder;
use crate::command::{CommandError, CommandResult, print};
use crate::time::parse_duration_ms;

pub(super) const DEFAULT_VALIDITY: &str = "365days";

/// Create a token for a person or a program.
///
/// The token is shown only once. An existing token with the same name is revoked.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The name of the person or program. The audit log records commands under this name.
    name: String,
    /// view: can read everything. drill: can also run drills. operate: can also run commands, such as fence.
    /// admin: can also confirm that a host is off.
    #[arg(long, default_value = "view")]
    role: TokenRole,
    /// How long the token is valid.
    #[arg(long, value_name = "TIME", default_value = DEFAULT_VALIDITY)]
    valid: String,
}

pub(crate) fn run(options: &Options) -> CommandResult {
    create(&SettingsFolder::open()?, &options.name, options.role, &options.valid).map(|()| ExitCode::SUCCESS)
}

/// Creates and prints a token. `validity` is a duration such as `30days`. Only the secret goes to standard
/// output, so that a script can capture it.
pub(super) fn create(
    folder: &SettingsFolder,
    name: &str,
    role: TokenRole,
    validity: &str,
) -> Result<(), CommandError> {
    if !is_valid_name(name) {
        return Err(CommandError::usage(
            "the name of a token must be 1 to 64 letters, digits, dots, underscores and hyphens",
        ));
    }
    let now = unix_now();
    let expires_at_unix_s = now.as_secs().saturating_add(parse_duration_ms(validity)?.div_ceil(1000));

    let mut store = folder.read_tokens()?;
    // Names are compared case-insensitively. Otherwise `anna` and `Anna` would count as two people for
    // actions that need two operators.
    store.tokens.retain(|token| !token.name.eq_ignore_ascii_case(name));
    if store.tokens.len() >= TOKENS_MAX {
        return Err(CommandError::failed(format!(
            "there are already {TOKENS_MAX} tokens. Run `palisade web revoke NAME` first"
        )));
    }

    let secret = new_secret().ok_or_else(|| CommandError::failed("the kernel provides no random bytes"))?;
    let token = Token { name: name.to_owned(), role, sha256: hash_secret(&secret), expires_at_unix_s };
    let until = humantime::format_rfc3339_seconds(token.expires_at());
    store.tokens.push(token);
    folder.write_tokens(&store)?;
    eprintln!(
        "The token for {name} has the role {role}, and is valid until {until}. It will not be shown again:"
    );
    print(&format!("{}\n", *secret));
    Ok(())
}
