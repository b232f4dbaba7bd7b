//! Explains syntax errors in the file.
//!
//! The messages of the TOML parser are written for programmers, and often point below the real mistake. This
//! module finds the line that has to be corrected, guesses what is wrong with it, and shows how to write it.

use std::ops::Range;

use palisade_proto::broker::find_unicode_space;

use crate::config_reader::{ConfigReader, printable};
use crate::error::ConfigError;
use crate::schema_check::{closest_tables, format_table_headers, settings_of, table_named};
use crate::setting::closest_names;
use crate::value_type::{ValueType, is_space, suggest_rewrite};

const TYPOGRAPHIC_QUOTES: [char; 7] =
    ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}', '\u{ab}', '\u{bb}'];

impl ConfigReader<'_> {
    /// Converts an error of the TOML parser into one for administrators.
    pub(crate) fn syntax_error(&self, error: &toml::de::Error) -> ConfigError {
        let Some(span) = error.span() else {
            return self.error_without_span("the file is not valid TOML", "correct the TOML syntax");
        };
        if error.message().starts_with("duplicate key") {
            return self.duplicate_key_error(span);
        }
        let line = self.faulty_line_above(span.start).unwrap_or_else(|| self.line_at(span.start));
        // The parser may notice a missing bracket only some lines later.
        let span = if line.contains(&span.start) || line.end == span.start { span } else { line.clone() };
        let written = self.text.get(line.clone()).unwrap_or_default();
        let (message, help) = self.diagnose_line(line.start, written);
        self.error(span, message, help)
    }

    /// Returns the error message and the suggested fix for `line`, which begins at the byte offset `start`.
    fn diagnose_line(&self, start: usize, line: &str) -> (String, String) {
        let code = without_comment(line).trim();
        if [";", "//", "/*", "--"].iter().any(|mark| code.starts_with(mark)) {
            return ("this is not a comment in TOML".to_owned(), "begin the comment with `#`".to_owned());
        }
        if let Some(diagnosis) = diagnose_header(code) {
            return diagnosis;
        }

        let (key, raw) = split_assignment(code);
        let known_setting = self.closest_setting_at(start, key);
        let fallback_example = if raw.starts_with('[') { "[\"value\"]" } else { "\"value\"" };
        let (name, example) = known_setting.unwrap_or((key, fallback_example));
        let is_list_entry = code.starts_with(['{', '"', '[']) && code.len() > 1;
        if is_list_entry && (key.is_empty() || !code.contains('=')) {
            let has_balanced_quotes = code.matches('"').count().is_multiple_of(2);
            let message = if has_balanced_quotes {
                "a comma is missing after this entry of a list"
            } else {
                "a quotation mark is missing"
            };
            return (
                message.to_owned(),
                "write a list such as [ \"a\", \"b\" ], or [ { ... }, { ... } ]".to_owned(),
            );
        }
        if key.is_empty() {
            let help = "write the name of each table in brackets, such as [cluster], and below it one setting per line, such as name = \"edge-a\"";
            return ("this line is not valid TOML".to_owned(), help.to_owned());
        }
        if known_setting.is_none() && !code.contains('=') {
            return (
                "this line has no `=`".to_owned(),
                "write SETTING = VALUE, or begin a comment with `#`".to_owned(),
            );
        }

        let space = line.char_indices().find_map(|(offset, _)| find_unicode_space(line, offset));
        let expected_type = ValueType::from_example(example);
        let count = |char| raw.matches(char).count();
        let message = if let Some(space) = space {
            format!(
                "the line has a Unicode space (U+{:04X}) that looks like an ordinary one",
                u32::from(space)
            )
        } else if line.contains(TYPOGRAPHIC_QUOTES) {
            "the line has typographic quotation marks".to_owned()
        } else if !code.contains('=') {
            format!("there is no `=` after `{}`", printable(key))
        } else if count('"') % 2 == 1 || count('\'') % 2 == 1 {
            "a quotation mark is missing".to_owned()
        } else if count('[') != count(']') || count('{') != count('}') {
            format!("a bracket is missing in the value of `{}`", printable(name))
        } else if raw.is_empty() {
            format!("`{}` has no value", printable(name))
        } else if known_setting.is_some()
            && !raw.starts_with('[')
            && (expected_type != ValueType::Text || count('"') == 0)
        {
            format!("`{name}` must be {}", expected_type.describe())
        } else {
            format!("the value of `{}` is not written correctly", printable(name))
        };
        (message, suggest_rewrite(name, example, raw))
    }

    /// Returns the name and example of the setting that is closest to `key`, in the table that contains the
    /// byte `offset`.
    fn closest_setting_at(&self, offset: usize, key: &str) -> Option<(&'static str, &'static str)> {
        let (before, after) = self.text.split_at_checked(offset)?;
        let is_header = |line: &&str| line.trim_start().starts_with('[');
        let header = before.lines().rev().find(is_header)?;
        let table = table_named(header.trim().trim_matches(['[', ']']))?;
        let above = before.lines().rev().take_while(|line| !is_header(line));
        let mut lines = above.chain(after.lines().take_while(|line| !is_header(line)));
        let kind = lines.find_map(|line| line.trim().strip_prefix("kind")?.split('"').nth(1));
        let settings = settings_of(table.header, kind);
        let name = closest_names(key, settings.iter().map(|setting| setting.name)).first().copied()?;
        let setting = settings.iter().find(|setting| setting.name == name)?;
        Some((setting.name, setting.example))
    }

    /// Builds the error for a table or setting that is written twice.
    fn duplicate_key_error(&self, span: Range<usize>) -> ConfigError {
        let mut offset = 0;
        for line in self.text.split_inclusive('\n') {
            let name = line.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            let table = name.and_then(table_named).filter(|table| table.header.starts_with("[["));
            if let (Some(name), Some(table)) = (name, table) {
                let message = format!("`[{name}]` can be written only once, but the file has several");
                let help = format!("write `{}` instead of each `[{name}]`", table.header);
                return self.error(offset..offset + line.trim_end().len(), message, help);
            }
            offset += line.len();
        }
        let line = self.line_at(span.start);
        let is_header = self.text.get(line).is_some_and(|line| line.trim_start().starts_with('['));
        let key = printable(self.text.get(span.clone()).unwrap_or_default());
        let help = if is_header {
            "write all settings of the table below one header"
        } else {
            "remove one of the two entries with the same name, or write the header of the next table above the second one"
        };
        let end = span.end;
        self.error(span, format!("`{key}` is written twice"), help).with_excerpt_until(self.text, end)
    }

    fn line_at(&self, offset: usize) -> Range<usize> {
        let (before, after) = self.text.split_at_checked(offset).unwrap_or((self.text, ""));
        let start = before.rfind('\n').map_or(0, |end| end + 1);
        start..offset.min(self.text.len()) + after.find('\n').unwrap_or(after.len())
    }

    /// Looks for the real mistake above the `offset` at which the parser failed. That is the first line of a
    /// list or table that is never closed, or an entry of a list that lacks a quote or a comma.
    fn faulty_line_above(&self, offset: usize) -> Option<Range<usize>> {
        let error_line = self.line_at(offset);
        let is_blank = |range: Range<usize>| self.text.get(range).is_none_or(|text| text.trim().is_empty());

        // The line that opened the outermost bracket that is still open.
        let mut opening_line: Option<Range<usize>> = None;
        let mut depth = 0;
        let mut last_nonblank_line = 0..0;
        let mut line_start = 0;
        for line in self.text.split_inclusive('\n') {
            let span = line_start..line_start + line.trim_end().len();
            line_start += line.len();
            let starts_new_item = is_assignment(line) || header_name(line.trim()).is_some();
            if opening_line.is_some() && starts_new_item {
                return opening_line;
            }
            if span.start >= error_line.start {
                // An error in the middle of an entry belongs to that entry.
                if opening_line.is_none() || !is_blank(error_line.start..offset) {
                    return None;
                }
                return if is_blank(error_line) { opening_line } else { Some(last_nonblank_line) };
            }

            let code = without_strings(line);
            depth += code.matches(['[', '{']).count();
            depth = depth.saturating_sub(code.matches([']', '}']).count());
            if depth == 0 {
                opening_line = None;
            } else if opening_line.is_none() {
                opening_line = Some(span.clone());
            }
            if !line.trim().is_empty() {
                last_nonblank_line = span;
            }
        }
        opening_line
    }
}

