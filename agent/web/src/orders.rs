//! Keeps track of *orders*, which are operators' commands to a cluster. The web UI calls them actions.
//!
//! The [`OrderStore`] contains the orders that were submitted through this server, and those that an agent on
//! any host is *holding* until a second operator approves them. The store exists only to show progress: the
//! agent authorises each order, and the agent's journal is the authoritative record.
//!
//! `preview` predicts what an order would do, and `submission` sends it. `tracking` then polls until the
//! order has finished, and uses `result` to decide whether it has taken effect.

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
pub(crate) use preview::{OrderPreview, PREVIEW_REASON, preview};
use result::OrderBaseline;
pub(crate) use result::{ByteProgress, OrderOutcome};
pub(crate) use submission::{NewOrder, approve, parse_order, parse_order_kind, submit, withdraw};
pub(crate) use tracking::{follow_up_records, track_orders};

/// The capacity of the store. Orders younger than [`VALIDITY_MAX`] are never evicted to make room.
const MAX_ORDERS: usize = 200;
/// A host that has received an order answers within this time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// Descriptions for the orders whose text in the audit log would be unclear on a button. `{}` stands for the
/// subject.
const BUTTON_TEMPLATES: [(OrderKind, &str); 5] = [
    (OrderKind::Prove, "test the restore of {}"),
    (OrderKind::MaintenanceOn, "start maintenance of {}"),
    (OrderKind::MaintenanceOff, "end maintenance of {}"),
    (OrderKind::Disarm, "disarm fencing"),
    (OrderKind::Arm, "arm fencing"),
];

/// How far an order has got on its way to being accepted by an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum OrderStage {
    /// A second operator has to approve the order.
    #[serde(rename = "waiting")]
    AwaitingApproval,
    Sent,
    Accepted,
    Rejected,
    /// No second operator approved the order in time.
    Expired,
    /// An operator withdrew the order while it was awaiting approval.
    Withdrawn,
    /// No answer arrived, so the order may or may not have been carried out.
    Unknown,
}

impl OrderStage {
    fn is_unanswered(self) -> bool {
        matches!(self, Self::Sent | Self::Unknown)
    }
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct TrackedOrder {
    pub(crate) id: String,
    pub(crate) cluster: String,
    #[serde(rename = "wanted")]
    pub(crate) order: UnresolvedOrder,
    /// The names of the operators who gave or approved the order.
    #[serde(rename = "by")]
    pub(crate) ordered_by: Vec<String>,
    #[serde(rename = "time")]
    pub(crate) created_at: SystemTime,
    pub(crate) stage: OrderStage,
    #[serde(rename = "message")]
    pub(crate) agent_answer: String,
    #[serde(rename = "ending")]
    pub(crate) outcome: OrderOutcome,
    /// Describes the most recently observed effect of the order.
    #[serde(rename = "reading")]
    pub(crate) effect_description: String,
    /// The progress of a migration, backup or restore.
    #[serde(skip)]
    pub(crate) byte_progress: Option<ByteProgress>,
    /// The earliest time at which an agent can have carried out the order.
    #[serde(rename = "sent")]
    sent_at: SystemTime,
    #[serde(rename = "ended")]
    ended_at: Option<SystemTime>,
    /// The state of the cluster before the order, for detecting the order's effect.
    #[serde(rename = "before")]
    baseline: OrderBaseline,
    /// The host whose agent holds the order for approval.
    #[serde(rename = "kept_by")]
    held_by_host: Option<String>,
    /// The related journal records. Set shortly after the order has ended, which completes its tracking.
    #[serde(rename = "steps")]
    follow_up_records: Option<Vec<OrderFollowUpRecord>>,
    /// The nonce of a signed order, or the `Idempotency-Key` of a request.
    #[serde(rename = "key")]
    idempotency_key: Option<String>,
}

/// A journal record that was written after an order and concerns the same subject.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct OrderFollowUpRecord {
    pub(crate) time: String,
    pub(crate) host: String,
    pub(crate) text: String,
}

