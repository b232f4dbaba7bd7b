//! Lines that are not valid TOML. The words of the TOML reader are for programmers, so this names what is missing in the line, and shows how
//! the line should be.

use std::ops::Range;

use palisade_proto::broker::find_unicode_space;

use crate::config_reader::{ConfigReader, printable};
use crate::error::ConfigError;
use crate::schema_check::{closest_tables, format_table_headers, settings_of, table_named};
use crate::setting::closest_names;
use crate::value_type::{ValueType, is_space, suggest_rewrite};

const QUOTES: [char; 7] = ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}', '\u{ab}', '\u{bb}'];

impl ConfigReader<'_> {
    /// An error of the TOML reader about the text itself.
    pub(crate) fn syntax_error(&self, error: &toml::de::Error) -> ConfigError {
        let Some(span) = error.span() else {
            return self.error_without_span("the file is not valid TOML", "correct the TOML syntax");
        };
        if error.message().starts_with("duplicate key") {
            return self.duplicate(span);
        }
        let line = self.culprit(span.start).unwrap_or_else(|| self.line_at(span.start));
        // The reader may notice a missing bracket only some lines later.
        let span = if line.contains(&span.start) || line.end == span.start { span } else { line.clone() };
        let written = self.text.get(line.clone()).unwrap_or_default();
        let (what, help) = self.fault(line.start, written);
        self.error(span, what, help)
    }

    /// What is wrong with a line, and how it should be.
    fn fault(&self, start: usize, line: &str) -> (String, String) {
        let code = without_comment(line).trim();
        let space = line.char_indices().find_map(|(at, _)| find_unicode_space(line, at));
        if [";", "//", "/*", "--"].iter().any(|mark| code.starts_with(mark)) {
            return ("this is not a comment in TOML".to_owned(), "begin the comment with `#`".to_owned());
        }
        if let Some((what, help)) = header(code) {
            return (what, help);
        }
        let (key, raw) = assignment(code);
        let known = self.setting_above(start, key);
        let guess = if raw.starts_with('[') { "[\"value\"]" } else { "\"value\"" };
        let (name, example) = known.unwrap_or((key, guess));
        let wanted = ValueType::from_example(example);
        let help = suggest_rewrite(name, example, raw);
        let is_entry = code.starts_with(['{', '"', '[']) && code.len() > 1;
        if is_entry && (key.is_empty() || !code.contains('=')) {
            let is_quoted = code.matches('"').count().is_multiple_of(2);
            let what = if is_quoted {
                "a comma is missing after this entry of a list"
            } else {
                "a quotation mark is missing"
            };
            return (
                what.to_owned(),
                "write a list such as [ \"a\", \"b\" ], or [ { ... }, { ... } ]".to_owned(),
            );
        }
        if key.is_empty() {
            let help = "write the name of each table in brackets, such as [cluster], and below it one setting in each line, such as name = \"edge-a\"";
            return ("this line is not valid TOML".to_owned(), help.to_owned());
        }
        if known.is_none() && !code.contains('=') {
            return (
                "this line has no `=`".to_owned(),
                "write SETTING = VALUE, or begin a comment with `#`".to_owned(),
            );
        }
        let has = |char| raw.matches(char).count();
        let what = if let Some(space) = space {
            format!(
                "the line has a special space (U+{:04X}), which looks like an ordinary one",
                u32::from(space)
            )
        } else if line.contains(QUOTES) {
            "the line has typographic quotation marks".to_owned()
        } else if !code.contains('=') {
            format!("there is no `=` after `{}`", printable(key))
        } else if has('"') % 2 == 1 || has('\'') % 2 == 1 {
            "a quotation mark is missing".to_owned()
        } else if has('[') != has(']') || has('{') != has('}') {
            format!("a bracket is missing in the value of `{}`", printable(name))
        } else if raw.is_empty() {
            format!("`{}` has no value", printable(name))
        } else if known.is_some() && !raw.starts_with('[') && (wanted != ValueType::Text || has('"') == 0) {
            format!("`{name}` must be {}", wanted.describe())
        } else {
            format!("the value of `{}` is not written correctly", printable(name))
        };
        (what, help)
    }

    /// The setting of this name, or the one that was meant, in the table to which a place of the text belongs: its name and example.
    fn setting_above(&self, at: usize, key: &str) -> Option<(&'static str, &'static str)> {
        let (before, after) = self.text.split_at_checked(at)?;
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

    /// A table or setting that is written twice.
    fn duplicate(&self, span: Range<usize>) -> ConfigError {
        let mut at = 0;
        for line in self.text.split_inclusive('\n') {
            let name = line.trim().strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
            let table = name.and_then(table_named).filter(|table| table.header.starts_with("[["));
            if let (Some(name), Some(table)) = (name, table) {
                let what = format!("`[{name}]` can be written only once, but the file has several");
                let help = format!("write `{}` instead of each `[{name}]`", table.header);
                return self.error(at..at + line.trim_end().len(), what, help);
            }
            at += line.len();
        }
        let line = self.line_at(span.start);
        let is_header = self.text.get(line).is_some_and(|line| line.trim_start().starts_with('['));
        let key = printable(self.text.get(span.clone()).unwrap_or_default());
        let help = match is_header {
            true => "write all settings of the table below one header",
            false => {
                "remove one of the two entries with the same name, or write the header of the next table above the second one"
            }
        };
        let end = span.end;
        self.error(span, format!("`{key}` is written twice"), help).with_excerpt_until(self.text, end)
    }

    fn line_at(&self, at: usize) -> Range<usize> {
        let (before, after) = self.text.split_at_checked(at).unwrap_or((self.text, ""));
        let start = before.rfind('\n').map_or(0, |end| end + 1);
        start..at.min(self.text.len()) + after.find('\n').unwrap_or(after.len())
    }

    /// The line that has to be corrected, if it is above the place at which the reader noticed an error: that of a list or table which is
    /// still open where the next setting or table begins, or the entry of a list after which a quotation mark or a comma is missing.
    fn culprit(&self, at: usize) -> Option<Range<usize>> {
        let here = self.line_at(at);
        let mut open: Option<(Range<usize>, usize)> = None;
        let (mut start, mut before) = (0, 0..0);
        for line in self.text.split_inclusive('\n') {
            let place = start..start + line.trim_end().len();
            start += line.len();
            let begins = is_assignment(line) || header_name(line.trim()).is_some();
            if let Some((first, _)) = open.clone().filter(|_| begins) {
                return Some(first);
            }
            if place.start >= here.start {
                let is_empty =
                    |range: Range<usize>| self.text.get(range).is_none_or(|text| text.trim().is_empty());
                // An error in the middle of an entry belongs to this entry.
                let is_above = is_empty(here.start..at);
                return open
                    .filter(|_| is_above)
                    .map(|(first, _)| if is_empty(here.clone()) { first } else { before });
            }
            let texts = without_texts(line);
            let count = |chars: [char; 2]| texts.matches(chars).count();
            let depth = open.as_ref().map_or(0, |(_, depth)| *depth) + count(['[', '{']);
            let depth = depth.saturating_sub(count([']', '}']));
            let first = open.map_or_else(|| place.clone(), |(first, _)| first);
            open = (depth > 0).then_some((first, depth));
            if !line.trim().is_empty() {
                before = place;
            }
        }
        open.map(|(first, _)| first)
    }
}

