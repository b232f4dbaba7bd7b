//! The routes that read the *journal*, which is this host's audit log on the disk.
//!
//! Some of them may have to scan the whole journal. Such a scan runs on a blocking thread. At most one scan
//! runs for `palisade why`, and one for the web UI. Further requests are rejected instead of queued.

use std::io;
use std::path::Path;
use std::sync::Arc;

use hyper::StatusCode;
use palisade_journal::incident::selection::JournalExcerpt;
use tokio::sync::Semaphore;

use super::host_records;
use super::http::{ApiError, ApiResponse, json_response};
use super::query::Query;
use super::state::{ApiState, DiskArea, READ_TIMEOUT};

/// Returns the newest records, optionally only those about one host, for `palisade why`.
pub(super) async fn recent_records(query: Query, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let Query { host, before, .. } = query;
    let scan = move |dir: &Path| {
        let excerpt = host_records::read_excerpt(dir, host.as_deref(), before, host_records::MAX_RECORDS)?;
        Ok(json_response(StatusCode::OK, &excerpt))
    };
    run_scan(&state.incident_scans, state, Box::new(scan)).await
}

/// Returns the *marks* of the hosts, sites or workloads in `query.names`: the positions of the records that
/// begin or end an incident.
pub(super) async fn incident_marks(query: Query, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let Query { names, before, .. } = query;
    let scan = move |dir: &Path| {
        let marks = palisade_journal::find_marks(dir, &names, before.unwrap_or(u64::MAX))?;
        Ok(json_response(StatusCode::OK, &marks))
    };
    run_scan(&state.incident_scans, state, Box::new(scan)).await
}

/// Returns one page of the web UI's event history, starting at record number `query.from`.
pub(super) async fn history(query: Query, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let from = query.from;
    let scan =
        move |dir: &Path| Ok(json_response(StatusCode::OK, &palisade_journal::history::read(dir, from)?));
    run_scan(&state.history_scans, state, Box::new(scan)).await
}

/// A scan of the journal's directory. This is a trait object, so that [`run_scan`] is compiled only once.
/// Code size matters, because the agent's binary is locked in memory.
type JournalScan = Box<dyn FnOnce(&Path) -> io::Result<ApiResponse> + Send>;

/// Runs `scan` on a blocking thread, if one of `permits` is free.
async fn run_scan(
    permits: &Arc<Semaphore>,
    state: &ApiState,
    scan: JournalScan,
) -> Result<ApiResponse, ApiError> {
    let Ok(permit) = Arc::clone(permits).try_acquire_owned() else {
        let message = "another request is reading the audit log. Try again. If this persists, check the audit log's disk";
        return Err(ApiError::unavailable(message.to_owned()));
    };
    let dir = state.journal_dir.clone();
    let task = tokio::task::spawn_blocking(move || {
        let response = scan(&dir);
        // Release the permit only when the scan has ended, because a scan of a hung disk can outlast the
        // request.
        drop(permit);
        response
    });
    let message = match task.await {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error)) => format!("the audit log cannot be read: {error}"),
        Err(_) => "the audit log could not be read completely".to_owned(),
    };
    Err(ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, message))
}

/// Returns the records at the end of the journal, for a client that follows it.
pub(super) async fn tail(query: Query, state: &ApiState) -> Result<ApiResponse, ApiError> {
    let dir = state.journal_dir.clone();
    let read = move || palisade_journal::read_tail(&dir, query.from);
    let entries = state
        .run_disk_operation(DiskArea::State, READ_TIMEOUT, read)
        .await?
        .map_err(|error| ApiError::unavailable(format!("the audit log cannot be read: {error}")))?;
    Ok(json_response(StatusCode::OK, &JournalExcerpt { entries, omitted_count: 0 }))
}
