//! `[orders]`: whether signed orders are accepted.

use serde::Deserialize;
use toml::Spanned;

use crate::error::ConfigError;
use crate::operator::Operator;
use crate::order::Verb;
use crate::setting::{Setting, Table};
use crate::source::{Source, Text};

pub(crate) const TABLE: Table = Table::new(
    "[orders]",
    "With this table, the agents accept signed commands from the broker of [telemetry].",
    &[Setting::new("two_operators", "list of commands", "none", "[\"fence\"]")
        .means("commands that two operators must sign")],
);

/// That signed orders are accepted, and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Orders {
    two_operators: Vec<Verb>,
}

impl Orders {
    /// How many operators have to sign such an order.
    #[must_use]
    pub fn signatures(&self, verb: Verb) -> usize {
        if self.two_operators.contains(&verb) { 2 } else { 1 }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct RawOrders {
    #[serde(default)]
    two_operators: Vec<Text>,
}

impl Source<'_> {
    pub(crate) fn orders(
        &self,
        raw: &Spanned<RawOrders>,
        has_telemetry: bool,
        operators: &[Operator],
    ) -> Result<Orders, ConfigError> {
        if !has_telemetry {
            let what = "[orders] needs [telemetry], which is missing";
            return Err(self.error(raw.span(), what, "add [telemetry], or remove [orders]"));
        }
        if operators.is_empty() {
            let what = "[orders] needs an [[operator]], which is missing";
            return Err(self.error(raw.span(), what, "add an [[operator]], or remove [orders]"));
        }
        let (two, known) = (raw.get_ref().two_operators.iter(), Verb::within(crate::order::Reach::Page));
        let two_operators = two.map(|name| self.choice(name, "command", &known)).collect::<Result<_, _>>()?;
        if let (Some(first), [only]) = (raw.get_ref().two_operators.first(), operators) {
            let what = format!("`two_operators` needs two operators, but `{}` is the only one", only.name);
            return Err(self.error(
                first.span(),
                what,
                "add another [[operator]], or remove `two_operators`",
            ));
        }
        Ok(Orders { two_operators })
    }
}
