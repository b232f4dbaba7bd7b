//! The routes of the notes that `palisade-jobs` keeps on every member.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use hyper::body::Bytes;
use palisade_client::format_versions::NOTE;
use palisade_client::notes::{NoteWrite, NoteWriteOutcome};
use palisade_os::sync::lock;
use serde_json::Value;

use super::routes::{ApiError, ApiResponse, ApiState, DiskArea, build_response, json_response};
use super::{ApiRequest, OrderResponse, jobs};
use crate::notes::NoteStore;

/// A note is synced, which takes long on a busy disk. Another host waits for longer than this.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest name: that of a plan with its prefix.
const NAME_MAX: usize = 80;

pub(super) async fn list(shared: &ApiState) -> Result<ApiResponse, ApiError> {
    Ok(json_response(StatusCode::OK, &with_notes(shared, NoteStore::heads).await?))
}

pub(super) async fn read(name: &str, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    if !is_valid(name) {
        return Err(missing());
    }
    let wanted = name.to_owned();
    let note = with_notes(shared, move |notes| notes.read(&wanted)).await?;
    let note = note.ok_or_else(missing)?;
    Ok(build_response(StatusCode::OK, "application/json", note))
}

pub(super) async fn store(name: &str, body: Bytes, shared: &ApiState) -> Result<ApiResponse, ApiError> {
    let bad = |what: String| ApiError(StatusCode::BAD_REQUEST, format!("the note is not valid: {what}"));
    let NoteWrite::<Value> { note, requires_higher_version: is_exclusive, journal_record: record } =
        NOTE.decode(&body).map_err(|error| bad(error.to_string()))?;
    if note.head.name != name || !is_valid(name) {
        return Err(bad(format!(
            "its name must be that of its path, with at most {NAME_MAX} letters, digits, dots, underscores and hyphens"
        )));
    }
    match with_notes(shared, move |notes| notes.store(&note, is_exclusive)).await? {
        NoteWriteOutcome::Outdated => {
            return Err(ApiError(
                StatusCode::CONFLICT,
                "this host has a newer version of the note".to_owned(),
            ));
        }
        NoteWriteOutcome::AlreadyStored => {}
        NoteWriteOutcome::Stored => {
            if let Some(record) = record {
                // The run loop has ended if this fails.
                drop(shared.requests.send(ApiRequest::RecordEvent(Box::new(record.into()))).await);
            }
            tokio::spawn(jobs::wake_jobs());
        }
    }
    Ok(json_response(
        StatusCode::OK,
        &OrderResponse::Accepted { message: "the note is on the disk".to_owned() },
    ))
}

/// Reads the folder, so that the status has the alarms of the notes.
pub(crate) async fn load(shared: Arc<ApiState>) {
    if let Err(ApiError(_, why)) = with_notes(&shared, NoteStore::heads).await {
        tracing::warn!("{why}");
    }
}

/// The name becomes that of a file.
fn is_valid(name: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(allowed)
}

fn missing() -> ApiError {
    ApiError(StatusCode::GONE, "this host has no note of this name".to_owned())
}

async fn with_notes<T: Send + 'static>(
    shared: &ApiState,
    work: impl FnOnce(&mut NoteStore) -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let unavailable = |what: String| ApiError(StatusCode::SERVICE_UNAVAILABLE, what);
    let notes = shared.notes.clone().ok_or_else(|| unavailable("this agent keeps no notes".to_owned()))?;
    let done = shared.run_disk_operation(DiskArea::State, TIMEOUT, move || work(&mut lock(&notes)));
    done.await?.map_err(|error| unavailable(format!("the notes of drills and plans cannot be used: {error}")))
}
