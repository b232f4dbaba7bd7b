//! Orders that wait for a second operator. The agent that has checked the first token keeps the order until its host reboots, and the page of every
//! host can read, approve or withdraw it.
//!
//! Decides: whether a change of such an order counts (SAFE-7). Never: reads a clock, or checks a token.

use palisade_os::time::duration_ms;
use serde::{Deserialize, Serialize};

use super::UnresolvedOrder;
use super::signed::VALIDITY_MAX;
use crate::tokens::TokenRole;

/// A GET lists each [`HeldOrder`] order of a host. A POST takes a [`HeldOrderRequest`].
pub const HELD_ORDERS_PATH: &str = "/v1/waiting";
/// The most orders that an agent keeps (SAFE-12).
const HELD_MAX: usize = 32;

/// An order that waits, or has waited within the last minutes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldOrder {
    /// The id that the page has given it.
    pub id: String,
    /// The order.
    #[serde(rename = "wanted")]
    pub order: UnresolvedOrder,
    /// The operators who have given it.
    #[serde(rename = "by")]
    pub given_by: Vec<String>,
    /// How long ago the first of them did.
    pub age_ms: u64,
    /// What has become of it.
    pub state: HeldOrderState,
}

/// What has become of an order that needs two operators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldOrderState {
    /// It still needs the second one.
    Waiting,
    /// The agent of the second one carries it out.
    Approved,
    /// It was taken on, with these words.
    Accepted(String),
    /// It was refused, for this reason.
    Rejected(String),
    /// This operator has taken it back.
    Withdrawn(String),
}

/// A request about such an order.
#[derive(Serialize, Deserialize)]
pub struct HeldOrderRequest {
    /// The id of the order.
    pub id: String,
    /// The token of the operator. It is empty between hosts, because a token counts only on its own host.
    pub token: String,
    /// What is to happen.
    #[serde(rename = "act")]
    pub action: HeldOrderAction,
}

/// What is to happen to an order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldOrderAction {
    /// The first operator gives it.
    Hold(UnresolvedOrder),
    /// The second operator gives it.
    Approve,
    /// An operator takes it back.
    Withdraw,
    /// An agent tells the one that keeps the order.
    #[serde(rename = "tell")]
    ReportChange(HeldOrderChange),
}

/// What an agent has found out about an order.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HeldOrderChange {
    /// An operator with this name and role approves it.
    Approved(String, TokenRole),
    /// An operator with this name and role withdraws it.
    Withdrawn(String, TokenRole),
    /// Whether it was taken on, and the words of the answer.
    Answered(bool, String),
}

/// The orders that one agent keeps. Times are in ms, by a clock that is never set.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct HeldOrderStore(Vec<WaitingOrder>);

#[derive(Clone, Serialize, Deserialize)]
struct WaitingOrder {
    held: HeldOrder,
    given_ms: u64,
    /// The hash of the first operator's token.
    sha256: String,
}

impl HeldOrderStore {
    /// The orders of the last minutes.
    pub fn recent(&mut self, now_ms: u64) -> Vec<HeldOrder> {
        self.0.iter_mut().for_each(|kept| kept.held.age_ms = now_ms.saturating_sub(kept.given_ms));
        // The pages of other hosts still have to read the end of an order that was approved at the last moment.
        let limit_ms = |held: &HeldOrder| {
            duration_ms(VALIDITY_MAX) * if held.state == HeldOrderState::Waiting { 1 } else { 2 }
        };
        self.0.retain(|kept| kept.held.age_ms <= limit_ms(&kept.held));
        self.0.iter().map(|kept| kept.held.clone()).collect()
    }

    /// Keeps the order of an operator, whose token has this hash.
    ///
    /// # Errors
    /// Too many orders wait, or the id is taken.
    pub fn hold(
        &mut self,
        id: &str,
        wanted: UnresolvedOrder,
        (by, sha256): (&str, &str),
        now_ms: u64,
    ) -> Result<HeldOrder, String> {
        if self.recent(now_ms).iter().any(|held| held.id == id) {
            return Err("a command with this id was given before".to_owned());
        }
        if self.0.len() >= HELD_MAX {
            let over = self.0.iter().position(|kept| kept.held.state != HeldOrderState::Waiting);
            self.0.remove(over.ok_or("too many commands wait for a second operator. Withdraw one")?);
        }
        let held = HeldOrder {
            id: id.to_owned(),
            order: wanted,
            given_by: vec![by.to_owned()],
            age_ms: 0,
            state: HeldOrderState::Waiting,
        };
        self.0.push(WaitingOrder { held: held.clone(), given_ms: now_ms, sha256: sha256.to_owned() });
        Ok(held)
    }

