//! The route that lets an operator accept a *finding*: a problem that the health checks have found in a
//! component of this host, such as a worn disk. An accepted finding raises no alarm until it gets worse.

use std::time::Duration;

use hyper::StatusCode;
use palisade_client::health::AcceptFindingRequest;
use palisade_client::truncate_line;
use palisade_core::record;

use super::http::{ApiError, ApiResponse, json_response};
use super::state::{ApiState, DiskArea};
use super::{ApiCaller, ApiRequest, OrderResponse};

pub(super) const MAX_REQUEST_BYTES: usize = 4096;
/// The time allowed for saving the acceptance. The file is synced, which is slow on a busy disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn accept_finding(
    body: &[u8],
    caller: &ApiCaller,
    state: &ApiState,
) -> Result<ApiResponse, ApiError> {
    let AcceptFindingRequest { id, reason } = serde_json::from_slice(body)
        .map_err(|error| ApiError::bad_request(format!("the request is not valid: {error}")))?;
    let part_findings = state.health.part_findings.clone();
    let readings = match part_findings.accept(&id) {
        Ok(readings) => readings,
        Err(message) => return Ok(json_response(StatusCode::CONFLICT, &OrderResponse::refused(message))),
    };
    let findings = readings.into_iter().map(|reading| reading.finding).collect::<Vec<_>>().join(". ");
    let text =
        format!("{caller} accepted a finding ({}): {findings}", truncate_line(&reason, MAX_REQUEST_BYTES));
    let record = record::Job { note_name: "health".to_owned(), text, ..record::Job::default() };
    // This fails only if the agent is exiting.
    drop(state.requests.send(ApiRequest::RecordEvent(Box::new(record.into()))).await);
    let not_saved = |error: String| {
        ApiError::unavailable(format!("the finding is accepted only until the agent restarts: {error}"))
    };
    match state.run_disk_operation(DiskArea::State, SAVE_TIMEOUT, move || part_findings.store()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Err(not_saved(error.to_string())),
        Err(error) => return Err(not_saved(error.message)),
    }
    Ok(json_response(
        StatusCode::OK,
        &OrderResponse::Accepted { message: format!("accepted until it gets worse: {findings}") },
    ))
}
