//! A failure or a warning of a job. The code that meets it names its cause, and the words for people never decide that cause.

use std::fmt;

use palisade_client::jobs::JobFailureCause;

/// What is wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trouble {
    /// For monitoring.
    pub cause: JobFailureCause,
    /// The reason and the way out, for an operator.
    pub text: String,
}

impl Trouble {
    pub(crate) fn new(cause: JobFailureCause, text: String) -> Self {
        Self { cause, text }
    }

    /// This cause in other words.
    pub(crate) fn reworded(self, words: impl FnOnce(&str) -> String) -> Self {
        Self { cause: self.cause, text: words(&self.text) }
    }

    /// Puts words before the reason.
    pub(crate) fn beginning_with(self, words: &str) -> Self {
        self.reworded(|text| format!("{words}: {text}"))
    }

    /// Adds a further trouble. The more telling of both causes counts.
    pub(crate) fn and(self, other: Self) -> Self {
        let cause = std::cmp::min_by_key(self.cause, other.cause, |cause| rank(*cause));
        Self { cause, text: format!("{}. {}", self.text, other.text) }
    }

    /// Several troubles as one.
    pub(crate) fn joined(all: impl IntoIterator<Item = Self>) -> Option<Self> {
        all.into_iter().reduce(Self::and)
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

impl From<String> for Trouble {
    fn from(text: String) -> Self {
        Self::new(JobFailureCause::Other, text)
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cause_outlasts_other_words_and_lesser_troubles() {
        let all = [
            Trouble::from("timeout, no space left".to_owned()),
            Trouble::new(JobFailureCause::Locked, "locked".to_owned()).beginning_with("second"),
            Trouble::new(JobFailureCause::Unreachable, "silent".to_owned()),
        ];
        assert_eq!(all[0].cause, JobFailureCause::Other);
        let expected = Trouble::new(
            JobFailureCause::Locked,
            "timeout, no space left. second: locked. silent".to_owned(),
        );
        assert_eq!(Trouble::joined(all), Some(expected));
    }
}
