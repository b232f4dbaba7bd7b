//! The orders that were given here, and how they reach an agent.
//!
//! Decides: whether an order is complete, and who has approved it. Never: whether it is carried out. The agent checks the tokens or the
//! signatures, and how many operators an order needs. Its journal is the record; this list is lost at a restart.

use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use palisade_client::effect::{EFFECT_TIMEOUT, Effect, Progress};
use palisade_client::notes::NoteHead;
use palisade_client::order::Wanted;
use palisade_client::order::signed::{COUNTS_MAX, OrderAnswer, Written, split};
use palisade_client::plans::Question;
use palisade_client::routes::{self, Request};
use palisade_client::{OrderBody, Outcome};
use palisade_core::config::Verb;
use palisade_core::record::Event;
use palisade_jobs::plan::point;
use palisade_journal::incident;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use crate::access::Visitor;
use crate::refusal::{Reason, Refusal};
use crate::source::{Source, agent, broker};
use crate::view::View;
use crate::{App, locked, random_id};

/// The most orders that are kept. One that is younger than [`COUNTS_MAX`] is never dropped.
const ORDERS_MAX: usize = 200;
/// A host answers a signed order within this time, if it has received it.
const ANSWER_TIME: Duration = Duration::from_secs(15);
/// The most records that are shown as the steps of an order.
const STEPS_MAX: usize = 40;

/// An order as a visitor writes it: by its parts, or as the text that `palisade order make` has signed.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct NewOrder {
    pub(crate) order: String,
    pub(crate) about: String,
    pub(crate) length_ms: u64,
    /// The data that a plan restores, as people type it.
    pub(crate) at: Option<String>,
    pub(crate) question: Option<Question>,
    pub(crate) reason: String,
    pub(crate) signed: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Stage {
    /// A second operator has to approve it.
    Waiting,
    Sent,
    Accepted,
    Rejected,
    /// No second operator has approved it in time.
    Expired,
    /// No answer came, so it may have been carried out.
    Unknown,
}

#[derive(Clone)]
pub(crate) struct Order {
    pub(crate) id: String,
    pub(crate) cluster: String,
    pub(crate) wanted: Wanted,
    /// The names of the tokens.
    pub(crate) by: Vec<String>,
    pub(crate) time: SystemTime,
    pub(crate) stage: Stage,
    /// The answer of the agent.
    pub(crate) message: String,
    given: Instant,
    /// The host that ran the workload before the order.
    ran_on: Option<String>,
    /// The sentence about its effect, once a report has shown the effect.
    effect: Option<String>,
    /// How many records of the cluster had arrived before.
    records_before: u64,
    /// The token of the first operator, while the order waits for a second one.
    token: Option<Zeroizing<String>>,
    /// The nonce of a signed order, or the `Idempotency-Key` of a request.
    key: Option<String>,
}

/// A journal record that has followed an order.
#[derive(Serialize)]
pub(crate) struct OrderStep {
    pub(crate) time: String,
    pub(crate) host: String,
    pub(crate) text: String,
}

/// The newest first.
#[derive(Default)]
pub(crate) struct Orders(VecDeque<Order>);

impl Orders {
    pub(crate) fn all(&mut self) -> impl Iterator<Item = &mut Order> {
        for order in &mut self.0 {
            let age = order.given.elapsed();
            if order.stage == Stage::Waiting && age > COUNTS_MAX {
                order.end(Stage::Expired, "no second operator has approved the order in time");
            } else if order.stage == Stage::Sent && age > ANSWER_TIME {
                order.end(
                    Stage::Unknown,
                    "the host has not answered. It may be down, or its cluster.toml may have no [orders]. Check whether it has carried out the order",
                );
            }
        }
        self.0.iter_mut()
    }

    pub(crate) fn find(&mut self, id: &str) -> Result<&mut Order, Refusal> {
        self.all().find(|order| order.id == id).ok_or_else(|| {
            Reason::NotFound
                .because("this server does not know this order. `palisade why` on a host shows all orders")
        })
    }

