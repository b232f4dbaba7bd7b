//! Splits `[[device]]` and `[[probe]]` tables, whose valid settings depend on their `kind`.
//!
//! The settings that all kinds share are deserialised at once. The remaining settings stay as TOML until the
//! kind is known.

use core::ops::Range;

use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::{DeTable, DeValue, ValueDeserializer};

use crate::config_reader::ConfigReader;
use crate::error::ConfigError;
use crate::setting::Setting;

/// An unvalidated table whose common settings have the type `C`.
pub(crate) struct RawTableWithKind<'t, C> {
    /// The settings that every kind has.
    pub(crate) common: C,
    /// The settings that are specific to the kind.
    pub(crate) kind_settings: Spanned<DeTable<'t>>,
}

impl<'t, C: DeserializeOwned> RawTableWithKind<'t, C> {
    /// Removes all `[[name]]` tables from `document`, and splits each. A value that is not a list of tables
    /// is left in place, and is rejected when the rest of the document is deserialised.
    pub(crate) fn take_all_from_document(
        document: &mut DeTable<'t>,
        name: &str,
        common_settings: &[Setting],
        reader: ConfigReader<'_>,
    ) -> Result<Vec<Self>, ConfigError> {
        let is_table = |value: &Spanned<DeValue<'t>>| matches!(value.get_ref(), DeValue::Table(_));
        let tables = match document.get(name).map(Spanned::get_ref) {
            Some(DeValue::Array(list)) if list.iter().all(is_table) => list.to_vec(),
            _ => return Ok(Vec::new()),
        };
        document.remove(name);
        tables
            .into_iter()
            .filter_map(|table| Self::from_value(table, common_settings, reader).transpose())
            .collect()
    }

    /// Splits one table. Returns `None` if `value` is not a table.
    pub(crate) fn from_value(
        value: Spanned<DeValue<'t>>,
        common_settings: &[Setting],
        reader: ConfigReader<'_>,
    ) -> Result<Option<Self>, ConfigError> {
        let span = value.span();
        let DeValue::Table(mut kind_settings) = value.into_inner() else { return Ok(None) };
        let mut common = DeTable::new();
        for setting in common_settings {
            if let Some((key, value)) = kind_settings.remove_entry(setting.name) {
                common.insert(key, value);
            }
        }
        let common = ValueDeserializer::from(Spanned::new(span.clone(), DeValue::Table(common)));
        let common = C::deserialize(common).map_err(|error| reader.toml_error(&error))?;
        Ok(Some(Self { common, kind_settings: Spanned::new(span, kind_settings) }))
    }
}

impl<C> RawTableWithKind<'_, C> {
    /// Returns the byte range of the value of a kind-specific setting.
    pub(crate) fn setting_span(&self, setting: &str) -> Option<Range<usize>> {
        self.kind_settings.get_ref().get(setting).map(Spanned::span)
    }
}
