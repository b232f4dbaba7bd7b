//! Checks the method and the origin of each request to the local API, and passes it to the handler for its
//! path.
//!
//! A request can come from a local process, from the agent on another host, or from the monitoring port. The
//! last two may use only some of the routes. With the parameter `at=HOST`, a local process can have a request
//! forwarded to another host. An *order* is an operator's command, and each kind of order has its own path.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.

use std::io;

use http_body_util::BodyExt;
use hyper::body::{Body, Bytes};
use hyper::{Method, Request, StatusCode};
use palisade_client::health::ACCEPT_FINDING_PATH;
use palisade_client::inventory::{INVENTORY_PATH, Inventory, USAGE_PATH};
use palisade_client::jobs::JobFiles;
use palisade_client::notes::{NOTE_BYTES_MAX, NOTES_PATH};
use palisade_client::order::waiting::HELD_ORDERS_PATH;
use palisade_client::plans::{PLANS_PATH, PrintablePlan};
use palisade_client::push::{self, PUSH_PATH};
use palisade_client::routes::{
    ConfirmOptions, HISTORY_PATH, JOURNAL_MARKS_PATH, LAST_RUN_PATH, RECENT_RECORDS_PATH, RECORDS_PATH,
    RELOAD_PATH, RUNNING_BACKUPS_PATH, STATUS_PATH, VERDICT_PATH,
};
use palisade_client::{
    CRASH_FORECASTS_PATH, FORECAST_PATH, MISSING_REQUIREMENTS_PATH, PROTECTION_LOSSES_SUFFIX,
};
use palisade_config::OrderKind;

use super::http::{AnyBody, ApiError, ApiResponse, ErrorBody, json_response, read_body, require_root};
use super::monitoring::{self, is_monitoring_path};
use super::orders::{self, OrderMode, OrderRoute};
use super::peer_checks::{self, CONNECT_ROUTE};
use super::query::Query;
use super::state::{ApiState, DiskArea, READ_TIMEOUT, read_full_status, read_status};
use super::{ApiCaller, findings, forecast, forward, jobs, journal, notes, waiting_orders};
use crate::fences::remote_reading::{self, POWER_ROUTE};

/// The paths that another host may use, in addition to the paths of orders and those that [`note_name`]
/// recognises.
const PEER_PATHS: [&str; 16] = [
    PUSH_PATH,
    STATUS_PATH,
    RECENT_RECORDS_PATH,
    JOURNAL_MARKS_PATH,
    RECORDS_PATH,
    HISTORY_PATH,
    NOTES_PATH,
    FORECAST_PATH,
    MISSING_REQUIREMENTS_PATH,
    RUNNING_BACKUPS_PATH,
    LAST_RUN_PATH,
    HELD_ORDERS_PATH,
    POWER_ROUTE,
    USAGE_PATH,
    ACCEPT_FINDING_PATH,
    CONNECT_ROUTE,
];
/// The read-only paths that only local processes may use.
const LOCAL_READ_PATHS: [&str; 4] = [PLANS_PATH, CRASH_FORECASTS_PATH, VERDICT_PATH, INVENTORY_PATH];

/// Responds to a request from a local process or from another host.
pub(super) async fn respond<B>(request: Request<B>, caller: ApiCaller, state: &ApiState) -> ApiResponse
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    // The body is boxed so that the handlers are compiled only once. Code size matters, because the agent's
    // binary is locked in memory.
    let request = request.map(|body| body.map_err(io::Error::other).boxed_unsync());
    match route(request, caller, state).await {
        Ok(response) => response,
        Err(ApiError { status, message }) => json_response(status, &ErrorBody { error: message }),
    }
}

/// Responds to a request on the monitoring port, where the client is not authenticated.
pub(super) async fn respond_to_monitoring<B>(request: Request<B>, state: &ApiState) -> ApiResponse
where
    B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
{
    // SAFE-7: only the listed paths are let through, so no order can arrive here, whatever routes are added.
    if !is_monitoring_path(request.uri().path()) {
        let error = "this address serves only monitoring, and has no such path. Other paths are on the agent's local socket".to_owned();
        return json_response(StatusCode::NOT_FOUND, &ErrorBody { error });
    }
    respond(request, ApiCaller::ANONYMOUS, state).await
}