pub(crate) struct OrderStore {
    /// Newest first.
    orders: VecDeque<TrackedOrder>,
    file: PathBuf,
}

impl OrderStore {
    pub(crate) fn load(runtime_dir: &Path) -> Self {
        let file = runtime_dir.join("orders.json");
        Self { orders: storage::read(&file).unwrap_or_default(), file }
    }

    fn save(&self) {
        storage::write(&self.file, &self.orders);
    }

    /// Iterates over the orders, newest first, after updating the stage of those that have timed out.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut TrackedOrder> {
        for order in &mut self.orders {
            if order.stage == OrderStage::AwaitingApproval
                && order.created_at.elapsed().is_ok_and(|age| age > VALIDITY_MAX)
            {
                order.set_stage(OrderStage::Expired, "no second operator approved the action in time");
            } else if order.stage == OrderStage::Sent && order.age() > ANSWER_TIMEOUT {
                order.set_stage(
                    OrderStage::Unknown,
                    "the host did not respond. It may be down, or its cluster.toml may have no [orders] section",
                );
            }
        }
        self.orders.iter_mut()
    }

    pub(crate) fn find(&mut self, id: &str) -> Result<&mut TrackedOrder, RequestError> {
        self.iter_mut().find(|order| order.id == id).ok_or_else(|| {
            RequestErrorKind::NotFound.with_detail(
                "this server has no record of this action. To see all actions, run `palisade why` on a host",
            )
        })
    }

    /// Records a host's answer to a signed order. Only the first answer counts: if the broker delivers the
    /// order twice, the host rejects the duplicate although it has accepted the original.
    pub(crate) fn record_answer(&mut self, cluster: &str, answer: OrderAnswer) {
        let order = self.iter_mut().find(|order| {
            order.stage.is_unanswered()
                && order.cluster == cluster
                && order.idempotency_key.as_ref() == Some(&answer.nonce)
        });
        if let Some(order) = order {
            let stage = if answer.accepted { OrderStage::Accepted } else { OrderStage::Rejected };
            order.set_stage(stage, answer.message);
        }
    }

    /// Updates the store from the list of orders that the agent of `host` was holding at `queried_at`.
    pub(crate) fn merge_held_orders(
        &mut self,
        cluster: &str,
        host: &str,
        held_orders: Vec<HeldOrder>,
        queried_at: SystemTime,
    ) {
        for order in self.iter_mut() {
            let should_be_listed = order.stage == OrderStage::AwaitingApproval
                && order.held_by_host.as_deref() == Some(host)
                && order.sent_at < queried_at;
            if should_be_listed && held_orders.iter().all(|held| held.id != order.id) {
                order.set_stage(
                    OrderStage::Expired,
                    format!("the action has expired, or {host} has rebooted"),
                );
            }
        }

        for held in held_orders {
            if held.state == HeldOrderState::Waiting && self.find(&held.id).is_err() {
                let order = TrackedOrder {
                    created_at: queried_at
                        .checked_sub(Duration::from_millis(held.age_ms))
                        .unwrap_or(queried_at),
                    stage: OrderStage::AwaitingApproval,
                    ..TrackedOrder::new(held.id.clone(), cluster, held.order.clone(), Vec::new())
                };
                // Adding fails if the store is full. The next poll of the agent then tries again.
                drop(self.add(order));
            }
            if let Ok(order) = self.find(&held.id) {
                order.update_from_held(host, held, queried_at);
            }
        }
    }

    /// Adds an order. Fails if the order is a duplicate or the store is full.
    fn add(&mut self, order: TrackedOrder) -> Result<(), RequestError> {
        // A rejected order may be sent again, because a second operator may have added a signature to it.
        let duplicate = self.iter_mut().find(|existing| {
            existing.idempotency_key.is_some()
                && existing.idempotency_key == order.idempotency_key
                && existing.stage != OrderStage::Rejected
        });
        if let Some(duplicate) = duplicate {
            return Err(RequestErrorKind::Replayed
                .with_detail(format!("this action was already submitted, with the id {}", duplicate.id)));
        }
        if self.orders.len() >= MAX_ORDERS {
            let evicted = self.orders.pop_back_if(|oldest| oldest.age() > VALIDITY_MAX);
            if evicted.is_none() {
                return Err(RequestErrorKind::TooManyOrders.with_detail(
                    "too many recent actions. Wait a few minutes, or use the command line on a host",
                ));
            }
        }
        self.orders.push_front(order);
        self.save();
        Ok(())
    }
}

