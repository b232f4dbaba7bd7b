//! Talks to systemd through `systemctl`. The agent's run loop must not block, and uses D-Bus instead.
//!
//! The queries here run `systemctl` themselves. A caller that has its own way to run programs, such as a
//! job that can be cancelled or a command for another host, takes [`systemctl`] or [`systemctl_argv`].

use std::path::Path;
use std::process::Command;

use crate::program::{self, ProgramError, TimeLimit};

/// The name of systemd's control program.
pub const SYSTEMCTL: &str = "systemctl";

/// Whether systemd is the init system of this host, by the test of `sd_booted(3)`.
#[must_use]
pub fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Builds a `systemctl` command for this host.
#[must_use]
pub fn systemctl(arguments: &[&str]) -> Command {
    program::command(SYSTEMCTL, arguments)
}

/// Builds the argument vector of a `systemctl` command, for running it on another host.
#[must_use]
pub fn systemctl_argv<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [&[SYSTEMCTL], arguments].concat()
}

/// Reads a property of a unit, such as `ActiveState`. Returns `None` on a host without systemd.
///
/// # Errors
/// systemd runs this host, but `systemctl` failed.
pub fn unit_property(unit: &str, property: &str) -> Result<Option<String>, ProgramError> {
    match program::stdout(&mut systemctl(&["show", "-P", property, "--", unit]), TimeLimit::QUICK_QUERY) {
        Ok(value) => Ok(Some(value.trim().to_owned())),
        Err(error) if is_booted() => Err(error),
        Err(_) => Ok(None),
    }
}

/// Reads a unit file together with its drop-ins. The text is empty if the unit does not exist.
///
/// # Errors
/// `systemctl` could not be run, or did not finish in time.
pub fn unit_text(unit: &str) -> Result<String, ProgramError> {
    Ok(program::output(&mut systemctl(&["cat", "--", unit]), TimeLimit::QUICK_QUERY)?.stdout)
}

/// Makes systemd run its generators and read all unit files again.
///
/// # Errors
/// `systemctl` failed, for example on a host without systemd.
pub fn daemon_reload() -> Result<(), ProgramError> {
    program::stdout(&mut systemctl(&["daemon-reload"]), TimeLimit::QUICK_QUERY).map(drop)
}
