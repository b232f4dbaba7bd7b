//! The route by which an operator accepts a finding about a part of this host.

use std::time::Duration;

use hyper::StatusCode;
use palisade_client::health::AcceptFindingRequest;
use palisade_client::truncate_line;
use palisade_core::record;

use super::routes::{ApiError, ApiResponse, ApiState, DiskArea, json_response};
use super::{ApiCaller, ApiRequest, OrderResponse};

/// The longest request.
pub(super) const MAX_REQUEST_BYTES: usize = 4096;
/// The file is synced, which takes long on a busy disk.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn accept_finding(
    body: &[u8],
    caller: &ApiCaller,
    shared: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let AcceptFindingRequest { id, reason } = serde_json::from_slice(body)
        .map_err(|error| ApiError(StatusCode::BAD_REQUEST, format!("the request is not valid: {error}")))?;
    let parts = shared.health.part_findings.clone();
    let items = match parts.accept(&id) {
        Ok(items) => items,
        Err(message) => return Ok(json_response(StatusCode::CONFLICT, &OrderResponse::refused(message))),
    };
    let findings = items.into_iter().map(|item| item.finding).collect::<Vec<_>>().join(". ");
    let text =
        format!("{caller} accepted a finding ({}): {findings}", truncate_line(&reason, MAX_REQUEST_BYTES));
    let record = record::Job { note_name: "health".to_owned(), text, ..record::Job::default() };
    // The run loop has ended if this fails.
    drop(shared.requests.send(ApiRequest::RecordEvent(Box::new(record.into()))).await);
    let stored = shared.run_disk_operation(DiskArea::State, TIMEOUT, move || parts.store()).await;
    stored
        .map_err(|ApiError(_, why)| why)
        .and_then(|stored| stored.map_err(|error| error.to_string()))
        .map_err(|why| {
            ApiError(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the finding is accepted only until the agent restarts: {why}"),
            )
        })?;
    Ok(json_response(
        StatusCode::OK,
        &OrderResponse::Accepted { message: format!("accepted until it gets worse: {findings}") },
    ))
}
