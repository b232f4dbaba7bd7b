//! The time until which a watchdog with a short time-out may be fed (PROTOCOL, "The watchdog"). The agent and the feeder share it in a file.
//!
//! SAFE-4: each of them compares the clock and feeds under the lock of that file. So however both hang, at most one feed comes too late.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use nix::unistd::Pid;
use palisade_proto::{Duration, Time};

use crate::record_lock;

/// A feeder outlives an upgrade of the agent, so other content needs another name.
pub(crate) const FILE: &str = "/run/palisade/watchdog-deadline";

/// The content of the file: both numbers in ms, with 8 bytes each, little-endian.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FeedDeadline {
    /// On the engine's clock.
    pub(crate) feed_until: Time,
    /// The short time-out of the device. `None`: it still has the long one, and only the agent feeds it.
    pub(crate) short_timeout: Option<Duration>,
}

impl FeedDeadline {
    /// No watchdog is armed.
    pub(crate) const NONE: Self = Self { feed_until: Time(0), short_timeout: None };
}

#[derive(Debug)]
pub(crate) struct DeadlineFile(File);

impl DeadlineFile {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path).map(Self)
    }

    pub(crate) fn read(&self) -> io::Result<FeedDeadline> {
        let mut numbers = [[0; 8]; 2];
        self.0.read_at(numbers.as_flattened_mut(), 0)?;
        let [until, timeout] = numbers.map(u64::from_le_bytes);
        Ok(FeedDeadline {
            feed_until: Time(until),
            short_timeout: (timeout > 0).then_some(Duration(timeout)),
        })
    }

    pub(crate) fn write(
        &self,
        FeedDeadline { feed_until: until, short_timeout: timeout }: FeedDeadline,
    ) -> io::Result<()> {
        self.0.write_all_at([until.0, timeout.map_or(0, |ms| ms.0)].map(u64::to_le_bytes).as_flattened(), 0)
    }

    /// Writes a new deadline, and takes a step that feeds the device once. `None`: the deadline has passed, or the feeder has the lock.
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
        let fed = self.write(deadline).map(|()| (now() <= deadline.feed_until).then(feed));
        self.0.unlock().and(fed)
    }

    /// Feeds a device with a short time-out. Returns the deadline, unless it has passed.
    pub(super) fn feed_unless_expired(
        &self,
        now: impl FnOnce() -> Time,
        feed: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<Option<FeedDeadline>> {
        self.0.lock()?;
        let fed = self.read().and_then(|deadline| match deadline.short_timeout {
            _ if now() > deadline.feed_until => Ok(None),
            Some(_) => feed().map(|()| Some(deadline)),
            None => Ok(Some(deadline)),
        });
        self.0.unlock().and(fed)
    }

    /// Makes this process the only feeder, for as long as it runs. This lock of fcntl(2) is independent of the other one, of flock(2).
    pub(super) fn become_feeder(&self) -> io::Result<()> {
        record_lock::try_lock(&self.0)
    }

    /// The feeder, by what the kernel says.
    pub(crate) fn feeder_pid(&self) -> Option<Pid> {
        record_lock::holder(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::TempDir;

    const SHORT: FeedDeadline = FeedDeadline { feed_until: Time(5000), short_timeout: Some(Duration(3000)) };

    /// The file of the agent, and that of the feeder.
    fn both(dir: &TempDir) -> [DeadlineFile; 2] {
        [(); 2].map(|()| DeadlineFile::open(&dir.path().join("deadline")).unwrap())
    }

    #[test]
    fn safe_4_neither_feeds_after_the_deadline_and_the_feeder_leaves_a_long_timeout_alone() {
        let dir = TempDir::new();
        let [agent, feeder] = both(&dir);
        assert_eq!(feeder.read().unwrap(), FeedDeadline::NONE);
        let long = FeedDeadline { short_timeout: None, ..SHORT };
        for (deadline, now, is_in_time, feeder_feeds) in [
            (SHORT, 5000, true, true),
            (SHORT, 5001, false, false),
            (long, 0, true, false),
            (long, 5001, false, false),
        ] {
            assert_eq!(agent.renew(deadline, || Time(now), || ()).unwrap().is_some(), is_in_time);
            let mut has_fed = false;
            let feed = || {
                has_fed = true;
                Ok(())
            };
            assert_eq!(
                feeder.feed_unless_expired(|| Time(now), feed).unwrap(),
                is_in_time.then_some(deadline)
            );
            assert_eq!(has_fed, feeder_feeds, "{deadline:?} at {now}");
        }
    }

    #[test]
    fn safe_4_the_agent_does_not_feed_between_the_feeders_check_and_its_feed() {
        let dir = TempDir::new();
        let [agent, feeder] = both(&dir);
        agent.write(SHORT).unwrap();
        let meanwhile = || {
            assert_eq!(agent.renew(SHORT, || Time(0), || ()).unwrap(), None);
            Time(0)
        };
        assert_eq!(feeder.feed_unless_expired(meanwhile, || Ok(())).unwrap(), Some(SHORT));
        assert_eq!(agent.renew(SHORT, || Time(0), || ()).unwrap(), Some(()));
        let bytes = std::fs::read(dir.path().join("deadline")).unwrap();
        assert_eq!(bytes, b"\x88\x13\0\0\0\0\0\0\xb8\x0b\0\0\0\0\0\0");
    }
}
