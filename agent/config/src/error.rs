//! The error type of this crate, and its layout. An error names the file, line and column, says what is
//! wrong, quotes the line unless that may reveal a secret, and suggests a fix.

use core::fmt;
use core::ops::Range;

use crate::contradiction::TimingContradiction;
use crate::secret_detection::may_hold_secret;

/// The most characters of a line that a message shows.
const EXCERPT_MAX: usize = 120;

/// A mistake in a configuration. `Display` writes several lines, without a final newline.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError(pub(super) Box<ConfigErrorDetails>);

/// The parts of the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ConfigErrorDetails {
    pub(super) file: String,
    pub(super) excerpt: Option<SourceExcerpt>,
    pub(super) message: String,
    pub(super) first_use: Option<(String, usize)>,
    pub(super) notes: Vec<String>,
    pub(super) help: String,
    pub(super) contradictions: Vec<TimingContradiction>,
}

impl ConfigError {
    /// Returns the line and the column in characters, both counted from 1. `None` if the error has no single
    /// location.
    #[must_use]
    pub fn line_column(&self) -> Option<(usize, usize)> {
        self.0.excerpt.as_ref().map(|location| (location.line, location.column))
    }

    /// A one-line description of the mistake, without its location.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// For a value that must be unique, returns its description and the line of its first use.
    #[must_use]
    pub fn first_use(&self) -> Option<(&str, usize)> {
        self.0.first_use.as_ref().map(|(what, line)| (what.as_str(), *line))
    }

    /// The suggested fix.
    #[must_use]
    pub fn help(&self) -> &str {
        &self.0.help
    }

    /// The timeouts that contradict one another (SAFE-10), if that is what is wrong.
    #[must_use]
    pub fn contradictions(&self) -> &[TimingContradiction] {
        &self.0.contradictions
    }

    /// Keeps the location, but does not quote the line.
    pub(super) fn without_excerpt(mut self) -> Self {
        if let Some(location) = &mut self.0.excerpt {
            location.excerpt = None;
        }
        self
    }

    /// Quotes the line only up to the byte offset `end` of `text`.
    pub(super) fn with_excerpt_until(mut self, text: &str, end: usize) -> Self {
        let start = text.get(..end).and_then(|before| before.rfind('\n')).map_or(0, |newline| newline + 1);
        if let Some(location) = &mut self.0.excerpt
            && location.excerpt.is_some()
            && let Some(prefix) = text.get(start..end)
        {
            location.excerpt = Some(printable_line(prefix));
        }
        self
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.excerpt {
            Some(location) => write!(
                f,
                "{}:{}:{}: {}{location}",
                self.0.file, location.line, location.column, self.0.message
            )?,
            None => write!(f, "{}: {}", self.0.file, self.0.message)?,
        }
        for note in &self.0.notes {
            write!(f, "\n  and: {note}")?;
        }
        write!(f, "\n  fix: {}", self.0.help)
    }
}

impl std::error::Error for ConfigError {}

/// A location in the file, with the text of its line if that is safe to quote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SourceExcerpt {
    line: usize,
    column: usize,
    excerpt: Option<String>,
    carets: usize,
}

/// Shortens a line, and replaces its control characters.
fn printable_line(line: &str) -> String {
    line.chars().take(EXCERPT_MAX).map(|char| if char.is_control() { ' ' } else { char }).collect()
}

impl SourceExcerpt {
    /// Locates a byte range. A range outside the text is treated as the end of the text.
    pub(super) fn from_span(text: &str, span: &Range<usize>) -> Self {
        let before = text.get(..span.start).unwrap_or(text);
        let line = 1 + before.matches('\n').count();
        let line_start = before.rfind('\n').map_or(0, |newline| newline + 1);
        let column = 1 + before.get(line_start..).map_or(0, |part| part.chars().count());
        let line_text = text.get(line_start..).and_then(|rest| rest.lines().next()).unwrap_or("");
        let marked_chars = text
            .get(span.clone())
            .and_then(|part| part.lines().next())
            .map_or(0, |part| part.chars().count());
        let excerpt = printable_line(line_text);
        let carets = marked_chars.clamp(1, (excerpt.chars().count() + 1).saturating_sub(column).max(1));

        // SAFE-6: in a list that spans lines, the entry before this one may be `--password`.
        let line_above = before.lines().rev().nth(usize::from(!before.ends_with('\n'))).unwrap_or("");
        let may_continue_secret = line_above.trim_end().ends_with(',') && may_hold_secret(line_above);
        let excerpt = if may_continue_secret || may_hold_secret(line_text) { None } else { Some(excerpt) };
        Self { line, column, excerpt, carets }
    }

    pub(super) fn line_number(&self) -> usize {
        self.line
    }

    /// Whether a message may repeat the line.
    pub(super) fn is_printable(&self) -> bool {
        self.excerpt.is_some()
    }
}

impl fmt::Display for SourceExcerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(excerpt) = &self.excerpt else { return Ok(()) };
        let margin = self.line.to_string().len();
        write!(f, "\n{} | {excerpt}", self.line)?;
        if self.column <= EXCERPT_MAX + 1 {
            let indent = self.column.saturating_sub(1);
            write!(f, "\n{:margin$} | {:indent$}{}", "", "", "^".repeat(self.carets))?;
        }
        Ok(())
    }
}
