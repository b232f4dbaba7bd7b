//! Validates an order (an operator's command) and sends it to an agent.
//!
//! There are two routes. The local agent accepts an order together with the operator's token. If the order
//! needs two operators, that agent *holds* it until a second one approves it. Through the telemetry broker,
//! hosts accept only orders that the operator has signed with `palisade order make`.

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
use tokio::sync::mpsc;
use zeroize::Zeroize as _;

use super::{OrderBaseline, OrderStage, TrackedOrder};
use crate::access::AuthenticatedUser;
use crate::report_source::{ReportSource, agent, broker};
use crate::request_error::{RequestError, RequestErrorKind};
use crate::{App, random_id};

/// An order as a client submits it: either as separate fields, or as the signed text in `signed_text`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct NewOrder {
    /// The name of an [`OrderKind`].
    pub(crate) order: String,
    #[serde(rename = "about")]
    pub(crate) subject: String,
    /// The host to which a workload moves, or which makes a backup.
    #[serde(rename = "to")]
    pub(crate) target_host: String,
    pub(crate) length_ms: u64,
    /// The point in time or the snapshot that a plan restores, as the operator typed it.
    #[serde(rename = "at")]
    pub(crate) restore_point: Option<String>,
    pub(crate) question: Option<QuestionId>,
    pub(crate) reason: String,
    #[serde(rename = "signed")]
    pub(crate) signed_text: String,
    /// What the operator has checked before confirming that a host is off.
    #[serde(rename = "checked")]
    pub(crate) operator_checks: String,
    /// Whether to accept the confirmation that a host is off even if one of its power devices reports `on`.
    pub(crate) even_if_on: bool,
}

fn invalid_request(detail: impl Into<String>) -> RequestError {
    RequestErrorKind::NotValid.with_detail(detail)
}

/// Looks up a kind of order by name, among those that this server can submit.
pub(crate) fn parse_order_kind(app: &App, name: &str) -> Result<OrderKind, RequestError> {
    let supported = || OrderKind::ALL.iter().copied().filter(|kind| app.source.can_give(*kind));
    supported().find(|kind| kind.name == name).ok_or_else(|| {
        let names: Vec<&str> = supported().map(|kind| kind.name).collect();
        invalid_request(format!("`order` must be one of {}", names.join(", ")))
    })
}

/// Validates an order that was submitted as separate fields, and checks that the user may give it.
pub(crate) fn parse_order(
    app: &App,
    user: &AuthenticatedUser,
    new_order: NewOrder,
) -> Result<UnresolvedOrder, RequestError> {
    let kind = parse_order_kind(app, &new_order.order)?;
    user.check_may_give(kind)?;

    // A relative time such as "10 min ago" is resolved now, so that a second operator approves the same time.
    let restore_point = new_order
        .restore_point
        .map(|input| restore_point::parse_user_input(&input, SystemTime::now()))
        .transpose()
        .map_err(invalid_request)?;
    let mut target_host = new_order.target_host;
    if kind.backup_task().is_some() && target_host.is_empty() {
        target_host = find_backup_host(app, &new_order.subject)?.unwrap_or_default();
    }

    let order = UnresolvedOrder {
        kind,
        subject: new_order.subject,
        target_host,
        duration_ms: new_order.length_ms,
        restore_point,
        question: new_order.question,
        reason: new_order.reason,
    };
    order.validate().map_err(invalid_request)
}

/// Returns the host that makes the named backup, and fails if several hosts do. An unknown backup yields
/// `None` instead of an error, because the agent can explain better what is wrong with the name.
fn find_backup_host(app: &App, name: &str) -> Result<Option<String>, RequestError> {
    let clusters = lock(&app.clusters);
    let mut backups = clusters.view(None, Instant::now())?.backups();
    backups.retain(|backup| backup.name == name);
    match backups.as_slice() {
        [] => Ok(None),
        [backup] => Ok(Some(backup.report.host.clone())),
        _ => Err(invalid_request(format!(
            "the backup {name} runs separately on each host. Specify the host in `to`"
        ))),
    }
}

/// Submits an order, and returns the id under which it is tracked.
pub(crate) async fn submit(
    app: &Arc<App>,
    user: &AuthenticatedUser,
    new_order: NewOrder,
    idempotency_key: Option<String>,
) -> Result<String, RequestError> {
    user.check_may_order()?;
    match &app.source {
        ReportSource::Agent(socket) => submit_to_agent(app, socket, user, new_order, idempotency_key).await,
        ReportSource::Broker(outbox) => submit_to_broker(app, outbox, user, &new_order),
    }
}

