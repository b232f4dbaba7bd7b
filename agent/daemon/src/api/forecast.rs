//! The routes of the forecast. They collect the status of each member, and the engine answers. The run loop never waits for another host.

use std::time::Duration;

use hyper::StatusCode;
use palisade_client::routes::STATUS_PATH;
use palisade_client::verdict::{ClusterVerdict, StatusWithVerdict};
use palisade_config::OrderKind;
use palisade_config::order::SubjectKind;
use palisade_core::status::{
    ClusterConcern, DepartureKind, Forecast, HostUnprotectedGuests, Status, VoteSufficiency,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::peers::{PeerClient, PeerRequest};
use super::routes::{
    ApiError, ApiResponse, ApiState, INVALID_UID, ask_run_loop, json_response, read_full_status, read_status,
};
use super::{ApiCaller, ApiRequest, ForecastQuery};

/// A member that has not answered by then counts as unknown. Another host that has passed the question on waits for 7 s.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// A host that is out of the cluster is often off. It is asked after the members, within the rest of those 7 s.
const OUTSIDER_TIMEOUT: Duration = Duration::from_millis(1500);

/// What happens if a host or a site goes. A client of version 0.3 names no departure.
pub(super) async fn forecast_departure(
    host: Option<String>,
    site: Option<String>,
    how: Option<DepartureKind>,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let departure =
        how.unwrap_or(if site.is_some() { DepartureKind::PowerOutage } else { DepartureKind::Crash });
    let (question, reports) =
        (ForecastQuery::Departure { host, site, departure }, fetch_statuses(shared).await?);
    let (reply, answer) = oneshot::channel();
    let request = ApiRequest::Forecast { query: question, statuses: reports.clone(), reply };
    let prediction = ask_run_loop(shared, request, answer).await?.pop();
    let refuse = |why: &str| Err(ApiError(StatusCode::CONFLICT, why.to_owned()));
    match prediction {
        None => refuse("the agent's configuration has no such host or site"),
        // Such a client reads only the workloads, and would take an empty list for a yes.
        Some(prediction)
            if how.is_none()
                && matches!(prediction.quorum.votes, VoteSufficiency::AskedHostNotQuorate(_)) =>
        {
            refuse("only a host that has a quorum can tell what the loss of a host leads to")
        }
        Some(prediction) => {
            Ok(json_response(StatusCode::OK, &with_unprotected(prediction, reports, shared).await))
        }
    }
}

/// A host in maintenance is not a member, and may still run guests when an operator asks before its reboot.
async fn with_unprotected(mut prediction: Forecast, mut reports: Vec<Status>, shared: &ApiState) -> Forecast {
    if let ([ClusterConcern::AlreadyOut(host)], DepartureKind::Leave) =
        (prediction.concerns.as_slice(), prediction.departure)
        && !shared.peers.is_local_host(host)
    {
        reports.extend(
            timeout(OUTSIDER_TIMEOUT, fetch_status(host.clone(), shared.peers.clone())).await.ok().flatten(),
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
pub(super) fn unprotected_guest_warnings(verb: OrderKind, name: &str, reports: &[Status]) -> Vec<String> {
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
pub(super) async fn forecast_crashes(shared: &ApiState) -> Result<ApiResponse, ApiError> {
    Ok(json_response(StatusCode::OK, &renew_forecast(fetch_statuses(shared).await?, shared).await?))
}

/// The status and the verdict, by what each member reports now.
pub(super) async fn respond_with_verdict(shared: &ApiState) -> Result<ApiResponse, ApiError> {
    let reports = fetch_statuses(shared).await?;
    renew_forecast(reports.clone(), shared).await?;
    let mut status = read_full_status(shared).await?;
    for there in &reports {
        status.merge_unprotected_from(there);
        status.merge_test_results_from(there);
    }
    Ok(json_response(
        StatusCode::OK,
        &StatusWithVerdict { verdict: ClusterVerdict::with_members(&status, &reports), status },
    ))
}

/// Has the run loop make the forecast of each crash, which its statuses carry from then on.
pub(super) async fn renew_forecast(
    reports: Vec<Status>,
    shared: &ApiState,
) -> Result<Vec<Forecast>, ApiError> {
    shared.member_statuses.set(&reports);
    let (reply, answer) = oneshot::channel();
    ask_run_loop(
        shared,
        ApiRequest::Forecast { query: ForecastQuery::EachMemberCrash, statuses: reports, reply },
        answer,
    )
    .await
}

/// As [`fetch_statuses`], from one member after the other. All hosts ask after the same news, and must not crowd an operator's order out.
pub(super) async fn fetch_statuses_sequentially(shared: &ApiState) -> Result<Vec<Status>, ApiError> {
    let own = read_status(shared).await?;
    let mut others = others_of(&own);
    // Each host begins with another one.
    others.sort_by_key(|host| (*host < own.host, host.clone()));
    let mut reports = vec![own];
    for host in others {
        reports.extend(fetch_status(host, shared.peers.clone()).await);
    }
    Ok(reports)
}

fn others_of(own: &Status) -> Vec<String> {
    own.view.iter().filter(|host| own.quorate && **host != own.host).cloned().collect()
}

pub(super) async fn fetch_status(host: String, peers: PeerClient) -> Option<Status> {
    let request = PeerRequest {
        path: STATUS_PATH.to_owned(),
        caller: ApiCaller::local(INVALID_UID, None),
        body: Vec::new(),
    };
    let (_, body) = timeout(REPORT_TIMEOUT, peers.send_request(&host, &request)).await.ok()?.ok()?;
    serde_json::from_slice(&body).ok()
}

/// The status of this host, and then of each other member that answers.
pub(super) async fn fetch_statuses(shared: &ApiState) -> Result<Vec<Status>, ApiError> {
    let own = read_full_status(shared).await?;
    let mut asked: JoinSet<_> =
        others_of(&own).into_iter().map(|host| fetch_status(host, shared.peers.clone())).collect();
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
            let losses = unprotected_guest_warnings(verb, name, &reports);
            let hosts: String = losses.iter().filter_map(|loss| loss.split(' ').next()).collect();
            assert_eq!(hosts, expected, "{verb:?}");
        }
    }
}
