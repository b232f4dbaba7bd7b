//! Parts as they are written: one kind's setting in the workload itself, or a list `parts` of tables with one kind each.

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

/// The list of parts in a workload.
pub(crate) const PARTS_KEY: &str = "parts";
/// The most parts of one workload.
pub(crate) const PARTS_MAX: usize = 16;
/// The settings that a part in a list may have beside its kind.
const OPTIONAL: [&str; 4] = ["start_timeout", "stop_timeout", CHECK_KEY, "site"];
const HELP: &str = "write each part as a table, such as parts = [ { systemd = \"db.service\" }, { address = \"10.0.0.50/24\" } ]";

/// One part.
pub(crate) struct RawPart<'t> {
    entry: &'static PartKindEntry,
    table: Spanned<DeValue<'t>>,
    /// Of a listed one: its own times for a start and a stop.
    listed: Option<[Option<SpannedText>; 2]>,
    check: Option<Probe>,
    pub(crate) site: Option<SpannedText>,
    /// A listed one whose settings stand beside its kind: `{ address = "10.0.0.50/24", interface = "br0" }`.
    is_short: bool,
}

impl<'t> RawPart<'t> {
    /// Takes the parts out of each workload of a file.
    pub(crate) fn take_all(
        document: &mut DeTable<'t>,
        source: ConfigReader<'_>,
    ) -> Result<Vec<Vec<Self>>, ConfigError> {
        let Some(DeValue::Array(workloads)) = document.get_mut("workload").map(Spanned::get_mut) else {
            return Ok(Vec::new());
        };
        let parts = |workload: &mut Spanned<DeValue<'t>>| {
            // A value that is not a table is refused with the rest of the file.
            let DeValue::Table(table) = workload.get_mut() else { return Ok(Vec::new()) };
            Self::of_workload(table, source)
        };
        workloads.iter_mut().map(parts).collect()
    }

    fn of_workload(table: &mut DeTable<'t>, source: ConfigReader<'_>) -> Result<Vec<Self>, ConfigError> {
        let mut parts = Vec::new();
        for entry in KINDS {
            if let Some(value) = table.remove(entry.name) {
                let table = whole(entry, value, DeTable::new(), source)?;
                parts.push(Self { entry, table, listed: None, check: None, site: None, is_short: false });
            }
        }
        let Some(list) = table.remove(PARTS_KEY) else { return Ok(parts) };
        let span = list.span();
        if let Some(alone) = parts.first() {
            let name = alone.entry.name;
            let help = format!("write `{name}` into `parts` too");
            return Err(source.error(
                span,
                format!("a workload cannot have both `{name}` and `parts`"),
                help,
            ));
        }
        let DeValue::Array(list) = list.into_inner() else {
            return Err(source.error(span, "`parts` is not a list", HELP));
        };
        if list.len() > PARTS_MAX {
            let help = "split the parts among several workloads";
            return Err(source.error(span, format!("the workload has more than {PARTS_MAX} parts"), help));
        }
        list.into_iter().map(|part| Self::of_list(part, source)).collect()
    }

    fn of_list(part: Spanned<DeValue<'t>>, source: ConfigReader<'_>) -> Result<Self, ConfigError> {
        let span = part.span();
        let DeValue::Table(mut rest) = part.into_inner() else {
            return Err(source.error(span, "an entry of `parts` is not a table", HELP));
        };
        let mut text = |name| {
            let written =
                rest.remove(name).map(|value| SpannedText::deserialize(ValueDeserializer::from(value)));
            written.transpose().map_err(|error| source.toml_error(&error))
        };
        let limits = [text(OPTIONAL[0])?, text(OPTIONAL[1])?];
        let site = text(OPTIONAL[3])?;
        let check = source.take_check(&mut rest)?;
        let mut found = KINDS.iter().filter_map(|entry| Some((entry, rest.remove(entry.name)?)));
        let (Some((entry, value)), None) = (found.next(), found.next()) else {
            let known: Vec<&str> = KINDS.iter().map(|entry| entry.name).chain(OPTIONAL).collect();
            if let Some(slip) = rest.keys().find(|key| !known.contains(&key.get_ref().as_ref())) {
                return Err(source.unknown_nested_key_error(slip.span(), slip.get_ref(), &known));
            }
            let names: Vec<String> = KINDS.iter().map(|entry| format!("`{}`", entry.name)).collect();
            let what = format!("an entry of `parts` needs exactly one of {}", names.join(", "));
            return Err(source.error(span, what, HELP));
        };
        drop(found);
        let is_short = matches!(value.get_ref(), DeValue::String(_));
        Ok(Self {
            entry,
            table: whole(entry, value, rest, source)?,
            listed: Some(limits),
            check,
            site,
            is_short,
        })
    }

    pub(crate) fn is_kind(&self, kind: &str) -> bool {
        self.entry.name == kind
    }

    pub(crate) fn read(
        &self,
        source: &ConfigReader<'_>,
    ) -> Result<(PartKind, ExclusiveResources), ConfigError> {
        // The table of a short part is that of the list, too.
        let beside = if self.is_short { &OPTIONAL[..] } else { &[] };
        (self.entry.read)(
            ValueDeserializer::from(self.table.clone()),
            &ConfigReader { sibling_settings: beside, ..*source },
        )
    }
}

