//! The lab's error type. Errors are only ever shown to a person, so each is a message with context.

use std::fmt::{self, Display};

/// A failure of the lab itself, or an expectation about the cluster that was not met.
#[derive(Debug)]
pub struct LabError(String);

/// The result of a lab operation.
pub type Result<T> = std::result::Result<T, LabError>;

impl LabError {
    /// Creates an error with this message.
    pub fn new(message: impl Display) -> Self {
        Self(message.to_string())
    }
}

impl Display for LabError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for LabError {}

/// Adds a description of the failed operation to an error or a missing value.
pub trait Context<T> {
    /// Converts to a [`Result`], prefixing any error message with `context`.
    ///
    /// # Errors
    /// `self` is an `Err` or `None`.
    fn context(self, context: impl Display) -> Result<T>;
}

impl<T, E: Display> Context<T> for std::result::Result<T, E> {
    fn context(self, context: impl Display) -> Result<T> {
        self.map_err(|cause| LabError(format!("{context}: {cause}")))
    }
}

impl<T> Context<T> for Option<T> {
    fn context(self, context: impl Display) -> Result<T> {
        self.ok_or_else(|| LabError(format!("{context}: not there")))
    }
}