    /// Returns the order after the change. `is_valid` says whether the token with this hash still is.
    ///
    /// # Errors
    /// Why the change does not count.
    pub fn apply_change(
        &mut self,
        id: &str,
        change: HeldOrderChange,
        is_valid: impl Fn(&str) -> bool,
        now_ms: u64,
    ) -> Result<HeldOrder, String> {
        self.recent(now_ms);
        let WaitingOrder { held, sha256, .. } = self
            .0
            .iter_mut()
            .find(|kept| kept.held.id == id)
            .ok_or("this command has expired. Give it again")?;
        held.state = match (change, &held.state) {
            (HeldOrderChange::Answered(true, words), HeldOrderState::Approved) => {
                HeldOrderState::Accepted(words)
            }
            (HeldOrderChange::Answered(false, words), HeldOrderState::Approved) => {
                HeldOrderState::Rejected(words)
            }
            (HeldOrderChange::Approved(by, role) | HeldOrderChange::Withdrawn(by, role), _)
                if !role.can_give(held.order.kind) =>
            {
                return Err(format!(
                    "the token of {by} has the role {role}, which may not give this command"
                ));
            }
            (HeldOrderChange::Withdrawn(by, _), HeldOrderState::Waiting) => HeldOrderState::Withdrawn(by),
            (HeldOrderChange::Approved(by, _), HeldOrderState::Waiting) => {
                if held.given_by.iter().any(|first| first.eq_ignore_ascii_case(&by)) {
                    return Err(format!("{by} has given this command, so another operator must approve it"));
                }
                if !is_valid(sha256) {
                    return Err("the token of the first operator is no longer valid. Give the command again"
                        .to_owned());
                }
                held.given_by.push(by);
                HeldOrderState::Approved
            }
            (
                HeldOrderChange::Approved(..)
                | HeldOrderChange::Withdrawn(..)
                | HeldOrderChange::Answered(..),
                _,
            ) => {
                return Err("this command no longer waits for an approval".to_owned());
            }
        };
        Ok(held.clone())
    }
}

#[cfg(test)]
mod tests {
    use palisade_config::OrderKind;

    use super::*;

    #[test]
    fn safe_7_only_another_operator_approves_an_order_once_and_in_time() {
        let (name, to, reason) = ("b".to_owned(), String::new(), "hangs".to_owned());
        let fence = UnresolvedOrder {
            kind: OrderKind::Fence,
            subject: name,
            target_host: to,
            duration_ms: 0,
            restore_point: None,
            question: None,
            reason,
        };
        let approves = |by: &str, role| HeldOrderChange::Approved(by.to_owned(), role);
        let (bert, withdraws) = (
            || approves("bert", TokenRole::Operate),
            || HeldOrderChange::Withdrawn("anna".into(), TokenRole::Operate),
        );
        for (changes, is_valid, now_ms, counts) in [
            (vec![bert()], true, 600_000, true),
            (vec![bert()], true, 600_001, false),
            (vec![bert()], false, 1, false),
            (vec![approves("ANNA", TokenRole::Operate)], true, 1, false),
            (vec![approves("dora", TokenRole::Drill)], true, 1, false),
            (vec![bert(), approves("carl", TokenRole::Operate)], true, 1, false),
            (vec![withdraws(), bert()], true, 1, false),
            (vec![bert(), withdraws()], true, 1, false),
            (vec![HeldOrderChange::Answered(true, String::new())], true, 1, false),
            (vec![bert(), HeldOrderChange::Answered(true, String::new())], true, 1, true),
        ] {
            let mut orders = HeldOrderStore::default();
            orders.hold("1", fence.clone(), ("anna", "hash"), 0).unwrap();
            let mut all: Vec<_> = changes
                .iter()
                .map(|one| orders.apply_change("1", one.clone(), |_| is_valid, now_ms))
                .collect();
            assert_eq!(all.pop().unwrap().is_ok(), counts, "{changes:?} at {now_ms}");
        }
    }
}
