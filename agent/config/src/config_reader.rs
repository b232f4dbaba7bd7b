//! [`ConfigReader`] validates the raw values of the file, and turns mistakes into errors that point at the
//! offending line.
//!
//! This module reads the basic values: numbers, names, choices, addresses, paths and commands. The module of
//! each table adds the methods that read that table.

use core::cell::RefCell;
use core::ops::{Range, RangeInclusive};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use palisade_proto::ClockDrift;
use palisade_proto::broker::find_unicode_space;
use toml::Spanned;

use crate::error::{ConfigError, ConfigErrorDetails, SourceExcerpt};
pub use crate::quantity::parse_duration;
use crate::schema_check::table_named;
use crate::secret_detection::without_secrets;
use crate::setting::{closest_names, format_choices};

/// The upper limit of `drift`. Clocks whose rates differ by more than this are broken.
const DRIFT_MAX_PPM: u32 = 200_000;
const MAX_COMMAND_WORDS: usize = 64;
/// The longest name of a host, device, storage or workload.
const NAME_MAX: usize = 64;

/// The maximum number of choices that a hint joins with "or". More choices are shown as a list.
const MAX_INLINE_CHOICES: usize = 4;

/// A string from the file, with its byte range.
pub(crate) type SpannedText = Spanned<String>;
/// An integer from the file, with its byte range.
pub(crate) type SpannedNumber = Spanned<i64>;

/// Validates the values of one file. Holds the file's text and name for error messages.
#[derive(Clone, Copy)]
pub(crate) struct ConfigReader<'a> {
    pub(crate) text: &'a str,
    pub(crate) file_name: &'a str,
    /// Further valid keys of the current table that its `Deserialize` type does not know, for the hint about
    /// an unknown key.
    pub(crate) sibling_settings: &'a [&'a str],
    /// The errors recorded by [`Self::defer_error`].
    pub(crate) deferred_errors: &'a RefCell<Vec<ConfigError>>,
}

/// The values seen so far of a setting that must be unique, each with its byte range.
pub(crate) type SeenValues<T> = Vec<(T, Range<usize>)>;

