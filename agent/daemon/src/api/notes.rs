//! The routes that list, read and store *notes*.
//!
//! A note is a small, versioned JSON document, such as the report of a failover drill, that the service
//! `palisade-jobs` replicates to every member of the cluster. The agent only stores notes. The *head* of a
//! note has its name, its version and a summary.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use hyper::StatusCode;
use hyper::body::Bytes;
use palisade_client::format_versions::NOTE;
use palisade_client::notes::{NoteWrite, NoteWriteOutcome};
use palisade_os::sync::lock;
use serde_json::Value;

use super::http::{ApiError, ApiResponse, build_response, json_response};
use super::state::{ApiState, DiskArea};
use super::{ApiRequest, OrderResponse, jobs};
use crate::notes::NoteStore;

/// The time allowed for a disk operation. Writes are flushed with fsync, which is slow on a busy disk. This
/// must stay below the timeout of a host that forwards the request.
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum length of a note's name. This leaves room for the longest names, which are a prefix followed
/// by the name of a plan (runbook).
const MAX_NAME_LENGTH: usize = 80;

pub(super) async fn list(state: &ApiState) -> Result<ApiResponse, ApiError> {
    Ok(json_response(StatusCode::OK, &with_notes(state, NoteStore::heads).await?))
}

pub(super) async fn read(name: &str, state: &ApiState) -> Result<ApiResponse, ApiError> {
    if !is_valid_note_name(name) {
        return Err(note_not_found());
    }
    let name = name.to_owned();
    let note = with_notes(state, move |notes| notes.read(&name)).await?;
    let note = note.ok_or_else(note_not_found)?;
    Ok(build_response(StatusCode::OK, "application/json", note))
}

pub(super) async fn store(name: &str, body: Bytes, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let invalid = |reason: String| ApiError::bad_request(format!("the note is not valid: {reason}"));
    let NoteWrite::<Value> { note, requires_higher_version, journal_record } =
        NOTE.decode(&body).map_err(|error| invalid(error.to_string()))?;
    if note.head.name != name || !is_valid_note_name(name) {
        return Err(invalid(format!(
            "its name must be that of its path, with at most {MAX_NAME_LENGTH} letters, digits, dots, underscores and hyphens"
        )));
    }
    match with_notes(state, move |notes| notes.store(&note, requires_higher_version)).await? {
        NoteWriteOutcome::Outdated => {
            return Err(ApiError::conflict("this host has a newer version of the note".to_owned()));
        }
        NoteWriteOutcome::AlreadyStored => {}
        NoteWriteOutcome::Stored => {
            if let Some(record) = journal_record {
                // This fails only if the agent is exiting.
                drop(state.requests.send(ApiRequest::RecordEvent(Box::new(record.into()))).await);
            }
            tokio::spawn(jobs::wake_jobs());
        }
    }
    Ok(json_response(
        StatusCode::OK,
        &OrderResponse::Accepted { message: "the note is on the disk".to_owned() },
    ))
}

/// Reads the heads of all notes when the agent starts, so that the status includes their alarms.
pub(crate) async fn load(state: Arc<ApiState>) {
    if let Err(ApiError { message, .. }) = with_notes(&state, NoteStore::heads).await {
        tracing::warn!("{message}");
    }
}

/// Whether `name` is safe to use as a file name.
fn is_valid_note_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=MAX_NAME_LENGTH).contains(&name.len()) && name.bytes().all(is_allowed)
}

fn note_not_found() -> ApiError {
    ApiError::new(StatusCode::GONE, "this host has no note of this name".to_owned())
}

async fn with_notes<T: Send + 'static>(
    state: &ApiState,
    operation: impl FnOnce(&mut NoteStore) -> io::Result<T> + Send + 'static,
) -> Result<T, ApiError> {
    let notes =
        state.notes.clone().ok_or_else(|| ApiError::unavailable("this agent keeps no notes".to_owned()))?;
    let result =
        state.run_disk_operation(DiskArea::State, DISK_TIMEOUT, move || operation(&mut lock(&notes)));
    result.await?.map_err(|error| {
        ApiError::unavailable(format!("the notes of drills and plans cannot be used: {error}"))
    })
}
