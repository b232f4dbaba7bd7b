//! The routes of the forecast. They collect the status of each member, and the engine answers. The run loop never waits for another host.

use std::time::Duration;

use hyper::StatusCode;
use palisade_client::routes::STATUS;
use palisade_core::status::{Departure, Status, Votes};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::peers::PeerRequest;
use super::routes::{NOBODY, Refusal, Reply, Shared, ask, json, status};
use super::{ApiRequest, Caller, Question};

/// A member that has not answered by then counts as unknown. Another host that has passed the question on waits for 7 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// What happens if a host or a site goes. A client of version 0.3 names no departure.
pub(super) async fn predict(
    host: Option<String>,
    site: Option<String>,
    how: Option<Departure>,
    shared: &Shared,
) -> Result<Reply, Refusal> {
    let departure = how.unwrap_or(if site.is_some() { Departure::Outage } else { Departure::Crash });
    let (question, reports) = (Question::These { host, site, departure }, reports(shared).await?);
    let (reply, answer) = oneshot::channel();
    let prediction = ask(shared, ApiRequest::Prediction { question, reports, reply }, answer).await?.pop();
    let refuse = |why: &str| Err(Refusal(StatusCode::CONFLICT, why.to_owned()));
    match prediction {
        None => refuse("the agent's configuration has no such host or site"),
        // Such a client reads only the workloads, and would take an empty list for a yes.
        Some(prediction) if how.is_none() && matches!(prediction.quorum.votes, Votes::UnknownOn(_)) => {
            refuse("only a host that has a quorum can tell what the loss of a host leads to")
        }
        Some(prediction) => Ok(json(StatusCode::OK, &prediction)),
    }
}

/// What the crash of each member would lead to.
pub(super) async fn outlook(shared: &Shared) -> Result<Reply, Refusal> {
    let (reply, answer) = oneshot::channel();
    let request =
        ApiRequest::Prediction { question: Question::EachMember, reports: reports(shared).await?, reply };
    Ok(json(StatusCode::OK, &ask(shared, request, answer).await?))
}

/// The status of this host, and of each other member that answers.
pub(super) async fn reports(shared: &Shared) -> Result<Vec<Status>, Refusal> {
    let own = status(shared).await?;
    let mut asked = JoinSet::new();
    for host in own.view.iter().filter(|host| own.quorate && **host != own.host) {
        let (host, peers) = (host.clone(), shared.peers.clone());
        asked.spawn(async move {
            let request =
                PeerRequest { path: STATUS.to_owned(), by: Caller::local(NOBODY, None), body: Vec::new() };
            let (_, body) = timeout(REPORT_TIMEOUT, peers.ask(&host, &request)).await.ok()?.ok()?;
            serde_json::from_slice::<Status>(&body).ok()
        });
    }
    let mut reports = vec![own];
    while let Some(answer) = asked.join_next().await {
        reports.extend(answer.ok().flatten());
    }
    Ok(reports)
}
