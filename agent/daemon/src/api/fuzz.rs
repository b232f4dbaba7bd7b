//! The fuzz target for the local API. It writes arbitrary requests to the agent's socket, and also passes
//! arbitrary responses to the command-line client's response parser.
//!
//! A fake *run loop* (the agent's main loop) collects the *orders*, or operators' commands, that the API lets
//! through.
//!
//! Tags such as SAFE-7 refer to the safety rules in `agent/ARCHITECTURE.md`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "a fuzz test panics when a check fails"
)]

use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};

use palisade_client::notes::NOTE_BYTES_MAX;
use palisade_config::OrderKind;
use palisade_core::status::Status;
use palisade_journal::fuzz::sample_journal;
use palisade_proto::fuzz::{FuzzInput, assert_printable};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use super::*;

/// The size limit for a response. The longest responses are a status of three hosts, and the metrics.
const MAX_RESPONSE_BYTES: usize = 32 * 1024;
/// Enough padding to exceed the limits for the head and the body of a request together. A note is the largest
/// body.
const PADDING_BYTES: usize = NOTE_BYTES_MAX + 16 * 1024;
const EXPECTED_STATUS_CODES: [u16; 10] = [200, 202, 400, 403, 404, 405, 409, 413, 431, 503];
/// The length of `HTTP/1.1 200`.
const MIN_STATUS_LINE_BYTES: usize = 12;

/// What the client does after it has written its request.
#[derive(Clone, Copy)]
enum RequestEnding {
    Shutdown,
    /// The client keeps writing until the request exceeds the agent's limits.
    Padding,
}

pub(super) fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().build().expect("cannot create the runtime")
    })
}

/// Returns a directory with a sample audit log, for the routes that read it.
fn journal_dir() -> PathBuf {
    static DIR: OnceLock<PathBuf> = OnceLock::new();
    let create = || {
        let dir = std::env::temp_dir().join("palisade-fuzz-why");
        std::fs::create_dir_all(&dir).expect("cannot make a directory for the journal");
        std::fs::write(dir.join("journal-000000000001.jsonl"), sample_journal())
            .expect("cannot write the journal");
        dir
    };
    DIR.get_or_init(create).clone()
}

/// Checks that any request gets at most one response, which is well-formed, and that only valid orders from
/// root reach the run loop.
///
/// # Panics
/// Panics if one of these checks fails.
pub fn local_api(bytes: &[u8]) {
    let mut input = FuzzInput::new(bytes);
    let mode = input.read_u8();
    let is_root = mode & 1 == 0;
    let is_raw_request = mode & 2 == 0;
    let ending = if mode & 4 == 0 { RequestEnding::Shutdown } else { RequestEnding::Padding };

    if let Some(response) = palisade_client::parse_response(input.rest()) {
        assert!(response.body.len() + MIN_STATUS_LINE_BYTES <= input.rest().len());
    }
    drop(serde_json::from_slice::<Status>(input.rest()));

    let caller = ApiCaller::local(if is_root { 0 } else { 1000 }, Some(7));
    let request = if is_raw_request { input.rest().to_vec() } else { order_request(&mut input) };
    let (response, orders) = runtime().block_on(send_request(&request, ending, caller));
    assert!(response.len() <= MAX_RESPONSE_BYTES, "the API's answer is too long: {} bytes", response.len());
    orders.iter().for_each(check_order);
    if response.is_empty() {
        assert!(orders.is_empty(), "the API accepted an order, but did not answer");
        return;
    }

    // The command-line client never sends `Expect: 100-continue` or HTTP/1.0, so its parser cannot handle the
    // responses to those. Convert them to plain HTTP/1.1 responses.
    let response = response.strip_prefix(b"HTTP/1.1 100 Continue\r\n\r\n").unwrap_or(&response);
    let response =
        response.strip_prefix(b"HTTP/1.0").map_or(response.to_vec(), |rest| [b"HTTP/1.1", rest].concat());
    let response =
        palisade_client::parse_response(&response).expect("the command line cannot read the API's answer");
    assert!(EXPECTED_STATUS_CODES.contains(&response.status), "status {}", response.status);
    let is_order_outcome = response.status == 202 || response.status == 409;
    assert!(orders.len() <= 1 && (orders.len() == 1 || !is_order_outcome), "{} orders", orders.len());
}

/// SAFE-7: checks that the order comes from root, names a valid subject, and has a one-line reason.
pub(super) fn check_order(order: &OperatorOrder) {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    assert_eq!(order.caller.uid, 0, "the API accepted an order from a user other than root (SAFE-7)");
    let UnresolvedOrder { kind, subject, reason, .. } = &order.action;
    let is_cluster_wide = matches!(kind, OrderKind::Disarm | OrderKind::Arm);
    assert!(
        subject.len() <= 64 && subject.bytes().all(is_name_byte) && is_cluster_wide == subject.is_empty()
    );
    assert!((1..=500).contains(&reason.chars().count()) && !reason.contains(char::is_control));
    assert_printable(&order.caller);
}

