//! Compares the tables, settings and values of a file with the reference, before the file is read. So a slip gets the word that was meant,
//! wherever it stands.

use std::collections::BTreeSet;
use std::ops::Range;

use toml::Spanned;
use toml::de::{DeTable, DeValue};

use crate::config_reader::{ConfigReader, printable};
use crate::error::ConfigError;
use crate::part::KINDS;
use crate::reference::{tables, tables_with_setting};
use crate::secret_detection::is_secret_name;
use crate::setting::{Setting, SettingsTable, closest_names};
use crate::value_type::{ValueType, means_disabled, suggest_rewrite};

/// Further ones are named when these are corrected.
const DOUBTS_MAX: usize = 100;

/// The name of a table without its brackets.
fn name_of(table: &SettingsTable) -> &'static str {
    table.header.trim_matches(['[', ']'])
}

/// The settings of a table; of the kind that it names, if it has kinds.
pub(crate) fn settings_of(header: &str, kind: Option<&str>) -> Vec<Setting> {
    let of_table = || tables().filter(|table| table.header == header);
    let is_known = kind.is_some_and(|kind| of_table().any(|table| table.applies_to_kinds.contains(&kind)));
    let is_its = |table: &SettingsTable| {
        table.applies_to_kinds.is_empty()
            || !is_known
            || kind.is_some_and(|kind| table.applies_to_kinds.contains(&kind))
    };
    of_table().filter(is_its).flat_map(|table| table.settings.iter().copied()).collect()
}

/// The table of a name, whatever its brackets are.
pub(crate) fn table_named(name: &str) -> Option<SettingsTable> {
    tables().find(|table| name_of(table) == name)
}

/// The tables that somebody most likely meant.
pub(crate) fn closest_tables(written: &str) -> Vec<&'static str> {
    let names = closest_names(written, tables().map(|table| name_of(&table)));
    names.into_iter().filter_map(table_named).map(|table| table.header).collect()
}

/// The headers of all tables, for people.
pub(crate) fn format_table_headers() -> String {
    let headers = tables().filter(|table| table.applies_to_kinds.is_empty()).map(|table| table.header);
    headers.collect::<Vec<_>>().join(", ")
}

type Key<'a, 't> = &'a Spanned<std::borrow::Cow<'t, str>>;

