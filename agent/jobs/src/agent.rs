//! Sends requests to this host's agent, which forwards those that are addressed to other hosts.

use std::path::Path;

use palisade_client::routes::{self, AgentError, AgentRequest};
use palisade_client::{AGENT_SOCKET, OrderBody, OrderResponse, Status};
use palisade_config::OrderKind;

/// Returns the state of the cluster, as this host's agent sees it.
pub(crate) fn status() -> Result<Status, String> {
    send(&routes::status())
}

/// Returns the state of the cluster, as the agent on `host` sees it.
pub(crate) fn status_at(host: &str) -> Result<Status, String> {
    send(&routes::status().for_host(host))
}

/// Describes what `host` lacks to run `plan`, or to inject a drill's fault if `plan` is `None`. A failed
/// request is reported as a missing requirement.
pub(crate) fn missing_requirements_at(host: &str, plan: Option<&str>) -> Vec<String> {
    let missing = match send(&routes::missing_requirements(plan).for_host(host)) {
        Ok(answer) => answer.missing,
        Err(error) => vec![error],
    };
    missing.into_iter().map(|requirement| format!("{host}: {requirement}")).collect()
}

/// Gives an order as an operator would, to the agent of `host` or else to the local agent.
pub(crate) fn send_order(kind: OrderKind, body: &OrderBody, host: Option<&str>) -> Result<String, String> {
    let request = routes::order(kind, body);
    let request = match host {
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

pub(crate) fn send<T>(request: &AgentRequest<T>) -> Result<T, String> {
    request.send(Path::new(AGENT_SOCKET)).map_err(|error| describe_error(&error))
}

pub(crate) fn describe_error(error: &AgentError) -> String {
    if error.is_unknown_route() {
        "the agent is running an earlier version. Upgrade Palisade on every host".to_owned()
    } else {
        error.to_string()
    }
}
