//! Typing slips, made of every table, setting and word of the reference. Each message names the line, and offers the right word first.

use std::collections::BTreeSet;

use crate::Cluster;
use crate::reference::{Setting, SettingsTable, tables};

const CLUSTER: &str = "[cluster]\nname = \"x\"\nkeys = [ { id = 1, file = \"/k\" } ]\n";
const HOST: &str = "[[host]]\nid = 0\nname = \"b\"\nmachine = \"4c4c4544-0051-3510-8052-b4c04f4d3130\"\nlinks = [\"10.0.0.2:1\"]\n";
/// The words of the TOML reader, which mean nothing to an administrator.
const READERS: [&str; 8] =
    ["invalid type", "sequence", "map", "i64", "literal string", "expected", "basic string", "untagged"];

/// A word with one slip: in turn a letter is missing, is doubled, is swapped with the next one, or is that of a neighbouring key.
fn slips(word: &str) -> BTreeSet<String> {
    let letters: Vec<char> = word.chars().collect();
    let keys = ["qwertyuiop", "asdfghjkl", "zxcvbnm", "1234567890"];
    let neighbour = |letter: char| {
        let row = keys.iter().find(|row| row.contains(letter))?;
        let at = row.find(letter)?;
        row.chars().nth(if at == 0 { 1 } else { at - 1 })
    };
    let mut slips = BTreeSet::new();
    for (at, letter) in letters.iter().copied().enumerate() {
        let mut other = letters.clone();
        match (at + word.len()) % 4 {
            0 => drop(other.remove(at)),
            1 => other.insert(at, letter),
            2 if at + 1 < letters.len() => other.swap(at, at + 1),
            _ => other[at] = neighbour(letter).unwrap_or('x'),
        }
        slips.insert(other.into_iter().collect());
    }
    slips.insert(word.to_uppercase());
    slips.insert(word.replace('_', "-"));
    slips.insert(word.replace('_', ""));
    slips.insert(word.strip_suffix('s').map_or_else(|| format!("{word}s"), str::to_owned));
    slips.retain(|slip| !slip.is_empty() && slip != word);
    slips
}

/// A file with one line in a table, and the number of that line.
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

/// What is wrong with a message about a slip, if anything.
fn fault(text: &str, line: usize, right: &[&str]) -> Option<String> {
    let error = match Cluster::parse(text, "f") {
        Err(error) => error,
        Ok(cluster) => match cluster.hazards.first() {
            Some(hazard) => hazard.error().clone(),
            None => return Some(format!("accepted:\n{text}")),
        },
    };
    let said = error.to_string();
    let help = said.split("fix: ").last().unwrap_or_default();
    // A list of all possible words does not help.
    let first = help.split("valid settings").next().unwrap_or_default();
    let is_right = error.line_column().is_some_and(|(at, _)| at == line)
        && right.iter().any(|right| first.contains(right))
        && !READERS.iter().any(|word| error.message().contains(word))
        && !said.contains("geheim");
    (!is_right).then(|| format!("line {line}, {right:?}, not:\n{said}"))
}

#[track_caller]
fn assert_none(faults: Vec<String>) {
    let count = faults.len();
    let shown: Vec<String> = faults.into_iter().take(SHOWN).collect();
    assert!(count == 0, "{count} messages:\n\n{}", shown.join("\n\n"));
}

const SHOWN: usize = 40;

#[test]
fn a_setting_with_a_slip_is_named_with_the_right_word() {
    let mut faults = Vec::new();
    for table in tables() {
        let known: Vec<&str> = tables()
            .filter(|other| other.header == table.header)
            .flat_map(|other| other.settings)
            .map(|setting| setting.name)
            .collect();
        for setting in table.settings {
            for slip in slips(setting.name).into_iter().filter(|slip| !known.contains(&slip.as_str())) {
                let (text, line) = with_line(&table, &format!("{slip} = {}", setting.example));
                faults.extend(fault(&text, line, &[&format!("`{}`", setting.name)]));
            }
        }
    }
    assert_none(faults);
}

