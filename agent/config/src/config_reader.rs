//! Reads single values out of the text, each with its place for the message when it is wrong.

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

/// The largest drift, in ppm: clocks further apart than this are broken, not drifting.
const DRIFT_MAX_PPM: u32 = 200_000;
/// The most words of one command.
const WORDS_MAX: usize = 64;
/// The longest name of a host, device, storage or workload.
const LABEL_MAX: usize = 64;

/// So many choices are told in a sentence, and more in a list.
const CHOICES_MAX: usize = 4;

/// A text of the file, with its place.
pub(crate) type SpannedText = Spanned<String>;
/// A whole number of the file, with its place.
pub(crate) type SpannedNumber = Spanned<i64>;

/// The text being read and the name of its file.
#[derive(Clone, Copy)]
pub(crate) struct ConfigReader<'a> {
    pub(crate) text: &'a str,
    pub(crate) file_name: &'a str,
    /// Settings that may stand beside those of the table that is being read.
    pub(crate) sibling_settings: &'a [&'a str],
    /// Settings that are probably a mistake, but that an earlier release accepted.
    pub(crate) deferred_errors: &'a RefCell<Vec<ConfigError>>,
}

/// The values met so far of something that must not occur twice, each with its place.
pub(crate) type SeenValues<T> = Vec<(T, Range<usize>)>;

