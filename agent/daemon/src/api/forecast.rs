//! The routes of the forecast. They collect the status of each member, and the engine answers. The run loop never waits for another host.

use std::time::Duration;

use hyper::StatusCode;
use palisade_client::routes::STATUS_PATH;
use palisade_client::verdict::{ClusterVerdict, StatusWithVerdict};
use palisade_core::config::OrderKind;
use palisade_core::config::order::SubjectKind;
use palisade_core::status::{
    ClusterConcern, DepartureKind, Forecast, HostUnprotectedGuests, Status, VoteSufficiency,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::peers::{PeerRequest, Peers};
use super::routes::{NOBODY, Refusal, Reply, Shared, ask, described_status, json, status};
use super::{ApiRequest, Caller, Question};

/// A member that has not answered by then counts as unknown. Another host that has passed the question on waits for 7 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// A host that is out of the cluster is often off. It is asked after the members, within the rest of those 7 s.
const OUTSIDER_TIMEOUT: Duration = Duration::from_millis(1500);

/// What happens if a host or a site goes. A client of version 0.3 names no departure.
pub(super) async fn predict(
    host: Option<String>,
    site: Option<String>,
    how: Option<DepartureKind>,
    shared: &Shared,
) -> Result<Reply, Refusal> {
    let departure =
        how.unwrap_or(if site.is_some() { DepartureKind::PowerOutage } else { DepartureKind::Crash });
    let (question, reports) = (Question::These { host, site, departure }, reports(shared).await?);
    let (reply, answer) = oneshot::channel();
    let request = ApiRequest::Prediction { question, reports: reports.clone(), reply };
    let prediction = ask(shared, request, answer).await?.pop();
    let refuse = |why: &str| Err(Refusal(StatusCode::CONFLICT, why.to_owned()));
    match prediction {
        None => refuse("the agent's configuration has no such host or site"),
        // Such a client reads only the workloads, and would take an empty list for a yes.
        Some(prediction)
            if how.is_none()
                && matches!(prediction.quorum.votes, VoteSufficiency::AskedHostNotQuorate(_)) =>
        {
            refuse("only a host that has a quorum can tell what the loss of a host leads to")
        }
        Some(prediction) => Ok(json(StatusCode::OK, &with_unprotected(prediction, reports, shared).await)),
    }
}

/// A host in maintenance is not a member, and may still run guests when an operator asks before its reboot.
async fn with_unprotected(mut prediction: Forecast, mut reports: Vec<Status>, shared: &Shared) -> Forecast {
    if let ([ClusterConcern::AlreadyOut(host)], DepartureKind::Leave) =
        (prediction.concerns.as_slice(), prediction.departure)
        && !shared.peers.is_me(host)
    {
        reports.extend(
            timeout(OUTSIDER_TIMEOUT, report_of(host.clone(), shared.peers.clone())).await.ok().flatten(),
        );
    }
    let unprotected = |host: &String| {
        let report = reports.iter().find(|report| report.host == *host);
        HostUnprotectedGuests {
            host: host.clone(),
            guests: report.and_then(|report| report.unprotected_on(host).guests),
        }
    };
    prediction.unprotected_guests = prediction.departing_hosts.iter().map(unprotected).collect();
    prediction
}

/// The warnings about the unprotected guests of the hosts that an order takes away.
pub(super) fn unprotected_losses(verb: OrderKind, name: &str, reports: &[Status]) -> Vec<String> {
    let departure = if [OrderKind::Drain, OrderKind::SiteAway].contains(&verb) {
        DepartureKind::Drain
    } else {
        DepartureKind::Leave
    };
    let goes = |report: &&Status| match verb.subject_kind() == SubjectKind::Site {
        true => report.site_of(&report.host) == Some(name),
        false => report.host == name,
    };
    reports
        .iter()
        .filter(goes)
        .filter_map(|report| report.unprotected_on(&report.host).warning(Some(departure)))
        .collect()
}

/// What the crash of each member would lead to.
pub(super) async fn outlook(shared: &Shared) -> Result<Reply, Refusal> {
    Ok(json(StatusCode::OK, &renew(reports(shared).await?, shared).await?))
}

/// The status and the verdict, by what each member reports now.
pub(super) async fn verdict(shared: &Shared) -> Result<Reply, Refusal> {
    let reports = reports(shared).await?;
    renew(reports.clone(), shared).await?;
    let mut status = described_status(shared).await?;
    for there in &reports {
        status.merge_unprotected_from(there);
        status.merge_test_results_from(there);
    }
    Ok(json(
        StatusCode::OK,
        &StatusWithVerdict { verdict: ClusterVerdict::with_members(&status, &reports), status },
    ))
}

/// Has the run loop make the forecast of each crash, which its statuses carry from then on.
pub(super) async fn renew(reports: Vec<Status>, shared: &Shared) -> Result<Vec<Forecast>, Refusal> {
    shared.members.set(&reports);
    let (reply, answer) = oneshot::channel();
    ask(shared, ApiRequest::Prediction { question: Question::EachMember, reports, reply }, answer).await
}

/// As [`reports`], from one member after the other. All hosts ask after the same news, and must not crowd an operator's order out.
pub(super) async fn reports_in_turn(shared: &Shared) -> Result<Vec<Status>, Refusal> {
    let own = status(shared).await?;
    let mut others = others_of(&own);
    // Each host begins with another one.
    others.sort_by_key(|host| (*host < own.host, host.clone()));
    let mut reports = vec![own];
    for host in others {
        reports.extend(report_of(host, shared.peers.clone()).await);
    }
    Ok(reports)
}

fn others_of(own: &Status) -> Vec<String> {
    own.view.iter().filter(|host| own.quorate && **host != own.host).cloned().collect()
}

pub(super) async fn report_of(host: String, peers: Peers) -> Option<Status> {
    let request =
        PeerRequest { path: STATUS_PATH.to_owned(), by: Caller::local(NOBODY, None), body: Vec::new() };
    let (_, body) = timeout(REPORT_TIMEOUT, peers.ask(&host, &request)).await.ok()?.ok()?;
    serde_json::from_slice(&body).ok()
}

/// The status of this host, and then of each other member that answers.
pub(super) async fn reports(shared: &Shared) -> Result<Vec<Status>, Refusal> {
    let own = described_status(shared).await?;
    let mut asked: JoinSet<_> =
        others_of(&own).into_iter().map(|host| report_of(host, shared.peers.clone())).collect();
    let mut reports = vec![own];
    while let Some(answer) = asked.join_next().await {
        reports.extend(answer.ok().flatten());
    }
    // The order of the answers must not change the words of the verdict.
    reports.get_mut(1..).unwrap_or_default().sort_by(|one, other| one.host.cmp(&other.host));
    Ok(reports)
}

#[cfg(test)]
mod tests {
    use palisade_core::status::{HostStatus, UnprotectedGuest, UnprotectedGuestsReading};

    use super::*;

    #[test]
    fn an_order_warns_of_the_unprotected_guests_of_the_hosts_that_it_takes_away() {
        let report = |(name, site, is_ignored): (&str, &str, bool)| {
            let guests = vec![UnprotectedGuest { name: "new".to_owned(), is_ignored }];
            let itself = HostStatus {
                name: name.to_owned(),
                site: Some(site.to_owned()),
                unprotected_guests: Some(UnprotectedGuestsReading::Running(guests)),
                ..HostStatus::default()
            };
            Status { host: name.to_owned(), hosts: vec![itself], ..Status::default() }
        };
        let reports = [("a", "x", false), ("b", "x", false), ("c", "x", true), ("x", "y", false)].map(report);
        for (verb, name, expected) in [
            (OrderKind::SiteAway, "x", "ab"),
            (OrderKind::Drain, "x", "x"),
            (OrderKind::MaintenanceOn, "c", ""),
        ] {
            let losses = unprotected_losses(verb, name, &reports);
            let hosts: String = losses.iter().filter_map(|loss| loss.split(' ').next()).collect();
            assert_eq!(hosts, expected, "{verb:?}");
        }
    }
}
