//! The types of TOML values, and hints that rewrite a value as the type that its setting needs.

use palisade_proto::broker::find_unicode_space;
use toml::de::DeValue;

use crate::config_reader::printable;
use crate::quantity::{suggest_unit, units_for_example};
use crate::secret_detection::{is_secret_name, may_hold_secret};
use crate::setting::closest_names;

/// The type of a value in the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueType {
    Text,
    Number,
    Flag,
    List,
    Table,
    /// A date or a floating-point number. No setting has such a value.
    Other,
}

impl ValueType {
    /// Returns the type of an example in the reference.
    pub(crate) fn from_example(example: &str) -> Self {
        match example.as_bytes() {
            [b'"', ..] => Self::Text,
            [b'[', ..] => Self::List,
            [b'{', ..] => Self::Table,
            [b't' | b'f', ..] => Self::Flag,
            _ => Self::Number,
        }
    }

    pub(crate) fn from_value(value: &DeValue<'_>) -> Self {
        match value {
            DeValue::String(_) => Self::Text,
            DeValue::Integer(_) => Self::Number,
            DeValue::Boolean(_) => Self::Flag,
            DeValue::Array(_) => Self::List,
            DeValue::Table(_) => Self::Table,
            DeValue::Float(_) | DeValue::Datetime(_) => Self::Other,
        }
    }

    /// Returns a generic example of this type.
    pub(crate) fn example(self) -> &'static str {
        match self {
            Self::Text => "\"value\"",
            Self::Number | Self::Other => "1",
            Self::Flag => "true",
            Self::List => "[\"value\"]",
            Self::Table => "{ name = \"value\" }",
        }
    }

    pub(crate) fn describe(self) -> &'static str {
        match self {
            Self::Text => "a string in quotation marks",
            Self::Number | Self::Other => "a whole number without quotation marks",
            Self::Flag => "true or false, without quotation marks",
            Self::List => "a list in brackets",
            Self::Table => "a table in braces",
        }
    }
}

/// Whether a character separates words. This includes the unusual spaces that come with text pasted from web
/// pages and mail.
pub(crate) fn is_space(char: char) -> bool {
    char.is_whitespace() || find_unicode_space(char.encode_utf8(&mut [0; 4]), 0).is_some()
}

/// Suggests how to write the setting `name`, whose source text `raw` has the wrong type or is not valid TOML.
/// The suggestion reuses the user's value where it can, and otherwise shows `example`. An empty `name` is
/// left out of the hint.
pub(crate) fn suggest_rewrite(name: &str, example: &str, raw: &str) -> String {
    let assignment = if name.is_empty() { String::new() } else { format!("{name} = ") };
    let generic_hint = format!("write a value such as {assignment}{example}");
    // SAFE-6: never repeat what may be a secret. A template cannot be rewritten either, because its
    // punctuation is part of the value.
    if is_secret_name(name) || may_hold_secret(raw) || example.contains("{{") {
        return generic_hint;
    }
    let punctuation = "[](){}<>\"',;`\u{201c}\u{201d}\u{201e}\u{2018}\u{2019}\u{ab}\u{bb}";
    let words: Vec<&str> = raw
        .split(|char| is_space(char) || punctuation.contains(char))
        .filter(|word| !word.is_empty())
        .collect();
    let quoted = |word: &str| format!("\"{}\"", printable(word));
    let bare_example = example.trim_matches('"');
    let is_number = |word: &str| word.parse::<f64>().is_ok();
    let rewritten = match (ValueType::from_example(example), words.as_slice()) {
        (ValueType::Text, [number]) if bare_example.ends_with('%') && is_number(number) => {
            Some(format!("\"{number}%\""))
        }
        (ValueType::Text, [word]) if let Some(units) = units_for_example(bare_example) => {
            return match suggest_unit(word, bare_example, &(1..=u64::MAX)) {
                Some(value) => {
                    format!("write the value with its unit ({units}), such as {assignment}\"{value}\"")
                }
                None if is_number(word) => {
                    format!("write a whole number with its unit ({units}), such as {assignment}{example}")
                }
                None if normalize_boolean(word).is_some() => generic_hint,
                None => format!("write {assignment}{}", quoted(word)),
            };
        }
        // A bare number is neither a time of day nor an address, and `true` is not a name, so quoting them
        // would not help.
        (ValueType::Text, [word])
            if (bare_example.contains(':') && is_number(word)) || ["true", "false"].contains(&raw) =>
        {
            None
        }
        (ValueType::Text, [word]) => Some(quoted(word)),
        (ValueType::Text, [_, _, ..]) if !raw.starts_with('[') => Some(quoted(&words.join(" "))),
        (ValueType::Number, [word]) => {
            let digits = word.trim_end_matches(|char: char| !char.is_ascii_digit());
            let digits = digits.strip_suffix(".0").unwrap_or(digits);
            digits.parse::<i64>().ok().map(|number| number.to_string())
        }
        (ValueType::Flag, [word]) => normalize_boolean(word).map(str::to_owned),
        // Only a list of plain strings can be rebuilt from words, not a list of tables or a command.
        (ValueType::List, [_, ..]) if example.starts_with("[\"") && !example.starts_with("[\"/") => {
            Some(format!("[{}]", words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(", ")))
        }
        _ => None,
    };
    rewritten.map_or(generic_hint, |rewritten| format!("write {assignment}{rewritten}"))
}

/// Whether a value is meant to switch its setting off.
pub(crate) fn means_disabled(raw: &str) -> bool {
    ["false", "no", "off", "never", "none"].contains(&raw.trim_matches(['"', '\'']))
}

/// Maps the ways in which people and other formats write a boolean to `true` or `false`.
fn normalize_boolean(word: &str) -> Option<&'static str> {
    match word.to_ascii_lowercase().as_str() {
        "yes" | "on" | "1" | "y" => Some("true"),
        "no" | "off" | "0" | "n" => Some("false"),
        word => closest_names(word, ["true", "false"].into_iter()).first().copied(),
    }
}
