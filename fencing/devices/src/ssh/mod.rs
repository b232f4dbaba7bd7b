//! Hosts that enforce a cut: mostly some that are guarded by nobody here, such as a storage host or a router, spoken to over ssh, by
//! the system's own OpenSSH client; or this one.
//!
//! Decides what the client's words mean, and when an order may still be carried out. Never: what is cut, and what reads as cut;
//! that is a [`HostBlocker`] of a kind of its own. A host is known by its host key, pinned in a file of ours; the client reads no other
//! file and asks no agent, and no secret is in its arguments or environment (SAFE-6).
//!
//! From the bottom: `codec` reads what the client says (pure), `shell` is one login, `block_driver` is the device.

mod block_driver;
pub(crate) mod codec;
#[cfg(feature = "fuzz")]
pub(crate) mod fuzz;
mod shell;

use palisade_config::SshSettings;

pub use block_driver::{BlockDriver, HostBlocker};

use crate::access::DriverContext;

/// The machine that enforces the cut, for people. Without a login, this host does.
fn describe_machine(ssh: Option<&SshSettings>) -> String {
    ssh.map_or_else(|| "this host".to_owned(), SshSettings::to_string)
}

/// Fails if the private key cannot be read. The key stays in its file, because the ssh client itself reads it.
pub(crate) fn check_key(ssh: &SshSettings, around: &DriverContext<'_>) -> Result<(), String> {
    (around.load_secret)(&ssh.identity_file).map(drop).map_err(|error| format!("identity: {error}"))
}
