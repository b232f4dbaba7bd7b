//! The orders that were given here, and those that wait for a second operator on any host.
//!
//! `give` sends an order, `preview` says what it would do, `result` whether it has done that, and `follow` asks until each order has ended.
//! The agent checks the tokens or the signatures, and how many operators an order needs. Its journal is the record.

mod follow;
mod give;
mod preview;
mod result;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use palisade_client::order::UnresolvedOrder;
use palisade_client::order::signed::{OrderAnswer, VALIDITY_MAX};
use palisade_client::order::waiting::{HeldOrder, HeldOrderState};
use palisade_core::config::OrderKind;
use serde::{Deserialize, Serialize};

use crate::kept;
use crate::refusal::{Reason, Refusal};
pub(crate) use follow::{follow, steps};
pub(crate) use give::{NewOrder, approve, give, verb, wanted, withdraw};
pub(crate) use preview::{Preview, preview};
use result::Before;
pub(crate) use result::{Ending, Share};

/// The most orders that are kept. One that is younger than [`VALIDITY_MAX`] is never dropped.
const ORDERS_MAX: usize = 200;
/// A host answers an order within this time, if it has received it.
const ANSWER_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// A second operator has to approve it.
    Waiting,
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
pub(crate) struct Order {
    pub(crate) id: String,
    pub(crate) cluster: String,
    pub(crate) wanted: UnresolvedOrder,
    /// The names of the tokens.
    pub(crate) by: Vec<String>,
    pub(crate) time: SystemTime,
    pub(crate) stage: Stage,
    /// The answer of the agent.
    pub(crate) message: String,
    pub(crate) ending: Ending,
    /// The last reading of its effect, in words.
    pub(crate) reading: String,
    /// How far a migration or a backup is.
    #[serde(skip)]
    pub(crate) share: Option<Share>,
    /// No agent has carried it out before this time.
    sent: SystemTime,
    ended: Option<SystemTime>,
    before: Before,
    /// The host whose agent keeps it for a second operator.
    kept_by: Option<String>,
    /// The records that have followed it, once it has ended.
    steps: Option<Vec<OrderStep>>,
    /// The nonce of a signed order, or the `Idempotency-Key` of a request.
    key: Option<String>,
}

/// A journal record that has followed an order.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct OrderStep {
    pub(crate) time: String,
    pub(crate) host: String,
    pub(crate) text: String,
}

pub(crate) struct Orders {
    /// The newest first.
    all: VecDeque<Order>,
    file: PathBuf,
}

impl Orders {
    pub(crate) fn load(folder: &Path) -> Self {
        let file = folder.join("orders.json");
        Self { all: kept::read(&file).unwrap_or_default(), file }
    }

    fn keep(&self) {
        kept::write(&self.file, &self.all);
    }

    pub(crate) fn all(&mut self) -> impl Iterator<Item = &mut Order> {
        for order in &mut self.all {
            if order.stage == Stage::Waiting && order.time.elapsed().is_ok_and(|age| age > VALIDITY_MAX) {
                order.answer(Stage::Expired, "no second operator has approved the action in time");
            } else if order.stage == Stage::Sent && order.age() > ANSWER_TIME {
                order.answer(
                    Stage::Unknown,
                    "the host has not answered. It may be down, or its cluster.toml may have no [orders]",
                );
            }
        }
        self.all.iter_mut()
    }

    pub(crate) fn find(&mut self, id: &str) -> Result<&mut Order, Refusal> {
        self.all().find(|order| order.id == id).ok_or_else(|| {
            Reason::NotFound
                .because("this server does not know this action. `palisade why` on a host shows all actions")
        })
    }

    /// Only the first answer counts, because a host rejects an order that arrives twice.
    pub(crate) fn take_answer(&mut self, cluster: &str, answer: OrderAnswer) {
        let is_asked =
            |order: &&mut Order| order.cluster == cluster && order.key.as_ref() == Some(&answer.nonce);
        let is_open = |order: &&mut Order| [Stage::Sent, Stage::Unknown].contains(&order.stage);
        if let Some(order) = self.all().filter(is_open).find(is_asked) {
            order.answer(if answer.accepted { Stage::Accepted } else { Stage::Rejected }, answer.message);
        }
    }

