//! Generates typos from every table, setting and value in the reference of the settings, and checks that each
//! error points at the right line and suggests the correct spelling.
//!
//! `geheim` (German for "secret") is a password that must never appear in a message.

use std::collections::BTreeSet;

use crate::Cluster;
use crate::reference::{Setting, SettingsTable, tables};

const CLUSTER: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n";
const HOST: &str = "[[host]]\nid = 0\nname = \"b\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.2:1\"]\n";
/// Jargon of the TOML parser, which would mean nothing to an administrator.
const PARSER_JARGON: [&str; 8] =
    ["invalid type", "sequence", "map", "i64", "literal string", "expected", "basic string", "untagged"];

/// Returns misspellings of `word`. Each position gets one of four typos in turn: the letter is dropped,
/// doubled, swapped with the next one, or replaced by a neighbour on the keyboard. Variants in case,
/// separators and plural are added too.
fn typos(word: &str) -> BTreeSet<String> {
    let letters: Vec<char> = word.chars().collect();
    let keyboard_rows = ["qwertyuiop", "asdfghjkl", "zxcvbnm", "1234567890"];
    let neighbour = |letter: char| {
        let row = keyboard_rows.iter().find(|row| row.contains(letter))?;
        let index = row.find(letter)?;
        row.chars().nth(if index == 0 { 1 } else { index - 1 })
    };
    let mut typos = BTreeSet::new();
    for (index, letter) in letters.iter().copied().enumerate() {
        let mut typo = letters.clone();
        match (index + word.len()) % 4 {
            0 => drop(typo.remove(index)),
            1 => typo.insert(index, letter),
            2 if index + 1 < letters.len() => typo.swap(index, index + 1),
            _ => typo[index] = neighbour(letter).unwrap_or('x'),
        }
        typos.insert(typo.into_iter().collect());
    }
    typos.insert(word.to_uppercase());
    typos.insert(word.replace('_', "-"));
    typos.insert(word.replace('_', ""));
    typos.insert(word.strip_suffix('s').map_or_else(|| format!("{word}s"), str::to_owned));
    typos.retain(|typo| !typo.is_empty() && typo != word);
    typos
}

/// Returns a configuration that has `line` in `table`, and the number of that line.
fn with_line(table: &SettingsTable, line: &str) -> (String, usize) {
    let mut text = String::new();
    if table.header != "[cluster]" {
        text += CLUSTER;
    }
    if table.header != "[[host]]" {
        text += HOST;
    }
    text += &format!("{}\n", table.header);
    if let Some(kind) = table.applies_to_kinds.first() {
        text += &format!("kind = \"{kind}\"\n");
    }
    text += &format!("{line}\n");
    let number = text.lines().count();
    (text, number)
}

/// Checks that the error for `text` points at `line`, and contains one of `suggestions`. Returns a
/// description of the failure, or `None` if the check passes.
fn check_error_message(text: &str, line: usize, suggestions: &[&str]) -> Option<String> {
    let error = match Cluster::parse(text, "f") {
        Err(error) => error,
        Ok(cluster) => match cluster.hazards.first() {
            Some(hazard) => hazard.error().clone(),
            None => return Some(format!("accepted:\n{text}")),
        },
    };
    let error_text = error.to_string();
    let help = error_text.split("fix: ").last().unwrap_or_default();
    // The list of all valid settings contains the right one too, but does not count as a suggestion.
    let suggestion_text = help.split("valid settings").next().unwrap_or_default();
    let is_helpful = error.line_column().is_some_and(|(error_line, _)| error_line == line)
        && suggestions.iter().any(|suggestion| suggestion_text.contains(suggestion))
        && !PARSER_JARGON.iter().any(|word| error.message().contains(word))
        && !error_text.contains("geheim");
    if is_helpful { None } else { Some(format!("line {line}, {suggestions:?}, not:\n{error_text}")) }
}

#[track_caller]
fn assert_no_failures(failures: Vec<String>) {
    let count = failures.len();
    let shown: Vec<String> = failures.into_iter().take(MAX_SHOWN_FAILURES).collect();
    assert!(count == 0, "{count} messages:\n\n{}", shown.join("\n\n"));
}

const MAX_SHOWN_FAILURES: usize = 40;

#[test]
fn misspelt_setting_gets_a_suggestion() {
    let mut failures = Vec::new();
    for table in tables() {
        let known: Vec<&str> = tables()
            .filter(|other| other.header == table.header)
            .flat_map(|other| other.settings)
            .map(|setting| setting.name)
            .collect();
        for setting in table.settings {
            for typo in typos(setting.name).into_iter().filter(|typo| !known.contains(&typo.as_str())) {
                let (text, line) = with_line(&table, &format!("{typo} = {}", setting.example));
                failures.extend(check_error_message(&text, line, &[&format!("`{}`", setting.name)]));
            }
        }
    }
    assert_no_failures(failures);
}