/// The name in a line such as `[host]`, with whatever brackets.
fn header_name(line: &str) -> Option<String> {
    let name = without_brackets(without_comment(line));
    let is_name =
        !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-. ".contains(&byte));
    (is_name && line.starts_with(['[', '(', '{', '<'])).then(|| name.replace(' ', "."))
}

fn without_brackets(line: &str) -> &str {
    line.trim_matches(|char: char| "[](){}<>:.; ".contains(char))
}

/// A line that should be the header of a table.
fn header(line: &str) -> Option<(String, String)> {
    let bare = without_brackets(line);
    let is_bare = !line.contains(['=', '"']) && table_named(bare).is_some();
    let name = header_name(line).or_else(|| is_bare.then(|| bare.to_owned()))?;
    let first = name.split('.').next().unwrap_or_default();
    let what = "the header of a table is not written correctly".to_owned();
    let help = match closest_tables(first).as_slice() {
        [_, ..] if name.contains('.') => format!("write [{name}]"),
        [] => format!("valid tables are: {}", format_table_headers()),
        near => format!("write {}", near.join(" or ")),
    };
    Some((what, help))
}

fn is_assignment(line: &str) -> bool {
    let key = line.split_once('=').map_or("", |(key, _)| key.trim());
    !key.is_empty() && key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// The setting and its value, also where quotation marks or the `=` are not as they should be.
fn assignment(code: &str) -> (&str, &str) {
    let code = code.trim_start_matches(['"', '\'']);
    let is_name = |char: char| char.is_ascii_alphanumeric() || "_-.".contains(char);
    let (key, rest) = code.split_at(code.find(|char| !is_name(char)).unwrap_or(code.len()));
    let unquoted = rest.strip_prefix(['"', '\'']).filter(|rest| rest.trim_start().starts_with(['=', ':']));
    let is_gap = |char: char| "=:".contains(char) || is_space(char);
    (key, unquoted.unwrap_or(rest).trim_start_matches(is_gap))
}

/// The line without a comment, as TOML or another format begins it.
fn without_comment(line: &str) -> &str {
    let mut quoted = false;
    let end = line.char_indices().find(|(at, char)| {
        quoted ^= *char == '"';
        let is_foreign = || *at > 0 && line.get(*at..).is_some_and(|rest| rest.starts_with("// "));
        !quoted && (*char == '#' || is_foreign())
    });
    end.map_or(line, |(at, _)| line.get(..at).unwrap_or(line))
}

/// The text without what stands in quotation marks. A quotation mark that is missing ends with its line.
fn without_texts(text: &str) -> String {
    text.lines().flat_map(|line| without_comment(line).split('"').step_by(2)).collect()
}
