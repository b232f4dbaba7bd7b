//! Shared code for the drivers that isolate a host by running shell scripts on another machine, such as a
//! storage server or a router, or on the local host.
//!
//! A [`HostBlocker`] supplies the scripts for one blocking mechanism and interprets their output. This module
//! runs the scripts through the system's OpenSSH client, and makes sure that no script blocks or unblocks a
//! host after its deadline.
//!
//! The remote machine is authenticated by a host key in a dedicated `known_hosts` file. The client reads no
//! SSH configuration and uses no SSH agent, and its arguments and environment contain no secrets (SAFE-6).
//!
//! `codec` frames scripts and parses output, `shell` manages one login, and `block_driver` implements the
//! fence commands.

mod block_driver;
pub(crate) mod codec;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod shell;

use palisade_config::SshSettings;

pub use block_driver::{BlockDriver, HostBlocker};

use crate::access::DriverContext;

/// Describes the machine that blocks the host, for messages. Without SSH settings, that machine is the local
/// host.
fn describe_machine(ssh: Option<&SshSettings>) -> String {
    ssh.map_or_else(|| "this host".to_owned(), SshSettings::to_string)
}

/// Checks that the private key is readable. The loaded key is discarded, because the SSH client reads the
/// file itself.
pub(crate) fn check_key(ssh: &SshSettings, context: &DriverContext<'_>) -> Result<(), String> {
    (context.load_secret)(&ssh.identity_file).map(drop).map_err(|error| format!("identity: {error}"))
}
