//! Makes untrusted text from a device safe to include in messages and logs.

/// The maximum length of sanitised text, in characters.
pub(crate) const MAX_TEXT_CHARS: usize = 200;

/// Truncates `text`, and replaces control characters with spaces so that the text cannot manipulate a
/// terminal.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_TEXT_CHARS).collect()
}