    /// Only the first answer counts, because a host rejects an order that arrives twice.
    pub(crate) fn take_answer(&mut self, cluster: &str, answer: OrderAnswer) {
        let is_asked =
            |order: &&mut Order| order.cluster == cluster && order.key.as_ref() == Some(&answer.nonce);
        let is_open = |order: &&mut Order| [Stage::Sent, Stage::Unknown].contains(&order.stage);
        if let Some(order) = self.all().filter(is_open).find(is_asked) {
            order.end(if answer.accepted { Stage::Accepted } else { Stage::Rejected }, answer.message);
        }
    }

    fn add(&mut self, order: Order) -> Result<(), Refusal> {
        // An operator may sign a rejected order too, and send it again.
        let is_same = |known: &&mut Order| known.key == order.key && known.stage != Stage::Rejected;
        if let Some(first) = self.all().filter(|known| known.key.is_some()).find(is_same) {
            return Err(
                Reason::Replayed.because(format!("this order was sent before, and has the id {}", first.id))
            );
        }
        if self.0.len() >= ORDERS_MAX
            && self.0.pop_back_if(|oldest| oldest.given.elapsed() > COUNTS_MAX).is_none()
        {
            return Err(
                Reason::TooManyOrders.because("too many orders. Wait, or use the command line of a host")
            );
        }
        self.0.push_front(order);
        Ok(())
    }
}

impl Order {
    fn end(&mut self, stage: Stage, message: impl Into<String>) {
        (self.stage, self.message, self.token) = (stage, message.into(), None);
    }

    /// The order in words, such as `fence b`.
    pub(crate) fn words(&self) -> String {
        self.wanted.words()
    }

    /// Whether the order has taken effect, by a report that is newer than the order. `None`: this is not known.
    fn progress(&mut self, view: &View<'_>) -> Option<Progress> {
        if let Some(words) = &self.effect {
            return Some(Progress::Done(words.clone()));
        }
        let age = view.now.saturating_duration_since(self.given);
        let report = view.report.filter(|report| report.is_fresh(view.now) && report.age(view.now) < age)?;
        if self.stage != Stage::Accepted || age > EFFECT_TIMEOUT {
            return None;
        }
        let progress =
            Effect::of(self.wanted.verb, &self.wanted.name, self.ran_on.clone())?.progress(&report.status);
        if let Progress::Done(words) = &progress {
            self.effect = Some(words.clone());
        }
        Some(progress)
    }

    /// The records of all hosts about its subject, since it was given.
    pub(crate) fn steps(&self, app: &App) -> Vec<OrderStep> {
        if [Stage::Waiting, Stage::Rejected, Stage::Expired].contains(&self.stage) {
            return Vec::new();
        }
        let journals =
            locked(&app.clusters).all.get(&self.cluster).map(|one| one.records.after(self.records_before));
        let name = self.wanted.name.as_str();
        let is_its_note = |note: &str| match self.wanted.verb.is_drill() {
            true => note.starts_with(NoteHead::DRILL),
            false => note.strip_prefix(NoteHead::PLAN) == Some(name),
        };
        let is_about = |event: &Event| {
            matches!(event, Event::Operator(record) if record.order == Some(self.wanted.verb))
                || matches!(event, Event::Job(job) if self.wanted.verb.is_for_jobs() && is_its_note(&job.note))
                || event.hosts().contains(&name)
                || event.workload().is_some_and(|workload| workload.name == name)
        };
        let lines = incident::merge(journals.unwrap_or_default()).into_iter().map(|moment| moment.entry);
        let mut lines: Vec<_> =
            lines.filter(|line| incident::event(line).as_ref().is_some_and(is_about)).collect();
        // Every member records a step of a drill or a plan.
        lines.dedup_by(|next, first| {
            next.event == first.event && matches!(incident::event(next), Some(Event::Job(_)))
        });
        lines
            .into_iter()
            .take(STEPS_MAX)
            .map(|line| OrderStep { text: line.sentence(), time: line.time, host: line.host })
            .collect()
    }
}

