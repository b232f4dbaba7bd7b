//! How long a command may be carried out: to its deadline, and a power order only while whoever gave it may give it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use palisade_ladder::{DeviceCommand, DeviceError};
use palisade_os::time::duration_ms;
use palisade_proto::Incarnation;
use tokio::time::{self, Instant};

/// Longer than any datagram lives on a management network. After this time, no copy of an earlier order can still take effect.
pub(crate) const DATAGRAM_LIFETIME: Duration = Duration::from_secs(2);

/// Until when whoever gave an order may still give it, on their own clock. Clones share one instant: the giver moves it
/// while the order is under way, and the driver looks at it right before each copy that it sends.
#[derive(Clone, Debug)]
pub struct SendDeadline {
    until_us: Arc<AtomicU64>,
    now_us: fn() -> u64,
    was_used: Arc<AtomicBool>,
}

impl SendDeadline {
    /// Holds until `until_us`, as `now_us` counts.
    #[must_use]
    pub fn new(until_us: u64, now_us: fn() -> u64) -> Self {
        Self { until_us: Arc::new(AtomicU64::new(until_us)), now_us, was_used: Arc::default() }
    }

    /// Holds until `until_us` from now on: renewed, or cut short.
    pub fn set(&self, until_us: u64) {
        self.until_us.store(until_us, Ordering::Release);
    }

    /// Over, at once.
    pub fn expire(&self) {
        self.set(0);
    }

    /// Whether it holds now.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (self.now_us)() < self.until_us.load(Ordering::Acquire)
    }

    /// Whether a driver was ever allowed to send the order. Drivers ask before each transmission, so otherwise nothing has been sent.
    #[must_use]
    pub fn was_used(&self) -> bool {
        self.was_used.load(Ordering::Acquire)
    }
}

/// How long one command may be carried out.
#[derive(Clone, Debug)]
pub struct Warrant {
    /// When to give up.
    pub deadline: Instant,
    /// A power order is put on the wire only while this holds. A reading needs none; nor does an order given by hand.
    pub send_deadline: Option<SendDeadline>,
    /// The life that an order is about, for devices that tell lives apart.
    pub target_incarnation: Option<Incarnation>,
    /// Whether other hosts of the cluster are members already, and use what is shared.
    pub has_other_members: bool,
    /// The lives that must keep their access to shared disks, this one among them. Empty until this host is a member.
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
    /// Whether a power order may be put on the wire now. A timer around the order does not say so: a thawed process sees
    /// an old answer before it sees that its time is over.
    #[must_use]
    pub fn permit_send(&self) -> bool {
        let is_valid = self.is_valid();
        if is_valid && let Some(send_deadline) = &self.send_deadline {
            send_deadline.was_used.store(true, Ordering::Release);
        }
        is_valid
    }

    fn is_valid(&self) -> bool {
        // SAFE-2: neither past the deadline nor without a quorum.
        Instant::now() < self.deadline && self.is_authorized()
    }

    /// Checks the warrant before a driver connects or logs in for an order. This does not allow it to send the order.
    pub(crate) fn check_before_login(&self) -> Result<(), DeviceError> {
        if self.is_valid() { Ok(()) } else { Err(DeviceError::Cancelled) }
    }

    /// Checks the warrant right before a power order is sent.
    pub(crate) fn check(&self) -> Result<(), DeviceError> {
        // SAFE-2
        if self.permit_send() { Ok(()) } else { Err(DeviceError::Cancelled) }
    }

    /// Checks the warrant at the beginning of a command. A command that orders nothing needs none.
    pub(crate) fn check_for(&self, command: DeviceCommand) -> Result<(), DeviceError> {
        match command {
            DeviceCommand::Off | DeviceCommand::On => self.check_before_login(),
            DeviceCommand::Read | DeviceCommand::VerifyPath => Ok(()),
        }
    }

    /// What `work` comes to, or silence once the deadline has passed.
    pub(crate) async fn run_until_deadline<T>(
        &self,
        work: impl Future<Output = Result<T, DeviceError>>,
    ) -> Result<T, DeviceError> {
        let started = Instant::now();
        time::timeout_at(self.deadline, work).await.unwrap_or_else(|_| Err(no_answer_since(started)))
    }

    /// Whether the order may still be given, whatever its deadline.
    pub(crate) fn is_authorized(&self) -> bool {
        self.send_deadline.as_ref().is_none_or(SendDeadline::is_valid)
    }
}

/// Nothing has answered since `started`.
pub(crate) fn no_answer_since(started: Instant) -> DeviceError {
    no_answer(started.elapsed())
}

/// Nothing has answered for `waited`.
pub(crate) fn no_answer(waited: Duration) -> DeviceError {
    DeviceError::NoAnswer { waited_ms: duration_ms(waited) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn safe_2_a_warrant_ends_with_its_deadline_and_with_the_quorum_and_is_renewed_from_outside() {
        let send_deadline = SendDeadline::new(1001, || 1000);
        let deadline = Instant::now() + Duration::from_secs(1);
        let warrant = Warrant { send_deadline: Some(send_deadline.clone()), ..deadline.into() };
        assert!(warrant.permit_send());
        send_deadline.set(1000);
        assert!(!warrant.permit_send(), "exactly at its end it is over");
        send_deadline.set(2000);
        assert!(warrant.permit_send());
        send_deadline.expire();
        assert!(!warrant.permit_send());
        send_deadline.set(u64::MAX);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert!(!warrant.permit_send(), "the deadline ends it, standing or not");
        assert!(!Warrant::from(deadline).permit_send());
    }

    #[test]
    fn only_the_check_before_a_transmission_counts_as_a_use() {
        let send_deadline = SendDeadline::new(u64::MAX, || 0);
        let mut warrant = Warrant::from(Instant::now() + std::time::Duration::from_secs(60));
        warrant.send_deadline = Some(send_deadline.clone());
        warrant.check_before_login().unwrap();
        assert!(!send_deadline.was_used());
        warrant.check().unwrap();
        assert!(send_deadline.was_used());
    }
}
