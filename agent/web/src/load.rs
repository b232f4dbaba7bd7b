//! How busy a host is, from two readings of it.

use std::time::{Duration, Instant};

use palisade_client::inventory::{Usage, Used};

/// A host is read every two seconds for a visitor.
const FRESH_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) struct Load {
    pub(crate) usage: Usage,
    /// Between the last two readings.
    pub(crate) processor: Option<Used>,
    read: Instant,
}

impl Load {
    pub(crate) fn new(usage: Usage, before: Option<&Self>, read: Instant) -> Self {
        let processor = usage.processor.and_then(|now| now.since(before?.usage.processor?));
        Self { usage, processor, read }
    }

    pub(crate) fn is_fresh(&self, now: Instant) -> bool {
        now.duration_since(self.read) < FRESH_TIMEOUT
    }
}