impl ConfigReader<'_> {
    pub(crate) fn error(
        &self,
        span: Range<usize>,
        message: impl Into<String>,
        help: impl Into<String>,
    ) -> ConfigError {
        let mut error = self.error_without_span(message, help);
        error.0.excerpt = Some(SourceExcerpt::from_span(self.text, &span));
        error
    }

    /// Records an error about a setting that an earlier release accepted. An agent still starts with the
    /// setting, but `check config` and a reload reject it.
    pub(crate) fn defer_error(&self, error: ConfigError) {
        let mut deferred = self.deferred_errors.borrow_mut();
        // Some tables are read several times.
        if !deferred.contains(&error) {
            deferred.push(error);
        }
    }

    pub(crate) fn error_without_span(
        &self,
        message: impl Into<String>,
        help: impl Into<String>,
    ) -> ConfigError {
        ConfigError(Box::new(ConfigErrorDetails {
            first_use: None,
            file: self.file_name.to_owned(),
            excerpt: None,
            message: message.into(),
            notes: Vec::new(),
            help: help.into(),
            contradictions: Vec::new(),
        }))
    }

    /// Adds `value` to `seen`, or fails if it is already there. `subject` describes the value in the message.
    pub(crate) fn check_unique<T: PartialEq>(
        &self,
        seen: &mut SeenValues<T>,
        value: T,
        span: Range<usize>,
        subject: &str,
        help: &str,
    ) -> Result<(), ConfigError> {
        if let Some((_, first)) = seen.iter().find(|(earlier, _)| *earlier == value) {
            return Err(self.duplicate_error(first, span, subject, help));
        }
        seen.push((value, span));
        Ok(())
    }

    pub(crate) fn duplicate_error(
        &self,
        first: &Range<usize>,
        duplicate: Range<usize>,
        subject: &str,
        help: &str,
    ) -> ConfigError {
        let line = SourceExcerpt::from_span(self.text, first).line_number();
        let mut error = self.error(duplicate, format!("{subject} is already used in line {line}"), help);
        error.0.first_use = Some((subject.to_owned(), line));
        error
    }

    pub(crate) fn read_clock_drift(&self, text: &SpannedText) -> Result<ClockDrift, ConfigError> {
        if let Some(drift) = parse_drift(text.get_ref())
            && drift.ppm <= DRIFT_MAX_PPM
        {
            return Ok(drift);
        }
        let message = format!("`{}` is not a valid clock drift", printable(text.get_ref()));
        let help = "write a percentage from \"0%\" to \"20%\", such as \"1%\" or \"0.5%\"";
        Err(self.error(text.span(), message, help))
    }

    pub(crate) fn read_number<T: TryFrom<i64>>(
        &self,
        number: &SpannedNumber,
        range: RangeInclusive<i64>,
        subject: &str,
    ) -> Result<T, ConfigError> {
        let value = *number.get_ref();
        if range.contains(&value)
            && let Ok(converted) = T::try_from(value)
        {
            return Ok(converted);
        }
        let help = format!("write a number from {} to {}", range.start(), range.end());
        Err(self.error(number.span(), format!("{subject} {value} is out of range"), help))
    }

    /// Reads a name that is safe to use in an MQTT topic, a systemd unit name and a file name.
    pub(crate) fn read_safe_name(&self, text: &SpannedText, subject: &str) -> Result<String, ConfigError> {
        let name = text.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
            return Ok(name.clone());
        }
        let message = format!("`{}` is not a valid {subject} name", printable(name));
        Err(self.error(text.span(), message, "use 1 to 64 letters, digits, dots, underscores and hyphens"))
    }

    /// Returns the value of the choice that `text` names.
    pub(crate) fn read_choice<T: Copy>(
        &self,
        text: &SpannedText,
        subject: &str,
        choices: &[(&str, T)],
    ) -> Result<T, ConfigError> {
        let written = text.get_ref();
        if let Some((_, value)) = choices.iter().find(|(name, _)| name == written) {
            return Ok(*value);
        }
        let names: Vec<&str> = choices.iter().map(|(name, _)| *name).collect();
        let message = format!("`{}` is not a valid {subject}", printable(written));
        Err(self.error(text.span(), message, invalid_choice_hint(written, subject, &names)))
    }

    /// Reads a non-empty list of choices, ignoring case.
    pub(crate) fn read_choices<T: Copy>(
        &self,
        list: &Spanned<Vec<SpannedText>>,
        subject: &str,
        choices: &[(&str, T)],
    ) -> Result<Vec<T>, ConfigError> {
        if list.get_ref().is_empty() {
            return Err(self.error(
                list.span(),
                "the list is empty",
                format!("write at least one {subject}, or remove the setting"),
            ));
        }
        let to_lowercase =
            |text: &SpannedText| Spanned::new(text.span(), text.get_ref().to_ascii_lowercase());
        list.get_ref().iter().map(|text| self.read_choice(&to_lowercase(text), subject, choices)).collect()
    }

    /// Finds the item that `text` refers to by name. `subject` is the kind of item, such as `host`.
    pub(crate) fn resolve_name<'v, T>(
        &self,
        text: &SpannedText,
        subject: &str,
        items: &'v [T],
        name_of: impl Fn(&T) -> &str,
    ) -> Result<&'v T, ConfigError> {
        let written = text.get_ref();
        if let Some(item) = items.iter().find(|item| name_of(item) == written) {
            return Ok(item);
        }
        let known: Vec<&str> = items.iter().map(&name_of).collect();
        let shown = printable(written);
        let help = unknown_name_hint(written, subject, &known);
        Err(self.error(text.span(), format!("there is no {subject} `{shown}`"), help))
    }

    pub(crate) fn read_address(&self, text: &SpannedText, subject: &str) -> Result<SocketAddr, ConfigError> {
        let help = "write a numeric address with its port, such as \"10.0.0.1:7411\" or \"[fd00::1]:7411\". Host names are not accepted, because they depend on DNS";
        let Ok(address) = text.get_ref().parse::<SocketAddr>() else {
            return Err(self.error(
                text.span(),
                format!("`{}` is not a valid {subject}", printable(text.get_ref())),
                help,
            ));
        };
        if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
            return Err(self.error(text.span(), format!("`{address}` is not a valid {subject}"), help));
        }
        Ok(address)
    }

    pub(crate) fn read_absolute_path(&self, text: &SpannedText) -> Result<PathBuf, ConfigError> {
        let written = text.get_ref();
        if !written.starts_with('/') || written.contains('\0') {
            let message = format!("`{}` is not an absolute path", printable(written));
            return Err(self.error(text.span(), message, "write the full path, beginning with a slash"));
        }
        Ok(PathBuf::from(written))
    }

    /// Reads the absolute path of a program.
    pub(crate) fn read_program_path(&self, text: &SpannedText) -> Result<PathBuf, ConfigError> {
        let path = self.read_absolute_path(text)?;
        if let Some(program) = program_before_arguments(text.get_ref()) {
            let message = format!("the program {program} and its arguments are written as one string");
            let help = format!(
                "write a list with the program and each of its arguments as a separate string, such as [\"{program}\", \"start\"]. If the name of the \
                 program contains a space, rename the program"
            );
            // SAFE-6: an argument may be a secret.
            self.defer_error(self.error(text.span(), message, help).without_excerpt());
        }
        Ok(path)
    }

    pub(crate) fn read_command(&self, raw: &Spanned<Vec<SpannedText>>) -> Result<Vec<String>, ConfigError> {
        let words = raw.get_ref();
        let Some(program) = words.first() else {
            let help = "write the program's absolute path and its arguments, such as [\"/bin/true\"]";
            return Err(self.error(raw.span(), "the command is empty", help));
        };
        self.read_program_path(program)?;
        if words.len() > MAX_COMMAND_WORDS {
            let message = format!("the command has {} words, which is too many", words.len());
            return Err(self.error(
                raw.span(),
                message,
                format!("write a program and its arguments in at most {MAX_COMMAND_WORDS} words, or put the command in a script"),
            ));
        }
        if let Some(word) = words.iter().find(|word| word.get_ref().contains('\0')) {
            return Err(self.error(word.span(), "the command contains a NUL byte", "remove it"));
        }
        Ok(words.iter().map(|word| word.get_ref().clone()).collect())
    }

    pub(crate) fn read_unit_name(&self, text: &SpannedText) -> Result<String, ConfigError> {
        const UNIT_MAX: usize = 255;
        let unit = text.get_ref();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte);
        let is_service = Path::new(unit).extension().is_some_and(|suffix| suffix == "service");
        if unit.len() > UNIT_MAX || !unit.bytes().all(is_allowed) || !is_service {
            let message = format!("`{}` is not a valid service unit", printable(unit));
            let name = match unit.rsplit_once('.') {
                Some((name, suffix)) if !closest_names(suffix, ["service"].into_iter()).is_empty() => name,
                Some(_) => "db",
                None => unit,
            };
            let help = format!("write the unit's full name, such as \"{}.service\"", printable(name));
            return Err(self.error(text.span(), message, help));
        }
        Ok(unit.clone())
    }
}

