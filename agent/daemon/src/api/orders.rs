//! The routes that change something: the orders of operators, and the reload of the configuration.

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

use super::routes::{
    AnyBody, ApiError, ApiResponse, ApiState, ask_run_loop, ask_run_loop_within, json_response, read_body,
    require_root,
};
use super::{
    ApiCaller, ApiRequest, OperatorOrder, OrderResponse, PowerCheck, UnverifiedStatement, forecast, forward,
    jobs, move_retry, operators, power,
};
use crate::identity::boottime_ms;

/// The longest body of an order (SAFE-12).
pub(super) const MAX_BODY_BYTES: usize = 4096;
/// For reading the configuration with all that it names; shorter than the command line waits.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

fn bad(what: String) -> ApiError {
    ApiError(StatusCode::BAD_REQUEST, what)
}

fn code(outcome: &OrderResponse) -> StatusCode {
    match outcome {
        OrderResponse::Accepted { .. } => StatusCode::ACCEPTED,
        OrderResponse::Refused { .. } => StatusCode::CONFLICT,
        OrderResponse::UnknownHost { .. } => StatusCode::NOT_FOUND,
    }
}

/// `at`: the other host that the caller wants to carry out the order.
pub(super) async fn handle_order(
    request: Request<AnyBody>,
    verb: OrderKind,
    asks_losses: bool,
    by: ApiCaller,
    at: Option<String>,
    confirm: ConfirmOptions,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let mut body = read_body(request, MAX_BODY_BYTES).await.and_then(|bytes| {
        serde_json::from_slice::<OrderBody>(&bytes).map_err(|error| {
            bad(format!("the request's body is not valid. It must be {{\"host\": ..., \"reason\": ..., \"length_ms\": ...}}: {error}"))
        })
    });
    let tokens = body.as_mut().map(|body| std::mem::take(&mut body.tokens)).unwrap_or_default();
    let by = if tokens.is_empty() {
        by
    } else {
        let at = body.as_ref().ok().and_then(|body| body.restore_point.as_ref());
        operators::authorize_by_tokens(tokens, verb, at, !asks_losses, by, shared).await?
    };
    require_root(&by)?;
    execute_order(verb, body?, asks_losses, by, at, confirm, shared).await
}

/// Carries out the order of a caller that may give it.
pub(super) async fn execute_order(
    verb: OrderKind,
    body: OrderBody,
    asks_losses: bool,
    by: ApiCaller,
    at: Option<String>,
    confirm: ConfirmOptions,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let mut path = format!("{}{}", verb.path, if asks_losses { PROTECTION_LOSSES_SUFFIX } else { "" });
    // Without the tokens, which count only on this host.
    let bytes = serde_json::to_vec(&body).map_err(|error| bad(error.to_string()))?;
    let OrderBody {
        subject: name,
        reason,
        target_host: to,
        duration_ms: length_ms,
        restore_point: point,
        question,
        statement,
        signature,
        tokens: _,
    } = body;
    if verb != OrderKind::Confirm && (statement.is_some() || signature.is_some()) {
        return Err(bad("`statement` and `signature` are only allowed with /v1/confirm".to_owned()));
    }
    let wanted = UnresolvedOrder {
        kind: verb,
        subject: name,
        target_host: to,
        duration_ms: length_ms,
        restore_point: point,
        question,
        reason,
    }
    .validate()
    .map_err(bad)?;
    if verb.is_for_jobs() {
        if asks_losses {
            return Ok(json_response(StatusCode::OK, &jobs::preview_order(wanted).await));
        }
        if by.forwarded_by.is_none()
            && !wanted.target_host.is_empty()
            && !shared.peers.is_local_host(&wanted.target_host)
        {
            return forward::forward_order(&wanted.target_host, path, by, &bytes, shared).await;
        }
        let outcome = jobs::execute_order(wanted, by.to_string(), None, &shared.requests).await;
        return Ok(json_response(code(&outcome), &outcome));
    }
    if let Some(host) = at {
        return forward::forward_order(&host, path, by, &bytes, shared).await;
    }
    // One hop: an order of another host is carried out here or refused.
    let mut executor = None;
    if by.forwarded_by.is_none() {
        let (reply, answer) = oneshot::channel();
        executor =
            ask_run_loop(shared, ApiRequest::FindExecutingHost { order: wanted.clone(), reply }, answer)
                .await?;
    }
    // Both the host that passes a confirmation on and the host that carries it out read the power. Either may run version 0.5.0, which
    // does not read it, or may be unable to reach a device.
    let mut power = PowerCheck::default();
    if verb == OrderKind::Confirm && !asks_losses {
        let limit =
            if executor.is_some() { power::READ_TIMEOUT_BEFORE_FORWARDING } else { power::READ_TIMEOUT };
        power = check_power(&wanted.subject, &confirm, limit, &by, shared).await?;
        path = confirm.path();
    }
    // A confirmation that must be refused stays on this host, whose run loop refuses and records it.
    if let Some(host) = executor
        && power.blocking_reading().is_none()
    {
        if asks_losses {
            return forward::forward_request(&host, path, by, bytes, shared).await;
        }
        record_override(&power, &wanted.subject, &host, &by, shared)?;
        return forward::forward_order(&host, path, by, &bytes, shared).await;
    }
    if asks_losses {
        let takes_hosts = [OrderKind::Drain, OrderKind::SiteAway, OrderKind::MaintenanceOn, OrderKind::Fence]
            .contains(&verb);
        let reports = if takes_hosts { forecast::fetch_statuses(shared).await? } else { Vec::new() };
        let unprotected = forecast::unprotected_guest_warnings(verb, &wanted.subject, &reports);
        let (reply, answer) = oneshot::channel();
        let mut losses = ask_run_loop(
            shared,
            ApiRequest::PreviewLosses { order: wanted, statuses: reports, reply },
            answer,
        )
        .await?;
        losses.extend(unprotected);
        return Ok(json_response(StatusCode::OK, &ProtectionLossesResponse { losses }));
    }
    let (reply, answer) = oneshot::channel();
    let stated = statement.map(|text| UnverifiedStatement { text, signature });
    let given = by.forwarded_by.as_ref().map_or_else(|| Time(boottime_ms()), |from| from.accepted_at);
    if matches!(verb, OrderKind::Move | OrderKind::MoveOrRestart)
        && let Some(outcome) = move_retry::clear_failures_for_move(&wanted, &by, given, shared).await?
    {
        return Ok(json_response(code(&outcome), &outcome));
    }
    let order = ApiRequest::Order(OperatorOrder {
        action: wanted,
        statement: stated,
        power_check: power,
        caller: by,
        received_at: given,
        reply,
    });
    let outcome = ask_run_loop(shared, order, answer).await?;
    Ok(json_response(code(&outcome), &outcome))
}

