//! Questions and orders to this host's agent, which listens on a socket.

use std::path::Path;

use palisade_client::routes::{self, AgentRequest};
use palisade_client::verdict::StatusWithVerdict;
use palisade_client::{OrderBody, OrderResponse, Status};
use palisade_config::OrderKind;

use super::command::CommandError;

/// Gives the agent an order; what it says of it. `unknown` makes a sentence of a name that is not configured, and of those that are.
pub(crate) fn give_order(
    socket: &Path,
    verb: OrderKind,
    body: &OrderBody,
    unknown: impl FnOnce(&str, &[String]) -> CommandError,
) -> Result<String, CommandError> {
    accepted(send(socket, &routes::order(verb, body))?, unknown)
}

/// Has the agent read its configuration again, and returns its answer. `reason` is for its journal.
pub(crate) fn reload(socket: &Path, reason: Option<&str>) -> Result<String, CommandError> {
    execute(socket, &routes::reload(reason))
}

/// The agent's words about a request that it has carried out.
pub(crate) fn execute(socket: &Path, request: &AgentRequest<OrderResponse>) -> Result<String, CommandError> {
    accepted(send(socket, request)?, |_, _| CommandError::invalid_response("unexpected content"))
}

/// The state of the cluster, as the agent sees it.
pub(crate) fn status(socket: &Path) -> Result<Status, CommandError> {
    send(socket, &routes::status())
}

/// The verdict by what each member reports now, with the agent's JSON. An agent before 0.5.0 gives the verdict by its own status.
pub(crate) fn verdict(socket: &Path) -> Result<(StatusWithVerdict, String), CommandError> {
    match routes::verdict().send(socket) {
        Err(error) if error.is_unknown_route() => send(socket, &routes::cached_verdict()),
        answer => answer.map_err(|error| CommandError::failed(error.to_string())),
    }
}

/// The state of the cluster, as the agent of another host sees it. This host's agent asks it.
pub(crate) fn status_of_host(socket: &Path, host: &str) -> Result<Status, CommandError> {
    send(socket, &routes::status().for_host(host))
}

/// The agent's answer to one request, or the sentence that says why there is none.
pub(crate) fn send<T>(socket: &Path, request: &AgentRequest<T>) -> Result<T, CommandError> {
    request.send(socket).map_err(|error| CommandError::failed(error.to_string()))
}

fn accepted(
    outcome: OrderResponse,
    unknown: impl FnOnce(&str, &[String]) -> CommandError,
) -> Result<String, CommandError> {
    match outcome {
        OrderResponse::Accepted { message } => Ok(message),
        OrderResponse::Refused { message, run_on: None } => {
            Err(CommandError::failed(format!("rejected: {message}")))
        }
        OrderResponse::Refused { message, run_on: Some(host) } => Err(CommandError::failed(format!(
            "rejected: {message}. Run this command on {host}:\n  {}",
            typed(std::env::args().skip(1))
        ))),
        OrderResponse::UnknownHost { name, known } => Err(unknown(&name, &known)),
    }
}

/// This command as the operator can type it on another host.
fn typed(arguments: impl Iterator<Item = String>) -> String {
    palisade_client::format_command(
        &std::iter::once("palisade".to_owned()).chain(arguments).collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_for_another_host_can_be_copied() {
        let words = ["workload", "move", "db", "--to=c", "--reason", "b's new board; $HOME", ""];
        assert_eq!(
            typed(words.map(str::to_owned).into_iter()),
            r"palisade workload move db --to=c --reason 'b'\''s new board; $HOME' ''"
        );
    }

    /// `systemctl reload` fails with this.
    #[test]
    #[ignore = "needs root"]
    fn a_reload_that_is_refused_fails_with_the_reason() {
        let dir = palisade_agent::testing::TempDir::new();
        let failure = reload(&palisade_agent::testing::agent::spawn_fake_agent(&dir), None).unwrap_err();
        assert_eq!(
            (failure.exit_status, failure.message.as_str()),
            (1, "rejected: still using the previous configuration: lease")
        );
    }
}