    /// Takes the orders that the agent of `host` has kept at the time `asked`.
    pub(crate) fn take_held(&mut self, cluster: &str, host: &str, held: Vec<HeldOrder>, asked: SystemTime) {
        let is_there =
            |order: &&mut Order| order.stage == Stage::Waiting && order.kept_by.as_deref() == Some(host);
        for order in self.all().filter(is_there).filter(|order| order.sent < asked) {
            if held.iter().all(|held| held.id != order.id) {
                order.answer(Stage::Expired, format!("the action has expired, or {host} has rebooted"));
            }
        }
        for held in held {
            if held.state == HeldOrderState::Waiting && self.find(&held.id).is_err() {
                let time = asked.checked_sub(Duration::from_millis(held.age_ms)).unwrap_or(asked);
                let new = Order::new(held.id.clone(), cluster, held.order.clone(), Vec::new());
                drop(self.add(Order { time, stage: Stage::Waiting, ..new }));
            }
            if let Ok(order) = self.find(&held.id) {
                order.take(host, held, asked);
            }
        }
    }

    fn add(&mut self, order: Order) -> Result<(), Refusal> {
        // An operator may sign a rejected order too, and send it again.
        let is_same = |known: &&mut Order| known.key == order.key && known.stage != Stage::Rejected;
        if let Some(first) = self.all().filter(|known| known.key.is_some()).find(is_same) {
            return Err(
                Reason::Replayed.because(format!("this action was sent before, and has the id {}", first.id))
            );
        }
        if self.all.len() >= ORDERS_MAX
            && self.all.pop_back_if(|oldest| oldest.age() > VALIDITY_MAX).is_none()
        {
            return Err(
                Reason::TooManyOrders.because("too many actions. Wait, or use the command line of a host")
            );
        }
        self.all.push_front(order);
        self.keep();
        Ok(())
    }
}

impl Order {
    fn new(id: String, cluster: &str, wanted: UnresolvedOrder, by: Vec<String>) -> Self {
        let (message, reading, share, ended, before, kept_by, steps, key) = Default::default();
        let (cluster, time, stage, ending) =
            (cluster.to_owned(), SystemTime::now(), Stage::Sent, Ending::Open);
        Self {
            id,
            cluster,
            wanted,
            by,
            time,
            stage,
            message,
            ending,
            reading,
            share,
            sent: time,
            ended,
            before,
            kept_by,
            steps,
            key,
        }
    }

    fn age(&self) -> Duration {
        self.sent.elapsed().unwrap_or_default()
    }

    fn answer(&mut self, stage: Stage, message: impl Into<String>) {
        (self.stage, self.message) = (stage, message.into());
        if [Stage::Rejected, Stage::Expired, Stage::Withdrawn].contains(&stage) {
            (self.ending, self.reading) = (Ending::Failed, "nothing was done".to_owned());
            (self.ended, self.steps) = (Some(SystemTime::now()), Some(Vec::new()));
        }
    }

    /// Takes the word of the agent that keeps it, unless this server knows more already.
    fn take(&mut self, host: &str, HeldOrder { given_by: by, state, .. }: HeldOrder, asked: SystemTime) {
        let is_unanswered = [Stage::Sent, Stage::Unknown].contains(&self.stage);
        match state {
            HeldOrderState::Waiting if self.stage == Stage::Waiting => {
                self.sent = self.sent.max(asked);
                self.message = format!("`{}` needs two operators", self.wanted.kind.name);
            }
            HeldOrderState::Approved if self.stage == Stage::Waiting => self.answer(Stage::Sent, ""),
            _ if !is_unanswered && self.stage != Stage::Waiting => return,
            HeldOrderState::Waiting | HeldOrderState::Approved => return,
            HeldOrderState::Accepted(words) => self.answer(Stage::Accepted, words),
            HeldOrderState::Rejected(words) => self.answer(Stage::Rejected, words),
            HeldOrderState::Withdrawn(by) => {
                self.answer(Stage::Withdrawn, format!("{by} has withdrawn the action"))
            }
        }
        (self.by, self.kept_by) = (by, Some(host.to_owned()));
    }

    /// The order in words, such as `fence b`.
    pub(crate) fn words(&self) -> String {
        words(&self.wanted)
    }
}

/// An order in words, such as `fence b`.
pub(crate) fn words(wanted: &UnresolvedOrder) -> String {
    if let (OrderKind::PlanRun, Some(backup), Some(point)) =
        (wanted.kind, crate::restore::backup_of(&wanted.subject), &wanted.restore_point)
    {
        return format!("restore {backup} with {}", point.describe());
    }
    let own = [(OrderKind::Confirm, "confirm that {} is off"), (OrderKind::Prove, "test the restore of {}")];
    own.iter()
        .find(|(verb, _)| *verb == wanted.kind)
        .map_or_else(|| wanted.describe(), |(_, words)| words.replace("{}", &wanted.subject))
}
