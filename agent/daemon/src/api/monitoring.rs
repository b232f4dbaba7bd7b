//! The read-only routes for monitoring systems and load balancers. These are the only routes that are also
//! served over TCP, where the client is not authenticated.

use hyper::StatusCode;
use palisade_core::status::{CheckState, LocalWorkloadState, Status};

use super::http::{ApiError, ApiResponse, build_response, json_response};
use super::metrics::{self, CapacityMetrics, GlobalMetrics};
use super::state::{ApiState, read_status};

const PATHS: [&str; 5] = ["/healthz", "/ready", "/metrics", "/metrics/capacity", "/metrics/global"];
/// The path prefix that a load balancer uses to ask whether this host runs the named workload.
pub(super) const WORKLOAD_PREFIX: &str = "/workload/";

pub(super) fn is_monitoring_path(path: &str) -> bool {
    PATHS.contains(&path) || path.starts_with(WORKLOAD_PREFIX)
}

/// Responds with 200 if the agent's main loop answers.
pub(super) async fn liveness(state: &ApiState) -> Result<ApiResponse, ApiError> {
    read_status(state).await?;
    Ok(text_response(StatusCode::OK, "ok\n"))
}

/// Responds with 200 if this host is a fully working member of the cluster, and otherwise with 503 and the
/// reasons.
pub(super) fn readiness(status: &Status) -> ApiResponse {
    let mut reasons = Vec::new();
    if !status.admitted {
        reasons.push("this host is not a member of the cluster");
    }
    if !status.quorate {
        reasons.push("this host has no quorum");
    }
    if !status.journal.is_writable {
        reasons.push("the audit log cannot be written");
    }
    if reasons.is_empty() {
        return text_response(StatusCode::OK, "ready\n");
    }
    text_response(StatusCode::SERVICE_UNAVAILABLE, &format!("{}\n", reasons.join("\n")))
}

/// Responds with 200 if the workload runs on this host and answers its health check, and otherwise with 503.
pub(super) fn workload_health(name: &str, status: &Status) -> Result<ApiResponse, ApiError> {
    let Some(workload) = status.workloads.iter().find(|workload| workload.name == name) else {
        return Err(ApiError::new(StatusCode::NOT_FOUND, "there is no workload of this name".to_owned()));
    };
    let is_unresponsive = workload
        .check
        .as_ref()
        .is_some_and(|check| matches!(check.state, CheckState::Waiting | CheckState::Hangs));
    let (code, description) = if workload.local_state != LocalWorkloadState::Running {
        (StatusCode::SERVICE_UNAVAILABLE, workload.local_state.name())
    } else if is_unresponsive {
        (StatusCode::SERVICE_UNAVAILABLE, "does not answer")
    } else {
        (StatusCode::OK, workload.local_state.name())
    };
    Ok(build_response(code, "text/plain", format!("{description}\n").into_bytes()))
}

pub(super) async fn prometheus_metrics(state: &ApiState) -> Result<ApiResponse, ApiError> {
    let status = state.member_statuses.with_verdict(read_status(state).await?);
    let text = metrics::format_prometheus(&status, &state.health) + &state.counters.format_prometheus();
    Ok(text_response(StatusCode::OK, &text))
}

pub(super) fn capacity_metrics(state: &ApiState) -> ApiResponse {
    json_response(StatusCode::OK, &CapacityMetrics::from_health(&state.health))
}

pub(super) async fn global_metrics(state: &ApiState) -> Result<ApiResponse, ApiError> {
    let mut status = read_status(state).await?;
    state.health.add_parts_status(&mut status);
    let status = state.member_statuses.with_verdict(status);
    Ok(json_response(StatusCode::OK, &GlobalMetrics::from_status(&status, &state.counters)))
}

/// Builds a response with the content type of the Prometheus text format.
fn text_response(status: StatusCode, body: &str) -> ApiResponse {
    build_response(status, "text/plain; version=0.0.4", body.as_bytes().to_vec())
}
