//! Lets only one host at a time install a configuration.
//!
//! A command locks a file on its own host, and then asks the other hosts whether their files are locked. Of
//! two commands that do this at the same time, at least one sees the lock of the other. The kernel releases
//! the lock when the command ends, so an interrupted push never blocks a later one.

use std::fs::{File, OpenOptions, TryLockError};
use std::os::unix::fs::OpenOptionsExt as _;
use std::sync::Mutex;
use std::time::Duration;

use palisade_os::sync;
use palisade_os::wait::{PollResult, WaitError, until};

use crate::command::{CommandError, io_error};
use crate::hosts::HostConnections;
use crate::remote_tasks;

const LOCK_PATH: &str = "/run/.palisade-push.lock";
/// The time for which a command waits for another push. Most pushes finish within a few seconds.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The right to install a configuration. Do not hold it at a prompt, where it could block others for hours.
#[derive(Default)]
pub(crate) struct PushLock(Mutex<Option<File>>);

impl PushLock {
    /// Waits until no other command has the lock, and takes it. Does nothing if this command has it already.
    pub(crate) fn acquire(&self, hosts: &HostConnections) -> Result<(), CommandError> {
        let mut held = sync::lock(&self.0);
        if held.is_some() {
            return Ok(());
        }
        let file = open_lock_file()?;
        let poll = || match try_acquire(&file, hosts) {
            Ok(None) => PollResult::Done(()),
            Ok(Some(host)) => PollResult::Pending(host),
            Err(error) => PollResult::Failed(error.message),
        };
        match until(WAIT_TIMEOUT, POLL_INTERVAL, poll) {
            Ok(()) => {
                *held = Some(file);
                Ok(())
            }
            Err(WaitError::Failed(reason)) => Err(CommandError::failed(reason)),
            Err(WaitError::TimedOut(host)) => Err(CommandError::failed(format!(
                "another command on {host} is changing the configuration. Wait until it has finished, then run the same command again"
            ))),
        }
    }

    pub(super) fn release(&self) {
        *sync::lock(&self.0) = None;
    }
}

/// Whether a command on this host has locked the file.
pub(crate) fn is_locked_locally() -> Result<bool, CommandError> {
    is_taken(open_lock_file()?.try_lock_shared())
}

/// Makes one attempt to take the lock. Returns the host that prevents this, if any.
fn try_acquire(file: &File, hosts: &HostConnections) -> Result<Option<String>, CommandError> {
    // The file may still be locked from the previous attempt. Locking it again has no effect then.
    if is_taken(file.try_lock())? {
        return Ok(Some("this host".to_owned()));
    }
    let local_name = hosts.all().iter().find(|host| host.ssh_destination.is_none()).map(|host| &host.name);
    let remote_hosts = hosts.all().iter().filter(|host| host.ssh_destination.is_some());
    let mut rivals = Vec::new();
    for (host, answer) in hosts.ask_each(remote_hosts, &remote_tasks::is_pushing()) {
        if answer.map_err(|reason| CommandError::failed(format!("{}: {reason}", host.name)))? {
            rivals.push(&host.name);
        }
    }
    let Some(rival) = rivals.into_iter().min() else { return Ok(None) };
    // If two commands see each other's lock, the one on the host with the higher name gives way.
    if local_name.is_none_or(|local_name| rival < local_name) {
        file.unlock().map_err(|error| io_error(LOCK_PATH, &error))?;
    }
    Ok(Some(rival.clone()))
}

fn open_lock_file() -> Result<File, CommandError> {
    let opened = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(LOCK_PATH);
    opened.map_err(|error| io_error(LOCK_PATH, &error))
}

fn is_taken(attempt: Result<(), TryLockError>) -> Result<bool, CommandError> {
    match attempt {
        Ok(()) => Ok(false),
        Err(TryLockError::WouldBlock) => Ok(true),
        Err(TryLockError::Error(error)) => Err(io_error(LOCK_PATH, &error)),
    }
}
