//! The routes for *orders*, which are operators' commands such as "fence host b", and for reloading the
//! configuration.
//!
//! An order is authorised and validated here. Depending on its kind, it is then executed by the service
//! `palisade-jobs`, by the agent on another host, or by the *run loop*, which is this agent's main loop. A
//! client can also *preview* an order, which describes the data or redundancy that would be lost without
//! executing it.
//!
//! Tags such as SAFE-12 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::Duration;

use hyper::{Request, StatusCode};
use palisade_client::order::{UnresolvedOrder, check_reason};
use palisade_client::routes::ConfirmOptions;
use palisade_client::{OrderBody, PROTECTION_LOSSES_SUFFIX, ProtectionLossesResponse};
use palisade_config::OrderKind;
use palisade_core::record::{AlarmSubject, Operator};
use palisade_proto::Time;
use serde::Deserialize;
use tokio::sync::oneshot;

use super::http::{AnyBody, ApiError, ApiResponse, json_response, read_body, require_root};
use super::power::OutletCheck;
use super::state::{ApiState, ask_run_loop, ask_run_loop_within};
use super::{
    ApiCaller, ApiRequest, OperatorOrder, OrderResponse, PowerCheck, UnverifiedStatement, forecast, forward,
    jobs, move_retry, operators, power,
};
use crate::identity::boottime_ms;

/// SAFE-12: the size limit for the body of an order.
pub(super) const MAX_BODY_BYTES: usize = 4096;
/// The time allowed for reading the configuration and its secrets. The command line waits longer than this.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// What the caller wants to be done with an order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OrderMode {
    Execute,
    /// Only describe the data or the redundancy that would be lost.
    PreviewLosses,
}

/// The part of an order that is given by the path and the query of its request.
pub(super) struct OrderRoute {
    pub(super) kind: OrderKind,
    pub(super) mode: OrderMode,
    /// The other host that should execute the order, if the caller has named one.
    pub(super) forward_to: Option<String>,
    /// Only used for a confirmation, by which an operator declares that a host is off.
    pub(super) confirm_options: ConfirmOptions,
}

/// Authorises an order, and executes it.
pub(super) async fn handle_order(
    request: Request<AnyBody>,
    route: OrderRoute,
    mut caller: ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    // An invalid body is reported only after the caller has been authorised.
    let mut body = read_body(request, MAX_BODY_BYTES).await.and_then(|bytes| parse_body(&bytes));
    if let Ok(body) = &mut body
        && !body.tokens.is_empty()
    {
        // The tokens are removed from the body, because they are valid only on this host and must not be
        // forwarded.
        let tokens = std::mem::take(&mut body.tokens);
        caller = operators::authorize_by_tokens(tokens, &route, body.restore_point.as_ref(), caller, state)
            .await?;
    }
    require_root(&caller)?;
    execute_order(route, body?, caller, state).await
}

fn parse_body(bytes: &[u8]) -> Result<OrderBody, ApiError> {
    serde_json::from_slice(bytes).map_err(|error| {
        ApiError::bad_request(format!("the request's body is not valid. It must be {{\"host\": ..., \"reason\": ..., \"length_ms\": ...}}: {error}"))
    })
}

