//! Questions and orders to this host's agent, which passes those for other hosts on.

use std::path::Path;

use palisade_client::{LACKS, Losses, OrderBody, Outcome, Response, SOCKET, Status};
use palisade_core::config::Verb;
use serde::de::DeserializeOwned;

/// The state of the cluster, as this host's agent sees it.
pub(crate) fn status() -> Result<Status, String> {
    get("/v1/status")
}

/// The same as the agent of the named host sees it.
pub(crate) fn status_at(host: &str) -> Result<Status, String> {
    get(&format!("/v1/status?at={host}"))
}

/// What a host lacks for a plan. Without a plan: for the fault of a drill.
pub(crate) fn lacks_at(host: &str, plan: Option<&str>) -> Vec<String> {
    let plan = plan.map(|plan| format!("&plan={plan}")).unwrap_or_default();
    let lacks =
        get::<Losses>(&format!("{LACKS}?at={host}{plan}")).map_or_else(|why| vec![why], |told| told.losses);
    lacks.into_iter().map(|lack| format!("{host}: {lack}")).collect()
}

/// Gives an order as an operator does. `at`: the host that has to take it.
pub(crate) fn order(verb: Verb, body: &OrderBody, at: Option<&str>) -> Result<String, String> {
    let route = at.map_or_else(|| verb.path.to_owned(), |host| format!("{}?at={host}", verb.path));
    let body = serde_json::to_vec(body).map_err(|error| error.to_string())?;
    match parsed(&ask(&route, Some(&body))?)? {
        Outcome::Accepted { message } => Ok(message),
        refused @ (Outcome::Refused { .. } | Outcome::UnknownHost { .. }) => Err(refused.message()),
    }
}

pub(crate) fn get<T: DeserializeOwned>(route: &str) -> Result<T, String> {
    parsed(&ask(route, None)?)
}

pub(crate) fn ask(route: &str, body: Option<&[u8]>) -> Result<Response, String> {
    palisade_client::ask(Path::new(SOCKET), route, body).map_err(|error| error.to_string())
}

/// The body of an answer, or the sentence with which the agent has refused the request.
pub(crate) fn parsed<T: DeserializeOwned>(answer: &Response) -> Result<T, String> {
    let refusal =
        serde_json::from_slice::<serde_json::Value>(&answer.body).ok().filter(|_| answer.status >= 400);
    match refusal.as_ref().and_then(|body| body.get("error")?.as_str()) {
        Some(_) if answer.status == 404 => Err("the agent is of an earlier version. Upgrade Palisade on every host".to_owned()),
        Some(why) => Err(why.to_owned()),
        None => serde_json::from_slice(&answer.body).map_err(|error| {
            format!("the agent's answer cannot be read: {error}. If Palisade was upgraded, run `systemctl restart palisade`")
        }),
    }
}
