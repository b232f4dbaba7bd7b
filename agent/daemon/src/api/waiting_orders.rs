//! The route for *orders* (operators' commands) that need two operators, and are waiting for the second one.
//!
//! A waiting order, also called a *held* order, is stored on the host where the first operator gave it. The
//! second operator can approve it from any host, and that host then submits the order. The storing host could
//! not submit it: the approval has already been forwarded to get there, a request may be forwarded only once,
//! and the order may have to be executed on a third host.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::time::SystemTime;

use http_body_util::BodyExt as _;
use hyper::{Request, StatusCode};
use palisade_client::order::is_valid_name;
use palisade_client::order::waiting::{
    HELD_ORDERS_PATH, HeldOrder, HeldOrderAction, HeldOrderChange, HeldOrderRequest, HeldOrderStore,
};
use palisade_client::tokens::TokenRole;
use palisade_client::{OrderResponse, join_with_and};
use palisade_os::sync::lock;

use super::http::{AnyBody, ApiError, ApiResponse, ErrorBody, json_response, read_body, require_root};
use super::orders::{self, MAX_BODY_BYTES, OrderMode, OrderRoute};
use super::state::ApiState;
use super::{ApiCaller, forward, operators};
use crate::identity::{boot_id, boottime_ms};
use crate::state_file::StateFile;

const FILE: &str = "/run/palisade/waiting-orders";

fn state_file() -> Result<StateFile, String> {
    let boot = boot_id().map_err(|error| error.to_string())?;
    Ok(StateFile::new(FILE.as_ref(), &boot))
}

/// Loads the orders that the previous agent process has saved during this boot.
pub(super) fn load() -> Option<HeldOrderStore> {
    let content = state_file().ok()?.load().ok()??;
    serde_json::from_slice(&content).ok()
}

/// Applies `change` to the waiting orders, and returns the changed order.
///
/// SAFE-7: the change takes effect only after it has been saved, so that a restart of the agent cannot allow
/// an order to be approved twice.
fn update_store(
    state: &ApiState,
    change: impl FnOnce(&mut HeldOrderStore) -> Result<HeldOrder, String>,
) -> Result<HeldOrder, String> {
    let mut store = lock(&state.waiting_orders);
    let mut new_store = store.clone();
    let held_order = change(&mut new_store)?;
    let bytes = serde_json::to_vec(&new_store).map_err(|error| error.to_string())?;
    state_file()?.save(&bytes).map_err(|error| format!("{FILE}: {error}"))?;
    *store = new_store;
    Ok(held_order)
}

pub(super) fn list(state: &ApiState) -> ApiResponse {
    json_response(StatusCode::OK, &lock(&state.waiting_orders).recent(boottime_ms()))
}

