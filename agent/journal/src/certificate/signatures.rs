//! Extracts the statements and commands of operators from journal records, and verifies their signatures.

use palisade_client::host_off_statement::{self, HostOffStatement, StatementError};
use palisade_client::order::signed::{SIGNATURE_NAMESPACE, SignableOrder, split_signatures};
use palisade_config::Operator;
use palisade_core::record::{self, Event};

use crate::JournalLine;

/// A statement or a signed command of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorAction {
    /// The number of the record that contains the action.
    pub record_number: u64,
    /// What the operator did, such as "stated that host b is off (checked: no power cord)".
    pub description: String,
    /// The names of the known operators who signed, or `None` if there are none.
    pub signer: Option<String>,
    /// Whether there is a signature by a key that belongs to none of the given operators.
    pub has_unknown_key: bool,
}

/// Returns all operator actions in `entries`. If a statement is malformed or does not match its signature,
/// the error has the index of the record and the reason.
pub fn verify_operator_actions(
    entries: &[JournalLine],
    operators: &[Operator],
) -> Result<Vec<OperatorAction>, (usize, String)> {
    let mut actions = Vec::new();
    for (index, entry) in entries.iter().enumerate() {
        let Ok(Event::Operator(record::Operator { statement: Some(signed_text), .. })) =
            serde_json::from_value(entry.event.clone())
        else {
            continue;
        };
        let (text, signatures) = split_signatures(&signed_text);
        let order = SignableOrder::parse(text).ok();
        let namespace =
            if order.is_some() { SIGNATURE_NAMESPACE } else { host_off_statement::STATEMENT_NAMESPACE };
        let description = match order {
            Some(order) => format!("gave the command `{}`", order.describe()),
            None => {
                let parsed = HostOffStatement::parse(text).map_err(|error| (index, error.to_string()))?;
                format!("stated that host {} is off (checked: {})", parsed.host, parsed.evidence)
            }
        };
        let mut signers = Vec::new();
        let mut has_unknown_key = false;
        for signature in signatures {
            match host_off_statement::verify_signer(namespace, operators, text, signature) {
                Ok(operator) => signers.push(operator.name.as_str()),
                Err(StatementError::UnknownSigner) => has_unknown_key = true,
                Err(error) => return Err((index, error.to_string())),
            }
        }
        let signer = if signers.is_empty() { None } else { Some(signers.join(" and ")) };
        actions.push(OperatorAction { record_number: entry.number, description, signer, has_unknown_key });
    }
    Ok(actions)
}