/// Suggests what to write instead of `written`, which is not among `names`.
fn invalid_choice_hint(written: &str, subject: &str, names: &[&str]) -> String {
    let quoted: Vec<String> = names.iter().map(|name| format!("\"{name}\"")).collect();

    // A range of days, such as `mon-fri`.
    let index_of = |word: &str| names.iter().position(|name| *name == word.trim());
    let range =
        written.split_once('-').and_then(|(first, last)| quoted.get(index_of(first)?..=index_of(last)?));
    if subject == "day"
        && let Some(days @ [_, _, ..]) = range
    {
        return format!("write each day as a separate string: {}", days.join(", "));
    }

    let similar = closest_names(written, names.iter().copied());
    if names.len() <= MAX_INLINE_CHOICES {
        format!("write {}", quoted.join(" or "))
    } else if similar.is_empty() {
        format!("write one of: {}", quoted.join(", "))
    } else {
        format!("did you mean {}? Valid values are: {}", format_choices(&similar), quoted.join(", "))
    }
}

/// Suggests how to correct a reference to `written`, which is not among the `known` names.
fn unknown_name_hint(written: &str, subject: &str, known: &[&str]) -> String {
    let words: Vec<&str> = written.split([',', ';', ' ']).filter(|word| !word.is_empty()).collect();
    if words.len() > 1 && words.iter().all(|word| known.contains(word)) {
        return format!("write each {subject} as a separate string: \"{}\"", words.join("\", \""));
    }

    let similar = closest_names(written, known.iter().copied());
    let differs_only_in_case = similar.iter().any(|name| name.eq_ignore_ascii_case(written));
    let can_add_table = table_named(subject).is_some();
    if differs_only_in_case || !can_add_table {
        return match similar.as_slice() {
            [] => format!("write one of: {}", known.join(", ")),
            similar => format!("did you mean {}?", format_choices(similar)),
        };
    }

    let shown = printable(written);
    if known.is_empty() {
        format!("add a [[{subject}]] with the name `{shown}`")
    } else if similar.is_empty() {
        format!("add a [[{subject}]] with the name `{shown}`, or write one of: {}", known.join(", "))
    } else {
        format!(
            "did you mean {}? Otherwise, add a [[{subject}]] with the name `{shown}`",
            format_choices(&similar)
        )
    }
}

