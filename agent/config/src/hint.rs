//! Suggests what the user meant by a key that is not valid where it is written.
//!
//! The key may be misspelt, be in the wrong table, or be another program's word for one of our settings. A
//! hint prefers an explanation within the table that the user is writing, and mentions other tables only as a
//! possibility.

use core::ops::Range;

use crate::config_reader::{ConfigReader, printable};
use crate::error::ConfigError;
use crate::part::KINDS;
use crate::reference::tables_with_setting;
use crate::schema_check::{settings_of, table_named};
use crate::setting::{Setting, closest_names, format_choices};

/// The maximum number of tables that a hint suggests for a misplaced key. With more candidates, the
/// suggestion would not help.
const MAX_CANDIDATE_TABLES: usize = 2;

/// Hints for the keys that other programs use. The closest spelling would mislead here: `restart` is close to
/// `restore`.
///
/// Each entry is `(marker, foreign keys, hint)`. It applies only to tables in which the setting `marker` is
/// valid.
const FOREIGN_KEYS: [(&str, &[&str], &str); 19] = [
    ("undrain", &["restart", "reload"], "write two steps, `stop` and then `start`"),
    ("undrain", &["reboot"], "write three steps: `drain`, a `run` that reboots the host, and `undrain`"),
    ("undrain", &["command", "cmd", "exec", "script", "shell"], "write `run`"),
    (
        "undrain",
        &["wait", "sleep", "pause"],
        "write { run = [\"/bin/sleep\", \"60\"] }, or `ask` to wait for an operator",
    ),
    ("undrain", &["host"], "write `to` in a `move` step, or `on` in a `run` step"),
    ("webhook", &["every", "interval"], "write `repeat`"),
    ("webhook", &["to", "recipient", "recipients", "address"], "write `mail`"),
    ("restic", &["hours", "time", "start"], "write `at` for a time of day, such as at = \"02:00\""),
    ("restic", &["schedule", "cron", "interval"], "write `every` for an interval, or `at` for a time of day"),
    ("restic", &["retention"], "write `keep`"),
    ("restic", &["pre", "prepare"], "write `before`"),
    ("restic", &["post"], "write `after`"),
    ("hourly", &["days", "day"], "write `daily`"),
    ("hourly", &["hours", "hour"], "write `hourly`"),
    ("announce", &["at", "time"], "write `hours`, such as hours = \"02:00-04:00\""),
    ("append_only", &["env", "env_file"], "write `environment`"),
    ("tcp", &["url"], "write `http`"),
    ("tcp", &["https"], "write `tcp` with the address and port 443, because a check cannot use https"),
    ("tcp", &["address", "port"], "write `tcp`, with an address and its port"),
];

/// Example values for durations in nested tables, if the settings reference has none. Each applies to the
/// keys with the given suffix.
const FALLBACK_EXAMPLES: [(&str, &str); 3] =
    [("full_every", "\"7d\""), ("every", "\"1min\""), ("timeout", "\"5min\"")];

/// A top-level table of the file, including its nested tables.
struct Section<'t> {
    header: &'static str,
    settings: Vec<Setting>,
    /// The keys that the file sets in this table, either on a line or by a header such as `[backup.prove]`.
    written_keys: Vec<&'t str>,
    /// The key whose value contains the offset that was looked up.
    enclosing_key: Option<&'t str>,
}

impl Section<'_> {
    /// Says where in this section `key` belongs, if it was written in the nested table whose keys are
    /// `nested_keys`.
    fn move_hint(&self, key: &str, nested_keys: &[&str]) -> Option<String> {
        // Skip the keys that declare a part of a workload, such as `systemd`. Such a key stands for a
        // separate service, so it is unlikely to be a misplaced setting.
        let mut settings =
            self.settings.iter().filter(|setting| KINDS.iter().all(|kind| kind.name != setting.name));
        if settings.clone().any(|setting| setting.name == key) {
            return Some(format!("move it out of this table, to a line directly below {}", self.header));
        }
        let example_has = |setting: &Setting, key: &str| setting.example.contains(&format!(" {key} = "));
        let other_table = settings.find(|setting| {
            example_has(setting, key) && !nested_keys.iter().any(|nested| example_has(setting, nested))
        })?;
        Some(format!("move it into `{}`", other_table.name))
    }
}

impl<'t> ConfigReader<'t> {
    /// Builds the error for an unknown key directly in a top-level table, whose settings are `valid`.
    pub(crate) fn unknown_key_error(&self, span: Range<usize>, key: &str, valid: &[Setting]) -> ConfigError {
        let written_keys =
            self.section_at(span.start).map(|section| section.written_keys).unwrap_or_default();
        let valid_names: Vec<&str> = valid.iter().map(|setting| setting.name).collect();
        let similar = closest_names(key, valid_names.iter().copied());

        // The nested tables that have this key. Prefer the tables that are already in the file.
        let mut parents: Vec<&str> = valid
            .iter()
            .filter(|setting| inner_keys(setting).any(|inner| inner == key))
            .map(|setting| setting.name)
            .collect();
        if parents.iter().any(|parent| written_keys.contains(parent)) {
            parents.retain(|parent| written_keys.contains(parent));
        }

        let nested_hint =
            valid.iter().filter(|setting| written_keys.contains(&setting.name)).find_map(|setting| {
                let similar = closest_names(key, inner_keys(setting)).first().copied()?;
                Some(format!("did you mean `{similar}` in `{}`?", setting.name))
            });
        let tables = tables_with_setting(key);
        let other_table_hint = if (1..=MAX_CANDIDATE_TABLES).contains(&tables.len()) {
            Some(format!("it is meant for {}, move it there", tables.join(" or ")))
        } else {
            None
        };

        let help = match (similar.as_slice(), parents.as_slice(), other_table_hint) {
            ([], [_, ..], _) => format!("move it into {}", format_choices(&parents)),
            ([_, ..], [_, ..], _) => format!(
                "did you mean {}? Otherwise, move it into {}",
                format_choices(&similar),
                format_choices(&parents)
            ),
            ([_, ..], [], None) => format!("did you mean {}?", format_choices(&similar)),
            ([_, ..], [], Some(hint)) => format!("did you mean {}? If {hint}", format_choices(&similar)),
            ([], [], None) => nested_hint.unwrap_or_else(|| valid_settings_hint(&valid_names)),
            ([], [], Some(hint)) => nested_hint
                .unwrap_or_else(|| format!("if {hint}. Otherwise, {}", valid_settings_hint(&valid_names))),
        };
        self.invalid_key_error(span, key, &valid_names, help)
    }

