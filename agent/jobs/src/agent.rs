//! Questions and orders to this host's agent, which passes those for other hosts on.

use std::path::Path;

use palisade_client::routes::{self, AgentError, AgentRequest};
use palisade_client::{AGENT_SOCKET, OrderBody, OrderResponse, Status};
use palisade_config::OrderKind;

/// The state of the cluster, as this host's agent sees it.
pub(crate) fn status() -> Result<Status, String> {
    send(&routes::status())
}

/// The state of the cluster, as the agent of the named host sees it.
pub(crate) fn status_at(host: &str) -> Result<Status, String> {
    send(&routes::status().for_host(host))
}

/// What a host lacks for a plan. Without a plan: for the fault of a drill.
pub(crate) fn missing_requirements_at(host: &str, plan: Option<&str>) -> Vec<String> {
    let lacks = send(&routes::missing_requirements(plan).for_host(host))
        .map_or_else(|why| vec![why], |answer| answer.missing);
    lacks.into_iter().map(|lack| format!("{host}: {lack}")).collect()
}

/// Gives an order as an operator does. `at`: the host that has to take it.
pub(crate) fn send_order(verb: OrderKind, body: &OrderBody, at: Option<&str>) -> Result<String, String> {
    let request = routes::order(verb, body);
    let request = match at {
        Some(host) => request.for_host(host),
        None => request,
    };
    match send(&request)? {
        OrderResponse::Accepted { message } => Ok(message),
        refused @ (OrderResponse::Refused { .. } | OrderResponse::UnknownHost { .. }) => {
            Err(refused.message())
        }
    }
}

/// The agent's answer to one request, or the sentence that says why there is none.
pub(crate) fn send<T>(request: &AgentRequest<T>) -> Result<T, String> {
    request.send(Path::new(AGENT_SOCKET)).map_err(|error| describe_error(&error))
}

pub(crate) fn describe_error(error: &AgentError) -> String {
    match error.is_unknown_route() {
        true => "the agent is of an earlier version. Upgrade Palisade on every host".to_owned(),
        false => error.to_string(),
    }
}
