//! Forwards requests of the local API to another host, and turns the results into responses for the client.
//!
//! An *order* (an operator's command) must not be executed twice. So if its answer is missing, the client is
//! told whether the order may have arrived.

use hyper::StatusCode;
use palisade_client::OrderResponse;
use serde_json::Value;

use super::ApiCaller;
use super::http::{ApiError, ApiResponse, build_response, json_response};
use super::peers::{PeerRequest, PeerRequestError};
use super::state::ApiState;

/// Forwards a request that can safely be repeated.
pub(super) async fn forward_request(
    host: &str,
    path: String,
    caller: ApiCaller,
    body: Vec<u8>,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    match state.peers.send_request(host, &PeerRequest { path, caller, body }).await {
        Ok((status, body)) => Ok(build_response(status, "application/json", body)),
        Err(PeerRequestError::NotSent(error) | PeerRequestError::MaybeReceived(error)) => {
            Err(ApiError::new(StatusCode::BAD_GATEWAY, format!("cannot query {host}: {error}")))
        }
    }
}

/// Forwards an order.
pub(super) async fn forward_order(
    host: &str,
    path: String,
    caller: ApiCaller,
    body: &[u8],
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    tracing::info!("{caller} issued a command that must run on {host}: {path}");
    match state.peers.send_request(host, &PeerRequest { path, caller, body: body.to_vec() }).await {
        Ok((status, body)) => match prefix_answer_with_host(host, &body) {
            Some(answer) => Ok(json_response(status, &answer)),
            None => Err(ApiError::new(
                StatusCode::BAD_GATEWAY,
                unknown_outcome_message(host, "its answer is not valid"),
            )),
        },
        Err(PeerRequestError::NotSent(error)) => {
            let message =
                format!("this command must run on {host}, but this host cannot forward it: {error}");
            Ok(json_response(
                StatusCode::CONFLICT,
                &OrderResponse::Refused { message, run_on: Some(host.to_owned()) },
            ))
        }
        Err(PeerRequestError::MaybeReceived(error)) => {
            Err(ApiError::new(StatusCode::GATEWAY_TIMEOUT, unknown_outcome_message(host, &error)))
        }
    }
}

fn unknown_outcome_message(host: &str, error: &str) -> String {
    format!(
        "{host} did not answer ({error}). It may have carried out the command, so check `palisade status` before you repeat it"
    )
}

/// Parses the answer of `host`, and puts the host's name in front of its message. Otherwise, the words "this
/// host" in the message would mislead the operator.
fn prefix_answer_with_host(host: &str, body: &[u8]) -> Option<Value> {
    let mut answer: Value = serde_json::from_slice(body).ok()?;
    for field in ["message", "error"] {
        if let Some(Value::String(message)) = answer.get_mut(field) {
            message.insert_str(0, &format!("{host} answered: "));
        }
    }
    Some(answer)
}
