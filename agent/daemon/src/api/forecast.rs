//! The routes for *forecasts*, which predict what would happen if a host or a site failed or was taken out of
//! service.
//!
//! A forecast needs the status of every member of the cluster. The *run loop*, which is the agent's main
//! loop, must never wait for another host. So the statuses are collected here, and then passed to the run
//! loop, which computes the forecast.
//!
//! An *unprotected guest* is a VM that is not configured as a workload, and so would not fail over.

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

use super::http::{ApiError, ApiResponse, json_response};
use super::peers::{PeerClient, PeerRequest};
use super::state::{ApiState, ask_run_loop, read_full_status, read_status};
use super::{ApiCaller, ApiRequest, ForecastQuery};

/// The timeout for fetching a member's status. The request for the forecast may have been forwarded by
/// another host, which waits 7 s for the answer, so this timeout has to be shorter.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for fetching the status of a host that is not a member, and so is often off. That request
/// follows those to the members, and both timeouts together must stay below 7 s.
const NON_MEMBER_TIMEOUT: Duration = Duration::from_millis(1500);

/// Predicts what happens if a host or a site fails or is taken out of service. `requested_departure` selects
/// the scenario, such as a crash or a drain. Clients of version 0.3 do not send it.
pub(super) async fn forecast_departure(
    host: Option<String>,
    site: Option<String>,
    requested_departure: Option<DepartureKind>,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let default_departure = if site.is_some() { DepartureKind::PowerOutage } else { DepartureKind::Crash };
    let query =
        ForecastQuery::Departure { host, site, departure: requested_departure.unwrap_or(default_departure) };
    let statuses = fetch_statuses(state).await?;
    let (reply, answer) = oneshot::channel();
    let request = ApiRequest::Forecast { query, statuses: statuses.clone(), reply };
    let Some(forecast) = ask_run_loop(state, request, answer).await?.pop() else {
        return Err(ApiError::conflict("the agent's configuration has no such host or site".to_owned()));
    };
    // Without a quorum, the forecast lists no affected workloads. A client of version 0.3 reads only that
    // list and would conclude that all is well, so it gets an error instead.
    if requested_departure.is_none()
        && matches!(forecast.quorum.votes, VoteSufficiency::AskedHostNotQuorate(_))
    {
        return Err(ApiError::conflict(
            "this host has no quorum, so it cannot predict the effect of losing a host".to_owned(),
        ));
    }
    Ok(json_response(StatusCode::OK, &with_unprotected_guests(forecast, statuses, state).await))
}

/// Adds the unprotected guests of the departing hosts to the forecast.
///
/// A host in maintenance is not a member, so it is missing from `statuses`. Such a host is asked separately,
/// because it may still be running VMs when an operator is about to reboot it.
async fn with_unprotected_guests(
    mut forecast: Forecast,
    mut statuses: Vec<Status>,
    state: &ApiState,
) -> Forecast {
    if let [ClusterConcern::AlreadyOut(host)] = forecast.concerns.as_slice()
        && matches!(forecast.departure, DepartureKind::Leave)
        && !state.peers.is_local_host(host)
        && let Ok(Some(status)) =
            timeout(NON_MEMBER_TIMEOUT, fetch_status(host.clone(), state.peers.clone())).await
    {
        statuses.push(status);
    }
    let guests_on = |host: &String| {
        let status = statuses.iter().find(|status| status.host == *host);
        HostUnprotectedGuests {
            host: host.clone(),
            guests: status.and_then(|status| status.unprotected_on(host).guests),
        }
    };
    forecast.unprotected_guests = forecast.departing_hosts.iter().map(guests_on).collect();
    forecast
}

/// Returns warnings about the unprotected guests that would be affected if the operator command `kind` took
/// the host or site `name` out of service.
pub(super) fn unprotected_guest_warnings(kind: OrderKind, name: &str, statuses: &[Status]) -> Vec<String> {
    let departure = if [OrderKind::Drain, OrderKind::SiteAway].contains(&kind) {
        DepartureKind::Drain
    } else {
        DepartureKind::Leave
    };
    let is_departing = |status: &&Status| {
        if kind.subject_kind() == SubjectKind::Site {
            status.site_of(&status.host) == Some(name)
        } else {
            status.host == name
        }
    };
    statuses
        .iter()
        .filter(is_departing)
        .filter_map(|status| status.unprotected_on(&status.host).warning(Some(departure)))
        .collect()
}

/// Predicts for each member what would happen if it crashed.
pub(super) async fn forecast_crashes(state: &ApiState) -> Result<ApiResponse, ApiError> {
    let statuses = fetch_statuses(state).await?;
    let forecasts = renew_forecast(statuses, state).await?;
    Ok(json_response(StatusCode::OK, &forecasts))
}

