//! Briefly caches the power state that a driver has last read from its device (the *reading*), so that a
//! power command that follows immediately does not have to query the device again.
//!
//! SAFE-4: a cached reading is used by at most one power command, and is never reported as the result of a
//! read command. Every [`palisade_ladder::DeviceCommand::Read`] queries the device.

use std::time::Duration;

use tokio::time::Instant;

/// How long a reading stays usable. This covers the time that the caller needs to write the next command to
/// its audit log.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The last reading, if there is one, and the time at which it was taken.
pub(crate) struct RecentReading<T>(Option<(Instant, T)>);

impl<T> RecentReading<T> {
    pub(crate) const fn empty() -> Self {
        Self(None)
    }

    /// Stores a new reading. After a failed reading, pass `None` to discard the previous one.
    pub(crate) fn set(&mut self, reading: Option<T>) {
        self.0 = reading.map(|reading| (Instant::now(), reading));
    }

    /// Removes the reading, and returns it if it is still recent enough.
    pub(crate) fn take(&mut self) -> Option<T> {
        let (read_at, reading) = self.0.take()?;
        if read_at.elapsed() <= MAX_AGE { Some(reading) } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn safe_4_a_reading_can_be_taken_once_and_expires() {
        let mut recent = RecentReading::empty();
        recent.set(Some(1));
        assert_eq!((recent.take(), recent.take()), (Some(1), None));
        recent.set(Some(2));
        recent.set(None);
        assert_eq!(recent.take(), None);
        recent.set(Some(3));
        tokio::time::advance(MAX_AGE + Duration::from_millis(1)).await;
        assert_eq!(recent.take(), None);
    }
}
