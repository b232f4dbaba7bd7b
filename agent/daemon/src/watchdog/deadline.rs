//! The deadline until which the hardware watchdog may be fed.
//!
//! The agent extends the deadline each time it has checked that the host has quorum. The device starts with a
//! long timeout, and may later be switched to a short one. With the short timeout, it is also fed by a
//! separate process, the *feeder*, which reads the deadline from a shared file. See "The watchdog" in
//! `witness/proto/PROTOCOL.md`.
//!
//! SAFE-4: both processes hold the file's lock while they check the clock and feed. So even if both hang at
//! the worst moment, at most one feed happens after the deadline. Other hosts rely on this when they
//! calculate by what time this host must have been reset.
//!
//! A tag such as SAFE-4, or the test prefix `safe_4`, refers to a safety rule in `agent/ARCHITECTURE.md`.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::unistd::Pid;
use palisade_proto::{Duration, Time};

use crate::record_lock;

/// The file that holds the deadline. The path must change whenever the format does, because an old feeder
/// keeps running after an upgrade.
pub(crate) const FILE: &str = "/run/palisade/watchdog-deadline";

/// The content of the file, which is stored as two little-endian `u64` values in milliseconds. A timeout of 0
/// represents `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FeedDeadline {
    /// The last time at which a feed is allowed, on the agent's monotonic clock.
    pub(crate) feed_until: Time,
    /// The device's short timeout. While this is `None`, the device still has its long timeout, and only the
    /// agent feeds it.
    pub(crate) short_timeout: Option<Duration>,
}

impl FeedDeadline {
    /// The deadline while no watchdog is armed. An empty file reads as this value.
    pub(crate) const NONE: Self = Self { feed_until: Time(0), short_timeout: None };
}

#[derive(Debug)]
pub(crate) struct DeadlineFile(File);

impl DeadlineFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path).map(Self)
    }

    pub(crate) fn read(&self) -> io::Result<FeedDeadline> {
        let mut fields = [[0; 8]; 2];
        self.0.read_at(fields.as_flattened_mut(), 0)?;
        let [feed_until_ms, timeout_ms] = fields.map(u64::from_le_bytes);
        let short_timeout = if timeout_ms > 0 { Some(Duration(timeout_ms)) } else { None };
        Ok(FeedDeadline { feed_until: Time(feed_until_ms), short_timeout })
    }

    pub(crate) fn write(&self, deadline: FeedDeadline) -> io::Result<()> {
        let timeout_ms = deadline.short_timeout.map_or(0, |timeout| timeout.0);
        let fields = [deadline.feed_until.0, timeout_ms].map(u64::to_le_bytes);
        self.0.write_all_at(fields.as_flattened(), 0)
    }

    /// Writes a new deadline and calls `feed`, which must feed the device at most once. Returns `None`
    /// without feeding if that deadline has already passed, or if the feeder holds the lock.
    pub(crate) fn renew<T>(
        &self,
        deadline: FeedDeadline,
        now: impl FnOnce() -> Time,
        feed: impl FnOnce() -> T,
    ) -> io::Result<Option<T>> {
        match self.0.try_lock() {
            Err(std::fs::TryLockError::WouldBlock) => return Ok(None),
            locked => locked?,
        }
        let result =
            self.write(deadline).map(|()| if now() <= deadline.feed_until { Some(feed()) } else { None });
        self.0.unlock().and(result)
    }

    /// Calls `feed` if the deadline has not passed and the device has its short timeout. Returns the
    /// deadline, or `None` if it has passed.
    pub(super) fn feed_unless_expired(
        &self,
        now: impl FnOnce() -> Time,
        feed: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Option<FeedDeadline>> {
        self.0.lock()?;
        let result = self.read().and_then(|deadline| {
            if now() > deadline.feed_until {
                return Ok(None);
            }
            if deadline.short_timeout.is_some() {
                feed()?;
            }
            Ok(Some(deadline))
        });
        self.0.unlock().and(result)
    }

    /// Makes this process the only feeder until it exits. This takes an fcntl(2) lock, which is independent
    /// of the flock(2) lock that protects the deadline.
    pub(super) fn become_feeder(&self) -> io::Result<()> {
        record_lock::try_lock(&self.0)
    }

    /// Returns the process that holds the feeder's lock, if any.
    pub(crate) fn feeder_pid(&self) -> Option<Pid> {
        record_lock::holder(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    const SHORT_TIMEOUT_DEADLINE: FeedDeadline =
        FeedDeadline { feed_until: Time(5000), short_timeout: Some(Duration(3000)) };

    /// Opens the same file twice, once for the agent and once for the feeder.
    fn open_twice(dir: &TempDir) -> [DeadlineFile; 2] {
        [(); 2].map(|()| DeadlineFile::open(&dir.path().join("deadline")).unwrap())
    }

    /// Neither process may feed after the deadline. Before the deadline, the feeder may feed only if the
    /// device has its short timeout.
    #[test]
    fn safe_4_nothing_feeds_after_the_deadline() {
        let dir = TempDir::new();
        let [agent, feeder] = open_twice(&dir);
        assert_eq!(feeder.read().unwrap(), FeedDeadline::NONE);
        let long_timeout_deadline = FeedDeadline { short_timeout: None, ..SHORT_TIMEOUT_DEADLINE };
        for (deadline, now, is_in_time, feeder_feeds) in [
            (SHORT_TIMEOUT_DEADLINE, 5000, true, true),
            (SHORT_TIMEOUT_DEADLINE, 5001, false, false),
            (long_timeout_deadline, 0, true, false),
            (long_timeout_deadline, 5001, false, false),
        ] {
            assert_eq!(agent.renew(deadline, || Time(now), || ()).unwrap().is_some(), is_in_time);
            let mut has_fed = false;
            let feed = || {
                has_fed = true;
                Ok(())
            };
            let expected = if is_in_time { Some(deadline) } else { None };
            assert_eq!(feeder.feed_unless_expired(|| Time(now), feed).unwrap(), expected);
            assert_eq!(has_fed, feeder_feeds, "{deadline:?} at {now}");
        }
    }

    #[test]
    fn safe_4_the_agent_does_not_feed_while_the_feeder_holds_the_lock() {
        let dir = TempDir::new();
        let [agent, feeder] = open_twice(&dir);
        agent.write(SHORT_TIMEOUT_DEADLINE).unwrap();
        let now_with_concurrent_renewal = || {
            assert_eq!(agent.renew(SHORT_TIMEOUT_DEADLINE, || Time(0), || ()).unwrap(), None);
            Time(0)
        };
        assert_eq!(
            feeder.feed_unless_expired(now_with_concurrent_renewal, || Ok(())).unwrap(),
            Some(SHORT_TIMEOUT_DEADLINE)
        );
        assert_eq!(agent.renew(SHORT_TIMEOUT_DEADLINE, || Time(0), || ()).unwrap(), Some(()));

        let bytes = std::fs::read(dir.path().join("deadline")).unwrap();
        assert_eq!(bytes, b"\x88\x13\0\0\0\0\0\0\xb8\x0b\0\0\0\0\0\0");
    }
}
