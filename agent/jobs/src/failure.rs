//! A failure or a warning of a job. The code that meets it names its cause, and the words for people never decide that cause.

use std::fmt;

use palisade_client::jobs::JobFailureCause;

/// What is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobFailure {
    /// For monitoring.
    pub cause: JobFailureCause,
    /// The reason and the way out, for an operator.
    pub message: String,
}

impl JobFailure {
    pub(crate) fn new(cause: JobFailureCause, text: String) -> Self {
        Self { cause, message: text }
    }

    /// This cause in other words.
    pub(crate) fn map_message(self, words: impl FnOnce(&str) -> String) -> Self {
        Self { cause: self.cause, message: words(&self.message) }
    }

    /// Puts words before the reason.
    pub(crate) fn with_prefix(self, words: &str) -> Self {
        self.map_message(|text| format!("{words}: {text}"))
    }

    /// Adds a further trouble. The more telling of both causes counts.
    pub(crate) fn combine(self, other: Self) -> Self {
        let cause = std::cmp::min_by_key(self.cause, other.cause, |cause| rank(*cause));
        Self { cause, message: format!("{}. {}", self.message, other.message) }
    }

    /// Several troubles as one.
    pub(crate) fn combine_all(all: impl IntoIterator<Item = Self>) -> Option<Self> {
        all.into_iter().reduce(Self::combine)
    }
}

/// The lowest rank counts. A shrink needs an operator's decision, and a server that is full or rejects a password has answered.
fn rank(cause: JobFailureCause) -> u8 {
    match cause {
        JobFailureCause::BackupShrank => 0,
        JobFailureCause::Full => 1,
        JobFailureCause::WrongPassword => 2,
        JobFailureCause::Locked => 3,
        JobFailureCause::Corrupt => 4,
        JobFailureCause::Unreachable => 5,
        JobFailureCause::Stalled => 6,
        JobFailureCause::Other => 7,
    }
}

impl From<String> for JobFailure {
    fn from(text: String) -> Self {
        Self::new(JobFailureCause::Other, text)
    }
}

impl fmt::Display for JobFailure {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_outlasts_other_words_and_lesser_troubles() {
        let all = [
            JobFailure::from("timeout, no space left".to_owned()),
            JobFailure::new(JobFailureCause::Locked, "locked".to_owned()).with_prefix("second"),
            JobFailure::new(JobFailureCause::Unreachable, "silent".to_owned()),
        ];
        assert_eq!(all[0].cause, JobFailureCause::Other);
        let expected = JobFailure::new(
            JobFailureCause::Locked,
            "timeout, no space left. second: locked. silent".to_owned(),
        );
        assert_eq!(JobFailure::combine_all(all), Some(expected));
    }
}