/// The kind's table, also where it is shortened to one value, with `rest` beside it.
fn whole<'t>(
    entry: &PartKindEntry,
    value: Spanned<DeValue<'t>>,
    mut rest: DeTable<'t>,
    source: ConfigReader<'_>,
) -> Result<Spanned<DeValue<'t>>, ConfigError> {
    let span = value.span();
    if let (Some(short), DeValue::String(_)) = (entry.shorthand_setting, value.get_ref()) {
        rest.insert(Spanned::new(span.clone(), Cow::Borrowed(short)), value);
        return Ok(Spanned::new(span, DeValue::Table(rest)));
    }
    match rest.keys().next() {
        Some(unknown) => Err(source.unknown_nested_key_error(unknown.span(), unknown.get_ref(), &OPTIONAL)),
        None => Ok(value),
    }
}

impl ConfigReader<'_> {
    /// The parts of a workload.
    pub(crate) fn read_parts(
        &self,
        raw: &RawWorkload,
        parts: &[RawPart<'_>],
    ) -> Result<Vec<Part>, ConfigError> {
        if parts.is_empty() || (parts.len() > 1 && parts.iter().any(|part| part.listed.is_none())) {
            let name = raw.name.get_ref();
            let names: Vec<String> = KINDS.iter().map(|entry| format!("`{}`", entry.name)).collect();
            let what = format!("workload `{name}` needs exactly one of {}", names.join(", "));
            return Err(self.error(
                raw.name.span(),
                what,
                "write exactly one of the settings that define how the workload is started. To combine several of these settings, write them into `parts`",
            ));
        }
        parts.iter().map(|part| self.part(raw, part)).collect()
    }

    fn part(&self, raw: &RawWorkload, part: &RawPart<'_>) -> Result<Part, ConfigError> {
        let [start, stop] = part.entry.default_timeouts;
        let [own_start, own_stop] =
            part.listed.as_ref().map_or([None, None], |[start, stop]| [start.as_ref(), stop.as_ref()]);
        let limit = |own: Option<&SpannedText>, all: Option<&SpannedText>, otherwise: Option<Duration>| {
            own.or(all).map_or(Ok(otherwise), |text| self.read_duration(text).map(Some))
        };
        Ok(Part {
            start_timeout: limit(own_start, raw.start_timeout.as_ref(), start)?,
            stop_timeout: limit(own_stop, raw.stop_timeout.as_ref(), stop)?,
            has_explicit_stop_timeout: own_stop.is_some() || raw.stop_timeout.is_some(),
            kind: part.read(self)?.0,
            check: part.check.clone(),
            site: part.site.as_ref().map(|site| site.get_ref().clone()),
        })
    }
}
