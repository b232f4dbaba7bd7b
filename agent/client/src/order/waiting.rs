//! Holds the orders (operator commands) that need the approval of a second operator.
//!
//! The agent that has checked the first operator's token keeps the order, at most until its host reboots. The
//! web UI of any host can read, approve or withdraw the order.
//!
//! This module decides whether such a change is allowed, because only an authorised and recent order may have
//! an effect (SAFE-7). The caller supplies the time and checks the tokens.

use palisade_os::time::duration_ms;
use serde::{Deserialize, Serialize};

use super::UnresolvedOrder;
use super::signed::VALIDITY_MAX;
use crate::tokens::TokenRole;

/// The API path of the held orders. A GET lists each [`HeldOrder`], and a POST takes a [`HeldOrderRequest`].
pub const HELD_ORDERS_PATH: &str = "/v1/waiting";
/// The maximum number of orders that an agent keeps. Everything held in memory must be bounded (SAFE-12).
const HELD_MAX: usize = 32;

/// An order that is waiting for a second operator, or was until recently.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldOrder {
    /// The id that the web UI has assigned to the order.
    pub id: String,
    /// The order.
    #[serde(rename = "wanted")]
    pub order: UnresolvedOrder,
    /// The operators who have given or approved the order.
    #[serde(rename = "by")]
    pub given_by: Vec<String>,
    /// How long ago the first operator gave the order.
    pub age_ms: u64,
    /// The state of the order.
    pub state: HeldOrderState,
}

/// The state of an order that needs two operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldOrderState {
    /// The order still needs the second operator.
    Waiting,
    /// The second operator has approved, and that operator's agent is executing the order.
    Approved,
    /// The order was accepted, with this message.
    Accepted(String),
    /// The order was refused for this reason.
    Rejected(String),
    /// This operator has withdrawn the order.
    Withdrawn(String),
}

/// A request to create or change a held order.
#[derive(Serialize, Deserialize)]
pub struct HeldOrderRequest {
    /// The id of the order.
    pub id: String,
    /// The operator's token. Empty in requests between hosts, because a token is valid only on its own host.
    pub token: String,
    /// The requested action.
    #[serde(rename = "act")]
    pub action: HeldOrderAction,
}

/// An action on a held order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldOrderAction {
    /// The first operator gives the order.
    Hold(UnresolvedOrder),
    /// The second operator approves the order.
    Approve,
    /// An operator withdraws the order.
    Withdraw,
    /// Another agent reports a change to the agent that holds the order.
    #[serde(rename = "tell")]
    ReportChange(HeldOrderChange),
}

/// A change to a held order. The reporting agent has already checked the operator's token.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldOrderChange {
    /// The operator with this name and role approves the order.
    Approved(String, TokenRole),
    /// The operator with this name and role withdraws the order.
    Withdrawn(String, TokenRole),
    /// The order was executed. The fields say whether it was accepted, and with which message.
    Answered(bool, String),
}

/// The orders that one agent holds. Times are in milliseconds on a monotonic clock.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct HeldOrderStore(Vec<StoredOrder>);

#[derive(Clone, Serialize, Deserialize)]
struct StoredOrder {
    held: HeldOrder,
    /// When the first operator gave the order.
    given_ms: u64,
    /// The hash of the first operator's token.
    sha256: String,
}

impl HeldOrderStore {
    /// Drops the expired orders, and returns the others.
    pub fn recent(&mut self, now_ms: u64) -> Vec<HeldOrder> {
        for stored in &mut self.0 {
            stored.held.age_ms = now_ms.saturating_sub(stored.given_ms);
        }
        // An order that has been approved or withdrawn is kept twice as long, so that other hosts can still
        // read the result of an order that was approved at the last moment.
        self.0.retain(|stored| {
            let factor = if stored.held.state == HeldOrderState::Waiting { 1 } else { 2 };
            stored.held.age_ms <= factor * duration_ms(VALIDITY_MAX)
        });
        self.0.iter().map(|stored| stored.held.clone()).collect()
    }

    /// Stores the order of the first `operator`, whose token has the hash `sha256`.
    ///
    /// # Errors
    /// Fails if too many orders are waiting, or if the id is already in use.
    pub fn hold(
        &mut self,
        id: &str,
        order: UnresolvedOrder,
        (operator, sha256): (&str, &str),
        now_ms: u64,
    ) -> Result<HeldOrder, String> {
        if self.recent(now_ms).iter().any(|held| held.id == id) {
            return Err("a command with this id has already been submitted".to_owned());
        }
        if self.0.len() >= HELD_MAX {
            let oldest_decided_index =
                self.0.iter().position(|stored| stored.held.state != HeldOrderState::Waiting);
            self.0.remove(
                oldest_decided_index
                    .ok_or("too many commands are waiting for a second operator. Withdraw one")?,
            );
        }
        let held = HeldOrder {
            id: id.to_owned(),
            order,
            given_by: vec![operator.to_owned()],
            age_ms: 0,
            state: HeldOrderState::Waiting,
        };
        self.0.push(StoredOrder { held: held.clone(), given_ms: now_ms, sha256: sha256.to_owned() });
        Ok(held)
    }

