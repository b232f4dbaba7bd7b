//! How an order reaches an agent.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use palisade_client::host_off_statement::{HostOffStatement, UNKNOWN_INCARNATION};
use palisade_client::order::signed::{SignableOrder, split_signatures};
use palisade_client::order::waiting::{HeldOrder, HeldOrderAction, HeldOrderRequest};
use palisade_client::order::{UnresolvedOrder, check_reason};
use palisade_client::plans::QuestionId;
use palisade_client::routes::{self, AgentError, AgentRequest, ConfirmOptions};
use palisade_client::time::restore_point;
use palisade_client::{OrderBody, OrderResponse};
use palisade_core::config::OrderKind;
use palisade_os::sync::lock;
use serde::Deserialize;
use zeroize::Zeroize as _;

use super::{Before, Order, Stage};
use crate::access::Visitor;
use crate::refusal::{Reason, Refusal};
use crate::source::{Source, agent, broker};
use crate::{App, random_id};

/// An order as a visitor writes it: by its parts, or as the text that `palisade order make` has signed.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct NewOrder {
    pub(crate) order: String,
    pub(crate) about: String,
    /// The host to which a workload moves, or which makes a backup.
    pub(crate) to: String,
    pub(crate) length_ms: u64,
    /// The data that a plan restores, as people type it.
    pub(crate) at: Option<String>,
    pub(crate) question: Option<QuestionId>,
    pub(crate) reason: String,
    pub(crate) signed: String,
    /// What the operator has checked before confirming that a host is off.
    pub(crate) checked: String,
    /// Whether a confirmation counts even if a power device of the host reports `on`.
    pub(crate) even_if_on: bool,
}

fn not_valid(why: impl Into<String>) -> Refusal {
    Reason::NotValid.because(why)
}

/// The order of this name, if this server can give it.
pub(crate) fn verb(app: &App, name: &str) -> Result<OrderKind, Refusal> {
    let known = || OrderKind::ALL.iter().copied().filter(|verb| app.source.can_give(*verb));
    known().find(|verb| verb.name == name).ok_or_else(|| {
        let known: Vec<&str> = known().map(|verb| verb.name).collect();
        not_valid(format!("`order` must be one of {}", known.join(", ")))
    })
}

/// An order by its parts.
pub(crate) fn wanted(app: &App, visitor: &Visitor, new: NewOrder) -> Result<UnresolvedOrder, Refusal> {
    let NewOrder { order, about: name, mut to, length_ms, at, question, reason, .. } = new;
    let verb = verb(app, &order)?;
    visitor.may_give(verb)?;
    // Now, so that a second operator approves the same moment.
    let at = at
        .map(|at| restore_point::parse_user_input(&at, SystemTime::now()))
        .transpose()
        .map_err(not_valid)?;
    if verb.backup_task().is_some() && to.is_empty() {
        let clusters = lock(&app.clusters);
        let all = clusters.view(None, Instant::now())?.backups();
        match all.iter().filter(|backup| backup.name == name).collect::<Vec<_>>().as_slice() {
            // The agent says what is wrong with the name.
            [] => {}
            [one] => to.clone_from(&one.report.host),
            _ => {
                return Err(not_valid(format!(
                    "each host makes the backup {name} by itself. Name one in `to`"
                )));
            }
        }
    }
    UnresolvedOrder {
        kind: verb,
        subject: name,
        target_host: to,
        duration_ms: length_ms,
        restore_point: at,
        question,
        reason,
    }
    .validate()
    .map_err(not_valid)
}

