//! Reads `[orders]`, which enables signed commands, and lists those that two operators must sign.

use serde::Deserialize;
use toml::Spanned;

use crate::config_reader::{ConfigReader, SpannedText};
use crate::error::ConfigError;
use crate::operator::Operator;
use crate::order::{OrderAccess, OrderKind};
use crate::setting::{Setting, SettingsTable};

pub(crate) const TABLE: SettingsTable = SettingsTable::new(
    "[orders]",
    "Makes the agents accept signed commands from the [telemetry] broker.",
    &[Setting::new("two_operators", "list of commands", "none", "[\"fence\"]")
        .with_description("commands that two operators must sign")],
);

/// The settings for signed commands.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SignedOrderSettings {
    two_operators: Vec<OrderKind>,
}

impl SignedOrderSettings {
    /// Returns how many operators must sign an order of this kind.
    #[must_use]
    pub fn required_signatures(&self, kind: OrderKind) -> usize {
        if self.two_operators.contains(&kind) { 2 } else { 1 }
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
            let message = "[orders] needs [telemetry], which is missing";
            return Err(self.error(raw.span(), message, "add [telemetry], or remove [orders]"));
        }
        if operators.is_empty() {
            let message = "[orders] needs an [[operator]], which is missing";
            return Err(self.error(raw.span(), message, "add an [[operator]], or remove [orders]"));
        }

        let commands = OrderKind::available_from(OrderAccess::WebPage);
        let two_operators = raw
            .get_ref()
            .two_operators
            .iter()
            .map(|name| self.read_choice(name, "command", &commands))
            .collect::<Result<_, _>>()?;
        if let (Some(first), [only]) = (raw.get_ref().two_operators.first(), operators) {
            let message = format!("`two_operators` needs two operators, but `{}` is the only one", only.name);
            return Err(self.error(
                first.span(),
                message,
                "add another [[operator]], or remove `two_operators`",
            ));
        }
        Ok(SignedOrderSettings { two_operators })
    }
}
