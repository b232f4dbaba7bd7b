//! Extracts the parts of each workload from the TOML document, and validates them.
//!
//! A workload with a single part can have it as a setting, such as `systemd = "db.service"`. Otherwise, the
//! workload has a list `parts`, with one table for each part.

use std::borrow::Cow;

use palisade_proto::Duration;
use serde::Deserialize;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use super::{ExclusiveResources, KINDS, Part, PartKind, PartKindEntry};
use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::probe::{CHECK_KEY, Probe};
use crate::workload::RawWorkload;

/// The key of the list of parts in a workload.
pub(crate) const PARTS_KEY: &str = "parts";
/// The maximum number of parts in one workload.
pub(crate) const PARTS_MAX: usize = 16;
/// The settings that any entry of `parts` may have in addition to its kind.
const COMMON_SETTINGS: [&str; 4] = ["start_timeout", "stop_timeout", CHECK_KEY, "site"];
const PARTS_HELP: &str = "write each part as a table, such as parts = [ { systemd = \"db.service\" }, { address = \"10.0.0.50/24\" } ]";

/// One part before validation.
pub(crate) struct RawPart<'t> {
    entry: &'static PartKindEntry,
    table: Spanned<DeValue<'t>>,
    /// Whether the part is an entry of `parts`, and not a setting of the workload itself.
    is_list_entry: bool,
    start_timeout: Option<SpannedText>,
    stop_timeout: Option<SpannedText>,
    check: Option<Probe>,
    pub(crate) site: Option<SpannedText>,
    /// Whether this entry of `parts` has no nested table for its kind, as in `{ address = "10.0.0.50/24",
    /// interface = "br0" }`.
    is_shorthand: bool,
}

impl<'t> RawPart<'t> {
    /// Removes the parts from `document`, and returns one list for each workload.
    pub(crate) fn take_all(
        document: &mut DeTable<'t>,
        reader: ConfigReader<'_>,
    ) -> Result<Vec<Vec<Self>>, ConfigError> {
        let Some(DeValue::Array(workloads)) = document.get_mut("workload").map(Spanned::get_mut) else {
            return Ok(Vec::new());
        };
        let take_parts = |workload: &mut Spanned<DeValue<'t>>| {
            // A value that is not a table is rejected when the rest of the document is deserialised.
            let DeValue::Table(table) = workload.get_mut() else { return Ok(Vec::new()) };
            Self::take_from_workload(table, reader)
        };
        workloads.iter_mut().map(take_parts).collect()
    }

    fn take_from_workload(
        table: &mut DeTable<'t>,
        reader: ConfigReader<'_>,
    ) -> Result<Vec<Self>, ConfigError> {
        let mut parts = Vec::new();
        for entry in KINDS {
            if let Some(value) = table.remove(entry.name) {
                let table = expand_shorthand(entry, value, DeTable::new(), reader)?;
                parts.push(Self {
                    entry,
                    table,
                    is_list_entry: false,
                    start_timeout: None,
                    stop_timeout: None,
                    check: None,
                    site: None,
                    is_shorthand: false,
                });
            }
        }

        let Some(list) = table.remove(PARTS_KEY) else { return Ok(parts) };
        let span = list.span();
        if let Some(single_part) = parts.first() {
            let name = single_part.entry.name;
            let help = format!("move `{name}` into `parts`");
            return Err(reader.error(
                span,
                format!("a workload cannot have both `{name}` and `parts`"),
                help,
            ));
        }
        let DeValue::Array(list) = list.into_inner() else {
            return Err(reader.error(span, "`parts` is not a list", PARTS_HELP));
        };
        if list.len() > PARTS_MAX {
            let help = "split the parts among several workloads";
            return Err(reader.error(span, format!("the workload has more than {PARTS_MAX} parts"), help));
        }
        list.into_iter().map(|part| Self::from_list_entry(part, reader)).collect()
    }

    fn from_list_entry(part: Spanned<DeValue<'t>>, reader: ConfigReader<'_>) -> Result<Self, ConfigError> {
        let span = part.span();
        let DeValue::Table(mut rest) = part.into_inner() else {
            return Err(reader.error(span, "an entry of `parts` is not a table", PARTS_HELP));
        };
        let mut take_text = |name| {
            let parsed =
                rest.remove(name).map(|value| SpannedText::deserialize(ValueDeserializer::from(value)));
            parsed.transpose().map_err(|error| reader.toml_error(&error))
        };
        let [start_timeout_key, stop_timeout_key, _, site_key] = COMMON_SETTINGS;
        let start_timeout = take_text(start_timeout_key)?;
        let stop_timeout = take_text(stop_timeout_key)?;
        let site = take_text(site_key)?;
        let check = reader.take_check(&mut rest)?;

        let mut kinds = KINDS.iter().filter_map(|entry| Some((entry, rest.remove(entry.name)?)));
        let (Some((entry, value)), None) = (kinds.next(), kinds.next()) else {
            let known: Vec<&str> = KINDS.iter().map(|entry| entry.name).chain(COMMON_SETTINGS).collect();
            if let Some(unknown) = rest.keys().find(|key| !known.contains(&key.get_ref().as_ref())) {
                return Err(reader.unknown_nested_key_error(unknown.span(), unknown.get_ref(), &known));
            }
            let names: Vec<String> = KINDS.iter().map(|entry| format!("`{}`", entry.name)).collect();
            let message = format!("an entry of `parts` needs exactly one of {}", names.join(", "));
            return Err(reader.error(span, message, PARTS_HELP));
        };
        drop(kinds);

        let is_shorthand = matches!(value.get_ref(), DeValue::String(_));
        Ok(Self {
            entry,
            table: expand_shorthand(entry, value, rest, reader)?,
            is_list_entry: true,
            start_timeout,
            stop_timeout,
            check,
            site,
            is_shorthand,
        })
    }

    pub(crate) fn is_kind(&self, kind: &str) -> bool {
        self.entry.name == kind
    }

    pub(crate) fn read(
        &self,
        reader: &ConfigReader<'_>,
    ) -> Result<(PartKind, ExclusiveResources), ConfigError> {
        // The shorthand form mixes the kind's settings with the common ones, so a hint may suggest either.
        let sibling_settings = if self.is_shorthand { &COMMON_SETTINGS[..] } else { &[] };
        (self.entry.read)(
            ValueDeserializer::from(self.table.clone()),
            &ConfigReader { sibling_settings, ..*reader },
        )
    }
}

