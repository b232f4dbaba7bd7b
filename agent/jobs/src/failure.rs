//! A failure or warning of a job, with a cause for monitoring and a message for people.
//!
//! The code that detects a problem sets the cause. The cause is never derived from the message, so messages
//! can be reworded freely.

use std::fmt;

use palisade_client::jobs::JobFailureCause;

/// A problem that a job reports, either as its failure or as a warning.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobFailure {
    /// The category of the problem, for monitoring.
    pub cause: JobFailureCause,
    /// Tells an operator what happened and how to fix it.
    pub message: String,
}

impl JobFailure {
    pub(crate) fn new(cause: JobFailureCause, message: String) -> Self {
        Self { cause, message }
    }

    /// Rewrites the message and keeps the cause.
    pub(crate) fn map_message(self, rewrite: impl FnOnce(&str) -> String) -> Self {
        Self { cause: self.cause, message: rewrite(&self.message) }
    }

    pub(crate) fn with_prefix(self, prefix: &str) -> Self {
        self.map_message(|message| format!("{prefix}: {message}"))
    }

    /// Joins the messages of two failures, and keeps the more informative cause.
    pub(crate) fn combine(self, other: Self) -> Self {
        let cause = std::cmp::min_by_key(self.cause, other.cause, |cause| cause_rank(*cause));
        Self { cause, message: format!("{}. {}", self.message, other.message) }
    }

    /// Combines any number of failures. Returns `None` if there are none.
    pub(crate) fn combine_all(failures: impl IntoIterator<Item = Self>) -> Option<Self> {
        failures.into_iter().reduce(Self::combine)
    }
}

/// Lower ranks are more informative. A backup that is unexpectedly small comes first because it needs an
/// operator's decision. A server that is full or rejects a password has answered, so those causes outrank
/// `Unreachable`.
fn cause_rank(cause: JobFailureCause) -> u8 {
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
    fn from(message: String) -> Self {
        Self::new(JobFailureCause::Other, message)
    }
}

impl fmt::Display for JobFailure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_failures_keep_the_most_informative_cause() {
        let failures = [
            JobFailure::from("timeout, no space left".to_owned()),
            JobFailure::new(JobFailureCause::Locked, "locked".to_owned()).with_prefix("second"),
            JobFailure::new(JobFailureCause::Unreachable, "silent".to_owned()),
        ];
        assert_eq!(failures[0].cause, JobFailureCause::Other);
        let expected = JobFailure::new(
            JobFailureCause::Locked,
            "timeout, no space left. second: locked. silent".to_owned(),
        );
        assert_eq!(JobFailure::combine_all(failures), Some(expected));
    }
}