/// Executes, previews or forwards the order of a caller that has already been authorised.
pub(super) async fn execute_order(
    route: OrderRoute,
    body: OrderBody,
    caller: ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let OrderRoute { kind, mode, forward_to, confirm_options } = route;
    let is_preview = mode == OrderMode::PreviewLosses;
    let mut forward_path = format!("{}{}", kind.path, if is_preview { PROTECTION_LOSSES_SUFFIX } else { "" });
    let forward_body = serde_json::to_vec(&body).map_err(|error| ApiError::bad_request(error.to_string()))?;
    let (order, statement) = validate_body(kind, body)?;

    if kind.is_for_jobs() {
        if is_preview {
            return Ok(json_response(StatusCode::OK, &jobs::preview_order(order).await));
        }
        if caller.forwarded_by.is_none()
            && !order.target_host.is_empty()
            && !state.peers.is_local_host(&order.target_host)
        {
            return forward::forward_order(&order.target_host, forward_path, caller, &forward_body, state)
                .await;
        }
        let outcome = jobs::execute_order(order, caller.to_string(), None, &state.requests).await;
        return Ok(order_response(&outcome));
    }
    if let Some(host) = forward_to {
        return forward::forward_order(&host, forward_path, caller, &forward_body, state).await;
    }

    let executing_host = find_executing_host(&order, &caller, state).await?;
    // A confirmation declares that a host is off, so it is checked against the power devices. Both the
    // forwarding host and the executing host read them, because either one may be unable to reach a device,
    // or may run version 0.5.0, which lacks this check.
    let mut power_check = PowerCheck::default();
    if kind == OrderKind::Confirm && !is_preview {
        let timeout = if executing_host.is_some() {
            power::READ_TIMEOUT_BEFORE_FORWARDING
        } else {
            power::READ_TIMEOUT
        };
        power_check = check_power(&order.subject, &confirm_options, timeout, &caller, state).await?;
        forward_path = confirm_options.path();
    }
    // If a device reports `on`, the confirmation is not forwarded. The local run loop refuses it instead, and
    // records the refusal.
    if let Some(host) = executing_host
        && power_check.blocking_reading().is_none()
    {
        if is_preview {
            return forward::forward_request(&host, forward_path, caller, forward_body, state).await;
        }
        record_override(&power_check, &order.subject, &host, &caller, state)?;
        return forward::forward_order(&host, forward_path, caller, &forward_body, state).await;
    }

    if is_preview {
        return preview_losses(order, state).await;
    }
    let outcome = execute_locally(order, statement, power_check, caller, state).await?;
    Ok(order_response(&outcome))
}

/// Checks the body of an order. Returns the order, and the operator's written statement if there is one.
fn validate_body(
    kind: OrderKind,
    body: OrderBody,
) -> Result<(UnresolvedOrder, Option<UnverifiedStatement>), ApiError> {
    let OrderBody {
        subject,
        reason,
        target_host,
        duration_ms,
        restore_point,
        question,
        statement,
        signature,
        tokens: _,
    } = body;
    if kind != OrderKind::Confirm && (statement.is_some() || signature.is_some()) {
        return Err(ApiError::bad_request(
            "`statement` and `signature` are only allowed with /v1/confirm".to_owned(),
        ));
    }
    let order = UnresolvedOrder { kind, subject, target_host, duration_ms, restore_point, question, reason };
    let order = order.validate().map_err(ApiError::bad_request)?;
    Ok((order, statement.map(|text| UnverifiedStatement { text, signature })))
}