async fn submit_to_agent(
    app: &Arc<App>,
    socket: &Path,
    user: &AuthenticatedUser,
    new_order: NewOrder,
    idempotency_key: Option<String>,
) -> Result<String, RequestError> {
    if !new_order.signed_text.is_empty() {
        return Err(invalid_request(
            "this server has no connection to a broker. Send a signed command with `palisade order send FILE`",
        ));
    }
    let options = ConfirmOptions { even_if_powered_on: new_order.even_if_on, ..ConfirmOptions::default() };
    let operator_checks = new_order.operator_checks.clone();
    let order = parse_order(app, user, new_order)?;
    let statement = if order.kind == OrderKind::Confirm {
        Some(host_off_statement(app, &order, &operator_checks)?)
    } else {
        None
    };

    let tracked = start_tracking(app, user, None, order, idempotency_key)?;
    let id = tracked.id.clone();
    // The request handler is cancelled if the client disconnects. The order is sent from a separate task, so
    // that the agent's answer is recorded even then.
    let delivery =
        send_and_record_answer(Arc::clone(app), socket.to_owned(), tracked, statement, options, user.clone());
    drop(tokio::spawn(delivery).await);
    Ok(id)
}

fn submit_to_broker(
    app: &App,
    outbox: &mpsc::Sender<broker::OutgoingOrder>,
    user: &AuthenticatedUser,
    new_order: &NewOrder,
) -> Result<String, RequestError> {
    check_fully_signed(new_order)?;
    // Restore the text as it was signed. An editor may have added a byte order mark, and browsers convert
    // line endings to CRLF.
    let message = new_order.signed_text.trim_start_matches('\u{feff}').trim().replace("\r\n", "\n") + "\n";
    let SignableOrder { cluster, kind, subject, duration_ms, restore_point, question, reason, nonce, .. } =
        SignableOrder::parse(split_signatures(&message).0).map_err(|line| {
            invalid_request(format!(
                "line {line} of the signed command is not valid. Create the command with `palisade order make`"
            ))
        })?;

    if let Some(error) = &lock(&app.clusters).source_error {
        return Err(
            RequestErrorKind::Unavailable.with_detail(format!("the command was not sent, because {error}"))
        );
    }
    let permit = outbox
        .try_reserve()
        .map_err(|_| RequestErrorKind::Unavailable.with_detail("the broker is busy. Try again"))?;
    user.check_may_give(kind)?;

    let order = UnresolvedOrder {
        kind,
        subject,
        target_host: String::new(),
        duration_ms,
        restore_point,
        question,
        reason,
    };
    let order = order.validate().map_err(invalid_request)?;
    let tracked = start_tracking(app, user, Some(&cluster), order, Some(nonce))?;
    permit.send(broker::OutgoingOrder { cluster, message });
    Ok(tracked.id)
}

/// Fails if the order is not signed, or has a restore point or question outside of the signed text.
fn check_fully_signed(new_order: &NewOrder) -> Result<(), RequestError> {
    let error = if new_order.signed_text.is_empty() {
        "hosts accept only signed commands from the broker. Put the output of `palisade order make` into `signed`"
    } else if new_order.restore_point.is_some() {
        "the time must be signed too. Leave out `at`, and add --at to `palisade order make`"
    } else if new_order.question.is_some() {
        "the question must be signed too. Leave out `question`, and add --question to `palisade order make`"
    } else {
        return Ok(());
    };
    Err(invalid_request(error))
}

/// Builds the operator's statement that a host is off.
///
/// SAFE-7 (a delayed message changes nothing): the statement includes the host's incarnation, which changes
/// with every reboot. The agent rejects the statement if the host has come back in the meantime.
fn host_off_statement(
    app: &App,
    order: &UnresolvedOrder,
    operator_checks: &str,
) -> Result<String, RequestError> {
    let evidence = check_reason(operator_checks).map_err(|_| {
        invalid_request("`checked` must be one line that says how you verified that the host is off")
    })?;
    let clusters = lock(&app.clusters);
    let view = clusters.view(None, Instant::now())?;
    let (_, host) = view.host(&order.subject)?;
    let statement = HostOffStatement {
        cluster: view.name.to_owned(),
        host: order.subject.clone(),
        incarnation: host.incarnation.clone().unwrap_or_else(|| UNKNOWN_INCARNATION.to_owned()),
        evidence,
        reason: order.reason.clone(),
        time: SystemTime::now(),
    };
    Ok(statement.text())
}

/// Approves a held order as the second operator.
pub(crate) async fn approve(app: &App, user: &AuthenticatedUser, id: &str) -> Result<(), RequestError> {
    approve_or_withdraw(app, user, id, HeldOrderAction::Approve).await
}

/// Withdraws a held order.
pub(crate) async fn withdraw(app: &App, user: &AuthenticatedUser, id: &str) -> Result<(), RequestError> {
    approve_or_withdraw(app, user, id, HeldOrderAction::Withdraw).await
}

