//! Parses `environment` and `webhook` files, in the syntaxes that people use for a shell, systemd or
//! pgBackRest.
//!
//! Nothing is ever expanded or executed, so a value that only makes sense to a shell, such as `$(command)`,
//! is rejected. Error messages never include a value (SAFE-6).

use std::fmt;

use palisade_config::is_webhook_url;

const QUOTES: [char; 2] = ['"', '\''];
const TYPOGRAPHIC_QUOTES: [char; 5] = ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}'];

/// One line `NAME=VALUE`.
pub(super) struct EnvironmentVariable {
    /// The line number, starting at 1.
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) value: String,
}

/// A line that cannot be used.
#[derive(Debug)]
pub(super) struct LineError {
    pub(super) line: usize,
    /// What is wrong, and how to fix it.
    pub(super) reason: String,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

pub(super) fn parse_variables(text: &str) -> Result<Vec<EnvironmentVariable>, LineError> {
    let mut variables: Vec<EnvironmentVariable> = Vec::new();
    for (line, content) in significant_lines(text) {
        let line_error = |reason: &str| LineError { line, reason: reason.to_owned() };
        let exported = content.strip_prefix("export").filter(|rest| rest.starts_with(char::is_whitespace));
        let statement = exported.map_or(content, str::trim_start);

        // Skip `export NAME` after `NAME=VALUE`, and the section header of pgBackRest's own configuration
        // file.
        let is_defined = |name: &str| variables.iter().any(|earlier| earlier.name == name);
        let exports_defined_names = exported.is_some() && statement.split_whitespace().all(is_defined);
        if exports_defined_names || statement == "[global]" {
            continue;
        }

        let assignment = statement.split_once('=').map(|(name, raw_value)| (name.trim_end(), raw_value));
        let (name, raw_value) = assignment
            .filter(|(name, _)| is_valid_name(name))
            .ok_or_else(|| line_error("write this line as NAME=VALUE"))?;
        let ParsedValue { value, has_comment } = parse_value(raw_value).map_err(line_error)?;
        if has_comment && is_passphrase_variable(name) {
            return Err(line_error(
                "the text after ` #` may be a comment or part of the passphrase. Until now it was treated as part of it. To keep that passphrase, put everything after `=` in single quotation marks. Otherwise, move the comment to a line of its own",
            ));
        }
        variables.push(EnvironmentVariable { line, name: name.to_owned(), value: value.to_owned() });
    }
    Ok(variables)
}

/// Returns the URL from a file that contains only that URL and comments.
pub(super) fn parse_url(text: &str) -> Option<String> {
    let mut lines = significant_lines(text);
    let (_, line) = lines.next()?;
    if lines.next().is_some() {
        return None;
    }
    let url = parse_value(line).ok()?.value;
    if is_webhook_url(url) { Some(url.to_owned()) } else { None }
}

/// The lines that are neither empty nor a comment, each with its number.
fn significant_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().flat_map(|line| line.split('\r')).map(str::trim);
    (1..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']))
}

fn is_valid_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// Whether the variable holds the passphrase that encrypts backups. Existing backups would become unreadable
/// if such a value were parsed differently than in earlier releases.
fn is_passphrase_variable(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    name.ends_with("cipher-pass") || name.contains("passphrase")
}

struct ParsedValue<'a> {
    /// The value without its quotes.
    value: &'a str,
    has_comment: bool,
}

fn parse_value(raw_value: &str) -> Result<ParsedValue<'_>, &'static str> {
    let trimmed = raw_value.trim();
    if trimmed.starts_with(TYPOGRAPHIC_QUOTES) {
        return Err("the value has typographic quotation marks. Type the quotation marks again");
    }

    let mut characters = trimmed.chars();
    let quote = characters.next().filter(|first| QUOTES.contains(first));
    let (value, comment) = match quote {
        Some(quote) => split_quoted(characters.as_str(), quote).ok_or(
            "the value begins with a quotation mark, and does not end with it. Write one variable per line. If the quotation mark is part of the value, put the value in the other kind of quotation marks",
        )?,
        None => split_unquoted(raw_value),
    };

    if is_shell_substitution(value) && quote != Some('\'') {
        return Err(
            "the value needs a shell, but no shell reads this file. Write the value itself. If these characters are the value, put them in single quotation marks",
        );
    }
    Ok(ParsedValue { value, has_comment: !comment.is_empty() })
}

