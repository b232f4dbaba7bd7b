//! The orders that were given here, and those that wait for a second operator on any host.
//!
//! `submission` sends an order, `preview` says what it would do, `result` whether it has done that, and `tracking` asks until each order has ended.
//! The agent checks the tokens or the signatures, and how many operators an order needs. Its journal is the record.

mod preview;
mod result;
mod submission;
mod tracking;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use palisade_client::order::UnresolvedOrder;
use palisade_client::order::signed::{OrderAnswer, VALIDITY_MAX};
use palisade_client::order::waiting::{HeldOrder, HeldOrderState};
use palisade_config::OrderKind;
use serde::{Deserialize, Serialize};

use crate::request_error::{RequestError, RequestErrorKind};
use crate::storage;
pub(crate) use preview::{OrderPreview, preview};
use result::OrderBaseline;
pub(crate) use result::{ByteProgress, OrderOutcome};
pub(crate) use submission::{NewOrder, approve, parse_order, parse_order_kind, submit, withdraw};
pub(crate) use tracking::{follow_up_records, track_orders};

/// The most orders that are kept. One that is younger than [`VALIDITY_MAX`] is never dropped.
const ORDERS_MAX: usize = 200;
/// A host answers an order within this time, if it has received it.
const ANSWER_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OrderStage {
    /// A second operator has to approve it.
    #[serde(rename = "waiting")]
    AwaitingApproval,
    Sent,
    Accepted,
    Rejected,
    /// No second operator has approved it in time.
    Expired,
    /// An operator has taken it back while it waited.
    Withdrawn,
    /// No answer came, so it may have been carried out.
    Unknown,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct TrackedOrder {
    pub(crate) id: String,
    pub(crate) cluster: String,
    #[serde(rename = "wanted")]
    pub(crate) order: UnresolvedOrder,
    /// The names of the tokens.
    #[serde(rename = "by")]
    pub(crate) ordered_by: Vec<String>,
    #[serde(rename = "time")]
    pub(crate) created_at: SystemTime,
    pub(crate) stage: OrderStage,
    /// The answer of the agent.
    #[serde(rename = "message")]
    pub(crate) agent_answer: String,
    #[serde(rename = "ending")]
    pub(crate) outcome: OrderOutcome,
    /// The last reading of its effect, in words.
    #[serde(rename = "reading")]
    pub(crate) effect_description: String,
    /// How far a migration or a backup is.
    #[serde(skip)]
    pub(crate) byte_progress: Option<ByteProgress>,
    /// No agent has carried it out before this time.
    #[serde(rename = "sent")]
    sent_at: SystemTime,
    #[serde(rename = "ended")]
    ended_at: Option<SystemTime>,
    #[serde(rename = "before")]
    baseline: OrderBaseline,
    /// The host whose agent keeps it for a second operator.
    #[serde(rename = "kept_by")]
    held_by_host: Option<String>,
    /// The records that have followed it, once it has ended.
    #[serde(rename = "steps")]
    follow_up_records: Option<Vec<OrderFollowUpRecord>>,
    /// The nonce of a signed order, or the `Idempotency-Key` of a request.
    #[serde(rename = "key")]
    idempotency_key: Option<String>,
}

/// A journal record that has followed an order.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct OrderFollowUpRecord {
    pub(crate) time: String,
    pub(crate) host: String,
    pub(crate) text: String,
}

pub(crate) struct OrderStore {
    /// The newest first.
    all: VecDeque<TrackedOrder>,
    file: PathBuf,
}

impl OrderStore {
    pub(crate) fn load(folder: &Path) -> Self {
        let file = folder.join("orders.json");
        Self { all: storage::read(&file).unwrap_or_default(), file }
    }