async fn approve_or_withdraw(
    app: &App,
    user: &AuthenticatedUser,
    id: &str,
    action: HeldOrderAction,
) -> Result<(), RequestError> {
    user.check_may_order()?;
    let tracked = lock(&app.orders).find(id)?.clone();
    user.check_may_give(tracked.order.kind)?;
    let (ReportSource::Agent(socket), OrderStage::AwaitingApproval, Some(host)) =
        (&app.source, tracked.stage, &tracked.held_by_host)
    else {
        return Err(RequestErrorKind::Replayed.with_detail("this action is not waiting for approval"));
    };
    let queried_at = SystemTime::now();
    let held = change_held_order(socket, Some(host), id, action, user).await.map_err(|error| {
        if error.may_have_taken_effect() {
            RequestErrorKind::Unavailable
                .with_detail(format!("{error}. Check the state of the action before you try again"))
        } else {
            RequestErrorKind::Rejected.with_detail(error.to_string())
        }
    })?;
    let mut orders = lock(&app.orders);
    orders.find(id)?.update_from_held(host, held, queried_at);
    orders.save();
    Ok(())
}

/// Asks the agent of `host`, or the local agent, to hold, approve or withdraw an order.
async fn change_held_order(
    socket: &Path,
    host: Option<&str>,
    id: &str,
    action: HeldOrderAction,
    user: &AuthenticatedUser,
) -> Result<HeldOrder, AgentError> {
    let mut body = HeldOrderRequest { id: id.to_owned(), token: user.token.as_str().to_owned(), action };
    let request = routes::change_held_order(&body);
    body.token.zeroize();
    agent::send(socket, if let Some(host) = host { request.for_host(host) } else { request }).await
}

/// Stores an order before it is sent, together with the cluster's current state.
fn start_tracking(
    app: &App,
    user: &AuthenticatedUser,
    cluster: Option<&str>,
    order: UnresolvedOrder,
    idempotency_key: Option<String>,
) -> Result<TrackedOrder, RequestError> {
    let (cluster, baseline) = {
        let clusters = lock(&app.clusters);
        let view = clusters.view(cluster, Instant::now())?;
        (view.name.to_owned(), OrderBaseline::capture(&order, &view))
    };
    let tracked = TrackedOrder {
        baseline,
        idempotency_key,
        ..TrackedOrder::new(random_id()?, &cluster, order, vec![user.name.clone()])
    };
    tracing::info!("{} submitted the command {} to {cluster}: {}", user.name, tracked.id, tracked.describe());
    lock(&app.orders).add(tracked.clone())?;
    Ok(tracked)
}

/// Builds a request that carries the order and the user's token, and wipes the temporary copy of the token.
pub(super) fn build_request<T>(
    route: impl FnOnce(OrderKind, &OrderBody) -> AgentRequest<T>,
    order: &UnresolvedOrder,
    statement: Option<String>,
    user: &AuthenticatedUser,
) -> AgentRequest<T> {
    let mut body = OrderBody { statement, ..order.to_body() };
    body.tokens.push(user.token.as_str().to_owned());
    let request = route(order.kind, &body);
    body.tokens.zeroize();
    request
}

/// Sends an order to the local agent and stores the answer. If the order needs a second operator, asks the
/// agent to hold it.
async fn send_and_record_answer(
    app: Arc<App>,
    socket: PathBuf,
    TrackedOrder { id, order, .. }: TrackedOrder,
    statement: Option<String>,
    options: ConfirmOptions,
    user: AuthenticatedUser,
) {
    let route = |kind, body: &OrderBody| {
        if kind == OrderKind::Confirm {
            routes::confirm_host_off(body, &options)
        } else {
            routes::order(kind, body)
        }
    };
    let (stage, message) = match agent::send(&socket, build_request(route, &order, statement, &user)).await {
        Ok(OrderResponse::Accepted { message }) => (OrderStage::Accepted, message),
        Ok(refusal) => (OrderStage::Rejected, refusal.message()),
        Err(error) if error.needs_second_operator() => {
            match change_held_order(&socket, None, &id, HeldOrderAction::Hold(order), &user).await {
                Ok(_) => (OrderStage::AwaitingApproval, error.to_string()),
                Err(hold_error) => (
                    OrderStage::Rejected,
                    format!("{error}, and the agent cannot hold the action for approval: {hold_error}"),
                ),
            }
        }
        Err(error) if error.may_have_taken_effect() => (OrderStage::Unknown, error.to_string()),
        Err(error) => (OrderStage::Rejected, error.to_string()),
    };
    let local_host = lock(&app.clusters).local_host.clone();
    let mut orders = lock(&app.orders);
    if let Ok(tracked) = orders.find(&id) {
        tracked.set_stage(stage, message);
        if stage == OrderStage::AwaitingApproval {
            tracked.held_by_host = local_host;
            tracked.sent_at = SystemTime::now();
        }
    }
    orders.save();
}