/// The order of this name. Those that cannot be signed need a person on a host, and cannot be given here either.
pub(crate) fn verb(name: &str) -> Result<Verb, Refusal> {
    let known = Verb::allowed_remotely();
    known.iter().find(|(known, _)| *known == name).map(|(_, verb)| *verb).ok_or_else(|| {
        let known: Vec<&str> = known.iter().map(|(name, _)| *name).collect();
        Reason::NotValid.because(format!("`order` must be one of {}", known.join(", ")))
    })
}

/// Gives an order, and returns its id.
pub(crate) async fn give(
    app: &Arc<App>,
    visitor: &Visitor,
    new: NewOrder,
    key: Option<String>,
) -> Result<String, Refusal> {
    visitor.may_order()?;
    let not_valid = |why: &str| Reason::NotValid.because(why);
    match &app.source {
        Source::Agent(_) if !new.signed.is_empty() => Err(not_valid(
            "this server has no connection to a broker. Send a signed order with `palisade order send FILE`",
        )),
        Source::Agent(socket) => {
            let NewOrder { order, about, length_ms, at, question, reason, .. } = new;
            // Now, so that a second operator approves the same moment.
            let at = at
                .map(|at| point::typed(&at, SystemTime::now()))
                .transpose()
                .map_err(|why| not_valid(&why))?;
            let wanted = Wanted {
                verb: verb(&order)?,
                name: about,
                to: String::new(),
                length_ms,
                at,
                question,
                reason,
            };
            let id = begin(app, visitor, None, wanted, key)?;
            send(app, socket, &id, vec![visitor.token.clone()]).await;
            Ok(id)
        }
        Source::Broker(_) if new.signed.is_empty() => Err(not_valid(
            "hosts accept only signed orders from the broker. Put the output of `palisade order make` into `signed`",
        )),
        Source::Broker(_) if new.at.is_some() => Err(not_valid(
            "the time must be signed too. Leave out `at`, and add --at to `palisade order make`",
        )),
        Source::Broker(_) if new.question.is_some() => Err(not_valid(
            "the question must be signed too. Leave out `question`, and add --question to `palisade order make`",
        )),
        Source::Broker(outbox) => {
            // Browsers send the lines of a form with CRLF.
            let message = new.signed.trim_start_matches('\u{feff}').trim().replace("\r\n", "\n") + "\n";
            let Written { cluster, verb, about, length_ms, at, question, reason, nonce, .. } =
                Written::parse(split(&message).0).map_err(|line| {
                    not_valid(&format!(
                        "line {line} of the signed order is not valid. Make it with `palisade order make`"
                    ))
                })?;
            if let Some(trouble) = &locked(&app.clusters).trouble {
                return Err(Reason::Unavailable.because(format!("the order was not sent, because {trouble}")));
            }
            let place = outbox
                .try_reserve()
                .map_err(|_| Reason::Unavailable.because("the broker is busy. Try again"))?;
            let wanted = Wanted { verb, name: about, to: String::new(), length_ms, at, question, reason };
            let id = begin(app, visitor, Some(&cluster), wanted, Some(nonce))?;
            place.send(broker::Outgoing { cluster, message });
            Ok(id)
        }
    }
}

/// A second operator agrees to an order that waits.
pub(crate) async fn approve(app: &Arc<App>, visitor: &Visitor, id: &str) -> Result<(), Refusal> {
    visitor.may_order()?;
    let first = {
        let mut orders = locked(&app.orders);
        let order = orders.find(id)?;
        visitor.may_give(order.wanted.verb)?;
        if order.stage == Stage::Waiting && order.by.contains(&visitor.name) {
            return Err(Reason::Rejected.because(format!(
                "{} has given this order, so another operator must approve it",
                visitor.name
            )));
        }
        let first = order
            .token
            .take()
            .ok_or_else(|| Reason::Replayed.because("this order does not wait for an approval"))?;
        order.by.push(visitor.name.clone());
        (order.stage, order.given) = (Stage::Sent, Instant::now());
        first
    };
    if let Source::Agent(socket) = &app.source {
        send(app, socket, id, vec![first, visitor.token.clone()]).await;
    }
    Ok(())
}

