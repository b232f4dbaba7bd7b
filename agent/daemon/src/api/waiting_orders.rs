//! The route of the orders that wait for a second operator. The agent of the second operator carries the order out, so that the order can
//! still be passed on once.

use std::sync::MutexGuard;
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

use super::orders::{self, MAX_BODY_BYTES};
use super::routes::{
    AnyBody, ApiError, ApiResponse, ApiState, ErrorBody, json_response, read_body, require_root,
};
use super::{ApiCaller, forward, operators};
use crate::identity::{boot_id, boottime_ms};
use crate::state_file::StateFile;

const FILE: &str = "/run/palisade/waiting-orders";

fn file() -> Result<StateFile, String> {
    Ok(StateFile::new(FILE.as_ref(), &boot_id().map_err(|error| error.to_string())?))
}

/// The orders that the previous process of this boot has left.
pub(super) fn load() -> Option<HeldOrderStore> {
    serde_json::from_slice(&file().ok()?.load().ok()??).ok()
}

/// SAFE-7: a change counts only once it is stored, so that no restart lets an order be approved twice.
fn store(
    shared: &ApiState,
    change: impl FnOnce(&mut HeldOrderStore) -> Result<HeldOrder, String>,
) -> Result<HeldOrder, String> {
    let mut kept = kept(shared);
    let mut changed = kept.clone();
    let held = change(&mut changed)?;
    let bytes = serde_json::to_vec(&changed).map_err(|error| error.to_string())?;
    file()?.save(&bytes).map_err(|error| format!("{FILE}: {error}"))?;
    *kept = changed;
    Ok(held)
}

fn kept(shared: &ApiState) -> MutexGuard<'_, HeldOrderStore> {
    lock(&shared.waiting_orders)
}

fn conflict(why: String) -> ApiError {
    ApiError(StatusCode::CONFLICT, why)
}

pub(super) fn list(shared: &ApiState) -> ApiResponse {
    json_response(StatusCode::OK, &kept(shared).recent(boottime_ms()))
}

/// `at`: the other host that keeps the order.
pub(super) async fn handle_change(
    request: Request<AnyBody>,
    caller: ApiCaller,
    at: Option<String>,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let bad = |what: String| ApiError(StatusCode::BAD_REQUEST, what);
    let request = serde_json::from_slice::<HeldOrderRequest>(&read_body(request, MAX_BODY_BYTES).await?).ok();
    let HeldOrderRequest { id, token: secret, action: act } = request
        .filter(|request| is_valid_name(&request.id))
        .ok_or_else(|| bad("the request's body is not valid".to_owned()))?;
    if let HeldOrderAction::ReportChange(change) = act {
        // SAFE-7: the name of an operator counts only from an agent that has checked the token.
        require_root(&caller)?;
        return Ok(json_response(StatusCode::OK, &tell(None, &id, change, shared).await?));
    }
    let (tokens, now, at) = (operators::read_tokens(shared).await?, SystemTime::now(), at.as_deref());
    let token =
        tokens.authenticate(&secret, now).map_err(|why| ApiError(StatusCode::FORBIDDEN, why.to_string()))?;
    // Hosts of the previous release know no higher role, and no order that waits needs one.
    let role = token.role.min(TokenRole::Operate);
    let held = match act {
        HeldOrderAction::Hold(wanted) => {
            let wanted = wanted.validate().map_err(bad)?;
            operators::check_operators(&tokens, &[secret], wanted.kind, 1, now)?;
            store(shared, |all| all.hold(&id, wanted, (&token.name, &token.sha256), boottime_ms()))
                .map_err(conflict)?
        }
        HeldOrderAction::Withdraw | HeldOrderAction::ReportChange(_) => {
            tell(at, &id, HeldOrderChange::Withdrawn(token.name.clone(), role), shared).await?
        }
        HeldOrderAction::Approve => {
            let HeldOrder { order: wanted, given_by: by, .. } =
                tell(at, &id, HeldOrderChange::Approved(token.name.clone(), role), shared).await?;
            let by = ApiCaller { uid: 0, operators: Some(join_with_and(&by).into()), ..caller };
            let answer = orders::execute_order(
                wanted.kind,
                wanted.to_body(),
                false,
                by,
                None,
                Default::default(),
                shared,
            )
            .await?;
            let outcome: OrderResponse = read(answer).await?;
            let change = HeldOrderChange::Answered(
                matches!(outcome, OrderResponse::Accepted { .. }),
                outcome.message(),
            );
            // The order is carried out, whatever the host that keeps it says.
            tell(at, &id, change, shared)
                .await
                .map_err(|ApiError(_, why)| ApiError(StatusCode::BAD_GATEWAY, why))?
        }
    };
    tracing::info!(
        "{} has changed the command {id} ({}) to {:?}",
        token.name,
        held.order.describe(),
        held.state
    );
    Ok(json_response(StatusCode::OK, &held))
}

/// Has the agent that keeps the order change it.
async fn tell(
    at: Option<&str>,
    id: &str,
    change: HeldOrderChange,
    shared: &ApiState,
) -> Result<HeldOrder, ApiError> {
    if let Some(host) = at {
        let request = HeldOrderRequest {
            id: id.to_owned(),
            token: String::new(),
            action: HeldOrderAction::ReportChange(change),
        };
        let body = serde_json::to_vec(&request).unwrap_or_default();
        return read(
            forward::forward_request(
                host,
                HELD_ORDERS_PATH.to_owned(),
                ApiCaller::local(0, None),
                body,
                shared,
            )
            .await?,
        )
        .await;
    }
    let tokens = operators::read_tokens(shared).await?.tokens;
    let is_valid = |sha256: &str| {
        tokens.iter().any(|token| token.sha256 == sha256 && token.expires_at() > SystemTime::now())
    };
    store(shared, |all| all.apply_change(id, change, is_valid, boottime_ms())).map_err(conflict)
}

async fn read<T: serde::de::DeserializeOwned>(answer: ApiResponse) -> Result<T, ApiError> {
    let (status, Ok(body)) = (answer.status(), answer.into_body().collect().await);
    let body = body.to_bytes();
    serde_json::from_slice(&body).map_err(|error| match serde_json::from_slice(&body) {
        Ok(ErrorBody { error }) => ApiError(status, error),
        Err(_) => {
            ApiError(StatusCode::BAD_GATEWAY, format!("the answer of another host is not valid: {error}"))
        }
    })
}
