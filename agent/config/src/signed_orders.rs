//! `[orders]`: whether signed orders are accepted.

use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::operator::Operator;
use crate::order::OrderKind;
use crate::setting::{Setting, SettingsTable};

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[orders]",
    "With this table, the agents accept signed commands from the broker of [telemetry].",
    &[Setting::new("two_operators", "list of commands", "none", "[\"fence\"]")
        .with_description("commands that two operators must sign")],
);

/// That signed orders are accepted, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SignedOrderSettings {
    two_operators: Vec<OrderKind>,
}

impl SignedOrderSettings {
    /// How many operators have to sign such an order.
    #[must_use]
    pub fn required_signatures(&self, verb: OrderKind) -> usize {
        if self.two_operators.contains(&verb) { 2 } else { 1 }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawOrders {
    #[serde(default)]
    two_operators: Vec<SpannedText>,
}

impl ConfigReader<'_> {
    pub(crate) fn read_signed_orders(
        &self,
        raw: &Spanned<RawOrders>,
        has_telemetry: bool,
        operators: &[Operator],
    ) -> Result<SignedOrderSettings, ConfigError> {
        if !has_telemetry {
            let what = "[orders] needs [telemetry], which is missing";
            return Err(self.error(raw.span(), what, "add [telemetry], or remove [orders]"));
        }
        if operators.is_empty() {
            let what = "[orders] needs an [[operator]], which is missing";
            return Err(self.error(raw.span(), what, "add an [[operator]], or remove [orders]"));
        }
        let (two, known) = (
            raw.get_ref().two_operators.iter(),
            OrderKind::available_from(crate::order::OrderAccess::WebPage),
        );
        let two_operators =
            two.map(|name| self.read_choice(name, "command", &known)).collect::<Result<_, _>>()?;
        if let (Some(first), [only]) = (raw.get_ref().two_operators.first(), operators) {
            let what = format!("`two_operators` needs two operators, but `{}` is the only one", only.name);
            return Err(self.error(
                first.span(),
                what,
                "add another [[operator]], or remove `two_operators`",
            ));
        }
        Ok(SignedOrderSettings { two_operators })
    }
}
