//! Requests on this host's socket that another host has to answer. They are passed on once: a host never passes on a request of another host.

use hyper::StatusCode;
use palisade_client::OrderResponse;
use serde_json::Value;

use super::ApiCaller;
use super::peers::{PeerRequest, PeerRequestError};
use super::routes::{ApiError, ApiResponse, ApiState, json_response};

/// Has `host` answer a request that may be repeated without harm.
pub(super) async fn forward_request(
    host: &str,
    path: String,
    by: ApiCaller,
    body: Vec<u8>,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    match shared.peers.send_request(host, &PeerRequest { path, caller: by, body }).await {
        Ok((status, body)) => Ok(super::routes::build_response(status, "application/json", body)),
        Err(PeerRequestError::NotSent(why) | PeerRequestError::MaybeReceived(why)) => {
            Err(ApiError(StatusCode::BAD_GATEWAY, format!("{host} cannot be asked: {why}")))
        }
    }
}

/// Has `host` carry out an order.
pub(super) async fn forward_order(
    host: &str,
    path: String,
    by: ApiCaller,
    body: &[u8],
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    tracing::info!("{by} gives a command that {host} has to carry out: {path}");
    match shared.peers.send_request(host, &PeerRequest { path, caller: by, body: body.to_vec() }).await {
        Ok((status, body)) => said_by(host, &body)
            .map(|answer| json_response(status, &answer))
            .ok_or_else(|| ApiError(StatusCode::BAD_GATEWAY, unclear(host, "its answer is not valid"))),
        Err(PeerRequestError::NotSent(why)) => {
            let message =
                format!("{host} has to carry out this command, and this host cannot pass it on ({why})");
            Ok(json_response(
                StatusCode::CONFLICT,
                &OrderResponse::Refused { message, run_on: Some(host.to_owned()) },
            ))
        }
        Err(PeerRequestError::MaybeReceived(why)) => {
            Err(ApiError(StatusCode::GATEWAY_TIMEOUT, unclear(host, &why)))
        }
    }
}

fn unclear(host: &str, why: &str) -> String {
    format!(
        "{host} did not answer ({why}). It may have carried out the command: look at `palisade status` before you repeat it"
    )
}

/// The answer of `host`. Its sentence then says which host "this host" is.
fn said_by(host: &str, body: &[u8]) -> Option<Value> {
    let mut answer: Value = serde_json::from_slice(body).ok()?;
    for field in ["message", "error"] {
        if let Some(Value::String(sentence)) = answer.get_mut(field) {
            sentence.insert_str(0, &format!("{host} answered: "));
        }
    }
    Some(answer)
}