async fn route(
    request: Request<AnyBody>,
    caller: ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let path = request.uri().path().to_owned();
    check_access(&path, request.method(), &caller)?;
    let is_post = request.method() == Method::POST;
    // An invalid query is an error only for the routes that use it.
    let query = Query::parse(request.uri().query());
    let forward_to = query.as_ref().ok().and_then(|query| forwarding_target(query, &caller, state));

    if let Some((kind, mode)) = parse_order_path(&path) {
        // `at=HOST` is honoured only for `Exempt` and `EndExempt`, which start and end a host's exemption
        // from the rate limit on fences during a failover drill. For all other orders, the agent decides
        // which host executes them.
        let caller_chooses_host = [OrderKind::Exempt, OrderKind::EndExempt].contains(&kind);
        let Query { even_if_on, names, .. } = query.unwrap_or_default();
        let route = OrderRoute {
            kind,
            mode,
            forward_to: if caller_chooses_host { forward_to } else { None },
            confirm_options: ConfirmOptions { even_if_powered_on: even_if_on, hosts_confirmed_next: names },
        };
        return orders::handle_order(request, route, caller, state).await;
    }
    if path == HELD_ORDERS_PATH && is_post {
        return waiting_orders::handle_change(request, caller, forward_to, state).await;
    }
    if path == CONNECT_ROUTE {
        let body = read_body(request, peer_checks::MAX_REQUEST_BYTES).await?;
        return peer_checks::handle_connect(&body, &caller, state).await;
    }
    if path == ACCEPT_FINDING_PATH || path == PUSH_PATH || (note_name(&path).is_some() && is_post) {
        require_root(&caller)?;
        query?;
        return route_privileged_post(request, path, caller, forward_to, state).await;
    }
    if let Some(host) = forward_to
        && is_peer_path(&path)
    {
        return forward::forward_request(&host, request.uri().to_string(), caller, Vec::new(), state).await;
    }
    if path == RELOAD_PATH {
        return orders::handle_reload(request, caller, state).await;
    }
    route_read(&path, query, &caller, state).await
}

/// Checks that `path` exists, that it accepts `method`, and that other hosts may use it if the request was
/// forwarded.
fn check_access(path: &str, method: &Method, caller: &ApiCaller) -> Result<(), ApiError> {
    let Some(allowed) = allowed_method(path, method) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, format!("the agent's API has no path {path}")));
    };
    if *method != allowed {
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, format!("{path} accepts only {allowed}")));
    }
    if caller.forwarded_by.is_some() && parse_order_path(path).is_none() && !is_peer_path(path) {
        return Err(ApiError::forbidden(format!("{path} is available only on the host's local socket")));
    }
    Ok(())
}

/// Returns the method that `path` accepts, or `None` if there is no such path. For a path that accepts both
/// GET and POST, the result depends on the `requested` method.
fn allowed_method(path: &str, requested: &Method) -> Option<Method> {
    let accepts_both = note_name(path).is_some() || path == HELD_ORDERS_PATH;
    let is_post_only = [PUSH_PATH, ACCEPT_FINDING_PATH, CONNECT_ROUTE].contains(&path);
    if (accepts_both && requested == Method::POST) || is_post_only {
        Some(Method::POST)
    } else if is_peer_path(path) || LOCAL_READ_PATHS.contains(&path) || is_monitoring_path(path) {
        Some(Method::GET)
    } else if path == RELOAD_PATH || parse_order_path(path).is_some() {
        Some(Method::POST)
    } else {
        None
    }
}

fn is_peer_path(path: &str) -> bool {
    PEER_PATHS.contains(&path) || note_name(path).is_some()
}

/// If `path` refers to a single note (a document of the service `palisade-jobs`), returns its name.
fn note_name(path: &str) -> Option<&str> {
    path.strip_prefix(NOTES_PATH)?.strip_prefix('/')
}

/// If `path` is that of an order, returns its kind, and whether it is to be executed or only previewed.
fn parse_order_path(path: &str) -> Option<(OrderKind, OrderMode)> {
    let (order_path, mode) = match path.strip_suffix(PROTECTION_LOSSES_SUFFIX) {
        Some(order_path) => (order_path, OrderMode::PreviewLosses),
        None => (path, OrderMode::Execute),
    };
    let kind = OrderKind::ALL.iter().copied().find(|kind| kind.path == order_path)?;
    Some((kind, mode))
}

/// Returns the host to forward the request to, as given by `at=HOST`. Returns `None` if that is this host, or
/// if the request has already been forwarded once.
fn forwarding_target(query: &Query, caller: &ApiCaller, state: &ApiState) -> Option<String> {
    let host = query.answering_host.as_ref()?;
    if caller.forwarded_by.is_some() || state.peers.is_local_host(host) {
        return None;
    }
    Some(host.clone())
}

