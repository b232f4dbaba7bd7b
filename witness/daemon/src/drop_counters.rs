//! Counts the messages that get no answer, by reason.
//!
//! SAFE-7: a forged or replayed message has no effect other than being counted. The counts are logged at most
//! once a minute, so that such messages cannot flood the log.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use palisade_mqtt::OversizedMessage;
use palisade_proto::IgnoreReason;
use palisade_proto::seal::OpenError;
use palisade_proto::wire::DecodeError;

const MIN_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The reason why a message got no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropReason {
    /// The topic is not a valid request topic.
    UnknownTopic,
    /// The topic refers to a cluster that is not configured.
    UnknownCluster,
    /// The broker had retained the message. Hosts never send retained requests.
    Retained,
    /// The message could not be authenticated and decrypted.
    UnsealFailed(OpenError),
    /// The authenticated sender differs from the host id in the topic.
    SenderTopicMismatch,
    /// The message is authentic, but is not a valid request.
    Undecodable(DecodeError),
    /// The request is a replay, or is inconsistent.
    Ignored(IgnoreReason),
    /// The answer could not be encoded or encrypted.
    AnswerSealFailed,
    /// The message is larger than any valid request.
    TooLarge,
}

/// The log labels of all reasons except `UnsealFailed`, in the order of [`DropReason::index`]. The remaining
/// indexes use the labels of [`OpenError`].
const LOCAL_REASON_LABELS: [&str; 9] = [
    "unknown_topic",
    "unknown_cluster",
    "retained",
    "other_sender",
    "undecodable",
    "old_seq",
    "not_in_own_view",
    "not_sealed",
    "too_large",
];
const REASON_COUNT: usize = LOCAL_REASON_LABELS.len() + OpenError::COUNT;

impl DropReason {
    const fn index(self) -> usize {
        match self {
            Self::UnknownTopic => 0,
            Self::UnknownCluster => 1,
            Self::Retained => 2,
            Self::SenderTopicMismatch => 3,
            Self::Undecodable(_) => 4,
            Self::Ignored(IgnoreReason::OldSeq) => 5,
            Self::Ignored(IgnoreReason::SenderNotInView) => 6,
            Self::AnswerSealFailed => 7,
            Self::TooLarge => 8,
            Self::UnsealFailed(error) => LOCAL_REASON_LABELS.len() + error.index(),
        }
    }
}

/// The number of dropped messages since the process started.
#[derive(Debug)]
pub(crate) struct DropCounters {
    counts: [u64; REASON_COUNT],
    /// The value of `counts` when it was last logged.
    logged_counts: [u64; REASON_COUNT],
    last_logged_at: Option<Instant>,
    /// The most recent oversized message, which is logged with its topic.
    last_oversized: Option<OversizedMessage>,
}

impl DropCounters {
    pub(crate) const fn new() -> Self {
        Self {
            counts: [0; REASON_COUNT],
            logged_counts: [0; REASON_COUNT],
            last_logged_at: None,
            last_oversized: None,
        }
    }

    pub(crate) fn count(&mut self, reason: DropReason) {
        if let Some(count) = self.counts.get_mut(reason.index()) {
            *count = count.saturating_add(1);
        }
    }

    pub(crate) fn count_too_large(&mut self, message: OversizedMessage) {
        self.count(DropReason::TooLarge);
        self.last_oversized = Some(message);
    }

    /// Calls [`Self::log`] unless the counts were logged recently.
    pub(crate) fn log_when_due(&mut self) {
        if self.last_logged_at.is_none_or(|last| last.elapsed() >= MIN_LOG_INTERVAL) {
            self.log();
        }
    }

    /// Logs the counts that have changed, if any.
    pub(crate) fn log(&mut self) {
        if self.counts == self.logged_counts {
            return;
        }
        tracing::warn!("messages ignored since the start, by reason:{}", self.describe_changes());
        if let Some(message) = self.last_oversized.take() {
            tracing::warn!("{message}");
        }
        self.logged_counts = self.counts;
        self.last_logged_at = Some(Instant::now());
    }

    fn describe_changes(&self) -> String {
        let labels = LOCAL_REASON_LABELS.into_iter().chain(OpenError::REASONS);
        let mut text = String::new();
        for ((label, count), logged_count) in labels.zip(self.counts).zip(self.logged_counts) {
            if count != logged_count {
                // Writing to a string does not fail.
                let _ = write!(text, " {label}={count}");
            }
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_counts_are_logged_at_most_once_a_minute() {
        let mut counters = DropCounters::new();
        counters.count(DropReason::UnknownTopic);
        counters.count(DropReason::UnsealFailed(OpenError::AuthenticationFailed));
        counters.count(DropReason::UnsealFailed(OpenError::AuthenticationFailed));
        assert_eq!(counters.describe_changes(), " unknown_topic=1 forged=2");
        counters.log_when_due();
        assert_eq!(counters.describe_changes(), "");
        counters.count(DropReason::UnsealFailed(OpenError::TooShort));
        counters.log_when_due();
        assert_eq!(counters.describe_changes(), " too_short=1", "not again within the minute");
    }
}