/// Returns the program if `command` looks like a program followed by arguments, and not like a path that
/// contains a space.
fn program_before_arguments(command: &str) -> Option<&str> {
    let (program, rest) = command.split_once(char::is_whitespace)?;
    let has_option_or_path = rest.split_whitespace().any(|word| word.starts_with(['-', '/']));
    let may_continue_path = rest.contains('/');
    if has_option_or_path || !may_continue_path { Some(program) } else { None }
}

/// Prepares a value for an error message: hides secrets, shortens it, and replaces control characters.
pub(crate) fn printable(text: &str) -> String {
    printable_prefix(&without_secrets(text), 60)
}

/// Returns the first `max` characters of `text`, with control characters and unusual spaces replaced.
pub(crate) fn printable_prefix(text: &str, max: usize) -> String {
    let mut shown = String::new();
    for char in text.chars().take(max) {
        match find_unicode_space(char.encode_utf8(&mut [0; 4]), 0) {
            // Name the code point, because it looks like an ordinary space or is invisible.
            Some(space) => shown.push_str(&format!("<U+{:04X}>", u32::from(space))),
            None => shown.push(if char.is_control() { '?' } else { char }),
        }
    }
    if text.chars().count() > max {
        shown.push_str("...");
    }
    shown
}

/// Parses a percentage with at most four decimal places, so that it is a whole number of ppm.
fn parse_drift(text: &str) -> Option<ClockDrift> {
    let number = text.strip_suffix('%')?;
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || fraction.len() > 4 {
        return None;
    }
    let fraction = format!("{fraction:0<4}").parse::<u32>().ok()?;
    let ppm = whole.parse::<u32>().ok()?.checked_mul(10_000)?.checked_add(fraction)?;
    Some(ClockDrift { ppm })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drift_is_parsed_as_a_percentage() {
        for (text, ppm) in [("1%", 10_000), ("0.5%", 5_000), ("0%", 0), ("0.0001%", 1), ("5.25%", 52_500)] {
            assert_eq!(parse_drift(text), Some(ClockDrift { ppm }), "{text}");
        }
        for text in ["", "1", "%", ".5%", "1.%", "0.00001%", "-1%", "1e3%"] {
            assert_eq!(parse_drift(text), None, "{text}");
        }
    }
}
