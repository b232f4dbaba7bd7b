//! SAFE-6: recognises secrets that a user has written where a secret does not belong, so that no message repeats them.

/// Parts of the names of settings and options that hold a secret.
const SECRET_WORDS: [&str; 6] = ["passw", "kg", "key", "secret", "token", "community"];
/// The ends of names that say where a secret is stored, or which program prints it.
const HARMLESS_ENDS: [&str; 3] = ["_script", "_file", "_path"];
/// Further words beside which a line may have a secret: in the headers, variables and options of programs.
const WORDS_OF_LINES: [&str; 8] =
    ["authorization", "bearer", "cookie", "headers", "passphrase", "pass=", "pwd", "credential="];

/// Whether an option of this name holds a secret.
#[must_use]
pub fn is_secret_name(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let is_secret = SECRET_WORDS.iter().any(|word| name.contains(word));
    is_secret && !HARMLESS_ENDS.iter().any(|end| name.ends_with(end))
}

/// Whether an option of a resource agent holds a secret. A path names the place of a secret, or no secret at all.
#[must_use]
pub fn is_secret_option(name: &str, value: &str) -> bool {
    let names =
        is_secret_name(name) || ["pass", "pwd"].iter().any(|end| name.to_ascii_lowercase().ends_with(end));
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
        let names = is_secret_name(word) && (word.ends_with('=') || word.starts_with('-'));
        if let Some(before) = shown.get(..from).filter(|before| names && before.len() < shown.len()) {
            return format!("{before}...");
        }
    }
    shown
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