/// The words that can be written for a setting.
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
fn a_word_with_a_slip_is_named_with_the_right_one() {
    let (mut faults, mut words) = (Vec::new(), 0);
    for table in tables() {
        // Those of every kind, and then those of this kind.
        let of_table: Vec<Setting> = tables()
            .filter(|other| {
                other.header == table.header
                    && [&[][..], table.applies_to_kinds].contains(&other.applies_to_kinds)
            })
            .flat_map(|other| other.settings.to_vec())
            .collect();
        for setting in table.settings {
            let is_needed =
                |other: &&Setting| other.default.is_none() && !["kind", setting.name].contains(&other.name);
            let needed = of_table.iter().filter(is_needed);
            let mut above: String =
                needed.map(|other| format!("{} = {}\n", other.name, other.example)).collect();
            above = above.replace("hosts = [\"a\", \"b\"]", "hosts = [\"b\"]");
            above += match setting.name {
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
            let words_of = if setting.name == "kind" { kinds().copied().collect() } else { choices(setting) };
            for word in words_of {
                for slip in slips(word) {
                    let value = if setting.example.starts_with('[') {
                        format!("[\"{slip}\"]")
                    } else {
                        format!("\"{slip}\"")
                    };
                    let (text, line) = with_line(&table, &format!("{above}{} = {value}", setting.name));
                    faults.extend(fault(&text, line, &[&format!("\"{word}\""), &format!("`{word}`")]));
                    words += 1;
                }
            }
        }
    }
    assert!(words > 200, "{words}");
    assert_none(faults);
}

/// Ways to write a value that people mean as the example.
fn misspelt(Setting { name, example, .. }: &Setting) -> Vec<String> {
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
fn a_value_in_a_wrong_form_is_shown_in_the_right_one() {
    let mut faults = Vec::new();
    for table in tables() {
        for setting in table.settings {
            // `at` can be a list too.
            for written in misspelt(setting).into_iter().filter(|line| !line.starts_with("at = [")) {
                let (text, line) = with_line(&table, &written);
                faults.extend(
                    fault(&text, line, &[&format!("{} = {}", setting.name, setting.example)])
                        .map(|fault| format!("{written}\n{fault}")),
                );
            }
        }
    }
    assert_none(faults);
}

#[test]
fn the_name_and_the_brackets_of_a_table_are_corrected() {
    let mut faults = Vec::new();
    for table in tables().filter(|table| table.applies_to_kinds.is_empty()) {
        let name = table.header.trim_matches(['[', ']']);
        let (open, close) = if table.header.starts_with("[[") { ("[[", "]]") } else { ("[", "]") };
        let names = slips(name).into_iter().map(|slip| format!("{open}{slip}{close}"));
        let brackets = [
            "[{}]", "[[{}]]", "[{}", "{}]", "[[{}]", "[{}]]", "{}", "{}:", "[{}]:", "({})", "[ [{}] ]",
            "{{}}",
        ];
        for header in
            names.chain(brackets.map(|form| form.replace("{}", name))).filter(|header| header != table.header)
        {
            let first = &table.settings[0];
            let (text, line) = with_line(&table, &format!("{} = {}", first.name, first.example));
            let text = text.replacen(&format!("{}\n", table.header), &format!("{header}\n"), 1);
            faults.extend(fault(&text, line - 1, &[table.header]).map(|fault| format!("{header}\n{fault}")));
        }
    }
    assert_none(faults);
}

/// In the tables within a table, and in values of several lines.
#[test]
fn a_slip_within_a_value_is_named_with_its_own_line() {
    const UNIT: &str = "[workload.systemd]\nunit = \"dns.service\"";
    const START: &str = "start = [\"/usr/local/bin/db\", \"start\"]";
    const HOSTS: &str = "hosts = [\"b\", \"a\"]";
    let mut faults = Vec::new();
    for (from, to, line, right) in [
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
        assert!(super::SOUND.contains(from), "{from}");
        let text = super::SOUND.replacen(from, to, 1);
        faults.extend(fault(&text, line, &[right]).map(|fault| format!("{to}\n{fault}")));
    }
    assert_none(faults);
}

/// SAFE-6
#[test]
fn no_slip_has_a_secret_repeated() {
    let mut faults = Vec::new();
    for table in tables() {
        for setting in table.settings.iter().filter(|setting| setting.example.contains("file = \"")) {
            // A Compose file is not a secret.
            if setting.name == "compose" {
                continue;
            }
            // The secret of a backup is one of several settings of its table `restic`.
            let is_nested = setting.name == "restic";
            let name = if is_nested { "password" } else { setting.name };
            let slip = slips(name).pop_first().unwrap();
            for written in [
                format!("{name} = \"geheim\""),
                format!("{name} = geheim"),
                format!("{name} = \"geheim"),
                format!("{name} = {{ file = \"geheim\" }}"),
                format!("{name} = {{ file = geheim }}"),
                format!("{name} = {{ \"geheim\" }}"),
                format!("{name} = [\"geheim\"]"),
                format!("{name}: geheim"),
                format!("{name} geheim"),
                format!("{slip} = \"geheim\""),
                format!("{slip} = geheim"),
            ] {
                let written = if is_nested { format!("restic = {{ {written} }}") } else { written };
                let (text, line) = with_line(&table, &written);
                let said = Cluster::parse(&text, "f").unwrap_err().to_string();
                if said.contains("geheim") {
                    faults.push(format!("{line}: {written}\n{said}"));
                }
            }
        }
    }
    assert_none(faults);
}

/// As Windows and editors save it.
#[test]
fn a_file_means_the_same_however_it_is_saved() {
    let clean = Cluster::parse(super::SOUND, "f").unwrap();
    for (saved, text) in [
        ("with a byte-order mark", format!("\u{feff}{}", super::SOUND)),
        ("with CRLF", super::SOUND.replace('\n', "\r\n")),
        ("with tabs", super::SOUND.replace(" = ", "\t=\t").replace("\n", "\t\n")),
        ("indented", super::SOUND.replace('\n', "\n    ")),
        ("without spaces", super::SOUND.replace(" = ", "=")),
        ("with single quotation marks", super::SOUND.replace('"', "'")),
        ("without a last newline", super::SOUND.trim_end().to_owned()),
    ] {
        let read = Cluster::parse(&text, "f").unwrap_or_else(|error| panic!("{saved}: {error}"));
        assert_eq!(read, clean, "{saved}");
    }
}
