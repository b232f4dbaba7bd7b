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
use palisade_config::OrderKind;
use palisade_os::sync::lock;
use serde::Deserialize;
use zeroize::Zeroize as _;

use super::{OrderBaseline, OrderStage, TrackedOrder};
use crate::access::AuthenticatedUser;
use crate::report_source::{ReportSource, agent, broker};
use crate::request_error::{RequestError, RequestErrorKind};
use crate::{App, random_id};

/// An order as a visitor writes it: by its parts, or as the text that `palisade order make` has signed.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct NewOrder {
    pub(crate) order: String,
    #[serde(rename = "about")]
    pub(crate) subject: String,
    /// The host to which a workload moves, or which makes a backup.
    #[serde(rename = "to")]
    pub(crate) target_host: String,
    pub(crate) length_ms: u64,
    /// The data that a plan restores, as people type it.
    #[serde(rename = "at")]
    pub(crate) restore_point: Option<String>,
    pub(crate) question: Option<QuestionId>,
    pub(crate) reason: String,
    #[serde(rename = "signed")]
    pub(crate) signed_text: String,
    /// What the operator has checked before confirming that a host is off.
    #[serde(rename = "checked")]
    pub(crate) operator_checks: String,
    /// Whether a confirmation counts even if a power device of the host reports `on`.
    pub(crate) even_if_on: bool,
}

fn not_valid(why: impl Into<String>) -> RequestError {
    RequestErrorKind::NotValid.with_detail(why)
}

/// The order of this name, if this server can give it.
pub(crate) fn parse_order_kind(app: &App, name: &str) -> Result<OrderKind, RequestError> {
    let known = || OrderKind::ALL.iter().copied().filter(|verb| app.source.can_give(*verb));
    known().find(|verb| verb.name == name).ok_or_else(|| {
        let known: Vec<&str> = known().map(|verb| verb.name).collect();
        not_valid(format!("`order` must be one of {}", known.join(", ")))
    })
}