/// Returns the keywords that a setting accepts, or nothing if its value is not a keyword.
fn choices(setting: &Setting) -> Vec<&str> {
    let words: Vec<&str> = setting
        .allowed_values
        .split([' ', ','])
        .filter(|word| !["", "or", "list", "with", "both"].contains(word))
        .collect();
    let example = setting.example.trim_matches(['"', '[', ']']);
    if words.contains(&example) && setting.example.contains('"') { words } else { Vec::new() }
}

#[test]
fn misspelt_keyword_gets_a_suggestion() {
    let mut failures = Vec::new();
    let mut words = 0;
    for table in tables() {
        // The settings that all kinds share, followed by those of this kind.
        let table_settings: Vec<Setting> = tables()
            .filter(|other| {
                other.header == table.header
                    && [&[][..], table.applies_to_kinds].contains(&other.applies_to_kinds)
            })
            .flat_map(|other| other.settings.to_vec())
            .collect();
        for setting in table.settings {
            let is_required =
                |other: &&Setting| other.default.is_none() && !["kind", setting.name].contains(&other.name);
            let required = table_settings.iter().filter(is_required);
            let mut required_lines: String =
                required.map(|other| format!("{} = {}\n", other.name, other.example)).collect();
            required_lines = required_lines.replace("hosts = [\"a\", \"b\"]", "hosts = [\"b\"]");
            required_lines += match setting.name {
                "format" if table.header == "[[notify]]" => "webhook = { file = \"/u\" }\n",
                "on_failure" => "kind = \"clock\"\n",
                "proofs" | "other_site" | "replication" => "systemd = \"x.service\"\n",
                "auth_protocol" | "priv_protocol" => {
                    "user = \"u\"\nauth_password = { file = \"/a\" }\npriv_password = { file = \"/p\" }\n"
                }
                _ => "",
            };
            let kinds = || {
                tables().filter(|other| other.header == table.header).flat_map(|other| other.applies_to_kinds)
            };
            let keywords = if setting.name == "kind" { kinds().copied().collect() } else { choices(setting) };
            for word in keywords {
                for typo in typos(word) {
                    let value = if setting.example.starts_with('[') {
                        format!("[\"{typo}\"]")
                    } else {
                        format!("\"{typo}\"")
                    };
                    let (text, line) =
                        with_line(&table, &format!("{required_lines}{} = {value}", setting.name));
                    failures.extend(check_error_message(
                        &text,
                        line,
                        &[&format!("\"{word}\""), &format!("`{word}`")],
                    ));
                    words += 1;
                }
            }
        }
    }
    assert!(words > 200, "{words}");
    assert_no_failures(failures);
}

/// Returns malformed ways to write the setting's example, such as with missing quotes or brackets.
fn malformed_lines(Setting { name, example, .. }: &Setting) -> Vec<String> {
    let bare = example.trim_matches('"');
    let mut lines =
        vec![format!("{name}: {example}"), format!("{name} {example}"), format!("{name} = {example};")];
    match example.as_bytes() {
        [b'"', ..] => lines.extend([
            format!("{name} = {bare}"),
            format!("{name} = \"{bare}"),
            format!("{name} = {bare}\""),
            format!("{name} = [\"{bare}\"]"),
            format!("{name} = \u{201c}{bare}\u{201d}"),
            format!("{name} =\u{a0}\"{bare}\""),
        ]),
        [b'[', ..] => {
            let inner = example.trim_start_matches('[').trim_end_matches(']').trim();
            lines.extend([format!("{name} = [{inner}"), format!("{name} = {inner}]")]);
            if inner.starts_with('"') {
                lines.extend([format!("{name} = {inner}"), format!("{name} = [{}]", inner.replace('"', ""))]);
            }
        }
        [b'{', ..] => lines.push(format!("{name} = {}", example.trim_end_matches(['}', ' ']))),
        b"true" => {
            lines.extend(["True", "yes", "\"true\"", "treu", "1"].map(|value| format!("{name} = {value}")))
        }
        _ => lines.extend([
            format!("{name} = \"{bare}\""),
            format!("{name} = {bare}s"),
            format!("{name} = {bare}.0"),
        ]),
    }
    lines
}