/// Returns the other host that has to execute `order`, if any. An order that has already been forwarded is
/// never forwarded again.
async fn find_executing_host(
    order: &UnresolvedOrder,
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<Option<String>, ApiError> {
    if caller.forwarded_by.is_some() {
        return Ok(None);
    }
    let (reply, answer) = oneshot::channel();
    ask_run_loop(state, ApiRequest::FindExecutingHost { order: order.clone(), reply }, answer).await
}

async fn preview_losses(order: UnresolvedOrder, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let takes_hosts_out_of_service =
        [OrderKind::Drain, OrderKind::SiteAway, OrderKind::MaintenanceOn, OrderKind::Fence]
            .contains(&order.kind);
    let statuses =
        if takes_hosts_out_of_service { forecast::fetch_statuses(state).await? } else { Vec::new() };
    let guest_warnings = forecast::unprotected_guest_warnings(order.kind, &order.subject, &statuses);
    let (reply, answer) = oneshot::channel();
    let mut losses =
        ask_run_loop(state, ApiRequest::PreviewLosses { order, statuses, reply }, answer).await?;
    losses.extend(guest_warnings);
    Ok(json_response(StatusCode::OK, &ProtectionLossesResponse { losses }))
}

async fn execute_locally(
    order: UnresolvedOrder,
    statement: Option<UnverifiedStatement>,
    power_check: PowerCheck,
    caller: ApiCaller,
    state: &ApiState,
) -> Result<OrderResponse, ApiError> {
    let received_at = match &caller.forwarded_by {
        Some(forwarder) => forwarder.accepted_at,
        None => Time(boottime_ms()),
    };
    if matches!(order.kind, OrderKind::Move | OrderKind::MoveOrRestart)
        && let Some(outcome) =
            move_retry::clear_failures_for_move(&order, &caller, received_at, state).await?
    {
        return Ok(outcome);
    }
    let (reply, answer) = oneshot::channel();
    let order = OperatorOrder { action: order, statement, power_check, caller, received_at, reply };
    ask_run_loop(state, ApiRequest::Order(order), answer).await
}

fn order_response(outcome: &OrderResponse) -> ApiResponse {
    let status = match outcome {
        OrderResponse::Accepted { .. } => StatusCode::ACCEPTED,
        OrderResponse::Refused { .. } => StatusCode::CONFLICT,
        OrderResponse::UnknownHost { .. } => StatusCode::NOT_FOUND,
    };
    json_response(status, outcome)
}

/// Reads the power devices of `host`, which the operator declares to be off. One `palisade confirm` can list
/// several hosts, so the devices of the remaining hosts are read too, unless the operator has overridden the
/// check.
async fn check_power(
    host: &str,
    options: &ConfirmOptions,
    timeout: Duration,
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<PowerCheck, ApiError> {
    let mut hosts = vec![host.to_owned()];
    if !options.even_if_powered_on {
        hosts.extend_from_slice(&options.hosts_confirmed_next);
    }
    // An outlet that reports `off` is read again after a delay, in case it was switched only a moment ago. If
    // the order was forwarded, the forwarding host has already done that.
    let outlet_check =
        if caller.forwarded_by.is_none() { OutletCheck::WaitAndReread } else { OutletCheck::ReadOnce };
    let readings = power::read_devices(&hosts, timeout, outlet_check, state).await?;
    Ok(PowerCheck { readings, even_if_on: options.even_if_powered_on })
}

/// Writes to the local audit log that the operator has overridden a reading of `on`, if that is the case. The
/// host that executes the confirmation cannot be relied on to record this: it may get a different reading, or
/// run a release that does not read the devices.
fn record_override(
    power_check: &PowerCheck,
    host: &str,
    executing_host: &str,
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<(), ApiError> {
    let Some(outcome) = power_check.describe_override() else { return Ok(()) };
    let record = Operator {
        ordered_by: caller.to_string(),
        order_description: format!("forward the confirmation of {host} to {executing_host}"),
        outcome,
        subject: AlarmSubject { host: Some(host.to_owned()), ..AlarmSubject::default() },
        ..Operator::default()
    };
    state
        .requests
        .try_send(ApiRequest::RecordEvent(Box::new(record.into())))
        .map_err(|_| ApiError::unavailable("the agent is busy. Try again".to_owned()))
}

pub(super) async fn handle_reload(
    request: Request<AnyBody>,
    caller: ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    #[derive(Default, Deserialize)]
    struct ReloadBody {
        reason: Option<String>,
    }

    require_root(&caller)?;
    let body = read_body(request, MAX_BODY_BYTES).await?;
    // An earlier release ignored the body, so one that cannot be parsed must not be an error.
    let ReloadBody { reason } = serde_json::from_slice(&body).unwrap_or_default();
    let reason = match reason {
        Some(reason) => {
            let reason = check_reason(&reason).map_err(ApiError::bad_request)?;
            Some(format!("{caller} requested a configuration reload: {reason}"))
        }
        None => None,
    };
    let (reply, answer) = oneshot::channel();
    let outcome =
        ask_run_loop_within(RELOAD_TIMEOUT, state, ApiRequest::Reload { reason, reply }, answer).await?;
    Ok(order_response(&outcome))
}
