//! How a mistake in the configuration reads: where it is, what is wrong, the way out.

use core::fmt;
use core::ops::Range;

use crate::contradiction::TimingContradiction;
use crate::secret_detection::may_hold_secret;

/// The most characters of a line that a message shows.
const EXCERPT_MAX: usize = 120;

/// A configuration that does not check. Displayed as a whole message of several lines, without a final newline.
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
    /// Line and column, both from 1, the column in characters; `None` where no single place is to blame.
    #[must_use]
    pub fn line_column(&self) -> Option<(usize, usize)> {
        self.0.excerpt.as_ref().map(|place| (place.line, place.column))
    }

    /// The fault, in one line and without the place.
    #[must_use]
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// If something is used twice: what that is, and the line of its first use.
    #[must_use]
    pub fn first_use(&self) -> Option<(&str, usize)> {
        self.0.first_use.as_ref().map(|(what, line)| (what.as_str(), *line))
    }

    /// The way out.
    #[must_use]
    pub fn help(&self) -> &str {
        &self.0.help
    }

    /// The time-outs that contradict one another (SAFE-10), if that is what is wrong.
    #[must_use]
    pub fn contradictions(&self) -> &[TimingContradiction] {
        &self.0.contradictions
    }

    /// The error without the text of its line.
    pub(super) fn without_excerpt(mut self) -> Self {
        if let Some(place) = &mut self.0.excerpt {
            place.excerpt = None;
        }
        self
    }

    /// The error with the text of its line, up to a byte of the whole text.
    pub(super) fn with_excerpt_until(mut self, text: &str, end: usize) -> Self {
        let start = text.get(..end).and_then(|before| before.rfind('\n')).map_or(0, |at| at + 1);
        if let (Some(place), Some(part)) = (&mut self.0.excerpt, text.get(start..end)) {
            place.excerpt = place.excerpt.is_some().then(|| excerpt(part));
        }
        self
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0.excerpt {
            Some(place) => {
                write!(f, "{}:{}:{}: {}{place}", self.0.file, place.line, place.column, self.0.message)?
            }
            None => write!(f, "{}: {}", self.0.file, self.0.message)?,
        }
        for also in &self.0.notes {
            write!(f, "\n  and: {also}")?;
        }
        write!(f, "\n  fix: {}", self.0.help)
    }
}

impl std::error::Error for ConfigError {}

/// A place in the text with the line that it stands in.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SourceExcerpt {
    line: usize,
    column: usize,
    excerpt: Option<String>,
    carets: usize,
}

/// The start of a line, without what a terminal would obey.
fn excerpt(line: &str) -> String {
    line.chars().take(EXCERPT_MAX).map(|char| if char.is_control() { ' ' } else { char }).collect()
}

impl SourceExcerpt {
    /// The place of a byte range; a range outside of the text is its end.
    pub(super) fn from_span(text: &str, span: &Range<usize>) -> Self {
        let before = text.get(..span.start).unwrap_or(text);
        let line = 1 + before.matches('\n').count();
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        let column = 1 + before.get(line_start..).map_or(0, |part| part.chars().count());
        let whole = text.get(line_start..).and_then(|rest| rest.lines().next()).unwrap_or("");
        let marked = text
            .get(span.clone())
            .and_then(|part| part.lines().next())
            .map_or(0, |part| part.chars().count());
        let excerpt = excerpt(whole);
        let carets = marked.clamp(1, (excerpt.chars().count() + 1).saturating_sub(column).max(1));
        // SAFE-6: the entry before it in a list may be `--password`.
        let above = before.lines().rev().nth(usize::from(!before.ends_with('\n'))).unwrap_or("");
        let follows = above.trim_end().ends_with(',') && may_hold_secret(above);
        let excerpt = Some(excerpt).filter(|_| !follows && !may_hold_secret(whole));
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
