//! Checks that the defaults documented in the settings reference are the ones that the parser applies.
//!
//! A literal default, such as `10min`, needs no test of its own: a file that omits the setting must parse to
//! the same cluster as a file that contains the default. Any other default needs an entry in [`entries`].
//! The entry repeats the reference's wording, so the test also fails when only the wording changes.
//!
//! A *context* is the TOML that a check needs around the setting, with `; ` in place of line breaks. Lines
//! before the first header go into the table under test, whose required settings are filled in from the
//! reference's examples. The rest is merged into [`BASE`].

mod entries;

use toml::{Table, Value};

use super::manual::{load, merged_with};
use crate::Cluster;
use crate::reference::{self, Setting};

const BASE: &str = r#"
cluster = { name = "x", keys = [ { id = 1, file = "/k" } ] }
witness = { broker = "mqtt://10.0.0.9", keys = [ { id = 1, file = "/w" } ] }
telemetry = { broker = "mqtt://10.0.0.9" }
host = [
  { id = 0, name = "a", machine = "4c4c4544-0051-3510-8052-b4c04f4d3130", links = ["10.0.0.1:7411"] },
  { id = 1, name = "b", machine = "4c4c4544-0051-3510-8052-b4c04f4d3131", links = ["10.0.0.2:7411"] },
]
storage = [ { name = "images", path = "/srv/images", luns = ["naa.6001405123456789"] } ]
workload = [
  { id = 20, name = "shop", hosts = ["a", "b"], postgres = "15/shop" },
  { id = 21, name = "guest", hosts = ["a", "b"], libvirt = { domain = "guest" } },
]
operator = [ { name = "anna", key = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f" } ]
"#;

/// The checks of one setting's default.
struct Entry {
    setting: &'static str,
    /// The text in the reference's column "default".
    documented: &'static str,
    /// Each expectation with its context.
    checks: Vec<(String, Expectation)>,
}

/// What must be true of a file that omits the setting.
enum Expectation {
    /// The file means the same as one that has this TOML value for the setting.
    SameAs(String),
    /// The parsed cluster satisfies this condition. Used for defaults that cannot be written in TOML.
    Holds(fn(&Cluster) -> bool),
    /// The file is rejected, and adding the reference's example makes it valid.
    Rejected,
}

impl Entry {
    fn new(setting: &'static str, documented: &'static str) -> Self {
        Self { setting, documented, checks: Vec::new() }
    }

    fn same_as(self, context: &str, value: &str) -> Self {
        self.expect(context, Expectation::SameAs(value.to_owned()))
    }

    fn holds(self, context: &str, condition: fn(&Cluster) -> bool) -> Self {
        self.expect(context, Expectation::Holds(condition))
    }

    fn required_with(self, context: &str) -> Self {
        self.expect(context, Expectation::Rejected)
    }

    fn expect(mut self, context: &str, expectation: Expectation) -> Self {
        self.checks.push((context.to_owned(), expectation));
        self
    }
}

#[test]
fn every_documented_default_is_applied() {
    let mut failures = Vec::new();
    for table in reference::documented_tables() {
        let section = section_name(&table);
        let mut entries = entries::for_section(&section);
        for setting in table.settings {
            let Some(documented) = setting.default else { continue };
            let entry = entries.extract_if(.., |entry| entry.setting == setting.name).next();
            let errors = match entry {
                Some(entry) => check_entry(&table, setting, &entry),
                None => Vec::from_iter(check_literal(&table, setting, documented).err()),
            };
            for error in errors {
                failures.push(format!("{section}.{} (default: {documented}): {error}", setting.name));
            }
        }
        for entry in entries {
            failures.push(format!("{section}.{}: the entry matches no optional setting", entry.setting));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// The keys of an inline table have no rows in the reference, so their defaults are in the description.
#[test]
fn defaults_in_descriptions_are_applied() {
    for (header, name, phrase, context, defaults) in entries::IN_DESCRIPTIONS {
        let table = reference::tables().find(|table| table.header == *header).unwrap();
        let setting = table.settings.iter().find(|setting| setting.name == *name).unwrap();
        assert!(setting.description.contains(phrase), "the description of `{name}` no longer says: {phrase}");
        let omitted = parse(&table, &context.replace(", DEFAULTS", ""), "").unwrap();
        let written = parse(&table, &context.replace("DEFAULTS", defaults), "").unwrap();
        assert_eq!(omitted, written, "{name}: {phrase}");
    }
}

/// Returns a name such as `timing` or `device.ipmi`.
fn section_name(table: &reference::SettingsTable) -> String {
    let name = table.header.trim_matches(['[', ']']);
    match table.applies_to_kinds.first() {
        Some(kind) => format!("{name}.{kind}"),
        None => name.to_owned(),
    }
}

fn check_literal(
    table: &reference::SettingsTable,
    setting: &Setting,
    documented: &str,
) -> Result<(), String> {
    if documented == "none" || documented.contains(' ') {
        return Err("this default is not a literal. Add an entry to tests/defaults/entries.rs".to_owned());
    }
    // The reference shows strings without their quotes.
    let is_toml = format!("value = {documented}").parse::<Table>().is_ok();
    let value = if is_toml { documented.to_owned() } else { crate::quote_toml(documented) };
    let context = entries::minimal_context(&section_name(table));
    check(table, setting, context, &Expectation::SameAs(value.clone()))?;

    // The comparison proves nothing if the parser ignores the setting in this context.
    let with_example = parse(table, context, &format!("{} = {}", setting.name, setting.example));
    if setting.example != value && with_example == parse(table, context, "") {
        return Err("the setting has no effect here. Add an entry with a suitable context".to_owned());
    }
    Ok(())
}

fn check_entry(table: &reference::SettingsTable, setting: &Setting, entry: &Entry) -> Vec<String> {
    assert!(!entry.checks.is_empty(), "the entry for `{}` checks nothing", entry.setting);
    if setting.default != Some(entry.documented) {
        return vec![format!("the entry was written for the default \"{}\"", entry.documented)];
    }
    let mut errors = Vec::new();
    for (context, expectation) in &entry.checks {
        if let Err(error) = check(table, setting, context, expectation) {
            errors.push(format!("with `{context}`: {error}"));
        }
    }
    errors
}

fn check(
    table: &reference::SettingsTable,
    setting: &Setting,
    context: &str,
    expectation: &Expectation,
) -> Result<(), String> {
    let omitted = parse(table, context, "");
    let with_value = |value: &str| parse(table, context, &format!("{} = {value}", setting.name));
    match expectation {
        Expectation::SameAs(value) => {
            if omitted? != with_value(value)? {
                return Err(format!("omitting the setting is not the same as writing {value}"));
            }
        }
        Expectation::Holds(condition) => {
            if !condition(&omitted?) {
                return Err("the entry's condition does not hold".to_owned());
            }
        }
        Expectation::Rejected => {
            with_value(setting.example)?;
            if omitted.is_ok() {
                return Err("the file is accepted without the setting".to_owned());
            }
        }
    }
    Ok(())
}

/// Parses [`BASE`] with `context`, and with `line` added to the table under test.
fn parse(table: &reference::SettingsTable, context: &str, line: &str) -> Result<Cluster, String> {
    let text = format!("{line}\n{}", context.replace("; ", "\n"));
    let (own_lines, other_tables) = text.split_at(text.find("\n[").unwrap_or(text.len()));
    let mut tested = merged_with(&Table::new(), own_lines);
    if let Some(kind) = table.applies_to_kinds.first() {
        tested.insert("kind".to_owned(), Value::from(*kind));
    }
    add_required_settings(&mut tested, table.header);

    let mut file = merged_with(&merged_with(&Table::new(), BASE), other_tables);
    let name = table.header.trim_matches(['[', ']']);
    if table.header.starts_with("[[") {
        // The table under test comes first, and replaces the one with the same name.
        let list = file.entry(name).or_insert(Value::Array(Vec::new())).as_array_mut().unwrap();
        list.retain(|other| other.get("name") != tested.get("name"));
        list.insert(0, tested.into());
    } else {
        file.insert(name.to_owned(), tested.into());
    }
    load(&file).map(without_provenance)
}

fn add_required_settings(tested: &mut Table, header: &str) {
    // The settings common to all kinds come first, so `kind` is known by the time it is needed.
    for table in reference::tables().filter(|table| table.header == header) {
        let kind = tested.get("kind").and_then(Value::as_str).unwrap_or_default();
        if !table.applies_to_kinds.is_empty() && !table.applies_to_kinds.contains(&kind) {
            continue;
        }
        for setting in table.settings {
            if setting.default.is_none() && !tested.contains_key(setting.name) {
                *tested = merged_with(tested, &format!("{} = {}", setting.name, setting.example));
            }
        }
    }
}

/// Clears the fields that only record whether a value was written or is a default.
fn without_provenance(mut cluster: Cluster) -> Cluster {
    cluster.stop_implied_by_watchdog = false;
    cluster.assumes_independent_links = false;
    for workload in &mut cluster.workloads {
        workload.has_explicit_isolation = false;
        for part in &mut workload.parts {
            part.has_explicit_stop_timeout = false;
        }
    }
    for probe in &mut cluster.probes {
        probe.digest_policy = None;
    }
    cluster
}
