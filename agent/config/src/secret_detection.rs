//! Recognises secrets that a user has written into the configuration by mistake, so that no error message
//! repeats them (SAFE-6).

use std::ops::Range;

/// Substrings of the names of settings and options that hold a secret.
const SECRET_WORDS: [&str; 6] = ["passw", "kg", "key", "secret", "token", "community"];
/// Suffixes of names that only say where a secret is stored, or which program prints it.
const HARMLESS_SUFFIXES: [&str; 3] = ["_script", "_file", "_path"];
/// Further words that suggest a secret on their line, such as HTTP headers and environment variables.
const SECRET_CONTEXT_WORDS: [&str; 8] =
    ["authorization", "bearer", "cookie", "headers", "passphrase", "pass=", "pwd", "credential="];

/// Whether an option of this name holds a secret.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_secret = SECRET_WORDS.iter().any(|word| name.contains(word));
    is_secret && !HARMLESS_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Whether an option of a resource agent holds a secret. A path does not count as a secret, although the file
/// may contain one.
#[must_use]
pub fn is_secret_option(name: &str, value: &str) -> bool {
    let has_secret_name = is_secret_name(name)
        || ["pass", "pwd"].iter().any(|suffix| name.to_ascii_lowercase().ends_with(suffix));
    let is_harmless = value.is_empty()
        || value.starts_with('/')
        || ["true", "false", "yes", "no", "0", "1"].contains(&value);
    (has_secret_name && !is_harmless)
        || url_login_span(value).is_some()
        || (value.contains("passw") && value.contains('='))
}

/// Returns the byte range of the user name and password in a URL.
fn url_login_span(text: &str) -> Option<Range<usize>> {
    let start = text.find("://")? + 3;
    let authority = text.get(start..)?.split(['/', '"', '\'', ' ']).next()?;
    let end = start + authority.rfind('@')?;
    // An SSH URL normally has a user name without a password, which is not secret.
    let is_ssh_user = !text.get(start..end)?.contains(':') && text.get(..start)?.ends_with("ssh://");
    if is_ssh_user { None } else { Some(start..end) }
}

/// Hides the login of a URL, and everything after a word such as `PASSWORD=` or `--password`.
pub(crate) fn without_secrets(text: &str) -> String {
    let shown = if let Some(span) = url_login_span(text)
        && let Some(before) = text.get(..span.start)
        && let Some(after) = text.get(span.end..)
    {
        format!("{before}...{after}")
    } else {
        text.to_owned()
    };

    let mut word_end = 0;
    for word in shown.split_inclusive([' ', '=']) {
        word_end += word.len();
        let introduces_secret = is_secret_name(word) && (word.ends_with('=') || word.starts_with('-'));
        if introduces_secret
            && word_end < shown.len()
            && let Some(before) = shown.get(..word_end)
        {
            return format!("{before}...");
        }
    }
    shown
}

/// Whether a line of a file may hold a secret. Paths do not count, and neither does the name of a secret
/// setting without a value.
pub(crate) fn may_hold_secret(line: &str) -> bool {
    if url_login_span(line).is_some() {
        return true;
    }
    let mut without_paths = String::new();
    let mut has_string = false;
    let mut has_option = false;
    for (index, segment) in line.split(['"', '\'']).enumerate() {
        let is_quoted = index % 2 == 1;
        if is_quoted && segment.starts_with('/') && !segment.contains(['=', ' ']) {
            continue;
        }
        has_string |= is_quoted;
        has_option |= is_quoted && segment.starts_with('-');
        without_paths.push_str(segment);
        without_paths.push(' ');
    }
    let without_paths = without_paths.to_ascii_lowercase();
    let mentions = |words: &[&str]| words.iter().any(|word| without_paths.contains(word));
    has_option
        || (mentions(&SECRET_WORDS) && (has_string || has_bare_value(&without_paths)))
        || mentions(&SECRET_CONTEXT_WORDS)
}

/// Whether a line has a value without quotation marks, such as `password = hunter2`. The id of a key is not a
/// secret.
fn has_bare_value(line: &str) -> bool {
    let is_separator = |char: char| !char.is_alphanumeric() && !"_-.".contains(char);
    let segments: Vec<Vec<&str>> = line
        .split('=')
        .map(|segment| segment.split(is_separator).filter(|word| !word.is_empty()).collect())
        .collect();
    let last = segments.len().saturating_sub(1);
    let mut follows_id = false;
    segments.iter().enumerate().any(|(index, words)| {
        // The word before each `=` is the name of a setting. In a line without `=`, one word is taken to be
        // the name.
        let name_count = usize::from(index < last || last == 0);
        let value_count = words.len().saturating_sub(name_count + usize::from(follows_id));
        follows_id = words.last() == Some(&"id");
        value_count > 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_with_secrets_are_flagged() {
        for line in [
            "password = \"geheim\"",
            "password = geheim",
            "password = 'geheim'",
            "password = 12345",
            "password = { file = \"geheim\" }",
            "PASSWORD = \"geheim\"",
            "password = { file = geheim }",
            "password: geheim",
            "password geheim",
            "keys = [ { id = 1, key = geheim } ]",
            "broker = \"mqtt://palisade:geheim@10.0.0.250\"",
            "broker = \"mqtt://geheim@10.0.0.250\"",
            "options = { plug = 3, passwd = \"geheim\" }",
            "start = [\"/usr/bin/db\", \"--password=geheim\"]",
            "start = [\"/usr/bin/db\", \"-pgeheim\"]",
            "start = ['/usr/bin/db', '-pgeheim']",
            "start = \"/usr/bin/db --password geheim\"",
            "command = [\"/usr/bin/env\", \"MYSQL_PWD=geheim\", \"/usr/bin/db\"]",
            "command = [\"/usr/bin/curl\", \"-H\", \"Authorization: Bearer geheim\"]",
        ] {
            assert!(may_hold_secret(line), "{line}");
        }
        for line in [
            "name = \"edge-a\"",
            "keys = [ { id = 1, file = \"/etc/palisade/cluster.key\" } ]",
            "password = { file = \"/etc/palisade/bmc.pass\" }",
            "password = {}",
            "keys = []",
            "libvirt = \"qemu+ssh://palisade@10.0.0.9/system\"",
            "stop = [\"db\", \"stop\"]",
        ] {
            assert!(!may_hold_secret(line), "{line}");
        }
    }

    #[test]
    fn secret_options_are_flagged_but_paths_and_flags_are_not() {
        for (name, value) in [
            ("test_passwd", "geheim"),
            ("test_pass", "geheim"),
            ("monpassword", "geheim"),
            ("secret", "geheim"),
            ("statusurl", "http://u:geheim@10.0.0.1/"),
            ("conninfo", "host=db password=geheim"),
        ] {
            assert!(is_secret_option(name, value), "{name}");
        }
        for (name, value) in [
            ("keyfile", "/etc/x.key"),
            ("passwd_file", "x"),
            ("check_passwd_use_empty", "true"),
            ("device", "/dev/sdb1"),
            ("smb_passdb_backend", "tdbsam"),
            ("test_passwd", ""),
        ] {
            assert!(!is_secret_option(name, value), "{name}");
        }
    }
}
