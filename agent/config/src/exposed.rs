//! SAFE-6: recognises secrets that a user has written where a secret does not belong, so that no message repeats them.

use toml::de::{DeTable, DeValue};

/// Parts of the names of settings and options that hold a secret.
const SECRET_WORDS: [&str; 6] = ["passw", "kg", "key", "secret", "token", "community"];
/// The ends of names that say where a secret is stored, or which program prints it.
const HARMLESS_ENDS: [&str; 3] = ["_script", "_file", "_path"];
/// Further words beside which a line may have a secret: in the headers, variables and options of programs.
const WORDS_OF_LINES: [&str; 8] =
    ["authorization", "bearer", "cookie", "headers", "passphrase", "pass=", "pwd", "credential="];

/// Whether an option of this name holds a secret.
#[must_use]
pub fn names_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_secret = SECRET_WORDS.iter().any(|word| name.contains(word));
    is_secret && !HARMLESS_ENDS.iter().any(|end| name.ends_with(end))
}

/// Whether an option of a resource agent holds a secret. A path names the place of a secret, or no secret at all.
#[must_use]
pub fn is_secret_option(name: &str, value: &str) -> bool {
    let names =
        names_secret(name) || ["pass", "pwd"].iter().any(|end| name.to_ascii_lowercase().ends_with(end));
    let is_harmless = value.is_empty()
        || value.starts_with('/')
        || ["true", "false", "yes", "no", "0", "1"].contains(&value);
    (names && !is_harmless) || login(value).is_some() || (value.contains("passw") && value.contains('='))
}

/// The place of the user name and password in a URL.
fn login(text: &str) -> Option<(usize, usize)> {
    let start = text.find("://")? + 3;
    let authority = text.get(start..)?.split(['/', '"', '\'', ' ']).next()?;
    let end = start + authority.rfind('@')?;
    let user = text.get(start..end)?;
    // `ssh` has a user name alone, which is not secret.
    (user.contains(':') || !text.get(..start)?.ends_with("ssh://")).then_some((start, end))
}

/// The text without the user name and password of a URL, and without what follows `PASSWORD=` or `--password`.
pub(crate) fn without_secrets(text: &str) -> String {
    let parts = login(text).and_then(|(start, end)| Some((text.get(..start)?, text.get(end..)?)));
    let shown = parts.map_or_else(|| text.to_owned(), |(before, after)| format!("{before}...{after}"));
    let mut from = 0;
    for word in shown.split_inclusive([' ', '=']) {
        from += word.len();
        let names = names_secret(word) && (word.ends_with('=') || word.starts_with('-'));
        if let Some(before) = shown.get(..from).filter(|before| names && before.len() < shown.len()) {
            return format!("{before}...");
        }
    }
    shown
}

/// The secrets that stand in the text of a file, although they should not: in URLs, options, arguments and comments. `None`: it is not TOML.
#[must_use]
pub fn written_secrets(text: &str) -> Option<Vec<String>> {
    let mut found = Vec::new();
    for (name, value) in DeTable::parse(text).ok()?.get_ref() {
        secrets_of(name.get_ref(), value.get_ref(), &mut found);
    }
    for comment in text.lines().filter_map(|line| Some(line.split_once('#')?.1)) {
        found.extend(login(comment).and_then(|(start, end)| comment.get(start..end)).map(str::to_owned));
        let named = comment
            .split_once([':', '='])
            .filter(|(name, _)| name.split_whitespace().last().is_some_and(names_secret));
        let value = named.map(|(_, value)| value.trim().trim_matches(['"', '\'']));
        found
            .extend(value.filter(|value| !value.contains(' ') && !value.starts_with('/')).map(str::to_owned));
    }
    Some(found)
}