impl ConfigReader<'_> {
    pub(crate) fn error(
        &self,
        span: Range<usize>,
        what: impl Into<String>,
        help: impl Into<String>,
    ) -> ConfigError {
        let mut error = self.error_without_span(what, help);
        error.0.excerpt = Some(SourceExcerpt::from_span(self.text, &span));
        error
    }

    /// Notes a setting that an earlier release accepted. An agent starts with it, but `check config` and a reload reject it.
    pub(crate) fn defer_error(&self, error: ConfigError) {
        let mut doubts = self.deferred_errors.borrow_mut();
        // Some tables are read several times.
        if !doubts.contains(&error) {
            doubts.push(error);
        }
    }

    pub(crate) fn error_without_span(&self, what: impl Into<String>, help: impl Into<String>) -> ConfigError {
        ConfigError(Box::new(ConfigErrorDetails {
            first_use: None,
            file: self.file_name.to_owned(),
            excerpt: None,
            message: what.into(),
            notes: Vec::new(),
            help: help.into(),
            contradictions: Vec::new(),
        }))
    }

    /// Refuses a value that was already there.
    pub(crate) fn check_unique<T: PartialEq>(
        &self,
        seen: &mut SeenValues<T>,
        value: T,
        span: Range<usize>,
        what: &str,
        help: &str,
    ) -> Result<(), ConfigError> {
        if let Some((_, first)) = seen.iter().find(|(earlier, _)| *earlier == value) {
            return Err(self.duplicate_error(first, span, what, help));
        }
        seen.push((value, span));
        Ok(())
    }

    pub(crate) fn duplicate_error(
        &self,
        first: &Range<usize>,
        again: Range<usize>,
        what: &str,
        help: &str,
    ) -> ConfigError {
        let line = SourceExcerpt::from_span(self.text, first).line_number();
        let mut error = self.error(again, format!("{what} is already used in line {line}"), help);
        error.0.first_use = Some((what.to_owned(), line));
        error
    }

    pub(crate) fn read_clock_drift(&self, text: &SpannedText) -> Result<ClockDrift, ConfigError> {
        drift(text.get_ref()).filter(|drift| drift.ppm <= DRIFT_MAX_PPM).ok_or_else(|| {
            let what = format!("`{}` is not a valid clock drift", printable(text.get_ref()));
            self.error(
                text.span(),
                what,
                "write a percentage from \"0%\" to \"20%\", such as \"1%\" or \"0.5%\"",
            )
        })
    }

    pub(crate) fn read_number<T: TryFrom<i64>>(
        &self,
        number: &SpannedNumber,
        range: RangeInclusive<i64>,
        what: &str,
    ) -> Result<T, ConfigError> {
        let value = *number.get_ref();
        range.contains(&value).then_some(value).and_then(|value| T::try_from(value).ok()).ok_or_else(|| {
            let help = format!("write a number from {} to {}", range.start(), range.end());
            self.error(number.span(), format!("{what} {value} is out of range"), help)
        })
    }

    /// A name that can stand in a topic, a unit's name and a file's name.
    pub(crate) fn read_safe_name(&self, text: &SpannedText, what: &str) -> Result<String, ConfigError> {
        let name = text.get_ref();
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if (1..=LABEL_MAX).contains(&name.len()) && name.bytes().all(allowed) {
            return Ok(name.clone());
        }
        let what = format!("`{}` is not a valid {what} name", printable(name));
        Err(self.error(text.span(), what, "use 1 to 64 letters, digits, dots, underscores and hyphens"))
    }

    pub(crate) fn read_choice<T: Copy>(
        &self,
        text: &SpannedText,
        what: &str,
        choices: &[(&str, T)],
    ) -> Result<T, ConfigError> {
        choices.iter().find(|(name, _)| name == text.get_ref()).map(|(_, value)| *value).ok_or_else(|| {
            let names: Vec<String> = choices.iter().map(|(name, _)| format!("\"{name}\"")).collect();
            let is_day = what == "day";
            let what = format!("`{}` is not a valid {what}", printable(text.get_ref()));
            let near = closest_names(text.get_ref(), choices.iter().map(|(name, _)| *name));
            let place = |word: &str| choices.iter().position(|(name, _)| *name == word.trim());
            let range = text
                .get_ref()
                .split_once('-')
                .and_then(|(first, last)| names.get(place(first)?..=place(last)?));
            let help = match names.len() {
                _ if let Some(all @ [_, _, ..]) = range.filter(|_| is_day) => {
                    format!("write each day as a text of its own: {}", all.join(", "))
                }
                ..=CHOICES_MAX => format!("write {}", names.join(" or ")),
                _ if near.is_empty() => format!("write one of: {}", names.join(", ")),
                _ => {
                    format!("did you mean {}? Valid values are: {}", format_choices(&near), names.join(", "))
                }
            };
            self.error(text.span(), what, help)
        })
    }

    /// One or more of the choices, in upper or lower case.
    pub(crate) fn read_choices<T: Copy>(
        &self,
        list: &Spanned<Vec<SpannedText>>,
        what: &str,
        choices: &[(&str, T)],
    ) -> Result<Vec<T>, ConfigError> {
        if list.get_ref().is_empty() {
            return Err(self.error(
                list.span(),
                "the list is empty",
                format!("write at least one {what}, or remove the setting"),
            ));
        }
        let lower = |text: &SpannedText| Spanned::new(text.span(), text.get_ref().to_ascii_lowercase());
        list.get_ref().iter().map(|text| self.read_choice(&lower(text), what, choices)).collect()
    }

    /// The configured thing that a name refers to.
    pub(crate) fn resolve_name<'v, T>(
        &self,
        text: &SpannedText,
        what: &str,
        values: &'v [T],
        name: impl Fn(&T) -> &str,
    ) -> Result<&'v T, ConfigError> {
        values.iter().find(|value| name(value) == text.get_ref()).ok_or_else(|| {
            let known: Vec<&str> = values.iter().map(&name).collect();
            let written = printable(text.get_ref());
            let near = closest_names(text.get_ref(), known.iter().copied());
            let words: Vec<&str> =
                text.get_ref().split([',', ';', ' ']).filter(|word| !word.is_empty()).collect();
            let has_table = table_named(what).is_some();
            let help = if words.len() > 1 && words.iter().all(|word| known.contains(word)) {
                format!("write each {what} as a text of its own: \"{}\"", words.join("\", \""))
            } else if near.iter().any(|near| near.eq_ignore_ascii_case(text.get_ref())) || !has_table {
                match near.as_slice() {
                    [] => format!("write one of: {}", known.join(", ")),
                    near => format!("did you mean {}?", format_choices(near)),
                }
            } else if known.is_empty() {
                format!("add a [[{what}]] with the name `{written}`")
            } else if near.is_empty() {
                format!("add a [[{what}]] with the name `{written}`, or write one of: {}", known.join(", "))
            } else {
                format!(
                    "did you mean {}? Otherwise, add a [[{what}]] with the name `{written}`",
                    format_choices(&near)
                )
            };
            self.error(text.span(), format!("there is no {what} `{written}`"), help)
        })
    }

    pub(crate) fn read_address(&self, text: &SpannedText, what: &str) -> Result<SocketAddr, ConfigError> {
        let help = "write a numeric address with its port, such as \"10.0.0.1:7411\" or \"[fd00::1]:7411\". Host names are not accepted, because they depend on DNS";
        let Ok(address) = text.get_ref().parse::<SocketAddr>() else {
            return Err(self.error(
                text.span(),
                format!("`{}` is not a valid {what}", printable(text.get_ref())),
                help,
            ));
        };
        if address.ip().is_unspecified() || address.ip().is_multicast() || address.port() == 0 {
            return Err(self.error(text.span(), format!("`{address}` is not a valid {what}"), help));
        }
        Ok(address)
    }

    pub(crate) fn read_absolute_path(&self, text: &SpannedText) -> Result<PathBuf, ConfigError> {
        let written = text.get_ref();
        if !written.starts_with('/') || written.contains('\0') {
            let what = format!("`{}` is not an absolute path", printable(written));
            return Err(self.error(text.span(), what, "write the whole path, beginning with a slash"));
        }
        Ok(PathBuf::from(written))
    }

    /// The absolute path of a program.
    pub(crate) fn read_program_path(&self, text: &SpannedText) -> Result<PathBuf, ConfigError> {
        let path = self.read_absolute_path(text)?;
        if let Some(program) = before_arguments(text.get_ref()) {
            let what = format!("the program {program} and its arguments are written as one text");
            let help = format!(
                "write a list with the program and each of its arguments as a text of its own, such as [\"{program}\", \"start\"]. If the name of the \
                 program contains a space, rename the program"
            );
            // SAFE-6: an argument may be a secret.
            self.defer_error(self.error(text.span(), what, help).without_excerpt());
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
        if words.len() > WORDS_MAX {
            let what = format!("the command has {} words, which is too many", words.len());
            return Err(self.error(
                raw.span(),
                what,
                format!("write a program and its arguments in at most {WORDS_MAX} words, or write the command into a script"),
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
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte);
        let service = Path::new(unit).extension().is_some_and(|end| end == "service");
        if unit.len() > UNIT_MAX || !unit.bytes().all(allowed) || !service {
            let what = format!("`{}` is not a valid service unit", printable(unit));
            let name = match unit.rsplit_once('.') {
                Some((name, end)) if !closest_names(end, ["service"].into_iter()).is_empty() => name,
                Some(_) => "db",
                None => unit,
            };
            let help = format!("write the unit's full name, such as \"{}.service\"", printable(name));
            return Err(self.error(text.span(), what, help));
        }
        Ok(unit.clone())
    }
}

/// The program of a command that is written as one text. A path may contain a space, but no argument begins like the rest of a path.
fn before_arguments(command: &str) -> Option<&str> {
    let (program, rest) = command.split_once(char::is_whitespace)?;
    let is_argument = |word: &str| word.starts_with(['-', '/']);
    (rest.split_whitespace().any(is_argument) || !rest.contains('/')).then_some(program)
}

/// A value as a message shows it: short, and without what would act on a terminal.
pub(crate) fn printable(text: &str) -> String {
    printable_prefix(&without_secrets(text), 60)
}

/// At most `max` characters of a text, none of which a terminal obeys.
pub(crate) fn printable_prefix(text: &str, max: usize) -> String {
    let mut shown = String::new();
    for char in text.chars().take(max) {
        match find_unicode_space(char.encode_utf8(&mut [0; 4]), 0) {
            // It looks like an ordinary space, or like nothing.
            Some(space) => shown.push_str(&format!("<U+{:04X}>", u32::from(space))),
            None => shown.push(if char.is_control() { '?' } else { char }),
        }
    }
    if text.chars().count() > max {
        shown.push_str("...");
    }
    shown
}

/// A percentage with at most four digits after the point, so that it is a whole number of ppm.
fn drift(text: &str) -> Option<ClockDrift> {
    let number = text.strip_suffix('%')?;
    let (whole, part) = number.split_once('.').unwrap_or((number, "0"));
    let digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    if !digits(whole) || !digits(part) || part.len() > 4 {
        return None;
    }
    let part = format!("{part:0<4}").parse::<u32>().ok()?;
    let ppm = whole.parse::<u32>().ok()?.checked_mul(10_000)?.checked_add(part)?;
    Some(ClockDrift { ppm })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drift_is_a_percentage() {
        for (text, ppm) in [("1%", 10_000), ("0.5%", 5_000), ("0%", 0), ("0.0001%", 1), ("5.25%", 52_500)] {
            assert_eq!(drift(text), Some(ClockDrift { ppm }), "{text}");
        }
        for text in ["", "1", "%", ".5%", "1.%", "0.00001%", "-1%", "1e3%"] {
            assert_eq!(drift(text), None, "{text}");
        }
    }
}
