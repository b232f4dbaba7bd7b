//! Reads the text of a file `environment` or `webhook`, as people write it for a shell, for systemd or for pgBackRest. Pure. It never
//! expands or runs anything, and its messages never repeat a value (SAFE-6).

use std::fmt;

use palisade_config::is_webhook_url;

const QUOTES: [char; 2] = ['"', '\''];
const TYPOGRAPHIC: [char; 5] = ['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}'];

/// One line `NAME=VALUE`.
pub(super) struct EnvironmentVariable {
    /// The number of its line, from 1.
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) value: String,
}

/// A line that cannot be used.
#[derive(Debug)]
pub(super) struct LineError {
    pub(super) line: usize,
    /// What is wrong, and the way out.
    pub(super) reason: String,
}

impl fmt::Display for LineError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.reason)
    }
}

/// The variables of a file, in their order.
pub(super) fn parse_variables(text: &str) -> Result<Vec<EnvironmentVariable>, LineError> {
    let mut variables: Vec<EnvironmentVariable> = Vec::new();
    for (line, written) in lines(text) {
        let fault = |why: &str| LineError { line, reason: why.to_owned() };
        let exported = written.strip_prefix("export").filter(|rest| rest.starts_with(char::is_whitespace));
        let written = exported.map_or(written, str::trim_start);
        let is_known = |name: &str| variables.iter().any(|earlier| earlier.name == name);
        // `export NAME` below `NAME=VALUE`, and the header of pgBackRest's own file.
        if (exported.is_some() && written.split_whitespace().all(is_known)) || written == "[global]" {
            continue;
        }
        let assigned = written.split_once('=').map(|(name, rest)| (name.trim_end(), rest));
        let (name, rest) = assigned
            .filter(|(name, _)| is_name(name))
            .ok_or_else(|| fault("write this line as NAME=VALUE"))?;
        let (value, has_comment) = value(rest).map_err(fault)?;
        if has_comment && encrypts(name) {
            return Err(fault(
                "the text after ` #` may be a comment or a part of the passphrase. Until now it was a part of it. To keep that passphrase, put everything after `=` in single quotation marks. Otherwise, move the comment to a line of its own",
            ));
        }
        variables.push(EnvironmentVariable { line, name: name.to_owned(), value: value.to_owned() });
    }
    Ok(variables)
}

/// The URL in a file that has nothing else but comments.
pub(super) fn parse_url(text: &str) -> Option<String> {
    let mut lines = lines(text);
    let (Some((_, line)), None) = (lines.next(), lines.next()) else { return None };
    value(line).ok().map(|(url, _)| url.to_owned()).filter(|url| is_webhook_url(url))
}

/// The lines that are neither empty nor a comment, each with its number.
fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().flat_map(|line| line.split('\r')).map(str::trim);
    (1..).zip(lines).filter(|(_, line)| !line.is_empty() && !line.starts_with(['#', ';']))
}

fn is_name(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
}

/// Whether backups are lost if this variable is read in another way than before.
fn encrypts(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    name.ends_with("cipher-pass") || name.contains("passphrase")
}

/// A value without its quotation marks, and whether a comment follows it.
fn value(written: &str) -> Result<(&str, bool), &'static str> {
    let is_comment = |rest: &str| rest.starts_with(char::is_whitespace) && rest.trim_start().starts_with('#');
    let text = written.trim();
    if text.starts_with(TYPOGRAPHIC) {
        return Err("the value has typographic quotation marks. Type the quotation marks again");
    }
    let quote = text.chars().next().filter(|first| QUOTES.contains(first));
    let (value, rest) = match quote.and_then(|quote| Some((quote, text.strip_prefix(quote)?))) {
        Some((quote, inner)) => {
            let mut ends = inner
                .match_indices(quote)
                .filter_map(|(at, _)| Some((inner.get(..at)?, inner.get(at + 1..)?)));
            // A quotation mark within a word is a part of the value.
            let end = ends.find(|(_, rest)| rest.is_empty() || rest.starts_with(char::is_whitespace));
            end.filter(|(_, rest)| rest.is_empty() || is_comment(rest)).ok_or(
                "the value begins with a quotation mark, and does not end with it. Write one variable in each line. If the quotation mark is a part of the value, put the value in the other kind of quotation marks",
            )?
        }
        None => {
            let mut cuts = written.char_indices().filter_map(|(at, _)| written.split_at_checked(at));
            let (value, rest) = cuts.find(|(_, rest)| is_comment(rest)).unwrap_or((written, ""));
            (value.trim(), rest)
        }
    };
    let is_for_a_shell = [("$(", ')'), ("${", '}'), ("`", '`')]
        .iter()
        .any(|(begin, end)| value.strip_prefix(begin).is_some_and(|rest| rest.ends_with(*end)));
    if is_for_a_shell && quote != Some('\'') {
        return Err(
            "the value needs a shell, but no shell reads this file. Write the value itself. If these characters are the value, put them in single quotation marks",
        );
    }
    Ok((value, !rest.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<String>, String> {
        let all = parse_variables(text).map_err(|fault| fault.to_string())?;
        Ok(all.iter().map(|EnvironmentVariable { name, value, .. }| format!("{name}:{value}")).collect())
    }

    #[test]
    fn variables_are_read_as_people_write_them() {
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
            assert_eq!(read(text).unwrap(), ["A:b=c"], "{text}");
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
            assert_eq!(read(text).unwrap(), [format!("A:{value}")], "{text}");
        }
    }

    #[test]
    fn a_line_with_two_meanings_is_named_without_its_value() {
        for (line, why) in [
            ("hunter2", "NAME=VALUE"),
            ("KEY: hunter2==", "NAME=VALUE"),
            ("=hunter2", "NAME=VALUE"),
            ("export hunter2", "NAME=VALUE"),
            ("KEY=\"hunter2", "does not end with it"),
            ("KEY=\"hunter2\" B=\"c\"", "one variable in each line"),
            ("KEY=\u{201c}hunter2\u{201d}", "typographic"),
            ("KEY=\"$(cat /hunter2)\"", "needs a shell"),
            ("repo1-cipher-pass=hunter2 #3", "Until now it was a part of it"),
        ] {
            let said = read(&format!("A=b\n\n{line}")).unwrap_err();
            assert!(said.starts_with("line 3: ") && said.contains(why) && !said.contains("hunter"), "{said}");
        }
    }

    #[test]
    fn the_file_of_a_webhook_has_one_url() {
        for text in ["https://c/x#y", "# chat\r\n https://c/x#y\r\n", "\"https://c/x#y\" # ops"] {
            assert_eq!(parse_url(text).as_deref(), Some("https://c/x#y"), "{text}");
        }
        for text in ["", "URL=https://c/x", "c/x", "https://c/x\nhttps://c/y", "https://c/x y"] {
            assert_eq!(parse_url(text), None, "{text}");
        }
    }
}