#[test]
fn malformed_value_gets_a_suggestion() {
    let mut failures = Vec::new();
    for table in tables() {
        for setting in table.settings {
            // `at` can be a list too.
            for malformed in malformed_lines(setting).into_iter().filter(|line| !line.starts_with("at = [")) {
                let (text, line) = with_line(&table, &malformed);
                failures.extend(
                    check_error_message(&text, line, &[&format!("{} = {}", setting.name, setting.example)])
                        .map(|problem| format!("{malformed}\n{problem}")),
                );
            }
        }
    }
    assert_no_failures(failures);
}

#[test]
fn malformed_table_header_gets_a_suggestion() {
    let mut failures = Vec::new();
    for table in tables().filter(|table| table.applies_to_kinds.is_empty()) {
        let name = table.header.trim_matches(['[', ']']);
        let (open, close) = if table.header.starts_with("[[") { ("[[", "]]") } else { ("[", "]") };
        let names = typos(name).into_iter().map(|typo| format!("{open}{typo}{close}"));
        let brackets = [
            "[{}]", "[[{}]]", "[{}", "{}]", "[[{}]", "[{}]]", "{}", "{}:", "[{}]:", "({})", "[ [{}] ]",
            "{{}}",
        ];
        for header in
            names.chain(brackets.map(|form| form.replace("{}", name))).filter(|header| header != table.header)
        {
            let first_setting = &table.settings[0];
            let (text, line) =
                with_line(&table, &format!("{} = {}", first_setting.name, first_setting.example));
            let text = text.replacen(&format!("{}\n", table.header), &format!("{header}\n"), 1);
            failures.extend(
                check_error_message(&text, line - 1, &[table.header])
                    .map(|problem| format!("{header}\n{problem}")),
            );
        }
    }
    assert_no_failures(failures);
}

/// Covers nested tables, and values that span several lines.
#[test]
fn typo_in_a_nested_value_is_reported_at_its_line() {
    const UNIT: &str = "[workload.systemd]\nunit = \"dns.service\"";
    const START: &str = "start = [\"/usr/local/bin/db\", \"start\"]";
    const HOSTS: &str = "hosts = [\"b\", \"a\"]";
    let mut failures = Vec::new();
    for (from, to, line, suggestion) in [
        (UNIT, "sytemd = \"dns.service\"", 69, "`systemd`"),
        (
            UNIT,
            "systemd = [\"dns.service\", \"b.service\"]",
            69,
            "write parts = [ { systemd = \"dns.service\" }, ",
        ),
        (UNIT, "systemd = \"dns\"", 69, "\"dns.service\""),
        (UNIT, "systemd = \"dns.servce\"", 69, "\"dns.service\""),
        (UNIT, "systemd = { unti = \"dns.service\" }", 69, "`unit`"),
        (UNIT, "systemd = { unit = [\"dns.service\"] }", 69, "write \"dns.service\""),
        (UNIT, "parts = [ { sytemd = \"dns.service\" } ]", 69, "`systemd`"),
        (UNIT, "parts = [ { systemd = \"dns.service\", stop_timout = \"3s\" } ]", 69, "`stop_timeout`"),
        (UNIT, "parts = [ { address = \"10.0.0.50/24\", interfce = \"br0\" } ]", 69, "`interface`"),
        (
            UNIT,
            "parts = [\n{ systemd = \"dns.service\" }\n{ address = \"10.0.0.50/24\" }\n]",
            70,
            "[ { ... }, { ... } ]",
        ),
        (
            UNIT,
            "parts = [\n{ systemd = \"dns.service },\n{ address = \"10.0.0.50/24\" }\n]",
            70,
            "[ \"a\", \"b\" ]",
        ),
        (UNIT, "parts = [\n{ systemd = \"dns.service\" },\n", 69, "write a value such as parts = [ "),
        (UNIT, "systemd = \"dns.service\"\ncheck = { htp = \"http://10.0.0.50/\" }", 70, "`http`"),
        (UNIT, "systemd = \"dns.service\"\ncheck = { tcp = \"10.0.0.50:80\", evry = \"1s\" }", 70, "`every`"),
        (
            UNIT,
            "ocf = { agent = \"heartbeat:Dummy\", options = { state = [\"/run/x\"] } }",
            69,
            "write \"/run/x\"",
        ),
        (UNIT, "command = [\"/usr/bin/db\", \"start\"]", 69, "command = { start = ["),
        ("[workload.systemd]", "[workload.sytemd]", 69, "`systemd`"),
        ("[workload.systemd]", "[systemd]", 69, "write [workload.systemd]"),
        ("[workload.systemd]", "[[workload.systemd]]", 69, "write [workload.systemd]"),
        ("[workload.systemd]", "[workload systemd]", 69, "write [workload.systemd]"),
        (START, "start = \"/usr/local/bin/db start\"", 81, "write [\"/usr/local/bin/db\", \"start\"]"),
        (START, "start = [/usr/local/bin/db, start]", 81, "write start = [\"/usr/local/bin/db\", \"start\"]"),
        (START, "start = \"/usr/local/bin/db --password geheim\"", 81, "[\"value\"]"),
        (START, "start = [\"PGPASSWORD=geheim /usr/local/bin/db\"]", 81, "beginning with a slash"),
        (
            START,
            "start = [\n\"/usr/local/bin/db\",\n\"--password\",\n\"geheim\" \"x\",\n]",
            84,
            "[ \"a\", \"b\" ]",
        ),
        (
            UNIT,
            "ocf = { agent = \"heartbeat:mysql\", options = { test_passwd = [\"geheim\"] } }",
            69,
            "write a value",
        ),
        (HOSTS, "hosts = [\"b\", \"a\"\npriority = 1", 68, "write hosts = [\"b\", \"a\"]"),
        (HOSTS, "hosts = [\"b\", \"a]", 68, "write hosts = [\"b\", \"a\"]"),
        (HOSTS, "hosts = [\"b, a\"]", 68, "\"b\", \"a\""),
        (HOSTS, "hosts = [\"b\u{a0}\", \"a\"]", 68, "`b`"),
        (HOSTS, "hosts = [\"B\", \"a\"]", 68, "`b`"),
        ("keys = [ {", "keys = [ { id: 2,", 4, "keys = [ { id = 1, file ="),
        ("password = { file", "password = { files", 47, "`file`"),
        ("broker = \"mqtt://", "broker = \"mqtt://u:geheim@", 17, "username = \"NAME\" and password = {"),
        ("[cluster]\n", "", 2, "such as [cluster]"),
        ("[cluster]\n", "; a comment\n[cluster]\n", 2, "`#`"),
    ] {
        assert!(super::VALID_CONFIG.contains(from), "{from}");
        let text = super::VALID_CONFIG.replacen(from, to, 1);
        failures.extend(
            check_error_message(&text, line, &[suggestion]).map(|problem| format!("{to}\n{problem}")),
        );
    }
    assert_no_failures(failures);
}

