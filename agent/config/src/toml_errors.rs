//! Translates the errors of deserialising into messages for administrators.
//!
//! These errors are mostly about nested tables, because [`crate::schema_check`] has already checked the
//! top-level ones. Serde gives its errors no structure, so they are classified by their text. That text may
//! quote a value, and is therefore not passed on where the value could be a secret.

use std::ops::Range;

use crate::config_reader::{ConfigReader, printable, printable_prefix};
use crate::error::{ConfigError, SourceExcerpt};
use crate::schema_check::{settings_of, table_named};
use crate::value_type::{ValueType, suggest_rewrite};

/// The maximum length of a deserialiser's message that is passed on. This is enough to list all keys of a
/// table.
const MAX_SERDE_MESSAGE_CHARS: usize = 1000;

const GENERIC_HINT: &str = "compare the file with `man 5 palisade.toml`";

/// The deserialiser's names for the types of values.
const SERDE_TYPE_NAMES: [(&str, ValueType); 6] = [
    ("a string", ValueType::Text),
    ("i64", ValueType::Number),
    ("a boolean", ValueType::Flag),
    ("a sequence", ValueType::List),
    ("a table", ValueType::Table),
    ("a map", ValueType::Table),
];

/// What a message of the deserialiser is about.
#[derive(Debug, PartialEq, Eq)]
enum SerdeErrorKind<'a> {
    /// A plain value stands in place of a reference to a secret.
    InlineSecret,
    UnknownField,
    MissingField,
    /// The value does not have the given basic type.
    WrongType(ValueType),
    Overflow,
    UnexpectedValue(ExpectedValue<'a>),
    Other,
}

/// The parts of the `expecting` text of one of our types.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ExpectedValue<'a> {
    kind: &'a str,
    /// Empty if the text has no example.
    example: &'a str,
    is_plan_step: bool,
}

impl<'a> SerdeErrorKind<'a> {
    /// Classifies a message. This also has to match on the `expecting` texts of this crate's types, because
    /// Serde has no other way to report which type it expected.
    fn classify(message: &'a str) -> Self {
        if message.ends_with("a table that names the file of the secret")
            || message.ends_with("a table that names the file of the key")
        {
            return Self::InlineSecret;
        }
        if message.starts_with("unknown field") {
            return Self::UnknownField;
        }
        if message.starts_with("missing field") {
            return Self::MissingField;
        }
        if let Some((_, expected)) = message.split_once(", expected ")
            && let Some((_, value_type)) = SERDE_TYPE_NAMES.iter().find(|(name, _)| *name == expected)
        {
            return Self::WrongType(*value_type);
        }
        if message.contains("overflow") {
            return Self::Overflow;
        }
        let Some((_, expected)) = message.rsplit_once(", expected ") else { return Self::Other };
        let (kind, example) = expected.split_once(", such as ").unwrap_or((expected, ""));
        Self::UnexpectedValue(ExpectedValue { kind, example, is_plan_step: kind == "a step" })
    }
}

/// Whether a string that stands in place of a secret is clearly a path. A leading slash is not enough,
/// because a secret could have one too.
fn is_path_of_secret(text: &str) -> bool {
    let folders = ["/etc/", "/root/", "/run/", "/srv/", "/usr/", "/var/", "/home/", "/opt/"];
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte);
    folders.iter().any(|folder| text.starts_with(folder)) && text.bytes().all(is_plain)
}

/// Rewrites a step of a plan that is written as a sentence, such as "move shop to b", as a table.
fn step_as_table(raw: &str) -> Option<String> {
    let words: Vec<&str> = raw.trim_matches(['"', '\'']).split_whitespace().collect();
    match words.as_slice() {
        [verb @ ("stop" | "start" | "drain" | "undrain" | "backup" | "prove" | "restore"), name] => {
            Some(format!("{{ {verb} = \"{}\" }}", printable(name)))
        }
        ["move", name, "to", host] => {
            Some(format!("{{ move = \"{}\", to = \"{}\" }}", printable(name), printable(host)))
        }
        _ => None,
    }
}