/// Gives an order, and returns its id.
pub(crate) async fn give(
    app: &Arc<App>,
    visitor: &Visitor,
    new: NewOrder,
    key: Option<String>,
) -> Result<String, Refusal> {
    visitor.may_order()?;
    match &app.source {
        Source::Agent(_) if !new.signed.is_empty() => Err(not_valid(
            "this server has no connection to a broker. Send a signed command with `palisade order send FILE`",
        )),
        Source::Agent(socket) => {
            let options = ConfirmOptions { even_if_powered_on: new.even_if_on, ..ConfirmOptions::default() };
            let (checked, wanted) = (new.checked.clone(), wanted(app, visitor, new)?);
            let statement =
                (wanted.kind == OrderKind::Confirm).then(|| statement(app, &wanted, &checked)).transpose()?;
            let order = begin(app, visitor, None, wanted, key)?;
            let id = order.id.clone();
            // A task of its own notes the answer also if the visitor has gone.
            drop(
                tokio::spawn(send(
                    Arc::clone(app),
                    socket.clone(),
                    order,
                    statement,
                    options,
                    visitor.clone(),
                ))
                .await,
            );
            Ok(id)
        }
        Source::Broker(_) if new.signed.is_empty() => Err(not_valid(
            "hosts accept only signed commands from the broker. Put the output of `palisade order make` into `signed`",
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
            let SignableOrder {
                cluster,
                kind: verb,
                subject: about,
                duration_ms: length_ms,
                restore_point: at,
                question,
                reason,
                nonce,
                ..
            } = SignableOrder::parse(split_signatures(&message).0).map_err(|line| {
                not_valid(format!(
                    "line {line} of the signed command is not valid. Make it with `palisade order make`"
                ))
            })?;
            if let Some(trouble) = &lock(&app.clusters).trouble {
                return Err(
                    Reason::Unavailable.because(format!("the command was not sent, because {trouble}"))
                );
            }
            let place = outbox
                .try_reserve()
                .map_err(|_| Reason::Unavailable.because("the broker is busy. Try again"))?;
            visitor.may_give(verb)?;
            let wanted = UnresolvedOrder {
                kind: verb,
                subject: about,
                target_host: String::new(),
                duration_ms: length_ms,
                restore_point: at,
                question,
                reason,
            };
            let order =
                begin(app, visitor, Some(&cluster), wanted.validate().map_err(not_valid)?, Some(nonce))?;
            place.send(broker::Outgoing { cluster, message });
            Ok(order.id)
        }
    }
}

/// SAFE-7: the agent accepts it only for the life of the host that this server has shown.
fn statement(
    app: &App,
    UnresolvedOrder { subject: name, reason, .. }: &UnresolvedOrder,
    checked: &str,
) -> Result<String, Refusal> {
    let checked = check_reason(checked)
        .map_err(|_| not_valid("`checked` must say in one line what you have checked"))?;
    let clusters = lock(&app.clusters);
    let view = clusters.view(None, Instant::now())?;
    let life = view.host(name)?.1.incarnation.clone().unwrap_or_else(|| UNKNOWN_INCARNATION.to_owned());
    let (cluster, host, reason) = (view.name.to_owned(), name.clone(), reason.clone());
    Ok(HostOffStatement {
        cluster,
        host,
        incarnation: life,
        evidence: checked,
        reason,
        time: SystemTime::now(),
    }
    .text())
}

/// A second operator agrees to an order that waits.
pub(crate) async fn approve(app: &App, visitor: &Visitor, id: &str) -> Result<(), Refusal> {
    change(app, visitor, id, HeldOrderAction::Approve).await
}

/// An operator takes back an order that waits.
pub(crate) async fn withdraw(app: &App, visitor: &Visitor, id: &str) -> Result<(), Refusal> {
    change(app, visitor, id, HeldOrderAction::Withdraw).await
}

async fn change(app: &App, visitor: &Visitor, id: &str, act: HeldOrderAction) -> Result<(), Refusal> {
    visitor.may_order()?;
    let order = lock(&app.orders).find(id)?.clone();
    visitor.may_give(order.wanted.kind)?;
    let (Source::Agent(socket), Stage::Waiting, Some(host)) = (&app.source, order.stage, &order.kept_by)
    else {
        return Err(Reason::Replayed.because("this action does not wait for an approval"));
    };
    let asked = SystemTime::now();
    let held = change_held_order(socket, Some(host), id, act, visitor).await.map_err(|error| match error
        .may_have_taken_effect()
    {
        true => Reason::Unavailable.because(format!("{error}. Look at the action before you try again")),
        false => Reason::Rejected.because(error.to_string()),
    })?;
    let mut orders = lock(&app.orders);
    orders.find(id)?.take(host, held, asked);
    orders.keep();
    Ok(())
}

async fn change_held_order(
    socket: &Path,
    host: Option<&str>,
    id: &str,
    act: HeldOrderAction,
    visitor: &Visitor,
) -> Result<HeldOrder, AgentError> {
    let mut body =
        HeldOrderRequest { id: id.to_owned(), token: visitor.token.as_str().to_owned(), action: act };
    let request = routes::change_held_order(&body);
    body.token.zeroize();
    agent::send(socket, if let Some(host) = host { request.for_host(host) } else { request }).await
}

fn begin(
    app: &App,
    visitor: &Visitor,
    cluster: Option<&str>,
    wanted: UnresolvedOrder,
    key: Option<String>,
) -> Result<Order, Refusal> {
    let known = lock(&app.clusters)
        .view(cluster, Instant::now())
        .map(|view| (view.name.to_owned(), Before::of(&wanted, &view)));
    let (cluster, before) = known?;
    let order =
        Order { before, key, ..Order::new(random_id()?, &cluster, wanted, vec![visitor.name.clone()]) };
    tracing::info!("{} gives the command {} to {cluster}: {}", visitor.name, order.id, order.words());
    lock(&app.orders).add(order.clone())?;
    Ok(order)
}

pub(super) fn request<T>(
    route: impl FnOnce(OrderKind, &OrderBody) -> AgentRequest<T>,
    wanted: &UnresolvedOrder,
    statement: Option<String>,
    visitor: &Visitor,
) -> AgentRequest<T> {
    let mut body = OrderBody { statement, ..wanted.to_body() };
    body.tokens.push(visitor.token.as_str().to_owned());
    let request = route(wanted.kind, &body);
    body.tokens.zeroize();
    request
}

async fn send(
    app: Arc<App>,
    socket: PathBuf,
    Order { id, wanted, .. }: Order,
    statement: Option<String>,
    options: ConfirmOptions,
    visitor: Visitor,
) {
    let route = |verb, body: &OrderBody| {
        if verb == OrderKind::Confirm {
            routes::confirm_host_off(body, &options)
        } else {
            routes::order(verb, body)
        }
    };
    let (stage, message) = match agent::send(&socket, request(route, &wanted, statement, &visitor)).await {
        Ok(OrderResponse::Accepted { message }) => (Stage::Accepted, message),
        Ok(refused) => (Stage::Rejected, refused.message()),
        Err(error) if error.needs_second_operator() => {
            match change_held_order(&socket, None, &id, HeldOrderAction::Hold(wanted), &visitor).await {
                Ok(_) => (Stage::Waiting, error.to_string()),
                Err(unkept) => (Stage::Rejected, format!("{error}, and the agent cannot keep it: {unkept}")),
            }
        }
        Err(error) if error.may_have_taken_effect() => (Stage::Unknown, error.to_string()),
        Err(error) => (Stage::Rejected, error.to_string()),
    };
    let here = lock(&app.clusters).here.clone();
    let mut orders = lock(&app.orders);
    if let Ok(order) = orders.find(&id) {
        order.answer(stage, message);
        if stage == Stage::Waiting {
            (order.kept_by, order.sent) = (here, SystemTime::now());
        }
    }
    orders.keep();
}
