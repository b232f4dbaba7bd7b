//! The reading that a driver has just taken. An order that follows it at once need not ask the same again.
//!
//! It serves one order, and is never handed out as a reading: each [`palisade_ladder::DeviceCommand::Read`] asks the device (SAFE-4).

use std::time::Duration;

use tokio::time::Instant;

/// Long enough for the journal to record the order that follows a reading.
const AGE_MAX: Duration = Duration::from_secs(1);

pub(crate) struct RecentReading<T>(Option<(Instant, T)>);

impl<T> RecentReading<T> {
    pub(crate) const fn empty() -> Self {
        Self(None)
    }

    /// `None`: the reading has failed.
    pub(crate) fn set(&mut self, reading: Option<T>) {
        self.0 = reading.map(|reading| (Instant::now(), reading));
    }

    pub(crate) fn take(&mut self) -> Option<T> {
        let (at, reading) = self.0.take()?;
        (at.elapsed() <= AGE_MAX).then_some(reading)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn safe_4_a_reading_serves_one_order_and_only_at_once() {
        let mut recent = RecentReading::empty();
        recent.set(Some(1));
        assert_eq!((recent.take(), recent.take()), (Some(1), None));
        recent.set(Some(2));
        recent.set(None);
        assert_eq!(recent.take(), None);
        recent.set(Some(3));
        tokio::time::advance(AGE_MAX + Duration::from_millis(1)).await;
        assert_eq!(recent.take(), None);
    }
}