/// Creates, withdraws or approves a waiting order. `storing_host` is the host that stores the order, unless
/// it is this one.
pub(super) async fn handle_change(
    request: Request<AnyBody>,
    caller: ApiCaller,
    storing_host: Option<String>,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let body = read_body(request, MAX_BODY_BYTES).await?;
    let HeldOrderRequest { id, token: secret, action } = serde_json::from_slice::<HeldOrderRequest>(&body)
        .ok()
        .filter(|request| is_valid_name(&request.id))
        .ok_or_else(|| ApiError::bad_request("the request's body is not valid".to_owned()))?;
    if let HeldOrderAction::ReportChange(change) = action {
        // SAFE-7: another agent sends this request after it has checked an operator's token. The request
        // carries the operator's name but no token, so it is accepted only from root.
        require_root(&caller)?;
        return Ok(json_response(StatusCode::OK, &apply_change(None, &id, change, state).await?));
    }

    let tokens = operators::read_tokens(state).await?;
    let now = SystemTime::now();
    let token = tokens.authenticate(&secret, now).map_err(|error| ApiError::forbidden(error.to_string()))?;
    // Cap the role at `Operate`, because it may be sent to a host whose older release does not know the
    // higher roles. No waiting order needs a higher role.
    let role = token.role.min(TokenRole::Operate);
    let storing_host = storing_host.as_deref();
    let held_order = match action {
        HeldOrderAction::Hold(order) => {
            let order = order.validate().map_err(ApiError::bad_request)?;
            operators::check_operators(&tokens, &[secret], order.kind, 1, now)?;
            update_store(state, |store| store.hold(&id, order, (&token.name, &token.sha256), boottime_ms()))
                .map_err(ApiError::conflict)?
        }
        HeldOrderAction::Withdraw | HeldOrderAction::ReportChange(_) => {
            let withdrawal = HeldOrderChange::Withdrawn(token.name.clone(), role);
            apply_change(storing_host, &id, withdrawal, state).await?
        }
        HeldOrderAction::Approve => {
            let approval = HeldOrderChange::Approved(token.name.clone(), role);
            let approved = apply_change(storing_host, &id, approval, state).await?;
            let outcome = execute_approved(approved, caller, state).await?;
            let is_accepted = matches!(outcome, OrderResponse::Accepted { .. });
            // Store the outcome. If that fails, report a gateway error: the order has already been executed,
            // so the client must not mistake the error for a refusal.
            apply_change(storing_host, &id, HeldOrderChange::Answered(is_accepted, outcome.message()), state)
                .await
                .map_err(|error| ApiError::new(StatusCode::BAD_GATEWAY, error.message))?
        }
    };
    tracing::info!(
        "{} has changed the command {id} ({}) to {:?}",
        token.name,
        held_order.order.describe(),
        held_order.state
    );
    Ok(json_response(StatusCode::OK, &held_order))
}

/// Executes an order in the name of the operators who have given and approved it.
async fn execute_approved(
    approved: HeldOrder,
    caller: ApiCaller,
    state: &ApiState,
) -> Result<OrderResponse, ApiError> {
    let HeldOrder { order, given_by, .. } = approved;
    let caller = ApiCaller { uid: 0, operators: Some(join_with_and(&given_by).into()), ..caller };
    let route = OrderRoute {
        kind: order.kind,
        mode: OrderMode::Execute,
        forward_to: None,
        confirm_options: Default::default(),
    };
    parse_response(orders::execute_order(route, order.to_body(), caller, state).await?).await
}

/// Changes a waiting order on `storing_host`, or on this host if that is `None`.
async fn apply_change(
    storing_host: Option<&str>,
    id: &str,
    change: HeldOrderChange,
    state: &ApiState,
) -> Result<HeldOrder, ApiError> {
    if let Some(host) = storing_host {
        let request = HeldOrderRequest {
            id: id.to_owned(),
            token: String::new(),
            action: HeldOrderAction::ReportChange(change),
        };
        let body = serde_json::to_vec(&request).unwrap_or_default();
        let response =
            forward::forward_request(host, HELD_ORDERS_PATH.to_owned(), ApiCaller::AGENT, body, state)
                .await?;
        return parse_response(response).await;
    }
    let tokens = operators::read_tokens(state).await?.tokens;
    let is_token_valid = |sha256: &str| {
        tokens.iter().any(|token| token.sha256 == sha256 && token.expires_at() > SystemTime::now())
    };
    update_store(state, |store| store.apply_change(id, change, is_token_valid, boottime_ms()))
        .map_err(ApiError::conflict)
}

/// Parses the body of a response as `T`, or else as an error.
async fn parse_response<T: serde::de::DeserializeOwned>(response: ApiResponse) -> Result<T, ApiError> {
    let status = response.status();
    let Ok(body) = response.into_body().collect().await;
    let body = body.to_bytes();
    serde_json::from_slice(&body).map_err(|parse_error| match serde_json::from_slice(&body) {
        Ok(ErrorBody { error }) => ApiError::new(status, error),
        Err(_) => ApiError::new(
            StatusCode::BAD_GATEWAY,
            format!("another host sent an invalid response: {parse_error}"),
        ),
    })
}