/// Whether the order with this id has taken effect. `None`: this is not known.
pub(crate) fn progress(app: &App, id: &str) -> Option<Progress> {
    // The two locks are never held together.
    let mut order = locked(&app.orders).find(id).ok()?.clone();
    let progress =
        order.progress(&locked(&app.clusters).view(Some(&order.cluster.clone()), Instant::now()).ok()?);
    if order.effect.is_some() {
        locked(&app.orders).find(id).ok()?.effect = order.effect;
    }
    progress
}

/// The protection that an order would take away. Empty if the agent cannot tell.
pub(crate) async fn losses(app: &App, visitor: &Visitor, wanted: &Wanted) -> Vec<String> {
    let Source::Agent(socket) = &app.source else { return Vec::new() };
    let request = request(routes::losses, wanted, std::slice::from_ref(&visitor.token));
    agent::send(socket, request).await.map(|answer| answer.losses).unwrap_or_default()
}

fn begin(
    app: &App,
    visitor: &Visitor,
    cluster: Option<&str>,
    wanted: Wanted,
    key: Option<String>,
) -> Result<String, Refusal> {
    visitor.may_give(wanted.verb)?;
    let wanted = wanted.checked().map_err(|why| Reason::NotValid.because(why))?;
    let (id, given) = (random_id()?, Instant::now());
    let known = locked(&app.clusters).view(cluster, given).map(|view| {
        let ran_on = view.report.and_then(|report| report.status.workload_named(&wanted.name)?.runs_on());
        (view.name.to_owned(), view.cluster.records.arrived(), ran_on.map(str::to_owned))
    });
    let (cluster, records_before, ran_on) = known?;
    let order = Order {
        id: id.clone(),
        cluster,
        wanted,
        by: vec![visitor.name.clone()],
        time: SystemTime::now(),
        stage: Stage::Sent,
        message: String::new(),
        given,
        ran_on,
        effect: None,
        records_before,
        token: None,
        key,
    };
    tracing::info!("{} gives the order {id} to {}: {}", visitor.name, order.cluster, order.words());
    locked(&app.orders).add(order)?;
    Ok(id)
}

fn request<T>(
    route: fn(Verb, &OrderBody) -> Request<T>,
    wanted: &Wanted,
    tokens: &[Zeroizing<String>],
) -> Request<T> {
    let tokens = tokens.iter().map(|token| token.as_str().to_owned()).collect();
    let mut body = OrderBody {
        length_ms: wanted.length_ms,
        at: wanted.at.clone(),
        question: wanted.question,
        tokens,
        ..OrderBody::new(&wanted.name, &wanted.reason)
    };
    let request = route(wanted.verb, &body);
    body.tokens.zeroize();
    request
}

/// Asks the agent in a task of its own, which notes the answer also if the visitor has gone.
async fn send(app: &Arc<App>, socket: &Path, id: &str, mut tokens: Vec<Zeroizing<String>>) {
    let Ok(wanted) = locked(&app.orders).find(id).map(|order| order.wanted.clone()) else { return };
    let (app, socket, id) = (Arc::clone(app), socket.to_owned(), id.to_owned());
    let task = tokio::spawn(async move {
        let (stage, message) = match agent::send(&socket, request(routes::order, &wanted, &tokens)).await {
            Ok(Outcome::Accepted { message }) => (Stage::Accepted, message),
            Ok(refused) => (Stage::Rejected, refused.message()),
            Err(error) if error.needs_operator() => (Stage::Waiting, error.to_string()),
            Err(error) if error.may_have_effect() => (Stage::Unknown, error.to_string()),
            Err(error) => (Stage::Rejected, error.to_string()),
        };
        if let Ok(order) = locked(&app.orders).find(&id) {
            order.end(stage, message);
            order.token = tokens.pop().filter(|_| stage == Stage::Waiting);
        }
    });
    drop(task.await);
}