    fn save(&self) {
        storage::write(&self.file, &self.all);
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut TrackedOrder> {
        for order in &mut self.all {
            if order.stage == OrderStage::AwaitingApproval
                && order.created_at.elapsed().is_ok_and(|age| age > VALIDITY_MAX)
            {
                order.set_stage(OrderStage::Expired, "no second operator has approved the action in time");
            } else if order.stage == OrderStage::Sent && order.age() > ANSWER_TIME {
                order.set_stage(
                    OrderStage::Unknown,
                    "the host has not answered. It may be down, or its cluster.toml may have no [orders]",
                );
            }
        }
        self.all.iter_mut()
    }

    pub(crate) fn find(&mut self, id: &str) -> Result<&mut TrackedOrder, RequestError> {
        self.iter_mut().find(|order| order.id == id).ok_or_else(|| {
            RequestErrorKind::NotFound.with_detail(
                "this server does not know this action. `palisade why` on a host shows all actions",
            )
        })
    }

    /// Only the first answer counts, because a host rejects an order that arrives twice.
    pub(crate) fn record_answer(&mut self, cluster: &str, answer: OrderAnswer) {
        let is_asked = |order: &&mut TrackedOrder| {
            order.cluster == cluster && order.idempotency_key.as_ref() == Some(&answer.nonce)
        };
        let is_open =
            |order: &&mut TrackedOrder| [OrderStage::Sent, OrderStage::Unknown].contains(&order.stage);
        if let Some(order) = self.iter_mut().filter(is_open).find(is_asked) {
            order.set_stage(
                if answer.accepted { OrderStage::Accepted } else { OrderStage::Rejected },
                answer.message,
            );
        }
    }

    /// Takes the orders that the agent of `host` has kept at the time `asked`.
    pub(crate) fn merge_held_orders(
        &mut self,
        cluster: &str,
        host: &str,
        held: Vec<HeldOrder>,
        asked: SystemTime,
    ) {
        let is_there = |order: &&mut TrackedOrder| {
            order.stage == OrderStage::AwaitingApproval && order.held_by_host.as_deref() == Some(host)
        };
        for order in self.iter_mut().filter(is_there).filter(|order| order.sent_at < asked) {
            if held.iter().all(|held| held.id != order.id) {
                order.set_stage(
                    OrderStage::Expired,
                    format!("the action has expired, or {host} has rebooted"),
                );
            }
        }
        for held in held {
            if held.state == HeldOrderState::Waiting && self.find(&held.id).is_err() {
                let time = asked.checked_sub(Duration::from_millis(held.age_ms)).unwrap_or(asked);
                let new = TrackedOrder::new(held.id.clone(), cluster, held.order.clone(), Vec::new());
                drop(self.add(TrackedOrder { created_at: time, stage: OrderStage::AwaitingApproval, ..new }));
            }
            if let Ok(order) = self.find(&held.id) {
                order.update_from_held(host, held, asked);
            }
        }
    }

    fn add(&mut self, order: TrackedOrder) -> Result<(), RequestError> {
        // An operator may sign a rejected order too, and send it again.
        let is_same = |known: &&mut TrackedOrder| {
            known.idempotency_key == order.idempotency_key && known.stage != OrderStage::Rejected
        };
        if let Some(first) = self.iter_mut().filter(|known| known.idempotency_key.is_some()).find(is_same) {
            return Err(RequestErrorKind::Replayed
                .with_detail(format!("this action was sent before, and has the id {}", first.id)));
        }
        if self.all.len() >= ORDERS_MAX
            && self.all.pop_back_if(|oldest| oldest.age() > VALIDITY_MAX).is_none()
        {
            return Err(RequestErrorKind::TooManyOrders
                .with_detail("too many actions. Wait, or use the command line of a host"));
        }
        self.all.push_front(order);
        self.save();
        Ok(())
    }
}

impl TrackedOrder {
    fn new(id: String, cluster: &str, wanted: UnresolvedOrder, by: Vec<String>) -> Self {
        let (message, reading, share, ended, before, kept_by, steps, key) = Default::default();
        let (cluster, time, stage, ending) =
            (cluster.to_owned(), SystemTime::now(), OrderStage::Sent, OrderOutcome::Pending);
        Self {
            id,
            cluster,
            order: wanted,
            ordered_by: by,
            created_at: time,
            stage,
            agent_answer: message,
            outcome: ending,
            effect_description: reading,
            byte_progress: share,
            sent_at: time,
            ended_at: ended,
            baseline: before,
            held_by_host: kept_by,
            follow_up_records: steps,
            idempotency_key: key,
        }
    }

    fn age(&self) -> Duration {
        self.sent_at.elapsed().unwrap_or_default()
    }

    fn set_stage(&mut self, stage: OrderStage, message: impl Into<String>) {
        (self.stage, self.agent_answer) = (stage, message.into());
        if [OrderStage::Rejected, OrderStage::Expired, OrderStage::Withdrawn].contains(&stage) {
            (self.outcome, self.effect_description) = (OrderOutcome::Failed, "nothing was done".to_owned());
            (self.ended_at, self.follow_up_records) = (Some(SystemTime::now()), Some(Vec::new()));
        }
    }

    /// Takes the word of the agent that keeps it, unless this server knows more already.
    fn update_from_held(
        &mut self,
        host: &str,
        HeldOrder { given_by: by, state, .. }: HeldOrder,
        asked: SystemTime,
    ) {
        let is_unanswered = [OrderStage::Sent, OrderStage::Unknown].contains(&self.stage);
        match state {
            HeldOrderState::Waiting if self.stage == OrderStage::AwaitingApproval => {
                self.sent_at = self.sent_at.max(asked);
                self.agent_answer = format!("`{}` needs two operators", self.order.kind.name);
            }
            HeldOrderState::Approved if self.stage == OrderStage::AwaitingApproval => {
                self.set_stage(OrderStage::Sent, "")
            }
            _ if !is_unanswered && self.stage != OrderStage::AwaitingApproval => return,
            HeldOrderState::Waiting | HeldOrderState::Approved => return,
            HeldOrderState::Accepted(words) => self.set_stage(OrderStage::Accepted, words),
            HeldOrderState::Rejected(words) => self.set_stage(OrderStage::Rejected, words),
            HeldOrderState::Withdrawn(by) => {
                self.set_stage(OrderStage::Withdrawn, format!("{by} has withdrawn the action"))
            }
        }
        (self.ordered_by, self.held_by_host) = (by, Some(host.to_owned()));
    }

    /// The order in words, such as `fence b`.
    pub(crate) fn describe(&self) -> String {
        describe_order(&self.order)
    }
}

/// An order in words, such as `fence b`.
pub(crate) fn describe_order(wanted: &UnresolvedOrder) -> String {
    if let (OrderKind::PlanRun, Some(backup), Some(point)) =
        (wanted.kind, crate::restore::backup_name(&wanted.subject), &wanted.restore_point)
    {
        return format!("restore {backup} with {}", point.describe());
    }
    let own = [(OrderKind::Confirm, "confirm that {} is off"), (OrderKind::Prove, "test the restore of {}")];
    own.iter()
        .find(|(verb, _)| *verb == wanted.kind)
        .map_or_else(|| wanted.describe(), |(_, words)| words.replace("{}", &wanted.subject))
}
