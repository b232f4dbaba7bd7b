//! Makes text from a device safe to show.

/// The most characters of them that are passed on.
pub(crate) const MAX_TEXT_CHARS: usize = 200;

/// Short, and without what would act on a terminal.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_TEXT_CHARS).collect()
}