fn secrets_of(name: &str, value: &DeValue<'_>, found: &mut Vec<String>) {
    if let Some(table) = value.as_table() {
        table.iter().for_each(|(name, value)| secrets_of(name.get_ref(), value.get_ref(), found));
    }
    let mut option = name;
    for item in value.as_array().into_iter().flat_map(|list| list.iter()).map(toml::Spanned::get_ref) {
        secrets_of(option, item, found);
        // The word after `--password`.
        option = item.as_str().filter(|word| word.starts_with('-') && !word.contains('=')).unwrap_or(name);
    }
    let Some(text) = value.as_str() else { return };
    if let Some(login) = login(text).and_then(|(start, end)| text.get(start..end)) {
        found.push(login.split_once(':').map_or(login, |(_, password)| password).to_owned());
    } else if is_secret_option(name, text) && !text.starts_with("ssh-") {
        found.push(text.to_owned());
    }
    // The path of a webhook is its password.
    let url =
        text.split_once("://").filter(|(scheme, _)| scheme.ends_with("http") || scheme.ends_with("https"));
    let secret_from = if ["http", "repository"].contains(&name) { '?' } else { '/' };
    found.extend(
        url.and_then(|(_, rest)| Some(rest.split_once(secret_from)?.1.to_owned()))
            .filter(|path| path.len() >= 8),
    );
    let shown = without_secrets(text);
    found.extend(shown.strip_suffix("...").and_then(|before| text.strip_prefix(before)).map(str::to_owned));
    let lower = text.to_ascii_lowercase();
    if WORDS_OF_LINES.iter().any(|word| lower.contains(word)) && !text.starts_with('/') {
        found.extend(text.rsplit_once([' ', '=']).map(|(_, last)| last.to_owned()));
    }
}

/// Whether a line of a file may hold a secret. Paths do not count, and neither does a setting without a text of its own.
pub(crate) fn may_hold_secret(line: &str) -> bool {
    if login(line).is_some() {
        return true;
    }
    let mut rest = String::new();
    let (mut texts, mut options) = (0, false);
    for (at, part) in line.split(['"', '\'']).enumerate() {
        let is_text = at % 2 == 1;
        if is_text && part.starts_with('/') && !part.contains(['=', ' ']) {
            continue;
        }
        texts += usize::from(is_text);
        options |= is_text && part.starts_with('-');
        rest.push_str(part);
        rest.push(' ');
    }
    let rest = rest.to_ascii_lowercase();
    let has = |words: &[&str]| words.iter().any(|word| rest.contains(word));
    options || (has(&SECRET_WORDS) && (texts > 0 || has_bare_value(&rest))) || has(&WORDS_OF_LINES)
}

/// Whether a line has a value without quotation marks, such as `password = geheim`. The id of a key is not a secret.
fn has_bare_value(line: &str) -> bool {
    let is_end = |char: char| !char.is_alphanumeric() && !"_-.".contains(char);
    let parts: Vec<Vec<&str>> =
        line.split('=').map(|part| part.split(is_end).filter(|word| !word.is_empty()).collect()).collect();
    let last = parts.len().saturating_sub(1);
    let mut is_id = false;
    parts.iter().enumerate().any(|(at, words)| {
        // Before each `=` stands the name of a setting. Without any `=`, the name comes first.
        let names = usize::from(at < last || last == 0);
        let values = words.len().saturating_sub(names + usize::from(is_id));
        is_id = words.last() == Some(&"id");
        values > 0
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_secrets_in_a_file_are_found() {
        for line in [
            "repository = \"rest:https://palisade:geheim12@10.0.0.9/shop\"",
            "webhook = \"https://hooks.example.org/geheim12\"",
            "http = \"http://10.0.0.50/healthz?geheim12\"",
            "options = { plug = 3, passwd = \"geheim12\" }",
            "[[plan]]\nsteps = [ { run = [\"/bin/db\", \"--password=geheim12\"] } ]",
            "start = [\"/bin/db\", \"--token\", \"geheim12\", \"shop\"]",
            "command = [\"/bin/env\", \"MYSQL_PWD=geheim12\", \"/bin/db\"]",
            "command = [\"/bin/curl\", \"-H\", \"Authorization: Bearer geheim12\"]",
            "id = 1 # the old password: geheim12",
        ] {
            let found = written_secrets(line).unwrap();
            assert!(
                found.contains(&"geheim12".to_owned()) && found.iter().all(|one| one.contains("geheim12")),
                "{line}: {found:?}"
            );
        }
        let harmless = "# The key of the cluster: every host has it.\nkeys = [ { id = 1, file = \"/k\" }, { id = 2, credential = \"new.key\" } ]\n\
                        key = \"ssh-ed25519 AAAA anna\"\nhttp = \"http://10.0.0.50/health/of/shop\"\nbroker = \"mqtt://10.0.0.9:1883\"";
        assert_eq!(written_secrets(harmless), Some(Vec::new()));
        assert_eq!(written_secrets("password = geheim12"), None);
    }

    #[test]
    fn a_line_with_a_secret_is_told_from_others() {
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
    fn an_option_of_a_resource_agent_holds_a_secret_or_names_its_place() {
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