impl TrackedOrder {
    fn new(id: String, cluster: &str, order: UnresolvedOrder, ordered_by: Vec<String>) -> Self {
        let now = SystemTime::now();
        Self {
            id,
            cluster: cluster.to_owned(),
            order,
            ordered_by,
            created_at: now,
            stage: OrderStage::Sent,
            agent_answer: String::new(),
            outcome: OrderOutcome::Pending,
            effect_description: String::new(),
            byte_progress: None,
            sent_at: now,
            ended_at: None,
            baseline: OrderBaseline::default(),
            held_by_host: None,
            follow_up_records: None,
            idempotency_key: None,
        }
    }

    fn age(&self) -> Duration {
        self.sent_at.elapsed().unwrap_or_default()
    }

    fn set_stage(&mut self, stage: OrderStage, message: impl Into<String>) {
        self.stage = stage;
        self.agent_answer = message.into();
        if [OrderStage::Rejected, OrderStage::Expired, OrderStage::Withdrawn].contains(&stage) {
            self.outcome = OrderOutcome::Failed;
            self.effect_description = "nothing was changed".to_owned();
            self.ended_at = Some(SystemTime::now());
            self.follow_up_records = Some(Vec::new());
        }
    }

    /// Updates this order from `held`, which the agent of `host` has reported. Does nothing if this order has
    /// already reached a later stage.
    fn update_from_held(&mut self, host: &str, held: HeldOrder, queried_at: SystemTime) {
        let is_awaiting_approval = self.stage == OrderStage::AwaitingApproval;
        if !is_awaiting_approval && !self.stage.is_unanswered() {
            return;
        }
        match held.state {
            HeldOrderState::Waiting | HeldOrderState::Approved if !is_awaiting_approval => return,
            HeldOrderState::Waiting => {
                self.sent_at = self.sent_at.max(queried_at);
                self.agent_answer =
                    format!("`{}` must be approved by a second operator", self.order.kind.name);
            }
            HeldOrderState::Approved => self.set_stage(OrderStage::Sent, ""),
            HeldOrderState::Accepted(message) => self.set_stage(OrderStage::Accepted, message),
            HeldOrderState::Rejected(message) => self.set_stage(OrderStage::Rejected, message),
            HeldOrderState::Withdrawn(operator) => {
                self.set_stage(OrderStage::Withdrawn, format!("{operator} withdrew the action"))
            }
        }
        self.ordered_by = held.given_by;
        self.held_by_host = Some(host.to_owned());
    }

    pub(crate) fn describe(&self) -> String {
        describe_order(&self.order)
    }
}

/// Describes an order in a few words, such as `fence b`.
pub(crate) fn describe_order(order: &UnresolvedOrder) -> String {
    if let (OrderKind::PlanRun, Some(backup), Some(point)) =
        (order.kind, crate::restore::backup_name(&order.subject), &order.restore_point)
    {
        return format!("restore {backup} with {}", point.describe());
    }
    match BUTTON_TEMPLATES.iter().find(|(kind, _)| *kind == order.kind) {
        Some((_, template)) => template.replace("{}", &order.subject),
        None => order.describe(),
    }
}