/// Returns the name in a header such as `[host]`, even if it has the wrong kind of brackets.
fn header_name(line: &str) -> Option<String> {
    let name = without_brackets(without_comment(line));
    let is_name =
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-. ".contains(&byte));
    if is_name && line.starts_with(['[', '(', '{', '<']) { Some(name.replace(' ', ".")) } else { None }
}

fn without_brackets(line: &str) -> &str {
    line.trim_matches(|char: char| "[](){}<>:.; ".contains(char))
}

/// Returns the error message and the suggested fix if `line` looks like a malformed table header.
fn diagnose_header(line: &str) -> Option<(String, String)> {
    let bare = without_brackets(line);
    let is_bare = !line.contains(['=', '"']) && table_named(bare).is_some();
    let name = match header_name(line) {
        Some(name) => name,
        None if is_bare => bare.to_owned(),
        None => return None,
    };
    let first = name.split('.').next().unwrap_or_default();
    let message = "the header of a table is not written correctly".to_owned();
    let help = match closest_tables(first).as_slice() {
        [_, ..] if name.contains('.') => format!("write [{name}]"),
        [] => format!("valid tables are: {}", format_table_headers()),
        similar => format!("write {}", similar.join(" or ")),
    };
    Some((message, help))
}

fn is_assignment(line: &str) -> bool {
    let key = line.split_once('=').map_or("", |(key, _)| key.trim());
    !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// Splits a line into key and value, even if the quotes or the `=` are wrong.
fn split_assignment(code: &str) -> (&str, &str) {
    let code = code.trim_start_matches(['"', '\'']);
    let is_name = |char: char| char.is_ascii_alphanumeric() || "_-.".contains(char);
    let (key, rest) = code.split_at(code.find(|char| !is_name(char)).unwrap_or(code.len()));
    let unquoted = rest.strip_prefix(['"', '\'']).filter(|rest| rest.trim_start().starts_with(['=', ':']));
    let is_gap = |char: char| "=:".contains(char) || is_space(char);
    (key, unquoted.unwrap_or(rest).trim_start_matches(is_gap))
}

/// Removes a trailing comment that starts with `#`, or with `// ` as in other languages.
fn without_comment(line: &str) -> &str {
    let mut is_quoted = false;
    for (index, char) in line.char_indices() {
        is_quoted ^= char == '"';
        let (code, rest) = line.split_at(index);
        let starts_comment = char == '#' || (index > 0 && rest.starts_with("// "));
        if starts_comment && !is_quoted {
            return code;
        }
    }
    line
}

/// Removes strings and comments. A string without a closing quote ends with its line.
fn without_strings(text: &str) -> String {
    text.lines().flat_map(|line| without_comment(line).split('"').step_by(2)).collect()
}