/// Handles the POST requests from root that acknowledge a problem found by the health checks, store a note,
/// or push a configuration. If `forward_to` is set, the body is forwarded to that host unchanged.
async fn route_privileged_post(
    request: Request<AnyBody>,
    path: String,
    caller: ApiCaller,
    forward_to: Option<String>,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let max_bytes = match path.as_str() {
        ACCEPT_FINDING_PATH => findings::MAX_REQUEST_BYTES,
        PUSH_PATH => push::REQUEST_BYTES_MAX,
        _ => NOTE_BYTES_MAX,
    };
    let body = read_body(request, max_bytes).await?;
    if let Some(host) = forward_to {
        forward::forward_request(&host, path, caller, body.to_vec(), state).await
    } else if path == ACCEPT_FINDING_PATH {
        findings::accept_finding(&body, &caller, state).await
    } else if let Some(name) = note_name(&path) {
        notes::store(name, body, state).await
    } else {
        Ok(json_response(StatusCode::OK, &jobs::handle_push(&body, &caller).await))
    }
}

/// Handles the GET requests that this host answers itself.
async fn route_read(
    path: &str,
    query: Result<Query, ApiError>,
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    if let Some(name) = note_name(path) {
        return notes::read(name, state).await;
    }
    if let Some(name) = path.strip_prefix(monitoring::WORKLOAD_PREFIX) {
        return monitoring::workload_health(name, &read_status(state).await?);
    }
    match path {
        RECENT_RECORDS_PATH => journal::recent_records(query?, state).await,
        JOURNAL_MARKS_PATH => journal::incident_marks(query?, state).await,
        RECORDS_PATH => journal::tail(query?, state).await,
        HISTORY_PATH => journal::history(query?, state).await,
        LAST_RUN_PATH => read_last_job_run(query?, state).await,
        HELD_ORDERS_PATH => Ok(waiting_orders::list(state)),
        NOTES_PATH => notes::list(state).await,
        PLANS_PATH => Ok(json_response(StatusCode::OK, &list_plans(state))),
        USAGE_PATH => Ok(json_response(StatusCode::OK, &state.health.usage())),
        INVENTORY_PATH => {
            let inventory = state.peers.config().map(|config| Inventory::from(&*config.cluster));
            Ok(json_response(StatusCode::OK, &inventory))
        }
        MISSING_REQUIREMENTS_PATH => {
            Ok(json_response(StatusCode::OK, &jobs::missing_requirements(&query?.plan).await))
        }
        RUNNING_BACKUPS_PATH => match jobs::running_backups() {
            Ok(backups) => Ok(json_response(StatusCode::OK, &backups)),
            Err(error) => Err(ApiError::new(StatusCode::BAD_GATEWAY, error)),
        },
        POWER_ROUTE => read_power_for_peer(query?, caller, state).await,
        FORECAST_PATH => {
            let Query { host, site, departure, .. } = query?;
            forecast::forecast_departure(host, site, departure, state).await
        }
        CRASH_FORECASTS_PATH => forecast::forecast_crashes(state).await,
        VERDICT_PATH => forecast::respond_with_verdict(state).await,
        "/healthz" => monitoring::liveness(state).await,
        "/ready" => Ok(monitoring::readiness(&read_status(state).await?)),
        "/metrics" => monitoring::prometheus_metrics(state).await,
        "/metrics/capacity" => Ok(monitoring::capacity_metrics(state)),
        "/metrics/global" => monitoring::global_metrics(state).await,
        // `check_access` has rejected unknown paths, so only `STATUS_PATH` is left.
        _ => {
            let status = read_full_status(state).await?;
            Ok(json_response(StatusCode::OK, &state.member_statuses.with_verdict(status)))
        }
    }
}

fn list_plans(state: &ApiState) -> Vec<PrintablePlan> {
    let Some(config) = state.peers.config() else { return Vec::new() };
    config.cluster.all_plans().iter().map(PrintablePlan::from).collect()
}

/// Reads a power device on behalf of another host, which cannot reach it.
async fn read_power_for_peer(
    query: Query,
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    require_root(caller)?;
    if let Some(config) = state.peers.config()
        && let Some(fence_work) = &state.fence_work
        && let Some(host) = &query.host
        && let Some(device) = query.names.first()
        && let Some(reading) = remote_reading::read_directly(&config.cluster, fence_work, host, device).await
    {
        return Ok(json_response(StatusCode::OK, &reading));
    }
    Err(ApiError::new(StatusCode::NOT_FOUND, "this host cannot read that fence device".to_owned()))
}

async fn read_last_job_run(query: Query, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let job = query.names.concat();
    let last_run = state
        .run_disk_operation(DiskArea::State, READ_TIMEOUT, move || JobFiles(&job).last_run())
        .await?
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    Ok(json_response(StatusCode::OK, &last_run))
}