/// Splits the text after an opening quote into the value and the comment. Returns `None` if the closing quote
/// is missing, or is followed by anything but a comment.
fn split_quoted(text: &str, quote: char) -> Option<(&str, &str)> {
    let mut splits =
        text.match_indices(quote).filter_map(|(index, _)| Some((text.get(..index)?, text.get(index + 1..)?)));
    // A quote in the middle of a word is part of the value.
    let at_closing_quote = splits.find(|(_, rest)| rest.is_empty() || rest.starts_with(char::is_whitespace));
    at_closing_quote.filter(|(_, rest)| rest.is_empty() || is_trailing_comment(rest))
}

/// Splits unquoted text into the value and the comment.
fn split_unquoted(text: &str) -> (&str, &str) {
    let mut splits = text.char_indices().filter_map(|(index, _)| text.split_at_checked(index));
    let (value, comment) = splits.find(|(_, rest)| is_trailing_comment(rest)).unwrap_or((text, ""));
    (value.trim(), comment)
}

/// As in a shell, `#` starts a comment only after whitespace.
fn is_trailing_comment(text: &str) -> bool {
    text.starts_with(char::is_whitespace) && text.trim_start().starts_with('#')
}

fn is_shell_substitution(value: &str) -> bool {
    [("$(", ')'), ("${", '}'), ("`", '`')]
        .iter()
        .any(|(opening, closing)| value.strip_prefix(opening).is_some_and(|rest| rest.ends_with(*closing)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<String>, String> {
        let variables = parse_variables(text).map_err(|error| error.to_string())?;
        Ok(variables
            .iter()
            .map(|EnvironmentVariable { name, value, .. }| format!("{name}:{value}"))
            .collect())
    }

    #[test]
    fn common_syntax_variants_are_accepted() {
        for text in [
            "A=b=c",
            "# login\r\n\r\n A = b=c \r\n",
            "#!/bin/sh\r; old\rA=b=c\r",
            "export A='b=c'",
            "export\t A=\"b=c\"",
            "A=b=c\nexport A",
            "[global]\nA=b=c",
            "A=b=c # the login",
            "A=\"b=c\"\t# the \"login\"",
            "A='b=c' # Bob's",
        ] {
            assert_eq!(parse(text).unwrap(), ["A:b=c"], "{text}");
        }
        for (text, value) in [
            ("A=b#c", "b#c"),
            ("A=#c", "#c"),
            ("A= # none", ""),
            ("A=\"b #c\"", "b #c"),
            ("A=\"b\"c\"", "b\"c"),
            ("A=\"b' c\"", "b' c"),
            ("A=b\\$c$D", "b\\$c$D"),
            ("A='$(b)'", "$(b)"),
        ] {
            assert_eq!(parse(text).unwrap(), [format!("A:{value}")], "{text}");
        }
    }

    #[test]
    fn ambiguous_line_is_rejected_without_showing_its_value() {
        for (line, expected_reason) in [
            ("hunter2", "NAME=VALUE"),
            ("KEY: hunter2==", "NAME=VALUE"),
            ("=hunter2", "NAME=VALUE"),
            ("export hunter2", "NAME=VALUE"),
            ("KEY=\"hunter2", "does not end with it"),
            ("KEY=\"hunter2\" B=\"c\"", "one variable per line"),
            ("KEY=\u{201c}hunter2\u{201d}", "typographic"),
            ("KEY=\"$(cat /hunter2)\"", "needs a shell"),
            ("repo1-cipher-pass=hunter2 #3", "Until now it was treated as part of it"),
        ] {
            let message = parse(&format!("A=b\n\n{line}")).unwrap_err();
            assert!(
                message.starts_with("line 3: ")
                    && message.contains(expected_reason)
                    && !message.contains("hunter"),
                "{message}"
            );
        }
    }

    #[test]
    fn webhook_file_must_contain_exactly_one_url() {
        for text in ["https://c/x#y", "# chat\r\n https://c/x#y\r\n", "\"https://c/x#y\" # ops"] {
            assert_eq!(parse_url(text).as_deref(), Some("https://c/x#y"), "{text}");
        }
        for text in ["", "URL=https://c/x", "c/x", "https://c/x\nhttps://c/y", "https://c/x y"] {
            assert_eq!(parse_url(text), None, "{text}");
        }
    }
}