impl ConfigReader<'_> {
    /// Refuses the first table, setting or value of the file that the reference does not have.
    pub(crate) fn check_shape(&self, document: &DeTable<'_>) -> Result<(), ConfigError> {
        // The words of an error cost a pass over the text, so each kind of table yields only its first one.
        let names: BTreeSet<&str> = tables().map(|table| name_of(&table)).collect();
        let (known, unknown): (Vec<_>, Vec<_>) =
            document.iter().partition(|(key, _)| names.contains(key.get_ref().as_ref()));
        let unknown = unknown.into_iter().min_by_key(|(key, _)| key.span().start);
        let known =
            known.into_iter().filter_map(|(key, value)| self.table(&table_named(key.get_ref())?, value));
        let found = known.chain(unknown.map(|(key, value)| self.unknown_table(key, value.get_ref())));
        found.min_by_key(ConfigError::line_column).map_or(Ok(()), Err)
    }

    fn unknown_table(&self, key: Key<'_, '_>, value: &DeValue<'_>) -> ConfigError {
        let name = printable(key.get_ref());
        let is_table = |value: &DeValue<'_>| matches!(value, DeValue::Table(_));
        let is_header = is_table(value)
            || matches!(value, DeValue::Array(list) if list.iter().any(|entry| is_table(entry.get_ref())));
        let owners = tables_with_setting(key.get_ref());
        let (what, help) = match closest_tables(key.get_ref()) {
            near if is_header && !near.is_empty() => {
                (format!("`{name}` is not a valid table"), format!("did you mean {}?", near.join(" or ")))
            }
            _ if is_header && KINDS.iter().any(|kind| kind.name == key.get_ref()) => (
                format!("`{name}` is not a table of its own"),
                format!("write [workload.{name}] below its [[workload]]"),
            ),
            _ if is_header && name.trim_end_matches('s') == "site" => (
                format!("`{name}` is not a table of its own"),
                "write site = \"north\" in each [[host]], with the name of its site".to_owned(),
            ),
            _ if (1..=2).contains(&owners.len()) => {
                (format!("`{name}` does not belong here"), format!("move it to {}", owners.join(" or ")))
            }
            _ if is_header => (
                format!("`{name}` is not a valid table"),
                format!("valid tables are: {}", format_table_headers()),
            ),
            _ => {
                let what = format!("`{name}` does not belong to any table");
                (what, "write the table's name in brackets above the setting, such as [cluster]".to_owned())
            }
        };
        // SAFE-6: what follows an unknown key may be a secret.
        self.error(key.span(), what, help).with_excerpt_until(self.text, key.span().end)
    }

    /// `[x]` for one table, `[[x]]` for several.
    fn table(&self, table: &SettingsTable, value: &Spanned<DeValue<'_>>) -> Option<ConfigError> {
        let is_list = table.header.starts_with("[[");
        let (name, header) = (name_of(table), table.header);
        match value.get_ref() {
            DeValue::Table(own) if !is_list => self.settings(table, own),
            DeValue::Array(list) if is_list => {
                list.iter().find_map(|entry| match entry.get_ref().as_table() {
                    Some(own) => self.settings(table, own),
                    None => Some(self.no_table(entry.span(), name, header)),
                })
            }
            DeValue::Table(_) => {
                let help = format!("write `{header}`, also if there is only one");
                Some(self.error(value.span(), format!("`[{name}]` needs two pairs of brackets"), help))
            }
            DeValue::Array(list) if list.iter().any(|entry| matches!(entry.get_ref(), DeValue::Table(_))) => {
                let what =
                    format!("`[[{name}]]` needs one pair of brackets, because there is only one such table");
                Some(self.error(value.span(), what, format!("write `{header}`")))
            }
            // The values would be taken for those of the table's settings, in some order.
            DeValue::Array(_) => {
                self.defer_error(self.no_table(value.span(), name, header));
                None
            }
            DeValue::String(_)
            | DeValue::Integer(_)
            | DeValue::Float(_)
            | DeValue::Boolean(_)
            | DeValue::Datetime(_) => Some(self.no_table(value.span(), name, header)),
        }
    }

    fn no_table(&self, span: Range<usize>, name: &str, header: &str) -> ConfigError {
        let help = format!("write `{header}` in a line of its own, and the settings below it");
        self.error(span, format!("`{name}` is not a table"), help)
    }

    fn settings(&self, table: &SettingsTable, own: &DeTable<'_>) -> Option<ConfigError> {
        let kind = own.get("kind").and_then(|kind| kind.get_ref().as_str());
        let (settings, all) = (settings_of(table.header, kind), settings_of(table.header, None));
        let mut own: Vec<_> = own.iter().collect();
        own.sort_by_key(|(key, _)| key.span().start);
        own.into_iter().find_map(|(key, value)| {
            let written: &str = key.get_ref();
            match settings.iter().find(|setting| setting.name == written) {
                Some(setting) => self.value(setting, value),
                // One of another kind: the reader of the kind names both kinds.
                None if all.iter().any(|setting| setting.name == written) => None,
                None => Some(self.unknown_key_error(key.span(), written, &settings)),
            }
        })
    }

    /// Whether a value has the form of the reference's example.
    fn value(&self, setting: &Setting, value: &Spanned<DeValue<'_>>) -> Option<ConfigError> {
        let (wanted, written) =
            (ValueType::from_example(setting.example), ValueType::from_value(value.get_ref()));
        let part = KINDS.iter().find(|kind| kind.name == setting.name && setting.allowed_values == "table");
        let is_short =
            written == ValueType::Text && part.is_some_and(|part| part.shorthand_setting.is_some());
        // A port of a switch has a name or a number.
        let is_port = setting.name == "port" && written == ValueType::Number;
        let is_times = setting.name == "at" && written == ValueType::List;
        if wanted == written || is_short || is_port || is_times {
            return None;
        }
        if is_secret_name(setting.name) && wanted == ValueType::Table && written != ValueType::List {
            // The reader of secrets has the right words.
            return None;
        }
        let span = value.span();
        let raw = self.text.get(span.clone()).unwrap_or_default();
        let is_short =
            written == ValueType::List && part.is_some_and(|part| part.shorthand_setting.is_some());
        let what = match is_short {
            true => format!("`{}` cannot be a list", setting.name),
            false => format!("`{}` must be {}", setting.name, wanted.describe()),
        };
        let texts: Option<Vec<&str>> = if let DeValue::Array(list) = value.get_ref() {
            list.iter().map(|entry| entry.get_ref().as_str()).collect()
        } else {
            None
        };
        let help = match (part, texts.as_deref()) {
            (Some(part), Some(texts @ [_, _, ..])) if part.shorthand_setting.is_some() => {
                let parts: Vec<String> = texts
                    .iter()
                    .map(|text| format!("{{ {} = \"{}\" }}", part.name, printable(text)))
                    .collect();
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
        };
        // An earlier release took the entries of a list for the settings of a table, and ignored the rest.
        if wanted == ValueType::Table && texts.is_some() {
            if self.deferred_errors.borrow().len() < DOUBTS_MAX {
                self.defer_error(self.error(span, what, help));
            }
            return None;
        }
        Some(self.error(span, what, help))
    }
}
