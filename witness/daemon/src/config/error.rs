//! What is wrong with a configuration, with its place.

use std::fmt;
use std::ops::Range;
use std::path::Path;

use palisade_proto::broker::find_unicode_space;

/// The most characters of a message: room for every key that a table can have.
const WHAT_MAX: usize = 1000;
/// The most hexadecimal digits in a row of them.
const DIGITS_MAX: usize = 8;

/// Each setting as it can be written.
const LINES: [&str; 12] = [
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

/// `FILE: line L, column C: what is wrong`. The line itself is not quoted: it may hold what somebody took for the place of a
/// password (SAFE-6).
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ConfigError {
    file: String,
    place: Option<(usize, usize)>,
    what: String,
}

impl ConfigError {
    /// Of a file, or a directory, as a whole.
    pub(super) fn for_file(file: &Path, what: impl fmt::Display) -> Self {
        Self { file: file.display().to_string(), place: None, what: what.to_string() }
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.file)?;
        if let Some((line, column)) = self.place {
            write!(f, "line {line}, column {column}: ")?;
        }
        f.write_str(&self.what)
    }
}

impl std::error::Error for ConfigError {}

/// The text being read and its name.
pub(super) struct ConfigSource<'text> {
    pub(super) name: &'text str,
    pub(super) text: &'text str,
}

impl ConfigSource<'_> {
    pub(super) fn error(&self, span: Range<usize>, what: impl Into<String>) -> ConfigError {
        let before = self.text.get(..span.start).unwrap_or(self.text);
        let column = before.chars().rev().take_while(|letter| *letter != '\n').count() + 1;
        let place = Some((self.line_number(span.start), column));
        ConfigError { file: self.name.to_owned(), place, what: printable(&what.into()) }
    }

    /// An error of the TOML reader, with the line as it should be. The reader's own words are for programmers, and repeat values.
    pub(super) fn toml_error(&self, error: &toml::de::Error) -> ConfigError {
        let said = error.message().trim().replace('\n', "; ");
        let Some(span) = error.span() else {
            return ConfigError { file: self.name.to_owned(), place: None, what: printable(&said) };
        };
        let named = said.split('`').nth(1).unwrap_or_default();
        let start =
            self.text.get(..span.start).and_then(|before| before.rfind('\n')).map_or(0, |end| end + 1);
        let line = self.text.get(start..).and_then(|rest| rest.lines().next()).unwrap_or_default();
        let is_end = |char: char| !char.is_ascii_alphanumeric() && !"_-".contains(char);
        let key = line.split(is_end).find(|word| !word.is_empty()).unwrap_or_default();
        let (what, key) = if let Some(space) = find_unicode_space(self.text, span.start) {
            let space = u32::from(space);
            (
                format!(
                    "the line has a special space character (U+{space:04X}). Replace it with an ordinary space"
                ),
                "",
            )
        } else if said.starts_with("unknown field") {
            (format!("`{named}` is not a valid setting here"), named)
        } else if said.starts_with("missing field") {
            (format!("`{named}` is missing"), named)
        } else if said.starts_with("duplicate key") {
            (format!("`{key}` is written twice"), key)
        } else if said.starts_with("invalid value") {
            ("this number must be from 0 to 255".to_owned(), "")
        } else if said == super::file_location::INLINE_SECRET_ERROR {
            (said, "")
        } else {
            ("this line is not written correctly".to_owned(), key)
        };
        let has = |is_meant: fn(&str, &str) -> bool| {
            LINES.iter().find(move |line| {
                let name = line.trim_start_matches('[').split(is_end).next();
                !key.is_empty() && name.is_some_and(|name| is_meant(key, name))
            })
        };
        let example = has(|key, name| key == name).or_else(|| has(is_near));
        self.error(span, example.map_or(what.clone(), |line| format!("{what}. Write a line such as {line}")))
    }

    /// The line, from 1, of a byte of the text.
    pub(super) fn line_number(&self, at: usize) -> usize {
        self.text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1
    }
}

/// Whether a name is the known one, or has one slip: a letter that is missing, too much, wrong or swapped with the next one.
fn is_near(written: &str, known: &str) -> bool {
    let written = written.to_ascii_lowercase();
    let same = |(a, b): &(u8, u8)| a == b;
    let start = written.bytes().zip(known.bytes()).take_while(same).count();
    let most = written.len().min(known.len()) - start;
    let end = written.bytes().rev().zip(known.bytes().rev()).take(most).take_while(same).count();
    let (a, b) = (written.get(start..written.len() - end), known.get(start..known.len() - end));
    let (a, b) = (a.unwrap_or_default().as_bytes(), b.unwrap_or_default().as_bytes());
    (a.len() <= 1 && b.len() <= 1) || matches!((a, b), ([a, b], [c, d]) if a == d && b == c)
}

/// What a message may repeat of the text: short, nothing that a terminal obeys, and no key that stands in the wrong place
/// (SAFE-6).
fn printable(what: &str) -> String {
    let (mut shown, mut digits) = (String::new(), 0);
    for letter in what.chars().take(WHAT_MAX) {
        digits = if letter.is_ascii_hexdigit() { digits + 1 } else { 0 };
        match digits {
            0..=DIGITS_MAX => shown.push(if letter.is_control() { '?' } else { letter }),
            _ if digits == DIGITS_MAX + 1 => shown.push_str("..."),
            _ => {}
        }
    }
    if what.chars().count() > WHAT_MAX {
        shown.push_str("...");
    }
    shown
}