    /// Builds the error for an unknown key in a nested table, whose keys are `valid`.
    pub(crate) fn unknown_nested_key_error(
        &self,
        span: Range<usize>,
        key: &str,
        valid: &[&str],
    ) -> ConfigError {
        let move_hint = self.section_at(span.start).and_then(|section| section.move_hint(key, valid));
        let help = match (closest_names(key, valid.iter().copied()).as_slice(), move_hint) {
            ([], None) => valid_settings_hint(valid),
            ([], Some(hint)) => format!("{hint}. Otherwise, {}", valid_settings_hint(valid)),
            (similar, _) => format!("did you mean {}?", format_choices(similar)),
        };
        self.invalid_key_error(span, key, valid, help)
    }

    fn invalid_key_error(&self, span: Range<usize>, key: &str, valid: &[&str], help: String) -> ConfigError {
        let foreign =
            FOREIGN_KEYS.iter().find(|(marker, keys, _)| valid.contains(marker) && keys.contains(&key));
        let help = foreign.map_or(help, |(.., hint)| (*hint).to_owned());
        // SAFE-6: what follows an unknown key may be a secret.
        let end = span.end;
        self.error(span, format!("`{}` is not a valid setting here", printable(key)), help)
            .with_excerpt_until(self.text, end)
    }

    /// Returns the setting whose value contains the byte `offset`.
    pub(crate) fn setting_at(&self, offset: usize) -> Option<Setting> {
        let section = self.section_at(offset)?;
        section.settings.into_iter().find(|setting| Some(setting.name) == section.enclosing_key)
    }

    /// Returns the example from the settings reference, without quotes, for the string that starts at the
    /// byte `offset`.
    pub(crate) fn example_at(&self, offset: usize) -> Option<&'static str> {
        let before = self.text.get(..offset)?.trim_end().strip_suffix('=')?.trim_end();
        let key = before.rsplit(|char| !is_key_char(char)).next()?;
        let setting = self.setting_at(offset)?;
        let example = if setting.name == key {
            setting.example
        } else if let Some((_, nested_example)) = setting.example.split_once(&format!(" {key} = ")) {
            nested_example
        } else {
            FALLBACK_EXAMPLES.iter().find(|(suffix, _)| key.ends_with(suffix))?.1
        };
        example.strip_prefix('"')?.split('"').next()
    }

    /// Finds the top-level table that contains the byte `offset`, by scanning the lines of the text.
    fn section_at(&self, offset: usize) -> Option<Section<'t>> {
        let mut section: Option<Section<'t>> = None;
        let mut line_start = 0;
        let mut is_in_nested_table = false;
        for line in self.text.split_inclusive('\n') {
            let starts_after_offset = line_start > offset;
            line_start += line.len();
            let line = line.trim();
            let (first_key, rest) = split_first_key(line.trim_start_matches(['[', ' ']));

            let key = if !line.starts_with('[') {
                let is_assignment = rest.trim_start().starts_with(['=', '.']);
                if is_in_nested_table || !is_assignment {
                    continue;
                }
                first_key
            } else if let Some(nested_name) = rest.strip_prefix('.') {
                is_in_nested_table = true;
                split_first_key(nested_name).0
            } else if starts_after_offset {
                break;
            } else {
                is_in_nested_table = false;
                section = table_named(first_key).map(|table| Section {
                    header: table.header,
                    settings: Vec::new(),
                    written_keys: Vec::new(),
                    enclosing_key: None,
                });
                continue;
            };

            let Some(section) = &mut section else { continue };
            section.written_keys.push(key);
            if !starts_after_offset {
                section.enclosing_key = Some(key);
            }
        }
        section.map(|section| Section { settings: settings_of(section.header, None), ..section })
    }
}

fn valid_settings_hint(names: &[&str]) -> String {
    format!("valid settings here are: {}", names.join(", "))
}

fn is_key_char(char: char) -> bool {
    char.is_ascii_alphanumeric() || "_-".contains(char)
}

/// Splits `text` after the key with which it begins.
fn split_first_key(text: &str) -> (&str, &str) {
    text.split_at(text.find(|char| !is_key_char(char)).unwrap_or(text.len()))
}

/// Returns the keys of a setting that is a table or a list of tables, as far as its example and description
/// mention them.
fn inner_keys(setting: &Setting) -> impl Iterator<Item = &'static str> + use<> {
    let from_example = setting.example.split(" = ").filter_map(|before| before.rsplit(' ').next());
    let from_description = setting.description.split('`').skip(1).step_by(2);
    let has_tables = setting.example.contains('{');
    let is_key =
        move |word: &&str| has_tables && word.chars().all(|char| char.is_ascii_lowercase() || char == '_');
    from_example.chain(from_description).filter(is_key)
}
