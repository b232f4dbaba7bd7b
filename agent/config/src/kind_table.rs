//! `[[device]]` and `[[probe]]`: tables whose `kind` decides which settings they have, beside those of every kind.

use core::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::setting::Setting;

/// One of them as it is written.
pub(crate) struct RawTableWithKind<'t, C> {
    /// The settings that every kind has.
    pub(crate) common: C,
    /// The rest.
    pub(crate) kind_settings: Spanned<DeTable<'t>>,
}

impl<'t, C: DeserializeOwned> RawTableWithKind<'t, C> {
    /// Takes all of one name out of a file. What is not a list of tables stays there, and is refused with the rest.
    pub(crate) fn take_all_from_document(
        document: &mut DeTable<'t>,
        name: &str,
        settings: &[Setting],
        source: ConfigReader<'_>,
    ) -> Result<Vec<Self>, ConfigError> {
        let is_table = |value: &Spanned<DeValue<'t>>| matches!(value.get_ref(), DeValue::Table(_));
        let tables = match document.get(name).map(Spanned::get_ref) {
            Some(DeValue::Array(list)) if list.iter().all(is_table) => list.to_vec(),
            _ => return Ok(Vec::new()),
        };
        document.remove(name);
        tables.into_iter().filter_map(|table| Self::from_value(table, settings, source).transpose()).collect()
    }

    /// One of them; `None`: it is not a table.
    pub(crate) fn from_value(
        value: Spanned<DeValue<'t>>,
        settings: &[Setting],
        source: ConfigReader<'_>,
    ) -> Result<Option<Self>, ConfigError> {
        let span = value.span();
        let DeValue::Table(mut own) = value.into_inner() else { return Ok(None) };
        let mut common = DeTable::new();
        for setting in settings {
            if let Some((key, value)) = own.remove_entry(setting.name) {
                common.insert(key, value);
            }
        }
        let common = ValueDeserializer::from(Spanned::new(span.clone(), DeValue::Table(common)));
        let common = C::deserialize(common).map_err(|error| source.toml_error(&error))?;
        Ok(Some(Self { common, kind_settings: Spanned::new(span, own) }))
    }
}

impl<C> RawTableWithKind<'_, C> {
    /// Where one of its own settings stands.
    pub(crate) fn setting_span(&self, setting: &str) -> Option<Range<usize>> {
        self.kind_settings.get_ref().get(setting).map(Spanned::span)
    }
}
