//! Sends requests to the local agent over its Unix socket, and converts failures into [`CommandError`]s.

use std::path::Path;

use palisade_client::routes::{self, AgentRequest};
use palisade_client::verdict::StatusWithVerdict;
use palisade_client::{OrderBody, OrderResponse, Status};
use palisade_config::OrderKind;

use super::command::CommandError;

/// Sends an order (a request that changes the cluster's state) and returns the agent's confirmation. If the
/// agent does not know the name in the order, `unknown_name_error` builds the error from that name and the
/// configured names.
pub(crate) fn give_order(
    socket: &Path,
    kind: OrderKind,
    body: &OrderBody,
    unknown_name_error: impl FnOnce(&str, &[String]) -> CommandError,
) -> Result<String, CommandError> {
    response_to_result(send(socket, &routes::order(kind, body))?, unknown_name_error)
}

/// Makes the agent reload its configuration, and returns its confirmation. `reason` is written to the audit
/// log.
pub(crate) fn reload(socket: &Path, reason: Option<&str>) -> Result<String, CommandError> {
    execute(socket, &routes::reload(reason))
}

/// Sends a request that the agent either carries out or rejects, and returns the agent's confirmation.
pub(crate) fn execute(socket: &Path, request: &AgentRequest<OrderResponse>) -> Result<String, CommandError> {
    response_to_result(send(socket, request)?, |_, _| CommandError::invalid_response("unexpected content"))
}

/// Returns the state of the cluster as the local agent sees it.
pub(crate) fn status(socket: &Path) -> Result<Status, CommandError> {
    send(socket, &routes::status())
}

/// Returns the cluster's overall health, based on a fresh report from each member, together with the agent's
/// raw JSON. An agent older than 0.5.0 does not support that request, so the result is then based only on its
/// own status.
pub(crate) fn verdict(socket: &Path) -> Result<(StatusWithVerdict, String), CommandError> {
    match routes::verdict().send(socket) {
        Err(error) if error.is_unknown_route() => send(socket, &routes::cached_verdict()),
        answer => answer.map_err(|error| CommandError::failed(error.to_string())),
    }
}

/// Returns the state of the cluster as the agent on `host` sees it. The local agent forwards the request.
pub(crate) fn status_of_host(socket: &Path, host: &str) -> Result<Status, CommandError> {
    send(socket, &routes::status().for_host(host))
}

/// Sends any request and returns the agent's response.
pub(crate) fn send<T>(socket: &Path, request: &AgentRequest<T>) -> Result<T, CommandError> {
    request.send(socket).map_err(|error| CommandError::failed(error.to_string()))
}

fn response_to_result(
    response: OrderResponse,
    unknown_name_error: impl FnOnce(&str, &[String]) -> CommandError,
) -> Result<String, CommandError> {
    match response {
        OrderResponse::Accepted { message } => Ok(message),
        OrderResponse::Refused { message, run_on: None } => {
            Err(CommandError::failed(format!("rejected: {message}")))
        }
        OrderResponse::Refused { message, run_on: Some(host) } => Err(CommandError::failed(format!(
            "rejected: {message}. Run this command on {host}:\n  {}",
            format_command_line(std::env::args().skip(1))
        ))),
        OrderResponse::UnknownHost { name, known } => Err(unknown_name_error(&name, &known)),
    }
}

/// Formats the current command with shell quoting, so that the operator can paste it on another host.
fn format_command_line(arguments: impl Iterator<Item = String>) -> String {
    palisade_client::format_command(
        &std::iter::once("palisade".to_owned()).chain(arguments).collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_is_quoted_for_the_shell() {
        let words = ["workload", "move", "db", "--to=c", "--reason", "b's new board; $HOME", ""];
        assert_eq!(
            format_command_line(words.map(str::to_owned).into_iter()),
            r"palisade workload move db --to=c --reason 'b'\''s new board; $HOME' ''"
        );
    }

    /// `systemctl reload` relies on this exit status.
    #[test]
    #[ignore = "needs root"]
    fn refused_reload_fails_with_the_reason() {
        let dir = palisade_agent::testing::TempDir::new();
        let failure = reload(&palisade_agent::testing::agent::spawn_fake_agent(&dir), None).unwrap_err();
        assert_eq!(
            (failure.exit_status, failure.message.as_str()),
            (1, "rejected: still using the previous configuration: lease")
        );
    }
}