/// Returns the table with the settings of the part's kind. A shorthand such as `address = "10.0.0.50/24"` is
/// expanded into a table, which also receives the remaining settings in `rest`. Without a shorthand, `rest`
/// must be empty.
fn expand_shorthand<'t>(
    entry: &PartKindEntry,
    value: Spanned<DeValue<'t>>,
    mut rest: DeTable<'t>,
    reader: ConfigReader<'_>,
) -> Result<Spanned<DeValue<'t>>, ConfigError> {
    let span = value.span();
    if let (Some(shorthand_key), DeValue::String(_)) = (entry.shorthand_setting, value.get_ref()) {
        rest.insert(Spanned::new(span.clone(), Cow::Borrowed(shorthand_key)), value);
        return Ok(Spanned::new(span, DeValue::Table(rest)));
    }
    match rest.keys().next() {
        Some(unknown) => {
            Err(reader.unknown_nested_key_error(unknown.span(), unknown.get_ref(), &COMMON_SETTINGS))
        }
        None => Ok(value),
    }
}

impl ConfigReader<'_> {
    /// Validates the parts of one workload.
    pub(crate) fn read_parts(
        &self,
        raw: &RawWorkload,
        parts: &[RawPart<'_>],
    ) -> Result<Vec<Part>, ConfigError> {
        if parts.is_empty() || (parts.len() > 1 && parts.iter().any(|part| !part.is_list_entry)) {
            let name = raw.name.get_ref();
            let names: Vec<String> = KINDS.iter().map(|entry| format!("`{}`", entry.name)).collect();
            let message = format!("workload `{name}` needs exactly one of {}", names.join(", "));
            return Err(self.error(
                raw.name.span(),
                message,
                "write exactly one of the settings that define how the workload is started. To combine several of these settings, list them in `parts`",
            ));
        }
        parts.iter().map(|part| self.read_part(raw, part)).collect()
    }

    fn read_part(&self, workload: &RawWorkload, part: &RawPart<'_>) -> Result<Part, ConfigError> {
        let [default_start_timeout, default_stop_timeout] = part.entry.default_timeouts;
        let start_timeout = part.start_timeout.as_ref().or(workload.start_timeout.as_ref());
        let stop_timeout = part.stop_timeout.as_ref().or(workload.stop_timeout.as_ref());
        let read_timeout = |text: Option<&SpannedText>, default: Option<Duration>| match text {
            Some(text) => self.read_duration(text).map(Some),
            None => Ok(default),
        };
        Ok(Part {
            start_timeout: read_timeout(start_timeout, default_start_timeout)?,
            stop_timeout: read_timeout(stop_timeout, default_stop_timeout)?,
            has_explicit_stop_timeout: stop_timeout.is_some(),
            kind: part.read(self)?.0,
            check: part.check.clone(),
            site: part.site.as_ref().map(|site| site.get_ref().clone()),
        })
    }
}