/// SAFE-6: an error about a malformed secret must not quote the secret.
#[test]
fn errors_never_quote_a_secret() {
    let mut failures = Vec::new();
    for table in tables() {
        for setting in table.settings.iter().filter(|setting| setting.example.contains("file = \"")) {
            // A Compose file is not a secret.
            if setting.name == "compose" {
                continue;
            }
            // A backup's password is nested in its table `restic`.
            let is_nested = setting.name == "restic";
            let name = if is_nested { "password" } else { setting.name };
            let typo = typos(name).pop_first().unwrap();
            for malformed in [
                format!("{name} = \"geheim\""),
                format!("{name} = geheim"),
                format!("{name} = \"geheim"),
                format!("{name} = {{ file = \"geheim\" }}"),
                format!("{name} = {{ file = geheim }}"),
                format!("{name} = {{ \"geheim\" }}"),
                format!("{name} = [\"geheim\"]"),
                format!("{name}: geheim"),
                format!("{name} geheim"),
                format!("{typo} = \"geheim\""),
                format!("{typo} = geheim"),
            ] {
                let malformed = if is_nested { format!("restic = {{ {malformed} }}") } else { malformed };
                let (text, line) = with_line(&table, &malformed);
                let error_text = Cluster::parse(&text, "f").unwrap_err().to_string();
                if error_text.contains("geheim") {
                    failures.push(format!("{line}: {malformed}\n{error_text}"));
                }
            }
        }
    }
    assert_no_failures(failures);
}

/// Differences between editors and operating systems, such as line endings, must not matter.
#[test]
fn whitespace_and_encoding_variants_parse_identically() {
    let expected = Cluster::parse(super::VALID_CONFIG, "f").unwrap();
    for (saved, text) in [
        ("with a byte-order mark", format!("\u{feff}{}", super::VALID_CONFIG)),
        ("with CRLF", super::VALID_CONFIG.replace('\n', "\r\n")),
        ("with tabs", super::VALID_CONFIG.replace(" = ", "\t=\t").replace("\n", "\t\n")),
        ("indented", super::VALID_CONFIG.replace('\n', "\n    ")),
        ("without spaces", super::VALID_CONFIG.replace(" = ", "=")),
        ("with single quotation marks", super::VALID_CONFIG.replace('"', "'")),
        ("without a last newline", super::VALID_CONFIG.trim_end().to_owned()),
    ] {
        let parsed = Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{saved}: {error}"));
        assert_eq!(parsed, expected, "{saved}");
    }
}