    /// Applies `change`, and returns the updated order. `is_token_valid` says whether the token with a given
    /// hash is still valid.
    ///
    /// # Errors
    /// Returns the reason why the change is not allowed.
    pub fn apply_change(
        &mut self,
        id: &str,
        change: HeldOrderChange,
        is_token_valid: impl Fn(&str) -> bool,
        now_ms: u64,
    ) -> Result<HeldOrder, String> {
        self.recent(now_ms);
        let StoredOrder { held, sha256, .. } = self
            .0
            .iter_mut()
            .find(|stored| stored.held.id == id)
            .ok_or("this command has expired. Submit it again")?;
        held.state = match (change, &held.state) {
            (HeldOrderChange::Answered(true, message), HeldOrderState::Approved) => {
                HeldOrderState::Accepted(message)
            }
            (HeldOrderChange::Answered(false, message), HeldOrderState::Approved) => {
                HeldOrderState::Rejected(message)
            }
            (HeldOrderChange::Approved(operator, role) | HeldOrderChange::Withdrawn(operator, role), _)
                if !role.can_give(held.order.kind) =>
            {
                return Err(format!(
                    "the token of {operator} has the role {role}, which may not run this command"
                ));
            }
            (HeldOrderChange::Withdrawn(operator, _), HeldOrderState::Waiting) => {
                HeldOrderState::Withdrawn(operator)
            }
            (HeldOrderChange::Approved(operator, _), HeldOrderState::Waiting) => {
                if held.given_by.iter().any(|first| first.eq_ignore_ascii_case(&operator)) {
                    return Err(format!(
                        "{operator} has submitted this command, so another operator must approve it"
                    ));
                }
                if !is_token_valid(sha256) {
                    return Err(
                        "the token of the first operator is no longer valid. Submit the command again"
                            .to_owned(),
                    );
                }
                held.given_by.push(operator);
                HeldOrderState::Approved
            }
            (
                HeldOrderChange::Approved(..)
                | HeldOrderChange::Withdrawn(..)
                | HeldOrderChange::Answered(..),
                _,
            ) => {
                return Err("this command is no longer waiting for approval".to_owned());
            }
        };
        Ok(held.clone())
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::OrderKind;

    use super::*;

    /// SAFE-7: an approval must come from a different, authorised operator, in time, and only once.
    #[test]
    fn safe_7_only_a_valid_approval_is_accepted() {
        let fence = UnresolvedOrder {
            kind: OrderKind::Fence,
            subject: "b".to_owned(),
            target_host: String::new(),
            duration_ms: 0,
            restore_point: None,
            question: None,
            reason: "hangs".to_owned(),
        };
        let approval_by = |operator: &str, role| HeldOrderChange::Approved(operator.to_owned(), role);
        let approval_by_bert = || approval_by("bert", TokenRole::Operate);
        let withdrawal_by_anna = || HeldOrderChange::Withdrawn("anna".into(), TokenRole::Operate);
        for (changes, is_valid, now_ms, is_allowed) in [
            (vec![approval_by_bert()], true, 600_000, true),
            (vec![approval_by_bert()], true, 600_001, false),
            (vec![approval_by_bert()], false, 1, false),
            (vec![approval_by("ANNA", TokenRole::Operate)], true, 1, false),
            (vec![approval_by("dora", TokenRole::Drill)], true, 1, false),
            (vec![approval_by_bert(), approval_by("carl", TokenRole::Operate)], true, 1, false),
            (vec![withdrawal_by_anna(), approval_by_bert()], true, 1, false),
            (vec![approval_by_bert(), withdrawal_by_anna()], true, 1, false),
            (vec![HeldOrderChange::Answered(true, String::new())], true, 1, false),
            (vec![approval_by_bert(), HeldOrderChange::Answered(true, String::new())], true, 1, true),
        ] {
            let mut orders = HeldOrderStore::default();
            orders.hold("1", fence.clone(), ("anna", "hash"), 0).unwrap();
            let mut results: Vec<_> = changes
                .iter()
                .map(|change| orders.apply_change("1", change.clone(), |_| is_valid, now_ms))
                .collect();
            assert_eq!(results.pop().unwrap().is_ok(), is_allowed, "{changes:?} at {now_ms}");
        }
    }
}