impl ConfigReader<'_> {
    pub(crate) fn toml_error(&self, error: &toml::de::Error) -> ConfigError {
        let serde_message = error.message().trim().replace('\n', "; ");
        let Some(span) = error.span() else {
            return self
                .error_without_span(printable_prefix(&serde_message, MAX_SERDE_MESSAGE_CHARS), GENERIC_HINT);
        };
        // Serde encloses each key in backticks.
        let mut keys = serde_message.split('`').skip(1).step_by(2);
        // The message is classified before it is shortened, because shortening a message with a long secret
        // would cut off the part that identifies the error.
        match SerdeErrorKind::classify(&serde_message) {
            SerdeErrorKind::InlineSecret => self.inline_secret_error(span),
            SerdeErrorKind::UnknownField => {
                let key = keys.next().unwrap_or_default();
                let valid: Vec<&str> = keys.chain(self.sibling_settings.iter().copied()).collect();
                self.unknown_nested_key_error(span, key, &valid)
            }
            SerdeErrorKind::MissingField => self.missing_setting_error(span, keys.next().unwrap_or_default()),
            SerdeErrorKind::WrongType(expected) => self.wrong_type_error(span, expected),
            SerdeErrorKind::Overflow => {
                self.error(span, "this number is too large", "write a smaller number")
            }
            SerdeErrorKind::UnexpectedValue(expected) => self.unexpected_value_error(span, expected),
            SerdeErrorKind::Other => {
                let help = suggest_rewrite("", ValueType::Text.example(), self.text_unless_secret(&span));
                self.error(span, printable_prefix(&serde_message, MAX_SERDE_MESSAGE_CHARS), help)
            }
        }
    }

    /// Builds the error for a plain value in place of a reference to a secret.
    fn inline_secret_error(&self, span: Range<usize>) -> ConfigError {
        let raw = self.text.get(span.clone()).unwrap_or_default();
        if is_path_of_secret(raw.trim_matches('"')) {
            let message = "the file of a secret must be written in a table";
            let help = format!("write {{ file = {raw} }} in braces, and the `id` too if it is a key");
            return self.error(span, message, help);
        }
        // SAFE-6: the value is probably the secret itself, so the error quotes neither it nor its line.
        let message = "a secret must not be written in the configuration file";
        let help = "put the secret in a file that belongs to root and has mode 0600, and write { file = \"/path\" } in place of the secret. Also change the secret, because others may have read it";
        self.error(span, message, help).without_excerpt()
    }

    /// `span` is the header of the table that lacks the setting, or a whole inline table.
    fn missing_setting_error(&self, span: Range<usize>, name: &str) -> ConfigError {
        let header = self.text.get(span.clone()).unwrap_or_default().trim_matches(['[', ']']);
        let settings = table_named(header).map(|table| settings_of(table.header, None)).unwrap_or_default();
        let help = match settings.iter().find(|setting| setting.name == name) {
            Some(setting) => format!("add this setting, such as {name} = {}", setting.example),
            None => "add this setting".to_owned(),
        };
        self.error(span, format!("`{name}` is missing"), help)
    }

    fn wrong_type_error(&self, span: Range<usize>, expected: ValueType) -> ConfigError {
        let example = match self.example_at(span.start) {
            Some(text) if expected == ValueType::Text => format!("\"{text}\""),
            Some(_) | None => expected.example().to_owned(),
        };
        let help = suggest_rewrite("", &example, self.text_unless_secret(&span));
        self.error(span, format!("this value must be {}", expected.describe()), help)
    }

    fn unexpected_value_error(&self, span: Range<usize>, expected: ExpectedValue<'_>) -> ConfigError {
        let ExpectedValue { kind, example, is_plan_step } = expected;
        let help = if is_plan_step && let Some(step) = step_as_table(self.text_unless_secret(&span)) {
            format!("write {step}")
        } else if example.is_empty() {
            GENERIC_HINT.to_owned()
        } else {
            format!("write a value such as {example}")
        };
        self.error(span, format!("this value must be {kind}"), help)
    }

    /// SAFE-6: returns the text at `span`, or an empty string if its line may hold a secret.
    fn text_unless_secret(&self, span: &Range<usize>) -> &str {
        let is_printable = SourceExcerpt::from_span(self.text, span).is_printable();
        let text = if is_printable { self.text.get(span.clone()) } else { None };
        text.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_the_deserialiser_are_classified() {
        let step = ExpectedValue { kind: "a step", example: "{ stop = 1 }", is_plan_step: true };
        for (message, expected) in [
            (
                "invalid type: string \"overflow\", expected a table that names the file of the key",
                SerdeErrorKind::InlineSecret,
            ),
            ("unknown field `prot`, expected `port`", SerdeErrorKind::UnknownField),
            ("missing field `id`", SerdeErrorKind::MissingField),
            ("invalid type: integer `1`, expected a string", SerdeErrorKind::WrongType(ValueType::Text)),
            ("integer number overflowed", SerdeErrorKind::Overflow),
            (
                "invalid type: integer `1`, expected a step, such as { stop = 1 }",
                SerdeErrorKind::UnexpectedValue(step),
            ),
            ("invalid length 0", SerdeErrorKind::Other),
        ] {
            assert_eq!(SerdeErrorKind::classify(message), expected, "{message}");
        }
    }
}