/// An order by its parts.
pub(crate) fn parse_order(
    app: &App,
    visitor: &AuthenticatedUser,
    new: NewOrder,
) -> Result<UnresolvedOrder, RequestError> {
    let NewOrder {
        order,
        subject: name,
        target_host: mut to,
        length_ms,
        restore_point: at,
        question,
        reason,
        ..
    } = new;
    let verb = parse_order_kind(app, &order)?;
    visitor.check_may_give(verb)?;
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
pub(crate) async fn submit(
    app: &Arc<App>,
    visitor: &AuthenticatedUser,
    new: NewOrder,
    key: Option<String>,
) -> Result<String, RequestError> {
    visitor.check_may_order()?;
    match &app.source {
        ReportSource::Agent(_) if !new.signed_text.is_empty() => Err(not_valid(
            "this server has no connection to a broker. Send a signed command with `palisade order send FILE`",
        )),
        ReportSource::Agent(socket) => {
            let options = ConfirmOptions { even_if_powered_on: new.even_if_on, ..ConfirmOptions::default() };
            let (checked, wanted) = (new.operator_checks.clone(), parse_order(app, visitor, new)?);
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
        ReportSource::Broker(_) if new.signed_text.is_empty() => Err(not_valid(
            "hosts accept only signed commands from the broker. Put the output of `palisade order make` into `signed`",
        )),
        ReportSource::Broker(_) if new.restore_point.is_some() => Err(not_valid(
            "the time must be signed too. Leave out `at`, and add --at to `palisade order make`",
        )),
        ReportSource::Broker(_) if new.question.is_some() => Err(not_valid(
            "the question must be signed too. Leave out `question`, and add --question to `palisade order make`",
        )),
        ReportSource::Broker(outbox) => {
            // Browsers send the lines of a form with CRLF.
            let message = new.signed_text.trim_start_matches('\u{feff}').trim().replace("\r\n", "\n") + "\n";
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
            if let Some(trouble) = &lock(&app.clusters).source_error {
                return Err(RequestErrorKind::Unavailable
                    .with_detail(format!("the command was not sent, because {trouble}")));
            }
            let place = outbox
                .try_reserve()
                .map_err(|_| RequestErrorKind::Unavailable.with_detail("the broker is busy. Try again"))?;
            visitor.check_may_give(verb)?;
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
            place.send(broker::OutgoingOrder { cluster, message });
            Ok(order.id)
        }
    }
}

/// SAFE-7: the agent accepts it only for the life of the host that this server has shown.
fn statement(
    app: &App,
    UnresolvedOrder { subject: name, reason, .. }: &UnresolvedOrder,
    checked: &str,
) -> Result<String, RequestError> {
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
pub(crate) async fn approve(app: &App, visitor: &AuthenticatedUser, id: &str) -> Result<(), RequestError> {
    change(app, visitor, id, HeldOrderAction::Approve).await
}

/// An operator takes back an order that waits.
pub(crate) async fn withdraw(app: &App, visitor: &AuthenticatedUser, id: &str) -> Result<(), RequestError> {
    change(app, visitor, id, HeldOrderAction::Withdraw).await
}

async fn change(
    app: &App,
    visitor: &AuthenticatedUser,
    id: &str,
    act: HeldOrderAction,
) -> Result<(), RequestError> {
    visitor.check_may_order()?;
    let order = lock(&app.orders).find(id)?.clone();
    visitor.check_may_give(order.order.kind)?;
    let (ReportSource::Agent(socket), OrderStage::AwaitingApproval, Some(host)) =
        (&app.source, order.stage, &order.held_by_host)
    else {
        return Err(RequestErrorKind::Replayed.with_detail("this action does not wait for an approval"));
    };
    let asked = SystemTime::now();
    let held = change_held_order(socket, Some(host), id, act, visitor).await.map_err(|error| match error
        .may_have_taken_effect()
    {
        true => RequestErrorKind::Unavailable
            .with_detail(format!("{error}. Look at the action before you try again")),
        false => RequestErrorKind::Rejected.with_detail(error.to_string()),
    })?;
    let mut orders = lock(&app.orders);
    orders.find(id)?.update_from_held(host, held, asked);
    orders.save();
    Ok(())
}

async fn change_held_order(
    socket: &Path,
    host: Option<&str>,
    id: &str,
    act: HeldOrderAction,
    visitor: &AuthenticatedUser,
) -> Result<HeldOrder, AgentError> {
    let mut body =
        HeldOrderRequest { id: id.to_owned(), token: visitor.token.as_str().to_owned(), action: act };
    let request = routes::change_held_order(&body);
    body.token.zeroize();
    agent::send(socket, if let Some(host) = host { request.for_host(host) } else { request }).await
}

fn begin(
    app: &App,
    visitor: &AuthenticatedUser,
    cluster: Option<&str>,
    wanted: UnresolvedOrder,
    key: Option<String>,
) -> Result<TrackedOrder, RequestError> {
    let known = lock(&app.clusters)
        .view(cluster, Instant::now())
        .map(|view| (view.name.to_owned(), OrderBaseline::capture(&wanted, &view)));
    let (cluster, before) = known?;
    let order = TrackedOrder {
        baseline: before,
        idempotency_key: key,
        ..TrackedOrder::new(random_id()?, &cluster, wanted, vec![visitor.name.clone()])
    };
    tracing::info!("{} gives the command {} to {cluster}: {}", visitor.name, order.id, order.describe());
    lock(&app.orders).add(order.clone())?;
    Ok(order)
}

pub(super) fn build_request<T>(
    route: impl FnOnce(OrderKind, &OrderBody) -> AgentRequest<T>,
    wanted: &UnresolvedOrder,
    statement: Option<String>,
    visitor: &AuthenticatedUser,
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
    TrackedOrder { id, order: wanted, .. }: TrackedOrder,
    statement: Option<String>,
    options: ConfirmOptions,
    visitor: AuthenticatedUser,
) {
    let route = |verb, body: &OrderBody| {
        if verb == OrderKind::Confirm {
            routes::confirm_host_off(body, &options)
        } else {
            routes::order(verb, body)
        }
    };
    let (stage, message) =
        match agent::send(&socket, build_request(route, &wanted, statement, &visitor)).await {
            Ok(OrderResponse::Accepted { message }) => (OrderStage::Accepted, message),
            Ok(refused) => (OrderStage::Rejected, refused.message()),
            Err(error) if error.needs_second_operator() => {
                match change_held_order(&socket, None, &id, HeldOrderAction::Hold(wanted), &visitor).await {
                    Ok(_) => (OrderStage::AwaitingApproval, error.to_string()),
                    Err(unkept) => {
                        (OrderStage::Rejected, format!("{error}, and the agent cannot keep it: {unkept}"))
                    }
                }
            }
            Err(error) if error.may_have_taken_effect() => (OrderStage::Unknown, error.to_string()),
            Err(error) => (OrderStage::Rejected, error.to_string()),
        };
    let here = lock(&app.clusters).local_host.clone();
    let mut orders = lock(&app.orders);
    if let Ok(order) = orders.find(&id) {
        order.set_stage(stage, message);
        if stage == OrderStage::AwaitingApproval {
            (order.held_by_host, order.sent_at) = (here, SystemTime::now());
        }
    }
    orders.save();
}
