//! The operators' words in the records, and whose signature is under each.

use palisade_client::host_off_statement::{self, HostOffStatement, StatementError};
use palisade_client::order::signed::{SIGNATURE_NAMESPACE, SignableOrder, split_signatures};
use palisade_config::Operator;
use palisade_core::record::{self, Event};

use crate::JournalLine;

/// A statement or a signed command of an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OperatorAction {
    /// The record.
    pub record_number: u64,
    /// What the operator did, such as "stated that host b is off (checked: no power cord)".
    pub description: String,
    /// Whose signature it is; `None`: nobody signed.
    pub signer: Option<String>,
    /// Signed, but by a key that was not given: whose word it is cannot be told.
    pub has_unknown_key: bool,
}

/// Every statement. A signature that does not fit the words above it is an error, at the place of its record.
pub fn verify_operator_actions(
    entries: &[JournalLine],
    operators: &[Operator],
) -> Result<Vec<OperatorAction>, (usize, String)> {
    let mut words = Vec::new();
    for (at, entry) in entries.iter().enumerate() {
        let Ok(Event::Operator(record::Operator { statement: Some(stated), .. })) =
            serde_json::from_value(entry.event.clone())
        else {
            continue;
        };
        let (text, signatures) = split_signatures(&stated);
        let order = SignableOrder::parse(text).ok();
        let purpose =
            if order.is_some() { SIGNATURE_NAMESPACE } else { host_off_statement::STATEMENT_NAMESPACE };
        let deed = match order {
            Some(order) => format!("gave the command `{}`", order.describe()),
            None => {
                let parsed = HostOffStatement::parse(text).map_err(|refusal| (at, refusal.to_string()))?;
                format!("stated that host {} is off (checked: {})", parsed.host, parsed.evidence)
            }
        };
        let (mut signers, mut unknown_key) = (Vec::new(), false);
        for signature in signatures {
            match host_off_statement::verify_signer(purpose, operators, text, signature) {
                Ok(operator) => signers.push(operator.name.as_str()),
                Err(StatementError::UnknownSigner) => unknown_key = true,
                Err(refusal) => return Err((at, refusal.to_string())),
            }
        }
        let signer = (!signers.is_empty()).then(|| signers.join(" and "));
        words.push(OperatorAction {
            record_number: entry.number,
            description: deed,
            signer,
            has_unknown_key: unknown_key,
        });
    }
    Ok(words)
}
