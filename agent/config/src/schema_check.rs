//! Checks the names of tables and settings, and the types of their values, against the settings reference in
//! [`crate::reference`].
//!
//! This check runs before deserialising. Serde would reject the same mistakes, but only the reference knows
//! enough to suggest the right name, table or spelling.

use std::collections::BTreeSet;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config_reader::{ConfigReader, printable};
use crate::error::ConfigError;
use crate::part::{KINDS, PartKindEntry};
use crate::reference::{tables, tables_with_setting};
use crate::secret_detection::is_secret_name;
use crate::setting::{Setting, SettingsTable, closest_names};
use crate::value_type::{ValueType, means_disabled, suggest_rewrite};

/// The limit on deferred errors about types. Further ones are reported once these are fixed.
const MAX_DEFERRED_ERRORS: usize = 100;

/// The name of a table without its brackets.
fn name_of(table: &SettingsTable) -> &'static str {
    table.header.trim_matches(['[', ']'])
}

/// Returns the settings of a table. If `kind` is one of the table's kinds, the settings of its other kinds
/// are left out.
pub(crate) fn settings_of(header: &str, kind: Option<&str>) -> Vec<Setting> {
    let mut matching: Vec<SettingsTable> = tables().filter(|table| table.header == header).collect();
    if let Some(kind) = kind
        && matching.iter().any(|table| table.applies_to_kinds.contains(&kind))
    {
        matching.retain(|table| table.applies_to_kinds.is_empty() || table.applies_to_kinds.contains(&kind));
    }
    matching.iter().flat_map(|table| table.settings.iter().copied()).collect()
}

/// Looks up a table by its name without brackets.
pub(crate) fn table_named(name: &str) -> Option<SettingsTable> {
    tables().find(|table| name_of(table) == name)
}

/// Returns the headers of the tables whose names are closest to `written`.
pub(crate) fn closest_tables(written: &str) -> Vec<&'static str> {
    let names = closest_names(written, tables().map(|table| name_of(&table)));
    names.into_iter().filter_map(table_named).map(|table| table.header).collect()
}

/// Lists the headers of all tables, for a hint.
pub(crate) fn format_table_headers() -> String {
    let headers = tables().filter(|table| table.applies_to_kinds.is_empty()).map(|table| table.header);
    headers.collect::<Vec<_>>().join(", ")
}

type Key<'a, 't> = &'a Spanned<std::borrow::Cow<'t, str>>;

