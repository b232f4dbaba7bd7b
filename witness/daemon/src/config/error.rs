//! Error messages for an invalid configuration.
//!
//! An error gives the file, line and column, and where possible shows an example of the correct line. The
//! faulty line itself is never quoted, because it may contain a password (SAFE-6).

use std::fmt;
use std::ops::Range;
use std::path::Path;

use palisade_proto::broker::find_unicode_space;

/// Longer messages are truncated.
const MAX_MESSAGE_CHARS: usize = 1000;
/// A longer run of hexadecimal digits is truncated, because it may be a key.
const MAX_HEX_RUN: usize = 8;

/// A correct example of each setting.
const EXAMPLE_LINES: [&str; 12] = [
    "[[cluster]]",
    "broker = \"mqtt://10.0.0.9\"",
    "ca = \"/etc/palisade/ca.pem\"",
    "certificate = \"/etc/palisade/witness.pem\"",
    "key = { file = \"/etc/palisade/witness.key\" }",
    "username = \"witness\"",
    "password = { file = \"/etc/palisade/mqtt.pass\" }",
    "name = \"edge-a\"",
    "keys = [ { id = 1, file = \"/etc/palisade/edge-a.key\" } ]",
    "lease = \"1s\"",
    "drift = \"1%\"",
    "hosts = 3",
];

/// An error that is displayed as `FILE: line L, column C: message`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConfigError {
    file: String,
    position: Option<Position>,
    message: String,
}

/// A position in a file. Both numbers count from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Position {
    line: usize,
    column: usize,
}

impl ConfigError {
    /// Creates an error about a whole file or directory.
    pub(super) fn for_file(file: &Path, message: impl fmt::Display) -> Self {
        Self { file: file.display().to_string(), position: None, message: message.to_string() }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.file)?;
        if let Some(Position { line, column }) = self.position {
            write!(f, "line {line}, column {column}: ")?;
        }
        f.write_str(&self.message)
    }
}

impl std::error::Error for ConfigError {}

/// The name and the content of a configuration file.
pub(super) struct ConfigSource<'text> {
    pub(super) name: &'text str,
    pub(super) text: &'text str,
}

impl ConfigSource<'_> {
    /// Creates an error at the start of the byte range `span`.
    pub(super) fn error(&self, span: Range<usize>, message: impl Into<String>) -> ConfigError {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
        let position = Some(Position { line: self.line_number(span.start), column });
        ConfigError { file: self.name.to_owned(), position, message: printable(&message.into()) }
    }

    /// Translates an error of the TOML parser, whose own messages are written for programmers and may quote
    /// values.
    pub(super) fn toml_error(&self, error: &toml::de::Error) -> ConfigError {
        let parser_message = error.message().trim().replace('\n', "; ");
        let Some(span) = error.span() else {
            return ConfigError {
                file: self.name.to_owned(),
                position: None,
                message: printable(&parser_message),
            };
        };
        let (message, setting) = self.explain(&parser_message, span.start);
        match setting.and_then(find_example) {
            Some(example) => self.error(span, format!("{message}. Write a line such as {example}")),
            None => self.error(span, message),
        }
    }

    /// Returns the message for a parser error at `offset`, and the setting for which an example would help.
    fn explain<'a>(&'a self, parser_message: &'a str, offset: usize) -> (String, Option<&'a str>) {
        let field = parser_message.split('`').nth(1).unwrap_or_default();
        let key = first_word(self.line_at(offset));
        if let Some(space) = find_unicode_space(self.text, offset) {
            let code_point = u32::from(space);
            let message = format!(
                "the line has a special space character (U+{code_point:04X}). Replace it with an ordinary space"
            );
            (message, None)
        } else if parser_message.starts_with("unknown field") {
            (format!("`{field}` is not a valid setting here"), Some(field))
        } else if parser_message.starts_with("missing field") {
            (format!("`{field}` is missing"), Some(field))
        } else if parser_message.starts_with("duplicate key") {
            (format!("`{key}` is written twice"), Some(key))
        } else if parser_message.starts_with("invalid value") {
            // All numbers in the configuration have the type `u8`.
            ("this number must be from 0 to 255".to_owned(), None)
        } else if parser_message == super::file_location::INLINE_SECRET_ERROR {
            (parser_message.to_owned(), None)
        } else {
            ("this line has a syntax error".to_owned(), Some(key))
        }
    }

    /// Returns the line that contains the byte at `offset`.
    fn line_at(&self, offset: usize) -> &str {
        let start =
            self.text.get(..offset).and_then(|before| before.rfind('\n')).map_or(0, |newline| newline + 1);
        self.text.get(start..).and_then(|rest| rest.lines().next()).unwrap_or_default()
    }

    /// Returns the number of the line that contains the byte at `offset`, counted from 1.
    pub(super) fn line_number(&self, offset: usize) -> usize {
        self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
    }
}

/// Returns the first bare TOML key in `line`, or an empty string.
fn first_word(line: &str) -> &str {
    let is_separator = |character: char| !character.is_ascii_alphanumeric() && !"_-".contains(character);
    line.split(is_separator).find(|word| !word.is_empty()).unwrap_or_default()
}

/// Returns the example for `setting`, or else for a setting with a similar name.
fn find_example(setting: &str) -> Option<&'static str> {
    if setting.is_empty() {
        return None;
    }
    let exact = EXAMPLE_LINES.iter().find(|line| first_word(line) == setting);
    exact.or_else(|| EXAMPLE_LINES.iter().find(|line| is_within_one_typo(setting, first_word(line)))).copied()
}

/// Whether `written` differs from `known` by at most one missing, extra or wrong letter, or one swap of
/// adjacent letters. Case is ignored.
fn is_within_one_typo(written: &str, known: &str) -> bool {
    let written = written.to_ascii_lowercase();
    let is_equal = |(a, b): &(u8, u8)| a == b;
    let prefix_len = written.bytes().zip(known.bytes()).take_while(is_equal).count();
    let max_suffix_len = written.len().min(known.len()) - prefix_len;
    let suffix_len =
        written.bytes().rev().zip(known.bytes().rev()).take(max_suffix_len).take_while(is_equal).count();

    let written_rest = written.get(prefix_len..written.len() - suffix_len).unwrap_or_default().as_bytes();
    let known_rest = known.get(prefix_len..known.len() - suffix_len).unwrap_or_default().as_bytes();
    let is_single_edit = written_rest.len() <= 1 && known_rest.len() <= 1;
    let is_swap = matches!((written_rest, known_rest), ([a, b], [c, d]) if a == d && b == c);
    is_single_edit || is_swap
}

/// Makes a message that quotes the configuration safe to log. This limits its length, replaces control
/// characters, and truncates anything that looks like a key (SAFE-6).
fn printable(message: &str) -> String {
    let mut result = String::new();
    let mut hex_run = 0;
    for character in message.chars().take(MAX_MESSAGE_CHARS) {
        hex_run = if character.is_ascii_hexdigit() { hex_run + 1 } else { 0 };
        if hex_run <= MAX_HEX_RUN {
            result.push(if character.is_control() { '?' } else { character });
        } else if hex_run == MAX_HEX_RUN + 1 {
            result.push_str("...");
        }
    }
    if message.chars().count() > MAX_MESSAGE_CHARS {
        result.push_str("...");
    }
    result
}