/// Responds with the status and the verdict (the summary of the cluster's health), based on fresh statuses of
/// all members.
pub(super) async fn respond_with_verdict(state: &ApiState) -> Result<ApiResponse, ApiError> {
    let statuses = fetch_statuses(state).await?;
    renew_forecast(statuses.clone(), state).await?;
    let mut status = read_full_status(state).await?;
    for member_status in &statuses {
        status.merge_unprotected_from(member_status);
        status.merge_test_results_from(member_status);
    }
    let verdict = ClusterVerdict::with_members(&status, &statuses);
    Ok(json_response(StatusCode::OK, &StatusWithVerdict { verdict, status }))
}

/// Has the run loop compute the forecast for each member's crash. The run loop caches the result, and
/// includes it in later statuses.
pub(super) async fn renew_forecast(
    statuses: Vec<Status>,
    state: &ApiState,
) -> Result<Vec<Forecast>, ApiError> {
    state.member_statuses.set(&statuses);
    let (reply, answer) = oneshot::channel();
    let request = ApiRequest::Forecast { query: ForecastQuery::EachMemberCrash, statuses, reply };
    ask_run_loop(state, request, answer).await
}

/// Like [`fetch_statuses`], but asks one member at a time. A change in the cluster makes all hosts poll at
/// once, and concurrent requests could then use up the connections that an operator's command needs.
pub(super) async fn fetch_statuses_sequentially(state: &ApiState) -> Result<Vec<Status>, ApiError> {
    let own_status = read_status(state).await?;
    let mut other_hosts = other_members(&own_status);
    // Each host starts with the host that follows it alphabetically, which spreads the requests over the
    // members.
    other_hosts.sort_by_key(|host| (*host < own_status.host, host.clone()));
    let mut statuses = vec![own_status];
    for host in other_hosts {
        statuses.extend(fetch_status(host, state.peers.clone()).await);
    }
    Ok(statuses)
}

/// Returns the members to ask. Without a quorum there is no forecast, so no member is asked.
fn other_members(own_status: &Status) -> Vec<String> {
    if !own_status.quorate {
        return Vec::new();
    }
    own_status.view.iter().filter(|host| **host != own_status.host).cloned().collect()
}

pub(super) async fn fetch_status(host: String, peers: PeerClient) -> Option<Status> {
    let request =
        PeerRequest { path: STATUS_PATH.to_owned(), caller: ApiCaller::ANONYMOUS, body: Vec::new() };
    let (_, body) = timeout(MEMBER_TIMEOUT, peers.send_request(&host, &request)).await.ok()?.ok()?;
    serde_json::from_slice(&body).ok()
}

/// Returns the status of this host, followed by those of the other members that have answered.
pub(super) async fn fetch_statuses(state: &ApiState) -> Result<Vec<Status>, ApiError> {
    let own_status = read_full_status(state).await?;
    let mut requests: JoinSet<_> =
        other_members(&own_status).into_iter().map(|host| fetch_status(host, state.peers.clone())).collect();
    let mut statuses = vec![own_status];
    while let Some(answer) = requests.join_next().await {
        statuses.extend(answer.ok().flatten());
    }
    // The text of the verdict must not depend on which member answered first.
    statuses.get_mut(1..).unwrap_or_default().sort_by(|a, b| a.host.cmp(&b.host));
    Ok(statuses)
}

#[cfg(test)]
mod tests {
    use palisade_core::status::{HostStatus, UnprotectedGuest, UnprotectedGuestsReading};

    use super::*;

    #[test]
    fn warnings_list_only_the_departing_hosts() {
        let status_with_guest = |(name, site, is_ignored): (&str, &str, bool)| {
            let guests = vec![UnprotectedGuest { name: "new".to_owned(), is_ignored }];
            let host_status = HostStatus {
                name: name.to_owned(),
                site: Some(site.to_owned()),
                unprotected_guests: Some(UnprotectedGuestsReading::Running(guests)),
                ..HostStatus::default()
            };
            Status { host: name.to_owned(), hosts: vec![host_status], ..Status::default() }
        };
        let statuses = [("a", "x", false), ("b", "x", false), ("c", "x", true), ("x", "y", false)]
            .map(status_with_guest);
        for (kind, name, expected) in [
            (OrderKind::SiteAway, "x", "ab"),
            (OrderKind::Drain, "x", "x"),
            (OrderKind::MaintenanceOn, "c", ""),
        ] {
            let warnings = unprotected_guest_warnings(kind, name, &statuses);
            let hosts: String = warnings.iter().filter_map(|warning| warning.split(' ').next()).collect();
            assert_eq!(hosts, expected, "{kind:?}");
        }
    }
}
