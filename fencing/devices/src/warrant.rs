//! Limits the time during which a driver may execute a command.
//!
//! A host may fence another host only while it has a quorum, that is, while it belongs to the majority of the
//! cluster. The quorum can be lost while a driver is still logging in or retransmitting. Each command
//! therefore comes with a [`Warrant`], which the driver checks immediately before it transmits an off or on
//! command.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use palisade_ladder::{DeviceCommand, DeviceError};
use palisade_os::time::duration_ms;
use palisade_proto::Incarnation;
use tokio::time::{self, Instant};

/// An upper bound on the time that a datagram can spend in a management network. After this time, a delayed
/// duplicate of an earlier command can no longer take effect.
pub(crate) const DATAGRAM_LIFETIME: Duration = Duration::from_secs(2);

/// The time until which a command may be sent, measured on the caller's clock.
///
/// Clones share their state. The caller keeps extending the deadline while it has a quorum, and the driver
/// checks the deadline before each transmission.
#[derive(Clone, Debug)]
pub struct SendDeadline {
    until_us: Arc<AtomicU64>,
    now_us: fn() -> u64,
    was_used: Arc<AtomicBool>,
}

impl SendDeadline {
    /// Creates a deadline at `until_us` microseconds on the clock that `now_us` reads.
    #[must_use]
    pub fn new(until_us: u64, now_us: fn() -> u64) -> Self {
        Self { until_us: Arc::new(AtomicU64::new(until_us)), now_us, was_used: Arc::default() }
    }

    /// Moves the deadline to `until_us`, which may be earlier or later than before.
    pub fn set(&self, until_us: u64) {
        self.until_us.store(until_us, Ordering::Release);
    }

    /// Makes the deadline expire immediately.
    pub fn expire(&self) {
        self.set(0);
    }

    /// Returns whether the deadline is still in the future.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (self.now_us)() < self.until_us.load(Ordering::Acquire)
    }

    /// Returns whether a driver was ever permitted to send the command. Drivers ask before each transmission,
    /// so `false` guarantees that the command was never sent.
    #[must_use]
    pub fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Acquire)
    }
}

/// The conditions under which a driver may execute one command.
#[derive(Clone, Debug)]
pub struct Warrant {
    /// The time at which the driver gives up.
    pub deadline: Instant,
    /// The time until which an off or on command may be sent. `None` for commands that need no quorum, such
    /// as readings and an operator's manual commands.
    pub send_deadline: Option<SendDeadline>,
    /// The incarnation (one run of a host, until it reboots or its agent stops) that the command is aimed at.
    /// Only devices that distinguish incarnations use this field.
    pub target_incarnation: Option<Incarnation>,
    /// Whether other hosts have already joined the cluster, and so may be using the shared disks.
    pub has_other_members: bool,
    /// The incarnations that must keep their access to the shared disks, including this host's own. Empty
    /// until this host has joined the cluster.
    pub protected_writers: Vec<Incarnation>,
}

impl From<Instant> for Warrant {
    fn from(deadline: Instant) -> Self {
        Self {
            deadline,
            send_deadline: None,
            target_incarnation: None,
            has_other_members: false,
            protected_writers: Vec::new(),
        }
    }
}

impl Warrant {
    /// Returns whether an off or on command may be transmitted now. If so, marks the send deadline as used.
    ///
    /// A timeout around the whole command cannot replace this check: a process that was suspended may handle
    /// a buffered response, and send the next packet, before it notices that its timer has expired.
    #[must_use]
    pub fn permit_send(&self) -> bool {
        let is_valid = self.is_valid();
        if is_valid && let Some(send_deadline) = &self.send_deadline {
            send_deadline.was_used.store(true, Ordering::Release);
        }
        is_valid
    }

    fn is_valid(&self) -> bool {
        // SAFE-2: nothing may be sent after the deadline, or after the quorum was lost.
        Instant::now() < self.deadline && self.is_authorized()
    }

    /// Fails if the warrant has expired, so that the driver does not log in needlessly. The driver must still
    /// call [`Self::check_before_send`] before it sends the command.
    pub(crate) fn check_before_login(&self) -> Result<(), DeviceError> {
        if self.is_valid() { Ok(()) } else { Err(DeviceError::Cancelled) }
    }

    /// Fails unless an off or on command may be transmitted now.
    pub(crate) fn check_before_send(&self) -> Result<(), DeviceError> {
        // SAFE-2: drivers call this immediately before each transmission.
        if self.permit_send() { Ok(()) } else { Err(DeviceError::Cancelled) }
    }

    /// Fails if `command` would switch something and the warrant has expired. Read-only commands always pass.
    pub(crate) fn check_if_switching(&self, command: DeviceCommand) -> Result<(), DeviceError> {
        match command {
            DeviceCommand::Off | DeviceCommand::On => self.check_before_login(),
            DeviceCommand::Read | DeviceCommand::VerifyPath => Ok(()),
        }
    }

    /// Runs `work`, and fails with [`DeviceError::NoAnswer`] if the deadline passes first.
    pub(crate) async fn run_until_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, DeviceError>>,
    ) -> Result<T, DeviceError> {
        let started = Instant::now();
        time::timeout_at(self.deadline, work).await.unwrap_or_else(|_| Err(no_answer_since(started)))
    }

    /// Returns whether the send deadline, if there is one, is still valid. Ignores [`Self::deadline`].
    pub(crate) fn is_authorized(&self) -> bool {
        self.send_deadline.as_ref().is_none_or(SendDeadline::is_valid)
    }
}

/// Returns the error for a device that has not answered since `started`.
pub(crate) fn no_answer_since(started: Instant) -> DeviceError {
    no_answer(started.elapsed())
}

/// Returns the error for a device that has not answered within `waited`.
pub(crate) fn no_answer(waited: Duration) -> DeviceError {
    DeviceError::NoAnswer { waited_ms: duration_ms(waited) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn safe_2_sending_is_permitted_only_before_both_deadlines() {
        let send_deadline = SendDeadline::new(1001, || 1000);
        let deadline = Instant::now() + Duration::from_secs(1);
        let warrant = Warrant { send_deadline: Some(send_deadline.clone()), ..deadline.into() };
        assert!(warrant.permit_send());
        send_deadline.set(1000);
        assert!(!warrant.permit_send(), "sending must be denied exactly at the send deadline");
        send_deadline.set(2000);
        assert!(warrant.permit_send());
        send_deadline.expire();
        assert!(!warrant.permit_send());
        send_deadline.set(u64::MAX);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!warrant.permit_send(), "the command's deadline applies even if the send deadline is later");
        assert!(!Warrant::from(deadline).permit_send());
    }

    #[test]
    fn only_check_before_send_marks_the_send_deadline_as_used() {
        let send_deadline = SendDeadline::new(u64::MAX, || 0);
        let mut warrant = Warrant::from(Instant::now() + std::time::Duration::from_secs(60));
        warrant.send_deadline = Some(send_deadline.clone());
        warrant.check_before_login().unwrap();
        assert!(!send_deadline.was_used());
        warrant.check_before_send().unwrap();
        assert!(send_deadline.was_used());
    }
}