/// Reads the power of the host that is to be confirmed off, and of the hosts that the operator confirms along with it.
async fn check_power(
    host: &str,
    options: &ConfirmOptions,
    limit: Duration,
    by: &ApiCaller,
    shared: &ApiState,
) -> Result<PowerCheck, ApiError> {
    let mut hosts = vec![host.to_owned()];
    if !options.even_if_powered_on {
        hosts.extend_from_slice(&options.hosts_confirmed_next);
    }
    // A host that has passed the order on has waited already.
    let waits_for_outlets = by.forwarded_by.is_none();
    let readings = power::read_devices(&hosts, limit, waits_for_outlets, shared).await?;
    Ok(PowerCheck { readings, even_if_on: options.even_if_powered_on })
}

/// Records an override on the host that passes a confirmation on. The other host may not see the `on`, or may be too old to look.
fn record_override(
    power: &PowerCheck,
    host: &str,
    executor: &str,
    by: &ApiCaller,
    shared: &ApiState,
) -> Result<(), ApiError> {
    let Some(outcome) = power.describe_override() else { return Ok(()) };
    let record = Operator {
        ordered_by: by.to_string(),
        order_description: format!("pass the confirmation of {host} on to {executor}"),
        outcome,
        subject: AlarmSubject { host: Some(host.to_owned()), ..AlarmSubject::default() },
        ..Operator::default()
    };
    let queued = shared.requests.try_send(ApiRequest::RecordEvent(Box::new(record.into())));
    queued.map_err(|_| ApiError(StatusCode::SERVICE_UNAVAILABLE, "the agent is busy. Try again".to_owned()))
}

pub(super) async fn handle_reload(
    request: Request<AnyBody>,
    by: ApiCaller,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    /// An earlier release wanted no body, and took any.
    #[derive(Default, Deserialize)]
    struct ReloadBody {
        reason: Option<String>,
    }
    require_root(&by)?;
    let body = read_body(request, MAX_BODY_BYTES).await?;
    let ReloadBody { reason } = serde_json::from_slice(&body).unwrap_or_default();
    let reason = reason.map(|reason| check_reason(&reason)).transpose();
    let reason = reason.map_err(|what| ApiError(StatusCode::BAD_REQUEST, what))?;
    let reason = reason.map(|reason| format!("{by} ordered a reload of the configuration: {reason}"));
    let (reply, answer) = oneshot::channel();
    let outcome =
        ask_run_loop_within(RELOAD_TIMEOUT, shared, ApiRequest::Reload { reason, reply }, answer).await?;
    Ok(json_response(code(&outcome), &outcome))
}