impl ConfigReader<'_> {
    /// Rejects the first table, setting or value in the file that does not match the reference.
    pub(crate) fn check_shape(&self, document: &DeTable<'_>) -> Result<(), ConfigError> {
        // Building an error takes a pass over the text, so only the first one is built for each table name.
        let names: BTreeSet<&str> = tables().map(|table| name_of(&table)).collect();
        let (known, unknown): (Vec<_>, Vec<_>) =
            document.iter().partition(|(key, _)| names.contains(key.get_ref().as_ref()));
        let unknown = unknown.into_iter().min_by_key(|(key, _)| key.span().start);
        let known = known
            .into_iter()
            .filter_map(|(key, value)| self.find_table_error(&table_named(key.get_ref())?, value));
        let errors = known.chain(unknown.map(|(key, value)| self.unknown_table_error(key, value.get_ref())));
        errors.min_by_key(ConfigError::line_column).map_or(Ok(()), Err)
    }

    fn unknown_table_error(&self, key: Key<'_, '_>, value: &DeValue<'_>) -> ConfigError {
        let name = printable(key.get_ref());
        let is_table = |value: &DeValue<'_>| matches!(value, DeValue::Table(_));
        let is_header = is_table(value)
            || matches!(value, DeValue::Array(list) if list.iter().any(|entry| is_table(entry.get_ref())));
        let tables_with_key = tables_with_setting(key.get_ref());
        let similar = closest_tables(key.get_ref());
        let is_part = KINDS.iter().any(|kind| kind.name == key.get_ref());
        let (message, help) = if is_header && !similar.is_empty() {
            (format!("`{name}` is not a valid table"), format!("did you mean {}?", similar.join(" or ")))
        } else if is_header && is_part {
            (
                format!("`{name}` is not a table of its own"),
                format!("write [workload.{name}] below its [[workload]]"),
            )
        } else if is_header && name.trim_end_matches('s') == "site" {
            (
                format!("`{name}` is not a table of its own"),
                "write site = \"north\" in each [[host]], with the name of its site".to_owned(),
            )
        } else if (1..=2).contains(&tables_with_key.len()) {
            (format!("`{name}` does not belong here"), format!("move it to {}", tables_with_key.join(" or ")))
        } else if is_header {
            (
                format!("`{name}` is not a valid table"),
                format!("valid tables are: {}", format_table_headers()),
            )
        } else {
            let help = "write the table's name in brackets above the setting, such as [cluster]";
            (format!("`{name}` does not belong to any table"), help.to_owned())
        };
        // SAFE-6: what follows an unknown key may be a secret.
        self.error(key.span(), message, help).with_excerpt_until(self.text, key.span().end)
    }

    /// Checks that a table has the right brackets, `[x]` for one or `[[x]]` for several, and checks its
    /// settings.
    fn find_table_error(&self, table: &SettingsTable, value: &Spanned<DeValue<'_>>) -> Option<ConfigError> {
        let is_list = table.header.starts_with("[[");
        let name = name_of(table);
        let header = table.header;
        match value.get_ref() {
            DeValue::Table(entries) if !is_list => self.find_setting_error(table, entries),
            DeValue::Array(list) if is_list => {
                list.iter().find_map(|entry| match entry.get_ref().as_table() {
                    Some(entries) => self.find_setting_error(table, entries),
                    None => Some(self.not_a_table_error(entry.span(), name, header)),
                })
            }
            DeValue::Table(_) => {
                let help = format!("write `{header}`, even if there is only one");
                Some(self.error(value.span(), format!("`[{name}]` needs two pairs of brackets"), help))
            }
            DeValue::Array(list) if list.iter().any(|entry| matches!(entry.get_ref(), DeValue::Table(_))) => {
                let message =
                    format!("`[[{name}]]` needs one pair of brackets, because there is only one such table");
                Some(self.error(value.span(), message, format!("write `{header}`")))
            }
            // An earlier release accepted a list here, and assigned its entries to the table's settings by
            // position.
            DeValue::Array(_) => {
                self.defer_error(self.not_a_table_error(value.span(), name, header));
                None
            }
            DeValue::String(_)
            | DeValue::Integer(_)
            | DeValue::Float(_)
            | DeValue::Boolean(_)
            | DeValue::Datetime(_) => Some(self.not_a_table_error(value.span(), name, header)),
        }
    }

    fn not_a_table_error(&self, span: Range<usize>, name: &str, header: &str) -> ConfigError {
        let help = format!("write `{header}` on a line of its own, and the settings below it");
        self.error(span, format!("`{name}` is not a table"), help)
    }

    fn find_setting_error(&self, table: &SettingsTable, entries: &DeTable<'_>) -> Option<ConfigError> {
        let kind = entries.get("kind").and_then(|kind| kind.get_ref().as_str());
        let settings = settings_of(table.header, kind);
        let settings_of_any_kind = settings_of(table.header, None);
        let mut entries: Vec<_> = entries.iter().collect();
        entries.sort_by_key(|(key, _)| key.span().start);
        entries.into_iter().find_map(|(key, value)| {
            let written: &str = key.get_ref();
            match settings.iter().find(|setting| setting.name == written) {
                Some(setting) => self.find_type_error(setting, value),
                // The setting belongs to another kind. The validation of the table's own kind reports this
                // later, with a more specific message.
                None if settings_of_any_kind.iter().any(|setting| setting.name == written) => None,
                None => Some(self.unknown_key_error(key.span(), written, &settings)),
            }
        })
    }

    /// Checks that `value` has the same type as the setting's example in the reference.
    fn find_type_error(&self, setting: &Setting, value: &Spanned<DeValue<'_>>) -> Option<ConfigError> {
        let expected = ValueType::from_example(setting.example);
        let actual = ValueType::from_value(value.get_ref());
        let part = KINDS.iter().find(|kind| kind.name == setting.name && setting.allowed_values == "table");
        let has_shorthand = part.is_some_and(|part| part.shorthand_setting.is_some());

        let is_shorthand = has_shorthand && actual == ValueType::Text;
        // The port of a switch has a name or a number.
        let is_port_number = setting.name == "port" && actual == ValueType::Number;
        let is_list_of_times = setting.name == "at" && actual == ValueType::List;
        if expected == actual || is_shorthand || is_port_number || is_list_of_times {
            return None;
        }
        if is_secret_name(setting.name) && expected == ValueType::Table && actual != ValueType::List {
            // `toml_error` has a better message for a secret that is written in the file.
            return None;
        }

        let message = if has_shorthand && actual == ValueType::List {
            format!("`{}` cannot be a list", setting.name)
        } else {
            format!("`{}` must be {}", setting.name, expected.describe())
        };
        let span = value.span();
        let raw = self.text.get(span.clone()).unwrap_or_default();
        let strings: Option<Vec<&str>> = value
            .get_ref()
            .as_array()
            .and_then(|list| list.iter().map(|entry| entry.get_ref().as_str()).collect());
        let help = wrong_type_hint(setting, part, raw, strings.as_deref());

        // An earlier release assigned the entries of a list to the table's settings, and ignored the rest.
        if expected == ValueType::Table && strings.is_some() {
            if self.deferred_errors.borrow().len() < MAX_DEFERRED_ERRORS {
                self.defer_error(self.error(span, message, help));
            }
            return None;
        }
        Some(self.error(span, message, help))
    }
}

/// Suggests how to rewrite a value of the wrong type. `part` is set if the setting is a kind of part, and
/// `strings` if the value is a list of strings.
fn wrong_type_hint(
    setting: &Setting,
    part: Option<&PartKindEntry>,
    raw: &str,
    strings: Option<&[&str]>,
) -> String {
    match (part, strings) {
        (Some(part), Some(texts @ [_, _, ..])) if part.shorthand_setting.is_some() => {
            let parts: Vec<String> =
                texts.iter().map(|text| format!("{{ {} = \"{}\" }}", part.name, printable(text))).collect();
            format!("write parts = [ {} ], to start all of them on one host", parts.join(", "))
        }
        (Some(part), Some([text])) if part.shorthand_setting.is_some() => {
            format!("write {} = \"{}\"", part.name, printable(text))
        }
        (Some(part), None) if raw.starts_with("[[") => format!("write [workload.{}]", part.name),
        (None, None) if setting.description.contains("`\"never\"`") && means_disabled(raw) => {
            format!("write {} = {{ every = \"never\" }}", setting.name)
        }
        _ => suggest_rewrite(setting.name, setting.example, raw),
    }
}