/// Builds a well-formed HTTP request for an order, with an arbitrary body.
fn order_request(bytes: &mut FuzzInput<'_>) -> Vec<u8> {
    let paths = [
        "/v1/disarm",
        "/v1/maintenance/on",
        "/v1/host/drain",
        "/v1/fence",
        "/v1/confirm",
        "/v1/workload/stop",
        "/v1/workload/start",
        "/v1/workload/move",
        "/v1/why?host=",
    ];
    let path = paths[bytes.read_below(paths.len())];
    let body_kind = bytes.read_u8() % 4;
    let has_target_host = body_kind == 1;
    let body = match body_kind {
        0 => bytes.rest().to_vec(),
        _ => {
            let host = String::from_utf8_lossy(bytes.read_chunk()).into_owned();
            let reason = String::from_utf8_lossy(bytes.rest());
            let mut body = serde_json::json!({ "host": host, "reason": reason });
            if has_target_host && let Some(body) = body.as_object_mut() {
                body.insert("to".to_owned(), "h1".into());
            }
            serde_json::to_vec(&body).unwrap()
        }
    };
    let mut request =
        format!("POST {path} HTTP/1.1\r\nhost: agent\r\ncontent-length: {}\r\n\r\n", body.len()).into_bytes();
    request.extend(body);
    request
}

/// Returns the state of the API, and the receiver of its requests to the run loop.
pub(super) fn api_state() -> (Arc<ApiState>, mpsc::Receiver<ApiRequest>) {
    let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
    (Arc::new(ApiState::new(Arc::default(), Default::default(), requests, journal_dir())), receiver)
}

/// Refuses every order, and adds it to `orders`. Returns when the state of the API has been dropped.
pub(super) async fn fake_run_loop(
    mut receiver: mpsc::Receiver<ApiRequest>,
    uid: u32,
    orders: &Mutex<Vec<OperatorOrder>>,
) {
    while let Some(request) = receiver.recv().await {
        match request {
            ApiRequest::Status { reply } => drop(reply),
            ApiRequest::Forecast { reply, .. } => drop(reply),
            ApiRequest::RecordEvent(_) => {
                assert_eq!(uid, 0, "the API accepted a record from a user other than root")
            }
            ApiRequest::FindExecutingHost { reply, .. } => drop(reply.send(None)),
            ApiRequest::PreviewLosses { reply, .. } => {
                assert_eq!(uid, 0, "the API accepted an order from a user other than root");
                drop(reply);
            }
            ApiRequest::RemoteOrder(order) => {
                panic!("the API accepted a signed order, which only the broker may deliver: {order:?}")
            }
            ApiRequest::Reload { reply, .. } => {
                assert_eq!(uid, 0, "the API accepted a reload from a user other than root");
                drop(reply);
            }
            ApiRequest::Order(mut order) => {
                // Replying consumes the sender, so the stored order gets a dummy.
                let (dummy_reply, _) = tokio::sync::oneshot::channel();
                let reply = std::mem::replace(&mut order.reply, dummy_reply);
                drop(reply.send(OrderResponse::refused("no")));
                orders.lock().unwrap().push(order);
            }
        }
    }
}

/// Sends `request` to the API. Returns the raw response, and the orders that have reached the run loop.
async fn send_request(
    request: &[u8],
    ending: RequestEnding,
    caller: ApiCaller,
) -> (Vec<u8>, Vec<OperatorOrder>) {
    let (client_stream, server_stream) = UnixStream::pair().expect("cannot create a socket pair");
    let (state, receiver) = api_state();
    let orders = Mutex::new(Vec::new());
    let run_loop = fake_run_loop(receiver, caller.uid, &orders);
    let client = async {
        let (mut reader, mut writer) = client_stream.into_split();
        let write = async {
            // Writing fails if the agent closes the connection early, which is allowed.
            let _ = writer.write_all(request).await;
            let _ = match ending {
                RequestEnding::Shutdown => writer.shutdown().await,
                RequestEnding::Padding => writer.write_all(&vec![b'x'; PADDING_BYTES]).await,
            };
            writer
        };
        let mut response = Vec::new();
        // A read error is ignored, so that whatever has arrived before it is still checked.
        let (_writer, _) = tokio::join!(write, reader.read_to_end(&mut response));
        response
    };
    let (response, (), ()) =
        tokio::join!(client, server::serve_connection(server_stream, caller, state), run_loop);
    (response, orders.into_inner().unwrap())
}
