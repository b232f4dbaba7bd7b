//! The route by which an operator accepts a finding about a part of this host.

use std::time::Duration;

use hyper::StatusCode;
use palisade_client::health::AcceptFindingRequest;
use palisade_client::truncate_line;
use palisade_core::record;

use super::routes::{Disk, Refusal, Reply, Shared, json};
use super::{ApiRequest, Caller, OrderResponse};

/// The longest request.
pub(super) const REQUEST_MAX: usize = 4096;
/// The file is synced, which takes long on a busy disk.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn accept(body: &[u8], caller: &Caller, shared: &Shared) -> Result<Reply, Refusal> {
    let AcceptFindingRequest { id, reason } = serde_json::from_slice(body)
        .map_err(|error| Refusal(StatusCode::BAD_REQUEST, format!("the request is not valid: {error}")))?;
    let parts = shared.health.parts.clone();
    let items = match parts.accept(&id) {
        Ok(items) => items,
        Err(message) => return Ok(json(StatusCode::CONFLICT, &OrderResponse::refused(message))),
    };
    let findings = items.into_iter().map(|item| item.finding).collect::<Vec<_>>().join(". ");
    let text = format!("{caller} accepted a finding ({}): {findings}", truncate_line(&reason, REQUEST_MAX));
    let record = record::Job { note_name: "health".to_owned(), text, ..record::Job::default() };
    // The run loop has ended if this fails.
    drop(shared.requests.send(ApiRequest::Record(Box::new(record.into()))).await);
    let stored = shared.on_disk(Disk::State, TIMEOUT, move || parts.store_accepted()).await;
    stored
        .map_err(|Refusal(_, why)| why)
        .and_then(|stored| stored.map_err(|error| error.to_string()))
        .map_err(|why| {
            Refusal(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("the finding is accepted only until the agent restarts: {why}"),
            )
        })?;
    Ok(json(
        StatusCode::OK,
        &OrderResponse::Accepted { message: format!("accepted until it changes: {findings}") },
    ))
}
