//! Questions and orders to this host's agent, which listens on a socket.

use std::path::Path;

use palisade_client::{Outcome, Status};
use serde::Deserialize;

use super::command::Failure;

/// Gives the agent an order; what it says of it. `unknown` makes a sentence of a name that is not configured, and of those that are.
pub(crate) fn give(
    socket: &Path,
    path: &str,
    body: &impl serde::Serialize,
    unknown: impl FnOnce(&str, &[String]) -> Failure,
) -> Result<String, Failure> {
    let body = serde_json::to_vec(body).map_err(|error| Failure::failed(error.to_string()))?;
    let answer = ask(socket, path, Some(&body))?;
    match serde_json::from_slice(&answer.body) {
        Ok(Outcome::Accepted { message }) => Ok(message),
        Ok(Outcome::Refused { message, run_on: None }) => {
            Err(Failure::failed(format!("rejected: {message}")))
        }
        Ok(Outcome::Refused { message, run_on: Some(host) }) => Err(Failure::failed(format!(
            "rejected: {message}. Run this command on {host}:\n  {}",
            typed(std::env::args().skip(1))
        ))),
        Ok(Outcome::UnknownHost { name, known }) => Err(unknown(&name, &known)),
        Err(error) => Err(Failure::unreadable(error)),
    }
}

/// Has the agent read its configuration again, and returns its answer. `reason` is for its journal.
pub(crate) fn reload(socket: &Path, reason: Option<&str>) -> Result<String, Failure> {
    let unknown = |_: &str, _: &[String]| Failure::unreadable("unexpected content");
    give(socket, "/v1/reload", &serde_json::json!({ "reason": reason }), unknown)
}

/// The state of the cluster, as the agent sees it.
pub(crate) fn status(socket: &Path) -> Result<Status, Failure> {
    serde_json::from_slice(&ask(socket, "/v1/status", None)?.body).map_err(Failure::unreadable)
}

/// The same as the agent of another host sees it. This host's agent asks it.
pub(crate) fn status_at(socket: &Path, host: &str) -> Result<Status, Failure> {
    let answer = ask(socket, &format!("/v1/status?at={host}"), None)?;
    let status: Status = serde_json::from_slice(&answer.body).map_err(Failure::unreadable)?;
    // An agent of an earlier release answers for itself.
    let older = || {
        Failure::failed("the agent of this host is older than this command: run `systemctl restart palisade`")
    };
    if status.host == host { Ok(status) } else { Err(older()) }
}

/// This command as the operator can type it on another host.
fn typed(arguments: impl Iterator<Item = String>) -> String {
    palisade_client::command_line(
        &std::iter::once("palisade".to_owned()).chain(arguments).collect::<Vec<_>>(),
    )
}

/// The agent's answer to one request, or the sentence that says why there is none.
pub(crate) fn ask(
    socket: &Path,
    path: &str,
    body: Option<&[u8]>,
) -> Result<palisade_client::Response, Failure> {
    let answer =
        palisade_client::ask(socket, path, body).map_err(|error| Failure::failed(error.to_string()))?;
    #[derive(Deserialize)]
    struct Refused {
        error: String,
    }
    match serde_json::from_slice::<Refused>(&answer.body) {
        Ok(refused) if answer.status >= 400 => Err(Failure::failed(refused.error)),
        Ok(_) | Err(_) => Ok(answer),
    }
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
    fn a_reload_that_is_refused_fails_with_the_reason() {
        let dir = palisade_agent::testing::TempDir::new();
        let failure = reload(&palisade_agent::testing::agent::agent(&dir), None).unwrap_err();
        assert_eq!(
            (failure.status, failure.message.as_str()),
            (1, "rejected: still using the previous configuration: lease")
        );
    }
}
